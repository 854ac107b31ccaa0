//! What happens when a disk is full.
//!
//! The log keeps a reserve for terms, votes, no-ops, memberships and one snapshot, so elections
//! still work. A leader with a full disk refuses proposals, and transfers leadership to a voter
//! with free space. A follower with a full disk rejects commands, and reports this in its
//! responses.
//!
//! A no-op or a membership can only be committed together with the commands before it. So if the
//! voters with free space are no majority, the leader accepts no more commands, but sends the
//! existing ones to the full voters too. These commands use the reserve, so they must be small
//! ([`COMMAND_BYTES_MAX`]). If they are larger, the cluster waits until there is space.

use crate::log::entries::Entries;
use crate::log::entry::{Entry, Payload};
use crate::membership::Membership;
use crate::membership::quorum::{self, Tally};
use crate::message::RequestId;
use crate::raft::Raft;
use crate::replication::progress::Progress;
use crate::role::{Leadership, Role};
use crate::types::Index;

/// The most bytes of commands that a voter with a full disk receives from the leader's memory, and
/// again from the leader's log.
///
/// They must leave space for votes in the reserve of the voter's log. If a write did not fit, the
/// votes after it could not be stored either, and the voter could take part in no election.
pub(crate) const COMMAND_BYTES_MAX: usize = 16 * 1024;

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
        // Fast path: usually no disk is full. Then silent voters are no reason to refuse commands,
        // because they can store them when they return.
        if !self.peers.values().any(|peer| peer.full) {
            return true;
        }

        let has_space = |node| {
            let peer = self.peers.get(&node);
            peer.is_none_or(|peer| !peer.full && now - peer.heard_at < u64::from(silence_ticks))
        };
        quorum::tally(membership, |node| Some(has_space(node))) == Tally::Won
    }
}

impl Raft {
    pub(crate) fn on_storage_full(&mut self, full: bool) {
        // The last snapshot may have failed because the disk was full.
        if self.full && !full {
            self.snapshots.retry_at_once();
        }

        // A report from before the change says nothing about the new state.
        if self.full != full {
            self.full = full;
            self.rejected_append = None;
        }
    }

    /// Whether nothing can be committed without this peer, although its disk is full.
    pub(crate) fn needs_full_peer(&self, peer: &Progress) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        let silence_ticks = self.config.election_timeout_ticks;
        // A peer without all committed entries may lack any number of them, more than its reserve
        // can hold.
        peer.next_index > self.commit
            && self.membership().is_voter(peer.member)
            && !leadership.majority_has_space(self.membership(), self.now, silence_ticks)
            // Only all missing commands together allow the next no-op to be committed.
            && self.log.fits(peer.match_index.next(), COMMAND_BYTES_MAX)
    }

    /// On a full disk, keeps only the new entries before the first command. `id` is their append.
    /// Returns the entries to store, and the index of the first rejected one.
    pub(crate) fn reject_commands_if_full(
        &mut self,
        id: RequestId,
        new: Entries,
    ) -> (Entries, Option<Index>) {
        // A leader that knows of the full disk sends commands only if it needs this follower for a
        // majority. It knows when it sends another append that fits this log after a rejected one.
        // Appends that were in flight at that time do not fit, because entries before them are
        // missing.
        let leader_knows = self
            .rejected_append
            .is_some_and(|number| id.number > number);
        if !self.full || leader_knows {
            return (new, None);
        }

        let is_command = |entry: &Entry| matches!(entry.payload, Payload::Command(_));
        // No-ops and memberships are always stored, because elections and changes depend on them.
        let Some(at) = new.iter().position(is_command) else {
            return (new, None);
        };

        self.rejected_append = Some(id.number);
        let first = new.get(at).map(|entry| entry.id.index);
        (new.take(at), first)
    }
}
