//! Tells the core how long this node waits for its disk and its processor. The leader compares
//! these delays to find slow members.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Delays, ProcessorWait};

use super::LocalNode;

/// The number of measurements behind a median. A few slow ones change nothing.
const SAMPLES: usize = 15;

/// After a minute without a sync, the speed of the disk is unknown again.
const IDLE_TICKS_MAX: u64 = 6_000;

/// The last measurements of a time, in microseconds.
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

    /// None until there are enough measurements. The first ones after a start are often slow.
    fn median_micros(&self) -> Option<u32> {
        if self.0.len() < SAMPLES {
            return None;
        }

        let mut sorted: Vec<u32> = self.0.iter().copied().collect();
        sorted.sort_unstable();
        sorted.get(SAMPLES / 2).copied()
    }
}

#[derive(Debug, Default)]
pub(crate) struct OwnDelays {
    sync_times: RecentTimes,
    /// When the last of these syncs ended, in ticks since the start.
    synced_at: u64,
    processor_wait: ProcessorWait,
}

impl OwnDelays {
    /// Sets how much this process has recently been kept from running.
    pub(crate) fn set_processor_wait(&mut self, wait: ProcessorWait) {
        self.processor_wait = wait;
    }

    /// A write to the log has ended, and took this long.
    pub(crate) fn note_sync(&mut self, took: Duration, local: &LocalNode) {
        self.sync_times.add(took);
        self.synced_at = local.ticks;
    }

    pub(crate) fn report(&mut self, local: &mut LocalNode) {
        // Otherwise a disk that was slow for a moment would count as slow until the next writes.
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
