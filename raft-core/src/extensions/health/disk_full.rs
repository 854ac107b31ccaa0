//! Keeps elections working, and rejects commands, while a node's disk is full.
//!
//! The log keeps a reserve for terms, votes, no-ops, memberships and one snapshot, so elections
//! still work. A leader with a full disk rejects proposals, and transfers leadership to a voter
//! with free space. A follower with a full disk rejects commands, and reports this in its
//! responses.
//!
//! A no-op or a membership can only be committed together with the commands before it. So if the
//! voters with free space are no majority, the leader accepts no more commands, but sends the
//! existing ones to the full voters too. These commands use the reserve, so they must be small
//! ([`RESERVE_COMMAND_BYTES_MAX`]). If they are larger, the cluster waits until there is space.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/raft.rs::propose` accepts commands only if this disk has space and
//!   `majority_has_space`.
//! - `raft-core/src/replication/leader.rs::send_next_append` sends commands to a full peer only if
//!   `needs_full_peer`. `raft-core/src/replication/leader.rs::on_fetched_for_peer` limits their
//!   size.
//! - `raft-core/src/replication/follower.rs::on_append_entries` calls `reject_commands_if_full`.
//!   That handler and `peer_health.rs` report the full disk to the leader.
//! - `raft-core/src/election/transfer.rs::best_transfer_target_where` and
//!   `raft-core/src/election/transfer.rs::preferred_leaders` avoid full voters.
//! - `raft-core/src/election/transitions.rs::enter_term` calls `DiskFull::forget_rejected_append`.
//! - `raft-core/src/replication/flush.rs::flush_writes` lets a job use the reserve, and
//!   `raft-core/src/snapshot/compaction.rs::compact_log` no longer keeps entries for a peer that
//!   catches up after a snapshot.
//! - `raft-core/src/election/timeout.rs::election_penalty_timeouts` lets other voters campaign
//!   first, and `impaired_leader.rs` transfers leadership.

use crate::log::entries::Entries;
use crate::log::entry::{Entry, Payload};
use crate::membership::Membership;
use crate::membership::quorum::{self, Tally};
use crate::message::RequestId;
use crate::raft::Raft;
use crate::replication::progress::Progress;
use crate::role::{Leadership, Role};
use crate::types::Index;

/// The maximum size of the commands that a voter with a full disk receives from the leader's
/// memory, and again from the leader's log.
///
/// These commands must leave space for votes in the reserve of the voter's log. If a write did not
/// fit, the votes after it could not be stored either, and the voter could take part in no
/// election.
pub(crate) const RESERVE_COMMAND_BYTES_MAX: usize = 16 * 1024;

/// Whether this node's disk is full, and whether the leader knows that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct DiskFull {
    is_full: bool,
    /// The number of the last `AppendEntries` request in this term whose commands were rejected.
    rejected_append: Option<u64>,
}

impl DiskFull {
    /// Whether the disk has no space for commands.
    #[inline]
    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Forgets that the leader was told of the full disk, because a new term has another leader.
    pub(crate) fn forget_rejected_append(&mut self) {
        self.rejected_append = None;
    }
}

impl Leadership {
    /// Whether a majority of the voters has free space, so that commands can be committed. Voters
    /// that have been silent for `silence_ticks` do not count.
    #[inline]
    pub(crate) fn majority_has_space(
        &self,
        membership: &Membership,
        now: u64,
        silence_ticks: u32,
    ) -> bool {
        // Fast path: usually no disk is full. Then silent voters are no reason to reject commands,
        // because they can store them when they return.
        if !self.peers.values().any(|peer| peer.health.is_disk_full) {
            return true;
        }

        let has_space = |node| {
            let peer = self.peers.get(&node);
            peer.is_none_or(|peer| {
                !peer.health.is_disk_full && now - peer.last_response_at < u64::from(silence_ticks)
            })
        };
        quorum::tally(membership, |node| Some(has_space(node))) == Tally::Won
    }
}

/// Tells the node whether the log's disk is too full for more commands.
///
/// While the disk is full, a leader rejects proposals with
/// [`ProposeError::Full`](crate::ProposeError::Full), and transfers leadership to a voter with
/// free space. A follower rejects commands. Terms, votes, no-ops, memberships and snapshots are
/// still written, so the driver must reserve space for them.
///
/// If the voters with free space are not a quorum, a follower with a full disk still receives
/// the commands that its leader had already accepted. These are at most 32 KiB, and their job
/// has [`use_reserve`](crate::PersistJob::use_reserve) set. Report a full disk while there is
/// still space for these commands and for later votes.
///
/// Writes that were handed out before this call must still be completed.
pub fn storage_full(raft: &mut Raft, full: bool) {
    raft.step(|raft| raft.on_storage_full(full));
}

impl Raft {
    fn on_storage_full(&mut self, full: bool) {
        // When space is free again, allow a snapshot at once: the last one may have failed on the
        // full disk.
        if self.disk_full.is_full && !full {
            self.snapshots.cancel_backoff();
        }

        // On a change, forget the last rejected `AppendEntries`, which told the leader about the
        // disk's old state.
        if self.disk_full.is_full != full {
            self.disk_full.is_full = full;
            self.disk_full.rejected_append = None;
        }
    }

    /// Whether nothing can be committed without this peer, although its disk is full.
    pub(crate) fn needs_full_peer(&self, peer: &Progress) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        let silence_ticks = self.config.election_timeout_ticks;
        // Require that the peer was sent all committed entries. Otherwise it may lack more entries
        // than its reserved disk space can hold.
        peer.next_index > self.commit
            && self.membership().is_voter(peer.member)
            && !leadership.majority_has_space(self.membership(), self.now, silence_ticks)
            // Require that all missing entries fit into the peer's reserved disk space, because the
            // next no-op can only be committed after all of them.
            && self.log.suffix_fits_in(peer.match_index.next(), RESERVE_COMMAND_BYTES_MAX)
    }

    /// On a full disk, keeps only the new entries before the first command. `id` identifies their
    /// `AppendEntries` request. Returns the entries to store, and the index of the first rejected
    /// one.
    pub(crate) fn reject_commands_if_full(
        &mut self,
        id: RequestId,
        new: Entries,
    ) -> (Entries, Option<Index>) {
        // Accept commands despite the full disk if the leader knows of it, because it then sends
        // them only if it needs this follower for a majority. The leader knows once it sends
        // another `AppendEntries` that fits this log after a rejected one. Requests that were in
        // flight at that time do not fit, because entries before them are missing.
        let leader_knows = self
            .disk_full
            .rejected_append
            .is_some_and(|number| id.number > number);
        if !self.disk_full.is_full || leader_knows {
            return (new, None);
        }

        let is_command = |entry: &Entry| matches!(entry.payload, Payload::Command(_));
        // No-ops and memberships are always stored, because elections and changes depend on them.
        let Some(at) = new.iter().position(is_command) else {
            return (new, None);
        };

        self.disk_full.rejected_append = Some(id.number);
        let first = new.get(at).map(|entry| entry.id.index);
        (new.take(at), first)
    }
}
