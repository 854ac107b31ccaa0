//! Opens the data directory, and loads its state.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::ErrorKind;
use std::path::Path;

use raft_core::{Boot, Incarnation, MemberId, NodeId};
use raft_log::{
    Failure, Files, Log, OpenError, Options, OsFiles, Reader, SnapshotReader, TrimmedTail,
    peek_identity, peek_identity_with,
};
use raft_node_machine::StateMachine;
use raft_node_replica::wire::{self, DirectoryIdentity};
use raft_node_replica::{FormedDisk, FoundDamage};
use tracing::{info, warn};

use crate::repair::{self, Found};
use crate::{
    DirectoryError, LoadedState, StorageFiles, WatchedFiles, check, members_file, recovered,
    restored_state, snapshot, space, system, verify,
};

/// An open data directory.
pub struct Directory<S: StorageFiles, F: Files = OsFiles> {
    pub log: Log<F>,
    pub reader: Reader<F>,
    /// The files of the storage.
    pub data: S::Open<F>,
    pub member: MemberId,
    pub boot: Boot,
    /// Whether the directory was created from a backup.
    pub restored: bool,
    pub disk: Option<FormedDisk>,
    /// Whether this start has repaired damage.
    pub repaired: bool,
    /// The damaged files that this start has found, apart from those that the storage lists.
    pub damage: Vec<FoundDamage>,
    /// The incomplete write that was removed from the end of the log, if there was one.
    pub trimmed: Option<TrimmedTail>,
}

/// Opens the data directory of node `id`, or creates it, and loads its state into a new state
/// machine. The new boot number is durable when this returns.
pub fn open<S: StorageFiles>(
    files: &WatchedFiles,
    dir: &Path,
    id: u64,
    segment_bytes: u64,
    config: S::FileConfig,
    machine: &mut S::Machine,
) -> Result<(Directory<S, WatchedFiles>, Option<LoadedState>), DirectoryError> {
    // The start writes these files again, whether they are damaged or not.
    let superblock = raft_log::check_superblock(files, dir).err();
    let superblock = superblock.filter(|error| matches!(error, OpenError::Corrupt { .. }));
    let members = check::check_members(files, dir, false).and_then(Result::err);

    let (mut directory, loaded) = load(
        files,
        dir,
        id,
        (log_options(segment_bytes), config),
        draw_incarnation(),
        machine,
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
pub fn load<S: StorageFiles, F: Files>(
    files: &F,
    dir: &Path,
    id: u64,
    (options, config): (Options, S::FileConfig),
    incarnation: Incarnation,
    machine: &mut S::Machine,
) -> Result<(Directory<S, F>, Option<LoadedState>), DirectoryError> {
    // If the state turns out to be damaged, `recover` can use what the log no longer needs.
    let options = Options {
        defers_cleanup: true,
        ..options
    };

    let draw = || incarnation;
    let mut repairs = 0;
    let mut damaged_files = Vec::new();
    loop {
        let opened = open_with::<S, F>(
            files.clone(),
            dir,
            id,
            options.clone(),
            config.clone(),
            draw,
        );
        let loaded = opened.and_then(|mut directory| {
            directory.repaired = repairs > 0;
            directory.damage.clone_from(&damaged_files);
            let loaded = load_state(files, &directory, dir, machine)?;

            let cluster = directory.disk.as_ref().map(|disk| disk.cluster);
            S::start(&directory.data, cluster).map_err(|source| DirectoryError::OtherState {
                dir: dir.to_path_buf(),
                source,
            })?;

            let cleaned = directory.log.clean_up();
            cleaned.map_err(|source| DirectoryError::Open {
                dir: dir.to_path_buf(),
                source,
            })?;
            Ok((directory, loaded))
        });

        // The repair of the log does not look at the storage, which may need a second one.
        let damage = loaded.as_ref().err().and_then(Found::in_error::<S>);
        let Some(damage) = damage.filter(|it| repairs < 1 + usize::from(it.is_in_storage)) else {
            return loaded;
        };

        if let Err(error) = &loaded {
            damaged_files.extend(verify::damage_at_start::<S, F>(files, dir, error));
        }
        repair::repair(files.clone(), dir, NodeId(id), options.clone(), &damage)?;
        repairs += 1;
        // It may contain the start of a damaged snapshot.
        *machine = machine.empty();
    }
}

/// Opens a data directory, or creates it. This sets the identity in `options`.
/// `incarnation` is called only for a new directory.
pub fn open_with<S: StorageFiles, F: Files>(
    files: F,
    dir: &Path,
    id: u64,
    options: Options,
    config: S::FileConfig,
    incarnation: impl FnOnce() -> Incarnation,
) -> Result<Directory<S, F>, DirectoryError> {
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
    open_as(files, dir, &identity, options, config)
}

/// Decodes the identity of a directory, which must be that of node `given`.
pub(crate) fn decode_identity(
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
pub(crate) fn open_as<S: StorageFiles, F: Files>(
    files: F,
    dir: &Path,
    identity: &DirectoryIdentity,
    options: Options,
    config: S::FileConfig,
) -> Result<Directory<S, F>, DirectoryError> {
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
    let data = S::open(files, dir, identity.incarnation, config);
    let data = data.map_err(|failure| storage_failure(dir, failure))?;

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
        dir = %dir.display(), boot = recovery.boot, new = recovery.is_empty(), clean = recovery.clean,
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

fn storage_failure(dir: &Path, failure: Failure) -> DirectoryError {
    DirectoryError::Open {
        dir: dir.to_path_buf(),
        source: OpenError::Io(failure),
    }
}

/// The settings of the log. The identity is set when the directory is opened.
pub fn log_options(segment_bytes: u64) -> Options {
    Options {
        segment_bytes,
        // A process may have many nodes that write little. Each then takes 1.5 MiB.
        first_segment_bytes: Some(512 << 10),
        ..Options::default()
    }
}

/// Loads the snapshot in the directory, if there is one, into a new state machine. In a restored
/// directory without a cluster, loads the restored state instead and returns it.
pub fn load_state<S: StorageFiles, F: Files>(
    files: &F,
    directory: &Directory<S, F>,
    dir: &Path,
    machine: &mut S::Machine,
) -> Result<Option<LoadedState>, DirectoryError> {
    let Some(disk) = &directory.disk else {
        return if directory.restored {
            restored_state::load::<S, F>(files, dir, &directory.data, machine).map(Some)
        } else {
            Ok(None)
        };
    };

    if directory.restored {
        // A crash may have left the file.
        restored_state::remove(files, dir);
    }

    let Some((file, _)) = &disk.snapshot else {
        // The node will receive a snapshot, and must know which of its parts it can still read.
        if disk.hard_state.claim.is_some() {
            S::find_damage(&directory.data);
            S::mark_damaged(&directory.data).map_err(|failure| storage_failure(dir, failure))?;
        }
        return Ok(None);
    };

    // Nothing can cancel this, because the node has not started yet.
    let snapshots = directory.log.snapshots();
    let data = &directory.data;
    let Err(source) = snapshot::restore::<S, F>(&snapshots, data, *file, machine, &|| false) else {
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
    if Found::in_error::<S>(&error).is_some() {
        S::mark_damaged(data).map_err(|failure| storage_failure(dir, failure))?;
    }
    Err(error)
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
    Incarnation(random.max(1))
}
