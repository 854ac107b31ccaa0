//! Golden bytes of the values in data directories, and of bootstrap, snapshot and fetch messages.

use raft_node_protocol::StateKind;

use super::*;

const FILE: SnapshotFile = SnapshotFile {
    last: LogId::new(9, 4),
    bytes: 1000,
    checksum: 0x0102_0304,
};

pub(super) fn snapshot_messages() -> Vec<Sample> {
    let file = FILE;
    let progress = |progress| Value::Snapshot(SnapshotMessage::Progress { file, progress });
    vec![
        (
            "snapshot announcement",
            Value::Snapshot(SnapshotMessage::Announce {
                file,
                term: Term(7),
                sources: vec![member(2, 0x22)],
            }),
            "01 0900000000000000 0400000000000000 e803000000000000 04030201 00 07 01 0222",
        ),
        (
            "snapshot progress",
            progress(SnapshotProgress::Fetching { blocks: 300 }),
            "01 0900000000000000 0400000000000000 e803000000000000 04030201 01 00 ac02",
        ),
        (
            "snapshot complete",
            progress(SnapshotProgress::Complete),
            "01 0900000000000000 0400000000000000 e803000000000000 04030201 01 01",
        ),
        (
            "snapshot not stored",
            progress(SnapshotProgress::NotStored),
            "01 0900000000000000 0400000000000000 e803000000000000 04030201 01 04",
        ),
    ]
}

pub(super) fn fetches() -> Vec<Sample> {
    let id = FetchRequestId { boot: 2, number: 9 };
    vec![
        (
            "fetch request",
            Value::Fetch(FetchMessage::Request(FetchRequest {
                id,
                object: "x".into(),
                blocks: vec![BlockId {
                    major: 300,
                    minor: 1,
                }],
                bytes_max: 1000,
            })),
            "01 00 0209 0178 01 ac0201 e807",
        ),
        (
            "fetch response",
            Value::Fetch(FetchMessage::Response(FetchResponse {
                id,
                applied: 7,
                blocks: "value".into(),
            })),
            "01 01 0209 07 0576616c7565",
        ),
    ]
}

fn restored() -> RestoredState {
    RestoredState {
        source: SnapshotFile {
            last: LogId::new(120, 3),
            bytes: 512,
            checksum: 0xdead_beef,
        },
        file: SnapshotFile {
            last: LogId::new(200, 1),
            bytes: 513,
            checksum: 0xbaad_f00d,
        },
    }
}

fn hello(restored: Option<RestoredState>, clock_micros: Option<u64>) -> BootstrapMessage {
    BootstrapMessage::Hello(Hello {
        from: member(1, 300),
        initial_members: [(NodeId(1), "a:1".into()), (NodeId(2), "b:2".into())].into(),
        known_incarnations: [(NodeId(2), Incarnation(34))].into(),
        restored,
        clock_micros,
    })
}

/// Values that only exist in restored clusters.
pub(super) fn backups() -> Vec<Sample> {
    let restored = restored();
    let identity = DirectoryIdentity {
        is_restored: true,
        kind: StateKind::Database,
        node: NodeId(1),
        incarnation: Incarnation(0x11),
    };
    vec![
        (
            "hello of a restored node with its clock",
            Value::Bootstrap(hello(Some(restored), Some(0x0102))),
            "01 04 0000 7800000000000000 0300000000000000 0002000000000000 efbeadde \
                c800000000000000 0100000000000000 0102000000000000 0df0adba 0201000000000000 \
                01 ac02 02 01 03613a31 02 03623a32 01 02 22",
        ),
        (
            "hello of a restored node",
            Value::Bootstrap(hello(Some(restored), None)),
            "01 03 0000 7800000000000000 0300000000000000 0002000000000000 efbeadde \
                c800000000000000 0100000000000000 0102000000000000 0df0adba \
                01 ac02 02 01 03613a31 02 03623a32 01 02 22",
        ),
        (
            "identity of a restored directory",
            Value::Identity(identity),
            "02 010200 0100000000000000 1100000000000000",
        ),
    ]
}

pub(super) fn bootstrap_and_metadata() -> Vec<Sample> {
    let formed = BootstrapMessage::Formed(Formed {
        cluster: ClusterId(*b"cluster-identity"),
        initial_membership: membership(),
        current_membership: Membership::of_voters([(member(1, 0x11), "a:1".into())])
            .expect("one voter"),
        current_membership_at: LogId::new(9, 7),
    });
    let metadata = |voted_for| {
        Value::Metadata(Metadata {
            cluster: ClusterId(*b"cluster-identity"),
            hard_state: HardState {
                term: Term(7),
                voted_for,
                commit: Index(4),
                claim: None,
            },
        })
    };
    let identity = DirectoryIdentity {
        node: NodeId(1),
        incarnation: Incarnation(0x11),
        is_restored: false,
        kind: StateKind::Store,
    };
    vec![
        (
            "hello",
            Value::Bootstrap(hello(None, None)),
            "01 01 0000 01 ac02 02 01 03613a31 02 03623a32 01 02 22",
        ),
        (
            "formed",
            Value::Bootstrap(formed),
            "01 02 0000 636c75737465722d6964656e74697479 0900000000000000 0700000000000000 1f000000 \
                01 03 0111 03613a31 0000 0222 03623a32 0000 0333 00 0000 \
                02 01 02 01 01 00 00 00 \
                10000000 01 01 0111 03613a31 0000 01 01 00 00 00 00",
        ),
        (
            "metadata",
            metadata(Some(member(2, 0x22))),
            "01 01 0000 636c75737465722d6964656e74697479 0700000000000000 0400000000000000 \
                0200000000000000 2200000000000000",
        ),
        (
            "metadata without a vote",
            metadata(None),
            "01 00 0000 636c75737465722d6964656e74697479 0700000000000000 0400000000000000 \
                0000000000000000 0000000000000000",
        ),
        (
            "directory identity",
            Value::Identity(identity),
            "02 000100 0100000000000000 1100000000000000",
        ),
    ]
}
