//! Halts a node whose cluster is [retired](crate::cluster_retirement).

use raft_core::NodeId;
use raft_node_replica::{Exit, Fatal};

use super::NodeLoop;
use crate::cluster_retirement::{RetirementNotice, is_retirement_refusal};
use crate::service::Service;

impl<S: Service> NodeLoop<S> {
    /// Handles a retirement notice. Returns a fatal error if the notice names this node's cluster,
    /// and its sender is trusted.
    pub(super) fn on_retirement_notice(&self, notice: &RetirementNotice) -> Result<(), Exit> {
        if notice.cluster != self.node.replica.identity().cluster {
            return Ok(());
        }
        self.retire_if_trusted(notice.sender)
    }

    /// Returns a fatal error if the successor of this node's cluster has responded at the address
    /// of a member.
    pub(super) fn check_for_successor(&self) -> Result<(), Exit> {
        // Ignore refusals if plaintext is allowed, because anybody could have sent one under a
        // member's id. A refusal is remembered, so it may date from before authentication was
        // enabled.
        if self.node.port.security.allows_plaintext() {
            return Ok(());
        }

        let mut successors = self.node.peers.refusing_peers(is_retirement_refusal);
        successors.try_for_each(|node| self.retire_if_trusted(node))
    }

    fn retire_if_trusted(&self, by: NodeId) -> Result<(), Exit> {
        let replica = &self.node.replica;
        let Some(raft) = replica.raft() else {
            return Ok(());
        };

        // Do not trust the membership alone, which may list a removed node: a joining node replays
        // old memberships, and a repair may have cut off a removal.
        let membership = raft.membership();
        let has_joined = membership.contains(replica.identity().member);
        if has_joined && membership.member(by).is_some() && replica.accepts_messages_from(by) {
            return Err(Fatal::Retired { by }.into());
        }
        Ok(())
    }
}
