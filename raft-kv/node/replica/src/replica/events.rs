//! The events from peers, the disk and worker threads, and their dispatch to the replica.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_core::{
    Boot, Entry, Envelope, FetchId, Index, JobId, LogId, MemberId, Membership, Message, NodeId,
    health, repair,
};
use raft_log::writer::SnapshotMark;
use raft_log::{FinishedSnapshot, LogFile};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};
use raft_node_protocol::FileKind;
use raft_node_protocol::release::Release;

use super::Replica;
use crate::bootstrap::BootstrapMessage;
use crate::components::{Outbox, peer_filter};
use crate::wire::{FetchRequestId, PeerMessage, PingMessage};
use crate::{Backend, ContactedNode, Exit, Fatal, Notice, Verdict, type_conversions};

/// An event from a connection with another node. `from` is the node that its handshake named.
///
/// A process is *verified* when it has responded at the address of its member. Until then, it may
/// run on a copy of the member's data directory. See `docs/reference/guarantees.md`.
pub enum PeerEvent {
    /// A process has connected, and says that it is at `address`.
    Connected {
        from: MemberId,
        address: Option<String>,
    },
    /// A message of a process that is not verified.
    Unverified {
        from: MemberId,
        message: PeerMessage,
    },
    /// The process is verified. This event comes before its first [`Message`](Self::Message).
    Verified {
        from: MemberId,
        boot: Boot,
        release: Release,
    },
    /// A message of a verified process.
    Message {
        from: MemberId,
        message: PeerMessage,
    },
    /// The connection from a verified process has ended.
    Disconnected { from: MemberId },
    /// This node's attempt to connect to a peer has failed.
    Unreachable { peer: NodeId },
    /// A peer has answered the connection of an [`Action::CheckProcess`](crate::Action::CheckProcess).
    ProcessAnswered { peer: NodeId },
    /// This node's connection for bulk data to a peer has ended, or could not be opened.
    BulkConnectionLost { peer: NodeId },
}

/// An event from the threads that use the disk.
pub enum DiskEvent<B: Backend> {
    /// All persist jobs up to `job` are durable in the log. `duration` is that of the last
    /// write and its sync.
    Durable {
        job: JobId,
        duration: std::time::Duration,
    },
    /// Whether the disk has no space for new entries.
    Full(bool),
    /// An operation on the log has failed with this error.
    LogFailed(String),
    /// A thread has ended with a panic.
    Panicked(String),
    /// A scrub has found a corrupt file.
    Corruption(Corruption),
    /// The entry at `index`, which a fetch needs, is corrupt.
    CorruptEntry {
        id: FetchId,
        index: Index,
        corruption: Corruption,
    },
    /// The result of [`Action::RetireSegments`](crate::Action::RetireSegments): the last entry in
    /// the old segments.
    SegmentsRetired(Index),
    /// The data directory was deleted or replaced.
    DirectoryLost(PathBuf),
    /// The entries that were read for a follower, or to be applied.
    EntriesFetched {
        id: FetchId,
        entries: Vec<Entry>,
    },
    Worker(WorkerResult<B>),
}

/// A corrupt file that a running node has found.
#[derive(Clone, Debug)]
pub struct Corruption {
    /// The kind of the file.
    pub kind: FileKind,
    /// The name of the file in the data directory.
    pub name: String,
    /// The path and a description of the corruption, for the operator.
    pub description: String,
    /// How a running replica repairs the file. None if the backend repairs the file, or if the file
    /// is only read at a start.
    pub repair: Option<RepairAction>,
}

/// How a replica replaces a corrupt file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RepairAction {
    /// Stop using the log segment with this number, and all earlier segments.
    RetireSegment(u64),
    RewriteSuperblock,
    ReplaceSnapshot(SnapshotFile),
    RewriteMembers,
}

impl Corruption {
    /// Describes a corrupt file that the replica does not repair itself.
    pub fn new(kind: FileKind, file: &Path, description: String) -> Self {
        let name = file.file_name().unwrap_or_default();
        Self {
            kind,
            name: name.to_string_lossy().into_owned(),
            description,
            repair: None,
        }
    }

    /// Describes corruption that the log has reported. The path determines the file kind and the
    /// repair.
    pub fn in_log(path: &Path, description: String) -> Self {
        let (kind, repair) = match LogFile::at(path) {
            Some(LogFile::Segment(number)) => {
                (FileKind::Segment, Some(RepairAction::RetireSegment(number)))
            }
            Some(LogFile::Superblock) => {
                (FileKind::Superblock, Some(RepairAction::RewriteSuperblock))
            }
            // No repair is needed here: the log reports a snapshot or its directory only while it
            // is being opened.
            Some(LogFile::Snapshot) => (FileKind::Snapshot, None),
            None => (FileKind::Segment, None),
        };
        Self {
            repair,
            ..Self::new(kind, path, description)
        }
    }

    /// Describes corruption in the file `members`.
    pub fn in_members(path: &Path, description: String) -> Self {
        Self {
            repair: Some(RepairAction::RewriteMembers),
            ..Self::new(FileKind::Members, path, description)
        }
    }

    /// Describes corruption in the snapshot of a running node.
    pub fn in_snapshot(file: SnapshotFile, description: String) -> Self {
        Self {
            kind: FileKind::Snapshot,
            name: type_conversions::snapshot_id(file).file_name(),
            description,
            repair: Some(RepairAction::ReplaceSnapshot(file)),
        }
    }
}

/// The result of a [`WorkerJob`](crate::WorkerJob).
pub enum WorkerResult<B: Backend> {
    SnapshotTaken {
        last: LogId,
        finished: Result<FinishedSnapshot, String>,
    },
    /// The blocks for the response to a request.
    BlocksRead {
        to: MemberId,
        id: FetchRequestId,
        blocks: Bytes,
        /// Why a block of a snapshot file is missing.
        error: Option<String>,
    },
    /// The node received a newer snapshot while it was taking the snapshot at `last`. This is not a
    /// failure.
    SnapshotSuperseded {
        last: LogId,
    },
    /// The snapshot was not taken, because of a problem that the backend can fix.
    SnapshotNotTaken {
        last: LogId,
        cause: B::JobResult,
    },
    /// The files of the backend lack parts that this node needs. The next start repairs that.
    PartsLost(String),
    SnapshotVerified {
        file: SnapshotFile,
        result: Result<(), String>,
    },
    BlockWriteResult {
        file: SnapshotFile,
        transfer_id: u64,
        written: BlockWriteResult,
    },
    SnapshotRestored {
        last: LogId,
        state: B::State,
    },
    /// The snapshot that the log refers to cannot be restored.
    SnapshotNotRestored(String),
    Backend(B::JobResult),
    /// A job of the backend has failed, and the node cannot go on.
    Fatal(Fatal),
    /// The file `members` could not be written, for example because the disk is full.
    MembersNotRecorded {
        at: Index,
        membership: Membership,
        reason: String,
    },
}

/// The result of writing received blocks.
#[derive(Clone, Debug)]
pub enum BlockWriteResult {
    /// This number of blocks was written. If the job had more blocks, the next one is corrupt.
    Blocks(usize),
    /// All blocks are written, but the file is not durable under its final name yet.
    Complete {
        /// The encoded list of parts in the snapshot's head, if there is one.
        parts: Option<Bytes>,
    },
    /// The snapshot file is durable under its final name.
    Durable(Box<SnapshotHead>, FinishedSnapshot),
    /// The blocks could not be written, or the file is not the announced one. The file was removed.
    Failed { reason: String, is_full: bool },
}

impl<B: Backend> DiskEvent<B> {
    /// Passes the event to the replica.
    ///
    /// # Errors
    /// Why the node must stop.
    pub fn pass_to<W, R>(self, replica: &mut Replica<B, W, R>) -> Result<(), Exit> {
        match self {
            Self::Durable { job, duration } => {
                replica.delays.record_sync(duration, &replica.local);
                replica.persisted(job);
            }
            Self::Full(full) => replica.set_storage_full(full),
            Self::LogFailed(reason) => return Err(Exit::Log(reason)),
            Self::Panicked(reason) => return Err(Exit::Panicked(reason)),
            Self::Corruption(corruption) => {
                replica.corruption.on_corruption(
                    corruption,
                    &mut replica.local,
                    &mut replica.actions,
                );
            }
            Self::CorruptEntry {
                id,
                index,
                corruption,
            } => {
                replica.corruption.on_corrupt_entry(
                    id,
                    index,
                    corruption,
                    &mut replica.local,
                    &mut replica.actions,
                )?;
            }
            Self::SegmentsRetired(last) => {
                replica
                    .corruption
                    .on_segments_retired(last, &mut replica.local);
            }
            Self::DirectoryLost(dir) => return Err(Exit::DirectoryLost(dir)),
            Self::EntriesFetched { id, entries } => replica.fetched(id, entries),
            Self::Worker(result) => return result.pass_to(replica),
        }
        Ok(())
    }
}

impl<B: Backend> WorkerResult<B> {
    fn pass_to<W, R>(self, replica: &mut Replica<B, W, R>) -> Result<(), Exit> {
        match self {
            Self::SnapshotTaken { last, finished } => {
                let finished = finished.ok();
                let file = finished
                    .as_ref()
                    .map(|finished| type_conversions::snapshot_file(finished.id()));
                if let Some(finished) = finished {
                    // Record the first snapshot of a restored cluster as installed, because the log
                    // holds no entries before it.
                    let mark = if replica.is_restoring() {
                        SnapshotMark::Installed(finished)
                    } else {
                        SnapshotMark::Taken(finished)
                    };
                    replica.snapshots.add_unrecorded_snapshot(last, mark);
                }
                replica.snapshot_taken(last, file);
            }
            Self::BlocksRead { to, id, blocks, .. } => replica.on_blocks_read(to, id, blocks),
            Self::SnapshotSuperseded { last } => replica.snapshot_taken(last, None),
            Self::SnapshotNotTaken { last, cause } => {
                replica.snapshot_taken(last, None);
                replica.on_backend_result(cause);
            }
            Self::PartsLost(reason) => return Err(Exit::PartsLost(reason)),
            Self::SnapshotVerified { file, result } => {
                replica.snapshot_verified(file, result.is_ok());
            }
            Self::BlockWriteResult {
                transfer_id,
                written,
                ..
            } => replica.on_blocks_written(transfer_id, written),
            Self::SnapshotRestored { last, state } => replica.snapshot_restored(last, state),
            Self::Backend(result) => replica.on_backend_result(result),
            Self::Fatal(reason) => return Err(Exit::Fatal(reason)),
            Self::MembersNotRecorded { at, membership, .. } => {
                replica
                    .corruption
                    .on_members_file_write_failed(at, membership, &replica.local);
            }
            Self::SnapshotNotRestored(reason) => return Err(Exit::Snapshot(reason)),
        }
        Ok(())
    }
}

impl PeerEvent {
    /// Passes the peer event to the replica.
    pub fn pass_to<B: Backend, W, R>(self, replica: &mut Replica<B, W, R>) {
        match self {
            Self::Connected { from, address: _ } => {
                replica.on_node_connected(from);
                replica.addresses.reconnect_former_member(
                    from.node,
                    &replica.local,
                    &mut replica.actions,
                );
            }
            Self::Unverified { from, message } => {
                replica.receive_from_unverified_peer(from, message);
            }
            Self::Verified {
                from,
                boot,
                release,
            } => {
                replica.upgrade.on_connected(from, boot);
                replica.record_peer_release(from, boot, release);
                replica.pings.ping_soon();
            }
            Self::Message { from, message } => replica.receive_message(from, message),
            Self::Disconnected { from } => replica.on_peer_disconnected(from),
            Self::Unreachable { peer } => replica.peer_unreachable(peer),
            Self::ProcessAnswered { peer } => {
                replica
                    .leader_silence
                    .record_answer(peer, &replica.pings, &replica.local);
            }
            Self::BulkConnectionLost { peer } => replica.bulk_connection_lost(peer),
        }
    }
}

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Sets whether the disk is too full for commands. Then a leader rejects writes, and transfers
    /// leadership if another voter has space. A follower rejects the entries.
    pub fn set_storage_full(&mut self, full: bool) {
        self.local.is_log_full = full;
        if let Some(core) = self.local.raft_mut() {
            health::storage_full(core, full);
        }
    }

    /// Sets whether clients cannot connect to this node. Then a leader transfers leadership to a
    /// voter that they can use.
    pub fn set_client_port_unusable(&mut self, unusable: bool) {
        self.local.is_client_port_unusable = unusable;
        self.local.report_unusable();
    }

    /// Sets for how many ticks a disk operation has held up requests without any progress. See
    /// [`raft_core::health::set_disk_wait`].
    pub fn set_disk_wait(&mut self, ticks: u32) {
        if let Some(core) = self.local.raft_mut() {
            health::set_disk_wait(core, ticks);
        }
    }

    /// Sets the nodes that this node has an open connection to, at their current addresses. Call it
    /// before the next tick and before a member command, if the connections have changed.
    pub fn set_connections(&mut self, connections: Vec<ContactedNode>) {
        self.standing
            .record_connections(&self.connections, &connections, &self.local);
        self.connections = connections;
    }

    /// Records that this node was removed from the cluster, now or before its start. Its log may
    /// never contain the removal.
    pub fn record_own_removal(&mut self) {
        self.standing.record_removal();
    }

    /// Records that a member refuses this node's connection, because it has verified another process
    /// with this node's id.
    pub fn record_refusal_as_copy(&mut self) {
        self.standing.record_refusal_as_copy(&self.local);
    }

    /// Applies the [verdict](Self::verdict) from before the start.
    pub fn remember_verdict(&mut self, verdict: Verdict) {
        self.divergence_check
            .remember_verdict(verdict, &mut self.local);
    }

    /// Records the release of another node. Call it before passing any other message of that node's
    /// current boot.
    pub fn record_peer_release(&mut self, from: MemberId, boot: Boot, release: Release) {
        let has_differed = self.upgrade.runs_other_release(from);
        self.upgrade
            .record_peer_release(from, boot, release, &self.local);

        // Compare the states once the peer runs this node's release, because different releases may
        // have computed different states.
        if has_differed && !self.upgrade.runs_other_release(from) {
            self.divergence_check.request_scan();
        }
    }

    /// Passes the entries of a log read to the core. `entries` is empty if they were truncated
    /// meanwhile.
    pub fn fetched(&mut self, id: FetchId, entries: Vec<Entry>) {
        if let Some(core) = self.local.raft_mut() {
            core.fetched(id, entries);
        }
    }

    /// Dispatches a message from a verified peer. `from` is the sender according to the
    /// connection's handshake.
    pub fn receive_message(&mut self, from: MemberId, message: PeerMessage) {
        self.standing.record_peer_message(&self.local);
        self.leader_silence
            .record_message(from.node, &self.pings, &self.local);

        match message {
            PeerMessage::Raft(envelope) => self.receive(envelope),
            PeerMessage::Bootstrap(message) => self.receive_bootstrap(from, message),
            PeerMessage::Fetch(message) => self.receive_fetch(from, message),
            PeerMessage::Snapshot(message) => self.receive_snapshot_message(from, message),
            PeerMessage::Ping(message) | PeerMessage::BulkPing(message) => {
                self.receive_ping(from, message);
            }
            PeerMessage::Hashes(report) => {
                self.divergence_check
                    .receive(from, &report, &self.backend, &mut self.local);
            }
        }
    }

    /// Handles a message of an unverified process, which may run on a copy of a data directory. The
    /// message matters only if this node does not know the sender's address, and so cannot verify
    /// it.
    fn receive_from_unverified_peer(&mut self, from: MemberId, message: PeerMessage) {
        match message {
            PeerMessage::Bootstrap(BootstrapMessage::Formed(formed))
                if peer_filter::accepts_unverified_announcement(from, &formed, &self.local) =>
            {
                self.receive_bootstrap(from, BootstrapMessage::Formed(formed));
            }
            // Check a non-member's message for split brain: this node may be a sole voter that was
            // rolled back to the time before the cluster grew.
            PeerMessage::Raft(envelope) => {
                if let Some(core) = self.local.raft_mut()
                    && core.membership().member(from.node).is_none()
                {
                    repair::check_for_fork(core, &envelope);
                }
            }
            _ => {}
        }
    }

    /// Handles a ping or its response.
    pub fn receive_ping(&mut self, from: MemberId, message: PingMessage) {
        let is_response = matches!(message, PingMessage::Pong { .. });
        self.pings.receive(
            from,
            message,
            &self.addresses,
            &self.local,
            &mut self.actions,
        );

        if is_response {
            self.pings
                .report_silent_times_to_core(from, &mut self.local);
        }
    }

    /// Handles a Raft message from another node. It is ignored until the cluster is formed.
    pub fn receive(&mut self, mut envelope: Envelope) {
        if !peer_filter::filter_raft_message(&mut envelope, &self.addresses, &self.local) {
            if let Some(core) = self.local.raft_mut() {
                repair::check_for_fork(core, &envelope);
            }
            return;
        }
        // Drop a snapshot request until its file has arrived. The leader then repeats the request.
        if let Message::InstallSnapshot { snapshot, .. } = &envelope.message
            && !self
                .snapshots
                .accepts_install_snapshot(snapshot, &mut self.local)
        {
            return;
        }
        if matches!(envelope.message, Message::AppendEntries { .. })
            && self
                .apply_lag
                .is_too_large(self.backend.status(), &self.local)
        {
            return;
        }

        let from = envelope.from.member;
        let leaders_commit = match envelope.message {
            Message::AppendEntries { commit, .. } | Message::Heartbeat { commit, .. } => {
                Some(commit)
            }
            _ => None,
        };

        self.wiped.on_message_from(from, &self.local);
        let Some(core) = self.local.raft_mut() else {
            return;
        };
        if let Err(reason) = core.receive(envelope) {
            self.actions
                .notify(Notice::MessageRejected { from, reason });
        }
        if let Some(commit) = leaders_commit {
            self.standing
                .record_leader_commit(from.node, commit, &self.local);
        }
    }

    fn peer_unreachable(&mut self, peer: NodeId) {
        if let Some(core) = self.local.raft_mut()
            && core.leader() == Some(peer)
        {
            health::leader_unreachable(core);
        }
    }

    fn bulk_connection_lost(&mut self, peer: NodeId) {
        self.pings.record_lost_bulk_connection(peer, &self.local);
        if let Some(core) = self.local.raft_mut() {
            health::bulk_connection_lost(core, peer);
        }
    }

    /// Handles the end of a peer's connection, which usually means that its process has ended. If
    /// the peer is the leader, the election timeout is shortened.
    pub fn on_peer_disconnected(&mut self, from: MemberId) {
        self.leader_silence.record_disconnect(from.node);

        // A live leader needs a few round trips to connect again, and then sends its next
        // heartbeat. If its process has ended, `peer_unreachable` cuts this wait short.
        let config = &self.local.config.core;
        let election_delay_ticks = config.election_timeout_ticks / 2 + config.heartbeat_ticks;
        if let Some(core) = self.local.raft_mut()
            && core.leader() == Some(from.node)
            && core.membership().contains(from)
        {
            core.leader_presumed_dead(election_delay_ticks);
        }
    }
}
