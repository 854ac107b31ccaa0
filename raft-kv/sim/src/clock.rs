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
    then: Duration,
    /// The speed in thousandths. 1000 is exact.
    rate: u32,
}

impl Clock {
    pub(crate) fn new(then: Duration) -> Self {
        Self {
            since: Time::ZERO,
            then,
            rate: 1000,
        }
    }

    /// Returns the time that the clock shows at `now`.
    pub(crate) fn local(&self, now: Time) -> Duration {
        let passed = now.saturating_sub(self.since).as_nanos() * u128::from(self.rate) / 1000;
        self.then + nanos(passed)
    }

    /// Returns the simulated time at which the clock shows at least `local`.
    pub(crate) fn virtual_time(&self, local: Duration) -> Time {
        let left = local.saturating_sub(self.then).as_nanos() * 1000;
        self.since + nanos(left.div_ceil(u128::from(self.rate)))
    }

    pub(crate) fn set_rate(&mut self, now: Time, rate: u32) {
        *self = Self {
            since: now,
            then: self.local(now),
            rate: rate.max(1),
        };
    }

    pub(crate) fn jump(&mut self, by: Duration) {
        self.then += by;
    }
}

fn nanos(count: u128) -> Duration {
    Duration::from_nanos(u64::try_from(count).unwrap_or(u64::MAX))
}

/// The history of each node's clock: its state after each jump or change of rate.
#[derive(Default)]
pub(crate) struct Clocks(Vec<Vec<(Time, Clock)>>);

impl Clocks {
    pub(crate) fn new(hosts: usize) -> Self {
        let begun = (Time::ZERO, Clock::new(Duration::ZERO));
        Self(vec![vec![begun]; hosts])
    }

    /// Records a changed clock.
    pub(crate) fn note(&mut self, now: Time, host: usize, clock: Clock) {
        self.0[host].push((now, clock));
    }

    /// Returns how much time passed on a node's clock between two times.
    pub(crate) fn between(&self, host: usize, from: Time, to: Time) -> Duration {
        let shown = |at: Time| {
            let runs = &self.0[host];
            let since = runs.partition_point(|(since, _)| *since <= at);
            let (_, clock) = runs[since.max(1) - 1];
            clock.local(at)
        };
        shown(to).saturating_sub(shown(from))
    }

    /// Returns the longest time that passed between two times for a sequence of leaders, each by
    /// its own clock.
    pub(crate) fn most_between(&self, from: Time, to: Time) -> Duration {
        let changes = self.0.iter().flatten().map(|(since, _)| *since);
        let mut times: Vec<Time> = changes.filter(|at| (from..to).contains(at)).collect();
        times.extend([from, to]);
        times.sort_unstable();

        // No clock changes its speed between two of these times.
        let most = |pair: &[Time]| {
            let hosts = 0..self.0.len();
            let all = hosts.map(|host| self.between(host, pair[0], pair[1]));
            all.max().unwrap_or_default()
        };
        times.windows(2).map(most).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_and_back() {
        let ms = Duration::from_millis;
        let mut clock = Clock::new(ms(500));
        assert_eq!(clock.local(ms(10)), ms(510));

        clock.set_rate(ms(10), 2000);
        assert_eq!(clock.local(ms(20)), ms(530));
        assert_eq!(clock.virtual_time(ms(530)), ms(20));

        clock.set_rate(ms(20), 700);
        for micros in [0, 1, 999, 12_345] {
            let local = ms(530) + Duration::from_micros(micros);
            assert!(clock.local(clock.virtual_time(local)) >= local);
        }

        clock.jump(ms(1000));
        assert_eq!(clock.local(ms(20)), ms(1530));
    }
}
