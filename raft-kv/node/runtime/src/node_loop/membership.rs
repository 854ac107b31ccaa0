//! Changes the membership for operators, and answers them.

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
    /// Changes the membership as planned on the one in force.
    pub(super) fn change(
        &mut self,
        change: &MemberCommand,
        answer: oneshot::Sender<ChangeOutcome>,
    ) {
        match self.propose_change(change) {
            Ok(id) => drop(self.changes.insert(id, answer)),
            Err(outcome) => drop(answer.send(outcome)),
        }
    }

    /// Returns the proposal to wait for, or the outcome if nothing was proposed.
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
            // The cluster must not raise its version beyond that of the new member.
            replica.hear_release(node.member, node.boot, node.release.clone());
        }

        let Some(status) = replica.status() else {
            let why = replica.waits_for().expect("a node without a core waits");
            return Err(ChangeOutcome::NotMade(NotApplied::NotFormed(Box::new(why))));
        };
        if status.role != RoleName::Leader {
            return Err(ChangeOutcome::NotMade(replica.not_leader()));
        }
        // Every member must support a version that is being raised, so no member may be added
        // meanwhile.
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
        let proposed = replica.change_membership(change, status.membership_at);
        proposed.map_err(ChangeOutcome::NotMade)
    }

    /// On the leader: binds the unstarted members whose nodes answer.
    pub(super) fn bind_started_nodes(&mut self) {
        let mut problem = None;
        for found in self.started_nodes() {
            let replica = &mut self.parts.replica;
            replica.hear_release(found.member, found.boot, found.release);
            // All other obstacles pass, and the next tick tries again.
            if let Err(NotApplied::Refused(why)) = replica.bind_member(found.member) {
                problem = Some(why);
            }
        }

        self.problems.cannot_join(problem);
    }

    /// The nodes that answer at the addresses of unstarted members, if this node leads. The
    /// handshake has checked their ids, and that they belong to no other cluster.
    fn started_nodes(&mut self) -> Vec<FoundNode> {
        // On a follower, the log may be old, and such a member may already lead.
        let raft = self.parts.replica.raft();
        let raft = raft.filter(|raft| raft.role() == RoleName::Leader);
        let unstarted = raft.map(|raft| unstarted_addresses(raft.membership()));
        let unstarted = unstarted.unwrap_or_default();

        // Only the settings could be wrong, and they were checked at the start.
        let peers = &mut self.parts.peers;
        if let Err(error) = peers.set_unstarted(unstarted.keys().copied().collect()) {
            tracing::error!(%error, "cannot connect to peers");
        }

        let found = unstarted.iter();
        let found = found.filter_map(|(node, address)| peers.found_at(*node, address));
        found.collect()
    }

    /// Answers who waits for a change of the membership.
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
