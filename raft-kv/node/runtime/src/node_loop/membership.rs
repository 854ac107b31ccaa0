//! Proposes operators' membership changes and replies to them, and binds unstarted members to their
//! nodes.

use std::collections::BTreeMap;

use raft_core::{Outcome, ProposalId, RoleName};
use raft_node_replica::NotApplied;
use raft_node_replica::unstarted_members::unstarted_addresses;
use tokio::sync::oneshot;

use super::NodeLoop;
use crate::clients::membership_change::MemberCommand;
use crate::clients::node_loop_requests::ChangeOutcome;
use crate::peers::ContactedNode;
use crate::service::Service;

impl<S: Service> NodeLoop<S> {
    /// Proposes an operator's membership change. The outcome is sent to `reply_to` once it is
    /// known.
    pub(super) fn start_membership_change(
        &mut self,
        change: &MemberCommand,
        reply_to: oneshot::Sender<ChangeOutcome>,
    ) {
        match self.propose_membership_change(change) {
            Ok(id) => {
                self.membership_waiters.insert(id, reply_to);
            }
            Err(outcome) => {
                let _ = reply_to.send(outcome);
            }
        }
    }

    /// Plans a membership change on the current membership, and proposes it. Returns the proposal's
    /// id, or the final outcome if nothing was proposed.
    fn propose_membership_change(
        &mut self,
        change: &MemberCommand,
    ) -> Result<ProposalId, ChangeOutcome> {
        let unreachable_after_ticks = self.node.clients.unreachable_after_ticks;
        let me = self.node.replica.identity().member.node;
        let process_of = |node| {
            if node == me {
                return Some(self.node.handshake.process());
            }
            Some(self.node.peers.connected_node(node)?.process)
        };
        let replica = &mut self.node.replica;
        if let MemberCommand::Add { node, .. } = change {
            // Record the new member's release, so that the cluster version is not upgraded beyond
            // it.
            replica.record_peer_release(node.member, node.boot, node.release.clone());
        }

        let Some(status) = replica.status() else {
            let reason = replica
                .cluster_wait_reason()
                .expect("a node without a core waits");
            return Err(ChangeOutcome::Rejected(NotApplied::NotFormed(Box::new(
                reason,
            ))));
        };
        if status.role != RoleName::Leader {
            return Err(ChangeOutcome::Rejected(replica.not_leader_error()));
        }
        // Defer the change while another one or a version upgrade is pending. Every member must
        // support that upgrade, so no member may be added meanwhile.
        if status.membership.is_joint()
            || !status.membership_committed
            || replica.is_version_upgrade_pending()
        {
            return Err(ChangeOutcome::InProgress);
        }

        let planned = change.plan(&status, unreachable_after_ticks, process_of);
        let Some(change) = planned.map_err(ChangeOutcome::Rejected)? else {
            return Err(ChangeOutcome::Done {
                changed: false,
                status: Box::new(status),
            });
        };
        replica
            .change_membership(change, status.membership_at)
            .map_err(ChangeOutcome::Rejected)
    }

    /// On the leader: binds each unstarted member to the incarnation of the node that now responds
    /// at its address.
    pub(super) fn bind_unstarted_members(&mut self) {
        let mut problem = None;
        for started in self.newly_started_nodes() {
            let replica = &mut self.node.replica;
            replica.record_peer_release(started.member, started.boot, started.release);
            // Report only a rejection. All other errors are transient, and the next tick retries.
            if let Err(NotApplied::Rejected(reason)) = replica.bind_unstarted_member(started.member)
            {
                problem = Some(reason);
            }
        }

        self.problems.record_join_rejection(problem);
    }

    /// Returns the nodes that respond at the addresses of unstarted members, if this node leads.
    /// The handshake has checked their ids, and that they belong to no other cluster.
    fn newly_started_nodes(&mut self) -> Vec<ContactedNode> {
        // Only the leader looks for unstarted members. A follower's log may be stale, and a member
        // that it lists as unstarted may already lead.
        let unstarted = match self.node.replica.raft() {
            Some(raft) if raft.role() == RoleName::Leader => unstarted_addresses(raft.membership()),
            _ => BTreeMap::new(),
        };

        // Only log an error here: it needs invalid settings, which the start has ruled out.
        let peers = &mut self.node.peers;
        if let Err(error) = peers.set_unstarted_members(unstarted.keys().copied().collect()) {
            tracing::error!(%error, "cannot connect to peers");
        }

        unstarted
            .iter()
            .filter_map(|(node, address)| peers.connected_node_at(*node, address))
            .collect()
    }

    /// Sends the outcome of a membership change to the operator who requested it.
    pub(super) fn on_membership_change_outcome(&mut self, id: ProposalId, outcome: Outcome) {
        let Some(reply_to) = self.membership_waiters.remove(&id) else {
            return;
        };

        let _ = reply_to.send(match (outcome, self.node.replica.status()) {
            (Outcome::Committed(_), Some(status)) => ChangeOutcome::Done {
                changed: true,
                status: Box::new(status),
            },
            // This node has lost its leadership. The next leader may still commit the change.
            _ => ChangeOutcome::Unknown,
        });
    }
}
