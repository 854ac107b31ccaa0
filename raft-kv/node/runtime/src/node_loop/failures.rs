//! Tracks the failures of background tasks. No client waits for these tasks, so only the status,
//! the health checks and the metrics can show that they fail.

use std::collections::BTreeMap;

use raft_core::{Index, Raft};
use raft_node_protocol::{Problem, ProblemKind};
use raft_node_replica::{Backend, DiskEvent, Notice, WorkerResult, Written};

use super::damage::DamagedFiles;
use crate::monitoring::TaskMetrics;

/// How long the status shows the failure of a task that may never run again.
const SHOWN_TICKS: u64 = 1_500;

/// A kind of background task whose failures are reported.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Task {
    /// Take a snapshot.
    Snapshot,
    /// Read a snapshot for a follower.
    Send,
    /// Transfer a snapshot to a follower. A failure is often the follower's fault.
    Transfer,
    /// Store the snapshot of another node.
    Receive,
    /// Save the files of the backend.
    Backend,
    /// Scrub the files. Each corrupt file counts as a failure.
    Check,
    /// Write a small file or the audit log, or remove any file.
    Files,
}

/// All background tasks, with their names in the metrics.
const TASKS: [(Task, &str); 7] = [
    (Task::Snapshot, "snapshot"),
    (Task::Send, "send"),
    (Task::Transfer, "transfer"),
    (Task::Receive, "receive"),
    (Task::Backend, "state"),
    (Task::Check, "check"),
    (Task::Files, "files"),
];

/// The condition that clears a task's failure, even if the task does not succeed again.
#[derive(Clone, Copy, Debug)]
enum End {
    /// The failure expires at this tick.
    At(u64),
    /// The failure is cleared once the node has a snapshot after this index.
    SnapshotAfter(Index),
    /// The failure is cleared once the commit index reaches this index, and no lost entries are
    /// missing.
    Committed(Index),
}

#[derive(Debug)]
struct Failure {
    why: String,
    end: End,
}

#[derive(Debug, Default)]
pub(super) struct Failures {
    present: BTreeMap<Task, Failure>,
    counts: BTreeMap<Task, u64>,
}

impl Failures {
    /// Records a task's failure, which expires unless it happens again.
    pub(super) fn add(&mut self, task: Task, why: String, now: u64) {
        self.add_until(task, why, End::At(now + SHOWN_TICKS));
    }

    fn add_until(&mut self, task: Task, why: String, end: End) {
        *self.counts.entry(task).or_default() += 1;
        // Keep the first reason, because later ones are often only its consequences.
        self.present.entry(task).or_insert(Failure { why, end }).end = end;
    }

    fn succeed(&mut self, task: Task) {
        self.present.remove(&task);
    }

    /// Records the failure or the success that an event reports.
    pub(super) fn observe<S: Backend>(&mut self, event: &DiskEvent<S>, now: u64) {
        if let DiskEvent::Worker(result) = event {
            self.observe_result(result, now);
        }
    }

    fn observe_result<S: Backend>(&mut self, result: &WorkerResult<S>, now: u64) {
        match result {
            WorkerResult::Taken { last, finished } => match finished {
                Ok(_) => self.succeed(Task::Snapshot),
                Err(error) => {
                    let why = format!("cannot take a snapshot, so the log grows: {error}");
                    self.add_until(Task::Snapshot, why, End::SnapshotAfter(last.index));
                }
            },
            WorkerResult::Read {
                error: Some(error), ..
            } => {
                let why = format!("cannot read a snapshot for a follower: {error}");
                self.add(Task::Send, why, now);
            }
            WorkerResult::Written { file, written, .. } => {
                self.observe_received(written, file.last.index);
            }
            WorkerResult::MembersNotRecorded { why, .. } => {
                let why = format!("cannot write the file `members`: {why}");
                self.add(Task::Files, why, now);
            }
            _ => {}
        }
    }

    fn observe_received(&mut self, written: &Written, last: Index) {
        match written {
            Written::Blocks(_) | Written::Complete { .. } => {}
            Written::Durable(..) => self.succeed(Task::Receive),
            Written::Failed { why, .. } => self.add_not_stored(why, last),
        }
    }

    fn add_not_stored(&mut self, why: &str, last: Index) {
        let why = format!("cannot store a snapshot, so this node stays behind: {why}");
        self.add_until(Task::Receive, why, End::Committed(last));
    }

    /// Records the failure or the success that a notice reports.
    pub(super) fn observe_notice(&mut self, notice: &Notice, now: u64) {
        match notice {
            Notice::SnapshotNotSent { to, why } => {
                let why = format!("cannot send a snapshot to node {}: {why}", to.node);
                self.add(Task::Transfer, why, now);
            }
            Notice::SnapshotNotStored { last, why } => self.add_not_stored(why, last.index),
            Notice::StateSaved => self.succeed(Task::Backend),
            Notice::StateNotSaved { why } => self.add(Task::Backend, why.clone(), now),
            _ => {}
        }
    }

    /// Removes the failures that have expired or are resolved.
    pub(super) fn expire(&mut self, raft: Option<&Raft>, now: u64) {
        self.present.retain(|_, failure| match (failure.end, raft) {
            (End::At(end), _) => now < end,
            (End::SnapshotAfter(last), Some(raft)) => raft.status().snapshot.index <= last,
            (End::Committed(last), Some(raft)) => raft.commit() < last || raft.claim().is_some(),
            (_, None) => true,
        });
    }

    /// Describes the current failures as problems for the status.
    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.present.iter().map(|(task, failure)| match task {
            // A node must not count as unhealthy because of a faulty follower.
            Task::Transfer => Problem::other(&failure.why),
            // The state machine may be the cause, so do not blame the disk. A disk error has its
            // own hint.
            Task::Snapshot => ProblemKind::TaskFailed
                .with_text(format!("a background task has failed: {}", failure.why)),
            _ => ProblemKind::TaskFailed.with_text(format!(
                "a background task has failed: {}; check the disk",
                failure.why
            )),
        })
    }

    pub(super) fn metrics(&self, damage: &DamagedFiles) -> Vec<TaskMetrics> {
        let of_task = |(task, name)| {
            let mut is_failing = self.present.contains_key(&task);
            let mut failures = self.counts.get(&task).copied().unwrap_or(0);
            if task == Task::Check {
                is_failing |= damage.unrepaired_count() > 0;
                failures += damage.found();
            }
            TaskMetrics {
                name,
                is_failing,
                failures,
            }
        };
        TASKS.map(of_task).to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use raft_node_protocol::NodeStatus;

    fn status(failures: &Failures) -> NodeStatus {
        let mut status = NodeStatus::default();
        status.problems = failures.problems().collect();
        status
    }

    #[test]
    fn a_failure_shows_its_first_reason_until_it_stops_happening() {
        let mut failures = Failures::default();
        failures.add(Task::Files, "first".into(), 0);
        failures.add(Task::Files, "second".into(), 10);
        failures.expire(None, SHOWN_TICKS);
        assert!(status(&failures).problems_text().contains("first"));

        failures.expire(None, SHOWN_TICKS + 10);
        assert_eq!(status(&failures).problems_text(), "");
        let mut metrics = failures.metrics(&DamagedFiles::default());
        let files = metrics.pop().unwrap();
        assert_eq!((files.is_failing, files.failures), (false, 2));
    }

    #[test]
    fn a_follower_that_takes_no_snapshot_does_not_make_its_leader_unhealthy() {
        let mut failures = Failures::default();
        failures.add(Task::Transfer, "why".into(), 0);
        assert_eq!(status(&failures).problems_text(), "why");
        assert_eq!(status(&failures).disk_faults().count(), 0);
    }
}
