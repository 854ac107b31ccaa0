//! Reports this node's disk sync latency and CPU wait to the core. The leader compares these delays
//! to find slow members.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Delays, ProcessorWait};

use super::LocalNode;

/// The number of samples from which the median is taken, so that a few outliers change nothing.
const SAMPLES: usize = 15;

/// The time without a sync after which the disk's latency counts as unknown again: one minute.
const IDLE_TICKS_MAX: u64 = 6_000;

/// The most recent latency samples, in microseconds.
#[derive(Debug, Default)]
struct RecentTimes(VecDeque<u32>);

impl RecentTimes {
    fn add(&mut self, time: Duration) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        let micros = u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        self.0.push_back(micros);
    }

    /// The median latency, or `None` until there are enough samples. The first samples after a
    /// start are often slow.
    fn median_micros(&self) -> Option<u32> {
        if self.0.len() < SAMPLES {
            return None;
        }

        let mut sorted: Vec<u32> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(SAMPLES / 2).copied()
    }
}

/// This node's recent disk sync latency and CPU wait.
#[derive(Debug, Default)]
pub(crate) struct OwnDelays {
    sync_times: RecentTimes,
    /// When the last sync of the log ended, in ticks since the start.
    synced_at: u64,
    processor_wait: ProcessorWait,
}

impl OwnDelays {
    /// Sets how long this process has recently waited for a CPU.
    pub(crate) fn set_processor_wait(&mut self, wait: ProcessorWait) {
        self.processor_wait = wait;
    }

    /// Records the duration of a completed write and sync of the log.
    pub(crate) fn note_sync(&mut self, took: Duration, local: &LocalNode) {
        self.sync_times.add(took);
        self.synced_at = local.ticks;
    }

    pub(crate) fn report(&mut self, local: &mut LocalNode) {
        // Forget old samples, or a disk that was briefly slow would count as slow until the next
        // writes.
        if local.ticks - self.synced_at > IDLE_TICKS_MAX {
            self.sync_times.0.clear();
        }

        let delays = Delays {
            sync_micros: self.sync_times.median_micros(),
            processor: self.processor_wait,
        };
        if let Some(core) = local.raft_mut() {
            core.set_delays(delays);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::node;

    #[test]
    fn the_median_follows_most_of_the_last_measurements() {
        let mut times = RecentTimes::default();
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
    fn the_speed_of_an_idle_disk_is_forgotten() {
        let mut local = node(1);
        let mut delays = OwnDelays::default();
        (0..SAMPLES).for_each(|_| delays.note_sync(Duration::from_millis(2), &local));

        local.ticks += IDLE_TICKS_MAX;
        delays.report(&mut local);
        assert_eq!(delays.sync_times.median_micros(), Some(2_000));

        local.ticks += 1;
        delays.report(&mut local);
        assert_eq!(delays.sync_times.median_micros(), None);
    }
}
