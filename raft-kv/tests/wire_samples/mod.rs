//! A value of every type that has an encoding, with its exact bytes.

mod access;
mod clients;
mod coordination;
mod envelopes;
mod stored;

use bytes::Bytes;
use raft_core::{
    AppendResult, Boot, ClusterId, Entry, Envelope, HardState, Incarnation, Index, LogId, Member,
    MemberId, Membership, MembershipParts, Message, NodeId, Payload, RequestId, Sender, Snapshot,
    Term,
};
use raft_kv::api::*;
use raft_kv::wire::{
    self, BlockId, BootstrapMessage, DecodeError, DirectoryIdentity, FetchMessage, FetchRequest,
    FetchRequestId, FetchResponse, Formed, Hello, Metadata, RestoredState, RestoredStateHead,
    SnapshotFile, SnapshotHead, SnapshotMessage, SnapshotProgress,
};

/// A value that can be encoded.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Value {
    Envelope(Envelope),
    Membership(Payload),
    Command(Command),
    Request(Request),
    Response(Response),
    Bootstrap(BootstrapMessage),
    Metadata(Metadata),
    Identity(DirectoryIdentity),
    Fetch(FetchMessage),
    Snapshot(SnapshotMessage),
    Ping(wire::PingMessage),
    SnapshotHead(SnapshotHead),
    RestoredStateHead(RestoredStateHead),
}

impl Value {
    pub(crate) fn encode(&self) -> Vec<Bytes> {
        match self {
            Self::Envelope(envelope) => wire::encode_envelope(envelope),
            Self::Membership(payload) => vec![wire::encode_payload(payload).1],
            Self::Command(command) => vec![wire::encode_command(command)],
            Self::Request(request) => wire::encode_request(request),
            Self::Response(response) => wire::encode_response(response),
            Self::Bootstrap(message) => vec![wire::encode_bootstrap(message)],
            Self::Metadata(metadata) => vec![wire::encode_metadata(metadata)],
            Self::Identity(identity) => vec![wire::encode_identity(identity)],
            Self::Fetch(message) => wire::encode_fetch(message),
            Self::Snapshot(message) => vec![wire::encode_snapshot_message(message)],
            Self::Ping(message) => vec![wire::encode_ping(message)],
            Self::SnapshotHead(head) => vec![wire::encode_snapshot_head(head)],
            Self::RestoredStateHead(head) => vec![wire::encode_restored_state_head(head)],
        }
    }

    /// Decodes the bytes as the type of this value.
    pub(crate) fn decode_alike(&self, bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(match self {
            Self::Envelope(_) => Self::Envelope(wire::decode_envelope(bytes)?),
            Self::Membership(_) => Self::Membership(wire::decode_payload(2, bytes)?),
            Self::Command(_) => Self::Command(wire::decode_command(bytes)?),
            Self::Request(_) => Self::Request(wire::decode_request(bytes)?),
            Self::Response(_) => Self::Response(wire::decode_response(bytes)?),
            Self::Bootstrap(_) => Self::Bootstrap(wire::decode_bootstrap(bytes)?),
            Self::Metadata(_) => Self::Metadata(wire::decode_metadata(bytes)?),
            Self::Identity(_) => Self::Identity(wire::decode_identity(bytes)?),
            Self::Fetch(_) => Self::Fetch(wire::decode_fetch(bytes)?),
            Self::Snapshot(_) => Self::Snapshot(wire::decode_snapshot_message(bytes)?),
            Self::Ping(_) => Self::Ping(wire::decode_ping(bytes)?),
            Self::SnapshotHead(_) => {
                Self::SnapshotHead(read_head(&bytes, &|from| wire::read_snapshot_head(from))?)
            }
            Self::RestoredStateHead(_) => Self::RestoredStateHead(read_head(&bytes, &|from| {
                wire::read_restored_state_head(from)
            })?),
        })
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

/// Joins all chunks.
pub(crate) fn join(chunks: &[Bytes]) -> Bytes {
    chunks.concat().into()
}

/// A name, a value, and its bytes in hexadecimal with spaces.
pub(crate) type Sample = (&'static str, Value, &'static str);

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

fn command(operation: Operation) -> Command {
    Command {
        session: 5,
        sequence: 300,
        first_outstanding: 2,
        principal: "me".into(),
        operation: Some(operation),
    }
}

fn key_value(key: &'static str, value: &'static str) -> KeyValue {
    KeyValue {
        key: key.into(),
        value: value.into(),
        create_revision: 2,
        mod_revision: 300,
        version: 4,
        lease: 0,
    }
}

fn respond(body: Result<Reply, RequestError>) -> Value {
    let header = Header {
        cluster: *b"cluster-identity",
        node: 1,
        revision: 2,
        applied: 3,
        term: 4,
    };
    Value::Response(Response { header, body })
}

fn reply(reply: CommandReply) -> Value {
    respond(Ok(Reply::Command(reply)))
}

const ID: RequestId = RequestId {
    boot: Boot(3),
    number: 9,
};

/// All samples.
pub(crate) fn samples() -> Vec<Sample> {
    [
        envelopes::votes(),
        envelopes::appends(),
        envelopes::conflicts(),
        envelopes::heartbeats(),
        envelopes::fullness_and_reads(),
        envelopes::pings(),
        clients::commands(),
        clients::requests(),
        clients::admin(),
        clients::file_check(),
        clients::command_replies(),
        clients::refusals(),
        clients::other_replies(),
        clients::no_room(),
        clients::announcements(),
        stored::stored(),
        stored::backups(),
        stored::transfers(),
        stored::fetches(),
        coordination::commands(),
        coordination::replies(),
        coordination::read_transactions(),
        coordination::refusals(),
        coordination::questions(),
        coordination::watches(),
        access::access(),
        access::refusals(),
    ]
    .concat()
}
