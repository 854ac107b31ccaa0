//! The recipe for locks, semaphores and elections: a queue of keys under a name, in the order of
//! their creation.
//!
//! The keys are those of etcd's clients, so all clients exclude each other:
//!
//! 1. A client puts the key `NAME/LEASE`, which is bound to its lease.
//! 2. The key with the lowest create revision holds the lock.
//! 3. A client near the front knows all keys before its own, and watches the queue. It holds the
//!    lock when it sees the last of these keys deleted, so a handoff needs no further request.
//! 4. A client further back watches the oldest key that it knows, and then reads its position
//!    again.
//!
//! So a release wakes at most four clients, however many wait. This module only builds requests and
//! interprets their replies. [`Client::lock`](crate::Client::lock), the lock and election services
//! of the etcd API, and the simulator all use it.
//!
//! # Semaphores
//!
//! A semaphore with the limit N has the keys `NAME/limit=N/LEASE`. All other keys under `NAME/`
//! have the limit 1. A key holds the lock if fewer than N older keys exist, and all of them have
//! its limit.
//!
//! The transaction that puts a key requires that no key has another limit. Only younger keys can
//! appear later, so a client in the queue only has to count the older ones. The clients of etcd do
//! not check the limit. They wait for all older keys, so they hold alone.
//!
//! The holders leave in any order. So in step 4, a client watches the N oldest keys that it knows:
//! it cannot hold while they all exist.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    Condition, Delete, Event, Field, KeyRange, KeyValue, LeaseId, Operation, Put, Query,
    QueryReply, Relation, Revision, SortBy, Step, StepReply, Token, Transaction, TransactionReply,
    Watch,
};

/// The highest limit of a semaphore. The keys of all holders fit into one reply, however long the
/// name is.
pub const LIMIT_MAX: usize = 200;
/// The number of waiters at the front of the queue that know all keys before their own. While a
/// client reads its position again, the clients before it can acquire the lock.
const FRONT_WAITERS: usize = 3;
/// The highest limit at which a client at the back watches single keys. Above it, one watch of the
/// whole queue costs less.
const WATCHED_KEYS_MAX: usize = 8;
/// The separator between the name of a semaphore and its limit in a key.
const LIMIT_MARK: &[u8] = b"/limit=";

/// The key of a client with this lease: `NAME/LEASE`, with the lease in hexadecimal digits. With a
/// limit above 1, it is `NAME/limit=N/LEASE`.
pub fn key(name: &[u8], limit: usize, lease: LeaseId) -> Bytes {
    let lease = format!("{lease:x}");
    [&prefix(name, limit), lease.as_bytes()].concat().into()
}

/// The key of one of several acquisitions that share a lease: its [`key`], and `-NUMBER`.
pub fn numbered_key(name: &[u8], limit: usize, lease: LeaseId, number: u64) -> Bytes {
    let suffix = format!("{lease:x}-{number}");
    [&prefix(name, limit), suffix.as_bytes()].concat().into()
}

/// The prefix of the keys in the queue of `name` that have this semaphore limit.
fn prefix(name: &[u8], limit: usize) -> Vec<u8> {
    match limit {
        1 => [name, b"/"].concat(),
        _ => [name, LIMIT_MARK, format!("{limit}/").as_bytes()].concat(),
    }
}

/// The semaphore limit that is encoded in a key of the queue of `name`. It is 1 for a plain lock.
pub fn limit(name: &[u8], key: &[u8]) -> usize {
    marked_limit(name, key).unwrap_or(1)
}

fn marked_limit(name: &[u8], key: &[u8]) -> Option<usize> {
    let marked = key.strip_prefix(name)?.strip_prefix(LIMIT_MARK)?;
    let digits = marked.split(|byte| *byte == b'/').next()?;
    let limit = str::from_utf8(digits).ok()?.parse().ok()?;

    let is_valid = (2..=LIMIT_MAX).contains(&limit) && key.starts_with(&prefix(name, limit));
    is_valid.then_some(limit)
}

/// The number of keys at the front of a queue that hold the lock. `queue` must be sorted by create
/// revision.
pub fn holder_count(name: &[u8], queue: &[KeyValue]) -> usize {
    let Some(oldest) = queue.first() else {
        return 0;
    };

    let shared = limit(name, &oldest.key);
    queue
        .iter()
        .take(shared)
        .take_while(|kv| limit(name, &kv.key) == shared)
        .count()
}

/// The key ranges in the queue of `name` whose semaphore limit differs from `limit`.
fn keys_with_other_limits(name: &[u8], limit: usize) -> Vec<KeyRange> {
    if limit == 1 {
        return vec![KeyRange::Prefix([name, LIMIT_MARK].concat().into())];
    }

    let (queue_start, queue_end) = bounds(prefix(name, 1));
    let (own_start, own_end) = bounds(prefix(name, limit));
    vec![
        KeyRange::Range(queue_start, Some(own_start)),
        KeyRange::Range(own_end, Some(queue_end)),
    ]
}

/// The start and the exclusive end of the keys with a prefix that ends with a slash.
fn bounds(prefix: Vec<u8>) -> (Bytes, Bytes) {
    let mut end = prefix.clone();
    end.pop();
    end.push(b'/' + 1);
    (prefix.into(), end.into())
}

/// The name of the lock that a key holds or waits for. None for an ordinary key.
pub fn name(kv: &KeyValue) -> Option<&[u8]> {
    if kv.lease == 0 {
        return None;
    }

    let is_number = |text: &[u8]| !text.is_empty() && text.iter().all(u8::is_ascii_digit);
    let slash = kv.key.iter().rposition(|byte| *byte == b'/')?;
    let (folder, suffix) = kv.key.split_at(slash);
    match suffix.strip_prefix(&*key(b"", 1, kv.lease))? {
        [] => {}
        [b'-', number @ ..] if is_number(number) => {}
        _ => return None,
    }

    let parent = folder.rsplitn(2, |byte| *byte == b'/').nth(1);
    match parent {
        Some(semaphore) if limit(semaphore, &kv.key) > 1 => Some(semaphore),
        _ => Some(folder),
    }
}

/// The key range that contains the whole queue of the lock `name`.
pub fn keys(name: &[u8]) -> KeyRange {
    KeyRange::Prefix(prefix(name, 1).into())
}

/// The query for the first `count` keys of the queue, the oldest first.
pub fn front_query(name: &[u8], count: usize) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        limit: count as u64,
        ..Query::new(keys(name))
    }
}

/// The query for the key with this fencing token, followed by the keys before it, the nearest
/// first.
fn position_query(name: &[u8], limit: usize, token: Token) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        reverse: true,
        max_create_revision: token,
        limit: (limit + FRONT_WAITERS) as u64,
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

/// A request to join the queue of a lock.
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
    /// The semaphore limit of the key. With `None`, the limit is 1, and the key joins the queue
    /// even if other keys have another limit, like the key of an etcd client.
    pub limit: Option<usize>,
}

/// The outcome of an [`EnqueueRequest`].
#[derive(Debug)]
pub enum Entered {
    /// The client's key was created at this position in the queue.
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
    /// A key of the queue has another limit, so the client's key was not created.
    OtherLimit {
        /// The first key of the queue.
        holder: KeyValue,
        /// The semaphore limit that conflicts with the requested limit.
        limit: usize,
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
        let other_limits = match self.limit {
            Some(limit) => keys_with_other_limits(&self.name, limit),
            None => Vec::new(),
        };
        let conditions = std::iter::once(must_be_absent)
            .chain(other_limits)
            .map(|keys| Condition::new(keys, Relation::Equal, Field::CreateRevision(0)))
            .collect();

        let put = Put {
            lease: self.lease,
            ..Put::new(self.key.clone(), self.value.clone())
        };
        // The new key is the newest one, so the query needs no token.
        let position = position_query(&self.name, self.own_limit(), 0);
        let own = Query::new(KeyRange::Key(self.key.clone()));
        Transaction {
            conditions,
            then: vec![Step::Put(put), Step::Get(position)],
            otherwise: vec![Step::Get(own), Step::Get(front_query(&self.name, 1))],
        }
    }

    /// Like [`transaction`](Self::transaction), but it also writes a key that exists already. That
    /// key keeps its position and its value. Do not combine this with `only_if_free`.
    pub fn rewriting_transaction(&self) -> Transaction {
        let rewrite = Transaction {
            conditions: vec![Condition::exists(self.key.clone())],
            then: vec![Step::Put(rewrite(&self.key, self.lease))],
            otherwise: Vec::new(),
        };
        let own = Query::new(KeyRange::Key(self.key.clone()));
        let holders = Query {
            keys_only: true,
            ..front_query(&self.name, self.own_limit())
        };

        Transaction {
            otherwise: vec![
                Step::Transaction(rewrite),
                Step::Get(own),
                Step::Get(holders),
            ],
            ..self.transaction()
        }
    }

    /// Interprets the reply to one of this request's transactions. Returns `None` if the reply has
    /// an unexpected shape.
    pub fn entered(&self, reply: &TransactionReply) -> Option<Entered> {
        match reply.steps.as_slice() {
            [StepReply::Put { .. }, StepReply::Got(found)] => {
                let own = found.kvs.first().filter(|own| own.key == self.key)?;
                let mut position = Position::unknown(&self.name, self.own_limit(), own);
                position.on_read(found, reply.revision);
                Some(Entered::Created(position))
            }
            [.., StepReply::Got(own), StepReply::Got(front)] => {
                let Some(own) = own.kvs.first() else {
                    return Some(self.rejected(front.kvs.first()?.clone()));
                };

                let mut position = Position::unknown(&self.name, self.own_limit(), own);
                if let Some(older) = front.kvs.iter().position(|kv| kv.key == own.key) {
                    let ahead = front.kvs.iter().take(older).rev().cloned().collect();
                    position.seen = reply.revision;
                    position.knowledge = Knowledge::front(ahead);
                }
                let value = own.value.clone();
                Some(Entered::Found { position, value })
            }
            _ => None,
        }
    }

    /// Determines why the key was not created, given the first key of the queue.
    fn rejected(&self, holder: KeyValue) -> Entered {
        let limit = limit(&self.name, &holder.key);
        if limit != self.own_limit() {
            Entered::OtherLimit { holder, limit }
        } else if self.only_if_free {
            Entered::Taken { holder }
        } else {
            // Only the key of an etcd client can wait behind keys with another limit.
            Entered::OtherLimit { holder, limit: 1 }
        }
    }

    fn own_limit(&self) -> usize {
        self.limit.unwrap_or(1)
    }
}

/// A client's position in a lock queue, as far as the client knows it.
///
/// While [`query`](Self::query) returns a query, send it. Otherwise, pass on the events of the
/// [`watches`](Self::watches). Check the [`lock_status`](Self::lock_status) after each step.
#[derive(Clone, Debug)]
pub struct Position {
    name: Bytes,
    /// The semaphore limit: the maximum number of clients that hold the lock at the same time.
    limit: usize,
    /// The client's key as it entered the queue, without its value.
    own: KeyValue,
    is_rewritten: bool,
    /// The revision of the last read or watch update.
    seen: Revision,
    knowledge: Knowledge,
}

/// How much of the queue before its own key a client knows.
#[derive(Clone, Debug)]
enum Knowledge {
    /// The client must read its position.
    Unknown,
    /// At the last read, these keys and at least one older key were before the client's key. There
    /// are at least as many of them as the limit.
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

/// Whether a client in the queue is still waiting, holds the lock, or has lost its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Turn {
    /// The client must wait, because too many keys may be before its key.
    Waiting,
    /// The client holds the lock.
    Acquired,
    /// The client's key is gone, or its lease may have ended.
    Lost,
}

impl Position {
    fn unknown(name: &Bytes, limit: usize, own: &KeyValue) -> Self {
        let mut own = own.clone();
        // A lock may be held for days, so do not keep the received frame in memory.
        own.key = Bytes::copy_from_slice(&own.key);
        own.value = Bytes::new();

        Self {
            name: name.clone(),
            limit,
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

    /// Whether the client's key held the lock at the [`seen_revision`](Self::seen_revision): fewer
    /// keys than the limit were before it. This does not check the lease.
    pub fn has_turn(&self) -> bool {
        match &self.knowledge {
            // The rest of a revision may delete the client's key too.
            Knowledge::Front {
                ahead,
                is_within_revision,
            } => ahead.len() < self.limit && !is_within_revision,
            _ => false,
        }
    }

    /// Whether the client's key was deleted or replaced, or has another lease.
    pub fn is_gone(&self) -> bool {
        matches!(self.knowledge, Knowledge::Gone)
    }

    /// Whether the client has seen a write of its key since it entered the queue. A client that
    /// [holds the lock](Self::holds_lock) has missed no write up to the
    /// [`seen_revision`](Self::seen_revision).
    pub fn is_rewritten(&self) -> bool {
        self.is_rewritten
    }

    /// Decides whether the client holds the lock. `lease_remaining` is the time for which its lease
    /// certainly exists, by a clock that was read after the last reply or event.
    ///
    /// A reply may be old. But if the client held the lock at the time of the reply, it keeps the
    /// lock for as long as its lease lives.
    pub fn turn(&self, lease_remaining: Duration) -> Turn {
        if self.is_gone() || lease_remaining.is_zero() {
            Turn::Lost
        } else if self.has_turn() {
            Turn::Acquired
        } else {
            Turn::Waiting
        }
    }

    /// The linearizable read that the client needs next, if any. It ends all earlier watches.
    pub fn query(&self) -> Option<Query> {
        match self.knowledge {
            Knowledge::Unknown => Some(position_query(
                &self.name,
                self.limit,
                self.own.create_revision,
            )),
            _ => None,
        }
    }

    /// Updates the position with the reply to [`query`](Self::query), and the revision in its
    /// header.
    pub fn on_read(&mut self, found: &QueryReply, seen: Revision) {
        self.seen = seen;
        if let Some(kv) = found.kvs.first() {
            self.note_write(kv);
        }

        self.knowledge = match found.kvs.split_first() {
            Some((own, ahead)) if is_same(&self.own, own) => match (found.more, ahead.to_vec()) {
                (false, ahead) => Knowledge::front(ahead),
                (true, ahead) if ahead.len() < self.limit => Knowledge::Unknown,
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
            Knowledge::Back { .. } if self.limit > WATCHED_KEYS_MAX => vec![keys(&self.name)],
            Knowledge::Back { ahead } => std::iter::once(&self.own)
                .chain(ahead.iter().rev().take(self.limit))
                .map(|kv| KeyRange::Key(kv.key.clone()))
                .collect(),
        };

        let watch = |keys| Watch {
            keys,
            from: self.seen.saturating_add(1),
            want_previous: false,
        };
        watched.into_iter().map(watch).collect()
    }

    /// Updates the position with the events of one revision from a watch. `is_complete` is false if
    /// more events of the revision follow.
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
        let has_token = Condition::create_revision(key.clone(), self.own.create_revision);
        delete(key, vec![has_token])
    }
}

/// The write that deletes a key if the conditions hold.
pub fn delete(key: &Bytes, conditions: Vec<Condition>) -> Operation {
    let delete = Delete {
        keys: KeyRange::Key(key.clone()),
        want_previous: false,
    };
    Operation::Delete(delete, conditions)
}

/// The write that deletes a key, unless it was written again since it was read.
pub fn delete_unless_rewritten(kv: &KeyValue) -> Operation {
    let is_last_write = Condition::mod_revision(kv.key.clone(), kv.mod_revision);
    delete(&kv.key, vec![is_last_write])
}

/// Whether an event deletes or re-creates a queue key, or changes its lease.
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

    /// The queue key with this fencing token. Its lease id equals the token.
    fn kv(token: Token) -> KeyValue {
        KeyValue {
            key: key(b"l", 1, token),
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

    /// The position of the key `tokens[0]`. The other tokens are the keys before it.
    fn position(tokens: &[Token], more: bool) -> Position {
        position_with_limit(1, tokens, more)
    }

    fn position_with_limit(limit: usize, tokens: &[Token], more: bool) -> Position {
        let mut position = Position::unknown(&"l".into(), limit, &kv(tokens[0]));
        position.on_read(&found(tokens, more), tokens[0]);
        position
    }

    #[test]
    fn keys_have_the_same_names_as_those_of_etcds_clients() {
        assert_eq!(key(b"demo", 1, 0x2f), "demo/2f");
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
        assert!(reading.has_turn() && reading.is_rewritten());
    }

    #[test]
    fn the_key_of_a_lock_tells_its_name() {
        let name_of = |key: Bytes| name(&KeyValue { key, ..kv(0x2f) }).map(<[u8]>::to_vec);
        for limit in [1, 2, LIMIT_MAX] {
            for key in [
                key(b"a/b", limit, 0x2f),
                numbered_key(b"a/b", limit, 0x2f, 17),
            ] {
                assert_eq!(super::limit(b"a/b", &key), limit);
                assert_eq!(name_of(key).unwrap(), b"a/b");
            }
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
        let watched: Vec<_> = position
            .watches()
            .into_iter()
            .map(|watch| watch.keys)
            .collect();
        assert_eq!(watched, [9, 6].map(|token| KeyRange::Key(kv(token).key)));

        position.on_events(12, &[deleted(6), deleted(7), deleted(8)], true);
        assert_eq!(position.turn(ALIVE), Turn::Waiting);
        assert!(position.query().is_some());

        position.on_read(&found(&[9], false), 20);
        assert_eq!(position.turn(ALIVE), Turn::Acquired);
        assert_eq!(position.watches()[0].from, 21);
    }

    #[test]
    fn a_key_has_the_limit_1_unless_it_has_a_valid_mark() {
        assert_eq!(key(b"demo", 3, 0x2f), "demo/limit=3/2f");
        for mark in [
            "limit=0",
            "limit=1",
            "limit=03",
            "limit=+3",
            "limit=201",
            "x/limit=3",
        ] {
            assert_eq!(limit(b"l", format!("l/{mark}/2f").as_bytes()), 1, "{mark}");
        }
    }

    #[test]
    fn the_entry_checks_every_key_with_another_limit() {
        let limits = [1, 2, 20, 25, 3, LIMIT_MAX];
        for own in limits {
            let checked = keys_with_other_limits(b"l", own);
            let is_checked = |key: Bytes| checked.iter().any(|keys| keys.contains(&key));
            for other in limits {
                assert_eq!(is_checked(key(b"l", other, 0xf)), other != own);
                assert!(!is_checked(key(b"l0", other, 0xf)));
            }
        }
    }

    #[test]
    fn only_the_oldest_keys_with_one_limit_hold() {
        let count = |limits: &[usize]| {
            let with_limit = |limit: &usize| KeyValue {
                key: key(b"l", *limit, 1),
                ..kv(1)
            };
            holder_count(b"l", &limits.iter().map(with_limit).collect::<Vec<_>>())
        };
        assert_eq!(count(&[]), 0);
        assert_eq!(count(&[1, 1]), 1);
        assert_eq!(count(&[3, 3, 3, 3]), 3);
        assert_eq!(count(&[3, 1, 3]), 1);
    }

    #[test]
    fn a_semaphore_passes_on_the_slot_of_any_holder_without_a_read() {
        for holder in [5, 7] {
            let mut position = position_with_limit(2, &[9, 7, 5], false);
            assert_eq!(position.turn(ALIVE), Turn::Waiting);
            position.on_events(12, &[deleted(holder)], true);
            assert_eq!(position.turn(ALIVE), Turn::Acquired);
        }
    }

    #[test]
    fn a_client_at_the_back_of_a_semaphore_watches_as_many_keys_as_the_limit() {
        let position = position_with_limit(2, &[9, 8, 7, 6, 5], true);
        let watched: Vec<_> = position
            .watches()
            .into_iter()
            .map(|watch| watch.keys)
            .collect();
        assert_eq!(watched, [9, 5, 6].map(|token| KeyRange::Key(kv(token).key)));
    }

    #[test]
    fn a_read_after_a_gap_notices_that_the_key_is_gone() {
        let mut position = position(&[9], false);
        position.on_gap();
        position.on_read(&found(&[7], false), 20);
        assert!(position.is_gone());
    }
}
