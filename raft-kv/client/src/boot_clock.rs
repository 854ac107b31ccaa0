//! The clock that times leases, for each operating system.
//!
//! The clock must advance while the machine is suspended, like the clock of the cluster's leader.
//! Otherwise, a laptop that wakes up would believe that it still holds its locks.

use std::time::Duration;

/// The time since the machine booted, including the time that it was suspended.
#[cfg(unix)]
pub(crate) fn boottime() -> Duration {
    use rustix::time::{ClockId, clock_gettime};

    // On macOS, the monotonic clock includes sleep. `Instant` uses another clock, which does not.
    let clock = cfg_select! {
        any(target_os = "linux", target_os = "android") => ClockId::Boottime,
        _ => ClockId::Monotonic,
    };
    Duration::try_from(clock_gettime(clock)).unwrap_or_default()
}

/// The time since the first call. `Instant` reads the performance counter, which counts standby and
/// hibernation.
#[cfg(windows)]
pub(crate) fn boottime() -> Duration {
    use std::sync::LazyLock;
    use std::time::Instant;

    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed()
}
