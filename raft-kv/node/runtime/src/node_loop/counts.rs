//! Metrics that the node loop records: leader changes, failed proposals, voter replacements and
//! heartbeat round-trip times.

use std::collections::BTreeMap;

use raft_core::{Envelope, Event, Message, NodeId, RequestId, Term};
use raft_node_replica::{NotApplied, Notice, WriteFailure};
use tokio::time::Instant;

use crate::monitoring::{AtomicHistogram, Histogram};

/// A heartbeat counts as lost if it has no response after this many ticks.
const RESPONSE_TICKS_MAX: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct Counts {
    /// The number of leaders that this node has seen since its start.
    pub(super) leaders: u64,
    last_leader: Option<(Term, NodeId)>,
    /// The number of commands that were not applied, or whose outcome is unknown.
    pub(super) failed: u64,
    /// The number of dead voters whose replacement this node has begun.
    pub(super) replacements: u64,
    round_trips: BTreeMap<NodeId, RoundTrips>,
}

/// Round-trip times of a peer's heartbeats. Only one heartbeat is measured at a time.
#[derive(Debug, Default)]
struct RoundTrips {
    /// The heartbeat being measured: its id, and the time and tick at which it was sent.
    awaited: Option<(RequestId, Instant, u64)>,
    times: AtomicHistogram,
}

impl Counts {
    pub(super) fn notice(&mut self, notice: &Notice) {
        self.replacements += u64::from(matches!(notice, Notice::Replacing { .. }));

        if let Notice::Core(Event::RoleChanged {
            term,
            leader: Some(leader),
            ..
        }) = notice
        {
            let leader = Some((*term, *leader));
            // Several role changes can name the same leader and term, which count only once.
            if std::mem::replace(&mut self.last_leader, leader) != leader {
                self.leaders += 1;
            }
        }
    }

    /// Counts a failed command. A command that reached a follower or a stopping node has not
    /// failed: the client sends it to the leader next.
    pub(super) fn write_failed(&mut self, why: &WriteFailure) {
        if !matches!(
            why,
            WriteFailure::NotApplied(NotApplied::NotLeader { .. } | NotApplied::Stopping)
        ) {
            self.failed += 1;
        }
    }

    /// Starts to measure the round-trip time, if the outgoing message is a heartbeat.
    pub(super) fn sent(&mut self, envelope: &Envelope, tick: u64) {
        let Message::HeartbeatRequest { id, .. } = envelope.message else {
            return;
        };

        let peer = self.round_trips.entry(envelope.to.node).or_default();
        // Measuring one heartbeat at a time is enough. If its response is lost, a later heartbeat
        // is measured.
        let waits = peer
            .awaited
            .is_some_and(|(_, _, sent)| tick < sent + RESPONSE_TICKS_MAX);
        if !waits {
            peer.awaited = Some((id, Instant::now(), tick));
        }
    }

    /// Records the round-trip time, if the incoming message responds to the measured heartbeat.
    pub(super) fn heard(&mut self, envelope: &Envelope) {
        let Message::HeartbeatResponse { id, .. } = envelope.message else {
            return;
        };
        let Some(peer) = self.round_trips.get_mut(&envelope.from.member.node) else {
            return;
        };
        if let Some((_, sent, _)) = peer.awaited.take_if(|(awaited, ..)| *awaited == id) {
            peer.times.record(sent.elapsed());
        }
    }

    pub(super) fn round_trips(&self, node: NodeId) -> Option<Histogram> {
        Some(self.round_trips.get(&node)?.times.histogram())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use raft_core::{Boot, ClusterId, Incarnation, Index, MemberId, Sender};
    use tokio::time::advance;

    use super::*;

    fn envelope(from: u64, to: u64, message: Message) -> Envelope {
        let member = |node| MemberId {
            node: NodeId(node),
            incarnation: Incarnation(node),
        };
        let from = Sender {
            member: member(from),
            boot: Boot(1),
        };
        Envelope {
            cluster: ClusterId([1; 16]),
            from,
            to: member(to),
            term: Term(1),
            message,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_round_trip_lasts_from_a_heartbeat_to_its_own_answer() {
        let mut counts = Counts::default();
        let id = |number| RequestId {
            boot: Boot(1),
            number,
        };
        let send = |counts: &mut Counts, number, tick| {
            let commit = Index(1);
            let id = id(number);
            let message = Message::HeartbeatRequest { id, commit };
            counts.sent(&envelope(1, 2, message), tick);
        };
        let hear = |counts: &mut Counts, number| {
            let message = Message::HeartbeatResponse {
                id: id(number),
                match_index: Index(1),
                full: false,
                unusable: false,
                stalls: raft_core::Stalls::default(),
                delays: raft_core::Delays::default(),
            };
            counts.heard(&envelope(2, 1, message));
        };
        let measured = |counts: &Counts| {
            let times = counts.round_trips(NodeId(2)).unwrap();
            (times.counts.iter().sum::<u64>(), times.total)
        };
        send(&mut counts, 1, 0);
        advance(Duration::from_millis(3)).await;
        // The second heartbeat is ignored while the first one is measured.
        send(&mut counts, 2, 0);
        hear(&mut counts, 2);
        assert_eq!(measured(&counts), (0, Duration::ZERO));
        hear(&mut counts, 1);
        hear(&mut counts, 1);
        assert_eq!(measured(&counts), (1, Duration::from_millis(3)));
        // A lost heartbeat does not end the measurements.
        send(&mut counts, 3, 1);
        send(&mut counts, 4, RESPONSE_TICKS_MAX + 1);
        advance(Duration::from_millis(1)).await;
        hear(&mut counts, 4);
        assert_eq!(measured(&counts), (2, Duration::from_millis(4)));
    }
}
