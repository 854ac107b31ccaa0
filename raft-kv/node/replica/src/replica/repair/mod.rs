//! Lets damaged nodes complete each other's files, without a leader.
//!
//! Entries, blocks of snapshots and items are [objects](crate::objects). So a node can take
//! each block from whichever node can still read it, also from that node's damaged files.
//!
//! `log.rs` fetches the snapshot and the entries that [`route`] has chosen, and `values.rs` fetches
//! evicted values.

mod log;
pub mod route;
mod values;

use raft_core::{Index, Membership, NodeId};

use super::{Replica, WorkerJob};
use crate::Storage;
use crate::fetch::Download;
use log::LogRepair;
use values::ValueRepair;

/// How long a node waits for a member, in election timeouts. That may have to read its whole log
/// first.
const PATIENCE_TIMEOUTS: u64 = 3;

/// What a node still lacks after it has asked all others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotFound {
    /// A sentence that names it.
    pub what: String,
    /// The nodes that have not answered, and may have a copy.
    pub silent: Vec<NodeId>,
}

#[derive(Debug, Default)]
pub(super) struct Repair {
    /// The content of the file `members` at the start.
    pub(super) recorded_members: Option<(Index, Membership)>,
    /// The job that writes this file again after a failure, and its time in ticks since the start.
    record_again: Option<(WorkerJob, u64)>,
    log: LogRepair,
    values: Option<ValueRepair>,
}

impl Repair {
    /// Values come first, because a command may wait for them.
    pub(super) fn downloads(&mut self) -> impl Iterator<Item = &mut Download> {
        let values = self.values.iter_mut().map(|values| &mut values.download);
        values.chain(self.log.downloads())
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// The newest committed membership, while damage has removed it from the log.
    pub(super) fn lost_membership(&self) -> Option<&Membership> {
        let raft = self.raft()?;
        let (at, recorded) = self.repair.recorded_members.as_ref()?;
        let is_lost = raft.claim().is_some() && raft.status().membership_at.index < *at;
        is_lost.then_some(recorded)
    }

    /// The index of the lost membership, if that says that a node was removed and this one was not.
    pub(super) fn lost_removal(&self, node: NodeId) -> Option<Index> {
        let lost = self.lost_membership()?;
        let (at, _) = self.repair.recorded_members.as_ref()?;
        (lost.removed().contains(&node) && lost.contains(self.identity.member)).then_some(*at)
    }

    /// The file `members` could not be written.
    pub(super) fn on_members_not_recorded(&mut self, at: Index, membership: Membership) {
        let job = WorkerJob::RecordMembers { at, membership };
        self.repair.record_again = Some((job, self.ticks + self.timeouts(PATIENCE_TIMEOUTS)));
    }

    pub(super) fn tick_repair(&mut self) {
        self.tick_log_repair();

        let record_again = &mut self.repair.record_again;
        if let Some((job, _)) = record_again.take_if(|(_, at)| *at <= self.ticks) {
            self.start_job(job);
        }
    }

    /// Uses the blocks that have arrived.
    pub(super) fn poll_repair(&mut self) {
        self.poll_value_repair();
        self.poll_log_repair();
    }
}
