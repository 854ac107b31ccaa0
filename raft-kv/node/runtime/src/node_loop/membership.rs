//! Passes operators' member commands to the replica, and replies to them.

use raft_core::{Outcome, ProposalId};
use raft_node_replica::{MemberCommand, MemberCommandProgress};
use tokio::sync::oneshot;

use super::NodeLoop;
use crate::clients::node_loop_requests::ChangeOutcome;
use crate::service::Service;

impl<S: Service> NodeLoop<S> {
    /// Starts an operator's membership change. The outcome is sent to `reply_to` once it is known.
    pub(super) fn start_membership_change(
        &mut self,
        command: &MemberCommand,
        reply_to: oneshot::Sender<ChangeOutcome>,
    ) {
        self.report_connections_to_replica();

        let replica = &mut self.node.replica;
        let outcome = match replica.run_member_command(command, self.node.handshake.process()) {
            Ok(MemberCommandProgress::Proposed(id)) => {
                self.membership_waiters.insert(id, reply_to);
                return;
            }
            Ok(MemberCommandProgress::Unchanged) => ChangeOutcome::Done {
                changed: false,
                status: Box::new(replica.status().expect("a leader has a status")),
            },
            Ok(MemberCommandProgress::Deferred(reason)) => ChangeOutcome::Deferred(reason),
            Err(reason) => ChangeOutcome::Rejected(reason),
        };
        let _ = reply_to.send(outcome);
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
