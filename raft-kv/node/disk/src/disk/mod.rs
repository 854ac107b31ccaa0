//! The data directory, and the threads that use it while the node runs.
//!
//! The node loop never waits for the disk. The log writer's thread writes all waiting jobs together
//! and syncs once. The log reader's thread reads entries.

pub(crate) mod check;
pub(crate) mod names;
mod recovered;
pub(crate) mod repair;
pub(crate) mod restored_state;
pub mod verify;

use std::fs::{File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc;

use raft_core::{Boot, FetchJob, Incarnation, Index, JobId, LogId, MemberId, NodeId};
use raft_log::writer::{Completion, Writer, WriterOptions};
use raft_log::{
    Failure, Files, Log, OpenError, Options, OsFiles, ReadError, Reader, SUPERBLOCK,
    SnapshotReader, Space, TrimmedTail, peek_identity, peek_identity_with,
};
use tokio::sync::mpsc::UnboundedSender;
use tracing::{info, warn};

use super::data::{DataConfig, DataFiles};
use super::inbox::{LocalEvent, spawn_thread};
use super::replica::FormedDisk;
use super::replica::events::{DiskEvent, FoundDamage};
use super::watched_files::WatchedFiles;
use super::{ReplicaState, disk_use, members_file, random, snapshot};
use crate::api::FileKind;
use crate::convert;
use crate::wire::{self, DecodeError, DirectoryIdentity};
pub use recovered::{DiskError, recovered};
pub use repair::NoRepair;
use restored_state::LoadedState;

/// Why the node cannot use a data directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DirectoryError {
    /// The directory is locked, or cannot be read or written.
    #[error("cannot use the data directory: {source}")]
    Open {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: OpenError,
    },
    /// The directory is damaged, and was not repaired.
    #[error("data directory {} is damaged: {damage}. {why}", dir.display())]
    Damaged {
        /// The data directory.
        dir: PathBuf,
        /// The first damage that was found.
        damage: String,
        /// Why there was no repair, and what to do.
        why: NoRepair,
    },
    /// The directory belongs to another node.
    #[error("data directory {} belongs to node {stored}, but was given to node {given}; use a separate directory for each node", dir.display())]
    OtherNode {
        /// The data directory.
        dir: PathBuf,
        /// The node in the directory.
        stored: NodeId,
        /// The node that was started.
        given: NodeId,
    },
    /// The directory contains the log of another program.
    #[error("data directory {} holds a log of another program: {source}; choose another directory", dir.display())]
    OtherProgram {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: DecodeError,
    },
    /// The snapshot before the first log entry cannot be read.
    #[error("data directory {}: cannot read the snapshot at {last}, which the log depends on: {source}; replace this node, using an empty directory", dir.display())]
    Snapshot {
        /// The data directory.
        dir: PathBuf,
        /// The last entry in the snapshot.
        last: LogId,
        /// The cause.
        source: std::io::Error,
    },
    /// The state machine does not support the state in the snapshot.
    #[error("data directory {}: {source}", dir.display())]
    OtherState {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// A backup cannot be restored into this directory, because it is not empty.
    #[error("data directory {} is not empty; choose a new one. Remove this one only if an interrupted `raft-kv restore` created it", dir.display())]
    NotNew {
        /// The data directory.
        dir: PathBuf,
    },
    /// An earlier restore into this directory did not finish.
    #[error("data directory {} was made by `raft-kv restore`, which did not finish; remove the directory and run that command again", dir.display())]
    Unfinished {
        /// The data directory.
        dir: PathBuf,
    },
    /// The restored state cannot be written or read.
    #[error("data directory {}: the restored state cannot be used: {source}; remove the directory and run `raft-kv restore` again", dir.display())]
    RestoredState {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: std::io::Error,
    },
    /// The directory was restored for a cluster with other initial members.
    #[error("data directory {} was restored for a new cluster of {initial_members}, but this node was started with {given}; use the same list, or none", dir.display())]
    OtherInitialMembers {
        /// The data directory.
        dir: PathBuf,
        /// The initial members in the directory, as `ID=HOST:PORT,…`.
        initial_members: String,
        /// The settings of this node.
        given: String,
    },
    /// The content of the log is invalid.
    #[error("data directory {}: {source}; restore the directory, or start a newer version of raft-kv", dir.display())]
    Content {
        /// The data directory.
        dir: PathBuf,
        /// The cause.
        source: DiskError,
    },
}

/// An open data directory.
pub struct Directory<F: Files = OsFiles> {
    pub log: Log<F>,
    pub reader: Reader<F>,
    pub data: DataFiles<F>,
    pub member: MemberId,
    pub boot: Boot,
    /// Whether the directory was created from a backup.
    pub restored: bool,
    pub disk: Option<FormedDisk>,
    /// Whether this start has repaired damage.
    #[cfg_attr(
        not(feature = "test-util"),
        allow(dead_code, reason = "a node uses the list below")
    )]
    pub repaired: bool,
    /// The damaged files that this start has found, apart from the data files in the catalog.
    pub damage: Vec<FoundDamage>,
    /// The incomplete write that was removed from the end of the log, if there was one.
    #[cfg_attr(
        not(feature = "test-util"),
        allow(dead_code, reason = "the log of the process has it")
    )]
    pub trimmed: Option<TrimmedTail>,
}

/// Opens the data directory of node `id`, or creates it, and loads its state into a new state
/// machine. The new boot number is durable when this returns.
pub(crate) fn open<S: ReplicaState>(
    files: &WatchedFiles,
    dir: &Path,
    id: u64,
    segment_bytes: u64,
    data: DataConfig,
    machine: &mut S,
) -> Result<(Directory<WatchedFiles>, Option<LoadedState>), DirectoryError> {
    // The start writes these files again, whether they are damaged or not.
    let superblock = raft_log::check_superblock(files, dir).err();
    let superblock = superblock.filter(|error| matches!(error, OpenError::Corrupt { .. }));
    let members = check::check_members(files, dir, false).and_then(Result::err);

    let (mut directory, loaded) = load(
        files,
        dir,
        id,
        (options(segment_bytes), data),
        draw_incarnation(),
        machine,
    )?;
    let superblock = superblock.as_ref().and_then(check::damage_of_log);
    directory
        .damage
        .extend(superblock.into_iter().chain(members));

    // The log cannot be compacted without space for a snapshot.
    if let Some(free_bytes) = disk_use::space(dir).free_bytes {
        let returned = directory.log.return_space(free_bytes);
        returned.map_err(|source| DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        })?;
    }

    make_private(dir);
    Ok((directory, loaded))
}

/// Calls [`open_with`] and [`restore`]. If they find damage, repairs it and calls them again.
pub fn load<F: Files, S: ReplicaState>(
    files: &F,
    dir: &Path,
    id: u64,
    (options, data): (Options, DataConfig),
    incarnation: Incarnation,
    machine: &mut S,
) -> Result<(Directory<F>, Option<LoadedState>), DirectoryError> {
    // If the state turns out to be damaged, `recover` can use what the log no longer needs.
    let options = Options {
        defers_cleanup: true,
        ..options
    };

    let mut repairs = 0;
    let mut damaged_files = Vec::new();
    loop {
        let opened = open_with(files.clone(), dir, id, options.clone(), || incarnation);
        let loaded = opened.and_then(|mut directory| {
            directory.data.config = data;
            directory.repaired = repairs > 0;
            directory.damage.clone_from(&damaged_files);
            let loaded = restore(files, &directory, dir, machine)?;

            let cleaned = directory.log.clean_up();
            cleaned.map_err(|source| DirectoryError::Open {
                dir: dir.to_path_buf(),
                source,
            })?;
            Ok((directory, loaded))
        });
        // The repair of the log does not look at the data files, so they may need a second one.
        let damage = loaded.as_ref().err().and_then(repair::Found::in_error);
        let Some(damage) = damage.filter(|it| repairs < 1 + usize::from(it.is_in_data_files))
        else {
            return loaded;
        };
        if let Err(error) = &loaded {
            damaged_files.extend(verify::damage_at_start(files, dir, error));
        }
        repair::repair(files.clone(), dir, NodeId(id), options.clone(), &damage)?;
        repairs += 1;
        // It may contain the start of a damaged snapshot.
        *machine = machine.empty();
    }
}

/// Takes an existing directory away from the other users of the machine, because it holds all data.
fn make_private(dir: &Path) {
    let mode = std::fs::metadata(dir).map_or(0, |found| found.permissions().mode());
    if mode & 0o007 == 0 {
        return;
    }
    match std::fs::set_permissions(dir, Permissions::from_mode(0o700)) {
        Ok(()) => {
            info!(dir = %dir.display(), "all users could open the data directory; now only its owner can");
        }
        // For example, because another user owns the mounted disk.
        Err(error) => {
            warn!(dir = %dir.display(), %error, "all users can open the data directory; run `chmod 700` on it");
        }
    }
}

/// Opens a data directory, or creates it. This sets the identity in `options`.
/// `incarnation` is called only for a new directory.
pub fn open_with<F: Files>(
    files: F,
    dir: &Path,
    id: u64,
    options: Options,
    incarnation: impl FnOnce() -> Incarnation,
) -> Result<Directory<F>, DirectoryError> {
    let failed = |source| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source,
    };
    let given = NodeId(id);
    let identity = match peek_identity_with(&files, dir).map_err(failed)? {
        Some(blob) => decode_identity(blob, dir, given)?,
        None => DirectoryIdentity {
            node: given,
            incarnation: incarnation(),
            restored: false,
        },
    };
    open_as(files, dir, &identity, options)
}

/// Decodes the identity of a directory, which must be that of node `given`.
fn decode_identity(
    blob: Vec<u8>,
    dir: &Path,
    given: NodeId,
) -> Result<DirectoryIdentity, DirectoryError> {
    // Another program may use the same kind of log.
    let identity =
        wire::decode_identity(blob.into()).map_err(|source| DirectoryError::OtherProgram {
            dir: dir.to_path_buf(),
            source,
        })?;
    // The votes and the log in the directory belong to the other node.
    if identity.node != given {
        return Err(DirectoryError::OtherNode {
            dir: dir.to_path_buf(),
            stored: identity.node,
            given,
        });
    }
    Ok(identity)
}

/// Verifies the snapshot of a log. The error of a decoder does not tell damage from other content.
fn snapshot_damage<F: Files>(log: &Log<F>, dir: &Path) -> Option<DirectoryError> {
    let verified = log
        .snapshots()
        .open(&log.snapshot()?)
        .and_then(SnapshotReader::verify);
    Some(DirectoryError::Open {
        dir: dir.to_path_buf(),
        source: verified.err()?.into(),
    })
}

/// Like [`open_with`], with a given identity.
pub(crate) fn open_as<F: Files>(
    files: F,
    dir: &Path,
    identity: &DirectoryIdentity,
    options: Options,
) -> Result<Directory<F>, DirectoryError> {
    let failed = |source| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source,
    };
    // The log refuses a directory with another identity.
    let options = Options {
        identity: wire::encode_identity(identity).to_vec(),
        ..options
    };
    let (log, recovery) = Log::open_with(files.clone(), dir, options).map_err(failed)?;
    let recorded_members = members_file::read(&files, dir);
    let data = DataFiles::open(files, dir, identity.incarnation)
        .and_then(|data| data.recover().map(|()| data));
    let data = data.map_err(|source| data_failure("open the data files", dir, source))?;
    let reader = log.reader();
    let snapshots = log.snapshots();
    // The membership at a snapshot is in the head of its file, and not in the log.
    let disk = recovered(&recovery, &reader, |file| {
        snapshot::read_head(&snapshots, file)
    })
    .map_err(|source| {
        let content = DirectoryError::Content {
            dir: dir.to_path_buf(),
            source,
        };
        snapshot_damage(&log, dir).unwrap_or(content)
    })?;
    let disk = disk.map(|disk| FormedDisk {
        recorded_members,
        ..disk
    });
    info!(
        dir = %dir.display(), boot = recovery.boot, new = recovery.created, clean = recovery.clean,
        first = recovery.first_index, last = recovery.last_index, "data directory opened"
    );
    if let Some(tail) = &recovery.trimmed {
        warn!(file = %tail.file.display(), offset = tail.offset, bytes = tail.bytes, records = tail.records,
            "removed an incomplete write at the end of the log. That is normal after a crash, but a disk that loses synced data leaves the same bytes");
    }
    let member = MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    };
    Ok(Directory {
        log,
        reader,
        data,
        member,
        boot: Boot(recovery.boot),
        restored: identity.restored,
        disk,
        repaired: false,
        damage: Vec::new(),
        trimmed: recovery.trimmed,
    })
}

fn data_failure(operation: &'static str, dir: &Path, source: std::io::Error) -> DirectoryError {
    let (dir, file) = (dir.to_path_buf(), dir.to_path_buf());
    let source = OpenError::Io(Failure {
        operation,
        file,
        source,
    });
    DirectoryError::Open { dir, source }
}

/// The settings of the log. The identity is set when the directory is opened.
pub(crate) fn options(segment_bytes: u64) -> Options {
    Options {
        segment_bytes,
        ..Options::default()
    }
}

/// Loads the snapshot in the directory, if there is one, into a new state machine. In a restored
/// directory without a cluster, loads the restored state instead and returns it.
pub fn restore<F: Files, S: ReplicaState>(
    files: &F,
    directory: &Directory<F>,
    dir: &Path,
    machine: &mut S,
) -> Result<Option<LoadedState>, DirectoryError> {
    let Some(disk) = &directory.disk else {
        return if directory.restored {
            restored_state::load(files, dir, directory.data.config.value_memory, machine).map(Some)
        } else {
            Ok(None)
        };
    };
    if directory.restored {
        // A crash may have left the file.
        restored_state::remove(files, dir);
    }
    let Some((file, _)) = &disk.snapshot else {
        // The node will receive a snapshot, and must know which of its items it can still read.
        if disk.hard_state.claim.is_some() {
            directory.data.verify(|_| true);
            (directory.data.mark_damaged())
                .map_err(|source| data_failure("mark a damaged data file", dir, source))?;
        }
        return Ok(None);
    };
    // Nothing can cancel this, because the node has not started yet.
    let snapshots = directory.log.snapshots();
    let data = &directory.data;
    let Err(source) = snapshot::restore(&snapshots, data, *file, machine, &|| false) else {
        return Ok(None);
    };
    let error = snapshot_damage(&directory.log, dir).unwrap_or_else(|| {
        let dir = dir.to_path_buf();
        let last = file.last;
        match source.kind() {
            // The file is sound, but it holds the state of another program.
            ErrorKind::Unsupported => DirectoryError::OtherState { dir, source },
            _ => DirectoryError::Snapshot { dir, last, source },
        }
    });
    // After a repair, the node must not rely on these files when it receives a snapshot. Another
    // failure, such as a release that is too old, must not make the next start give them up.
    if repair::Found::in_error(&error).is_some() {
        data.mark_damaged()
            .map_err(|source| data_failure("mark a damaged data file", dir, source))?;
    }
    Err(error)
}

/// Whether the directory contains no data of a node yet.
pub(crate) fn is_new(dir: &Path) -> Result<bool, DirectoryError> {
    match peek_identity(dir) {
        Ok(identity) => Ok(identity.is_none()),
        // Opening the directory repairs it, or explains the damage.
        Err(OpenError::Corrupt { .. }) => Ok(false),
        Err(OpenError::Io(failure)) if failure.is_bad_sector() => Ok(false),
        Err(source) => Err(DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        }),
    }
}

/// Draws an incarnation for a new directory.
pub(crate) fn draw_incarnation() -> Incarnation {
    Incarnation(random().max(1))
}

/// Starts the thread that writes the log. It reports through `answers` what is durable, and whether
/// it failed.
pub(crate) fn writer(
    log: Log<WatchedFiles>,
    dir: Arc<OpenedDirectory>,
    answers: UnboundedSender<LocalEvent>,
) -> std::io::Result<Writer<WatchedFiles>> {
    let mut was_full = false;
    // The queue needs no limit: `Replica::takes_requests` limits the commands of clients, and the
    // core limits the entries from the leader.
    let options = WriterOptions {
        queue_batches_max: usize::MAX,
        queue_bytes_max: usize::MAX,
        ..WriterOptions::default()
    };
    Writer::spawn_with(log, options, move |completion| {
        let (event, space) = match completion {
            Completion::Durable(commit) => {
                let durable = DiskEvent::Durable {
                    job: JobId(commit.job),
                    took: commit.took,
                };
                (Some(durable), Some(commit.space))
            }
            Completion::Failed { error, .. } => (Some(dir.failed(error.to_string())), None),
            Completion::Retired { last } => (Some(DiskEvent::SegmentsRetired(Index(last))), None),
            Completion::Full { .. } => (None, Some(Space::Full)),
            Completion::Space(space) => (None, Some(space)),
            _ => (None, None),
        };
        let full = space.map(|space| space == Space::Full);
        // Each sync reports the space, but the node only needs the changes.
        let changed = full.filter(|&full| std::mem::replace(&mut was_full, full) != full);
        for event in event.into_iter().chain(changed.map(DiskEvent::Full)) {
            // This fails only if the node has stopped.
            let _ = answers.send(LocalEvent::Disk(event));
        }
    })
}

/// Tells whether the data directory was deleted or replaced. The log writes to open files, so
/// writes succeed until it needs a new one.
pub(crate) struct OpenedDirectory {
    path: PathBuf,
    /// A file that never changes its name. While it is open, no other file gets its inode.
    superblock: File,
}

impl OpenedDirectory {
    pub(crate) fn new(path: PathBuf) -> std::io::Result<Self> {
        let superblock = File::open(path.join(SUPERBLOCK))?;
        Ok(Self { path, superblock })
    }

    fn is_lost(&self) -> bool {
        let inode = |found: std::fs::Metadata| (found.dev(), found.ino());
        let now = std::fs::metadata(self.path.join(SUPERBLOCK)).map(inode);
        // Another inode means that the directory was replaced, for example by an empty volume.
        match (now, self.superblock.metadata().map(inode)) {
            (Ok(now), Ok(opened)) => now != opened,
            (Err(error), _) => {
                matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
            }
            // If the disk has failed, the next write reports that.
            _ => false,
        }
    }

    /// A failure to write or read the log. A lost directory is the better reason.
    fn failed<S>(&self, why: String) -> DiskEvent<S> {
        if self.is_lost() {
            DiskEvent::DirectoryLost(self.path.clone())
        } else {
            DiskEvent::Failed(why)
        }
    }
}

/// Starts the thread that reads the log. It ends when the returned sender is dropped.
pub(crate) fn fetcher(
    reader: Reader<WatchedFiles>,
    dir: Arc<OpenedDirectory>,
    answers: UnboundedSender<LocalEvent>,
) -> std::io::Result<mpsc::Sender<FetchJob>> {
    let (jobs, inbox) = mpsc::channel::<FetchJob>();
    spawn_thread("log-reader", answers.clone(), move || {
        for job in inbox {
            let answer = fetch(&reader, job).unwrap_or_else(|why| dir.failed(why));
            // The node loop has ended.
            if answers.send(LocalEvent::Disk(answer)).is_err() {
                return;
            }
        }
    })?;
    Ok(jobs)
}

/// Reads log entries. Returns none if they were truncated or compacted since the request.
pub fn fetch<F: Files, S>(reader: &Reader<F>, job: FetchJob) -> Result<DiskEvent<S>, String> {
    let id = job.id;
    let mut records = match reader.read(job.from.0, job.bytes_max) {
        Ok(records) => records,
        Err(ReadError::Compacted { .. } | ReadError::BeyondEnd { .. }) => Vec::new(),
        Err(ReadError::Corrupt {
            file,
            offset,
            index,
        }) => {
            let what = format!(
                "{}, byte {offset}: entry {index} is corrupt",
                file.display()
            );
            let index = Index(index);
            let found = FoundDamage::new(FileKind::Segment, &file, what);
            return Ok(DiskEvent::DamagedEntry { id, index, found });
        }
        Err(error) => return Err(error.to_string()),
    };
    // The reader only limits the number of bytes.
    records.retain(|record| record.index <= job.to.0);
    let entries = convert::entries(records);
    let entries = entries.map_err(|error| format!("cannot decode a log entry: {error}"))?;
    Ok(DiskEvent::Fetched { id, entries })
}
