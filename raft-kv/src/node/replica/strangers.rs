//! Which nodes this one listens to.
//!
//! A certificate proves which node sends a message, but not that it is a member. A removed node
//! still has its certificate, and its messages must change nothing. But a node that was away may
//! not know the present members, and the leader may be one of them (thesis §4.2.3). So a node
//! listens to:
//!
//! - the members in its log, and those that one of them has announced (`address_discovery.rs`)
//! - a node that it has never heard of, if it has had no leader for some time, because all members
//!   that it knows may be gone
//! - every node, after it was removed itself: it waits to be added again, like a node that joins
//!
//! A leader that was removed leads until it has transferred its leadership. Until then, the others
//! do not learn that its removal is committed, so they still listen to it.
//!
//! A node that was away may also take a removed node for a member. So it stays with the first
//! leader that it hears, until it has caught up with it. Meanwhile, it ignores all others. If
//! that leader is the removed node, the members correct it (`witnesses.rs`).
//!
//! This is all that an ignored node can cause:
//!
//! | it sends | effect |
//! |---|---|
//! | `PreVoteRequest`, `VoteRequest` | an answer that promises nothing, and says if it was removed |
//! | all other messages of the core | none |
//! | messages about snapshot files | none |
//! | `BootstrapMessage::Hello` | an answer with the addresses of the members |
//! | `BootstrapMessage::Formed` | a node that has had no leader for long asks those members in it that have connected |
//! | a handshake as a node | members connect to its former address for a while, for the answers |
//! | a handshake as a client, or HTTP | the same as without a certificate (`security.rs`) |

use raft_core::{Envelope, Index, Message, NodeId};

use super::{Phase, Replica};
use crate::node::ReplicaState;

/// After this number of election timeouts without a leader, a node listens to nodes that it does
/// not know. Members that know the leader would have announced it by then.
const LEADERLESS_TIMEOUTS: u32 = 5;

/// For how many election timeouts a node stays with the leader that it has to catch up with. A
/// removed node may have been the first one that it heard.
const CATCH_UP_TIMEOUTS: u32 = 20;

/// The leader that a node has to catch up with.
#[derive(Clone, Copy, Debug)]
pub(super) struct CatchingUp {
    leader: NodeId,
    /// The leader's commit index when this node first heard it.
    commit: Index,
    /// When this node first heard it, in ticks since the start.
    since: u64,
    /// When this node last heard it.
    heard_at: u64,
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
    /// Whether the messages of a node count.
    #[must_use]
    pub fn listens_to(&self, node: NodeId) -> bool {
        let Phase::Formed(member) = &self.phase else {
            return true;
        };
        let (core, learned) = (&member.core, &self.learned_addresses);
        if self.is_witnessed_as_removed(node) {
            return false;
        }
        // A removed node may have been added again. Another member must say so, in a later
        // membership.
        let is_announced = learned.addresses.contains_key(&node);
        let is_vouched_for = is_announced && learned.by != Some(node);
        // After damage, the log may be empty, or may end before the removal.
        if let Some(removal) = self.lost_removal(node) {
            return is_vouched_for && learned.at.index > removal
                || self.catches_up_with() == Some(node);
        }
        // A leader's log may show that it was removed, before it shows that it was added again.
        if core.may_know_as_member(node) || self.catches_up_with() == Some(node) {
            return true;
        }
        let status = core.status();
        if status.member_role.is_none() && status.leader.is_none_or(|leader| leader == node) {
            return true;
        }
        if status.membership.removed().contains(&node) {
            return is_vouched_for && learned.at > status.membership_at;
        }
        is_announced || self.is_lost()
    }

    /// The leader that this node has to catch up with, if it is not silent.
    fn catches_up_with(&self) -> Option<NodeId> {
        let (known, raft) = (self.catching_up?, self.raft()?);
        let timeout = u64::from(self.config.core.election_timeout_ticks);
        let is_current = raft.leader() == Some(known.leader)
            && raft.commit() < known.commit
            && self.ticks - known.heard_at < timeout
            && self.ticks - known.since < u64::from(CATCH_UP_TIMEOUTS) * timeout;
        is_current.then_some(known.leader)
    }

    /// Whether this node may know no member any more, because it has had no leader for long.
    pub(super) fn is_lost(&self) -> bool {
        let has_leader = self.raft().is_some_and(|raft| raft.leader().is_some());
        let patience = LEADERLESS_TIMEOUTS * self.config.core.election_timeout_ticks;
        !has_leader && self.leaderless_ticks >= patience
    }

    /// Whether a node cannot change anything here. While this node has to catch up with a leader,
    /// that applies to all others: one of them may have been removed.
    pub(super) fn ignores(&self, node: NodeId) -> bool {
        let leader = self.catches_up_with();
        !self.listens_to(node) || leader.is_some_and(|leader| leader != node)
    }

    /// Whether to pass a message to the core. Only the question for a vote of a node that may not
    /// know that it was removed is changed and passed on.
    pub(super) fn screen(&self, envelope: &mut Envelope) -> bool {
        if !self.ignores(envelope.from.member.node) {
            return true;
        }
        match envelope.message {
            Message::PreVoteRequest { .. } => true,
            // A pre-vote changes nothing here, and the answer is the same.
            Message::VoteRequest { id, last, .. } => {
                envelope.message = Message::PreVoteRequest { id, last };
                true
            }
            _ => false,
        }
    }

    /// The core has received a message of a leader with this commit index, or rejected it.
    pub(super) fn note_leader(&mut self, from: NodeId, commit: Index) {
        if self.raft().is_none_or(|raft| raft.leader() != Some(from)) {
            return;
        }
        let known = self.catching_up.filter(|known| known.leader == from);
        let (commit, since) =
            known.map_or((commit, self.ticks), |known| (known.commit, known.since));
        self.catching_up = Some(CatchingUp {
            leader: from,
            commit,
            since,
            heard_at: self.ticks,
        });
    }

    pub(super) fn tick_leaderless(&mut self, elapsed_ticks: u32) {
        match self.raft().and_then(raft_core::Raft::leader) {
            Some(_) => self.leaderless_ticks = 0,
            None => {
                self.leaderless_ticks = self.leaderless_ticks.saturating_add(elapsed_ticks);
                self.catching_up = None;
            }
        }
    }
}
