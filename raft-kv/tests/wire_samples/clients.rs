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

fn hint() -> LeaderHint {
    LeaderHint {
        node: 2,
        address: "b:2".into(),
    }
}

fn status() -> NodeStatus {
    NodeStatus {
        alarms: vec![Alarm {
            member: 3,
            kind: AlarmKind::NoSpace,
        }],
        id: 1,
        incarnation: 2,
        boot: 3,
        role: "leader".into(),
        leader: Some(hint()),
        term: 4,
        commit: 5,
        applied: 6,
        first: 7,
        last: 8,
        access: "open".into(),
        disk_bytes: 300,
        keys: Some(10),
        state_bytes: 3000,
        state_max: 2 << 30,
        share_percent: 12,
        hashes: vec![(7, 300), (8, 301)],
        syncs: 11,
        version: "0.1".into(),
        cluster_version: 1,
        cluster_version_max: 2,
        held_back: "node 3 runs release 0.1.0, which follows up to version 1".into(),
        replacements: "r".into(),
        error: "e".into(),
        election_timeout_ms: 1000,
        activity: Activity {
            reads: 12,
            writes: 13,
            write_p99_us: Some(14),
            watches: 15,
            leases: 16,
            last_backup_seconds: Some(17),
        },
        certificate_days: Some(18),
        takes_plain: true,
        members: vec![MemberStatus {
            id: 2,
            incarnation: 34,
            address: "b:2".into(),
            voter: true,
            promotable: false,
            standby: false,
            match_index: 8,
            silent_ms: Some(20),
        }],
    }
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
            "register session",
            Value::Command(Command::register_session()),
            "0101000000000000",
        ),
        (
            "end session",
            Value::Command(Command::end_session(300)),
            "010100ac0200000000",
        ),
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
    let read = Request::Read {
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
        stale: true,
        min_applied: 8,
    };
    vec![
        (
            "write",
            Value::Request(Request::Write(command(put()))),
            "010001010005ac0202026d650100036b65790576616c75650400000103000161000300000162000209 \
                0001630000036f6c64",
        ),
        (
            "read",
            Value::Request(read),
            "010101010170ac020100020101ac0202ad02000108",
        ),
        ("status", Value::Request(Request::Status), "010102"),
        (
            "a command of another state machine",
            Value::Request(Request::Write(command(Operation::Custom(Custom {
                version: 2,
                command: "cmd".into(),
            })))),
            "010201020005ac0202026d6501636d64",
        ),
    ]
}

pub(super) fn admin() -> Vec<Sample> {
    let ask = |name, admin, golden| (name, Value::Request(Request::Admin(admin)), golden);
    let address = "b:2".to_owned();
    vec![
        ask(
            "admin add",
            Admin::AddMember {
                id: 300,
                address: address.clone(),
                voter: true,
                standby: false,
                force: false,
            },
            "01010300ac0203623a32010000",
        ),
        ask(
            "admin promote",
            Admin::PromoteMember { id: 2 },
            "0101030102",
        ),
        ask(
            "admin update",
            Admin::UpdateMember {
                id: 2,
                address,
                force: true,
            },
            "010103020203623a3201",
        ),
        ask(
            "admin remove",
            Admin::RemoveMember { id: 2, force: true },
            "010103030201",
        ),
        ask(
            "admin move",
            Admin::TransferLeadership { to: 3 },
            "0101030403",
        ),
        ask("admin hash state", Admin::HashState, "01010305"),
        ask(
            "admin standby",
            Admin::SetStandby {
                id: 2,
                standby: true,
            },
            "010103060201",
        ),
        ask(
            "admin pause",
            Admin::PauseReplacements { pause_ms: 300 },
            "01010307ac02",
        ),
        (
            "members",
            respond(Ok(Reply::Admin(AdminReply::Members {
                changed: true,
                members: status().members,
            }))),
            "01636c75737465722d6964656e74697479010203040003000101022203623a32010000080114",
        ),
        (
            "moving",
            respond(Ok(Reply::Admin(AdminReply::Transferring { to: 3 }))),
            "01636c75737465722d6964656e746974790102030400030103",
        ),
        (
            "hashing",
            respond(Ok(Reply::Admin(AdminReply::Hashing { at: 300 }))),
            "01636c75737465722d6964656e7469747901020304000302ac02",
        ),
    ]
}

pub(super) fn command_replies() -> Vec<Sample> {
    let kv = || key_value("k", "old");
    vec![
        (
            "registered",
            reply(CommandReply::Session(SessionReply::Registered {
                session: 300,
            })),
            "01636c75737465722d6964656e746974790102030400000000ac02",
        ),
        (
            "ended",
            reply(CommandReply::Session(SessionReply::Ended)),
            "01636c75737465722d6964656e746974790102030400000001",
        ),
        (
            "put reply",
            reply(CommandReply::Put(PutReply {
                revision: 9,
                previous: Some(kv()),
            })),
            "01636c75737465722d6964656e74697479010203040000030901016b036f6c6402ac020400",
        ),
        (
            "first put reply",
            reply(CommandReply::Put(PutReply {
                revision: 9,
                previous: None,
            })),
            "01636c75737465722d6964656e74697479010203040000030900",
        ),
        (
            "deleted",
            reply(CommandReply::Deleted(DeleteReply {
                count: 2,
                revision: 9,
                previous: vec![kv(), key_value("l", "more")],
            })),
            "01636c75737465722d6964656e7469747901020304000004020902016b036f6c6402ac020400016c046d6f72 \
                6502ac020400",
        ),
        (
            "condition failed",
            reply(CommandReply::ConditionFailed {
                current: Some(kv()),
                revision: 9,
            }),
            "01636c75737465722d6964656e746974790102030400000201016b036f6c6402ac02040009",
        ),
        (
            "cluster version",
            reply(CommandReply::ClusterVersion(2)),
            "01636c75737465722d6964656e746974790102030400000902",
        ),
        (
            "reply of another state machine",
            reply(CommandReply::Custom("out".into())),
            "01636c75737465722d6964656e746974790102030400000a036f7574",
        ),
        (
            "hashed",
            reply(CommandReply::Session(SessionReply::Hashed)),
            "01636c75737465722d6964656e746974790102030400000005",
        ),
    ]
}

pub(super) fn refusals() -> Vec<Sample> {
    vec![
        (
            "session expired",
            reply(CommandReply::Session(SessionReply::Expired)),
            "01636c75737465722d6964656e746974790102030400000002",
        ),
        (
            "forgotten",
            reply(CommandReply::Session(SessionReply::Forgotten)),
            "01636c75737465722d6964656e746974790102030400000003",
        ),
        (
            "refused: no such lease",
            reply(CommandReply::Refused(Refusal::NoSuchLease)),
            "01636c75737465722d6964656e746974790102030400000100",
        ),
        (
            "refused: too many outstanding",
            reply(CommandReply::Session(SessionReply::TooManyOutstanding)),
            "01636c75737465722d6964656e746974790102030400000004",
        ),
        (
            "refused: not for the store",
            reply(CommandReply::Refused(Refusal::NotForStore)),
            "01636c75737465722d6964656e746974790102030400000106",
        ),
    ]
}

pub(super) fn other_replies() -> Vec<Sample> {
    let found = QueryReply {
        kvs: vec![key_value("a", "one"), key_value("b", "")],
        count: 3,
        more: true,
    };
    let too_large = RequestError::TooLarge {
        what: "the key".into(),
        bytes: 5000,
        max: 4096,
    };
    vec![
        (
            "query reply",
            respond(Ok(Reply::Query(found))),
            "01636c75737465722d6964656e74697479010203040001020161036f6e6502ac02040001620002ac02040003 \
                01",
        ),
        (
            "status reply",
            respond(Ok(Reply::Status(Box::new(status())))),
            "01636c75737465722d6964656e74697479010203040002010203066c6561646572010203623a320405 \
                060708046f70656eac02010ab81780808080080c0207ac0208ad020b03302e310102386e6f64652033 \
                2072756e732072656c6561736520302e312e302c20776869636820666f6c6c6f777320757020746f20 \
                76657273696f6e203101720165e8070c0d010e0f10011101120101022203623a32010000080114 \
                010300",
        ),
        (
            "not leader",
            respond(Err(RequestError::NotLeader {
                leader: Some(hint()),
            })),
            "01636c75737465722d6964656e74697479010203040100010203623a32",
        ),
        (
            "no leader",
            respond(Err(RequestError::NotLeader { leader: None })),
            "01636c75737465722d6964656e7469747901020304010000",
        ),
        (
            "busy",
            respond(Err(RequestError::Busy)),
            "01636c75737465722d6964656e74697479010203040101",
        ),
        (
            "not formed",
            respond(Err(RequestError::NotFormed("why".into()))),
            "01636c75737465722d6964656e7469747901020304010403776879",
        ),
        (
            "unknown",
            respond(Err(RequestError::Unknown)),
            "01636c75737465722d6964656e74697479010203040105",
        ),
        (
            "read failed",
            respond(Err(RequestError::ReadFailed)),
            "01636c75737465722d6964656e74697479010203040106",
        ),
        (
            "invalid",
            respond(Err(RequestError::Invalid("why".into()))),
            "01636c75737465722d6964656e7469747901020304010703776879",
        ),
        (
            "too large",
            respond(Err(too_large)),
            "01636c75737465722d6964656e7469747901020304010907746865206b657988278020",
        ),
    ]
}

pub(super) fn no_room() -> Vec<Sample> {
    vec![
        (
            "disk full",
            respond(Err(RequestError::DiskFull)),
            "01636c75737465722d6964656e74697479010203040102",
        ),
        (
            "not now",
            respond(Err(RequestError::NotNow("why".into()))),
            "01636c75737465722d6964656e7469747901020304010803776879",
        ),
    ]
}

pub(super) fn announcements() -> Vec<Sample> {
    vec![(
        "member addresses",
        respond(Ok(Reply::Addresses(MemberAddresses {
            at: 300,
            addresses: vec!["a:1".into(), "b:2".into()],
        }))),
        "01636c75737465722d6964656e74697479010203040007ac020203613a3103623a32",
    )]
}

pub(super) fn file_check() -> Vec<Sample> {
    let check = FileCheck {
        has_read_all: true,
        files: 7,
        bytes: 9,
        damaged: 1,
        repaired: 0,
        damaged_files: vec![DamagedFile {
            kind: FileKind::History,
            name: "a".into(),
            what: "b".into(),
            is_repaired: false,
        }],
    };
    vec![
        (
            "admin check files",
            Value::Request(Request::Admin(Admin::CheckFiles { start: true })),
            "0101030801",
        ),
        (
            "file check",
            respond(Ok(Reply::Admin(AdminReply::FileCheck(Some(check))))),
            "01636c75737465722d6964656e746974790102030400030301010709010001040161016200",
        ),
    ]
}
