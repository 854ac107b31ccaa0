//! Detects a fork (split brain): proof that the directories have two histories, as after a
//! rollback. A recovery would keep one history, or mix both, and report no loss.

use std::collections::BTreeSet;

use raft_core::{Index, LogId};
use raft_log::salvage::Remains;
use raft_log::{Files, RecordId};

use super::data_directories::Directories;
use super::merged_log::{READ_BYTES_MAX, contradicts};

/// Returns a log index at which the directories conflict: two committed entries contradict each
/// other, or two entries with one index and term differ. Returns `None` without such proof.
pub(super) fn find_fork_index<F: Files>(
    directories: &Directories<F>,
    committed: &[LogId],
) -> Option<Index> {
    // Never report a fork for a single directory, which must stay recoverable despite stray files.
    let used = &directories.used;
    if used.len() == 1 {
        return None;
    }

    let sorted: BTreeSet<LogId> = committed.iter().copied().collect();
    for (&earlier, &later) in sorted.iter().zip(sorted.iter().skip(1)) {
        if contradicts(earlier, later) {
            return Some(later.index);
        }
    }

    used.iter().enumerate().find_map(|(position, one)| {
        let mut others = used.iter().take(position);
        others.find_map(|other| find_different_entry(&one.readable_log, &other.readable_log))
    })
}

/// Finds two entries with the same index and term, but different contents. Two leaders of one term
/// have written them.
fn find_different_entry<F: Files>(one: &Remains<F>, other: &Remains<F>) -> Option<Index> {
    let other_runs = other.runs();
    for run in one.runs() {
        for other_run in other_runs
            .iter()
            .filter(|other_run| other_run.term == run.term)
        {
            let mut next = RecordId {
                index: run.first.max(other_run.first),
                term: run.term,
            };
            while next.index <= run.last.min(other_run.last) {
                let ours = one.read(next, READ_BYTES_MAX);
                let theirs = other.read(next, READ_BYTES_MAX);
                if let Some((record, _)) = ours.iter().zip(&theirs).find(|(a, b)| a != b) {
                    return Some(Index(record.index));
                }

                // An unreadable entry proves nothing, and is skipped.
                next.index += ours.len().min(theirs.len()).max(1) as u64;
            }
        }
    }
    None
}
