//! The queue of entries to apply and snapshots to take. Each round of the node loop works on the
//! queue for a limited time, so that a long queue, as after a restart, delays no heartbeats or
//! other events.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Entries, LogId, Snapshot};

use super::LocalNode;

/// The time budget for applying entries in one round. A round always applies at least one entry.
const APPLY_TIME: Duration = Duration::from_millis(5);

/// A task for the state machine.
#[derive(Debug)]
pub(crate) enum Task {
    Apply(Entries),
    /// Take a snapshot, which contains exactly the entries of the tasks before.
    TakeSnapshot(Snapshot),
}

/// The state machine's pending tasks, in the order in which the core issued them. The core limits
/// their size.
#[derive(Debug, Default)]
pub(crate) struct Unapplied {
    tasks: VecDeque<Task>,
    /// When this round stops applying entries. `None` until the round has begun its first task.
    until: Option<Duration>,
}

impl Unapplied {
    pub(crate) fn push(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The queued entries, in log order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entries> {
        self.tasks.iter().filter_map(|task| match task {
            Task::Apply(entries) => Some(entries),
            Task::TakeSnapshot(_) => None,
        })
    }

    /// Removes the next task, and returns it with the round's deadline. Returns `None` if the queue
    /// is empty or the deadline has passed.
    pub(crate) fn next(&mut self, now: Duration) -> Option<(Task, Duration)> {
        // All tasks of a round share one deadline. Otherwise, heartbeats would be late.
        let until = *self.until.get_or_insert(now + APPLY_TIME);
        if now >= until {
            return None;
        }
        Some((self.tasks.pop_front()?, until))
    }

    /// Returns the unapplied entries of a task to the front of the queue.
    pub(crate) fn put_back(&mut self, rest: Entries) {
        if !rest.is_empty() {
            self.tasks.push_front(Task::Apply(rest));
        }
    }

    pub(crate) fn check_invariants(&self, local: &LocalNode) {
        let mut last = local.applied;
        for task in &self.tasks {
            match task {
                Task::Apply(entries) => {
                    let first = entries.first().expect("no task is empty");
                    assert_eq!(first.id.index, last.next(), "the tasks have no gap");
                    last = last.plus(entries.len() as u64);
                }
                Task::TakeSnapshot(snapshot) => {
                    assert_eq!(snapshot.last.index, last, "a snapshot follows its entries");
                    assert!(!local.is_taking_snapshot, "snapshots do not overlap");
                }
            }
        }
    }

    /// Resets the time budget for the next round.
    pub(crate) fn end_round(&mut self) {
        self.until = None;
    }

    /// Removes all tasks, because a snapshot replaces the state. Returns the last entry of each
    /// snapshot that will not be taken.
    pub(crate) fn clear(&mut self) -> impl Iterator<Item = LogId> + use<> {
        let tasks = std::mem::take(&mut self.tasks).into_iter();
        tasks.filter_map(|task| match task {
            Task::Apply(_) => None,
            Task::TakeSnapshot(snapshot) => Some(snapshot.last),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_tasks_of_a_round_share_its_time() {
        let mut unapplied = Unapplied::default();
        (0..3).for_each(|_| unapplied.push(Task::Apply(Vec::new().into())));
        let mut until = |now| unapplied.next(now).map(|(_, until)| until);

        assert_eq!(until(Duration::ZERO), Some(APPLY_TIME));
        assert_eq!(until(APPLY_TIME / 2), Some(APPLY_TIME));
        assert_eq!(until(APPLY_TIME), None);

        unapplied.end_round();
        assert!(unapplied.next(APPLY_TIME).is_some());
        assert!(unapplied.is_empty());
    }
}
