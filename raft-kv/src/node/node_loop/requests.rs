//! Requests of clients and operators.

use raft_core::{Outcome, ProposalId, RoleName};
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{CLIENTS_TIME, NodeLoop, REQUESTS_MAX};
use crate::node::replica::NotDone;
use crate::node::server::requests::{ChangeOutcome, Request};
use crate::node::server::{MemberCommand, check};

impl NodeLoop {
    /// Takes requests while the round has time for them. Passes all writes as one batch, and all
    /// reads as another.
    pub(super) fn on_requests(&mut self) {
        self.round.ends = Instant::now() + CLIENTS_TIME;
        let mut all_writes = Vec::new();
        let mut all_reads = Vec::new();
        let mut count = 0;
        while let Some(request) = self.next_request(count) {
            count += request.count();
            match request {
                Request::Batch {
                    mut writes,
                    mut reads,
                } => {
                    all_writes.append(&mut writes);
                    all_reads.append(&mut reads);
                }
                Request::Watch(watch) => {
                    let parts = &self.parts;
                    parts.service.on_watch(watch, &parts.replica);
                }
                Request::Status(request) => {
                    let service = &self.parts.service;
                    service.report_status(request, &self.inspection());
                }
                Request::Backup { caller, answer } => {
                    let replica = &self.parts.replica;
                    // Checked against the state that is copied, because the rights may have changed
                    // since admission.
                    let allowed = check(replica.machine(), &caller);
                    let _ = answer.send(allowed.map(|()| replica.backup()));
                }
                Request::Change { change, answer } => self.change(change, answer),
                Request::Transfer { to, answer } => {
                    let _ = answer.send(self.parts.replica.transfer_leadership(to));
                }
                // It has begun a round, which is all that it is for.
                Request::Wake => {}
            }
        }
        let parts = &mut self.parts;
        if let Some(store) = parts.replica.machine().store() {
            // This adds long writes of earlier rounds, so it must run before the data limit is
            // checked.
            self.long_writes.take_turns(&mut all_writes, store);
            parts.service.limit_data(&mut all_writes, &parts.replica);
        }
        parts.replica.write(all_writes);
        self.parts.replica.read(all_reads);
    }

    /// Takes the next request, unless the round has no more time. `count` is the number of requests
    /// that it has taken.
    fn next_request(&mut self, count: usize) -> Option<Request> {
        let round = &mut self.round;
        if let Some(first) = round.request.take() {
            return Some(first);
        }
        let takes_more =
            round.takes_requests && count < REQUESTS_MAX && Instant::now() < round.ends;
        takes_more.then(|| self.parts.arrivals.requests.try_recv().ok())?
    }

    /// Changes the membership as planned on the one in force.
    fn change(&mut self, change: MemberCommand, answer: oneshot::Sender<ChangeOutcome>) {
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
