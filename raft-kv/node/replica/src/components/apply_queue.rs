//! The queue of entries to apply and snapshots to take. Each round of the node loop works on the
//! queue for a limited time, so that a long queue, as after a restart, delays no heartbeats or
//! other events.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Entries, LogId, Snapshot};

use super::LocalNode;

/// The time budget for applying entries in one round. A round always applies at least one entry.
const APPLY_TIME_PER_ROUND: Duration = Duration::from_millis(5);

/// A task for the state machine.
#[derive(Debug)]
pub(crate) enum ApplyTask {
    Apply(Entries),
    /// Take a snapshot, which contains exactly the entries of the tasks before.
    TakeSnapshot(Snapshot),
}

/// The state machine's pending tasks, in the order in which the core issued them. The core limits
/// their size.
#[derive(Debug, Default)]
pub(crate) struct ApplyQueue {
    tasks: VecDeque<ApplyTask>,
    /// When this round stops applying entries. `None` until the round has begun its first task.
    round_deadline: Option<Duration>,
}

impl ApplyQueue {
    pub(crate) fn push(&mut self, task: ApplyTask) {
        self.tasks.push_back(task);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The queued entries, in log order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entries> {
        self.tasks.iter().filter_map(|task| match task {
            ApplyTask::Apply(entries) => Some(entries),
            ApplyTask::TakeSnapshot(_) => None,
        })
    }

    /// Removes the next task, and returns it with the round's deadline. Returns `None` if the queue
    /// is empty or the deadline has passed.
    pub(crate) fn next_task(&mut self, now: Duration) -> Option<(ApplyTask, Duration)> {
        // All tasks of a round share one deadline. Otherwise, heartbeats would be late.
        let deadline = *self
            .round_deadline
            .get_or_insert(now + APPLY_TIME_PER_ROUND);
        if now >= deadline {
            return None;
        }
        Some((self.tasks.pop_front()?, deadline))
    }

    /// Returns the unapplied entries of a task to the front of the queue.
    pub(crate) fn requeue_entries(&mut self, rest: Entries) {
        if !rest.is_empty() {
            self.tasks.push_front(ApplyTask::Apply(rest));
        }
    }

    pub(crate) fn check_invariants(&self, local: &LocalNode) {
        let mut last = local.applied;
        for task in &self.tasks {
            match task {
                ApplyTask::Apply(entries) => {
                    let first = entries.first().expect("no task is empty");
                    assert_eq!(first.id.index, last.next(), "the tasks have no gap");
                    last = last.plus(entries.len() as u64);
                }
                ApplyTask::TakeSnapshot(snapshot) => {
                    assert_eq!(snapshot.last.index, last, "a snapshot follows its entries");
                    assert!(!local.is_taking_snapshot, "snapshots do not overlap");
                }
            }
        }
    }

    /// Resets the time budget for the next round.
    pub(crate) fn end_round(&mut self) {
        self.round_deadline = None;
    }

    /// Removes all tasks, because a snapshot replaces the state. Returns the last entry of each
    /// snapshot that will not be taken.
    pub(crate) fn clear(&mut self) -> impl Iterator<Item = LogId> + use<> {
        let tasks = std::mem::take(&mut self.tasks).into_iter();
        tasks.filter_map(|task| match task {
            ApplyTask::Apply(_) => None,
            ApplyTask::TakeSnapshot(snapshot) => Some(snapshot.last),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn apply_tasks_of_one_round_share_one_deadline() {
        let mut unapplied = ApplyQueue::default();
        (0..3).for_each(|_| unapplied.push(ApplyTask::Apply(Vec::new().into())));
        let mut until = |now| unapplied.next_task(now).map(|(_, until)| until);

        assert_eq!(until(Duration::ZERO), Some(APPLY_TIME_PER_ROUND));
        assert_eq!(until(APPLY_TIME_PER_ROUND / 2), Some(APPLY_TIME_PER_ROUND));
        assert_eq!(until(APPLY_TIME_PER_ROUND), None);

        unapplied.end_round();
        assert!(unapplied.next_task(APPLY_TIME_PER_ROUND).is_some());
        assert!(unapplied.is_empty());
    }
}
