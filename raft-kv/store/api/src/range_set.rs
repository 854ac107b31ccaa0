//! `RangeSet`: a union of key ranges.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::KeyRange;

/// A set of keys, stored as disjoint key ranges.
#[derive(Clone, Debug, Default)]
pub struct RangeSet {
    /// The disjoint ranges, as a map from inclusive start to exclusive end. `None` is unbounded.
    ranges: BTreeMap<Bytes, Option<Bytes>>,
}

impl RangeSet {
    /// Whether a key is in the set.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        let until = (Bound::Unbounded, Bound::Included(key));
        let before = self.ranges.range::<[u8], _>(until).next_back();
        before.is_some_and(|(_, to)| to.as_ref().is_none_or(|to| key < &to[..]))
    }

    /// Whether the set and a range may have a key in common.
    #[must_use]
    pub fn overlaps(&self, keys: &KeyRange) -> bool {
        let Some((from, to)) = keys.bounds() else {
            return false;
        };
        let next = self.ranges.range::<Bytes, _>(&from..).next();
        let is_within = |first: &Bytes| to.as_ref().is_none_or(|to| first < to);
        self.contains(&from) || next.is_some_and(|(first, _)| is_within(first))
    }

    /// Adds a range, and merges it with all overlapping and adjacent ranges.
    pub fn add(&mut self, keys: &KeyRange) {
        let Some((mut from, mut to)) = keys.bounds() else {
            return;
        };

        // Absorb the ranges that touch the new one, from the last to the first. An end of `None` is
        // after all keys.
        loop {
            let last = match &to {
                Some(to) => self.ranges.range::<Bytes, _>(..=to).next_back(),
                None => self.ranges.last_key_value(),
            };
            let Some((first, end)) =
                last.filter(|(_, end)| end.as_ref().is_none_or(|end| *end >= from))
            else {
                break;
            };

            let first = first.clone();
            to = match (&to, end) {
                (Some(to), Some(end)) => Some(to.max(end).clone()),
                _ => None,
            };
            self.ranges.remove(&first);
            from = from.min(first);
        }

        self.ranges.insert(from, to);
    }

    /// The ranges in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = KeyRange> {
        self.ranges
            .iter()
            .map(|(from, to)| KeyRange::Range(from.clone(), to.clone()))
    }

    /// The parts of a range that are not in the set, in ascending order.
    #[must_use]
    pub fn gaps(&self, keys: &KeyRange) -> Vec<KeyRange> {
        let mut gaps = Vec::new();
        let Some((mut next, to)) = keys.bounds() else {
            return gaps;
        };
        let is_within = |first: &Bytes| to.as_ref().is_none_or(|to| first < to);

        // Include the last range that begins before `keys`, because it may cover the start of
        // `keys`.
        let before = self.ranges.range::<Bytes, _>(..&next).next_back();
        let inside = self
            .ranges
            .range::<Bytes, _>(&next..)
            .take_while(|(first, _)| is_within(first));

        for (first, end) in before.into_iter().chain(inside) {
            if next < *first {
                gaps.push(KeyRange::Range(next.clone(), Some(first.clone())));
            }
            // After an unbounded range, there is no further gap.
            let Some(end) = end else { return gaps };
            next = next.max(end.clone());
        }

        if is_within(&next) {
            gaps.push(KeyRange::Range(next, to));
        }
        gaps
    }
}
