//! Logs failed logins at a bounded rate, because anyone who reaches the port can cause them.

use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use tracing::warn;

/// How long a node waits before it logs the same user and address again.
const LOG_WINDOW: Duration = Duration::from_secs(60);
/// The maximum number of failed logins that are logged within [`LOG_WINDOW`].
const LOGGED_LOGINS_MAX: usize = 20;

/// A login that a node has rejected.
#[derive(Clone, Copy, Debug)]
pub struct FailedLogin<'a> {
    /// The user that a certificate or a token names. Never free text, which may be a password.
    pub user: Option<&'a str>,
    pub remote: Option<IpAddr>,
    pub reason: &'a str,
}

/// The log of a node's failed logins, through all protocols.
#[derive(Default)]
pub(super) struct FailedLogins(Mutex<LogWindow>);

impl FailedLogins {
    pub(super) fn log(&self, login: FailedLogin<'_>) {
        let mut window = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(omitted) = window.admit(login, Instant::now()) else {
            return;
        };
        drop(window);

        let FailedLogin {
            user,
            remote,
            reason,
        } = login;
        let remote = remote.map(tracing::field::display);
        warn!(user, remote, omitted, "a login has failed: {reason}");
    }
}

#[derive(Default)]
struct LogWindow {
    started_at: Option<Instant>,
    /// The users and addresses that were logged in this window. Each gets one line, so that a
    /// client that keeps trying does not hide the others.
    logged: Vec<(Option<String>, Option<IpAddr>)>,
    omitted: u64,
}

impl LogWindow {
    /// Returns `None` if a login is to be omitted from the log. Otherwise, returns how many were
    /// omitted since the last line.
    fn admit(&mut self, login: FailedLogin<'_>, now: Instant) -> Option<u64> {
        if self.started_at.is_none_or(|at| now >= at + LOG_WINDOW) {
            self.started_at = Some(now);
            self.logged.clear();
        }

        let is_repeated = self
            .logged
            .iter()
            .any(|(user, remote)| user.as_deref() == login.user && *remote == login.remote);
        if is_repeated || self.logged.len() >= LOGGED_LOGINS_MAX {
            self.omitted += 1;
            return None;
        }

        self.logged
            .push((login.user.map(str::to_owned), login.remote));
        Some(std::mem::take(&mut self.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn login_of(user: &str) -> FailedLogin<'_> {
        FailedLogin {
            user: Some(user),
            remote: None,
            reason: "",
        }
    }

    #[test]
    fn a_client_that_keeps_failing_does_not_hide_another() {
        let mut window = LogWindow::default();
        let now = Instant::now();
        assert_eq!(window.admit(login_of("web"), now), Some(0));
        for _ in 0..1000 {
            assert_eq!(window.admit(login_of("web"), now), None);
        }
        assert_eq!(window.admit(login_of("worker"), now), Some(1000));
    }

    #[test]
    fn a_crowd_gets_a_bounded_number_of_lines_and_is_counted() {
        let mut window = LogWindow::default();
        let now = Instant::now();
        let logged = (0..10_000)
            .filter_map(|number| window.admit(login_of(&format!("u{number}")), now))
            .count();
        assert_eq!(logged, LOGGED_LOGINS_MAX);
        assert_eq!(window.admit(login_of("u0"), now + LOG_WINDOW), Some(9980));
    }
}
