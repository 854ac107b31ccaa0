//! Forged messages from a non-member that has the key of a removed member.

use raft_core::{
    Boot, Entry, Envelope, Incarnation, LogId, MemberId, Message, NodeId, Payload, Raft, RequestId,
    Sender, Term, repair,
};

use crate::app::App;
use crate::invariants::Violation;
use crate::world::{Checked, World};

/// A node that no membership has ever contained.
const UNKNOWN_NODE: NodeId = NodeId(99);

impl<A: App> World<A> {
    /// Sends a forged message from a non-member. It poses as the leader of a later term, as the
    /// target of a leadership transfer, or as a member that responds. A node that knows better must
    /// ignore it.
    pub(crate) fn send_forged_message(&mut self, host: usize, amount: u64) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };
        let replica = &mut process.replica;
        let (to, Some(raft)) = (replica.identity(), replica.raft()) else {
            return Ok(());
        };

        // A node that is no member may be added by anyone, and one without a leader may have to
        // follow anyone.
        if raft.status().member_role.is_none() || raft.leader().is_none() {
            return Ok(());
        }

        // The removed node may have been added again. Then another member has told this node about
        // it.
        let is_member = |node: NodeId| {
            let mut memberships = self.checks.possible_memberships();
            repair::may_know_as_member(raft, node)
                || raft.leader() == Some(node)
                || memberships.any(|all| all.member(node).is_some())
        };
        let removed = raft.membership().removed().last().copied();
        let from = removed
            .filter(|node| !is_member(*node))
            .unwrap_or(UNKNOWN_NODE);

        let state = |raft: &Raft| {
            let role = raft.status().member_role;
            (raft.term(), raft.leader(), raft.last(), raft.commit(), role)
        };
        let before = state(raft);

        let term = raft.term().next();
        let message = forged_message(raft.last(), term, to.boot, amount);
        // A sole voter takes an unknown leader as proof of a fork. `SECURITY.md` names this
        // exception.
        let is_unknown_leader =
            from == UNKNOWN_NODE && matches!(message, Message::AppendEntries { .. });
        if is_unknown_leader && raft.membership().is_only_voter(to.member) {
            return Ok(());
        }

        replica.receive(Envelope {
            cluster: to.cluster,
            from: Sender {
                member: MemberId {
                    node: from,
                    incarnation: Incarnation(amount),
                },
                boot: Boot(1),
            },
            to: to.member,
            term,
            message,
        });

        let after = replica.raft().map(state);
        self.schedule_round(host);

        if after == Some(before) {
            return Ok(());
        }

        Err(Violation {
            invariant: "no message of a stranger changes a node",
            what: format!(
                "node {}, with a message of node {from}: {before:?} became {after:?}",
                host + 1
            ),
        })
    }
}

/// A message of this term, to a node whose log ends with `last`.
fn forged_message(last: LogId, term: Term, boot: Boot, amount: u64) -> Message {
    let id = RequestId {
        boot: Boot(1),
        number: 1,
    };
    let next = LogId {
        index: last.index.next(),
        term,
    };
    // The node has sent a request with this number, or a higher one.
    let asked = RequestId { boot, number: 0 };

    match amount % 4 {
        0 => Message::AppendEntries {
            id,
            prev: last,
            entries: vec![Entry {
                id: next,
                payload: Payload::Noop,
            }]
            .into(),
            commit: next.index,
        },
        1 => Message::RequestVote {
            id,
            last: next,
            transfer: true,
        },
        2 => Message::NotAMember {
            id: asked,
            at: next,
        },
        _ => Message::ReadIndexResponse {
            id: asked,
            index: None,
        },
    }
}
