//! Metrics that the node loop records: leader changes, failed proposals, voter replacements and
//! heartbeat round-trip times.

use std::collections::BTreeMap;

use raft_core::{Envelope, Event, Message, NodeId, RequestId, Term};
use raft_node_replica::{NotApplied, Notice, WriteFailure};
use tokio::time::Instant;

use crate::monitoring::{AtomicHistogram, Histogram};

/// A heartbeat counts as lost if it has no response after this many ticks.
const HEARTBEAT_LOST_AFTER_TICKS: u64 = 500;

#[derive(Debug, Default)]
pub(super) struct LoopMetrics {
    /// The number of leaders that this node has seen since its start.
    pub(super) leader_changes: u64,
    last_leader: Option<(Term, NodeId)>,
    /// The number of commands that were not applied, or whose outcome is unknown.
    pub(super) proposals_failed: u64,
    /// The number of dead voters whose replacement this node has begun.
    pub(super) voter_replacements: u64,
    round_trips: BTreeMap<NodeId, RoundTrips>,
}

/// Round-trip times of a peer's heartbeats. Only one heartbeat is measured at a time.
#[derive(Debug, Default)]
struct RoundTrips {
    /// The heartbeat being measured: its id, and the time and tick at which it was sent.
    pending_heartbeat: Option<(RequestId, Instant, u64)>,
    times: AtomicHistogram,
}

impl LoopMetrics {
    pub(super) fn observe_notice(&mut self, notice: &Notice) {
        self.voter_replacements += u64::from(matches!(notice, Notice::ReplacingVoter { .. }));

        if let Notice::Core(Event::RoleChanged {
            term,
            leader: Some(leader),
            ..
        }) = notice
        {
            let leader = Some((*term, *leader));
            // Several role changes can name the same leader and term, which count only once.
            if std::mem::replace(&mut self.last_leader, leader) != leader {
                self.leader_changes += 1;
            }
        }
    }

    /// Counts a failed command. A command that reached a follower or a stopping node has not
    /// failed: the client sends it to the leader next.
    pub(super) fn count_failed_write(&mut self, failure: &WriteFailure) {
        if !matches!(
            failure,
            WriteFailure::NotApplied(NotApplied::NotLeader { .. } | NotApplied::Stopping)
        ) {
            self.proposals_failed += 1;
        }
    }

    /// Starts to measure the round-trip time, if the outgoing message is a heartbeat.
    pub(super) fn on_message_sent(&mut self, envelope: &Envelope, tick: u64) {
        let Message::Heartbeat { id, .. } = envelope.message else {
            return;
        };

        let peer = self.round_trips.entry(envelope.to.node).or_default();
        // Measuring one heartbeat at a time is enough. If its response is lost, a later heartbeat
        // is measured.
        let is_measuring = peer
            .pending_heartbeat
            .is_some_and(|(_, _, sent)| tick < sent + HEARTBEAT_LOST_AFTER_TICKS);
        if !is_measuring {
            peer.pending_heartbeat = Some((id, Instant::now(), tick));
        }
    }

    /// Records the round-trip time, if the incoming message responds to the measured heartbeat.
    pub(super) fn on_message_received(&mut self, envelope: &Envelope) {
        let Message::HeartbeatResponse { id, .. } = envelope.message else {
            return;
        };
        let Some(peer) = self.round_trips.get_mut(&envelope.from.member.node) else {
            return;
        };
        if let Some((_, sent, _)) = peer
            .pending_heartbeat
            .take_if(|(awaited, ..)| *awaited == id)
        {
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
    async fn round_trip_time_is_measured_from_a_heartbeat_to_its_own_response() {
        let mut metrics = LoopMetrics::default();
        let id = |number| RequestId {
            boot: Boot(1),
            number,
        };
        let send = |metrics: &mut LoopMetrics, number, tick| {
            let commit = Index(1);
            let id = id(number);
            let message = Message::Heartbeat { id, commit };
            metrics.on_message_sent(&envelope(1, 2, message), tick);
        };
        let receive_response = |metrics: &mut LoopMetrics, number| {
            let message = Message::HeartbeatResponse {
                id: id(number),
                match_index: Index(1),
                full: false,
                unusable: false,
                stalls: raft_core::health::Stalls::default(),
                delays: raft_core::health::Delays::default(),
            };
            metrics.on_message_received(&envelope(2, 1, message));
        };
        let measured = |metrics: &LoopMetrics| {
            let times = metrics.round_trips(NodeId(2)).unwrap();
            (times.counts.iter().sum::<u64>(), times.total)
        };
        send(&mut metrics, 1, 0);
        advance(Duration::from_millis(3)).await;
        // The second heartbeat is ignored while the first one is measured.
        send(&mut metrics, 2, 0);
        receive_response(&mut metrics, 2);
        assert_eq!(measured(&metrics), (0, Duration::ZERO));
        receive_response(&mut metrics, 1);
        receive_response(&mut metrics, 1);
        assert_eq!(measured(&metrics), (1, Duration::from_millis(3)));
        // A lost heartbeat does not end the measurements.
        send(&mut metrics, 3, 1);
        send(&mut metrics, 4, HEARTBEAT_LOST_AFTER_TICKS + 1);
        advance(Duration::from_millis(1)).await;
        receive_response(&mut metrics, 4);
        assert_eq!(measured(&metrics), (2, Duration::from_millis(4)));
    }
}
