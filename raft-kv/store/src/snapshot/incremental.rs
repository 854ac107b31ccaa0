//! Incremental backups, which leave out the items that an earlier backup has.
//!
//! An item never changes, and its id begins with its revision. If a state has an item of some
//! revision, so had every state since then. So the revision of the earlier backup, the *base*,
//! decides which items it has, and the node needs no record of earlier backups.

use std::io;

use raft_kv_api::Revision;

use super::StoreSnapshotError;
use super::fields::{FieldReader, FieldWriter};
use crate::item::Item;
use crate::{ItemIds, Store};

/// The items of a checkpoint, in the order of their ids.
pub(super) fn sorted_items(store: &Store) -> Vec<Item> {
    let mut items: Vec<Item> = store.checkpoint_items().cloned().collect();
    items.sort_by_cached_key(Item::id);
    items
}

/// Writes the ids of the items up to the revision of the base, and the newer items themselves.
pub(super) fn write(out: &mut FieldWriter<'_>, store: &Store, base: Revision) -> io::Result<()> {
    let items = sorted_items(store);
    let (old, new) = items.split_at(items.partition_point(|item| item.id().revision <= base));
    let ids: ItemIds = old.iter().map(Item::id).collect();

    out.u64(base)?;
    out.u64(ids.encoded().len() as u64)?;
    out.bytes(ids.encoded())?;
    out.u64(new.len() as u64)?;
    new.iter().try_for_each(|item| out.item(item))
}

/// Reads what [`write()`] has written. Returns the revision of the base, and all items in the order
/// of their ids. `base` has its items in the same order. `read_item` reads a new item.
pub(super) fn read(
    from: &mut FieldReader<'_>,
    base: Option<Vec<Item>>,
    mut read_item: impl FnMut(&mut FieldReader<'_>) -> Result<Item, StoreSnapshotError>,
) -> Result<(Revision, Vec<Item>), StoreSnapshotError> {
    from.at("base", 0);
    let revision = from.u64()?;
    let needs_base = || StoreSnapshotError::NeedsBase { revision };
    let mut base = base.ok_or_else(needs_base)?.into_iter();

    let length = usize::try_from(from.u64()?).unwrap_or(usize::MAX);
    let ids = ItemIds::decode(from.bytes(length)?);
    let ids = ids.map_err(|_| from.malformed("the ids do not ascend"))?;

    let mut items = Vec::new();
    for id in ids.iter() {
        // The items that this skips have been overwritten or deleted since the base.
        items.push(base.find(|item| item.id() == id).ok_or_else(needs_base)?);
    }

    for number in 1..=from.u64()? {
        from.at("new key", number);
        let item = read_item(from)?;
        let ascends = items.last().is_none_or(|last| last.id() < item.id());
        from.check(ascends, "the ids do not ascend")?;
        items.push(item);
    }
    Ok((revision, items))
}
