//! Converts JSON requests to protobuf messages, without building a tree of the document. So a
//! request needs memory in proportion to its length, whatever it contains.

use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_reflect::{FieldDescriptor, Kind, MessageDescriptor};
use serde::de::{
    DeserializeSeed, Deserializer, Error, Expected, IgnoredAny, MapAccess, SeqAccess, Visitor,
};

/// The bytes reserved for the length of a nested message, which is known only after its content.
/// They are enough for 256 MiB.
const NESTED_LENGTH_BYTES: usize = 4;

/// A serde visitor that encodes a JSON object as a protobuf message.
pub(crate) struct MessageEncoder<'a> {
    pub(crate) descriptor: &'a MessageDescriptor,
    pub(crate) out: &'a mut Vec<u8>,
}

/// A serde visitor that encodes a JSON value as a protobuf field.
struct FieldEncoder<'a> {
    field_number: u32,
    kind: &'a Kind,
    shape: ValueShape,
    out: &'a mut Vec<u8>,
}

/// The shape that the JSON value of a field must have.
#[derive(Clone, Copy, PartialEq)]
enum ValueShape {
    /// A value, or null for the default.
    Single,
    List,
    /// A value in a list.
    Element,
}

/// A serde visitor that looks up a field by name. Newer clients may send fields that this API
/// lacks.
struct FieldLookup<'a>(&'a MessageDescriptor);

/// Decodes Base64 without padding, or with the alphabet for URLs. Some clients send these.
fn decode_lenient_base64(text: &str) -> Option<Vec<u8>> {
    let mut text = text.replace('-', "+").replace('_', "/");
    while !text.len().is_multiple_of(4) {
        text.push('=');
    }
    BASE64_STANDARD.decode(text).ok()
}

impl<'de> DeserializeSeed<'de> for MessageEncoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, document: D) -> Result<(), D::Error> {
        document.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for MessageEncoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    /// Rejects a text without quoting it, because it may be long or secret.
    fn visit_str<E: Error>(self, _: &str) -> Result<(), E> {
        Err(E::custom("expected an object"))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<(), A::Error> {
        let mut has_oneof_field = false;
        while let Some(field) = fields.next_key_seed(FieldLookup(self.descriptor))? {
            let Some(field) = field else {
                // Unknown fields are ignored, as in etcd.
                fields.next_value::<IgnoredAny>()?;
                continue;
            };

            let start = self.out.len();
            fields.next_value_seed(FieldEncoder {
                field_number: field.number(),
                kind: &field.kind(),
                shape: if field.is_list() {
                    ValueShape::List
                } else {
                    ValueShape::Single
                },
                out: self.out,
            })?;

            // Reject a second `oneof` field. One flag is enough, since no message has two `oneof`s.
            let is_oneof_field = field.containing_oneof().is_some() && self.out.len() > start;
            if is_oneof_field && has_oneof_field {
                let name = field.name();
                return Err(Error::custom(format!("{name:?} excludes an earlier field")));
            }
            has_oneof_field |= is_oneof_field;
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldLookup<'_> {
    type Value = Option<FieldDescriptor>;

    fn deserialize<D: Deserializer<'de>>(self, name: D) -> Result<Self::Value, D::Error> {
        name.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldLookup<'_> {
    type Value = Option<FieldDescriptor>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        let field = self.0.get_field_by_name(name);
        Ok(field.or_else(|| self.0.get_field_by_json_name(name)))
    }
}

impl<'de> DeserializeSeed<'de> for FieldEncoder<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, value: D) -> Result<(), D::Error> {
        value.deserialize_any(self)
    }
}

impl FieldEncoder<'_> {
    fn encode_varint_field<E: Error>(self, value: u64) -> Result<(), E> {
        encode_key(self.field_number, WireType::Varint, self.out);
        encode_varint(value, self.out);
        Ok(())
    }

    fn encode_bytes<E: Error>(self, bytes: &[u8]) -> Result<(), E> {
        encode_key(self.field_number, WireType::LengthDelimited, self.out);
        encode_varint(bytes.len() as u64, self.out);
        self.out.extend_from_slice(bytes);
        Ok(())
    }

    fn encode_integer<E: Error>(self, value: i128) -> Result<(), E> {
        let (min, max) = match self.kind {
            _ if self.shape == ValueShape::List => return self.type_error(),
            Kind::Int32 | Kind::Enum(_) => (i32::MIN.into(), i32::MAX.into()),
            Kind::Int64 => (i64::MIN.into(), i64::MAX.into()),
            Kind::Uint32 => (0, u32::MAX.into()),
            Kind::Uint64 => (0, u64::MAX.into()),
            _ => return self.type_error(),
        };
        if !(min..=max).contains(&value) {
            return Err(E::custom(format!("the number {value} is out of range")));
        }

        #[allow(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "negative numbers have the same encoding as a number of 64 bits"
        )]
        self.encode_varint_field(value as u64)
    }

    fn type_error<E: Error>(self) -> Result<(), E> {
        let expected: &dyn Expected = &self;
        Err(E::custom(format!("expected {expected}")))
    }
}

impl<'de> Visitor<'de> for FieldEncoder<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match (self.shape, self.kind) {
            (ValueShape::List, _) => "a list",
            (_, Kind::Message(_)) => "an object",
            (_, Kind::Bytes) => "a text in Base64",
            (_, Kind::String) => "a text",
            (_, Kind::Bool) => "true or false",
            (_, Kind::Enum(_)) => "one of the known names, or its number",
            _ => "an integer",
        })
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        match self.shape {
            ValueShape::Single | ValueShape::List => Ok(()),
            ValueShape::Element => self.type_error(),
        }
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        match (self.shape, self.kind) {
            (ValueShape::Single | ValueShape::Element, Kind::Bool) => {
                self.encode_varint_field(value.into())
            }
            _ => self.type_error(),
        }
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.encode_integer(value.into())
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.encode_integer(value.into())
    }

    /// Encodes a whole number that arrives as a float: some clients send integers with an exponent.
    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        if value.fract() != 0.0 {
            return self.type_error();
        }
        #[allow(clippy::cast_possible_truncation, reason = "the range is checked")]
        self.encode_integer(value as i128)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        match self.kind {
            _ if self.shape == ValueShape::List => self.type_error(),
            Kind::String => self.encode_bytes(text.as_bytes()),
            Kind::Bytes => match BASE64_STANDARD
                .decode(text)
                .ok()
                .or_else(|| decode_lenient_base64(text))
            {
                Some(bytes) => self.encode_bytes(&bytes),
                None => self.type_error(),
            },
            Kind::Enum(names) => match names.get_value_by_name(text) {
                Some(value) => self.encode_integer(value.number().into()),
                None => self.type_error(),
            },
            // Parse the string as an integer, since protobuf's JSON mapping sends 64-bit integers
            // that way.
            _ => match text.parse::<i128>() {
                Ok(value) => self.encode_integer(value),
                Err(_) => self.type_error(),
            },
        }
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<(), A::Error> {
        if self.shape != ValueShape::List {
            return self.type_error();
        }

        loop {
            let element = FieldEncoder {
                field_number: self.field_number,
                kind: self.kind,
                shape: ValueShape::Element,
                out: &mut *self.out,
            };
            if elements.next_element_seed(element)?.is_none() {
                return Ok(());
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, fields: A) -> Result<(), A::Error> {
        let (ValueShape::Single | ValueShape::Element, Kind::Message(descriptor)) =
            (self.shape, self.kind)
        else {
            return self.type_error();
        };

        let out = self.out;
        encode_key(self.field_number, WireType::LengthDelimited, out);
        // The length is known only at the end, so reserve bytes for it.
        let start = out.len() + NESTED_LENGTH_BYTES;
        out.resize(start, 0);
        MessageEncoder { descriptor, out }.visit_map(fields)?;

        // Write the length into the reserved bytes as a padded varint, in which all bytes except
        // the last have the high bit.
        let length = out.len() - start;
        let bytes = out
            .iter_mut()
            .skip(start - NESTED_LENGTH_BYTES)
            .take(NESTED_LENGTH_BYTES);
        for (position, byte) in bytes.enumerate() {
            let continuation_bit = if position + 1 < NESTED_LENGTH_BYTES {
                0x80
            } else {
                0
            };
            *byte = (length >> (7 * position) & 0x7f) as u8 | continuation_bit;
        }
        Ok(())
    }
}
