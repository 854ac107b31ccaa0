//! The leader's side of a snapshot transfer: announces the snapshot until the follower has it.

use std::collections::BTreeMap;

use raft_core::{Envelope, MemberId, Message, NodeId, PeerStatus, RoleName};
use raft_node_machine::wire::SnapshotFile;

use super::SILENCE_TIMEOUTS;
use crate::parts::snapshots::Snapshots;
use crate::parts::{LocalNode, Outbox};
use crate::wire::{PeerMessage, SnapshotMessage, SnapshotProgress};
use crate::{Notice, WorkerJob};

/// For how many election timeouts a follower may respond without making progress, before the
/// transfer ends. The follower may be busy with a large file.
const STUCK_TIMEOUTS: u64 = 60;

/// The longest backoff after a failed snapshot transfer, in election timeouts.
const PAUSE_MAX: u64 = 8;

/// The number of failed transfers between two verifications of one snapshot file. The first failure
/// always causes a verification.
const VERIFY_EVERY: u32 = 16;

/// A snapshot that is announced to a follower. All times are ticks since the start.
#[derive(Clone, Debug)]
struct Announcement {
    /// The core's `InstallSnapshot`, which is sent when the transfer is complete.
    envelope: Envelope,
    file: SnapshotFile,
    /// When to send the next announcement.
    repeat_at: u64,
    heard_at: u64,
    /// The number of blocks that the follower has reported as stored.
    blocks: u64,
    /// When the follower's number of stored blocks last changed.
    progress_at: u64,
}

/// The outcome of a snapshot transfer to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    Complete,
    /// The follower has reported a failure. An immediate retry would fail again.
    Failed(&'static str),
    /// The follower does not respond, or makes no progress.
    Silent(&'static str),
    /// A newer transfer, or a change of leader, has superseded the transfer.
    Replaced,
}

/// The snapshot transfers from this leader to its followers.
#[derive(Debug, Default)]
pub(crate) struct Announcements {
    announced: BTreeMap<NodeId, Announcement>,
    /// The backoff before the next transfer to each follower whose last transfer failed, in ticks.
    pauses: BTreeMap<NodeId, u64>,
    /// The last snapshot file that was verified after a failed transfer, and the number of its
    /// failed transfers since then.
    verified: Option<(SnapshotFile, u32)>,
}

impl Announcements {
    /// Starts a transfer when the core wants a follower to install the newest snapshot. `envelope`
    /// is held back until the follower has the file.
    pub(crate) fn on_send_snapshot(
        &mut self,
        envelope: Envelope,
        snapshots: &Snapshots,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        let to = envelope.to.node;
        let Message::SnapshotRequest { id, snapshot } = &envelope.message else {
            panic!("the core sends a snapshot with a request to install it");
        };
        let id = *id;
        let Some(file) = snapshots.file(snapshot.last) else {
            // A newer snapshot has replaced this one. The core retries with the newer snapshot.
            local.core_mut().snapshot_transfer_ended(id, false);
            return;
        };

        self.end_announcement(to, Ended::Replaced, local, out);
        // Keep the file open: a newer snapshot may replace it before the follower has all of it.
        out.start_job(WorkerJob::Hold { file });

        let begins_at = local.ticks + self.pauses.get(&to).copied().unwrap_or(0);
        let announcement = Announcement {
            envelope,
            file,
            repeat_at: begins_at,
            heard_at: begins_at,
            blocks: 0,
            progress_at: begins_at,
        };
        self.announced.insert(to, announcement);
        self.announce_snapshot(to, local, out);
    }

    /// Repeats the snapshot announcements, and ends the transfers that make no progress.
    pub(crate) fn tick(&mut self, local: &mut LocalNode, out: &mut impl Outbox) {
        let followers: Vec<NodeId> = self.announced.keys().copied().collect();
        for to in followers {
            match self.end_of_announcement(to, local) {
                Some(how) => self.end_announcement(to, how, local, out),
                None => self.announce_snapshot(to, local, out),
            }
        }
    }

    fn end_of_announcement(&self, to: NodeId, local: &LocalNode) -> Option<Ended> {
        let announcement = self
            .announced
            .get(&to)
            .expect("the follower has a transfer");

        if local.role() != RoleName::Leader || announcement.envelope.term < local.term() {
            // The next leader continues the transfer.
            Some(Ended::Replaced)
        } else if local.ticks >= announcement.heard_at + local.timeouts(SILENCE_TIMEOUTS) {
            Some(Ended::Silent("the follower does not answer"))
        } else if local.ticks >= announcement.progress_at + local.timeouts(STUCK_TIMEOUTS) {
            Some(Ended::Silent("the follower answers but makes no progress"))
        } else {
            None
        }
    }

    /// Announces the snapshot to follower `to`, if an announcement is due.
    fn announce_snapshot(&mut self, to: NodeId, local: &LocalNode, out: &mut impl Outbox) {
        let announcement = self
            .announced
            .get_mut(&to)
            .expect("the follower has a transfer");
        if local.ticks < announcement.repeat_at {
            return;
        }
        announcement.repeat_at = local.ticks + 2 * u64::from(local.config.core.heartbeat_ticks);

        let file = announcement.file;
        let message = SnapshotMessage::Announce {
            file,
            term: announcement.envelope.term,
            sources: sources_of(file, to, local),
        };
        out.send(to, PeerMessage::Snapshot(message));
    }

    pub(crate) fn on_progress(
        &mut self,
        from: NodeId,
        file: SnapshotFile,
        progress: SnapshotProgress,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        let announcement = self.announced.get_mut(&from);
        let Some(announcement) = announcement.filter(|announcement| announcement.file == file)
        else {
            return;
        };

        let how = match progress {
            SnapshotProgress::Fetching { blocks } => {
                announcement.heard_at = local.ticks;
                if std::mem::replace(&mut announcement.blocks, blocks) != blocks {
                    announcement.progress_at = local.ticks;
                }
                return;
            }
            SnapshotProgress::Complete => Ended::Complete,
            SnapshotProgress::DiskFull => Ended::Failed("the disk of the follower is full"),
            SnapshotProgress::NotStored => {
                Ended::Failed("the follower could not install it; see the logs of both nodes")
            }
            SnapshotProgress::NotFound => {
                // No node has the block, so this node's copy is corrupt too. Verify the snapshot
                // file; the backend detects corruption in its own files when it reads them.
                if self.is_suspect(file) {
                    out.start_job(WorkerJob::Verify { file });
                }
                Ended::Failed("no node has a readable copy of a part of it")
            }
        };
        self.end_announcement(from, how, local, out);
    }

    /// Ends the transfer to follower `to`. After a complete transfer, sends the core's
    /// `InstallSnapshot`.
    fn end_announcement(
        &mut self,
        to: NodeId,
        how: Ended,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(Announcement { envelope, file, .. }) = self.announced.remove(&to) else {
            return;
        };
        let Message::SnapshotRequest { id, .. } = envelope.message else {
            panic!("an announcement ends with a request to install its snapshot");
        };

        if !self.is_announced(file) {
            out.start_job(WorkerJob::Release { file });
        }

        if let Ended::Failed(why) | Ended::Silent(why) = how {
            let notice = Notice::SnapshotNotSent {
                to: envelope.to,
                why,
            };
            out.notify(notice);
        }

        match how {
            Ended::Complete => {
                self.pauses.remove(&to);
                out.send_envelope(envelope);
            }
            // Each attempt may fetch the whole file again, so the backoff doubles after each
            // failure.
            Ended::Failed(_) => {
                let timeout = local.timeouts(1);
                let pause = self.pauses.entry(to).or_insert(timeout / 4);
                *pause = (2 * *pause).min(PAUSE_MAX * timeout);
            }
            Ended::Silent(_) | Ended::Replaced => {}
        }

        if let Some(core) = local.raft_mut() {
            core.snapshot_transfer_ended(id, how == Ended::Complete);
        }
    }

    /// Handles a snapshot that this node has just written. Call this before adding it to
    /// `snapshots`.
    pub(crate) fn on_snapshot_taken(
        &mut self,
        file: SnapshotFile,
        snapshots: &Snapshots,
        out: &mut impl Outbox,
    ) {
        if snapshots.has(file) {
            self.verified = None;
        }
        // The new file replaces a corrupt one, which is still held open for a transfer.
        if self.is_announced(file) {
            out.start_job(WorkerJob::Hold { file });
        }
    }

    fn is_announced(&self, file: SnapshotFile) -> bool {
        self.announced
            .values()
            .any(|announcement| announcement.file == file)
    }

    /// Counts a failed transfer of `file`, and returns whether to verify the file now.
    fn is_suspect(&mut self, file: SnapshotFile) -> bool {
        match &mut self.verified {
            Some((verified, since)) if *verified == file && *since + 1 < VERIFY_EVERY => {
                *since += 1;
                false
            }
            verified => {
                *verified = Some((file, 0));
                true
            }
        }
    }
}

/// The responsive followers, other than `to`, that have all entries of the snapshot `file`.
fn sources_of(file: SnapshotFile, to: NodeId, local: &LocalNode) -> Vec<MemberId> {
    let status = local.core().status();

    let is_source = |peer: &&PeerStatus| {
        peer.member.node != to
            && status.membership.contains(peer.member)
            && peer.match_index >= file.last.index
            && peer
                .silent_ticks
                .is_some_and(|ticks| ticks < local.timeouts(1))
    };
    let mut sources: Vec<MemberId> = status
        .peers
        .iter()
        .filter(is_source)
        .map(|peer| peer.member)
        .collect();

    // Rotate the list, so that followers that catch up together start with different sources.
    let first = to.0.checked_rem(sources.len() as u64).unwrap_or(0);
    sources.rotate_left(first as usize);
    sources
}

#[cfg(test)]
mod tests {
    use raft_core::{Boot, Index, LogId, RequestId, Sender, Snapshot, Term};

    use super::*;
    use crate::parts::testing::{Actions, Cluster, file, member, sent, summary, voters};

    #[test]
    fn a_file_is_checked_after_the_first_of_many_failed_transfers_and_then_now_and_then() {
        let file = |checksum| SnapshotFile {
            last: LogId {
                index: Index(9),
                term: Term(1),
            },
            bytes: 100,
            checksum,
        };
        let mut announcements = Announcements::default();
        let suspected: Vec<u32> = (0..40)
            .filter(|_| announcements.is_suspect(file(1)))
            .collect();
        assert_eq!(suspected, [0, 16, 32]);
        assert!(announcements.is_suspect(file(2)), "another one");
        assert!(!announcements.is_suspect(file(2)));
    }

    /// Starts a snapshot transfer to node 2, and returns a summary of the resulting actions.
    fn begin(announcements: &mut Announcements, local: &mut LocalNode) -> Vec<String> {
        let boot = Boot(1);
        let snapshot = Snapshot {
            last: file(1).last,
            membership: voters(&[1, 2, 3]),
            membership_at: file(1).last,
        };
        let envelope = Envelope {
            cluster: local.identity.cluster,
            from: Sender {
                member: member(1),
                boot,
            },
            to: member(2),
            term: local.term(),
            message: Message::SnapshotRequest {
                id: RequestId { boot, number: 1 },
                snapshot,
            },
        };

        let mut out = Actions::new();
        announcements.on_send_snapshot(envelope, &Snapshots::new(Some(file(1))), local, &mut out);
        summary(&mut out)
    }

    #[test]
    fn the_message_of_the_core_follows_a_complete_transfer() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut announcements = Announcements::default();
        let mut out = Actions::new();
        assert_eq!(begin(&mut announcements, local), ["Hold", "send to 2"]);
        assert_eq!(sources_of(file(1), NodeId(2), local), [member(3)]);

        announcements.on_progress(
            NodeId(2),
            file(1),
            SnapshotProgress::Complete,
            local,
            &mut out,
        );
        assert!(matches!(sent(&mut out)[..], [(2, PeerMessage::Raft(_))]));
    }

    #[test]
    fn a_failed_transfer_is_repeated_only_after_a_pause() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut announcements = Announcements::default();
        let mut out = Actions::new();
        begin(&mut announcements, local);

        announcements.on_progress(
            NodeId(2),
            file(1),
            SnapshotProgress::DiskFull,
            local,
            &mut out,
        );
        assert_eq!(summary(&mut out), ["Release", "SnapshotNotSent"]);
        assert_eq!(begin(&mut announcements, local), ["Hold"]);

        local.ticks += local.timeouts(1) / 2;
        announcements.tick(local, &mut out);
        assert_eq!(summary(&mut out), ["send to 2"]);
    }

    #[test]
    fn a_transfer_to_a_silent_follower_ends() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut announcements = Announcements::default();
        let mut out = Actions::new();
        begin(&mut announcements, local);

        local.ticks += local.timeouts(SILENCE_TIMEOUTS);
        announcements.tick(local, &mut out);
        assert_eq!(summary(&mut out), ["Release", "SnapshotNotSent"]);
    }
}
