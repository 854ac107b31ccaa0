//! Stops a node that has proof of a *fork*: a second history with other committed entries.
//!
//! Raft rules that out, unless disks forget more than the survey can make up for. The proof is an
//! entry that a leader has committed, and that contradicts an entry that is committed here. What is
//! committed stays committed, so neither a former leader nor a delayed message can fake it.
//!
//! The proof does not say which history has the quorum. The leader may be an old copy that counts
//! by an outdated membership, and must not stop the healthy majority. So a follower first only
//! rejects that leader. It stops when its own history can no longer have a quorum.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/replication/follower.rs::check_append` and
//!   `raft-core/src/snapshot/install.rs::check_snapshot` call `contradicts_committed`. For a
//!   contradiction, `raft-core/src/step.rs::on_inconsistent_envelope` calls `dispute_if_forked`.
//! - `raft-core/src/step.rs::on_envelope` calls `check_envelope_for_fork`, for a sole voter.
//! - `raft-core/src/step.rs::accept_leader` calls `reject_if_disputed`, and
//!   `raft-core/src/step.rs::on_response` passes the reports of the members to
//!   `record_member_history`.
//! - `raft-core/src/replication/follower.rs::on_append_entries` calls
//!   `end_dispute_if_history_kept`.
//! - `raft-core/src/snapshot/send.rs::send_snapshot` calls `send_compacted_terms`, and
//!   `raft-core/src/snapshot/install.rs::on_install_snapshot` calls `may_replace_log`.
//! - `raft-core/src/step.rs::check_envelope` rejects all messages once `is_forked`, and
//!   `raft-core/src/step.rs::on_tick` starts no more elections.
//!
//! # States
//!
//! | state | the node follows | a snapshot or a repair may replace its log |
//! | --- | --- | --- |
//! | `Undisputed` | any leader | yes |
//! | `Disputed` | any leader but the disputed one in its term | after a commit in a later term |
//! | `Forked` | nobody: it rejects all messages, and never campaigns | no |
//!
//! An *opponent* is a member that is known to have the other history. "Running" stands for
//! `Undisputed` or `Disputed`.
//!
//! | from | event | to |
//! | --- | --- | --- |
//! | running | a sole voter hears of an election or a commit that it had no part in | `Forked` |
//! | running | the first membership's sole voter gets an envelope for another incarnation | `Forked` |
//! | running | proof from a member, not the sole voter, in the first membership | `Forked` |
//! | `Undisputed` | any other proof | `Disputed` |
//! | `Disputed` | any other proof, from another leader or term | a new `Disputed` |
//! | `Disputed` | a message of the disputed leader: the node asks the other members | unchanged |
//! | `Disputed` | no quorum is left without the opponents | `Forked` |
//! | `Disputed` | a leader that the node follows has all its committed entries | `Undisputed` |
//!
//! If no quorum is left without the disputed leader alone, this node may have missed that the
//! cluster has grown. It then stops only when each other member is an opponent, or has reported a
//! log that is no newer than its own.
//!
//! The core does not store the state, so every start is `Undisputed`. See [`Effect::Forked`] for
//! what the driver has to do.
//!
//! # Limits
//!
//! A fork leaves no proof in these cases:
//!
//! - The node that has the lost writes never learned, or has not stored, that they are committed.
//!   It gives them up like any uncommitted entries.
//! - The leader has compacted its log beyond the end of that node's log, and the node cannot
//!   compare the first and last entries of the compacted terms. That happens if the leader has
//!   since restarted or received a snapshot, if more than eight terms have passed, or if the
//!   messages with those entries are lost. The leader's snapshot then replaces the node's data.
//! - The leader of the other history cannot commit. A node with the original history rejects its
//!   entries and reports the conflict, but keeps running.
//! - Two leaders have used the same term, so that different entries have the same index and term.
//!   Only a comparison of the members' states shows that.
//! - A wiped node has bootstrapped again, and has added voters before the old members reach it.
//!
//! Even with proof, a node does not stop if it knows at most two voters, and another member is
//! silent or has a newer log. A sole voter ignores the last 64 nodes that it has removed.
//!
//! An old copy of a node, made when it was the sole voter, can harm a healthy node in three cases:
//!
//! - The healthy node is the sole voter now, and the copy is one of its learners. Both histories
//!   have a quorum, and neither node can tell which was rolled back, so the healthy one may stop.
//! - The healthy node has missed every change by which the cluster grew, and knows no member with a
//!   newer log. It concludes that its own history has no quorum, and stops.
//! - The copy reports committed entries in the survey, and ends before the healthy node can compare
//!   them. The healthy node then rejects every `RequestVote` until it is restarted.
//!
//! # Example
//!
//! Five voters have changed their membership once. 4@2 is the entry with index 4 and term 2.
//! `tests/golden/fork_dispute_step_by_step.txt` runs these steps.
//!
//! 1. Nodes 1, 2 and 3 commit 4@2. Then node 1 crashes, and node 2 is disconnected.
//! 2. Node 3 is rolled back, and forgets 4@2. Nodes 3 and 4 elect node 5, which commits 4@3.
//! 3. Node 2 reconnects, and receives an `AppendEntries` that shows 4@3 as committed. That is the
//!    proof. Node 2 becomes `Disputed`, with node 5 as its only opponent.
//! 4. At the next heartbeat of node 5, node 2 asks nodes 1, 3 and 4 for their logs.
//! 5. Node 3 reports 4@3, and becomes an opponent. Nodes 1, 2 and 4 could still be a quorum.
//! 6. Node 4 reports 4@3 too. Nodes 1 and 2 are no quorum, so node 2 becomes `Forked`. Its log
//!    keeps 4@2 for the operator.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::fmt;

use crate::effect::Effect;
use crate::error::Rejected;
use crate::log::entries::Entries;
use crate::membership::quorum::{self, Tally};
use crate::message::{Envelope, LogReport, Message};
use crate::raft::Raft;
use crate::role::Role;
use crate::step::check_fields;
use crate::types::{Index, LogId, MemberId, NodeId, Term};

/// Proof of split brain: the cluster has two different committed histories. See [`Effect::Forked`].
#[doc(alias = "split_brain")]
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Fork {
    /// The leader of the other history, or its member that has called a wiped node.
    pub leader: MemberId,
    /// The term of that node.
    pub term: Term,
    /// The last entry that this node has committed.
    pub committed: LogId,
}

impl fmt::Display for Fork {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "node {} in term {} has a history that contradicts what this node has committed up to entry {}",
            self.leader.node, self.term, self.committed.index
        )
    }
}

impl core::error::Error for Fork {}

/// Whether this node has proof of a fork (split brain), and whether it has stopped because of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ForkState {
    phase: ForkPhase,
}

/// The phases of detecting a fork (split brain): no proof, proof of another history, and stopped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum ForkPhase {
    #[default]
    Undisputed,
    /// Another committed history exists, but this node's history may still have a quorum.
    Disputed {
        fork: Fork,
        /// The nodes that are known to have the other history.
        opponents: BTreeSet<NodeId>,
        /// The nodes whose logs are no newer than this one, so that they have no newer membership.
        not_ahead: BTreeSet<NodeId>,
    },
    /// The node has stopped permanently because of the fork.
    Forked,
}

impl ForkState {
    /// Whether this node has proof of a fork (another committed history), but has not stopped.
    #[inline]
    pub(crate) fn is_disputed(&self) -> bool {
        matches!(self.phase, ForkPhase::Disputed { .. })
    }
}

/// Looks for proof of [split brain](crate#rollbacks) in an envelope from a non-member, which
/// the driver does not pass to [`receive`](Raft::receive).
///
/// This affects only a node that is the sole voter in its membership. Such a node may have
/// started from a copy of its disk from before the cluster grew, and then knows none of the
/// current members. The driver must have authenticated the sender as a node.
pub fn check_for_fork(raft: &mut Raft, envelope: &Envelope) {
    // A rejected envelope proves nothing.
    let _ = raft.step(|raft| raft.check_envelope_for_fork(envelope));
}

impl Raft {
    /// Like [`Raft::check_envelope`], but stops a sole voter if the envelope proves a fork.
    #[inline]
    pub(crate) fn check_envelope_for_fork(&mut self, envelope: &Envelope) -> Result<(), Rejected> {
        match self.check_envelope(envelope) {
            Ok(()) => self.stop_if_superseded(envelope),
            Err(Rejected::OtherIncarnation(_)) if self.has_bootstrapped_again(envelope) => {
                self.stop_after_fork(self.fork_from_envelope(envelope));
            }
            Err(rejection) => return Err(rejection),
        }
        Ok(())
    }

    /// Whether an envelope for another incarnation of this node proves that this node is the sole
    /// voter of a second cluster with the same id.
    ///
    /// The address alone is no proof: this node may have replaced that incarnation, and a stale or
    /// removed member may have missed the change.
    fn has_bootstrapped_again(&self, envelope: &Envelope) -> bool {
        if !self.membership().is_only_voter(self.me()) || check_fields(envelope).is_err() {
            return false;
        }

        // If this node has been the sole voter from the start, only it can have written a
        // membership. So no member of its history knows the other incarnation.
        let is_first = self.memberships.current_log_id().index <= Self::BOOTSTRAP_ENTRY.index;
        (is_first && self.has_whole_log()) || self.is_superseded_by(envelope)
    }

    /// Whether this node can trust its membership. A node that receives its log again passes
    /// through memberships that were replaced long ago.
    fn has_whole_log(&self) -> bool {
        !self.claim.is_active() && self.survey.allows_vote_for(self.log.last())
    }

    /// Stops a sole voter if the envelope shows an election or a commit that it had no part in.
    #[inline]
    fn stop_if_superseded(&mut self, envelope: &Envelope) {
        let membership = self.membership();
        if membership.is_only_voter(self.me()) && self.is_superseded_by(envelope) {
            self.stop_after_fork(self.fork_from_envelope(envelope));
        }
    }

    /// Whether the envelope proves a fork to this node, which must be the sole voter.
    fn is_superseded_by(&self, envelope: &Envelope) -> bool {
        let (entry, commit) = match &envelope.message {
            Message::AppendEntries { prev, commit, .. } => (*prev, *commit),
            Message::InstallSnapshot { snapshot, .. } => (snapshot.last, snapshot.last.index),
            Message::Heartbeat { commit, .. } => (LogId::ZERO, *commit),
            _ => return false,
        };

        let has_whole_log = self.has_whole_log();
        let membership = self.membership();
        let decides_alone = has_whole_log && self.memberships.current_log_id().index <= self.commit;
        // Assume no fork if the sender was removed, because then the sender's history is the
        // outdated one.
        if !decides_alone || membership.removed().contains(&envelope.from.member.node) {
            return false;
        }

        let term = envelope.term;
        let leads = matches!(self.role, Role::Leader(_));
        let has_missed_election = term > self.term || (term == self.term && leads);
        let has_missed_commit = commit > self.log.last().index
            || self.log.term_at(commit).is_some_and(|own| own > term)
            || (entry.index <= commit && self.contradicts_committed(entry));
        has_missed_election || has_missed_commit
    }

    /// Whether `entry` contradicts this node's committed entries, so that no log can contain both.
    pub(crate) fn contradicts_committed(&self, entry: LogId) -> bool {
        // An entry after the commit index conflicts if its term is below that of the last committed
        // entry, because terms never decrease along a log.
        if entry.index > self.commit {
            return entry.term < self.last_committed().term;
        }

        match self.log.term_at(entry.index) {
            Some(term) => term != entry.term,
            // The entry is compacted. No entry up to the base has a later term than the base. If
            // the base is from the leader's term, that leader wrote it, so the logs match up to
            // there.
            None => entry.term > self.log.base().term,
        }
    }

    /// Handles a leader's envelope that contradicts the committed entry at `index`. If it proves a
    /// fork, starts a dispute or stops this node, and returns true.
    pub(crate) fn dispute_if_forked(&mut self, envelope: &Envelope, index: Index) -> bool {
        // Assume no fork unless the leader has committed the conflicting entry. A snapshot can tell
        // a node of commits in a later term than its own. Then it may still hear a former leader
        // with other entries, but that leader has never committed them.
        if matches!(envelope.message, Message::AppendEntries { commit, .. } if commit < index) {
            return false;
        }

        let fork = self.fork_from_envelope(envelope);
        let is_member = self.membership().contains(fork.leader);
        // Stop at once if the membership has never changed, because the other leader then has this
        // history's quorum.
        let is_first = self.memberships.current_log_id().index <= Self::BOOTSTRAP_ENTRY.index;
        if is_member && is_first && !self.membership().is_only_voter(fork.leader) {
            self.stop_after_fork(fork);
            return true;
        }

        // The leader repeats its `AppendEntries`, which must not restart the dispute and discard
        // the voters' reports.
        if self.reject_if_disputed(fork.leader, fork.term) {
            return true;
        }

        // Enter the other leader's term, because this node's history can only continue in a later
        // one. Forget the reported logs, so that logs of the other history do not block this node's
        // votes.
        self.become_follower(self.limit_term_jump(fork.term), None);
        self.survey.forget_reported_logs();

        self.fork_state.phase = ForkPhase::Disputed {
            fork,
            opponents: BTreeSet::from_iter(is_member.then_some(fork.leader.node)),
            not_ahead: BTreeSet::new(),
        };
        self.stop_if_outvoted();
        true
    }

    /// Returns whether `leader` is known to lead another history in `term`. If so, reports the
    /// contradiction, and asks the other members which history they have.
    #[inline]
    pub(crate) fn reject_if_disputed(&mut self, leader: MemberId, term: Term) -> bool {
        let ForkPhase::Disputed { fork, .. } = &self.fork_state.phase else {
            return false;
        };
        if (fork.leader, fork.term) != (leader, term) {
            return false;
        }

        self.report_contradiction(leader);
        let number = self.next_sequence_number();
        let id = self.request_id(number);
        // Skip the leader: it would respond with another heartbeat, which would cause another
        // survey.
        let others: Vec<_> = self
            .other_members()
            .filter(|&member| member != leader)
            .collect();
        for member in others {
            self.send(member, Message::SurveyRequest { id }, None);
        }
        true
    }

    /// During a dispute, records which history a member has according to its report.
    pub(crate) fn record_member_history(&mut self, member: MemberId, report: LogReport) {
        let contradicts = self.contradicts_committed(report.committed);
        let ForkPhase::Disputed {
            fork,
            opponents,
            not_ahead,
        } = &mut self.fork_state.phase
        else {
            return;
        };

        // Check the member's leader as well as its term, because both histories may have a leader
        // in that term.
        let has_followed =
            report.leader == Some(fork.leader.node) && report.committed.term == fork.term;
        if has_followed || contradicts {
            opponents.insert(member.node);
        } else if report.last <= self.log.last() {
            not_ahead.insert(member.node);
        }
        self.stop_if_outvoted();
    }

    /// Whether a node is known to have the other history of a fork.
    pub(crate) fn has_other_history(&self, node: NodeId) -> bool {
        match &self.fork_state.phase {
            ForkPhase::Disputed { opponents, .. } => opponents.contains(&node),
            ForkPhase::Undisputed | ForkPhase::Forked => false,
        }
    }

    /// Stops this node if its history can no longer have a quorum.
    fn stop_if_outvoted(&mut self) {
        let ForkPhase::Disputed {
            fork, not_ahead, ..
        } = &self.fork_state.phase
        else {
            return;
        };
        let has_no_quorum_without = |is_missing: &dyn Fn(NodeId) -> bool| {
            let vote_of = |node| is_missing(node).then_some(false);
            quorum::tally(self.membership(), vote_of) == Tally::Lost
        };

        // Keep running if the membership may have grown, so that one rolled-back node cannot stop a
        // healthy majority. If this membership has no quorum without that node, a member with a
        // newer log may know a membership that has one.
        let may_be_ahead = |member: MemberId| {
            !self.has_other_history(member.node) && !not_ahead.contains(&member.node)
        };
        let may_have_grown = has_no_quorum_without(&|node| node == fork.leader.node)
            && self.other_members().any(may_be_ahead);

        if has_no_quorum_without(&|node| self.has_other_history(node)) && !may_have_grown {
            self.stop_after_fork(*fork);
        }
    }

    /// Stops suspecting a fork if the leader's `entry` proves that its log contains all entries
    /// that this node has committed.
    #[inline]
    pub(crate) fn end_dispute_if_history_kept(&mut self, entry: LogId) {
        // Check for a dispute first, which is the fast path of every `AppendEntries`. It also keeps
        // `Forked` final, without relying on `check_envelope`.
        if self.fork_state.is_disputed()
            && entry.index >= self.commit
            && entry.term == self.last_committed().term
        {
            self.fork_state.phase = ForkPhase::Undisputed;
        }
    }

    /// Whether a snapshot may replace this log: not while a fork is disputed, because it could
    /// belong to the other history. A commit in a later term ends the dispute, because it takes a
    /// quorum.
    pub(crate) fn may_replace_log(&self) -> bool {
        match &self.fork_state.phase {
            ForkPhase::Undisputed => true,
            ForkPhase::Disputed { fork, .. } => self.last_committed().term > fork.term,
            ForkPhase::Forked => false,
        }
    }

    /// Sends a peer an empty `AppendEntries` for each bound of the last compacted terms, before a
    /// snapshot replaces its log. The snapshot alone does not show whether it contradicts the
    /// peer's committed entries.
    pub(crate) fn send_compacted_terms(&mut self, peer: MemberId) {
        for prev in self.log.compacted_term_bounds() {
            let number = self.next_sequence_number();
            let message = Message::AppendEntries {
                id: self.request_id(number),
                prev,
                entries: Entries::NONE,
                commit: self.commit_to_send(),
            };
            self.send(peer, message, None);
        }
    }

    fn fork_from_envelope(&self, envelope: &Envelope) -> Fork {
        Fork {
            leader: envelope.from.member,
            term: envelope.term,
            committed: self.last_committed(),
        }
    }

    #[inline]
    pub(crate) fn is_forked(&self) -> bool {
        matches!(self.fork_state.phase, ForkPhase::Forked)
    }

    fn stop_after_fork(&mut self, fork: Fork) {
        self.fork_state.phase = ForkPhase::Forked;
        self.become_follower(self.term, None);
        self.outbox.drop_held();
        self.outbox.push(Effect::Forked(fork));
    }
}
