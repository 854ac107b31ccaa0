//! The start and end bounds of a key range. Command execution and access control use the same
//! bounds, so a request cannot reach keys that were not checked.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::KeyRange;

/// The inclusive start and the exclusive end of a non-empty key range.
#[derive(Clone, Copy, Debug)]
pub struct RangeEnds<'a> {
    /// The first key of the range.
    pub from: &'a [u8],
    /// The first key after the range. None if the range extends to the last key.
    pub to: Option<ExclusiveEnd<'a>>,
}

/// The exclusive end of a key range. It is a borrowed prefix with an optional last byte, so that
/// computing it needs no allocation.
#[derive(Clone, Copy, Debug)]
pub struct ExclusiveEnd<'a> {
    prefix: &'a [u8],
    last_byte: Option<u8>,
}

impl ExclusiveEnd<'_> {
    /// Compares this end of a range with a key.
    #[expect(clippy::should_implement_trait, reason = "it compares with a key")]
    pub fn cmp(self, key: &[u8]) -> Ordering {
        match key.split_at_checked(self.prefix.len()) {
            Some((start, rest)) => {
                (self.prefix.cmp(start)).then(self.last_byte.as_slice().cmp(rest))
            }
            // The key is shorter than the prefix, so compare it with the prefix alone.
            None => self.prefix.cmp(key),
        }
    }

    /// Copies the end into an owned key.
    #[must_use]
    pub fn to_bytes(self) -> Bytes {
        [self.prefix, self.last_byte.as_slice()].concat().into()
    }
}

/// Returns the start and the exclusive end of a range, or `None` if the range is empty.
pub fn range_ends(keys: &KeyRange) -> Option<RangeEnds<'_>> {
    match keys {
        KeyRange::Key(key) => Some(key_ends(key)),
        KeyRange::Prefix(prefix) => Some(RangeEnds {
            from: prefix,
            to: prefix_end(prefix),
        }),
        KeyRange::Range(from, None) => Some(RangeEnds { from, to: None }),
        // Return `None` for an empty range, whose end is not above its start.
        KeyRange::Range(from, Some(to)) => (from < to).then(|| RangeEnds {
            from,
            to: Some(ExclusiveEnd {
                prefix: to,
                last_byte: None,
            }),
        }),
    }
}

/// Returns the start and the exclusive end of the range that contains only `key`.
pub fn key_ends(key: &[u8]) -> RangeEnds<'_> {
    // End the range at the smallest key after `key`, which is `key` plus a zero byte.
    let next = ExclusiveEnd {
        prefix: key,
        last_byte: Some(0),
    };
    RangeEnds {
        from: key,
        to: Some(next),
    }
}

/// The first key after all keys with a prefix. None if there is no such key.
fn prefix_end(prefix: &[u8]) -> Option<ExclusiveEnd<'_>> {
    // Drop trailing 0xff bytes, which cannot be incremented, and increment the byte before them.
    let last = prefix.iter().rposition(|&byte| byte != u8::MAX)?;
    let (unchanged, rest) = prefix.split_at_checked(last)?;
    let last = rest.first()?.checked_add(1)?;
    Some(ExclusiveEnd {
        prefix: unchanged,
        last_byte: Some(last),
    })
}

/// Whether a range contains exactly the keys that start with `from`.
pub fn is_prefix(from: &[u8], to: Option<&[u8]>) -> bool {
    match (prefix_end(from), to) {
        (Some(end), Some(to)) => end.cmp(to).is_eq(),
        (None, None) => true,
        _ => false,
    }
}
