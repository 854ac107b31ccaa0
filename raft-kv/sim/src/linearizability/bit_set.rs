//! A set of small numbers, for the operations that a search has linearized so far. Such a set is
//! nearly full up to some number and nearly empty above, so only the part between takes space.

/// A bit set. Equal sets have equal representations, so they can be compared and hashed.
#[derive(Clone, PartialEq, Eq, Hash, Default, Debug)]
pub(super) struct BitSet {
    /// The number of words at the beginning that are all ones. They are not stored.
    full_words: usize,
    /// The words after the full ones. The last one is not zero.
    words: Vec<u64>,
}

const WORD_BITS: usize = u64::BITS as usize;

impl BitSet {
    pub(super) fn insert(&mut self, number: usize) {
        let Some(at) = (number / WORD_BITS).checked_sub(self.full_words) else {
            return;
        };

        if self.words.len() <= at {
            self.words.resize(at + 1, 0);
        }
        if let Some(word) = self.words.get_mut(at) {
            *word |= 1 << (number % WORD_BITS);
        }

        while self.words.first() == Some(&u64::MAX) {
            self.words.remove(0);
            self.full_words += 1;
        }
    }

    pub(super) fn remove(&mut self, number: usize) {
        let at = number / WORD_BITS;
        if at < self.full_words {
            let ones = std::iter::repeat_n(u64::MAX, self.full_words - at);
            self.words.splice(0..0, ones);
            self.full_words = at;
        }

        if let Some(word) = self.words.get_mut(at - self.full_words) {
            *word &= !(1 << (number % WORD_BITS));
        }

        while self.words.last() == Some(&0) {
            self.words.pop();
        }
    }

    pub(super) fn contains(&self, number: usize) -> bool {
        self.word(number / WORD_BITS) & (1 << (number % WORD_BITS)) != 0
    }

    /// Returns the first number from `from` on that is not in the set.
    pub(super) fn next_absent(&self, from: usize) -> usize {
        let mut number = from.max(self.full_words * WORD_BITS);
        loop {
            let absent = !self.word(number / WORD_BITS) >> (number % WORD_BITS);
            if absent != 0 {
                return number + absent.trailing_zeros() as usize;
            }
            number = (number / WORD_BITS + 1) * WORD_BITS;
        }
    }

    pub(super) fn is_subset(&self, of: &Self) -> bool {
        let words = self.full_words + self.words.len();
        (of.full_words..words).all(|at| self.word(at) & !of.word(at) == 0)
    }

    fn word(&self, at: usize) -> u64 {
        match at.checked_sub(self.full_words) {
            None => u64::MAX,
            Some(at) => self.words.get(at).copied().unwrap_or(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use proptest::prelude::*;

    fn bits(numbers: &BTreeSet<usize>) -> BitSet {
        let mut bits = BitSet::default();
        for &number in numbers {
            bits.insert(number);
        }
        bits
    }

    proptest! {
        // Each case has hundreds of steps.
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        #[ignore = "slow; use cargo xtask test"]
        fn insert_and_remove_behave_like_a_btree_set(
            steps in prop::collection::vec((0..300_usize, 0..4_u8), 0..900),
            dense in 0..300_usize,
        ) {
            let mut set: BTreeSet<usize> = (0..dense).collect();
            let mut ours = bits(&set);

            for (number, what) in steps {
                if what == 0 {
                    set.remove(&number);
                    ours.remove(number);
                } else {
                    set.insert(number);
                    ours.insert(number);
                }

                prop_assert_eq!(&ours, &bits(&set));
                prop_assert_eq!(ours.contains(number), what != 0);
                prop_assert_eq!(ours.next_absent(number), (number..).find(|n| !set.contains(n)).unwrap());
            }
        }

        #[test]
        fn is_subset_agrees_with_a_btree_set(
            one in prop::collection::btree_set(0..200_usize, 0..200),
            without in prop::collection::btree_set(0..200_usize, 0..12),
        ) {
            let other: BTreeSet<usize> = (0..200).filter(|n| !without.contains(n)).collect();
            let both: BTreeSet<usize> = one.intersection(&other).copied().collect();
            prop_assert_eq!(bits(&one).is_subset(&bits(&other)), one.is_subset(&other));
            prop_assert!(bits(&both).is_subset(&bits(&one)) && bits(&both).is_subset(&bits(&other)));
        }
    }
}
