//! Transfers the file of a snapshot from a leader to a follower. The file is offered, then sent in
//! chunks, which the follower acknowledges. After an interruption, the transfer continues where it
//! stopped. A new leader can continue it too, because equal states have equal files.
//!
//! ```text
//! leader                       follower
//! Offer ────────────────────►  has it, or has committed all its entries: Have(all)
//!                              has a part of this file, or nothing: Ready(from there)
//! Chunk, Chunk, Chunk ──────►  written: Have(so far)
//! (a window of them)
//!                              a checkpoint with items that it lacks: Want(the first ones)
//! Items ────────────────────►  written: Want(the next ones)
//!                              durable, with its name: Have(all)
//! SnapshotRequest ──────────►  the core's message: install the snapshot
//! ```
//!
//! Messages may be lost, repeated or late. The leader repeats its offer, and the follower always
//! answers it. The offer follows the chunks that were sent before it and says where they end. So
//! the answer distinguishes lost chunks from late ones.
//!
//! The core's message is sent only after the follower has reported that the whole file is durable.
//! The follower's core gets it only if the content of the file is what the leader says it is. No
//! more than a window of chunks is in progress. The follower writes the chunks in order.

mod receive;
mod send;
#[cfg(test)]
mod tests;

use raft_core::{Index, MemberId, NodeId, Raft, RoleName};

use super::{Replica, SnapshotAction};
use crate::node::ReplicaState;
use crate::wire::Transfer;
pub(super) use receive::Receiving;
use send::Ended;
pub(super) use send::Sending;

/// A follower may answer without progress for this many times as long as it may be silent. It may
/// be busy with syncing a large file.
const STUCK_MAX: u32 = 15;

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// Passes a message about a snapshot's file. `from` is the node that the handshake of the
    /// connection named.
    pub fn receive_transfer(&mut self, from: MemberId, message: Transfer) {
        if !self.listens_to(from.node) {
            return;
        }
        let Some(core) = self.raft_mut() else { return };
        let (commit, term) = (core.commit(), core.term());
        let to = from.node;
        match message {
            Transfer::Offer {
                file,
                term: theirs,
                sent,
            } if theirs >= term => {
                // This node has the entries or the file already. With this answer, the leader ends
                // the transfer as a complete one.
                let answer = if file.last.index <= commit || self.snapshots.has(file) {
                    let received = file.bytes;
                    Some(Transfer::Have { file, received })
                } else {
                    self.offered(to, file, theirs, sent)
                };
                if let Some(message) = answer {
                    self.order(SnapshotAction::Send { to, message });
                }
            }
            // It comes from a deposed leader.
            Transfer::Offer { .. } => {}
            Transfer::Chunk {
                file,
                offset,
                bytes,
            } => self.on_chunk(to, file, offset, bytes),
            Transfer::Ready { file, from, sent } => {
                let every = self.offer_ticks();
                if let Some(sending) = self.sending(to, file) {
                    sending.on_ready(from, sent, every);
                    self.send_on(to);
                }
            }
            Transfer::Have { file, received } => {
                let every = self.offer_ticks();
                if let Some(sending) = self.sending(to, file) {
                    if sending.on_have(received, every) {
                        self.end_sending(to, Ended::Complete);
                    } else {
                        self.send_on(to);
                    }
                }
            }
            Transfer::Want { file, missing, ids } => {
                let every = self.offer_ticks();
                if let Some(sending) = self.sending(to, file) {
                    sending.on_want(missing, ids, every);
                    self.send_on(to);
                }
            }
            Transfer::Items {
                file,
                missing,
                bytes,
            } => self.on_items(to, file, missing, bytes),
            Transfer::Refused { file } => {
                if self.sending(to, file).is_some() {
                    self.end_sending(to, Ended::Failed("the follower could not store it"));
                }
            }
        }
    }

    /// Repeats offers, and ends transfers that make no progress.
    pub(super) fn tick_transfers(&mut self, elapsed_ticks: u32) {
        let patience = 4 * self.config.core.election_timeout_ticks;
        let (leads, term) = (self.role() == RoleName::Leader, self.term());
        let peers: Vec<NodeId> = self.snapshots.sending.keys().copied().collect();
        for to in peers {
            let Some(sending) = self.snapshots.sending.get_mut(&to) else {
                continue;
            };
            sending.tick(elapsed_ticks, self.config.snapshot_bytes_per_tick);
            // Another node leads now, and continues the transfer.
            if !leads || sending.envelope.term < term {
                self.end_sending(to, Ended::Replaced);
            } else if sending.silent_ticks() >= patience {
                self.end_sending(to, Ended::Silent("the follower does not answer"));
            } else if sending.stuck_ticks() >= STUCK_MAX * patience {
                self.end_sending(
                    to,
                    Ended::Silent("the follower answers but makes no progress"),
                );
            } else {
                self.send_on(to);
            }
        }
        let commit = self.raft().map_or(Index::ZERO, Raft::commit);
        if let Some(receiving) = &mut self.snapshots.receiving {
            let idle = receiving.tick(elapsed_ticks);
            // No leader continues the transfer, or the entries have arrived in the log.
            if idle >= 2 * patience || receiving.file.last.index <= commit {
                self.end_receiving();
            }
        }
    }

    /// Ticks until a transfer has to send something.
    pub(super) fn ticks_until_transfer(&self) -> u32 {
        let pace = self.config.snapshot_bytes_per_tick;
        let sending = self.snapshots.sending.values();
        let deadlines = sending.map(|sending| sending.ticks_until_deadline(pace));
        deadlines.min().unwrap_or(u32::MAX)
    }

    /// The interval in which an offer is repeated.
    fn offer_ticks(&self) -> u32 {
        2 * self.config.core.heartbeat_ticks
    }
}
