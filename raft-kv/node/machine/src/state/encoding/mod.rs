//! Encodes the types of an application as CBOR, with the names of fields and variants.
//!
//! Decoding returns what was stored, or an error that names the difference. serde alone does not
//! ensure that: it skips unknown fields, rounds numbers, and merges the duplicates in a set. Inside
//! flattened, untagged and internally tagged types, no decoder even sees that happen. So each
//! decoded value is encoded again, and [compared](compare) with the stored bytes.
//!
//! `wire_format.rs` specifies the bytes. The crate `cbor4ii` reads and writes them, but the
//! mapping from serde is our own. Those of `cbor4ii` and `rmp-serde` read `Some(None)` as `None`,
//! and an adapter that corrects them, and limits the nesting depth, would be no shorter.

mod data_loss_check;
mod decoder;
mod encoder;
mod error;
mod reader;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::fmt;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::StateError;
use data_loss_check::EncodingComparer;
use decoder::Decoder;
use encoder::Encoder;
use error::Error;

/// The CBOR tag 6. It marks a `Some` that would otherwise be read as `None`.
const SOME_TAG: u8 = 0xc6;
/// The start of an array of indefinite length.
const LIST_START: u8 = 0x9f;
/// The start of a map of indefinite length.
const MAP_START: u8 = 0xbf;
/// The CBOR tag 258, before the list of a set's elements.
const SET_TAG: [u8; 3] = [0xd9, 0x01, 0x02];
/// The CBOR tag 259, before a map whose type forgets the order in which keys were inserted.
const UNORDERED_MAP_TAG: [u8; 3] = [0xd9, 0x01, 0x03];
/// The marker for a field that `skip_serializing_if` leaves out. It is used only in comparisons,
/// and never stored.
const SKIPPED_FIELD_MARKER: u8 = 0xe0;

/// The initial capacity of an encoding buffer, which is enough for most commands and outputs.
const INITIAL_BUFFER_BYTES: usize = 64;
/// The largest spare buffer that a thread keeps.
const SPARE_BUFFER_BYTES_MAX: usize = 4096;

thread_local! {
    /// A reusable buffer, which saves an allocation for each small value that is only encoded to be
    /// compared.
    static SPARE_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// The kind of value that is encoded. It determines the depth limit, the tags, and the wording of
/// errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueKind {
    Command,
    Output,
    State,
    /// A stored state of toolkit version 1, which may lack the tag [`UNORDERED_MAP_TAG`].
    UntaggedState,
    /// A state that a conversion reads as JSON, which has neither sets nor unordered maps.
    UntypedState,
}

impl ValueKind {
    /// Chooses the kind with which to decode a stored state as `V`, so that encoding it again gives
    /// the same tags.
    pub(super) fn of_stored_state<V>(stored: &[u8]) -> Self {
        if std::any::type_name::<V>().starts_with("serde_json::") {
            Self::UntypedState
        } else if stored
            .array_windows()
            .any(|bytes| *bytes == UNORDERED_MAP_TAG)
        {
            Self::State
        } else {
            Self::UntaggedState
        }
    }

    /// How deeply values may be nested. Each level takes space on the stack.
    const fn depth_max(self) -> RemainingDepth {
        match self {
            Self::Command => RemainingDepth(128),
            // Outputs and states may embed the value of the deepest command, so their limit is
            // higher.
            Self::Output | Self::State | Self::UntaggedState | Self::UntypedState => {
                RemainingDepth(256)
            }
        }
    }
}

impl fmt::Display for ValueKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Command => "command",
            Self::Output => "output",
            Self::State | Self::UntaggedState | Self::UntypedState => "state",
        })
    }
}

/// The number of further nesting levels that a value may have. Lists, maps, newtypes and `Some`
/// count.
#[derive(Clone, Copy, Debug)]
struct RemainingDepth(usize);

impl RemainingDepth {
    #[inline]
    fn enter(&mut self) -> Result<(), Error> {
        let too_deep = || Error::new("it is nested too deeply");
        self.0 = self.0.checked_sub(1).ok_or_else(too_deep)?;
        Ok(())
    }

    #[inline]
    fn leave(&mut self) {
        self.0 += 1;
    }
}

pub(super) fn encode<V: Serialize>(kind: ValueKind, value: &V) -> Result<Vec<u8>, StateError> {
    Encoder::new(INITIAL_BUFFER_BYTES, kind)
        .encode(value)
        .map_err(|error| StateError::new(format!("the {kind} cannot be encoded: {error}")))
}

/// The total size of the field names that `skip_serializing_if` omits from a state. It reveals that
/// attribute, which tracing the type cannot see.
pub(super) fn skipped_field_bytes(state: &impl Serialize) -> usize {
    let encoder = || Encoder::new(INITIAL_BUFFER_BYTES, ValueKind::State);
    let size = |encoder: Encoder| encoder.encode(state).map_or(0, |bytes| bytes.len());
    size(encoder().with_skipped_field_markers()).abs_diff(size(encoder()))
}

/// Decodes a value, and fails if that would lose or change any stored data.
pub(super) fn decode<V>(kind: ValueKind, stored: &[u8]) -> Result<V, StateError>
where
    V: Serialize + DeserializeOwned,
{
    decode_without_loss(stored, kind)
        .map_err(|error| StateError::new(format!("the {kind} cannot be decoded: {error}")))
}

fn decode_without_loss<V>(stored: &[u8], kind: ValueKind) -> Result<V, Error>
where
    V: Serialize + DeserializeOwned,
{
    let value: V = Decoder::new(stored, kind.depth_max()).decode()?;
    let Some(read) = encoding_if_not_expected(&value, stored, kind)? else {
        return Ok(value);
    };
    if EncodingComparer::strict(kind)
        .compare(stored, &read)
        .is_ok()
    {
        return Ok(value);
    }

    // Some edits of a type, such as a rename with an alias, only look like a loss. Recognizing them
    // takes a second pass.
    let names = Decoder::new(stored, kind.depth_max()).collect_names::<V>()?;
    let read = Encoder::new(stored.len(), kind)
        .with_skipped_field_markers()
        .encode(&value)?;
    EncodingComparer::allowing_type_edits(kind, names).compare(stored, &read)?;
    Ok(value)
}

/// Encodes a value. Returns `None` if the encoding equals `expected`.
fn encoding_if_not_expected(
    value: &impl Serialize,
    expected: &[u8],
    kind: ValueKind,
) -> Result<Option<Vec<u8>>, Error> {
    let encoder = if expected.len() <= SPARE_BUFFER_BYTES_MAX {
        Encoder::with_buffer(SPARE_BUFFER.take(), kind)
    } else {
        Encoder::new(expected.len(), kind)
    };

    let encoded = encoder.encode(value)?;
    if encoded != expected {
        return Ok(Some(encoded));
    }
    if encoded.capacity() <= SPARE_BUFFER_BYTES_MAX {
        SPARE_BUFFER.set(encoded);
    }
    Ok(None)
}

/// Checks that bytes which `V` itself has written decode to the same value. No edit explains a
/// difference here, so even an added field is an error: it comes from another default, or from
/// another variant of an untagged enum.
pub(super) fn verify_round_trip<V>(kind: ValueKind, written: &[u8]) -> Result<(), StateError>
where
    V: Serialize + DeserializeOwned,
{
    let compare = || {
        let value: V = Decoder::new(written, kind.depth_max()).decode()?;
        let Some(read) = encoding_if_not_expected(&value, written, kind)? else {
            return Ok(());
        };

        EncodingComparer::strict(kind).compare(written, &read)?;
        let backwards = EncodingComparer::strict(kind).compare(&read, written);
        backwards.map_err(|error| error.with_reason("a value would appear that was not written"))
    };

    compare().map_err(|error| {
        StateError::new(format!(
            "the {kind} cannot be decoded as it was written: {error}"
        ))
    })
}
