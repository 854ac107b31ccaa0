//! The leader's side of a transfer.

use bytes::Bytes;
use raft_core::{Envelope, Message, NodeId};

use crate::node::ReplicaState;
use crate::node::replica::{Action, Notice, Replica, SnapshotAction, WorkerJob};
use crate::wire::{ItemIds, SnapshotFile, Transfer};

/// Limit on the interval between offers, as a multiple of the first one. The interval doubles while
/// there is no progress. On a slow connection, the answer waits for a window of chunks.
const WAIT_MAX: u32 = 32;

/// Limit on the pause after a follower could not store a snapshot, in election timeouts.
const PAUSE_MAX: u32 = 8;

/// How a transfer ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ended {
    /// The follower has the whole file.
    Complete,
    /// It would fail again if it were repeated at once.
    Failed(&'static str),
    /// The follower does not answer, or hangs.
    Silent(&'static str),
    /// It is not needed any more.
    Replaced,
}

/// A file that is sent to a follower.
#[derive(Clone, Debug)]
pub(in super::super) struct Sending {
    /// The message of the core to send after the file.
    pub(super) envelope: Envelope,
    pub(super) file: SnapshotFile,
    /// How much the follower has acknowledged, in bytes.
    acknowledged: u64,
    /// The offset of the next chunk.
    next: u64,
    /// Whether a chunk is being read. The first chunk is read at once, which opens the file.
    reading: bool,
    /// How many bytes were sent in excess of the permitted rate.
    bytes_over_rate: u64,
    /// Whether the follower has reported where to begin.
    answered: bool,
    /// Set if the follower has reported once that it has less than before.
    behind: Option<u64>,
    /// The follower's request for items, until they are being read.
    wanted: Option<(u64, ItemIds)>,
    /// The number of missing items that the follower has reported last, and whether its request
    /// was just served.
    missing: (u64, bool),
    offer_in_ticks: u32,
    /// The pause before the offer after the next one.
    wait_ticks: u32,
    /// Ticks since the follower was heard, and since the transfer made progress. Both count from
    /// the first offer.
    silent_ticks: u32,
    stuck_ticks: u32,
    offered: bool,
}

impl Sending {
    /// The first offer is sent after `delay_ticks`.
    pub(super) fn new(
        envelope: Envelope,
        file: SnapshotFile,
        delay_ticks: u32,
        every_ticks: u32,
    ) -> Self {
        Self {
            envelope,
            file,
            acknowledged: 0,
            next: 0,
            // `on_send_snapshot` reads the first chunk.
            reading: true,
            bytes_over_rate: 0,
            answered: false,
            behind: None,
            wanted: None,
            missing: (u64::MAX, false),
            offer_in_ticks: delay_ticks,
            wait_ticks: every_ticks,
            silent_ticks: 0,
            stuck_ticks: 0,
            offered: false,
        }
    }

    /// Passes the time. `pace` is the permitted rate in bytes per tick.
    pub(super) fn tick(&mut self, elapsed_ticks: u32, pace: u64) {
        let may = pace.saturating_mul(elapsed_ticks.into());
        self.bytes_over_rate = self.bytes_over_rate.saturating_sub(may);
        self.offer_in_ticks = self.offer_in_ticks.saturating_sub(elapsed_ticks);
        // The pause before the first offer does not count as silence.
        if self.offered {
            self.silent_ticks = self.silent_ticks.saturating_add(elapsed_ticks);
            self.stuck_ticks = self.stuck_ticks.saturating_add(elapsed_ticks);
        }
    }

    /// How long the follower has been silent.
    pub(super) fn silent_ticks(&self) -> u32 {
        self.silent_ticks
    }

    /// How long there has been no progress, although the follower may answer.
    pub(super) fn stuck_ticks(&self) -> u32 {
        self.stuck_ticks
    }

    /// Ticks until the next offer, or until the rate permits the next chunk.
    pub(super) fn ticks_until_deadline(&self, pace: u64) -> u32 {
        match self.answered && self.bytes_over_rate >= pace {
            true => self.offer_in_ticks.min(1),
            false => self.offer_in_ticks,
        }
    }

    /// The offer, if it is due: at the beginning, and after some time without progress.
    pub(super) fn offer(&mut self, every_ticks: u32) -> Option<Transfer> {
        if self.offer_in_ticks > 0 {
            return None;
        }
        self.offered = true;
        self.offer_in_ticks = self.wait_ticks;
        // Without progress, the network or the disk may be overloaded, so offer the file less
        // often.
        self.wait_ticks = (self.wait_ticks * 2).min(every_ticks * WAIT_MAX);
        Some(Transfer::Offer {
            file: self.file,
            term: self.envelope.term,
            sent: self.next,
        })
    }

    /// The follower answers an offer: it has everything before `from`. The offer followed all
    /// chunks before `sent`. So those that it lacks are lost. Later ones may still arrive.
    pub(super) fn on_ready(&mut self, from: u64, sent: u64, every_ticks: u32) {
        self.silent_ticks = 0;
        // The follower may already have a part from another leader.
        if !self.answered {
            self.answered = true;
            (self.acknowledged, self.next) = (from, from);
            return self.on_progress(every_ticks);
        }
        if from > self.acknowledged {
            self.acknowledged = from;
            self.next = self.next.max(from);
            self.on_progress(every_ticks);
        } else if from < self.acknowledged {
            // The answer is late, or the follower has lost data. In that case, it repeats the
            // answer.
            if self.behind.replace(from) == Some(from) {
                (self.acknowledged, self.next) = (from, from);
                self.behind = None;
            }
            return;
        }
        if from < sent {
            self.next = from;
        }
    }

    /// The follower has acknowledged this many bytes. Returns whether that is the whole file.
    pub(super) fn on_have(&mut self, received: u64, every_ticks: u32) -> bool {
        self.silent_ticks = 0;
        // Before the first answer, this may refer to a transfer from another leader.
        if self.answered && received > self.acknowledged {
            self.acknowledged = received;
            self.next = self.next.max(received);
            self.on_progress(every_ticks);
        }
        received == self.file.bytes
    }

    /// The follower has the whole file, but lacks this number of its items.
    pub(super) fn on_want(&mut self, missing: u64, ids: ItemIds, every_ticks: u32) {
        (self.silent_ticks, self.answered) = (0, true);
        (self.acknowledged, self.next) = (self.file.bytes, self.file.bytes);
        let (before, was_served) = std::mem::replace(&mut self.missing, (missing, false));
        if missing < before {
            self.on_progress(every_ticks);
        }
        // The first repetition may have crossed the answer. The second one shows that it is lost.
        if missing != before || !was_served {
            self.wanted = Some((missing, ids));
        }
    }

    /// The items to read next, if the rate permits it.
    fn wants_items(&mut self, pace: u64) -> Option<(u64, ItemIds)> {
        let wanted = self
            .wanted
            .take_if(|_| !self.reading && self.bytes_over_rate < pace)?;
        (self.reading, self.missing.1) = (true, true);
        Some(wanted)
    }

    fn on_progress(&mut self, every_ticks: u32) {
        self.stuck_ticks = 0;
        self.behind = None;
        self.wait_ticks = every_ticks;
        self.offer_in_ticks = every_ticks;
    }

    /// The offset of the next chunk to read, if the window and the rate permit one.
    pub(super) fn wants_chunk(
        &mut self,
        chunk_bytes: usize,
        window_bytes: u64,
        pace: u64,
    ) -> Option<u64> {
        let under_way = self.next - self.acknowledged;
        // A chunk that is larger than the window must be sent, too.
        let fits = under_way == 0 || under_way + chunk_bytes as u64 <= window_bytes;
        let paced = self.bytes_over_rate < pace;
        let wanted = self.answered && !self.reading && self.next < self.file.bytes && fits && paced;
        wanted.then(|| {
            self.reading = true;
            self.bytes_over_rate += chunk_bytes as u64;
            self.next
        })
    }

    /// A chunk was read. Returns the message with it, unless the follower needs another chunk by
    /// now.
    pub(super) fn on_chunk(&mut self, offset: u64, bytes: Bytes) -> Option<Transfer> {
        self.reading = false;
        if !self.answered || offset != self.next || bytes.is_empty() {
            return None;
        }
        self.next += bytes.len() as u64;
        Some(Transfer::Chunk {
            file: self.file,
            offset,
            bytes,
        })
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// The core wants a follower to install the newest snapshot. The file must arrive before this
    /// message.
    pub(in super::super) fn on_send_snapshot(&mut self, envelope: Envelope) {
        let to = envelope.to.node;
        let Message::SnapshotRequest { id, snapshot } = &envelope.message else {
            return;
        };
        let (id, last) = (*id, snapshot.last);
        let Some(file) = self.snapshots.file(last) else {
            // A newer snapshot has replaced this one. The core tries again with that.
            if let Some(core) = self.raft_mut() {
                core.snapshot_transfer_ended(id, false);
            }
            return;
        };
        self.end_sending(to, Ended::Replaced);
        let delay = self.snapshots.pauses.get(&to).copied().unwrap_or(0);
        let sending = Sending::new(envelope, file, delay, self.offer_ticks());
        self.snapshots.sending.insert(to, sending);
        // Opens the file before a newer one replaces it. Most followers need the first chunk.
        self.start_job(WorkerJob::Read {
            to,
            file,
            offset: 0,
            bytes_max: self.config.snapshot_chunk_bytes,
        });
        self.send_on(to);
    }

    /// Offers the file if that is due, and reads the next chunk if it may be sent.
    pub(super) fn send_on(&mut self, to: NodeId) {
        let every = self.offer_ticks();
        let (chunk, window, pace) = (
            self.config.snapshot_chunk_bytes,
            self.config.snapshot_window_bytes,
            self.config.snapshot_bytes_per_tick,
        );
        let Some(sending) = self.snapshots.sending.get_mut(&to) else {
            return;
        };
        let file = sending.file;
        let offer = sending.offer(every);
        let wanted = sending.wants_chunk(chunk, window, pace);
        let items = sending.wants_items(pace);
        if let Some(message) = offer {
            self.order(SnapshotAction::Send { to, message });
        }
        if let Some(offset) = wanted {
            self.start_job(WorkerJob::Read {
                to,
                file,
                offset,
                bytes_max: chunk,
            });
        }
        if let Some((missing, ids)) = items {
            // Only one answer is under way at a time.
            let bytes_max = (window / 2) as usize;
            self.start_job(WorkerJob::ReadItems {
                to,
                file,
                missing,
                ids,
                bytes_max,
            });
        }
    }

    /// Items were read for this follower. None if they cannot be read.
    pub fn snapshot_items_read(
        &mut self,
        to: NodeId,
        file: SnapshotFile,
        missing: u64,
        bytes: Option<Bytes>,
    ) {
        let Some(sending) = self.sending(to, file) else {
            return;
        };
        let Some(bytes) = bytes else {
            return self.end_sending(to, Ended::Failed("the leader cannot read its data files"));
        };
        sending.reading = false;
        sending.bytes_over_rate += bytes.len() as u64;
        let message = Transfer::Items {
            file,
            missing,
            bytes,
        };
        self.order(SnapshotAction::Send { to, message });
        self.send_on(to);
    }

    /// A chunk of a file was read for this follower. None if it cannot be read.
    pub fn snapshot_read(
        &mut self,
        to: NodeId,
        file: SnapshotFile,
        offset: u64,
        bytes: Option<Bytes>,
    ) {
        let Some(sending) = self.snapshots.sending.get_mut(&to) else {
            return;
        };
        // The chunk belongs to an earlier transfer.
        if sending.file != file {
            return;
        }
        let Some(bytes) = bytes else {
            return self.end_sending(to, Ended::Failed("the leader cannot read the file"));
        };
        if let Some(message) = sending.on_chunk(offset, bytes) {
            self.order(SnapshotAction::Send { to, message });
        }
        self.send_on(to);
    }

    /// Ends a transfer. After a complete one, the follower gets the message of the core.
    pub(super) fn end_sending(&mut self, to: NodeId, how: Ended) {
        let Some(sending) = self.snapshots.sending.remove(&to) else {
            return;
        };
        let (file, member) = (sending.file, sending.envelope.to);
        // Other followers may still receive the same file.
        let mut others = self.snapshots.sending.values();
        let unused = others.all(|other| other.file != file);
        self.order(SnapshotAction::TransferEnded { to });
        if unused {
            self.start_job(WorkerJob::Close { file });
        }
        let Message::SnapshotRequest { id, .. } = sending.envelope.message else {
            return;
        };
        match how {
            Ended::Complete => {
                self.snapshots.pauses.remove(&to);
                self.actions.push_back(Action::Send(sending.envelope));
            }
            // Each attempt may send the whole file again, so the pause doubles after each failure.
            Ended::Failed(why) => {
                let timeout = self.config.core.election_timeout_ticks;
                let wait = self.snapshots.pauses.entry(to).or_insert(timeout / 4);
                *wait = wait
                    .saturating_mul(2)
                    .min(timeout.saturating_mul(PAUSE_MAX));
                let notice = Notice::SnapshotNotSent { to: member, why };
                self.actions.push_back(Action::Notice(notice));
                // The follower checks what it receives, so the file may be damaged here. But often
                // its disk is just full.
                if self.snapshots.is_suspect(file) {
                    self.start_job(WorkerJob::Verify { file });
                }
            }
            Ended::Silent(why) => {
                let notice = Notice::SnapshotNotSent { to: member, why };
                self.actions.push_back(Action::Notice(notice));
            }
            Ended::Replaced => {}
        }
        if let Some(core) = self.raft_mut() {
            core.snapshot_transfer_ended(id, how == Ended::Complete);
        }
    }

    /// The transfer of this file to a follower, if it is in progress.
    pub(super) fn sending(&mut self, to: NodeId, file: SnapshotFile) -> Option<&mut Sending> {
        let sending = self.snapshots.sending.get_mut(&to)?;
        (sending.file == file).then_some(sending)
    }
}
