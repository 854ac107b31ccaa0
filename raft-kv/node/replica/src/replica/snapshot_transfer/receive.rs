//! Fetches a snapshot: first its file, and then, if it is a checkpoint, the items that this node
//! lacks. A leader has announced it, or a repair needs it.

use raft_core::{Index, MemberId, NodeId, Raft, Term};
use raft_log::FinishedSnapshot;
use raft_log::writer::SnapshotMark;

use super::PATIENCE_TIMEOUTS;
use crate::Storage;
use crate::fetch::{Block, Download, NotFound};
use crate::objects::{Object, item_block, snapshot_blocks};
use crate::replica::events::Written;
use crate::replica::{Received, Replica, SnapshotAction, WorkerJob};
use crate::wire::{SnapshotFile, SnapshotHead, SnapshotMessage, SnapshotProgress};

/// The snapshot that is being fetched.
#[derive(Debug)]
pub(in super::super) struct Receiving {
    pub(in super::super) file: SnapshotFile,
    /// The number of this transfer. It tells the results of its writes from those of earlier ones.
    run: u64,
    /// The leader that has announced the snapshot last. None if only a repair needs it.
    leader: Option<Announcer>,
    /// The preferred one first.
    sources: Vec<MemberId>,
    stage: Stage,
    pub(in super::super) download: Download,
    /// The number of blocks that a thread is writing.
    writing: Option<usize>,
    /// The number of blocks that are written.
    written: u64,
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

#[derive(Clone, Copy, Debug)]
struct Announcer {
    node: NodeId,
    term: Term,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    File,
    Items,
}

/// Why a snapshot was given up.
#[derive(Clone, Debug)]
pub(in super::super) struct NotReceived {
    pub(in super::super) why: String,
    /// The members that do not respond.
    pub(in super::super) silent: Vec<NodeId>,
    /// What the leader is told.
    progress: SnapshotProgress,
}

impl Receiving {
    /// Whether these blocks complete the file.
    fn is_end_of_file(&self, blocks: &[Block]) -> bool {
        let ends_file = |last: &Block| last.id.major + u64::from(last.id.minor) == self.file.bytes;
        self.stage == Stage::File && blocks.last().is_some_and(ends_file)
    }

    fn not_received(&self, NotFound { block, silent }: NotFound) -> NotReceived {
        let part = match self.stage {
            Stage::File => format!("its block at byte {}", block.major),
            Stage::Items => format!("a key that was written at revision {}", block.major),
        };
        NotReceived {
            why: format!("no node has sent a readable copy of {part}"),
            silent,
            progress: SnapshotProgress::NotFound,
        }
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    pub(super) fn on_announced(
        &mut self,
        from: MemberId,
        file: SnapshotFile,
        term: Term,
        mut sources: Vec<MemberId>,
    ) {
        let Some(commit) = self.raft().map(Raft::commit) else {
            return;
        };
        let earlier = self.snapshots.receiving.as_ref().and_then(|it| it.leader);
        let is_deposed = term < self.term() || earlier.is_some_and(|leader| term < leader.term);
        if is_deposed {
            return;
        }

        if file.last.index <= commit || self.snapshots.has(file) {
            return self.report_progress(from.node, file, SnapshotProgress::Complete);
        }

        // The leader comes last, because the clients need it.
        sources.push(from);
        let receiving = self.begin_receiving(file, &sources);
        receiving.leader = Some(Announcer {
            node: from.node,
            term,
        });
        let blocks = receiving.written;
        self.report_progress(from.node, file, SnapshotProgress::Fetching { blocks });
    }

    fn report_progress(&mut self, to: NodeId, file: SnapshotFile, progress: SnapshotProgress) {
        let message = SnapshotMessage::Progress { file, progress };
        self.order(SnapshotAction::Send { to, message });
    }

    /// Begins to fetch a snapshot for a repair, or continues to.
    pub(in super::super) fn receive_for_repair(
        &mut self,
        file: SnapshotFile,
        sources: &[MemberId],
    ) {
        self.begin_receiving(file, sources).leader = None;
    }

    /// Begins to fetch a snapshot instead of any other one, or continues with more sources.
    fn begin_receiving(&mut self, file: SnapshotFile, sources: &[MemberId]) -> &mut Receiving {
        if (self.snapshots.receiving.as_ref()).is_some_and(|receiving| receiving.file != file) {
            self.end_receiving();
        }

        let replay = Replay {
            applied: self.applied,
            advanced_at: self.ticks,
        };
        let snapshots = &mut self.snapshots;
        let receiving = snapshots.receiving.get_or_insert_with(|| {
            snapshots.transfers_received += 1;
            let blocks = snapshot_blocks(file);
            Receiving {
                file,
                run: snapshots.transfers_received,
                leader: None,
                sources: Vec::new(),
                stage: Stage::File,
                download: Download::new(Object::snapshot(file).name(), blocks, &[]),
                writing: None,
                written: 0,
                active_at: 0,
                replay,
            }
        });

        for &source in sources {
            receiving.download.add_source(source);
        }
        receiving.sources = sources.to_vec();
        receiving.active_at = self.ticks;
        receiving
    }

    /// Writes the blocks that have arrived, or gives up.
    pub(in super::super) fn poll_receiving(&mut self) {
        let patience = self.timeouts(PATIENCE_TIMEOUTS);
        let commit = self.raft().map_or(Index::ZERO, Raft::commit);
        let is_replaying = self.is_replaying(commit);
        let Some(receiving) = &self.snapshots.receiving else {
            return;
        };
        if receiving.writing.is_some() {
            return;
        }

        // A repair ends its transfer itself.
        let is_idle = self.ticks >= receiving.active_at + 2 * patience;
        let is_abandoned = is_idle && receiving.leader.is_some();
        if is_abandoned || receiving.file.last.index <= commit {
            return self.end_receiving();
        }

        let blocks: Vec<Block> = receiving.download.arrived().collect();
        // The end of the file decides which items are fetched. The log may still bring many.
        if is_replaying && receiving.is_end_of_file(&blocks) {
            return;
        }
        if !blocks.is_empty() {
            return self.write_received(blocks);
        }

        // A leader that goes on announcing the snapshot may just have a slow connection.
        let waits_for_leader = |it: &NotFound| {
            (receiving.leader).is_some_and(|leader| it.silent.contains(&leader.node))
        };
        if let Some(not_found) = receiving.download.not_found(patience)
            && !waits_for_leader(&not_found)
        {
            let not_received = receiving.not_received(not_found);
            self.give_up_receiving(not_received);
        }
    }

    /// Whether a store has committed entries left to apply, and has applied one within an election
    /// timeout. A replay that is stuck must not delay the snapshot.
    fn is_replaying(&mut self, commit: Index) -> bool {
        let timeout = self.timeouts(1);
        let Some(Receiving { replay, .. }) = &mut self.snapshots.receiving else {
            return false;
        };

        if self.applied > replay.applied {
            replay.applied = self.applied;
            replay.advanced_at = self.ticks;
        }
        self.applied < commit
            && self.ticks < replay.advanced_at + timeout
            && self.machine.store_mut().is_some()
    }

    fn write_received(&mut self, blocks: Vec<Block>) {
        let Some(receiving) = &mut self.snapshots.receiving else {
            return;
        };
        receiving.writing = Some(blocks.len());

        let file = receiving.file;
        let received = match receiving.stage {
            Stage::File => {
                let is_last = receiving.is_end_of_file(&blocks);
                let store = self.machine.store_mut().filter(|_| is_last);
                Received::File {
                    cluster: self.identity.cluster,
                    blocks,
                    store: store.map(|store| Box::new(store.clone())),
                }
            }
            Stage::Items => Received::Items(blocks),
        };

        let run = receiving.run;
        self.start_job(WorkerJob::Write {
            file,
            run,
            received,
        });
    }

    /// Passes the result of a [`WorkerJob::Write`].
    pub(in super::super) fn snapshot_written(&mut self, run: u64, written: Written) {
        if let Written::Failed { is_full, .. } = written {
            self.history.note_full(is_full);
        }

        let receiving = self.snapshots.receiving.as_mut();
        let Some(receiving) = receiving.filter(|it| it.run == run && !self.stopped) else {
            return;
        };
        let count = receiving.writing.take().unwrap_or(0);
        receiving.active_at = self.ticks;
        self.pings.note_progress();

        match written {
            Written::Blocks(intact) => {
                receiving.written += intact as u64;
                receiving.download.accept(intact);
                if intact < count {
                    receiving.download.reject();
                }
            }
            Written::Lacks(ids) => {
                let object = Object::Items {
                    in_memory_too: receiving.leader.is_none(),
                };
                let blocks = ids.into_iter().map(item_block);
                receiving.download = Download::new(object.name(), blocks, &receiving.sources);
                receiving.stage = Stage::Items;
                receiving.written += count as u64;
            }
            Written::Whole(head, finished) => self.on_snapshot_complete(*head, finished),
            Written::Failed { why, is_full } => {
                let progress = if is_full {
                    SnapshotProgress::DiskFull
                } else {
                    SnapshotProgress::NotStored
                };
                self.give_up_receiving(NotReceived {
                    why,
                    silent: Vec::new(),
                    progress,
                });
            }
        }
    }

    /// The snapshot is durable, and belongs to this cluster.
    fn on_snapshot_complete(&mut self, head: SnapshotHead, finished: FinishedSnapshot) {
        let Some(Receiving { file, leader, .. }) = self.snapshots.receiving.take() else {
            return;
        };
        let mark = SnapshotMark::Installed(finished);
        self.snapshots.unrecorded.insert(file.last, mark);
        self.snapshots.received = Some((file, head));

        match leader {
            Some(leader) => self.report_progress(leader.node, file, SnapshotProgress::Complete),
            None => self.on_repair_snapshot(Ok(())),
        }
    }

    fn give_up_receiving(&mut self, not_received: NotReceived) {
        let Some(Receiving { file, leader, .. }) = self.snapshots.receiving else {
            return;
        };
        self.end_receiving();

        match leader {
            Some(leader) => self.report_progress(leader.node, file, not_received.progress),
            None => self.on_repair_snapshot(Err(not_received)),
        }
    }

    /// Whether a snapshot is being fetched that no leader has announced.
    pub(in super::super) fn is_receiving_for_repair(&self) -> bool {
        (self.snapshots.receiving.as_ref()).is_some_and(|receiving| receiving.leader.is_none())
    }

    pub(in super::super) fn end_receiving(&mut self) {
        if self.snapshots.receiving.take().is_some() {
            self.start_job(WorkerJob::Discard);
        }
    }
}
