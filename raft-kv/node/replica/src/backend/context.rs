//! What a backend may know about its replica, and ask of it.

use std::collections::VecDeque;

use raft_core::{ClusterId, Entries, Entry, Index, LogId, MemberId, Raft, RoleName};

use super::{Backend, IncomingSnapshot, NotReceived, SnapshotRequest, StateOfSnapshot};
use crate::parts::comparison::hashes::is_hash_request;
use crate::parts::local_node::{LocalNode, Phase, sources};
use crate::parts::unapplied::Unapplied;
use crate::{Action, Lane, Notice, WorkerJob};

/// Each scan holds a copy of the state. Further requests are ignored, and their senders ask again.
const SCANS_MAX: usize = 2;

/// The replica, as its [`Backend`] sees it.
pub struct Context<'a, B: Backend> {
    pub(crate) local: &'a mut LocalNode,
    pub(crate) outputs: &'a mut dyn Outputs<B>,
    pub(crate) receiving: Option<&'a IncomingSnapshot>,
    pub(crate) unapplied: &'a Unapplied,
}

/// Signs of a full disk, for a backend that can free space.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// Whether the log has no space now.
    pub is_log_full: bool,
    /// How often the file of a received snapshot has found no space since the start.
    pub failed_receives: u64,
}

/// The queue of actions, without the types of the waiters.
pub(crate) trait Outputs<B: Backend> {
    fn start_job(&mut self, job: WorkerJob<B>);
    fn notify(&mut self, notice: Notice);
}

impl<B: Backend, W, R> Outputs<B> for VecDeque<Action<B, W, R>> {
    fn start_job(&mut self, job: WorkerJob<B>) {
        self.push_back(Action::Work(job));
    }

    fn notify(&mut self, notice: Notice) {
        self.push_back(Action::Notice(notice));
    }
}

impl<B: Backend> Context<'_, B> {
    /// The cluster; unknown until it is formed.
    pub fn cluster(&self) -> ClusterId {
        self.local.identity.cluster
    }

    /// The last entry whose output the replica has got.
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
    pub fn repair_timeout_ticks(&self) -> u64 {
        self.local.repair_timeout_ticks()
    }

    /// The last entry of the snapshot that the log refers to; zero without one. None until the
    /// cluster is formed.
    pub fn recorded_snapshot(&self) -> Option<LogId> {
        self.local.raft().map(|raft| raft.status().snapshot)
    }

    /// Whether the log has lost entries to damage, and has not got them back yet.
    pub fn has_claim(&self) -> bool {
        self.local.raft().and_then(Raft::claim).is_some()
    }

    /// Whether the disk has recorded the cluster.
    pub fn is_cluster_durable(&self) -> bool {
        matches!(&self.local.phase, Phase::Formed(member) if member.durable)
    }

    /// The committed entries after [`applied`](Self::applied), in order. During
    /// [`Backend::apply`], its arguments are not among them.
    pub fn committed(&self) -> impl Iterator<Item = &Entries> {
        self.unapplied.entries()
    }

    /// Whether this node has proposed an entry, and so answers its client.
    pub fn has_proposed(&self, entry: LogId) -> bool {
        entry.term == self.local.term() && self.local.role() == RoleName::Leader
    }

    /// The snapshot that the node is fetching.
    pub fn receiving(&self) -> Option<&IncomingSnapshot> {
        self.receiving
    }

    /// Whether a snapshot has begun, and is neither durable nor has failed.
    pub fn is_taking_snapshot(&self) -> bool {
        self.local.is_taking_snapshot
    }

    /// Which of the replica's own files have found no space.
    pub fn disk_space(&self) -> DiskSpace {
        DiskSpace {
            is_log_full: self.local.is_log_full,
            failed_receives: self.local.receives_without_space,
        }
    }

    /// This node.
    pub fn me(&self) -> MemberId {
        self.local.me()
    }

    /// The members to ask for something that this node lacks, the preferred one first.
    pub fn sources(&self) -> Vec<MemberId> {
        self.local.sources()
    }

    /// Like [`sources`](Self::sources), but uses the membership in the log. Returns `None` if no
    /// leader is known.
    pub fn sources_with_leader(&self) -> Option<Vec<MemberId>> {
        let raft = self.local.raft()?;
        let leader = raft.leader()?;
        Some(sources(self.local.me(), raft.membership(), Some(leader)))
    }

    /// Lets a thread do a job, after the earlier ones of this lane.
    pub fn start_job(&mut self, lane: Lane, job: B::Job) {
        self.outputs.start_job(WorkerJob::Backend { lane, job });
    }

    /// Lets a thread write the snapshot that the replica has asked for.
    pub fn write_snapshot(&mut self, request: SnapshotRequest, image: B::Image) {
        self.outputs.start_job(WorkerJob::Take { request, image });
    }

    /// Refuses a snapshot that lists parts, for a backend that has none.
    pub fn refuse_parts(&mut self, snapshot: &IncomingSnapshot) -> StateOfSnapshot {
        let why = "it holds the state of another program";
        self.notify(Notice::SnapshotNotStored {
            last: snapshot.file.last,
            why: why.to_owned(),
        });
        StateOfSnapshot::Unavailable(NotReceived::not_stored(why.to_owned(), false))
    }

    /// Reports something to log.
    pub fn notify(&mut self, notice: Notice) {
        self.outputs.notify(notice);
    }

    /// Asks for a snapshot before it is due. Call it if one would free space in the files.
    pub fn request_snapshot(&mut self) {
        if let Some(core) = self.local.raft_mut() {
            core.request_snapshot();
        }
    }

    /// Asks for a snapshot that replaces the one at `last`. Call it if that needs a damaged file.
    pub fn snapshot_damaged(&mut self, last: LogId) {
        if let Some(core) = self.local.raft_mut() {
            core.snapshot_damaged(last);
        }
    }

    /// Ends the pause after a failed snapshot. Call it if the cause of the failure is gone.
    pub fn retry_snapshot(&mut self) {
        if let Some(core) = self.local.raft_mut() {
            core.retry_snapshot();
        }
    }

    /// Whether a thread is hashing the whole state.
    pub fn is_scanning(&self) -> bool {
        self.local.hashes.scans_running > 0
    }

    /// Offers a job that hashes the whole state, after an entry that requests it. The replica
    /// decides whether the job is created. `following` are some of the entries after the request.
    pub fn offer_scan(&mut self, following: &[Entry], job: impl FnOnce() -> B::Job) {
        // A node that catches up passes many old requests.
        let is_outdated = following.iter().any(is_hash_request);
        let hashes = &self.local.hashes;
        if !is_outdated && !hashes.is_unstable && hashes.scans_running < SCANS_MAX {
            self.start_scan(job());
        }
    }

    pub(crate) fn start_scan(&mut self, job: B::Job) {
        self.local.hashes.begin_scan();
        self.start_job(Lane::StateRead, job);
    }
}
