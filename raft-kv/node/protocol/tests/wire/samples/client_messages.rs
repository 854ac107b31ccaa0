//! Requests and responses.

use super::*;

pub(super) fn requests() -> Vec<Sample> {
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
        ("status", Value::Request(Request::Status), "010100 01"),
        (
            "a command of another state machine",
            Value::Request(Request::Write(command(OpaqueCommand {
                version: 2,
                command: "cmd".into(),
            }))),
            "010000 01020005ac0202026d6501636d64",
        ),
        (
            "confirm",
            Value::Request(Request::Confirm {
                stale: true,
                min_applied: 300,
            }),
            "010100 00 01 ac02",
        ),
    ]
}

pub(super) fn command_replies() -> Vec<Sample> {
    vec![
        (
            "registered",
            response_value(Ok(Reply::Session(SessionReply::Registered {
                session: 300,
            }))),
            "0101 636c75737465722d6964656e7469747901020304 0000 00ac02",
        ),
        (
            "ended",
            response_value(Ok(Reply::Session(SessionReply::Ended))),
            "0101 636c75737465722d6964656e7469747901020304 0000 01",
        ),
        (
            "hashed",
            response_value(Ok(Reply::Session(SessionReply::Hashed))),
            "0101 636c75737465722d6964656e7469747901020304 0000 05",
        ),
        (
            "session expired",
            response_value(Ok(Reply::Session(SessionReply::Expired))),
            "0101 636c75737465722d6964656e7469747901020304 0000 02",
        ),
        (
            "forgotten",
            response_value(Ok(Reply::Session(SessionReply::Forgotten))),
            "0101 636c75737465722d6964656e7469747901020304 0000 03",
        ),
        (
            "rejected: too many outstanding",
            response_value(Ok(Reply::Session(SessionReply::TooManyOutstanding))),
            "0101 636c75737465722d6964656e7469747901020304 0000 04",
        ),
        (
            "reply of another state machine",
            command_output_value("out".into()),
            "0100 636c75737465722d6964656e7469747901020304 6f7574",
        ),
        (
            "confirmed",
            response_value(Ok(Reply::Confirmed)),
            "0101 636c75737465722d6964656e7469747901020304 0001",
        ),
    ]
}

pub(super) fn other_replies() -> Vec<Sample> {
    let too_large = RequestError::TooLarge {
        what: "the key".into(),
        bytes: 5000,
        max: 4096,
    };
    vec![
        (
            "not leader",
            response_value(Err(RequestError::NotLeader {
                leader: Some(leader_hint()),
            })),
            "0101 636c75737465722d6964656e7469747901020304 0100 010203623a32",
        ),
        (
            "no leader",
            response_value(Err(RequestError::NotLeader { leader: None })),
            "0101 636c75737465722d6964656e7469747901020304 0100 00",
        ),
        (
            "busy",
            response_value(Err(RequestError::Busy)),
            "0101 636c75737465722d6964656e7469747901020304 0101",
        ),
        (
            "not formed",
            response_value(Err(RequestError::NotFormed("why".into()))),
            "0101 636c75737465722d6964656e7469747901020304 0104 0100 03776879 00",
        ),
        (
            "unknown",
            response_value(Err(RequestError::Unknown)),
            "0101 636c75737465722d6964656e7469747901020304 0105",
        ),
        (
            "read failed",
            response_value(Err(RequestError::ReadFailed)),
            "0101 636c75737465722d6964656e7469747901020304 0106",
        ),
        (
            "invalid",
            response_value(Err(RequestError::Invalid("why".into()))),
            "0101 636c75737465722d6964656e7469747901020304 0107 03776879",
        ),
        (
            "too large",
            response_value(Err(too_large)),
            "0101 636c75737465722d6964656e7469747901020304 0109 07746865206b657988278020",
        ),
        (
            "nobody",
            response_value(Err(RequestError::Unauthenticated)),
            "0101 636c75737465722d6964656e7469747901020304 010a",
        ),
        (
            "unknown user",
            response_value(Err(RequestError::UnknownUser("web".into()))),
            "0101 636c75737465722d6964656e7469747901020304 010b 03776562",
        ),
    ]
}

pub(super) fn backups() -> Vec<Sample> {
    vec![
        (
            "backup",
            Value::Request(Request::Backup {
                id: 7,
                offset: 512,
                on_this_node: true,
            }),
            "010100 03 07800401",
        ),
        (
            "backup reply",
            response_value(Ok(Reply::Backup(BackupChunk {
                id: 7,
                offset: 512,
                bytes: "piece".into(),
                end: true,
            }))),
            "0101 636c75737465722d6964656e7469747901020304 0004 07800405706965636501",
        ),
    ]
}

fn leader_hint() -> LeaderHint {
    LeaderHint {
        node: 2,
        address: "b:2".into(),
    }
}

fn status() -> NodeStatus {
    let mut status = NodeStatus::default();
    status.alarms = vec![Alarm {
        member: 3,
        kind: AlarmKind::NoSpace,
    }];
    status.id = 1;
    status.incarnation = 2;
    status.boot = 3;
    status.role = NodeRole::Leader;
    status.leader = Some(leader_hint());
    status.term = 4;
    status.commit = 5;
    status.applied = 6;
    status.first = 7;
    status.last = 8;
    status.access = Some(AccessMode::AuthDisabled);
    status.disk_bytes = 300;
    let mut counts = StoreCounts::default();
    counts.keys = 10;
    counts.leases = 15;
    counts.watches = 16;
    counts.undo_bytes_max = 19;
    status.store = Some(counts);
    status.state_bytes = 3000;
    status.state_max = 2 << 30;
    status.share_percent = 12;
    status.hashes = vec![(7, 300), (8, 301)];
    status.hash_format = 19;
    status.syncs = 11;
    status.version = "0.1".into();
    status.cluster_version = 1;
    status.cluster_version_max = 2;
    status.toolkit_version = 1;
    status.held_back = "node 3 runs release 0.1.0, which follows up to version 1".into();
    status.replacements = vec![Problem::other("r")];
    status.problems = vec![Problem {
        kind: ProblemKind::HistoryLost { revision: 9 },
        text: "e".into(),
        advice: Some("a".into()),
    }];
    status.election_timeout_ms = 1000;
    let mut activity = Activity::default();
    activity.reads = 12;
    activity.writes = 13;
    activity.write_p99_us = Some(14);
    activity.last_backup_seconds = Some(17);
    status.activity = activity;
    status.certificate_days = Some(18);
    status.accepts_plaintext = true;
    let mut member = MemberStatus::default();
    member.id = 2;
    member.incarnation = 34;
    member.address = "b:2".into();
    member.voter = true;
    member.promotable = false;
    member.standby = false;
    member.match_index = 8;
    member.silent_ms = Some(20);
    member.has_full_disk = true;
    status.members = vec![member];
    status
}

/// A new field adds bytes here. The existing names and values must stay.
pub(super) fn cbor_replies() -> Vec<Sample> {
    let named = |reply| {
        Value::Response(Response {
            header: Header::default(),
            body: Ok(reply),
        })
    };
    let members = AdminReply::Members {
        changed: true,
        members: status().members,
    };
    vec![
        (
            "named status",
            named(Reply::Status(Box::new(status()))),
            "0102 0000000000000000000000000000000000000000 b820 \
                62696401 6b696e6361726e6174696f6e02 64626f6f7403 64726f6c65666c6561646572 \
                666c6561646572a2646e6f646502676164647265737363623a32 647465726d04 \
                66636f6d6d697405 676170706c69656406 65666972737407 646c61737408 \
                66616363657373644f70656e 6a6469736b5f627974657319012c \
                6b73746174655f6279746573190bb8 6973746174655f6d61781a80000000 \
                6d73686172655f70657263656e740c 6668617368657382820719012c820819012d \
                6b686173685f666f726d617413 6573796e63730b 6776657273696f6e63302e31 \
                6f636c75737465725f76657273696f6e01 73636c75737465725f76657273696f6e5f6d617802 \
                6f746f6f6c6b69745f76657273696f6e01 \
                6968656c645f6261636b78386e6f646520332072756e732072656c6561736520302e312e302c2077 \
                6869636820666f6c6c6f777320757020746f2076657273696f6e2031 \
                6c7265706c6163656d656e747381a3646b696e6441006474657874617266616476696365f6 \
                6870726f626c656d7381a3646b696e64420b0964746578746165666164766963656161 \
                73656c656374696f6e5f74696d656f75745f6d731903e8 \
                686163746976697479a46572656164730c667772697465730d6c77726974655f7039395f75730e73 \
                6c6173745f6261636b75705f7365636f6e647311 7063657274696669636174655f6461797312 \
                6b74616b65735f706c61696ef5 \
                676d656d6265727381aa626964026b696e6361726e6174696f6e1822676164647265737363623a32 \
                65766f746572f56a70726f6d6f7461626c65f4677374616e646279f46b6d617463685f696e646578 \
                086973696c656e745f6d73146d6861735f66756c6c5f6469736bf5 687072696f7269747900 \
                66616c61726d7381a2666d656d62657203646b696e64674e6f5370616365 \
                6573746f7265a4646b6579730a666c65617365730f6777617463686573106e756e646f5f62797465 \
                735f6d617813",
        ),
        (
            "named members",
            named(Reply::Admin(members)),
            "0103 0000000000000000000000000000000000000000 a2 \
                676368616e676564f5 \
                676d656d6265727381aa626964026b696e6361726e6174696f6e1822676164647265737363623a32 \
                65766f746572f56a70726f6d6f7461626c65f4677374616e646279f46b6d617463685f696e646578 \
                086973696c656e745f6d73146d6861735f66756c6c5f6469736bf5 687072696f7269747900",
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
            "010100 02 00ac0203623a32010000",
        ),
        ask(
            "admin promote",
            Admin::PromoteMember { id: 2 },
            "010100 02 0102",
        ),
        ask(
            "admin update",
            Admin::UpdateMember {
                id: 2,
                address,
                force: true,
            },
            "010100 02 020203623a3201",
        ),
        ask(
            "admin remove",
            Admin::RemoveMember { id: 2, force: true },
            "010100 02 030201",
        ),
        ask(
            "admin move",
            Admin::TransferLeadership { to: 3 },
            "010100 02 0403",
        ),
        ask("admin hash state", Admin::HashState, "010100 02 05"),
        ask(
            "admin accept divergence",
            Admin::AcceptDivergence,
            "010100 02 0a",
        ),
        ask(
            "admin standby",
            Admin::SetStandby {
                id: 2,
                standby: true,
            },
            "010100 02 060201",
        ),
        ask(
            "admin pause",
            Admin::PauseReplacements { pause_ms: 300 },
            "010100 02 07ac02",
        ),
        ask(
            "admin priority",
            Admin::SetPriority { id: 2, priority: 5 },
            "010100 02 090205",
        ),
        (
            "moving",
            response_value(Ok(Reply::Admin(AdminReply::Transferring { to: 3 }))),
            "0101 636c75737465722d6964656e7469747901020304 0003 0103",
        ),
        (
            "hashing",
            response_value(Ok(Reply::Admin(AdminReply::Hashing { at: 300 }))),
            "0101 636c75737465722d6964656e7469747901020304 0003 02ac02",
        ),
    ]
}

pub(super) fn disk_full_and_problem_errors() -> Vec<Sample> {
    vec![
        (
            "disk full",
            response_value(Err(RequestError::DiskFull)),
            "0101 636c75737465722d6964656e7469747901020304 0102",
        ),
        (
            "not now",
            response_value(Err(RequestError::NotNow("why".into()))),
            "0101 636c75737465722d6964656e7469747901020304 0108 0100 03776879 00",
        ),
        (
            "conflict",
            response_value(Err(RequestError::Conflict(
                ProblemKind::MustJoin.with_text("why").into(),
            ))),
            "0101 636c75737465722d6964656e7469747901020304 010d 0119 03776879 00",
        ),
    ]
}

pub(super) fn member_addresses() -> Vec<Sample> {
    vec![(
        "member addresses",
        response_value(Ok(Reply::Addresses(MemberAddresses {
            at: 300,
            addresses: vec!["a:1".into(), "b:2".into()],
        }))),
        "0101 636c75737465722d6964656e7469747901020304 0005 ac020203613a3103623a32",
    )]
}

pub(super) fn scrub() -> Vec<Sample> {
    let mut check = ScrubReport::default();
    check.has_read_all = true;
    check.files = 7;
    check.bytes = 9;
    check.corrupt_count = 1;
    check.repaired_count = 0;
    check.corrupt_files = vec![CorruptFile {
        kind: FileKind::History,
        name: "a".into(),
        description: "b".into(),
        is_repaired: false,
    }];
    vec![
        (
            "admin scrub",
            Value::Request(Request::Admin(Admin::Scrub { start: true })),
            "010100 02 0801",
        ),
        (
            "scrub report",
            response_value(Ok(Reply::Admin(AdminReply::Scrub(Some(check))))),
            "0101 636c75737465722d6964656e7469747901020304 0003 0301010709010001040161016200",
        ),
    ]
}
