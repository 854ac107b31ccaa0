//! Asserts the safety properties of Raft after every input (paper fig. 3, thesis fig. 3.2), as far
//! as a single node can see them.
//!
//! A violation is a bug in this crate. Continuing could lose data, so the node panics, in release
//! builds too. After frequent inputs, release builds only check what the input can change. Builds
//! with debug assertions check everything.

use crate::message::{AppendResult, Envelope, Message};
use crate::raft::Raft;
use crate::repair;
use crate::role::{Leadership, Role};
use crate::types::{Index, LogId, MemberId, Term};

/// The node's state at the last check, to compare with the state after the current input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct CheckedState {
    term: Term,
    voted_for: Option<MemberId>,
    commit: Index,
    applied: Index,
    base: LogId,
    last: LogId,
    membership_at: LogId,
    /// The number of peers of a leader. None for other nodes.
    leader_peer_count: Option<usize>,
}

impl CheckedState {
    pub(crate) fn of(raft: &Raft) -> Self {
        Self {
            term: raft.term,
            voted_for: raft.voted_for,
            commit: raft.commit,
            applied: raft.apply.applied,
            base: raft.log.base(),
            last: raft.log.last(),
            membership_at: raft.memberships.current_log_id(),
            leader_peer_count: leader_peer_count(raft),
        }
    }
}

fn leader_peer_count(raft: &Raft) -> Option<usize> {
    match &raft.role {
        Role::Leader(leadership) => Some(leadership.peers.len()),
        _ => None,
    }
}

/// Checks all invariants, and remembers the state for the next check. The cost does not depend on
/// the length of the log.
pub(crate) fn check_all(raft: &mut Raft) {
    check_transition(&raft.last_checked, raft);

    // Update field by field, because this runs after every input, and usually few fields have
    // changed.
    if raft.last_checked.voted_for != raft.voted_for {
        raft.last_checked.voted_for = raft.voted_for;
    }
    raft.last_checked.term = raft.term;
    raft.last_checked.commit = raft.commit;
    raft.last_checked.applied = raft.apply.applied;
    raft.last_checked.base = raft.log.base();
    raft.last_checked.last = raft.log.last();
    raft.last_checked.membership_at = raft.memberships.current_log_id();
    raft.last_checked.leader_peer_count = leader_peer_count(raft);
}

/// Checks the invariants that [`Raft::applied`] can affect.
pub(crate) fn check_after_applied(raft: &mut Raft) {
    check_apply(&raft.last_checked, raft);
    debug_check_all(raft);
    raft.last_checked.applied = raft.apply.applied;
}

/// Checks the invariants that [`Raft::propose`] can affect.
pub(crate) fn check_after_propose(raft: &mut Raft) {
    let last = raft.log.last();

    // A leader never overwrites or deletes entries in its own log (Leader Append-Only).
    check_append_only(&raft.last_checked, raft);
    assert!(
        last.term <= raft.term,
        "the log holds {last}, beyond term {}",
        raft.term
    );

    debug_check_all(raft);
    raft.last_checked.last = last;
}

/// Checks the invariants that [`Raft::next_effect`] can affect. That call usually only hands out
/// entries to apply.
pub(crate) fn check_after_flush(raft: &mut Raft) {
    if is_unchanged_since_check(raft) {
        check_handed_out_index(raft);
        debug_check_all(raft);
    } else {
        check_all(raft);
    }
}

/// Checks the invariants that [`Raft::persisted`] can affect. That call usually only makes entries
/// durable.
pub(crate) fn check_after_persisted(raft: &mut Raft) {
    if !is_unchanged_since_check(raft) {
        check_all(raft);
        return;
    }

    check_snapshots(raft);
    if matches!(raft.role, Role::Leader(_)) {
        check_leader_vote_durable(raft);
    }
    debug_check_all(raft);
}

/// Whether the leadership, the term, the log, the membership and the commit index are the same as
/// at the last check. Otherwise everything has to be checked again.
#[inline(always)]
fn is_unchanged_since_check(raft: &Raft) -> bool {
    let before = &raft.last_checked;
    raft.log.last() == before.last
        && raft.memberships.current_log_id() == before.membership_at
        && raft.term == before.term
        && raft.commit == before.commit
        && raft.log.base() == before.base
        && leader_peer_count(raft) == before.leader_peer_count
}

/// Checks in builds with debug assertions that a partial check has missed nothing.
fn debug_check_all(raft: &Raft) {
    if cfg!(debug_assertions) {
        check_transition(&raft.last_checked, raft);
    }
}

fn check_apply(before: &CheckedState, raft: &Raft) {
    assert!(
        raft.apply.applied >= before.applied,
        "the applied index fell"
    );
    assert!(
        raft.apply.applied <= raft.apply.handed_out,
        "more was applied than handed out"
    );
}

#[inline]
fn check_transition(before: &CheckedState, raft: &Raft) {
    let base = raft.log.base();
    let last = raft.log.last();

    assert!(
        // Terms only increase (paper §5.1).
        raft.term >= before.term,
        "the term fell from {} to {}",
        before.term,
        raft.term
    );
    assert!(
        // The commit index never decreases (State Machine Safety).
        raft.commit >= before.commit,
        "the commit index fell from {} to {}",
        before.commit,
        raft.commit
    );

    check_apply(before, raft);
    assert!(
        last.term <= raft.term,
        "the log holds {last}, beyond term {}",
        raft.term
    );
    check_handed_out_index(raft);

    assert!(
        // A node only commits entries that it has.
        raft.commit <= last.index,
        "{} is committed in a log that ends at {last}",
        raft.commit
    );
    assert!(
        raft.verified_index <= last.index,
        "{} is verified in a log that ends at {last}",
        raft.verified_index
    );

    assert!(
        repair::claim(raft).is_none_or(|claim| claim > last && matches!(raft.role, Role::Follower)),
        "the claim {:?} has outlasted its log or its role",
        repair::claim(raft)
    );
    check_snapshots(raft);

    // Two votes of one node could elect two leaders in a term (Election Safety, paper §5.2).
    if raft.voted_for != before.voted_for && raft.term == before.term {
        assert!(
            before.voted_for.is_none(),
            "two votes in term {}: {:?} and {:?}",
            raft.term,
            before.voted_for,
            raft.voted_for
        );
    }

    let same_log = base == before.base && last == before.last;
    let same_membership = raft.memberships.current_log_id() == before.membership_at;
    // The membership check is slower, so it only runs when the log or the membership has changed.
    if !same_log || !same_membership {
        check_membership(raft);
    }

    match &raft.role {
        Role::Leader(leadership) => check_leader(before, raft, leadership, same_log),
        Role::Follower => assert!(
            raft.leader != Some(raft.me()),
            "a non-leader names itself as the leader"
        ),
        Role::PreCandidate(_) | Role::Candidate(_) => check_campaign(raft),
    }
}

/// Checks that a durable snapshot covers all compacted entries, and only committed entries.
fn check_snapshots(raft: &Raft) {
    let base = raft.log.base().index;
    let covered = raft
        .snapshots
        .durable
        .as_ref()
        .map_or(Index::ZERO, |snapshot| snapshot.last.index);

    assert!(
        // Allow a gap while a received snapshot is not recorded yet, because the log already starts
        // after it.
        base <= covered || raft.durable_index() < base,
        "the log begins behind {base}, the snapshot ends at {covered}"
    );
    assert!(
        covered <= raft.commit,
        "a snapshot ends at {covered}, only {} is committed",
        raft.commit
    );
}

/// Checks that only committed entries are applied, and that no entry is compacted before it is
/// handed out to apply.
#[inline(always)]
fn check_handed_out_index(raft: &Raft) {
    assert!(
        raft.apply.handed_out <= raft.commit,
        "{} was handed out, only {} is committed",
        raft.apply.handed_out,
        raft.commit
    );
    assert!(
        raft.apply.applied <= raft.apply.handed_out,
        "{} was applied, and only {} is handed out",
        raft.apply.applied,
        raft.apply.handed_out
    );
    assert!(
        raft.apply.handed_out >= raft.log.base().index || raft.snapshots.is_replacing_state(),
        "the state machine is behind the log"
    );
}

/// Checks that a leader has kept its earlier last entry (Leader Append-Only, paper fig. 3).
#[inline(always)]
fn check_append_only(before: &CheckedState, raft: &Raft) {
    assert!(
        raft.log.contains(before.last),
        "a leader overwrote {} of its own log",
        before.last
    );
}

/// Checks that the log contains the membership in force (thesis §4.1).
#[inline(never)]
fn check_membership(raft: &Raft) {
    let at = raft.memberships.current_log_id();
    assert!(
        at.index <= raft.log.base().index || raft.log.contains(at),
        "the membership in force is at {at}, which is not in the log"
    );
}

/// Checks that only a voter campaigns, and that a candidate has voted for itself.
#[inline(never)]
fn check_campaign(raft: &Raft) {
    assert!(raft.may_campaign(), "a node without a vote campaigns");
    match &raft.role {
        Role::Candidate(_) => assert!(
            raft.voted_for == Some(raft.me()),
            "a candidate must have voted for itself"
        ),
        _ => assert!(
            raft.leader != Some(raft.me()),
            "a non-leader names itself as the leader"
        ),
    }
}

#[inline(never)]
fn check_leader(before: &CheckedState, raft: &Raft, leadership: &Leadership, same_log: bool) {
    let me = raft.me();
    assert!(
        raft.voted_for == Some(me),
        "a leader must have voted for itself"
    );
    check_leader_vote_durable(raft);
    assert!(
        raft.leader == Some(me),
        "a leader must name itself as the leader"
    );

    // Check Leader Append-Only only if this node already led in this term at the last check. Before
    // its election, it was allowed to truncate its log.
    if before.leader_peer_count.is_some() && before.term == raft.term && !same_log {
        check_append_only(before, raft);
    }

    let at = raft.memberships.current_log_id();
    // A leader runs one membership change at a time. But a new leader may have several uncommitted
    // memberships in its log.
    let uncommitted = raft.memberships.uncommitted_count(raft.commit);
    assert!(
        uncommitted <= 1 || raft.commit < leadership.term_start,
        "a leader has {uncommitted} memberships that are not committed"
    );

    // `Progress` checks itself when it changes, so the peers need a check here only when their set
    // changes.
    if before.leader_peer_count != Some(leadership.peers.len()) || at != before.membership_at {
        check_peers(raft, leadership);
    }

    // The target of a transfer must be a voter, or it could not win the election.
    if let Some(transfer) = leadership.transfer {
        let to = transfer.to.node;
        assert!(
            to != me.node && raft.membership().voters().contains(&to),
            "leadership is transferred to a node without a vote"
        );
    }
}

#[inline(always)]
fn check_leader_vote_durable(raft: &Raft) {
    assert!(
        // A leader's term and vote must be on disk, or it could vote again in that term after a
        // crash.
        raft.pending_writes.durable_term_and_vote == (raft.term, raft.voted_for),
        "a leader's term and vote must be durable"
    );
}

#[inline(never)]
fn check_peers(raft: &Raft, leadership: &Leadership) {
    let me = raft.me().node;
    let last = raft.log.last();
    let has_progress = |(id, _): (MemberId, _)| {
        let peer = leadership.peers.get(&id.node);
        id.node == me || peer.is_some_and(|peer| peer.member == id)
    };

    assert!(
        raft.membership().members().all(has_progress),
        "the leader has no progress for a member"
    );

    for peer in leadership.peers.values() {
        peer.assert_invariants(last.index);
    }
}

/// Checks that a leader may append a membership now: the one in force is committed, and so is an
/// entry of this term (thesis §4.1).
pub(crate) fn check_may_append_membership(raft: &Raft) {
    let current_at = raft.memberships.current_log_id();
    assert!(
        current_at.index <= raft.commit,
        "the membership at {current_at} is not committed yet"
    );
    assert!(
        matches!(&raft.role, Role::Leader(leadership) if leadership.term_start <= raft.commit),
        "a membership is appended before an entry of the current term is committed"
    );
}

/// Checks that the disk contains the state that a message reports.
pub(crate) fn check_durable_before_send(raft: &Raft, envelope: &Envelope) {
    let (term, vote) = raft.pending_writes.durable_term_and_vote;
    assert!(
        // The sent term must be on disk, or a crash would return the sender to a term before one
        // that others have seen.
        envelope.term <= term,
        "an envelope of term {} leaves, only {term} is durable",
        envelope.term
    );

    match &envelope.message {
        Message::InstallSnapshot { snapshot, .. } => {
            let is_present_state = raft.config.snapshots.is_some_and(|policy| policy.on_demand)
                && snapshot.last.index == raft.apply.handed_out;
            assert!(
                is_present_state || raft.snapshots.durable.as_ref() == Some(snapshot),
                "a snapshot is sent before it is durable"
            );
        }
        // A granted vote must be on disk, or the node could vote twice in a term after a crash.
        Message::RequestVoteResponse { granted: true, .. } => {
            assert!(
                (term, vote) == (envelope.term, Some(envelope.to)),
                "a vote leaves before it is durable"
            );
        }
        // Acknowledged entries must be on disk, because the leader counts them towards a commit.
        Message::AppendEntriesResponse {
            result: AppendResult::Matched(index) | AppendResult::Full(index),
            ..
        }
        | Message::HeartbeatResponse {
            match_index: index, ..
        } => {
            assert!(
                *index <= raft.durable_index(),
                "{index} is acknowledged, only {} is durable",
                raft.durable_index()
            );
        }
        _ => {}
    }
}
