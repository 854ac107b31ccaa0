//! Checks leases and locks (I16).

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_api::{
    self as api, CommandReply, Condition, Event, Expire, Field, PutReply, Reply, Revision, Token,
    TransactionReply,
};
use raft_kv_client::raw::lock_queue::{self as queue, Position};
use raft_kv_client::raw::machine::{Read, RequestOutcome, Submission, WatchMessage};

use super::Operation;
use super::held_leases::{HeldLease, HoldPeriod, Validity};
use super::lock_requests::{LOCKS, SEMAPHORE};
use super::lock_user::LockUser;
use super::oracle::Oracle;
use super::watch_checker::key;
use crate::clock::ClockHistory;
use crate::coverage::{Mark, Marks};
use crate::event_queue::Time;
use crate::invariants::check_invariant;
use crate::world::Checked;

const ONE_HOLDER: &str = "I16 a lock has one holder";
const HOLDER_WAS_NEXT_IN_QUEUE: &str = "I16 a holder had its turn in the queue";
const WITHIN_HOLDER_LIMIT: &str = "I16 a semaphore has at most as many holders as its limit";
const WAITER_IS_WOKEN: &str = "I16 a waiting client learns of its turn";
const TOKENS_INCREASE: &str = "I16 fencing tokens increase";
const LEASE_LASTS_ITS_TTL: &str = "I16 a lease lasts its full time";
const LEASE_EXPIRES: &str = "I16 a lease expires if it is not renewed";

/// How a key in the queue of a lock lost its position or its lease.
struct KeyLoss {
    revision: Revision,
    /// The kind of the change.
    mark: Mark,
    /// Whether the lease was alive afterwards. If not, the holder's clock had to warn it in time.
    lease_lives: bool,
    /// The revision at which the key lost its position. Only then can another client get the lock.
    position_lost_at: Option<Revision>,
}

/// All clients that held leases, their requests, and the clocks of the nodes.
pub(super) struct LockChecker<'a> {
    pub(super) lockers: Vec<&'a LockUser>,
    /// The leases of all these clients.
    pub(super) leases: Vec<&'a HeldLease>,
    pub(super) operations: &'a [Operation],
    pub(super) clocks: &'a ClockHistory,
}

impl LockChecker<'_> {
    pub(super) fn check(&self, oracle: &Oracle, marks: &mut Marks) -> Checked {
        self.check_lease_lifetimes(oracle, marks)?;
        for lock in LOCKS.map(Bytes::from) {
            let acquired_at = acquire_revisions(&lock, oracle);
            self.check_holders(&lock, &acquired_at, oracle, marks)?;
            self.check_waiters(&lock, &acquired_at, oracle, marks)?;
            // The holders of a semaphore write in any order.
            if lock != SEMAPHORE {
                check_guarded_writes(&lock, self.operations, marks)?;
            }
        }

        let left: Vec<_> = oracle.state(oracle.last_index()).leases().collect();
        // The leases were not renewed for a long time, so they must have expired.
        check_invariant(left.is_empty(), LEASE_EXPIRES, || {
            format!("leases {left:?} still exist at the end")
        })
    }

    /// Checks that no lease expires too early. Since the last successful renewal was requested, its
    /// whole TTL must have passed on the clock of the leader that ended it, or of it and the
    /// leaders before.
    fn check_lease_lifetimes(&self, oracle: &Oracle, marks: &mut Marks) -> Checked {
        for command in &oracle.leader_commands {
            let api::Operation::Expire(Expire { leases, .. }) = &command.operation else {
                continue;
            };

            let ended = oracle.applied_time(command.index);
            // A lease that was revoked before does not expire.
            let there = oracle.state(command.index - 1);
            let all = self
                .leases
                .iter()
                .filter(|held| leases.contains(&held.lease) && there.contains_lease(held.lease));

            for held in all {
                marks.hit(Mark::LeaseExpired);
                let Some(renewal) = held
                    .renewals
                    .iter()
                    .max_by_key(|renewal| renewal.requested_at)
                else {
                    continue;
                };

                // A lease may keep its remaining time when the leader changes. So several clocks
                // matter.
                let passed = self.clocks.max_elapsed(renewal.requested_at, ended);
                check_invariant(passed >= held.ttl, LEASE_LASTS_ITS_TTL, || {
                    format!(
                        "lease {} with TTL {:?} expired at {ended:?}, entry {}; its last renewal was requested at {:?} and \
                         answered at {:?}, {passed:?} before that on the fastest clock",
                        held.lease,
                        held.ttl,
                        command.index,
                        renewal.requested_at,
                        renewal.replied_at
                    )
                })?;
            }
        }

        Ok(())
    }

    /// Checks that no client waits beside a free slot for good: after each reply, its watches cover
    /// a change that leads to its acquiring the lock. The checks of the watches show that such
    /// changes arrive.
    fn check_waiters(
        &self,
        lock: &Bytes,
        acquired_at: &AcquireRevisions,
        oracle: &Oracle,
        marks: &mut Marks,
    ) -> Checked {
        let all = self
            .lockers
            .iter()
            .flat_map(|locker| &locker.positions_read);
        for (_, position) in all.filter(|(name, _)| name == lock) {
            let Some(&acquire_revision) = acquired_at.get(&position.own_kv().create_revision)
            else {
                continue;
            };
            if position.watches().len() > 2 {
                marks.hit(Mark::SemaphoreBack);
            }

            check_invariant(
                wakes_by(position.clone(), acquire_revision, oracle),
                WAITER_IS_WOKEN,
                || format!("{position:?} misses its turn at revision {acquire_revision}"),
            )?;
        }

        Ok(())
    }

    /// Checks that no more clients believe that they hold a lock than its limit allows, and that
    /// each exclusive holder has a higher token than the previous ones.
    ///
    /// There are two exceptions. A node's clock may run faster than the margin allows. And if
    /// another client changes the holder's key, the holder may believe that it has the lock until
    /// it receives that change.
    fn check_holders(
        &self,
        lock: &Bytes,
        acquired_at: &AcquireRevisions,
        oracle: &Oracle,
        marks: &mut Marks,
    ) -> Checked {
        let all = self
            .lockers
            .iter()
            .flat_map(|locker| locker.hold_periods())
            .filter(|belief| belief.lock == lock);
        let mut beliefs: Vec<(&HoldPeriod, Option<KeyLoss>)> = all
            .map(|belief| (belief, first_key_loss(belief, oracle)))
            .collect();
        beliefs.sort_by_key(|(belief, _)| belief.token);

        for (at, (belief, lost)) in beliefs.iter().enumerate() {
            marks.hit(Mark::LockHeld);

            let was_next_in_queue = acquired_at.get(&belief.token).is_some_and(|&since| {
                let had_key = lost.as_ref().is_none_or(|lost| since < lost.revision);
                had_key && oracle.existed_at(since, belief.from)
            });
            check_invariant(was_next_in_queue, HOLDER_WAS_NEXT_IN_QUEUE, || {
                format!("{belief:?} had not")
            })?;

            if let Some(lost) = lost {
                self.check_holder_reacts_to_key_loss(belief, lost, marks)?;
            }

            if belief.limit > 1 {
                self.check_holder_limit(belief, &beliefs, oracle, marks)?;
            }

            for (earlier, lost) in &beliefs[..at] {
                check_invariant(earlier.token < belief.token, TOKENS_INCREASE, || {
                    format!("{belief:?} and {earlier:?} have the same token")
                })?;
                if belief.limit > 1 && earlier.limit == belief.limit {
                    continue;
                }

                // The holder has released the lock, or another client has deleted the key (the
                // second exception above).
                if is_deleted(lost.as_ref(), belief.from, oracle) {
                    if self.overlap(earlier, belief) {
                        marks.hit(Mark::FormerHolderUntold);
                    }
                    continue;
                }

                self.check_handoff(earlier, belief)?;
            }

            if at > 0 && beliefs[at - 1].0.client != belief.client {
                marks.hit(Mark::LockHandedOver);
            }
        }

        Ok(())
    }

    /// Checks that two clients have held a lock one after the other. `earlier` has the lower token.
    fn check_handoff(&self, earlier: &HoldPeriod, later: &HoldPeriod) -> Checked {
        // A fast clock may end a lease while the event that grants the lock is on the way to the
        // client. That is the first exception of `check_holders`.
        let is_in_order = earlier.from <= later.from;
        if !is_in_order && self.lease_is(Validity::OutrunByNode, earlier, earlier.from) {
            return Ok(());
        }

        check_invariant(is_in_order, TOKENS_INCREASE, || {
            format!("{earlier:?} comes after {later:?}")
        })?;
        check_invariant(!self.overlap(earlier, later), ONE_HOLDER, || {
            format!("{later:?} and {earlier:?} hold the lock at the same time")
        })
    }

    /// Returns whether one client acquired the lock while the other believed that it held it.
    fn overlap(&self, one: &HoldPeriod, other: &HoldPeriod) -> bool {
        if one.from <= other.from {
            self.believes_it_holds(one, other.from)
        } else {
            self.believes_it_holds(other, one.from)
        }
    }

    /// Counts the holders of a semaphore at the time when one of them acquires it.
    fn check_holder_limit(
        &self,
        new: &HoldPeriod,
        beliefs: &[(&HoldPeriod, Option<KeyLoss>)],
        oracle: &Oracle,
        marks: &mut Marks,
    ) -> Checked {
        let holders: Vec<&HoldPeriod> = beliefs
            .iter()
            .filter(|(belief, _)| {
                belief.from <= new.from && self.believes_it_holds(belief, new.from)
            })
            .filter(|(_, lost)| !is_deleted(lost.as_ref(), new.from, oracle))
            .map(|(belief, _)| *belief)
            .collect();

        if holders.len() > 1 {
            marks.hit(Mark::SemaphoreShared);
        }
        let is_within = holders.iter().all(|holder| holders.len() <= holder.limit);
        check_invariant(is_within, WITHIN_HOLDER_LIMIT, || {
            format!("{holders:?} hold it at the same time")
        })
    }

    /// Checks that a client gives up the lock when it learns that it has lost its key.
    fn check_holder_reacts_to_key_loss(
        &self,
        belief: &HoldPeriod,
        lost: &KeyLoss,
        marks: &mut Marks,
    ) -> Checked {
        let Some(learned_at) = self.learned_at(belief, lost.revision) else {
            return Ok(());
        };

        if lost.lease_lives && belief.given_up_at == Some(learned_at) {
            marks.hit(lost.mark);
        }

        let gave_up = belief
            .given_up_at
            .is_some_and(|given_up| given_up <= learned_at);
        check_invariant(gave_up, ONE_HOLDER, || {
            format!(
                "{belief:?} learned at {learned_at:?} that its key changed at revision {}",
                lost.revision
            )
        })
    }

    /// Returns when a client learned about a change of its key: from its watch, or by reading its
    /// position after the watch missed some changes.
    fn learned_at(&self, belief: &HoldPeriod, revision: Revision) -> Option<Time> {
        let own = &belief.key;
        let client = |locker: &&&LockUser| locker.number == belief.client;
        let locker = self.lockers.iter().find(client)?;

        let streams = locker.watches.streams().iter();
        let watched = streams.flat_map(|stream| &stream.messages).filter(|(_, message)| {
            matches!(message, WatchMessage::Changes { changes, .. } if changes.iter().any(|change| {
                change.revision == revision && change.events.iter().any(|event| key(event) == own)
            }))
        });

        let read = self.operations.iter().filter_map(|operation| {
            let (at, end) = operation.ended.as_ref()?;
            let is_own = operation.client == belief.client
                && matches!(&operation.ask, Submission::Read { read: Read::Query(query), .. }
                    if query.max_create_revision == belief.token);
            match end {
                RequestOutcome::Replied { header, .. } if is_own && header.revision >= revision => {
                    Some(*at)
                }
                _ => None,
            }
        });

        watched.map(|(at, _)| *at).chain(read).min()
    }

    /// Returns whether a client believed at this time that it held the lock, and its lease
    /// justified that.
    fn believes_it_holds(&self, belief: &HoldPeriod, at: Time) -> bool {
        belief.given_up_at.is_none_or(|given_up| at < given_up)
            && self.lease_is(Validity::Valid, belief, at)
    }

    fn lease_is(&self, validity: Validity, belief: &HoldPeriod, at: Time) -> bool {
        self.leases
            .iter()
            .any(|held| held.lease == belief.lease && held.validity(at, self.clocks) == validity)
    }
}

/// The revision at which each key of a lock acquired the lock, by its token.
type AcquireRevisions = BTreeMap<Token, Revision>;

/// Computes when each key acquired the lock, independently of the client library. A key holds the
/// lock if fewer older keys exist than its limit, and all of them have that limit.
fn acquire_revisions(lock: &Bytes, oracle: &Oracle) -> AcquireRevisions {
    let keys = queue::queue_range(lock);
    let mut queue: BTreeMap<&Bytes, Token> = BTreeMap::new();
    let mut acquired_at = AcquireRevisions::new();

    for revision in 1..=oracle.newest_revision() {
        let events = oracle.changes(revision).iter();
        for event in events.filter(|event| keys.contains(key(event))) {
            match event {
                Event::Put { kv, .. } => queue.insert(&kv.key, kv.create_revision),
                Event::Deleted { previous } => queue.remove(&previous.key),
            };
        }

        for (own, &token) in &queue {
            let limit = queue::limit(lock, own);
            let older: Vec<usize> = queue
                .iter()
                .filter(|(_, other)| **other < token)
                .map(|(other, _)| queue::limit(lock, other))
                .collect();
            if older.len() < limit && older.iter().all(|other| *other == limit) {
                acquired_at.entry(token).or_insert(revision);
            }
        }
    }
    acquired_at
}

/// Returns whether a client stops waiting by a revision, or reads its position again, if it gets
/// only the changes that it watches.
fn wakes_by(mut position: Position, last: Revision, oracle: &Oracle) -> bool {
    let watches = position.watches();
    let filter = position.watch_filter();
    let is_watched = |event: &&Event| {
        watches.iter().any(|watch| watch.keys.contains(key(event)))
            && filter.is_none_or(|filter| filter.concern(event))
    };

    for revision in position.seen_revision() + 1..=last {
        let events = oracle.changes(revision).iter().filter(is_watched);
        position.on_events(revision, &events.cloned().collect::<Vec<_>>(), true);
    }
    position.holds_lock() || position.is_gone() || position.query().is_some()
}

/// Returns whether the holder's key was deleted by this time, although its lease lived on.
fn is_deleted(lost: Option<&KeyLoss>, at: Time, oracle: &Oracle) -> bool {
    lost.filter(|lost| lost.lease_lives)
        .and_then(|lost| lost.position_lost_at)
        .is_some_and(|revision| oracle.existed_at(revision, at))
}

/// Returns the first change by which the holder's key lost its position in the queue or its lease.
fn first_key_loss(belief: &HoldPeriod, oracle: &Oracle) -> Option<KeyLoss> {
    let mut changes = (belief.token + 1..=oracle.newest_revision()).filter_map(|revision| {
        let mut events = oracle.changes(revision).iter();
        let mark = match events.find(|event| *key(event) == belief.key)? {
            Event::Deleted { .. } => Mark::LockKeyDeleted,
            Event::Put { kv, .. } if kv.create_revision != belief.token => Mark::LockKeyReplaced,
            Event::Put { kv, .. } if kv.lease != belief.lease => Mark::LockLeaseRemoved,
            _ => return None,
        };
        Some((revision, mark))
    });

    let (revision, mark) = changes.next()?;

    // Without its lease, the key still keeps its position in the queue.
    let keeps_position = |mark: Mark| mark == Mark::LockLeaseRemoved;
    let gone = if keeps_position(mark) {
        changes.find(|(_, mark)| !keeps_position(*mark))
    } else {
        Some((revision, mark))
    };

    Some(KeyLoss {
        revision,
        mark,
        lease_lives: oracle.at_revision(revision)?.contains_lease(belief.lease),
        position_lost_at: gone.map(|(revision, _)| revision),
    })
}

/// Checks that the tokens of successful guarded writes never decrease.
fn check_guarded_writes(lock: &Bytes, operations: &[Operation], marks: &mut Marks) -> Checked {
    let mut written: Vec<(Revision, Token)> = Vec::new();
    for operation in operations {
        let Some((_, RequestOutcome::Replied { reply, .. })) = &operation.ended else {
            continue;
        };

        if let Submission::Read {
            read: Read::Query(query),
            ..
        } = &operation.ask
            && query.keys == queue::queue_range(lock)
            && query.max_create_revision != 0
        {
            marks.hit(Mark::LockKeyRead);
        }

        let Some(token) = fencing_token(&operation.ask, lock) else {
            continue;
        };
        match reply {
            Reply::Command(
                CommandReply::Put(PutReply { revision, .. })
                | CommandReply::Transaction(TransactionReply {
                    succeeded: true,
                    revision,
                    ..
                }),
            ) => written.push((*revision, token)),
            Reply::Command(CommandReply::ConditionFailed { .. }) => marks.hit(Mark::FormerHolder),
            _ => {}
        }
    }

    // Sort by revision, because replies can overtake each other.
    written.sort_unstable();
    for pair in written.windows(2) {
        let [(before, lower), (after, higher)] = *pair else {
            continue;
        };
        check_invariant(lower <= higher, TOKENS_INCREASE, || {
            format!(
                "{lock:?}: the holder with token {lower} wrote at revision {before}, and the one with token {higher} at {after}"
            )
        })?;
    }

    Ok(())
}

/// Returns the fencing token of a write that is guarded by this lock.
fn fencing_token(ask: &Submission, lock: &Bytes) -> Option<Token> {
    let conditions = match ask {
        Submission::Write(api::Operation::Put(_, conditions)) => conditions,
        Submission::Write(api::Operation::Transaction(transaction)) => &transaction.conditions,
        _ => return None,
    };

    conditions.iter().find_map(|condition| match condition {
        // With the create revision 0, a client enters the queue.
        Condition {
            keys: api::KeyRange::Key(key),
            field: Field::CreateRevision(token @ 1..),
            ..
        } if queue::queue_range(lock).contains(key) => Some(*token),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::clock::Clock;

    /// Clock rates, in thousandths.
    const ACCURATE: u32 = 1000;
    const TWICE_AS_FAST: u32 = 2000;

    /// Returns the invariant that two holders violate. The first has a lease of one second, and
    /// learns of its turn at `first_from_ms`. Its successor has a long lease, and acquires the lock
    /// at 600 ms.
    fn handoff_violation(node_clock_rate: u32, first_from_ms: u64) -> Option<&'static str> {
        let mut clock = Clock::new(Duration::ZERO);
        clock.set_rate(Time::ZERO, node_clock_rate);
        let mut clocks = ClockHistory::new(1);
        clocks.record_change(Time::ZERO, 0, clock);

        let leases = [(1, 1), (2, 60)].map(|(id, seconds)| {
            let ttl = Duration::from_secs(seconds);
            HeldLease::new(id, ttl, ACCURATE, Time::ZERO, Time::ZERO)
        });
        let holder = |number: u64, from_ms| HoldPeriod {
            client: number as usize,
            lock: "lock".into(),
            key: format!("lock/{number}").into(),
            limit: 1,
            token: number,
            from: Time::from_millis(from_ms),
            given_up_at: None,
            lease: number,
        };

        let checker = LockChecker {
            lockers: Vec::new(),
            leases: leases.iter().collect(),
            operations: &[],
            clocks: &clocks,
        };
        let result = checker.check_handoff(&holder(1, first_from_ms), &holder(2, 600));
        result.err().map(|violation| violation.invariant)
    }

    #[test]
    fn fast_node_clock_explains_two_holders_in_either_order() {
        assert_eq!(handoff_violation(TWICE_AS_FAST, 100), None);
        assert_eq!(handoff_violation(TWICE_AS_FAST, 700), None);
    }

    #[test]
    fn two_holders_are_a_violation_if_the_clocks_are_accurate() {
        assert_eq!(handoff_violation(ACCURATE, 100), Some(ONE_HOLDER));
        assert_eq!(handoff_violation(ACCURATE, 700), Some(TOKENS_INCREASE));
    }

    #[test]
    fn fast_node_clock_does_not_excuse_a_holder_after_its_own_deadline() {
        assert_eq!(
            handoff_violation(TWICE_AS_FAST, 1100),
            Some(TOKENS_INCREASE)
        );
    }
}
