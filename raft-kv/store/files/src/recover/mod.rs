//! Creates a backup of the key-value store from the data directories of stopped nodes, however
//! corrupt they are. The directories are not changed.
//!
//! The backup is the state after one log entry, without the keys that cannot be read. It never has
//! a value that was deleted or overwritten by then.
//!
//! 1. [`raft_node_disk::recover`] reads the directories, and decides which entries belong to the
//!    state.
//! 2. `snapshot` loads a snapshot from all its copies. `item_finder` searches all directories for
//!    the items that a checkpoint lists.
//! 3. `rebuild` begins with the newest snapshot, fills its holes from older ones, and lets the
//!    `partial_state` apply the entries after it.
//! 4. The `report` says which keys are lost.

mod item_finder;
mod partial_state;
mod rebuild;
mod report;
mod snapshot;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

use raft_kv_state::backup::{BackupState, Summary};
use raft_log::{Files, OsFiles};
use raft_node_disk::recover::{BackupOutput, Directories, MergedLog, ReplayResult};
use raft_node_machine::StateSnapshot;
use raft_node_machine::wire::SnapshotHead;
use raft_node_protocol::StateKind;

use item_finder::ItemFinder;
use rebuild::StateBuilder;

pub use raft_node_disk::recover::{
    Obstacle, RecoverError, Report, Unapplied, Unused, UsedDirectory,
};
pub use report::{OlderState, Recovered};

/// Builds the backup `out` from the data directories `dirs`, for disaster recovery after quorum
/// loss. The directories are locked during the recovery, and are not changed. With `force`, the
/// backup replaces an existing file.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover(dirs: &[PathBuf], out: &Path, force: bool) -> Result<Recovered, RecoverError> {
    let output = BackupOutput::create(dirs, out, force)?;
    recover_with(&OsFiles, dirs, |head, state| {
        output.write::<BackupState>(head, state)
    })
}

/// Rebuilds the store from `dirs` on the file system `files`, and passes its state to `write`.
fn recover_with<F: Files>(
    files: &F,
    dirs: &[PathBuf],
    write: impl FnOnce(&SnapshotHead, StateSnapshot) -> Result<Summary, RecoverError>,
) -> Result<Recovered, RecoverError> {
    let directories = Directories::lock_and_scan(files, dirs, StateKind::Store)?;
    let log = MergedLog::new(&directories)?;
    let items = ItemFinder::open(files, dirs, &directories, &log);

    let mut rebuild = StateBuilder::new(&directories, &log, &items);
    let mut state = rebuild.newest_state()?;
    let ReplayResult { head, report } = state.replay.finish(&log, rebuild.unused_snapshots)?;

    // `finish` also removes the keys that cannot be written to a backup.
    let lost = state.losses.finish(&mut state.store);
    let older = if lost.is_empty() {
        None
    } else {
        rebuild.older_state
    };
    let backup = write(&head, state.store.backup_snapshot())?;
    Ok(Recovered {
        report,
        lost,
        older,
        backup,
    })
}
