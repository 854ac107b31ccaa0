//! Sample messages between members, with their golden bytes.

use super::*;

fn envelope(message: Message) -> Value {
    Value::Envelope(Envelope {
        cluster: ClusterId(*b"cluster-identity"),
        from: Sender {
            member: member(1, 0x11),
            boot: Boot(3),
        },
        to: member(2, 0x22),
        term: Term(7),
        message,
    })
}

pub(super) fn votes() -> Vec<Sample> {
    let last = LogId::new(5, 6);
    vec![
        (
            "pre-vote request",
            envelope(Message::PreVote { id: ID, last }),
            "01 01 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0500000000000000 0600000000000000",
        ),
        (
            "pre-vote response",
            envelope(Message::PreVoteResponse {
                id: ID,
                granted: true,
            }),
            "01 02 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 01",
        ),
        (
            "vote request",
            envelope(Message::RequestVote {
                id: ID,
                last,
                transfer: true,
            }),
            "01 03 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0500000000000000 0600000000000000 01",
        ),
        (
            "timeout now",
            envelope(Message::TimeoutNow {
                id: ID,
                slow: Some(raft_core::health::SlowLeader {
                    commit_rate: 0x300,
                    transfers: 2,
                }),
            }),
            "01 0a 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 01 00030000 02",
        ),
        (
            "not a member",
            envelope(Message::NotAMember { id: ID, at: last }),
            "01 0d 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0500000000000000 0600000000000000",
        ),
        (
            "vote response",
            envelope(Message::RequestVoteResponse {
                id: ID,
                granted: false,
            }),
            "01 04 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 00",
        ),
    ]
}

pub(super) fn conflicts() -> Vec<Sample> {
    let last = LogId::new(5, 6);
    vec![
        (
            "append response: conflict, with a claim",
            envelope(Message::AppendEntriesResponse {
                id: ID,
                result: AppendResult::Conflict {
                    prev: Index(8),
                    hint: last,
                    has_claim: true,
                },
            }),
            "01 06 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 03 0800000000000000 0500000000000000 0600000000000000",
        ),
        (
            "append response: conflict",
            envelope(Message::AppendEntriesResponse {
                id: ID,
                result: AppendResult::Conflict {
                    prev: Index(8),
                    hint: last,
                    has_claim: false,
                },
            }),
            "01 06 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 01 0800000000000000 0500000000000000 0600000000000000",
        ),
    ]
}

pub(super) fn appends() -> Vec<Sample> {
    let last = LogId::new(5, 6);
    let entries = vec![
        Entry {
            id: LogId::new(6, 6),
            payload: Payload::Noop,
        },
        Entry {
            id: LogId::new(7, 7),
            payload: Payload::Command("command".into()),
        },
        Entry {
            id: LogId::new(8, 7),
            payload: Payload::Membership(membership()),
        },
    ];
    vec![
        (
            "append request",
            envelope(Message::AppendEntries {
                id: ID,
                prev: last,
                entries: entries.into(),
                commit: Index(4),
            }),
            "01 05 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0500000000000000 0600000000000000 0400000000000000 03000000 \
                0600000000000000 0600000000000000 01 00000000 0700000000000000 0700000000000000 00 \
                07000000 0800000000000000 0700000000000000 02 1f000000 636f6d6d616e64 \
                01 03 0111 03613a31 0000 0222 03623a32 0000 0333 00 0000 \
                02 01 02 01 01 00 00 00",
        ),
        (
            "append response: matched",
            envelope(Message::AppendEntriesResponse {
                id: ID,
                result: AppendResult::Matched(Index(8)),
            }),
            "01 06 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 00 0800000000000000",
        ),
        (
            "snapshot request",
            envelope(Message::InstallSnapshot {
                id: ID,
                snapshot: Snapshot {
                    last: LogId::new(8, 7),
                    membership: membership(),
                    membership_at: last,
                },
            }),
            "01 09 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0800000000000000 0700000000000000 0500000000000000 0600000000000000 \
                1f000000 01 03 0111 03613a31 0000 0222 03623a32 0000 0333 00 0000 \
                02 01 02 01 01 00 00 00",
        ),
    ]
}

pub(super) fn heartbeats() -> Vec<Sample> {
    vec![
        (
            "heartbeat request",
            envelope(Message::Heartbeat {
                id: ID,
                commit: Index(4),
            }),
            "01 07 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0400000000000000",
        ),
        (
            "heartbeat response",
            envelope(Message::HeartbeatResponse {
                id: ID,
                match_index: Index(4),
                full: false,
                unusable: false,
                stalls: raft_core::health::Stalls {
                    log_ticks: 0x70,
                    driver_ticks: 0x71,
                },
                delays: raft_core::health::Delays {
                    sync_micros: Some(0x500),
                    cpu: raft_core::health::CpuWait {
                        time_percent: 0x60,
                        slowdown_percent: 0x700,
                    },
                },
            }),
            "01 08 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0400000000000000 00 00 70000000 71000000 01 00050000 60 0007",
        ),
    ]
}

pub(super) fn full_disks_and_reads() -> Vec<Sample> {
    vec![
        (
            "heartbeat response: full",
            envelope(Message::HeartbeatResponse {
                id: ID,
                match_index: Index(4),
                full: true,
                unusable: false,
                stalls: raft_core::health::Stalls::default(),
                delays: raft_core::health::Delays::default(),
            }),
            "01 08 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0400000000000000 01 00 00000000 00000000 00 00000000 00 0000",
        ),
        (
            "append response: full",
            envelope(Message::AppendEntriesResponse {
                id: ID,
                result: AppendResult::Full(Index(8)),
            }),
            "01 06 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 02 0800000000000000",
        ),
        (
            "read request",
            envelope(Message::ReadIndex { id: ID }),
            "01 0b 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000",
        ),
        (
            "read response",
            envelope(Message::ReadIndexResponse {
                id: ID,
                index: Some(Index(8)),
            }),
            "01 0c 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 01 0800000000000000",
        ),
        (
            "read response: rejected",
            envelope(Message::ReadIndexResponse {
                id: ID,
                index: None,
            }),
            "01 0c 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 00 0000000000000000",
        ),
    ]
}

pub(super) fn pings() -> Vec<Sample> {
    let boot = 3;
    let sent_ms = 300;
    let ping = wire::PingMessage::Ping { boot, sent_ms };
    let pong = wire::PingMessage::Pong {
        boot,
        sent_ms,
        silences: vec![(2, 0x22, 301)],
    };
    vec![
        ("ping", Value::Ping(ping), "010003ac02"),
        (
            "response to a ping",
            Value::Ping(pong),
            "010103ac02010222ad02",
        ),
    ]
}

pub(super) fn hash_reports() -> Vec<Sample> {
    let report = wire::HashReport {
        stamp: 2,
        acknowledged_stamp: Some(3),
        wants_reply: true,
        format: 4,
        run_id: 5,
        output_sums: vec![(6, 300)],
        state_hashes: vec![(7, 301)],
        difference: Some(wire::Difference {
            began_after: 8,
            first_seen: 9,
            last_seen: 10,
            output_runs_xor: Some(11),
            outvoted_node: Some(12),
        }),
        copied_at: 13,
    };
    let golden = "01 020103010405 0106ac02 0107ad02 0108090a010b010c 0d";
    vec![("hash report", Value::Hashes(report), golden)]
}

pub(super) fn surveys() -> Vec<Sample> {
    let last = LogId::new(5, 6);
    vec![
        (
            "survey request",
            envelope(Message::SurveyRequest { id: ID }),
            "01 0e 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000",
        ),
        (
            "survey response",
            envelope(Message::SurveyResponse {
                id: ID,
                report: Box::new(raft_core::LogReport {
                    last,
                    committed: LogId::new(4, 2),
                    acknowledged: Index(3),
                    leader: Some(NodeId(1)),
                }),
            }),
            "01 0f 0000 636c75737465722d6964656e74697479 0100000000000000 1100000000000000 \
                0300000000000000 0200000000000000 2200000000000000 0700000000000000 0300000000000000 \
                0900000000000000 0500000000000000 0600000000000000 0400000000000000 0200000000000000 \
                0300000000000000 01 0100000000000000",
        ),
    ]
}
