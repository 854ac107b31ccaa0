//! Opens the data directory, and loads its state.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::ErrorKind;
use std::path::Path;
use std::time::SystemTime;

use raft_core::{Boot, Incarnation, LogId, MemberId, NodeId};
use raft_log::{
    Files, Log, OpenError, Options, Reader, Recovery, SnapshotReader, TrimmedTail, peek_identity,
    peek_identity_with,
};
use raft_node_machine::creation_time::incarnation_at;
use raft_node_protocol::StateKind;
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::wire::{self, DirectoryIdentity};
use raft_node_replica::{Backend, FormedDisk, FoundDamage};
use tracing::{info, warn};

use crate::check::{check_members, damage_of_log};
use crate::recovered::recovered;
use crate::repair::{self, Found};
use crate::space::space;
use crate::{
    BackendFiles, DirectoryError, LoadError, LoadedState, WatchedFiles, halt_file, members_file,
    outputs_file, restored_state, snapshot, system, verify,
};

/// An open data directory.
pub struct Directory<D, F: Files> {
    pub log: Log<F>,
    pub reader: Reader<F>,
    /// The files of the backend.
    pub data: D,
    pub member: MemberId,
    pub boot: Boot,
    /// Whether the directory was created from a backup.
    pub restored: bool,
    /// The recovered Raft state. `None` if the node has not joined a cluster yet.
    pub disk: Option<FormedDisk>,
    /// Whether corruption was repaired while the directory was opened.
    pub repaired: bool,
    /// The corrupt files that were found at startup, apart from those that the backend lists.
    pub damage: Vec<FoundDamage>,
    /// The incomplete write that was removed from the end of the log, if there was one.
    pub trimmed: Option<TrimmedTail>,
}

/// Opens the data directory of node `id`, or creates it, and loads its state into a new backend.
/// The new boot number is durable when this returns.
pub fn open<D: BackendFiles>(
    files: &WatchedFiles,
    dir: &Path,
    id: u64,
    segment_bytes: u64,
    backend: &mut D::Backend,
) -> Result<(Directory<D, WatchedFiles>, Option<LoadedState>), DirectoryError> {
    halt_file::check(dir)?;

    // Check the superblock and the file `members` first, because startup rewrites them whether they
    // are corrupt or not.
    let superblock = raft_log::check_superblock(files, dir)
        .err()
        .filter(|error| matches!(error, OpenError::Corrupt { .. }));
    let members = check_members(files, dir, false).and_then(Result::err);

    let (mut directory, loaded) = load(
        files,
        dir,
        id,
        log_options(segment_bytes),
        draw_incarnation(),
        backend,
    )?;
    let superblock = superblock.as_ref().and_then(damage_of_log);
    directory
        .damage
        .extend(superblock.into_iter().chain(members));

    // The log cannot be compacted without space for a snapshot.
    if let Some(free_bytes) = space(dir).free_bytes {
        let returned = directory.log.return_space(free_bytes);
        returned.map_err(|source| DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        })?;
    }

    system::make_private(dir);
    Ok((directory, loaded))
}

/// Opens a data directory with [`open_with`], and loads its state with [`load_state`]. If they find
/// corruption, repairs it and retries.
pub fn load<D: BackendFiles<F>, F: Files>(
    files: &F,
    dir: &Path,
    id: u64,
    mut options: Options,
    incarnation: Incarnation,
    backend: &mut D::Backend,
) -> Result<(Directory<D, F>, Option<LoadedState>), DirectoryError> {
    // If the state turns out to be corrupt, `recover` can use the files that the log no longer
    // needs.
    options.defers_cleanup = true;

    let draw = || incarnation;
    let mut repairs = 0;
    let mut damaged_files = Vec::new();
    loop {
        let opened = open_with::<D, F>(files.clone(), dir, id, options.clone(), backend, draw);
        let loaded = opened.and_then(|mut directory| {
            directory.repaired = repairs > 0;
            directory.damage.clone_from(&damaged_files);
            let loaded = load_state(files, &directory, dir, backend)?;

            let cleaned = directory.log.clean_up();
            cleaned.map_err(|source| DirectoryError::Open {
                dir: dir.to_path_buf(),
                source,
            })?;
            Ok((directory, loaded))
        });

        let Err(error) = &loaded else {
            return loaded;
        };
        let Some(damage) = Found::in_error(error) else {
            return loaded;
        };
        // A log repair does not look at the backend's files, which may need a second repair.
        let repairs_max = if damage.is_in_backend { 2 } else { 1 };
        if repairs >= repairs_max {
            return loaded;
        }

        damaged_files.extend(verify::damage_at_start(files, dir, error));
        repair::repair(
            files.clone(),
            dir,
            NodeId(id),
            D::KIND,
            options.clone(),
            &damage,
        )?;
        repairs += 1;
        // Reset the backend, because the repair may have discarded the snapshot.
        backend.install(backend.empty_state());
    }
}

/// Opens a data directory, or creates it. This sets the identity in `options`.
/// `incarnation` is called only for a new directory.
pub fn open_with<D: BackendFiles<F>, F: Files>(
    files: F,
    dir: &Path,
    id: u64,
    options: Options,
    backend: &D::Backend,
    incarnation: impl FnOnce() -> Incarnation,
) -> Result<Directory<D, F>, DirectoryError> {
    let failed = |source| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source,
    };

    let given = NodeId(id);
    let identity = match peek_identity_with(&files, dir).map_err(failed)? {
        Some(blob) => decode_identity(blob, dir, given, D::KIND)?,
        None => DirectoryIdentity {
            node: given,
            incarnation: incarnation(),
            restored: false,
            kind: D::KIND,
        },
    };
    open_as(files, dir, &identity, options, backend)
}

/// Whether the identity of a directory does not decode because another release has written it.
#[must_use]
pub fn is_other_version(error: &DecodeError) -> bool {
    // The identity of another application can begin with any byte. A low value is probably a format
    // version.
    matches!(error, DecodeError::UnknownVersion { version, .. } if (1..b' ').contains(version))
}

/// Decodes the identity of a directory. Fails unless it belongs to node `given`, and has the state
/// kind `kind`.
pub(crate) fn decode_identity(
    blob: Vec<u8>,
    dir: &Path,
    given: NodeId,
    kind: StateKind,
) -> Result<DirectoryIdentity, DirectoryError> {
    let identity = wire::decode_identity(blob.into()).map_err(|source| {
        let dir = dir.to_path_buf();
        if is_other_version(&source) {
            DirectoryError::OtherVersion { dir, source }
        } else {
            // Another application may use the same log format.
            DirectoryError::OtherProgram { dir, source }
        }
    })?;

    // The commands and files of another kind of state machine would be misread.
    if identity.kind != kind {
        return Err(DirectoryError::OtherKind {
            dir: dir.to_path_buf(),
            stored: identity.kind,
            given: kind,
        });
    }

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

/// Verifies the checksums of the log's snapshot, and returns the error if that fails. A decoding
/// error alone does not distinguish corruption from foreign content.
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

/// Opens the log of a directory, which must have the given identity unless it is new.
pub(crate) fn open_log<F: Files>(
    files: F,
    dir: &Path,
    identity: &DirectoryIdentity,
    mut options: Options,
) -> Result<(Log<F>, Recovery), DirectoryError> {
    options.identity = wire::encode_identity(identity).to_vec();
    Log::open_with(files, dir, options).map_err(|source| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source,
    })
}

/// Like [`open_with`], with a given identity.
fn open_as<D: BackendFiles<F>, F: Files>(
    files: F,
    dir: &Path,
    identity: &DirectoryIdentity,
    options: Options,
    backend: &D::Backend,
) -> Result<Directory<D, F>, DirectoryError> {
    let (log, recovery) = open_log(files.clone(), dir, identity, options)?;
    let recorded_members = members_file::read(&files, dir);
    let recorded_outputs = outputs_file::read(&files, dir);
    let data = D::open(files, dir, identity.incarnation, backend).map_err(|failure| {
        DirectoryError::Open {
            dir: dir.to_path_buf(),
            source: OpenError::Io(failure),
        }
    })?;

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
        recorded_outputs,
        ..disk
    });

    info!(
        dir = %dir.display(), boot = recovery.boot, new = recovery.is_empty(), clean = recovery.clean,
        first = recovery.first_index, last = recovery.last_index, "data directory opened"
    );
    if let Some(tail) = &recovery.trimmed {
        warn!(file = %tail.file.display(), offset = tail.offset, bytes = tail.bytes, records = tail.records,
            "removed an incomplete write at the end of the log. That is normal after a crash, but a corrupted acknowledged write looks the same. If there are other voters, this node asks them before it votes");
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

/// Returns the options for a node's log. The identity is set when the directory is opened.
pub fn log_options(segment_bytes: u64) -> Options {
    let mut options = Options::default();
    options.segment_bytes = segment_bytes;
    // Start with a small segment, because a process may run many nodes that write little. Each node
    // then takes 1.5 MiB.
    options.first_segment_bytes = Some(512 << 10);
    options
}

/// Loads the state in the directory into a backend that has applied nothing, and gives it its
/// files. Returns the restored state of a directory that has no cluster yet.
pub fn load_state<D: BackendFiles<F>, F: Files>(
    files: &F,
    directory: &Directory<D, F>,
    dir: &Path,
    backend: &mut D::Backend,
) -> Result<Option<LoadedState>, DirectoryError> {
    let Directory { data, disk, .. } = directory;
    let mut restored = None;

    if directory.restored && disk.is_some() {
        // The cluster exists, but a crash may have left the file with the restored state.
        restored_state::remove(files, dir);
    } else if directory.restored {
        let mut state = backend.empty_state();
        restored = Some(restored_state::load(files, dir, data, &mut state)?);
        backend.install(state);
    }

    if let Some((file, _)) = disk.as_ref().and_then(|disk| disk.snapshot.as_ref()) {
        let mut state = backend.empty_state();
        let log = &directory.log;
        // Nothing can cancel the load, because the node has not started yet.
        snapshot::restore(&log.snapshots(), data, *file, &mut state, &|| false)
            .map_err(|error| not_loaded(error, file.last, log, dir))?;
        backend.install(state);
    }

    data.attach(backend, disk.as_ref())?;
    Ok(restored)
}

/// Converts a failure to load the snapshot at `last` into a [`DirectoryError`] with its cause.
fn not_loaded<F: Files>(error: LoadError, last: LogId, log: &Log<F>, dir: &Path) -> DirectoryError {
    if let Some(damage) = snapshot_damage(log, dir) {
        return damage;
    }

    let dir = dir.to_path_buf();
    match error {
        LoadError::MissingParts(source) => DirectoryError::MissingParts { dir, last, source },
        LoadError::Write(failure) => DirectoryError::Open {
            dir,
            source: OpenError::Io(failure),
        },
        // The snapshot is intact, but holds the state of another application.
        LoadError::Io(source) if source.kind() == ErrorKind::Unsupported => {
            DirectoryError::OtherState { dir, source }
        }
        LoadError::Io(source) => DirectoryError::Snapshot { dir, last, source },
    }
}

/// Whether the directory contains no data of a node yet.
pub fn is_new(dir: &Path) -> Result<bool, DirectoryError> {
    match peek_identity(dir) {
        Ok(identity) => Ok(identity.is_none()),
        // Opening the directory repairs or reports the corruption.
        Err(OpenError::Corrupt { .. }) => Ok(false),
        Err(OpenError::Io(failure)) if failure.is_bad_sector() => Ok(false),
        Err(source) => Err(DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        }),
    }
}

/// Generates an incarnation for a new directory, from the time and random bits.
pub fn draw_incarnation() -> Incarnation {
    // The keys of a `RandomState` come from the operating system.
    let random = RandomState::new().build_hasher().finish();
    incarnation_at(SystemTime::now(), random)
}
