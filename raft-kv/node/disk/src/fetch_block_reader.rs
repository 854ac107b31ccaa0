//! Reads blocks of [objects](raft_node_replica::fetch_objects) from the files of this node, for
//! another member or for this one. It may wait for the disk, so a [`Worker`](crate::Worker) runs
//! it.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_log::salvage::Remains;
use raft_log::{
    Files, OwnedRecord, RecordId, SnapshotId, SnapshotReadError, SnapshotReader, Snapshots,
};
use raft_node_machine::wire::SnapshotFile;
use raft_node_replica::fetch::pack_blocks;
use raft_node_replica::type_conversions::snapshot_id;
use raft_node_replica::wire::{
    self, EntryRun, FetchRequest, INVENTORY_ITEMS_MAX, Inventory, ListedSnapshot,
};
use raft_node_replica::{Backend, LogEnd, ObjectToRead};

use crate::BackendWorker;

/// The maximum size of a block of a snapshot file.
const SNAPSHOT_BLOCK_BYTES_MAX: u32 = 4096;
/// The approximate number of bytes of log entries that are read at once.
const READ_AHEAD_BYTES: usize = 256 << 10;

pub(crate) struct ObjectReader<F: Files> {
    files: F,
    dir: PathBuf,
    snapshots: Snapshots<F>,
    /// Open readers of the snapshots that were offered to other members. They keep the files
    /// readable after newer snapshots replace them.
    held_snapshots: BTreeMap<SnapshotFile, SnapshotReader<F>>,
    /// The cached scan of the readable entries and snapshots, with the end of the log at the time
    /// of the scan.
    salvage_scan: Option<(LogEnd, Remains<F>)>,
}

/// The blocks that were read for the response to a fetch request.
pub(crate) struct ReadBlocks {
    pub(crate) blocks: Bytes,
    /// Why a block of a snapshot file could not be read.
    pub(crate) error: Option<String>,
}

impl<F: Files> ObjectReader<F> {
    pub(crate) fn new(files: F, dir: &Path, snapshots: Snapshots<F>) -> Self {
        Self {
            files,
            dir: dir.to_path_buf(),
            snapshots,
            held_snapshots: BTreeMap::new(),
            salvage_scan: None,
        }
    }

    /// Keeps a snapshot open for other members. If it cannot be opened, this node has no copy to
    /// serve.
    pub(crate) fn hold_snapshot(&mut self, file: SnapshotFile) {
        if let Ok(reader) = self.snapshots.open(&snapshot_id(file)) {
            self.held_snapshots.insert(file, reader);
        }
    }

    pub(crate) fn release_snapshot(&mut self, file: SnapshotFile) {
        self.held_snapshots.remove(&file);
    }

    pub(crate) fn read<B: Backend>(
        &mut self,
        request: &FetchRequest,
        object: ObjectToRead<B::Object>,
        backend: &impl BackendWorker<B, F>,
    ) -> ReadBlocks {
        let mut error = None;
        let blocks = match object {
            ObjectToRead::Snapshot { file, log_end } => {
                self.read_snapshot(request, file, log_end, &mut error)
            }
            ObjectToRead::Entries { term, log_end } => self.read_entries(request, term, log_end),
            ObjectToRead::Inventory { log_end } => {
                // Discard the cached scan if the log's end has changed. A repair first requests
                // this inventory, and its later requests reuse the scan, because a scan reads the
                // whole log.
                if let Some((scanned_at, _)) = &self.salvage_scan
                    && *scanned_at != log_end
                {
                    self.salvage_scan = None;
                }
                let inventory = self
                    .salvage_scan(log_end)
                    .map(inventory_of_readable_data)
                    .unwrap_or_default();
                pack_blocks(request, |_, out| {
                    out.extend(wire::encode_inventory(&inventory));
                    true
                })
            }
            ObjectToRead::Backend(object) => backend.read_blocks(request, object),
            ObjectToRead::Unknown => pack_blocks(request, |_, _| false),
        };
        ReadBlocks { blocks, error }
    }

    /// Returns the readable entries and snapshots in the files. Scans the files unless a scan is
    /// cached.
    fn salvage_scan(&mut self, log_end: LogEnd) -> Option<&Remains<F>> {
        if self.salvage_scan.is_none() {
            let scanned = Remains::scan(self.files.clone(), &self.dir);
            self.salvage_scan = scanned.ok().map(|remains| (log_end, remains));
        }
        self.salvage_scan.as_ref().map(|(_, remains)| remains)
    }

    fn read_snapshot(
        &mut self,
        request: &FetchRequest,
        file: SnapshotFile,
        log_end: Option<LogEnd>,
        error: &mut Option<String>,
    ) -> Bytes {
        let id = snapshot_id(file);
        // Read from the salvage scan only if a repair's inventory request has already cached one.
        // Other requests are not worth a scan.
        if let Some(log_end) = log_end
            && self.salvage_scan.is_some()
        {
            return self.read_corrupt_snapshot(request, id, log_end);
        }

        let opened;
        let reader = match self.held_snapshots.get(&file) {
            Some(held) => Some(held),
            None => {
                opened = self.snapshots.open(&id);
                if let Err(SnapshotReadError::Io(failure)) = &opened {
                    *error = Some(failure.to_string());
                }
                opened.as_ref().ok()
            }
        };

        pack_blocks(request, |block, out| {
            let Some(reader) = reader else {
                return false;
            };
            if block.minor > SNAPSHOT_BLOCK_BYTES_MAX {
                return false;
            }

            out.resize(block.minor as usize, 0);
            match reader.read_at(out, block.major) {
                Ok(read) => read == out.len(),
                Err(why) => {
                    *error = Some(why.to_string());
                    false
                }
            }
        })
    }

    fn read_corrupt_snapshot(
        &mut self,
        request: &FetchRequest,
        id: SnapshotId,
        log_end: LogEnd,
    ) -> Bytes {
        let last = RecordId {
            index: id.index,
            term: id.term,
        };
        // Serve nothing if this node has only a different snapshot file for the same entry, as
        // happens with different settings. The receiver would accept that file's first blocks, and
        // no later ones would fit them.
        let has_no_other_file = |remains: &&Remains<F>| {
            let mut same_entry_snapshots = remains.snapshots();
            same_entry_snapshots.retain(|other| other.index == id.index && other.term == id.term);
            same_entry_snapshots.is_empty() || same_entry_snapshots.contains(&id)
        };
        let remains = self.salvage_scan(log_end).filter(has_no_other_file);
        let copies = remains.map(|remains| remains.open_snapshot(last));

        pack_blocks(request, |block, out| {
            let length = block.minor.min(SNAPSHOT_BLOCK_BYTES_MAX) as usize;
            let part = copies
                .as_ref()
                .and_then(|copies| copies.read_part(block.major, length));
            let Some(part) = part else {
                return false;
            };
            out.extend(part);
            true
        })
    }

    fn read_entries(&mut self, request: &FetchRequest, term: u64, log_end: LogEnd) -> Bytes {
        let Some(remains) = self.salvage_scan(log_end) else {
            return pack_blocks(request, |_, _| false);
        };

        let mut read_ahead: Vec<OwnedRecord> = Vec::new();
        let mut has_changed = false;
        let blocks = pack_blocks(request, |block, out| {
            let index = block.major;
            let find = |read_ahead: &[OwnedRecord]| {
                read_ahead.binary_search_by_key(&index, |record| record.index)
            };
            if find(&read_ahead).is_err() && remains.contains(RecordId { index, term }) {
                read_ahead = remains.read(RecordId { index, term }, READ_AHEAD_BYTES);
                has_changed |= read_ahead.is_empty();
            }

            let Some(record) = find(&read_ahead).ok().and_then(|nth| read_ahead.get(nth)) else {
                return false;
            };
            out.push(record.kind);
            out.extend_from_slice(&record.payload);
            true
        });

        // The files have changed since the scan, so the next request needs another one.
        if has_changed {
            self.salvage_scan = None;
        }
        blocks
    }
}

fn inventory_of_readable_data<F: Files>(remains: &Remains<F>) -> Inventory {
    // List the newest runs of entries first, so that the size limit cuts off only the oldest.
    let runs = remains
        .runs()
        .into_iter()
        .rev()
        .take(INVENTORY_ITEMS_MAX / 2)
        .map(|run| EntryRun {
            term: run.term,
            first: run.first,
            last: run.last,
            term_before: run.term_before,
        });

    let snapshots = remains
        .snapshots()
        .into_iter()
        .take(INVENTORY_ITEMS_MAX / 2)
        .map(|id| ListedSnapshot {
            index: id.index,
            term: id.term,
            bytes: id.bytes,
            checksum: id.checksum,
        });

    Inventory {
        runs: runs.collect(),
        snapshots: snapshots.collect(),
    }
}
