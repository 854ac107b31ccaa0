//! What the state machine has still to do. A round of the node loop does only a part of it if that
//! takes long, as after a restart. So heartbeats and other events do not wait.

use std::collections::VecDeque;
use std::time::Duration;

use raft_core::{Entries, LogId, Snapshot};

use super::LocalNode;

/// How long a round applies entries, though always at least one.
const APPLY_TIME: Duration = Duration::from_millis(5);

/// A task for the state machine.
#[derive(Debug)]
pub(crate) enum Task {
    Apply(Entries),
    /// Take a snapshot, which contains exactly the entries of the tasks before.
    TakeSnapshot(Snapshot),
}

/// The tasks that the core has handed out and that are not done, in order. The core limits their
/// size.
#[derive(Debug, Default)]
pub(crate) struct Unapplied {
    tasks: VecDeque<Task>,
    /// When this round stops applying entries. None until it applies the first.
    until: Option<Duration>,
}

impl Unapplied {
    pub(crate) fn push(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The entries of all tasks, in order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entries> {
        self.tasks.iter().filter_map(|task| match task {
            Task::Apply(entries) => Some(entries),
            Task::TakeSnapshot(_) => None,
        })
    }

    /// Removes the next task, and returns it with the end of the time for it. None if this round
    /// has no more time.
    pub(crate) fn next(&mut self, now: Duration) -> Option<(Task, Duration)> {
        // All tasks of a round share this time. Otherwise, heartbeats would be late.
        let until = *self.until.get_or_insert(now + APPLY_TIME);
        if now >= until {
            return None;
        }
        Some((self.tasks.pop_front()?, until))
    }

    /// Takes back the entries of a task that were not applied. They come next.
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

    /// The next round has time again.
    pub(crate) fn end_round(&mut self) {
        self.until = None;
    }

    /// Removes all tasks, because a snapshot replaces the state. Returns the snapshots that will
    /// not be taken.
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
