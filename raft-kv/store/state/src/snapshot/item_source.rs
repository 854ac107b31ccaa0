//! The sources of items for a restore: the snapshot itself, a checkpoint's data files, or the
//! original store. Also decides which large values stay on disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::StoreSnapshotError;
use super::field_io::FieldReader;
use crate::item::{Item, ItemId};
use crate::keys::Keys;
use crate::large_value::{ValueAddress, ValueFile};
use crate::{ItemIds, Store};

/// The number of items that are prefetched together.
const PREFETCH_BATCH_LEN: usize = 64;

/// The inputs of the next restore besides the snapshot. By default, the snapshot has all items, and
/// all values go into memory.
#[derive(Clone, Default)]
pub(crate) struct ItemSource {
    /// The file of the snapshot, if some values may stay in it.
    file: Option<ValuesInFile>,
    /// The items of a checkpoint, in the order of their ids.
    supplied: Option<Vec<Item>>,
    /// The keys of the store that has written the snapshot.
    original: Option<Keys>,
}

impl ItemSource {
    /// Uses the items of `original` wherever the snapshot has equal ones.
    pub(crate) fn sharing_items_with(original: &Store) -> Self {
        Self {
            original: Some(original.keys.clone()),
            ..Self::default()
        }
    }
}

/// Lets a store leave values in the file that it is restored from, so that a backup may be larger
/// than the memory.
#[derive(Clone)]
pub struct ValuesInFile {
    file: Arc<dyn ValueFile>,
    /// The offset in the file up to which the reader has read.
    position: Arc<AtomicU64>,
    /// How many more bytes of large values go into memory.
    memory_left_bytes: u64,
}

impl ValuesInFile {
    /// Wraps `reader`, which reads the content of `file` from `offset` on, to track the offsets of
    /// values. Use only the returned reader from now on, without a buffer around it.
    pub fn new(
        file: Arc<dyn ValueFile>,
        reader: impl io::Read,
        offset: u64,
        memory_bytes: u64,
    ) -> (Self, impl io::Read) {
        let values = Self {
            file,
            position: Arc::new(offset.into()),
            memory_left_bytes: memory_bytes,
        };
        let position = values.position.clone();
        (values, PositionTrackingReader { reader, position })
    }
}

struct PositionTrackingReader<R> {
    reader: R,
    position: Arc<AtomicU64>,
}

impl<R: io::Read> io::Read for PositionTrackingReader<R> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        let read = self.reader.read(to)?;
        self.position.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}

impl Store {
    /// Lets the next restore leave large values in the snapshot file, instead of loading them.
    pub fn leave_values_in_file(&mut self, file: ValuesInFile) {
        self.item_source.file = Some(file);
    }

    /// Supplies the items, in the order of their ids, for restoring a checkpoint.
    pub fn supply_items(&mut self, items: Vec<Item>) {
        self.item_source.supplied = Some(items);
    }
}

/// Reads the items during a restore, from the snapshot or from another source.
pub(super) enum ItemReader {
    /// The snapshot contains the items.
    Inline {
        /// The snapshot file, if values may stay in it, and the offset of the store in that file.
        file: Option<(ValuesInFile, u64)>,
    },
    /// The snapshot contains the items, but equal items of the original store are shared instead,
    /// to save memory.
    Shared(Keys),
    /// The snapshot is a checkpoint, and the caller has supplied its items.
    Supplied {
        keys: std::vec::IntoIter<Item>,
        /// The items that only the history has.
        past: BTreeMap<ItemId, Item>,
    },
}

impl ItemReader {
    /// Creates the reader. Call this before any byte of the store is read, because it records the
    /// store's offset.
    pub(super) fn new(source: ItemSource) -> Self {
        if let Some(original) = source.original {
            return Self::Shared(original);
        }

        let with_start = |file: ValuesInFile| {
            let start = file.position.load(Ordering::Relaxed);
            (file, start)
        };

        match source.supplied {
            Some(items) => Self::Supplied {
                keys: items.into_iter(),
                past: BTreeMap::new(),
            },
            None => Self::Inline {
                file: source.file.map(with_start),
            },
        }
    }

    /// For a checkpoint, reads the list of history-only ids, and uses it to separate the supplied
    /// items into current and old items.
    pub(super) fn begin_key_section(
        &mut self,
        from: &mut FieldReader<'_>,
    ) -> Result<(), StoreSnapshotError> {
        if let Self::Supplied { keys, past } = self {
            let ids = ItemIds::decode(from.length_prefixed()?)
                .map_err(|_| from.malformed("the ids do not ascend"))?;
            // These ids belong to items that only the history refers to. All other supplied items
            // are current keys.
            let mut ids = ids.iter().peekable();
            let current = keys
                .by_ref()
                .filter_map(|item| match ids.next_if_eq(&item.id()) {
                    Some(id) => past.insert(id, item),
                    None => Some(item),
                });
            *keys = sorted_by_key(current.collect()).into_iter();
        }
        Ok(())
    }

    /// Reads the item of the next current key.
    pub(super) fn next_current_item(
        &mut self,
        from: &mut FieldReader<'_>,
    ) -> Result<Item, StoreSnapshotError> {
        match self {
            Self::Inline { file } => Ok(evict_if_over_budget(from.item()?, file, from)),
            Self::Shared(original) => {
                let read = from.item()?;
                match original.item(read.key()) {
                    Some(item) if item.hash() == read.hash() => Ok(item.clone()),
                    _ => Ok(read),
                }
            }
            Self::Supplied { keys, .. } => {
                if keys.len().is_multiple_of(PREFETCH_BATCH_LEN) {
                    Item::prefetch(keys.as_slice().iter().take(PREFETCH_BATCH_LEN));
                }
                keys.next().ok_or_else(|| from.malformed("it is missing"))
            }
        }
    }

    /// Reads the next item that only the history has.
    pub(super) fn past(
        &mut self,
        from: &mut FieldReader<'_>,
        key: &[u8],
    ) -> Result<Item, StoreSnapshotError> {
        match self {
            Self::Inline { file } => Ok(evict_if_over_budget(
                from.item_without_key(key)?,
                file,
                from,
            )),
            Self::Shared(_) => from.item_without_key(key),
            Self::Supplied { past, .. } => {
                let item = past.remove(&from.item_id()?);
                item.ok_or_else(|| from.malformed("its item is missing"))
            }
        }
    }
}

/// Evicts the value of the item that was just read, if the memory for values is used up.
fn evict_if_over_budget(
    item: Item,
    file: &mut Option<(ValuesInFile, u64)>,
    from: &FieldReader<'_>,
) -> Item {
    if let (Some((values, start)), Some(digest)) = (file, item.value_digest()) {
        let length = digest.length as u64;
        if length > values.memory_left_bytes {
            // The value is the last field of an item, so it ends at the current offset.
            let file = values.file.clone();
            let offset = *start + from.offset() - length;
            item.set_value_address(ValueAddress { file, offset });
            item.evict_value();
        } else {
            values.memory_left_bytes -= length;
        }
    }
    item
}

/// Sorts items by key. Comparing two items causes two cache misses, so most comparisons use a copy
/// of the 16 bytes after the keys' common prefix.
fn sorted_by_key(items: Vec<Item>) -> Vec<Item> {
    let first = items.first().map(Item::key).unwrap_or_default();
    let common_with = |item: &Item| {
        item.key()
            .iter()
            .zip(first)
            .take_while(|(a, b)| a == b)
            .count()
    };
    let common_prefix_len = items.iter().map(common_with).min().unwrap_or(0);

    let with_start = |item: Item| {
        let mut start = [0; 16];
        start
            .iter_mut()
            .zip(item.key().iter().skip(common_prefix_len))
            .for_each(|(to, from)| *to = *from);
        (u128::from_be_bytes(start), item)
    };

    let mut sorted: Vec<_> = items.into_iter().map(with_start).collect();
    sorted.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| a.1.key().cmp(b.1.key())));
    sorted.into_iter().map(|(_, item)| item).collect()
}
