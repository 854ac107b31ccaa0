//! Checks that the data directory and its files are still there.
//!
//! A node can use its open files after another program has deleted them, but the next start would
//! not find them. So such a file counts as damaged, and the node replaces it while it still can.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::sync::mpsc::{self, SyncSender};

use raft_log::{Files, Reader, SnapshotReadError, Snapshots};
use tokio::sync::mpsc::UnboundedSender;

use super::OpenedDirectory;
use crate::convert;
use crate::node::data::DataFiles;
use crate::node::history::Archive;
use crate::node::inbox::{LocalEvent, spawn_thread};
use crate::node::replica::events::{DiskEvent, FoundDamage};
use crate::node::watched_files::WatchedFiles;

/// The files of a running node, apart from those of the history.
#[derive(Clone)]
pub(crate) struct NodeFiles {
    pub(crate) files: WatchedFiles,
    pub(crate) reader: Reader<WatchedFiles>,
    pub(crate) snapshots: Snapshots<WatchedFiles>,
    pub(crate) data: DataFiles<WatchedFiles>,
}

/// Starts the thread for the checks. It does one for each list of history files that it is sent,
/// and ends when the returned sender is dropped.
pub(crate) fn spawn(
    node: NodeFiles,
    dir: Arc<OpenedDirectory>,
    events: UnboundedSender<LocalEvent>,
) -> io::Result<SyncSender<Archive>> {
    let (checks, archives) = mpsc::sync_channel::<Archive>(1);
    spawn_thread("name-check", events.clone(), move || {
        // This fails only if the node has stopped.
        let report = |event| drop(events.send(LocalEvent::Disk(event)));
        for archive in archives {
            if node.files.watch("find", &dir.path, || dir.is_lost()) {
                return report(DiskEvent::DirectoryLost(dir.path.clone()));
            }

            // The log comes first, because its repair also replaces the other files.
            if let Some(found) = node.lost_segment().or_else(|| node.lost_snapshot()) {
                report(DiskEvent::Damage(found));
            }
            // The replica finds their damage in its lists.
            node.data.check_names();
            archive.check_names(&node.files);
        }
    })?;
    Ok(checks)
}

impl NodeFiles {
    fn lost_segment(&self) -> Option<FoundDamage> {
        let mut segments = self.reader.segment_files().into_iter();
        let lost = segments.find(|path| {
            let opened = self.files.open_read(path);
            opened.is_err_and(|error| error.kind() == ErrorKind::NotFound)
                // Otherwise it was compacted meanwhile.
                && self.reader.segment_files().contains(path)
        })?;
        Some(FoundDamage {
            what: format!("{}: it was deleted or moved", lost.display()),
            snapshot: None,
        })
    }

    fn lost_snapshot(&self) -> Option<FoundDamage> {
        let id = self.reader.snapshot()?;
        let Err(SnapshotReadError::Missing { file }) = self.snapshots.open(&id) else {
            return None;
        };
        // Otherwise a newer snapshot has replaced it.
        (self.reader.snapshot() == Some(id)).then(|| FoundDamage {
            what: format!("{}: it was deleted or moved", file.display()),
            snapshot: Some(convert::snapshot_file(id)),
        })
    }
}
