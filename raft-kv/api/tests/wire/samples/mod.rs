//! A value of every type that has an encoding, with its exact bytes.

mod access;
mod clients;
mod coordination;

use bytes::Bytes;
use raft_kv_api::wire::{DecodeError, KEY_VALUES_MAX};
use raft_kv_api::*;
use xtask_fixtures::wire::{Encoding, join};

type Sample = xtask_fixtures::wire::Sample<Value>;
type Crafted = xtask_fixtures::wire::Crafted<Value>;

/// A value that can be encoded.
#[derive(Clone, PartialEq, Debug)]
pub(crate) enum Value {
    Command(Command),
    Request(Request),
    Response(Response),
}

impl Encoding for Value {
    fn encode(&self) -> Vec<Bytes> {
        match self {
            Self::Command(command) => vec![wire::encode_command(command)],
            Self::Request(request) => wire::encode_request(request, wire::ProtocolVersion::NEWEST),
            Self::Response(response) => {
                wire::encode_response(response, wire::ProtocolVersion::NEWEST)
            }
        }
    }

    fn decode_alike(&self, bytes: Bytes) -> Result<Self, DecodeError> {
        Ok(match self {
            Self::Command(_) => Self::Command(wire::decode_command(bytes)?),
            Self::Request(_) => Self::Request(wire::decode_request(bytes)?),
            Self::Response(_) => Self::Response(wire::decode_response(bytes)?),
        })
    }

    fn open_tail(&self) -> Option<usize> {
        None
    }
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

/// All samples.
pub(crate) fn samples() -> Vec<Sample> {
    [
        clients::commands(),
        clients::requests(),
        clients::command_replies(),
        clients::refusals(),
        clients::other_replies(),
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

/// Lists with the shortest elements.
pub(crate) fn crafted() -> Vec<Crafted> {
    let mut all = Vec::new();
    // The most elements that a response may have, and one more: key-values of six bytes, and steps
    // of two.
    for (count, good) in [(KEY_VALUES_MAX, true), (KEY_VALUES_MAX + 1, false)] {
        let empty = KeyValue {
            key: Bytes::new(),
            value: Bytes::new(),
            create_revision: 0,
            mod_revision: 0,
            version: 0,
            lease: 0,
        };
        let found = QueryReply {
            kvs: vec![empty; count],
            count: 0,
            more: false,
        };
        let done = TransactionReply {
            succeeded: true,
            revision: 0,
            steps: vec![StepReply::Put { previous: None }; count],
        };
        for reply in [
            Reply::App(KvReply::Query(found)),
            Reply::Command(CommandReply::Transaction(done)),
        ] {
            let value = respond(Ok(reply));
            let bytes = join(&value.encode()).to_vec();
            all.push((value, bytes, good));
        }
    }
    all
}
