//! Decides how long a handshake may stay silent before a new connection displaces it.
//!
//! A short time lets honest dialers pass a flood of silent connections. But a machine that starts
//! thousands of clients responds slowly, and gets slower with each handshake that it must repeat.
//! So the time follows the handshakes that have ended with a valid certificate. Connections that
//! stay silent cannot extend it.

use std::time::Duration;

use tokio::time::Instant;

/// An idle dialer responds within a round trip, even from the other end of the world.
pub(crate) const PATIENCE_MIN: Duration = Duration::from_millis(500);
/// The upper bound, which is also how long a slow handshake is remembered.
const PATIENCE_MAX: Duration = Duration::from_secs(10);

/// The longest patience that a recent handshake has called for, and the time at which it lapses.
#[derive(Debug, Default)]
pub(crate) struct HandshakePatience(Option<(Duration, Instant)>);

impl HandshakePatience {
    /// The silence after which a handshake may be displaced.
    pub(crate) fn silence_max(&self, now: Instant) -> Duration {
        match self.0 {
            Some((patience, until)) if now < until => patience,
            _ => PATIENCE_MIN,
        }
    }

    /// Records how long a dialer with a valid certificate took. The next one may take twice as long.
    pub(crate) fn record_authenticated(&mut self, now: Instant, duration: Duration) {
        let patience = duration.saturating_mul(2).min(PATIENCE_MAX);
        if patience >= self.silence_max(now) {
            self.0 = Some((patience, now + PATIENCE_MAX));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_follows_the_slowest_recent_handshake_within_its_bounds() {
        let (start, ms) = (Instant::now(), Duration::from_millis);
        let mut patience = HandshakePatience::default();
        for (duration, expected) in [(1, 500), (400, 800), (1, 800), (60_000, 10_000)] {
            patience.record_authenticated(start, ms(duration));
            assert_eq!(patience.silence_max(start), ms(expected), "{duration}");
        }
        assert_eq!(patience.silence_max(start + PATIENCE_MAX), PATIENCE_MIN);
    }
}
