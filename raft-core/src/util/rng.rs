//! A pseudo-random generator for election timeouts: SplitMix64. The same seed gives the same
//! numbers on every platform.

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Rng {
    state: u64,
}

impl Rng {
    /// Creates a generator from several seeds. Changing any of them changes all numbers.
    pub(crate) fn new(seeds: &[u64]) -> Self {
        let mut rng = Self { state: 0 };
        for &seed in seeds {
            rng.state ^= seed;
            rng.state = rng.next();
        }
        rng
    }

    fn next(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.state;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// A number below `bound`, which must be at least 1. The distribution is not exactly uniform,
    /// but the error is below `bound / 2^32`.
    pub(crate) fn below(&mut self, bound: u32) -> u32 {
        debug_assert!(bound > 0, "no number is below 0");
        let scaled = (self.next() >> 32) * u64::from(bound);
        (scaled >> 32) as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn below_yields_every_value_under_the_bound() {
        let mut rng = Rng::new(&[1, 2, 3]);
        let mut seen = [false; 10];
        for _ in 0..1000 {
            seen[rng.below(10) as usize] = true;
        }
        assert!(seen.iter().all(|&hit| hit), "some value never came");
    }

    #[test]
    fn each_seed_and_their_order_change_the_output() {
        let draw = |seeds: &[u64]| Rng::new(seeds).next();
        assert_eq!(draw(&[1, 2, 3]), draw(&[1, 2, 3]));
        assert_ne!(draw(&[1, 2, 3]), draw(&[1, 2, 4]));
        assert_ne!(draw(&[1, 2, 3]), draw(&[2, 1, 3]));
    }
}
