//! Exponential backoff, with jitter that keeps clients from retrying at the same moment.

use std::time::Duration;

use fastrand::Rng;

/// A retry delay that doubles from `min` to `max` until it is reset.
#[derive(Debug, Clone)]
pub(super) struct Backoff {
    min: Duration,
    max: Duration,
    current: Duration,
}

impl Backoff {
    pub(super) fn new(min: Duration, max: Duration) -> Backoff {
        // A delay of 0 would never grow by doubling.
        let min = min.max(Duration::from_millis(1));
        Backoff {
            min,
            max: max.max(min),
            current: min,
        }
    }

    /// Returns a random delay between half and all of the current one, and doubles the current one.
    pub(super) fn next_delay(&mut self, rng: &mut Rng) -> Duration {
        let delay = with_jitter(self.current, rng);
        self.current = (self.current * 2).min(self.max);
        delay
    }

    /// The delay for a single request that has already been retried `retries` times.
    pub(super) fn delay_after_retries(&self, retries: u8, rng: &mut Rng) -> Duration {
        let factor = 2_u32.saturating_pow(retries.into());
        with_jitter(self.min.saturating_mul(factor).min(self.max), rng)
    }

    pub(super) fn reset(&mut self) {
        self.current = self.min;
    }
}

/// Returns a random time between half and all of `delay`.
pub(super) fn with_jitter(delay: Duration, rng: &mut Rng) -> Duration {
    let max_micros = u64::try_from(delay.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(rng.u64(max_micros / 2..=max_micros))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_its_maximum_and_is_never_zero() {
        let mut rng = Rng::with_seed(7);
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(80));
        for max_ms in [10, 20, 40, 80, 80, 80] {
            let delay = backoff.next_delay(&mut rng);
            assert!(
                delay >= Duration::from_millis(max_ms / 2),
                "{delay:?} of {max_ms}"
            );
            assert!(
                delay <= Duration::from_millis(max_ms),
                "{delay:?} of {max_ms}"
            );
        }
        backoff.reset();
        assert!(backoff.next_delay(&mut rng) <= Duration::from_millis(10));
    }

    #[test]
    fn backoff_jitter_depends_on_the_seed() {
        let delays_for_seed = |seed| {
            let mut rng = Rng::with_seed(seed);
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
            [backoff.next_delay(&mut rng), backoff.next_delay(&mut rng)]
        };
        assert_eq!(delays_for_seed(1), delays_for_seed(1));
        assert_ne!(delays_for_seed(1), delays_for_seed(2));
    }
}
