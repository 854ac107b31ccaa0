//! Fetches a snapshot: first its file, and then those of the parts that it lists which this node
//! lacks. A leader has announced it, or a repair needs it.

use raft_core::{Index, LogId, MemberId, NodeId, Raft, Term};
use raft_log::FinishedSnapshot;
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};

use super::PATIENCE_TIMEOUTS;
use crate::fetch::{Block, Download, NotFound};
use crate::objects::{Object, snapshot_blocks};
use crate::parts::snapshots::Snapshots;
use crate::parts::{LocalNode, Outbox};
use crate::wire::{PeerMessage, SnapshotMessage, SnapshotProgress};
use crate::{Received, StateOfSnapshot, Storage, WorkerJob, Written};

/// The snapshot that is being fetched.
#[derive(Debug)]
struct Receiving {
    file: SnapshotFile,
    /// The number of this transfer. It tells the results of its writes from those of earlier ones.
    run: u64,
    /// The leader that has announced the snapshot last. None if only a repair needs it.
    leader: Option<Leader>,
    /// The preferred one first.
    sources: Vec<MemberId>,
    stage: Stage,
    download: Download,
    /// The number of blocks that a thread is writing.
    writing: Option<usize>,
    /// The number of blocks that are written.
    written: u64,
    /// The progress of a storage that fetches its state by itself.
    storage_steps: u64,
    /// When the snapshot was last announced, or blocks were written, in ticks since the start.
    active_at: u64,
    replay: Replay,
}

/// How far this node has applied its own log.
#[derive(Clone, Copy, Debug)]
struct Replay {
    applied: Index,
    /// When `applied` last rose, in ticks since the start.
    advanced_at: u64,
}

/// The sender of an announcement.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Leader {
    pub(crate) member: MemberId,
    pub(crate) term: Term,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    File,
    Parts,
}

/// Why a snapshot was given up.
#[derive(Clone, Debug)]
pub(crate) struct NotReceived {
    pub(crate) why: String,
    /// The members that do not respond.
    pub(crate) silent: Vec<NodeId>,
    /// What the leader is told.
    progress: SnapshotProgress,
}

impl NotReceived {
    fn not_stored(why: String, is_full: bool) -> Self {
        let progress = if is_full {
            SnapshotProgress::DiskFull
        } else {
            SnapshotProgress::NotStored
        };
        Self {
            why,
            silent: Vec::new(),
            progress,
        }
    }
}

impl Receiving {
    /// Whether these blocks complete the file.
    fn is_end_of_file(&self, blocks: &[Block]) -> bool {
        let ends_file = |last: &Block| last.id.major + u64::from(last.id.minor) == self.file.bytes;
        self.stage == Stage::File && blocks.last().is_some_and(ends_file)
    }

    fn not_received<S: Storage>(&self, NotFound { block, silent }: NotFound) -> NotReceived {
        let part = match self.stage {
            Stage::File => format!("its block at byte {}", block.major),
            Stage::Parts => S::describe_part(block),
        };
        NotReceived {
            why: format!("no node has sent a readable copy of {part}"),
            silent,
            progress: SnapshotProgress::NotFound,
        }
    }
}

/// The end of a transfer that no leader has announced. The caller passes it to the repair.
type ForRepair = Result<(), NotReceived>;

/// The transfers to this node, one at a time.
#[derive(Debug, Default)]
pub(crate) struct Receiver {
    receiving: Option<Receiving>,
    /// The number of transfers since the start.
    transfers: u64,
}

impl Receiver {
    /// The last entry of the snapshot that is being fetched, and its sources.
    pub(crate) fn receiving(&self) -> Option<(LogId, &[MemberId])> {
        let receiving = self.receiving.as_ref()?;
        Some((receiving.file.last, &receiving.sources))
    }

    /// Whether this is the number of the transfer in progress.
    pub(crate) fn is_current(&self, run: u64) -> bool {
        self.receiving.as_ref().is_some_and(|it| it.run == run)
    }

    pub(crate) fn download(&mut self) -> Option<&mut Download> {
        self.receiving.as_mut().map(|it| &mut it.download)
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
        let earlier = self.receiving.as_ref().and_then(|it| it.leader);
        let is_deposed =
            from.term < local.term() || earlier.is_some_and(|leader| from.term < leader.term);
        if is_deposed {
            return;
        }

        if file.last.index <= commit || snapshots.has(file) {
            return report_progress(from.member.node, file, SnapshotProgress::Complete, out);
        }

        // The leader comes last, because the clients need it.
        sources.push(from.member);
        let receiving = self.begin_receiving(file, &sources, local, out);
        receiving.leader = Some(from);
        let blocks = receiving.written + receiving.storage_steps;
        report_progress(
            from.member.node,
            file,
            SnapshotProgress::Fetching { blocks },
            out,
        );
    }

    /// Begins to fetch a snapshot for a repair, or continues to.
    pub(crate) fn receive_for_repair(
        &mut self,
        file: SnapshotFile,
        sources: &[MemberId],
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        self.begin_receiving(file, sources, local, out).leader = None;
    }

    /// Begins to fetch a snapshot instead of any other one, or continues with more sources.
    fn begin_receiving(
        &mut self,
        file: SnapshotFile,
        sources: &[MemberId],
        local: &LocalNode,
        out: &mut impl Outbox,
    ) -> &mut Receiving {
        if (self.receiving.as_ref()).is_some_and(|receiving| receiving.file != file) {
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
                file,
                run: self.transfers,
                leader: None,
                sources: Vec::new(),
                stage: Stage::File,
                download: Download::new(Object::snapshot(file).name(), blocks, &[]),
                writing: None,
                written: 0,
                storage_steps: 0,
                active_at: 0,
                replay,
            }
        });

        for &source in sources {
            receiving.download.add_source(source);
        }
        receiving.sources = sources.to_vec();
        receiving.active_at = local.ticks;
        receiving
    }

    /// Writes the blocks that have arrived, or gives up.
    pub(crate) fn poll<S: Storage>(
        &mut self,
        storage: &S,
        machine: &S::Machine,
        local: &LocalNode,
        out: &mut impl Outbox<Storage = S>,
    ) -> Option<ForRepair> {
        let patience = local.timeouts(PATIENCE_TIMEOUTS);
        let commit = local.raft().map_or(Index::ZERO, Raft::commit);
        let is_replaying = self.is_replaying(commit, local) && S::has_files(machine);
        let receiving = self.receiving.as_mut()?;
        if receiving.writing.is_some() {
            return None;
        }

        // A repair ends its transfer itself.
        let is_idle = local.ticks >= receiving.active_at + 2 * patience;
        let is_abandoned = is_idle && receiving.leader.is_some();
        if is_abandoned || receiving.file.last.index <= commit {
            self.end_receiving(out);
            return None;
        }

        let blocks: Vec<Block> = receiving.download.arrived().collect();
        // The end of the file decides which parts are fetched. The log may still bring many.
        if is_replaying && receiving.is_end_of_file(&blocks) {
            return None;
        }
        // A node that has acknowledged a snapshot counts as one that has its state.
        if receiving.is_end_of_file(&blocks) {
            match storage.state_of_snapshot(receiving.file.last) {
                StateOfSnapshot::Present => {}
                StateOfSnapshot::Coming(steps) => {
                    receiving.storage_steps = steps;
                    return None;
                }
                StateOfSnapshot::Unavailable { why, is_full } => {
                    return self.give_up_receiving(NotReceived::not_stored(why, is_full), out);
                }
            }
        }
        if !blocks.is_empty() {
            self.write_received(blocks, machine, local, out);
            return None;
        }

        // A leader that goes on announcing the snapshot may just have a slow connection.
        let waits_for_leader = |it: &NotFound| {
            (receiving.leader).is_some_and(|leader| it.silent.contains(&leader.member.node))
        };
        if let Some(not_found) = receiving.download.not_found(patience)
            && !waits_for_leader(&not_found)
        {
            let not_received = receiving.not_received::<S>(not_found);
            return self.give_up_receiving(not_received, out);
        }
        None
    }

    /// Whether this node has committed entries left to apply, and has applied one within an
    /// election timeout. A replay that is stuck must not delay the snapshot.
    fn is_replaying(&mut self, commit: Index, local: &LocalNode) -> bool {
        let timeout = local.timeouts(1);
        let Some(Receiving { replay, .. }) = &mut self.receiving else {
            return false;
        };

        if local.applied > replay.applied {
            replay.applied = local.applied;
            replay.advanced_at = local.ticks;
        }
        local.applied < commit && local.ticks < replay.advanced_at + timeout
    }

    fn write_received<S: Storage>(
        &mut self,
        blocks: Vec<Block>,
        machine: &S::Machine,
        local: &LocalNode,
        out: &mut impl Outbox<Storage = S>,
    ) {
        let Some(receiving) = &mut self.receiving else {
            return;
        };
        receiving.writing = Some(blocks.len());

        let file = receiving.file;
        let received = match receiving.stage {
            Stage::File => {
                let is_last = receiving.is_end_of_file(&blocks);
                Received::File {
                    cluster: local.identity.cluster,
                    blocks,
                    base: is_last.then(|| S::base(machine)).flatten(),
                }
            }
            Stage::Parts => Received::Parts(blocks),
        };

        let run = receiving.run;
        out.start_job(WorkerJob::Write {
            file,
            run,
            received,
        });
    }

    /// Passes the result of a [`WorkerJob::Write`] of the [current](Self::is_current) transfer.
    pub(crate) fn on_written<S: Storage>(
        &mut self,
        written: Written,
        snapshots: &mut Snapshots,
        local: &LocalNode,
        out: &mut impl Outbox<Storage = S>,
    ) -> Option<ForRepair> {
        let receiving = self.receiving.as_mut()?;
        let count = receiving.writing.take().unwrap_or(0);
        receiving.active_at = local.ticks;

        match written {
            Written::Blocks(intact) => {
                receiving.written += intact as u64;
                receiving.download.accept(intact);
                if intact < count {
                    receiving.download.reject();
                }
                None
            }
            Written::Lacks(parts) => {
                let name = S::parts_object(receiving.leader.is_none());
                receiving.download = Download::new(name, parts.into_iter(), &receiving.sources);
                receiving.stage = Stage::Parts;
                receiving.written += count as u64;
                None
            }
            Written::Whole(head, finished) => {
                self.on_snapshot_complete(*head, finished, snapshots, out)
            }
            Written::Failed { why, is_full } => {
                self.give_up_receiving(NotReceived::not_stored(why, is_full), out)
            }
        }
    }

    /// The snapshot is durable, and belongs to this cluster.
    fn on_snapshot_complete(
        &mut self,
        head: SnapshotHead,
        finished: FinishedSnapshot,
        snapshots: &mut Snapshots,
        out: &mut impl Outbox,
    ) -> Option<ForRepair> {
        let Receiving { file, leader, .. } = self.receiving.take()?;
        snapshots.on_received(file, head, finished);

        let Some(leader) = leader else {
            return Some(Ok(()));
        };
        report_progress(leader.member.node, file, SnapshotProgress::Complete, out);
        None
    }

    fn give_up_receiving(
        &mut self,
        not_received: NotReceived,
        out: &mut impl Outbox,
    ) -> Option<ForRepair> {
        let &Receiving { file, leader, .. } = self.receiving.as_ref()?;
        self.end_receiving(out);

        let Some(leader) = leader else {
            return Some(Err(not_received));
        };
        report_progress(leader.member.node, file, not_received.progress, out);
        None
    }

    /// Whether a snapshot is being fetched that no leader has announced.
    pub(crate) fn is_receiving_for_repair(&self) -> bool {
        (self.receiving.as_ref()).is_some_and(|receiving| receiving.leader.is_none())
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
    use crate::InMemory;
    use crate::parts::testing::{Actions, Probe, file, member, node, sent, summary};

    /// Passes an announcement of node 1.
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

        local.ticks += 2 * local.timeouts(PATIENCE_TIMEOUTS);
        announced.poll(&InMemory::default(), &Probe::default(), &local, &mut out);
        repairing.poll(&InMemory::default(), &Probe::default(), &local, &mut out);
        assert!(announced.receiving().is_none());
        assert!(repairing.is_receiving_for_repair());
    }

    #[test]
    fn a_failure_goes_to_the_leader_or_to_the_repair() {
        let local = node(2);
        let mut snapshots = Snapshots::default();
        let mut receiver = Receiver::default();
        let mut out = Actions::new();

        announce(&mut receiver, 9, 5, &local);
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
        let ended = receiver.on_written(disk_is_full(), &mut snapshots, &local, &mut out);
        assert_eq!(ended.unwrap().unwrap_err().why, "no space");
        assert_eq!(summary(&mut out), ["Discard"]);
    }
}
