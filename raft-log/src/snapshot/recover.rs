//! Decides which snapshot files to keep, adopt or remove when a log is opened.

use std::path::Path;

use super::error::SnapshotReadError;
use super::read::SnapshotReader;
use super::verify::{open_checked, read_snapshot_id};
use super::{SnapshotId, is_temporary_name, parse_snapshot_name, snapshot_name};
use crate::error::{Failure, OpenError};
use crate::files::Files;
use crate::recovery::RecoveredLog;

/// The snapshot files to adopt and to remove when a log is opened.
#[derive(Debug, Default)]
pub(crate) struct RecoveryPlan {
    /// A finished snapshot to mark now. A crash has prevented its mark, the log contains its last
    /// record, and the whole file is valid.
    pub(crate) to_adopt: Option<SnapshotId>,
    /// Unfinished files to remove.
    pub(crate) temporary_files: Vec<String>,
    /// Finished files to remove: older than the newest mark, or never marked. They must stay until
    /// the recovered end of the log is durable. Before that, a crash could bring back an older
    /// mark.
    pub(crate) stale_files: Vec<String>,
}

/// Decides which snapshot files to adopt and to remove, without changing any. The marked one must
/// exist, with valid length, header and footer. `log` is `None` if there is no log yet.
pub(crate) fn plan_recovery<F: Files>(
    files: &F,
    dir: &Path,
    names: &[String],
    log: Option<&RecoveredLog<F>>,
) -> Result<RecoveryPlan, OpenError> {
    let mut finished: Vec<_> = names
        .iter()
        .filter_map(|name| parse_snapshot_name(name))
        .collect();
    // Sort the newest snapshot first, because it makes all others obsolete.
    finished.sort_unstable_by_key(|&id| std::cmp::Reverse(id));

    let index = log.map(|log| &log.index);
    let marked = index.and_then(|index| index.snapshot);
    if let Some((log, id)) = log.zip(marked) {
        // If a lost batch has marked a newer snapshot, the log itself has removed the older file.
        // The error must then not ask the operator to put it back.
        let is_replaced = !finished.contains(&(id.index, id.term))
            && finished
                .first()
                .is_some_and(|&(newest, _)| newest > id.index);
        // Require evidence of the lost batch: a trimmed tail or, as a wholly erased batch leaves no
        // trace, a valid newer snapshot.
        if is_replaced
            && (log.trimmed.is_some()
                || newest_valid_snapshot(files, dir, names)?
                    .is_some_and(|newest| newest.index > id.index))
            && let Some(error) = log.last_batch_corruption()
        {
            return Err(error);
        }

        // The blocks are verified when they are read. Reading all of them here would delay each
        // start.
        open_checked(files, &dir.join(snapshot_name(id.index, id.term)), &id)?;
    }

    let mut plan = RecoveryPlan {
        temporary_files: names
            .iter()
            .filter(|name| is_temporary_name(name))
            .cloned()
            .collect(),
        ..RecoveryPlan::default()
    };
    for (snapshot_index, term) in finished {
        if marked.is_some_and(|id| (id.index, id.term) == (snapshot_index, term)) {
            continue;
        }

        let is_newer = marked.is_none_or(|id| snapshot_index > id.index) && plan.to_adopt.is_none();
        // If the log lacks the snapshot's last record, the snapshot would have to replace the log.
        // Only the caller may decide that.
        let log_contains_last = index.is_some_and(|index| index.term(snapshot_index) == Some(term));
        if is_newer && log_contains_last {
            plan.to_adopt = unmarked_snapshot_id_if_valid(
                files,
                &dir.join(snapshot_name(snapshot_index, term)),
                (snapshot_index, term),
            )?;
            if plan.to_adopt.is_some() {
                continue;
            }
        }

        plan.stale_files.push(snapshot_name(snapshot_index, term));
    }
    Ok(plan)
}

/// Finds the newest finished snapshot whose whole file is valid, marked or not.
pub(crate) fn newest_valid_snapshot<F: Files>(
    files: &F,
    dir: &Path,
    names: &[String],
) -> Result<Option<SnapshotId>, OpenError> {
    let mut finished: Vec<_> = names
        .iter()
        .filter_map(|name| parse_snapshot_name(name))
        .collect();
    finished.sort_unstable();
    for (index, term) in finished.into_iter().rev() {
        match verify_file(files, &dir.join(snapshot_name(index, term))) {
            Ok(id) if (id.index, id.term) == (index, term) => return Ok(Some(id)),
            Ok(_) | Err(SnapshotReadError::Corrupt { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(None)
}

/// Reads and verifies a snapshot of the log.
pub(crate) fn verify<F: Files>(
    files: &F,
    dir: &Path,
    id: &SnapshotId,
) -> Result<(), SnapshotReadError> {
    open(files, dir, id)?.verify()
}

/// Opens a snapshot of the log.
pub(crate) fn open<F: Files>(
    files: &F,
    dir: &Path,
    id: &SnapshotId,
) -> Result<SnapshotReader<F>, SnapshotReadError> {
    let path = dir.join(snapshot_name(id.index, id.term));
    SnapshotReader::open(files, path, id)
}

/// Reads and verifies a snapshot file. Returns its id.
fn verify_file<F: Files>(files: &F, path: &Path) -> Result<SnapshotId, SnapshotReadError> {
    let id = read_snapshot_id(files, path)?;
    SnapshotReader::open(files, path.to_path_buf(), &id)?.verify()?;
    Ok(id)
}

/// Returns the id of an unmarked snapshot if the whole file is valid.
fn unmarked_snapshot_id_if_valid<F: Files>(
    files: &F,
    path: &Path,
    named: (u64, u64),
) -> Result<Option<SnapshotId>, Failure> {
    match verify_file(files, path) {
        Ok(id) => Ok(((id.index, id.term) == named).then_some(id)),
        // Unlike corruption, an I/O error does not mean that the snapshot is useless, so do not
        // remove it.
        Err(SnapshotReadError::Io(failure)) => Err(failure),
        Err(error) => {
            tracing::warn!(%error, "discarded a snapshot that was never marked");
            Ok(None)
        }
    }
}

/// Removes snapshot files. Missing ones are not an error.
pub(crate) fn remove<F: Files>(files: &F, dir: &Path, names: &[String]) -> Result<(), Failure> {
    for name in names {
        let path = dir.join(name);
        match files.remove(&path) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
            Ok(()) => {}
            Err(source) => return Err(Failure::new("remove the snapshot", &path, source)),
        }
    }
    Ok(())
}
