//! Reads and writes files for the [repair](crate::node::replica::repair) of this node or of another
//! one.

use std::path::{Path, PathBuf};

use raft_core::{Index, LogId};
use raft_log::{Files, RecordId, Remains, Snapshots};
use tracing::debug;

use super::Receiver;
use crate::node::data::{self, DataFiles, ItemSender};
use crate::node::members_file;
use crate::node::replica::events::RepairResult;
use crate::node::replica::repair::RepairJob;
use crate::store::Store;
use crate::wire::{
    EntryRun, Inventory, ItemIds, LIST_MAX, ListedSnapshot, RepairContent, RepairRequest,
    StoredPayload,
};

/// About the most bytes in a response. It shares a connection with heartbeats.
const RESPONSE_BYTES: usize = 256 << 10;
/// The most runs, and the most snapshots, in an inventory.
const LISTED_MAX: usize = LIST_MAX / 4;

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
                // Each repair of a log starts with an inventory. Its later requests read from the
                // same scan, because a scan reads the whole log.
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
                // Only a failure needs a result, which makes the replica try again.
                let error = members_file::write(&self.disk, &self.dir, at, &membership).err()?;
                debug!(%error, "cannot write the file `members`; trying again later");
                let why = error.to_string();
                RepairResult::MembersNotRecorded {
                    at,
                    membership,
                    why,
                }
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
                let copies = remains.map(|it| it.read_snapshot(last, offset, RESPONSE_BYTES));
                let bytes = copies.into_iter().flatten().next();
                RepairContent::Bytes(bytes.unwrap_or_default().into())
            }
            RepairRequest::Items(ref ids) => {
                let ids = ItemIds::decode(ids.clone()).unwrap_or_default();
                // If no data file has a readable copy, the store may still have the items in
                // memory.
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
