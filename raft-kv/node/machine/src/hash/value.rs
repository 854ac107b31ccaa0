//! Hashes a serde value by its content, independently of its encoding.
//!
//! The order of a list or an `IndexMap` affects the hash. The order of fields, other maps and sets
//! does not, and neither does the width of a number. A field that is zero, empty or `None` counts
//! as absent, so adding such a field keeps a type's hashes. For a JSON value, only `null` counts as
//! absent.

use std::any::type_name;
use std::fmt::Error;

use serde::ser::{self, Serialize, Serializer};

use super::{HashItemKind, ItemHash, TypeShape};

// The kinds of values. The empty value of each kind hashes to the kind's number, such as 2 for
// `false`.
const KIND_NONE: u64 = 0;
const KIND_INTEGER: u64 = 1;
const KIND_BOOL: u64 = 2;
const KIND_FLOAT: u64 = 3;
const KIND_TEXT: u64 = 4;
const KIND_LIST: u64 = 5;
const KIND_MAP: u64 = 6;
const EMPTY_VALUE_HASH_MAX: u64 = KIND_MAP;

/// Hashes a value whose type has the given shape. Returns `None` if its `Serialize` fails.
pub(crate) fn hash_value(value: &impl Serialize, shape: &TypeShape) -> Option<u64> {
    value.serialize(ValueHasher::of_field(shape, "")).ok()
}

/// Whether `T` is an unordered collection, or an iterator over one.
///
/// serde writes a set like a list, so only the name of the type tells them apart. A
/// [`StateScan`](super::StateScan) notices the sets that this misses.
pub(crate) fn is_unordered_collection<T>() -> bool {
    const UNORDERED_TYPE_SUFFIXES: [&str; 4] =
        ["::HashSet", "::HashMap", "::BTreeSet", "::BinaryHeap"];
    const UNORDERED_MODULE_PREFIXES: [&str; 2] = ["std::collections::hash::", "hashbrown::"];

    // Return early for the common `Vec`. The compiler evaluates this check at compile time.
    if type_name::<T>().starts_with("&alloc::vec::Vec<") {
        return false;
    }

    let mut paths = type_name::<T>()
        .split('<')
        .map(|path| path.trim_start_matches('&'));
    // Skip iterator adapters, which have the order of their first type parameter.
    let collection = paths.find(|path| !path.starts_with("core::iter::"));
    collection.is_some_and(|path| {
        UNORDERED_TYPE_SUFFIXES
            .iter()
            .any(|name| path.ends_with(name))
            || UNORDERED_MODULE_PREFIXES
                .iter()
                .any(|module| path.starts_with(module))
    })
}

/// Whether `T` is an `IndexMap`, which keeps the order in which its keys were inserted.
pub(super) fn is_index_map<T>() -> bool {
    let name = type_name::<T>();
    // Return early for the standard maps. The compiler evaluates this check at compile time.
    if name.starts_with("&alloc::") || name.starts_with("&std::") {
        return false;
    }
    name.split('<')
        .next()
        .is_some_and(|path| path.ends_with("::IndexMap"))
}

#[inline]
pub(super) fn hash_pair(first: u64, second: u64) -> u64 {
    ItemHash::new(HashItemKind::WHOLE_STATE)
        .word(first)
        .word(second)
        .finish()
}

#[inline]
pub(super) fn hash_text(text: impl AsRef<[u8]>) -> u64 {
    match text.as_ref() {
        [] => KIND_TEXT,
        bytes => ItemHash::new(HashItemKind(KIND_TEXT)).bytes(bytes).finish(),
    }
}

#[inline]
fn hash_number(kind: u64, bits: u128) -> u64 {
    if bits == 0 {
        return kind;
    }
    let low = ItemHash::new(HashItemKind(kind)).word(bits as u64);
    low.word((bits >> 64) as u64).finish()
}

/// A serde serializer whose result is the hash of the value.
#[derive(Clone, Copy)]
struct ValueHasher<'a> {
    shape: &'a TypeShape,
    /// Whether the lists in the innermost field or variant are really sets.
    lists_are_sets: bool,
}

impl<'a> ValueHasher<'a> {
    #[inline]
    fn of_field(shape: &'a TypeShape, name: Name) -> Self {
        let lists_are_sets = shape.set_fields.contains(&name);
        Self {
            shape,
            lists_are_sets,
        }
    }

    #[inline]
    fn begin_compound(self, hash: u64) -> CompoundHasher<'a> {
        CompoundHasher {
            hasher: self,
            hash,
            is_set: false,
        }
    }
}

type HashResult = Result<u64, Error>;
type Name = &'static str;

macro_rules! integers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, value: $type) -> Result<u64, Error> {
            self.serialize_u128(i128::from(value).cast_unsigned())
        }
    )*};
}

impl<'a> Serializer for ValueHasher<'a> {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = CompoundHasher<'a>;
    type SerializeTuple = CompoundHasher<'a>;
    type SerializeTupleStruct = CompoundHasher<'a>;
    type SerializeTupleVariant = CompoundHasher<'a>;
    type SerializeMap = MapHasher<'a>;
    type SerializeStruct = CompoundHasher<'a>;
    type SerializeStructVariant = CompoundHasher<'a>;

    integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    integers!(serialize_i128: i128);

    fn serialize_bool(self, value: bool) -> HashResult {
        Ok(hash_number(KIND_BOOL, value.into()))
    }

    fn serialize_u128(self, value: u128) -> HashResult {
        Ok(hash_number(KIND_INTEGER, value))
    }

    fn serialize_f32(self, value: f32) -> HashResult {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> HashResult {
        // The bits of a NaN depend on the CPU, so all NaNs get the same hash.
        let bits = if value.is_nan() {
            u64::MAX
        } else {
            value.to_bits()
        };
        Ok(hash_number(KIND_FLOAT, bits.into()))
    }

    fn serialize_char(self, value: char) -> HashResult {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> HashResult {
        Ok(hash_text(value))
    }

    fn serialize_bytes(self, value: &[u8]) -> HashResult {
        Ok(hash_text(value))
    }

    fn serialize_none(self) -> HashResult {
        Ok(KIND_NONE)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> HashResult {
        Ok(match value.serialize(self)? {
            empty @ ..=EMPTY_VALUE_HASH_MAX => hash_pair(KIND_NONE, empty),
            hash => hash,
        })
    }

    fn serialize_unit(self) -> HashResult {
        Ok(KIND_NONE)
    }

    fn serialize_unit_struct(self, _: Name) -> HashResult {
        Ok(KIND_NONE)
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> HashResult {
        Ok(hash_text(variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> HashResult {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> HashResult {
        let hasher = Self::of_field(self.shape, variant);
        Ok(hash_pair(hash_text(variant), value.serialize(hasher)?))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<CompoundHasher<'a>, Error> {
        Ok(CompoundHasher {
            is_set: self.lists_are_sets,
            ..self.begin_compound(KIND_LIST)
        })
    }

    fn serialize_tuple(self, _: usize) -> Result<CompoundHasher<'a>, Error> {
        Ok(self.begin_compound(KIND_LIST))
    }

    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<CompoundHasher<'a>, Error> {
        Ok(self.begin_compound(KIND_LIST))
    }

    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<CompoundHasher<'a>, Error> {
        Ok(Self::of_field(self.shape, variant).begin_compound(hash_text(variant)))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<MapHasher<'a>, Error> {
        Ok(MapHasher {
            compound: self.begin_compound(KIND_MAP),
            key: KIND_NONE,
        })
    }

    fn serialize_struct(self, _: Name, _: usize) -> Result<CompoundHasher<'a>, Error> {
        Ok(self.begin_compound(KIND_LIST))
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<CompoundHasher<'a>, Error> {
        Ok(Self::of_field(self.shape, variant).begin_compound(hash_text(variant)))
    }

    fn collect_map<K: Serialize, V: Serialize, I: IntoIterator<Item = (K, V)>>(
        self,
        entries: I,
    ) -> HashResult {
        let has_order = is_index_map::<I>();
        let mut compound = self.begin_compound(KIND_MAP);
        for (key, value) in entries {
            let mut key = key.serialize(self)?;
            if has_order {
                key = hash_pair(compound.hash, key);
            }
            compound.add_unordered_entry(key, value.serialize(self)?);
        }
        Ok(compound.hash)
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> HashResult {
        let mut compound = self.begin_compound(KIND_LIST);
        compound.is_set = self.lists_are_sets || is_unordered_collection::<I>();
        for item in items {
            compound.add_element(&item)?;
        }
        Ok(compound.hash)
    }
}

/// The running hash of a compound value: a list, set, tuple, map or struct.
struct CompoundHasher<'a> {
    hasher: ValueHasher<'a>,
    hash: u64,
    is_set: bool,
}

impl CompoundHasher<'_> {
    fn add_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let value = value.serialize(self.hasher)?;
        if self.is_set {
            self.add_unordered_entry(KIND_NONE, value);
        } else {
            self.hash = hash_pair(self.hash, value);
        }
        Ok(())
    }

    #[inline]
    fn add_field<T: Serialize + ?Sized>(&mut self, name: Name, value: &T) -> Result<(), Error> {
        let shape = self.hasher.shape;
        let value = value.serialize(ValueHasher::of_field(shape, name))?;

        let has_one_kind = type_name::<T>() != "serde_json::value::Value";
        let is_absent = value == KIND_NONE || (has_one_kind && value <= EMPTY_VALUE_HASH_MAX);
        if !is_absent {
            self.add_unordered_entry(hash_text(name), value);
        }
        Ok(())
    }

    /// Adds a key and its value to the hash, independently of their position.
    #[inline]
    fn add_unordered_entry(&mut self, key: u64, value: u64) {
        self.hash = self.hash.wrapping_add(hash_pair(key, value));
    }
}

macro_rules! parts {
    ($trait:ident, $method:ident, $add:ident $(, $name:ident)?) => {
        impl ser::$trait for CompoundHasher<'_> {
            type Ok = u64;
            type Error = Error;

            fn $method<T>(&mut self, $($name: Name,)? value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                self.$add($($name,)? value)
            }

            fn end(self) -> Result<u64, Error> {
                Ok(self.hash)
            }
        }
    };
}

parts!(SerializeSeq, serialize_element, add_element);
parts!(SerializeTuple, serialize_element, add_element);
parts!(SerializeTupleStruct, serialize_field, add_element);
parts!(SerializeTupleVariant, serialize_field, add_element);
parts!(SerializeStruct, serialize_field, add_field, name);
parts!(SerializeStructVariant, serialize_field, add_field, name);

struct MapHasher<'a> {
    compound: CompoundHasher<'a>,
    key: u64,
}

impl ser::SerializeMap for MapHasher<'_> {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = key.serialize(self.compound.hasher)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let value = value.serialize(self.compound.hasher)?;
        self.compound.add_unordered_entry(self.key, value);
        Ok(())
    }

    fn end(self) -> HashResult {
        Ok(self.compound.hash)
    }
}
