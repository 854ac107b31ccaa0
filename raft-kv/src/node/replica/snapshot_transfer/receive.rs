//! The follower's side of a transfer.

use bytes::Bytes;
use raft_core::{NodeId, Term};

use crate::node::ReplicaState;
use crate::node::replica::{Chunk, Replica, SnapshotAction, WorkerJob};
use crate::wire::{ItemIds, SnapshotFile, SnapshotHead, Transfer};

/// A file that is being received.
#[derive(Clone, Debug)]
pub(in super::super) struct Receiving {
    pub(super) file: SnapshotFile,
    /// The number of this transfer. It tells the results of its writes from those of earlier
    /// transfers of the same file.
    pub(super) run: u64,
    /// The sender, as far as this node knows.
    pub(super) from: NodeId,
    /// The term of the leader that offered the file last.
    term: Term,
    /// The number of bytes that are written.
    written: u64,
    /// The number of bytes that were accepted. Some of them may not be written yet.
    taken: u64,
    /// The request for items that has no answer yet. The last chunk of a checkpoint does not count
    /// as written until all items are.
    wanted: Option<(u64, ItemIds)>,
    idle_ticks: u32,
}

impl Receiving {
    pub(super) fn new(file: SnapshotFile, run: u64, from: NodeId, term: Term) -> Self {
        Self {
            file,
            run,
            from,
            term,
            written: 0,
            taken: 0,
            wanted: None,
            idle_ticks: 0,
        }
    }

    /// Whether the offer of another file in this term may replace this transfer.
    pub(super) fn yields_to(&self, term: Term) -> bool {
        term >= self.term
    }

    /// The file is offered, perhaps again or by another leader. Returns the answer.
    pub(super) fn on_offer(&mut self, from: NodeId, term: Term, sent: u64) -> Transfer {
        (self.from, self.term) = (from, term);
        self.idle_ticks = 0;
        let file = self.file;
        if let Some((missing, ids)) = self.wanted.clone() {
            return Transfer::Want { file, missing, ids };
        }
        if self.written < self.taken {
            // The offset to continue from is known after the write. This shows that the node is
            // alive.
            let received = self.written;
            return Transfer::Have { file, received };
        }
        let from = self.written;
        Transfer::Ready { file, from, sent }
    }

    /// A chunk has arrived. Returns whether to write it. If not, it is dropped: it came twice, or
    /// one before it was lost with a connection. Then the next offer repeats from there.
    pub(super) fn on_chunk(
        &mut self,
        from: NodeId,
        offset: u64,
        bytes: usize,
        window_bytes: u64,
    ) -> bool {
        let end = offset + bytes as u64;
        // A correct sender has no more than a window in progress.
        let is_next = from == self.from
            && offset == self.taken
            && end.saturating_sub(self.written) <= window_bytes;
        if is_next {
            self.taken = end;
            self.idle_ticks = 0;
        }
        is_next
    }

    /// A chunk was written. `written` is the length of the file so far.
    pub(super) fn on_written(&mut self, written: u64) {
        self.written = written.min(self.taken);
        self.idle_ticks = 0;
    }

    /// Passes the time. Returns how long nothing has arrived.
    pub(super) fn tick(&mut self, elapsed_ticks: u32) -> u32 {
        self.idle_ticks = self.idle_ticks.saturating_add(elapsed_ticks);
        self.idle_ticks
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// A file is offered that this node needs. Returns the answer.
    pub(super) fn offered(
        &mut self,
        from: NodeId,
        file: SnapshotFile,
        term: Term,
        sent: u64,
    ) -> Option<Transfer> {
        if let Some(receiving) = &mut self.snapshots.receiving {
            if receiving.file == file {
                return Some(receiving.on_offer(from, term, sent));
            }
            // It comes from an earlier leader than the present transfer.
            if !receiving.yields_to(term) {
                return None;
            }
        }
        self.end_receiving();
        self.snapshots.transfers_received += 1;
        let mut receiving = Receiving::new(file, self.snapshots.transfers_received, from, term);
        let answer = receiving.on_offer(from, term, sent);
        self.snapshots.receiving = Some(receiving);
        Some(answer)
    }

    pub(super) fn on_chunk(&mut self, from: NodeId, file: SnapshotFile, offset: u64, bytes: Bytes) {
        let window = self.config.snapshot_window_bytes;
        let Some(receiving) = &mut self.snapshots.receiving else {
            return;
        };
        if receiving.file != file {
            return;
        }
        let run = receiving.run;
        if receiving.on_chunk(from, offset, bytes.len(), window) {
            let chunk = self.chunk(file, offset, bytes);
            self.start_job(WorkerJob::Write { run, chunk });
        }
    }

    /// Prepares received bytes for the thread that writes them.
    pub(in super::super) fn chunk(
        &mut self,
        file: SnapshotFile,
        offset: u64,
        bytes: Bytes,
    ) -> Chunk {
        let is_last = offset + bytes.len() as u64 >= file.bytes;
        let store = self.machine.store_mut().filter(|_| is_last);
        Chunk {
            cluster: self.identity.cluster,
            file,
            offset,
            bytes,
            may_be_damaged: false,
            store: store.map(|store| Box::new(store.clone())),
        }
    }

    /// A chunk was written. `received` is the length of the file so far.
    pub fn snapshot_written(&mut self, run: u64, received: u64) {
        let Some(receiving) = &mut self.snapshots.receiving else {
            return;
        };
        // The write belongs to an earlier transfer.
        if receiving.run != run {
            return;
        }
        let file = receiving.file;
        receiving.on_written(received);
        self.pings.note_progress();
        let to = receiving.from;
        let message = Transfer::Have { file, received };
        self.order(SnapshotAction::Send { to, message });
    }

    /// The file is a checkpoint, and this number of its items is missing. `ids` are the first ones.
    pub fn snapshot_lacks(&mut self, run: u64, missing: u64, ids: ItemIds) {
        let Some(receiving) = self.snapshots.receiving.as_mut().filter(|it| it.run == run) else {
            return;
        };
        (receiving.wanted, receiving.idle_ticks) = (Some((missing, ids.clone())), 0);
        self.pings.note_progress();
        let (to, file) = (receiving.from, receiving.file);
        let message = Transfer::Want { file, missing, ids };
        self.order(SnapshotAction::Send { to, message });
    }

    pub(super) fn on_items(
        &mut self,
        from: NodeId,
        file: SnapshotFile,
        missing: u64,
        bytes: Bytes,
    ) {
        let receiving = self.snapshots.receiving.as_mut();
        let Some(receiving) = receiving.filter(|it| it.file == file && it.from == from) else {
            return;
        };
        // Otherwise, this answers an earlier request a second time.
        if receiving
            .wanted
            .take_if(|(wanted, _)| *wanted == missing)
            .is_some()
        {
            let run = receiving.run;
            self.start_job(WorkerJob::WriteItems { file, run, bytes });
        }
    }

    /// The whole file is durable and belongs to this cluster. None if it could not be written, or
    /// is not the announced file; then it was removed.
    pub fn snapshot_received(&mut self, run: u64, head: Option<SnapshotHead>) {
        let Some(receiving) = self
            .snapshots
            .receiving
            .take_if(|receiving| receiving.run == run)
        else {
            return;
        };
        let (to, file) = (receiving.from, receiving.file);
        let message = match head {
            Some(head) => {
                self.snapshots.received = Some((file, head));
                let received = file.bytes;
                Transfer::Have { file, received }
            }
            None => Transfer::Refused { file },
        };
        self.order(SnapshotAction::Send { to, message });
    }

    pub(super) fn end_receiving(&mut self) {
        if let Some(receiving) = self.snapshots.receiving.take() {
            let file = receiving.file;
            self.start_job(WorkerJob::Discard { file });
        }
    }
}
