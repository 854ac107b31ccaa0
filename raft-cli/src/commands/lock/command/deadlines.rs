//! The deadlines by which a command under a lock has to end, so that it is gone before another
//! client can get the lock.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The clock for deadlines, which the holder and the watchdog share. They exchange points in time
/// instead of durations, because a message can arrive late. The clock cannot be set, and keeps
/// running while the machine is suspended, as the leader's clock does.
#[cfg(any(target_os = "linux", target_os = "android"))]
const CLOCK: ClockId = ClockId::Boottime;
// On other systems, the monotonic clock includes the time of a suspended machine.
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const CLOCK: ClockId = ClockId::Monotonic;

/// Bounds on the time between SIGKILL and the lock's expiry. The kernel needs a moment to end the
/// processes, and a busy machine is late to send the signal.
const KILL_MARGIN_MIN: Duration = Duration::from_millis(100);
const KILL_MARGIN_MAX: Duration = Duration::from_secs(1);
/// Limit on the time between SIGTERM and SIGKILL.
const GRACE_PERIOD_MAX: Duration = Duration::from_secs(10);

/// A point in time, in milliseconds since the machine started.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct Uptime(pub(super) u64);

impl Uptime {
    pub(super) fn now() -> Uptime {
        let now = clock_gettime(CLOCK);
        let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
        let millis = u64::try_from(now.tv_nsec / 1_000_000).unwrap_or(0);
        Uptime(seconds * 1000 + millis)
    }

    pub(super) fn plus(self, time: Duration) -> Uptime {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Uptime(self.0.saturating_add(millis))
    }

    fn minus(self, time: Duration) -> Uptime {
        let millis = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        Uptime(self.0.saturating_sub(millis))
    }

    /// Time since `earlier`. Zero if that is later.
    pub(super) fn since(self, earlier: Uptime) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0))
    }
}

/// When to send signals to a command that runs under a lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Deadlines {
    /// When to send SIGTERM.
    pub(super) terminate: Uptime,
    /// When to send SIGKILL.
    pub(super) kill: Uptime,
}

impl Deadlines {
    /// The deadlines for a lost lock: the command must end at once.
    pub(super) const PASSED: Deadlines = Deadlines {
        terminate: Uptime(0),
        kill: Uptime(0),
    };

    /// Computes the deadlines for a lock that is held until `until`, by a lease with the time to
    /// live `ttl`.
    ///
    /// SIGKILL is sent a twentieth of the TTL before the end, and SIGTERM a tenth before that,
    /// within limits. The rest of the TTL is for renewing the lease.
    pub(super) fn new(until: Uptime, ttl: Duration) -> Deadlines {
        let kill = until.minus((ttl / 20).clamp(KILL_MARGIN_MIN, KILL_MARGIN_MAX));
        Deadlines {
            terminate: kill.minus((ttl / 10).clamp(KILL_MARGIN_MIN, GRACE_PERIOD_MAX)),
            kill,
        }
    }

    /// How long a command may take to end after SIGTERM.
    fn grace_period(&self) -> Duration {
        self.kill.since(self.terminate)
    }

    /// When to send SIGKILL to a command that gets SIGTERM at `now`.
    pub(super) fn kill_after_sigterm(&self, now: Uptime) -> Uptime {
        self.kill.min(now.plus(self.grace_period()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn uptime_arithmetic_does_not_overflow() {
        let now = Uptime::now();
        assert!(now > Uptime(0));
        assert!(Uptime::now() >= now);
        let second = Duration::from_secs(1);
        assert_eq!(now.plus(second).since(now), second);
        assert_eq!(now.since(now.plus(second)), Duration::ZERO);
        assert_eq!(Uptime(5).minus(second), Uptime(0));
        assert_eq!(Uptime(5).plus(Duration::MAX), Uptime(u64::MAX));
    }

    #[test]
    fn sigterm_and_sigkill_come_before_the_lock_expires() {
        // TTL, and how long before the end the signals are sent, in milliseconds.
        let cases = [
            (SECOND, 200, 100),
            (2 * SECOND, 300, 100),
            (10 * SECOND, 1_500, 500),
            (60 * SECOND, 7_000, 1_000),
            (3600 * SECOND, 11_000, 1_000),
        ];
        let until = Uptime(1_000_000);
        for (ttl, terminate, kill) in cases {
            let deadlines = Deadlines::new(until, ttl);
            assert_eq!(
                (until.0 - deadlines.terminate.0, until.0 - deadlines.kill.0),
                (terminate, kill),
                "{ttl:?}"
            );
            // The holder has at least three quarters of the time for renewing the lease.
            assert!(Duration::from_millis(terminate) * 4 <= ttl, "{ttl:?}");
        }
    }

    #[test]
    fn sigkill_follows_an_early_sigterm_after_one_grace_period() {
        let deadlines = Deadlines::new(Uptime(100_000), 10 * SECOND);
        assert_eq!(deadlines.grace_period(), SECOND);
        assert_eq!(deadlines.kill_after_sigterm(Uptime(50_000)), Uptime(51_000));
        assert_eq!(deadlines.kill_after_sigterm(Uptime(99_000)), Uptime(99_500));
        assert_eq!(
            deadlines.kill_after_sigterm(Uptime(200_000)),
            Uptime(99_500)
        );
    }

    #[test]
    fn lost_lock_leaves_no_grace_period() {
        let deadlines = Deadlines::PASSED;
        assert!(deadlines.terminate <= Uptime::now());
        assert_eq!(deadlines.kill_after_sigterm(Uptime(7)), Uptime(0));
    }
}
