//! Scrubbing: reads all files of a running node, to find corruption before a restart or a client
//! needs them. The node loop schedules the scrubs.

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use raft_log::{Files, OpenError, Reader, SnapshotId, SnapshotReadError, Snapshots};
use raft_node_replica::{Backend, FoundDamage, convert};

use crate::repair::describe;
use crate::{BackendFiles, CheckDepth, NodeFiles, lacks_resources, members_file, system};

/// The number of bytes that a scrub reads between two pauses.
pub const BURST_BYTES: u64 = 1 << 20;

/// The files that a scrub should find, according to the node loop.
pub struct ExpectedFiles<B: Backend> {
    /// The backend's list of its files.
    pub backend: B::FileList,
    /// Whether the file `members` must exist, because the node has had the time to write it.
    pub has_members: bool,
}

/// A scrub's result for one file. The backend records corruption of its own files in its own lists
/// instead.
pub enum Finding {
    Damage(FoundDamage),
    MembersIntact,
}

/// Counts the bytes and files that a scrub reads, and limits its rate.
pub trait Progress {
    /// Counts bytes that were read, and may sleep to limit the rate. Returns whether to continue.
    fn add_bytes(&mut self, bytes: u64) -> bool;

    fn add_files(&mut self, files: u64);
}

/// Receives the progress and the findings of a full scrub.
pub trait CheckObserver: Progress {
    fn found(&mut self, finding: Finding);
}

impl<D: BackendFiles> NodeFiles<D> {
    /// Scrubs all files in the directory, at the rate that the observer sets.
    pub fn check_all(
        &self,
        dir: &Path,
        expected: &ExpectedFiles<D::Backend>,
        observer: &mut impl CheckObserver,
    ) {
        system::evict_page_cache(dir);

        let members = check_members(&self.files, dir, expected.has_members);
        observer.add_files(members.is_some().into());
        if let Some(checked) = members {
            observer.found(members_finding(checked));
        }

        // The log's files are the superblock, the segments and the snapshot.
        let log_files = 1 + self.reader.segment_files().len() + self.reader.snapshot().iter().len();
        for found in check(&self.reader, &self.snapshots, |bytes| {
            observer.add_bytes(bytes)
        }) {
            observer.found(Finding::Damage(found));
        }
        observer.add_files(log_files as u64);

        self.data
            .check(&expected.backend, CheckDepth::Content(observer));
    }
}

/// Scrubs the superblock, the segments and the snapshot, and returns the corruption of each. `pace`
/// limits the rate, as for [`Reader::check`].
pub fn check<F: Files>(
    reader: &Reader<F>,
    snapshots: &Snapshots<F>,
    mut pace: impl FnMut(u64) -> bool,
) -> Vec<FoundDamage> {
    let errors = reader.check(&mut pace);
    let mut found: Vec<_> = errors.iter().filter_map(damage_of_log).collect();

    if let Some(id) = reader.snapshot()
        && let Err(error) = read_snapshot(snapshots, &id, pace)
        // The error does not count if a newer snapshot has replaced the file.
        && reader.snapshot() == Some(id)
    {
        // Omit the advice in the error's message, because a node replaces the file by itself.
        let what = match error.downcast::<SnapshotReadError>() {
            Ok(error) => describe(&error.into()),
            Err(error) => error.to_string(),
        };
        found.push(FoundDamage::in_snapshot(convert::snapshot_file(id), what));
    }
    found
}

/// Returns the corrupt file that an error of the log names, if it names one.
pub(crate) fn damage_of_log(error: &OpenError) -> Option<FoundDamage> {
    let file = match error {
        OpenError::Io(failure) if lacks_resources(&failure.source) => return None,
        // An I/O error counts as corruption too, because a bad sector usually causes one.
        OpenError::Io(failure) => &failure.file,
        OpenError::Corrupt { file, .. } | OpenError::UnknownVersion { file, .. } => file,
        _ => return None,
    };

    Some(FoundDamage::in_log(file, describe(error)))
}

/// Verifies the file `members`. Returns `None` if the result is inconclusive: the file need not
/// exist yet, or the process lacks resources.
pub(crate) fn check_members<F: Files>(
    files: &F,
    dir: &Path,
    must_exist: bool,
) -> Option<Result<(), FoundDamage>> {
    let why = match members_file::damage(files, dir) {
        Ok(None) => return Some(Ok(())),
        Ok(Some(why)) => why.to_owned(),
        Err(error) if error.kind() == ErrorKind::NotFound => {
            if !must_exist {
                return None;
            }
            "it was deleted or moved".to_owned()
        }
        Err(error) if lacks_resources(&error) => return None,
        Err(error) => error.to_string(),
    };

    let file = dir.join(members_file::NAME);
    let what = format!("{}: {why}", file.display());
    Some(Err(FoundDamage::in_members(&file, what)))
}

/// Converts a result of [`check_members`] into a finding.
pub(crate) fn members_finding(checked: Result<(), FoundDamage>) -> Finding {
    match checked {
        Ok(()) => Finding::MembersIntact,
        Err(found) => Finding::Damage(found),
    }
}

fn read_snapshot<F: Files>(
    snapshots: &Snapshots<F>,
    id: &SnapshotId,
    mut pace: impl FnMut(u64) -> bool,
) -> io::Result<()> {
    let mut file = match snapshots.open(id) {
        Err(SnapshotReadError::Io(failure)) if lacks_resources(&failure.source) => return Ok(()),
        opened => opened.map_err(io::Error::other)?,
    };
    loop {
        let read = io::copy(&mut file.by_ref().take(BURST_BYTES), &mut io::sink())?;
        if read == 0 || !pace(read) {
            return Ok(());
        }
    }
}
