//! Disaster recovery with [backup files](crate::client::backup_file).
//!
//! [`recover()`] creates a backup from the directories of stopped nodes. [`restore()`] creates the
//! data directories of a new cluster from a backup, unless it is damaged.

#[cfg(feature = "etcd")]
pub mod etcd;
mod recover;
pub(crate) mod restore;

use std::io::{self, BufWriter, Write};

use raft_log::SnapshotEncoder;

use crate::client::backup_file::BackupWriter;
use crate::store::StateSnapshot;
use crate::wire::{self, SnapshotHead};

pub use recover::{
    Candidate, Obstacle, OlderState, RecoverError, Recovered, Unapplied, Unused, recover,
    recover_state,
};
pub use restore::{REVISION_JUMP, RestoreError, RestoreOptions, Restored, restore};

raft_kv_client::debug_like_display!(RecoverError, RestoreError);
#[cfg(feature = "etcd")]
raft_kv_client::debug_like_display!(etcd::MoveError);

/// The size of read and write buffers.
const BUFFER_BYTES: usize = 256 << 10;

fn write_backup(
    draft: BackupWriter,
    head: &SnapshotHead,
    state: StateSnapshot,
) -> io::Result<BackupWriter> {
    let last = head.snapshot.last;
    let out = BufWriter::with_capacity(BUFFER_BYTES, draft);
    let mut encoder = SnapshotEncoder::new(last.index.0, last.term.0, out)?;
    encoder.write_all(&wire::encode_snapshot_head(head))?;
    state.write_to(&mut encoder)?;
    let (_, out) = encoder.finish()?;
    out.into_inner().map_err(io::IntoInnerError::into_error)
}
