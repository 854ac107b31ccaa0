//! Connects the [`Storage`] to the replica.

use raft_core::Index;

use super::Replica;
use crate::{Context, Defragmentation, Storage};

/// The interval between two looks for files to remove or replace, in ticks.
const TIDY_TICKS: u64 = 10;

impl<S: Storage, W, R> Replica<S, W, R> {
    /// What the state keeps beside its snapshot.
    #[must_use]
    pub fn storage(&self) -> &S {
        &self.storage
    }

    /// The storage, to tell it about its files.
    pub fn storage_mut(&mut self) -> &mut S {
        &mut self.storage
    }

    /// The state machine and its storage, to answer a client.
    pub fn machine_and_storage(&mut self) -> (&mut S::Machine, &S) {
        (&mut self.machine, &self.storage)
    }

    /// Whether the next entry cannot be applied until a thread has done a job of the storage.
    #[must_use]
    pub fn apply_waits_for_disk(&self) -> bool {
        self.storage.delays_apply(self.local.ticks)
    }

    /// Describes what the storage has lost, and says what an operator can do.
    #[must_use]
    pub fn storage_problem(&self) -> Option<String> {
        self.storage.problem(&self.machine, self.local.applied)
    }

    /// Frees the space of everything that is compacted at the entry `from`. One that is in progress
    /// starts again.
    ///
    /// A snapshot needs an entry after the last one, so the caller has to cause a new entry.
    pub fn defragment(&mut self, from: Index) {
        self.defragmentation.request(from);
    }

    /// The progress of the last [defragmentation](Self::defragment).
    #[must_use]
    pub fn defragmentation(&self) -> Defragmentation {
        self.defragmentation
    }

    /// The storage, with the arguments of its methods.
    pub(super) fn storage_in_context(&mut self) -> (&mut S, &mut S::Machine, Context<'_, S>) {
        let context = Context {
            local: &mut self.local,
            outputs: &mut self.actions,
            receiving: self.receiver.receiving(),
        };
        (&mut self.storage, &mut self.machine, context)
    }

    pub(super) fn on_storage_result(&mut self, result: S::JobResult) {
        let (storage, _, mut context) = self.storage_in_context();
        storage.on_result(result, &mut context);
    }

    /// Lets files be removed that are no longer needed, and damaged ones be replaced.
    pub(super) fn tidy_files(&mut self) {
        if self.local.ticks < self.tidy_at || self.local.stopped {
            return;
        }
        self.tidy_at = self.local.ticks + TIDY_TICKS;

        let (storage, machine, mut context) = self.storage_in_context();
        storage.collect_garbage(machine, &mut context);

        let has_freed_space = |at| self.storage.has_freed_space(at, &self.machine);
        self.defragmentation.poll(has_freed_space, &mut self.local);
        self.damage.poll_retirement(&self.local, &mut self.actions);

        let (storage, _, mut context) = self.storage_in_context();
        storage.replace_files(&mut context);
    }

    /// Lets a storage with files start its jobs. Returns whether there are actions then.
    pub(super) fn poll_storage(&mut self) -> bool {
        if self.local.raft_mut().is_none() || !S::has_files(&self.machine) {
            return false;
        }

        let (storage, machine, mut context) = self.storage_in_context();
        storage.poll(machine, &mut context);
        !self.actions.is_empty()
    }
}
