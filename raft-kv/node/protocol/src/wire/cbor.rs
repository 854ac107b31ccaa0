//! The CBOR encoding of replies to which a release may add fields. Each field is encoded with its
//! name.
//!
//! A reader skips unknown fields, and uses the defaults of missing fields.

use bytes::Bytes;
use cbor4ii::core::dec::Read;
use cbor4ii::core::utils::SliceReader;
use cbor4ii::serde::{Deserializer, to_vec};
use serde::Serialize;
use serde::de::{self, DeserializeOwned};

use super::{DecodeError, RESPONSE_LIST_MAX, buffer, packed};

/// Appends an encoded value to `out`.
pub(super) fn encode<T: Serialize>(out: Vec<u8>, value: &T) -> Vec<Bytes> {
    let out = to_vec(out, value).expect("memory takes every message");
    vec![buffer::finish_buffer(out)]
}

/// Decodes a value that must use all of `body`.
pub(super) fn decode<T: DeserializeOwned>(
    what: &'static str,
    body: &Bytes,
) -> Result<T, DecodeError> {
    // Allow one list element for every two bytes. No node sends a struct without fields, which
    // would take one byte in the message and a hundred in memory.
    let elements_max = RESPONSE_LIST_MAX.min(body.len() / 2);

    let mut from = Deserializer::new(SliceReader::new(body));
    let decoded = packed::with_message_context(body, elements_max, || T::deserialize(&mut from));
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

/// Rejects the packed form of an enum variant that is encoded in CBOR. `serde(skip)` would reject
/// it too, but would change the numbers of the later variants.
pub(crate) fn reject_packed<'de, D: de::Deserializer<'de>, T>(_: D) -> Result<T, D::Error> {
    Err(de::Error::custom("this reply has no packed form"))
}
