//! What a state machine adds to the requests and replies that every node knows.

use std::fmt::Debug;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Request;
use crate::wire::{Chunks, DecodeError, Encoded};

/// A part of a request or a reply.
pub trait Part: Clone + Eq + Debug + Send + Sync + Unpin + 'static {}

impl<T: Clone + Eq + Debug + Send + Sync + Unpin + 'static> Part for T {}

/// The types that the clients of one kind of state machine exchange with its nodes.
pub trait Protocol: Part + Copy + Default {
    /// Tells its requests from those of other protocols.
    const ID: u8;
    /// What a node of this protocol says to a command or a request of another one.
    const OTHER_PROTOCOL: &'static str;
    /// The names of its own kinds of requests in the metrics, see [`Kind::Service`].
    const KINDS: &'static [&'static str];
    /// Limit on the output of a command that a node sends, in bytes. None if the state machine
    /// keeps its outputs small enough for a frame.
    const OUTPUT_BYTES_MAX: Option<usize>;

    /// What a command does.
    type Operation: LogOperation;
    /// The state machine's reply to a command.
    type Output: Part;
    /// The requests that are not commands, such as reads.
    type Request: Part + Serialize + DeserializeOwned;
    /// The replies to them.
    type Reply: Part + Serialize + DeserializeOwned;
    /// The errors that only this protocol has.
    type Error: AppError;

    /// Appends an output to `out`, as the state machine encodes it.
    fn encode_output(out: Vec<u8>, output: &Self::Output) -> Vec<Bytes>;

    /// Decodes what the state machine has replied.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    fn decode_output(bytes: Bytes) -> Result<Self::Output, DecodeError>;

    /// How the metrics count a request.
    fn kind(request: &Request<Self>) -> Kind;

    /// Whether an output says that the command was refused. For the metrics.
    fn is_refusal(output: &Encoded) -> bool;

    /// About how much memory the content of a reply takes, in bytes.
    fn content_bytes(reply: &Self::Reply) -> usize;
}

/// The kind of a request, for the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// It reads the state.
    Read,
    /// It is a command.
    Write,
    /// The kind at this position in [`Protocol::KINDS`].
    Service(usize),
    /// It is about the node or the cluster.
    Admin,
}

impl Kind {
    /// The kind of a request, if the protocol has no kinds of its own.
    pub fn of<P: Protocol>(request: &Request<P>) -> Self {
        match request {
            Request::Write(_) => Self::Write,
            Request::Confirm { .. } | Request::App(_) => Self::Read,
            Request::Status | Request::Admin(_) | Request::Backup { .. } => Self::Admin,
        }
    }
}

/// The operation of a command. The log holds its encoding, and the state machine applies that.
pub trait LogOperation: Part {
    /// The name in logs and traces.
    fn name(&self) -> &'static str;

    /// The lowest cluster version that supports it.
    fn cluster_version(&self) -> u16;

    /// The size of the data that it writes, in bytes.
    fn bytes(&self) -> usize;

    /// Appends its encoding to `out`.
    fn encode(&self, out: Vec<u8>) -> Vec<Bytes>;

    /// Decodes the operation of a command that needs this cluster version.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    fn decode(cluster_version: u16, bytes: Bytes) -> Result<Self, DecodeError>;
}

/// The errors that only one protocol has.
pub trait AppError: Part + std::error::Error + Serialize + DeserializeOwned {
    /// Whether access control refuses the request.
    fn is_denial(&self) -> bool;

    /// Whether the client may do nothing, because its user is not known.
    fn is_about_stranger(&self) -> bool;
}

/// Stands for the requests, replies or errors of a protocol that has none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Never {}

impl AppError for Never {
    fn is_denial(&self) -> bool {
        match *self {}
    }

    fn is_about_stranger(&self) -> bool {
        match *self {}
    }
}

/// The protocol of applications with their own state machine: commands and outputs are bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Opaque;

impl Protocol for Opaque {
    const ID: u8 = 0;
    const OTHER_PROTOCOL: &'static str = "this cluster runs the state machine of another program, not the key-value store; use that program to read and write";
    const KINDS: &'static [&'static str] = &[];
    const OUTPUT_BYTES_MAX: Option<usize> = Some(2 << 20);

    type Operation = Custom;
    type Output = Bytes;
    type Request = Never;
    type Reply = Never;
    type Error = Never;

    fn encode_output(out: Vec<u8>, output: &Bytes) -> Vec<Bytes> {
        followed_by(out, output)
    }

    fn decode_output(bytes: Bytes) -> Result<Bytes, DecodeError> {
        Ok(bytes)
    }

    fn kind(request: &Request<Self>) -> Kind {
        Kind::of(request)
    }

    /// Only the program can read its outputs.
    fn is_refusal(_: &Encoded) -> bool {
        false
    }

    fn content_bytes(reply: &Never) -> usize {
        match *reply {}
    }
}

/// A command that a program has defined for its own state machine.
///
/// In the log, these bytes follow the numbers of the session without any encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Custom {
    /// The lowest version of the program that knows the command.
    pub version: u16,
    /// The command.
    pub command: Bytes,
}

impl LogOperation for Custom {
    fn name(&self) -> &'static str {
        "custom"
    }

    fn cluster_version(&self) -> u16 {
        self.version
    }

    fn bytes(&self) -> usize {
        self.command.len()
    }

    fn encode(&self, out: Vec<u8>) -> Vec<Bytes> {
        followed_by(out, &self.command)
    }

    fn decode(version: u16, command: Bytes) -> Result<Self, DecodeError> {
        Ok(Self { version, command })
    }
}

fn followed_by(out: Vec<u8>, bytes: &Bytes) -> Vec<Bytes> {
    let mut chunks = Chunks::begin(out);
    chunks.add(bytes);
    chunks.finish()
}
