//! Decides which events of a peer are logged, so that an outage is visible but does not flood the
//! log.
//!
//! - The first failure is logged at once, further ones once a minute, and the end of the outage
//!   once.
//! - A refusal tells the operator what to do. So each kind of refusal is logged once a minute too,
//!   even after other failures.
//! - If a connection breaks right after it was opened, the outage continues. From then on, only a
//!   connection that lasts for [`STABLE_CONNECTION_AGE`] is logged. So the last message is always
//!   true.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use tokio::time::Instant;

use crate::refusal::Refusal;

/// The interval between log messages about a lasting outage.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a connection to a flapping peer must last to end the outage.
pub(crate) const STABLE_CONNECTION_AGE: Duration = Duration::from_secs(1);

/// Rate-limits the log messages about the connection to one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerLog {
    logged_state: LoggedState,
    /// When the current connection was opened.
    connected_at: Option<Instant>,
    /// Whether a connection broke early, and none was stable since.
    is_flapping: bool,
    /// The number of failures since the last log message.
    suppressed_failures: u64,
}

/// The state of the connection, according to the last log message.
#[derive(Debug, Default)]
enum LoggedState {
    #[default]
    Nothing,
    Connected,
    Disconnected {
        at: Instant,
        /// The kinds of refusals that were logged since `at`.
        refusals: Vec<Discriminant<Refusal>>,
    },
}

impl PeerLog {
    /// Records that a connection was opened. Returns whether to log it now.
    pub(crate) fn record_connected(&mut self, now: Instant) -> bool {
        self.connected_at = Some(now);
        // An unstable connection does not end an outage, so it is not logged.
        if !self.is_flapping {
            self.logged_state = LoggedState::Connected;
            self.suppressed_failures = 0;
        }
        !self.is_flapping
    }

    /// Records that the connection has lasted for [`STABLE_CONNECTION_AGE`]. Returns whether to log
    /// it now.
    pub(crate) fn record_stable(&mut self) -> bool {
        self.is_flapping = false;
        self.suppressed_failures = 0;
        let before = std::mem::replace(&mut self.logged_state, LoggedState::Connected);
        !matches!(before, LoggedState::Connected)
    }

    /// Records a failed attempt or a lost connection. `refusal` is the other side's reason, if it
    /// gave one. If the failure should be logged, returns the number of failures suppressed since
    /// the last message.
    pub(crate) fn record_failure(
        &mut self,
        now: Instant,
        refusal: Option<&Refusal>,
    ) -> Option<u64> {
        if let Some(connected_at) = self.connected_at.take() {
            // A connection that breaks right after it was opened belongs to the same outage.
            self.is_flapping = now.duration_since(connected_at) < STABLE_CONNECTION_AGE;
        }

        let refusal = refusal.map(discriminant);
        match &mut self.logged_state {
            LoggedState::Disconnected { at, refusals }
                if now.duration_since(*at) < LOG_INTERVAL =>
            {
                // Another kind of refusal is logged at once, because the operator may have to act.
                match refusal.filter(|refusal| !refusals.contains(refusal)) {
                    Some(new_kind) => refusals.push(new_kind),
                    None => {
                        self.suppressed_failures += 1;
                        return None;
                    }
                }
            }
            // The first failure of this outage, or the first after a minute without a message.
            _ => {
                let refusals = refusal.into_iter().collect();
                self.logged_state = LoggedState::Disconnected { at: now, refusals };
            }
        }

        Some(std::mem::take(&mut self.suppressed_failures))
    }

    /// Forgets earlier failures, after an address change or a deliberate disconnect.
    pub(crate) fn reset(&mut self) {
        *self = PeerLog::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    #[test]
    fn an_outage_is_logged_once_a_minute() {
        let started = Instant::now();
        let mut log = PeerLog::default();
        assert!(log.record_connected(started));
        assert!(!log.record_stable(), "it was logged already");
        let lost = started + seconds(10.0);
        let logged: Vec<(u32, u64)> = (0..1800)
            .filter_map(|tenth| {
                Some((
                    tenth,
                    log.record_failure(lost + tenth * seconds(0.1), None)?,
                ))
            })
            .collect();
        assert_eq!(logged, [(0, 0), (600, 599), (1200, 599)]);
        let back = lost + seconds(181.0);
        assert!(log.record_connected(back));
        assert!(!log.record_stable());
        assert_eq!(log.record_failure(back + seconds(5.0), None), Some(0));
    }

    #[test]
    fn flapping_connection_is_logged_only_once_stable() {
        let started = Instant::now();
        let mut log = PeerLog::default();
        assert_eq!(log.record_failure(started, None), Some(0));
        assert!(log.record_connected(started + seconds(1.0)));
        // The last message was "connected".
        assert_eq!(log.record_failure(started + seconds(1.1), None), Some(0));
        for tenth in 12..600 {
            let now = started + tenth * seconds(0.1);
            assert!(!log.record_connected(now));
            assert_eq!(log.record_failure(now + seconds(0.05), None), None);
        }
        let now = started + seconds(70.0);
        assert!(!log.record_connected(now));
        assert!(log.record_stable());
        assert_eq!(log.record_failure(now + seconds(2.0), None), Some(0));
        assert!(log.record_connected(now + seconds(2.1)));
    }

    #[test]
    fn failure_is_logged_again_after_an_address_change() {
        let now = Instant::now();
        let mut log = PeerLog::default();
        assert_eq!(log.record_failure(now, None), Some(0));
        assert_eq!(log.record_failure(now, None), None);
        log.reset();
        assert_eq!(log.record_failure(now, None), Some(0));
    }

    #[test]
    fn a_refusal_is_logged_after_other_failures() {
        let now = Instant::now();
        let mut log = PeerLog::default();
        let stale = Refusal::StaleBoot { seen: 3 };
        assert_eq!(log.record_failure(now, None), Some(0));
        assert_eq!(log.record_failure(now, None), None);
        assert_eq!(log.record_failure(now, Some(&stale)), Some(1));
        // Each kind of refusal is logged once a minute, also if the kinds alternate.
        let hello = Refusal::BadHello;
        assert_eq!(log.record_failure(now, Some(&hello)), Some(0));
        assert_eq!(log.record_failure(now, Some(&stale)), None);
        assert_eq!(log.record_failure(now, Some(&hello)), None);
        let later = now + LOG_INTERVAL;
        assert_eq!(log.record_failure(later, Some(&stale)), Some(2));
        assert_eq!(log.record_failure(later, Some(&stale)), None);
    }
}
