//! The follower's side of a snapshot transfer: fetches a snapshot that a leader has announced, or
//! that a log repair needs.
//!
//! The file gets its final name only when the backend has made the rest of the state durable. The
//! next start may use a snapshot as soon as it has that name, and a node that has acknowledged a
//! snapshot counts as having its state.

use raft_core::{Index, MemberId, NodeId, Raft, Term};
use raft_node_machine::wire::SnapshotFile;

use super::PEER_SILENCE_TIMEOUTS;
use crate::components::snapshots::Snapshots;
use crate::components::{LocalNode, Outbox};
use crate::fetch::{Block, Download};
use crate::fetch_objects::{Object, snapshot_blocks};
use crate::wire::{PeerMessage, SnapshotMessage, SnapshotProgress};
use crate::{
    BlockWriteResult, IncomingSnapshot, SnapshotReceiveError, SnapshotStateStatus, WorkerJob,
};

const TRANSFER_IN_PROGRESS: &str = "a transfer is in progress";

/// The state of the incoming snapshot transfer.
#[derive(Debug)]
struct IncomingTransfer {
    snapshot: IncomingSnapshot,
    /// The term of the leader that last announced the snapshot.
    term: Term,
    stage: TransferStage,
    download: Download,
    /// The number of blocks of the snapshot file that have been written.
    written_blocks: u64,
    /// The number of steps that the backend has reported while fetching the snapshot's state.
    backend_steps: u64,
    /// When the snapshot was last announced, or there was progress, in ticks since the start.
    active_at_ticks: u64,
    replay: ReplayProgress,
}

/// The stages of an incoming snapshot transfer, in order. The first two alternate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TransferStage {
    /// The node waits for blocks of the snapshot file.
    FetchingFile,
    /// A worker thread writes this number of blocks to the snapshot file.
    WritingBlocks(usize),
    /// The node applies its own log first, which may leave much less state to fetch.
    ReplayingLog,
    /// The backend fetches the state that the snapshot lists and this node lacks.
    FetchingState,
    /// A worker thread makes the snapshot file durable.
    SyncingFile,
}

/// How far this node has applied its own log.
#[derive(Clone, Copy, Debug)]
struct ReplayProgress {
    applied: Index,
    /// When `applied` last advanced, in ticks since the start.
    advanced_at_ticks: u64,
}

impl ReplayProgress {
    /// Whether this node has committed entries left to apply, and has applied one within an
    /// election timeout. A replay that is stuck must not delay the snapshot.
    fn is_advancing(&mut self, commit: Index, local: &LocalNode) -> bool {
        if local.applied > self.applied {
            self.applied = local.applied;
            self.advanced_at_ticks = local.now_ticks;
        }
        local.applied < commit
            && local.now_ticks < self.advanced_at_ticks + local.timeouts_to_ticks(1)
    }
}

/// The leader that has announced a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct AnnouncingLeader {
    pub(crate) member: MemberId,
    pub(crate) term: Term,
}

/// The result of a snapshot transfer that log repair has started. The caller passes it to the
/// repair.
type RepairTransferResult = Result<(), SnapshotReceiveError>;

/// Receives snapshots from other members, one at a time.
#[derive(Debug, Default)]
pub(crate) struct SnapshotReceiver {
    incoming_snapshot: Option<IncomingTransfer>,
    /// The number of transfers since the start, which is also the id of the newest transfer.
    transfer_count: u64,
}

impl SnapshotReceiver {
    pub(crate) fn incoming_snapshot(&self) -> Option<&IncomingSnapshot> {
        self.incoming_snapshot
            .as_ref()
            .map(|receiving| &receiving.snapshot)
    }

    /// Whether `transfer` is the id of the transfer in progress.
    pub(crate) fn is_current_transfer(&self, transfer: u64) -> bool {
        self.incoming_snapshot()
            .is_some_and(|snapshot| snapshot.transfer_id == transfer)
    }

    pub(crate) fn current_download(&mut self) -> Option<&mut Download> {
        self.incoming_snapshot
            .as_mut()
            .map(|receiving| &mut receiving.download)
    }

    pub(crate) fn on_snapshot_announced(
        &mut self,
        from: AnnouncingLeader,
        file: SnapshotFile,
        mut sources: Vec<MemberId>,
        snapshots: &Snapshots,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(commit) = local.raft().map(Raft::commit) else {
            return;
        };
        let earlier = self.incoming_snapshot.as_ref();
        let is_deposed =
            from.term < local.term() || earlier.is_some_and(|earlier| from.term < earlier.term);
        if is_deposed {
            return;
        }

        if file.last.index <= commit || snapshots.has_file(file) {
            return report_progress(from.member.node, file, SnapshotProgress::Complete, out);
        }

        // The leader is the last source, because it is busy with clients.
        sources.push(from.member);
        let receiving = self.begin_receiving(file, &sources, local, out);
        receiving.snapshot.leader = Some(from.member.node);
        receiving.term = from.term;
        let blocks = receiving.written_blocks + receiving.backend_steps;
        report_progress(
            from.member.node,
            file,
            SnapshotProgress::Fetching { blocks },
            out,
        );
    }

    /// Starts or continues to fetch a snapshot for a log repair.
    pub(crate) fn receive_for_repair(
        &mut self,
        file: SnapshotFile,
        sources: &[MemberId],
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let receiving = self.begin_receiving(file, sources, local, out);
        receiving.snapshot.leader = None;
        receiving.term = Term::ZERO;
    }

    /// Starts to fetch the snapshot `file`, and aborts the transfer of any other snapshot. If
    /// `file` is already being fetched, adds the sources.
    fn begin_receiving(
        &mut self,
        file: SnapshotFile,
        sources: &[MemberId],
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> &mut IncomingTransfer {
        if self
            .incoming_snapshot()
            .is_some_and(|snapshot| snapshot.file != file)
        {
            self.abort_transfer(out);
        }

        let replay = ReplayProgress {
            applied: local.applied,
            advanced_at_ticks: local.now_ticks,
        };
        let receiving = self.incoming_snapshot.get_or_insert_with(|| {
            self.transfer_count += 1;
            let blocks = snapshot_blocks(file);
            IncomingTransfer {
                snapshot: IncomingSnapshot {
                    file,
                    transfer_id: self.transfer_count,
                    sources: Vec::new(),
                    leader: None,
                    parts: None,
                    timeout_ticks: local.timeouts_to_ticks(PEER_SILENCE_TIMEOUTS),
                },
                term: Term::ZERO,
                stage: TransferStage::FetchingFile,
                download: Download::new(Object::snapshot(file).name(), blocks, &[]),
                written_blocks: 0,
                backend_steps: 0,
                active_at_ticks: 0,
                replay,
            }
        });

        for &source in sources {
            receiving.download.add_source(source);
        }
        receiving.snapshot.sources = sources.to_vec();
        receiving.active_at_ticks = local.now_ticks;
        receiving
    }

    /// Advances the transfer to its next stage, or aborts it if it is obsolete or abandoned.
    pub(crate) fn poll(
        &mut self,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Option<RepairTransferResult> {
        let receiving = self.incoming_snapshot.as_mut()?;
        let commit = local.core().commit();
        let is_replaying = receiving.replay.is_advancing(commit, local);

        // Only a leader's transfer times out here. A log repair ends its own transfer.
        let snapshot = &receiving.snapshot;
        let is_idle = local.now_ticks >= receiving.active_at_ticks + 2 * snapshot.timeout_ticks;
        let is_abandoned = is_idle && snapshot.leader.is_some();

        match receiving.stage {
            TransferStage::WritingBlocks(_) | TransferStage::SyncingFile => {}
            _ if is_abandoned || snapshot.file.last.index <= commit => self.abort_transfer(out),
            TransferStage::FetchingFile => return self.write_arrived_blocks(local, out),
            TransferStage::ReplayingLog if !is_replaying => {
                receiving.stage = TransferStage::FetchingState;
            }
            TransferStage::ReplayingLog | TransferStage::FetchingState => {}
        }
        None
    }

    /// Writes the blocks that have arrived. Gives up if no source has the next one.
    fn write_arrived_blocks(
        &mut self,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Option<RepairTransferResult> {
        let receiving = self.incoming_snapshot.as_mut().expect(TRANSFER_IN_PROGRESS);
        // The file size comes from a peer. An impossible size has no blocks, so nothing would ever
        // arrive.
        if receiving.download.is_complete() {
            let why = format!("no snapshot has {} bytes", receiving.snapshot.file.bytes);
            return self.finish_transfer(Err(SnapshotReceiveError::not_stored(why, false)), out);
        }

        let blocks: Vec<Block> = receiving.download.arrived().collect();
        if blocks.is_empty() {
            let not_found = receiving.snapshot.missing_block(&receiving.download)?;
            let what = format!("its block at byte {}", not_found.block.major);
            return self.finish_transfer(
                Err(SnapshotReceiveError::block_not_found(&what, not_found)),
                out,
            );
        }

        receiving.stage = TransferStage::WritingBlocks(blocks.len());
        out.start_job(WorkerJob::WriteBlocks {
            file: receiving.snapshot.file,
            transfer_id: receiving.snapshot.transfer_id,
            cluster: local.identity.cluster,
            blocks,
        });
        None
    }

    /// Handles the result of a write job of the [current](Self::is_current_transfer) transfer.
    pub(crate) fn on_blocks_written(
        &mut self,
        written: BlockWriteResult,
        snapshots: &mut Snapshots,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Option<RepairTransferResult> {
        let receiving = self.incoming_snapshot.as_mut().expect(TRANSFER_IN_PROGRESS);
        receiving.active_at_ticks = local.now_ticks;

        match (receiving.stage, written) {
            (TransferStage::WritingBlocks(count), BlockWriteResult::Blocks(intact)) => {
                receiving.written_blocks += intact as u64;
                receiving.download.accept(intact);
                if intact < count {
                    receiving.download.reject();
                }
                receiving.stage = TransferStage::FetchingFile;
                None
            }
            (TransferStage::WritingBlocks(count), BlockWriteResult::Complete { parts }) => {
                receiving.written_blocks += count as u64;
                receiving.download.accept(count);
                receiving.snapshot.parts = parts;
                receiving.stage = TransferStage::ReplayingLog;
                None
            }
            (TransferStage::SyncingFile, BlockWriteResult::Durable(head, finished)) => {
                snapshots.on_received(receiving.snapshot.file, *head, finished);
                self.finish_transfer(Ok(()), out)
            }
            (
                TransferStage::WritingBlocks(_) | TransferStage::SyncingFile,
                BlockWriteResult::Failed { reason, is_full },
            ) => self.finish_transfer(Err(SnapshotReceiveError::not_stored(reason, is_full)), out),
            (stage, _) => panic!("no job with this result runs in the stage {stage:?}"),
        }
    }

    /// Whether the file is complete, and the node applies its own log before it goes on.
    pub(crate) fn waits_for_log_replay(&self) -> bool {
        let receiving = self.incoming_snapshot.as_ref();
        receiving.is_some_and(|receiving| receiving.stage == TransferStage::ReplayingLog)
    }

    pub(crate) fn stop_waiting_for_replay(&mut self) {
        self.incoming_snapshot
            .as_mut()
            .expect(TRANSFER_IN_PROGRESS)
            .stage = TransferStage::FetchingState;
    }

    /// Whether the transfer waits for the backend to fetch the snapshot's state.
    pub(crate) fn waits_for_backend_state(&self) -> bool {
        let receiving = self.incoming_snapshot.as_ref();
        receiving.is_some_and(|receiving| receiving.stage == TransferStage::FetchingState)
    }

    /// Whether `state` shows that the backend has made progress since its last report.
    pub(crate) fn has_backend_progressed(&self, state: &SnapshotStateStatus) -> bool {
        let before = self
            .incoming_snapshot
            .as_ref()
            .expect(TRANSFER_IN_PROGRESS)
            .backend_steps;
        matches!(state, SnapshotStateStatus::Fetching(steps) if *steps > before)
    }

    /// Handles the backend's report on fetching the snapshot's state.
    pub(crate) fn on_backend_state(
        &mut self,
        state: SnapshotStateStatus,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Option<RepairTransferResult> {
        let is_progress = self.has_backend_progressed(&state);
        let receiving = self.incoming_snapshot.as_mut().expect(TRANSFER_IN_PROGRESS);
        assert_eq!(receiving.stage, TransferStage::FetchingState);
        if is_progress {
            receiving.active_at_ticks = local.now_ticks;
        }

        match state {
            SnapshotStateStatus::Fetching(steps) => receiving.backend_steps = steps,
            SnapshotStateStatus::Present => {
                let IncomingSnapshot {
                    file, transfer_id, ..
                } = receiving.snapshot;
                receiving.stage = TransferStage::SyncingFile;
                out.start_job(WorkerJob::FinishSnapshot { file, transfer_id });
            }
            SnapshotStateStatus::Unavailable(why) => return self.finish_transfer(Err(why), out),
        }
        None
    }

    /// Ends the transfer, and reports its result to the leader or to the repair.
    fn finish_transfer(
        &mut self,
        result: Result<(), SnapshotReceiveError>,
        out: &mut impl Outbox,
    ) -> Option<RepairTransferResult> {
        let snapshot = self
            .incoming_snapshot
            .take()
            .expect(TRANSFER_IN_PROGRESS)
            .snapshot;
        if result.is_err() {
            out.start_job(WorkerJob::DiscardPartialSnapshot);
        }

        let Some(leader) = snapshot.leader else {
            return Some(result);
        };
        let progress = match result {
            Ok(()) => SnapshotProgress::Complete,
            Err(not_received) => not_received.progress,
        };
        report_progress(leader, snapshot.file, progress, out);
        None
    }

    /// Whether a snapshot is being fetched that no leader has announced.
    pub(crate) fn is_receiving_for_repair(&self) -> bool {
        self.incoming_snapshot()
            .is_some_and(|snapshot| snapshot.leader.is_none())
    }

    pub(crate) fn abort_transfer(&mut self, out: &mut impl Outbox) {
        if self.incoming_snapshot.take().is_some() {
            out.start_job(WorkerJob::DiscardPartialSnapshot);
        }
    }
}

fn report_progress(
    to: NodeId,
    file: SnapshotFile,
    progress: SnapshotProgress,
    out: &mut impl Outbox,
) {
    let message = SnapshotMessage::Progress { file, progress };
    out.send(to, PeerMessage::Snapshot(message));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{
        Actions, member, node, snapshot_file, take_action_summaries, take_sent_messages,
    };

    /// Passes a snapshot announcement from node 1, and returns a summary of the resulting actions.
    fn announce(
        receiver: &mut SnapshotReceiver,
        index: u64,
        term: u64,
        local: &LocalNode,
    ) -> Vec<String> {
        let leader = AnnouncingLeader {
            member: member(1),
            term: Term(term),
        };
        let mut out = Actions::new();
        receiver.on_snapshot_announced(
            leader,
            snapshot_file(index),
            Vec::new(),
            &Snapshots::default(),
            local,
            &mut out,
        );
        take_action_summaries(&mut out)
    }

    fn set_stage(receiver: &mut SnapshotReceiver, stage: TransferStage) {
        receiver.incoming_snapshot.as_mut().unwrap().stage = stage;
    }

    fn disk_full_result() -> BlockWriteResult {
        BlockWriteResult::Failed {
            reason: "no space".into(),
            is_full: true,
        }
    }

    #[test]
    fn new_leader_continues_or_replaces_a_transfer_and_deposed_leader_is_ignored() {
        let local = node(2);
        let mut receiver = SnapshotReceiver::default();
        assert_eq!(announce(&mut receiver, 9, 5, &local), ["send to 1"]);
        assert_eq!(announce(&mut receiver, 9, 6, &local), ["send to 1"]);
        assert!(announce(&mut receiver, 12, 5, &local).is_empty());
        assert!(receiver.is_current_transfer(1));

        assert_eq!(
            announce(&mut receiver, 12, 6, &local),
            ["Discard", "send to 1"]
        );
        assert!(receiver.is_current_transfer(2));
    }

    #[test]
    fn only_a_repair_transfer_continues_without_announcements() {
        let mut local = node(2);
        let mut announced = SnapshotReceiver::default();
        let mut repairing = SnapshotReceiver::default();
        let mut out = Actions::new();
        announce(&mut announced, 9, 5, &local);
        repairing.receive_for_repair(snapshot_file(9), &[member(1)], &local, &mut out);

        local.now_ticks += 2 * local.timeouts_to_ticks(PEER_SILENCE_TIMEOUTS);
        announced.poll(&local, &mut out);
        repairing.poll(&local, &mut out);
        assert!(announced.incoming_snapshot().is_none());
        assert!(repairing.is_receiving_for_repair());
    }

    #[test]
    fn transfer_of_a_snapshot_with_an_impossible_size_fails() {
        let local = node(2);
        let mut receiver = SnapshotReceiver::default();
        let mut out = Actions::new();

        for bytes in [0, 1] {
            let file = SnapshotFile {
                bytes,
                ..snapshot_file(9)
            };
            receiver.receive_for_repair(file, &[member(1)], &local, &mut out);

            assert!(matches!(receiver.poll(&local, &mut out), Some(Err(_))));
            assert!(receiver.incoming_snapshot().is_none());
        }
    }

    #[test]
    fn snapshot_file_is_finalized_only_after_the_backend_has_the_state() {
        let local = node(2);
        let mut receiver = SnapshotReceiver::default();
        let mut out = Actions::new();
        announce(&mut receiver, 9, 5, &local);
        set_stage(&mut receiver, TransferStage::FetchingState);

        receiver.on_backend_state(SnapshotStateStatus::Fetching(3), &local, &mut out);
        assert!(out.is_empty() && receiver.waits_for_backend_state());

        receiver.on_backend_state(SnapshotStateStatus::Present, &local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["Finish"]);
    }

    #[test]
    fn failed_transfer_is_reported_to_the_leader_or_to_the_log_repair() {
        let local = node(2);
        let mut snapshots = Snapshots::default();
        let mut receiver = SnapshotReceiver::default();
        let mut out = Actions::new();

        announce(&mut receiver, 9, 5, &local);
        set_stage(&mut receiver, TransferStage::WritingBlocks(1));
        assert!(
            receiver
                .on_blocks_written(disk_full_result(), &mut snapshots, &local, &mut out)
                .is_none()
        );
        let report = SnapshotMessage::Progress {
            file: snapshot_file(9),
            progress: SnapshotProgress::DiskFull,
        };
        assert_eq!(
            take_sent_messages(&mut out),
            [(1, PeerMessage::Snapshot(report))]
        );

        receiver.receive_for_repair(snapshot_file(9), &[member(1)], &local, &mut out);
        set_stage(&mut receiver, TransferStage::WritingBlocks(1));
        let ended =
            receiver.on_blocks_written(disk_full_result(), &mut snapshots, &local, &mut out);
        assert_eq!(ended.unwrap().unwrap_err().reason, "no space");
        assert_eq!(take_action_summaries(&mut out), ["Discard"]);
    }
}
