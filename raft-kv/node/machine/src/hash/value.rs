//! Hashes a value by its meaning, whatever its encoding is.
//!
//! The order of a list counts. That of fields, of a map and of a set does not, and neither does the
//! width of a number. A field that is zero, empty or `None` counts as absent, so a type can get such
//! a field without a change of its hashes.

use std::any::type_name;
use std::fmt::Error;

use serde::ser::{self, Serialize, Serializer};

use super::{ItemHash, Kind};

// The empty value of a kind has its number as the hash, such as 2 for `false`.
const NOTHING: u64 = 0;
const INTEGER: u64 = 1;
const BOOL: u64 = 2;
const FLOAT: u64 = 3;
const TEXT: u64 = 4;
const LIST: u64 = 5;
const MAP: u64 = 6;
const EMPTY_MAX: u64 = MAP;

/// The hash of a value. None if its `Serialize` fails.
pub fn hash_value(value: &impl Serialize) -> Option<u64> {
    value.serialize(Hasher).ok()
}

/// Whether this is a collection without an order of its own, or an iterator over one.
///
/// serde writes a set like a list, so only the name of the type tells them apart. A
/// [`StateScan`](super::StateScan) notices the sets that this misses.
pub(super) fn is_unordered<T>() -> bool {
    const TYPES: [&str; 4] = ["::HashSet", "::HashMap", "::BTreeSet", "::BinaryHeap"];
    const MODULES: [&str; 2] = ["std::collections::hash::", "hashbrown::"];

    // The compiler decides the usual case.
    if type_name::<T>().starts_with("&alloc::vec::Vec<") {
        return false;
    }

    let paths = type_name::<T>().split('<');
    let mut paths = paths.map(|path| path.trim_start_matches('&'));
    // An adapter has the order of its first parameter.
    let collection = paths.find(|path| !path.starts_with("core::iter::"));
    collection.is_some_and(|path| {
        TYPES.iter().any(|name| path.ends_with(name))
            || MODULES.iter().any(|module| path.starts_with(module))
    })
}

#[inline]
pub(super) fn pair(first: u64, second: u64) -> u64 {
    ItemHash::new(Kind::WHOLE).word(first).word(second).finish()
}

#[inline]
pub(super) fn text(text: impl AsRef<[u8]>) -> u64 {
    match text.as_ref() {
        [] => TEXT,
        bytes => ItemHash::new(Kind(TEXT)).bytes(bytes).finish(),
    }
}

#[inline]
fn number(kind: u64, bits: u128) -> u64 {
    if bits == 0 {
        return kind;
    }
    let low = ItemHash::new(Kind(kind)).word(bits as u64);
    low.word((bits >> 64) as u64).finish()
}

struct Hasher;

type Hashed = Result<u64, Error>;
type Name = &'static str;

macro_rules! integers {
    ($($method:ident: $type:ty),*) => {$(
        fn $method(self, value: $type) -> Hashed {
            self.serialize_u128(i128::from(value).cast_unsigned())
        }
    )*};
}

impl Serializer for Hasher {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Parts;
    type SerializeTuple = Parts;
    type SerializeTupleStruct = Parts;
    type SerializeTupleVariant = Parts;
    type SerializeMap = Entries;
    type SerializeStruct = Parts;
    type SerializeStructVariant = Parts;

    integers!(serialize_i8: i8, serialize_i16: i16, serialize_i32: i32, serialize_i64: i64);
    integers!(serialize_u8: u8, serialize_u16: u16, serialize_u32: u32, serialize_u64: u64);
    integers!(serialize_i128: i128);

    fn serialize_bool(self, value: bool) -> Hashed {
        Ok(number(BOOL, value.into()))
    }

    fn serialize_u128(self, value: u128) -> Hashed {
        Ok(number(INTEGER, value))
    }

    fn serialize_f32(self, value: f32) -> Hashed {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Hashed {
        // The bits of a NaN depend on the processor.
        let bits = if value.is_nan() {
            u64::MAX
        } else {
            value.to_bits()
        };
        Ok(number(FLOAT, bits.into()))
    }

    fn serialize_char(self, value: char) -> Hashed {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Hashed {
        Ok(text(value))
    }

    fn serialize_bytes(self, value: &[u8]) -> Hashed {
        Ok(text(value))
    }

    fn serialize_none(self) -> Hashed {
        Ok(NOTHING)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        Ok(match value.serialize(self)? {
            empty @ ..=EMPTY_MAX => pair(NOTHING, empty),
            hash => hash,
        })
    }

    fn serialize_unit(self) -> Hashed {
        Ok(NOTHING)
    }

    fn serialize_unit_struct(self, _: Name) -> Hashed {
        Ok(NOTHING)
    }

    fn serialize_unit_variant(self, _: Name, _: u32, variant: Name) -> Hashed {
        Ok(text(variant))
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Hashed {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        variant: Name,
        value: &T,
    ) -> Hashed {
        Ok(pair(text(variant), value.serialize(self)?))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Parts, Error> {
        Ok(Parts(LIST))
    }

    fn serialize_tuple(self, _: usize) -> Result<Parts, Error> {
        Ok(Parts(LIST))
    }

    fn serialize_tuple_struct(self, _: Name, _: usize) -> Result<Parts, Error> {
        Ok(Parts(LIST))
    }

    fn serialize_tuple_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Parts, Error> {
        Ok(Parts(text(variant)))
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Entries, Error> {
        Ok(Entries {
            parts: Parts(MAP),
            key: NOTHING,
        })
    }

    fn serialize_struct(self, _: Name, _: usize) -> Result<Parts, Error> {
        Ok(Parts(LIST))
    }

    fn serialize_struct_variant(
        self,
        _: Name,
        _: u32,
        variant: Name,
        _: usize,
    ) -> Result<Parts, Error> {
        Ok(Parts(text(variant)))
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Hashed {
        let is_unordered = is_unordered::<I>();
        let mut parts = Parts(LIST);
        for item in items {
            let item = item.serialize(Self)?;
            if is_unordered {
                parts.insert(NOTHING, item);
            } else {
                parts.push(item);
            }
        }
        Ok(parts.0)
    }
}

/// The hash of the parts of a value so far.
struct Parts(u64);

impl Parts {
    /// Adds a part whose position counts.
    fn push(&mut self, value: u64) {
        self.0 = pair(self.0, value);
    }

    /// Adds a part whose position does not count.
    fn insert(&mut self, key: u64, value: u64) {
        self.0 = self.0.wrapping_add(pair(key, value));
    }

    fn insert_field(&mut self, name: u64, value: u64) {
        if value > EMPTY_MAX {
            self.insert(name, value);
        }
    }
}

macro_rules! parts {
    ($trait:ident, $method:ident, $add:ident $(, $name:ident)?) => {
        impl ser::$trait for Parts {
            type Ok = u64;
            type Error = Error;

            fn $method<T>(&mut self, $($name: Name,)? value: &T) -> Result<(), Error>
            where
                T: Serialize + ?Sized,
            {
                self.$add($(text($name),)? value.serialize(Hasher)?);
                Ok(())
            }

            fn end(self) -> Hashed {
                Ok(self.0)
            }
        }
    };
}

parts!(SerializeSeq, serialize_element, push);
parts!(SerializeTuple, serialize_element, push);
parts!(SerializeTupleStruct, serialize_field, push);
parts!(SerializeTupleVariant, serialize_field, push);
parts!(SerializeStruct, serialize_field, insert_field, name);
parts!(SerializeStructVariant, serialize_field, insert_field, name);

struct Entries {
    parts: Parts,
    key: u64,
}

impl ser::SerializeMap for Entries {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = key.serialize(Hasher)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let value = value.serialize(Hasher)?;
        self.parts.insert(self.key, value);
        Ok(())
    }

    fn end(self) -> Hashed {
        Ok(self.parts.0)
    }
}
