//! A client that reads and writes single keys.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_kv_api::{self as api, Condition, Delete, KeyRange, KvReply, Put, Query, Reply};
use raft_kv_client::raw::machine::{Read, RequestOutcome, Submission};
use raft_kv_state::large_value::LARGE_VALUE_BYTES;

use crate::event_queue::Time;
use crate::random::random_delay;

/// The number of keys. Half of the requests use the first one.
const KEYS: u64 = 4;

/// Generates requests for single keys.
pub(super) struct SingleKeyUser {
    number: usize,
    has_large_values: bool,
    /// The maximum number of open requests.
    open_max: usize,
    /// The mean pause between requests.
    pause: Duration,
    next_at: Time,
    request_count: u64,
    /// The last known revision and value of each key.
    seen: BTreeMap<Bytes, (u64, Bytes)>,
}

impl SingleKeyUser {
    pub(super) fn new(number: usize, has_large_values: bool, rng: &mut Rng) -> Self {
        Self {
            number,
            has_large_values,
            open_max: rng.usize(1..=4),
            pause: Duration::from_millis(rng.u64(100..600)),
            next_at: Time::ZERO,
            request_count: 0,
            seen: BTreeMap::new(),
        }
    }

    pub(super) fn next_at(&self) -> Time {
        self.next_at
    }

    /// Returns the next requests. The client sends as many at once as it may, so that many are
    /// concurrent.
    pub(super) fn next_requests(
        &mut self,
        now: Time,
        open: usize,
        rng: &mut Rng,
    ) -> Vec<Submission> {
        if now < self.next_at {
            return Vec::new();
        }
        self.next_at = now + random_delay(rng, self.pause);
        (open..self.open_max).map(|_| self.draw(rng)).collect()
    }

    /// Remembers the values in a reply.
    pub(super) fn on_request_ended(&mut self, end: &RequestOutcome) {
        if let RequestOutcome::Replied {
            reply: Reply::App(KvReply::Query(reply)),
            ..
        } = end
        {
            for kv in &reply.kvs {
                self.seen
                    .insert(kv.key.clone(), (kv.mod_revision, kv.value.clone()));
            }
        }
    }

    /// Generates a request.
    fn draw(&mut self, rng: &mut Rng) -> Submission {
        self.request_count += 1;

        // Half of the requests are for one key, so that they conflict.
        let which = if rng.bool() { 0 } else { rng.u64(0..KEYS) };
        let key = Bytes::from(format!("key{which}"));
        let value = format!("{}.{}", self.number, self.request_count);
        let value = padded(
            value,
            self.has_large_values && self.request_count.is_multiple_of(2),
        );

        let seen = self.seen.get(&key).cloned();
        let conditions = match (rng.u8(0..6), seen) {
            (0, _) => vec![Condition::absent(key.clone())],
            (1, Some((revision, _))) => vec![Condition::mod_revision(key.clone(), revision)],
            (2, Some((_, value))) => vec![Condition::value(key.clone(), value)],
            _ => Vec::new(),
        };

        let operation = match rng.u8(0..10) {
            0..=4 => api::Operation::Put(
                Put {
                    key,
                    value,
                    lease: 0,
                    want_previous: rng.bool(),
                    ..Put::default()
                },
                conditions,
            ),
            5 => api::Operation::Delete(
                Delete {
                    keys: KeyRange::Key(key),
                    want_previous: rng.bool(),
                },
                conditions,
            ),
            _ => {
                return Submission::Read {
                    read: Read::Query(query(KeyRange::Key(key), 0)),
                    stale: false,
                };
            }
        };

        Submission::Write(operation)
    }
}

/// Returns a query for all keys in a range at a revision. 0 is the newest revision.
pub(super) fn query(keys: KeyRange, revision: u64) -> Query {
    Query {
        revision,
        ..Query::new(keys)
    }
}

/// Makes a value large, if wanted.
pub(super) fn padded(value: String, is_large: bool) -> Bytes {
    let width = if is_large { LARGE_VALUE_BYTES } else { 0 };
    Bytes::from(format!("{value:<width$}"))
}
