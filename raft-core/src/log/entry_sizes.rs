//! Measures how many bytes of entries lie between two indexes. Compaction uses this to limit the
//! size of the entries that it retains before a snapshot.
//!
//! Only some positions are stored, so the memory does not depend on the length of the log. Results
//! are rounded to the next position.

use alloc::collections::VecDeque;

use crate::types::Index;

/// The cumulative size of the applied entries, sampled at some indexes. Entries from before the
/// measurement count as too large to keep.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct LogSizes {
    /// The sampled positions, in ascending order. Never empty.
    samples: VecDeque<SizeSample>,
    /// The last measured entry.
    end: SizeSample,
}

/// A log index with the cumulative size of the entries up to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct SizeSample {
    index: Index,
    /// The total size of the measured entries up to `index`.
    total_bytes: u64,
}

impl Default for LogSizes {
    fn default() -> Self {
        Self::starting_after(Index::ZERO)
    }
}

impl LogSizes {
    /// Starts to measure after `index`.
    pub(crate) fn starting_after(index: Index) -> Self {
        let start = SizeSample {
            index,
            total_bytes: 0,
        };
        Self {
            samples: VecDeque::from([start]),
            end: start,
        }
    }

    /// Adds the size of the entries up to `last`. Stores a sample of the total size after each
    /// `step_bytes`.
    pub(crate) fn add(&mut self, last: Index, bytes: usize, step_bytes: usize) {
        self.end = SizeSample {
            index: last,
            total_bytes: self.end.total_bytes.saturating_add(bytes as u64),
        };

        let before = self.samples.back().map_or(0, |newest| newest.total_bytes);
        if self.end.total_bytes - before >= step_bytes as u64 {
            self.store_sample();
        }
    }

    /// Stores a sample of the total size at the last measured entry, so that sizes up to that entry
    /// are exact.
    pub(crate) fn store_sample(&mut self) {
        if self.samples.back() != Some(&self.end) {
            self.samples.push_back(self.end);
        }
    }

    /// The lowest sampled index for which the entries after it, up to `end`, have at most
    /// `bytes_max` bytes.
    pub(crate) fn lowest_index_within_bytes(&self, end: Index, bytes_max: usize) -> Index {
        let end_position = self.samples.iter().find(|position| position.index >= end);
        let total = end_position.unwrap_or(&self.end).total_bytes;

        let fits =
            |position: &&SizeSample| total.saturating_sub(position.total_bytes) <= bytes_max as u64;
        let first = self.samples.iter().find(fits);
        first.map_or(end, |first| first.index.min(end))
    }

    /// Drops the size samples that are no longer needed, because the log starts at `index` now.
    pub(crate) fn forget_before(&mut self, index: Index) {
        while self.samples.get(1).is_some_and(|next| next.index <= index) {
            self.samples.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::vec::Vec;
    use proptest::prelude::*;

    proptest! {
        /// Compares the result with the exact sizes. The retained entries fit the limit, and leave
        /// less than one step and one job of it unused.
        #[test]
        fn sampled_sizes_stay_close_to_exact_sizes(
            jobs in prop::collection::vec(prop::collection::vec(1usize..50, 1..5), 1..30),
            begin in 0u64..5, step in 0usize..100, max in 0usize..400, asked in 0usize..30, forgotten in 0u64..100,
        ) {
            let mut sizes = LogSizes::starting_after(Index(begin));
            let mut list: Vec<usize> = Vec::new();
            let mut asked_at = Index(begin);
            let mut job_max = 0;
            for (nth, job) in jobs.iter().enumerate() {
                list.extend(job);
                let bytes = job.iter().sum();
                job_max = job_max.max(bytes);
                sizes.add(Index(begin + list.len() as u64), bytes, step);
                if nth == asked {
                    sizes.store_sample();
                    asked_at = Index(begin + list.len() as u64);
                }
            }
            let all = |from: Index| list.iter().take((asked_at.0 - begin) as usize).skip((from.0 - begin) as usize).sum::<usize>();
            let front = sizes.lowest_index_within_bytes(asked_at, max);
            prop_assert!(front >= Index(begin) && front <= asked_at);
            prop_assert!(all(front) <= max, "{} bytes after {front}, and only {max} are allowed", all(front));
            if front > Index(begin) {
                prop_assert!(all(front) + step + job_max > max, "{} bytes more would fit", max - all(front));
            }
            sizes.forget_before(Index(forgotten).min(front));
            prop_assert_eq!(sizes.lowest_index_within_bytes(asked_at, max), front);
            // Entries from before the measurement are never kept.
            prop_assert_eq!(sizes.lowest_index_within_bytes(Index(begin), 0), Index(begin));
        }
    }
}
