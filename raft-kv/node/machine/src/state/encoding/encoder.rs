//! Maps serde's data model to CBOR.

use std::any::type_name;
use std::convert::Infallible;

use cbor4ii::core::enc::{Encode, Write};
use cbor4ii::core::{marker, types};
use serde::{Serialize, ser};

use super::{
    Error, LIST_START, MAP_START, RemainingDepth, SET_TAG, SKIPPED_FIELD_MARKER, SOME_TAG,
    UNORDERED_MAP_TAG, ValueKind,
};
use crate::hash::is_unordered_collection;

type Result<T = ()> = std::result::Result<T, Error>;

pub(super) struct Encoder {
    out: Vec<u8>,
    depth: RemainingDepth,
    tags_unordered_maps: bool,
    marks_skipped_fields: bool,
}

impl Encoder {
    #[inline]
    pub(super) fn new(capacity: usize, kind: ValueKind) -> Self {
        Self::with_buffer(Vec::with_capacity(capacity), kind)
    }

    /// Creates an encoder that clears and reuses an existing buffer.
    #[inline]
    pub(super) fn with_buffer(mut out: Vec<u8>, kind: ValueKind) -> Self {
        out.clear();
        Self {
            out,
            depth: kind.depth_max(),
            tags_unordered_maps: kind == ValueKind::State,
            marks_skipped_fields: false,
        }
    }

    /// Writes [`SKIPPED_FIELD_MARKER`] for the fields that `skip_serializing_if` leaves out.
    pub(super) fn with_skipped_field_markers(mut self) -> Self {
        self.marks_skipped_fields = true;
        self
    }

    pub(super) fn encode(mut self, value: &impl Serialize) -> Result<Vec<u8>> {
        value.serialize(&mut self)?;
        Ok(self.out)
    }

    #[inline]
    fn write(&mut self, value: impl Encode) -> Result {
        Ok(value.encode(self)?)
    }

    fn write_nested(&mut self, value: &(impl Serialize + ?Sized)) -> Result {
        self.depth.enter()?;
        value.serialize(&mut *self)?;
        self.depth.leave();
        Ok(())
    }

    #[inline]
    fn write_field(&mut self, name: &str, value: &(impl Serialize + ?Sized)) -> Result {
        self.write(name)?;
        value
            .serialize(self)
            .map_err(|error| error.at_path_segment(name))
    }

    fn write_skipped_field(&mut self, name: &str) -> Result {
        if self.marks_skipped_fields {
            self.write(name)?;
            self.out.push(SKIPPED_FIELD_MARKER);
        }
        Ok(())
    }

    /// Begins a list or a map, with [`LIST_START`] or [`MAP_START`].
    #[inline]
    fn open_container(&mut self, start: u8) -> Result<&mut Self> {
        self.depth.enter()?;
        self.out.push(start);
        Ok(self)
    }

    /// Begins an enum variant: opens a map with the variant's name as its key, and the list or map
    /// of its fields.
    #[inline]
    fn open_variant(&mut self, name: &str, start: u8) -> Result<&mut Self> {
        self.open_container(MAP_START)?.write(name)?;
        self.open_container(start)
    }

    #[inline]
    fn close(&mut self, levels: usize) -> Result {
        for _ in 0..levels {
            self.depth.leave();
            self.out.push(marker::BREAK);
        }
        Ok(())
    }
}

impl Write for Encoder {
    type Error = Infallible;

    #[inline]
    fn push(&mut self, bytes: &[u8]) -> std::result::Result<(), Infallible> {
        self.out.extend_from_slice(bytes);
        Ok(())
    }
}

/// Whether `T` is a set or a heap of the standard library, which forgets the order of insertion.
/// serde does not expose that. The compiler reduces this function to a constant.
fn is_std_set_type<T>() -> bool {
    let name = type_name::<T>();
    name.starts_with("&std::collections::hash::set::")
        || name.starts_with("&alloc::collections::btree::set::")
        || name.starts_with("&alloc::collections::binary_heap::")
}

/// Whether the map type `T` forgets the order in which its keys were inserted.
fn is_unordered_map_type<T>() -> bool {
    let name = type_name::<T>();
    // Test for the standard maps first, because the compiler evaluates those checks at compile
    // time.
    name.starts_with("&alloc::collections::btree::map::")
        || name.starts_with("&std::collections::hash::map::")
        || is_unordered_collection::<T>()
}

/// Defines the serializer methods for the scalar types that CBOR supports directly.
macro_rules! simple_values {
    ($($method:ident: $type:ty,)*) => {$(
        #[inline]
        fn $method(self, value: $type) -> Result {
            self.write(value)
        }
    )*};
}

// The encoder counts as human-readable, which is the default. In flattened and untagged types,
// serde always expects that form of a type that has two, such as `IpAddr`.
impl ser::Serializer for &mut Encoder {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    simple_values! {
        serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64,
        serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64,
        serialize_u128: u128, serialize_i128: i128, serialize_f32: f32, serialize_f64: f64,
        serialize_bool: bool, serialize_str: &str,
    }

    fn serialize_char(self, value: char) -> Result {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_bytes(self, value: &[u8]) -> Result {
        self.write(types::Bytes(value))
    }

    fn serialize_none(self) -> Result {
        self.write(types::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        let start = self.out.len();
        self.write_nested(value)?;

        // Tag only a `Some` that could be mistaken for `None`. Other values stay untagged, so that
        // a field can become optional.
        if let Some(&(marker::NULL | marker::UNDEFINED | SOME_TAG)) = self.out.get(start) {
            self.out.insert(start, SOME_TAG);
        }
        Ok(())
    }

    fn serialize_unit(self) -> Result {
        self.write(types::Undefined)
    }

    fn serialize_unit_struct(self, _: &str) -> Result {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result {
        self.write(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &str, value: &T) -> Result {
        self.write_nested(value)
    }

    fn serialize_newtype_variant<T>(self, _: &str, _: u32, variant: &str, value: &T) -> Result
    where
        T: Serialize + ?Sized,
    {
        self.open_container(MAP_START)?
            .write_field(variant, value)?;
        self.close(1)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Self> {
        self.open_container(LIST_START)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, elements: I) -> Result {
        if is_std_set_type::<I>() {
            self.out.extend_from_slice(&SET_TAG);
        }

        self.open_container(LIST_START)?;
        for element in elements {
            element.serialize(&mut *self)?;
        }
        self.close(1)
    }

    fn serialize_tuple(self, _: usize) -> Result<Self> {
        self.open_container(LIST_START)
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Self> {
        self.open_container(LIST_START)
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Self> {
        self.open_variant(variant, LIST_START)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Self> {
        self.open_container(MAP_START)
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> Result {
        if self.tags_unordered_maps && is_unordered_map_type::<I>() {
            self.out.extend_from_slice(&UNORDERED_MAP_TAG);
        }

        self.open_container(MAP_START)?;
        for (key, value) in entries {
            key.serialize(&mut *self)?;
            value.serialize(&mut *self)?;
        }
        self.close(1)
    }

    fn serialize_struct(self, _: &str, _: usize) -> Result<Self> {
        self.open_container(MAP_START)
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Self> {
        self.open_variant(variant, MAP_START)
    }
}

/// Implements a serde trait for a container whose methods each write one value. Its `end` closes
/// `levels` containers.
macro_rules! unnamed_values {
    ($trait:ident, [$($method:ident),*], levels: $levels:literal) => {
        impl ser::$trait for &mut Encoder {
            type Ok = ();
            type Error = Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, value: &T) -> Result {
                value.serialize(&mut **self)
            })*

            fn end(self) -> Result {
                self.close($levels)
            }
        }
    };
}

unnamed_values!(SerializeSeq, [serialize_element], levels: 1);
unnamed_values!(SerializeTuple, [serialize_element], levels: 1);
unnamed_values!(SerializeTupleStruct, [serialize_field], levels: 1);
unnamed_values!(SerializeTupleVariant, [serialize_field], levels: 2);
unnamed_values!(SerializeMap, [serialize_key, serialize_value], levels: 1);

impl ser::SerializeStruct for &mut Encoder {
    type Ok = ();
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result {
        self.write_field(name, value)
    }

    fn skip_field(&mut self, name: &str) -> Result {
        self.write_skipped_field(name)
    }

    fn end(self) -> Result {
        self.close(1)
    }
}

impl ser::SerializeStructVariant for &mut Encoder {
    type Ok = ();
    type Error = Error;

    fn serialize_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result {
        self.write_field(name, value)
    }

    fn skip_field(&mut self, name: &str) -> Result {
        self.write_skipped_field(name)
    }

    fn end(self) -> Result {
        self.close(2)
    }
}
