//! Changes the membership for operators, and answers them.

use raft_core::{Outcome, ProposalId, RoleName};
use tokio::sync::oneshot;

use super::NodeLoop;
use crate::node::replica::NotDone;
use crate::node::server::MemberCommand;
use crate::node::server::requests::ChangeOutcome;

impl NodeLoop {
    /// Changes the membership as planned on the one in force.
    pub(super) fn change(&mut self, change: MemberCommand, answer: oneshot::Sender<ChangeOutcome>) {
        let unreachable_after_ticks = self.parts.service.unreachable_after_ticks;
        let replica = &mut self.parts.replica;
        if let MemberCommand::Add { node, .. } = &change {
            // The cluster must not raise its version beyond that of the new member.
            replica.hear_release(node.member, node.boot, node.release.clone());
        }
        let done = match replica.status() {
            Some(status) if status.role == RoleName::Leader => {
                // Every member must support a version that is being raised, so no member may be
                // added meanwhile.
                if status.membership.is_joint()
                    || !status.membership_committed
                    || replica.is_raising()
                {
                    ChangeOutcome::InProgress
                } else {
                    match change.plan(&status, unreachable_after_ticks) {
                        Err(why) => ChangeOutcome::NotMade(why),
                        Ok(None) => ChangeOutcome::Done {
                            changed: false,
                            status: Box::new(status),
                        },
                        Ok(Some(change)) => {
                            match replica.change_membership(change, status.membership_at) {
                                Ok(id) => return drop(self.changes.insert(id, answer)),
                                Err(why) => ChangeOutcome::NotMade(why),
                            }
                        }
                    }
                }
            }
            Some(_) => ChangeOutcome::NotMade(replica.not_leader()),
            None => {
                ChangeOutcome::NotMade(NotDone::NotFormed(replica.waits_for().unwrap_or_default()))
            }
        };
        let _ = answer.send(done);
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
