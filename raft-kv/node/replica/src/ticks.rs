//! Ticks, the unit of time of the core and of the replica.

use std::time::Duration;

/// The length of one tick of the core.
pub const TICK: Duration = Duration::from_millis(10);

/// The duration of a number of ticks.
pub fn ticks_to_duration(ticks: u64) -> Duration {
    Duration::from_millis(ticks_to_millis(ticks))
}

/// Converts a duration to ticks, rounding down.
pub const fn ticks_in(time: Duration) -> u64 {
    let ticks = time.as_millis() / TICK.as_millis();
    if ticks > u64::MAX as u128 {
        u64::MAX
    } else {
        ticks as u64
    }
}

/// Converts ticks to milliseconds.
pub fn ticks_to_millis(ticks: u64) -> u64 {
    let tick_ms = u64::try_from(TICK.as_millis()).unwrap_or(u64::MAX);
    ticks.saturating_mul(tick_ms)
}
