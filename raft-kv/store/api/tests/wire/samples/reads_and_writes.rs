//! Requests and responses.

use super::*;

fn conditions() -> Vec<Condition> {
    vec![
        Condition::absent("a"),
        Condition::mod_revision("b", 9),
        Condition::value("c", "old"),
    ]
}

fn put() -> Operation {
    Operation::Put(
        Put {
            key: "key".into(),
            value: "value".into(),
            lease: 4,
            want_previous: true,
            ..Put::default()
        },
        conditions(),
    )
}

pub(super) fn commands() -> Vec<Sample> {
    let delete = |keys| {
        Value::Command(command(Operation::Delete(
            Delete {
                keys,
                want_previous: false,
            },
            vec![],
        )))
    };
    let plain = |operation| Value::Command(command(operation));
    let range = |to: Option<&'static str>| KeyRange::Range("a".into(), to.map(Into::into));
    vec![
        (
            "put",
            plain(put()),
            "01010005ac0202026d650100036b65790576616c756504000001030001610003000001620002090001 \
                630000036f6c64",
        ),
        (
            "delete a key",
            delete(KeyRange::Key("k".into())),
            "01010005ac0202026d65010100016b0000",
        ),
        (
            "delete a prefix",
            delete(KeyRange::Prefix("p".into())),
            "01010005ac0202026d6501010101700000",
        ),
        (
            "delete a range",
            delete(range(Some("b"))),
            "01010005ac0202026d6501010201610101620000",
        ),
        (
            "delete to the end",
            delete(range(None)),
            "01010005ac0202026d650101020161000000",
        ),
        (
            "set cluster version",
            plain(Operation::SetClusterVersion(SetClusterVersion {
                version: 513,
                release: "1.2.0".into(),
            })),
            "01010005ac0202026d650107810405312e322e30",
        ),
    ]
}

pub(super) fn requests() -> Vec<Sample> {
    let read = Request::App(KvRequest::Read {
        query: Query {
            keys: KeyRange::Prefix("p".into()),
            limit: 300,
            keys_only: true,
            count_only: false,
            sort_by: SortBy::ModRevision,
            reverse: true,
            min_create_revision: 1,
            max_create_revision: 300,
            min_mod_revision: 2,
            max_mod_revision: 301,
            revision: 0,
        },
        freshness: Freshness::Stale,
        min_applied: 8,
    });
    vec![
        (
            "write",
            Value::Request(Request::Write(command(put()))),
            "010001 \
                01010005ac0202026d650100036b65790576616c7565040000010300016100030000016200020900 \
                01630000036f6c64",
        ),
        (
            "read",
            Value::Request(read),
            "010201 00 010170ac020100020101ac0202ad02000108",
        ),
    ]
}

pub(super) fn command_replies() -> Vec<Sample> {
    let kv = || key_value("k", "old");
    vec![
        (
            "put reply",
            reply(CommandReply::Put(PutReply {
                revision: 9,
                previous: Some(kv()),
            })),
            "0100 636c75737465722d6964656e7469747901020304 030901016b036f6c6402ac020400",
        ),
        (
            "first put reply",
            reply(CommandReply::Put(PutReply {
                revision: 9,
                previous: None,
            })),
            "0100 636c75737465722d6964656e7469747901020304 030900",
        ),
        (
            "deleted",
            reply(CommandReply::Deleted(DeleteReply {
                count: 2,
                revision: 9,
                previous: vec![kv(), key_value("l", "more")],
            })),
            "0100 636c75737465722d6964656e7469747901020304 \
                04020902016b036f6c6402ac020400016c046d6f726502ac020400",
        ),
        (
            "condition failed",
            reply(CommandReply::ConditionFailed {
                current: Some(kv()),
                revision: 9,
            }),
            "0100 636c75737465722d6964656e7469747901020304 0201016b036f6c6402ac02040009",
        ),
        (
            "cluster version",
            reply(CommandReply::ClusterVersion(2)),
            "0100 636c75737465722d6964656e7469747901020304 0902",
        ),
    ]
}

pub(super) fn rejections() -> Vec<Sample> {
    vec![(
        "refused: no such lease",
        reply(CommandReply::Rejected(Rejection::NoSuchLease)),
        "0100 636c75737465722d6964656e7469747901020304 0100",
    )]
}

pub(super) fn query_replies() -> Vec<Sample> {
    let query_reply = QueryReply {
        kvs: vec![key_value("a", "one"), key_value("b", "")],
        count: 3,
        more: true,
    };
    vec![(
        "query reply",
        respond(Ok(Reply::App(KvReply::Query(query_reply)))),
        "0101 636c75737465722d6964656e7469747901020304 000600 \
                020161036f6e6502ac02040001620002ac0204000301",
    )]
}
