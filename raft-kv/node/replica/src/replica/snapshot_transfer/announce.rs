//! The leader's side of a transfer.

use raft_core::{Envelope, MemberId, Message, NodeId, PeerStatus, RoleName};

use super::PATIENCE_TIMEOUTS;
use crate::Storage;
use crate::replica::{Action, Notice, Replica, SnapshotAction, WorkerJob};
use crate::wire::{SnapshotFile, SnapshotMessage, SnapshotProgress};

/// A follower may answer without progress for this number of election timeouts. It may be busy with
/// a large file.
const STUCK_TIMEOUTS: u64 = 60;

/// Limit on the pause after a follower has given up, in election timeouts.
const PAUSE_MAX: u64 = 8;

/// A snapshot that is announced to a follower. All times are ticks since the start.
#[derive(Clone, Debug)]
pub(in super::super) struct Announcement {
    /// The message of the core to send at the end.
    envelope: Envelope,
    pub(in super::super) file: SnapshotFile,
    /// When to send the next announcement.
    repeat_at: u64,
    heard_at: u64,
    /// The number of blocks that the follower has stored, and when that has changed.
    blocks: u64,
    progress_at: u64,
}

/// How a transfer has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    Complete,
    /// It would fail again if it were repeated at once.
    Failed(&'static str),
    /// The follower does not answer, or hangs.
    Silent(&'static str),
    /// It is not needed any more.
    Replaced,
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// The core wants a follower to install the newest snapshot. The follower must have the file
    /// before this message.
    pub(in super::super) fn on_send_snapshot(&mut self, envelope: Envelope) {
        let to = envelope.to.node;
        let Message::SnapshotRequest { id, snapshot } = &envelope.message else {
            return;
        };
        let id = *id;
        let Some(file) = self.snapshots.file(snapshot.last) else {
            // A newer snapshot has replaced this one. The core tries again with that.
            if let Some(core) = self.raft_mut() {
                core.snapshot_transfer_ended(id, false);
            }
            return;
        };

        self.end_announcement(to, Ended::Replaced);
        // A newer snapshot may replace the file before the follower has all of it.
        self.start_job(WorkerJob::Hold { file });

        let begins_at = self.ticks + self.snapshots.pauses.get(&to).copied().unwrap_or(0);
        let announcement = Announcement {
            envelope,
            file,
            repeat_at: begins_at,
            heard_at: begins_at,
            blocks: 0,
            progress_at: begins_at,
        };
        self.snapshots.announced.insert(to, announcement);
        self.announce_snapshot(to);
    }

    /// Repeats announcements, and ends those that make no progress.
    pub(in super::super) fn tick_announcements(&mut self) {
        let followers: Vec<NodeId> = self.snapshots.announced.keys().copied().collect();
        for to in followers {
            match self.end_of_announcement(to) {
                Some(how) => self.end_announcement(to, how),
                None => self.announce_snapshot(to),
            }
        }
    }

    fn end_of_announcement(&self, to: NodeId) -> Option<Ended> {
        let announcement = self.snapshots.announced.get(&to)?;

        if self.role() != RoleName::Leader || announcement.envelope.term < self.term() {
            // The next leader continues the transfer.
            Some(Ended::Replaced)
        } else if self.ticks >= announcement.heard_at + self.timeouts(PATIENCE_TIMEOUTS) {
            Some(Ended::Silent("the follower does not answer"))
        } else if self.ticks >= announcement.progress_at + self.timeouts(STUCK_TIMEOUTS) {
            Some(Ended::Silent("the follower answers but makes no progress"))
        } else {
            None
        }
    }

    /// Sends the announcement if it is due.
    fn announce_snapshot(&mut self, to: NodeId) {
        let announcement = self.snapshots.announced.get_mut(&to);
        let Some(announcement) = announcement.filter(|it| it.repeat_at <= self.ticks) else {
            return;
        };
        announcement.repeat_at = self.ticks + 2 * u64::from(self.config.core.heartbeat_ticks);

        let file = announcement.file;
        let message = SnapshotMessage::Announce {
            file,
            term: announcement.envelope.term,
            sources: self.sources_of(file, to),
        };
        self.order(SnapshotAction::Send { to, message });
    }

    /// The followers that respond, and have all entries of a snapshot.
    fn sources_of(&self, file: SnapshotFile, to: NodeId) -> Vec<MemberId> {
        let Some(status) = self.status() else {
            return Vec::new();
        };
        let is_source = |peer: &&PeerStatus| {
            peer.member.node != to
                && status.membership.contains(peer.member)
                && peer.match_index >= file.last.index
                && peer
                    .silent_ticks
                    .is_some_and(|ticks| ticks < self.timeouts(1))
        };
        let sources = status.peers.iter().filter(is_source);
        let mut sources: Vec<MemberId> = sources.map(|peer| peer.member).collect();

        // Followers that catch up at the same time begin with different ones.
        let first = to.0.checked_rem(sources.len() as u64).unwrap_or(0);
        sources.rotate_left(first as usize);
        sources
    }

    pub(super) fn on_snapshot_progress(
        &mut self,
        from: NodeId,
        file: SnapshotFile,
        progress: SnapshotProgress,
    ) {
        let announcement = self.snapshots.announced.get_mut(&from);
        let Some(announcement) = announcement.filter(|it| it.file == file) else {
            return;
        };

        let how = match progress {
            SnapshotProgress::Fetching { blocks } => {
                announcement.heard_at = self.ticks;
                if std::mem::replace(&mut announcement.blocks, blocks) != blocks {
                    announcement.progress_at = self.ticks;
                }
                return;
            }
            SnapshotProgress::Complete => Ended::Complete,
            SnapshotProgress::DiskFull => Ended::Failed("the disk of the follower is full"),
            SnapshotProgress::NotStored => Ended::Failed("the follower could not store it"),
            SnapshotProgress::NotFound => {
                // So this node's copy is damaged too. It finds damaged data files by reading them.
                if self.snapshots.is_suspect(file) {
                    self.start_job(WorkerJob::Verify { file });
                }
                Ended::Failed("no node has a readable copy of a part of it")
            }
        };
        self.end_announcement(from, how);
    }

    /// Ends a transfer. After a complete one, the follower gets the message of the core.
    fn end_announcement(&mut self, to: NodeId, how: Ended) {
        let Some(Announcement { envelope, file, .. }) = self.snapshots.announced.remove(&to) else {
            return;
        };
        let Message::SnapshotRequest { id, .. } = envelope.message else {
            return;
        };

        if !self.snapshots.is_announced(file) {
            self.start_job(WorkerJob::Release { file });
        }

        if let Ended::Failed(why) | Ended::Silent(why) = how {
            let notice = Notice::SnapshotNotSent {
                to: envelope.to,
                why,
            };
            self.actions.push_back(Action::Notice(notice));
        }
        match how {
            Ended::Complete => {
                self.snapshots.pauses.remove(&to);
                self.actions.push_back(Action::Send(envelope));
            }
            // Each attempt may fetch the whole file again, so the pause doubles after each failure.
            Ended::Failed(_) => {
                let timeout = self.timeouts(1);
                let pause = self.snapshots.pauses.entry(to).or_insert(timeout / 4);
                *pause = (2 * *pause).min(PAUSE_MAX * timeout);
            }
            Ended::Silent(_) | Ended::Replaced => {}
        }

        if let Some(core) = self.raft_mut() {
            core.snapshot_transfer_ended(id, how == Ended::Complete);
        }
    }
}
