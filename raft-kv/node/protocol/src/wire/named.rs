//! The encoding of replies that can grow: CBOR, in which each field has its name.
//!
//! A reader skips the fields that it does not know, and uses the default for those that are missing.

use bytes::Bytes;
use cbor4ii::core::dec::Read;
use cbor4ii::core::utils::SliceReader;
use cbor4ii::serde::{Deserializer, to_vec};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{DecodeError, RESPONSE_LIST_MAX, buffer, packed};

/// Appends an encoded value to `out`.
pub(super) fn encode<T: Serialize>(out: Vec<u8>, value: &T) -> Vec<Bytes> {
    let out = to_vec(out, value).expect("memory takes every message");
    vec![buffer::seal(out)]
}

/// Decodes a value that ends with `body`.
pub(super) fn decode<T: DeserializeOwned>(
    what: &'static str,
    body: &Bytes,
) -> Result<T, DecodeError> {
    // No node sends a struct without fields. It would take one byte here, and a hundred in memory.
    let elements_max = RESPONSE_LIST_MAX.min(body.len() / 2);

    let mut from = Deserializer::new(SliceReader::new(body));
    let decoded = packed::in_message(body, elements_max, || T::deserialize(&mut from));
    let value = decoded.map_err(|_| DecodeError::Malformed {
        what,
        detail: "a field is incomplete, has the wrong type, or exceeds its limit",
    })?;

    let mut reader = from.into_inner();
    let Ok(rest) = reader.fill(body.len());
    match rest.as_ref().len() {
        0 => Ok(value),
        bytes => Err(DecodeError::Remainder { what, bytes }),
    }
}
