//! `KeyRange`: a key, a prefix or a range, and its text form for messages and command lines.

use std::borrow::Cow;
use std::fmt;

use bytes::Bytes;
use raft_node_protocol::{escape, unescape};
use serde::{Deserialize, Serialize};

use crate::range_ends::{ExclusiveEnd, range_ends};
use crate::wire::packed;

/// A single key, a prefix or a range of keys. Keys are ordered byte by byte.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KeyRange {
    /// One key.
    Key(#[serde(with = "packed::shared")] Bytes),
    /// All keys with this prefix; all keys if it is empty.
    Prefix(Bytes),
    /// All keys from a start key (inclusive) to an end key (exclusive). Without an end key, the
    /// range is unbounded.
    Range(Bytes, Option<Bytes>),
}

impl<K: AsRef<[u8]>> From<K> for KeyRange {
    /// The range with only this key.
    fn from(key: K) -> Self {
        Self::Key(Bytes::copy_from_slice(key.as_ref()))
    }
}

impl KeyRange {
    /// All keys that begin with `prefix`.
    #[must_use]
    pub fn prefix(prefix: impl AsRef<[u8]>) -> Self {
        Self::Prefix(Bytes::copy_from_slice(prefix.as_ref()))
    }

    /// All keys from `from` (inclusive) to `to` (exclusive).
    #[must_use]
    pub fn between(from: impl AsRef<[u8]>, to: impl AsRef<[u8]>) -> Self {
        let to = Bytes::copy_from_slice(to.as_ref());
        Self::Range(Bytes::copy_from_slice(from.as_ref()), Some(to))
    }

    /// Whether a key is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(single_key) => single_key == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range(from, to) => **from <= *key && to.as_ref().is_none_or(|to| *key < **to),
        }
    }

    /// The lowest key that can be in the range.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        let (Self::Key(start) | Self::Prefix(start) | Self::Range(start, _)) = self;
        start
    }

    /// Returns the inclusive start and the exclusive end of the range, where an end of `None` is
    /// unbounded. Returns `None` if the range is empty.
    #[must_use]
    pub fn bounds(&self) -> Option<(Bytes, Option<Bytes>)> {
        let to = range_ends(self)?.to.map(ExclusiveEnd::to_bytes);
        Some((self.start().clone(), to))
    }

    /// Returns the part of the range that remains after one page of a query. `last` is the last key
    /// of the page, and `reverse` is the order of the query.
    #[must_use]
    pub fn after(&self, last: &[u8], reverse: bool) -> Self {
        let Some(ends) = range_ends(self) else {
            return self.clone();
        };

        // A reverse query returns the highest keys first, so the lower part of the range remains.
        if reverse {
            let from = Bytes::copy_from_slice(ends.from);
            return Self::Range(from, Some(Bytes::copy_from_slice(last)));
        }

        // Continue at the smallest key after `last`, which is `last` plus a zero byte.
        let next = [last, &[0]].concat();
        Self::Range(next.into(), ends.to.map(ExclusiveEnd::to_bytes))
    }

    /// Returns a deep copy of the range. The keys of a request are slices of its frame, and would
    /// keep the whole frame in memory.
    pub fn copied(&self) -> Self {
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        match self {
            Self::Key(key) => Self::Key(copy(key)),
            Self::Prefix(prefix) => Self::Prefix(copy(prefix)),
            Self::Range(from, to) => Self::Range(copy(from), to.as_ref().map(copy)),
        }
    }

    /// Parses `KEY`, `PREFIX*` or `[FROM,TO)`, with `\xNN` for any byte. Without TO, the range has
    /// no end.
    #[must_use]
    pub fn parse(text: &[u8]) -> Self {
        let range = text.strip_prefix(b"[").and_then(|t| t.strip_suffix(b")"));
        // Parse `[FROM,TO)` as a range only if it has a comma. Otherwise it is an ordinary key.
        if let Some(range) = range
            && let Some(comma) = range.iter().position(|&byte| byte == b',')
        {
            let (from, to) = range.split_at(comma);
            let to = to.get(1..).filter(|to| !to.is_empty());
            return Self::Range(unescape(from), to.map(unescape));
        }

        match text.strip_suffix(b"*") {
            Some(prefix) => Self::Prefix(unescape(prefix)),
            None => Self::Key(unescape(text)),
        }
    }
}

impl fmt::Display for KeyRange {
    /// Formats as text for [`parse`](KeyRange::parse), which returns the same range.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Key(key) => {
                let text = escape(key);
                // Escape a trailing `*` or an opening bracket, so that the key does not parse as a
                // prefix or a range.
                match (text.strip_suffix('*'), text.strip_prefix('[')) {
                    (Some(start), _) => write!(f, "{start}\\x2a"),
                    (_, Some(rest)) if rest.ends_with(')') => write!(f, "\\x5b{rest}"),
                    _ => f.write_str(&text),
                }
            }
            Self::Prefix(prefix) => write!(f, "{}*", escape(prefix)),
            // Print a range with an empty end key as an explicitly empty range, because `[FROM,)`
            // would mean an unbounded one.
            Self::Range(_, Some(to)) if to.is_empty() => f.write_str("[\\x00,\\x00)"),
            Self::Range(from, to) => {
                let from = escape(from).replace(',', "\\x2c");
                let to = to.as_ref().map_or_else(Cow::default, |to| escape(to));
                write!(f, "[{from},{to})")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn range_after_a_page_excludes_the_returned_keys() {
        let range = |from: &'static str, to: Option<&'static str>| {
            KeyRange::Range(from.into(), to.map(Bytes::from))
        };
        let all = KeyRange::Prefix(Bytes::new());
        let rest = all.after(b"k", false);
        assert_eq!(rest, range("k\0", None));
        assert_eq!(rest.after(b"m", true), range("k\0", Some("m")));
        let prefix = KeyRange::Prefix("ab".into());
        assert_eq!(prefix.after(b"abc", false), range("abc\0", Some("ac")));
        assert_eq!(prefix.after(b"abc", true), range("ab", Some("abc")));
    }

    #[test]
    fn range_displays_as_key_prefix_or_interval() {
        let key = |key: &'static str| KeyRange::Key(key.into());
        for (range, text) in [
            (key("a*b"), "a*b"),
            (key("*"), r"\x2a"),
            (key("[a,b)"), r"\x5ba,b)"),
            (KeyRange::Prefix(Bytes::new()), "*"),
            (KeyRange::Prefix("a*".into()), "a**"),
            (KeyRange::Range("a".into(), Some("c".into())), "[a,c)"),
            (KeyRange::Range("b".into(), None), "[b,)"),
        ] {
            assert_eq!(range.to_string(), text);
        }
    }

    /// Generates keys that are full of the special characters of the range syntax.
    fn key_with_special_characters() -> impl Strategy<Value = Bytes> {
        let bytes = b"\\x05bfa*[,)\n\xff".to_vec();
        prop::collection::vec(prop::sample::select(bytes), 1..9).prop_map(Bytes::from)
    }

    proptest! {
        /// A range that is copied from an error message into a grant must cover exactly the same
        /// keys.
        #[test]
        fn displayed_range_parses_back_to_the_same_range(
            from in key_with_special_characters(),
            to in prop::option::of(key_with_special_characters()),
        ) {
            for range in [
                KeyRange::Key(from.clone()),
                KeyRange::Prefix(from.clone()),
                KeyRange::Range(from, to),
            ] {
                let text = range.to_string();
                prop_assert!(!text.contains(char::is_control));
                prop_assert_eq!(KeyRange::parse(text.as_bytes()), range, "{}", text);
            }
        }
    }
}
