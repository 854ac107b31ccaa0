//! Transactions, leases and watches.

use raft_kv::api::*;

use super::{Sample, Value, command, key_value, reply, respond};

fn transaction() -> Transaction {
    let compare = |key: &'static str, relation, field| Condition::new(key, relation, field);
    Transaction {
        conditions: vec![
            compare("a", Relation::Equal, Field::Value("v".into())),
            compare("b", Relation::NotEqual, Field::CreateRevision(300)),
            compare("c", Relation::Less, Field::ModRevision(4)),
            compare("d", Relation::Greater, Field::Version(5)),
            compare("e", Relation::Equal, Field::Lease(6)),
        ],
        then: vec![
            Step::Put(Put {
                key: "k".into(),
                value: "value".into(),
                lease: 7,
                want_previous: true,
                ..Put::default()
            }),
            Step::Delete(Delete {
                keys: KeyRange::Prefix("p".into()),
                want_previous: false,
            }),
        ],
        otherwise: vec![Step::Get(Query {
            limit: 1,
            ..Query::new(KeyRange::Key("k".into()))
        })],
    }
}

pub(super) fn commands() -> Vec<Sample> {
    let sample = |name, operation, golden| (name, Value::Command(command(operation)), golden);
    vec![
        sample(
            "transaction",
            Operation::Transaction(transaction()),
            "01010005ac0202026d65010205000161000001760001620101ac020001630202040001640303050001 \
                650004060200016b0576616c7565070000010101017000010200016b01000000000000000000",
        ),
        sample(
            "grant",
            Operation::Grant(Grant {
                ttl_ms: 10_000,
                lease: 300,
            }),
            "01010005ac0202026d650103904eac02",
        ),
        sample(
            "revoke",
            Operation::Revoke(Revoke { lease: 300 }),
            "01010005ac0202026d650104ac02",
        ),
        sample(
            "expire",
            Operation::Expire(Expire {
                leases: vec![1, 300],
                granted_until: 301,
            }),
            "01010005ac0202026d6501050201ac02ad02",
        ),
        sample(
            "lease checkpoint",
            Operation::LeaseCheckpoint(LeaseCheckpoint {
                leases: vec![(1, 300), (300, 10_000)],
                granted_until: 301,
            }),
            "01010005ac0202026d6501090201ac02ac02904ead02",
        ),
        sample(
            "alarm",
            Operation::SetAlarm(SetAlarm {
                alarm: Alarm {
                    member: 300,
                    kind: AlarmKind::Corrupt,
                },
                is_raised: true,
            }),
            "01010005ac0202026d65010aac020101",
        ),
        sample(
            "full",
            Operation::SetFull(SetFull {
                limit: 300,
                fits_at: 7,
            }),
            "01010005ac0202026d65010bac0207",
        ),
        sample(
            "compact",
            Operation::Compact(Compact { revision: 300 }),
            "01010005ac0202026d650106ac02",
        ),
    ]
}

pub(super) fn replies() -> Vec<Sample> {
    let steps = vec![
        StepReply::Put {
            previous: Some(key_value("k", "old")),
        },
        StepReply::Deleted {
            count: 2,
            previous: vec![key_value("p", "gone")],
        },
        StepReply::Got(QueryReply {
            kvs: vec![key_value("q", "found")],
            count: 300,
            more: true,
        }),
    ];
    vec![
        (
            "transaction reply",
            reply(CommandReply::Transaction(TransactionReply {
                succeeded: true,
                revision: 300,
                steps,
            })),
            "01636c75737465722d6964656e746974790102030400000501ac02030001016b036f6c6402ac020400010201 \
                017004676f6e6502ac0204000201017105666f756e6402ac020400ac0201",
        ),
        (
            "granted",
            reply(CommandReply::Granted(GrantReply { lease: 300 })),
            "01636c75737465722d6964656e7469747901020304000006ac02",
        ),
        (
            "leases are recorded",
            reply(CommandReply::LeasesRecorded),
            "01636c75737465722d6964656e746974790102030400000c",
        ),
        (
            "revoked",
            reply(CommandReply::Revoked(RevokeReply {
                count: 2,
                revision: 300,
            })),
            "01636c75737465722d6964656e746974790102030400000702ac02",
        ),
        (
            "compacted",
            reply(CommandReply::Compacted(CompactReply {
                oldest: 300,
                compacted: true,
            })),
            "01636c75737465722d6964656e7469747901020304000008ac0201",
        ),
    ]
}

pub(super) fn read_transactions() -> Vec<Sample> {
    vec![
        (
            "transaction that only reads",
            Value::Request(Request::ReadTransaction {
                transaction: Transaction {
                    conditions: vec![Condition::exists("k")],
                    ..Transaction::default()
                },
                stale: true,
                min_applied: 300,
            }),
            "01010a 0100016b030300 00 00 01 ac02",
        ),
        (
            "reply to a transaction that only reads",
            respond(Ok(Reply::Transaction(Ok(TransactionReply {
                succeeded: true,
                revision: 300,
                steps: Vec::new(),
            })))),
            "01636c75737465722d6964656e7469747901020304 00 09 00 01ac0200",
        ),
        (
            "refusal of a transaction that only reads",
            respond(Ok(Reply::Transaction(Err(Refusal::ReplyTooLarge)))),
            "01636c75737465722d6964656e7469747901020304 00 09 01 04",
        ),
    ]
}

pub(super) fn refusals() -> Vec<Sample> {
    let refused = |refusal| reply(CommandReply::Refused(refusal));
    vec![
        (
            "too many leases",
            refused(Refusal::TooManyLeases),
            "01636c75737465722d6964656e746974790102030400000102",
        ),
        (
            "future",
            refused(Refusal::FutureRevision),
            "01636c75737465722d6964656e746974790102030400000103",
        ),
        (
            "answer too large",
            refused(Refusal::ReplyTooLarge),
            "01636c75737465722d6964656e746974790102030400000104",
        ),
        (
            "revision is compacted",
            respond(Err(RevisionError::Compacted { oldest: 300 }.into())),
            "01636c75737465722d6964656e7469747901020304010a00ac02",
        ),
        (
            "revision is yet to come",
            respond(Err(RevisionError::Future { newest: 300 }.into())),
            "01636c75737465722d6964656e7469747901020304010a01ac02",
        ),
        (
            "no such lease",
            respond(Err(RequestError::NoSuchLease)),
            "01636c75737465722d6964656e7469747901020304010b",
        ),
        (
            "too many watches",
            respond(Err(RequestError::TooManyWatches)),
            "01636c75737465722d6964656e7469747901020304010e",
        ),
    ]
}

pub(super) fn questions() -> Vec<Sample> {
    let ask = |name, question, golden| (name, Value::Request(Request::Lease(question)), golden);
    let answer = |name, answer, golden| (name, respond(Ok(Reply::Lease(answer))), golden);
    vec![
        ask(
            "ask a lease",
            LeaseRequest::Info {
                lease: 300,
                after: "k".into(),
            },
            "01010500ac02016b",
        ),
        ask(
            "ask for leases",
            LeaseRequest::List {
                after: 300,
                limit: 10,
            },
            "01010501ac020a",
        ),
        ask(
            "keep alive",
            LeaseRequest::KeepAlive { lease: 300 },
            "01010502ac02",
        ),
        answer(
            "a lease",
            LeaseReply::Info(Some(LeaseInfo {
                lease: 300,
                ttl_ms: 10_000,
                remaining_ms: Some(500),
                keys: vec!["k".into()],
                more: false,
            })),
            "01636c75737465722d6964656e746974790102030400040001ac02904e01f40301016b00",
        ),
        answer(
            "no lease",
            LeaseReply::Info(None),
            "01636c75737465722d6964656e746974790102030400040000",
        ),
        answer(
            "leases",
            LeaseReply::List {
                leases: vec![(1, 10_000), (300, 5)],
                more: true,
            },
            "01636c75737465722d6964656e74697479010203040004010201904eac020501",
        ),
        answer(
            "kept alive",
            LeaseReply::KeptAlive { ttl_ms: 10_000 },
            "01636c75737465722d6964656e7469747901020304000402904e",
        ),
    ]
}

pub(super) fn watches() -> Vec<Sample> {
    let watch = |name, keys, golden| {
        let watch = Watch {
            keys,
            from: 300,
            want_previous: true,
        };
        (name, Value::Request(Request::Watch(watch)), golden)
    };
    let told = |name, reply, golden| (name, respond(Ok(Reply::Watch(reply))), golden);
    let events = vec![
        Event::Put {
            kv: key_value("k", "new"),
            previous: Some(key_value("k", "old")),
        },
        Event::Deleted {
            previous: key_value("p", "gone"),
        },
    ];
    vec![
        watch(
            "watch keys",
            KeyRange::Prefix("p".into()),
            "010106010170ac0201",
        ),
        (
            "unwatch",
            Value::Request(Request::Unwatch { request: 300 }),
            "010107ac02",
        ),
        (
            "progress of a watch",
            Value::Request(Request::WatchProgress {
                request: 300,
                revision: 301,
            }),
            "010109ac02ad02",
        ),
        told(
            "changes",
            WatchReply::Changes {
                changes: vec![Change {
                    revision: 300,
                    events,
                }],
                unfinished: true,
            },
            "01636c75737465722d6964656e746974790102030400050001ac020200016b036e657702ac02040001016b03 \
                6f6c6402ac02040001017004676f6e6502ac02040001",
        ),
        told(
            "progress",
            WatchReply::Progress { revision: 300 },
            "01636c75737465722d6964656e7469747901020304000501ac02",
        ),
        told(
            "watch ended",
            WatchReply::Ended,
            "01636c75737465722d6964656e7469747901020304000502",
        ),
    ]
}
