//! The context through which a backend reads its replica's state and starts jobs.

use std::collections::VecDeque;

use raft_core::{ClusterId, Entries, Entry, Index, LogId, MemberId, RoleName, repair, tuning};

use super::{
    Backend, IncomingSnapshot, SnapshotReceiveError, SnapshotRequest, SnapshotStateStatus,
};
use crate::components::apply_queue::ApplyQueue;
use crate::components::divergence_check::hashes::is_hash_request;
use crate::components::local_node::{ClusterPhase, LocalNode, fetch_sources};
use crate::{Action, Lane, Notice, WorkerJob};

/// Limit on concurrent scans that hash the state, because each holds a copy of it. Further hash
/// requests are ignored, and their senders ask again.
const HASH_SCANS_MAX: usize = 2;

/// The access that a [`Backend`] has to its replica: the Raft state, worker jobs and notices.
pub struct Context<'a, B: Backend> {
    pub(crate) local: &'a mut LocalNode,
    pub(crate) actions: &'a mut dyn ActionSink<B>,
    pub(crate) incoming_snapshot: Option<&'a IncomingSnapshot>,
    pub(crate) unapplied: &'a ApplyQueue,
}

/// Signs of a full disk, for a backend that can free space.
#[derive(Clone, Copy, Debug)]
pub struct DiskSpace {
    /// Whether the disk currently has no space for the log.
    pub is_log_full: bool,
    /// How often writing a received snapshot has failed for lack of space since the node started.
    pub failed_snapshot_receives: u64,
}

/// The replica's action queue, as a trait that hides the types of the waiters.
pub(crate) trait ActionSink<B: Backend> {
    fn start_job(&mut self, job: WorkerJob<B>);
    fn notify(&mut self, notice: Notice);
}

impl<B: Backend, W, R> ActionSink<B> for VecDeque<Action<B, W, R>> {
    fn start_job(&mut self, job: WorkerJob<B>) {
        self.push_back(Action::RunJob(job));
    }

    fn notify(&mut self, notice: Notice) {
        self.push_back(Action::Notice(notice));
    }
}

impl<B: Backend> Context<'_, B> {
    /// The cluster id, which is unknown until the cluster is formed.
    pub fn cluster(&self) -> ClusterId {
        self.local.identity.cluster
    }

    /// The last applied entry whose result the backend has returned to the replica.
    pub fn applied(&self) -> Index {
        self.local.applied
    }

    /// The time since the node started, in ticks.
    pub fn ticks(&self) -> u64 {
        self.local.now_ticks
    }

    /// Converts a number of election timeouts to ticks.
    pub fn election_timeouts_to_ticks(&self, count: u64) -> u64 {
        self.local.timeouts_to_ticks(count)
    }

    /// How long a repair waits for a member's response, in ticks.
    pub fn repair_timeout_ticks(&self) -> u64 {
        self.local.repair_timeout_ticks()
    }

    /// The last entry of the snapshot that the log refers to; zero without one. None until the
    /// cluster is formed.
    pub fn recorded_snapshot(&self) -> Option<LogId> {
        self.local.raft().map(|raft| raft.status().snapshot)
    }

    /// Whether the log has lost entries to corruption, and has not recovered them yet.
    pub fn has_claim(&self) -> bool {
        self.local.raft().and_then(repair::claim).is_some()
    }

    /// Whether the data directory durably records that this node belongs to the cluster.
    pub fn is_cluster_durable(&self) -> bool {
        matches!(&self.local.phase, ClusterPhase::Formed(member) if member.is_durable)
    }

    /// The committed entries after [`applied`](Self::applied), in order. The entries that a running
    /// [`Backend::apply`] has as arguments are excluded.
    pub fn committed_entries(&self) -> impl Iterator<Item = &Entries> {
        self.unapplied.entries()
    }

    /// Whether this node has proposed `entry` as the current leader, and so replies to its client.
    pub fn has_proposed(&self, entry: LogId) -> bool {
        entry.term == self.local.term() && self.local.role() == RoleName::Leader
    }

    /// The snapshot that the node is fetching.
    pub fn incoming_snapshot(&self) -> Option<&IncomingSnapshot> {
        self.incoming_snapshot
    }

    /// Whether a snapshot is in progress: it has begun, and is neither durable nor failed.
    pub fn is_taking_snapshot(&self) -> bool {
        self.local.is_taking_snapshot
    }

    /// Reports whether the log or received snapshots have run out of disk space.
    pub fn disk_space(&self) -> DiskSpace {
        DiskSpace {
            is_log_full: self.local.is_log_full,
            failed_snapshot_receives: self.local.snapshot_disk_full_count,
        }
    }

    /// The id and incarnation of this node.
    pub fn me(&self) -> MemberId {
        self.local.me()
    }

    /// The members to fetch missing data from, in order of preference.
    pub fn fetch_sources(&self) -> Vec<MemberId> {
        self.local.fetch_sources()
    }

    /// Like [`fetch_sources`](Self::fetch_sources), but uses the membership in the log. Returns
    /// `None` if no leader is known.
    pub fn fetch_sources_if_leader_known(&self) -> Option<Vec<MemberId>> {
        let raft = self.local.raft()?;
        let leader = raft.leader()?;
        Some(fetch_sources(
            self.local.me(),
            raft.membership(),
            Some(leader),
        ))
    }

    /// Queues a job on a worker thread, after the earlier jobs of its lane.
    pub fn start_job(&mut self, lane: Lane, job: B::Job) {
        self.actions.start_job(WorkerJob::Backend { lane, job });
    }

    /// Queues the job that writes the requested snapshot.
    pub fn write_snapshot(&mut self, request: SnapshotRequest, image: B::Image) {
        self.actions
            .start_job(WorkerJob::TakeSnapshot { request, image });
    }

    /// Rejects a snapshot that refers to data outside its file. For backends whose snapshots are
    /// self-contained.
    pub fn reject_snapshot_with_parts(
        &mut self,
        snapshot: &IncomingSnapshot,
    ) -> SnapshotStateStatus {
        let reason = "it holds the state of another program";
        self.notify(Notice::SnapshotNotStored {
            last: snapshot.file.last,
            reason: reason.to_owned(),
        });
        SnapshotStateStatus::Unavailable(SnapshotReceiveError::not_stored(reason.to_owned(), false))
    }

    /// Passes an event to the node loop for logging.
    pub fn notify(&mut self, notice: Notice) {
        self.actions.notify(notice);
    }

    /// Requests a snapshot before it is due. Call this if a snapshot would free disk space.
    pub fn request_snapshot(&mut self) {
        if let Some(core) = self.local.raft_mut() {
            core.request_snapshot();
        }
    }

    /// Requests a new snapshot to replace the snapshot at `last`, which depends on a corrupt file.
    pub fn replace_corrupt_snapshot(&mut self, last: LogId) {
        if let Some(core) = self.local.raft_mut() {
            repair::snapshot_corrupted(core, last);
        }
    }

    /// Ends the backoff after a failed snapshot. Call this if the cause of the failure is gone.
    pub fn retry_snapshot(&mut self) {
        if let Some(core) = self.local.raft_mut() {
            tuning::retry_snapshot(core);
        }
    }

    /// Whether a thread is hashing the whole state.
    pub fn is_hashing_state(&self) -> bool {
        self.local.hashes.scans_running > 0
    }

    /// Offers a job that hashes the whole state, after an entry that requests it. The replica
    /// decides whether the job is created. `following` are some of the entries after the request.
    pub fn offer_hash_scan(&mut self, following: &[Entry], job: impl FnOnce() -> B::Job) {
        // Skip the scan if a newer hash request follows: a node that catches up applies many old
        // ones.
        let is_outdated = following.iter().any(is_hash_request);
        let hashes = &self.local.hashes;
        if !is_outdated && !hashes.is_hash_unstable && hashes.scans_running < HASH_SCANS_MAX {
            self.start_hash_scan(job());
        }
    }

    pub(crate) fn start_hash_scan(&mut self, job: B::Job) {
        self.local.hashes.begin_scan();
        self.start_job(Lane::StateRead, job);
    }
}
