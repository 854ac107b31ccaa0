//! The leader's replication progress for one peer: `nextIndex`, `matchIndex` and flow control.
//!
//! Invariants: `match_index < next_index`, and `match_index` decreases only if the peer's disk was
//! corrupted or rolled back.

use alloc::collections::VecDeque;

use crate::config::Config;
use crate::extensions::health::peer_health::PeerHealth;
use crate::types::{Index, LogId, MemberId};
use crate::util::dequeue_if::Dequeue;

/// An `AppendEntries` request that the peer has not acknowledged yet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct InFlightAppend {
    pub(crate) request_number: u64,
    last_index: Index,
    bytes: usize,
    pub(crate) sent_at: u64,
}

/// A probe to which the peer has not responded yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingProbe {
    pub(crate) request_number: u64,
    pub(crate) sent_at: u64,
}

/// The entries that compaction retains for a peer, so that it can catch up after a long snapshot
/// transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct SnapshotCatchUp {
    /// The last entry of the snapshot that the peer has received.
    pub(crate) snapshot_index: Index,
    /// When a snapshot ends after this index, compaction no longer waits for the peer.
    pub(crate) deadline_index: Index,
}

/// How the leader sends entries to a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Mode {
    /// The leader looks for the last common entry, with one `AppendEntries` at a time.
    Probe(Option<PendingProbe>),
    /// The logs match up to `next_index`. `AppendEntries` requests are pipelined.
    Replicate,
    /// The peer receives a snapshot. Until the transfer ends, it gets only heartbeats.
    Snapshot {
        /// The request number of the transfer.
        number: u64,
        /// The last entry that the snapshot covers.
        last: Index,
    },
}

/// How often the timeout for the response to a probe can double.
const PROBE_DOUBLINGS_MAX: u32 = 4;

/// The state of replication to one peer.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Progress {
    pub(crate) member: MemberId,
    /// The highest entry that is known to be on the peer's disk (matchIndex, paper fig. 2).
    pub(crate) match_index: Index,
    /// The number of the leader's newest request when a response last confirmed `match_index`.
    /// Older requests cannot prove that the peer has lost entries since.
    pub(crate) match_confirmed_at_request: u64,
    /// The next entry to send (nextIndex, paper fig. 2).
    pub(crate) next_index: Index,
    pub(crate) mode: Mode,
    /// How many probes in a row have timed out, up to [`PROBE_DOUBLINGS_MAX`].
    pub(crate) probes_lost: u32,
    pub(crate) in_flight: VecDeque<InFlightAppend>,
    in_flight_bytes: usize,
    /// The tick of the peer's last response. Before the first response, the tick at which the
    /// leader began to track the peer.
    pub(crate) last_response_at: u64,
    /// Whether the peer has responded in this term.
    pub(crate) has_responded: bool,
    /// The newest heartbeat round that the peer has acknowledged.
    pub(crate) acknowledged_round: u64,
    /// The commit index that was last sent to the peer.
    pub(crate) sent_commit: Index,
    /// Whether the driver is reading entries for this peer.
    pub(crate) is_fetching: bool,
    /// The earliest tick at which entries may be fetched for this peer again.
    pub(crate) fetch_not_before: u64,
    /// Set while the peer catches up after a long snapshot transfer.
    pub(crate) catch_up: Option<SnapshotCatchUp>,
    /// The health of the peer, for our extensions.
    pub(crate) health: PeerHealth,
}

impl Progress {
    /// Creates the progress of a new peer, for a leader whose log ends at `last`. The leader
    /// assumes that the logs are equal, until a response shows otherwise (paper fig. 2).
    pub(crate) fn new(member: MemberId, last: Index, now: u64) -> Self {
        Self {
            member,
            match_index: Index::ZERO,
            match_confirmed_at_request: 0,
            next_index: last.next(),
            mode: Mode::Probe(None),
            probes_lost: 0,
            in_flight: VecDeque::new(),
            in_flight_bytes: 0,
            last_response_at: now,
            has_responded: false,
            acknowledged_round: 0,
            sent_commit: Index::ZERO,
            is_fetching: false,
            fetch_not_before: 0,
            catch_up: None,
            health: PeerHealth::default(),
        }
    }

    pub(crate) fn record_response(&mut self, now: u64) {
        self.last_response_at = now;
        self.has_responded = true;
    }

    /// Asserts the invariants, for a leader whose log ends at `last`.
    pub(crate) fn assert_invariants(&self, last: Index) {
        self.assert_next_above_match();
        assert!(
            self.match_index <= last,
            "{} is said to have {} of a log that ends at {last}",
            self.member,
            self.match_index
        );
    }

    fn assert_next_above_match(&self) {
        assert!(
            self.match_index < self.next_index,
            "{}: match index {} and next index {}",
            self.member,
            self.match_index,
            self.next_index
        );
    }

    /// The number of `AppendEntries` requests in flight, and their total size in bytes.
    pub(crate) fn in_flight(&self) -> (usize, usize) {
        (self.in_flight.len(), self.in_flight_bytes)
    }

    /// Whether the peer was sent the whole log up to `last`, and nothing seems to be lost.
    #[inline]
    pub(crate) fn was_sent_up_to(&self, last: Index) -> bool {
        self.mode == Mode::Replicate && self.next_index > last
    }

    /// Whether flow control allows another `AppendEntries` to this peer now.
    pub(crate) fn may_send(&self, config: &Config) -> bool {
        match self.mode {
            // The peer would reject entries until it has the snapshot.
            Mode::Snapshot { .. } => false,
            // Only one probe is in flight at a time, because a second would test the same index.
            Mode::Probe(sent) => sent.is_none(),
            // Flow control: a slow peer must not fill the network with entries.
            Mode::Replicate => {
                self.in_flight.len() < config.inflight_appends_max
                    && self.in_flight_bytes < config.inflight_bytes_max
            }
        }
    }

    /// Records that `AppendEntries` request `request_number` was sent. `last_index` is the index of
    /// its last entry, or of `prev` if it has none.
    pub(crate) fn record_append_sent(
        &mut self,
        request_number: u64,
        last_index: Index,
        bytes: usize,
        now: u64,
    ) {
        match &mut self.mode {
            // `next_index` stays until the peer confirms that the logs match there.
            Mode::Probe(sent) => {
                *sent = Some(PendingProbe {
                    request_number,
                    sent_at: now,
                });
            }
            Mode::Replicate => {
                assert!(
                    last_index >= self.next_index,
                    "an append must start at {}, not at {last_index}",
                    self.next_index
                );
                self.in_flight.push_back(InFlightAppend {
                    request_number,
                    last_index,
                    bytes,
                    sent_at: now,
                });
                self.in_flight_bytes += bytes;
                // Assume success. The next request can follow at once.
                self.next_index = last_index.next();
                self.assert_next_above_match();
            }
            Mode::Snapshot { .. } => {}
        }
    }

    /// Records a response that shows that the logs match up to `index`. The leader's log ends at
    /// `last`, and its newest request is `newest`. Returns whether this raised `match_index`.
    pub(crate) fn record_match(&mut self, index: Index, last: Index, newest: u64) -> bool {
        // One response acknowledges all earlier `AppendEntries` requests too. Their own responses
        // may be lost.
        while let Some(oldest) = self
            .in_flight
            .dequeue_if(|oldest| oldest.last_index <= index)
        {
            self.in_flight_bytes -= oldest.bytes;
        }

        let advanced = index > self.match_index;
        if advanced {
            self.match_index = index;
            self.health.connection_losses = None;
        }
        // Record that the peer still has all entries that it has acknowledged, as of the newest
        // request.
        if index == self.match_index {
            self.match_confirmed_at_request = newest;
        }

        // Keep `next_index` above `match_index`. A peer may acknowledge more than was sent in this
        // mode, for example after a snapshot.
        self.next_index = self.next_index.max(self.match_index.next());
        self.assert_invariants(last);
        advanced
    }

    /// Stores whether the peer's disk is full, according to its response to `AppendEntries` request
    /// `number`.
    pub(crate) fn record_disk_full(&mut self, full: bool, number: u64) {
        self.health.is_disk_full = full;

        // The peer has rejected the commands of this request. They must be sent again when it has
        // space.
        if full
            && self
                .in_flight
                .iter()
                .any(|append| append.request_number == number)
        {
            self.resend_unmatched();
        }
    }

    /// Handles the rejection of `AppendEntries` request `number`, if the rejection seems stale: for
    /// example, the peer has acknowledged the request's `prev` entry. Returns whether the peer has
    /// lost entries since.
    pub(crate) fn on_stale_rejection(&mut self, number: u64) -> bool {
        let is_awaited = self.awaits_response_to(number);
        // Resend the entries if the rejected request was sent before the acknowledgement: it has
        // then only overtaken an earlier request.
        if is_awaited && number <= self.match_confirmed_at_request {
            self.resend_unmatched();
        }

        // Report lost entries if the rejected request was sent after the acknowledgement. The peer
        // would reject every copy, so a heartbeat response has to show where the logs match now.
        is_awaited && number > self.match_confirmed_at_request
    }

    /// Resets `match_index` and probes again, because the peer has lost entries that it had
    /// acknowledged.
    pub(crate) fn reset_match_index(&mut self) {
        let next = self.match_index.next();
        self.match_index = Index::ZERO;
        self.become_probing(next);
    }

    /// Sends everything after `match_index` again.
    fn resend_unmatched(&mut self) {
        self.become_probing(self.match_index.next());
        self.become_replicating();
    }

    /// Switches to pipelined replication, because the last common entry was found.
    pub(crate) fn become_replicating(&mut self) {
        // Requests that are already in flight stay valid.
        if self.mode != Mode::Replicate {
            self.mode = Mode::Replicate;
            self.next_index = self.match_index.next();
            self.assert_next_above_match();
        }
    }

    /// Switches to probing for the last common entry, with `next` as the next index.
    pub(crate) fn become_probing(&mut self, next: Index) {
        self.mode = Mode::Probe(None);
        self.probes_lost = 0;

        // Entries up to `match_index` are known to match until the term ends.
        self.next_index = next.max(self.match_index.next());
        self.assert_next_above_match();

        // The requests in flight were based on a wrong `next_index`. Their responses are ignored.
        self.in_flight.clear();
        self.in_flight_bytes = 0;
    }

    /// Records that transfer `number` of a snapshot that ends at `last` has started.
    pub(crate) fn become_snapshot(&mut self, number: u64, last: Index) {
        self.become_probing(last.next());
        self.mode = Mode::Snapshot { number, last };
    }

    /// Returns to probing after a snapshot transfer. `newest` is the number of the leader's newest
    /// request.
    pub(crate) fn end_snapshot(&mut self, sent: bool, newest: u64, now: u64) {
        // Do nothing if the peer has already left snapshot mode, because it has caught up by other
        // means.
        if let Mode::Snapshot { last, .. } = self.mode {
            self.become_probing(if sent { last.next() } else { Index::ZERO });
            // The next `AppendEntries` waits for a heartbeat round. After a success, the response
            // may still be on its way. After a failure, this limits how often a snapshot is sent.
            self.mode = Mode::Probe(Some(PendingProbe {
                request_number: newest,
                sent_at: now,
            }));
        }
    }

    /// Starts to replicate if an acknowledgement up to `index` shows that the logs match far
    /// enough. `base` is the last entry that the leader has compacted.
    pub(crate) fn replicate_if_matched(&mut self, index: Index, base: Index) {
        let agreed = match self.mode {
            Mode::Replicate => false,
            Mode::Probe(_) => index >= self.next_index.previous(),
            // The leader still has everything after `index`, so the peer needs no snapshot any
            // more.
            Mode::Snapshot { .. } => index >= base,
        };
        if agreed {
            self.become_replicating();
        }
    }

    /// Whether a response to `AppendEntries` request `number` is still expected.
    pub(crate) fn awaits_response_to(&self, number: u64) -> bool {
        match self.mode {
            Mode::Probe(sent) => sent.is_some_and(|probe| probe.request_number == number),
            // Requests after the oldest are in flight too, or are empty and check for lost
            // requests.
            Mode::Replicate => {
                (self.in_flight.front()).is_some_and(|oldest| oldest.request_number <= number)
            }
            Mode::Snapshot { .. } => false,
        }
    }

    /// The next index to probe after a failed consistency check. The peer has rejected the index
    /// `rejected`, and `agreed` is the last entry of the leader that may match, according to the
    /// peer's hint.
    pub(crate) fn next_index_after_conflict(&self, rejected: Index, agreed: LogId) -> Index {
        // The search must go backwards, whatever the peer says. Otherwise it might never end.
        agreed
            .index
            .min(rejected.previous())
            .next()
            .max(self.match_index.next())
    }

    /// Whether the current probe tests the entry at `index`. On a slow link, several copies of a
    /// probe may be in flight, and a response to any of them is valid.
    pub(crate) fn is_probing_at(&self, index: Index) -> bool {
        matches!(self.mode, Mode::Probe(_)) && index == self.next_index.previous()
    }

    /// Records the response to heartbeat `number`, in which the peer reports `match_index`. Returns
    /// whether the oldest `AppendEntries` in flight is overdue, so that the leader should check for
    /// its loss. While no entries are sent, only heartbeats reveal a lost request or a restarted
    /// peer.
    pub(crate) fn record_heartbeat_response(
        &mut self,
        number: u64,
        match_index: Index,
        now: u64,
        config: &Config,
    ) -> bool {
        // A message that was sent before an acknowledged heartbeat may be lost. But it may also be
        // slow, or its response may wait for the peer's disk. So some time has to pass as well.
        let is_overdue = |sent: u64, sent_at: u64, wait_ticks: u32| {
            number > sent && now.saturating_sub(sent_at) >= u64::from(wait_ticks)
        };

        match self.mode {
            // Send another probe. The peer's disk may hang, so the pauses become longer.
            Mode::Probe(Some(probe)) => {
                let pause = config.heartbeat_ticks << self.probes_lost;
                let wait_ticks = pause.min(config.election_timeout_ticks);
                if is_overdue(probe.request_number, probe.sent_at, wait_ticks) {
                    self.mode = Mode::Probe(None);
                    self.probes_lost = (self.probes_lost + 1).min(PROBE_DOUBLINGS_MAX);
                }
            }
            // The driver reports the end of a transfer, so nothing can be lost unnoticed.
            Mode::Probe(None) | Mode::Snapshot { .. } => {}
            Mode::Replicate => {
                let wait_ticks = config.election_timeout_ticks / 2;
                if let Some(oldest) = self.in_flight.front_mut()
                    && is_overdue(oldest.request_number, oldest.sent_at, wait_ticks)
                {
                    // The empty `AppendEntries` that checks for the loss may be lost too, and is
                    // repeated after the same time.
                    oldest.sent_at = now;
                    return true;
                }

                // A restarted peer no longer knows how far its log matches. A probe tells it.
                let restarted = self.in_flight.is_empty()
                    && match_index < self.match_index
                    && number > self.match_confirmed_at_request;
                if restarted {
                    self.become_probing(self.match_index.next());
                }
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Incarnation, NodeId};

    fn replicating_progress() -> Progress {
        let mut progress = Progress::new(
            MemberId {
                node: NodeId(2),
                incarnation: Incarnation(2),
            },
            Index(2),
            0,
        );
        progress.become_replicating();
        progress
    }

    /// Late responses never decrease the match index or the next index.
    #[test]
    fn late_responses_never_lower_match_or_next_index() {
        let mut progress = replicating_progress();
        assert!(progress.record_match(Index(5), Index(9), 1));
        assert!(!progress.record_match(Index(3), Index(9), 1));
        assert_eq!(
            (progress.match_index, progress.next_index),
            (Index(5), Index(6))
        );
        progress.become_probing(Index(2));
        assert_eq!(progress.next_index, Index(6));
        assert_eq!(
            progress.next_index_after_conflict(Index(4), LogId::new(3, 1)),
            Index(6)
        );
        assert_eq!(
            progress.next_index_after_conflict(Index(9), LogId::new(20, 1)),
            Index(9),
            "a hint never leads forwards"
        );
    }

    /// Probes back off while the peer's disk hangs, and the peer responds only to heartbeats.
    #[test]
    fn probes_back_off_while_the_peer_does_not_respond() {
        let config = Config::new(0);
        let mut progress = replicating_progress();
        progress.become_probing(Index(2));
        let mut sent = 0;
        for heartbeat in 1..=200 {
            let now = heartbeat * u64::from(config.heartbeat_ticks);
            if progress.may_send(&config) {
                progress.record_append_sent(heartbeat, Index(2), 100, now);
                sent += 1;
            }
            progress.record_heartbeat_response(heartbeat + 1, Index::ZERO, now, &config);
        }
        assert!((20..30).contains(&sent), "{sent}");
    }

    /// Flow control limits the number and the size of the requests in flight. One response can
    /// acknowledge several.
    #[test]
    fn flow_control_limits_requests_and_bytes_in_flight() {
        let mut config = Config::new(0);
        config.inflight_appends_max = 2;
        config.inflight_bytes_max = 100;
        let mut progress = replicating_progress();
        progress.record_append_sent(1, Index(2), 10, 0);
        assert!(progress.may_send(&config));
        progress.record_append_sent(2, Index(3), 10, 0);
        assert!(!progress.may_send(&config), "two requests are in flight");
        progress.record_match(Index(3), Index(3), 2);
        assert!(progress.may_send(&config));
        progress.record_append_sent(3, Index(4), 100, 0);
        assert!(!progress.may_send(&config), "100 bytes are in flight");
        assert!(progress.awaits_response_to(3) && !progress.awaits_response_to(2));
    }
}
