//! What a state keeps beside its snapshot, as far as that needs no I/O.
//!
//! A state may be larger than the memory, or its snapshot may only list *parts* that are in other
//! files. The replica knows nothing about these files. It tells the [`Storage`] what happens, and
//! the storage answers through a [`Context`]: it starts jobs, and asks for snapshots.

mod context;
mod in_memory;

use std::fmt::Debug;
use std::iter;

use bytes::Bytes;
use raft_core::{Entries, Entry, Index, LogId};
use raft_node_machine::Hosted;

use crate::fetch::Download;
use crate::wire::BlockId;
use crate::{Fatal, ObjectToRead, WorkerJob};
pub use context::Context;
pub use in_memory::InMemory;

/// What happens with the next committed entry.
#[derive(Debug)]
pub enum Turn<O> {
    /// The state machine applies it now.
    Apply,
    /// It waits for a job of the storage.
    Wait,
    /// The storage has applied it, with this output. None if it is no command, or if its output is
    /// not known here.
    Applied(Option<O>),
    /// The node cannot go on.
    Stop(Fatal),
}

/// Whether a storage can continue after a snapshot whose file has arrived.
#[derive(Debug)]
pub enum StateOfSnapshot {
    /// Yes, also after a crash.
    Present,
    /// The storage is fetching what it lacks. The number rises with its progress.
    Coming(u64),
    /// It has tried that in vain.
    Unavailable { why: String, is_full: bool },
}

/// The decisions about the files that a state keeps beside its snapshot. The defaults are those of
/// a state without such files.
#[expect(unused_variables, reason = "the defaults document their arguments")]
pub trait Storage: Debug + Sized + 'static {
    /// The state.
    type Machine: Hosted<Output = Self::Output>;
    /// The result of a command.
    type Output: Send + 'static;
    /// The state at one moment, which another thread writes to a snapshot.
    type Image: Send;
    /// Work on the files, for another thread.
    type Job: Debug + Send;
    /// The result of a job.
    type JobResult: Send;
    /// An object that a member asks for, with what another thread needs to read it.
    type Object: Send;
    /// A copy of the state, whose parts need not be fetched for a snapshot.
    type Base: Send;

    /// Whether another thread applies the entries. Then a leader takes requests meanwhile.
    const APPLIES_IN_BACKGROUND: bool = false;

    /// Whether this state has files beside its snapshot.
    fn has_files(machine: &Self::Machine) -> bool {
        false
    }

    /// The replica starts with this state, or a snapshot has replaced the state by it.
    fn adopt(&mut self, machine: &mut Self::Machine) {}

    /// Passes the result of a job.
    fn on_result(&mut self, result: Self::JobResult, context: &mut Context<'_, Self>) {}

    /// Whether the disk has no space for the log.
    fn set_log_full(&mut self, is_full: bool) {}

    // Requests.

    /// Whether so much waits to be written that a leader should take no requests.
    fn is_behind(&self) -> bool {
        false
    }

    /// Whether the next entry needs something that no node has supplied. Then writes are refused.
    fn is_blocked(&self) -> bool {
        false
    }

    /// Whether another thread applies commands now.
    fn is_applying(&self) -> bool {
        false
    }

    /// Whether some of the state may be lost. Only then is [`Self::refusal_of`] asked.
    fn has_losses(&self) -> bool {
        false
    }

    /// Why a command must not be proposed, if no node could apply it.
    fn refusal_of(&self, command: &Bytes, machine: &Self::Machine) -> Option<String> {
        None
    }

    /// Describes what is lost, and says what an operator can do.
    fn problem(&self, machine: &Self::Machine, applied: Index) -> Option<String> {
        None
    }

    // Applying.

    /// These entries are committed, and will get their [turn](Self::prepare_entry) unless a
    /// snapshot covers them before.
    fn on_committed(&mut self, entries: &Entries) {}

    /// Whether the next entry has to wait for a job. `ticks` is the time since the start.
    fn delays_apply(&self, ticks: u64) -> bool {
        false
    }

    /// Called before a batch of entries is applied.
    fn prepare_entries(&mut self) {}

    /// Decides on the next entry, and starts the jobs that it waits for.
    fn prepare_entry(
        &mut self,
        entry: &Entry,
        machine: &mut Self::Machine,
        context: &mut Context<'_, Self>,
    ) -> Turn<Self::Output> {
        Turn::Apply
    }

    /// Whether this node has proposed the entry that is applied next, and so answers its client.
    fn set_proposer(machine: &mut Self::Machine, is_proposer: bool) {}

    /// The entry was applied.
    fn finish_entry(&mut self, entry: &Entry) {}

    // Taking snapshots.

    /// A cheap copy of the state.
    fn image(machine: &Self::Machine) -> Self::Image;

    /// A snapshot begins. The storage must start its job, a [`WorkerJob::Take`], now or later.
    fn begin_snapshot(
        &mut self,
        job: WorkerJob<Self>,
        machine: &mut Self::Machine,
        context: &mut Context<'_, Self>,
    ) {
        context.start_job(job);
    }

    /// A snapshot is durable, has failed, or will not be taken.
    fn end_snapshot(&mut self) {}

    /// At least how many times less often than configured snapshots should be taken.
    fn snapshot_interval_factor(machine: &Self::Machine) -> u64 {
        1
    }

    /// Whether the files are gone that the snapshot at this entry has replaced.
    fn has_freed_space(&self, at: Index, machine: &Self::Machine) -> bool {
        true
    }

    // Receiving snapshots.

    /// Asked before the file of the snapshot in [`Context::receiving`] is completed. The node does
    /// not acknowledge a snapshot until its state is present.
    fn state_of_snapshot(&self, last: LogId) -> StateOfSnapshot {
        StateOfSnapshot::Present
    }

    /// The copy for the thread that finds out which parts of a snapshot this node lacks.
    fn base(machine: &Self::Machine) -> Option<Self::Base> {
        None
    }

    /// The name of the object whose blocks are the parts of snapshots. `is_repair` says that no
    /// leader has announced the snapshot.
    fn parts_object(is_repair: bool) -> Bytes {
        Bytes::new()
    }

    /// Completes the sentence "no node has sent a readable copy of".
    fn describe_part(block: BlockId) -> String {
        format!("its part {}", block.major)
    }

    /// The blocks of a snapshot could not be written.
    fn on_receive_failed(&mut self, is_disk_full: bool) {}

    // Fetching.

    /// The object with a name that is not that of an [`Object`](crate::objects::Object). None if
    /// the node cannot tell now whether it has blocks of it.
    fn object_to_read(
        &mut self,
        name: &[u8],
        machine: &Self::Machine,
    ) -> Option<ObjectToRead<Self::Object>> {
        Some(ObjectToRead::Unknown)
    }

    /// The downloads that the replica drives: first those that are more urgent than its own, then
    /// those that are less urgent.
    fn downloads(
        &mut self,
    ) -> (
        impl Iterator<Item = &mut Download>,
        impl Iterator<Item = &mut Download>,
    ) {
        (iter::empty(), iter::empty())
    }

    // The end of a round, in the order of the calls. None is called after the replica has stopped.

    /// Called ten times a second, to ask for what frees space.
    fn collect_garbage(&mut self, machine: &mut Self::Machine, context: &mut Context<'_, Self>) {}

    /// Called as often, to remove the files that a snapshot has replaced, and to replace damaged
    /// ones.
    fn replace_files(&mut self, context: &mut Context<'_, Self>) {}

    /// Called in each round, once the node belongs to a cluster, if the state has files.
    fn poll(&mut self, machine: &mut Self::Machine, context: &mut Context<'_, Self>) {}

    /// Called in each round in which the node has a download, to use the blocks that have arrived.
    fn poll_downloads(&mut self, context: &mut Context<'_, Self>) {}
}
