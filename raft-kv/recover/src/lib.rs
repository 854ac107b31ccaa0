//! Creates a backup of the key-value store from the data directories of stopped nodes, however
//! damaged they are. The directories are not changed.
//!
//! This crate is internal, and has no stable API. Programs use `raft-kv`.
//!
//! The backup is the state after one log entry, without the keys that cannot be read. It never has
//! a value that was deleted or overwritten by then.
//!
//! 1. `directories` finds out what each directory has, and to which cluster it belongs.
//! 2. `log` decides which entries are on the newest branch, and reads them from any copy.
//! 3. `snapshot` loads a snapshot from all its copies, with the `items` of all directories.
//! 4. `rebuild` begins with the newest snapshot, fills its holes from older ones, and lets the
//!    `state` apply the entries after it.
//!
//! A node does not know which of its last entries were committed, so the backup contains all of
//! them. The `report` says how many these are, and what is lost.

mod directories;
mod error;
mod items;
mod log;
mod machine;
mod rebuild;
mod report;
mod snapshot;
mod state;
#[cfg(test)]
mod tests;

use std::any::TypeId;
use std::path::{Path, PathBuf};

use raft_kv_store::backup::{BackupState, BackupWriteError, BackupWriter, Summary, directory_of};
use raft_kv_store::{Settings, Store, with_sessions};
use raft_log::{Files, OsFiles};
use raft_node_machine::wire::SnapshotHead;
use raft_node_machine::{SessionSettings, Sessions, StateMachine, StateSnapshot};
use raft_node_protocol::wire::Encoded;

use directories::Directories;
use items::Items;
use log::Log;
use machine::Recoverable;
use rebuild::Rebuild;

pub use error::RecoverError;
pub use report::{Candidate, Obstacle, OlderState, Recovered, Unapplied, Unused};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Creates the backup `out` from all that these directories have. They are locked meanwhile, and
/// not changed.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover(dirs: &[PathBuf], out: &Path, force: bool) -> Result<Recovered, RecoverError> {
    recover_to_file(&with_sessions(Settings::default()), dirs, out, force)
}

/// Like [`recover`], for another state machine than the key-value store. `machine` must not have
/// applied anything. For a [`State`](raft_node_machine::State), it is
/// `Machine::<T>::default()`.
///
/// It uses a snapshot only if each of its blocks is intact in some directory.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover_state<M: StateMachine<Output = Encoded>>(
    machine: M,
    dirs: &[PathBuf],
    out: &Path,
    force: bool,
) -> Result<Recovered, RecoverError> {
    // Behind the trait, the store would apply commands without their users.
    if TypeId::of::<M>() == TypeId::of::<Store>() {
        return recover(dirs, out, force);
    }

    let empty = Sessions::of_any(machine, SessionSettings::default());
    recover_to_file(&empty, dirs, out, force)
}

fn recover_to_file<M: Recoverable>(
    empty: &Sessions<M>,
    dirs: &[PathBuf],
    out: &Path,
    force: bool,
) -> Result<Recovered, RecoverError> {
    // Check the paths first, because everything else may take long.
    check_places(dirs, out)?;
    let draft = BackupWriter::create(out, force)?;

    recover_with(&OsFiles, empty, dirs, |head, state| {
        let written = draft
            .write_state(head, state)
            .map_err(|source| BackupWriteError::Io {
                file: out.to_path_buf(),
                what: "write the backup",
                source,
            })?;
        Ok(written.finish::<BackupState>()?.summary())
    })
}

/// Builds the state, and passes it to `write`.
fn recover_with<F: Files, M: Recoverable>(
    files: &F,
    empty: &Sessions<M>,
    dirs: &[PathBuf],
    write: impl FnOnce(&SnapshotHead, StateSnapshot) -> Result<Summary, RecoverError>,
) -> Result<Recovered, RecoverError> {
    let directories = Directories::read(files, dirs, M::KIND)?;
    let log = Log::new(&directories);
    let items = Items::open(files, dirs, &directories, &log);

    let mut rebuild = Rebuild::new(empty, &directories, &log, &items);
    let mut state = rebuild.newest_state()?;
    let head = state.backup_head(&directories);
    let head = head.ok_or_else(|| rebuild.nothing_left())?;
    let lost = state.remove_lost_keys();

    let backup = write(&head, state.machine.backup())?;
    let commit = log.commit_up_to(state.last);
    let unapplied = log.after(&state);
    let older = rebuild.older.filter(|_| !lost.is_empty());
    let unused_snapshots = rebuild.unused;
    Ok(Recovered {
        snapshot: state.snapshot,
        commit,
        uncertain: state.last.index.0 - commit.0,
        membership: head.snapshot.membership,
        lost,
        older,
        unapplied,
        corrected: state.corrected,
        backup,
        candidates: directories.candidates(),
        unused: directories.unused().chain(unused_snapshots).collect(),
    })
}

/// Checks that no directory is given twice, also by different paths, and that the backup is outside
/// of all of them.
fn check_places(dirs: &[PathBuf], out: &Path) -> Result<(), RecoverError> {
    // A path that does not exist causes an error when it is opened.
    let place = |path: &Path| path.canonicalize().ok();
    // If `out` is a link, the backup is written to its target.
    let into = place(out).or_else(|| place(directory_of(out)));
    // Standard output is not in the current directory.
    let into = into.filter(|_| out != Path::new("-"));

    let mut seen = Vec::new();
    for dir in dirs {
        let Some(here) = place(dir) else { continue };
        if seen.contains(&here) {
            return Err(RecoverError::Twice(dir.clone()));
        }
        if into.as_ref().is_some_and(|into| into.starts_with(&here)) {
            return Err(RecoverError::Within {
                out: out.to_path_buf(),
                dir: dir.clone(),
            });
        }
        seen.push(here);
    }
    Ok(())
}
