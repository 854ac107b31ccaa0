//! Opens the data directory, and loads its state.

use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::ErrorKind;
use std::path::Path;
use std::time::SystemTime;

use raft_core::{Boot, Incarnation, LogId, MemberId, NodeId};
use raft_log::advanced;
use raft_log::advanced::{peek_identity, peek_identity_with};
use raft_log::{Files, Log, OpenError, Options, Reader, Recovery, SnapshotReader, TrimmedTail};
use raft_node_machine::cluster_creation_time::incarnation_at;
use raft_node_protocol::StateKind;
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::wire::{self, DirectoryIdentity};
use raft_node_replica::{Backend, Corruption, RecoveredDisk};
use tracing::{info, warn};

use crate::disk_space::measure_disk_space;
use crate::log_recovery::recover_raft_state;
use crate::repair::{self, StartupCorruption};
use crate::scrub::{log_corruption, verify_members_file};
use crate::{
    BackendFiles, DirectoryError, LoadError, LoadedState, WatchedFiles, halt_file, members_file,
    offline_verification, output_hashes_file, restored_state, snapshot, system,
};

/// An open data directory.
pub struct Directory<D, F: Files> {
    pub log: Log<F>,
    pub reader: Reader<F>,
    /// The files of the backend.
    pub backend_files: D,
    pub member: MemberId,
    pub boot: Boot,
    /// Whether the directory was created from a backup.
    pub is_restored: bool,
    /// The recovered Raft state. `None` if the node has not joined a cluster yet.
    pub raft_state: Option<RecoveredDisk>,
    /// Whether corruption was repaired while the directory was opened.
    pub was_repaired: bool,
    /// The corrupt files that were found at startup, apart from those that the backend lists.
    pub corrupt_files: Vec<Corruption>,
    /// The incomplete write that was removed from the end of the log, if there was one.
    pub trimmed_tail: Option<TrimmedTail>,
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
    halt_file::fail_if_halted(dir)?;

    // Check the superblock and the file `members` first, because startup rewrites them whether they
    // are corrupt or not.
    let superblock = raft_log::advanced::check_superblock(files, dir)
        .err()
        .filter(|error| matches!(error, OpenError::Corrupt { .. }));
    let members = verify_members_file(files, dir, false).and_then(Result::err);

    let (mut directory, loaded) = load(
        files,
        dir,
        id,
        log_options(segment_bytes),
        generate_incarnation(),
        backend,
    )?;
    let superblock = superblock.as_ref().and_then(log_corruption);
    directory
        .corrupt_files
        .extend(superblock.into_iter().chain(members));

    // Let the log release disk space if little is free, because compaction needs space for a
    // snapshot.
    if let Some(free_bytes) = measure_disk_space(dir).free_bytes {
        let returned = advanced::return_space(&mut directory.log, free_bytes);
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
    // Keep the log's obsolete files for now: if the state turns out to be corrupt, `recover` can
    // use them.
    options.advanced.defers_cleanup = true;

    let new_incarnation = || incarnation;
    let mut repairs = 0;
    let mut corrupt_files = Vec::new();
    loop {
        let opened = open_with::<D, F>(
            files.clone(),
            dir,
            id,
            options.clone(),
            backend,
            new_incarnation,
        );
        let loaded = opened.and_then(|mut directory| {
            directory.was_repaired = repairs > 0;
            directory.corrupt_files.clone_from(&corrupt_files);
            let loaded = load_state(files, &directory, dir, backend)?;

            let cleaned = advanced::clean_up(&mut directory.log);
            cleaned.map_err(|source| DirectoryError::Open {
                dir: dir.to_path_buf(),
                source,
            })?;
            Ok((directory, loaded))
        });

        let Err(error) = &loaded else {
            return loaded;
        };
        let Some(corruption) = StartupCorruption::from_error(error) else {
            return loaded;
        };
        // A log repair does not look at the backend's files, which may need a second repair.
        let repairs_max = if corruption.is_in_backend { 2 } else { 1 };
        if repairs >= repairs_max {
            return loaded;
        }

        corrupt_files.extend(offline_verification::corrupt_files_at_startup(
            files, dir, error,
        ));
        repair::repair(
            files.clone(),
            dir,
            NodeId(id),
            D::KIND,
            options.clone(),
            &corruption,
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
    let open_error = |source| DirectoryError::Open {
        dir: dir.to_path_buf(),
        source,
    };

    let given = NodeId(id);
    let identity = match peek_identity_with(&files, dir).map_err(open_error)? {
        Some(blob) => decode_identity(blob, dir, given, D::KIND)?,
        None => DirectoryIdentity {
            node: given,
            incarnation: incarnation(),
            is_restored: false,
            kind: D::KIND,
        },
    };
    open_with_identity(files, dir, &identity, options, backend)
}

/// Whether the identity of a directory does not decode because another release has written it.
#[must_use]
pub fn is_other_format_version(error: &DecodeError) -> bool {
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
    let identity = decode_identity_of_kind(blob, dir, kind)?;

    // Reject the directory of another node, because its votes and its log belong to that node.
    if identity.node != given {
        return Err(DirectoryError::OtherNode {
            dir: dir.to_path_buf(),
            stored: identity.node,
            given,
        });
    }
    Ok(identity)
}

/// Like [`decode_identity`], but accepts any node.
pub(crate) fn decode_identity_of_kind(
    blob: Vec<u8>,
    dir: &Path,
    kind: StateKind,
) -> Result<DirectoryIdentity, DirectoryError> {
    let identity = wire::decode_identity(blob.into()).map_err(|source| {
        let dir = dir.to_path_buf();
        if is_other_format_version(&source) {
            DirectoryError::OtherVersion { dir, source }
        } else {
            // The identity is not ours, so the log belongs to another application with the same log
            // format.
            DirectoryError::OtherApplication { dir, source }
        }
    })?;

    // Reject a directory of another kind of state machine, whose commands and files would be
    // misread.
    if identity.kind != kind {
        return Err(DirectoryError::OtherKind {
            dir: dir.to_path_buf(),
            stored: identity.kind,
            given: kind,
        });
    }
    Ok(identity)
}

/// Verifies the checksums of the log's snapshot, and returns the error if that fails. A decoding
/// error alone does not distinguish corruption from foreign content.
fn snapshot_corruption<F: Files>(log: &Log<F>, dir: &Path) -> Option<DirectoryError> {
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

/// Opens or creates a data directory like [`open_with`], for a node whose identity is known.
fn open_with_identity<D: BackendFiles<F>, F: Files>(
    files: F,
    dir: &Path,
    identity: &DirectoryIdentity,
    options: Options,
    backend: &D::Backend,
) -> Result<Directory<D, F>, DirectoryError> {
    let (log, recovery) = open_log(files.clone(), dir, identity, options)?;
    let recorded_members = members_file::read(&files, dir);
    let recorded_outputs = output_hashes_file::read(&files, dir);
    let backend_files = D::open(files, dir, identity.incarnation, backend).map_err(|failure| {
        DirectoryError::Open {
            dir: dir.to_path_buf(),
            source: OpenError::Io(failure),
        }
    })?;

    let reader = log.reader();
    let snapshots = log.snapshots();
    // Pass a reader for the snapshot's header, which holds the membership as of the snapshot.
    let raft_state = recover_raft_state(&recovery, &reader, |file| {
        snapshot::read_head(&snapshots, file)
    })
    .map_err(|source| {
        let content = DirectoryError::Content {
            dir: dir.to_path_buf(),
            source,
        };
        snapshot_corruption(&log, dir).unwrap_or(content)
    })?;

    let raft_state = raft_state.map(|raft_state| RecoveredDisk {
        recorded_members,
        recorded_outputs,
        ..raft_state
    });

    info!(
        dir = %dir.display(), boot = recovery.boot, new = recovery.is_empty(), clean = recovery.clean,
        first = recovery.first_index, last = recovery.last_index, "data directory opened"
    );
    if let Some(tail) = &recovery.trimmed {
        warn!(file = %tail.file.display(), offset = tail.offset, bytes = tail.bytes, records = tail.records,
            "removed an incomplete write at the end of the log, which is normal after a crash. If there are other voters, it may also be a corrupted acknowledged write, so this node asks them before it votes");
    }

    let member = MemberId {
        node: identity.node,
        incarnation: identity.incarnation,
    };
    Ok(Directory {
        log,
        reader,
        backend_files,
        member,
        boot: Boot(recovery.boot),
        is_restored: identity.is_restored,
        raft_state,
        was_repaired: false,
        corrupt_files: Vec::new(),
        trimmed_tail: recovery.trimmed,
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
    let Directory {
        backend_files,
        raft_state,
        ..
    } = directory;
    let mut restored = None;

    if directory.is_restored && raft_state.is_some() {
        // The cluster already exists, so remove the restored state's file in case a crash has left
        // it.
        restored_state::remove(files, dir);
    } else if directory.is_restored {
        let mut state = backend.empty_state();
        restored = Some(restored_state::load(files, dir, backend_files, &mut state)?);
        backend.install(state);
    }

    if let Some((file, _)) = raft_state
        .as_ref()
        .and_then(|raft_state| raft_state.snapshot.as_ref())
    {
        let mut state = backend.empty_state();
        let log = &directory.log;
        // Load the snapshot without cancellation, because the node has not started yet.
        snapshot::restore(&log.snapshots(), backend_files, *file, &mut state, &|| {
            false
        })
        .map_err(|error| snapshot_load_error(error, file.last, log, dir))?;
        backend.install(state);
    }

    backend_files.attach(backend, raft_state.as_ref())?;
    Ok(restored)
}

/// Converts a failure to load the snapshot at `last` into a [`DirectoryError`] with its cause.
fn snapshot_load_error<F: Files>(
    error: LoadError,
    last: LogId,
    log: &Log<F>,
    dir: &Path,
) -> DirectoryError {
    if let Some(corruption) = snapshot_corruption(log, dir) {
        return corruption;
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
        // A corrupt directory is not new. Opening it will repair or report the corruption.
        Err(OpenError::Corrupt { .. }) => Ok(false),
        Err(OpenError::Io(failure)) if failure.is_bad_sector() => Ok(false),
        Err(source) => Err(DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        }),
    }
}

/// Generates an incarnation for a new directory, from the time and random bits.
pub fn generate_incarnation() -> Incarnation {
    // The keys of a `RandomState` come from the operating system.
    let random = RandomState::new().build_hasher().finish();
    incarnation_at(SystemTime::now(), random)
}
