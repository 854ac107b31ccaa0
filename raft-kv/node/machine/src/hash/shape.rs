//! Hashes the shape of a type: the names of its fields and variants, and what kind of value each
//! has. Builds with different shapes may have different hashes for the same state.
//!
//! serde describes a type only while it decodes one. So a [`Tracer`] leads `Deserialize` along a
//! path to one component of the type, and then fails with a description of that component. It
//! cannot look into types that serde decodes through a buffer: those with `tag`, `untagged` or
//! `flatten`. Any edit could hide there, so such a type has a different shape in each build of the
//! application.

use std::any::{TypeId, type_name};
use std::collections::{BTreeSet, VecDeque};
use std::fmt::Display;
use std::fs::File;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io::{self, Read};
use std::panic::catch_unwind;
use std::sync::LazyLock;
use std::{env, iter};

use serde::de::value::{MapDeserializer, StrDeserializer, U32Deserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, Visitor};
use serde::forward_to_deserialize_any;

use super::value::{is_index_map, is_unordered, pair, text};

/// The structure of a type, as its `Deserialize` implementation reveals it.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    /// The hash of the shape. It depends neither on the names of types, nor on the order of fields
    /// and variants.
    pub(crate) hash: u64,
    /// The fields and variants that are read as sets and never as lists, however they are written.
    /// The whole value has the empty name.
    pub(super) sets: Vec<Name>,
}

impl Shape {
    pub(crate) fn of<T: DeserializeOwned + 'static>() -> Self {
        let parts = trace::<T>();

        let mut hashes = BTreeSet::new();
        let mut sets = BTreeSet::new();
        let mut lists = BTreeSet::new();
        for part in parts.iter().flatten() {
            hashes.insert(pair(part.field, part.kind as u64));
            match part.kind {
                PartKind::Set => _ = sets.insert(part.name),
                PartKind::List | PartKind::Json => _ = lists.insert(part.name),
                _ => {}
            }
        }

        let hash = if parts.iter().all(Option::is_some) {
            hashes.into_iter().fold(0, pair)
        } else {
            hash_identity::<T>()
        };
        Self {
            hash,
            sets: sets.difference(&lists).copied().collect(),
        }
    }
}

/// Hashes each component of a type, together with the names and positions that lead to it.
///
/// If a later type has all these hashes too, the old values keep their hashes. So an enum may get
/// variants. A component that cannot be traced counts as unchanged.
pub(crate) fn part_hashes<T: DeserializeOwned>() -> Vec<u64> {
    /// The maximum number of components to hash, because mutually recursive types have very many
    /// paths.
    const PARTS_MAX: usize = 1024;

    let mut hashes = BTreeSet::new();
    // Each queued path comes with the components along it, and their hashes.
    let mut paths = VecDeque::from([(Vec::new(), Vec::<(Part, u64)>::new())]);

    while hashes.len() < PARTS_MAX
        && let Some((path, mut ancestors)) = paths.pop_front()
    {
        let parent_hash = ancestors.last().map_or(0, |(_, hash)| *hash);
        let Some(part) = trace_part::<T>(&path) else {
            hashes.insert(pair(parent_hash, 0));
            continue;
        };

        let step = match ancestors.last().map(|(parent, _)| parent.kind) {
            Some(PartKind::Struct | PartKind::Enum) => text(part.name),
            _ => path.last().map_or(0, |position| *position as u64),
        };
        let hash = pair(
            pair(parent_hash, step),
            pair(part.kind as u64, part.fixed_children),
        );
        hashes.insert(hash);

        let is_same =
            |(other, _): &(Part, u64)| (other.field, other.visitor) == (part.field, part.visitor);
        if !ancestors.iter().any(is_same) {
            ancestors.push((part, hash));
            for child in 0..part.children {
                paths.push_back(([&path[..], &[child]].concat(), ancestors.clone()));
            }
        }
    }
    hashes.into_iter().collect()
}

/// Traces the component of `T` at the end of a path. Returns `None` if it cannot be traced.
fn trace_part<T: DeserializeOwned>(path: &[usize]) -> Option<Part> {
    let tracer = Tracer {
        path,
        field: 0,
        name: "",
    };
    // The application's `Deserialize` may panic on a sample value.
    match catch_unwind(|| T::deserialize(tracer).err()) {
        Ok(Some(Stop::At(part))) => Some(part),
        _ => None,
    }
}

/// Traces all components of a type. The list has `None` for each one that cannot be traced.
fn trace<T: DeserializeOwned>() -> Vec<Option<Part>> {
    let mut parts = Vec::new();
    let mut visited = BTreeSet::new();
    let mut paths = vec![Vec::new()];

    while let Some(path) = paths.pop() {
        let Some(part) = trace_part::<T>(&path) else {
            parts.push(None);
            continue;
        };

        // Enter each component only once, because a type may be recursive.
        if visited.insert((part.field, part.visitor)) {
            paths.extend((0..part.children).map(|child| [&path[..], &[child]].concat()));
        }
        parts.push(Some(part));
    }
    parts
}

/// Returns a hash that identifies the type `T` in this build of the executable.
pub(crate) fn hash_identity<T: 'static>() -> u64 {
    static EXECUTABLE: LazyLock<u64> = LazyLock::new(|| hash_executable().unwrap_or_default());

    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    hasher.hash_one((*EXECUTABLE, TypeId::of::<T>()))
}

/// Hashes the first 32 MiB of the running executable. They contain the code, and often the linker's
/// build id. The debug information after them can be much larger.
fn hash_executable() -> io::Result<u64> {
    let mut start = File::open(env::current_exe()?)?.take(32 << 20);
    let mut checksum = crc32c::Crc32cWriter::new(io::sink());
    io::copy(&mut start, &mut checksum)?;
    Ok(checksum.crc32c().into())
}

/// The error with which a [`Tracer`] ends a deserialization.
#[derive(Debug, thiserror::Error)]
#[error("the type is only traced")]
enum Stop {
    At(Part),
    Refused,
    /// The type has no such value, such as a variant with this number.
    InvalidValue,
}

impl de::Error for Stop {
    fn custom<T: Display>(_: T) -> Self {
        Self::Refused
    }

    fn invalid_value(_: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::InvalidValue
    }
}

/// One node in the tree of a type: the type itself, or a field, variant or element in it.
#[derive(Clone, Copy, Debug)]
struct Part {
    field: u64,
    name: Name,
    kind: PartKind,
    children: usize,
    /// A hash or count of the children; 0 if adding a child would keep the hashes of all old
    /// values.
    fixed_children: u64,
    visitor: Name,
}

#[derive(Clone, Copy, Debug)]
enum PartKind {
    Unit,
    Bool,
    Integer,
    Text,
    Json,
    Float64,
    /// Wider floats round differently.
    Float32,
    Optional,
    Newtype,
    Tuple,
    List,
    Set,
    Map,
    Struct,
    Enum,
    IndexMap,
}

type Name = &'static str;
type Names = &'static [Name];

/// A deserializer that follows a path into a type, and fails with the component at its end.
#[derive(Clone, Copy)]
struct Tracer<'a> {
    /// The child to enter at each level.
    path: &'a [usize],
    /// Identifies the innermost field or variant.
    field: u64,
    name: Name,
}

impl<'a> Tracer<'a> {
    fn part<V>(self, kind: PartKind, children: usize) -> Part {
        Part {
            field: self.field,
            name: self.name,
            kind,
            children,
            fixed_children: children as u64,
            visitor: type_name::<V>(),
        }
    }

    fn stop<V>(self, kind: PartKind, children: usize) -> Stop {
        Stop::At(self.part::<V>(kind, children))
    }

    /// Enters the next child on the path, or stops at this component if the path has ended. `V` is
    /// the component's visitor.
    fn enter<V>(self, kind: PartKind, children: usize) -> Result<Child<'a>, Stop> {
        let Some((&position, path)) = self.path.split_first() else {
            return Err(self.stop::<V>(kind, children));
        };
        Ok(Child {
            position,
            name: "",
            tracer: Self { path, ..self },
        })
    }

    fn enter_named<V>(self, kind: PartKind, names: Names) -> Result<Child<'a>, Stop> {
        let siblings = names.iter().map(text).fold(0, u64::wrapping_add);
        if self.path.is_empty() {
            return Err(Stop::At(Part {
                fixed_children: siblings,
                ..self.part::<V>(kind, names.len())
            }));
        }

        let mut child = self.enter::<V>(kind, names.len())?;
        child.name = names.get(child.position).ok_or(Stop::Refused)?;
        child.tracer.field = pair(siblings, text(child.name));
        child.tracer.name = child.name;
        Ok(child)
    }
}

macro_rules! scalars {
    ($kind:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(self.stop::<V>(PartKind::$kind, 0))
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = Stop;

    scalars!(Unit: deserialize_unit deserialize_ignored_any);
    scalars!(Bool: deserialize_bool);
    scalars!(Integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    scalars!(Integer: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    scalars!(Integer: deserialize_i128 deserialize_u128);
    scalars!(Float32: deserialize_f32);
    scalars!(Float64: deserialize_f64);
    scalars!(Text: deserialize_char deserialize_str deserialize_string deserialize_identifier);
    scalars!(Text: deserialize_bytes deserialize_byte_buf);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Stop> {
        // The types of `serde_json` cannot be traced, but the application cannot edit them either.
        if type_name::<V::Value>().starts_with("serde_json::") {
            return Err(self.stop::<V>(PartKind::Json, 0));
        }
        Err(Stop::Refused)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        visitor.visit_some(self.enter::<V>(PartKind::Optional, 1)?.tracer)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_newtype_struct(self.enter::<V>(PartKind::Newtype, 1)?.tracer)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let kind = if is_unordered::<V::Value>() {
            PartKind::Set
        } else {
            PartKind::List
        };
        visitor.visit_seq(self.enter::<V>(kind, 1)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_seq(self.enter::<V>(PartKind::Tuple, length)?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: Name,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let kind = if is_index_map::<V::Value>() {
            PartKind::IndexMap
        } else {
            PartKind::Map
        };
        visitor.visit_map(self.enter::<V>(kind, 2)?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: Name,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        visitor.visit_map(self.enter_named::<V>(PartKind::Struct, fields)?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        match self.enter_named::<V>(PartKind::Enum, variants) {
            Ok(variant) => visitor.visit_enum(variant),
            Err(Stop::At(mut part)) => {
                // A new name with an alias is a renamed variant, whose values have other hashes.
                if !has_aliases(variants, visitor) {
                    part.fixed_children = 0;
                }
                Err(Stop::At(part))
            }
            Err(stop) => Err(stop),
        }
    }
}

/// Whether an enum has variants with aliases. serde lists aliases like names, so such an enum has
/// more names than variants.
fn has_aliases<'de>(names: Names, visitor: impl Visitor<'de>) -> bool {
    let last = U32Deserializer::new(names.len().saturating_sub(1) as u32);
    matches!(visitor.visit_enum(last), Err(Stop::InvalidValue))
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        Err(self.stop::<()>(PartKind::Unit, 0))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, fields: Names, visitor: V) -> Result<V::Value, Stop> {
        self.deserialize_struct("", fields, visitor)
    }
}

/// The element, field or variant that is on the path. A map has two children: key and value.
struct Child<'a> {
    position: usize,
    name: Name,
    tracer: Tracer<'a>,
}

impl<'de> de::SeqAccess<'de> for Child<'_> {
    type Error = Stop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        if self.position > 0 {
            self.position -= 1;
            return seed.deserialize(Sample).map(Some);
        }
        // Always fail after the traced element. If its type ignores the error, the list would
        // otherwise never end.
        seed.deserialize(self.tracer).and(Err(Stop::Refused))
    }
}

impl<'de> de::MapAccess<'de> for Child<'_> {
    type Error = Stop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, Stop> {
        seed.deserialize(StrDeserializer::new(self.name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self.tracer).and(Err(Stop::Refused))
    }

    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, Stop> {
        if self.position == 0 {
            key.deserialize(self.tracer)?;
        } else {
            value.deserialize(self.tracer)?;
        }
        Err(Stop::Refused)
    }
}

impl<'de, 'a> de::EnumAccess<'de> for Child<'a> {
    type Error = Stop;
    type Variant = Tracer<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Tracer<'a>), Stop> {
        let variant = seed.deserialize(StrDeserializer::<Stop>::new(self.name))?;
        Ok((variant, self.tracer))
    }
}

/// A deserializer that produces a placeholder value of most types. A tuple needs one for each
/// element before the traced one.
#[derive(Clone, Copy)]
struct Sample;

impl de::IntoDeserializer<'_, Stop> for Sample {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn samples<'de>(count: usize) -> impl de::SeqAccess<'de, Error = Stop> {
    de::value::SeqDeserializer::new(iter::repeat_n(Sample, count))
}

macro_rules! sample {
    ($method:ident($($name:tt: $type:ty),*) => $visit:ident($($value:expr)?)) => {
        fn $method<V>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Self::Error>
        where
            V: Visitor<'de>,
        {
            visitor.$visit($($value)?)
        }
    };
}

impl<'de> Deserializer<'de> for Sample {
    type Error = Stop;

    forward_to_deserialize_any! {
        i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char bytes byte_buf unit unit_struct
        identifier ignored_any
    }

    sample!(deserialize_any() => visit_u8(1));
    sample!(deserialize_bool() => visit_bool(true));
    sample!(deserialize_str() => visit_str("1"));
    sample!(deserialize_string() => visit_str("1"));
    sample!(deserialize_option() => visit_none());
    sample!(deserialize_newtype_struct(_: Name) => visit_newtype_struct(Self));
    sample!(deserialize_seq() => visit_seq(samples(0)));
    sample!(deserialize_tuple(length: usize) => visit_seq(samples(length)));
    sample!(deserialize_tuple_struct(_: Name, length: usize) => visit_seq(samples(length)));
    sample!(deserialize_struct(_: Name, fields: Names) => visit_seq(samples(fields.len())));
    sample!(deserialize_map() => visit_map(MapDeserializer::new(iter::empty::<((), ())>())));
    sample!(deserialize_enum(_: Name, _: Names) => visit_enum(U32Deserializer::new(0)));
}
