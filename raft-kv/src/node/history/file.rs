//! A history file: all changes of some consecutive revisions. It is written once and never changed.
//!
//! # Format
//!
//! The name is `history-CLUSTER-FIRST-LAST`: the first four bytes of the cluster id in hex, and the
//! revisions with 20 digits each. The content is a sequence of blocks:
//!
//! | blocks | content |
//! |---|---|
//! | any number | [`Record`]s: the changes in their order |
//! | any number | [`IndexEntry`]s: one for each change, sorted by key, then by revision |
//! | one | the [`Table`] of all blocks before it |
//! | one | the offset of the table, 8 bytes, little-endian |
//!
//! The types are encoded with postcard, without anything between them. Each block ends with a
//! CRC-32C, little-endian, of the file's name, the block's offset (8 bytes, little-endian) and its
//! content. So a block is valid only at its place.
//!
//! A record has the key-values before and after its change. So no file depends on another one, and
//! each can be removed, or sent to another node, by itself.

use std::fmt;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use raft_core::ClusterId;
use raft_log::FileHandle;
use serde::{Deserialize, Serialize, Serializer};

use crate::api::{KeyRange, Revision};
use crate::store::history::{History, Item, Metadata};
use crate::wire::Span;

/// The names of all files of the history begin with this, also those of incomplete ones.
pub(super) const PREFIX: &str = "history-";
const VERSION: u8 = 1;
const CHECKSUM_BYTES: u64 = 4;
const LAST_BLOCK_BYTES: u64 = 8 + CHECKSUM_BYTES;
const WRITE_BYTES: usize = 256 << 10;
/// A sync of the log may have to wait for this much of a large file.
const SYNC_BYTES: u64 = 8 << 20;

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
    fn of(item: &'a Item) -> Self {
        Self {
            numbers: item.metadata().all(),
            owner: item.owner(),
            value: item.value(),
        }
    }

    pub(super) fn without_value(self) -> Self {
        Self { value: &[], ..self }
    }

    pub(super) fn to_item(self, key: &[u8]) -> Item {
        let [create_revision, mod_revision, version, lease] = self.numbers;
        let numbers = Metadata {
            create_revision,
            mod_revision,
            version,
            lease,
        };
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

/// The blocks of a file. It takes about a thousandth of the file's size.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Table {
    /// Always 1.
    version: u8,
    /// The blocks of records, each with its first change.
    pub(super) records: Vec<(Block, Position)>,
    pub(super) index: Vec<IndexBlock>,
}

/// The place of a block in its file. The length includes the checksum.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Block {
    offset: u64,
    bytes: u64,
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

/// Without this, serde would encode one byte at a time.
fn as_bytes<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(bytes)
}

fn checksum(name_checksum: u32, offset: u64, content: &[u8]) -> [u8; 4] {
    crc32c_append(crc32c_append(name_checksum, &offset.to_le_bytes()), content).to_le_bytes()
}

/// Writes the changes of some revisions to a file that will get this name, and returns its length.
/// The caller syncs the end of it. The blocks are sized for files of about `file_bytes`.
pub(super) fn write(
    file: &dyn FileHandle,
    name: &str,
    (history, span): (&History, Span),
    file_bytes: u64,
    is_cancelled: &dyn Fn() -> bool,
) -> io::Result<u64> {
    // With files of 8 MiB, these are 16 KiB of records, and 128 index entries.
    let (block_bytes, block_entries) = (file_bytes / 512, (file_bytes >> 16).max(4));
    let mut out = BlockWriter {
        file,
        name_checksum: crc32c(name.as_bytes()),
        buffer: Vec::with_capacity(2 * WRITE_BYTES),
        written: 0,
        block_start: 0,
        is_cancelled,
    };
    let mut table = Table {
        version: VERSION,
        ..Table::default()
    };
    let (mut index, mut first) = (Vec::new(), None);
    let revisions = history.iter_from(span.first);
    for (revision, changes) in revisions.take_while(|(revision, _)| *revision <= span.last) {
        for (nth, change) in changes.iter().enumerate() {
            let (position, key) = (Position { revision, nth }, change.key().unwrap_or_default());
            let before = change.before.as_ref().map(Value::of);
            let after = change.after.as_ref().map(Value::of);
            out.add(&Record {
                position,
                key,
                before,
                after,
            })?;
            index.push(IndexEntry {
                key,
                revision,
                block: table.records.len(),
                added: i8::from(after.is_some()) - i8::from(before.is_some()),
            });
            let start = *first.get_or_insert(position);
            if out.block_bytes() >= block_bytes {
                table.records.push((out.end_block()?, start));
                first = None;
            }
        }
    }
    if let Some(start) = first {
        table.records.push((out.end_block()?, start));
    }
    // The sort is stable, so the changes of a key stay in their order.
    index.sort_by_key(|entry| entry.key);
    for entries in index.chunks(block_entries as usize) {
        table.index.push(out.index_block(entries)?);
    }
    out.add(&table)?;
    let table = out.end_block()?;
    out.buffer.extend(table.offset.to_le_bytes());
    out.end_block()?;
    out.flush()?;
    Ok(out.written)
}

struct BlockWriter<'a> {
    file: &'a dyn FileHandle,
    name_checksum: u32,
    /// The bytes after those that are `written`.
    buffer: Vec<u8>,
    written: u64,
    /// Where the unfinished block begins in the buffer.
    block_start: usize,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl BlockWriter<'_> {
    fn add(&mut self, value: &impl Serialize) -> io::Result<()> {
        let added = postcard::to_io(value, &mut self.buffer);
        added.map(drop).map_err(io::Error::other)
    }

    fn block_bytes(&self) -> u64 {
        (self.buffer.len() - self.block_start) as u64
    }

    fn end_block(&mut self) -> io::Result<Block> {
        let offset = self.written + self.block_start as u64;
        let content = self.buffer.get(self.block_start..).unwrap_or_default();
        let checksum = checksum(self.name_checksum, offset, content);
        self.buffer.extend(checksum);
        let bytes = self.block_bytes();
        if self.buffer.len() >= WRITE_BYTES {
            self.flush()?;
        }
        self.block_start = self.buffer.len();
        Ok(Block { offset, bytes })
    }

    fn index_block(&mut self, entries: &[IndexEntry<'_>]) -> io::Result<IndexBlock> {
        entries.iter().try_for_each(|entry| self.add(entry))?;
        let key = |entry: &IndexEntry<'_>| Bytes::copy_from_slice(entry.key);
        Ok(IndexBlock {
            block: self.end_block()?,
            first_key: entries.first().map(key).unwrap_or_default(),
            last_key: entries.last().map(key).unwrap_or_default(),
            added: entries.iter().map(|entry| i64::from(entry.added)).sum(),
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the node is stopping"));
        }
        append(self.file, self.written, &self.buffer)?;
        self.written += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

/// Writes at the end of a file, and syncs a large file from time to time.
pub(super) fn append(file: &dyn FileHandle, offset: u64, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, offset)?;
    if offset / SYNC_BYTES != (offset + bytes.len() as u64) / SYNC_BYTES {
        file.sync_data()?;
    }
    Ok(())
}

/// Opens a file for reading. Each read does that, because a node may have more history files than
/// it can keep open.
pub(super) type Open = dyn Fn(&Path) -> io::Result<Box<dyn FileHandle>> + Send + Sync;

/// A complete file. Its methods wait for the disk.
pub struct HistoryFile {
    pub(super) span: Span,
    pub(super) bytes: u64,
    pub(super) path: PathBuf,
    name_checksum: u32,
    open: Arc<Open>,
    table: OnceLock<Table>,
    /// What a reader has found to be wrong. The node then replaces the file.
    pub(super) damage: OnceLock<String>,
}

impl fmt::Debug for HistoryFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HistoryFile({}..={})", self.span.first, self.span.last)
    }
}

impl HistoryFile {
    /// `name` is the final name, even if the file is still at another `path`.
    pub(super) fn new(path: PathBuf, name: &str, span: Span, bytes: u64, open: Arc<Open>) -> Self {
        Self {
            span,
            bytes,
            path,
            name_checksum: crc32c(name.as_bytes()),
            open,
            table: OnceLock::new(),
            damage: OnceLock::new(),
        }
    }

    /// Marks the file as damaged, and returns the error for the reader.
    pub(super) fn damaged(&self, why: impl fmt::Display) -> io::Error {
        let why = self.damage.get_or_init(|| why.to_string());
        let what = format!("{}: {why}", self.path.display());
        io::Error::new(ErrorKind::InvalidData, what)
    }

    /// Reads some bytes, which `is_sound` must accept.
    pub(super) fn read_at(
        &self,
        place: Range<u64>,
        is_sound: impl Fn(&[u8]) -> bool,
    ) -> io::Result<Vec<u8>> {
        let Range { start, end } = place;
        if start > end || end > self.bytes {
            return Err(self.damaged("it is too short"));
        }
        let file = (self.open)(&self.path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.damaged(error),
            // For example, too many files are open. That says nothing about this one.
            _ => error,
        })?;
        let read = || {
            let (mut bytes, mut filled) = (vec![0; (end - start) as usize], 0);
            while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
                match file.read_at(rest, start + filled as u64)? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    read => filled += read,
                }
            }
            let wrong = || io::Error::other(format!("wrong checksum of the block at byte {start}"));
            is_sound(&bytes).then_some(bytes).ok_or_else(wrong)
        };
        // One failed read is no reason to give up the file.
        let read = read().or_else(|_| read());
        read.map_err(|error| self.damaged(error))
    }

    /// Reads the content of a block.
    pub(super) fn read(&self, Block { offset, bytes }: Block) -> io::Result<Vec<u8>> {
        let mut content = self.read_at(offset..offset.saturating_add(bytes), |block| {
            let parts = block.split_last_chunk();
            parts
                .is_some_and(|(content, sum)| *sum == checksum(self.name_checksum, offset, content))
        })?;
        content.truncate((bytes - CHECKSUM_BYTES) as usize);
        Ok(content)
    }

    /// Reads the block of records with this number.
    pub(super) fn read_records(&self, number: usize) -> io::Result<Vec<u8>> {
        let found = self.table()?.records.get(number);
        self.read(found.ok_or_else(|| self.damaged("a block is missing"))?.0)
    }

    /// Decodes the content of a block.
    pub(super) fn decode<'a, T: Deserialize<'a>>(&self, mut rest: &'a [u8]) -> io::Result<Vec<T>> {
        let mut all = Vec::new();
        while !rest.is_empty() {
            let next = postcard::take_from_bytes(rest).map_err(|error| self.damaged(error))?;
            all.push(next.0);
            rest = next.1;
        }
        Ok(all)
    }

    /// The table. It stays in memory after the first call.
    pub(super) fn table(&self) -> io::Result<&Table> {
        if let Some(table) = self.table.get() {
            return Ok(table);
        }
        let end = self.bytes.saturating_sub(LAST_BLOCK_BYTES);
        let last = self.read(Block {
            offset: end,
            bytes: LAST_BLOCK_BYTES,
        })?;
        let offset = u64::from_le_bytes(last.try_into().unwrap_or_default());
        let bytes = end.saturating_sub(offset);
        let content = self.read(Block { offset, bytes })?;
        if content.first() != Some(&VERSION) {
            return Err(self.damaged("this release does not know its version"));
        }
        let table = postcard::from_bytes(&content).map_err(|error| self.damaged(error))?;
        Ok(self.table.get_or_init(|| table))
    }

    /// Reads and checks the whole file.
    pub(super) fn verify(&self) -> io::Result<()> {
        let table = self.table()?;
        for (block, _) in &table.records {
            self.decode::<Record<'_>>(&self.read(*block)?)?;
        }
        for index in &table.index {
            self.decode::<IndexEntry<'_>>(&self.read(index.block)?)?;
        }
        Ok(())
    }
}
