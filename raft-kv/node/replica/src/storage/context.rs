//! What a storage may know about its replica, and ask of it.

use std::collections::VecDeque;

use raft_core::{ClusterId, Index, LogId, MemberId, Raft};

use super::Storage;
use crate::parts::local_node::{LocalNode, Phase, sources};
use crate::{Action, Notice, WorkerJob};

/// The replica, as its [`Storage`] sees it.
pub struct Context<'a, S: Storage> {
    pub(crate) local: &'a mut LocalNode,
    pub(crate) outputs: &'a mut dyn Outputs<S>,
    pub(crate) receiving: Option<(LogId, &'a [MemberId])>,
}

/// The queue of actions, without the types of the waiters.
pub(crate) trait Outputs<S: Storage> {
    fn start_job(&mut self, job: WorkerJob<S>);
    fn notify(&mut self, notice: Notice);
}

impl<S: Storage, W, R> Outputs<S> for VecDeque<Action<S, W, R>> {
    fn start_job(&mut self, job: WorkerJob<S>) {
        self.push_back(Action::Work(job));
    }

    fn notify(&mut self, notice: Notice) {
        self.push_back(Action::Notice(notice));
    }
}

impl<S: Storage> Context<'_, S> {
    /// The cluster; unknown until it is formed.
    pub fn cluster(&self) -> ClusterId {
        self.local.identity.cluster
    }

    /// The last entry that the state machine has applied.
    pub fn applied(&self) -> Index {
        self.local.applied
    }

    /// The time since the start, in ticks.
    pub fn ticks(&self) -> u64 {
        self.local.ticks
    }

    /// The ticks in this number of election timeouts.
    pub fn timeouts(&self, count: u64) -> u64 {
        self.local.timeouts(count)
    }

    /// How long a repair waits for a member, in ticks.
    pub fn patience_ticks(&self) -> u64 {
        self.local.patience_ticks()
    }

    /// The core; none until the cluster is formed.
    pub fn raft(&self) -> Option<&Raft> {
        self.local.raft()
    }

    /// Whether the disk has recorded the cluster.
    pub fn is_cluster_durable(&self) -> bool {
        matches!(&self.local.phase, Phase::Formed(member) if member.durable)
    }

    /// The last entry of the snapshot that the node is fetching, and the members that have it.
    pub fn receiving(&self) -> Option<(LogId, &[MemberId])> {
        self.receiving
    }

    /// This node.
    pub fn me(&self) -> MemberId {
        self.local.me()
    }

    /// The members to ask for something that this node lacks, the preferred one first.
    pub fn sources(&self) -> Vec<MemberId> {
        self.local.sources()
    }

    /// The same by the membership in the log, and only while this node knows a leader.
    pub fn sources_with_leader(&self) -> Option<Vec<MemberId>> {
        let raft = self.local.raft()?;
        let leader = raft.leader()?;
        Some(sources(self.local.me(), raft.membership(), Some(leader)))
    }

    /// Lets another thread do a job.
    pub fn start_job(&mut self, job: WorkerJob<S>) {
        self.outputs.start_job(job);
    }

    /// Reports something to log.
    pub fn notify(&mut self, notice: Notice) {
        self.outputs.notify(notice);
    }

    /// Whether the storage cannot serve clients. Then a leader transfers leadership.
    pub fn set_unusable(&mut self, is_unusable: bool) {
        self.local.is_storage_unusable = is_unusable;
        self.local.report_unusable();
    }

    /// See [`Raft::request_snapshot`].
    pub fn request_snapshot(&mut self) {
        if let Some(core) = self.local.raft_mut() {
            core.request_snapshot();
        }
    }

    /// See [`Raft::snapshot_damaged`].
    pub fn snapshot_damaged(&mut self, last: LogId) {
        if let Some(core) = self.local.raft_mut() {
            core.snapshot_damaged(last);
        }
    }

    /// See [`Raft::retry_snapshot`].
    pub fn retry_snapshot(&mut self) {
        if let Some(core) = self.local.raft_mut() {
            core.retry_snapshot();
        }
    }
}
