//! Decides which events of a peer are logged, so that an outage is visible but does not flood the
//! log.
//!
//! - The first failure is logged at once, further ones once a minute, and the end of the outage
//!   once.
//! - A refusal tells the operator what to do. So each kind of refusal is logged once a minute too,
//!   even after other failures.
//! - If a connection breaks right after it was opened, the outage continues. From then on, only a
//!   connection that lasts for [`STABLE_AFTER`] is logged. So the last message is always true.

use std::mem::{Discriminant, discriminant};
use std::time::Duration;

use tokio::time::Instant;

use crate::refusal::Refusal;

/// The interval between log messages about a lasting outage.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a connection to a flapping peer must last to end the outage.
pub(crate) const STABLE_AFTER: Duration = Duration::from_secs(1);

/// Rate-limits the log messages about the connection to one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerLog {
    logged: Logged,
    /// When the current connection was opened.
    up: Option<Instant>,
    /// Whether a connection broke early, and none was stable since.
    flapping: bool,
    /// The number of failures since the last log message.
    unlogged: u64,
}

/// The state of the connection, according to the last log message.
#[derive(Debug, Default)]
enum Logged {
    #[default]
    Nothing,
    Connected,
    Lost {
        at: Instant,
        /// The kinds of refusals that were logged since `at`.
        refusals: Vec<Discriminant<Refusal>>,
    },
}

impl PeerLog {
    /// Records that a connection was opened. Returns whether to log it now.
    pub(crate) fn connected(&mut self, now: Instant) -> bool {
        self.up = Some(now);
        // An unstable connection does not end an outage, so it is not logged.
        if !self.flapping {
            self.logged = Logged::Connected;
            self.unlogged = 0;
        }
        !self.flapping
    }

    /// Records that the connection has lasted for [`STABLE_AFTER`]. Returns whether to log it now.
    pub(crate) fn stable(&mut self) -> bool {
        self.flapping = false;
        self.unlogged = 0;
        let before = std::mem::replace(&mut self.logged, Logged::Connected);
        !matches!(before, Logged::Connected)
    }

    /// Records a failed attempt or a lost connection. `refusal` is the other side's reason, if it
    /// gave one. If the failure should be logged, returns the number of failures suppressed since
    /// the last message.
    pub(crate) fn failed(&mut self, now: Instant, refusal: Option<&Refusal>) -> Option<u64> {
        if let Some(up) = self.up.take() {
            // A connection that breaks right after it was opened belongs to the same outage.
            self.flapping = now.duration_since(up) < STABLE_AFTER;
        }

        let refusal = refusal.map(discriminant);
        match &mut self.logged {
            Logged::Lost { at, refusals } if now.duration_since(*at) < LOG_INTERVAL => {
                // Another kind of refusal is logged at once, because the operator may have to act.
                match refusal.filter(|refusal| !refusals.contains(refusal)) {
                    Some(news) => refusals.push(news),
                    None => {
                        self.unlogged += 1;
                        return None;
                    }
                }
            }
            // The first failure of this outage, or the first after a minute without a message.
            _ => {
                let refusals = refusal.into_iter().collect();
                self.logged = Logged::Lost { at: now, refusals };
            }
        }

        Some(std::mem::take(&mut self.unlogged))
    }

    /// Forgets earlier failures, after an address change or a deliberate disconnect.
    pub(crate) fn moved(&mut self) {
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
        let begun = Instant::now();
        let mut log = PeerLog::default();
        assert!(log.connected(begun));
        assert!(!log.stable(), "it was logged already");
        let lost = begun + seconds(10.0);
        let logged: Vec<(u32, u64)> = (0..1800)
            .filter_map(|tenth| Some((tenth, log.failed(lost + tenth * seconds(0.1), None)?)))
            .collect();
        assert_eq!(logged, [(0, 0), (600, 599), (1200, 599)]);
        let back = lost + seconds(181.0);
        assert!(log.connected(back));
        assert!(!log.stable());
        assert_eq!(log.failed(back + seconds(5.0), None), Some(0));
    }

    #[test]
    fn an_unstable_connection_is_logged_only_when_it_lasts() {
        let begun = Instant::now();
        let mut log = PeerLog::default();
        assert_eq!(log.failed(begun, None), Some(0));
        assert!(log.connected(begun + seconds(1.0)));
        // The last message was "connected".
        assert_eq!(log.failed(begun + seconds(1.1), None), Some(0));
        for tenth in 12..600 {
            let now = begun + tenth * seconds(0.1);
            assert!(!log.connected(now));
            assert_eq!(log.failed(now + seconds(0.05), None), None);
        }
        let now = begun + seconds(70.0);
        assert!(!log.connected(now));
        assert!(log.stable());
        assert_eq!(log.failed(now + seconds(2.0), None), Some(0));
        assert!(log.connected(now + seconds(2.1)));
    }

    #[test]
    fn a_new_address_starts_again() {
        let now = Instant::now();
        let mut log = PeerLog::default();
        assert_eq!(log.failed(now, None), Some(0));
        assert_eq!(log.failed(now, None), None);
        log.moved();
        assert_eq!(log.failed(now, None), Some(0));
    }

    #[test]
    fn a_refusal_is_logged_after_other_failures() {
        let now = Instant::now();
        let mut log = PeerLog::default();
        let stale = Refusal::StaleBoot { seen: 3 };
        assert_eq!(log.failed(now, None), Some(0));
        assert_eq!(log.failed(now, None), None);
        assert_eq!(log.failed(now, Some(&stale)), Some(1));
        // Each kind of refusal is logged once a minute, also if the kinds alternate.
        let hello = Refusal::BadHello;
        assert_eq!(log.failed(now, Some(&hello)), Some(0));
        assert_eq!(log.failed(now, Some(&stale)), None);
        assert_eq!(log.failed(now, Some(&hello)), None);
        let later = now + LOG_INTERVAL;
        assert_eq!(log.failed(later, Some(&stale)), Some(2));
        assert_eq!(log.failed(later, Some(&stale)), None);
    }
}
