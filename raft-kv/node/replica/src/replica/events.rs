//! The events from peers, the disk and worker threads, and their dispatch to the replica.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use raft_core::{
    Boot, Entry, Envelope, FetchId, Index, JobId, LogId, MemberId, Membership, Message, NodeId,
};
use raft_log::writer::SnapshotMark;
use raft_log::{FinishedSnapshot, LogFile};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};
use raft_node_protocol::FileKind;
use raft_node_protocol::release::Release;

use super::Replica;
use crate::bootstrap::{BootstrapMessage, NodeAddresses};
use crate::parts::{Outbox, strangers};
use crate::wire::{FetchRequestId, PeerMessage, PingMessage};
use crate::{Backend, Exit, Fatal, Notice, convert};

/// An event from a connection with another node. `from` is the node that its handshake named.
///
/// A process is *verified* when it has responded at the address of its member. Until then, it may
/// run on a copy of the member's data directory. See `docs/addresses.md`.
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
    /// This node's connection for bulk data to a peer has ended, or could not be opened.
    BulkConnectionLost { peer: NodeId },
}

/// An event from the threads that use the disk.
pub enum DiskEvent<B: Backend> {
    /// All persist jobs up to `job` are durable in the log. `took` is the duration of the last
    /// write and its sync.
    Durable {
        job: JobId,
        took: std::time::Duration,
    },
    /// Whether the disk has no space for new entries.
    Full(bool),
    /// An operation on the log has failed with this error.
    Failed(String),
    /// A thread has ended with a panic.
    Panicked(String),
    /// A scrub has found a corrupt file.
    Damage(FoundDamage),
    /// The entry at `index`, which a fetch needs, is corrupt.
    DamagedEntry {
        id: FetchId,
        index: Index,
        found: FoundDamage,
    },
    /// The result of [`Action::RetireSegments`](crate::Action::RetireSegments): the last entry in
    /// the old segments.
    SegmentsRetired(Index),
    /// The data directory was deleted or replaced.
    DirectoryLost(PathBuf),
    /// The entries that were read for a follower, or to be applied.
    Fetched {
        id: FetchId,
        entries: Vec<Entry>,
    },
    Worker(WorkerResult<B>),
}

/// A corrupt file that a running node has found.
#[derive(Clone, Debug)]
pub struct FoundDamage {
    /// The kind of the file.
    pub kind: FileKind,
    /// The name of the file in the data directory.
    pub name: String,
    /// The path and a description of the corruption, for the operator.
    pub what: String,
    /// How a running replica repairs the file. None if the backend repairs the file, or if the file
    /// is only read at a start.
    pub remedy: Option<Remedy>,
}

/// How a replica replaces a corrupt file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Stop using the log segment with this number, and all earlier segments.
    RetireSegment(u64),
    RewriteSuperblock,
    ReplaceSnapshot(SnapshotFile),
    RewriteMembers,
}

impl FoundDamage {
    /// Describes a corrupt file that the replica does not repair itself.
    pub fn new(kind: FileKind, file: &Path, what: String) -> Self {
        let name = file.file_name().unwrap_or_default();
        Self {
            kind,
            name: name.to_string_lossy().into_owned(),
            what,
            remedy: None,
        }
    }

    /// Describes corruption that the log has reported. The path determines the file kind and the
    /// repair.
    pub fn in_log(path: &Path, what: String) -> Self {
        let (kind, remedy) = match LogFile::at(path) {
            Some(LogFile::Segment(number)) => {
                (FileKind::Segment, Some(Remedy::RetireSegment(number)))
            }
            Some(LogFile::Superblock) => (FileKind::Superblock, Some(Remedy::RewriteSuperblock)),
            // The log names a snapshot or its directory only while it is being opened.
            Some(LogFile::Snapshot) => (FileKind::Snapshot, None),
            None => (FileKind::Segment, None),
        };
        Self {
            remedy,
            ..Self::new(kind, path, what)
        }
    }

    /// Describes corruption in the file `members`.
    pub fn in_members(path: &Path, what: String) -> Self {
        Self {
            remedy: Some(Remedy::RewriteMembers),
            ..Self::new(FileKind::Members, path, what)
        }
    }

    /// Describes corruption in the snapshot of a running node.
    pub fn in_snapshot(file: SnapshotFile, what: String) -> Self {
        Self {
            kind: FileKind::Snapshot,
            name: convert::snapshot_id(file).file_name(),
            what,
            remedy: Some(Remedy::ReplaceSnapshot(file)),
        }
    }
}

/// The result of a [`WorkerJob`](crate::WorkerJob).
pub enum WorkerResult<B: Backend> {
    Taken {
        last: LogId,
        finished: Result<FinishedSnapshot, String>,
    },
    /// The blocks for the response to a request.
    Read {
        to: MemberId,
        id: FetchRequestId,
        blocks: Bytes,
        /// Why a block of a snapshot file is missing.
        error: Option<String>,
    },
    /// The node received a newer snapshot while it was taking the snapshot at `last`. This is not a
    /// failure.
    Superseded {
        last: LogId,
    },
    /// The snapshot was not taken, because of a problem that the backend can fix.
    NotTaken {
        last: LogId,
        cause: B::JobResult,
    },
    /// The files of the backend lack parts that this node needs. The next start repairs that.
    PartsLost(String),
    Verified {
        file: SnapshotFile,
        sound: Result<(), String>,
    },
    Written {
        file: SnapshotFile,
        transfer: u64,
        written: Written,
    },
    Restored {
        last: LogId,
        state: B::State,
    },
    /// The snapshot that the log refers to cannot be restored.
    NotRestored(String),
    Backend(B::JobResult),
    /// A job of the backend has failed, and the node cannot go on.
    Fatal(Fatal),
    /// The file `members` could not be written, for example because the disk is full.
    MembersNotRecorded {
        at: Index,
        membership: Membership,
        why: String,
    },
}

/// The result of writing received blocks.
#[derive(Clone, Debug)]
pub enum Written {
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
    Failed { why: String, is_full: bool },
}

impl<B: Backend> DiskEvent<B> {
    /// Passes the event to the replica.
    ///
    /// # Errors
    /// Why the node must stop.
    pub fn pass_to<W, R>(self, replica: &mut Replica<B, W, R>) -> Result<(), Exit> {
        match self {
            Self::Durable { job, took } => {
                replica.delays.note_sync(took, &replica.local);
                replica.persisted(job);
            }
            Self::Full(full) => replica.storage_full(full),
            Self::Failed(why) => return Err(Exit::Log(why)),
            Self::Panicked(why) => return Err(Exit::Panicked(why)),
            Self::Damage(found) => {
                replica
                    .damage
                    .on_damage(found, &mut replica.local, &mut replica.actions);
            }
            Self::DamagedEntry { id, index, found } => {
                replica.damage.on_damaged_entry(
                    id,
                    index,
                    found,
                    &mut replica.local,
                    &mut replica.actions,
                )?;
            }
            Self::SegmentsRetired(last) => {
                replica.damage.on_segments_retired(last, &mut replica.local);
            }
            Self::DirectoryLost(dir) => return Err(Exit::DirectoryLost(dir)),
            Self::Fetched { id, entries } => replica.fetched(id, entries),
            Self::Worker(result) => return result.pass_to(replica),
        }
        Ok(())
    }
}

impl<B: Backend> WorkerResult<B> {
    fn pass_to<W, R>(self, replica: &mut Replica<B, W, R>) -> Result<(), Exit> {
        match self {
            Self::Taken { last, finished } => {
                let finished = finished.ok();
                let file = finished
                    .as_ref()
                    .map(|finished| convert::snapshot_file(finished.id()));
                if let Some(finished) = finished {
                    // A restored cluster begins with a snapshot. The log holds no entries before
                    // it.
                    let mark = if replica.is_restoring() {
                        SnapshotMark::Installed(finished)
                    } else {
                        SnapshotMark::Taken(finished)
                    };
                    replica.snapshots.add_mark(last, mark);
                }
                replica.snapshot_taken(last, file);
            }
            Self::Read { to, id, blocks, .. } => replica.on_blocks_read(to, id, blocks),
            Self::Superseded { last } => replica.snapshot_taken(last, None),
            Self::NotTaken { last, cause } => {
                replica.snapshot_taken(last, None);
                replica.on_backend_result(cause);
            }
            Self::PartsLost(why) => return Err(Exit::PartsLost(why)),
            Self::Verified { file, sound } => replica.snapshot_verified(file, sound.is_ok()),
            Self::Written {
                transfer, written, ..
            } => replica.snapshot_written(transfer, written),
            Self::Restored { last, state } => replica.snapshot_restored(last, state),
            Self::Backend(result) => replica.on_backend_result(result),
            Self::Fatal(why) => return Err(Exit::Fatal(why)),
            Self::MembersNotRecorded { at, membership, .. } => {
                replica
                    .damage
                    .on_members_not_recorded(at, membership, &replica.local);
            }
            Self::NotRestored(why) => return Err(Exit::Snapshot(why)),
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
                replica.addresses.connect_for_a_while(
                    from.node,
                    &replica.local,
                    &mut replica.actions,
                );
            }
            Self::Unverified { from, message } => replica.receive_unverified(from, message),
            Self::Verified {
                from,
                boot,
                release,
            } => {
                replica.upgrade.on_connected(from, boot);
                replica.hear_release(from, boot, release);
            }
            Self::Message { from, message } => replica.receive_message(from, message),
            Self::Disconnected { from } => replica.peer_left(from),
            Self::Unreachable { peer } => replica.peer_unreachable(peer),
            Self::BulkConnectionLost { peer } => replica.bulk_connection_lost(peer),
        }
    }
}

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Sets whether the disk is too full for commands. Then a leader rejects writes, and transfers
    /// leadership if another voter has space. A follower rejects the entries.
    pub fn storage_full(&mut self, full: bool) {
        self.local.is_log_full = full;
        if let Some(core) = self.local.raft_mut() {
            core.storage_full(full);
        }
    }

    /// Sets whether clients cannot connect to this node. Then a leader transfers leadership to a
    /// voter that they can use.
    pub fn set_unusable(&mut self, unusable: bool) {
        self.local.is_port_unusable = unusable;
        self.local.report_unusable();
    }

    /// Sets for how many ticks a disk operation has held up requests without any progress. See
    /// [`raft_core::Raft::set_disk_wait`].
    pub fn set_disk_wait(&mut self, ticks: u32) {
        if let Some(core) = self.local.raft_mut() {
            core.set_disk_wait(ticks);
        }
    }

    /// Sets the configured addresses that replace those in the membership. Clients are sent there.
    pub fn set_moved(&mut self, moved: NodeAddresses) {
        self.addresses.set_moved(moved);
    }

    /// Sets the nodes that this node is connected to. A leader that readmits members needs this at
    /// least once a second.
    pub fn set_connected(&mut self, connected: Vec<MemberId>) {
        self.wiped.set_connected(connected);
    }

    /// Records that this node was removed from the cluster, now or before its start. Its log may
    /// never contain the removal.
    pub fn note_removal(&mut self) {
        self.progress.note_removal();
    }

    /// Records the release of another node. Call it before passing any other message of that node's
    /// current boot.
    pub fn hear_release(&mut self, from: MemberId, boot: Boot, release: Release) {
        let has_differed = self.upgrade.runs_other_release(from);
        self.upgrade.hear_release(from, boot, release, &self.local);

        // Different releases may have computed different states.
        if has_differed && !self.upgrade.runs_other_release(from) {
            self.comparisons.scan_soon();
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
        match message {
            PeerMessage::Raft(envelope) => self.receive(envelope),
            PeerMessage::Bootstrap(message) => self.receive_bootstrap(from, message),
            PeerMessage::Fetch(message) => self.receive_fetch(from, message),
            PeerMessage::Snapshot(message) => self.receive_snapshot_message(from, message),
            PeerMessage::Ping(message) => self.receive_ping(from, message),
            PeerMessage::Hashes(report) => {
                self.comparisons
                    .receive(from, &report, &self.backend, &mut self.local);
            }
        }
    }

    /// Handles a message of an unverified process, which may run on a copy of a data directory. The
    /// message matters only if this node does not know the sender's address, and so cannot verify
    /// it.
    fn receive_unverified(&mut self, from: MemberId, message: PeerMessage) {
        match message {
            PeerMessage::Bootstrap(BootstrapMessage::Formed(formed))
                if strangers::accepts_unverified_announcement(from, &formed, &self.local) =>
            {
                self.receive_bootstrap(from, BootstrapMessage::Formed(formed));
            }
            // A sole voter may have been rolled back to the time before the cluster grew.
            PeerMessage::Raft(envelope) => {
                if let Some(core) = self.local.raft_mut()
                    && core.membership().member(from.node).is_none()
                {
                    core.overhear(&envelope);
                }
            }
            _ => {}
        }
    }

    /// Handles a ping or its response.
    pub fn receive_ping(&mut self, from: MemberId, message: PingMessage) {
        let is_answer = matches!(message, PingMessage::Pong { .. });
        self.pings.receive(
            from,
            message,
            &self.addresses,
            &self.local,
            &mut self.actions,
        );

        if is_answer {
            self.pings.report_silences(from, &mut self.local);
        }
    }

    /// Handles a Raft message from another node. It is ignored until the cluster is formed.
    pub fn receive(&mut self, mut envelope: Envelope) {
        if !strangers::screen(&mut envelope, &self.addresses, &self.local) {
            if let Some(core) = self.local.raft_mut() {
                core.overhear(&envelope);
            }
            return;
        }
        // Drop a snapshot request until its file has arrived. The leader then repeats the request.
        if let Message::SnapshotRequest { snapshot, .. } = &envelope.message
            && !self.snapshots.accepts(snapshot, &mut self.local)
        {
            return;
        }
        if matches!(envelope.message, Message::AppendRequest { .. })
            && self
                .apply_lag
                .is_too_large(self.backend.status(), &self.local)
        {
            return;
        }

        let from = envelope.from.member;
        let leaders_commit = match envelope.message {
            Message::AppendRequest { commit, .. } | Message::HeartbeatRequest { commit, .. } => {
                Some(commit)
            }
            _ => None,
        };

        self.wiped.on_heard(from, &self.local);
        let Some(core) = self.local.raft_mut() else {
            return;
        };
        if let Err(why) = core.receive(envelope) {
            self.actions.notify(Notice::Rejected { from, why });
        }
        if let Some(commit) = leaders_commit {
            self.progress
                .note_leaders_commit(from.node, commit, &self.local);
        }
    }

    fn peer_unreachable(&mut self, peer: NodeId) {
        if let Some(core) = self.local.raft_mut()
            && core.leader() == Some(peer)
        {
            core.leader_unreachable();
        }
    }

    fn bulk_connection_lost(&mut self, peer: NodeId) {
        if let Some(core) = self.local.raft_mut() {
            core.bulk_connection_lost(peer);
        }
    }

    /// Handles the end of a peer's connection, which usually means that its process has ended. If
    /// the peer is the leader, the election timeout is shortened.
    pub fn peer_left(&mut self, from: MemberId) {
        // A live leader needs a few round trips to connect again, and then sends its next
        // heartbeat. If its process has ended, `peer_unreachable` cuts this wait short.
        let config = &self.local.config.core;
        let soon = config.election_timeout_ticks / 2 + config.heartbeat_ticks;
        if let Some(core) = self.local.raft_mut()
            && core.leader() == Some(from.node)
            && core.membership().contains(from)
        {
            core.leader_presumed_dead(soon);
        }
    }
}
