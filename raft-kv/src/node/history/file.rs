//! A history file: all changes of some consecutive revisions. It is written once and never changed.
//!
//! # Format
//!
//! The name is `history-CLUSTER-FIRST-LAST`: the first four bytes of the cluster id in hex, and the
//! revisions with 20 digits each. The content is a sequence of [blocks](crate::node::blocks):
//!
//! | blocks | content |
//! |---|---|
//! | any number, compressed | [`Record`]s: the changes in their order |
//! | any number | [`IndexEntry`]s: one for each change, sorted by key, then by revision |
//! | two | the [`Table`] and its offset |
//!
//! A record has the key-values before and after its change. So no file depends on another one, and
//! each can be removed, or sent to another node, by itself. The two values are often almost equal,
//! so that the second one takes little space. If the writer knew of a compaction at the revision of
//! a record, the key-value before the change is [compacted](Item::compacted).

use std::ops::Deref;
use std::sync::OnceLock;
use std::{fmt, io};

use bytes::Bytes;
use raft_core::ClusterId;
use raft_log::FileHandle;
use serde::{Deserialize, Serialize};

use crate::api::{KeyRange, Revision};
use crate::node::blocks::{Block, BlockFile, BlockWriter, as_bytes};
use crate::store::history::KeyChange;
use crate::store::{Item, Metadata};
use crate::wire::Span;

/// The names of all files of the history begin with this, also those of incomplete ones.
pub(super) const PREFIX: &str = "history-";

/// The name of a file.
pub(super) fn name(cluster: ClusterId, Span { first, last }: Span) -> String {
    let [a, b, c, d, ..] = cluster.0;
    let cluster = u32::from_be_bytes([a, b, c, d]);
    format!("{PREFIX}{cluster:08x}-{first:020}-{last:020}")
}

/// The revisions of the file with this name, if it is a complete file of this cluster.
pub(super) fn span_of(cluster: ClusterId, found: &str) -> Option<Span> {
    let mut numbers = found.rsplit('-').map(|number| number.parse::<i64>().ok());
    let mut next = || u64::try_from(numbers.next()??).ok();
    let (last, first) = (next()?, next()?);
    let span = Span { first, last };
    (first <= last && name(cluster, span) == found).then_some(span)
}

/// The address of a change. It is the same on all nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    pub revision: Revision,
    /// The number of earlier changes in this revision.
    pub nth: usize,
}

/// A change of a key.
#[derive(Serialize, Deserialize)]
pub(super) struct Record<'a> {
    pub(super) position: Position,
    #[serde(serialize_with = "as_bytes")]
    pub(super) key: &'a [u8],
    pub(super) before: Option<Value<'a>>,
    pub(super) after: Option<Value<'a>>,
}

impl Record<'_> {
    /// The change, after a compaction at its revision.
    pub(super) fn compacted(&self) -> KeyChange {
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
    numbers: [u64; 4],
    #[serde(serialize_with = "as_bytes")]
    owner: &'a [u8],
    #[serde(serialize_with = "as_bytes")]
    pub(super) value: &'a [u8],
}

impl<'a> Value<'a> {
    fn of((item, value): (&'a Item, &'a [u8])) -> Self {
        Self {
            numbers: item.metadata().all(),
            owner: item.owner(),
            value,
        }
    }

    pub(super) fn without_value(self) -> Self {
        Self { value: &[], ..self }
    }

    pub(super) fn to_item(self, key: &[u8]) -> Item {
        // Only checkpoints need the step.
        let numbers = Metadata::from_all(self.numbers, 0);
        Item::new(key, self.value, self.owner, numbers)
    }
}

/// Says where the record of a change is.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexEntry<'a> {
    #[serde(serialize_with = "as_bytes")]
    pub(super) key: &'a [u8],
    pub(super) revision: Revision,
    /// The number of the block with the record, from 0.
    pub(super) block: usize,
    /// 1 if the change created the key, -1 if it deleted the key, and otherwise 0.
    pub(super) added: i8,
}

/// The blocks of a file. It takes less than a hundredth of the file's size.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Table {
    /// The blocks of records, each with its first change.
    pub(super) records: Vec<(Block, Position)>,
    pub(super) index: Vec<IndexBlock>,
}

/// A block of index entries.
#[derive(Serialize, Deserialize)]
pub(super) struct IndexBlock {
    pub(super) block: Block,
    pub(super) first_key: Bytes,
    pub(super) last_key: Bytes,
    /// The sum of `added` of its entries. With it, counting keys needs to read few blocks.
    pub(super) added: i64,
}

impl Table {
    /// The blocks of the index that may have keys of a range.
    pub(super) fn index_of(&self, keys: &KeyRange) -> &[IndexBlock] {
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
    // With files of 8 MiB, these are 16 KiB of records, and 128 index entries.
    let (block_bytes, block_entries) = (file_bytes / 512, (file_bytes >> 16).max(4));
    let (mut out, mut table) = (BlockWriter::new(file, name, is_cancelled), Table::default());
    let (mut keys, mut places, mut first) = (Vec::new(), Vec::new(), None);
    let changes = revisions.flat_map(|(revision, changes)| {
        let position = move |nth| Position { revision, nth };
        (0..).map(position).zip(changes)
    });
    for (position, change) in Item::prefetching(changes, |(_, change)| change.items()) {
        add_record(&mut out, position, change)?;
        // Copies next to each other are sorted much faster than the keys in their items.
        let key = change.key().unwrap_or_default();
        keys.extend_from_slice(key);
        let added = i8::from(change.after.is_some()) - i8::from(change.before.is_some());
        places.push((key.len(), position.revision, table.records.len(), added));
        let start = *first.get_or_insert(position);
        if out.block_bytes() >= block_bytes {
            table.records.push((out.end_compressed_block()?, start));
            first = None;
        }
    }
    if let Some(start) = first {
        table.records.push((out.end_compressed_block()?, start));
    }
    let mut keys = &keys[..];
    let entry = |(length, revision, block, added)| IndexEntry {
        key: keys.split_off(..length).unwrap_or_default(),
        revision,
        block,
        added,
    };
    let mut index: Vec<_> = places.into_iter().map(entry).collect();
    // The sort is stable, so the changes of a key stay in their order.
    index.sort_by_key(|entry| entry.key);
    for entries in index.chunks(block_entries as usize) {
        table.index.push(index_block(&mut out, entries)?);
    }
    out.finish(&table)
}

fn add_record(out: &mut BlockWriter<'_>, position: Position, change: &KeyChange) -> io::Result<()> {
    let (before, after) = (change.before.as_ref(), change.after.as_ref());
    let old = before.map(Item::read_value).transpose()?;
    let new = after.map(Item::read_value).transpose()?;
    out.add(&Record {
        position,
        key: change.key().unwrap_or_default(),
        before: before.zip(old.as_deref()).map(Value::of),
        after: after.zip(new.as_deref()).map(Value::of),
    })
}

fn index_block(out: &mut BlockWriter<'_>, entries: &[IndexEntry<'_>]) -> io::Result<IndexBlock> {
    entries.iter().try_for_each(|entry| out.add(entry))?;
    let key = |entry: &IndexEntry<'_>| Bytes::copy_from_slice(entry.key);
    Ok(IndexBlock {
        block: out.end_block()?,
        first_key: entries.first().map(key).unwrap_or_default(),
        last_key: entries.last().map(key).unwrap_or_default(),
        added: entries.iter().map(|entry| i64::from(entry.added)).sum(),
    })
}

/// A complete file. Its methods wait for the disk.
pub struct HistoryFile {
    pub(super) span: Span,
    /// Whether it is known to have nothing that a compaction at its last revision discards.
    pub(super) is_compacted: bool,
    blocks: BlockFile,
    table: OnceLock<Table>,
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
    pub(super) fn new(span: Span, blocks: BlockFile) -> Self {
        let table = OnceLock::new();
        Self {
            span,
            is_compacted: false,
            blocks,
            table,
        }
    }

    /// Reads the block of records with this number.
    pub(super) fn read_records(&self, number: usize) -> io::Result<Vec<u8>> {
        let found = self.table()?.records.get(number);
        self.read_compressed(found.ok_or_else(|| self.damaged("a block is missing"))?.0)
    }

    /// Reads what a compaction at its last revision leaves of it.
    pub(super) fn read_compacted(&self) -> io::Result<Vec<KeyChange>> {
        let revision = self.span.last;
        let blocks = &self.table()?.records;
        // The revision may begin inside the last block that starts before it.
        let earlier = blocks.partition_point(|(_, first)| first.revision < revision);

        let mut changes = Vec::new();
        for number in earlier.saturating_sub(1)..blocks.len() {
            let block = self.read_records(number)?;
            let records = self.decode::<Record<'_>>(&block)?;
            let kept = records.iter().filter(|it| it.position.revision == revision);
            changes.extend(kept.map(Record::compacted));
        }
        Ok(changes)
    }

    /// The table. It stays in memory after the first call.
    pub(super) fn table(&self) -> io::Result<&Table> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }
        let table = self.read_table()?;
        Ok(self.table.get_or_init(|| table))
    }

    /// Reads and checks the whole file.
    pub(super) fn verify(&self) -> io::Result<()> {
        let table = self.table()?;
        for (block, _) in &table.records {
            self.decode::<Record<'_>>(&self.read_compressed(*block)?)?;
        }
        for index in &table.index {
            self.decode::<IndexEntry<'_>>(&self.read(index.block)?)?;
        }
        Ok(())
    }
}
