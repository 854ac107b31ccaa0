//! What a backend may know about its replica, and ask of it.

use std::collections::VecDeque;

use raft_core::{ClusterId, Entries, Entry, Index, LogId, MemberId, Payload, Raft, RoleName};
use raft_node_machine::StateMachine;
use raft_node_machine::hash::Scanned;
use raft_node_protocol::wire::asks_for_hash;

use super::{Backend, IncomingSnapshot, NotReceived, SnapshotRequest, StateOfSnapshot};
use crate::parts::comparison::hashes::STATE_STEP;
use crate::parts::local_node::{LocalNode, Phase, sources};
use crate::parts::unapplied::Unapplied;
use crate::{Action, Lane, Notice, WorkerJob};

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

    /// The same by the membership in the log, and only while this node knows a leader.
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
}

/// The hashes that members compare.
impl<B: Backend> Context<'_, B> {
    /// Passes the hash of the output of the next entry; 0 if it has no command.
    pub fn note_output(&mut self, at: Index, hash: u64) {
        self.local.hashes.add_output(at, hash);
    }

    /// Passes the hashes of a state machine that has just applied this entry.
    pub fn note_applied(&mut self, entry: &Entry, machine: &impl StateMachine) {
        let at = entry.id.index;
        let output = match entry.payload {
            Payload::Command(_) => machine.output_hash(),
            Payload::Noop | Payload::Membership(_) => None,
        };
        self.note_output(at, output.unwrap_or(0));

        let is_requested = is_hash_request(entry);
        if is_requested || at.0.is_multiple_of(STATE_STEP) {
            match machine.state_hash() {
                None => {}
                Some(hash) if is_requested => self.local.hashes.add_requested_state(at, hash),
                Some(hash) => self.local.hashes.add_regular_state(at, hash),
            }
        }
    }

    /// Says that the state up to this entry does not come from the outputs that were passed.
    pub fn restart_hashes(&mut self, at: Index) {
        self.local.hashes.restart(at);
    }

    /// Says up to which entry the state is a copy of another member's; zero if it is none.
    pub fn set_copied_at(&mut self, at: Index) {
        self.local.hashes.copied_at = at;
    }

    /// Lets a thread hash the whole state. Pass its result to [`end_scan`](Self::end_scan).
    pub fn start_scan(&mut self, job: B::Job) {
        self.local.hashes.begin_scan();
        self.start_job(Lane::StateRead, job);
    }

    /// False once a scan has found that equal states have different hashes.
    pub fn is_comparable(&self) -> bool {
        !self.local.hashes.is_unstable
    }

    /// The number of scans that have not ended.
    pub fn scans_running(&self) -> usize {
        self.local.hashes.scans_running
    }

    /// Passes the result for the state after the entry `at`, or why there is none.
    pub fn end_scan(&mut self, at: Index, scanned: Result<Scanned, String>) {
        self.local.hashes.end_scan(at, scanned);
    }
}

/// Whether all members hash their whole states after this entry.
#[inline]
pub(super) fn is_hash_request(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Command(command) if asks_for_hash(command))
}
