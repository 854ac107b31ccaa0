//! Lets damaged nodes complete each other's files, without a leader.
//!
//! Entries, blocks of snapshots and items all have identities that are the same on every node. So a
//! node can take each from whichever node can still read it, also from that node's damaged files.
//!
//! [`route`] decides what to fetch, the replica asks for it (`replica/repair/`), and
//! [`RepairWorker`] reads and writes the files.

pub mod route;

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_core::{Index, LogId, Membership, NodeId};
use raft_log::{Files, RecordId, Remains, Snapshots};
use tracing::warn;

use super::data::{self, DataFiles, ItemSender};
use super::disk::members;
use super::replica::Chunk;
use super::replica::events::RepairResult;
use super::snapshot::Receiver;
use crate::store::Store;
use crate::wire::{
    EntryRun, Inventory, ItemIds, LIST_MAX, ListedSnapshot, RepairContent, RepairRequest,
    SnapshotFile, StoredPayload,
};

/// About the most bytes in a response. It shares a connection with heartbeats.
const RESPONSE_BYTES: usize = 256 << 10;
/// The most runs, and the most snapshots, in an inventory.
const LISTED_MAX: usize = LIST_MAX / 4;

/// Work for a repair, which may wait for the disk.
#[derive(Debug)]
pub enum RepairJob {
    /// Read what a node asks for. That may be this node.
    Respond {
        to: NodeId,
        request: RepairRequest,
        /// The last entry of the log, and the last durable one. While they stay, the files need not
        /// be scanned again.
        last: (LogId, Index),
        /// For a request for items: a copy of the store.
        store: Option<Box<Store>>,
    },
    /// Write the next chunk of a snapshot file.
    Write(Chunk),
    /// Write the next items of that snapshot.
    WriteItems(Bytes),
    /// Remove what was received of the file.
    Discard(SnapshotFile),
    /// Write the file `members`.
    RecordMembers { at: Index, membership: Membership },
}

/// What a node still lacks after it has asked all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotFound {
    /// A sentence that names it.
    pub what: String,
    /// The nodes that have not answered, and may have a copy.
    pub silent: Vec<NodeId>,
}

/// Runs [`RepairJob`]s.
pub(crate) struct RepairWorker<F: Files> {
    disk: F,
    dir: PathBuf,
    data: DataFiles<F>,
    receiver: Receiver<F>,
    /// What the files had when the log ended there.
    remains: Option<((LogId, Index), Remains<F>)>,
}

impl<F: Files> RepairWorker<F> {
    pub(crate) fn new(snapshots: Snapshots<F>, data: DataFiles<F>, disk: F, dir: &Path) -> Self {
        Self {
            disk,
            dir: dir.to_path_buf(),
            receiver: Receiver::new(snapshots, data.clone()),
            data,
            remains: None,
        }
    }

    pub(crate) fn run(
        &mut self,
        job: RepairJob,
        is_cancelled: &dyn Fn() -> bool,
    ) -> Option<RepairResult> {
        Some(match job {
            RepairJob::Respond {
                to,
                request,
                last,
                store,
            } => {
                if request == RepairRequest::Inventory {
                    self.scan(last);
                }
                RepairResult::Response {
                    content: self.read(&request, store.as_deref()),
                    to,
                    request,
                }
            }
            RepairJob::Write(chunk) => {
                RepairResult::Written(self.receiver.write(&chunk, is_cancelled))
            }
            RepairJob::WriteItems(bytes) => {
                RepairResult::Written(self.receiver.write_items(&bytes, is_cancelled))
            }
            RepairJob::Discard(file) => {
                self.receiver.discard(file, is_cancelled);
                return None;
            }
            RepairJob::RecordMembers { at, membership } => {
                // The node works without it, and tries again at its next start.
                if let Err(error) = members::write(&self.disk, &self.dir, at, membership) {
                    warn!(%error, "cannot write the file `members`, which only a repair needs");
                }
                return None;
            }
        })
    }

    fn scan(&mut self, last: (LogId, Index)) {
        if self.remains.as_ref().is_none_or(|(at, _)| *at != last) {
            let scanned = Remains::scan(self.disk.clone(), &self.dir);
            self.remains = scanned.ok().map(|remains| (last, remains));
        }
    }

    fn read(&mut self, request: &RepairRequest, store: Option<&Store>) -> RepairContent {
        let remains = self.remains.as_ref().map(|(_, remains)| remains);
        match *request {
            RepairRequest::Inventory => {
                RepairContent::Inventory(remains.map(inventory).unwrap_or_default())
            }
            RepairRequest::Entries { index, term } => {
                let first = RecordId { index, term };
                let records = remains.map(|remains| remains.read(first, RESPONSE_BYTES));
                let records = records.unwrap_or_default();
                // The files have changed since the scan, so the next inventory needs another one.
                if records.is_empty() && remains.is_some_and(|remains| has_entry(remains, first)) {
                    self.remains = None;
                }
                let records = records.into_iter().take(LIST_MAX);
                let payloads = records.map(|record| StoredPayload(record.kind, record.payload));
                RepairContent::Entries(payloads.collect())
            }
            RepairRequest::Snapshot {
                index,
                term,
                offset,
            } => {
                let last = RecordId { index, term };
                let bytes = remains.map(|it| it.read_snapshot(last, offset, RESPONSE_BYTES));
                RepairContent::Bytes(bytes.unwrap_or_default().into())
            }
            RepairRequest::Items(ref ids) => {
                let ids = ItemIds::decode(ids.clone()).unwrap_or_default();
                let in_files = ItemSender::new(&self.data.catalog).read(&ids, RESPONSE_BYTES);
                let in_store = |store| data::read_from_store(store, &ids, RESPONSE_BYTES);
                RepairContent::Bytes(
                    in_files
                        .ok()
                        .or_else(|| store.map(in_store))
                        .unwrap_or_default(),
                )
            }
        }
    }
}

fn has_entry<F: Files>(remains: &Remains<F>, entry: RecordId) -> bool {
    let mut runs = remains.runs().into_iter();
    runs.any(|run| run.term == entry.term && (run.first..=run.last).contains(&entry.index))
}

fn inventory<F: Files>(remains: &Remains<F>) -> Inventory {
    // The newest entries matter most.
    let runs = remains.runs().into_iter().rev().take(LISTED_MAX);
    let runs = runs.map(|run| EntryRun {
        term: run.term,
        first: run.first,
        last: run.last,
        term_before: run.term_before,
    });
    let snapshots = remains.snapshots().into_iter().take(LISTED_MAX);
    let snapshots = snapshots.map(|id| ListedSnapshot {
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
