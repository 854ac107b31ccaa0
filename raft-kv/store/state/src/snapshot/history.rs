//! Reads and writes the history section of a snapshot: the changes of each replicated revision.
//!
//! Each key-value is written only once. If the item after a change is still current, or an earlier
//! change wrote the item before it, the snapshot has only a reference.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use raft_kv_api::Revision;

use super::field_io::{FieldReader, FieldWriter};
use super::item_source::ItemReader;
use super::{SnapshotForm, StoreSnapshotError, check_revisions};
use crate::Store;
use crate::history::{History, KeyChange};
use crate::item::Item;

/// The tag for a missing item: the key did not exist before the change, or was deleted by it.
const TAG_NONE: u8 = 0;
/// The tag for an item that follows inline. In a checkpoint, only its id follows.
const TAG_INLINE: u8 = 1;
/// The tag for an item that is elsewhere in the snapshot. An old item is the result of the key's
/// previous change. A new item is the key's current item.
const TAG_REFERENCE: u8 = 2;
/// The tag for an old item that a compaction has discarded.
const TAG_COMPACTED: u8 = 3;

pub(super) fn write(
    out: &mut FieldWriter<'_>,
    history: &History,
    form: SnapshotForm,
) -> io::Result<()> {
    let mut is_current = current_item_flags(history).into_iter();
    for (_, events) in Item::prefetching(history.iter_replicated(), |(_, events)| {
        items_of_first_change(events)
    }) {
        out.u64(events.len() as u64)?;
        for (change, is_current) in events.iter().zip(&mut is_current) {
            let items = tagged_items_of_change(history, change, is_current);
            out.bytes(&items.map(|(_, encoding)| encoding))?;
            out.length_prefixed(change.key().unwrap_or_default())?;
            for item in inline_items(items) {
                match form {
                    SnapshotForm::WithItems => out.item_without_key(item)?,
                    SnapshotForm::Checkpoint => out.item_id(item.id())?,
                }
            }
        }
    }
    Ok(())
}

/// The items of the first change of a revision, which usually is the only one.
fn items_of_first_change(events: &[KeyChange]) -> impl Iterator<Item = &Item> {
    events.iter().take(1).flat_map(KeyChange::items)
}

/// The overwritten and deleted items that only the history has, each once.
pub(super) fn history_only_items(history: &History) -> impl Iterator<Item = &Item> {
    history
        .iter_replicated()
        .flat_map(|(_, events)| events)
        .zip(current_item_flags(history))
        .flat_map(|(change, is_current)| {
            inline_items(tagged_items_of_change(history, change, is_current))
        })
}

/// The items before and after a change, each with how the snapshot stores it.
type TaggedItems<'a> = [(Option<&'a Item>, u8); 2];

fn tagged_items_of_change<'a>(
    history: &History,
    change: &'a KeyChange,
    is_current: bool,
) -> TaggedItems<'a> {
    // An item from a replicated revision was created by an earlier change in this snapshot.
    let is_from_earlier_change = |item: &Item| item.id().revision >= history.first_replicated();
    let before = change.before.as_ref();
    let after = change.after.as_ref();
    [
        (before, tag_of_item(before, is_from_earlier_change)),
        (after, tag_of_item(after, |_| is_current)),
    ]
}

fn inline_items(items: TaggedItems<'_>) -> impl Iterator<Item = &Item> {
    items
        .into_iter()
        .filter_map(|(item, encoding)| item.filter(|_| encoding == TAG_INLINE))
}

/// For each change in order, whether its result is still the current item of the key. It is not if
/// a later change replaced it.
pub(crate) fn current_item_flags(history: &History) -> Vec<bool> {
    // The position of the first change of each revision.
    let mut first_positions = Vec::with_capacity(history.replicated_len());
    let mut count = 0;
    for (_, events) in history.iter_replicated() {
        first_positions.push(count);
        count += events.len();
    }

    let mut is_current = vec![true; count];
    // Each change has the item that it replaced. Mark the change that created that item as not
    // current.
    for change in history.iter_replicated().flat_map(|(_, events)| events) {
        if let Some(replaced) = &change.before
            && let Some((nth, events)) =
                history.replicated_changes_at(replaced.metadata().mod_revision)
            && let Some(begin) = first_positions.get(nth)
            && let Some(at) = position_of_creating_change(events, replaced)
            && let Some(is_current) = is_current.get_mut(begin + at)
        {
            *is_current = false;
        }
    }
    is_current
}

/// The position of the change that created this item, among the changes of one revision.
fn position_of_creating_change(events: &[KeyChange], replaced: &Item) -> Option<usize> {
    let created_item = |change: &KeyChange| {
        let after = change.after.as_ref();
        after.is_some_and(|item| item.key() == replaced.key())
    };

    match events {
        // Fast path: most revisions have only one change.
        [_] => Some(0),
        _ => events.iter().position(created_item),
    }
}

/// How the snapshot stores an item: not at all, inline, or by reference.
fn tag_of_item(item: Option<&Item>, is_elsewhere: impl FnOnce(&Item) -> bool) -> u8 {
    match item {
        None => TAG_NONE,
        Some(item) if item.is_compacted() => TAG_COMPACTED,
        Some(item) if is_elsewhere(item) => TAG_REFERENCE,
        Some(_) => TAG_INLINE,
    }
}

/// Reads the history. The current keys must already be restored.
pub(super) fn read(
    from: &mut FieldReader<'_>,
    store: &mut Store,
    items: &mut ItemReader,
) -> Result<(), StoreSnapshotError> {
    // The result of the last change of each key.
    let mut last_item_by_key = BTreeMap::new();
    for revision in store.history.first_replicated()..=store.revision {
        from.set_section("revision", revision);
        let count = from.u64()?;
        let mut events = Vec::new();
        for _ in 0..count {
            events.push(read_change(
                from,
                revision,
                store,
                items,
                &mut last_item_by_key,
            )?);
        }
        store.history.append_revision(events);
    }
    Ok(())
}

/// Reads the history as far as it is intact. Returns the keys whose current items it refers to,
/// each with its mod revision.
pub(super) fn current_keys(
    from: &mut FieldReader<'_>,
    store: &Store,
    is_checkpoint: bool,
) -> Vec<(Bytes, Revision)> {
    let mut keys = Vec::new();
    let read_revision = |revision| -> Result<(), StoreSnapshotError> {
        for _ in 0..from.u64()? {
            let before_tag = from.u8()?;
            let after_tag = from.u8()?;
            let key = from.length_prefixed()?;
            for _ in [before_tag, after_tag]
                .into_iter()
                .filter(|at| *at == TAG_INLINE)
            {
                if is_checkpoint {
                    from.item_id()?;
                } else {
                    from.item_without_key(&key)?;
                }
            }
            if after_tag == TAG_REFERENCE {
                keys.push((key, revision));
            }
        }
        Ok(())
    };

    // An error only means that the intact bytes end here.
    let _ = (store.history.first_replicated()..=store.revision).try_for_each(read_revision);
    keys
}

fn read_change(
    from: &mut FieldReader<'_>,
    revision: u64,
    store: &Store,
    items: &mut ItemReader,
    last_item_by_key: &mut BTreeMap<Bytes, Option<Item>>,
) -> Result<KeyChange, StoreSnapshotError> {
    let before_tag = from.u8()?;
    let after_tag = from.u8()?;
    let key = from.length_prefixed()?;

    let before = match before_tag {
        TAG_NONE => None,
        // The item before a change comes from an earlier revision.
        TAG_INLINE => Some(read_item(from, items, &key, revision.saturating_sub(1))?),
        // The key's previous change is in the history too, and was already read.
        TAG_REFERENCE => {
            let item = last_item_by_key.get(&key).cloned().flatten();
            Some(item.ok_or_else(|| from.malformed("no change before it left anything"))?)
        }
        TAG_COMPACTED if revision == store.history.compacted_revision() => {
            Some(Item::compacted(&key))
        }
        _ => return Err(from.malformed("a place of an unknown kind")),
    };

    let after = match after_tag {
        TAG_NONE => None,
        TAG_INLINE => Some(read_item(from, items, &key, revision)?),
        // The keys come before the history, so the item is already restored.
        TAG_REFERENCE => {
            let item = store.keys.item(&key).cloned();
            Some(item.ok_or_else(|| from.malformed("it is not among the keys"))?)
        }
        _ => return Err(from.malformed("a place of an unknown kind")),
    };

    // The snapshot may be malicious, so check the invariants that hold after every command.
    let has_this_revision = after
        .as_ref()
        .is_none_or(|item| item.metadata().mod_revision == revision);
    from.check(has_this_revision, "it was changed at another revision")?;
    from.check(
        before.is_some() || after.is_some(),
        "a change from nothing to nothing",
    )?;

    last_item_by_key.insert(key, after.clone());
    Ok(KeyChange { before, after })
}

fn read_item(
    from: &mut FieldReader<'_>,
    items: &mut ItemReader,
    key: &Bytes,
    newest: u64,
) -> Result<Item, StoreSnapshotError> {
    let item = items.past(from, key)?;
    check_revisions(from, item.metadata(), newest)?;
    Ok(item)
}
