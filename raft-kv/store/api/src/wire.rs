//! The encodings of the store's commands, requests and responses.

use bytes::Bytes;
use raft_node_protocol::wire;
pub use raft_node_protocol::wire::*;

use crate::{Command, Request, Response};

/// The maximum number of key-values in a response.
pub const KEY_VALUES_MAX: usize = RESPONSE_LIST_MAX;

/// Decodes a command of the store. See [`wire::decode_command`].
///
/// # Errors
/// If the bytes cannot be decoded.
pub fn decode_command(bytes: Bytes) -> Result<Command, DecodeError> {
    wire::decode_command(bytes)
}

/// Decodes a request to the store. See [`wire::decode_request`].
///
/// # Errors
/// If the bytes cannot be decoded.
pub fn decode_request(bytes: Bytes) -> Result<Request, DecodeError> {
    wire::decode_request(bytes)
}

/// Decodes a response of the store. See [`wire::decode_response`].
///
/// # Errors
/// If the bytes cannot be decoded.
pub fn decode_response(bytes: Bytes) -> Result<Response, DecodeError> {
    wire::decode_response(bytes)
}

/// Returns the key of an encoded put, without decoding the rest. `None` for other operations.
pub fn peek_put_key(operation: &[u8]) -> Option<&[u8]> {
    const PUT_VARIANT: u32 = 0;
    // An encoded operation begins with its variant number, and a put continues with its key.
    let ((variant, key), _) = postcard::take_from_bytes::<(u32, &[u8])>(operation).ok()?;
    (variant == PUT_VARIANT).then_some(key)
}

/// Returns the number of conditions of an encoded put, without decoding them. `None` for other
/// operations.
pub fn put_condition_count(operation: &[u8]) -> Option<usize> {
    /// The types of the leading fields of an encoded put: the variant number, the fields of
    /// [`Put`](crate::Put), and the number of conditions.
    type EncodedPutStart<'a> = (u32, &'a [u8], &'a [u8], u64, [bool; 3], usize);
    peek_put_key(operation)?;
    let ((.., count), _) = postcard::take_from_bytes::<EncodedPutStart<'_>>(operation).ok()?;
    Some(count)
}
