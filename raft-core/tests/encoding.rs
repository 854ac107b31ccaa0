//! Tests the serde encodings of the core's types, and the text form of a member id.

use std::convert::Infallible;

use bytes::Bytes;
use postcard::{from_bytes, to_vec};
use proptest::prelude::*;
use raft_core::health::{CpuWait, Delays, SlowLeader, Stalls};
use raft_core::*;

use crate::attack::{self, Input, member};

/// A joint membership in which no list is empty.
fn joint_membership_parts() -> MembershipParts {
    let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect();
    let member_of = |node| (NodeId(node), Member::new(Incarnation(node), "x".into()));
    MembershipParts {
        members: [1, 2, 3].map(member_of).into(),
        voters: nodes(&[1, 3]),
        outgoing: nodes(&[1, 2]),
        demoted: nodes(&[2]),
        replaced: vec![member(3, 7)],
        removed: nodes(&[9, 8]),
    }
}

fn append() -> Envelope {
    let payloads = [
        Payload::Noop,
        Payload::Command("set".into()),
        Payload::Membership(Membership::from_parts(joint_membership_parts()).unwrap()),
    ];
    let entry = |(index, payload)| Entry {
        id: LogId::new(index, 1),
        payload,
    };
    Envelope {
        cluster: attack::CLUSTER,
        from: Sender {
            member: member(2, 2),
            boot: Boot(1),
        },
        to: member(1, 1),
        term: Term(1),
        message: Message::AppendEntries {
            id: RequestId {
                boot: Boot(1),
                number: 300,
            },
            prev: LogId::new(1, 1),
            entries: (2..).zip(payloads).map(entry).collect(),
            commit: Index(1),
        },
    }
}

#[test]
fn membership_round_trips_through_its_parts() {
    assert_eq!(
        Membership::from_parts(joint_membership_parts())
            .unwrap()
            .to_parts(),
        joint_membership_parts()
    );
}

/// Every variant of a message, with a different value in each field.
fn messages() -> Vec<Message> {
    let id = RequestId {
        boot: Boot(1),
        number: 300,
    };
    let last = LogId::new(9, 4);
    let earlier = LogId::new(7, 3);
    let index = Index(5);

    let snapshot = Snapshot {
        last,
        membership: Membership::from_parts(joint_membership_parts()).unwrap(),
        membership_at: earlier,
    };
    let cpu = CpuWait {
        time_percent: 14,
        slowdown_percent: 15,
    };
    let heartbeat_response = Message::HeartbeatResponse {
        id,
        match_index: index,
        full: true,
        unusable: false,
        stalls: Stalls {
            log_ticks: 11,
            driver_ticks: 12,
        },
        delays: Delays {
            sync_micros: Some(13),
            cpu,
        },
    };
    let slow = Some(SlowLeader {
        commit_rate: 11,
        transfers: 12,
    });
    let report = Box::new(LogReport {
        last,
        committed: earlier,
        acknowledged: index,
        leader: Some(NodeId(2)),
    });
    let append_response = |result| Message::AppendEntriesResponse { id, result };
    let granted = true;
    let transfer = true;

    vec![
        Message::PreVote { id, last },
        Message::PreVoteResponse { id, granted },
        Message::RequestVote { id, last, transfer },
        Message::RequestVoteResponse { id, granted },
        append().message,
        Message::InstallSnapshot { id, snapshot },
        append_response(AppendResult::Matched(index)),
        append_response(AppendResult::Full(index)),
        append_response(AppendResult::Conflict {
            prev: index,
            hint: last,
            has_claim: true,
        }),
        Message::ReadIndex { id },
        Message::ReadIndexResponse {
            id,
            index: Some(index),
        },
        Message::NotAMember { id, at: last },
        Message::Heartbeat { id, commit: index },
        heartbeat_response,
        Message::TimeoutNow { id, slow },
        Message::SurveyRequest { id },
        Message::SurveyResponse { id, report },
    ]
}

/// postcard pins the order and the types of the fields, and JSON pins their names.
fn encodings(value: &impl serde::Serialize) -> String {
    let json = serde_json::to_string(value).unwrap();
    format!("{json}\n{:?}\n", to_vec(value).unwrap())
}

/// Applications store and send these bytes. Only append to `encodings.txt`, and change no line.
#[test]
fn the_encoding_is_stable() {
    let hard_state = HardState {
        term: Term(5),
        voted_for: Some(member(2, 3)),
        commit: Index(9),
        claim: Some(LogId::new(11, 4)),
    };
    let identity = Identity {
        cluster: attack::CLUSTER,
        member: member(2, 3),
        boot: Boot(4),
    };

    let mut all = [
        encodings(&hard_state),
        encodings(&identity),
        encodings(&append()),
    ]
    .concat();
    all.extend(messages().iter().map(encodings));

    assert!(
        all.lines().eq(include_str!("encodings.txt").lines()),
        "the encodings are now:\n{all}"
    );
}

#[test]
fn golden_encodings_include_the_last_message_variant() {
    let newest = to_vec(messages().last().unwrap()).unwrap()[0];
    let mut next = [0; 64];
    next[0] = newest + 1;

    assert!(from_bytes::<Message>(&next).is_err());
}

#[test]
fn decoding_rejects_an_invalid_membership() {
    for voters in [vec![], vec![NodeId(1), NodeId(1)], vec![NodeId(4)]] {
        let bytes = to_vec(&MembershipParts {
            voters,
            ..joint_membership_parts()
        })
        .unwrap();

        assert!(from_bytes::<MembershipParts>(&bytes).is_ok());
        assert!(from_bytes::<Membership>(&bytes).is_err());
    }
}

/// With postcard, a byte string and a sequence of bytes have the same encoding. But it asks for
/// space once for a string, and once for each element of a sequence.
#[test]
fn command_is_encoded_as_one_byte_string() {
    struct CountWrites(usize);

    impl postcard::ser_flavors::Flavor for CountWrites {
        type Output = usize;
        type PushError = Infallible;
        type FinalizeError = Infallible;

        fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
            self.try_extend(&[byte])
        }

        fn try_extend(&mut self, _: &[u8]) -> Result<(), Infallible> {
            self.0 += 1;
            Ok(())
        }

        fn finalize(self) -> Result<usize, Infallible> {
            Ok(self.0)
        }
    }

    let command = Payload::Command(Bytes::from(vec![1; 1000]));
    let writes = postcard::serialize_with_flavor(&command, CountWrites(0));

    // The variant, the two bytes of the length, and the content.
    assert_eq!(writes, Ok(4));
}

#[test]
fn decoding_rejects_a_huge_length_without_allocating() {
    let mut bytes = to_vec(&u64::MAX).unwrap();
    bytes.extend([1, 1, 0]);

    assert!(from_bytes::<Entries>(&bytes).is_err());
    assert!(from_bytes::<Membership>(&bytes).is_err());
}

#[test]
fn a_member_id_is_parsed_as_it_is_printed() {
    for id in [member(1, 1), member(12, 0x9f3a), member(u64::MAX, u64::MAX)] {
        assert_eq!(id.to_string().parse(), Ok(id));
    }
    for text in [
        "",
        "n1",
        "1#2",
        "n#2",
        "n1#",
        "n1#g",
        "n1#2#3",
        "n1#10000000000000000",
    ] {
        assert_eq!(text.parse::<MemberId>(), Err(ParseMemberIdError), "{text}");
    }
}

proptest! {
    #[test]
    fn every_message_round_trips(bytes in prop::collection::vec(any::<u8>(), 0..400)) {
        for input in attack::decode(&bytes) {
            let Input::ReceiveFromMember(_, _, message) = input else { continue };

            match from_bytes::<Message>(&to_vec(&message).unwrap()) {
                Ok(decoded) => prop_assert_eq!(decoded, message),
                // The attacker also sends memberships without voters.
                Err(_) => prop_assert!(has_invalid_membership(&message)),
            }
        }
    }

    #[test]
    fn corrupt_envelope_bytes_cause_no_panic(
        changes in prop::collection::vec(any::<(usize, u8)>(), 1..4),
    ) {
        let mut bytes = to_vec(&append()).unwrap();
        for (at, byte) in changes {
            let at = at % bytes.len();
            bytes[at] = byte;
        }

        if let Ok(envelope) = from_bytes::<Envelope>(&bytes) {
            attack::run(&[Input::Receive(envelope), Input::Drain(100)]);
        }
    }
}

fn has_invalid_membership(message: &Message) -> bool {
    let empty = attack::empty_membership();
    match message {
        Message::InstallSnapshot { snapshot, .. } => snapshot.membership == empty,
        Message::AppendEntries { entries, .. } => {
            let payload = Payload::Membership(empty);
            entries.iter().any(|entry| entry.payload == payload)
        }
        _ => false,
    }
}
