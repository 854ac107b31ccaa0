//! Encodes and decodes changes for transfer between members, as the blocks of an
//! [object](crate::fetch_objects::StoreObject::History).

use std::ops::Range;
use std::sync::Arc;

use raft_kv_api::Revision;
use raft_node_replica::fetch::Block;
use raft_node_replica::wire::BlockId;

use super::Archive;
use super::file::{HistoryFile, Position, Record, RevisionSize, RevisionSpan};

/// The next changes of a file that a node fetches.
#[derive(Debug)]
pub struct FetchedChanges {
    /// The revisions of the whole file.
    pub(super) span: RevisionSpan,
    /// The approximate usual size of a history file.
    pub(super) file_bytes: u64,
    /// The fetched changes, one in each block, in ascending order.
    pub(super) blocks: Vec<Block>,
    /// Whether these changes are the first of the file.
    pub(super) is_first: bool,
    /// Whether these changes are the last of the file.
    pub(super) is_last: bool,
}

fn position_of_block(block: BlockId) -> Position {
    Position {
        revision: block.major,
        change_index: block.minor as usize,
    }
}

/// Decodes the change in a fetched block. None if the block is empty, or its content is invalid.
pub(super) fn decode_record(block: &Block) -> Option<Record<'_>> {
    let (record, rest) = postcard::take_from_bytes::<Record<'_>>(&block.content).ok()?;
    let is_change = record.before.is_some() || record.after.is_some();
    (is_change && rest.is_empty() && record.position == position_of_block(block.id))
        .then_some(record)
}

/// The size of the revision, as a fetched block states it. None if the block's content is invalid.
pub(super) fn decode_revision_size(block: &Block) -> Option<RevisionSize> {
    if block.id.minor == 0 && block.content.is_empty() {
        return Some(RevisionSize::default());
    }
    Some(decode_record(block)?.revision_size)
}

/// Reads the changes that one fetch request of a peer asks for, even from corrupt files.
pub struct ChangeReader<'a> {
    archive: &'a Archive,
    compacted: Revision,
    /// The block of records that was read last. It probably has the next change too.
    content: Vec<u8>,
    /// The position of each record in `content`, with its range of bytes, in ascending order.
    records: Vec<(Position, Range<usize>)>,
}

impl<'a> ChangeReader<'a> {
    /// Creates a reader. The changes of the revision `compacted` are read without their previous
    /// key-values.
    pub fn new(archive: &'a Archive, compacted: Revision) -> Self {
        Self {
            archive,
            compacted,
            content: Vec::new(),
            records: Vec::new(),
        }
    }

    /// Appends a change's encoded block to `out`. Returns whether this node has an intact copy.
    pub fn read(&mut self, block: BlockId, out: &mut Vec<u8>) -> bool {
        let position = position_of_block(block);
        if self.copy_record(position, out) {
            return true;
        }

        self.archive
            .files_that_may_contain(position.revision)
            .any(|file| {
                self.load_block_at(file, position);
                self.copy_record(position, out)
                    || position.change_index == 0 && file.is_revision_empty(position.revision)
            })
    }

    /// Reads the block of records in which a change would be.
    fn load_block_at(&mut self, file: &Arc<HistoryFile>, position: Position) {
        self.records.clear();
        self.content = file.read_records_at(position).unwrap_or_default();

        let mut rest = &self.content[..];
        while let Ok((record, after)) = postcard::take_from_bytes::<Record<'_>>(rest) {
            let range = self.content.len() - rest.len()..self.content.len() - after.len();
            self.records.push((record.position, range));
            rest = after;
        }
    }

    fn copy_record(&self, position: Position, out: &mut Vec<u8>) -> bool {
        let nth = self.records.binary_search_by_key(&position, |(at, _)| *at);
        let range = nth.ok().and_then(|nth| self.records.get(nth));
        let Some(bytes) = range.and_then(|(_, range)| self.content.get(range.clone())) else {
            return false;
        };
        let Ok(record) = postcard::from_bytes::<Record<'_>>(bytes) else {
            return false;
        };

        // Strip the previous key-value at the compacted revision. A file still has it, unless its
        // writer knew of the compaction.
        if position.revision == self.compacted {
            return postcard::to_extend(&record.without_previous_value(), out).is_ok();
        }
        if record.lacks_previous_value() {
            return false;
        }
        out.extend_from_slice(bytes);
        true
    }
}
