//! Reads of keys at a revision that is older than the changes in memory.
//!
//! The first change of a key after the revision has its key-value at that revision. The indexes of
//! the files say which keys of the range have changed, and where their first changes are. The other
//! keys come from the store. So a read visits a few blocks of each file's index, the index entries
//! of the keys that it returns, and the blocks with their records. Keys that have changed together
//! share such a block, and one read of it.

use std::collections::BTreeMap;
use std::io;
use std::iter::Peekable;

use bytes::Bytes;
use raft_kv_api::{KeyRange, Query, QueryReply, RequestError, Revision, SortBy};
use raft_kv_state::large_value::{FetchValue, read_loading_evicted};
use raft_kv_state::{Item, SORTED_KEYS_MAX, Store, build_query_reply};

use super::Archive;
use super::file::{HistoryFile, IndexBlock, IndexEntry, Record, RevisionSpan};

/// The maximum number of changed keys that a read has in memory at a time.
const CHANGED_KEYS_MAX: usize = 4096;
/// The number of changed keys in a read's first batch. A reply is full after few large values, and
/// each key costs index entries.
const CHANGED_KEYS_INITIAL: usize = 256;
/// The longest value that a read keeps for later, when it reads its block for another key.
const READ_AHEAD_VALUE_BYTES_MAX: usize = 4 << 10;
/// The most bytes of keys and values that a query may load from files to sort or filter them.
const SORTED_BYTES_MAX: usize = 64 << 20;

/// A history file, and the range of its revisions that a query uses.
type FileSpan<'a> = (&'a HistoryFile, RevisionSpan);

impl Archive {
    /// Serves a query like [`Store::query_with_fetch`], but also at a revision that is only in
    /// files. Such a query blocks on disk I/O.
    ///
    /// # Errors
    /// The revision is not available, a file cannot be read, or the query sorts too much.
    pub fn query(
        &self,
        store: &Store,
        query: &Query,
        reply_bytes_max: usize,
        fetch: FetchValue<'_>,
    ) -> Result<QueryReply, RequestError> {
        let memory = store.history();
        // Revision 0 means the current state. The store serves it, and all revisions in memory,
        // without the files.
        if query.revision == 0 || query.revision >= memory.oldest_readable() {
            return if store.sorts_too_many_keys(query) {
                Err(sort_limit_error())
            } else {
                Ok(store.query_with_fetch(query, reply_bytes_max, fetch)?)
            };
        }

        self.check_available(memory, query.revision)?;
        let first = query.revision + 1;
        let last = memory.first_in_memory() - 1;
        let file_spans: Vec<FileSpan<'_>> =
            self.files_covering(RevisionSpan { first, last }).collect();

        // Start from the state after the last change in the files, and undo the changes back to the
        // revision of the query.
        let (count, later) = store.items_at(last, query);
        let added = file_spans
            .iter()
            .map(|&(file, span)| file.net_keys_added(span, &query.keys))
            .sum::<io::Result<i64>>()
            .map_err(to_retryable_error)?;
        let count = (count as u64).saturating_add_signed(-added);
        if query.scans_whole_range() && count > SORTED_KEYS_MAX as u64 {
            return Err(sort_limit_error());
        }

        let mut items = ItemsAtRevision {
            query,
            file_spans: &file_spans,
            remaining_keys: Some(query.keys.clone()),
            changed: BTreeMap::new(),
            changed_max: match usize::try_from(query.limit) {
                _ if query.scans_whole_range() => CHANGED_KEYS_MAX,
                // One key beyond the limit tells whether the range has more.
                Ok(limit @ 1..CHANGED_KEYS_INITIAL) => limit + 1,
                _ => CHANGED_KEYS_INITIAL,
            },
            later_items: later.peekable(),
            loaded_bytes: 0,
        };

        // The reply is built from an iterator that cannot fail. An error ends the iterator, and
        // then replaces the incomplete reply.
        let mut failure = None;
        let items = std::iter::from_fn(|| {
            let next = items.next_item();
            next.map_err(|error| failure = Some(error)).ok().flatten()
        });
        let reply = build_query_reply(query, items, count, reply_bytes_max, fetch);
        failure.map_or(Ok(reply), Err)
    }
}

/// Runs a read, and loads the evicted values that it needs from the disk.
///
/// # Errors
/// The read fails, a value cannot be read, or the read sorts too many values.
pub fn read_with_evicted<T>(
    read: impl FnOnce(FetchValue<'_>) -> Result<T, RequestError>,
) -> Result<T, RequestError> {
    let mut lost = None;
    let result = read_loading_evicted(SORTED_BYTES_MAX, |fetch| {
        read(&mut |item| {
            lost = lost.take().or_else(|| item.lost_value());
            fetch(item)
        })
    });
    result.map_err(|error| match (error.kind(), lost) {
        (io::ErrorKind::OutOfMemory, _) => sort_limit_error(),
        (_, Some(lost)) => RequestError::Invalid(lost.to_string()),
        (_, None) => to_retryable_error(error),
    })?
}

fn sort_limit_error() -> RequestError {
    let reason = "a query cannot sort or filter more than 100,000 keys, or 64 MiB of values from \
               the disk; choose a smaller range";
    RequestError::Invalid(reason.into())
}

/// Converts an I/O error into an error that the client retries. By then, the node is fetching the
/// file, or knows that it is gone.
fn to_retryable_error(error: io::Error) -> RequestError {
    tracing::debug!(%error, "cannot read a file for a query");
    RequestError::ReadFailed
}

/// The first change of a key after the revision of the query.
struct FirstChange<'a> {
    file: &'a HistoryFile,
    revision: Revision,
    block: usize,
    is_creation: bool,
    /// The item that the change has replaced, if its block was read already.
    replaced: Option<Item>,
}

/// The items of a range at an old revision, in the order in which the query needs them.
struct ItemsAtRevision<'a> {
    query: &'a Query,
    file_spans: &'a [FileSpan<'a>],
    /// The part of the range after the keys in `changed`, if there is one.
    remaining_keys: Option<KeyRange>,
    /// The next keys that the files change.
    changed: BTreeMap<Bytes, FirstChange<'a>>,
    /// The limit on the size of `changed`. A query with a limit usually needs few keys.
    changed_max: usize,
    /// The items after all changes in the files.
    later_items: Peekable<Box<dyn Iterator<Item = &'a Item> + 'a>>,
    loaded_bytes: usize,
}

impl<'a> ItemsAtRevision<'a> {
    fn next_item(&mut self) -> Result<Option<Item>, RequestError> {
        let reverse = self.query.is_key_order_reversed();
        loop {
            if self.changed.is_empty() {
                self.find_next_changed_keys().map_err(to_retryable_error)?;
            }

            let next = if reverse {
                self.changed.last_entry()
            } else {
                self.changed.first_entry()
            };
            let Some(next) = next else {
                // The files change none of the remaining keys, so the store's items are still
                // right.
                return Ok(self.later_items.next().cloned());
            };

            let unchanged = |item: &&Item| precedes(item.key(), next.key(), reverse);
            if let Some(item) = self.later_items.next_if(unchanged) {
                return Ok(Some(item.clone()));
            }

            let (key, change) = next.remove_entry();
            // If the store has this key, its item is newer than the revision of the query.
            self.later_items.next_if(|item| item.key() == key);
            // Skip a key that this change created, because it did not exist at the query's
            // revision.
            if change.is_creation {
                continue;
            }

            let item = self
                .replaced_item(&key, change)
                .map_err(to_retryable_error)?;
            self.loaded_bytes += key.len() + item.value_len();
            // A query that sorts or filters reads the whole range, so the size of the reply does
            // not bound its work.
            return if self.query.scans_whole_range() && self.loaded_bytes > SORTED_BYTES_MAX {
                Err(sort_limit_error())
            } else {
                Ok(Some(item))
            };
        }
    }

    /// Returns the item that a change has replaced.
    fn replaced_item(&mut self, key: &[u8], change: FirstChange<'_>) -> io::Result<Item> {
        let item = match change.replaced {
            Some(item) => item,
            None => self.read_block_of_change(key, &change)?,
        };

        // The file lacks the value because of a compaction that this node has not applied yet. Such
        // a file is from another member, or from before a restart.
        if item.is_compacted() {
            return Err(io::Error::other(
                "a compaction that is not applied yet has discarded it",
            ));
        }
        Ok(item)
    }

    /// Reads the item that a change has replaced. Keeps the other items of its block that the next
    /// keys need.
    fn read_block_of_change(&mut self, key: &[u8], change: &FirstChange<'_>) -> io::Result<Item> {
        let file = change.file;
        let block = file.read_records(change.block)?;
        let needs_values = !self.query.keys_only || self.query.sort_by == SortBy::Value;

        let mut replaced = None;
        for record in file.decode::<Record<'_>>(&block)? {
            let revision = record.position.revision;
            let before = match record.before {
                Some(before) if needs_values => before,
                Some(before) => before.without_value(),
                None => continue,
            };

            if revision == change.revision && record.key == key {
                replaced = Some(before.to_item(key));
            } else if before.value.len() <= READ_AHEAD_VALUE_BYTES_MAX
                && let Some(later) = self.changed.get_mut(record.key)
                && later.revision == revision
            {
                later.replaced = Some(before.to_item(record.key));
            }
        }
        replaced.ok_or_else(|| file.mark_corrupt("its index names a change that it lacks"))
    }

    /// Finds the next keys that have changed.
    fn find_next_changed_keys(&mut self) -> io::Result<()> {
        let Some(keys) = self.remaining_keys.take() else {
            return Ok(());
        };
        let reverse = self.query.is_key_order_reversed();

        for &file_span in self.file_spans {
            let mut blocks = file_span.0.table()?.index_blocks_for(&keys).iter();
            while let Some(index) = if reverse {
                blocks.next_back()
            } else {
                blocks.next()
            } {
                let nearest = if reverse {
                    &index.last_key
                } else {
                    &index.first_key
                };
                // `changed` is full, and the index is sorted. This block and the remaining ones
                // have only keys that would be dropped again.
                if self
                    .last_changed_key_if_full()
                    .is_some_and(|last| precedes(last, nearest, reverse))
                {
                    break;
                }
                self.add_changed_keys(file_span, index, &keys)?;
            }
        }

        // If `changed` is not full, it has all remaining keys, and the search is complete.
        self.remaining_keys = self
            .last_changed_key_if_full()
            .map(|last| keys.after(last, reverse));
        self.changed_max = CHANGED_KEYS_MAX.min(2 * self.changed_max);
        Ok(())
    }

    /// The last key of `changed` in the order of the query, if `changed` is full.
    fn last_changed_key_if_full(&self) -> Option<&Bytes> {
        let mut keys = self.changed.keys();
        let last = if self.query.is_key_order_reversed() {
            keys.next()
        } else {
            keys.next_back()
        };
        last.filter(|_| self.changed.len() == self.changed_max)
    }

    /// Adds the first change of each key in an index block to `changed`.
    fn add_changed_keys(
        &mut self,
        (file, span): FileSpan<'a>,
        index: &IndexBlock,
        keys: &KeyRange,
    ) -> io::Result<()> {
        // Skip an index block that has only one key, if an earlier change of that key is known. A
        // key that changes all the time fills whole blocks.
        let earliest_change = self.changed.get(&index.first_key);
        if index.first_key == index.last_key
            && earliest_change.is_some_and(|change| change.revision < span.first)
        {
            return Ok(());
        }

        for entry in file.decode::<IndexEntry<'_>>(&file.read(index.block)?)? {
            let earliest_change = self.changed.get(entry.key);
            let is_first = earliest_change
                .is_none_or(|earliest_change| entry.revision < earliest_change.revision);
            if is_first && span.contains(entry.revision) && keys.contains(entry.key) {
                let change = FirstChange {
                    file,
                    revision: entry.revision,
                    block: entry.block,
                    is_creation: entry.key_count_delta > 0,
                    replaced: None,
                };
                self.changed
                    .insert(Bytes::copy_from_slice(entry.key), change);
            }

            // Drop the key that is needed last. The next search starts after the kept keys, and
            // finds it again.
            if self.changed.len() > self.changed_max {
                if self.query.is_key_order_reversed() {
                    self.changed.pop_first()
                } else {
                    self.changed.pop_last()
                };
            }
        }
        Ok(())
    }
}

fn precedes(key: &[u8], other: &[u8], reverse: bool) -> bool {
    if reverse { key > other } else { key < other }
}
