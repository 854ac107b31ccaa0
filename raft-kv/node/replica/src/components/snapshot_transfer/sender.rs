//! The leader's side of a snapshot transfer: announces the snapshot until the follower has it.

use std::collections::BTreeMap;

use raft_core::{Envelope, MemberId, Message, NodeId, PeerStatus, RoleName};
use raft_node_machine::wire::SnapshotFile;

use super::PEER_SILENCE_TIMEOUTS;
use crate::components::snapshots::Snapshots;
use crate::components::{LocalNode, Outbox};
use crate::wire::{PeerMessage, SnapshotMessage, SnapshotProgress};
use crate::{Notice, WorkerJob};

/// For how many election timeouts a follower may respond without making progress, before the
/// transfer ends. The follower may be busy with a large file.
const NO_PROGRESS_TIMEOUTS: u64 = 60;

/// The longest backoff after a failed snapshot transfer, in election timeouts.
const BACKOFF_TIMEOUTS_MAX: u64 = 8;

/// The number of failed transfers between two verifications of one snapshot file. The first failure
/// always causes a verification.
const FAILURES_PER_VERIFICATION: u32 = 16;

/// A snapshot that is announced to a follower. All times are ticks since the start.
#[derive(Clone, Debug)]
struct OutgoingTransfer {
    /// The core's `InstallSnapshot`, which is sent when the transfer is complete.
    envelope: Envelope,
    file: SnapshotFile,
    /// When to send the next announcement.
    announce_at_ticks: u64,
    responded_at_ticks: u64,
    /// The number of blocks that the follower has reported as stored.
    stored_blocks: u64,
    /// When the follower's number of stored blocks last changed.
    progress_at_ticks: u64,
}

/// The outcome of a snapshot transfer to a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferOutcome {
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
pub(crate) struct SnapshotSender {
    transfers: BTreeMap<NodeId, OutgoingTransfer>,
    /// The backoff before the next transfer to each follower whose last transfer failed, in ticks.
    backoff_ticks: BTreeMap<NodeId, u64>,
    /// The last snapshot file that was verified after a failed transfer, and the number of its
    /// failed transfers since then.
    last_verified: Option<(SnapshotFile, u32)>,
}

impl SnapshotSender {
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
        let Message::InstallSnapshot { id, snapshot } = &envelope.message else {
            panic!("the core sends a snapshot with a request to install it");
        };
        let id = *id;
        let Some(file) = snapshots.file_at(snapshot.last) else {
            // A newer snapshot has replaced this one. The core retries with the newer snapshot.
            local.core_mut().snapshot_transfer_ended(id, false);
            return;
        };

        self.end_transfer(to, TransferOutcome::Replaced, local, out);
        // Keep the file open: a newer snapshot may replace it before the follower has all of it.
        out.start_job(WorkerJob::PinSnapshot { file });

        let begins_at = local.now_ticks + self.backoff_ticks.get(&to).copied().unwrap_or(0);
        let transfer = OutgoingTransfer {
            envelope,
            file,
            announce_at_ticks: begins_at,
            responded_at_ticks: begins_at,
            stored_blocks: 0,
            progress_at_ticks: begins_at,
        };
        self.transfers.insert(to, transfer);
        self.announce_snapshot(to, local, out);
    }

    /// Repeats the snapshot announcements, and ends the transfers that make no progress.
    pub(crate) fn tick(&mut self, local: &mut LocalNode, out: &mut impl Outbox) {
        let followers: Vec<NodeId> = self.transfers.keys().copied().collect();
        for to in followers {
            match self.reason_to_end_transfer(to, local) {
                Some(outcome) => self.end_transfer(to, outcome, local, out),
                None => self.announce_snapshot(to, local, out),
            }
        }
    }

    fn reason_to_end_transfer(&self, to: NodeId, local: &LocalNode) -> Option<TransferOutcome> {
        let transfer = self
            .transfers
            .get(&to)
            .expect("the follower has a transfer");

        if local.role() != RoleName::Leader || transfer.envelope.term < local.term() {
            // End the transfer after a loss of leadership. The next leader continues it.
            Some(TransferOutcome::Replaced)
        } else if local.now_ticks
            >= transfer.responded_at_ticks + local.timeouts_to_ticks(PEER_SILENCE_TIMEOUTS)
        {
            Some(TransferOutcome::Silent("the follower does not answer"))
        } else if local.now_ticks
            >= transfer.progress_at_ticks + local.timeouts_to_ticks(NO_PROGRESS_TIMEOUTS)
        {
            Some(TransferOutcome::Silent(
                "the follower answers but makes no progress",
            ))
        } else {
            None
        }
    }

    /// Announces the snapshot to follower `to`, if an announcement is due.
    fn announce_snapshot(&mut self, to: NodeId, local: &LocalNode, out: &mut impl Outbox) {
        let transfer = self
            .transfers
            .get_mut(&to)
            .expect("the follower has a transfer");
        if local.now_ticks < transfer.announce_at_ticks {
            return;
        }
        transfer.announce_at_ticks =
            local.now_ticks + 2 * u64::from(local.config.core.heartbeat_ticks);

        let file = transfer.file;
        let message = SnapshotMessage::Announce {
            file,
            term: transfer.envelope.term,
            sources: snapshot_sources(file, to, local),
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
        let transfer = self.transfers.get_mut(&from);
        let Some(transfer) = transfer.filter(|transfer| transfer.file == file) else {
            return;
        };

        let outcome = match progress {
            SnapshotProgress::Fetching { blocks } => {
                transfer.responded_at_ticks = local.now_ticks;
                if std::mem::replace(&mut transfer.stored_blocks, blocks) != blocks {
                    transfer.progress_at_ticks = local.now_ticks;
                }
                return;
            }
            SnapshotProgress::Complete => TransferOutcome::Complete,
            SnapshotProgress::DiskFull => {
                TransferOutcome::Failed("the disk of the follower is full")
            }
            SnapshotProgress::NotStored => TransferOutcome::Failed(
                "the follower could not install it; see the logs of both nodes",
            ),
            SnapshotProgress::NotFound => {
                // No node has the block, so this node's copy is corrupt too. Verify the snapshot
                // file; the backend detects corruption in its own files when it reads them.
                if self.should_verify_after_failure(file) {
                    out.start_job(WorkerJob::VerifySnapshot { file });
                }
                TransferOutcome::Failed("no node has a readable copy of a part of it")
            }
        };
        self.end_transfer(from, outcome, local, out);
    }

    /// Ends the transfer to follower `to`. After a complete transfer, sends the core's
    /// `InstallSnapshot`.
    fn end_transfer(
        &mut self,
        to: NodeId,
        outcome: TransferOutcome,
        local: &mut LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(OutgoingTransfer { envelope, file, .. }) = self.transfers.remove(&to) else {
            return;
        };
        let Message::InstallSnapshot { id, .. } = envelope.message else {
            panic!("an announcement ends with a request to install its snapshot");
        };

        if !self.is_being_sent(file) {
            out.start_job(WorkerJob::UnpinSnapshot { file });
        }

        if let TransferOutcome::Failed(reason) | TransferOutcome::Silent(reason) = outcome {
            let notice = Notice::SnapshotNotSent {
                to: envelope.to,
                reason,
            };
            out.notify(notice);
        }

        match outcome {
            TransferOutcome::Complete => {
                self.backoff_ticks.remove(&to);
                out.send_envelope(envelope);
            }
            // Each attempt may fetch the whole file again, so the backoff doubles after each
            // failure.
            TransferOutcome::Failed(_) => {
                let timeout = local.timeouts_to_ticks(1);
                let backoff = self.backoff_ticks.entry(to).or_insert(timeout / 4);
                *backoff = (2 * *backoff).min(BACKOFF_TIMEOUTS_MAX * timeout);
            }
            TransferOutcome::Silent(_) | TransferOutcome::Replaced => {}
        }

        if let Some(core) = local.raft_mut() {
            core.snapshot_transfer_ended(id, outcome == TransferOutcome::Complete);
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
        if snapshots.has_file(file) {
            self.last_verified = None;
        }
        // Pin the new file for the running transfer, which still holds the corrupt file that it
        // replaces.
        if self.is_being_sent(file) {
            out.start_job(WorkerJob::PinSnapshot { file });
        }
    }

    fn is_being_sent(&self, file: SnapshotFile) -> bool {
        self.transfers
            .values()
            .any(|transfer| transfer.file == file)
    }

    /// Counts a failed transfer of `file`, and returns whether to verify the file now.
    fn should_verify_after_failure(&mut self, file: SnapshotFile) -> bool {
        match &mut self.last_verified {
            Some((verified, failures))
                if *verified == file && *failures + 1 < FAILURES_PER_VERIFICATION =>
            {
                *failures += 1;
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
fn snapshot_sources(file: SnapshotFile, to: NodeId, local: &LocalNode) -> Vec<MemberId> {
    let status = local.core().status();

    let is_source = |peer: &&PeerStatus| {
        peer.member.node != to
            && status.membership.contains(peer.member)
            && peer.match_index >= file.last.index
            && peer
                .silent_ticks
                .is_some_and(|ticks| ticks < local.timeouts_to_ticks(1))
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
    use crate::components::testing::{
        Actions, Cluster, member, snapshot_file, take_action_summaries, take_sent_messages, voters,
    };

    #[test]
    fn snapshot_file_is_verified_after_the_first_failed_transfer_and_then_periodically() {
        let file = |checksum| SnapshotFile {
            last: LogId {
                index: Index(9),
                term: Term(1),
            },
            bytes: 100,
            checksum,
        };
        let mut sender = SnapshotSender::default();
        let suspected: Vec<u32> = (0..40)
            .filter(|_| sender.should_verify_after_failure(file(1)))
            .collect();
        assert_eq!(suspected, [0, 16, 32]);
        assert!(sender.should_verify_after_failure(file(2)), "another one");
        assert!(!sender.should_verify_after_failure(file(2)));
    }

    /// Starts a snapshot transfer to node 2, and returns a summary of the resulting actions.
    fn begin_transfer(sender: &mut SnapshotSender, local: &mut LocalNode) -> Vec<String> {
        let boot = Boot(1);
        let snapshot = Snapshot {
            last: snapshot_file(1).last,
            membership: voters(&[1, 2, 3]),
            membership_at: snapshot_file(1).last,
        };
        let envelope = Envelope {
            cluster: local.identity.cluster,
            from: Sender {
                member: member(1),
                boot,
            },
            to: member(2),
            term: local.term(),
            message: Message::InstallSnapshot {
                id: RequestId { boot, number: 1 },
                snapshot,
            },
        };

        let mut out = Actions::new();
        sender.on_send_snapshot(
            envelope,
            &Snapshots::new(Some(snapshot_file(1))),
            local,
            &mut out,
        );
        take_action_summaries(&mut out)
    }

    #[test]
    fn install_snapshot_is_sent_after_the_transfer_completes() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut sender = SnapshotSender::default();
        let mut out = Actions::new();
        assert_eq!(begin_transfer(&mut sender, local), ["Hold", "send to 2"]);
        assert_eq!(
            snapshot_sources(snapshot_file(1), NodeId(2), local),
            [member(3)]
        );

        sender.on_progress(
            NodeId(2),
            snapshot_file(1),
            SnapshotProgress::Complete,
            local,
            &mut out,
        );
        assert!(matches!(
            take_sent_messages(&mut out)[..],
            [(2, PeerMessage::Raft(_))]
        ));
    }

    #[test]
    fn failed_snapshot_transfer_is_retried_after_a_backoff() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut sender = SnapshotSender::default();
        let mut out = Actions::new();
        begin_transfer(&mut sender, local);

        sender.on_progress(
            NodeId(2),
            snapshot_file(1),
            SnapshotProgress::DiskFull,
            local,
            &mut out,
        );
        assert_eq!(
            take_action_summaries(&mut out),
            ["Release", "SnapshotNotSent"]
        );
        assert_eq!(begin_transfer(&mut sender, local), ["Hold"]);

        local.now_ticks += local.timeouts_to_ticks(1) / 2;
        sender.tick(local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["send to 2"]);
    }

    #[test]
    fn snapshot_transfer_to_a_silent_follower_times_out() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut sender = SnapshotSender::default();
        let mut out = Actions::new();
        begin_transfer(&mut sender, local);

        local.now_ticks += local.timeouts_to_ticks(PEER_SILENCE_TIMEOUTS);
        sender.tick(local, &mut out);
        assert_eq!(
            take_action_summaries(&mut out),
            ["Release", "SnapshotNotSent"]
        );
    }
}
