//! Waits for conditions.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};

const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// Repeats `ask` until it succeeds, and returns its result.
///
/// # Errors
/// If it does not succeed within `within`. The message has `what` and the last error.
pub fn wait_for<T>(what: &str, within: Duration, mut ask: impl FnMut() -> Result<T>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match ask() {
            Ok(value) => return Ok(value),
            Err(error) if begun.elapsed() >= within => {
                return Err(anyhow!(
                    "waited {:.1} s in vain for {what}; last seen: {error:#}",
                    within.as_secs_f64()
                ));
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_returns_the_first_success_or_the_last_failure() {
        let mut asked = 0;
        let mut ask = || {
            asked += 1;
            if asked == 3 {
                Ok(asked)
            } else {
                Err(anyhow!("only {asked}"))
            }
        };

        assert_eq!(
            wait_for("three", Duration::from_secs(10), &mut ask).unwrap(),
            3
        );

        let error = wait_for("three", Duration::ZERO, &mut ask)
            .unwrap_err()
            .to_string();
        assert_eq!(error, "waited 0.0 s in vain for three; last seen: only 4");
    }
}
