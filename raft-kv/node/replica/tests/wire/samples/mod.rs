//! A value of every type that has an encoding, with its exact bytes.

mod envelopes;
mod metadata_and_transfers;

use bytes::Bytes;
use raft_core::{
    AppendResult, Boot, ClusterId, Entry, Envelope, HardState, Incarnation, Index, LogId, Member,
    MemberId, Membership, MembershipParts, Message, NodeId, Payload, RequestId, Sender, Snapshot,
    Term,
};
use raft_node_machine::wire::{RestoredState, SnapshotFile};
use raft_node_protocol::wire::DecodeError;
use raft_node_replica::wire::{
    self, BlockId, BootstrapMessage, DirectoryIdentity, FetchMessage, FetchRequest, FetchRequestId,
    FetchResponse, Formed, Hello, Metadata, SnapshotMessage, SnapshotProgress,
};
use xtask_testing::wire::{Encoding, join};

type Sample = xtask_testing::wire::Sample<Value>;
type Crafted = xtask_testing::wire::Crafted<Value>;

/// A value that can be encoded.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Value {
    Envelope(Envelope),
    Bootstrap(BootstrapMessage),
    Metadata(Metadata),
    Identity(DirectoryIdentity),
    Fetch(FetchMessage),
    Snapshot(SnapshotMessage),
    Ping(wire::PingMessage),
    Hashes(wire::HashReport),
}

impl Encoding for Value {
    fn encode(&self) -> Vec<Bytes> {
        match self {
            Self::Envelope(envelope) => wire::encode_envelope(envelope),
            Self::Bootstrap(message) => vec![wire::encode_bootstrap(message)],
            Self::Metadata(metadata) => vec![wire::encode_metadata(metadata)],
            Self::Identity(identity) => vec![wire::encode_identity(identity)],
            Self::Fetch(message) => wire::encode_fetch(message),
            Self::Snapshot(message) => vec![wire::encode_snapshot_message(message)],
            Self::Ping(message) => vec![wire::encode_ping(message)],
            Self::Hashes(report) => vec![wire::encode_hash_report(report)],
        }
    }

    fn decode_alike(&self, bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(match self {
            Self::Envelope(_) => Self::Envelope(wire::decode_envelope(bytes)?),
            Self::Bootstrap(_) => Self::Bootstrap(wire::decode_bootstrap(bytes)?),
            Self::Metadata(_) => Self::Metadata(wire::decode_metadata(bytes)?),
            Self::Identity(_) => Self::Identity(wire::decode_identity(bytes)?),
            Self::Fetch(_) => Self::Fetch(wire::decode_fetch(bytes)?),
            Self::Snapshot(_) => Self::Snapshot(wire::decode_snapshot_message(bytes)?),
            Self::Ping(_) => Self::Ping(wire::decode_ping(bytes)?),
            Self::Hashes(_) => Self::Hashes(wire::decode_hash_report(bytes)?),
        })
    }

    fn open_tail(&self) -> Option<usize> {
        None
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

const ID: RequestId = RequestId {
    boot: Boot(3),
    number: 9,
};

/// All sample values, with their golden bytes.
pub(crate) fn samples() -> Vec<Sample> {
    [
        envelopes::votes(),
        envelopes::appends(),
        envelopes::conflicts(),
        envelopes::heartbeats(),
        envelopes::full_disks_and_reads(),
        envelopes::pings(),
        envelopes::hash_reports(),
        metadata_and_transfers::bootstrap_and_metadata(),
        metadata_and_transfers::backups(),
        metadata_and_transfers::snapshot_messages(),
        metadata_and_transfers::fetches(),
        envelopes::surveys(),
    ]
    .concat()
}

/// Hostile encodings: long lists of the shortest elements, and lists with wrong counts.
pub(crate) fn crafted() -> Vec<Crafted> {
    let samples = samples();
    let value = |name| {
        samples
            .iter()
            .find(|sample| sample.0 == name)
            .unwrap()
            .1
            .clone()
    };
    let bytes = |name| join(&value(name).encode()).to_vec();
    let mut all = Vec::new();
    for count in [1 << 17, (1 << 17) + 1, u32::MAX] {
        let mut append = bytes("append request");
        append[108..112].copy_from_slice(&count.to_le_bytes());
        all.push((value("append request"), append, false));
    }
    // 100,000 no-ops of 21 bytes each.
    let mut noops = bytes("append request")[..108].to_vec();
    noops.extend(100_000_u32.to_le_bytes());
    for _ in 0..100_000 {
        noops.extend([0; 16]);
        noops.extend([1, 0, 0, 0, 0]);
    }
    all.push((value("append request"), noops, true));
    // A list with a claimed length of 2^63.
    let mut hello = bytes("hello")[..7].to_vec();
    hello.extend([0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 1]);
    all.push((value("hello"), hello, false));
    all
}
