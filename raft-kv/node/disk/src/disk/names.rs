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
use super::check::{ExpectedFiles, check_members, members_event};
use crate::api::FileKind;
use crate::convert;
use crate::node::data::DataFiles;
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

/// Starts the thread for the checks. It does one for each message that it is sent, and ends when
/// the returned sender is dropped.
pub(crate) fn spawn(
    node: NodeFiles,
    dir: Arc<OpenedDirectory>,
    events: UnboundedSender<LocalEvent>,
) -> io::Result<SyncSender<ExpectedFiles>> {
    let (checks, orders) = mpsc::sync_channel::<ExpectedFiles>(1);
    spawn_thread("name-check", events.clone(), move || {
        // This fails only if the node has stopped.
        let report = |event| drop(events.send(LocalEvent::Disk(event)));
        for expected in orders {
            if node.files.watch("find", &dir.path, || dir.is_lost()) {
                return report(DiskEvent::DirectoryLost(dir.path.clone()));
            }

            for found in node.lost_segments().chain(node.lost_snapshot()) {
                report(DiskEvent::Damage(found));
            }

            // This file is small enough to read it each time.
            if let Some(checked) = check_members(&node.files, &dir.path, expected.has_members) {
                let _ = events.send(members_event(checked));
            }

            // The replica finds their damage in its lists.
            node.data.check_names();
            expected.archive.check_names(&node.files);
        }
    })?;
    Ok(checks)
}

impl NodeFiles {
    fn lost_segments(&self) -> impl Iterator<Item = FoundDamage> {
        let segments = self.reader.segment_files().into_iter();
        let lost = segments.filter(|path| {
            let opened = self.files.open_read(path);
            opened.is_err_and(|error| error.kind() == ErrorKind::NotFound)
                // Otherwise it was compacted meanwhile.
                && self.reader.segment_files().contains(path)
        });
        lost.map(|path| {
            let what = format!("{}: it was deleted or moved", path.display());
            FoundDamage::new(FileKind::Segment, &path, what)
        })
    }

    fn lost_snapshot(&self) -> Option<FoundDamage> {
        let id = self.reader.snapshot()?;
        let Err(SnapshotReadError::Missing { file }) = self.snapshots.open(&id) else {
            return None;
        };
        // Otherwise a newer snapshot has replaced it.
        (self.reader.snapshot() == Some(id)).then(|| {
            let what = format!("{}: it was deleted or moved", file.display());
            FoundDamage::in_snapshot(convert::snapshot_file(id), what)
        })
    }
}
