//! The encoding of commands, requests and responses: postcard, with shared byte strings and limits.
//!
//! Fields with `#[serde(with = "packed::shared")]` are not copied. In a received message they are
//! slices of it. In a sent message the long ones are separate chunks.
//!
//! The number of list elements in a message and the nesting of lists are limited.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::fmt;
use std::marker::PhantomData;

use bytes::Bytes;
use postcard::ser_flavors::Flavor;
use postcard::{DeserializerError, UnexpectedEnd};
use serde::de::{Deserialize, Deserializer, Error as _, SeqAccess, Visitor};
use serde::{Serialize, Serializer};

use super::buffer::{Chunks, ZERO_COPY_BYTES_MIN, finish_buffer, take_scratch_buffer};
use super::{DecodeError, Encoded};

/// The maximum nesting depth of lists. Transactions have a lower limit.
const LIST_DEPTH_MAX: usize = 16;
/// The maximum number of list elements to preallocate, because the length in a message is
/// untrusted.
const PREALLOCATED_ELEMENTS_MAX: usize = 64;

thread_local! {
    /// The message that is being decoded.
    static BODY: RefCell<Bytes> = const { RefCell::new(Bytes::new()) };
    /// The number of further list elements that the message may have.
    static ELEMENTS_LEFT: Cell<usize> = const { Cell::new(0) };
    /// The nesting depth of the list that is being decoded.
    static DEPTH: Cell<usize> = const { Cell::new(0) };
    /// The long byte string that is being encoded, which `try_extend` shares instead of copying.
    static BYTES_TO_SHARE: Cell<Option<Bytes>> = const { Cell::new(None) };
}

/// Appends an encoded value to `out`, in chunks. Byte strings of 1 KiB and more are shared.
///
/// # Panics
/// Never: writing to memory cannot fail, and postcard supports all of our types.
pub fn pack<T: Serialize>(out: Vec<u8>, value: &T) -> Vec<Bytes> {
    postcard::serialize_with_flavor(value, Chunks::starting_with(out))
        .expect("memory takes every message")
}

/// Appends an encoded value to `out`, as one contiguous buffer.
///
/// # Panics
/// Never, as [`pack`].
pub fn append<T: Serialize>(out: Vec<u8>, value: &T) -> Vec<u8> {
    let packed = postcard::serialize_with_flavor(value, out).expect("memory takes every message");
    // Any long byte string was copied, so release the reference to it.
    BYTES_TO_SHARE.take();
    packed
}

/// Encodes a value. Byte strings of 1 KiB and more are shared, not copied.
pub fn encode<T: Serialize>(value: &T) -> Encoded {
    pack(take_scratch_buffer(), value).into()
}

/// Encodes a value into one contiguous buffer.
///
/// # Panics
/// Never, as [`pack`].
pub fn pack_contiguous<T: Serialize>(value: &T) -> Bytes {
    finish_buffer(append(take_scratch_buffer(), value))
}

/// A serde adapter for an enum with fields, to which a newer release may add variants. The enum is
/// packed into a byte string, so that an older release can skip it, and use the default instead.
/// Formats such as JSON get the plain enum.
pub(crate) mod extensible {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub(crate) fn serialize<T: Serialize, S: Serializer>(
        value: &T,
        to: S,
    ) -> Result<S::Ok, S::Error> {
        if to.is_human_readable() {
            return value.serialize(to);
        }
        to.serialize_bytes(&super::append(Vec::new(), value))
    }

    pub(crate) fn deserialize<'de, T: Deserialize<'de> + Default, D: Deserializer<'de>>(
        from: D,
    ) -> Result<T, D::Error> {
        if from.is_human_readable() {
            return T::deserialize(from);
        }
        let bytes = <&[u8]>::deserialize(from)?;
        Ok(postcard::from_bytes(bytes).unwrap_or_default())
    }
}

/// Decodes a value, whose lists may have `elements_max` elements altogether.
pub fn unpack<T: for<'a> Deserialize<'a>>(
    what: &'static str,
    body: &Bytes,
    elements_max: usize,
) -> Result<T, DecodeError> {
    let unpacked = with_message_context(body, elements_max, || postcard::take_from_bytes(body));

    let (value, rest) = unpacked.map_err(|error| to_decode_error(what, &error))?;
    match rest.len() {
        0 => Ok(value),
        bytes => Err(DecodeError::Remainder { what, bytes }),
    }
}

/// Runs a decoder of `body`, whose lists may have `elements_max` elements altogether.
#[inline]
pub(super) fn with_message_context<T>(
    body: &Bytes,
    elements_max: usize,
    decode: impl FnOnce() -> T,
) -> T {
    // serde passes no context to the decoders of fields, so they find the message and its limits in
    // these thread-local variables.
    BODY.set(body.clone());
    ELEMENTS_LEFT.set(elements_max);
    DEPTH.set(0);

    let decoded = decode();
    // Clear the thread-local reference, so that it does not keep the message in memory.
    BODY.take();
    decoded
}

pub(super) fn to_decode_error(
    what: &'static str,
    error: &DeserializerError<UnexpectedEnd, Infallible>,
) -> DecodeError {
    match error {
        DeserializerError::Decode(postcard::DecodeError::Pop(_)) => DecodeError::Truncated { what },
        _ => DecodeError::Malformed {
            what,
            detail: "a field has the wrong type, or exceeds its limit",
        },
    }
}

impl Flavor for Chunks {
    type Output = Vec<Bytes>;
    type PushError = Infallible;
    type FinalizeError = Infallible;

    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.extend(&[byte]);
        Ok(())
    }

    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        // Only the byte string that `shared::serialize` has announced is shared. All others are
        // copied.
        if bytes.len() >= ZERO_COPY_BYTES_MIN
            && let Some(long) = BYTES_TO_SHARE.take()
            && std::ptr::eq(&*long, bytes)
        {
            self.append_shared(&long);
        } else {
            self.extend(bytes);
        }
        Ok(())
    }

    fn finalize(self) -> Result<Vec<Bytes>, Infallible> {
        Ok(self.finish())
    }
}

/// A serde adapter for byte strings that share the memory of their message instead of being copied.
pub mod shared {
    use super::*;

    pub fn serialize<S: Serializer>(bytes: &Bytes, out: S) -> Result<S::Ok, S::Error> {
        if bytes.len() >= ZERO_COPY_BYTES_MIN {
            // serde passes only a slice to `try_extend`, which needs the `Bytes` to share its
            // memory.
            BYTES_TO_SHARE.set(Some(bytes.clone()));
        }
        out.serialize_bytes(bytes)
    }

    pub fn deserialize<'a, D: Deserializer<'a>>(from: D) -> Result<Bytes, D::Error> {
        let slice = <&'a [u8]>::deserialize(from)?;
        Ok(BODY.with_borrow(|body| {
            let all = body.as_ptr_range();
            let part = slice.as_ptr_range();
            if all.start <= part.start && part.end <= all.end {
                body.slice_ref(slice)
            } else {
                // Copy a slice that is not part of the current message, as when decoding without
                // [`unpack`].
                Bytes::copy_from_slice(slice)
            }
        }))
    }
}

/// Decodes a list, within the limits of the message.
pub fn list<'a, D, T>(from: D) -> Result<Vec<T>, D::Error>
where
    D: Deserializer<'a>,
    T: Deserialize<'a>,
{
    // Skip the message limits for human-readable formats, because an application may decode our
    // types from JSON.
    if from.is_human_readable() {
        return Vec::deserialize(from);
    }
    from.deserialize_seq(LimitedListVisitor(PhantomData))
}

struct LimitedListVisitor<T>(PhantomData<T>);

impl<'a, T: Deserialize<'a>> Visitor<'a> for LimitedListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut from: A) -> Result<Vec<T>, A::Error> {
        let depth = DEPTH.get() + 1;
        // Limit the nesting depth, so that a malicious message cannot overflow the stack.
        if depth > LIST_DEPTH_MAX {
            return Err(A::Error::custom("too many lists in lists"));
        }
        DEPTH.set(depth);

        let mut list =
            Vec::with_capacity(from.size_hint().unwrap_or(0).min(PREALLOCATED_ELEMENTS_MAX));
        while let Some(element) = from.next_element()? {
            let left = ELEMENTS_LEFT.get().checked_sub(1);
            ELEMENTS_LEFT.set(left.ok_or_else(|| A::Error::custom("too many elements"))?);
            list.push(element);
        }

        DEPTH.set(depth - 1);
        Ok(list)
    }
}
