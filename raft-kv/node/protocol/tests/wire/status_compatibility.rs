//! The status of a newer or an older release can be decoded.

use raft_node_protocol::*;
use serde_json::{Value, json};

/// Decodes a response of this kind, whose content has these named fields.
fn decode(kind: u8, fields: &Value) -> Reply<Opaque> {
    let start = [&[wire::VERSION, kind][..], &[0; 20]].concat();
    let body = cbor4ii::serde::to_vec(start, fields).unwrap();
    wire::decode_response(body.into()).unwrap().body.unwrap()
}

fn member(id: u64) -> MemberStatus {
    let mut member = MemberStatus::default();
    member.id = id;
    member
}

#[test]
fn unknown_fields_of_a_status_are_skipped_and_missing_ones_have_their_defaults() {
    let of_another_release = json!({
        "a_new_field": { "with": ["any", { "shape": -1.5 }] },
        "id": 3,
        "role": "witness",
        "access": "ReadOnly",
        "activity": { "a_new_rate": 1, "reads": 7 },
        "members": [{ "id": 4, "zone": "west" }],
        "alarms": [{ "member": 3, "kind": "Overheated" }],
        "store": { "a_new_count": 1 },
        "term": 9,
    });

    let mut expected = NodeStatus::default();
    expected.id = 3;
    expected.role = NodeRole::Unknown;
    expected.access = Some(AccessMode::Unknown);
    expected.activity.reads = 7;
    expected.members = vec![member(4)];
    expected.store = Some(StoreCounts::default());
    expected.term = 9;
    assert_eq!(
        decode(2, &of_another_release),
        Reply::Status(expected.into())
    );
}

#[test]
fn unknown_fields_of_a_members_reply_are_skipped() {
    let newer = json!({ "changed": true, "members": [{ "id": 4, "zone": "west" }], "at": 8 });

    let expected = AdminReply::Members {
        changed: true,
        members: vec![member(4)],
    };
    assert_eq!(decode(3, &newer), Reply::Admin(expected));
}

/// `ProblemKind` is missing here, because a status encodes its variants by position.
#[test]
fn encoded_names_of_the_enum_variants_in_a_status_do_not_change() {
    use NodeRole::{Candidate, Follower, Forming, Leader, Learner};

    assert_eq!(
        json!([Forming, Learner, Follower, Candidate, Leader]),
        json!(["forming", "learner", "follower", "candidate", "leader"])
    );
    assert_eq!(
        json!([AccessMode::AuthDisabled, AccessMode::AuthEnabled]),
        json!(["Open", "Closed"])
    );
    assert_eq!(
        json!([AlarmKind::NoSpace, AlarmKind::Corrupt]),
        json!(["NoSpace", "Corrupt"])
    );
}
