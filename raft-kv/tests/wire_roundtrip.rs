//! Encoding and decoding returns the same value. Payloads are not copied.

use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use raft_core::{
    AppendResult, Boot, ClusterId, Entry, Envelope, HardState, Incarnation, Index, LogId, Member,
    MemberId, Membership, MembershipParts, Message, NodeId, Payload, RequestId, Sender, Snapshot,
    Term,
};
use raft_kv::api::*;
use raft_kv::wire::{self, BootstrapMessage, Formed, Hello, Metadata, RestoredState, SnapshotFile};

fn join(chunks: &[Bytes]) -> Bytes {
    chunks.concat().into()
}

fn bytes() -> impl Strategy<Value = Bytes> {
    prop_oneof![4 => vec(any::<u8>(), 0..40), 1 => vec(any::<u8>(), 1000..1100)]
        .prop_map(Bytes::from)
}

fn member() -> impl Strategy<Value = MemberId> {
    any::<(u64, u64)>().prop_map(|(node, incarnation)| MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    })
}

fn log_id() -> impl Strategy<Value = LogId> {
    any::<(u64, u64)>().prop_map(|(index, term)| LogId::new(index, term))
}

fn membership() -> impl Strategy<Value = Membership> {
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

fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        6 => bytes().prop_map(Payload::Command),
        1 => Just(Payload::Noop),
        1 => membership().prop_map(Payload::Membership),
    ]
}

fn delays(random: u64) -> raft_core::Delays {
    raft_core::Delays {
        sync_micros: (random % 3 == 1).then_some(random as u32),
        processor: raft_core::ProcessorWait {
            time_percent: (random >> 32) as u8,
            slowdown_percent: (random >> 40) as u16,
        },
    }
}

fn message() -> impl Strategy<Value = Message> {
    let id = any::<(u64, u64)>().prop_map(|(boot, number)| RequestId {
        boot: Boot(boot),
        number,
    });
    let entries = vec(
        (log_id(), payload()).prop_map(|(id, payload)| Entry { id, payload }),
        0..12,
    );
    let append = (log_id(), entries, any::<u64>());
    let snapshot =
        (log_id(), log_id(), membership()).prop_map(|(last, membership_at, membership)| Snapshot {
            last,
            membership,
            membership_at,
        });
    (id, log_id(), any::<u64>(), any::<bool>(), append, snapshot).prop_flat_map(
        |(id, last, number, granted, (prev, entries, commit), snapshot)| {
            let index = Index(number);
            let conflict = AppendResult::Conflict {
                prev: index,
                hint: last,
                has_claim: granted,
            };
            prop_oneof![
                Just(Message::PreVoteRequest { id, last }),
                Just(Message::PreVoteResponse { id, granted }),
                Just(Message::VoteRequest {
                    id,
                    last,
                    transfer: granted
                }),
                Just(Message::TimeoutNow {
                    id,
                    slow: (id.number % 2 == 1).then_some(raft_core::SlowLeader {
                        commit_rate: index.0 as u32,
                        transfers: id.number as u8
                    })
                }),
                Just(Message::NotAMember { id, at: last }),
                Just(Message::VoteResponse { id, granted }),
                Just(Message::AppendRequest {
                    id,
                    prev,
                    entries: entries.into(),
                    commit: Index(commit)
                }),
                Just(Message::AppendResponse {
                    id,
                    result: AppendResult::Matched(index)
                }),
                Just(Message::AppendResponse {
                    id,
                    result: conflict
                }),
                Just(Message::SnapshotRequest { id, snapshot }),
                Just(Message::ReadRequest { id }),
                Just(Message::ReadResponse {
                    id,
                    index: granted.then_some(index)
                }),
                Just(Message::HeartbeatRequest { id, commit: index }),
                Just(Message::HeartbeatResponse {
                    id,
                    match_index: index,
                    full: granted,
                    unusable: index.0 % 2 == 1,
                    stalls: raft_core::Stalls {
                        log_ticks: index.0 as u32,
                        driver_ticks: id.number as u32
                    },
                    delays: delays(number)
                }),
                Just(Message::AppendResponse {
                    id,
                    result: AppendResult::Full(index)
                }),
            ]
        },
    )
}

fn key_range() -> impl Strategy<Value = KeyRange> {
    prop_oneof![
        bytes().prop_map(KeyRange::Key),
        bytes().prop_map(KeyRange::Prefix),
        (bytes(), prop::option::of(bytes())).prop_map(|(from, to)| KeyRange::Range(from, to)),
    ]
}

fn condition() -> impl Strategy<Value = Condition> {
    prop_oneof![
        bytes().prop_map(Condition::absent),
        (bytes(), any::<u64>()).prop_map(|(key, revision)| Condition::mod_revision(key, revision)),
        (bytes(), bytes()).prop_map(|(key, value)| Condition::value(key, value)),
    ]
}

fn operation() -> impl Strategy<Value = Operation> {
    let put = (
        bytes(),
        bytes(),
        any::<u64>(),
        any::<bool>(),
        vec(condition(), 0..4),
    )
        .prop_map(|(key, value, lease, want_previous, conditions)| {
            Operation::Put(
                Put {
                    key,
                    value,
                    lease,
                    want_previous,
                    ..Put::default()
                },
                conditions,
            )
        });
    let delete = (key_range(), any::<bool>(), vec(condition(), 0..4)).prop_map(
        |(keys, want_previous, conditions)| {
            Operation::Delete(
                Delete {
                    keys,
                    want_previous,
                },
                conditions,
            )
        },
    );
    prop_oneof![
        4 => put,
        4 => delete,
        1 => (any::<u16>(), "[a-z0-9.-]{0,64}").prop_map(|(version, release)| Operation::SetClusterVersion(SetClusterVersion { version, release })),
    ]
}

fn command() -> impl Strategy<Value = Command> {
    (
        any::<u64>(),
        any::<u64>(),
        any::<u64>(),
        bytes(),
        prop::option::of(operation()),
    )
        .prop_map(
            |(session, sequence, first_outstanding, principal, operation)| Command {
                session,
                sequence,
                first_outstanding,
                principal,
                operation,
            },
        )
}

fn sort_by() -> impl Strategy<Value = SortBy> {
    prop::sample::select(vec![
        SortBy::Key,
        SortBy::CreateRevision,
        SortBy::ModRevision,
        SortBy::Version,
        SortBy::Value,
    ])
}

fn query() -> impl Strategy<Value = Query> {
    (
        key_range(),
        any::<u64>(),
        any::<[bool; 3]>(),
        sort_by(),
        any::<[u64; 5]>(),
    )
        .prop_map(|(keys, limit, flags, sort_by, revisions)| Query {
            keys,
            limit,
            keys_only: flags[0],
            count_only: flags[1],
            sort_by,
            reverse: flags[2],
            min_create_revision: revisions[0],
            max_create_revision: revisions[1],
            min_mod_revision: revisions[2],
            max_mod_revision: revisions[3],
            revision: revisions[4],
        })
}

fn key_value() -> impl Strategy<Value = KeyValue> {
    (
        bytes(),
        bytes(),
        any::<u64>(),
        any::<u64>(),
        any::<u64>(),
        any::<u64>(),
    )
        .prop_map(
            |(key, value, create_revision, mod_revision, version, lease)| KeyValue {
                key,
                value,
                create_revision,
                mod_revision,
                version,
                lease,
            },
        )
}

fn reply() -> impl Strategy<Value = Reply> {
    let one = || prop::option::of(key_value());
    let many = || vec(key_value(), 0..6);
    let command = prop_oneof![
        (any::<u64>(), one())
            .prop_map(|(revision, previous)| CommandReply::Put(PutReply { revision, previous })),
        (any::<u64>(), any::<u64>(), many()).prop_map(|(count, revision, previous)| {
            CommandReply::Deleted(DeleteReply {
                count,
                revision,
                previous,
            })
        }),
        (one(), any::<u64>())
            .prop_map(|(current, revision)| CommandReply::ConditionFailed { current, revision }),
    ];
    prop_oneof![
        command.prop_map(Reply::Command),
        (many(), any::<u64>(), any::<bool>())
            .prop_map(|(kvs, count, more)| Reply::Query(QueryReply { kvs, count, more })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn envelopes(
        cluster in any::<[u8; 16]>(),
        from in member(),
        to in member(),
        (boot, term) in any::<(u64, u64)>(),
        message in message(),
    ) {
        let from = Sender { member: from, boot: Boot(boot) };
        let envelope =
            Envelope { cluster: ClusterId(cluster), from, to, term: Term(term), message };
        let decoded = wire::decode_envelope(join(&wire::encode_envelope(&envelope)));
        prop_assert_eq!(decoded, Ok(envelope));
    }

    #[test]
    fn payloads(payload in payload()) {
        let (kind, bytes) = wire::encode_payload(&payload);
        prop_assert_eq!(wire::decode_payload(kind, bytes), Ok(payload));
    }

    #[test]
    fn commands(command in command()) {
        prop_assert_eq!(wire::decode_command(wire::encode_command(&command)), Ok(command));
    }

    #[test]
    fn a_write_request_contains_the_command_as_the_log_stores_it(command in command()) {
        let request = join(&wire::encode_request(&Request::Write(command.clone())));
        prop_assert_eq!(wire::command_in(&request), wire::encode_command(&command));
        prop_assert_eq!(wire::decode_request(request), Ok(Request::Write(command)));
    }

    #[test]
    fn reads(query in query(), stale in any::<bool>(), min_applied in any::<u64>()) {
        let request = Request::Read { query, stale, min_applied };
        let decoded = wire::decode_request(join(&wire::encode_request(&request)));
        prop_assert_eq!(decoded, Ok(request));
    }

    #[test]
    fn responses(
        cluster in any::<[u8; 16]>(),
        (node, revision, applied, term) in any::<(u64, u64, u64, u64)>(),
        reply in reply(),
    ) {
        let header = Header { cluster, node, revision, applied, term };
        let response = Response { header, body: Ok(reply) };
        let decoded = wire::decode_response(join(&wire::encode_response(&response)));
        prop_assert_eq!(decoded, Ok(response));
    }

    #[test]
    fn errors(text in ".{0,60}", node in any::<u64>(), kind in 0..6) {
        let error = match kind {
            0 => RequestError::Invalid(text),
            1 => RequestError::NotFormed(text),
            2 => RequestError::TooLarge { what: text, bytes: node, max: 7 },
            3 => RequestError::NotLeader { leader: Some(LeaderHint { node, address: text }) },
            4 => RequestError::DiskFull,
            _ => RequestError::Busy,
        };
        let response = Response { header: Header::default(), body: Err(error) };
        let decoded = wire::decode_response(join(&wire::encode_response(&response)));
        prop_assert_eq!(decoded, Ok(response));
    }

    #[test]
    fn bootstrap(
        from in member(),
        initial_members in btree_map(any::<u64>().prop_map(NodeId), ".{0,20}", 0..8),
        known in btree_map(any::<u64>().prop_map(NodeId), any::<u64>().prop_map(Incarnation), 0..8),
        membership in membership(),
        current in membership(),
    ) {
        let node = from.node.0;
        let incarnation = from.incarnation.0;
        let hello = BootstrapMessage::Hello(Hello {
            from,
            initial_members,
            known,
            restored: (node % 2 == 0).then(|| RestoredState {
                source: SnapshotFile {
                    last: LogId::new(node, incarnation),
                    bytes: incarnation,
                    checksum: 7,
                },
                file: SnapshotFile {
                    last: LogId::new(incarnation, 1),
                    bytes: node,
                    checksum: 8,
                },
            }),
        });
        prop_assert_eq!(wire::decode_bootstrap(wire::encode_bootstrap(&hello)), Ok(hello));
        let cluster = wire::cluster_id(&membership);
        let formed = BootstrapMessage::Formed(Formed {
            cluster,
            initial_membership: membership,
            current,
            current_at: LogId::new(node, incarnation),
        });
        prop_assert_eq!(wire::decode_bootstrap(wire::encode_bootstrap(&formed)), Ok(formed));
    }

    #[test]
    fn metadata(
        cluster in any::<[u8; 16]>(),
        term in any::<u64>(),
        voted_for in prop::option::of(member()),
        commit in any::<u64>(),
        claim in prop::option::of(log_id()),
        is_only_voter in any::<bool>(),
    ) {
        let hard_state = HardState { term: Term(term), voted_for, commit: Index(commit), claim };
        let metadata = Metadata { cluster: ClusterId(cluster), hard_state };
        prop_assert_eq!(wire::decode_metadata(wire::encode_metadata(&metadata)), Ok(metadata));
        let fallback = wire::Fallback { metadata, is_only_voter };
        prop_assert_eq!(wire::decode_fallback(wire::encode_fallback(&fallback)), Ok(fallback));
    }
}

/// Whether the inner bytes are a part of the outer ones in memory.
fn shares(inner: &Bytes, outer: &Bytes) -> bool {
    outer.as_ptr_range().contains(&inner.as_ptr())
}

fn put(value: &Bytes) -> Command {
    Command {
        session: 1,
        sequence: 1,
        first_outstanding: 1,
        principal: Bytes::new(),
        operation: Some(Operation::Put(Put::new("key", value.clone()), vec![])),
    }
}

#[test]
fn large_payloads_are_shared_and_small_ones_copied() {
    let large = Bytes::from(vec![7; 1024]);
    let small = Bytes::from(vec![8; 1023]);
    let entry = |payload: &Bytes| Entry {
        id: LogId::new(1, 1),
        payload: Payload::Command(payload.clone()),
    };
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let chunks = wire::encode_envelope(&Envelope {
        cluster: ClusterId::UNKNOWN,
        from: Sender {
            member,
            boot: Boot(1),
        },
        to: member,
        term: Term(1),
        message: Message::AppendRequest {
            id: RequestId {
                boot: Boot(1),
                number: 1,
            },
            prev: LogId::ZERO,
            entries: vec![entry(&small), entry(&small), entry(&large), entry(&small)].into(),
            commit: Index(0),
        },
    });
    assert_eq!(
        chunks.len(),
        3,
        "header with two small ones, the large one, the last small one"
    );
    assert!(shares(&chunks[1], &large));

    let request = wire::encode_request(&Request::Write(put(&large)));
    assert!(shares(&request[1], &large));
    assert_eq!(wire::encode_request(&Request::Write(put(&small))).len(), 1);
}

#[test]
fn received_payloads_share_the_memory_of_the_frame() {
    let value = Bytes::from(vec![7; 100]);
    let frame = join(&wire::encode_request(&Request::Write(put(&value))));
    let payload = wire::command_in(&frame);
    let Ok(Request::Write(command)) = wire::decode_request(frame.clone()) else {
        panic!("it is a write");
    };
    let Some(Operation::Put(Put { key, value, .. }, _)) = command.operation else {
        panic!("it is a put");
    };
    assert!(
        [&payload, &key, &value]
            .into_iter()
            .all(|part| shares(part, &frame))
    );

    // Values that are kept for long are copied.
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
    assert!(!shares(context, &bytes));
}

#[test]
fn an_inconsistent_membership_is_refused() {
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(1),
    };
    let membership = Membership::of_voters([(member, Bytes::new())]).unwrap();
    let (_, good) = wire::encode_payload(&Payload::Membership(membership));
    for (at, byte, why) in [
        (1, 65, "65 members"),
        (2, 2, "a voter that is no member"),
        (7, 2, "one voter more than there are"),
        (7, 0, "no voter"),
    ] {
        let mut bad = good.to_vec();
        bad[at] = byte;
        assert!(wire::decode_payload(2, bad.into()).is_err(), "{why}");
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

/// Nested transactions must not overflow the stack, and a long list must not use much memory.
#[test]
fn a_command_with_too_many_parts_is_refused() {
    let nested = |depth: usize| {
        let wrap = |inner, _| Transaction {
            then: vec![Step::Transaction(inner)],
            ..Transaction::default()
        };
        let all = (1..depth).fold(Transaction::default(), wrap);
        wire::encode_command(&Command {
            operation: Some(Operation::Transaction(all)),
            ..put(&Bytes::new())
        })
    };
    assert!(wire::decode_command(nested(8)).is_ok());
    assert!(wire::decode_command(nested(20)).is_err());
    // Like above, a million times: a step that is a transaction, without conditions and with one
    // step.
    let mut deep = nested(2).to_vec();
    let end = deep.split_off(deep.len() - 5);
    deep.extend([3, 0, 1].repeat(1_000_000));
    deep.extend(end);
    assert!(wire::decode_command(deep.into()).is_err());
    let many = |count| {
        let conditions = vec![Condition::absent("k"); count];
        wire::encode_command(&Command {
            operation: Some(Operation::Put(Put::new("k", ""), conditions)),
            ..put(&Bytes::new())
        })
    };
    assert!(wire::decode_command(many(wire::LIST_MAX)).is_ok());
    assert!(wire::decode_command(many(wire::LIST_MAX + 1)).is_err());
}

#[test]
fn the_header_of_a_command_can_be_read_alone() {
    let header = wire::command_header(&[9, 2, 1, 0xff]).unwrap();
    assert_eq!((header.format, header.cluster_version), (9, 0x0102));
    assert!(wire::command_header(&[9, 2]).is_err());
}
