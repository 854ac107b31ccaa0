//! Decides when a lease renewal is sent to the leader.
//!
//! A quorum confirms each renewal, and renewals that arrive together share one confirmation. So a
//! busy node collects the renewals that clients send on a schedule into rounds. It does not delay a
//! client that sends its next renewal when it has the response, because that would limit the
//! throughput of that client.

use std::time::Duration;

use tokio::time::Instant;

/// The time between two rounds on a busy node.
const ROUND_INTERVAL: Duration = Duration::from_millis(4);
/// After a quiet period, the rounds of this much time (16 of them) may start at once.
const ROUND_CREDIT_MAX: Duration = Duration::from_millis(64);
/// The longest gap within a burst. Its renewals share confirmations without any delay.
const BURST_GAP_MAX: Duration = Duration::from_micros(100);
/// No schedule renews a lease more often than this, since its time to live is at least 2 s.
const PERIOD_MIN: Duration = Duration::from_millis(100);

/// The rounds that the scheduled renewals of all streams of a node share.
#[derive(Default)]
pub(crate) struct RenewalRounds {
    /// When the newest round is due. It lies in the past by the credit that is left.
    newest_start: Option<Instant>,
    last_undelayed: Option<Instant>,
}

impl RenewalRounds {
    /// Adds a renewal to a round. Returns when the round starts, or None if it starts at once.
    pub(crate) fn join(&mut self, now: Instant) -> Option<Instant> {
        let is_in_burst = (self.last_undelayed).is_some_and(|at| now <= at + BURST_GAP_MAX);
        let start = match self.newest_start {
            Some(start) if start > now || is_in_burst => start,
            Some(start) => start.max(now - ROUND_CREDIT_MAX) + ROUND_INTERVAL,
            None => now - ROUND_CREDIT_MAX,
        };
        self.newest_start = Some(start);

        if start > now {
            return Some(start);
        }
        self.last_undelayed = Some(now);
        None
    }
}

/// The kind of client that has sent a renewal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Renewer {
    /// It renews its leases on a schedule of its own, like a keep-alive loop.
    Scheduled,
    /// It may need the response before it continues.
    Sequential,
}

/// How the renewals of one stream have arrived.
#[derive(Default)]
pub(crate) struct RenewalPattern {
    last_arrival: Option<Instant>,
    /// When a renewal last arrived before the response to an earlier one was ready.
    last_overlap: Option<Instant>,
    /// The id of one lease of the stream, and when it was last renewed.
    sample: Option<(i64, Instant)>,
    /// Whether the sample is renewed more often than on any schedule. That reveals sequential
    /// callers that share the stream, although their renewals overlap.
    repeats_sample: bool,
}

impl RenewalPattern {
    /// Records a renewal that arrives while `running` others of the stream are in progress.
    pub(crate) fn record(&mut self, lease: i64, now: Instant, running: usize) -> Renewer {
        let is_recent = |at: Instant| now < at + PERIOD_MIN;

        match self.sample {
            Some((sample, at)) if is_recent(at) && sample != lease => {}
            sample => {
                self.repeats_sample = sample.is_some_and(|(_, at)| is_recent(at));
                self.sample = Some((lease, now));
            }
        }
        if running > 0 {
            self.last_overlap = Some(now);
        }

        let has_paused = (self.last_arrival.replace(now)).is_some_and(|at| !is_recent(at));
        let is_pipelined = self.last_overlap.is_some_and(is_recent) && !self.repeats_sample;
        if has_paused || is_pipelined {
            Renewer::Scheduled
        } else {
            Renewer::Sequential
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the times of `count` arrivals with `gap_us` microseconds between them.
    fn arrivals(count: u64, gap_us: u64) -> impl Iterator<Item = Instant> {
        let first = Instant::now();
        (0..count).map(move |number| first + Duration::from_micros(number * gap_us))
    }

    /// Counts the scheduled ones among 2,000 renewals of a stream that renews `leases` in turn.
    fn scheduled_count(leases: i64, gap_us: u64, running: impl Fn(usize) -> usize) -> usize {
        let mut pattern = RenewalPattern::default();
        let renewals = arrivals(2000, gap_us).zip((0..leases).cycle()).enumerate();
        renewals
            .map(|(number, (now, lease))| pattern.record(lease, now, running(number)))
            .filter(|&renewer| renewer == Renewer::Scheduled)
            .count()
    }

    #[test]
    fn a_client_that_waits_for_each_response_is_sequential() {
        assert_eq!(scheduled_count(1, 100, |_| 0), 0);
        assert_eq!(scheduled_count(2000, 100, |_| 0), 0);
    }

    #[test]
    fn callers_that_share_a_stream_are_sequential_once_a_lease_repeats() {
        assert_eq!(scheduled_count(8, 500, |_| 7), 8);
    }

    #[test]
    fn a_stream_that_pauses_is_scheduled_after_its_first_renewal() {
        assert_eq!(scheduled_count(1, 500_000, |_| 0), 1999);
    }

    #[test]
    fn a_stream_of_many_leases_is_scheduled_only_while_its_renewals_overlap() {
        assert_eq!(scheduled_count(1000, 1000, |_| 1), 2000);
        let only_first = |number| usize::from(number == 0);
        assert_eq!(scheduled_count(1000, 1000, only_first), 100);
    }

    #[test]
    fn few_renewals_and_bursts_start_at_once() {
        for (count, gap_us) in [(1000, 4000), (16, 500), (2000, 20)] {
            let mut rounds = RenewalRounds::default();

            assert!(arrivals(count, gap_us).all(|now| rounds.join(now).is_none()));
        }
    }

    #[test]
    fn many_renewals_share_rounds_and_wait_for_at_most_one_interval() {
        let mut rounds = RenewalRounds::default();

        let mut starts = Vec::new();
        for now in arrivals(2000, 500) {
            let start = rounds.join(now).unwrap_or(now);
            assert!(start <= now + ROUND_INTERVAL);
            starts.push(start);
        }

        starts.dedup();
        assert!(starts.len() < 270, "{} rounds in a second", starts.len());
    }
}
