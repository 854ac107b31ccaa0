//! The requests of a client that holds leases and locks.

use bytes::Bytes;
use raft_kv_api::{
    Condition, Delete, Field, Grant, KeyRange, KeyValue, LeaseRequest, Operation, Put, Query,
    Relation, Revoke, Step, Transaction,
};
use raft_kv_client::raw::lock_queue::{self as queue, EnqueueRequest, Position};
use raft_kv_client::raw::machine::{Machine, Read, Submission};

use super::lock_user::{AcquiredLock, LockUser, Stage};
use super::user::NewRequest;
use crate::event_queue::Time;

/// The names of the locks. They are before all ranges of keys that other clients delete.
pub(super) const LOCKS: [&str; 2] = ["job0", SEMAPHORE];
/// The lock that most clients use with the limit 2.
pub(super) const SEMAPHORE: &str = "job1";
/// How long most clients prefer the same lock, so that they have to wait.
const PREFERENCE_SECONDS: u64 = 12;

/// Returns the key that a lock protects.
fn guarded_key(lock: &Bytes) -> Bytes {
    [b"guarded by ", &lock[..]].concat().into()
}

impl LockUser {
    /// Returns the client's next request, if there is one.
    pub(super) fn next_request(&mut self, now: Time, machine: &mut Machine) -> Option<NewRequest> {
        let lease = self.lease();
        let won = self.last_acquired.clone();

        if let Some(query) = self.position.as_ref().and_then(Position::query) {
            let limit = self.read_limit();
            let read = Read::Query(Query { limit, ..query });
            return Some(NewRequest::of(Submission::Read { read, stale: false }));
        }

        let ask = match self.stage {
            Stage::Idle => {
                self.choose_lock(now);
                Submission::Write(Operation::Grant(self.grant()))
            }
            // With the same lease, the client would keep its lock and its limit for the whole run.
            Stage::Leased if self.rng.u8(0..8) == 0 => {
                Submission::Write(Operation::Revoke(Revoke { lease }))
            }
            Stage::Leased => match self.rng.u8(0..6) {
                0 => self.leased_put(lease),
                which => match won {
                    // A write as a former holder, with an outdated fencing token.
                    Some(won) if which == 1 => self.guarded_put(&won),
                    _ => self.enter_queue(),
                },
            },
            Stage::Waiting => {
                let position = self.position.clone()?;
                let before = position.ahead().first()?;
                match self.rng.u8(0..48) {
                    0..=3 => self.leased_put(lease),
                    4..=7 => {
                        self.give_up(now, machine);
                        Submission::Write(position.leave_operation())
                    }
                    // A key without a lease does not go away by itself.
                    which if which == 8 || before.lease == 0 => self.tamper_with_other_key(before),
                    _ => return None,
                }
            }
            Stage::Holding => match (self.rng.u8(0..8), won) {
                (0..=2, Some(won)) => self.guarded_put(&won),
                (3 | 4, Some(won)) => self.guarded_transaction(&won, lease),
                (5, _) => self.leased_put(lease),
                (6, _) => lease_request(LeaseRequest::Info {
                    lease,
                    after: Bytes::new(),
                }),
                _ => lease_request(LeaseRequest::List {
                    after: lease.saturating_sub(1),
                    limit: self.rng.u64(0..3),
                }),
            },
        };

        self.request_count += 1;
        Some(NewRequest::of(ask))
    }

    /// Chooses the lock for the next lease. Sometimes the client uses the semaphore with another
    /// limit, or as a client of etcd would.
    fn choose_lock(&mut self, now: Time) {
        let prefers_first = (now.as_secs() / PREFERENCE_SECONDS).is_multiple_of(2);
        let is_exception = self.rng.u8(0..6) == 0;
        let name = LOCKS[usize::from(prefers_first == is_exception)];

        self.lock = Bytes::from_static(name.as_bytes());
        self.limit = match self.rng.u8(0..24) {
            0 => None,
            _ if name != SEMAPHORE => Some(1),
            1 => Some(1),
            2 => Some(3),
            _ => Some(2),
        };
    }

    /// Returns the number of keys that the client reads from the queue, including its own.
    fn read_limit(&self) -> u64 {
        self.own_limit() as u64 + self.waiters_read
    }

    pub(super) fn own_limit(&self) -> usize {
        self.limit.unwrap_or(1)
    }

    /// Returns the client's request to join the queue.
    pub(super) fn entry(&self) -> EnqueueRequest {
        EnqueueRequest {
            lock_name: self.lock.clone(),
            key: queue::key(&self.lock, self.own_limit(), self.lease()),
            lease: self.lease(),
            value: format!("{}.{}", self.number, self.request_count).into(),
            only_if_free: self.request_count.is_multiple_of(8),
            limit: self.limit,
        }
    }

    fn enter_queue(&self) -> Submission {
        let mut transaction = self.entry().transaction();
        if let Some(Step::Get(query)) = transaction.then.last_mut() {
            query.limit = self.read_limit();
        }
        Submission::Write(Operation::Transaction(transaction))
    }

    fn grant(&mut self) -> Grant {
        Grant {
            ttl_ms: self.rng.u64(1000..4000),
            // No other request chooses this id.
            lease: ((self.number as u64 + 1) << 40) + self.request_count,
        }
    }

    /// Changes the key of another client, which loses the lock or its position in the queue by
    /// that. A key without a lease would block the lock for ever, so it is deleted.
    fn tamper_with_other_key(&mut self, other: &KeyValue) -> Submission {
        let delete = |key: Bytes| {
            Step::Delete(Delete {
                keys: KeyRange::Key(key),
                want_previous: false,
            })
        };
        let value: Bytes = format!("{}.{}", self.number, self.request_count).into();
        let put = |lease| {
            Step::Put(Put {
                lease,
                ..Put::new(other.key.clone(), value.clone())
            })
        };

        let then = match (other.lease, self.rng.u8(0..4)) {
            (0, _) | (_, 0) => vec![delete(other.key.clone())],
            (lease, 1) => vec![delete(other.key.clone()), put(lease)],
            // This client must not get the lock, because it loses its own key in the same revision.
            (_, 2) => vec![delete(other.key.clone()), delete(self.entry().key)],
            _ => vec![put(0)],
        };

        let lease = Field::Lease(other.lease);
        Submission::Write(Operation::Transaction(Transaction {
            conditions: vec![Condition::new(other.key.clone(), Relation::Equal, lease)],
            then,
            otherwise: Vec::new(),
        }))
    }

    /// A write that only the holder may do. The value begins with the token.
    pub(super) fn guarded_put(&mut self, won: &AcquiredLock) -> Submission {
        self.request_count += 1;
        Submission::Write(Operation::Put(
            Put {
                key: guarded_key(&won.lock),
                value: format!("{} {}.{}", won.token, self.number, self.request_count).into(),
                lease: 0,
                want_previous: self.rng.bool(),
                ..Put::default()
            },
            vec![won.fencing_condition()],
        ))
    }

    fn guarded_transaction(&mut self, won: &AcquiredLock, lease: u64) -> Submission {
        let key = guarded_key(&won.lock);
        let value: Bytes = format!("{} {}.{}", won.token, self.number, self.request_count).into();
        let put = |key: Bytes, lease| {
            Step::Put(Put {
                key,
                value: value.clone(),
                lease,
                want_previous: false,
                ..Put::default()
            })
        };

        Submission::Write(Operation::Transaction(Transaction {
            conditions: vec![won.fencing_condition()],
            then: vec![put(key, 0), put(self.member_key(), lease)],
            otherwise: Vec::new(),
        }))
    }

    /// Puts a key that is deleted with the lease.
    fn leased_put(&mut self, lease: u64) -> Submission {
        let key = self.member_key();
        if self.rng.u8(0..6) == 0 {
            return Submission::Write(Operation::Delete(
                Delete {
                    keys: KeyRange::Prefix("member".into()),
                    want_previous: true,
                },
                vec![Condition::new(key, Relation::Equal, Field::Lease(lease))],
            ));
        }

        Submission::Write(Operation::Put(
            Put {
                key,
                value: format!("{}.{}", self.number, self.request_count).into(),
                lease: if self.rng.u8(0..6) == 0 { 0 } else { lease },
                keep_lease: self.rng.u8(0..6) == 0,
                want_previous: self.rng.bool(),
                ..Put::default()
            },
            Vec::new(),
        ))
    }

    fn member_key(&self) -> Bytes {
        format!("member{}", self.number % 3).into()
    }
}

/// Asks the leader about leases.
pub(super) fn lease_request(request: LeaseRequest) -> Submission {
    Submission::Read {
        read: Read::Lease(request),
        stale: false,
    }
}

impl AcquiredLock {
    fn fencing_condition(&self) -> Condition {
        Condition::create_revision(self.key.clone(), self.token)
    }
}
