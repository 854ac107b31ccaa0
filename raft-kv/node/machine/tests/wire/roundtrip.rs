//! Encoding and decoding returns the same value. Payloads are not copied.

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::{Incarnation, Member, MemberId, Membership, MembershipParts, NodeId, Payload};
use raft_node_machine::wire;
use xtask_testing::wire::strategies::payload;

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn entry_payloads_round_trip(payload in payload()) {
        let (kind, bytes) = wire::encode_payload(&payload);
        prop_assert_eq!(wire::decode_payload(kind, bytes), Ok(payload));
    }
}

/// It is kept for long, and must not keep the frame in memory.
#[test]
fn decoded_membership_does_not_share_memory_with_the_frame() {
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let membership = Membership::of_voters([(member, "address".into())]).unwrap();
    let (kind, bytes) = wire::encode_payload(&Payload::Membership(membership));
    let Ok(Payload::Membership(membership)) = wire::decode_payload(kind, bytes.clone()) else {
        panic!("it is a membership");
    };
    let (_, context) = membership.members().next().unwrap();
    assert!(!bytes.as_ptr_range().contains(&context.as_ptr()));
}

#[test]
fn inconsistent_membership_is_rejected() {
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let membership = Membership::of_voters([(member, Bytes::new())]).unwrap();
    let (_, valid) = wire::encode_payload(&Payload::Membership(membership));
    for (at, byte, defect) in [
        (1, 65, "65 members"),
        (2, 2, "a voter that is no member"),
        (7, 2, "one voter more than there are"),
        (7, 0, "no voter"),
    ] {
        let mut invalid = valid.to_vec();
        invalid[at] = byte;
        assert!(wire::decode_payload(2, invalid.into()).is_err(), "{defect}");
    }
}

/// The id of a cluster is a hash of its first membership.
#[test]
fn equal_memberships_have_equal_encodings() {
    let nodes = [1, 2, 3].map(NodeId);
    let encode = |nodes: Vec<NodeId>| {
        let member = |&node: &NodeId| (node, Member::new(Incarnation(node.0), Bytes::new()));
        let membership = Membership::from_parts(MembershipParts {
            members: nodes.iter().map(member).collect(),
            voters: nodes.clone(),
            outgoing: nodes,
            ..MembershipParts::default()
        });
        wire::encode_payload(&Payload::Membership(membership.unwrap()))
    };
    let reversed = nodes.iter().rev().copied().collect();
    assert_eq!(encode(nodes.to_vec()), encode(reversed));
}

#[test]
fn payloads_are_stored_with_their_record_kind() {
    let command = Payload::Command("command".into());
    assert_eq!(wire::encode_payload(&command), (0, "command".into()));
    assert_eq!(wire::decode_payload(0, "command".into()), Ok(command));
    assert_eq!(wire::encode_payload(&Payload::Noop), (1, "".into()));
    assert_eq!(wire::decode_payload(1, "".into()), Ok(Payload::Noop));
    assert!(wire::decode_payload(1, "x".into()).is_err());
    assert!(wire::decode_payload(3, "".into()).is_err());
}

#[test]
fn the_id_of_a_cluster_depends_only_on_its_first_membership() {
    let initial_membership = |incarnation| {
        let id = MemberId {
            node: NodeId(1),
            incarnation: Incarnation(incarnation),
        };
        Membership::of_voters([(id, "a:1".into())]).unwrap()
    };
    let id = wire::cluster_id(&initial_membership(0x11));
    assert_eq!(id.to_string(), "d5c4371787e38c2e7d9e0ee54d433deb");
    assert_eq!(id, wire::cluster_id(&initial_membership(0x11)));
    assert_ne!(id, wire::cluster_id(&initial_membership(0x12)));
}
