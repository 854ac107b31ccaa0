//! Changes of term (paper §5.1), and the transitions to follower and to leader (paper fig. 4).

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, VecDeque};

use crate::effect::{Effect, Outcome, ReadId};
use crate::extensions::health::slow_members::SlowMembers;
use crate::log::entry::{Entry, Payload};
use crate::membership::change::PendingChange;
use crate::raft::Raft;
use crate::read::read_index::LeaderReads;
use crate::role::{Leadership, Role};
use crate::types::{Index, LogId, MemberId, Term};
use crate::util::small_map::SmallMap;

/// How far a message can raise this node's term above the one that is on its disk.
///
/// Terms end at 2^62, and a node that reaches the end can never campaign again. With this limit, a
/// faulty peer needs 2^42 messages to get it there, and each waits for a disk write. A node that
/// was away for more terms catches up with one step for each message.
const TERM_JUMP_MAX: u64 = 1 << 20;

impl Raft {
    /// The highest term up to `term` that this node may enter now. See [`TERM_JUMP_MAX`].
    pub(crate) fn limit_term_jump(&self, term: Term) -> Term {
        let (durable, _) = self.pending_writes.durable_term_and_vote;
        let limit = Term(durable.0.saturating_add(TERM_JUMP_MAX));
        term.min(limit).max(self.term)
    }

    /// Becomes a follower in `term`, which must not be lower than the current term. `leader` is
    /// none until the node hears from the leader of that term.
    pub(crate) fn become_follower(&mut self, term: Term, leader: Option<MemberId>) {
        if term > self.term {
            self.enter_term(term);
        }

        self.election_timer.has_just_voted = false;
        let role = core::mem::replace(&mut self.role, Role::Follower);
        // If this node was the leader, end its pending requests, so that their clients do not wait
        // forever.
        if let Role::Leader(leadership) = role {
            // Restart the election timeout. It does not run on a leader, so its deadline may have
            // passed long ago.
            self.draw_election_timeout();
            self.end_leadership(*leadership);
        }

        self.leader = leader;
    }

    /// Ends all pending proposals, reads and membership changes of a former leader. The next leader
    /// may still commit the proposals, so their outcome is unknown.
    fn end_leadership(&mut self, leadership: Leadership) {
        let boot = self.identity.boot;
        self.report_unfinished_transfer(&leadership);

        // The next leader completes a change whose entry is on a majority, and may truncate it
        // otherwise.
        if let Some(PendingChange { id, .. }) = leadership.pending_change {
            self.outbox.push(Effect::Outcome(id, Outcome::Unknown));
        }

        for proposal in leadership.pending_proposals {
            self.outbox
                .push(Effect::Outcome(proposal.id, Outcome::Unknown));
        }

        for number in leadership.reads.into_local_reads() {
            self.outbox
                .push(Effect::ReadFailed(ReadId { boot, number }));
        }
    }

    /// Enters a later term, in which this node has not voted yet.
    pub(super) fn enter_term(&mut self, term: Term) {
        assert!(term > self.term, "term {term} is not after {}", self.term);

        self.term = term;
        // Each term is a new election, with one vote for each node (paper §5.2).
        self.voted_for = None;
        self.leader = None;
        self.leader_request_number = 0;
        self.disk_full.forget_rejected_append();

        // Forget how far this log matches the leader's. Even committed entries have to be compared
        // with the new leader's log. Leader Completeness (paper §5.4.3) holds only while no disk
        // forgets.
        self.verified_index = Index::ZERO;

        self.pending_writes.hard_state_changed();
        // Drop the messages that still wait for the disk, because they belong to the old term. Raft
        // tolerates lost messages.
        self.outbox.drop_held();
    }

    pub(super) fn become_leader(&mut self) {
        assert!(
            matches!(self.role, Role::Candidate(_)),
            "only a candidate becomes leader"
        );

        let last = self.log.last().index;
        let me = self.me();
        self.leader = Some(me);
        self.election_timer.is_leader_disconnected = false;
        // Forget any reports that this node was removed, because a majority has just elected it.
        self.removal_reports.clear();

        self.role = Role::Leader(Box::new(Leadership {
            peers: SmallMap::default(),
            term_start: last.next(),
            next_heartbeat_at: self.now + u64::from(self.config.heartbeat_ticks),
            pending_proposals: VecDeque::new(),
            pending_proposal_bytes: 0,
            reads: LeaderReads::new(self.now),
            pending_change: None,
            catch_up_rounds: BTreeMap::new(),
            transfer: None,
            slow_members: SlowMembers::default(),
        }));

        // Start each peer's `nextIndex` and `matchIndex` at their initial values (paper fig. 2).
        self.sync_peers_with_membership();

        // A leader can only commit entries of earlier terms together with one of its own term. The
        // no-op is that entry (paper §5.4.2, §8). Sending it also announces the new leader.
        let id = LogId {
            index: last.next(),
            term: self.term,
        };
        self.append(Entry {
            id,
            payload: Payload::Noop,
        });
    }
}
