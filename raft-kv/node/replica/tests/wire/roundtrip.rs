//! Encoding and decoding returns the same value. Payloads are not copied.

use bytes::Bytes;
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use raft_core::{
    AppendResult, Boot, ClusterId, Entry, Envelope, HardState, Incarnation, Index, LogId, MemberId,
    Message, NodeId, Payload, RequestId, Sender, Snapshot, Term,
};
use raft_node_machine::wire::{ADDRESS_BYTES_MAX, RestoredState, SnapshotFile, cluster_id};
use raft_node_protocol::release::Release;
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::wire::{self, BootstrapMessage, Formed, Hello, Metadata};
use xtask_testing::hex;
use xtask_testing::wire::join;
use xtask_testing::wire::strategies::{membership, payload};

fn member() -> impl Strategy<Value = MemberId> {
    any::<(u64, u64)>().prop_map(|(node, incarnation)| MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    })
}

fn log_id() -> impl Strategy<Value = LogId> {
    any::<(u64, u64)>().prop_map(|(index, term)| LogId::new(index, term))
}

fn delays(random: u64) -> raft_core::health::Delays {
    raft_core::health::Delays {
        sync_micros: (random % 3 == 1).then_some(random as u32),
        cpu: raft_core::health::CpuWait {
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
                Just(Message::PreVote { id, last }),
                Just(Message::PreVoteResponse { id, granted }),
                Just(Message::RequestVote {
                    id,
                    last,
                    transfer: granted
                }),
                Just(Message::TimeoutNow {
                    id,
                    slow: (id.number % 2 == 1).then_some(raft_core::health::SlowLeader {
                        commit_rate: index.0 as u32,
                        transfers: id.number as u8
                    })
                }),
                Just(Message::NotAMember { id, at: last }),
                Just(Message::SurveyRequest { id }),
                Just(Message::RequestVoteResponse { id, granted }),
                Just(Message::AppendEntries {
                    id,
                    prev,
                    entries: entries.into(),
                    commit: Index(commit)
                }),
                Just(Message::AppendEntriesResponse {
                    id,
                    result: AppendResult::Matched(index)
                }),
                Just(Message::AppendEntriesResponse {
                    id,
                    result: conflict
                }),
                Just(Message::InstallSnapshot { id, snapshot }),
                Just(Message::ReadIndex { id }),
                Just(Message::ReadIndexResponse {
                    id,
                    index: granted.then_some(index)
                }),
                Just(Message::Heartbeat { id, commit: index }),
                Just(Message::HeartbeatResponse {
                    id,
                    match_index: index,
                    full: granted,
                    unusable: index.0 % 2 == 1,
                    stalls: raft_core::health::Stalls {
                        log_ticks: index.0 as u32,
                        driver_ticks: id.number as u32
                    },
                    delays: delays(number)
                }),
                Just(Message::AppendEntriesResponse {
                    id,
                    result: AppendResult::Full(index)
                }),
            ]
        },
    )
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn envelopes_round_trip(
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
    fn bootstrap_messages_round_trip(
        from in member(),
        initial_members in btree_map(any::<u64>().prop_map(NodeId), ".{0,20}", 0..8),
        known_incarnations in btree_map(
            any::<u64>().prop_map(NodeId),
            any::<u64>().prop_map(Incarnation),
            0..8,
        ),
        membership in membership(),
        current_membership in membership(),
    ) {
        let node = from.node.0;
        let incarnation = from.incarnation.0;
        let hello = BootstrapMessage::Hello(Hello {
            from,
            initial_members,
            known_incarnations,
            clock_micros: (node % 4 == 0).then_some(incarnation),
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
        let cluster = cluster_id(&membership);
        let formed = BootstrapMessage::Formed(Formed {
            cluster,
            initial_membership: membership,
            current_membership,
            current_membership_at: LogId::new(node, incarnation),
        });
        prop_assert_eq!(wire::decode_bootstrap(wire::encode_bootstrap(&formed)), Ok(formed));
    }

    #[test]
    fn log_metadata_and_fallback_round_trip(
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
        let fallback = wire::FallbackMetadata { metadata, is_only_voter };
        prop_assert_eq!(wire::decode_fallback(wire::encode_fallback(&fallback)), Ok(fallback));
    }
}

/// Whether the inner bytes are a part of the outer ones in memory.
fn shares_memory(inner: &Bytes, outer: &Bytes) -> bool {
    outer.as_ptr_range().contains(&inner.as_ptr())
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
        message: Message::AppendEntries {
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
    assert!(shares_memory(&chunks[1], &large));
}

#[test]
fn the_context_of_a_member_begins_with_its_address() {
    let countdown = wire::ReplacementCountdown {
        set_after_index: 9,
        pause_ms: 300,
        cooldown_ms: 4,
    };
    for (is_standby, countdown, golden) in [
        (false, wire::ReplacementCountdown::default(), "623a32"),
        (
            true,
            wire::ReplacementCountdown::default(),
            "623a32000101000000",
        ),
        (false, countdown, "623a3200010009ac0204"),
    ] {
        let context = wire::MemberContext {
            address: "b:2".into(),
            is_standby,
            countdown,
        };
        let bytes = context.encode();
        assert_eq!(hex(&bytes), golden);
        assert_eq!(wire::MemberContext::decode(&bytes), Ok(context));
        for length in 4..bytes.len() {
            assert!(wire::MemberContext::decode(&bytes.slice(..length)).is_err());
        }
    }
}

/// An older release must understand the handshake of a newer one.
#[test]
fn node_info_of_a_newer_release_decodes() {
    let mut release = Release::new("1.2.0", 513);
    release.toolkit_version_max = 9;
    let info = wire::NodeInfo {
        release,
        address: "b:2".to_owned(),
        process_id: 0xa1b2,
    };
    let bytes = wire::encode_node_info(&info);
    assert_eq!(
        hex(&bytes),
        "01010205312e322e300300623a3209b2a1000000000000"
    );

    let mut later = bytes.to_vec();
    later[0] = 7;
    later.extend_from_slice(b"more");
    for bytes in [bytes, later.into()] {
        assert_eq!(wire::decode_node_info(bytes), Ok(info.clone()));
    }
    for cut in [
        "",
        "01",
        "010102",
        "01010205312e",
        "01010205312e322e300300623a",
        "01010205312e322e300300623a32",
        "01010205312e322e300300623a3209",
    ] {
        let bytes: Vec<u8> = (0..cut.len() / 2)
            .map(|at| u8::from_str_radix(&cut[2 * at..2 * at + 2], 16).unwrap())
            .collect();
        let error = wire::decode_node_info(bytes.into());
        assert!(
            matches!(error, Err(DecodeError::Truncated { .. })),
            "{error:?}"
        );
    }
    // The name is written to this node's log and to terminals.
    let loud = wire::encode_node_info(&wire::NodeInfo {
        release: Release::new(format!("a\x1b[31m{}", "é".repeat(100)), 1),
        ..info
    });
    let read = wire::decode_node_info(loud).unwrap().release;
    assert!(
        read.name.starts_with("a[31m") && read.name.len() <= 64,
        "{read:?}"
    );
}

#[test]
fn invalid_address_in_node_info_decodes_as_empty() {
    let too_long = vec![b'a'; ADDRESS_BYTES_MAX + 1];
    let not_utf8 = b"\xff:1".to_vec();

    for address in [too_long, not_utf8] {
        // The format, the version, and an empty name.
        let mut bytes = vec![1, 1, 0, 0];
        bytes.extend(u16::try_from(address.len()).unwrap().to_le_bytes());
        bytes.extend(address);
        // The toolkit version, and the process id.
        bytes.push(1);
        bytes.extend([0; 8]);

        let decoded = wire::decode_node_info(bytes.into()).unwrap();
        assert_eq!(decoded.address, "");
    }
}
