//! Applies committed entries. A round of the node loop does only a part of them if they take long,
//! as after a restart. So heartbeats and other events do not wait.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Entries, Entry, LogId, Payload, RoleName, Snapshot};

use super::{Action, Fatal, Replica};
use crate::Storage;

/// How long a round applies entries, though always at least one.
const APPLY_TIME: Duration = Duration::from_millis(5);

/// The number of commands that the state machine can prefetch together.
const PREFETCHED: usize = 32;

/// A task for the state machine.
#[derive(Debug)]
pub(super) enum Task {
    Apply(Entries),
    /// Take a snapshot, which contains exactly the entries of the tasks before.
    TakeSnapshot(Snapshot),
}

/// The tasks that the core has handed out and that are not done, in order. The core limits their
/// size.
#[derive(Debug, Default)]
pub(super) struct Unapplied {
    tasks: VecDeque<Task>,
    /// When this round stops applying entries. None until it applies the first.
    until: Option<Duration>,
}

impl Unapplied {
    pub(super) fn push(&mut self, task: Task) {
        self.tasks.push_back(task);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The next round has time again.
    pub(super) fn end_round(&mut self) {
        self.until = None;
    }

    /// Removes all tasks, because a snapshot replaces the state. Returns the snapshots that will
    /// not be taken.
    pub(super) fn clear(&mut self) -> impl Iterator<Item = LogId> + use<> {
        let tasks = std::mem::take(&mut self.tasks).into_iter();
        tasks.filter_map(|task| match task {
            Task::Apply(_) => None,
            Task::TakeSnapshot(snapshot) => Some(snapshot.last),
        })
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Does the next task for the state machine, or a part of it. Returns false if there is none,
    /// if it waits for the disk, or if this round has no more time. `now` is the clock of
    /// [`Replica::advance`].
    pub(super) fn apply_next(&mut self, now: &impl Fn() -> Duration) -> bool {
        if self.stopped || !self.has_work_left() {
            return false;
        }
        let started = now();
        // All tasks of a round share this time. Otherwise, heartbeats would be late.
        let until = *self.unapplied.until.get_or_insert(started + APPLY_TIME);
        if started >= until {
            return false;
        }
        match self.unapplied.tasks.pop_front() {
            Some(Task::Apply(entries)) => {
                let count = self.apply_entries(&entries, || now() >= until);
                let rest = entries.skip(count);
                // The next round continues with the rest.
                if !rest.is_empty() {
                    self.unapplied.tasks.push_front(Task::Apply(rest));
                }
            }
            Some(Task::TakeSnapshot(snapshot)) => self.on_take_snapshot(snapshot),
            None => {}
        }
        true
    }

    /// Applies entries until the time is over, and answers the clients that wait for them. Returns
    /// the number of entries.
    fn apply_entries(&mut self, entries: &[Entry], is_over: impl Fn() -> bool) -> usize {
        let version = self.machine.version();
        let mut count = 0;
        self.prepare_entries();
        'time: for entries in entries.chunks(PREFETCHED) {
            let mut commands = entries.iter().filter_map(|entry| match &entry.payload {
                Payload::Command(command) => Some(&command[..]),
                Payload::Noop | Payload::Membership(_) => None,
            });
            self.machine.prefetch(&mut commands);
            for entry in entries {
                if !self.prepare_entry(entry) {
                    break 'time;
                }
                if let Err(fatal) = self.apply_entry(entry) {
                    self.fail(fatal);
                    return count;
                }
                self.finish_entry(entry);
                count += 1;
                if is_over() {
                    break 'time;
                }
            }
        }
        // The first entry waits for values.
        if count == 0 {
            return 0;
        }
        self.note_version(version);
        let ready = self.reads.applied(self.applied);
        self.admit_reads(ready);
        let applied = self.applied;
        if let Some(Err(error)) = self.raft_mut().map(|core| core.applied(applied)) {
            self.fail(Fatal::Completion(error));
        }
        count
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<(), Fatal> {
        let at = entry.id;
        assert!(
            at.index == self.applied.next(),
            "entry {at} was handed out to apply after {}",
            self.applied
        );
        let is_proposer = at.term == self.term() && self.role() == RoleName::Leader;
        if let Some(store) = self.machine.store_mut() {
            store.set_proposer(is_proposer);
        }
        let output = match &entry.payload {
            // Skipping the entry would make this replica differ from the others.
            Payload::Command(command) => Some(apply(&mut self.machine, at, command)?),
            Payload::Noop => {
                self.machine.skip(at);
                None
            }
            Payload::Membership(membership) => {
                self.machine.skip(at);
                self.announce_members(at.index, membership);
                None
            }
        };
        self.applied = at.index;
        self.applied_term = at.term;
        // Only the node that has proposed the command has a waiter for it.
        if let (Some(waiter), Some(output)) = (self.writes.applied(at), output) {
            self.actions
                .push_back(Action::Written { waiter, at, output });
        }
        Ok(())
    }
}

/// Runs `apply` of the state machine. A panic becomes an error that names the entry. The state
/// machine may be half changed then, and must not be used any more.
fn apply<S: Storage>(machine: &mut S, at: LogId, command: &Bytes) -> Result<S::Output, Fatal> {
    let applied = std::panic::catch_unwind(AssertUnwindSafe(|| machine.apply(at, command)));
    match applied {
        Ok(Ok(output)) => Ok(output),
        Ok(Err(error)) => Err(Fatal::Apply { at, error }),
        Err(panic) => Err(Fatal::ApplyPanicked {
            at,
            message: panic_message(&*panic),
        }),
    }
}

/// The message of a panic, if it has one.
pub fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied();
    let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    text.unwrap_or("no message").to_owned()
}
