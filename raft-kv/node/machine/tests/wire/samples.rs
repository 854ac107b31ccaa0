//! A value of every type that has an encoding, with its exact bytes.

use bytes::Bytes;
use raft_core::{
    ClusterId, Incarnation, LogId, Member, MemberId, Membership, MembershipParts, NodeId, Payload,
    Snapshot,
};
use raft_node_machine::wire::{self, RestoredStateHead, SnapshotFile, SnapshotHead};
use raft_node_protocol::wire::DecodeError;
use xtask_testing::wire::Encoding;

type Sample = xtask_testing::wire::Sample<Value>;
type Crafted = xtask_testing::wire::Crafted<Value>;

/// A value that can be encoded.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Value {
    Membership(Payload),
    SnapshotHead(SnapshotHead),
    RestoredStateHead(RestoredStateHead),
}

impl Encoding for Value {
    fn encode(&self) -> Vec<Bytes> {
        match self {
            Self::Membership(payload) => vec![wire::encode_payload(payload).1],
            Self::SnapshotHead(head) => vec![wire::encode_snapshot_head(head)],
            Self::RestoredStateHead(head) => vec![wire::encode_restored_state_head(head)],
        }
    }

    fn decode_alike(&self, bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(match self {
            Self::Membership(_) => Self::Membership(wire::decode_payload(2, bytes)?),
            Self::SnapshotHead(_) => {
                Self::SnapshotHead(read_head(&bytes, &|from| wire::read_snapshot_head(from))?)
            }
            Self::RestoredStateHead(_) => Self::RestoredStateHead(read_head(&bytes, &|from| {
                wire::read_restored_state_head(from)
            })?),
        })
    }

    fn open_tail(&self) -> Option<usize> {
        None
    }
}

/// Reads a header, and checks that nothing follows.
fn read_head<T>(
    mut bytes: &[u8],
    read: &dyn Fn(&mut dyn std::io::Read) -> std::io::Result<T>,
) -> Result<T, DecodeError> {
    let what = "head";
    let head = read(&mut bytes).map_err(|error| {
        let wrong = error.downcast::<DecodeError>();
        wrong.unwrap_or(DecodeError::Truncated { what })
    })?;
    match bytes.len() {
        0 => Ok(head),
        bytes => Err(DecodeError::Remainder { what, bytes }),
    }
}

fn member(node: u64, incarnation: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    }
}

fn membership() -> Membership {
    Membership::from_parts(MembershipParts {
        members: vec![
            (NodeId(1), Member::new(Incarnation(0x11), "a:1".into())),
            (NodeId(2), Member::new(Incarnation(0x22), "b:2".into())),
            (NodeId(3), Member::new(Incarnation(0x33), Bytes::new())),
        ],
        voters: vec![NodeId(1), NodeId(2)],
        outgoing: vec![NodeId(1)],
        ..MembershipParts::default()
    })
    .expect("it is a membership")
}

/// A membership that uses all fields.
fn full_membership() -> Membership {
    let mut voter = Member::new(Incarnation(0x11), Bytes::new());
    voter.priority = 7;
    let mut learner = Member::new(Incarnation(0x33), Bytes::new());
    learner.promote = true;
    Membership::from_parts(MembershipParts {
        members: vec![
            (NodeId(1), voter),
            (NodeId(2), Member::new(Incarnation(0x22), Bytes::new())),
            (NodeId(3), learner),
        ],
        voters: vec![NodeId(1)],
        outgoing: vec![NodeId(1), NodeId(2)],
        demoted: vec![NodeId(2)],
        replaced: vec![member(3, 0x99)],
        removed: vec![NodeId(9), NodeId(4)],
    })
    .expect("it is a membership")
}

pub(crate) fn samples() -> Vec<Sample> {
    let restored_state_head = RestoredStateHead {
        source_cluster: ClusterId(*b"cluster-identity"),
        source: SnapshotFile {
            last: LogId::new(120, 3),
            bytes: 512,
            checksum: 0xdead_beef,
        },
        initial_members: [(NodeId(1), "a:1".into()), (NodeId(2), "b:2".into())].into(),
    };
    vec![
        (
            "snapshot head",
            Value::SnapshotHead(SnapshotHead {
                cluster: ClusterId(*b"cluster-identity"),
                initial_membership: membership(),
                snapshot: Snapshot {
                    last: LogId::new(9, 4),
                    membership: Membership::of_voters([(member(1, 0x11), "a:1".into())])
                        .expect("one voter"),
                    membership_at: LogId::new(6, 3),
                },
            }),
            "02 000000 67000000 636c75737465722d6964656e74697479 0900000000000000 0400000000000000 \
                0600000000000000 0300000000000000 1f000000 \
                01 03 0111 03613a31 0000 0222 03623a32 0000 0333 00 0000 \
                02 01 02 01 01 00 00 00 \
                10000000 01 01 0111 03613a31 0000 01 01 00 00 00 00",
        ),
        (
            "head of a restored state",
            Value::RestoredStateHead(restored_state_head),
            "02 000000 37000000 636c75737465722d6964656e74697479 \
                7800000000000000 0300000000000000 0002000000000000 efbeadde 020103613a310203623a32",
        ),
        (
            "membership",
            Value::Membership(Payload::Membership(membership())),
            "01 03 0111 03613a31 0000 0222 03623a32 0000 0333 00 0000 \
                02 01 02 01 01 00 00 00",
        ),
        (
            "membership with all there is",
            Value::Membership(Payload::Membership(full_membership())),
            "01 03 0111 00 0700 0222 00 0000 0333 00 0001 \
                01 01 02 01 02 01 02 01 03 9901 02 09 04",
        ),
    ]
}

/// A list of members with a claimed length of 2^63.
pub(crate) fn crafted() -> Vec<Crafted> {
    let bytes = [&[1][..], &[0x80; 9], &[1]].concat();
    vec![(Value::Membership(Payload::Noop), bytes, false)]
}
