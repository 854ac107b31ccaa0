//! Detects that the data directory or one of its files was deleted or moved while the node runs.
//!
//! A node can use its open files after another process has deleted them, but the next start would
//! not find them. So a deleted file counts as corrupt, and the node replaces it while it still can.

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;

use raft_log::advanced;
use raft_log::advanced::SUPERBLOCK;
use raft_log::{Files, Reader, SnapshotReadError, Snapshots};
use raft_node_replica::{Backend, Corruption, DiskEvent, type_conversions};

use crate::scrub::{members_file_finding, verify_members_file};
use crate::{BackendFiles, ExpectedFiles, ScrubDepth, ScrubFinding, WatchedFiles, system};

/// Detects that the data directory was deleted or replaced. The log writes to open files, so its
/// writes succeed until it needs a new file.
pub struct DirectoryMonitor {
    path: PathBuf,
    /// The log's superblock, which is never renamed. While it is open, no other file gets its
    /// inode.
    superblock: File,
}

impl DirectoryMonitor {
    pub fn new(path: PathBuf) -> std::io::Result<Self> {
        let superblock = File::open(path.join(SUPERBLOCK))?;
        Ok(Self { path, superblock })
    }

    fn is_deleted_or_replaced(&self) -> bool {
        let now = system::inode_at(&self.path.join(SUPERBLOCK));
        // Another inode means that the directory was replaced, for example by an empty volume.
        match (now, system::inode_of(&self.superblock)) {
            (Ok(now), Ok(opened)) => now != opened,
            (Err(error), _) => {
                matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
            }
            // Ignore other errors: if the disk has failed, the next write reports the failure.
            _ => false,
        }
    }

    /// Returns the event for a failure to write or read the log. If the directory is lost, the
    /// event reports that as the cause instead.
    pub fn failure_event<B: Backend>(&self, reason: String) -> DiskEvent<B> {
        if self.is_deleted_or_replaced() {
            DiskEvent::DirectoryLost(self.path.clone())
        } else {
            DiskEvent::LogFailed(reason)
        }
    }
}

/// The error that the data directory at this path was deleted or replaced.
#[derive(Debug)]
pub struct DirectoryLost(pub PathBuf);

/// Handles to all files of a running node, for scrubbing.
#[derive(Clone)]
pub struct NodeFiles<D> {
    pub files: WatchedFiles,
    pub reader: Reader<WatchedFiles>,
    pub snapshots: Snapshots<WatchedFiles>,
    /// The files of the backend.
    pub backend_files: D,
}

impl<D: BackendFiles> NodeFiles<D> {
    /// Checks that no file was deleted or moved, and reports each file that was.
    pub fn check_files_exist(
        &self,
        dir: &DirectoryMonitor,
        expected: &ExpectedFiles<D::Backend>,
        mut report: impl FnMut(ScrubFinding),
    ) -> Result<(), DirectoryLost> {
        if self
            .files
            .track_syscall("find", &dir.path, || dir.is_deleted_or_replaced())
        {
            return Err(DirectoryLost(dir.path.clone()));
        }

        let deleted: Vec<_> = self
            .deleted_segments()
            .chain(self.deleted_snapshot())
            .collect();
        if !deleted.is_empty() {
            report(ScrubFinding::CorruptFiles(deleted));
        }

        // The file `members` is small enough to be read completely each time.
        if let Some(checked) =
            verify_members_file(&self.files, &dir.path, expected.has_members_file)
        {
            report(members_file_finding(checked));
        }

        self.backend_files
            .scrub(&expected.backend, ScrubDepth::Existence);
        Ok(())
    }

    fn deleted_segments(&self) -> impl Iterator<Item = Corruption> {
        let segments = advanced::segment_files(&self.reader).into_iter();
        let lost = segments.filter(|path| {
            let opened = self.files.open_read(path);
            opened.is_err_and(|error| error.kind() == ErrorKind::NotFound)
                // Skip a segment that log compaction has removed meanwhile.
                && advanced::segment_files(&self.reader).contains(path)
        });
        lost.map(|path| {
            let what = format!("{}: it was deleted or moved", path.display());
            Corruption::in_log(&path, what)
        })
    }

    fn deleted_snapshot(&self) -> Option<Corruption> {
        let id = self.reader.snapshot()?;
        let Err(SnapshotReadError::Missing { file }) = self.snapshots.open(&id) else {
            return None;
        };
        // Report the file only if it is still the current snapshot, and was not replaced meanwhile.
        (self.reader.snapshot() == Some(id)).then(|| {
            let what = format!("{}: it was deleted or moved", file.display());
            Corruption::in_snapshot(type_conversions::snapshot_file(id), what)
        })
    }
}
