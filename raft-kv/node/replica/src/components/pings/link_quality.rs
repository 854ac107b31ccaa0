//! Decides whether the link to one member is good enough for an election and for entries.
//!
//! A pong alone proves neither. An election fails if its round trip takes about as long as the
//! election timeout. And a link with a wrong MTU carries pings, but no ordinary entry. So a link is
//! *usable* only while both of these hold:
//!
//! - A recent ping was answered within two thirds of an election timeout. Pings share a connection
//!   with votes and heartbeats, so they do not wait behind entries or snapshots.
//! - A recent *probe* was answered, however late. A probe is a ping behind a few kilobytes of
//!   padding, on the connection for entries.
//!
//! A lost probe stalls that connection until it times out, which also delays small entries. So a
//! link that loses its probes gets them less often.

/// For how many election timeouts a timely pong counts, from when its ping was sent.
const TIMELY_PONG_TIMEOUTS: u64 = 2;
/// For how many election timeouts the response to a probe counts. Each timeout has one probe.
const PROBE_RESPONSE_TIMEOUTS: u64 = 3;
/// How often the pause after lost probes can double, from one election timeout.
const BACKOFF_DOUBLINGS_MAX: u32 = 3;
/// After how many late pongs in a row a link is described as slow.
const LATE_PONGS_MIN: u32 = 4;

/// The node's clock, and the election timeout against which it measures its links.
#[derive(Clone, Copy, Debug)]
pub(super) struct LinkClock {
    pub(super) now_ms: u64,
    pub(super) election_timeout_ms: u64,
}

impl LinkClock {
    fn is_within(self, at_ms: Option<u64>, timeouts: u64) -> bool {
        at_ms.is_some_and(|at_ms| self.now_ms - at_ms < timeouts * self.election_timeout_ms)
    }

    /// The longest round trip of a usable link. It leaves a third of the election timeout for
    /// syncing the votes.
    pub(super) fn round_trip_max_ms(self) -> u64 {
        self.election_timeout_ms * 2 / 3
    }
}

/// What has become of the last probes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum ProbeOutcome {
    /// No connection has broken on a probe since the last response.
    #[default]
    NoLoss,
    /// A connection has broken while the member was silent, so the link may or may not be at fault.
    Unexplained,
    /// A connection has broken while a ping has passed. Unlike a late response, that cannot come
    /// from a long queue.
    Lost,
}

/// What the pings and probes of this node have shown about its link to one member.
#[derive(Debug, Default)]
pub(super) struct LinkQuality {
    /// The send time of the newest ping that was answered in time.
    timely_ping_sent_ms: Option<u64>,
    /// The number of late pongs since then.
    late_pongs: u32,
    /// The round-trip time of the newest pong.
    round_trip_ms: u64,
    probe_answered_at_ms: Option<u64>,
    /// The send time of the first probe since the last response or the last lost connection.
    open_probe_sent_ms: Option<u64>,
    last_probe: ProbeOutcome,
    /// How many connections have broken on a probe in a row, while the member kept responding.
    lost_probes: u32,
    next_probe_at_ms: u64,
}

impl LinkQuality {
    pub(super) fn is_usable(&self, clock: LinkClock) -> bool {
        clock.is_within(self.timely_ping_sent_ms, TIMELY_PONG_TIMEOUTS)
            && clock.is_within(self.probe_answered_at_ms, PROBE_RESPONSE_TIMEOUTS)
            && !self.loses_large_packets()
    }

    pub(super) fn last_probe(&self) -> ProbeOutcome {
        self.last_probe
    }

    pub(super) fn loses_large_packets(&self) -> bool {
        self.last_probe == ProbeOutcome::Lost
    }

    pub(super) fn round_trip_ms(&self) -> u64 {
        self.round_trip_ms
    }

    /// The round-trip time, if it has been too long for a while.
    pub(super) fn slow_round_trip_ms(&self) -> Option<u64> {
        (self.late_pongs >= LATE_PONGS_MIN).then_some(self.round_trip_ms)
    }

    /// Returns whether a probe is due. If so, the caller must send it now.
    pub(super) fn take_due_probe(&mut self, clock: LinkClock) -> bool {
        if clock.now_ms < self.next_probe_at_ms {
            return false;
        }

        self.open_probe_sent_ms.get_or_insert(clock.now_ms);
        self.next_probe_at_ms = clock.now_ms + clock.election_timeout_ms;
        true
    }

    /// Makes a probe due, unless the link loses them. Each loss ends in a new connection, which
    /// must not cut the backoff short.
    pub(super) fn probe_soon(&mut self) {
        if self.lost_probes == 0 {
            self.next_probe_at_ms = 0;
        }
    }

    /// Ends the backoff, because the member is down or cut off. It may return on a repaired link.
    pub(super) fn record_silence(&mut self) {
        self.open_probe_sent_ms = None;
        self.lost_probes = 0;
    }

    /// Records the pong for the newest ping so far. `sent_ms` must not lie in the future.
    pub(super) fn record_pong(&mut self, sent_ms: u64, clock: LinkClock) {
        self.round_trip_ms = clock.now_ms - sent_ms;
        if self.round_trip_ms <= clock.round_trip_max_ms() {
            self.timely_ping_sent_ms = Some(sent_ms);
            self.late_pongs = 0;
        } else {
            self.late_pongs = self.late_pongs.saturating_add(1);
        }
    }

    pub(super) fn record_probe_response(&mut self, clock: LinkClock) {
        self.probe_answered_at_ms = Some(clock.now_ms);
        self.open_probe_sent_ms = None;
        self.last_probe = ProbeOutcome::NoLoss;
        self.lost_probes = 0;
    }

    /// Records that the connection for entries has broken. `acked_ping_sent_ms` is the send time of
    /// the newest ping that was answered.
    pub(super) fn record_lost_connection(
        &mut self,
        acked_ping_sent_ms: Option<u64>,
        clock: LinkClock,
    ) {
        let Some(probe_sent_ms) = self.open_probe_sent_ms.take() else {
            return;
        };
        // A member that has not answered the pings either is down, cut off or corrupt.
        if acked_ping_sent_ms.is_none_or(|sent_ms| sent_ms < probe_sent_ms) {
            if self.last_probe == ProbeOutcome::NoLoss {
                self.last_probe = ProbeOutcome::Unexplained;
            }
            self.probe_soon();
            return;
        }

        // Repeat the first lost probe at once, because any connection may break once.
        let pause_ms = match self.lost_probes {
            0 => 0,
            lost => clock.election_timeout_ms << lost.min(BACKOFF_DOUBLINGS_MAX),
        };
        self.next_probe_at_ms = clock.now_ms + pause_ms;
        self.last_probe = ProbeOutcome::Lost;
        self.lost_probes = self.lost_probes.saturating_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(now_ms: u64) -> LinkClock {
        LinkClock {
            now_ms,
            election_timeout_ms: 1000,
        }
    }

    /// A link after ten seconds with these round-trip times, and the time of its last pong.
    fn link_with(round_trip_ms: impl Fn(u64) -> u64) -> (LinkQuality, LinkClock) {
        let mut link = LinkQuality::default();
        let mut clock = at(0);
        for round in 0..20 {
            clock = at(round * 500 + round_trip_ms(round));
            link.record_pong(round * 500, clock);
            link.record_probe_response(clock);
        }
        (link, clock)
    }

    #[test]
    fn link_is_usable_only_if_its_round_trip_is_well_below_the_election_timeout() {
        for round_trip_ms in [0, 100, 300, 600] {
            let (link, clock) = link_with(|_| round_trip_ms);
            assert!(link.is_usable(clock), "{round_trip_ms}");
            assert_eq!(link.slow_round_trip_ms(), None);
        }
        for round_trip_ms in [700, 1600, 2400] {
            let (link, clock) = link_with(|_| round_trip_ms);
            assert!(!link.is_usable(clock), "{round_trip_ms}");
            assert_eq!(link.slow_round_trip_ms(), Some(round_trip_ms));
        }
    }

    #[test]
    fn two_late_pongs_do_not_condemn_a_link() {
        let (link, clock) = link_with(|round| if round < 18 { 300 } else { 900 });
        assert!(link.is_usable(clock));
        assert_eq!(link.slow_round_trip_ms(), None);
    }

    #[test]
    fn link_that_answers_only_small_pings_is_not_usable() {
        let mut link = LinkQuality::default();
        link.record_pong(0, at(0));
        assert!(!link.is_usable(at(0)));

        link.record_probe_response(at(0));
        link.record_pong(2500, at(2500));
        assert!(link.is_usable(at(2500)));
        assert!(!link.is_usable(at(3000)));
        assert!(!link.loses_large_packets(), "the probe may wait in a queue");
    }

    #[test]
    fn lost_probes_are_repeated_less_often_until_one_is_answered() {
        let mut link = LinkQuality::default();
        let mut now_ms = 0;
        for pause_ms in [0, 2000, 4000, 8000, 8000] {
            assert!(link.take_due_probe(at(now_ms)));
            link.record_lost_connection(Some(now_ms + 1500), at(now_ms + 2000));
            assert!(link.loses_large_packets());

            now_ms += 2000 + pause_ms;
            link.probe_soon();
            assert!(!link.take_due_probe(at(now_ms - 1)));
        }

        link.record_pong(now_ms, at(now_ms));
        link.record_probe_response(at(now_ms));
        assert!(link.is_usable(at(now_ms)));
    }

    #[test]
    fn member_that_returns_after_a_silence_is_probed_at_once() {
        let mut link = LinkQuality::default();
        for now_ms in [0, 10_000, 20_000, 30_000] {
            assert!(link.take_due_probe(at(now_ms)));
            link.record_lost_connection(Some(now_ms), at(now_ms + 2000));
        }

        link.record_silence();
        link.probe_soon();
        assert!(link.take_due_probe(at(33_000)));
        assert!(link.loses_large_packets(), "only a response refutes that");
    }

    #[test]
    fn other_broken_connections_are_no_sign_of_lost_packets() {
        let mut link = LinkQuality::default();
        assert!(link.take_due_probe(at(1000)));
        link.record_lost_connection(Some(500), at(3000));
        assert_eq!(link.last_probe(), ProbeOutcome::Unexplained);

        assert!(link.take_due_probe(at(3000)));
        link.record_probe_response(at(3000));
        link.record_lost_connection(Some(3500), at(3600));
        assert_eq!(link.last_probe(), ProbeOutcome::NoLoss, "no probe was open");
    }
}
