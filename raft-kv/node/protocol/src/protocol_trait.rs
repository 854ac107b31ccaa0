//! The [`Protocol`] trait, by which a kind of state machine adds its own requests, replies and
//! errors.

use std::fmt::Debug;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Request;
use crate::connection_limit::Priority;
use crate::wire::{Chunks, DecodeError, Encoded};

/// The trait bounds of every value inside a request or a reply.
pub trait MessageValue: Clone + Eq + Debug + Send + Sync + Unpin + 'static {}

impl<T: Clone + Eq + Debug + Send + Sync + Unpin + 'static> MessageValue for T {}

/// The types that the clients of one kind of state machine exchange with its nodes.
pub trait Protocol: MessageValue + Copy + Default {
    /// The protocol id, which distinguishes this protocol's requests from those of other protocols.
    const ID: u8;
    /// The error message with which a node rejects a command or a request of another protocol.
    const PROTOCOL_MISMATCH_MESSAGE: &'static str;
    /// The metric labels of this protocol's own kinds of requests, see [`RequestKind::Service`].
    const SERVICE_REQUEST_KINDS: &'static [&'static str];
    /// The maximum size of a command's output that a node sends, in bytes. `None` if the state
    /// machine keeps its outputs small enough for a frame.
    const OUTPUT_BYTES_MAX: Option<usize>;

    /// The operation in a command, which the state machine applies.
    type Operation: LogOperation;
    /// The state machine's reply to a command.
    type Output: MessageValue;
    /// The requests that are not commands, such as reads.
    type Request: MessageValue + Serialize + DeserializeOwned;
    /// The replies to the requests that are not commands.
    type Reply: MessageValue + Serialize + DeserializeOwned;
    /// The errors that only this protocol has.
    type Error: AppError;

    /// Appends an output to `out`, as the state machine encodes it.
    fn encode_output(out: Vec<u8>, output: &Self::Output) -> Vec<Bytes>;

    /// Decodes the state machine's output for a command.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid encoding.
    fn decode_output(bytes: Bytes) -> Result<Self::Output, DecodeError>;

    /// Classifies a request for the metrics.
    fn request_kind(request: &Request<Self>) -> RequestKind;

    /// Classifies a request for the limit on connections.
    fn priority(request: &Request<Self>) -> Priority {
        Priority::of(request)
    }

    /// Converts a request for a connection with this protocol version.
    fn for_version(request: Self::Request, _version: u16) -> Self::Request {
        request
    }

    /// Whether an output reports that the state machine rejected the command, for the metrics.
    fn is_rejection(output: &Encoded) -> bool;

    /// The approximate memory use of a reply's content, in bytes.
    fn content_bytes(reply: &Self::Reply) -> usize;
}

/// The kind of a request, for the metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A request that reads the state.
    Read,
    /// A request with a command for the log.
    Write,
    /// A protocol-specific kind, by its position in [`Protocol::SERVICE_REQUEST_KINDS`].
    Service(usize),
    /// A request about the node or the cluster: status, administration or backup.
    Admin,
}

impl RequestKind {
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
pub trait LogOperation: MessageValue {
    /// The name of the operation in logs and traces.
    fn name(&self) -> &'static str;

    /// The lowest cluster version that supports the operation.
    fn cluster_version(&self) -> u16;

    /// The size of the data that the operation writes, in bytes.
    fn data_bytes(&self) -> usize;

    /// Appends the encoded operation to `out`.
    fn encode(&self, out: Vec<u8>) -> Vec<Bytes>;

    /// Decodes the operation of a command that needs this cluster version.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid encoding.
    fn decode(cluster_version: u16, bytes: Bytes) -> Result<Self, DecodeError>;
}

/// The errors that only one protocol has.
pub trait AppError: MessageValue + std::error::Error + Serialize + DeserializeOwned {
    /// Whether access control rejected the request.
    fn is_denial(&self) -> bool;

    /// Whether the client has no access at all, because it is unauthenticated or its user is
    /// unknown.
    fn is_authentication_failure(&self) -> bool;
}

/// An uninhabited type, for a protocol that has no requests, replies or errors of its own.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum Never {}

impl AppError for Never {
    fn is_denial(&self) -> bool {
        match *self {}
    }

    fn is_authentication_failure(&self) -> bool {
        match *self {}
    }
}

/// The protocol of applications with their own state machine: commands and outputs are bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Opaque;

impl Protocol for Opaque {
    const ID: u8 = 0;
    const PROTOCOL_MISMATCH_MESSAGE: &'static str = "this cluster runs the state machine of another program, not the key-value store; use that program to read and write";
    const SERVICE_REQUEST_KINDS: &'static [&'static str] = &[];
    const OUTPUT_BYTES_MAX: Option<usize> = Some(2 << 20);

    type Operation = OpaqueCommand;
    type Output = Bytes;
    type Request = Never;
    type Reply = Never;
    type Error = Never;

    fn encode_output(out: Vec<u8>, output: &Bytes) -> Vec<Bytes> {
        chunks_with_suffix(out, output)
    }

    fn decode_output(bytes: Bytes) -> Result<Bytes, DecodeError> {
        Ok(bytes)
    }

    fn request_kind(request: &Request<Self>) -> RequestKind {
        RequestKind::of(request)
    }

    /// Always false, because only the application can decode its outputs.
    fn is_rejection(_: &Encoded) -> bool {
        false
    }

    fn content_bytes(reply: &Never) -> usize {
        match *reply {}
    }
}

/// A command that an application has defined for its own state machine.
///
/// In the log, the command's bytes follow the session's sequence numbers without any encoding.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct OpaqueCommand {
    /// The lowest version of the application that supports the command.
    pub version: u16,
    /// The command, as the application has encoded it.
    pub command: Bytes,
}

impl LogOperation for OpaqueCommand {
    fn name(&self) -> &'static str {
        "custom"
    }

    fn cluster_version(&self) -> u16 {
        self.version
    }

    fn data_bytes(&self) -> usize {
        self.command.len()
    }

    fn encode(&self, out: Vec<u8>) -> Vec<Bytes> {
        chunks_with_suffix(out, &self.command)
    }

    fn decode(version: u16, command: Bytes) -> Result<Self, DecodeError> {
        Ok(Self { version, command })
    }
}

/// Returns the chunks of `out` followed by `bytes`, which is not copied if it is long.
fn chunks_with_suffix(out: Vec<u8>, bytes: &Bytes) -> Vec<Bytes> {
    let mut chunks = Chunks::starting_with(out);
    chunks.append_shared(bytes);
    chunks.finish()
}
