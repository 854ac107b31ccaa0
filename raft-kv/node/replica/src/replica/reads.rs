//! Takes the reads of clients. A read waits until the core confirms it, then until the index that
//! it needs is applied.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Index, ReadError, ReadId, RoleName};

use super::{Action, NotDone, Replica};
use crate::Storage;
use crate::api::Readability;

/// How recent an answer must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Freshness {
    /// It includes every write that was acknowledged before the request arrived.
    Linearizable,
    /// As `Linearizable`, but a follower does not redirect to the leader. It asks the leader for
    /// the commit index, applies the log up to there, and answers (thesis §6.4).
    LinearizableHere,
    /// It may come from an older state of this node, if that is [readable](Replica::readability).
    Stale,
}

/// A question to the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRequest<R> {
    /// How recent the answer must be.
    pub freshness: Freshness,
    /// Answer only after this index is applied here; 0 for no minimum.
    pub min_applied: Index,
    /// Comes back with the result.
    pub waiter: R,
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Passes questions to the state machine, each with its waiter.
    pub fn read(&mut self, batch: Vec<ReadRequest<R>>) {
        if batch.is_empty() {
            return;
        }
        if let Some(why) = self.refusal() {
            return self.fail_reads(batch, &why);
        }

        // The node may have caught up earlier in this round.
        self.update_progress();
        if self.readability() == Readability::Removed
            && let Some(why) = self.reason_not_to_show()
        {
            return self.fail_reads(batch, &why);
        }
        // A repair takes too long to wait for it.
        if self.raft().is_some_and(|raft| raft.claim().is_some()) {
            return self.fail_reads(batch, &self.not_leader());
        }

        let (stale, mut linearizable): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .partition(|request| request.freshness == Freshness::Stale);
        match self.reason_not_to_show() {
            Some(why) => self.fail_reads(stale, &why),
            None => self.admit_reads(stale),
        }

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
        let Some(core) = self.raft_mut() else { return };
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
                let waiter = request.waiter;
                let why = NotDone::Busy;
                self.actions.push_back(Action::ReadFailed { waiter, why });
            } else {
                self.reads.wait(self.config.read_wait_ticks, request);
            }
        }
    }

    pub(super) fn fail_reads(&mut self, requests: Vec<ReadRequest<R>>, why: &NotDone) {
        for ReadRequest { waiter, .. } in requests {
            let why = why.clone();
            self.actions.push_back(Action::ReadFailed { waiter, why });
        }
    }
}

/// Open reads. Each waiter is returned once.
#[derive(Clone, Debug)]
pub(super) struct Reads<R> {
    now_ticks: u64,
    /// Batches that the core has not confirmed yet.
    confirming: BTreeMap<ReadId, Vec<ReadRequest<R>>>,
    confirming_len: usize,
    /// Requests that wait for an index, with their deadline in ticks. The number distinguishes
    /// those for the same index, and keeps their order.
    waiting: BTreeMap<(Index, u64), (u64, ReadRequest<R>)>,
    /// The deadline of each, and its key in `waiting`.
    deadlines: BTreeSet<(u64, Index, u64)>,
    next_number: u64,
}

impl<R> Reads<R> {
    pub(super) fn new() -> Self {
        Self {
            now_ticks: 0,
            confirming: BTreeMap::new(),
            confirming_len: 0,
            waiting: BTreeMap::new(),
            deadlines: BTreeSet::new(),
            next_number: 0,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.confirming_len + self.waiting.len()
    }

    /// Adds a batch that the core has begun to confirm.
    pub(super) fn confirm(&mut self, id: ReadId, requests: Vec<ReadRequest<R>>) {
        self.confirming_len += requests.len();
        let before = self.confirming.insert(id, requests);
        assert!(before.is_none(), "the core used a read id twice");
    }

    /// Removes a batch that the core has decided on.
    pub(super) fn confirmed(&mut self, id: ReadId) -> Vec<ReadRequest<R>> {
        let requests = self.confirming.remove(&id).unwrap_or_default();
        self.confirming_len -= requests.len();
        requests
    }

    /// Keeps a request until the index that it wants is applied, for at most `ticks`.
    pub(super) fn wait(&mut self, ticks: u32, request: ReadRequest<R>) {
        let index = request.min_applied;
        let deadline = self.now_ticks + u64::from(ticks);
        let number = self.next_number;
        self.next_number += 1;
        self.waiting.insert((index, number), (deadline, request));
        self.deadlines.insert((deadline, index, number));
    }

    /// Removes the requests that can be answered now that `applied` is applied.
    pub(super) fn applied(&mut self, applied: Index) -> Vec<ReadRequest<R>> {
        // The keys are sorted by index, so everything before this one is ready.
        let later = self.waiting.split_off(&(applied.plus(1), 0));
        let ready = std::mem::replace(&mut self.waiting, later);
        ready
            .into_iter()
            .map(|((index, number), (deadline, request))| {
                self.deadlines.remove(&(deadline, index, number));
                request
            })
            .collect()
    }

    /// Removes the requests that have waited too long, and returns their waiters.
    pub(super) fn tick(&mut self, elapsed_ticks: u32) -> Vec<R> {
        self.now_ticks += u64::from(elapsed_ticks);
        let mut late = Vec::new();
        while let Some(&(deadline, index, number)) = self.deadlines.first()
            && deadline <= self.now_ticks
        {
            self.deadlines.pop_first();
            late.extend(
                self.waiting
                    .remove(&(index, number))
                    .map(|(_, request)| request.waiter),
            );
        }
        late
    }

    pub(super) fn ticks_until_deadline(&self) -> u32 {
        let Some(&(deadline, ..)) = self.deadlines.first() else {
            return u32::MAX;
        };
        u32::try_from(deadline.saturating_sub(self.now_ticks)).unwrap_or(u32::MAX)
    }

    /// Removes all requests, and returns their waiters.
    pub(super) fn drain(&mut self) -> Vec<R> {
        self.deadlines.clear();
        self.confirming_len = 0;
        let confirming = std::mem::take(&mut self.confirming).into_values();
        let waiting = std::mem::take(&mut self.waiting).into_values();
        let requests = confirming
            .flatten()
            .chain(waiting.map(|(_, request)| request));
        requests.map(|request| request.waiter).collect()
    }
}
