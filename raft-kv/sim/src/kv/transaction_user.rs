//! A client that uses transactions, ranges, older revisions and alarms, and compacts the history.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_kv_api::{
    Alarm, AlarmKind, CommandReply, Compact, Condition, Delete, Field, KeyRange, KeyValue, KvReply,
    Operation, Put, Query, Rejection, Relation, Reply, Revision, SetAlarm, SortBy, Step,
    Transaction,
};
use raft_kv_client::raw::machine::{Read, RequestOutcome, Submission};

use super::permissions::has_users;
use super::single_key_user::query;
use crate::event_queue::Time;
use crate::random::random_delay;
use crate::setup::Setup;

/// The keys that this client uses. Other clients use the last two as well.
const KEYS: [&str; 6] = ["many0", "many1", "many2", "many3", "key0", "key1"];

/// The first number for steps of nested transactions. Each step writes a different value.
const NESTED_FROM: usize = 10;

/// Generates transactions, ranges, reads of older revisions, and compactions.
pub(super) struct TransactionUser {
    number: usize,
    has_large_values: bool,
    /// Whether the client raises alarms. It does so only without users, because it could lose the
    /// permission to disarm them.
    sets_alarms: bool,
    /// The alarm that has rejected a command, and that the client disarms next.
    alarm: Option<AlarmKind>,
    rng: Rng,
    open_max: usize,
    pause: Duration,
    next_at: Time,
    request_count: u64,
    /// The last known version of each key.
    seen: BTreeMap<Bytes, KeyValue>,
    /// How many revisions a compaction may leave.
    kept_revisions_max: u64,
    /// The newest known revision.
    newest: Revision,
}

impl TransactionUser {
    pub(super) fn new(setup: &Setup, number: usize, mut rng: Rng) -> Self {
        Self {
            number,
            has_large_values: setup.tuning.has_large_values,
            sets_alarms: !has_users(setup),
            alarm: None,
            open_max: rng.usize(1..=3),
            pause: Duration::from_millis(rng.u64(150..800)),
            kept_revisions_max: [20, 400, 400][rng.usize(0..3)],
            rng,
            next_at: Time::ZERO,
            request_count: 0,
            seen: BTreeMap::new(),
            newest: 0,
        }
    }

    pub(super) fn next_at(&self) -> Time {
        self.next_at
    }

    pub(super) fn next_requests(&mut self, now: Time, open: usize) -> Vec<Submission> {
        if now < self.next_at {
            return Vec::new();
        }
        self.next_at = now + random_delay(&mut self.rng, self.pause);
        (open..self.open_max).map(|_| self.draw()).collect()
    }

    /// Remembers the key-values in a reply.
    pub(super) fn on_request_ended(&mut self, end: &RequestOutcome) {
        let RequestOutcome::Replied { header, reply } = end else {
            return;
        };

        self.newest = self.newest.max(header.revision);
        if let Reply::Command(CommandReply::Rejected(Rejection::Alarm(kind))) = reply {
            self.alarm = Some(*kind);
        }
        if let Reply::App(KvReply::Query(reply)) = reply {
            for kv in &reply.kvs {
                self.seen.insert(kv.key.clone(), kv.clone());
            }
        }
    }

    fn draw(&mut self) -> Submission {
        self.request_count += 1;
        if let Some(kind) = self.alarm.take() {
            return set_alarm(kind, false);
        }

        let newest = self.newest;
        match self.rng.u8(0..22) {
            0..=9 => Submission::Write(Operation::Transaction(self.transaction())),
            10..=13 if newest > 0 => {
                // Choose a recent revision, because most old ones would be compacted.
                let revision =
                    newest - self.rng.u64(0..newest.min(self.kept_revisions_max * 3 / 2));
                self.read(revision)
            }
            // Frequent compactions would leave nothing for the history files.
            14 if newest > 0 && self.rng.u64(0..self.kept_revisions_max) < 20 => {
                Submission::Write(Operation::Compact(Compact {
                    revision: newest - self.rng.u64(0..newest.min(self.kept_revisions_max)),
                }))
            }
            15 => Submission::Write(Operation::Delete(
                Delete {
                    keys: self.range(),
                    want_previous: self.rng.bool(),
                },
                self.conditions(),
            )),
            16 => {
                let key = self.key();
                Submission::Write(Operation::Put(self.put(key, 0), self.conditions()))
            }
            17 | 18 => Submission::Read {
                read: Read::Transaction(self.read_transaction()),
                stale: false,
            },
            // Raise alarms rarely, because an alarm stops the writes of all clients.
            19 if self.sets_alarms && self.rng.u8(0..12) == 0 => {
                let kind = [AlarmKind::NoSpace, AlarmKind::Corrupt][self.rng.usize(0..2)];
                set_alarm(kind, true)
            }
            _ => self.read(0),
        }
    }

    fn key(&mut self) -> Bytes {
        let which = self.rng.usize(0..KEYS.len());
        Bytes::from_static(KEYS[which].as_bytes())
    }

    fn value(&mut self, part: usize) -> Bytes {
        // Only a few values are large, because the size of a command is limited.
        let is_large = self.has_large_values && part < 2 && self.request_count.is_multiple_of(2);
        super::single_key_user::padded(
            format!("{}.{}.{part}", self.number, self.request_count),
            is_large,
        )
    }

    fn put(&mut self, key: Bytes, part: usize) -> Put {
        Put {
            keep_value: self.rng.u8(0..16) == 0,
            want_previous: self.rng.bool(),
            ..Put::new(key, self.value(part))
        }
    }

    /// Returns a range with one, several or no keys.
    fn range(&mut self) -> KeyRange {
        match self.rng.u8(0..6) {
            0 => KeyRange::Prefix("many".into()),
            1 => KeyRange::Range(self.key(), Some(self.key())),
            2 => KeyRange::Range(self.key(), None),
            _ => KeyRange::Key(self.key()),
        }
    }

    fn query(&mut self, revision: Revision) -> Query {
        let keys = match self.rng.u8(0..4) {
            0 => KeyRange::Prefix(Bytes::new()),
            _ => self.range(),
        };

        let sort_by = match self.rng.u8(0..8) {
            0 => SortBy::CreateRevision,
            1 => SortBy::ModRevision,
            2 => SortBy::Version,
            3 => SortBy::Value,
            _ => SortBy::Key,
        };

        let newest = self.newest;
        // Usually without a bound, because several bounds rarely leave any key.
        let mut bound = || match self.rng.u8(0..8) {
            0 => newest.saturating_sub(self.rng.u64(0..60)),
            _ => 0,
        };

        Query {
            min_create_revision: bound(),
            max_create_revision: bound(),
            min_mod_revision: bound(),
            max_mod_revision: bound(),
            sort_by,
            limit: self.rng.u64(0..4),
            keys_only: self.rng.u8(0..8) == 0,
            count_only: self.rng.u8(0..8) == 0,
            reverse: self.rng.u8(0..4) == 0,
            ..query(keys, revision)
        }
    }

    fn read(&mut self, revision: Revision) -> Submission {
        Submission::Read {
            read: Read::Query(self.query(revision)),
            stale: false,
        }
    }

    fn conditions(&mut self) -> Vec<Condition> {
        let count = [0, 0, 1, 1, 2, 3][self.rng.usize(0..6)];
        (0..count).map(|_| self.condition()).collect()
    }

    /// Generates a condition from the last known version of a key, so that many conditions hold.
    fn condition(&mut self) -> Condition {
        let key = self.key();
        let Some(kv) = self.seen.get(&key).cloned() else {
            return Condition::absent(key);
        };

        match self.rng.u8(0..8) {
            0 => Condition::absent(key),
            1 => Condition::mod_revision(key, kv.mod_revision),
            2 => Condition::value(key, kv.value),
            which => {
                // Choose a number near the real one, so that each relation holds sometimes.
                let near = |rng: &mut Rng, number: u64| (number + rng.u64(0..3)).saturating_sub(1);
                let field = match which {
                    3 => Field::Value(kv.value),
                    4 => Field::CreateRevision(near(&mut self.rng, kv.create_revision)),
                    5 => Field::ModRevision(near(&mut self.rng, kv.mod_revision)),
                    6 => Field::Version(near(&mut self.rng, kv.version)),
                    _ => Field::Lease(kv.lease),
                };
                let relation = match self.rng.u8(0..4) {
                    0 => Relation::Equal,
                    1 => Relation::NotEqual,
                    2 => Relation::Less,
                    _ => Relation::Greater,
                };
                Condition::new(key, relation, field)
            }
        }
    }

    /// Sometimes adds one of the conditions that only transactions can have.
    fn add_range_condition(&mut self, conditions: &mut Vec<Condition>) {
        match self.rng.u8(0..8) {
            0 => conditions.push(Condition {
                keys: self.range(),
                ..self.condition()
            }),
            1 | 2 => {
                // The revision is recent, so that the condition often holds, or so old that the
                // store may not know.
                let age_max = if self.rng.bool() { 3 } else { 60 };
                let revision = self.newest.saturating_sub(self.rng.u64(0..age_max));
                conditions.push(Condition::unchanged_since(self.range(), revision.max(1)));
            }
            _ => {}
        }
    }

    fn read_transaction(&mut self) -> Transaction {
        let mut conditions = self.conditions();
        self.add_range_condition(&mut conditions);
        Transaction {
            conditions,
            then: vec![Step::Get(self.query(0)), Step::Get(self.query(0))],
            otherwise: vec![Step::Get(self.query(0))],
        }
    }

    /// Generates a transaction. Its first step often uses the key of a condition.
    fn transaction(&mut self) -> Transaction {
        let mut conditions = self.conditions();
        let about = conditions
            .first()
            .map(|condition| condition.keys.start().clone());
        self.add_range_condition(&mut conditions);

        let then = (0..self.rng.usize(1..=4))
            .map(|part| self.step(part, about.as_ref()))
            .collect();
        let otherwise = (4..4 + self.rng.usize(0..=2)).map(|part| self.step(part, None));

        Transaction {
            otherwise: otherwise.collect(),
            conditions,
            then,
        }
    }

    fn step(&mut self, part: usize, about: Option<&Bytes>) -> Step {
        match self.rng.u8(0..8) {
            0..=3 => {
                let key = match about {
                    Some(key) if part == 0 || part == NESTED_FROM => key.clone(),
                    _ => self.key(),
                };
                Step::Put(self.put(key, part))
            }
            4..=5 => Step::Delete(Delete {
                keys: self.range(),
                want_previous: self.rng.bool(),
            }),
            6 if part < NESTED_FROM => {
                let conditions = self.conditions();
                let part = NESTED_FROM + 10 * part;
                Step::Transaction(Transaction {
                    conditions,
                    then: vec![self.step(part, about), self.step(part + 1, None)],
                    otherwise: vec![self.step(part + 2, None)],
                })
            }
            _ => Step::Get(self.query(0)),
        }
    }
}

fn set_alarm(kind: AlarmKind, is_raised: bool) -> Submission {
    let alarm = Alarm { member: 1, kind };
    Submission::Write(Operation::SetAlarm(SetAlarm { alarm, is_raised }))
}
