//! Renames requests in nodes and messages, so that equivalent states become equal.
//!
//! The core only asks whether a response belongs to its current boot. So every process has the same
//! boot here, and a restart renames all earlier requests of its node to [`OUTDATED`].

use raft_core::test_hooks::RequestNumbers;
use raft_core::{Boot, MemberId, NodeId, RequestId};

use super::{DraftState, World};
use crate::node::Node;

/// Any request of an earlier boot.
pub(super) const OUTDATED: RequestId = RequestId {
    boot: Boot(0),
    number: 0,
};

/// The reason why the requests of a node get new ids.
#[derive(Clone, Copy)]
pub(super) enum Renaming<'a> {
    Restarted,
    Renumbered(&'a RequestNumbers),
}

impl Renaming<'_> {
    /// The new id of a request to `peer`.
    fn apply(self, id: RequestId, peer: NodeId) -> RequestId {
        match self {
            Self::Restarted => OUTDATED,
            Self::Renumbered(numbers) => RequestId {
                number: numbers.rename(peer, id.number),
                ..id
            },
        }
    }
}

impl World {
    /// Renames the requests of the node `requester` in messages and in other nodes. Its own step
    /// has already renamed them in its state.
    pub(super) fn rename(
        &mut self,
        draft: &mut DraftState,
        requester: usize,
        renaming: Renaming<'_>,
    ) {
        for message in &mut draft.messages {
            *message = self.rename_message(*message, requester, renaming);
        }
        for (at, node) in draft.nodes.iter_mut().enumerate() {
            if at != requester {
                *node = self.rename_node(*node, requester, renaming);
            }
        }
    }

    fn rename_message(&mut self, message: u32, requester: usize, renaming: Renaming<'_>) -> u32 {
        let facts = self.messages.facts(message);
        if facts.requester != self.members[requester] {
            return message;
        }

        let from = facts.from.node;
        let to = self.members[facts.to].node;
        let peer = if facts.requester == facts.from {
            to
        } else {
            from
        };
        let request = renaming.apply(facts.request, peer);
        if request == facts.request {
            return message;
        }

        let key = (message, request);
        if let Some(&cached) = self.renamed_messages.get(&key) {
            return cached;
        }

        let mut envelope = self.messages.get(message).clone();
        let (_, id) = envelope.request_id_mut();
        *id = request;

        let number = self.intern_message(envelope);
        self.renamed_messages.insert(key, number);
        number
    }

    fn rename_node(&mut self, node: u32, requester: usize, renaming: Renaming<'_>) -> u32 {
        let holder = self.nodes.facts(node);
        let peer = holder.facts.status.identity.member.node;
        let rename = |id: &RequestId| renaming.apply(*id, peer);

        let requests = &holder.requests[requester];
        if requests.iter().all(|id| rename(id) == *id) {
            return node;
        }

        let key = (node, requester, requests.iter().map(rename).collect());
        if let Some(&cached) = self.renamed_nodes.get(&key) {
            return cached;
        }

        let mut renamed = self.nodes.get(node).clone();
        let member = self.members[requester];
        renamed
            .raft
            .rename_requests_of(member, &mut |id| *id = rename(id));

        let number = self.intern_node(renamed);
        self.renamed_nodes.insert(key, number);
        number
    }
}

/// The requests of `member` that `node` stores.
pub(super) fn requests(node: &Node, member: MemberId) -> Vec<RequestId> {
    let mut requests = Vec::new();
    let mut raft = node.raft.clone();
    raft.rename_requests_of(member, &mut |id| requests.push(*id));
    requests
}
