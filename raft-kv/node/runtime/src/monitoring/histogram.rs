//! Histograms of durations, for metrics.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of buckets. The first ends at [`FIRST_BUCKET_BOUND`], each further upper bound is
/// twice as large, and the last bucket is unbounded.
const BUCKET_COUNT: usize = 17;
/// The inclusive upper bound of the first bucket.
const FIRST_BUCKET_BOUND: Duration = Duration::from_micros(100);

/// A histogram that threads can update at the same time. An update takes two relaxed additions.
#[derive(Debug, Default)]
pub struct AtomicHistogram {
    counts: [AtomicU64; BUCKET_COUNT],
    total_micros: AtomicU64,
}

/// The values of a histogram at one moment.
#[derive(Clone, Debug, PartialEq)]
pub struct Histogram {
    /// The inclusive upper bound of the first bucket. Each further bound is twice as large, and the
    /// last bucket is unbounded.
    pub first_bucket_bound: Duration,
    /// The number of durations in each bucket.
    pub counts: Vec<u64>,
    /// The sum of all durations.
    pub total: Duration,
}

impl AtomicHistogram {
    pub fn record(&self, duration: Duration) {
        let micros = u64::try_from(duration.as_micros()).unwrap_or(u64::MAX);
        // The bit length of `units` says how often to double the first bucket's bound.
        let units = micros.saturating_sub(1) / FIRST_BUCKET_BOUND.as_micros() as u64;
        let bucket = (u64::BITS - units.leading_zeros()) as usize;
        if let Some(count) = self.counts.get(bucket.min(BUCKET_COUNT - 1)) {
            count.fetch_add(1, Ordering::Relaxed);
            self.total_micros.fetch_add(micros, Ordering::Relaxed);
        }
    }

    pub fn histogram(&self) -> Histogram {
        Histogram {
            first_bucket_bound: FIRST_BUCKET_BOUND,
            counts: self
                .counts
                .iter()
                .map(|count| count.load(Ordering::Relaxed))
                .collect(),
            total: Duration::from_micros(self.total_micros.load(Ordering::Relaxed)),
        }
    }
}

impl Histogram {
    /// Returns the 99th percentile, rounded up to a bucket's bound, so the true value may be half
    /// as large.
    pub fn p99(&self) -> Option<Duration> {
        let total_count: u64 = self.counts.iter().sum();

        let mut count = 0;
        let mut bound = self.first_bucket_bound;
        for bucket_count in &self.counts {
            count += bucket_count;
            if count > 0 && count * 100 >= total_count * 99 {
                return Some(bound);
            }
            bound *= 2;
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bucket_upper_bound_is_inclusive() {
        let times = AtomicHistogram::default();
        for micros in [0, 100, 101, 200, 801, 3_276_800, 3_276_801] {
            times.record(Duration::from_micros(micros));
        }
        let mut counts = vec![0; BUCKET_COUNT];
        counts[0] = 2;
        counts[1] = 2;
        counts[4] = 1;
        counts[15] = 1;
        counts[16] = 1;
        let total = Duration::from_micros(6_554_803);
        assert_eq!(
            times.histogram(),
            Histogram {
                first_bucket_bound: FIRST_BUCKET_BOUND,
                counts,
                total
            }
        );
    }

    #[test]
    fn p99_ignores_the_slowest_of_100_durations() {
        let times = AtomicHistogram::default();
        assert_eq!(times.histogram().p99(), None);
        for _ in 0..99 {
            times.record(Duration::from_micros(300));
        }
        times.record(Duration::from_secs(1));
        assert_eq!(times.histogram().p99(), Some(Duration::from_micros(400)));
        times.record(Duration::from_secs(1));
        assert!(times.histogram().p99() > Some(Duration::from_secs(1)));
    }
}
