//! Reads CBOR values as tokens, without knowing their Rust types.

use std::convert::Infallible;
use std::fmt;

use cbor4ii::core::dec::{Decode, Read, Reference};
use cbor4ii::core::{major, marker, types};

use super::{
    Error, LIST_START, MAP_START, SET_TAG, SKIPPED_FIELD_MARKER, SOME_TAG, UNORDERED_MAP_TAG,
};

/// The CBOR tags 2 and 3, for integers of more than 64 bits.
const BIG_UNSIGNED_TAG: u8 = 0xc2;
const BIG_NEGATIVE_TAG: u8 = 0xc3;

/// The names of the fields of a struct, or of the variants of an enum, with their aliases.
pub(super) type Names = &'static [&'static str];

/// A CBOR token: a scalar value, or the start of a container.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Token<'a> {
    None,
    Unit,
    Bool(bool),
    Unsigned(u128),
    Negative(i128),
    Float(f64),
    Text(&'a str),
    Bytes(&'a [u8]),
    Some,
    List,
    Set,
    Map,
    UnorderedMap,
    Skipped,
}

/// A cursor over CBOR bytes. It holds the bytes that are not read yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn token(&mut self) -> Result<Token<'a>, Error> {
        let first = *self.0.first().ok_or_else(Error::malformed)?;
        Ok(match (first >> 5, first) {
            (major::STRING, _) => Token::Text(Decode::decode(self)?),
            (major::BYTES, _) => Token::Bytes(types::Bytes::<&[u8]>::decode(self)?.0),
            (major::UNSIGNED, _) | (_, BIG_UNSIGNED_TAG) => Token::Unsigned(u128::decode(self)?),
            (major::NEGATIVE, _) | (_, BIG_NEGATIVE_TAG) => Token::Negative(i128::decode(self)?),
            (_, marker::F32) => Token::Float(f32::decode(self)?.into()),
            (_, marker::F64) => Token::Float(f64::decode(self)?),
            _ if self.consume_set_start() => Token::Set,
            _ if self.consume_unordered_map_start() => Token::UnorderedMap,
            _ => {
                self.advance(1);
                Token::from_byte(first)?
            }
        })
    }

    /// Reads the next value if it is one of these names. That is faster than checking its UTF-8.
    #[inline]
    pub(super) fn consume_name(&mut self, names: Names) -> Option<&'static str> {
        let mut rest = *self;
        let text = types::UncheckedStr::<&[u8]>::decode(&mut rest).ok()?.0;
        let name = names.iter().find(|name| name.as_bytes() == text)?;
        *self = rest;
        Some(name)
    }

    #[inline]
    pub(super) fn starts_with(self, byte: u8) -> bool {
        self.0.first() == Some(&byte)
    }

    /// Consumes the next byte if it equals `byte`, and returns whether it did.
    #[inline]
    pub(super) fn consume(&mut self, byte: u8) -> bool {
        let is_next = self.starts_with(byte);
        if is_next {
            self.advance(1);
        }
        is_next
    }

    /// Reads the start of a set, if that is next.
    #[inline]
    pub(super) fn consume_set_start(&mut self) -> bool {
        let Some([LIST_START, rest @ ..]) = self.0.strip_prefix(&SET_TAG) else {
            return false;
        };
        self.0 = rest;
        true
    }

    /// Reads the start of a map with the tag [`UNORDERED_MAP_TAG`], if that is next.
    #[inline]
    pub(super) fn consume_unordered_map_start(&mut self) -> bool {
        let Some([MAP_START, rest @ ..]) = self.0.strip_prefix(&UNORDERED_MAP_TAG) else {
            return false;
        };
        self.0 = rest;
        true
    }

    /// The bytes that were read after an earlier position.
    pub(super) fn bytes_since(self, start: Self) -> &'a [u8] {
        start.0.split_at(start.0.len() - self.0.len()).0
    }

    /// Returns the bytes of each value up to the end of a list or a map.
    pub(super) fn container_elements(mut self) -> Result<Vec<&'a [u8]>, Error> {
        let mut values = Vec::new();
        while !self.consume(marker::BREAK) {
            let start = self;
            self.skip_value()?;
            values.push(self.bytes_since(start));
        }
        Ok(values)
    }

    /// Skips the next value. This recurses, so the encoder or the decoder must have checked the
    /// depth.
    fn skip_value(&mut self) -> Result<(), Error> {
        match self.token()? {
            Token::Some => self.skip_value()?,
            Token::List | Token::Set | Token::Map | Token::UnorderedMap => {
                while !self.consume(marker::BREAK) {
                    self.skip_value()?;
                }
            }
            _ => {}
        }
        Ok(())
    }

    /// Formats the next value as a segment of the path in an error message.
    pub(super) fn path_segment(mut self) -> String {
        match self.token() {
            Ok(Token::Text(name)) => name.escape_debug().to_string(),
            Ok(number @ (Token::Unsigned(_) | Token::Negative(_))) => number.to_string(),
            _ => "?".into(),
        }
    }
}

impl<'a> Read<'a> for Reader<'a> {
    type Error = Infallible;

    #[inline]
    fn fill<'short>(&'short mut self, _: usize) -> Result<Reference<'a, 'short>, Infallible> {
        Ok(Reference::Long(self.0))
    }

    #[inline]
    fn advance(&mut self, bytes: usize) {
        self.0 = self.0.split_at(bytes).1;
    }
}

impl Token<'_> {
    fn from_byte(byte: u8) -> Result<Self, Error> {
        match byte {
            marker::NULL => Ok(Self::None),
            marker::UNDEFINED => Ok(Self::Unit),
            marker::FALSE => Ok(Self::Bool(false)),
            marker::TRUE => Ok(Self::Bool(true)),
            SOME_TAG => Ok(Self::Some),
            LIST_START => Ok(Self::List),
            SKIPPED_FIELD_MARKER => Ok(Self::Skipped),
            MAP_START => Ok(Self::Map),
            _ => Err(Error::malformed()),
        }
    }
}

impl fmt::Display for Token<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("`None`"),
            Self::Unit => f.write_str("`()`"),
            Self::Bool(value) => write!(f, "`{value}`"),
            Self::Unsigned(number) => write!(f, "{number}"),
            Self::Negative(number) => write!(f, "{number}"),
            Self::Float(number) => write!(f, "{number:?}"),
            Self::Text(text) => write!(f, "{text:?}"),
            Self::Bytes(_) => f.write_str("bytes"),
            Self::Some => f.write_str("`Some`"),
            Self::List => f.write_str("a list"),
            Self::Set => f.write_str("a set"),
            Self::Skipped => f.write_str("nothing"),
            Self::UnorderedMap => f.write_str("a map"),
            Self::Map => f.write_str("a struct or map"),
        }
    }
}
