//! Proposes operators' membership changes and replies to them, and binds unstarted members to their
//! nodes.

use std::collections::BTreeMap;

use raft_core::{Outcome, ProposalId, RoleName};
use raft_node_replica::NotApplied;
use raft_node_replica::unstarted::unstarted_addresses;
use tokio::sync::oneshot;

use super::NodeLoop;
use crate::clients::membership_change::MemberCommand;
use crate::clients::requests::ChangeOutcome;
use crate::peers::FoundNode;
use crate::service::Service;

impl<S: Service> NodeLoop<S> {
    /// Proposes an operator's membership change. The outcome is sent to `reply_to` once it is
    /// known.
    pub(super) fn change(
        &mut self,
        change: &MemberCommand,
        answer: oneshot::Sender<ChangeOutcome>,
    ) {
        match self.propose_change(change) {
            Ok(id) => {
                self.changes.insert(id, answer);
            }
            Err(outcome) => {
                let _ = answer.send(outcome);
            }
        }
    }

    /// Plans a membership change on the current membership, and proposes it. Returns the proposal's
    /// id, or the final outcome if nothing was proposed.
    fn propose_change(&mut self, change: &MemberCommand) -> Result<ProposalId, ChangeOutcome> {
        let unreachable_after_ticks = self.parts.clients.unreachable_after_ticks;
        let me = self.parts.replica.identity().member.node;
        let process_of = |node| {
            if node == me {
                return Some(self.parts.handshake.process());
            }
            Some(self.parts.peers.found(node)?.process)
        };
        let replica = &mut self.parts.replica;
        if let MemberCommand::Add { node, .. } = change {
            // The cluster version must not be upgraded beyond what the new member supports.
            replica.hear_release(node.member, node.boot, node.release.clone());
        }

        let Some(status) = replica.status() else {
            let why = replica.waits_for().expect("a node without a core waits");
            return Err(ChangeOutcome::NotMade(NotApplied::NotFormed(Box::new(why))));
        };
        if status.role != RoleName::Leader {
            return Err(ChangeOutcome::NotMade(replica.not_leader()));
        }
        // Every member must support a pending version upgrade, so no member may be added meanwhile.
        if status.membership.is_joint() || !status.membership_committed || replica.is_raising() {
            return Err(ChangeOutcome::InProgress);
        }

        let planned = change.plan(&status, unreachable_after_ticks, process_of);
        let Some(change) = planned.map_err(ChangeOutcome::NotMade)? else {
            return Err(ChangeOutcome::Done {
                changed: false,
                status: Box::new(status),
            });
        };
        replica
            .change_membership(change, status.membership_at)
            .map_err(ChangeOutcome::NotMade)
    }

    /// On the leader: binds each unstarted member to the incarnation of the node that now responds
    /// at its address.
    pub(super) fn bind_started_nodes(&mut self) {
        let mut problem = None;
        for found in self.started_nodes() {
            let replica = &mut self.parts.replica;
            replica.hear_release(found.member, found.boot, found.release);
            // All other errors are transient, and the next tick retries.
            if let Err(NotApplied::Refused(why)) = replica.bind_member(found.member) {
                problem = Some(why);
            }
        }

        self.problems.record_join_rejection(problem);
    }

    /// Returns the nodes that respond at the addresses of unstarted members, if this node leads.
    /// The handshake has checked their ids, and that they belong to no other cluster.
    fn started_nodes(&mut self) -> Vec<FoundNode> {
        // A follower's log may be stale, and a member that it lists as unstarted may already lead.
        let unstarted = match self.parts.replica.raft() {
            Some(raft) if raft.role() == RoleName::Leader => unstarted_addresses(raft.membership()),
            _ => BTreeMap::new(),
        };

        // Only invalid settings can cause this error, and they were validated at the start.
        let peers = &mut self.parts.peers;
        if let Err(error) = peers.set_unstarted(unstarted.keys().copied().collect()) {
            tracing::error!(%error, "cannot connect to peers");
        }

        unstarted
            .iter()
            .filter_map(|(node, address)| peers.found_at(*node, address))
            .collect()
    }

    /// Sends the outcome of a membership change to the operator who requested it.
    pub(super) fn on_changed(&mut self, id: ProposalId, outcome: Outcome) {
        let Some(answer) = self.changes.remove(&id) else {
            return;
        };

        let _ = answer.send(match (outcome, self.parts.replica.status()) {
            (Outcome::Committed(_), Some(status)) => ChangeOutcome::Done {
                changed: true,
                status: Box::new(status),
            },
            // This node has lost its leadership. The next leader may still commit the change.
            _ => ChangeOutcome::Unknown,
        });
    }
}
