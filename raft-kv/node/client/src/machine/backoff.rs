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
    pub(super) fn next(&mut self, rng: &mut Rng) -> Duration {
        let wait = with_jitter(self.current, rng);
        self.current = (self.current * 2).min(self.max);
        wait
    }

    /// The delay for a single request that has already been retried `retries` times.
    pub(super) fn after(&self, waits: u8, rng: &mut Rng) -> Duration {
        let factor = 2_u32.saturating_pow(waits.into());
        with_jitter(self.min.saturating_mul(factor).min(self.max), rng)
    }

    pub(super) fn reset(&mut self) {
        self.current = self.min;
    }
}

fn with_jitter(wait: Duration, rng: &mut Rng) -> Duration {
    let whole = u64::try_from(wait.as_micros()).unwrap_or(u64::MAX);
    Duration::from_micros(rng.u64(whole / 2..=whole))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waits_double_up_to_the_limit_and_are_never_zero() {
        let mut rng = Rng::with_seed(7);
        let mut backoff = Backoff::new(Duration::from_millis(10), Duration::from_millis(80));
        for whole in [10, 20, 40, 80, 80, 80] {
            let wait = backoff.next(&mut rng);
            assert!(
                wait >= Duration::from_millis(whole / 2),
                "{wait:?} of {whole}"
            );
            assert!(wait <= Duration::from_millis(whole), "{wait:?} of {whole}");
        }
        backoff.reset();
        assert!(backoff.next(&mut rng) <= Duration::from_millis(10));
    }

    #[test]
    fn waiting_times_depend_on_the_seed() {
        let draw = |seed| {
            let mut rng = Rng::with_seed(seed);
            let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
            [backoff.next(&mut rng), backoff.next(&mut rng)]
        };
        assert_eq!(draw(1), draw(1));
        assert_ne!(draw(1), draw(2));
    }
}
