//! Reads all files of a running node, to find damage before a restart or a client needs them. The
//! node loop decides when.

use std::io::{self, ErrorKind, Read};
use std::path::Path;

use raft_log::{Files, OpenError, Reader, SnapshotId, SnapshotReadError, Snapshots};
use raft_node_replica::{Backend, FoundDamage, convert};

use crate::repair::describe;
use crate::{BackendFiles, CheckDepth, NodeFiles, lacks_resources, members_file, system};

/// A check pauses after this many bytes.
pub const BURST_BYTES: u64 = 1 << 20;

/// What only the node loop knows about the files.
pub struct ExpectedFiles<B: Backend> {
    /// The files that the backend knows.
    pub backend: B::FileList,
    /// Whether the node has had the time to write the file `members`.
    pub has_members: bool,
}

/// What a check reports. The backend marks the damage of its files in its own lists instead.
pub enum Finding {
    Damage(FoundDamage),
    MembersIntact,
}

/// Counts what a check reads, and sets its pace.
pub trait Progress {
    /// May sleep. Returns whether to go on.
    fn add_bytes(&mut self, bytes: u64) -> bool;

    fn add_files(&mut self, files: u64);
}

/// Follows a check of all files.
pub trait CheckObserver: Progress {
    fn found(&mut self, finding: Finding);
}

impl<D: BackendFiles> NodeFiles<D> {
    /// Reads all files in the directory, at the pace of the observer.
    pub fn check_all(
        &self,
        dir: &Path,
        expected: &ExpectedFiles<D::Backend>,
        observer: &mut impl CheckObserver,
    ) {
        system::empty_cache(dir);

        let members = check_members(&self.files, dir, expected.has_members);
        observer.add_files(members.is_some().into());
        if let Some(checked) = members {
            observer.found(members_finding(checked));
        }

        // The superblock, the segments and the snapshot.
        let log_files = 1 + self.reader.segment_files().len() + self.reader.snapshot().iter().len();
        for found in check(&self.reader, &self.snapshots, |it| observer.add_bytes(it)) {
            observer.found(Finding::Damage(found));
        }
        observer.add_files(log_files as u64);

        self.data
            .check(&expected.backend, CheckDepth::Content(observer));
    }
}

/// Reads the superblock, the segments and the snapshot, and returns the damage of each. `pace` is
/// as for [`Reader::check`].
pub fn check<F: Files>(
    reader: &Reader<F>,
    snapshots: &Snapshots<F>,
    mut pace: impl FnMut(u64) -> bool,
) -> Vec<FoundDamage> {
    let errors = reader.check(&mut pace);
    let mut found: Vec<_> = errors.iter().filter_map(damage_of_log).collect();

    if let Some(id) = reader.snapshot()
        && let Err(error) = read_snapshot(snapshots, &id, pace)
        // Otherwise a newer snapshot has replaced it.
        && reader.snapshot() == Some(id)
    {
        // The error's own advice is not for a node, which replaces the file by itself.
        let what = match error.downcast::<SnapshotReadError>() {
            Ok(error) => describe(&error.into()),
            Err(error) => error.to_string(),
        };
        found.push(FoundDamage::in_snapshot(convert::snapshot_file(id), what));
    }
    found
}

/// The damaged file that an error of the log names, if it names one.
pub(crate) fn damage_of_log(error: &OpenError) -> Option<FoundDamage> {
    let file = match error {
        OpenError::Io(failure) if lacks_resources(&failure.source) => return None,
        // An error of the disk counts too: a bad sector usually causes one.
        OpenError::Io(failure) => &failure.file,
        OpenError::Corrupt { file, .. } | OpenError::UnknownVersion { file, .. } => file,
        _ => return None,
    };

    Some(FoundDamage::in_log(file, describe(error)))
}

/// Reads the file `members`. Returns none if that shows neither damage nor an intact file.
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

/// The report for a result of [`check_members`].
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
