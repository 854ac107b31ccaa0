//! Scrubbing: reads all files of a running node, to find corruption before a restart or a client
//! needs them. The node loop schedules the scrubs.

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use raft_log::advanced;
use raft_log::{Files, OpenError, Reader, SnapshotId, SnapshotReadError, Snapshots};
use raft_node_replica::{Backend, Corruption, type_conversions};

use crate::repair::describe_corruption;
use crate::{BackendFiles, NodeFiles, ScrubDepth, is_resource_exhaustion, members_file, system};

/// The number of bytes that a scrub reads between two pauses.
pub const SCRUB_BURST_BYTES: u64 = 1 << 20;

/// The files that a scrub should find, according to the node loop.
pub struct ExpectedFiles<B: Backend> {
    /// The backend's list of its files.
    pub backend: B::FileList,
    /// Whether the file `members` must exist, because the node has had the time to write it.
    pub has_members_file: bool,
}

/// A result of a scrub. The backend records corruption of its own files in its own lists instead.
pub enum ScrubFinding {
    /// One or more corrupt files. The log's files are reported together, because the repair of one
    /// could otherwise replace the others before the node counts them.
    CorruptFiles(Vec<Corruption>),
    MembersFileIntact,
}

/// Counts the bytes and files that a scrub reads, and limits its rate.
pub trait ScrubProgress {
    /// Counts bytes that were read, and may sleep to limit the rate. Returns whether to continue.
    fn add_bytes(&mut self, bytes: u64) -> bool;

    fn add_files(&mut self, files: u64);
}

/// Receives the progress and the findings of a full scrub.
pub trait ScrubObserver: ScrubProgress {
    fn on_finding(&mut self, finding: ScrubFinding);
}

impl<D: BackendFiles> NodeFiles<D> {
    /// Scrubs all files in the directory, at the rate that the observer sets.
    pub fn scrub_all(
        &self,
        dir: &Path,
        expected: &ExpectedFiles<D::Backend>,
        observer: &mut impl ScrubObserver,
    ) {
        system::evict_page_cache(dir);

        let members = verify_members_file(&self.files, dir, expected.has_members_file);
        observer.add_files(members.is_some().into());
        if let Some(checked) = members {
            observer.on_finding(members_file_finding(checked));
        }

        // The log's files are the superblock, the segments and the snapshot.
        let log_files =
            1 + advanced::segment_files(&self.reader).len() + self.reader.snapshot().iter().len();
        let corrupt_files = scrub_log(&self.reader, &self.snapshots, |bytes| {
            observer.add_bytes(bytes)
        });
        if !corrupt_files.is_empty() {
            observer.on_finding(ScrubFinding::CorruptFiles(corrupt_files));
        }
        observer.add_files(log_files as u64);

        self.backend_files
            .scrub(&expected.backend, ScrubDepth::Content(observer));
    }
}

/// Scrubs the superblock, the segments and the snapshot, and returns the corruption of each. `pace`
/// limits the rate, as for [`advanced::scrub`].
pub fn scrub_log<F: Files>(
    reader: &Reader<F>,
    snapshots: &Snapshots<F>,
    mut pace: impl FnMut(u64) -> bool,
) -> Vec<Corruption> {
    let errors = advanced::scrub(reader, &mut pace);
    let mut corrupt_files: Vec<_> = errors.iter().filter_map(log_corruption).collect();

    if let Some(id) = reader.snapshot()
        && let Err(error) = scrub_snapshot(snapshots, &id, pace)
        // Ignore the error if a newer snapshot has replaced the file meanwhile.
        && reader.snapshot() == Some(id)
    {
        // Omit the advice in the error's message, because a node replaces the file by itself.
        let what = match error.downcast::<SnapshotReadError>() {
            Ok(error) => describe_corruption(&error.into()),
            Err(error) => error.to_string(),
        };
        corrupt_files.push(Corruption::in_snapshot(
            type_conversions::snapshot_file(id),
            what,
        ));
    }
    corrupt_files
}

/// Returns the corrupt file that an error of the log names, if it names one.
pub(crate) fn log_corruption(error: &OpenError) -> Option<Corruption> {
    let file = match error {
        OpenError::Io(failure) if is_resource_exhaustion(&failure.source) => return None,
        // An I/O error counts as corruption too, because a bad sector usually causes one.
        OpenError::Io(failure) => &failure.file,
        OpenError::Corrupt { file, .. } | OpenError::UnknownVersion { file, .. } => file,
        _ => return None,
    };

    Some(Corruption::in_log(file, describe_corruption(error)))
}

/// Verifies the file `members`. Returns `None` if the result is inconclusive: the file need not
/// exist yet, or the process lacks resources or permissions.
pub(crate) fn verify_members_file<F: Files>(
    files: &F,
    dir: &Path,
    must_exist: bool,
) -> Option<Result<(), Corruption>> {
    let file = dir.join(members_file::NAME);
    let reason = match members_file::describe_corruption(files, dir) {
        Ok(None) => return Some(Ok(())),
        Ok(Some(reason)) => reason.to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if !must_exist {
                return None;
            }
            "it was deleted or moved".to_owned()
        }
        Err(error) if is_resource_exhaustion(&error) => return None,
        Err(error) if error.kind() == ErrorKind::PermissionDenied => {
            let file = file.display();
            tracing::warn!("cannot read {file}: {error}; let the user that runs this node own it");
            return None;
        }
        Err(error) => error.to_string(),
    };

    let what = format!("{}: {reason}", file.display());
    Some(Err(Corruption::in_members(&file, what)))
}

/// Converts a result of [`verify_members_file`] into a finding.
pub(crate) fn members_file_finding(checked: Result<(), Corruption>) -> ScrubFinding {
    match checked {
        Ok(()) => ScrubFinding::MembersFileIntact,
        Err(corruption) => ScrubFinding::CorruptFiles(vec![corruption]),
    }
}

fn scrub_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    id: &SnapshotId,
    mut pace: impl FnMut(u64) -> bool,
) -> io::Result<()> {
    let mut file = match snapshots.open(id) {
        Err(SnapshotReadError::Io(failure)) if is_resource_exhaustion(&failure.source) => {
            return Ok(());
        }
        opened => opened.map_err(io::Error::other)?,
    };
    loop {
        let read = io::copy(&mut file.by_ref().take(SCRUB_BURST_BYTES), &mut io::sink())?;
        if read == 0 || !pace(read) {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use std::fs;

    use raft_core::Incarnation;
    use raft_log::{Batch, Log, Options, Record};
    use raft_node_machine::{Machine, State};
    use raft_node_protocol::FileKind;
    use raft_node_replica::MemoryBackend;

    use super::*;
    use crate::{DirectoryMonitor, MemoryFiles, WatchedFiles};

    #[derive(Default, serde::Serialize, serde::Deserialize)]
    struct EmptyState;

    impl State for EmptyState {
        type Command = ();
        type Output = ();

        fn apply(&mut self, (): ()) {}
    }

    /// The kinds of the corrupt files in each finding.
    #[derive(Default)]
    struct Findings(Vec<Vec<FileKind>>);

    impl ScrubProgress for Findings {
        fn add_bytes(&mut self, _: u64) -> bool {
            true
        }

        fn add_files(&mut self, _: u64) {}
    }

    impl ScrubObserver for Findings {
        fn on_finding(&mut self, finding: ScrubFinding) {
            if let ScrubFinding::CorruptFiles(files) = finding {
                self.0.push(files.iter().map(|file| file.kind).collect());
            }
        }
    }

    #[test]
    fn corrupt_or_deleted_log_files_are_reported_in_one_finding() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = temporary.path();
        let files = WatchedFiles::default();
        let mut options = Options::new("node 1");
        options.segment_bytes = 64 << 10;
        let (mut log, _) = Log::open_with(files.clone(), dir, options).unwrap();

        let record = Record {
            index: 1,
            term: 1,
            kind: 0,
            payload: b"command",
        };
        log.commit(Batch::new().append(record)).unwrap();
        let snapshot = log.snapshots().save(1, 1, b"", b"state").unwrap();
        log.commit(Batch::new().snapshot(&snapshot)).unwrap();

        let backend = MemoryBackend::<Machine<EmptyState>>::default();
        let node = NodeFiles {
            files: files.clone(),
            reader: log.reader(),
            snapshots: log.snapshots(),
            backend_files: MemoryFiles::open(files, dir, Incarnation(1), &backend).unwrap(),
        };
        let expected = ExpectedFiles {
            backend: (),
            has_members_file: false,
        };
        let mut log_files = advanced::segment_files(&node.reader);
        log_files.extend(
            fs::read_dir(dir)
                .unwrap()
                .map(|entry| entry.unwrap().path())
                .filter(|path| path.extension() == Some("snap".as_ref())),
        );
        let one_finding = [[FileKind::Segment, FileKind::Snapshot]];

        for path in &log_files {
            let mut bytes = fs::read(path).unwrap();
            bytes[20] ^= 1;
            fs::write(path, bytes).unwrap();
        }
        let mut findings = Findings::default();
        node.scrub_all(dir, &expected, &mut findings);
        assert_eq!(findings.0, one_finding);

        for path in &log_files {
            fs::remove_file(path).unwrap();
        }
        let monitor = DirectoryMonitor::new(dir.to_owned()).unwrap();
        let mut findings = Findings::default();
        node.check_files_exist(&monitor, &expected, |finding| findings.on_finding(finding))
            .unwrap();
        assert_eq!(findings.0, one_finding);
    }
}
