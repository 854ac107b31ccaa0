//! Reports this node's disk sync latency and CPU wait to the core. The leader compares these delays
//! to find slow members.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::health::{self, CpuWait, Delays};

use super::LocalNode;

/// The number of samples from which the median is taken, so that a few outliers change nothing.
const MEDIAN_SAMPLES: usize = 15;

/// The time without a sync after which the disk's latency counts as unknown again: one minute.
const DISK_IDLE_TICKS_MAX: u64 = 6_000;

/// The most recent latency samples, in microseconds.
#[derive(Debug, Default)]
struct LatencySamples(VecDeque<u32>);

impl LatencySamples {
    fn add(&mut self, time: Duration) {
        if self.0.len() == MEDIAN_SAMPLES {
            self.0.pop_front();
        }
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.0.push_back(micros);
    }

    /// The median latency, or `None` until there are enough samples. The first samples after a
    /// start are often slow.
    fn median_micros(&self) -> Option<u32> {
        if self.0.len() < MEDIAN_SAMPLES {
            return None;
        }

        let mut sorted: Vec<u32> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(MEDIAN_SAMPLES / 2).copied()
    }
}

/// This node's recent disk sync latency and CPU wait.
#[derive(Debug, Default)]
pub(crate) struct LocalDelays {
    sync_latencies: LatencySamples,
    /// When the last sync of the log ended, in ticks since the start.
    synced_at_ticks: u64,
    cpu_wait: CpuWait,
}

impl LocalDelays {
    /// Sets how long this process has recently waited for a CPU.
    pub(crate) fn set_cpu_wait(&mut self, wait: CpuWait) {
        self.cpu_wait = wait;
    }

    /// Records the duration of a completed write and sync of the log.
    pub(crate) fn record_sync(&mut self, duration: Duration, local: &LocalNode) {
        self.sync_latencies.add(duration);
        self.synced_at_ticks = local.now_ticks;
    }

    pub(crate) fn report_to_core(&mut self, local: &mut LocalNode) {
        // Forget old samples, or a disk that was briefly slow would count as slow until the next
        // writes.
        if local.now_ticks - self.synced_at_ticks > DISK_IDLE_TICKS_MAX {
            self.sync_latencies.0.clear();
        }

        let delays = Delays {
            sync_micros: self.sync_latencies.median_micros(),
            cpu: self.cpu_wait,
        };
        if let Some(core) = local.raft_mut() {
            health::set_delays(core, delays);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::node;

    #[test]
    fn median_latency_changes_only_when_most_recent_samples_do() {
        let mut times = LatencySamples::default();
        let mut after = |count, millis| {
            (0..count).for_each(|_| times.add(Duration::from_millis(millis)));
            times.median_micros()
        };
        assert_eq!(after(14, 1), None);
        assert_eq!(after(7, 50), Some(1_000));
        assert_eq!(after(1, 50), Some(50_000));
        assert_eq!(after(8, u64::MAX), Some(u32::MAX));
    }

    #[test]
    fn sync_latency_of_an_idle_disk_becomes_unknown() {
        let mut local = node(1);
        let mut delays = LocalDelays::default();
        (0..MEDIAN_SAMPLES).for_each(|_| delays.record_sync(Duration::from_millis(2), &local));

        local.now_ticks += DISK_IDLE_TICKS_MAX;
        delays.report_to_core(&mut local);
        assert_eq!(delays.sync_latencies.median_micros(), Some(2_000));

        local.now_ticks += 1;
        delays.report_to_core(&mut local);
        assert_eq!(delays.sync_latencies.median_micros(), None);
    }
}
