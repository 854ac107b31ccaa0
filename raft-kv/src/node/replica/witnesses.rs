//! How a node that was away finds out who was removed meanwhile, and who was added again.
//!
//! Its log is outdated, so it may follow a removed member that has kept its key. The real leader
//! says that this member was removed, but the removed member can say the same about the leader. So
//! the node asks all others, including the new members that the real leader names, and believes two
//! witnesses. A thief with one key can forge only one witness. If the removed member has already
//! written a membership into this node's log, nothing helps, and an operator has to replace the
//! node.
//!
//! The opposite case is a leader that was removed and added again. The node does not listen to it,
//! and may know no other member. After some time without a leader, it asks the members that this
//! leader names. Their answers count like any announcement (`address_discovery.rs`).

use raft_core::{LogId, Membership, NodeId};

use super::{Replica, addresses};
use crate::node::ReplicaState;
use crate::node::bootstrap::{Formed, NodeAddresses};

/// For how many election timeouts a statement counts. A node with a reason to doubt asks again in
/// each of them.
const STATEMENT_TIMEOUTS: u32 = 3;

/// A membership that another node has announced, and that is newer than the one in this node's log.
#[derive(Debug)]
pub(super) struct Statement {
    membership: Membership,
    at: LogId,
    committed: bool,
    /// Whether this node listened to the sender. A stranger can only confirm what another one says.
    is_trusted: bool,
    age_ticks: u32,
}

impl Statement {
    fn removes(&self, node: NodeId) -> bool {
        // Until its removal is committed, a node may be the only one that can be elected (thesis
        // §4.2.2).
        self.committed
            && self.membership.removed().contains(&node)
            && self.membership.member(node).is_none()
    }
}

impl<S: ReplicaState, W, R> Replica<S, W, R> {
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
                committed: formed.committed,
                is_trusted: self.listens_to(from),
                age_ticks: 0,
            };
            self.statements.insert(from, statement);
        }
    }

    /// Remembers a node that has connected, and so has shown the certificate for its id.
    pub(super) fn note_visitor(&mut self, node: NodeId) {
        self.visitors.retain(|known| *known != node);
        self.visitors.truncate(Membership::MEMBERS_MAX - 1);
        self.visitors.push_front(node);
    }

    /// The statements of other nodes that `node` was removed.
    fn witnesses_against(&self, node: NodeId) -> impl Iterator<Item = &Statement> {
        // A leader that has removed itself must be heard until it has transferred its leadership.
        let counts = move |by: NodeId| by != node && !self.knows_as_removed(by);
        let statements = self.statements.iter();
        let against = statements.filter(move |(by, said)| said.removes(node) && counts(**by));
        against.map(|(_, said)| said)
    }

    fn knows_as_removed(&self, node: NodeId) -> bool {
        let raft = self.raft();
        raft.is_some_and(|raft| raft.membership().removed().contains(&node))
    }

    /// Whether a trusted witness says that `node` was removed.
    fn is_in_doubt(&self, node: NodeId) -> bool {
        self.witnesses_against(node).any(|said| said.is_trusted)
    }

    /// Whether a second witness confirms that.
    pub(super) fn is_witnessed_as_removed(&self, node: NodeId) -> bool {
        self.is_in_doubt(node) && self.witnesses_against(node).count() >= 2
    }

    /// Whether a member in this node's log is in doubt. Then this node asks all others regularly,
    /// so that their statements do not expire.
    pub(super) fn has_doubts(&self) -> bool {
        // Fast path: usually there are no statements.
        let raft = self.raft().filter(|_| !self.statements.is_empty());
        let mut members = raft
            .into_iter()
            .flat_map(|raft| raft.membership().members());
        members.any(|(member, _)| self.is_in_doubt(member.node))
    }

    /// The addresses of possible witnesses, if this node needs any. It asks only nodes that have
    /// connected to it, as real members do. So a removed node cannot make it connect to invented
    /// nodes.
    pub(super) fn witness_addresses(&self) -> NodeAddresses {
        let (is_lost, has_doubts) = (self.is_lost(), self.has_doubts());
        let counts = |said: &&Statement| is_lost || (has_doubts && said.is_trusted);
        let statements = self.statements.values().filter(counts);
        let all = statements.flat_map(|said| addresses(&said.membership));
        all.filter(|(node, _)| self.visitors.contains(node) && !self.knows_as_removed(*node))
            .collect()
    }

    /// Forgets statements whose membership is no newer than the one in the log. Also forgets old
    /// ones, because a removed node may have been added again.
    pub(super) fn expire_statements(&mut self, elapsed_ticks: u32) {
        if self.statements.is_empty() {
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
