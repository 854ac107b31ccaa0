//! Executes range reads at the current or an older revision, with sorting, filters and limits.

use std::borrow::Borrow;
use std::cmp::Ordering;

use raft_kv_api::range_ends::range_ends;
use raft_kv_api::wire::KEY_VALUES_MAX;
use raft_kv_api::{KeyRange, KeyValue, Query, QueryReply, Revision, SortBy};

use super::history::KeyChange;
use super::item::Item;
use super::keys::{KEY_VALUE_OVERHEAD_BYTES, Keys};
use super::large_value::FetchValue;
use super::value_sort::sort_by_value;
use crate::Store;

/// The estimated cost of sorting by value, as a number of visited keys. Even a few values can take
/// that long. Sorting takes longer only on the thread for long reads, because transactions have a
/// limit.
const KEY_VISITS_PER_VALUE_SORT: usize = 4096;

/// The most keys that a query may sort or filter.
pub const SORTED_KEYS_MAX: usize = 100_000;

/// Executes a query on the current keys. The reply has at most `reply_bytes_max` bytes of
/// key-values, but at least one key-value if there is one.
pub(super) fn query(
    keys: &Keys,
    query: &Query,
    reply_bytes_max: usize,
    fetch: FetchValue<'_>,
) -> QueryReply {
    let range = keys.range(&query.keys);
    let count = range.len() as u64;
    if query.is_key_order_reversed() {
        build_query_reply(query, range.rev(), count, reply_bytes_max, fetch)
    } else {
        build_query_reply(query, range, count, reply_bytes_max, fetch)
    }
}

impl Store {
    /// Estimates how many keys and changes a query visits. The estimate takes no more time than a
    /// few lookups.
    #[must_use]
    pub fn keys_visited_by_query(&self, query: &Query) -> usize {
        let is_current = query.revision == 0 || query.revision == self.revision;
        match &query.keys {
            KeyRange::Key(_) if is_current => return 1,
            // Treat a read at an older revision as unbounded: it needs the later changes, which
            // may be in files.
            _ if !is_current => return usize::MAX,
            keys if range_ends(keys).is_none() => return 0,
            _ => {}
        }

        let keys = self.keys.count(&query.keys);
        let returned = match usize::try_from(query.limit) {
            _ if query.count_only => 0,
            Ok(limit @ 1..) if !query.scans_whole_range() => limit.min(keys),
            _ => keys,
        };
        let sorted = usize::from(sorts_values(query)) * KEY_VISITS_PER_VALUE_SORT;
        // Even a count needs two lookups.
        returned.max(1) + sorted
    }

    /// Whether a query would sort or filter too many keys, which blocks the node for too long.
    pub fn sorts_too_many_keys(&self, query: &Query) -> bool {
        let count = || match query.revision {
            0 => self.keys.count(&query.keys),
            revision if self.history.check_readable(revision).is_ok() => {
                self.items_at(revision, query).0
            }
            _ => 0,
        };
        query.scans_whole_range() && count() > SORTED_KEYS_MAX
    }

    /// The number of keys that the range of a query had at a revision, and their items in the order
    /// that [`build_query_reply`] needs. All changes after the revision must be in memory.
    pub fn items_at(
        &self,
        revision: Revision,
        query: &Query,
    ) -> (usize, Box<dyn Iterator<Item = &Item> + '_>) {
        let is_reversed = query.is_key_order_reversed();
        let changed = self
            .history
            .keys_changed_since(revision, &query.keys, is_reversed);
        let current = self.keys.range(&query.keys);
        let count = current
            .len()
            .saturating_add_signed(-changed.net_keys_added as isize);

        if is_reversed {
            let items = undo_changes(current.rev(), changed, Ordering::Greater);
            (count, Box::new(items))
        } else {
            let items = undo_changes(current, changed, Ordering::Less);
            (count, Box::new(items))
        }
    }
}

/// Replaces the items of the changed keys by those before their changes. In both sequences, each
/// key compares with the next one as `order`.
fn undo_changes<'a>(
    current: impl Iterator<Item = &'a Item>,
    changed: impl Iterator<Item = (&'a [u8], &'a KeyChange)>,
    order: Ordering,
) -> impl Iterator<Item = &'a Item> {
    let mut current = current.peekable();
    let mut changed = changed.peekable();

    std::iter::from_fn(move || {
        while let Some(&(key, change)) = changed.peek() {
            if let Some(unchanged) = current.next_if(|item| item.key().cmp(key) == order) {
                return Some(unchanged);
            }

            changed.next();
            current.next_if(|item| item.key() == key);
            if let Some(before) = &change.before {
                return Some(before);
            }
        }
        current.next()
    })
}

/// Whether a query compares values, which can be large.
pub(super) fn sorts_values(query: &Query) -> bool {
    !query.count_only && query.sort_by == SortBy::Value
}

/// Executes a query on two sorted sequences of items, which have no key in common. `count` is their
/// total number of keys.
pub(super) fn query_merged<'a>(
    one: impl DoubleEndedIterator<Item = &'a Item>,
    other: impl DoubleEndedIterator<Item = &'a Item>,
    count: u64,
    query: &Query,
    reply_bytes_max: usize,
    fetch: FetchValue<'_>,
) -> QueryReply {
    if query.is_key_order_reversed() {
        let merged = MergedItems::new(one.rev(), other.rev(), Ordering::Greater);
        build_query_reply(query, merged, count, reply_bytes_max, fetch)
    } else {
        let merged = MergedItems::new(one, other, Ordering::Less);
        build_query_reply(query, merged, count, reply_bytes_max, fetch)
    }
}

/// Merges two sorted sequences of items.
struct MergedItems<'a, A: Iterator<Item = &'a Item>, B: Iterator<Item = &'a Item>> {
    a: std::iter::Peekable<A>,
    b: std::iter::Peekable<B>,
    order: Ordering,
}

impl<'a, A, B> MergedItems<'a, A, B>
where
    A: Iterator<Item = &'a Item>,
    B: Iterator<Item = &'a Item>,
{
    fn new(a: A, b: B, order: Ordering) -> Self {
        Self {
            a: a.peekable(),
            b: b.peekable(),
            order,
        }
    }
}

impl<'a, A, B> Iterator for MergedItems<'a, A, B>
where
    A: Iterator<Item = &'a Item>,
    B: Iterator<Item = &'a Item>,
{
    type Item = &'a Item;

    fn next(&mut self) -> Option<Self::Item> {
        match (self.a.peek(), self.b.peek()) {
            // The sequences have no key in common, so the keys are never equal.
            (Some(a), Some(b)) if a.key().cmp(b.key()) != self.order => self.b.next(),
            (Some(_), _) => self.a.next(),
            (None, _) => self.b.next(),
        }
    }
}

/// Builds the reply to a query from the items of its range, which are in the order of their keys.
/// `count` is their number. Consumes no more items than the reply needs.
pub fn build_query_reply(
    query: &Query,
    range: impl Iterator<Item = impl Borrow<Item>>,
    count: u64,
    bytes_max: usize,
    fetch: FetchValue<'_>,
) -> QueryReply {
    if query.count_only {
        return QueryReply {
            kvs: Vec::new(),
            count,
            more: false,
        };
    }

    // A limit of 0 means that the query has none. The reply has a limit of its own in any case.
    let limit = match usize::try_from(query.limit) {
        Ok(0) | Err(_) => KEY_VALUES_MAX,
        Ok(limit) => limit.min(KEY_VALUES_MAX),
    };
    let may_have_bounds = query.scans_whole_range();
    let within_bounds = range.filter(|item| {
        if !may_have_bounds {
            return true;
        }
        let metadata = item.borrow().metadata();
        query.is_within_bounds(metadata.create_revision, metadata.mod_revision)
    });

    let (kvs, more) = match query.sort_by {
        SortBy::Key => collect_key_values(within_bounds, query.keys_only, limit, bytes_max, fetch),
        // Every other order needs all keys before the first one is known.
        _ => {
            let all: Vec<_> = within_bounds.collect();
            let sorted = sort_and_limit(
                all.iter().map(Borrow::borrow).collect(),
                query,
                limit,
                fetch,
            );
            collect_key_values(sorted.into_iter(), query.keys_only, limit, bytes_max, fetch)
        }
    };
    QueryReply { kvs, count, more }
}

/// Sorts items, which are in the order of their keys, by the query's field. Returns the first
/// `limit` items, and one more if there is one.
fn sort_and_limit<'a>(
    items: Vec<&'a Item>,
    query: &Query,
    limit: usize,
    fetch: FetchValue<'_>,
) -> Vec<&'a Item> {
    // Do not fetch the value of a single key: the node loop serves such reads itself, and would
    // lack an evicted value.
    if items.len() < 2 {
        return items;
    }

    if query.sort_by == SortBy::Value {
        let with_value = |item: &'a Item| (item, item.value(fetch));
        let mut values: Vec<_> = items.into_iter().map(with_value).collect();
        sort_by_value(&mut values, query.reverse, |(_, value), range| {
            let end = range.end.min(value.len());
            value.get(range.start..end).unwrap_or_default()
        });
        let sorted = values.into_iter().map(|(item, _)| item);
        return sorted.take(limit.saturating_add(1)).collect();
    }

    let field = |item: &Item| {
        let metadata = item.metadata();
        let field = match query.sort_by {
            SortBy::CreateRevision => metadata.create_revision,
            SortBy::ModRevision => metadata.mod_revision,
            SortBy::Version => metadata.version,
            // The items are in this order already.
            SortBy::Key | SortBy::Value => 0,
        };
        if query.reverse { !field } else { field }
    };

    // If fields are equal, the position decides. Comparing the keys could take longer.
    let positions = items.iter().enumerate();
    let mut sorted: Vec<_> = positions.map(|(at, item)| (field(item), at)).collect();
    // Waiting for a lock asks for the newest of up to thousands of keys. Selecting them first
    // takes linear time.
    if limit < sorted.len() {
        sorted.select_nth_unstable(limit);
        sorted.truncate(limit + 1);
    }
    sorted.sort_unstable();

    sorted
        .into_iter()
        .filter_map(|(_, at)| items.get(at).copied())
        .collect()
}

/// Converts items into key-values until the count or size limit is reached. Also returns whether
/// more items remain.
fn collect_key_values(
    items: impl Iterator<Item = impl Borrow<Item>>,
    keys_only: bool,
    limit: usize,
    bytes_max: usize,
    fetch: FetchValue<'_>,
) -> (Vec<KeyValue>, bool) {
    let mut items = items.peekable();
    let first = items.next();
    if items.peek().is_none() {
        // For a single key, sharing the memory of its item is cheaper than a copy.
        let kv = first.map(|item| {
            if keys_only {
                item.borrow().without_value()
            } else {
                item.borrow().to_key_value(fetch)
            }
        });
        return (Vec::from_iter(kv), false);
    }

    let mut taken = Vec::new();
    let mut bytes = 0;
    let mut more = false;
    for item in first.into_iter().chain(items) {
        let borrowed = item.borrow();
        let value_bytes = if keys_only { 0 } else { borrowed.value_len() };
        bytes += borrowed.key().len() + value_bytes + KEY_VALUE_OVERHEAD_BYTES;

        // The first item is returned even if it is too large. Otherwise a client could never read
        // past it.
        more = taken.len() == limit || (bytes > bytes_max && !taken.is_empty());
        if more {
            break;
        }
        taken.push(item);
    }
    (Item::to_key_values(&taken, keys_only, fetch), more)
}
