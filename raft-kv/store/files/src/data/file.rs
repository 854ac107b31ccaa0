//! A data file: some items, in the order of their ids. It is written once and never changed.
//!
//! # Format
//!
//! The name is `data-INCARNATION-NUMBER`: the incarnation of the directory in 16 hex digits, and a
//! number of 10 digits. The content is a sequence of [blocks](crate::block_file):
//!
//! | blocks | content |
//! |---|---|
//! | any number of groups | the length of the next block's content (8 bytes, little-endian); [`Record`]s; each of their large values |
//! | two | the [`Table`] and its offset |
//!
//! So a node can load its keys without reading their large values. If the table is corrupt, the
//! node still finds the intact groups by their lengths.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use raft_kv_state::large_value::{ValueAddress, ValueDigest, ValueFile};
use raft_kv_state::{Item, ItemId, ItemIds, Metadata, STORE_SNAPSHOT_ITEM_BYTES_MAX};
use serde::{Deserialize, Serialize};

use crate::block_file::{BlockFile, BlockLocation, BlockWriter, serialize_as_bytes};

/// An item, as it is encoded in a data file.
#[derive(Serialize, Deserialize)]
pub(super) struct Record<'a> {
    /// Create revision, mod revision, version and lease.
    metadata_numbers: [u64; 4],
    step: u32,
    #[serde(serialize_with = "serialize_as_bytes")]
    owner: &'a [u8],
    #[serde(serialize_with = "serialize_as_bytes")]
    key: &'a [u8],
    value: Value<'a>,
}

/// The value of a record: inline if it is small, or else in a block of its own.
#[derive(Serialize, Deserialize)]
pub(super) enum Value<'a> {
    Inline(#[serde(serialize_with = "serialize_as_bytes")] &'a [u8]),
    /// The value is the content of the block at `offset`. `length` and `hash` are its
    /// [`ValueDigest`].
    InBlock {
        /// Not encoded, because it follows from the lengths of the earlier values in the group.
        #[serde(skip)]
        offset: u64,
        length: usize,
        hash: u64,
    },
}

impl<'a> Record<'a> {
    pub(super) fn from_item(item: &'a Item, value: Value<'a>) -> Self {
        let metadata = item.metadata();
        Self {
            metadata_numbers: metadata.to_array(),
            step: metadata.step,
            owner: item.owner(),
            key: item.key(),
            value,
        }
    }

    fn metadata(&self) -> Metadata {
        Metadata::from_array(self.metadata_numbers, self.step)
    }

    pub(super) fn id(&self) -> ItemId {
        let revision = self.metadata().mod_revision;
        let step = self.step;
        ItemId { revision, step }
    }

    /// The item, if the record contains its value.
    pub(super) fn to_inline_item(&self) -> Option<Item> {
        let Value::Inline(value) = self.value else {
            return None;
        };
        Some(Item::new(self.key, value, self.owner, self.metadata()))
    }

    /// Converts a record of `file` into an item. A large value stays on disk, as an evicted value.
    pub(super) fn to_item(&self, file: &Arc<DataFile>) -> Item {
        match self.value {
            Value::Inline(value) => Item::new(self.key, value, self.owner, self.metadata()),
            Value::InBlock {
                offset,
                length,
                hash,
            } => {
                let file = file.clone();
                let value = (ValueDigest { length, hash }, ValueAddress { file, offset });
                Item::evicted(self.key, value, self.owner, self.metadata())
            }
        }
    }
}

/// The table at the end of a data file, which lists its blocks of records and their item ids.
#[derive(Serialize, Deserialize)]
pub(super) struct Table {
    /// The blocks of records, each with the number of records before it.
    blocks: Vec<(BlockLocation, usize)>,
    /// The ids of all records, as [`ItemIds`].
    ids: Bytes,
}

/// A complete, open data file. Its methods block on disk I/O.
pub(super) struct DataFile {
    pub(super) blocks: BlockFile,
    /// The blocks of records, each with the number of records before it.
    pub(super) record_blocks: Vec<(BlockLocation, usize)>,
    /// The ids of the file's items, in ascending order.
    pub(super) ids: Vec<ItemId>,
}

impl ValueFile for DataFile {
    fn read_value(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.blocks
            .read(BlockLocation::with_content(offset, length))
            .map(Bytes::from)
    }

    fn mismatch_error(&self, why: &str) -> io::Error {
        self.blocks.mark_corrupt(why)
    }
}

impl DataFile {
    /// Opens a data file by reading its table. If that fails, the file is corrupt, and may lack
    /// items.
    pub(super) fn open(blocks: BlockFile) -> Self {
        let table = blocks.read_table().and_then(|table: Table| {
            let ids = ItemIds::decode(table.ids).map_err(|error| blocks.mark_corrupt(error))?;
            Ok((table.blocks, ids.iter().collect()))
        });

        let mut file = Self {
            blocks,
            record_blocks: Vec::new(),
            ids: Vec::new(),
        };
        match table {
            Ok(table) => (file.record_blocks, file.ids) = table,
            // Without the table, a scan can still find the items in intact groups.
            Err(_) => file.rebuild_table_by_scan(),
        }
        file.ids.shrink_to_fit();
        file
    }

    /// Rebuilds the table by scanning for the groups whose length block and records are intact.
    fn rebuild_table_by_scan(&mut self) {
        let mut next = 0;
        while let Some(block) = self.blocks.scan_for_next_block(next) {
            let mut ids = Vec::new();
            let Ok(end) = self.read_records(block, |record| ids.push(record.id())) else {
                next = block.end();
                continue;
            };

            self.record_blocks.push((block, self.ids.len()));
            self.ids.extend(ids);
            next = end;
        }
    }

    pub(super) fn is_corrupt(&self) -> bool {
        self.blocks.corruption.get().is_some()
    }

    /// The block with the record of an item, if the file has one.
    pub(super) fn block_with_item(&self, id: ItemId) -> Option<BlockLocation> {
        let nth = self.ids.binary_search(&id).ok()?;
        let started_blocks = self
            .record_blocks
            .partition_point(|(_, before)| *before <= nth);
        Some(self.record_blocks.get(started_blocks.checked_sub(1)?)?.0)
    }

    /// Reads a block, and calls `each` for its records. Returns the offset at which their group
    /// ends.
    pub(super) fn read_records(
        &self,
        block: BlockLocation,
        each: impl FnMut(Record<'_>),
    ) -> io::Result<u64> {
        self.decode_records(block, &self.blocks.read(block)?, each)
    }

    /// Like [`read_records`](Self::read_records), but for a block whose content is already read.
    pub(super) fn decode_records(
        &self,
        block: BlockLocation,
        content: &[u8],
        mut each: impl FnMut(Record<'_>),
    ) -> io::Result<u64> {
        let mut end = block.end();
        for mut record in self.blocks.decode::<Record<'_>>(content)? {
            if let Value::InBlock { offset, length, .. } = &mut record.value {
                if *length > STORE_SNAPSHOT_ITEM_BYTES_MAX {
                    return Err(self.blocks.mark_corrupt("a value is longer than it can be"));
                }
                *offset = end;
                end = BlockLocation::with_content(end, *length).end();
            }
            each(record);
        }
        Ok(end)
    }

    /// Reads the whole file, and returns the ids of the intact items.
    pub(super) fn readable_item_ids(self: &Arc<Self>) -> Vec<ItemId> {
        let mut ids = Vec::new();
        for &(block, _) in &self.record_blocks {
            // Skip a block that cannot be read, because the other blocks may be intact.
            let _ = self.read_records(block, |record| {
                ids.extend(record.to_item(self).read_value().ok().map(|_| record.id()));
            });
        }
        ids
    }

    /// Reads and checks the whole file. `pace` gets the number of bytes after each read, and
    /// returns whether to go on. Returns whether it has reached the end.
    pub(super) fn verify(self: &Arc<Self>, pace: &mut dyn FnMut(u64) -> bool) -> io::Result<bool> {
        self.blocks.read_table::<Table>()?;

        let mut start = 0;
        for &(block, _) in &self.record_blocks {
            self.blocks
                .read(BlockLocation::with_content(start, size_of::<u64>()))?;
            let mut large = Vec::new();
            start = self.read_records(block, |record| {
                if let Value::InBlock { .. } = record.value {
                    large.push(record.to_item(self));
                }
            })?;

            for item in large {
                if !pace(item.read_evicted_value()?.len() as u64) {
                    return Ok(false);
                }
            }
            if !pace(block.end() - block.offset) {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Writes items, whose ids must ascend. A block of records has about `block_bytes` at most. Returns
/// the length of the file, and the offsets of the large values.
pub(super) fn write<'a>(
    mut out: BlockWriter<'_>,
    items: &'a [Item],
    block_bytes: usize,
) -> io::Result<(u64, Vec<(&'a Item, u64)>)> {
    /// The minimum number of groups in a file, because a corrupt block of records loses its whole
    /// group.
    const RECORD_GROUPS_MIN: u64 = 64;
    let group_bytes_max = (items.iter().map(item_bytes).sum::<u64>() / RECORD_GROUPS_MIN).max(1024);

    let mut blocks = Vec::new();
    let mut offsets = Vec::new();
    let mut records = Vec::new();
    let mut large = Vec::new();
    let mut group_bytes = 0;
    let mut before = 0;
    for (count, item) in (1..).zip(items) {
        let small;
        let value = if let Some(ValueDigest { length, hash }) = item.value_digest() {
            large.push(item);
            Value::InBlock {
                offset: 0,
                length,
                hash,
            }
        } else {
            small = item.read_value()?;
            Value::Inline(&small)
        };

        postcard::to_extend(&Record::from_item(item, value), &mut records)
            .map_err(io::Error::other)?;
        group_bytes += item_bytes(item);

        if records.len() >= block_bytes || group_bytes >= group_bytes_max || count == items.len() {
            out.write_block(&(records.len() as u64).to_le_bytes())?;
            blocks.push((out.write_block(&records)?, before));
            for item in large.drain(..) {
                offsets.push((item, out.write_block(&item.read_value()?)?.offset));
            }

            before = count;
            group_bytes = 0;
            records.clear();
        }
    }

    let ids = ItemIds::from_iter(items.iter().map(Item::id))
        .encoded()
        .clone();
    Ok((out.finish(&Table { blocks, ids })?, offsets))
}

/// About how many bytes an item takes in a file.
pub(super) fn item_bytes(item: &Item) -> u64 {
    /// The approximate size of a record's metadata and length prefixes.
    const OVERHEAD_BYTES: usize = 16;
    (item.key().len() + item.owner().len() + item.value_len() + OVERHEAD_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block_file::tests::file_with_table;

    /// The store adds up the lengths of values without reading the values, so a forged length could
    /// overflow.
    #[test]
    fn forged_value_length_is_reported_as_corruption() {
        let item = Item::new(b"a", b"", b"", Metadata::from_array([2, 2, 1, 0], 0));
        let table = Table {
            blocks: Vec::new(),
            ids: Bytes::new(),
        };

        for (length, is_corrupt) in [(1000, false), (usize::MAX, true)] {
            let file = DataFile::open(file_with_table(&table));
            let value = Value::InBlock {
                offset: 0,
                length,
                hash: 0,
            };
            let content = postcard::to_vec(&Record::from_item(&item, value)).unwrap();

            let decoded = file.decode_records(BlockLocation::with_content(0, 0), &content, |_| {});

            assert_eq!(decoded.is_err(), is_corrupt);
            assert_eq!(file.is_corrupt(), is_corrupt);
        }
    }
}
