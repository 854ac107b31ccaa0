//! Random memberships and payloads. The tests of the replica include this module too.

use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use raft_core::{Incarnation, Member, MemberId, Membership, MembershipParts, NodeId, Payload};

fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![4 => vec(any::<u8>(), 0..40), 1 => vec(any::<u8>(), 1000..1100)]
        .prop_map(Bytes::from)
}

pub(crate) fn membership() -> impl Strategy<Value = Membership> {
    let member = (
        any::<u64>(),
        vec(any::<u8>(), 0..50),
        0_u8..3,
        any::<bool>(),
    );
    let members = btree_map(1_u64.., member, 1..10);
    (members, any::<[u64; 4]>()).prop_map(|(members, [voters, outgoing, demoted, replaced])| {
        let nodes: Vec<NodeId> = members.keys().map(|&node| NodeId(node)).collect();
        let pick = |mask: u64| {
            nodes
                .iter()
                .enumerate()
                .filter(move |(at, _)| mask >> at & 1 == 1)
                .map(|(_, n)| *n)
        };
        // A membership needs at least one voter.
        let first = nodes.first().copied().filter(|_| voters & 1 == 0);
        let members =
            members
                .into_iter()
                .map(|(node, (incarnation, context, priority, promote))| {
                    let mut member = Member::new(Incarnation(incarnation), context.into());
                    member.priority = priority;
                    member.promote = promote;
                    (NodeId(node), member)
                });
        let mut parts = MembershipParts {
            members: members.collect(),
            voters: pick(voters).chain(first).collect(),
            outgoing: pick(outgoing).collect(),
            ..MembershipParts::default()
        };
        for (node, member) in &mut parts.members {
            member.promote &= !parts.voters.contains(node);
            if pick(replaced).any(|n| n == *node) && !parts.outgoing.contains(node) {
                let incarnation = Incarnation(member.incarnation.0 ^ 1);
                let node = *node;
                parts.replaced.push(MemberId { node, incarnation });
            }
        }
        parts.demoted = pick(demoted & outgoing & !voters & !1).collect();
        Membership::from_parts(parts).expect("it is a membership")
    })
}

pub(crate) fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        6 => bytes().prop_map(Payload::Command),
        1 => Just(Payload::Noop),
        1 => membership().prop_map(Payload::Membership),
    ]
}
