//! A history file: all changes of some consecutive revisions. It is written once and never changed.
//!
//! # Format
//!
//! The name is `history-CLUSTER-FIRST-LAST`: the first four bytes of the cluster id in hex, and the
//! revisions with 20 digits each. The content is a sequence of [blocks](crate::block_file):
//!
//! | blocks | content |
//! |---|---|
//! | any number, compressed, each after a length block | [`Record`]s: the changes in their order |
//! | any number | [`IndexEntry`]s: one for each change, sorted by key, then by revision |
//! | two | the [`Table`] and its offset |
//!
//! A record has the key-values before and after its change. So no file depends on another one, and
//! each can be removed, or fetched by another node, by itself. The two values are often almost
//! equal, so that the second one takes little space. If the writer knew of a compaction at the
//! revision of a record, the key-value before the change is [compacted](Item::compacted).

use std::ops::Deref;
use std::sync::{Mutex, OnceLock};
use std::{fmt, io};

use bytes::Bytes;
use raft_core::ClusterId;
use raft_kv_api::{KeyRange, Revision};
use raft_kv_state::history::KeyChange;
use raft_kv_state::{Item, ItemId, Metadata};
use raft_log::FileHandle;
use serde::{Deserialize, Serialize};

use super::key_counts::PartialKeyCounts;
use crate::block_file::{
    BLOCK_ELEMENTS_MAX, BlockFile, BlockLocation, BlockWriter, is_corruption, serialize_as_bytes,
};

/// The prefix of the names of all history files, including incomplete ones.
pub(super) const FILE_NAME_PREFIX: &str = "history-";

/// The approximate size of a change without its key and its values.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// An inclusive range of revisions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct RevisionSpan {
    pub(super) first: Revision,
    /// The last revision in the range.
    pub(super) last: Revision,
}

impl RevisionSpan {
    pub(super) fn contains(self, revision: Revision) -> bool {
        self.first <= revision && revision <= self.last
    }
}

/// The name of the history file with these revisions.
pub(super) fn file_name(cluster: ClusterId, RevisionSpan { first, last }: RevisionSpan) -> String {
    let [a, b, c, d, ..] = cluster.0;
    let cluster = u32::from_be_bytes([a, b, c, d]);
    format!("{FILE_NAME_PREFIX}{cluster:08x}-{first:020}-{last:020}")
}

/// Parses the revisions from a file name. None unless it names a complete history file of this
/// cluster.
pub(super) fn parse_file_name(cluster: ClusterId, candidate: &str) -> Option<RevisionSpan> {
    let mut numbers = candidate
        .rsplit('-')
        .map(|number| number.parse::<i64>().ok());
    let mut next = || u64::try_from(numbers.next()??).ok();
    let last = next()?;
    let first = next()?;
    let span = RevisionSpan { first, last };
    (first <= last && file_name(cluster, span) == candidate).then_some(span)
}

/// The position of a change in the history. It is the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub revision: Revision,
    /// The number of earlier changes in this revision.
    pub change_index: usize,
}

/// The size of a revision. A node that fetches the revision learns from it what to ask for.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
pub(super) struct RevisionSize {
    pub(super) change_count: u32,
    /// The approximate size of all changes in the revision.
    pub(super) bytes: u64,
}

impl RevisionSize {
    fn of_changes(changes: &[KeyChange]) -> Self {
        let items = changes.iter().flat_map(KeyChange::items);
        let bytes: usize = items.map(|item| item.key().len() + item.value_len()).sum();
        Self {
            change_count: changes.len() as u32,
            bytes: (bytes + changes.len() * CHANGE_OVERHEAD_BYTES) as u64,
        }
    }
}

/// A change of a key, as it is encoded in a history file.
#[derive(Serialize, Deserialize)]
pub(super) struct Record<'a> {
    pub(super) position: Position,
    /// The size of the whole revision, in its first change only. Later changes have zeros.
    pub(super) revision_size: RevisionSize,
    #[serde(serialize_with = "serialize_as_bytes")]
    pub(super) key: &'a [u8],
    pub(super) before: Option<Value<'a>>,
    pub(super) after: Option<Value<'a>>,
}

impl Record<'_> {
    /// Whether a compaction has discarded the previous key-value.
    pub(super) fn lacks_previous_value(&self) -> bool {
        self.before
            .is_some_and(|before| before.metadata_numbers == Value::COMPACTED.metadata_numbers)
    }

    /// Drops the previous key-value, as a compaction at the record's revision does. The result is
    /// the same whether or not the writer knew of the compaction.
    pub(super) fn without_previous_value(self) -> Self {
        Self {
            revision_size: RevisionSize {
                bytes: 0,
                ..self.revision_size
            },
            before: self.before.map(|_| Value::COMPACTED),
            ..self
        }
    }

    /// Converts the record into the change that remains after a compaction at its revision.
    pub(super) fn to_compacted_change(&self) -> KeyChange {
        KeyChange {
            before: self.before.map(|_| Item::compacted(self.key)),
            after: self.after.map(|value| value.to_item(self.key)),
        }
    }
}

/// A key-value without its key.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Value<'a> {
    /// Create revision, mod revision, version and lease.
    metadata_numbers: [u64; 4],
    /// Completes the item's id, so that a lost item of a checkpoint can be recovered from the
    /// history.
    step: u32,
    #[serde(serialize_with = "serialize_as_bytes")]
    owner: &'a [u8],
    #[serde(serialize_with = "serialize_as_bytes")]
    pub(super) value: &'a [u8],
}

impl<'a> Value<'a> {
    /// The value of a [compacted](Item::compacted) item.
    const COMPACTED: Self = Self {
        metadata_numbers: [0; 4],
        step: 0,
        owner: &[],
        value: &[],
    };

    fn from_item((item, value): (&'a Item, &'a [u8])) -> Self {
        Self {
            metadata_numbers: item.metadata().to_array(),
            step: item.metadata().step,
            owner: item.owner(),
            value,
        }
    }

    pub(super) fn without_value(self) -> Self {
        Self { value: &[], ..self }
    }

    pub(super) fn id(self) -> ItemId {
        let [_, revision, ..] = self.metadata_numbers;
        let step = self.step;
        ItemId { revision, step }
    }

    pub(super) fn to_item(self, key: &[u8]) -> Item {
        let numbers = Metadata::from_array(self.metadata_numbers, self.step);
        Item::new(key, self.value, self.owner, numbers)
    }
}

/// An entry of a file's key index, which says in which block the record of a change is.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexEntry<'a> {
    #[serde(serialize_with = "serialize_as_bytes")]
    pub(super) key: &'a [u8],
    pub(super) revision: Revision,
    /// The number of the block with the record, from 0.
    pub(super) block: usize,
    /// 1 if the change created the key, -1 if it deleted the key, and otherwise 0.
    pub(super) key_count_delta: i8,
}

/// The table at the end of a history file, which lists its blocks. It takes less than a hundredth
/// of the file's size.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Table {
    /// The blocks of records, each with its first change.
    pub(super) records: Vec<(BlockLocation, Position)>,
    pub(super) index: Vec<IndexBlock>,
}

/// A block of index entries.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexBlock {
    pub(super) block: BlockLocation,
    pub(super) first_key: Bytes,
    pub(super) last_key: Bytes,
    /// The sum of `key_count_delta` over the block's entries, so that counting keys reads few
    /// blocks.
    pub(super) key_count_delta: i64,
}

impl Table {
    /// The blocks of the index that may have keys of a range.
    pub(super) fn index_blocks_for(&self, keys: &KeyRange) -> &[IndexBlock] {
        let Some((from, to)) = keys.bounds() else {
            return &[];
        };
        let begins_before_end =
            |block: &IndexBlock| to.as_ref().is_none_or(|to| block.first_key < to);
        let start = self.index.partition_point(|block| block.last_key < from);
        let end = self.index.partition_point(begins_before_end);
        self.index.get(start..end).unwrap_or_default()
    }
}

/// Writes the changes of some revisions to a file that will get this name, and returns its length.
/// The caller syncs the end of it. The blocks are sized for files of about `file_bytes`.
pub(super) fn write<'a>(
    file: &dyn FileHandle,
    name: &str,
    revisions: impl Iterator<Item = (Revision, &'a [KeyChange])>,
    file_bytes: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<u64> {
    let mut out = BlockWriter::new(file, name, is_cancelled);
    let mut writer = RecordWriter::new(file_bytes);

    let changes = revisions.flat_map(|(revision, all)| {
        let numbered = all.iter().enumerate();
        numbered.map(move |(change_index, change)| {
            (
                Position {
                    revision,
                    change_index,
                },
                change,
                all,
            )
        })
    });
    for (position, change, all) in Item::prefetching(changes, |(_, change, _)| change.items()) {
        let before = change.before.as_ref();
        let after = change.after.as_ref();
        let old = before.map(Item::read_value).transpose()?;
        let new = after.map(Item::read_value).transpose()?;

        let record = Record {
            position,
            revision_size: RevisionSize::of_changes(if position.change_index == 0 {
                all
            } else {
                &[]
            }),
            key: change.key().unwrap_or_default(),
            before: before.zip(old.as_deref()).map(Value::from_item),
            after: after.zip(new.as_deref()).map(Value::from_item),
        };
        writer.add(&mut out, &record)?;
    }

    writer.finish(out)
}

/// Writes records in their order, and then the index and the table.
pub(super) struct RecordWriter {
    file_bytes: u64,
    table: Table,
    /// The first change in the unfinished block.
    first_in_block: Option<Position>,
    /// The keys of all records, concatenated. Adjacent copies are sorted much faster than the keys
    /// in their items.
    keys: Vec<u8>,
    pending_index: Vec<PendingIndexEntry>,
}

/// An [`IndexEntry`] that is not written yet. Its key is in the writer's `keys`.
struct PendingIndexEntry {
    key_length: usize,
    revision: Revision,
    block: usize,
    key_count_delta: i8,
}

impl RecordWriter {
    /// Creates a writer whose blocks are sized for files of about `file_bytes`.
    pub(super) fn new(file_bytes: u64) -> Self {
        Self {
            file_bytes,
            table: Table::default(),
            first_in_block: None,
            keys: Vec::new(),
            pending_index: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, out: &mut BlockWriter<'_>, record: &Record<'_>) -> io::Result<()> {
        out.append_encoded(record)?;
        self.first_in_block.get_or_insert(record.position);

        self.keys.extend_from_slice(record.key);
        self.pending_index.push(PendingIndexEntry {
            key_length: record.key.len(),
            revision: record.position.revision,
            block: self.table.records.len(),
            key_count_delta: i8::from(record.after.is_some()) - i8::from(record.before.is_some()),
        });

        // With files of 8 MiB, a block has 16 KiB of records.
        if out.block_bytes() >= self.file_bytes / 512 {
            self.end_block(out)?;
        }
        Ok(())
    }

    /// Ends the unfinished block of records, if there is one.
    pub(super) fn end_block(&mut self, out: &mut BlockWriter<'_>) -> io::Result<()> {
        if let Some(first) = self.first_in_block.take() {
            self.table
                .records
                .push((out.end_compressed_block()?, first));
        }
        Ok(())
    }

    /// Ends the file, and returns its length.
    pub(super) fn finish(mut self, mut out: BlockWriter<'_>) -> io::Result<u64> {
        self.end_block(&mut out)?;

        let mut keys = &self.keys[..];
        let entries = self.pending_index.iter().map(|pending| IndexEntry {
            key: keys.split_off(..pending.key_length).unwrap_or_default(),
            revision: pending.revision,
            block: pending.block,
            key_count_delta: pending.key_count_delta,
        });
        let mut index: Vec<_> = entries.collect();
        // The sort is stable, so the changes of a key stay in their order.
        index.sort_by_key(|entry| entry.key);

        // With files of 8 MiB, a block has 128 index entries.
        for entries in index.chunks((self.file_bytes >> 16).max(4) as usize) {
            self.table.index.push(write_index_block(&mut out, entries)?);
        }
        out.finish(&self.table)
    }
}

fn write_index_block(
    out: &mut BlockWriter<'_>,
    entries: &[IndexEntry<'_>],
) -> io::Result<IndexBlock> {
    entries
        .iter()
        .try_for_each(|entry| out.append_encoded(entry))?;
    let key = |entry: &IndexEntry<'_>| Bytes::copy_from_slice(entry.key);
    Ok(IndexBlock {
        block: out.end_block()?,
        first_key: entries.first().map(key).unwrap_or_default(),
        last_key: entries.last().map(key).unwrap_or_default(),
        key_count_delta: entries
            .iter()
            .map(|entry| i64::from(entry.key_count_delta))
            .sum(),
    })
}

/// A complete history file. Its methods block on disk I/O.
pub struct HistoryFile {
    pub(super) span: RevisionSpan,
    /// Whether the file is known to contain nothing that a compaction at its last revision
    /// discards.
    pub(super) is_compacted: bool,
    blocks: BlockFile,
    table: OnceLock<Table>,
    pub(super) partial_key_counts: Box<Mutex<PartialKeyCounts>>,
    /// The intact blocks of records that a scan has found if the table is corrupt, each with its
    /// first change.
    scanned_blocks: OnceLock<Vec<(BlockLocation, Position)>>,
}

impl Deref for HistoryFile {
    type Target = BlockFile;

    fn deref(&self) -> &BlockFile {
        &self.blocks
    }
}

impl fmt::Debug for HistoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HistoryFile({}..={})", self.span.first, self.span.last)
    }
}

impl HistoryFile {
    pub(super) fn new(span: RevisionSpan, blocks: BlockFile) -> Self {
        Self {
            span,
            is_compacted: false,
            blocks,
            table: OnceLock::new(),
            partial_key_counts: Box::default(),
            scanned_blocks: OnceLock::new(),
        }
    }

    /// Reads the block of records with this number.
    pub(super) fn read_records(&self, number: usize) -> io::Result<Vec<u8>> {
        let found = self.table()?.records.get(number);
        self.read_compressed(
            found
                .ok_or_else(|| self.mark_corrupt("a block is missing"))?
                .0,
        )
    }

    /// The blocks of records, each with its first change. If the table is corrupt, only the intact
    /// blocks.
    pub(super) fn record_blocks(&self) -> &[(BlockLocation, Position)] {
        if let Some(found) = self.scanned_blocks.get() {
            return found;
        }

        match self.table() {
            Ok(table) => &table.records,
            Err(error) if is_corruption(&error) => self
                .scanned_blocks
                .get_or_init(|| self.scan_for_record_blocks()),
            Err(_) => &[],
        }
    }

    fn scan_for_record_blocks(&self) -> Vec<(BlockLocation, Position)> {
        let mut found = Vec::new();
        let mut offset = 0;
        while let Some(block) = self.scan_for_next_block(offset) {
            let content = self.read_compressed(block).unwrap_or_default();
            if let Ok((first, _)) = postcard::take_from_bytes::<Record<'_>>(&content) {
                found.push((block, first.position));
            }
            offset = block.end();
        }
        found
    }

    /// Reads the block of records in which a change would be.
    pub(super) fn read_records_at(&self, position: Position) -> Option<Vec<u8>> {
        let blocks = self.record_blocks();
        let started_blocks = blocks.partition_point(|(_, first)| *first <= position);
        let (block, _) = blocks.get(started_blocks.checked_sub(1)?)?;
        self.read_compressed(*block).ok()
    }

    /// Whether a revision in this file is known to have no changes. Only the first revision of a
    /// store has none.
    pub(super) fn is_revision_empty(&self, revision: Revision) -> bool {
        match self.record_blocks().first() {
            Some((block, first)) => block.length_block().offset == 0 && revision < first.revision,
            None => self.table().is_ok(),
        }
    }

    /// Reads the changes that remain of the file after a compaction at its last revision.
    pub(super) fn read_compacted_changes(&self) -> io::Result<Vec<KeyChange>> {
        let revision = self.span.last;
        let blocks = &self.table()?.records;
        // The revision may begin inside the last block that starts before it.
        let earlier = blocks.partition_point(|(_, first)| first.revision < revision);

        let mut changes = Vec::new();
        for number in earlier.saturating_sub(1)..blocks.len() {
            let block = self.read_records(number)?;
            let records = self.decode::<Record<'_>>(&block)?;
            let kept = records
                .iter()
                .filter(|record| record.position.revision == revision);
            changes.extend(kept.map(Record::to_compacted_change));
        }
        Ok(changes)
    }

    /// Returns the file's table of blocks, which is read once and then cached.
    pub(super) fn table(&self) -> io::Result<&Table> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }

        let table: Table = self.read_table()?;
        let is_possible =
            |index: &IndexBlock| index.key_count_delta.unsigned_abs() <= BLOCK_ELEMENTS_MAX as u64;
        if !table.index.iter().all(is_possible) {
            return Err(self.mark_corrupt("its table counts more keys than a block can have"));
        }
        Ok(self.table.get_or_init(|| table))
    }

    /// Reads and checks the whole file.
    pub(super) fn verify(&self) -> io::Result<()> {
        let table = self.table()?;
        for (block, _) in &table.records {
            self.read(block.length_block())?;
            self.decode::<Record<'_>>(&self.read_compressed(*block)?)?;
        }
        for index in &table.index {
            self.decode::<IndexEntry<'_>>(&self.read(index.block)?)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::block_file::tests::file_with_table;

    /// Queries add up the key counts of index blocks, so a forged count could overflow.
    #[test]
    fn forged_key_count_is_reported_as_corruption() {
        for (key_count_delta, is_corrupt) in [(-128, false), (i64::MIN, true), (i64::MAX, true)] {
            let mut table = Table::default();
            table.index.push(IndexBlock {
                block: BlockLocation::with_content(0, 0),
                first_key: "a".into(),
                last_key: "z".into(),
                key_count_delta,
            });
            let file =
                HistoryFile::new(RevisionSpan { first: 1, last: 2 }, file_with_table(&table));

            assert_eq!(
                file.table().is_err_and(|error| is_corruption(&error)),
                is_corrupt
            );
        }
    }
}
