//! Applies committed entries, and answers the requests that wait for them.

use std::any::Any;
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use bytes::Bytes;
use raft_core::{Entry, LogId, Payload, RoleName};
use raft_node_machine::{Hosted, StateMachine};

use super::Replica;
use crate::parts::announcer::announce_members;
use crate::parts::unapplied::Task;
use crate::{Action, Fatal, Storage, Turn};

/// The number of commands that the state machine can prefetch together.
const PREFETCHED: usize = 32;

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Does the next task for the state machine, or a part of it. Returns false if there is none,
    /// if it waits for the disk, or if this round has no more time. `now` is the clock of
    /// [`Replica::advance`].
    pub(super) fn apply_next(&mut self, now: &impl Fn() -> Duration) -> bool {
        if self.local.stopped || !self.has_work_left() {
            return false;
        }
        let Some((task, until)) = self.unapplied.next(now()) else {
            return false;
        };

        match task {
            Task::Apply(entries) => {
                let count = self.apply_entries(&entries, || now() >= until);
                self.unapplied.put_back(entries.skip(count));
            }
            Task::TakeSnapshot(snapshot) => self.on_take_snapshot(snapshot),
        }
        true
    }

    /// Applies entries until the time is over, and answers the clients that wait for them. Returns
    /// the number of entries.
    fn apply_entries(&mut self, entries: &[Entry], is_over: impl Fn() -> bool) -> usize {
        let version = self.machine.version();
        let mut count = 0;
        self.storage.prepare_entries();

        'time: for entries in entries.chunks(PREFETCHED) {
            let mut commands = entries.iter().filter_map(|entry| match &entry.payload {
                Payload::Command(command) => Some(&command[..]),
                Payload::Noop | Payload::Membership(_) => None,
            });
            self.machine.prefetch(&mut commands);

            for entry in entries {
                let (storage, machine, mut context) = self.storage_in_context();
                let applied = match storage.prepare_entry(entry, machine, &mut context) {
                    Turn::Wait => break 'time,
                    Turn::Stop(fatal) => Err(fatal),
                    Turn::Apply => self.apply_entry(entry),
                    Turn::Applied(output) => {
                        self.pass_entry(entry, output);
                        Ok(())
                    }
                };
                if let Err(fatal) = applied {
                    self.fail(fatal);
                    return count;
                }
                self.storage.finish_entry(entry);
                count += 1;
                if is_over() {
                    break 'time;
                }
            }
        }

        // The first entry waits for the storage.
        if count == 0 {
            return 0;
        }

        self.upgrade
            .note_version(version, self.machine.version(), &mut self.actions);
        self.reads.on_applied(&self.local, &mut self.actions);

        let applied = self.local.applied;
        if let Some(Err(error)) = self.local.raft_mut().map(|core| core.applied(applied)) {
            self.fail(Fatal::Completion(error));
        }
        count
    }

    fn apply_entry(&mut self, entry: &Entry) -> Result<(), Fatal> {
        let at = entry.id;
        self.assert_next(at);

        let is_proposer = at.term == self.local.term() && self.local.role() == RoleName::Leader;
        S::set_proposer(&mut self.machine, is_proposer);

        let output = match &entry.payload {
            // Skipping the entry would make this replica differ from the others.
            Payload::Command(command) => Some(apply(&mut self.machine, at, command)?),
            Payload::Noop | Payload::Membership(_) => {
                self.machine.skip(at);
                None
            }
        };
        self.on_applied(entry, output);
        Ok(())
    }

    /// Passes an entry that the storage has applied.
    fn pass_entry(&mut self, entry: &Entry, output: Option<S::Output>) {
        self.assert_next(entry.id);
        self.machine.skip(entry.id);

        // The client tries again, and gets the output from its session.
        if output.is_none() {
            self.writes.give_up(entry.id.index, &mut self.actions);
        }
        self.on_applied(entry, output);
    }

    fn assert_next(&self, at: LogId) {
        assert!(
            at.index == self.local.applied.next(),
            "entry {at} was handed out to apply after {}",
            self.local.applied
        );
    }

    fn on_applied(&mut self, entry: &Entry, output: Option<S::Output>) {
        let at = entry.id;
        if let Payload::Membership(membership) = &entry.payload {
            announce_members(at.index, membership, &mut self.actions);
        }

        self.local.applied = at.index;
        self.local.applied_term = at.term;

        // Only the node that has proposed the command has a waiter for it.
        if let (Some(waiter), Some(output)) = (self.writes.applied(at), output) {
            self.actions
                .push_back(Action::Written { waiter, at, output });
        }
    }
}

/// Runs `apply` of the state machine. A panic becomes an error that names the entry. The state
/// machine may be half changed then, and must not be used any more.
fn apply<M: StateMachine>(machine: &mut M, at: LogId, command: &Bytes) -> Result<M::Output, Fatal> {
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
