//! Finds and prints the differences between two states of the same keys.
//!
//! Both states are read in the order of their keys, so only one reply of each is in memory.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::io;

use bytes::Bytes;
use raft_kv_client::Client;
use raft_kv_client::api::{KeyRange, KeyValue, Put, Revision};
use serde_json::{Value, json};

use super::changed_keys::read_changed_keys;
use crate::failure::Failure;
use crate::output::{Output, add_json_field, bytes_json};
use crate::paging_and_batching::RangePages;
use crate::spool::SpoolReader;
use crate::value_diff::{TextChange, as_text, excerpt_at_first_difference};

/// One side of a comparison: a stream of key-values in key order, from the cluster or from a file.
pub(super) enum KeyStream {
    Stored(ClusterKeyReader),
    /// Only the keys that may differ from the other side.
    Changed(VecDeque<KeyValue>),
    /// The records of a file or directory, sorted by key and without duplicates.
    Spooled(SpoolReader<Put>),
}

impl KeyStream {
    /// Streams `keys` from the cluster as they were at `revision`. `client` needs a time limit for
    /// each request.
    pub(super) fn at_revision(client: &Client, keys: &KeyRange, revision: Revision) -> KeyStream {
        KeyStream::Stored(ClusterKeyReader {
            received: VecDeque::new(),
            pages: RangePages::new(client.range(keys.clone()).at(revision)),
        })
    }

    async fn next_key_value(&mut self) -> Result<Option<KeyValue>, Failure> {
        match self {
            KeyStream::Stored(keys) => keys.next_key_value().await,
            KeyStream::Changed(keys) => Ok(keys.pop_front()),
            KeyStream::Spooled(keys) => Ok(keys.read()?.map(|put| KeyValue {
                key: put.key,
                value: put.value,
                create_revision: 0,
                mod_revision: 0,
                version: 0,
                lease: put.lease,
            })),
        }
    }
}

/// Reads keys from the cluster, all at the same revision.
pub(super) struct ClusterKeyReader {
    received: VecDeque<KeyValue>,
    pages: RangePages,
}

impl ClusterKeyReader {
    async fn next_key_value(&mut self) -> Result<Option<KeyValue>, Failure> {
        if self.received.is_empty()
            && let Some(page) = self.pages.next_page().await?
        {
            self.received = page.kvs.into();
        }

        Ok(self.received.pop_front())
    }
}

/// Merges two sorted streams of key-values, and yields the keys that differ.
pub(super) struct KeyStreamComparison {
    old: KeyStream,
    new: KeyStream,
    /// The key of each stream that has been read, but not compared yet.
    next_old: Option<KeyValue>,
    next_new: Option<KeyValue>,
}

impl KeyStreamComparison {
    pub(super) fn new(old: KeyStream, new: KeyStream) -> KeyStreamComparison {
        KeyStreamComparison {
            old,
            new,
            next_old: None,
            next_new: None,
        }
    }

    /// Compares `keys` at two revisions, of which either may be the later one. `client` needs a
    /// time limit for each request.
    pub(super) async fn of_revisions(
        client: &Client,
        keys: &KeyRange,
        old: Revision,
        new: Revision,
    ) -> Result<KeyStreamComparison, Failure> {
        let Some(changed) = read_changed_keys(client, keys, old.min(new), old.max(new)).await?
        else {
            let stream = |revision| KeyStream::at_revision(client, keys, revision);
            return Ok(Self::new(stream(old), stream(new)));
        };

        let (earlier, later): (Vec<_>, Vec<_>) = changed.into_values().unzip();
        let [earlier, later] =
            [earlier, later].map(|kvs| KeyStream::Changed(kvs.into_iter().flatten().collect()));
        Ok(if old <= new {
            Self::new(earlier, later)
        } else {
            Self::new(later, earlier)
        })
    }

    /// The next key that differs in its existence, its value or its lease.
    pub(super) async fn next_difference(&mut self) -> Result<Option<Difference>, Failure> {
        loop {
            if self.next_old.is_none() {
                self.next_old = self.old.next_key_value().await?;
            }
            if self.next_new.is_none() {
                self.next_new = self.new.next_key_value().await?;
            }

            let (order, key) = match (&self.next_old, &self.next_new) {
                (None, None) => return Ok(None),
                (Some(old), None) => (Ordering::Less, old.key.clone()),
                (None, Some(new)) => (Ordering::Greater, new.key.clone()),
                (Some(old), Some(new)) => (old.key.cmp(&new.key), (&old.key).min(&new.key).clone()),
            };

            // Consume only the lower key. The stream with the higher key lacks it, and does not
            // advance.
            let old = self.next_old.take_if(|_| order.is_le());
            let new = self.next_new.take_if(|_| order.is_ge());
            let both = old.as_ref().zip(new.as_ref());
            if both.is_none_or(|(old, new)| old.value != new.value || old.lease != new.lease) {
                return Ok(Some(Difference {
                    key,
                    has_same_create_revision: both
                        .is_some_and(|(old, new)| old.create_revision == new.create_revision),
                    old_has_lease: old.as_ref().is_some_and(|kv| kv.lease != 0),
                    new_has_lease: new.as_ref().is_some_and(|kv| kv.lease != 0),
                    old: old.map(|kv| kv.value),
                    new: new.map(|kv| kv.value),
                }));
            }
        }
    }
}

/// A key that differs between two states.
pub(super) struct Difference {
    pub(super) key: Bytes,
    /// The value in the old state; None if the key does not exist there.
    pub(super) old: Option<Bytes>,
    /// The value in the new state; None if the key does not exist there.
    pub(super) new: Option<Bytes>,
    /// Whether the key exists in both states, and was not deleted in between.
    pub(super) has_same_create_revision: bool,
    pub(super) old_has_lease: bool,
    pub(super) new_has_lease: bool,
}

/// How to print values as text. JSON has them whole, unless they are omitted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueFormat {
    /// Prints the exact bytes of each value, for scripts.
    Whole,
    /// Like `Whole`, but a text with several lines is a unified diff, and binary data is shortened.
    Reviewable,
    /// Like `Reviewable`, but other long values are shortened.
    Shortened,
    Omitted,
}

impl Difference {
    /// Names the action that turns the old state into the new one: create, delete or change.
    pub(super) fn action_name(&self) -> &'static str {
        match (&self.old, &self.new) {
            (None, _) => "create",
            (_, None) => "delete",
            _ => "change",
        }
    }

    /// Prints a line with `action`, the key, and the values that exist.
    pub(super) fn print(
        &self,
        output: &mut Output,
        action: &str,
        values: ValueFormat,
    ) -> io::Result<()> {
        if output.is_json() {
            let value = |value: &Option<Bytes>| value.as_deref().map_or(Value::Null, bytes_json);
            let mut object = json!({ "type": action, "key": bytes_json(&self.key) });
            if values != ValueFormat::Omitted {
                add_json_field(&mut object, "old", value(&self.old));
                add_json_field(&mut object, "new", value(&self.new));
            }
            return output.write_json(&object);
        }

        let old = self.old.as_deref();
        let new = self.new.as_deref();
        let mut fields = vec![action.as_bytes(), &self.key];
        if matches!(values, ValueFormat::Reviewable | ValueFormat::Shortened)
            && let Some(change) = TextChange::between(old, new)
        {
            output.write_fields(&fields)?;
            // Truncate the diff of a created or deleted text, which would push other changes off
            // the screen.
            let is_whole_text = old.is_none() || new.is_none();
            if values == ValueFormat::Shortened && is_whole_text {
                return change.print_truncated(output, &self.key);
            }
            return change.print(output, &self.key);
        }

        let excerpts;
        let is_text = old
            .into_iter()
            .chain(new)
            .all(|value| as_text(value).is_some());
        match values {
            ValueFormat::Whole => fields.extend(old.into_iter().chain(new)),
            ValueFormat::Reviewable if is_text => fields.extend(old.into_iter().chain(new)),
            ValueFormat::Reviewable | ValueFormat::Shortened => {
                excerpts = [
                    old.map(|old| excerpt_at_first_difference(old, new)),
                    new.map(|new| excerpt_at_first_difference(new, old)),
                ];
                fields.extend(excerpts.iter().flatten().map(Vec::as_slice));
            }
            ValueFormat::Omitted => {}
        }
        output.write_fields(&fields)
    }
}
