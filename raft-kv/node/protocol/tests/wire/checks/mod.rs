//! What holds for every encoding. Each crate with encodings includes this module, next to a module
//! `samples` with its own `Value`, `samples` and `crafted`.

mod damage;
mod golden;
mod hostile;

use bytes::Bytes;

use super::samples::{Value, crafted, samples};

/// A name, a value, and its bytes in hexadecimal with spaces.
pub(crate) type Sample = (&'static str, Value, &'static str);

/// One of the worst known inputs: a value of its type, its bytes, and whether they are valid.
pub(crate) type Crafted = (Value, Vec<u8>, bool);

/// Joins all chunks.
pub(crate) fn join(chunks: &[Bytes]) -> Bytes {
    chunks.concat().into()
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
