//! Tracks the deadlines of leases on the leader, like etcd's lessor. The deadlines are not part of
//! the replicated state.
//!
//! When a leader has applied the first entry of its term, it restarts every lease, because it does
//! not know how much time has passed. Then it extends leases that are renewed, and proposes the
//! expiry of the others. Followers keep no deadlines.
//!
//! A lease restarts with the remaining time that the state records, which is usually its full time.
//! The leader [now and then](checkpoint_schedule) proposes a checkpoint that records less. A renewal
//! then succeeds only when the state contains the full time again.
//!
//! A lease is never renewed after its expiry was proposed. No lease expires before its time to live
//! has passed since it was granted or last renewed. The leases of removed users are the only
//! exception.

mod checkpoint_schedule;

use std::collections::BTreeMap;

use raft_core::Term;
use raft_kv_api::{KvError, LeaseCheckpoint, LeaseId, RequestError};

use self::checkpoint_schedule::CheckpointSchedule;
use super::cow_map::{CowMap, Keyed};
use super::leases::{Lease, Leases};
use crate::access::AccessRules;

/// The maximum number of leases in one `Expire` command.
const LEASES_PER_EXPIRE_MAX: usize = 256;
/// The maximum number of keys that pending expiries may delete, unless a single lease has more.
const EXPIRING_KEYS_MAX: usize = 10_000;
/// The maximum number of leases in one lease checkpoint.
const CHECKPOINT_LEASES_MAX: usize = 1000;
/// The maximum number of leases whose expiry or checkpoint one tick handles.
const LEASES_PER_TICK_MAX: usize = 1000;
/// The time after which an expiry or a checkpoint that was not applied is proposed again, in
/// milliseconds.
const PROPOSAL_RETRY_MS: u64 = 1_000;
/// The clock of a node advances in steps of this many milliseconds, so it may be late by up to one
/// step.
pub const CLOCK_STEP_MS: u64 = 10;
/// The leases of a removed user expire after at most this time, in milliseconds. The holder of a
/// typical lock gives up earlier, because it cannot renew its lease any more.
const REMOVED_USER_TTL_MS: u64 = 60_000;

/// The deadlines of all leases, while this node leads. Clones share nearly all memory.
#[derive(Clone)]
pub(super) struct Lessor {
    schedule: CheckpointSchedule,
    /// The term in which this node leads.
    leader_term: Option<Term>,
    /// The time of this node at the last tick, in milliseconds.
    now_ms: u64,
    /// The leases that were granted or renewed since the last tick, with their time to live in
    /// milliseconds. That time starts at the next tick, because `now_ms` may be long ago when a
    /// lease is granted.
    renewed: BTreeMap<LeaseId, u64>,
    deadlines: CowMap<Deadline>,
    /// The timer of each lease that has a deadline, in the order in which the timers fire.
    timers: CowMap<Timer>,
    /// The leases whose expiry was proposed but not applied yet, with the number of their keys.
    /// They have no deadline any more.
    expiring: BTreeMap<LeaseId, usize>,
    /// When to propose the pending expiries again, in milliseconds.
    retry_expiry_at_ms: u64,
    /// The remaining times of leases that wait for the next checkpoints, in milliseconds.
    awaiting_checkpoint: BTreeMap<LeaseId, u64>,
    /// Where the next checkpoint continues among them, so that high ids get their turn too.
    next_checkpoint_from: LeaseId,
    /// The full times of leases whose renewal waits for a checkpoint. They go first.
    awaiting_full_time: BTreeMap<LeaseId, u64>,
    /// The last proposed checkpoint, until it is applied. Only one is pending at a time, so the
    /// state ends up with the times that were proposed last.
    pending_checkpoint: LeaseCheckpoint,
    /// When to propose the pending checkpoint again, in milliseconds.
    retry_checkpoint_at_ms: u64,
    /// The version of the access document for which the leases of removed users were last
    /// shortened.
    access_version: Option<u64>,
}

/// When a lease expires, and when its next timer fires.
#[derive(Clone, Copy)]
struct Deadline {
    /// The lease id, in big-endian order.
    lease: [u8; size_of::<LeaseId>()],
    expires_at_ms: u64,
    /// The time until the lease's next checkpoint, in milliseconds. `None` if it needs none.
    checkpoint_interval_ms: Option<u64>,
    /// The timer for the lease's expiry or its next checkpoint, whichever comes first.
    timer: Timer,
}

impl Keyed for Deadline {
    fn key(&self) -> &[u8] {
        &self.lease
    }
}

/// A time and a lease id, both in big-endian order, so that timers sort by their time.
#[derive(Clone, Copy)]
struct Timer([u8; size_of::<u128>()]);

impl Keyed for Timer {
    fn key(&self) -> &[u8] {
        &self.0
    }
}

impl Timer {
    fn new(at: u64, lease: LeaseId) -> Self {
        Self((u128::from(at) << u64::BITS | u128::from(lease)).to_be_bytes())
    }

    fn fires_at_ms(self) -> u64 {
        (u128::from_be_bytes(self.0) >> u64::BITS) as u64
    }

    fn lease(self) -> LeaseId {
        u128::from_be_bytes(self.0) as LeaseId
    }
}

impl Lessor {
    pub(super) fn new(long_ttl_ms: u64) -> Self {
        Self {
            schedule: CheckpointSchedule::new(long_ttl_ms),
            leader_term: None,
            now_ms: 0,
            renewed: BTreeMap::new(),
            deadlines: CowMap::default(),
            timers: CowMap::default(),
            expiring: BTreeMap::new(),
            retry_expiry_at_ms: 0,
            awaiting_checkpoint: BTreeMap::new(),
            next_checkpoint_from: 0,
            awaiting_full_time: BTreeMap::new(),
            pending_checkpoint: LeaseCheckpoint::default(),
            retry_checkpoint_at_ms: 0,
            access_version: None,
        }
    }

    /// Advances the clock, and returns the leases whose expiry must be proposed, in one batch for
    /// each command. `leading` is the term in which this node leads.
    pub(super) fn tick(
        &mut self,
        leading: Option<Term>,
        elapsed_ms: u32,
        leases: &Leases,
    ) -> Vec<Vec<LeaseId>> {
        self.now_ms += u64::from(elapsed_ms);
        // Renewals count from this tick. The clock may have been behind before it, so the lease
        // could otherwise expire too early.
        for (lease, ttl_ms) in std::mem::take(&mut self.renewed) {
            self.set_deadline_in(
                lease,
                ttl_ms,
                self.schedule.interval_after_renewal_ms(ttl_ms),
            );
        }

        // Deadlines belong to one term. Another leader may have renewed any lease in between.
        if self.leader_term != leading {
            self.leader_term = leading;
            self.deadlines = CowMap::default();
            self.timers = CowMap::default();
            self.expiring.clear();
            self.awaiting_checkpoint.clear();
            self.awaiting_full_time.clear();
            self.pending_checkpoint.leases.clear();
            self.access_version = None;
            if let Some(term) = leading {
                self.schedule.record_election(term, self.now_ms);
                // Renewals are not logged, so each lease starts again with the time that the state
                // records.
                for (lease, lease_state) in leases.iter() {
                    let interval_ms =
                        Some(self.schedule.interval_after_election_ms(lease_state.ttl_ms));
                    self.set_deadline_in(lease, lease_state.remaining_ms, interval_ms);
                }
            }
        }

        if leading.is_none() {
            return Vec::new();
        }
        let due = self.poll_expired(leases);
        due.chunks(LEASES_PER_EXPIRE_MAX)
            .map(<[LeaseId]>::to_vec)
            .collect()
    }

    /// Handles the timers that have fired, and returns the leases whose expiry must be proposed
    /// now.
    fn poll_expired(&mut self, leases: &Leases) -> Vec<LeaseId> {
        let mut due = Vec::new();
        // A proposal can be lost, so expiries that are not applied in time are proposed again.
        if self.expiring.is_empty() || self.now_ms >= self.retry_expiry_at_ms {
            self.retry_expiry_at_ms = self.now_ms + PROPOSAL_RETRY_MS;
            due.extend(self.expiring.keys());
        }

        let mut expiring_keys: usize = self.expiring.values().sum();
        let fired: Vec<LeaseId> = self
            .timers
            .iter()
            .take(LEASES_PER_TICK_MAX)
            .take_while(|timer| timer.fires_at_ms() + CLOCK_STEP_MS <= self.now_ms)
            .map(|timer| timer.lease())
            .collect();

        for lease in fired {
            let Some(deadline) = self.deadline(lease) else {
                continue;
            };
            let left_ms = (deadline.expires_at_ms + CLOCK_STEP_MS).saturating_sub(self.now_ms);
            // The lease has time left. Note that time for the next checkpoint, and check again
            // later.
            if left_ms > 0 {
                self.awaiting_checkpoint.insert(lease, left_ms);
                let interval_ms = (deadline.checkpoint_interval_ms.zip(leases.get(lease))).map(
                    |(last_ms, lease)| {
                        self.schedule
                            .next_interval_ms(last_ms, lease.ttl_ms, self.now_ms)
                    },
                );
                self.set_deadline(lease, deadline.expires_at_ms, interval_ms);
                continue;
            }

            let keys = leases.keys(lease).len();
            // Postpone this expiry until the pending expiries have deleted their keys. Otherwise,
            // client commands and renewals would wait for all these deletions.
            if expiring_keys > 0 && expiring_keys + keys > EXPIRING_KEYS_MAX {
                break;
            }

            expiring_keys += keys;
            self.clear_deadline(lease);
            self.expiring.insert(lease, keys);
            due.push(lease);
        }
        due
    }

    /// The checkpoint to propose now, if there is one.
    pub(super) fn next_checkpoint(&mut self, leases: &Leases) -> Option<LeaseCheckpoint> {
        if self.pending_checkpoint.leases.is_empty() {
            let renewed = std::iter::from_fn(|| self.awaiting_full_time.pop_first());
            let others = std::iter::from_fn(|| {
                let mut later = self.awaiting_checkpoint.range(self.next_checkpoint_from..);
                let (&id, _) = later
                    .next()
                    .or(self.awaiting_checkpoint.first_key_value())?;
                self.next_checkpoint_from = id;
                self.awaiting_checkpoint.remove_entry(&id)
            });
            let next: BTreeMap<_, _> = renewed.chain(others).take(CHECKPOINT_LEASES_MAX).collect();
            self.pending_checkpoint = LeaseCheckpoint {
                granted_until_index: leases.last_grant_index(next.keys().copied()),
                leases: next.into_iter().collect(),
            };
        } else if self.now_ms < self.retry_checkpoint_at_ms {
            return None;
        }

        self.retry_checkpoint_at_ms = self.now_ms + PROPOSAL_RETRY_MS;
        (!self.pending_checkpoint.leases.is_empty()).then(|| self.pending_checkpoint.clone())
    }

    /// Clears the pending checkpoint, if it is the one that was just applied.
    pub(super) fn on_checkpoint_applied(&mut self, checkpoint: &LeaseCheckpoint) {
        if self.pending_checkpoint == *checkpoint {
            self.pending_checkpoint.leases.clear();
        }
    }

    /// Shortens the leases of removed users to at most [`REMOVED_USER_TTL_MS`].
    pub(super) fn shorten_leases_of_removed_users(&mut self, leases: &Leases, rules: &AccessRules) {
        let version = Some(rules.version());
        // The scan visits all leases, so it runs only once for each version of the access document.
        if self.leader_term.is_none() || self.access_version == version {
            return;
        }
        self.access_version = version;

        let removed = |(_, lease): &(LeaseId, &Lease)| rules.is_removed(&lease.owner);
        for (id, _) in leases.iter().filter(removed) {
            // Change only leases with more time left than the limit, so that none is extended.
            if self
                .remaining_ms(id)
                .is_some_and(|left| left > REMOVED_USER_TTL_MS)
            {
                self.renewed.insert(id, REMOVED_USER_TTL_MS);
            }
        }
    }

    /// Starts the time to live of a newly granted lease at the next tick, if this node leads.
    pub(super) fn on_lease_granted(&mut self, lease: LeaseId, ttl_ms: u64) {
        if self.leader_term.is_some() {
            self.renewed.insert(lease, ttl_ms);
        }
    }

    /// Stops tracking a lease that was revoked or has expired.
    pub(super) fn on_lease_ended(&mut self, lease: LeaseId) {
        self.renewed.remove(&lease);
        self.awaiting_checkpoint.remove(&lease);
        self.awaiting_full_time.remove(&lease);
        self.expiring.remove(&lease);
        self.clear_deadline(lease);
    }

    /// Renews a lease: its full time to live starts again at the next tick.
    ///
    /// # Errors
    /// [`KvError::NoSuchLease`] if the lease does not exist. [`RequestError::Busy`] if its expiry
    /// was proposed, or a new leader could restart it with less than its full time. Then the expiry
    /// or the next checkpoint has to be applied first.
    pub(super) fn keep_alive(&mut self, id: LeaseId, lease: &Lease) -> Result<(), RequestError> {
        // Do not report the lease as gone yet: the proposed expiry may be lost, and the next leader
        // would then renew the lease.
        if self.expiring.contains_key(&id) {
            return Err(RequestError::Busy);
        }
        if !self.renewed.contains_key(&id) && self.deadline(id).is_none() {
            return Err(RequestError::App(KvError::NoSuchLease));
        }

        let ttl_ms = lease.ttl_ms;
        self.renewed.insert(id, ttl_ms);
        self.awaiting_checkpoint.remove(&id);

        let times = &self.pending_checkpoint.leases;
        let proposed = times
            .binary_search_by_key(&id, |(id, _)| *id)
            .ok()
            .and_then(|at| times.get(at));
        // A checkpoint that was proposed may still be applied, so its value counts instead of the
        // state's.
        let recorded_ms = proposed.map_or(lease.remaining_ms, |(_, left_ms)| *left_ms);
        let is_full_ttl_recorded = recorded_ms == ttl_ms;
        if is_full_ttl_recorded && proposed.is_none() {
            return Ok(());
        }

        // The next checkpoint records the full time. Only then is the renewal safe with a new
        // leader.
        if !is_full_ttl_recorded {
            self.awaiting_full_time.insert(id, ttl_ms);
        }
        Err(RequestError::Busy)
    }

    /// The time of this node's clock, in milliseconds.
    pub(super) fn now_ms(&self) -> u64 {
        self.now_ms
    }

    /// The term in which this node leads and tracks lease deadlines. `None` on a follower.
    pub(super) fn leader_term(&self) -> Option<Term> {
        self.leader_term
    }

    /// The remaining time of a lease in milliseconds, if this node knows it.
    pub(super) fn remaining_ms(&self, lease: LeaseId) -> Option<u64> {
        if let Some(&ttl_ms) = self.renewed.get(&lease) {
            return Some(ttl_ms);
        }
        if self.expiring.contains_key(&lease) {
            return Some(0);
        }

        let deadline = self.deadline(lease)?;
        Some(deadline.expires_at_ms.saturating_sub(self.now_ms))
    }

    fn deadline(&self, lease: LeaseId) -> Option<Deadline> {
        self.deadlines.get(&lease.to_be_bytes()).copied()
    }

    fn set_deadline_in(&mut self, lease: LeaseId, in_ms: u64, checkpoint_interval_ms: Option<u64>) {
        self.set_deadline(
            lease,
            self.now_ms.saturating_add(in_ms),
            checkpoint_interval_ms,
        );
    }

    /// Sets the deadline of a lease, and schedules its next timer.
    fn set_deadline(
        &mut self,
        lease: LeaseId,
        expires_at_ms: u64,
        checkpoint_interval_ms: Option<u64>,
    ) {
        let checkpoint_at =
            checkpoint_interval_ms.map(|interval_ms| self.now_ms.saturating_add(interval_ms));
        // One timer serves both the checkpoint and the expiry: it fires for whichever comes first.
        let fires_at_ms = checkpoint_at.map_or(expires_at_ms, |checkpoint_at| {
            checkpoint_at.min(expires_at_ms)
        });
        let timer = Timer::new(fires_at_ms, lease);

        self.clear_deadline(lease);
        self.deadlines.insert(Deadline {
            lease: lease.to_be_bytes(),
            expires_at_ms,
            checkpoint_interval_ms,
            timer,
        });
        self.timers.insert(timer);
    }

    fn clear_deadline(&mut self, lease: LeaseId) {
        if let Some(deadline) = self.deadlines.remove(&lease.to_be_bytes()) {
            self.timers.remove(deadline.timer.key());
        }
    }
}

#[cfg(test)]
mod tests;
