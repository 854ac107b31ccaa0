//! Maps CBOR to serde's data model.

use std::collections::BTreeSet;

use cbor4ii::core::marker;
use serde::de::value::BorrowedStrDeserializer;
use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, Error as _, MapAccess, Unexpected, Visitor,
};

use super::reader::{Names, Reader, Token};
use super::{Error, LIST_START, MAP_START, RemainingDepth, SOME_TAG};

type Result<T> = std::result::Result<T, Error>;

pub(super) struct Decoder<'de> {
    reader: Reader<'de>,
    depth: RemainingDepth,
    /// The field and variant names of the decoded structs and enums. Only [`Self::collect_names`]
    /// records them.
    names: Option<BTreeSet<Names>>,
}

impl<'de> Decoder<'de> {
    pub(super) fn new(bytes: &'de [u8], depth: RemainingDepth) -> Self {
        Self {
            reader: Reader(bytes),
            depth,
            names: None,
        }
    }

    /// Decodes a value that must use all bytes.
    pub(super) fn decode<V: Deserialize<'de>>(&mut self) -> Result<V> {
        let value = V::deserialize(&mut *self)?;
        if !self.reader.0.is_empty() {
            return Err(Error::malformed());
        }
        Ok(value)
    }

    /// Decodes a value, and returns only the field and variant names of its structs and enums.
    pub(super) fn collect_names<V: Deserialize<'de>>(mut self) -> Result<BTreeSet<Names>> {
        self.names = Some(BTreeSet::new());
        self.decode::<V>()?;
        Ok(self.names.expect("it was set above"))
    }

    #[inline]
    fn record_field_or_variant_names(&mut self, names: Names) {
        if let Some(all) = &mut self.names {
            all.insert(names);
        }
    }

    fn read_nested<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T>) -> Result<T> {
        self.depth.enter()?;
        let value = read(self);
        self.depth.leave();
        value
    }

    /// Reads the rest of a list or a map. `names` are the keys to expect.
    fn read_container<T>(
        &mut self,
        names: Names,
        read: impl FnOnce(ContainerAccess<'_, 'de>) -> Result<T>,
    ) -> Result<T> {
        self.depth.enter()?;
        let value = read(ContainerAccess {
            names,
            position: 0,
            key: self.reader,
            decoder: self,
        })?;
        self.depth.leave();

        if !self.reader.consume(marker::BREAK) {
            return Err(Error::new("it has more elements than this program reads"));
        }
        Ok(value)
    }

    /// Reads a scalar value.
    fn read_scalar<V: Visitor<'de>>(&mut self, visitor: V) -> Result<V::Value> {
        match self.reader.token()? {
            Token::None => visitor.visit_none(),
            Token::Unit => visitor.visit_unit(),
            Token::Bool(value) => visitor.visit_bool(value),
            // Pass the number as a `u64` if it fits, because most visitors accept at most 64 bits.
            Token::Unsigned(number) => match number.try_into() {
                Ok(number) => visitor.visit_u64(number),
                Err(_) => visitor.visit_u128(number),
            },
            Token::Negative(number) => match number.try_into() {
                Ok(number) => visitor.visit_i64(number),
                Err(_) => visitor.visit_i128(number),
            },
            Token::Float(number) => visitor.visit_f64(number),
            Token::Text(text) => visitor.visit_borrowed_str(text),
            Token::Bytes(bytes) => visitor.visit_borrowed_bytes(bytes),
            Token::Skipped => Err(Error::malformed()),
            Token::Some | Token::List | Token::Set | Token::Map | Token::UnorderedMap => {
                unreachable!("the caller reads these")
            }
        }
    }
}

impl<'de> Deserializer<'de> for &mut Decoder<'de> {
    type Error = Error;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.reader.consume(MAP_START) || self.reader.consume_unordered_map_start() {
            self.read_container(&[], |entries| visitor.visit_map(entries))
        } else if self.reader.consume(LIST_START) || self.reader.consume_set_start() {
            self.read_container(&[], |elements| visitor.visit_seq(elements))
        } else if self.reader.consume(SOME_TAG) {
            self.read_nested(|decoder| visitor.visit_some(decoder))
        } else {
            self.read_scalar(visitor)
        }
    }

    serde::forward_to_deserialize_any! {
        bool u8 u16 u32 u64 u128 i8 i16 i32 i64 i128 f32 f64 char str string bytes byte_buf
        unit unit_struct seq tuple tuple_struct map identifier ignored_any
    }

    fn deserialize_struct<V>(self, _: &str, fields: Names, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        self.record_field_or_variant_names(fields);
        if !self.reader.consume(MAP_START) {
            return Err(unexpected_token(self.reader.token()?, &visitor));
        }
        self.read_container(fields, |entries| visitor.visit_map(entries))
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if self.reader.consume(marker::NULL) {
            return visitor.visit_none();
        }
        self.reader.consume(SOME_TAG);
        self.read_nested(|decoder| visitor.visit_some(decoder))
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value> {
        self.read_nested(|decoder| visitor.visit_newtype_struct(decoder))
    }

    fn deserialize_enum<V>(self, _: &str, variants: Names, visitor: V) -> Result<V::Value>
    where
        V: Visitor<'de>,
    {
        self.record_field_or_variant_names(variants);
        if self.reader.consume(MAP_START) {
            return self.read_container(variants, |entry| visitor.visit_enum(entry));
        }

        // Reject unknown variant names here. With `#[serde(other)]`, the enum itself would accept
        // any name, and lose it.
        let Some(name) = self.reader.consume_name(variants) else {
            return Err(match self.reader.token()? {
                Token::Text(name) => Error::unknown_variant(name, variants),
                token => unexpected_token(token, &"an enum"),
            });
        };
        let value = visitor.visit_enum(BorrowedStrDeserializer::<Error>::new(name));
        value.map_err(|error| error.at_path_segment(name))
    }
}

fn unexpected_token(found: Token<'_>, expected: &dyn de::Expected) -> Error {
    Error::invalid_type(Unexpected::Other(&found.to_string()), expected)
}

/// Gives serde access to the elements of a list, or to the entries of a map.
struct ContainerAccess<'a, 'de> {
    decoder: &'a mut Decoder<'de>,
    names: Names,
    /// In a list, the position of the next element.
    position: usize,
    /// In a map, the start of the last key.
    key: Reader<'de>,
}

impl<'de> ContainerAccess<'_, 'de> {
    fn read_next_element<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if self.decoder.reader.starts_with(marker::BREAK) {
            return Ok(None);
        }
        seed.deserialize(&mut *self.decoder).map(Some)
    }
}

impl<'de> de::SeqAccess<'de> for ContainerAccess<'_, 'de> {
    type Error = Error;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        let position = self.position;
        self.position += 1;
        self.read_next_element(seed)
            .map_err(|error| error.at_path_segment(position))
    }
}

impl<'de> MapAccess<'de> for ContainerAccess<'_, 'de> {
    type Error = Error;

    fn next_key_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        self.key = self.decoder.reader;
        match self.decoder.reader.consume_name(self.names) {
            Some(name) => seed
                .deserialize(BorrowedStrDeserializer::new(name))
                .map(Some),
            None => self.read_next_element(seed),
        }
    }

    fn next_value_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<T::Value> {
        let value = seed.deserialize(&mut *self.decoder);
        value.map_err(|error| error.at_path_segment(self.key.path_segment()))
    }
}

impl<'de> de::EnumAccess<'de> for ContainerAccess<'_, 'de> {
    type Error = Error;
    type Variant = Self;

    fn variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Result<(T::Value, Self)> {
        let variant = self.next_key_seed(seed)?;
        Ok((
            variant.ok_or_else(|| unexpected_token(Token::Map, &"an enum"))?,
            self,
        ))
    }
}

impl<'de> de::VariantAccess<'de> for ContainerAccess<'_, 'de> {
    type Error = Error;

    fn unit_variant(self) -> Result<()> {
        Err(Error::data_would_be_lost().at_path_segment(self.key.path_segment()))
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(mut self, seed: T) -> Result<T::Value> {
        self.next_value_seed(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        let value = self.decoder.deserialize_any(visitor);
        value.map_err(|error| error.at_path_segment(self.key.path_segment()))
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value> {
        let value = self.decoder.deserialize_struct("", fields, visitor);
        value.map_err(|error| error.at_path_segment(self.key.path_segment()))
    }
}
