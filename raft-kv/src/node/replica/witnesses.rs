//! How a node that was away finds out who was removed meanwhile, and who was added again.
//!
//! Its log is outdated, so it may follow a removed member that has kept its key. The real leader
//! says that this member was removed, but the removed member can say the same about the leader. So
//! the node asks all others, also those that only the announcement names, and believes two
//! witnesses. One stolen key makes only one.
//!
//! The opposite case is a leader that was removed and added again. The node does not listen to it,
//! and may know no other member. After some time without a leader, it asks the members that this
//! leader names. Their answers count like any announcement (`address_discovery.rs`).

use raft_core::{LogId, Membership, NodeId};

use super::{Replica, addresses};
use crate::node::StateMachine;
use crate::node::bootstrap::{Formed, NodeAddresses};

/// For how many election timeouts a statement counts. A node with a reason to doubt asks again in
/// each of them.
const STATEMENT_TIMEOUTS: u32 = 3;

/// A membership that another node has announced, and that is newer than the one in this node's log.
#[derive(Debug)]
pub(super) struct Statement {
    membership: Membership,
    at: LogId,
    age_ticks: u32,
}

impl Statement {
    fn removes(&self, node: NodeId) -> bool {
        self.membership.removed().contains(&node) && self.membership.member(node).is_none()
    }
}

impl<S: StateMachine, W, R> Replica<S, W, R> {
    /// Keeps the announcement of another node, even of a stranger.
    pub(super) fn note_statement(&mut self, from: NodeId, formed: &Formed) {
        self.statements.remove(&from);
        let is_newer = |at| formed.cluster == self.identity.cluster && formed.current_at > at;
        if self.statements.len() < Membership::MEMBERS_MAX
            && self.status().is_some_and(|own| is_newer(own.membership_at))
        {
            let statement = Statement {
                membership: formed.current.clone(),
                at: formed.current_at,
                age_ticks: 0,
            };
            self.statements.insert(from, statement);
        }
    }

    /// The other nodes that say that `node` was removed, and that are not known to be removed
    /// themselves. Each comes with whether this node knows it as a member.
    fn witnesses_against(&self, node: NodeId) -> impl Iterator<Item = bool> {
        let statements = self.statements.iter();
        // A leader that removes itself leads until it has transferred its leadership.
        let against = statements.filter(move |(by, said)| **by != node && said.removes(node));
        against.filter_map(|(by, _)| {
            let raft = self.raft()?;
            let is_member = raft.may_know_as_member(*by);
            (is_member || !raft.membership().removed().contains(by)).then_some(is_member)
        })
    }

    /// Whether a member and a second witness say that `node` was removed.
    pub(super) fn is_witnessed_as_removed(&self, node: NodeId) -> bool {
        self.witnesses_against(node).any(|is_member| is_member)
            && self.witnesses_against(node).count() >= 2
    }

    /// Whether a member says that this node's leader was removed.
    pub(super) fn doubts_leader(&self) -> bool {
        let leader = self.raft().and_then(raft_core::Raft::leader);
        leader.is_some_and(|leader| self.witnesses_against(leader).any(|is_member| is_member))
    }

    /// The addresses of possible witnesses, if this node needs any. A stranger must not choose what
    /// a node connects to, unless that node has nobody else left to ask.
    pub(super) fn witness_addresses(&self) -> NodeAddresses {
        let Some(raft) = self.raft() else {
            return NodeAddresses::new();
        };
        let counts = |by| self.is_lost() || (self.doubts_leader() && raft.may_know_as_member(by));
        let statements = self.statements.iter().filter(|(by, _)| counts(**by));
        let all = statements.flat_map(|(_, said)| addresses(&said.membership));
        // Removed nodes are no witnesses, so their addresses stay as they were.
        all.filter(|(node, _)| !raft.membership().removed().contains(node))
            .collect()
    }

    /// Forgets old statements: their membership may have been truncated. But while this node
    /// catches up, nobody repeats them, and they still protect it.
    pub(super) fn expire_statements(&mut self, elapsed_ticks: u32) {
        if self.statements.is_empty() || self.is_behind_leader() {
            return;
        }
        let own_at = self.status().map_or(LogId::ZERO, |own| own.membership_at);
        let age_max = STATEMENT_TIMEOUTS * self.config.core.election_timeout_ticks;
        let before = self.statements.len();
        self.statements.retain(|_, said| {
            said.age_ticks = said.age_ticks.saturating_add(elapsed_ticks);
            said.age_ticks < age_max && said.at > own_at
        });
        if self.statements.len() < before {
            self.refresh_addresses();
        }
    }
}
