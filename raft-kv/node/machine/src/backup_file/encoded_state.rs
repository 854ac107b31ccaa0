//! The undecoded state in a backup, which may belong to any application.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::path::PathBuf;
use std::sync::Arc;

use raft_core::{Index, LogId};
use raft_node_protocol::StateKind;
use raft_node_protocol::release::TOOLKIT_VERSION_MAX;

use super::{BUFFER_BYTES, BackupContent, BackupError, BackupInput, Summary, read_error};
use crate::{SessionTable, StateSnapshot, hash_of_snapshot};

/// The exclusive upper limit of the index and the revision at which a restored cluster starts. The
/// core accepts indexes below 2⁶², so no cluster lives long enough to reach their end.
pub const RESTORED_INDEX_AND_REVISION_END: u64 = 1 << 61;

/// The revision jump (the increase of the revision in a restore) is out of range: the restored
/// cluster would exceed the maximum revision, or reuse revisions of the old cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a revision jump of {jump} is not possible: it must be at least 1, and no index or revision may reach 2^61"
)]
pub struct JumpTooFar {
    /// The requested increase of the revision.
    pub jump: u64,
}

/// The state in a backup, still in the encoding of its state machine. Only the application can
/// decode it. It may be larger than the memory, so it stays in the backup file.
#[derive(Clone, Debug)]
pub struct EncodedState {
    sessions: SessionTable,
    kind: StateKind,
    backup: Arc<OpenBackupFile>,
    hash: u64,
}

#[derive(Debug)]
struct OpenBackupFile {
    file: File,
    path: PathBuf,
    last: LogId,
}

impl EncodedState {
    /// Returns a reader that reads the state from the backup file again, and verifies its
    /// checksums.
    ///
    /// # Errors
    /// The backup has changed, or cannot be read.
    pub fn reader(&self) -> io::Result<impl Read + use<>> {
        let OpenBackupFile { file, path, last } = &*self.backup;
        let input = BackupInput::from_file(file.try_clone()?, path);
        let (_, _, state) = read_sessions(&input, *last).map_err(io::Error::other)?;
        Ok(state)
    }
}

/// Reads the header, the sessions and the kind of state of a backup. Also returns a reader for the
/// state that follows.
fn read_sessions(
    input: &BackupInput<'_>,
    last: LogId,
) -> Result<(SessionTable, StateKind, impl Read + Send + use<>), BackupError> {
    let mut reader = BufReader::with_capacity(BUFFER_BYTES, input.reader()?);
    input.read_head(&mut reader)?;

    let read = SessionTable::read_with_kind(last.index, TOOLKIT_VERSION_MAX, &mut reader);
    let (sessions, kind) = read.map_err(|error| read_error(input.path, error))?;
    match kind {
        StateKind::Machine | StateKind::Database => Ok((sessions, kind, reader)),
        // Reject a backup of the key-value store: restoring it must increase its revision, which is
        // impossible without decoding it.
        StateKind::Store => Err(BackupError::OtherKind {
            file: input.path.to_owned(),
            kind,
        }),
        StateKind::Unknown(_) => Err(BackupError::newer(
            input.path,
            format!("it contains {kind}"),
        )),
    }
}

impl BackupContent for EncodedState {
    type Summary = Summary;

    fn read(input: &BackupInput<'_>, last: LogId) -> Result<Self, BackupError> {
        let failed = |error| read_error(input.path, error);
        let (sessions, kind, mut state) = read_sessions(input, last)?;
        let state = StateSnapshot::new(move |out| io::copy(&mut state, out).map(drop));

        let backup = OpenBackupFile {
            file: input.file.try_clone().map_err(failed)?,
            path: input.path.to_owned(),
            last,
        };
        Ok(Self {
            sessions,
            kind,
            backup: Arc::new(backup),
            hash: hash_of_snapshot(state).map_err(failed)?,
        })
    }

    fn kind(&self) -> StateKind {
        self.kind
    }

    fn hash(&self) -> u64 {
        self.sessions.combined_state_hash(self.hash)
    }

    fn summarize(&self, common: Summary) -> Summary {
        common
    }

    fn start_new_cluster(&mut self, at: Index, jump: u64) -> Result<Option<u64>, JumpTooFar> {
        if at <= self.sessions.applied() || at.0 >= RESTORED_INDEX_AND_REVISION_END {
            return Err(JumpTooFar { jump });
        }

        self.sessions.restart_at(at);
        Ok(None)
    }

    fn to_snapshot(&self) -> StateSnapshot {
        let state = self.clone();
        StateSnapshot::new(move |out| {
            state.sessions.write_before_state(state.kind, out)?;
            io::copy(&mut state.reader()?, out).map(drop)
        })
    }
}
