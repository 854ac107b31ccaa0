//! Disaster recovery for a generic state machine, which needs a complete snapshot.

use std::path::{Path, PathBuf};

use raft_core::LogId;
use raft_log::salvage::SnapshotCopy;
use raft_log::{Files, OsFiles};
use raft_node_machine::backup_file::{EncodedState, Summary};
use raft_node_machine::wire::read_snapshot_head;
use raft_node_machine::{
    AnyMachine, HostedMachine, SessionSettings, Sessions, StateMachine, restore_exact,
    with_read_back,
};
use raft_node_protocol::wire::Encoded;

use super::{
    BackupOutput, Directories, MergedLog, RecoverError, Replay, ReplayResult, Report, Unused,
    apply_entry,
};

/// The result of [`recover`].
#[derive(Clone, Debug)]
#[non_exhaustive]
#[must_use = "the backup may lack acknowledged writes; check `report.unapplied`"]
pub struct Recovered {
    /// Which files and log entries the state was built from.
    pub report: Report,
    /// The new backup.
    pub backup: Summary,
}

/// Builds the backup `out` from the snapshots and logs in the data directories `dirs`, for disaster
/// recovery after quorum loss. The directories are locked during the call, and not changed. With
/// `force`, the backup replaces an existing file.
///
/// `machine` must not have applied anything. For a [`State`](raft_node_machine::State), pass
/// `Machine::<T>::default()`. A snapshot is restored into `machine` only if each block of the
/// snapshot is intact in at least one directory.
///
/// # Errors
/// See [`RecoverError`].
pub fn recover<M: StateMachine<Output = Encoded>>(
    machine: M,
    dirs: &[PathBuf],
    out: &Path,
    force: bool,
) -> Result<Recovered, RecoverError> {
    let output = BackupOutput::create(dirs, out, force)?;
    let directories = Directories::lock_and_scan(&OsFiles, dirs, <AnyMachine>::KIND)?;

    let mut machine = Sessions::with_erased_type(machine, SessionSettings::default());
    let ReplayResult { head, report } = rebuild(&mut machine, &directories)?;

    let state = with_read_back(
        machine.backup_snapshot(),
        head.snapshot.last,
        machine.empty(),
    );
    let backup = output.write::<EncodedState>(&head, state)?;
    Ok(Recovered { report, backup })
}

/// Restores the newest complete snapshot into an empty state machine, and applies the entries after
/// it.
///
/// # Errors
/// [`RecoverError::NothingLeft`] or [`RecoverError::Content`].
pub fn rebuild(
    machine: &mut impl StateMachine,
    directories: &Directories<impl Files>,
) -> Result<ReplayResult, RecoverError> {
    let mut replay = restore_newest_snapshot(machine, directories)?;
    let log = MergedLog::new(directories)?;
    let term_ends = log.trusted_term_ends_after(replay.last_applied);
    replay.apply_entries(&log, term_ends, |entry| {
        apply_entry(machine, entry).map(|()| true)
    })?;

    // Report only the snapshots after the last applied entry. The log has made up for the other
    // corrupt snapshots.
    let mut needed: Vec<LogId> = directories.snapshot_ids();
    needed.retain(|last| *last > replay.last_applied);
    let files = needed
        .iter()
        .flat_map(|last| directories.snapshot_files(*last));
    let unused = files.map(|path| Unused {
        path,
        why: "a block is corrupt in all of its copies".into(),
    });
    replay.finish(&log, unused.collect())
}

fn restore_newest_snapshot(
    machine: &mut impl StateMachine,
    directories: &Directories<impl Files>,
) -> Result<Replay, RecoverError> {
    for last in directories.snapshot_ids().into_iter().rev() {
        let copies = directories.snapshot_copies(last);
        // Skip an incomplete snapshot, because a state machine may mistake the end of the intact
        // bytes for the end of its state.
        let Some(snapshot) = SnapshotCopy::combine(&copies).find(|combined| combined.is_complete)
        else {
            continue;
        };

        let content_error = |error| RecoverError::content(format!("the snapshot at {last}"), error);
        let mut bytes = snapshot.payload.as_slice();
        let head = read_snapshot_head(&mut bytes).map_err(content_error)?;
        restore_exact(machine, last, bytes).map_err(content_error)?;

        return Ok(Replay::after_snapshot(last, Some(head)));
    }
    Ok(Replay::default())
}
