//! Tracks the failures of background tasks. No client waits for these tasks, so only the status,
//! the health checks and the metrics can show that they fail.

use std::collections::BTreeMap;
use std::fmt;

use raft_core::{Index, Raft, repair};
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::{Backend, BlockWriteResult, DiskEvent, Notice, WorkerResult};

use super::corruption::CorruptFiles;
use crate::monitoring::TaskMetrics;

/// How long the status shows the failure of a task that may never run again.
const FAILURE_EXPIRY_TICKS: u64 = 1_500;

/// How many different reasons the status shows for one task.
const REASONS_MAX: usize = 4;

/// A kind of background task whose failures are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackgroundTask {
    /// Take a snapshot.
    TakeSnapshot,
    /// Read a snapshot for a follower.
    ReadSnapshot,
    /// Transfer a snapshot to a follower. A failure is often the follower's fault.
    TransferSnapshot,
    /// Store the snapshot of another node.
    ReceiveSnapshot,
    /// Save the files of the backend.
    SaveBackend,
    /// Scrub the files. Each corrupt file counts as a failure.
    Scrub,
    /// Write a small file or the audit log, or remove any file.
    UpdateFiles,
}

/// All background tasks, with their names in the metrics.
const TASK_METRIC_NAMES: [(BackgroundTask, &str); 7] = [
    (BackgroundTask::TakeSnapshot, "snapshot"),
    (BackgroundTask::ReadSnapshot, "send"),
    (BackgroundTask::TransferSnapshot, "transfer"),
    (BackgroundTask::ReceiveSnapshot, "receive"),
    (BackgroundTask::SaveBackend, "state"),
    (BackgroundTask::Scrub, "check"),
    (BackgroundTask::UpdateFiles, "files"),
];

/// The condition that clears a task's failure, even if the task does not succeed again.
#[derive(Clone, Copy, Debug)]
enum FailureExpiry {
    /// The failure expires at this tick.
    AtTick(u64),
    /// The failure is cleared once the node has a snapshot after this index.
    SnapshotAfter(Index),
    /// The failure is cleared once the commit index reaches this index, and no lost entries are
    /// missing.
    Committed(Index),
}

#[derive(Debug)]
struct TaskFailure {
    /// The first reason, followed by the latest different ones. Any of them may be the cause: a
    /// later error can be a mere consequence of the first, or a new fault such as a full disk.
    reasons: Vec<String>,
    expiry: FailureExpiry,
}

impl TaskFailure {
    fn add_reason(&mut self, reason: String, reasons_max: usize) {
        if self.reasons.first() == Some(&reason) {
            return;
        }

        // A reason that recurs is the latest one again.
        self.reasons.retain(|known| *known != reason);
        if self.reasons.len() == reasons_max {
            self.reasons.remove(1);
        }
        self.reasons.push(reason);
    }
}

impl fmt::Display for TaskFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reasons.join("; later: "))
    }
}

#[derive(Debug, Default)]
pub(super) struct TaskFailures {
    active: BTreeMap<BackgroundTask, TaskFailure>,
    counts: BTreeMap<BackgroundTask, u64>,
}

impl TaskFailures {
    /// Records a task's failure, which expires unless it happens again.
    pub(super) fn add(&mut self, task: BackgroundTask, reason: String, now: u64) {
        self.add_with_expiry(
            task,
            reason,
            FailureExpiry::AtTick(now + FAILURE_EXPIRY_TICKS),
        );
    }

    fn add_with_expiry(&mut self, task: BackgroundTask, reason: String, expiry: FailureExpiry) {
        *self.counts.entry(task).or_default() += 1;

        let failure = self.active.entry(task).or_insert(TaskFailure {
            reasons: Vec::new(),
            expiry,
        });
        // Show all reasons of transfers, or one follower's errors could hide another's full disk.
        // Each follower has only a few possible reasons.
        let reasons_max = match task {
            BackgroundTask::TransferSnapshot => usize::MAX,
            _ => REASONS_MAX,
        };
        failure.add_reason(reason, reasons_max);
        failure.expiry = expiry;
    }

    fn record_success(&mut self, task: BackgroundTask) {
        self.active.remove(&task);
    }

    /// Records the failure or the success that an event reports.
    pub(super) fn observe_disk_event<S: Backend>(&mut self, event: &DiskEvent<S>, now: u64) {
        if let DiskEvent::Worker(result) = event {
            self.observe_worker_result(result, now);
        }
    }

    fn observe_worker_result<S: Backend>(&mut self, result: &WorkerResult<S>, now: u64) {
        match result {
            WorkerResult::SnapshotTaken { last, finished } => match finished {
                Ok(_) => self.record_success(BackgroundTask::TakeSnapshot),
                Err(error) => {
                    let reason = format!("cannot take a snapshot, so the log grows: {error}");
                    self.add_with_expiry(
                        BackgroundTask::TakeSnapshot,
                        reason,
                        FailureExpiry::SnapshotAfter(last.index),
                    );
                }
            },
            WorkerResult::BlocksRead {
                error: Some(error), ..
            } => {
                let reason = format!("cannot read a snapshot for a follower: {error}");
                self.add(BackgroundTask::ReadSnapshot, reason, now);
            }
            WorkerResult::BlockWriteResult { file, written, .. } => {
                self.observe_snapshot_write(written, file.last.index);
            }
            WorkerResult::MembersNotRecorded { reason, .. } => {
                let reason = format!("cannot write the file `members`: {reason}");
                self.add(BackgroundTask::UpdateFiles, reason, now);
            }
            _ => {}
        }
    }

    fn observe_snapshot_write(&mut self, written: &BlockWriteResult, last: Index) {
        match written {
            BlockWriteResult::Blocks(_) | BlockWriteResult::Complete { .. } => {}
            BlockWriteResult::Durable(..) => self.record_success(BackgroundTask::ReceiveSnapshot),
            BlockWriteResult::Failed { reason, .. } => {
                self.add_snapshot_store_failure(reason, last);
            }
        }
    }

    fn add_snapshot_store_failure(&mut self, reason: &str, last: Index) {
        let reason = format!("cannot store a snapshot, so this node stays behind: {reason}");
        self.add_with_expiry(
            BackgroundTask::ReceiveSnapshot,
            reason,
            FailureExpiry::Committed(last),
        );
    }

    /// Records the failure or the success that a notice reports.
    pub(super) fn observe_notice(&mut self, notice: &Notice, now: u64) {
        match notice {
            Notice::SnapshotNotSent { to, reason } => {
                let reason = format!("cannot send a snapshot to node {}: {reason}", to.node);
                self.add(BackgroundTask::TransferSnapshot, reason, now);
            }
            Notice::SnapshotNotStored { last, reason } => {
                self.add_snapshot_store_failure(reason, last.index);
            }
            Notice::StateSaved => self.record_success(BackgroundTask::SaveBackend),
            Notice::StateNotSaved { reason } => {
                self.add(BackgroundTask::SaveBackend, reason.clone(), now);
            }
            _ => {}
        }
    }

    /// Removes the failures that have expired or are resolved.
    pub(super) fn expire(&mut self, raft: Option<&Raft>, now: u64) {
        self.active
            .retain(|_, failure| match (failure.expiry, raft) {
                (FailureExpiry::AtTick(expiry), _) => now < expiry,
                (FailureExpiry::SnapshotAfter(last), Some(raft)) => {
                    raft.status().snapshot.index <= last
                }
                (FailureExpiry::Committed(last), Some(raft)) => {
                    raft.commit() < last || repair::claim(raft).is_some()
                }
                (_, None) => true,
            });
    }

    /// Describes the current failures as problems for the status.
    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.active.iter().map(|(task, failure)| match task {
            // Do not use `TaskFailed` here: a faulty follower must not make a node unhealthy.
            BackgroundTask::TransferSnapshot => Problem::other(failure.to_string()),
            // The state machine may be the cause, so do not blame the disk. A disk error has its
            // own hint.
            BackgroundTask::TakeSnapshot => ProblemKind::TaskFailed
                .with_text(format!("a background task has failed: {failure}")),
            _ => ProblemKind::TaskFailed.with_text(format!(
                "a background task has failed: {failure}; check the disk"
            )),
        })
    }

    pub(super) fn metrics(&self, corrupt_files: &CorruptFiles) -> Vec<TaskMetrics> {
        let task_metrics = |(task, name)| {
            let mut is_failing = self.active.contains_key(&task);
            let mut failures = self.counts.get(&task).copied().unwrap_or(0);
            if task == BackgroundTask::Scrub {
                is_failing |= corrupt_files.unrepaired_count() > 0;
                failures += corrupt_files.found_count();
            }
            TaskMetrics {
                name,
                is_failing,
                failures,
            }
        };
        TASK_METRIC_NAMES.map(task_metrics).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_node_protocol::NodeStatus;

    fn status(failures: &TaskFailures) -> NodeStatus {
        let mut status = NodeStatus::default();
        status.problems = failures.problems().collect();
        status
    }

    #[test]
    fn repeated_task_failure_shows_the_first_reason_until_expiry() {
        let mut failures = TaskFailures::default();
        failures.add(BackgroundTask::UpdateFiles, "first".into(), 0);
        failures.add(BackgroundTask::UpdateFiles, "second".into(), 10);
        failures.expire(None, FAILURE_EXPIRY_TICKS);
        assert!(status(&failures).problems_text().contains("first"));

        failures.expire(None, FAILURE_EXPIRY_TICKS + 10);
        assert_eq!(status(&failures).problems_text(), "");
        let mut metrics = failures.metrics(&CorruptFiles::default());
        let files = metrics.pop().unwrap();
        assert_eq!((files.is_failing, files.failures), (false, 2));
    }

    fn problems_after(task: BackgroundTask, reasons: &[&str]) -> String {
        let mut failures = TaskFailures::default();
        for &reason in reasons {
            failures.add(task, reason.into(), 0);
        }
        status(&failures).problems_text()
    }

    #[test]
    fn other_errors_of_a_transfer_do_not_hide_a_full_disk() {
        let reasons = ["a", "disk is full", "a", "b", "c", "d", "e"];
        assert_eq!(
            problems_after(BackgroundTask::TransferSnapshot, &reasons),
            "a; later: disk is full; later: b; later: c; later: d; later: e"
        );
    }

    #[test]
    fn task_with_many_reasons_shows_the_first_and_those_that_recurred_last() {
        let reasons = ["a", "disk is full", "b", "c", "disk is full", "a", "d"];
        let problems = problems_after(BackgroundTask::UpdateFiles, &reasons);
        assert!(
            problems.contains(": a; later: c; later: disk is full; later: d;"),
            "{problems}"
        );
    }

    #[test]
    fn failed_snapshot_transfer_does_not_make_the_leader_unhealthy() {
        let mut failures = TaskFailures::default();
        failures.add(BackgroundTask::TransferSnapshot, "why".into(), 0);
        assert_eq!(status(&failures).problems_text(), "why");
        assert_eq!(status(&failures).disk_faults().count(), 0);
    }
}
