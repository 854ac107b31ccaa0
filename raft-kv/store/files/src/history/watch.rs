//! Reads history files for a watcher whose next changes are no longer in memory.

use std::collections::BTreeSet;
use std::io;

use bytes::Bytes;
use raft_kv_api::{Change, KeyRange, Revision};
use raft_kv_state::history::KeyChange;
use raft_kv_state::large_value::read_skipping_evicted;

use super::Archive;
use super::file::{HistoryFile, IndexEntry, Position, Record, RevisionSpan, Value};

/// The maximum number of index blocks that a read consults in a file. If more have watched keys, it
/// is faster to read all records.
const INDEX_BLOCKS_PER_FILE_MAX: usize = 4;
/// A read ends after this many blocks without a matching change, so that other watchers are served.
const BLOCKS_PER_READ_MAX: usize = 256;
/// About how much memory an event takes without its keys and values.
pub const EVENT_OVERHEAD_BYTES: u64 = 256;

/// A read of a watcher's next changes from the history files.
#[derive(Debug)]
pub struct WatchRead {
    pub archive: Archive,
    pub keys: KeyRange,
    pub want_previous: bool,
    /// The compacted revision. A file may still have its previous key-values, which are not shown.
    pub compacted: Revision,
    pub from: Position,
    /// The read may leave out the changes of its first revision before the change of this key.
    pub resume_key: Option<Bytes>,
    /// The last revision to read. The files must have all revisions up to it.
    pub last: Revision,
    /// The approximate limit on the size of the events, though one event is always allowed.
    pub bytes_max: u64,
}

/// The result of a [`WatchRead`].
#[derive(Debug)]
pub struct WatchChunk {
    pub changes: Vec<Change>,
    /// Where to continue. If that is within a revision, it has more changes for the watcher.
    pub next: Position,
}

impl WatchRead {
    /// Reads the changes. Blocks on disk I/O.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn run(&self) -> io::Result<WatchChunk> {
        let mut chunk = WatchChunk {
            changes: Vec::new(),
            next: self.from,
        };

        let first = self.from.revision;
        let last = self.last;
        let mut blocks_read = 0;
        for (file, span) in self.archive.files_covering(RevisionSpan { first, last }) {
            if let Some(key) = &self.resume_key
                && span.contains(first)
            {
                chunk.next = chunk.next.max(block_start_of_change(file, first, key)?);
            }

            let blocks = self.candidate_blocks(file, chunk.next, &mut blocks_read)?;
            self.read_blocks_into(file, span, blocks, &mut chunk)?;
            if !chunk.changes.is_empty() || blocks_read >= BLOCKS_PER_READ_MAX {
                break;
            }
        }

        Ok(chunk)
    }

    /// The numbers of the record blocks that may have changes for the watcher. Counts these blocks
    /// and the index blocks in `blocks_read`.
    fn candidate_blocks(
        &self,
        file: &HistoryFile,
        from: Position,
        blocks_read: &mut usize,
    ) -> io::Result<BTreeSet<usize>> {
        let table = file.table()?;
        // `from` may be inside the last block that starts at or before it.
        let started_blocks = table.records.partition_point(|(_, first)| *first <= from);
        let all = started_blocks.saturating_sub(1)..table.records.len();

        let index = table.index_blocks_for(&self.keys);
        let mut blocks = BTreeSet::new();
        if index.len() > INDEX_BLOCKS_PER_FILE_MAX {
            blocks.extend(all);
        } else {
            for index in index {
                for entry in file.decode::<IndexEntry<'_>>(&file.read(index.block)?)? {
                    if all.contains(&entry.block) && self.keys.contains(entry.key) {
                        blocks.insert(entry.block);
                    }
                }
            }
        }

        *blocks_read += index.len() + blocks.len();
        Ok(blocks)
    }

    /// Adds the changes in these blocks to the chunk, until it is full.
    fn read_blocks_into(
        &self,
        file: &HistoryFile,
        span: RevisionSpan,
        blocks: BTreeSet<usize>,
        chunk: &mut WatchChunk,
    ) -> io::Result<()> {
        let mut bytes = 0;
        'blocks: for block in blocks {
            for record in file.decode::<Record<'_>>(&file.read_records(block)?)? {
                let Position {
                    revision,
                    change_index,
                } = record.position;
                if revision > span.last {
                    break 'blocks;
                }
                if record.position < chunk.next || !self.keys.contains(record.key) {
                    continue;
                }

                let open_change = chunk
                    .changes
                    .last_mut()
                    .filter(|change| change.revision == revision);
                // Check the size limit before each change, when it is known whether the last
                // revision is complete. The chunk may end within a revision, because one may be
                // larger than the memory.
                if bytes > self.bytes_max {
                    let change_index = if open_change.is_some() {
                        change_index
                    } else {
                        0
                    };
                    chunk.next = Position {
                        revision,
                        change_index,
                    };
                    return Ok(());
                }

                let change = self.to_key_change(&record, &mut bytes);
                // Building the event needs no disk read, because the items were just decoded with
                // their values.
                let (event, _) =
                    read_skipping_evicted(|fetch| change.to_event(self.want_previous, fetch));
                match open_change {
                    Some(change) => change.events.extend(event),
                    None => chunk.changes.push(Change {
                        revision,
                        events: event.into_iter().collect(),
                    }),
                }
            }
        }

        let revision = span.last + 1;
        chunk.next = Position {
            revision,
            change_index: 0,
        };
        Ok(())
    }

    /// Copies what the watcher needs of a record, and adds its size to `bytes`.
    fn to_key_change(&self, record: &Record<'_>, bytes: &mut u64) -> KeyChange {
        let before = if self.want_previous {
            record.before
        } else {
            record.before.map(Value::without_value)
        };
        let to_item = |value: Value<'_>| value.to_item(record.key);
        let change = if record.position.revision == self.compacted {
            record.to_compacted_change()
        } else {
            KeyChange {
                before: before.map(to_item),
                after: record.after.map(to_item),
            }
        };

        let sizes = change
            .items()
            .map(|item| item.key().len() + item.value_len());
        *bytes += EVENT_OVERHEAD_BYTES + sizes.sum::<usize>() as u64;
        change
    }
}

/// The first position in the block that has the change of a key at a revision. The start of the
/// revision if there is no such change.
fn block_start_of_change(
    file: &HistoryFile,
    revision: Revision,
    key: &Bytes,
) -> io::Result<Position> {
    let table = file.table()?;
    for index in table.index_blocks_for(&KeyRange::Key(key.clone())) {
        for entry in file.decode::<IndexEntry<'_>>(&file.read(index.block)?)? {
            if entry.revision == revision
                && entry.key == key
                && let Some(&(_, start)) = table.records.get(entry.block)
            {
                return Ok(start);
            }
        }
    }

    Ok(Position {
        revision,
        change_index: 0,
    })
}
