//! Counters of the log's commits, syncs and segment rotations, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of buckets in the histogram of sync latencies.
const SYNC_TIME_BUCKETS: usize = 15;

/// Counts of commits, syncs and rotations since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counters {
    /// Batches made durable.
    pub commits: u64,
    /// Records appended by committed batches.
    pub records: u64,
    /// Bytes written by committed batches, headers included.
    pub bytes: u64,
    /// Syncs of segments and superblock for writes. Syncs that prepare segments are not counted.
    pub syncs: u64,
    /// Histogram of the sync latency of batches. The first bucket ends at 1 ms, and each further
    /// bucket at twice the previous bound. The last bucket is unbounded.
    pub sync_times: [u64; SYNC_TIME_BUCKETS],
    /// Total time spent syncing batches.
    pub sync_time: Duration,
    /// Switches to a new segment.
    pub rotations: u64,
}

/// The live values of [`Counters`].
#[derive(Default)]
pub(crate) struct AtomicCounters {
    pub(crate) commits: AtomicU64,
    pub(crate) records: AtomicU64,
    pub(crate) bytes: AtomicU64,
    pub(crate) syncs: AtomicU64,
    sync_times: [AtomicU64; SYNC_TIME_BUCKETS],
    sync_micros: AtomicU64,
    pub(crate) rotations: AtomicU64,
}

impl AtomicCounters {
    /// Counts one sync of a batch, and adds its latency to the histogram.
    pub(crate) fn record_batch_sync(&self, latency: Duration) {
        // The counters guard no other data, so relaxed ordering is enough.
        self.syncs.fetch_add(1, Ordering::Relaxed);
        let micros = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.sync_micros.fetch_add(micros, Ordering::Relaxed);

        // The bucket is the number of times that 1 ms must be doubled to reach the latency.
        let doublings = u64::BITS - (micros.saturating_sub(1) / 1000).leading_zeros();
        let bucket = (doublings as usize).min(SYNC_TIME_BUCKETS - 1);
        if let Some(count) = self.sync_times.get(bucket) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn load(&self) -> Counters {
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        // The counters are not read atomically, so only some may include a commit in progress.
        Counters {
            commits: load(&self.commits),
            records: load(&self.records),
            bytes: load(&self.bytes),
            syncs: load(&self.syncs),
            sync_times: self.sync_times.each_ref().map(load),
            sync_time: Duration::from_micros(load(&self.sync_micros)),
            rotations: load(&self.rotations),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sync_latencies_fall_into_doubling_histogram_buckets() {
        let counters = AtomicCounters::default();
        for micros in [
            0,
            1000,
            1001,
            2000,
            4001,
            8_192_000,
            8_192_001,
            u64::MAX >> 1,
        ] {
            counters.record_batch_sync(Duration::from_micros(micros));
        }
        let counters = counters.load();
        let mut expected = [0; SYNC_TIME_BUCKETS];
        expected[0] = 2;
        expected[1] = 2;
        expected[3] = 1;
        expected[13] = 1;
        expected[14] = 2;
        assert_eq!((counters.sync_times, counters.syncs), (expected, 8));
    }
}
