//! Transactions, leases and watches.

use raft_kv_api::*;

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
                granted_until_index: 301,
            }),
            "01010005ac0202026d6501050201ac02ad02",
        ),
        sample(
            "lease checkpoint",
            Operation::LeaseCheckpoint(LeaseCheckpoint {
                leases: vec![(1, 300), (300, 10_000)],
                granted_until_index: 301,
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
                fits_at_bytes: 7,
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
            "0100 636c75737465722d6964656e7469747901020304 \
                0501ac02030001016b036f6c6402ac020400010201017004676f6e6502ac0204000201017105666f \
                756e6402ac020400ac0201",
        ),
        (
            "granted",
            reply(CommandReply::Granted(GrantReply { lease: 300 })),
            "0100 636c75737465722d6964656e7469747901020304 06ac02",
        ),
        (
            "alarm is set",
            reply(CommandReply::AlarmSet { changed: true }),
            "0100 636c75737465722d6964656e7469747901020304 0a01",
        ),
        (
            "leases are recorded",
            reply(CommandReply::LeasesRecorded),
            "0100 636c75737465722d6964656e7469747901020304 00",
        ),
        (
            "revoked",
            reply(CommandReply::Revoked(RevokeReply {
                count: 2,
                revision: 300,
            })),
            "0100 636c75737465722d6964656e7469747901020304 0702ac02",
        ),
        (
            "compacted",
            reply(CommandReply::Compacted(CompactReply {
                oldest: 300,
                compacted: true,
            })),
            "0100 636c75737465722d6964656e7469747901020304 08ac0201",
        ),
    ]
}

pub(super) fn read_transactions() -> Vec<Sample> {
    vec![
        (
            "transaction that only reads",
            Value::Request(Request::App(KvRequest::ReadTransaction {
                transaction: Transaction {
                    conditions: vec![Condition::exists("k")],
                    ..Transaction::default()
                },
                freshness: Freshness::Stale,
                min_applied: 300,
            })),
            "010201 06 0100016b030300000001ac02",
        ),
        (
            "reply to a transaction that only reads",
            respond(Ok(Reply::App(KvReply::Transaction(Ok(TransactionReply {
                succeeded: true,
                revision: 300,
                steps: Vec::new(),
            }))))),
            "0101 636c75737465722d6964656e7469747901020304 000604 0001ac0200",
        ),
        (
            "refusal of a transaction that only reads",
            respond(Ok(Reply::App(KvReply::Transaction(Err(
                Rejection::ReplyTooLarge,
            ))))),
            "0101 636c75737465722d6964656e7469747901020304 000604 0104",
        ),
    ]
}

pub(super) fn rejections() -> Vec<Sample> {
    let rejected = |rejection| reply(CommandReply::Rejected(rejection));
    vec![
        (
            "too many leases",
            rejected(Rejection::TooManyLeases),
            "0100 636c75737465722d6964656e7469747901020304 0102",
        ),
        (
            "future",
            rejected(Rejection::FutureRevision),
            "0100 636c75737465722d6964656e7469747901020304 0103",
        ),
        (
            "answer too large",
            rejected(Rejection::ReplyTooLarge),
            "0100 636c75737465722d6964656e7469747901020304 0104",
        ),
        (
            "revision is compacted",
            respond(Err(RevisionError::Compacted { oldest: 300 }.into())),
            "0101 636c75737465722d6964656e7469747901020304 010c00 00ac02",
        ),
        (
            "revision is yet to come",
            respond(Err(RevisionError::Future { newest: 300 }.into())),
            "0101 636c75737465722d6964656e7469747901020304 010c00 01ac02",
        ),
        (
            "no such lease",
            respond(Err(RequestError::App(KvError::NoSuchLease))),
            "0101 636c75737465722d6964656e7469747901020304 010c01",
        ),
        (
            "too many watches",
            respond(Err(RequestError::App(KvError::TooManyWatches))),
            "0101 636c75737465722d6964656e7469747901020304 010c03",
        ),
    ]
}

pub(super) fn lease_requests() -> Vec<Sample> {
    let ask = |name, request, golden| {
        (
            name,
            Value::Request(Request::App(KvRequest::Lease(request))),
            golden,
        )
    };
    let lease_sample =
        |name, reply, golden| (name, respond(Ok(Reply::App(KvReply::Lease(reply)))), golden);
    let mut info = LeaseInfo::default();
    info.lease = 300;
    info.ttl_ms = 10_000;
    info.remaining_ms = Some(500);
    info.keys = vec!["k".into()];
    info.more = false;
    vec![
        ask(
            "ask a lease",
            LeaseRequest::Info {
                lease: 300,
                after: "k".into(),
            },
            "010201 01 00ac02016b",
        ),
        ask(
            "ask for leases",
            LeaseRequest::List {
                after: 300,
                limit: 10,
            },
            "010201 01 01ac020a",
        ),
        ask(
            "keep alive",
            LeaseRequest::KeepAlive { lease: 300 },
            "010201 01 02ac02",
        ),
        lease_sample(
            "a lease",
            LeaseReply::Info(Some(info)),
            "0101 636c75737465722d6964656e7469747901020304 000601 0001ac02904e01f40301016b00",
        ),
        lease_sample(
            "no lease",
            LeaseReply::Info(None),
            "0101 636c75737465722d6964656e7469747901020304 000601 0000",
        ),
        lease_sample(
            "leases",
            LeaseReply::List {
                leases: vec![(1, 10_000), (300, 5)],
                more: true,
            },
            "0101 636c75737465722d6964656e7469747901020304 000601 010201904eac020501",
        ),
        lease_sample(
            "kept alive",
            LeaseReply::KeptAlive { ttl_ms: 10_000 },
            "0101 636c75737465722d6964656e7469747901020304 000601 02904e",
        ),
    ]
}

pub(super) fn watches() -> Vec<Sample> {
    let mut samples = watch_requests();
    samples.extend(watch_replies());
    samples
}

fn watch_requests() -> Vec<Sample> {
    let watch = |name, keys, golden| {
        let watch = Watch {
            keys,
            from: 300,
            want_previous: true,
        };
        (
            name,
            Value::Request(Request::App(KvRequest::Watch(watch))),
            golden,
        )
    };
    vec![
        watch(
            "watch keys",
            KeyRange::Prefix("p".into()),
            "010201 02 010170ac0201",
        ),
        (
            "filtered watch",
            Value::Request(Request::App(KvRequest::FilteredWatch(
                Watch {
                    keys: KeyRange::Prefix("p".into()),
                    from: 300,
                    want_previous: true,
                },
                raft_kv_api::CreateRevisions { min: 5, max: 7 },
            ))),
            "010201 07 010170ac0201 0507",
        ),
        (
            "resumed watch",
            Value::Request(Request::App(KvRequest::ResumedWatch(
                Watch {
                    keys: KeyRange::Prefix("p".into()),
                    from: 300,
                    want_previous: true,
                },
                "pq".into(),
            ))),
            "010201 08 010170ac0201 027071",
        ),
        (
            "unwatch",
            Value::Request(Request::App(KvRequest::Unwatch { request: 300 })),
            "010201 03 ac02",
        ),
        (
            "progress of a watch",
            Value::Request(Request::App(KvRequest::WatchProgress {
                request: 300,
                revision: 301,
            })),
            "010201 05 ac02ad02",
        ),
    ]
}

fn watch_replies() -> Vec<Sample> {
    let watch_reply =
        |name, reply, golden| (name, respond(Ok(Reply::App(KvReply::Watch(reply)))), golden);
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
        watch_reply(
            "changes",
            WatchReply::Changes {
                changes: vec![Change {
                    revision: 300,
                    events,
                }],
                unfinished: true,
            },
            "0101 636c75737465722d6964656e7469747901020304 000602 \
                0001ac020200016b036e657702ac02040001016b036f6c6402ac02040001017004676f6e6502ac02 \
                040001",
        ),
        watch_reply(
            "progress",
            WatchReply::Progress { revision: 300 },
            "0101 636c75737465722d6964656e7469747901020304 000602 01ac02",
        ),
        watch_reply(
            "watch ended",
            WatchReply::Ended,
            "0101 636c75737465722d6964656e7469747901020304 000602 02",
        ),
        watch_reply(
            "watch started",
            WatchReply::Started,
            "0101 636c75737465722d6964656e7469747901020304 000602 03",
        ),
        watch_reply(
            "shared progress",
            WatchReply::SharedProgress {
                revision: 300,
                watches: vec![7, 301],
            },
            "0101 636c75737465722d6964656e7469747901020304 000602 04ac02 0207ad02",
        ),
    ]
}
