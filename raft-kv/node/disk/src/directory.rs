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

use crate::repair::{self, Found};
use crate::{
    BackendFiles, DirectoryError, LoadError, LoadedState, WatchedFiles, check, halt_file,
    members_file, outputs_file, recovered, restored_state, snapshot, space, system, verify,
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
    pub disk: Option<FormedDisk>,
    /// Whether this start has repaired damage.
    pub repaired: bool,
    /// The damaged files that this start has found, apart from those that the backend lists.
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

    // The start writes these files again, whether they are damaged or not.
    let superblock = raft_log::check_superblock(files, dir).err();
    let superblock = superblock.filter(|error| matches!(error, OpenError::Corrupt { .. }));
    let members = check::check_members(files, dir, false).and_then(Result::err);

    let (mut directory, loaded) = load(
        files,
        dir,
        id,
        log_options(segment_bytes),
        draw_incarnation(),
        backend,
    )?;
    let superblock = superblock.as_ref().and_then(check::damage_of_log);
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

/// Calls [`open_with`] and [`load_state`]. If they find damage, repairs it and calls them again.
pub fn load<D: BackendFiles<F>, F: Files>(
    files: &F,
    dir: &Path,
    id: u64,
    mut options: Options,
    incarnation: Incarnation,
    backend: &mut D::Backend,
) -> Result<(Directory<D, F>, Option<LoadedState>), DirectoryError> {
    // If the state turns out to be damaged, `recover` can use what the log no longer needs.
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
        // The repair of the log does not look at the backend, which may need a second one.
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
        // The repair may have given up the snapshot.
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
    // The identity of another program can begin with any byte. A low one is probably a version.
    matches!(error, DecodeError::UnknownVersion { version, .. } if (1..b' ').contains(version))
}

/// Decodes the identity of a directory, which must be that of node `given` with this kind of state.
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
            // Another program may use the same kind of log.
            DirectoryError::OtherProgram { dir, source }
        }
    })?;

    // Its commands and files would be misread.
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

/// Opens the log of a directory, which must have this identity unless it is new.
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
    let data = D::open(files, dir, identity.incarnation, backend);
    let data = data.map_err(|failure| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source: OpenError::Io(failure),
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

/// The settings of the log. The identity is set when the directory is opened.
pub fn log_options(segment_bytes: u64) -> Options {
    let mut options = Options::default();
    options.segment_bytes = segment_bytes;
    // A process may have many nodes that write little. Each then takes 1.5 MiB.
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
        // A crash may have left the file.
        restored_state::remove(files, dir);
    } else if directory.restored {
        let mut state = backend.empty_state();
        restored = Some(restored_state::load(files, dir, data, &mut state)?);
        backend.install(state);
    }

    if let Some((file, _)) = disk.as_ref().and_then(|disk| disk.snapshot.as_ref()) {
        let mut state = backend.empty_state();
        let log = &directory.log;
        // Nothing can cancel this, because the node has not started yet.
        snapshot::restore(&log.snapshots(), data, *file, &mut state, &|| false)
            .map_err(|error| not_loaded(error, file.last, log, dir))?;
        backend.install(state);
    }

    data.attach(backend, disk.as_ref())?;
    Ok(restored)
}

/// Explains why the snapshot at `last` was not loaded.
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
        // The file is sound, but it holds the state of another program.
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
pub fn draw_incarnation() -> Incarnation {
    // The keys of a `RandomState` come from the operating system.
    let random = RandomState::new().build_hasher().finish();
    incarnation_at(SystemTime::now(), random)
}
