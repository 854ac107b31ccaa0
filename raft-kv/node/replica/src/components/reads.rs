//! Handles client reads. A read waits until the core confirms it (ReadIndex), and then until the
//! index that it needs is applied.
//!
//! A follower *lags* if it cannot serve a read within a few heartbeats. It may be disconnected,
//! behind, or busy with a snapshot. It then rejects the reads that can go to the leader. It keeps
//! asking the leader for a read index, and accepts reads again when it reaches one in time.

use std::collections::{BTreeMap, BTreeSet};

use raft_core::{Index, ReadError, ReadId, RoleName};
use raft_node_protocol::{Exclusion, Freshness};

use super::peer_addresses::PeerAddresses;
use super::{LocalNode, Outbox};
use crate::{Action, NotApplied, Verdict};

/// For how many heartbeat intervals a read waits on a follower, if it can go to the leader instead.
/// A follower read needs up to three round trips, and an interval is longer than a round trip.
const FOLLOWER_LAG_HEARTBEATS: u64 = 3;

/// How long a read waits for the index that it needs: two election timeouts.
fn read_wait_ticks(local: &LocalNode) -> u32 {
    local.election_timeout_ticks().saturating_mul(2)
}

/// A client's request to read from the state machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReadRequest<R> {
    /// How recent the state must be that the read sees.
    pub freshness: Freshness,
    /// The index that this node must have applied before it serves the read; 0 for no minimum.
    pub min_applied: Index,
    /// The caller's handle for the read, which is returned with the outcome.
    pub waiter: R,
}

/// The pending client reads. The waiter of each read is returned exactly once.
#[derive(Clone, Debug)]
pub(crate) struct PendingReads<R> {
    now_ticks: u64,
    /// The batches of reads that the core has not confirmed yet.
    unconfirmed: BTreeMap<ReadId, Vec<ReadRequest<R>>>,
    unconfirmed_count: usize,
    /// The deadlines, in ticks, of the batches by which a follower measures whether it lags. Later
    /// batches have later deadlines.
    lag_deadlines: BTreeMap<ReadId, u64>,
    /// Whether this follower is too slow to serve reads: the last batch in `lag_deadlines` that
    /// ended had missed its deadline.
    is_lagging: bool,
    /// The reads that wait for an index to be applied, with their deadlines in ticks. The key is
    /// the index and a sequence number, which keeps reads for the same index in order.
    awaiting_apply: BTreeMap<(Index, u64), (u64, ReadRequest<R>)>,
    /// The deadline of each read in `awaiting_apply`, followed by its key in that map.
    apply_deadlines: BTreeSet<(u64, Index, u64)>,
    next_sequence: u64,
}

impl<R> PendingReads<R> {
    pub(crate) fn new() -> Self {
        Self {
            now_ticks: 0,
            unconfirmed: BTreeMap::new(),
            unconfirmed_count: 0,
            lag_deadlines: BTreeMap::new(),
            is_lagging: false,
            awaiting_apply: BTreeMap::new(),
            apply_deadlines: BTreeSet::new(),
            next_sequence: 0,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.unconfirmed_count + self.awaiting_apply.len()
    }

    pub(crate) fn check_invariants(&self, applied: Index) {
        let confirming: usize = self.unconfirmed.values().map(Vec::len).sum();
        assert_eq!(self.unconfirmed_count, confirming, "each read counts once");
        assert!(
            self.lag_deadlines
                .keys()
                .all(|id| self.unconfirmed.contains_key(id)),
            "only open batches are timed"
        );

        assert_eq!(
            self.apply_deadlines.len(),
            self.awaiting_apply.len(),
            "each waiting read has one deadline"
        );
        if let Some((lowest, _)) = self.awaiting_apply.keys().next() {
            assert!(*lowest > applied, "no read waits for an applied entry");
        }
    }

    /// Asks the core to confirm a batch of linearizable reads. Rejects the reads that must go to
    /// the leader, or exceed the limit.
    pub(crate) fn request_confirmation(
        &mut self,
        mut linearizable: Vec<ReadRequest<R>>,
        addresses: &PeerAddresses,
        local: &mut LocalNode,
        out: &mut impl Outbox<ReadWaiter = R>,
    ) {
        let is_follower = local.role() != RoleName::Leader;
        if is_follower {
            let for_leader = take_reads_with_freshness(&mut linearizable, Freshness::Linearizable);
            if !for_leader.is_empty() {
                fail_reads(for_leader, &addresses.not_leader_error(local), out);
            }
        }

        let is_timed = is_follower
            && (linearizable.iter())
                .any(|read| read.freshness == Freshness::LinearizableUnlessLagging);
        if is_timed && self.is_lagging {
            redirect_lagging_reads(&mut linearizable, out);
        }

        let capacity = local
            .config
            .reads_max
            .checked_sub(self.len())
            .expect("the open reads are within their limit");
        let excess = linearizable.split_off(capacity.min(linearizable.len()));
        fail_reads(excess, &NotApplied::Busy, out);

        // While the follower lags, confirm even an empty batch, to probe whether it has recovered.
        // One probe at a time is enough.
        let is_probe = is_timed && self.is_lagging && self.lag_deadlines.is_empty();
        if linearizable.is_empty() && !is_probe {
            return;
        }

        let heartbeat_ticks = u64::from(local.config.core.heartbeat_ticks);
        // One ReadIndex request covers the whole batch, because all its reads have already arrived.
        match local.core_mut().read() {
            Ok(id) => {
                self.add_batch(id, linearizable);
                if is_timed {
                    let deadline = self.now_ticks + FOLLOWER_LAG_HEARTBEATS * heartbeat_ticks;
                    self.lag_deadlines.insert(id, deadline);
                }
            }
            Err(error) => {
                let reason = match error {
                    ReadError::NotLeader { .. } => addresses.not_leader_error(local),
                    _ => NotApplied::Busy,
                };
                fail_reads(linearizable, &reason, out);
            }
        }
    }

    /// Serves the reads whose minimum index is applied, and queues the others.
    pub(crate) fn serve_or_queue(
        &mut self,
        requests: Vec<ReadRequest<R>>,
        local: &LocalNode,
        out: &mut impl Outbox<ReadWaiter = R>,
    ) {
        // The node may have been outvoted while the reads waited.
        if local.verdict == Some(Verdict::Outvoted) {
            return fail_reads(requests, &Exclusion::Outvoted.into(), out);
        }

        for request in requests {
            if request.min_applied <= local.applied {
                out.push(Action::ReadReady(request.waiter));
            } else if self.len() >= local.config.reads_max {
                let waiter = request.waiter;
                let reason = NotApplied::Busy;
                out.push(Action::ReadFailed { waiter, reason });
            } else {
                self.queue_until_applied(read_wait_ticks(local), request);
            }
        }
    }

    /// Serves or queues the reads of a batch that the core has confirmed.
    pub(crate) fn on_confirmed(
        &mut self,
        id: ReadId,
        local: &LocalNode,
        out: &mut impl Outbox<ReadWaiter = R>,
    ) {
        if self.lag_deadlines.remove(&id).is_some() {
            self.is_lagging = false;
        }

        let requests = self.take_batch(id);
        self.serve_or_queue(requests, local, out);
    }

    /// Fails the reads of a batch that the core could not confirm.
    pub(crate) fn on_failed(&mut self, id: ReadId, out: &mut impl Outbox<ReadWaiter = R>) {
        self.lag_deadlines.remove(&id);
        fail_reads(self.take_batch(id), &NotApplied::Unconfirmed, out);
    }

    /// Serves the queued reads whose minimum index has now been applied.
    pub(crate) fn on_applied(&mut self, local: &LocalNode, out: &mut impl Outbox<ReadWaiter = R>) {
        let ready = self.take_ready_reads(local.applied);
        self.serve_or_queue(ready, local, out);
    }

    /// Adds a batch that the core has begun to confirm.
    fn add_batch(&mut self, id: ReadId, requests: Vec<ReadRequest<R>>) {
        self.unconfirmed_count += requests.len();
        let before = self.unconfirmed.insert(id, requests);
        assert!(before.is_none(), "the core used a read id twice");
    }

    /// Removes a batch from those that await confirmation, and returns its reads.
    fn take_batch(&mut self, id: ReadId) -> Vec<ReadRequest<R>> {
        let requests = self
            .unconfirmed
            .remove(&id)
            .expect("the core decides on each batch once");
        self.unconfirmed_count -= requests.len();
        requests
    }

    /// Queues a read until its minimum index is applied, for at most `ticks`.
    fn queue_until_applied(&mut self, ticks: u32, request: ReadRequest<R>) {
        let index = request.min_applied;
        let deadline = self.now_ticks + u64::from(ticks);
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        self.awaiting_apply
            .insert((index, sequence), (deadline, request));
        self.apply_deadlines.insert((deadline, index, sequence));
    }

    /// Removes and returns the queued reads whose minimum index is at most `applied`.
    fn take_ready_reads(&mut self, applied: Index) -> Vec<ReadRequest<R>> {
        // The keys are sorted by index, so all reads before the split are ready.
        let later = self.awaiting_apply.split_off(&(applied.plus(1), 0));
        let ready = std::mem::replace(&mut self.awaiting_apply, later);
        ready
            .into_iter()
            .map(|((index, sequence), (deadline, request))| {
                self.apply_deadlines.remove(&(deadline, index, sequence));
                request
            })
            .collect()
    }

    /// Advances the clock, and fails the reads that have waited too long for a confirmation on a
    /// follower, or for their index to be applied.
    pub(crate) fn tick(&mut self, elapsed_ticks: u32, out: &mut impl Outbox<ReadWaiter = R>) {
        self.now_ticks += u64::from(elapsed_ticks);
        self.redirect_late_reads(out);

        while let Some(&(deadline, index, sequence)) = self.apply_deadlines.first()
            && deadline <= self.now_ticks
        {
            self.apply_deadlines.pop_first();
            let waiting = self.awaiting_apply.remove(&(index, sequence));
            let (_, ReadRequest { waiter, .. }) = waiting.expect("each deadline has its read");
            let reason = NotApplied::Unconfirmed;
            out.push(Action::ReadFailed { waiter, reason });
        }
    }

    fn redirect_late_reads(&mut self, out: &mut impl Outbox<ReadWaiter = R>) {
        while let Some(first) = self.lag_deadlines.first_entry()
            && *first.get() <= self.now_ticks
        {
            let (id, _) = first.remove_entry();
            self.is_lagging = true;

            // The reads that cannot go to the leader keep waiting.
            let mut requests = self.take_batch(id);
            redirect_lagging_reads(&mut requests, out);
            self.add_batch(id, requests);
        }
    }

    pub(crate) fn ticks_until_deadline(&self) -> u32 {
        let for_index = self.apply_deadlines.first().map(|&(deadline, ..)| deadline);
        let for_lag = self.lag_deadlines.values().next().copied();
        let Some(deadline) = for_index.into_iter().chain(for_lag).min() else {
            return u32::MAX;
        };
        u32::try_from(deadline.saturating_sub(self.now_ticks)).unwrap_or(u32::MAX)
    }

    /// Fails all pending reads, because the node stops.
    pub(crate) fn fail_all(&mut self, out: &mut impl Outbox<ReadWaiter = R>) {
        self.apply_deadlines.clear();
        self.lag_deadlines.clear();
        self.unconfirmed_count = 0;

        let confirming = std::mem::take(&mut self.unconfirmed).into_values();
        let waiting = std::mem::take(&mut self.awaiting_apply).into_values();
        let requests = confirming
            .flatten()
            .chain(waiting.map(|(_, request)| request));
        fail_reads(requests.collect(), &NotApplied::Stopping, out);
    }
}

/// Rejects the reads that a lagging follower leaves to the leader, and removes them from
/// `requests`.
pub(crate) fn redirect_lagging_reads<R>(
    requests: &mut Vec<ReadRequest<R>>,
    out: &mut impl Outbox<ReadWaiter = R>,
) {
    let redirected = take_reads_with_freshness(requests, Freshness::LinearizableUnlessLagging);
    if !redirected.is_empty() {
        let reason = NotApplied::NotNow("this node lags behind the leader; ask the leader".into());
        fail_reads(redirected, &reason, out);
    }
}

fn take_reads_with_freshness<R>(
    requests: &mut Vec<ReadRequest<R>>,
    freshness: Freshness,
) -> Vec<ReadRequest<R>> {
    let taken = requests.extract_if(.., |request| request.freshness == freshness);
    taken.collect()
}

pub(crate) fn fail_reads<R>(
    requests: Vec<ReadRequest<R>>,
    reason: &NotApplied,
    out: &mut impl Outbox<ReadWaiter = R>,
) {
    for ReadRequest { waiter, .. } in requests {
        let reason = reason.clone();
        out.push(Action::ReadFailed { waiter, reason });
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Effect;

    use super::*;
    use crate::components::testing::{
        Actions, Cluster, ELECTION_TIMEOUT_TICKS, node, take_action_summaries,
    };

    fn read(waiter: u32, freshness: Freshness, min_applied: u64) -> ReadRequest<u32> {
        ReadRequest {
            freshness,
            min_applied: Index(min_applied),
            waiter,
        }
    }

    #[test]
    fn read_waits_for_its_minimum_index_and_fails_at_the_deadline() {
        let mut local = node(1);
        local.config.reads_max = 2;
        let mut reads = PendingReads::new();
        let mut out = Actions::new();

        let batch = (1..)
            .zip([0, 9, 5, 5])
            .map(|(waiter, index)| read(waiter, Freshness::Stale, index));
        reads.serve_or_queue(batch.collect(), &local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["1 ready", "4 Busy"]);

        local.applied = Index(5);
        reads.on_applied(&local, &mut out);
        reads.tick(read_wait_ticks(&local) - 1, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["3 ready"]);

        reads.tick(1, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["2 Unconfirmed"]);
        assert_eq!(reads.len(), 0);
    }

    #[test]
    fn follower_redirects_linearizable_reads_but_serves_follower_reads() {
        let mut cluster = Cluster::new();
        let mut reads = PendingReads::new();
        let mut out = Actions::new();

        let batch = vec![
            read(1, Freshness::Linearizable, 0),
            read(2, Freshness::LinearizableHere, 0),
        ];
        reads.request_confirmation(
            batch,
            &PeerAddresses::default(),
            cluster.follower(),
            &mut out,
        );
        assert_eq!(take_action_summaries(&mut out), ["1 NotLeader"]);

        cluster.settle();
        let Some(Effect::ReadReady(id)) = cluster.effects.pop() else {
            panic!("the read was not confirmed")
        };
        reads.on_confirmed(id, cluster.follower(), &mut out);
        assert_eq!(take_action_summaries(&mut out), ["2 ready"]);
    }

    /// Lets the leader respond, and passes the follower's read confirmations to `reads`.
    fn settle(cluster: &mut Cluster, reads: &mut PendingReads<u32>, out: &mut Actions) {
        cluster.settle();
        for effect in std::mem::take(&mut cluster.effects) {
            if let Effect::ReadReady(id) = effect {
                reads.on_confirmed(id, cluster.follower(), out);
            }
        }
    }

    #[test]
    fn lagging_follower_redirects_reads_until_a_confirmation_arrives_in_time() {
        let mut cluster = Cluster::new();
        let addresses = PeerAddresses::default();
        let mut reads = PendingReads::new();
        let mut out = Actions::new();
        let unless_lagging = |waiter| read(waiter, Freshness::LinearizableUnlessLagging, 0);

        let batch = vec![unless_lagging(1), read(2, Freshness::LinearizableHere, 0)];
        reads.request_confirmation(batch, &addresses, cluster.follower(), &mut out);
        let ticks = reads.ticks_until_deadline();
        assert!(ticks < ELECTION_TIMEOUT_TICKS);
        reads.tick(ticks - 1, &mut out);
        assert!(out.is_empty());
        reads.tick(1, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["1 NotNow"]);

        // A late confirmation does not end the lag, so the next read is rejected at once.
        settle(&mut cluster, &mut reads, &mut out);
        reads.request_confirmation(
            vec![unless_lagging(3)],
            &addresses,
            cluster.follower(),
            &mut out,
        );
        assert_eq!(take_action_summaries(&mut out), ["2 ready", "3 NotNow"]);

        settle(&mut cluster, &mut reads, &mut out);
        reads.request_confirmation(
            vec![unless_lagging(4)],
            &addresses,
            cluster.follower(),
            &mut out,
        );
        settle(&mut cluster, &mut reads, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["4 ready"]);
        assert_eq!((reads.len(), reads.ticks_until_deadline()), (0, u32::MAX));
    }

    #[test]
    fn stopping_fails_all_pending_reads() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut reads = PendingReads::new();
        let mut out = Actions::new();
        reads.request_confirmation(
            vec![read(1, Freshness::Linearizable, 0)],
            &PeerAddresses::default(),
            local,
            &mut out,
        );
        reads.serve_or_queue(vec![read(2, Freshness::Stale, 99)], local, &mut out);

        reads.fail_all(&mut out);
        assert_eq!(
            take_action_summaries(&mut out),
            ["1 Stopping", "2 Stopping"]
        );
        assert_eq!(reads.ticks_until_deadline(), u32::MAX);
    }
}
