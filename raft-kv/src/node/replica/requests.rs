//! Takes the reads of clients, and says why a node refuses requests.

use raft_core::{Index, ReadError, RoleName};

use super::{Action, Freshness, NotDone, ReadFailure, ReadRequest, Replica};
use crate::node::StateMachine;

impl<S: StateMachine, W, R> Replica<S, W, R> {
    /// Passes questions to the state machine, each with its waiter.
    pub fn read(&mut self, batch: Vec<ReadRequest<R>>) {
        if batch.is_empty() {
            return;
        }
        if let Some(why) = self.refusal() {
            return self.fail_reads(batch, &why);
        }
        // After damage, the state may be empty. That is too old even for a stale read.
        if self.raft().is_some_and(|raft| raft.claim().is_some()) {
            return self.fail_reads(batch, &self.not_leader());
        }
        let (mut stale, mut linearizable): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .partition(|request| request.freshness == Freshness::Stale);
        // It is still empty after the repair, until the snapshot is restored.
        if let (Index::ZERO, Some(raft)) = (self.applied, self.raft()) {
            let snapshot = raft.status().snapshot.index;
            for request in &mut stale {
                request.min_applied = request.min_applied.max(snapshot);
            }
        }
        self.admit_reads(stale);
        // A follower could answer too, but it would have to ask the leader first. It redirects the
        // client instead.
        if self.role() != RoleName::Leader {
            let elsewhere = linearizable.extract_if(.., |request| {
                request.freshness != Freshness::LinearizableHere
            });
            let elsewhere = elsewhere.collect();
            let why = self.not_leader();
            self.fail_reads(elsewhere, &why);
        }
        let capacity = self.config.reads_max.saturating_sub(self.reads.len());
        let excess = linearizable.split_off(capacity.min(linearizable.len()));
        self.fail_reads(excess, &NotDone::Busy);
        if linearizable.is_empty() {
            return;
        }
        let Some(core) = self.core() else { return };
        // One read of the core covers the whole batch, because all requests arrived before it.
        match core.read() {
            Ok(id) => self.reads.confirm(id, linearizable),
            Err(error) => {
                let why = match error {
                    ReadError::NotLeader { .. } => self.not_leader(),
                    _ => NotDone::Busy,
                };
                self.fail_reads(linearizable, &why);
            }
        }
    }

    /// Answers the reads whose index is applied. The others wait for it.
    pub(super) fn admit_reads(&mut self, requests: Vec<ReadRequest<R>>) {
        for request in requests {
            if request.min_applied <= self.applied {
                self.actions.push_back(Action::ReadReady(request.waiter));
            } else if self.reads.len() >= self.config.reads_max {
                let (waiter, why) = (request.waiter, ReadFailure(NotDone::Busy));
                self.actions.push_back(Action::ReadFailed { waiter, why });
            } else {
                self.reads.wait(self.config.read_wait_ticks, request);
            }
        }
    }

    pub(super) fn fail_reads(&mut self, requests: Vec<ReadRequest<R>>, why: &NotDone) {
        for ReadRequest { waiter, .. } in requests {
            let why = ReadFailure(why.clone());
            self.actions.push_back(Action::ReadFailed { waiter, why });
        }
    }

    /// Why the node can take no request at all now, if so.
    pub(super) fn refusal(&self) -> Option<NotDone> {
        if self.stopped || self.is_shutting_down() {
            return Some(NotDone::Stopping);
        }
        self.waits_for().map(NotDone::NotFormed)
    }

    /// Names the leader, for a request that only the leader can carry out.
    pub(crate) fn not_leader(&self) -> NotDone {
        let leader = self.leader();
        NotDone::NotLeader {
            leader: leader.map(|(node, address)| (node, address.to_owned())),
        }
    }
}
