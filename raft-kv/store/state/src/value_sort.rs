//! Sorts the results of a query by value, without comparing long equal prefixes repeatedly.

use std::ops::Range;

/// The number of bytes of two values that are compared at a time.
const BLOCK_BYTES: usize = 512;

/// Sorts elements by their values, with a stable sort. `value_slice` returns the bytes of an
/// element's value in a range, as far as they exist.
///
/// Large values may differ only at their end. So this function compares their first blocks, then
/// the second blocks of the values whose first blocks are equal, and so on. It reads equal blocks a
/// few times, and not for every comparison of two values.
pub(super) fn sort_by_value<T>(
    elements: &mut [T],
    reverse: bool,
    value_slice: impl Fn(&T, Range<usize>) -> &[u8],
) {
    // Each group is a range of elements whose values are equal up to an offset.
    let mut groups = vec![(0..elements.len(), 0)];
    while let Some((group, from)) = groups.pop() {
        let mut begin = group.start;
        let group = elements.get_mut(group).unwrap_or_default();
        let to = from + BLOCK_BYTES;
        let compare = |a: &T, b: &T| value_slice(a, from..to).cmp(value_slice(b, from..to));
        group.sort_by(|a, b| {
            if reverse {
                compare(b, a)
            } else {
                compare(a, b)
            }
        });

        for equal in group.chunk_by(|a, b| compare(a, b).is_eq()) {
            let end = begin + equal.len();
            // A shorter block is the end of the value.
            let continues = |element| value_slice(element, from..to).len() == BLOCK_BYTES;
            if equal.len() > 1 && equal.first().is_some_and(continues) {
                groups.push((begin..end, to));
            }
            begin = end;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use proptest::prelude::*;

    use super::*;

    /// If each comparison read whole values, a read request of 50 bytes could take seconds.
    #[test]
    fn sort_by_value_reads_each_value_only_a_few_times() {
        const COUNT: usize = 100;
        const BYTES: usize = 100_000;
        for differ_at in [0, BYTES / 2, BYTES - 1] {
            let value = |number: usize| {
                let mut value = vec![0; BYTES];
                value[differ_at] = (number * 37 % COUNT) as u8;
                value
            };
            let mut values: Vec<_> = (0..COUNT).map(value).collect();
            let read = Cell::new(0);
            sort_by_value(&mut values, false, |value, range| {
                let part = &value[range.start..range.end.min(BYTES)];
                read.set(read.get() + part.len());
                part
            });
            assert!(values.is_sorted());
            let times = read.get() / (COUNT * BYTES);
            assert!(times <= 5, "{times} times");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

        #[test]
        fn sort_by_value_matches_a_stable_sort(
            // With blocks of 512 bytes, many values are equal for some blocks, or to each other.
            values in prop::collection::vec((0..3_u8, 0..4_usize, 0..3_usize), 0..40),
            reverse: bool,
        ) {
            let value = |(byte, blocks, more): (u8, usize, usize)| {
                [vec![0; blocks * BLOCK_BYTES], vec![byte; more]].concat()
            };
            let values = values.into_iter().map(value).enumerate();
            let mut sorted: Vec<(usize, Vec<u8>)> = values.collect();
            let mut expected = sorted.clone();
            expected.sort_by(|(_, a), (_, b)| if reverse { b.cmp(a) } else { a.cmp(b) });
            sort_by_value(&mut sorted, reverse, |(_, value), range| {
                let end = range.end.min(value.len());
                value.get(range.start..end).unwrap_or_default()
            });
            prop_assert_eq!(sorted, expected);
        }
    }
}
