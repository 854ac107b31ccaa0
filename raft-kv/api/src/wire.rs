//! The encodings of the store's commands, requests and responses.

use bytes::Bytes;
use raft_node_protocol::wire;
pub use raft_node_protocol::wire::*;

use crate::{Command, Request, Response};

/// The most key-values in a response.
pub const KEY_VALUES_MAX: usize = RESPONSE_LIST_MAX;

/// [`wire::decode_command`] for the store.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_command(bytes: Bytes) -> Result<Command, DecodeError> {
    wire::decode_command(bytes)
}

/// [`wire::decode_request`] for the store.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_request(bytes: Bytes) -> Result<Request, DecodeError> {
    wire::decode_request(bytes)
}

/// [`wire::decode_response`] for the store.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_response(bytes: Bytes) -> Result<Response, DecodeError> {
    wire::decode_response(bytes)
}

/// Finds the key that an operation puts, without decoding the rest.
pub fn key_put(operation: &[u8]) -> Option<&[u8]> {
    const PUT: u32 = 0;
    // An operation begins with its number, and a put with its key.
    let (begin, _) = postcard::take_from_bytes::<(u32, &[u8])>(operation).ok()?;
    (begin.0 == PUT).then_some(begin.1)
}

/// The number of conditions of a put, without decoding them. None for other operations.
pub fn put_condition_count(operation: &[u8]) -> Option<usize> {
    /// The number of the operation, then the fields of a put, then the length of the list.
    type Begin<'a> = (u32, &'a [u8], &'a [u8], u64, [bool; 3], usize);
    key_put(operation)?;
    let (begin, _) = postcard::take_from_bytes::<Begin<'_>>(operation).ok()?;
    Some(begin.5)
}
