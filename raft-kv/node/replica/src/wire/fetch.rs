//! The messages with which a member fetches blocks of an object from another member.

use bytes::{BufMut, Bytes};
use raft_node_protocol::wire::{DecodeError, LIST_MAX, Reader, VERSION, buffer, packed};
use serde::{Deserialize, Serialize};

/// Names a block within its object. The kind of the object says what the numbers mean.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct BlockId {
    /// For example a log index, a revision or an offset.
    pub major: u64,
    /// For example a position within a revision, or 0.
    pub minor: u32,
}

/// Tells a request from all other requests of its node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchRequestId {
    /// The boot number of the node.
    pub boot: u64,
    /// The number of its requests since that boot.
    pub number: u64,
}

/// Asks for blocks of an object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchRequest {
    /// The response repeats it.
    pub id: FetchRequestId,
    /// The name of the object.
    #[serde(with = "packed::shared")]
    pub object: Bytes,
    /// At most [`LIST_MAX`] blocks, in the order in which the sender needs them.
    #[serde(deserialize_with = "packed::list")]
    pub blocks: Vec<BlockId>,
    /// The response ends with the block that reaches this size.
    pub bytes_max: u32,
}

/// Answers a [`FetchRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchResponse {
    /// As in the request.
    pub id: FetchRequestId,
    /// The last entry that the sender has applied. It tells a block that the sender no longer
    /// needs from one that it does not have yet.
    pub applied: u64,
    /// The first of the requested blocks, each with its checksum, or marked as missing.
    #[serde(with = "packed::shared")]
    pub blocks: Bytes,
}

/// A message of the protocol that moves data between members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FetchMessage {
    /// From the member that lacks the blocks.
    Request(FetchRequest),
    /// To that member.
    Response(FetchResponse),
}

/// Encodes a message as the body of a frame, in chunks. The blocks are shared, not copied.
#[must_use]
pub fn encode_fetch(message: &FetchMessage) -> Vec<Bytes> {
    let mut out = buffer::open();
    out.put_u8(VERSION);
    packed::pack(out, message)
}

/// Decodes a message.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_fetch(body: Bytes) -> Result<FetchMessage, DecodeError> {
    let what = "fetch message";
    packed::unpack(what, &Reader::new(what, body)?.rest_taken(), LIST_MAX)
}
