//! Claims: let a node vote safely again after its disk has lost entries or its vote.
//!
//! Such a node may have helped to commit the lost entries. If it voted by its shorter log, it could
//! elect a leader that lacks them. So it keeps a *claim*: the last entry that it had. It votes by
//! the claim, acknowledges only what it has, and does not campaign. The leader sends it the log
//! again, like any follower that is behind.
//!
//! The claim ends when the log is at least as up-to-date (paper §5.4.1). Then the log contains the
//! claimed entry, or an entry of a later term. The leader of that term had all entries that were
//! committed before it, and so does every log with one of its entries.
//!
//! If too many nodes have claims, no leader can be elected. But index and term identify an entry
//! (Log Matching, paper §5.3). So a node can take its lost entries from any copy, without a vote.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/persistence/bootstrap.rs::from_stored_state` creates the claim from the stored
//!   hard state, and `raft-core/src/raft.rs::hard_state` stores it again. The survey can create one
//!   too, with `claim_forgotten_entries`.
//! - `raft-core/src/election/voter.rs::check_up_to_date` calls `Claim::allows_vote_for`, and so
//!   votes by the claim.
//! - `raft-core/src/election/voter.rs::may_vote` allows votes during a claim, even if the log has
//!   lost all memberships.
//! - `raft-core/src/membership/removed_members.rs::may_campaign` and
//!   `raft-core/src/election/timeout.rs::next_election_at` start no election during a claim, and
//!   `raft-core/src/election/transfer.rs::on_timeout_now` ignores a leadership transfer.
//! - `raft-core/src/replication/follower.rs::on_append_entries` and
//!   `raft-core/src/step.rs::reject_former_leader` tell the leader of the claim when they report a
//!   conflict.
//! - `raft-core/src/replication/follower.rs::append_new_entries` and
//!   `raft-core/src/snapshot/install.rs::on_install_snapshot` call `end_claim_if_log_restored`.

use crate::effect::{Effect, Event};
use crate::log::entries::Entries;
use crate::raft::Raft;
use crate::snapshot::Snapshot;
use crate::step::are_contiguous;
use crate::types::{HardState, Index, LogId, Term};

/// The number of terms for which one [`HardState::fallback`] stays valid, so that elections rarely
/// have to store a new one.
const FALLBACK_STATE_TERM_INTERVAL: u64 = 1000;

/// The last entry that this node had before its disk lost entries. See [`HardState::claim`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Claim {
    /// The claimed entry, which is always after the last entry of the log. None if the log is
    /// complete.
    entry: Option<LogId>,
}

impl Claim {
    /// The claim of a node that starts with the `stored` claim, and a log that ends at `last`.
    pub(crate) fn new(stored: Option<LogId>, last: LogId) -> Self {
        // Drop the stored claim if the log already reaches it: the corruption has then cost no
        // entries.
        let entry = stored.filter(|&claim| claim > last);
        Self { entry }
    }

    /// Whether the log lacks entries that this node once had.
    #[inline]
    pub(crate) fn is_active(&self) -> bool {
        self.entry.is_some()
    }

    /// Whether the claim allows a vote for a candidate with a log that ends at `last`.
    pub(crate) fn allows_vote_for(&self, last: LogId) -> bool {
        self.entry.is_none_or(|claim| last >= claim)
    }
}

impl HardState {
    /// Returns the hard state to restart with after corruption at the end of the log. Use it only
    /// if you know that `last` was the log's last entry, and that `self` is the newest hard state.
    ///
    /// The remaining log can be any earlier part of the node's log, even an empty one.
    #[must_use]
    pub fn after_corruption(self, last: LogId) -> Self {
        Self {
            // Reset the commit index, because the remaining log may end before it.
            commit: Index::ZERO,
            // Keep an earlier claim if it is higher, because its lost entries may still be missing.
            claim: self.claim.max(Some(last)),
            ..self
        }
    }

    /// Returns the hard state to restart with if the last entry or the newest hard state cannot be
    /// read.
    ///
    /// Store the fallback separately from the log, before you store `self`. It changes only once in
    /// 1000 terms.
    ///
    /// The fallback has a term that the node has never entered, so the node cannot vote twice. Its
    /// [claim](Self::claim) is more up-to-date than all entries of earlier terms. The new term
    /// causes an election, and the claim ends when the node receives the new leader's no-op.
    ///
    /// If only the hard state is lost, combine the fallback's term with the claim of the newest
    /// readable hard state, and then call [`after_corruption`](Self::after_corruption).
    #[must_use]
    pub fn fallback(self) -> Self {
        let term = Term(
            (self.term.0 / FALLBACK_STATE_TERM_INTERVAL + 1)
                .saturating_mul(FALLBACK_STATE_TERM_INTERVAL),
        );
        Self {
            term,
            voted_for: None,
            commit: Index::ZERO,
            claim: Some(LogId {
                index: Index::ZERO,
                term,
            }),
        }
    }
}

/// The [claim](HardState::claim), while the log lacks entries that this node once had.
#[inline]
#[must_use]
pub fn claim(raft: &Raft) -> Option<LogId> {
    raft.claim.entry
}

/// Repairs the log by appending lost entries, on a node that has a [claim](HardState::claim)
/// and no leader. Returns whether the entries were appended.
///
/// The entries may come from any node, even from partly corrupt files. They need not be the
/// entries that this node had, because any log that is at least as up-to-date ends the claim.
/// But the caller must know that they followed `prev` in some node's log.
///
/// Nothing changes if this log lacks `prev`, if the entries contradict committed entries or
/// have a later term than this node, or if the disk is full.
pub fn repair_entries(raft: &mut Raft, prev: LogId, entries: Entries) -> bool {
    raft.step(|raft| {
        let is_possible = |id: LogId| id.term > Term::ZERO && id.term <= raft.term;
        if !raft.may_repair()
            || raft.disk_full.is_full()
            || !raft.log.contains(prev)
            || !are_contiguous(prev, &entries, is_possible)
            || raft.check_append(prev, &entries).is_err()
        {
            return false;
        }

        let new = raft.skip_existing_entries(prev, entries);
        // Enter a new term before replacing entries. A leader of this term may have sent them,
        // and would go on counting their acknowledgements.
        let last = raft.log.last().index;
        if new.first().is_some_and(|first| first.id.index <= last) {
            raft.become_follower(raft.term.next(), None);
        }

        raft.append_new_entries(new);
        true
    })
}

/// Replaces the log with a snapshot of any node, on a node that has a claim and no leader.
/// Returns whether it did.
///
/// The file must be complete and durable, as for a
/// [`InstallSnapshot`](crate::Message::InstallSnapshot). Nothing changes if the log contains
/// the snapshot's last entry, or has committed later ones.
pub fn repair_snapshot(raft: &mut Raft, snapshot: Snapshot) -> bool {
    raft.step(|raft| {
        let last = snapshot.last;
        let is_wanted = raft.may_repair()
            && last.index > raft.commit
            && !raft.log.contains(last)
            && last.term <= raft.term
            && snapshot.is_valid()
            && raft.check_snapshot(&snapshot).is_ok();

        if is_wanted {
            raft.replace_log(snapshot);
            raft.end_claim_if_log_restored();
        }
        is_wanted
    })
}

impl Raft {
    /// Whether this node lacks entries, and knows no leader that sends them.
    fn may_repair(&self) -> bool {
        self.claim.is_active() && self.leader.is_none() && self.may_replace_log()
    }

    /// Starts a claim, because the disk has forgotten entries that this node has acknowledged.
    /// `claim` is a committed entry at or after them. An uncommitted one could be lost everywhere,
    /// and block elections for good.
    pub(crate) fn claim_forgotten_entries(&mut self, claim: LogId) {
        // Do nothing if this node already knows that it has lost entries, or if its log reaches
        // `claim`.
        if self.claim.is_active() || claim <= self.log.last() {
            return;
        }

        self.become_follower(self.term, None);
        self.claim.entry = Some(claim);
        self.pending_writes.hard_state_changed();
        self.outbox
            .push(Effect::Event(Event::EntriesForgotten { claim }));
    }

    /// Ends the claim (the record that entries were lost) once the log is as up-to-date as before
    /// the loss.
    pub(crate) fn end_claim_if_log_restored(&mut self) {
        let last = self.log.last();
        if self.claim.entry.is_some_and(|claim| last >= claim) {
            self.claim.entry = None;
            // Clear the stored claim in the same write as the entries, so that a crash keeps both
            // or neither.
            self.pending_writes.hard_state_changed();
            self.outbox.push(Effect::Event(Event::ClaimEnded { last }));
        }
    }
}
