//! The state that a restored cluster starts with. It is a file in the data directory until the
//! cluster exists.
//!
//! `raft-kv restore` creates the directory, marks it as restored, and then adds the file
//! atomically. A node never bootstraps a cluster from a restored directory without this file. The
//! file is removed only after the log has marked the snapshot that was made from it.

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use raft_core::{LogId, Raft};
use raft_log::advanced::SnapshotEncoder;
use raft_log::advanced::peek_identity_with;
use raft_log::{FileHandle, Files, Options, SnapshotReader};
use raft_node_machine::StateSnapshot;
use raft_node_machine::wire::{self, RestoredState, RestoredStateHead};
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::wire::DirectoryIdentity;
use raft_node_replica::{Backend, type_conversions};

use crate::directory::open_log;
use crate::{BackendFiles, DirectoryError, LoadError, Predecessors, StateReader, StateSource};

/// The name of the file with the restored state. The log ignores this file.
const FILE_NAME: &str = "restored.state";
/// The temporary name of the file with the restored state, while it is being written.
const DRAFT_FILE_NAME: &str = "restored.state.part";
/// Size of the buffers for reading and writing.
const BUFFER_BYTES: usize = 256 << 10;

/// A restored state that was loaded into the state machine.
pub struct LoadedState {
    pub restored: RestoredState,
    pub initial_members: NodeAddresses,
}

/// Creates a restored data directory. The cluster starts with the state `image`, at the log index
/// `index`. When this returns, everything is durable. If the process crashes before, no node starts
/// with the directory.
///
/// # Errors
/// [`DirectoryError::NotNew`] if the directory is not empty, or an error of the disk.
pub fn create<F: Files>(
    files: &F,
    dir: &Path,
    identity: &DirectoryIdentity,
    options: Options,
    (head, index): (&RestoredStateHead, u64),
    image: StateSnapshot,
    predecessors: Option<&Predecessors>,
) -> Result<RestoredState, DirectoryError> {
    let existing_identity =
        peek_identity_with(files, dir).map_err(|source| DirectoryError::Open {
            dir: dir.to_path_buf(),
            source,
        })?;
    if existing_identity.is_some() {
        return Err(DirectoryError::NotNew {
            dir: dir.to_path_buf(),
        });
    }

    // The open log locks the directory until the state file has its final name.
    let (log, _) = open_log(files.clone(), dir, identity, options)?;

    // The log of the new cluster begins after the entry `last`, which is in the first term.
    let last = LogId {
        index: raft_core::Index(index),
        term: Raft::BOOTSTRAP_ENTRY.term,
    };
    let failed = |source| DirectoryError::RestoredState {
        dir: dir.to_path_buf(),
        source,
    };

    // Write the predecessors before the state, because a node can start as soon as the state
    // exists.
    if let Some(predecessors) = predecessors {
        predecessors.write(files, dir).map_err(failed)?;
    }
    let file = write(files, dir, head, last, image).map_err(failed)?;
    log.close()
        .map_err(|error| failed(io::Error::other(error)))?;
    Ok(RestoredState {
        source: head.source,
        file,
    })
}

fn write<F: Files>(
    files: &F,
    dir: &Path,
    head: &RestoredStateHead,
    last: LogId,
    image: StateSnapshot,
) -> io::Result<wire::SnapshotFile> {
    // The file is renamed at the end, so that a file with the final name is always complete.
    let path = dir.join(DRAFT_FILE_NAME);
    let out = AppendWriter {
        file: files.create(&path)?,
        offset: 0,
    };
    let out = io::BufWriter::with_capacity(BUFFER_BYTES, out);
    let encoder = SnapshotEncoder::new(last.index.0, last.term.0, out)?;
    let mut out = io::BufWriter::with_capacity(BUFFER_BYTES, encoder);

    out.write_all(&wire::encode_restored_state_head(head))?;
    image.write_to(&mut out)?;

    let encoder = out.into_inner().map_err(io::IntoInnerError::into_error)?;
    let (id, out) = encoder.finish()?;
    let out = out.into_inner().map_err(io::IntoInnerError::into_error)?;

    out.file.sync_all()?;
    files.rename(&path, &dir.join(FILE_NAME))?;
    files.sync_dir(dir)?;
    Ok(type_conversions::snapshot_file(id))
}

/// Loads the restored state from a directory that has not joined a cluster yet, into a state
/// machine that has applied nothing. This verifies the whole file.
///
/// # Errors
/// [`DirectoryError::Unfinished`] if the file is missing, or [`DirectoryError::RestoredState`] if
/// it cannot be read.
pub(crate) fn load<D: BackendFiles<F>, F: Files>(
    files: &F,
    dir: &Path,
    backend_files: &D,
    state: &mut <D::Backend as Backend>::State,
) -> Result<LoadedState, DirectoryError> {
    let open = || SnapshotReader::open_file(files, &dir.join(FILE_NAME));
    let (reader, backend_reader) = match open().and_then(|reader| Ok((reader, open()?))) {
        Ok(readers) => readers,
        Err(raft_log::SnapshotReadError::Missing { .. }) => {
            return Err(DirectoryError::Unfinished {
                dir: dir.to_path_buf(),
            });
        }
        Err(error) => return Err(read_error(dir, error.into())),
    };

    read(reader, backend_reader, backend_files, state).map_err(|source| read_error(dir, source))
}

/// Decodes the restored state from `reader` into `state`. `backend_reader` is a second reader of
/// the same file, which the backend may keep.
fn read<D: BackendFiles<F>, F: Files>(
    reader: SnapshotReader<F>,
    backend_reader: SnapshotReader<F>,
    backend_files: &D,
    state: &mut <D::Backend as Backend>::State,
) -> io::Result<LoadedState> {
    let file = type_conversions::snapshot_file(reader.id());
    // Wrap the reader in `take` to count the bytes of the header, by the limit that remains.
    let mut reader = io::BufReader::with_capacity(BUFFER_BYTES, reader).take(u64::MAX);
    let RestoredStateHead {
        source_cluster: _,
        source,
        initial_members,
    } = wire::read_restored_state_head(&mut reader)?;

    let from = StateReader {
        last: file.last,
        source: StateSource::Backup {
            file: Box::new(backend_reader),
            offset: u64::MAX - reader.limit(),
        },
        content: &mut reader,
        is_cancelled: &|| false,
    };
    backend_files
        .load(from, state)
        .map_err(|error| match error {
            LoadError::Io(error) => error,
            other => io::Error::other(other),
        })?;

    // Try to read one more byte, to check that the backend has consumed the whole file.
    let unread_bytes = io::copy(&mut reader.take(1), &mut io::sink())?;
    if unread_bytes > 0
        || file.last.index <= source.last.index
        || file.last.term != Raft::BOOTSTRAP_ENTRY.term
    {
        let what = "its content does not match its header";
        return Err(io::Error::new(io::ErrorKind::InvalidData, what));
    }
    Ok(LoadedState {
        restored: RestoredState { source, file },
        initial_members,
    })
}

fn read_error(dir: &Path, source: io::Error) -> DirectoryError {
    let dir = dir.to_path_buf();
    match source.kind() {
        // The file is intact, but the state machine does not support its state. Another restore
        // would not help.
        io::ErrorKind::Unsupported => DirectoryError::OtherState { dir, source },
        _ => DirectoryError::RestoredState { dir, source },
    }
}

/// Returns the path of the file `restored.state` in a data directory. The file may not exist.
pub fn path(dir: &Path) -> PathBuf {
    dir.join(FILE_NAME)
}

/// Removes the file `restored.state`, after the log has marked the snapshot that was made from it.
/// If the removal fails, a later start retries it.
pub fn remove<F: Files>(files: &F, dir: &Path) {
    match files.remove(&path(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            tracing::warn!(file = %path(dir).display(), %error, "cannot remove the file with the restored state, which is no longer needed");
        }
        _ => {}
    }
}

/// Implements `Write` for a file handle, by appending at a tracked offset.
struct AppendWriter<H: FileHandle> {
    file: H,
    offset: u64,
}

impl<H: FileHandle> Write for AppendWriter<H> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write_all_at(bytes, self.offset)?;
        self.offset += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
