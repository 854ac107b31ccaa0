//! The clock of a machine. It can be too fast or too slow and can jump forward, but never goes
//! back.

use std::time::Duration;

use crate::event_queue::Time;

/// Converts between simulated time and the time that a machine's clock shows.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// When the current rate began, in simulated time. `local_at_since` is what this clock showed
    /// then.
    since: Time,
    local_at_since: Duration,
    /// The speed in thousandths. 1000 is exact.
    rate_per_mille: u32,
}

impl Clock {
    pub(crate) fn new(local_at_since: Duration) -> Self {
        Self {
            since: Time::ZERO,
            local_at_since,
            rate_per_mille: 1000,
        }
    }

    /// Returns the time that the clock shows at `now`.
    pub(crate) fn local_time(&self, now: Time) -> Duration {
        let passed =
            now.saturating_sub(self.since).as_nanos() * u128::from(self.rate_per_mille) / 1000;
        self.local_at_since + nanos(passed)
    }

    /// Returns the simulated time at which the clock shows at least `local`.
    pub(crate) fn virtual_time(&self, local: Duration) -> Time {
        let left = local.saturating_sub(self.local_at_since).as_nanos() * 1000;
        self.since + nanos(left.div_ceil(u128::from(self.rate_per_mille)))
    }

    pub(crate) fn set_rate(&mut self, now: Time, rate: u32) {
        *self = Self {
            since: now,
            local_at_since: self.local_time(now),
            rate_per_mille: rate.max(1),
        };
    }

    pub(crate) fn jump(&mut self, by: Duration) {
        self.local_at_since += by;
    }
}

fn nanos(count: u128) -> Duration {
    Duration::from_nanos(u64::try_from(count).unwrap_or(u64::MAX))
}

/// The history of each node's clock: its state after each jump or change of rate.
#[derive(Default)]
pub(crate) struct ClockHistory(Vec<Vec<(Time, Clock)>>);

impl ClockHistory {
    pub(crate) fn new(hosts: usize) -> Self {
        let begun = (Time::ZERO, Clock::new(Duration::ZERO));
        Self(vec![vec![begun]; hosts])
    }

    /// Records a changed clock.
    pub(crate) fn record_change(&mut self, now: Time, host: usize, clock: Clock) {
        self.0[host].push((now, clock));
    }

    /// Returns how much time passed on a node's clock between two times.
    fn elapsed_on_host(&self, host: usize, from: Time, to: Time) -> Duration {
        let shown = |at: Time| {
            let runs = &self.0[host];
            let since = runs.partition_point(|(since, _)| *since <= at);
            let (_, clock) = runs[since.max(1) - 1];
            clock.local_time(at)
        };
        shown(to).saturating_sub(shown(from))
    }

    /// Returns the longest time that passed between two times for a sequence of leaders, each by
    /// its own clock.
    pub(crate) fn max_elapsed(&self, from: Time, to: Time) -> Duration {
        let changes = self.0.iter().flatten().map(|(since, _)| *since);
        let mut times: Vec<Time> = changes.filter(|at| (from..to).contains(at)).collect();
        times.extend([from, to]);
        times.sort_unstable();

        // No clock changes its speed between two of these times.
        let most = |pair: &[Time]| {
            let hosts = 0..self.0.len();
            let all = hosts.map(|host| self.elapsed_on_host(host, pair[0], pair[1]));
            all.max().unwrap_or_default()
        };
        times.windows(2).map(most).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn local_and_virtual_time_convert_both_ways_across_rate_changes() {
        let ms = Duration::from_millis;
        let mut clock = Clock::new(ms(500));
        assert_eq!(clock.local_time(ms(10)), ms(510));

        clock.set_rate(ms(10), 2000);
        assert_eq!(clock.local_time(ms(20)), ms(530));
        assert_eq!(clock.virtual_time(ms(530)), ms(20));

        clock.set_rate(ms(20), 700);
        for micros in [0, 1, 999, 12_345] {
            let local = ms(530) + Duration::from_micros(micros);
            assert!(clock.local_time(clock.virtual_time(local)) >= local);
        }

        clock.jump(ms(1000));
        assert_eq!(clock.local_time(ms(20)), ms(1530));
    }
}
