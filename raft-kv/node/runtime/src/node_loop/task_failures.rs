//! Tracks the failures of background tasks. No client waits for these tasks, so only the status,
//! the health checks and the metrics can show that they fail.

use std::collections::BTreeMap;
use std::fmt;

use raft_core::{Index, NodeId, Raft, repair};
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::{Backend, BlockWriteResult, DiskEvent, Notice, WorkerResult};

use super::corruption::CorruptFiles;
use crate::monitoring::TaskMetrics;

/// How long the status shows the failure of a task that may never run again.
const FAILURE_EXPIRY_TICKS: u64 = 1_500;

/// How many different reasons the status shows for one task. A transfer can fail for five reasons,
/// so none of them is ever dropped.
const REASONS_MAX: usize = 5;

/// A kind of background task whose failures are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BackgroundTask {
    /// Take a snapshot.
    TakeSnapshot,
    /// Read a snapshot for a follower.
    ReadSnapshot,
    /// Transfer a snapshot to this follower. A failure is often the follower's fault.
    TransferSnapshot(NodeId),
    /// Store the snapshot of another node.
    ReceiveSnapshot,
    /// Save the files of the backend.
    SaveBackend,
    /// Scrub the files. Each corrupt file counts as a failure.
    Scrub,
    /// Write a small file or the audit log, or remove any file.
    UpdateFiles,
}

/// The names of all background tasks in the metrics.
const TASK_METRIC_NAMES: [&str; 7] = [
    "snapshot", "send", "transfer", "receive", "state", "check", "files",
];

impl BackgroundTask {
    fn metric_name(self) -> &'static str {
        match self {
            Self::TakeSnapshot => "snapshot",
            Self::ReadSnapshot => "send",
            Self::TransferSnapshot(_) => "transfer",
            Self::ReceiveSnapshot => "receive",
            Self::SaveBackend => "state",
            Self::Scrub => "check",
            Self::UpdateFiles => "files",
        }
    }
}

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
    fn add_reason(&mut self, reason: String) {
        if self.reasons.first() == Some(&reason) {
            return;
        }

        // A later reason that recurs is the latest one again.
        self.reasons.retain(|known| *known != reason);
        if self.reasons.len() == REASONS_MAX {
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
    counts: BTreeMap<&'static str, u64>,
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
        *self.counts.entry(task.metric_name()).or_default() += 1;

        let failure = self.active.entry(task).or_insert(TaskFailure {
            reasons: Vec::new(),
            expiry,
        });
        failure.add_reason(reason);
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
                self.add(BackgroundTask::TransferSnapshot(to.node), reason, now);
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
            BackgroundTask::TransferSnapshot(_) => Problem::other(failure.to_string()),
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
        let task_metrics = |name| {
            let mut is_failing = self.active.keys().any(|task| task.metric_name() == name);
            let mut failures = self.counts.get(name).copied().unwrap_or(0);
            if name == BackgroundTask::Scrub.metric_name() {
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

    #[test]
    fn other_errors_of_transfers_do_not_hide_a_full_disk() {
        let mut failures = TaskFailures::default();
        for (node, reasons) in [
            (2, ["a", "disk is full", "b", "c", "d"]),
            (3, ["v", "w", "x", "y", "z"]),
        ] {
            for reason in reasons {
                let task = BackgroundTask::TransferSnapshot(NodeId(node));
                failures.add(task, reason.into(), node);
            }
        }
        let problems = status(&failures).problems_text();
        assert!(problems.contains("disk is full"), "{problems}");

        // The errors of one follower expire, although another still fails.
        failures.expire(None, 2 + FAILURE_EXPIRY_TICKS);
        assert_eq!(
            status(&failures).problems_text(),
            "v; later: w; later: x; later: y; later: z"
        );
    }

    #[test]
    fn task_with_many_reasons_shows_the_first_and_those_that_recurred_last() {
        let mut failures = TaskFailures::default();
        for reason in ["a", "full", "b", "c", "d", "full", "a", "e"] {
            failures.add(BackgroundTask::UpdateFiles, reason.into(), 0);
        }

        let problems = status(&failures).problems_text();
        assert!(
            problems.contains(": a; later: c; later: d; later: full; later: e;"),
            "{problems}"
        );
    }

    #[test]
    fn failed_snapshot_transfer_does_not_make_the_leader_unhealthy() {
        let mut failures = TaskFailures::default();
        failures.add(BackgroundTask::TransferSnapshot(NodeId(2)), "why".into(), 0);
        assert_eq!(status(&failures).problems_text(), "why");
        assert_eq!(status(&failures).disk_faults().count(), 0);
    }
}
