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
//! A lock command in the state machine would be no faster, because a release still needs a commit,
//! and it would not exclude etcd's clients.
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
//! it cannot hold while they all exist. With a high limit, it has one watch of the queue instead,
//! and the node leaves out the changes of all other keys.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    Condition, CreateRevisions, Delete, Event, Field, KeyRange, KeyValue, LeaseId, Operation, Put,
    Query, QueryReply, Relation, Revision, SortBy, Step, StepReply, Token, Transaction,
    TransactionReply, Watch,
};

/// The highest limit of a semaphore. The keys of all holders fit into one reply, however long the
/// name is.
pub const LIMIT_MAX: usize = 200;
/// The number of waiters at the front of the queue that know all keys before their own. While a
/// client reads its position again, the clients before it can acquire the lock.
const WAITERS_WITH_FULL_VIEW: usize = 3;
/// The highest semaphore limit at which a waiter far from the front watches single keys ahead of
/// it. Above this limit, one filtered watch of the queue costs less.
const WATCHED_KEYS_MAX: usize = 8;
/// The separator between the name of a semaphore and its limit in a key.
const LIMIT_SEPARATOR: &[u8] = b"/limit=";

/// The key of a client with this lease: `NAME/LEASE`, with the lease in hexadecimal digits. With a
/// limit above 1, it is `NAME/limit=N/LEASE`.
pub fn key(name: &[u8], limit: usize, lease: LeaseId) -> Bytes {
    let lease = format!("{lease:x}");
    [&key_prefix(name, limit), lease.as_bytes()].concat().into()
}

/// The key of one of several acquisitions that share a lease: its [`key`], and `-NUMBER`.
pub fn numbered_key(name: &[u8], limit: usize, lease: LeaseId, number: u64) -> Bytes {
    let suffix = format!("{lease:x}-{number}");
    [&key_prefix(name, limit), suffix.as_bytes()]
        .concat()
        .into()
}

/// The prefix of the keys in the queue of `name` that have this semaphore limit.
fn key_prefix(name: &[u8], limit: usize) -> Vec<u8> {
    match limit {
        1 => [name, b"/"].concat(),
        _ => [name, LIMIT_SEPARATOR, format!("{limit}/").as_bytes()].concat(),
    }
}

/// The semaphore limit that is encoded in a key of the queue of `name`. It is 1 for a plain lock.
pub fn limit(name: &[u8], key: &[u8]) -> usize {
    parse_limit(name, key).unwrap_or(1)
}

fn parse_limit(name: &[u8], key: &[u8]) -> Option<usize> {
    let marked = key.strip_prefix(name)?.strip_prefix(LIMIT_SEPARATOR)?;
    let digits = marked.split(|byte| *byte == b'/').next()?;
    let limit = str::from_utf8(digits).ok()?.parse().ok()?;

    let is_valid = (2..=LIMIT_MAX).contains(&limit) && key.starts_with(&key_prefix(name, limit));
    is_valid.then_some(limit)
}

/// The number of keys at the front of a queue that hold the lock. `queue` must be sorted by create
/// revision.
pub fn holder_count(name: &[u8], queue: &[KeyValue]) -> usize {
    let Some(oldest) = queue.first() else {
        return 0;
    };

    let oldest_limit = limit(name, &oldest.key);
    queue
        .iter()
        .take(oldest_limit)
        .take_while(|kv| limit(name, &kv.key) == oldest_limit)
        .count()
}

/// The key ranges in the queue of `name` whose semaphore limit differs from `limit`.
fn keys_with_other_limits(name: &[u8], limit: usize) -> Vec<KeyRange> {
    if limit == 1 {
        return vec![KeyRange::Prefix([name, LIMIT_SEPARATOR].concat().into())];
    }

    let (queue_start, queue_end) = prefix_bounds(key_prefix(name, 1));
    let (own_start, own_end) = prefix_bounds(key_prefix(name, limit));
    vec![
        KeyRange::Range(queue_start, Some(own_start)),
        KeyRange::Range(own_end, Some(queue_end)),
    ]
}

/// The start and the exclusive end of the keys with a prefix that ends with a slash.
fn prefix_bounds(prefix: Vec<u8>) -> (Bytes, Bytes) {
    let mut end = prefix.clone();
    end.pop();
    end.push(b'/' + 1);
    (prefix.into(), end.into())
}

/// The name of the lock that a key holds or waits for. None for an ordinary key.
pub fn lock_name(kv: &KeyValue) -> Option<&[u8]> {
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
pub fn queue_range(name: &[u8]) -> KeyRange {
    KeyRange::Prefix(key_prefix(name, 1).into())
}

/// The query for the first `count` keys of the queue, the oldest first.
pub fn front_query(name: &[u8], count: usize) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        limit: count as u64,
        ..Query::new(queue_range(name))
    }
}

/// The query for the key with this fencing token, followed by the keys before it, the nearest
/// first.
fn position_query(name: &[u8], limit: usize, token: Token) -> Query {
    Query {
        sort_by: SortBy::CreateRevision,
        reverse: true,
        max_create_revision: token,
        limit: (limit + WAITERS_WITH_FULL_VIEW) as u64,
        // The values can be large, and are not needed here.
        keys_only: true,
        ..Query::new(queue_range(name))
    }
}

/// The put that gives a key a new mod revision, and keeps its position and its value.
pub fn rewrite_put(key: &Bytes, lease: LeaseId) -> Put {
    Put {
        lease,
        keep_value: true,
        ..Put::new(key.clone(), Bytes::new())
    }
}

/// A request to join the queue of a lock.
#[derive(Clone, Debug)]
pub struct EnqueueRequest {
    /// The name of the lock.
    pub lock_name: Bytes,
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
pub enum EnqueueOutcome {
    /// The client's key was created at this position in the queue.
    Created(Position),
    /// The key was in the queue already, and keeps its position and its value.
    AlreadyQueued {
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

impl EnqueueRequest {
    /// The transaction that puts the key and reads its position.
    pub fn transaction(&self) -> Transaction {
        let must_be_absent = if self.only_if_free {
            queue_range(&self.lock_name)
        } else {
            KeyRange::Key(self.key.clone())
        };
        let other_limits = match self.limit {
            Some(limit) => keys_with_other_limits(&self.lock_name, limit),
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
        // Query without a fencing token (0), because the new key is the newest one in the queue.
        let position = position_query(&self.lock_name, self.semaphore_limit(), 0);
        let own = Query::new(KeyRange::Key(self.key.clone()));
        Transaction {
            conditions,
            then: vec![Step::Put(put), Step::Get(position)],
            otherwise: vec![Step::Get(own), Step::Get(front_query(&self.lock_name, 1))],
        }
    }

    /// Like [`transaction`](Self::transaction), but it also writes a key that exists already. That
    /// key keeps its position and its value. Do not combine this with `only_if_free`.
    pub fn rewriting_transaction(&self) -> Transaction {
        let rewrite = Transaction {
            conditions: vec![Condition::exists(self.key.clone())],
            then: vec![Step::Put(rewrite_put(&self.key, self.lease))],
            otherwise: Vec::new(),
        };
        let own = Query::new(KeyRange::Key(self.key.clone()));
        let holders = Query {
            keys_only: true,
            ..front_query(&self.lock_name, self.semaphore_limit())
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
    pub fn parse_reply(&self, reply: &TransactionReply) -> Option<EnqueueOutcome> {
        match reply.steps.as_slice() {
            [StepReply::Put { .. }, StepReply::Got(position_reply)] => {
                let own = position_reply
                    .kvs
                    .first()
                    .filter(|own| own.key == self.key)?;
                let mut position = Position::unknown(&self.lock_name, self.semaphore_limit(), own);
                position.on_read(position_reply, reply.revision);
                Some(EnqueueOutcome::Created(position))
            }
            [.., StepReply::Got(own), StepReply::Got(front)] => {
                let Some(own) = own.kvs.first() else {
                    return Some(self.rejection_outcome(front.kvs.first()?.clone()));
                };

                let mut position = Position::unknown(&self.lock_name, self.semaphore_limit(), own);
                if let Some(older) = front.kvs.iter().position(|kv| kv.key == own.key) {
                    let ahead = front.kvs.iter().take(older).rev().cloned().collect();
                    position.seen_revision = reply.revision;
                    position.view = QueueView::front(ahead);
                }
                let value = own.value.clone();
                Some(EnqueueOutcome::AlreadyQueued { position, value })
            }
            _ => None,
        }
    }

    /// Determines why the key was not created, given the first key of the queue.
    fn rejection_outcome(&self, holder: KeyValue) -> EnqueueOutcome {
        let limit = limit(&self.lock_name, &holder.key);
        if limit != self.semaphore_limit() {
            EnqueueOutcome::OtherLimit { holder, limit }
        } else if self.only_if_free {
            EnqueueOutcome::Taken { holder }
        } else {
            // Report the limit 1: the conflicting key must be that of an etcd client, because no
            // other key can wait behind keys with another limit.
            EnqueueOutcome::OtherLimit { holder, limit: 1 }
        }
    }

    fn semaphore_limit(&self) -> usize {
        self.limit.unwrap_or(1)
    }
}

/// A client's position in a lock queue, as far as the client knows it.
///
/// While [`query`](Self::query) returns a query, send it. Otherwise, pass on the events of the
/// [`watches`](Self::watches). Check the [`lock_status`](Self::lock_status) after each step.
#[derive(Clone, Debug)]
pub struct Position {
    lock_name: Bytes,
    /// The semaphore limit: the maximum number of clients that hold the lock at the same time.
    limit: usize,
    /// The client's key as it entered the queue, without its value.
    own_kv: KeyValue,
    is_rewritten: bool,
    /// The revision of the last read or watch update.
    seen_revision: Revision,
    view: QueueView,
}

/// How much of the queue before its own key a client knows.
#[derive(Clone, Debug)]
enum QueueView {
    /// The client must read its position.
    Unknown,
    /// The client is far from the front: at the last read, the keys in `ahead` (at least as many as
    /// the semaphore limit) and at least one older key were before its key.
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

impl QueueView {
    fn front(ahead: Vec<KeyValue>) -> Self {
        Self::Front {
            ahead,
            is_within_revision: false,
        }
    }
}

/// Whether a client in the queue is still waiting, holds the lock, or has lost its position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LockStatus {
    /// The client must wait, because too many keys may be before its key.
    Waiting,
    /// The client holds the lock.
    Acquired,
    /// The client's key is gone, or its lease may have ended.
    Lost,
}

impl Position {
    fn unknown(name: &Bytes, limit: usize, own_kv: &KeyValue) -> Self {
        let mut own_kv = own_kv.clone();
        // Copy the key, so that a lock held for days does not keep the received frame in memory.
        own_kv.key = Bytes::copy_from_slice(&own_kv.key);
        own_kv.value = Bytes::new();

        Self {
            lock_name: name.clone(),
            limit,
            seen_revision: own_kv.mod_revision,
            own_kv,
            is_rewritten: false,
            view: QueueView::Unknown,
        }
    }

    /// The client's key. Its create revision is a fencing token only for the holder of the lock:
    /// the keys of waiting clients pass the same comparison.
    pub fn own_kv(&self) -> &KeyValue {
        &self.own_kv
    }

    /// The keys before the client's key, as far as it knows them. The nearest is the first.
    pub fn ahead(&self) -> &[KeyValue] {
        match &self.view {
            QueueView::Back { ahead } | QueueView::Front { ahead, .. } => ahead,
            QueueView::Unknown | QueueView::Gone => &[],
        }
    }

    /// The revision of the last read or event.
    pub fn seen_revision(&self) -> Revision {
        self.seen_revision
    }

    /// Whether the client's key held the lock at the [`seen_revision`](Self::seen_revision): fewer
    /// keys than the limit were before it. This does not check the lease.
    pub fn holds_lock(&self) -> bool {
        match &self.view {
            // Do not decide in the middle of a revision, whose rest may delete the client's key
            // too.
            QueueView::Front {
                ahead,
                is_within_revision,
            } => ahead.len() < self.limit && !is_within_revision,
            _ => false,
        }
    }

    /// Whether the client's key was deleted or replaced, or has another lease.
    pub fn is_gone(&self) -> bool {
        matches!(self.view, QueueView::Gone)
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
    pub fn lock_status(&self, lease_remaining: Duration) -> LockStatus {
        if self.is_gone() || lease_remaining.is_zero() {
            LockStatus::Lost
        } else if self.holds_lock() {
            LockStatus::Acquired
        } else {
            LockStatus::Waiting
        }
    }

    /// The linearizable read that the client needs next, if any. It ends all earlier watches.
    pub fn query(&self) -> Option<Query> {
        match self.view {
            QueueView::Unknown => Some(position_query(
                &self.lock_name,
                self.limit,
                self.own_kv.create_revision,
            )),
            _ => None,
        }
    }

    /// Updates the position with the reply to [`query`](Self::query), and the revision in its
    /// header.
    pub fn on_read(&mut self, reply: &QueryReply, seen: Revision) {
        self.seen_revision = seen;
        if let Some(kv) = reply.kvs.first() {
            self.detect_own_key_rewrite(kv);
        }

        self.view = match reply.kvs.split_first() {
            Some((own, ahead)) if has_same_position_and_lease(&self.own_kv, own) => {
                match (reply.more, ahead.to_vec()) {
                    (false, ahead) => QueueView::front(ahead),
                    (true, ahead) if ahead.len() < self.limit => QueueView::Unknown,
                    (true, ahead) => QueueView::Back { ahead },
                }
            }
            _ => QueueView::Gone,
        };
    }

    /// The watches to start after the client has entered the queue, and after each read.
    pub fn watches(&self) -> Vec<Watch> {
        let watched = match &self.view {
            QueueView::Unknown | QueueView::Gone => return Vec::new(),
            // Watch the whole queue with one watch, so that the changes of all keys arrive in
            // order.
            QueueView::Front { .. } => vec![queue_range(&self.lock_name)],
            QueueView::Back { .. } if self.limit > WATCHED_KEYS_MAX => {
                vec![queue_range(&self.lock_name)]
            }
            QueueView::Back { ahead } => std::iter::once(&self.own_kv)
                .chain(ahead.iter().rev().take(self.limit))
                .map(|kv| KeyRange::Key(kv.key.clone()))
                .collect(),
        };

        let watch = |keys| Watch {
            keys,
            from: self.seen_revision.saturating_add(1),
            want_previous: self.watch_filter().is_some(),
        };
        watched.into_iter().map(watch).collect()
    }

    /// The keys whose changes the [`watches`](Self::watches) must report, if not all: the client's
    /// own key, and those that it knows ahead.
    pub fn watch_filter(&self) -> Option<CreateRevisions> {
        let oldest = self.ahead().last().unwrap_or(&self.own_kv);
        (self.limit > WATCHED_KEYS_MAX).then_some(CreateRevisions {
            min: oldest.create_revision,
            max: self.own_kv.create_revision,
        })
    }

    /// Updates the position with the events of one revision from a watch. `is_complete` is false if
    /// more events of the revision follow.
    pub fn on_events(&mut self, revision: Revision, events: &[Event], is_complete: bool) {
        self.seen_revision = self.seen_revision.max(revision);
        for event in events {
            if let Event::Put { kv, .. } = event {
                self.detect_own_key_rewrite(kv);
            }
        }
        if events
            .iter()
            .any(|event| event_displaces_key(event, &self.own_kv))
        {
            self.view = QueueView::Gone;
        }

        match &mut self.view {
            QueueView::Unknown | QueueView::Gone => {}
            QueueView::Back { ahead } => {
                let has_changed = |kv| events.iter().any(|event| event_displaces_key(event, kv));
                if ahead.iter().any(has_changed) {
                    self.view = QueueView::Unknown;
                }
            }
            QueueView::Front {
                ahead,
                is_within_revision,
            } => {
                *is_within_revision = !is_complete;
                for event in events {
                    ahead.retain_mut(|kv| apply_event_to_key_ahead(kv, event));
                }
            }
        }
    }

    fn detect_own_key_rewrite(&mut self, kv: &KeyValue) {
        if kv.key == self.own_kv.key && kv.mod_revision > self.own_kv.mod_revision {
            self.is_rewritten = true;
        }
    }

    /// Reports that a watch may have missed changes, so the client must read its position.
    pub fn on_watch_gap(&mut self) {
        if !self.is_gone() {
            self.view = QueueView::Unknown;
        }
    }

    /// The write that releases the lock, or leaves the queue. It checks the token, so it never
    /// deletes a later key of the same name.
    pub fn leave_operation(&self) -> Operation {
        let key = &self.own_kv.key;
        let has_token = Condition::create_revision(key.clone(), self.own_kv.create_revision);
        delete_if(key, vec![has_token])
    }
}

/// The write that deletes a key if the conditions hold.
pub fn delete_if(key: &Bytes, conditions: Vec<Condition>) -> Operation {
    let delete = Delete {
        keys: KeyRange::Key(key.clone()),
        want_previous: false,
    };
    Operation::Delete(delete, conditions)
}

/// The write that deletes a key, unless it was written again since it was read.
pub fn delete_unless_rewritten(kv: &KeyValue) -> Operation {
    let is_last_write = Condition::mod_revision(kv.key.clone(), kv.mod_revision);
    delete_if(&kv.key, vec![is_last_write])
}

/// Whether an event deletes or re-creates a queue key, or changes its lease.
fn event_displaces_key(event: &Event, key: &KeyValue) -> bool {
    match event {
        Event::Put { kv, .. } => kv.key == key.key && !has_same_position_and_lease(key, kv),
        Event::Deleted { previous } => previous.key == key.key,
    }
}

/// Applies an event to a key before the client's key. Returns whether the key keeps its position,
/// which it also does with another lease.
fn apply_event_to_key_ahead(key: &mut KeyValue, event: &Event) -> bool {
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
fn has_same_position_and_lease(before: &KeyValue, now: &KeyValue) -> bool {
    now.create_revision == before.create_revision && now.lease == before.lease
}

#[cfg(test)]
mod tests;
