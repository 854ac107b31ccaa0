//! `InstallSnapshot` on the leader (paper §7): sends a snapshot to a peer that needs compacted
//! entries.

use crate::effect::Effect;
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::replication::progress::Mode;
use crate::role::Role;
use crate::snapshot::Snapshot;
use crate::tuning;
use crate::types::NodeId;

impl Raft {
    /// The snapshot for a peer that needs compacted entries. None while the first one is on its way
    /// to the disk, or while the state machine is being replaced.
    fn snapshot_to_send(&self) -> Option<Snapshot> {
        if !self.config.snapshots.is_some_and(|policy| policy.on_demand) {
            return self.snapshots.durable.clone();
        }
        if self.snapshots.is_replacing_state() {
            return None;
        }
        tuning::snapshot_at(self, self.apply.handed_out)
    }

    /// Starts to send a snapshot to a peer that needs compacted entries.
    pub(crate) fn send_snapshot(&mut self, node: NodeId) {
        let Some(snapshot) = self.snapshot_to_send() else {
            return;
        };

        let Some(member) = self.with_peer(node, |peer| peer.member) else {
            return;
        };
        // Send these requests before the transfer gets its number, so that their rejections count
        // as stale.
        self.send_compacted_terms(member);

        // Until the transfer ends, the peer gets only heartbeats.
        let number = self.next_sequence_number();
        let last = snapshot.last.index;
        self.with_peer(node, |peer| peer.become_snapshot(number, last));

        let id = self.request_id(number);
        let envelope = self.envelope(member, Message::InstallSnapshot { id, snapshot });
        crate::invariants::check_durable_before_send(self, &envelope);
        // The message need not wait for the disk: the snapshot is committed, and a leader's term is
        // durable.
        self.outbox.push(Effect::SendSnapshot(envelope));
    }

    pub(crate) fn on_snapshot_transfer_ended(&mut self, id: RequestId, delivered: bool) {
        // The transfer belongs to an earlier process of this node.
        if id.boot != self.identity.boot {
            return;
        }

        let now = self.now;
        let newest = self.last_sequence_number;
        // Without leadership, the transfer does not matter any more.
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        // Find the peer that waits for this transfer. There is none if it has caught up by other
        // means.
        let peer = leadership
            .peers
            .values_mut()
            .find(|peer| matches!(peer.mode, Mode::Snapshot { number, .. } if number == id.number));
        if let Some(peer) = peer {
            peer.end_snapshot(delivered, newest, now);
        }
    }
}
