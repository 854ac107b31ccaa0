//! The messages with which a member fetches blocks of an object from another member.

use bytes::{BufMut, Bytes};
use raft_node_protocol::wire::{DecodeError, REQUEST_LIST_MAX, Reader, VERSION, buffer, packed};
use serde::{Deserialize, Serialize};

/// Names a block within its object. The kind of the object says what the numbers mean.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct BlockId {
    /// The first part of the block's id, such as a log index, a revision or a file offset.
    pub major: u64,
    /// The second part of the block's id, such as a position within a revision, or 0.
    pub minor: u32,
}

/// Identifies a fetch request among all requests of its node, also across restarts.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchRequestId {
    /// The boot number of the node.
    pub boot: u64,
    /// The number of requests that the node has sent since that boot.
    pub number: u64,
}

/// Asks for blocks of an object.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchRequest {
    /// The id of the request, which the response repeats.
    pub id: FetchRequestId,
    /// The name of the object.
    #[serde(with = "packed::shared")]
    pub object: Bytes,
    /// At most [`REQUEST_LIST_MAX`] blocks, in the order in which the sender needs them.
    #[serde(deserialize_with = "packed::list")]
    pub blocks: Vec<BlockId>,
    /// The size limit of the response, which ends with the block that reaches this size.
    pub bytes_max: u32,
}

/// The response to a [`FetchRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FetchResponse {
    /// The id of the request.
    pub id: FetchRequestId,
    /// The last entry that the sender has applied. It tells a block that the sender no longer
    /// needs from one that it does not have yet.
    pub applied: u64,
    /// A prefix of the requested blocks, each with its checksum, or marked as missing.
    #[serde(with = "packed::shared")]
    pub blocks: Bytes,
}

/// A message of the fetch protocol, which moves data between members.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum FetchMessage {
    /// Sent by the member that lacks the blocks.
    Request(FetchRequest),
    /// Sent back to the member that requested the blocks.
    Response(FetchResponse),
}

impl FetchMessage {
    /// Creates a message that only takes up space on the connection for bulk data. It responds to a
    /// request that no node ever sends, so the receiver drops it.
    pub(crate) fn padding(bytes: &'static [u8]) -> Self {
        Self::Response(FetchResponse {
            id: FetchRequestId {
                boot: u64::MAX,
                number: 0,
            },
            applied: 0,
            blocks: Bytes::from_static(bytes),
        })
    }
}

/// Encodes a fetch message as the body of a frame, in chunks. The blocks are shared, not copied.
#[must_use]
pub fn encode_fetch(message: &FetchMessage) -> Vec<Bytes> {
    let mut out = buffer::take_scratch_buffer();
    out.put_u8(VERSION);
    packed::pack(out, message)
}

/// Decodes a fetch message.
///
/// # Errors
/// If the bytes are not a valid fetch message.
pub fn decode_fetch(body: Bytes) -> Result<FetchMessage, DecodeError> {
    let what = "fetch message";
    packed::unpack(
        what,
        &Reader::new(what, body)?.take_rest(),
        REQUEST_LIST_MAX,
    )
}
