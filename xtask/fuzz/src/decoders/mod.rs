//! The target `decoders`: functions from bytes to a value. An accepted value can be encoded, and
//! is the same when it is decoded again.

mod frames;
pub(crate) mod state;
mod text;
pub(crate) mod wire;

use std::fmt::Debug;

use crate::parser::Parser;

pub(crate) const PARSERS: &[Parser] = &[
    frames::FRAMES,
    wire::NODE,
    wire::STORE,
    wire::PEERS,
    wire::HEADS,
    wire::SMALL,
    state::COMMANDS,
    text::EXPORT,
    text::TRANSACTION,
    text::ACCESS,
    text::WORDS,
    text::CERTIFICATE,
];

/// The memory that any input may take: enough for the buffers of a reader.
const FIXED_BYTES: usize = 512 << 10;

/// Decodes the input, and checks that its value survives a round trip. `None` if the input is
/// invalid.
fn round_trip<V: PartialEq + Debug, B: AsRef<[u8]>>(
    input: &[u8],
    decode: impl Fn(bytes::Bytes) -> Option<V>,
    encode: impl Fn(&V) -> B,
) -> Option<V> {
    let value = decode(input.to_vec().into())?;
    let again = decode(encode(&value).as_ref().to_vec().into());
    assert_eq!(again.as_ref(), Some(&value), "encoding changes the value");
    again
}
