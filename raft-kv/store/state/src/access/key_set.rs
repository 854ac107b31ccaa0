//! Interval sets of the keys that grants cover, to check the permissions of a request quickly.

use std::cmp::Ordering;

use bytes::Bytes;
use raft_kv_api::KeyRange;
use raft_kv_api::range_ends::{ExclusiveEnd, RangeEnds, range_ends};

use crate::leases::LeaseKeys;

/// A range of keys: its inclusive start and its exclusive end. Without an end, the range is
/// unbounded.
type Interval = (Bytes, Option<Bytes>);

/// The union of the key ranges of several grants.
#[derive(Debug, Default)]
pub(super) struct KeySet {
    /// The disjoint intervals in ascending order, with at least one key between any two of them.
    intervals: Vec<Interval>,
}

impl KeySet {
    pub(super) fn from_ranges<'a>(ranges: impl Iterator<Item = &'a KeyRange>) -> Self {
        let owned = |ends: RangeEnds<'_>| {
            let to = ends.to.map(ExclusiveEnd::to_bytes);
            (Bytes::copy_from_slice(ends.from), to)
        };
        let mut all: Vec<Interval> = ranges.filter_map(range_ends).map(owned).collect();
        // Sort the intervals by their starts, so that each can only touch the last merged interval.
        all.sort_unstable();

        let mut intervals: Vec<Interval> = Vec::with_capacity(all.len());
        for (from, to) in all {
            match intervals.last_mut() {
                // The two intervals overlap, or no key is between them.
                Some((_, last)) if last.as_ref().is_none_or(|last| from <= *last) => {
                    // No end means that the interval reaches to the last key, so nothing can extend
                    // it.
                    if last.is_some() && (to.is_none() || to > *last) {
                        *last = to;
                    }
                }
                _ => intervals.push((from, to)),
            }
        }
        Self { intervals }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }

    /// The end of the interval that contains a key. `None` if no interval contains it, and
    /// `Some(None)` if the interval is unbounded.
    fn end_of_interval_containing(&self, key: &[u8]) -> Option<Option<&Bytes>> {
        let after = self.intervals.partition_point(|(from, _)| **from <= *key);
        let (_, to) = self.intervals.get(after.checked_sub(1)?)?;
        match to {
            Some(to) if **to <= *key => None,
            to => Some(to.as_ref()),
        }
    }
}

/// Whether each key of a range is in at least one of the sets. Allocates nothing.
pub(super) fn sets_cover_range<'a>(
    sets: impl Iterator<Item = &'a KeySet> + Clone,
    range: Option<RangeEnds<'a>>,
) -> bool {
    // An empty range needs no permission.
    let Some(range) = range else { return true };

    // The sets cover all keys of the range that are lower than this key.
    let mut next = range.from;
    loop {
        let end = match furthest_interval_end(sets.clone(), next) {
            None => return false,
            Some(None) => return true,
            Some(Some(end)) => end,
        };
        if range.to.is_some_and(|to| to.cmp(end) != Ordering::Greater) {
            return true;
        }
        next = end;
    }
}

/// Whether each key of a lease is in at least one of the sets. The time depends on the number of
/// intervals, and hardly on the number of keys.
pub(super) fn sets_cover_lease_keys<'a>(
    sets: impl Iterator<Item = &'a KeySet> + Clone,
    keys: LeaseKeys<'_>,
) -> bool {
    let mut next = keys.iter_from(&[]).next();
    while let Some(key) = next {
        match furthest_interval_end(sets.clone(), key) {
            None => return false,
            Some(None) => return true,
            // Skips all keys within this interval.
            Some(Some(end)) => next = keys.iter_from(end).next(),
        }
    }
    true
}

/// The furthest end of the intervals that contain a key, like
/// [`KeySet::end_of_interval_containing`].
fn furthest_interval_end<'a>(
    sets: impl Iterator<Item = &'a KeySet>,
    key: &[u8],
) -> Option<Option<&'a Bytes>> {
    let mut furthest = None;
    for set in sets {
        match set.end_of_interval_containing(key) {
            // Return an unbounded end at once, because `max` treats `None` as the lowest end.
            Some(None) => return Some(None),
            end => furthest = furthest.max(end),
        }
    }
    furthest
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::leases::{Lease, Leases};

    /// The bytes from which the test builds ranges. The successor of each is in `ALL_BYTES` too, so
    /// that the end of every range is among the compared keys.
    const RANGE_BYTES: [u8; 4] = [0, 1, 0xfe, 0xff];
    const ALL_BYTES: [u8; 5] = [0, 1, 2, 0xfe, 0xff];

    fn short_key() -> impl Strategy<Value = Bytes> {
        let byte = prop::sample::select(RANGE_BYTES.to_vec());
        prop::collection::vec(byte, 0..=2).prop_map(Bytes::from)
    }

    /// Generates key ranges of all kinds. Their ends may be empty, equal to the start, or before
    /// it.
    fn range() -> impl Strategy<Value = KeyRange> {
        prop_oneof![
            short_key().prop_map(KeyRange::Key),
            short_key().prop_map(KeyRange::Prefix),
            (short_key(), prop::option::of(short_key()))
                .prop_map(|(from, to)| KeyRange::Range(from, to)),
        ]
    }

    /// All keys of up to three bytes. The first key that one range has and others lack is among
    /// them.
    fn all_short_keys() -> Vec<Vec<u8>> {
        let mut keys = vec![vec![]];
        let mut last = keys.clone();
        for _ in 0..3 {
            let longer = |key: &Vec<u8>| ALL_BYTES.map(|byte| [&key[..], &[byte]].concat());
            last = last.iter().flat_map(longer).collect();
            keys.extend(last.iter().cloned());
        }
        keys
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            cases: 2000,
            ..Default::default()
        })]

        /// etcd CVE-2026-73499: a watch "from this key on" passed with a permission for one key.
        /// The model checks for each key whether a grant covers it.
        #[test]
        #[ignore = "slow; use cargo xtask test"]
        fn range_is_allowed_exactly_if_grants_cover_all_its_keys(
            // The grants of a user and of each of the user's roles.
            grants in prop::collection::vec(prop::collection::vec(range(), 0..3), 0..4),
            asked in range(),
        ) {
            let all = grants.iter().flatten();
            let allowed = |key: &Vec<u8>| all.clone().any(|grant| grant.contains(key));
            let model = all_short_keys().iter().filter(|key| asked.contains(key)).all(allowed);
            let sets: Vec<KeySet> =
                grants.iter().map(|grants| KeySet::from_ranges(grants.iter())).collect();
            prop_assert_eq!(sets_cover_range(sets.iter(), range_ends(&asked)), model);
            let mut leases = Leases::default();
            leases.add(Lease::new(1, raft_core::Index(1), 1000, Bytes::new()));
            let each = all_short_keys().into_iter().filter(|key| asked.contains(key));
            each.for_each(|key| leases.move_key(&key, 0, 1));
            prop_assert_eq!(sets_cover_lease_keys(sets.iter(), leases.keys(1)), model);
            let one = KeySet::from_ranges(all);
            prop_assert_eq!(sets_cover_range([&one].into_iter(), range_ends(&asked)), model);
        }
    }
}
