//! The recipe for locks and elections: a queue of keys under a name, in the order of their creation.
//!
//! The keys are those of etcd's clients, so all clients exclude each other:
//!
//! 1. A client puts the key `NAME/LEASE`, which is bound to its lease.
//! 2. The key with the lowest create revision holds the lock.
//! 3. A client near the front knows all keys before its own, and watches the queue. It holds the
//!    lock when it sees the last of these keys deleted, so a handoff needs no further request.
//! 4. A client further back watches the oldest key that it knows, and then reads its position again.
//!
//! So a release wakes at most four clients, however many wait. This module only builds requests and
//! decides what the answers mean. [`Client::lock`](crate::Client::lock), the lock and election
//! services of the etcd API, and the simulator all use it.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    Condition, Delete, Event, Field, KeyRange, KeyValue, LeaseId, Operation, Put, Query,
    QueryReply, Relation, Revision, SortBy, Step, StepReply, Token, Transaction, TransactionReply,
    Watch,
};

/// The most keys before its own that a client knows. While a client reads its position again, the
/// clients before it can take their turns.
const AHEAD_MAX: u64 = 3;

/// The key of a client with this lease: `NAME/LEASE`, with the lease in hexadecimal digits.
pub fn key(name: &[u8], lease: LeaseId) -> Bytes {
    [name, format!("/{lease:x}").as_bytes()].concat().into()
}

/// The key of one of several acquisitions that share a lease: `NAME/LEASE-NUMBER`.
pub fn numbered_key(name: &[u8], lease: LeaseId, number: u64) -> Bytes {
    let suffix = format!("/{lease:x}-{number}");
    [name, suffix.as_bytes()].concat().into()
}

/// The name of the lock that a key holds or waits for. None for an ordinary key.
pub fn name(kv: &KeyValue) -> Option<&[u8]> {
    if kv.lease == 0 {
        return None;
    }

    let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let slash = kv.key.iter().rposition(|byte| *byte == b'/')?;
    let (name, suffix) = kv.key.split_at(slash);
    match suffix.strip_prefix(&*key(b"", kv.lease))? {
        [] => Some(name),
        [b'-', number @ ..] if is_number(number) => Some(name),
        _ => None,
    }
}

/// All keys of the queue.
pub fn keys(name: &[u8]) -> KeyRange {
    KeyRange::Prefix([name, b"/"].concat().into())
}

/// Reads the key that holds the lock.
pub fn holder_query(name: &[u8]) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        limit: 1,
        ..Query::new(keys(name))
    }
}

/// Reads the key with this token, and then the keys before it, the nearest first.
fn position_query(name: &[u8], token: Token) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        reverse: true,
        max_create_revision: token,
        limit: 1 + AHEAD_MAX,
        // The values can be large, and are not needed here.
        keys_only: true,
        ..Query::new(keys(name))
    }
}

/// The put that gives a key a new mod revision, and keeps its position and its value.
pub fn rewrite(key: &Bytes, lease: LeaseId) -> Put {
    Put {
        lease,
        keep_value: true,
        ..Put::new(key.clone(), Bytes::new())
    }
}

/// A request to join a queue.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The name of the lock.
    pub name: Bytes,
    /// The client's key, from [`key`] or [`numbered_key`].
    pub key: Bytes,
    /// The lease of the key.
    pub lease: LeaseId,
    /// The value of the key.
    pub value: Bytes,
    /// Whether to put the key only if the queue is empty.
    pub only_if_free: bool,
}

/// The result of an [`Entry`].
#[derive(Debug)]
pub enum Entered {
    /// The key was created.
    Created(Position),
    /// The key was in the queue already, and keeps its position and its value.
    Found {
        /// The position of the key.
        position: Position,
        /// The value of the key.
        value: Bytes,
    },
    /// The queue is not empty, and the client did not want to wait.
    Taken {
        /// The first key of the queue.
        holder: KeyValue,
    },
}

impl Entry {
    /// The transaction that puts the key and reads its position.
    pub fn transaction(&self) -> Transaction {
        let must_be_absent = if self.only_if_free {
            keys(&self.name)
        } else {
            KeyRange::Key(self.key.clone())
        };
        let is_absent = Condition::new(must_be_absent, Relation::Equal, Field::CreateRevision(0));

        let put = Put {
            lease: self.lease,
            ..Put::new(self.key.clone(), self.value.clone())
        };
        let own = Query::new(KeyRange::Key(self.key.clone()));
        Transaction {
            conditions: vec![is_absent],
            // The new key is the newest one, so the query needs no token.
            then: vec![Step::Put(put), Step::Get(position_query(&self.name, 0))],
            otherwise: vec![Step::Get(own), Step::Get(holder_query(&self.name))],
        }
    }

    /// Like [`transaction`](Self::transaction), but it also writes a key that exists already. That
    /// key keeps its position and its value. Do not combine this with `only_if_free`.
    pub fn rewriting_transaction(&self) -> Transaction {
        let own = Query::new(KeyRange::Key(self.key.clone()));
        let holder = Query {
            keys_only: true,
            ..holder_query(&self.name)
        };
        let rewrite = rewrite(&self.key, self.lease);
        Transaction {
            otherwise: vec![Step::Put(rewrite), Step::Get(own), Step::Get(holder)],
            ..self.transaction()
        }
    }

    /// Reads the reply to one of the entry's transactions. None if it is not such a reply.
    pub fn entered(&self, reply: &TransactionReply) -> Option<Entered> {
        match reply.steps.as_slice() {
            [StepReply::Put { .. }, StepReply::Got(found)] => {
                let own = found.kvs.first().filter(|own| own.key == self.key)?;
                let mut position = Position::unknown(&self.name, own);
                position.on_read(found, reply.revision);
                Some(Entered::Created(position))
            }
            [.., StepReply::Got(own), StepReply::Got(holder)] => {
                let holder = holder.kvs.first()?.clone();
                let Some(own) = own.kvs.first() else {
                    return Some(Entered::Taken { holder });
                };

                let mut position = Position::unknown(&self.name, own);
                if holder.key == own.key {
                    position.seen = reply.revision;
                    position.knowledge = Knowledge::front(Vec::new());
                }
                let value = own.value.clone();
                Some(Entered::Found { position, value })
            }
            _ => None,
        }
    }
}

/// What a client knows about its position in a queue.
///
/// While [`query`](Self::query) returns one, read it. Otherwise, pass on what the
/// [`watches`](Self::watches) report. Ask for the [`turn`](Self::turn) after each step.
#[derive(Clone, Debug)]
pub struct Position {
    name: Bytes,
    /// The client's key as it entered the queue, without its value.
    own: KeyValue,
    is_rewritten: bool,
    /// The revision of the last answer.
    seen: Revision,
    knowledge: Knowledge,
}

#[derive(Clone, Debug)]
enum Knowledge {
    /// The client must read its position.
    Unknown,
    /// At the last read, these keys and at least one older key were before the client's key.
    Back { ahead: Vec<KeyValue> },
    /// Only these keys are before the client's key.
    Front {
        ahead: Vec<KeyValue>,
        /// Whether more events of the last revision follow.
        is_within_revision: bool,
    },
    /// The client's key was deleted or replaced, or has another lease.
    Gone,
}

impl Knowledge {
    fn front(ahead: Vec<KeyValue>) -> Self {
        Self::Front {
            ahead,
            is_within_revision: false,
        }
    }
}

/// Whether a client may take the lock.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// Other keys may be before the client's key.
    Waiting,
    /// The client holds the lock.
    Acquired,
    /// The client's key is gone, or its lease may have ended.
    Lost,
}

impl Position {
    fn unknown(name: &Bytes, own: &KeyValue) -> Self {
        let mut own = own.clone();
        // A lock may be held for days, so do not keep the received frame in memory.
        own.key = Bytes::copy_from_slice(&own.key);
        own.value = Bytes::new();

        Self {
            name: name.clone(),
            seen: own.mod_revision,
            own,
            is_rewritten: false,
            knowledge: Knowledge::Unknown,
        }
    }

    /// The client's key. Its create revision is a fencing token only for the holder of the lock:
    /// the keys of waiting clients pass the same comparison.
    pub fn own(&self) -> &KeyValue {
        &self.own
    }

    /// The keys before the client's key, as far as it knows them. The nearest is the first.
    pub fn ahead(&self) -> &[KeyValue] {
        match &self.knowledge {
            Knowledge::Back { ahead } | Knowledge::Front { ahead, .. } => ahead,
            Knowledge::Unknown | Knowledge::Gone => &[],
        }
    }

    /// The revision of the last read or event.
    pub fn seen(&self) -> Revision {
        self.seen
    }

    /// Whether the client's key was the first of the queue at the revision [`seen`](Self::seen).
    pub fn is_first(&self) -> bool {
        match &self.knowledge {
            // The rest of a revision may delete the client's key too.
            Knowledge::Front {
                ahead,
                is_within_revision,
            } => ahead.is_empty() && !is_within_revision,
            _ => false,
        }
    }

    /// Whether the client's key was deleted or replaced, or has another lease.
    pub fn is_gone(&self) -> bool {
        matches!(self.knowledge, Knowledge::Gone)
    }

    /// Whether the client has seen a write of its key since it entered the queue. A client that
    /// [is first](Self::is_first) has missed no write up to the revision [`seen`](Self::seen).
    pub fn is_rewritten(&self) -> bool {
        self.is_rewritten
    }

    /// Decides whether the client holds the lock. `lease_remaining` is the time for which its lease
    /// certainly exists, by a clock that was read after the last answer.
    ///
    /// An answer may be old. But the client was first at the time of the answer, so it stays first
    /// for as long as its lease lives.
    pub fn turn(&self, lease_remaining: Duration) -> Turn {
        if self.is_gone() || lease_remaining.is_zero() {
            Turn::Lost
        } else if self.is_first() {
            Turn::Acquired
        } else {
            Turn::Waiting
        }
    }

    /// The linearizable read that the client needs next, if any. It ends all earlier watches.
    pub fn query(&self) -> Option<Query> {
        match self.knowledge {
            Knowledge::Unknown => Some(position_query(&self.name, self.own.create_revision)),
            _ => None,
        }
    }

    /// Passes the reply to [`query`](Self::query), with the revision in its header.
    pub fn on_read(&mut self, found: &QueryReply, seen: Revision) {
        self.seen = seen;
        if let Some(kv) = found.kvs.first() {
            self.note_write(kv);
        }

        self.knowledge = match found.kvs.split_first() {
            Some((own, ahead)) if is_same(&self.own, own) => match (found.more, ahead.to_vec()) {
                (false, ahead) => Knowledge::front(ahead),
                (true, ahead) if ahead.is_empty() => Knowledge::Unknown,
                (true, ahead) => Knowledge::Back { ahead },
            },
            _ => Knowledge::Gone,
        };
    }

    /// The watches to start after the client has entered the queue, and after each read.
    pub fn watches(&self) -> Vec<Watch> {
        let watched = match &self.knowledge {
            Knowledge::Unknown | Knowledge::Gone => return Vec::new(),
            // One watch, so that the changes of all keys arrive in their order.
            Knowledge::Front { .. } => vec![keys(&self.name)],
            Knowledge::Back { ahead } => {
                let watched = [&self.own].into_iter().chain(ahead.last());
                let watched = watched.map(|kv| KeyRange::Key(kv.key.clone()));
                watched.collect()
            }
        };

        let watch = |keys| Watch {
            keys,
            from: self.seen.saturating_add(1),
            want_previous: false,
        };
        watched.into_iter().map(watch).collect()
    }

    /// Passes the events of one revision from a watch. `is_complete` is false if more events of the
    /// revision follow.
    pub fn on_events(&mut self, revision: Revision, events: &[Event], is_complete: bool) {
        self.seen = self.seen.max(revision);
        for event in events {
            if let Event::Put { kv, .. } = event {
                self.note_write(kv);
            }
        }
        if events.iter().any(|event| displaces(event, &self.own)) {
            self.knowledge = Knowledge::Gone;
        }

        match &mut self.knowledge {
            Knowledge::Unknown | Knowledge::Gone => {}
            Knowledge::Back { ahead } => {
                let has_changed = |kv| events.iter().any(|event| displaces(event, kv));
                if ahead.iter().any(has_changed) {
                    self.knowledge = Knowledge::Unknown;
                }
            }
            Knowledge::Front {
                ahead,
                is_within_revision,
            } => {
                *is_within_revision = !is_complete;
                for event in events {
                    ahead.retain_mut(|kv| stays_ahead(kv, event));
                }
            }
        }
    }

    fn note_write(&mut self, kv: &KeyValue) {
        if kv.key == self.own.key && kv.mod_revision > self.own.mod_revision {
            self.is_rewritten = true;
        }
    }

    /// Reports that a watch may have missed changes, so the client must read its position.
    pub fn on_gap(&mut self) {
        if !self.is_gone() {
            self.knowledge = Knowledge::Unknown;
        }
    }

    /// The write that releases the lock, or leaves the queue. It checks the token, so it never
    /// deletes a later key of the same name.
    pub fn leave(&self) -> Operation {
        let key = &self.own.key;
        let delete = Delete {
            keys: KeyRange::Key(key.clone()),
            want_previous: false,
        };
        let has_token = Condition::create_revision(key.clone(), self.own.create_revision);
        Operation::Delete(delete, vec![has_token])
    }
}

/// Whether an event takes its position in the queue or its lease from a key.
fn displaces(event: &Event, key: &KeyValue) -> bool {
    match event {
        Event::Put { kv, .. } => kv.key == key.key && !is_same(key, kv),
        Event::Deleted { previous } => previous.key == key.key,
    }
}

/// Applies an event to a key before the client's key. Returns whether the key keeps its position,
/// which it also does with another lease.
fn stays_ahead(key: &mut KeyValue, event: &Event) -> bool {
    match event {
        Event::Put { kv, .. } if kv.key == key.key => {
            key.lease = kv.lease;
            kv.create_revision == key.create_revision
        }
        Event::Put { .. } => true,
        Event::Deleted { previous } => previous.key != key.key,
    }
}

/// Whether a key still has its position in the queue and its lease. A transaction may delete a key
/// and put it again. Then only the create revision shows that the key is the last one now.
fn is_same(before: &KeyValue, now: &KeyValue) -> bool {
    now.create_revision == before.create_revision && now.lease == before.lease
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALIVE: Duration = Duration::from_secs(1);

    /// The key with this token. Its lease has the same number.
    fn kv(token: Token) -> KeyValue {
        KeyValue {
            key: key(b"l", token),
            value: Bytes::new(),
            create_revision: token,
            mod_revision: token,
            version: 1,
            lease: token,
        }
    }

    fn deleted(token: Token) -> Event {
        let previous = kv(token);
        Event::Deleted { previous }
    }

    fn put(kv: KeyValue) -> Event {
        Event::Put { kv, previous: None }
    }

    fn found(tokens: &[Token], more: bool) -> QueryReply {
        QueryReply {
            kvs: tokens.iter().copied().map(kv).collect(),
            count: 0,
            more,
        }
    }

    /// The position of the first of these keys, which is followed by the keys before it.
    fn position(tokens: &[Token], more: bool) -> Position {
        let mut position = Position::unknown(&"l".into(), &kv(tokens[0]));
        position.on_read(&found(tokens, more), tokens[0]);
        position
    }

    #[test]
    fn keys_have_the_same_names_as_those_of_etcds_clients() {
        assert_eq!(key(b"demo", 0x2f), "demo/2f");
        assert_eq!(keys(b"demo"), KeyRange::Prefix("demo/".into()));
    }

    #[test]
    fn events_and_reads_show_a_rewrite_of_the_own_key() {
        let rewritten = |token| KeyValue {
            mod_revision: 9,
            ..kv(token)
        };

        let mut watching = position(&[5, 4], false);
        watching.on_events(9, &[put(rewritten(4))], false);
        assert!(!watching.is_rewritten());
        watching.on_events(9, &[put(rewritten(5))], true);
        assert!(watching.is_rewritten());

        let mut reading = position(&[5, 4], false);
        let queue = QueryReply {
            kvs: vec![rewritten(5)],
            ..QueryReply::default()
        };
        reading.on_read(&queue, 10);
        assert!(reading.is_first() && reading.is_rewritten());
    }

    #[test]
    fn the_key_of_a_lock_tells_its_name() {
        let name_of = |key: Bytes| name(&KeyValue { key, ..kv(0x2f) }).map(<[u8]>::to_vec);
        for key in [key(b"a/b", 0x2f), numbered_key(b"a/b", 0x2f, 17)] {
            assert_eq!(name_of(key).unwrap(), b"a/b");
        }
        for ordinary in ["a/2e", "a/2f0", "a/2f-", "a/2f-x", "2f", "a/2f/"] {
            assert_eq!(name_of(ordinary.into()), None, "{ordinary}");
        }
    }

    #[test]
    fn the_deletions_pass_the_lock_on_without_a_read() {
        let mut position = position(&[9, 7, 5], false);
        for event in [deleted(7), put(kv(11)), deleted(11), deleted(5)] {
            assert_eq!(position.turn(ALIVE), Turn::Waiting);
            position.on_events(12, &[event], true);
            assert_eq!(position.query(), None);
        }
        assert_eq!(position.turn(ALIVE), Turn::Acquired);
        assert_eq!(position.turn(Duration::ZERO), Turn::Lost);
    }

    #[test]
    fn a_key_that_is_deleted_with_its_predecessor_does_not_acquire() {
        let mut position = position(&[9, 7], false);
        position.on_events(12, &[deleted(7)], false);
        assert_eq!(position.turn(ALIVE), Turn::Waiting);
        position.on_events(12, &[deleted(9)], true);
        assert_eq!(position.turn(ALIVE), Turn::Lost);
    }

    #[test]
    fn a_key_keeps_its_position_with_another_lease_but_not_when_it_is_replaced() {
        let mut position = position(&[9, 7], false);
        position.on_events(12, &[put(KeyValue { lease: 0, ..kv(7) })], true);
        assert_eq!(position.ahead()[0].lease, 0);

        let replaced = KeyValue {
            create_revision: 12,
            ..kv(7)
        };
        position.on_events(12, &[put(replaced)], true);
        assert_eq!(position.turn(ALIVE), Turn::Acquired);
    }

    #[test]
    fn a_client_at_the_back_acquires_only_after_a_read() {
        let mut position = position(&[9, 8, 7, 6], true);
        let watched: Vec<_> = position.watches().into_iter().map(|it| it.keys).collect();
        assert_eq!(watched, [9, 6].map(|token| KeyRange::Key(kv(token).key)));

        position.on_events(12, &[deleted(6), deleted(7), deleted(8)], true);
        assert_eq!(position.turn(ALIVE), Turn::Waiting);
        assert!(position.query().is_some());

        position.on_read(&found(&[9], false), 20);
        assert_eq!(position.turn(ALIVE), Turn::Acquired);
        assert_eq!(position.watches()[0].from, 21);
    }

    #[test]
    fn a_read_after_a_gap_notices_that_the_key_is_gone() {
        let mut position = position(&[9], false);
        position.on_gap();
        position.on_read(&found(&[7], false), 20);
        assert!(position.is_gone());
    }
}
