//! The follower's side of a snapshot transfer: fetches a snapshot that a leader has announced, or
//! that a log repair needs.
//!
//! The file gets its final name only when the backend has made the rest of the state durable. The
//! next start may use a snapshot as soon as it has that name, and a node that has acknowledged a
//! snapshot counts as having its state.

use raft_core::{Index, MemberId, NodeId, Raft, Term};
use raft_node_machine::wire::SnapshotFile;

use super::SILENCE_TIMEOUTS;
use crate::fetch::{Block, Download};
use crate::objects::{Object, snapshot_blocks};
use crate::parts::snapshots::Snapshots;
use crate::parts::{LocalNode, Outbox};
use crate::wire::{PeerMessage, SnapshotMessage, SnapshotProgress};
use crate::{IncomingSnapshot, NotReceived, StateOfSnapshot, WorkerJob, Written};

const IN_PROGRESS: &str = "a transfer is in progress";

/// The state of the incoming snapshot transfer.
#[derive(Debug)]
struct Receiving {
    snapshot: IncomingSnapshot,
    /// The term of the leader that last announced the snapshot.
    term: Term,
    stage: Stage,
    download: Download,
    /// The number of blocks of the snapshot file that have been written.
    written: u64,
    /// The number of steps that the backend has reported while fetching the snapshot's state.
    backend_steps: u64,
    /// When the snapshot was last announced, or there was progress, in ticks since the start.
    active_at: u64,
    replay: Replay,
}

/// The stages of an incoming snapshot transfer, in order. The first two alternate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The node waits for blocks of the snapshot file.
    FetchingFile,
    /// A worker thread writes this number of blocks to the snapshot file.
    Writing(usize),
    /// The node applies its own log first, which may leave much less state to fetch.
    Replaying,
    /// The backend fetches the state that the snapshot lists and this node lacks.
    FetchingState,
    /// A worker thread makes the snapshot file durable.
    Finishing,
}

/// How far this node has applied its own log.
#[derive(Clone, Copy, Debug)]
struct Replay {
    applied: Index,
    /// When `applied` last advanced, in ticks since the start.
    advanced_at: u64,
}

impl Replay {
    /// Whether this node has committed entries left to apply, and has applied one within an
    /// election timeout. A replay that is stuck must not delay the snapshot.
    fn goes_on(&mut self, commit: Index, local: &LocalNode) -> bool {
        if local.applied > self.applied {
            self.applied = local.applied;
            self.advanced_at = local.ticks;
        }
        local.applied < commit && local.ticks < self.advanced_at + local.timeouts(1)
    }
}

/// The leader that has announced a snapshot.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leader {
    pub(crate) member: MemberId,
    pub(crate) term: Term,
}

/// The result of a snapshot transfer that log repair has started. The caller passes it to the
/// repair.
type ForRepair = Result<(), NotReceived>;

/// Receives snapshots from other members, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Receiver {
    receiving: Option<Receiving>,
    /// The number of transfers since the start, which is also the id of the newest transfer.
    transfers: u64,
}

impl Receiver {
    pub(crate) fn receiving(&self) -> Option<&IncomingSnapshot> {
        self.receiving.as_ref().map(|receiving| &receiving.snapshot)
    }

    /// Whether `transfer` is the id of the transfer in progress.
    pub(crate) fn is_current(&self, transfer: u64) -> bool {
        self.receiving()
            .is_some_and(|snapshot| snapshot.transfer == transfer)
    }

    pub(crate) fn download(&mut self) -> Option<&mut Download> {
        self.receiving
            .as_mut()
            .map(|receiving| &mut receiving.download)
    }

    pub(crate) fn on_announced(
        &mut self,
        from: Leader,
        file: SnapshotFile,
        mut sources: Vec<MemberId>,
        snapshots: &Snapshots,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(commit) = local.raft().map(Raft::commit) else {
            return;
        };
        let earlier = self.receiving.as_ref();
        let is_deposed =
            from.term < local.term() || earlier.is_some_and(|earlier| from.term < earlier.term);
        if is_deposed {
            return;
        }

        if file.last.index <= commit || snapshots.has(file) {
            return report_progress(from.member.node, file, SnapshotProgress::Complete, out);
        }

        // The leader is the last source, because it is busy with clients.
        sources.push(from.member);
        let receiving = self.begin_receiving(file, &sources, local, out);
        receiving.snapshot.leader = Some(from.member.node);
        receiving.term = from.term;
        let blocks = receiving.written + receiving.backend_steps;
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
    ) -> &mut Receiving {
        if self
            .receiving()
            .is_some_and(|snapshot| snapshot.file != file)
        {
            self.end_receiving(out);
        }

        let replay = Replay {
            applied: local.applied,
            advanced_at: local.ticks,
        };
        let receiving = self.receiving.get_or_insert_with(|| {
            self.transfers += 1;
            let blocks = snapshot_blocks(file);
            Receiving {
                snapshot: IncomingSnapshot {
                    file,
                    transfer: self.transfers,
                    sources: Vec::new(),
                    leader: None,
                    parts: None,
                    timeout_ticks: local.timeouts(SILENCE_TIMEOUTS),
                },
                term: Term::ZERO,
                stage: Stage::FetchingFile,
                download: Download::new(Object::snapshot(file).name(), blocks, &[]),
                written: 0,
                backend_steps: 0,
                active_at: 0,
                replay,
            }
        });

        for &source in sources {
            receiving.download.add_source(source);
        }
        receiving.snapshot.sources = sources.to_vec();
        receiving.active_at = local.ticks;
        receiving
    }

    /// Advances the transfer to its next stage, or aborts it if it is obsolete or abandoned.
    pub(crate) fn poll(&mut self, local: &LocalNode, out: &mut impl Outbox) -> Option<ForRepair> {
        let receiving = self.receiving.as_mut()?;
        let commit = local.core().commit();
        let is_replaying = receiving.replay.goes_on(commit, local);

        // Only a leader's transfer times out here. A log repair ends its own transfer.
        let snapshot = &receiving.snapshot;
        let is_idle = local.ticks >= receiving.active_at + 2 * snapshot.timeout_ticks;
        let is_abandoned = is_idle && snapshot.leader.is_some();

        match receiving.stage {
            Stage::Writing(_) | Stage::Finishing => {}
            _ if is_abandoned || snapshot.file.last.index <= commit => self.end_receiving(out),
            Stage::FetchingFile => return self.write_arrived(local, out),
            Stage::Replaying if !is_replaying => receiving.stage = Stage::FetchingState,
            Stage::Replaying | Stage::FetchingState => {}
        }
        None
    }

    /// Writes the blocks that have arrived. Gives up if no source has the next one.
    fn write_arrived(&mut self, local: &LocalNode, out: &mut impl Outbox) -> Option<ForRepair> {
        let receiving = self.receiving.as_mut().expect(IN_PROGRESS);
        // The file size comes from a peer. An impossible size has no blocks, so nothing would ever
        // arrive.
        if receiving.download.is_complete() {
            let why = format!("no snapshot has {} bytes", receiving.snapshot.file.bytes);
            return self.conclude(Err(NotReceived::not_stored(why, false)), out);
        }

        let blocks: Vec<Block> = receiving.download.arrived().collect();
        if blocks.is_empty() {
            let not_found = receiving.snapshot.not_found(&receiving.download)?;
            let what = format!("its block at byte {}", not_found.block.major);
            return self.conclude(Err(NotReceived::not_found(&what, not_found)), out);
        }

        receiving.stage = Stage::Writing(blocks.len());
        out.start_job(WorkerJob::Write {
            file: receiving.snapshot.file,
            transfer: receiving.snapshot.transfer,
            cluster: local.identity.cluster,
            blocks,
        });
        None
    }

    /// Handles the result of a write job of the [current](Self::is_current_transfer) transfer.
    pub(crate) fn on_written(
        &mut self,
        written: Written,
        snapshots: &mut Snapshots,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Option<ForRepair> {
        let receiving = self.receiving.as_mut().expect(IN_PROGRESS);
        receiving.active_at = local.ticks;

        match (receiving.stage, written) {
            (Stage::Writing(count), Written::Blocks(intact)) => {
                receiving.written += intact as u64;
                receiving.download.accept(intact);
                if intact < count {
                    receiving.download.reject();
                }
                receiving.stage = Stage::FetchingFile;
                None
            }
            (Stage::Writing(count), Written::Complete { parts }) => {
                receiving.written += count as u64;
                receiving.download.accept(count);
                receiving.snapshot.parts = parts;
                receiving.stage = Stage::Replaying;
                None
            }
            (Stage::Finishing, Written::Durable(head, finished)) => {
                snapshots.on_received(receiving.snapshot.file, *head, finished);
                self.conclude(Ok(()), out)
            }
            (Stage::Writing(_) | Stage::Finishing, Written::Failed { why, is_full }) => {
                self.conclude(Err(NotReceived::not_stored(why, is_full)), out)
            }
            (stage, _) => panic!("no job with this result runs in the stage {stage:?}"),
        }
    }

    /// Whether the file is complete, and the node applies its own log before it goes on.
    pub(crate) fn waits_for_replay(&self) -> bool {
        let receiving = self.receiving.as_ref();
        receiving.is_some_and(|receiving| receiving.stage == Stage::Replaying)
    }

    pub(crate) fn skip_replay(&mut self) {
        self.receiving.as_mut().expect(IN_PROGRESS).stage = Stage::FetchingState;
    }

    /// Whether the transfer waits for the backend to fetch the snapshot's state.
    pub(crate) fn waits_for_state(&self) -> bool {
        let receiving = self.receiving.as_ref();
        receiving.is_some_and(|receiving| receiving.stage == Stage::FetchingState)
    }

    /// Whether `state` shows that the backend has made progress since its last report.
    pub(crate) fn is_progress(&self, state: &StateOfSnapshot) -> bool {
        let before = self.receiving.as_ref().expect(IN_PROGRESS).backend_steps;
        matches!(state, StateOfSnapshot::Coming(steps) if *steps > before)
    }

    /// Handles the backend's report on fetching the snapshot's state.
    pub(crate) fn on_state(
        &mut self,
        state: StateOfSnapshot,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> Option<ForRepair> {
        let is_progress = self.is_progress(&state);
        let receiving = self.receiving.as_mut().expect(IN_PROGRESS);
        assert_eq!(receiving.stage, Stage::FetchingState);
        if is_progress {
            receiving.active_at = local.ticks;
        }

        match state {
            StateOfSnapshot::Coming(steps) => receiving.backend_steps = steps,
            StateOfSnapshot::Present => {
                let IncomingSnapshot { file, transfer, .. } = receiving.snapshot;
                receiving.stage = Stage::Finishing;
                out.start_job(WorkerJob::Finish { file, transfer });
            }
            StateOfSnapshot::Unavailable(why) => return self.conclude(Err(why), out),
        }
        None
    }

    /// Ends the transfer, and reports its result to the leader or to the repair.
    fn conclude(
        &mut self,
        result: Result<(), NotReceived>,
        out: &mut impl Outbox,
    ) -> Option<ForRepair> {
        let snapshot = self.receiving.take().expect(IN_PROGRESS).snapshot;
        if result.is_err() {
            out.start_job(WorkerJob::Discard);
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
        self.receiving()
            .is_some_and(|snapshot| snapshot.leader.is_none())
    }

    pub(crate) fn end_receiving(&mut self, out: &mut impl Outbox) {
        if self.receiving.take().is_some() {
            out.start_job(WorkerJob::Discard);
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
    use crate::parts::testing::{Actions, file, member, node, sent, summary};

    /// Passes a snapshot announcement from node 1, and returns a summary of the resulting actions.
    fn announce(receiver: &mut Receiver, index: u64, term: u64, local: &LocalNode) -> Vec<String> {
        let leader = Leader {
            member: member(1),
            term: Term(term),
        };
        let mut out = Actions::new();
        receiver.on_announced(
            leader,
            file(index),
            Vec::new(),
            &Snapshots::default(),
            local,
            &mut out,
        );
        summary(&mut out)
    }

    fn set_stage(receiver: &mut Receiver, stage: Stage) {
        receiver.receiving.as_mut().unwrap().stage = stage;
    }

    fn disk_is_full() -> Written {
        Written::Failed {
            why: "no space".into(),
            is_full: true,
        }
    }

    #[test]
    fn a_new_leader_continues_a_transfer_or_replaces_it_and_a_deposed_one_is_ignored() {
        let local = node(2);
        let mut receiver = Receiver::default();
        assert_eq!(announce(&mut receiver, 9, 5, &local), ["send to 1"]);
        assert_eq!(announce(&mut receiver, 9, 6, &local), ["send to 1"]);
        assert!(announce(&mut receiver, 12, 5, &local).is_empty());
        assert!(receiver.is_current(1));

        assert_eq!(
            announce(&mut receiver, 12, 6, &local),
            ["Discard", "send to 1"]
        );
        assert!(receiver.is_current(2));
    }

    #[test]
    fn only_a_repair_goes_on_without_announcements() {
        let mut local = node(2);
        let mut announced = Receiver::default();
        let mut repairing = Receiver::default();
        let mut out = Actions::new();
        announce(&mut announced, 9, 5, &local);
        repairing.receive_for_repair(file(9), &[member(1)], &local, &mut out);

        local.ticks += 2 * local.timeouts(SILENCE_TIMEOUTS);
        announced.poll(&local, &mut out);
        repairing.poll(&local, &mut out);
        assert!(announced.receiving().is_none());
        assert!(repairing.is_receiving_for_repair());
    }

    #[test]
    fn a_file_of_an_impossible_size_is_given_up() {
        let local = node(2);
        let mut receiver = Receiver::default();
        let mut out = Actions::new();

        for bytes in [0, 1] {
            let file = SnapshotFile { bytes, ..file(9) };
            receiver.receive_for_repair(file, &[member(1)], &local, &mut out);

            assert!(matches!(receiver.poll(&local, &mut out), Some(Err(_))));
            assert!(receiver.receiving().is_none());
        }
    }

    #[test]
    fn a_file_is_finished_only_when_its_state_is_present() {
        let local = node(2);
        let mut receiver = Receiver::default();
        let mut out = Actions::new();
        announce(&mut receiver, 9, 5, &local);
        set_stage(&mut receiver, Stage::FetchingState);

        receiver.on_state(StateOfSnapshot::Coming(3), &local, &mut out);
        assert!(out.is_empty() && receiver.waits_for_state());

        receiver.on_state(StateOfSnapshot::Present, &local, &mut out);
        assert_eq!(summary(&mut out), ["Finish"]);
    }

    #[test]
    fn a_failure_goes_to_the_leader_or_to_the_repair() {
        let local = node(2);
        let mut snapshots = Snapshots::default();
        let mut receiver = Receiver::default();
        let mut out = Actions::new();

        announce(&mut receiver, 9, 5, &local);
        set_stage(&mut receiver, Stage::Writing(1));
        assert!(
            receiver
                .on_written(disk_is_full(), &mut snapshots, &local, &mut out)
                .is_none()
        );
        let report = SnapshotMessage::Progress {
            file: file(9),
            progress: SnapshotProgress::DiskFull,
        };
        assert_eq!(sent(&mut out), [(1, PeerMessage::Snapshot(report))]);

        receiver.receive_for_repair(file(9), &[member(1)], &local, &mut out);
        set_stage(&mut receiver, Stage::Writing(1));
        let ended = receiver.on_written(disk_is_full(), &mut snapshots, &local, &mut out);
        assert_eq!(ended.unwrap().unwrap_err().why, "no space");
        assert_eq!(summary(&mut out), ["Discard"]);
    }
}
