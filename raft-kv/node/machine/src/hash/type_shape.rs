//! Hashes the shape of a type: the names of its fields and variants, and what kind of value each
//! has. Builds with different shapes may have different hashes for the same state.
//!
//! serde describes a type only while it decodes one. So a [`Tracer`] leads `Deserialize` along a
//! path to one component of the type, and then fails with a description of that component. It
//! cannot look into types that serde decodes through a buffer: those with `tag`, `untagged` or
//! `flatten`. Any edit could hide there, so such a type has a different shape in each build of the
//! application.

use std::alloc::Layout;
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

use super::value::{hash_pair, hash_text, is_index_map, is_unordered_collection};

/// The structure of a type, as its `Deserialize` implementation reveals it.
#[derive(Clone, Debug)]
pub(crate) struct TypeShape {
    /// The hash of the shape. It depends neither on the names of types, nor on the order of fields
    /// and variants.
    pub(crate) hash: u64,
    /// The fields and variants that are read as sets and never as lists, however they are written.
    /// The whole value has the empty name.
    pub(super) set_fields: Vec<Name>,
}

impl TypeShape {
    pub(crate) fn of<T: DeserializeOwned + 'static>() -> Self {
        let components = trace_components::<T>();

        let mut hashes = BTreeSet::new();
        let mut sets = BTreeSet::new();
        let mut lists = BTreeSet::new();
        for component in components.iter().flatten() {
            hashes.insert(hash_pair(component.field_hash, component.kind as u64));
            match component.kind {
                ComponentKind::Set => _ = sets.insert(component.name),
                ComponentKind::List | ComponentKind::Json => _ = lists.insert(component.name),
                _ => {}
            }
        }

        let hash = if components.iter().all(Option::is_some) {
            hashes.into_iter().fold(0, hash_pair)
        } else {
            hash_type_in_build::<T>()
        };
        Self {
            hash,
            set_fields: sets.difference(&lists).copied().collect(),
        }
    }
}

/// Hashes each component of a type, together with the names and positions that lead to it.
///
/// If a later type has all these hashes too, the old values keep their hashes. So an enum may get
/// variants. A component that cannot be traced counts as unchanged.
pub(crate) fn component_hashes<T: DeserializeOwned>() -> Vec<u64> {
    /// The maximum number of components to hash, because mutually recursive types have very many
    /// paths.
    const COMPONENTS_MAX: usize = 1024;

    let mut hashes = BTreeSet::new();
    // Each queued path comes with the components along it, and their hashes.
    let mut paths = VecDeque::from([(Vec::new(), Vec::<(TypeComponent, u64)>::new())]);

    while hashes.len() < COMPONENTS_MAX
        && let Some((path, mut ancestors)) = paths.pop_front()
    {
        let parent_hash = ancestors.last().map_or(0, |(_, hash)| *hash);
        let Some(component) = trace_component::<T>(&path) else {
            hashes.insert(hash_pair(parent_hash, 0));
            continue;
        };

        let step = match ancestors.last().map(|(parent, _)| parent.kind) {
            Some(ComponentKind::Struct | ComponentKind::Enum) => hash_text(component.name),
            _ => path.last().map_or(0, |position| *position as u64),
        };
        let hash = hash_pair(
            hash_pair(parent_hash, step),
            hash_pair(component.kind as u64, component.fixed_children),
        );
        hashes.insert(hash);

        let is_same = |(other, _): &(TypeComponent, u64)| {
            (other.field_hash, other.visitor_type) == (component.field_hash, component.visitor_type)
        };
        if !ancestors.iter().any(is_same) {
            ancestors.push((component, hash));
            for child in 0..component.child_count {
                paths.push_back(([&path[..], &[child]].concat(), ancestors.clone()));
            }
        }
    }
    hashes.into_iter().collect()
}

/// Traces the component of `T` at the end of a path. Returns `None` if it cannot be traced.
pub(super) fn trace_component<T: DeserializeOwned>(path: &[usize]) -> Option<TypeComponent> {
    let tracer = Tracer {
        path,
        field_hash: 0,
        name: "",
        wanted: Some(RustType::of::<T>()),
        is_struct: false,
    };
    // Catch panics, because the application's `Deserialize` may panic on a placeholder value.
    match catch_unwind(|| T::deserialize(tracer).err()) {
        Ok(Some(TraceStop::Reached(component))) => Some(component),
        _ => None,
    }
}

/// Traces all components of a type. The list has `None` for each one that cannot be traced.
fn trace_components<T: DeserializeOwned>() -> Vec<Option<TypeComponent>> {
    let mut components = Vec::new();
    let mut visited = BTreeSet::new();
    let mut paths = vec![Vec::new()];

    while let Some(path) = paths.pop() {
        let Some(component) = trace_component::<T>(&path) else {
            components.push(None);
            continue;
        };

        // Enter each component only once, because a type may be recursive.
        if visited.insert((component.field_hash, component.visitor_type)) {
            paths.extend((0..component.child_count).map(|child| [&path[..], &[child]].concat()));
        }
        components.push(Some(component));
    }
    components
}

/// Returns a hash that identifies the type `T` in this build of the executable.
#[must_use]
pub fn hash_type_in_build<T: 'static>() -> u64 {
    static EXECUTABLE_HASH: LazyLock<u64> = LazyLock::new(|| hash_executable().unwrap_or_default());

    let hasher = BuildHasherDefault::<DefaultHasher>::default();
    hasher.hash_one((*EXECUTABLE_HASH, TypeId::of::<T>()))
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
enum TraceStop {
    Reached(TypeComponent),
    Untraceable,
    /// The type has no such value, such as a variant with this number.
    InvalidValue,
}

impl de::Error for TraceStop {
    fn custom<T: Display>(_: T) -> Self {
        Self::Untraceable
    }

    fn invalid_value(_: de::Unexpected<'_>, _: &dyn de::Expected) -> Self {
        Self::InvalidValue
    }
}

/// One node in the tree of a type: the type itself, or a field, variant or element in it.
#[derive(Clone, Copy, Debug)]
pub(super) struct TypeComponent {
    pub(super) field_hash: u64,
    name: Name,
    kind: ComponentKind,
    pub(super) child_count: usize,
    /// A hash or count of the children; 0 if adding a child would keep the hashes of all old
    /// values.
    fixed_children: u64,
    pub(super) visitor_type: Name,
    /// The type that the parent contains. Unknown inside a newtype.
    pub(super) wanted: Option<RustType>,
    /// The type that serde decodes, and from which the wanted one is made.
    pub(super) decoded: RustType,
    /// Whether the decoded type is a struct, with or without field names.
    pub(super) is_struct: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct RustType {
    pub(super) name: Name,
    pub(super) layout: Layout,
}

impl RustType {
    fn of<T>() -> Self {
        Self {
            name: type_name::<T>(),
            layout: Layout::new::<T>(),
        }
    }
}

#[derive(Clone, Copy, Debug)]
enum ComponentKind {
    Unit,
    Bool,
    Integer,
    Text,
    Json,
    Float64,
    /// An `f32`. It is distinct from `Float64`, because wider floats round differently.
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
    /// The position of the child to enter at each nesting level of the type.
    path: &'a [usize],
    /// The hash that identifies the innermost field or variant on the path.
    field_hash: u64,
    name: Name,
    wanted: Option<RustType>,
    is_struct: bool,
}

impl<'a> Tracer<'a> {
    /// Decodes a field, a variant or an element with this tracer.
    fn trace<'de, S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, TraceStop> {
        let wanted = Some(RustType::of::<S::Value>());
        seed.deserialize(Self { wanted, ..self })
    }

    fn describe_component<'de, V: Visitor<'de>>(
        self,
        kind: ComponentKind,
        child_count: usize,
    ) -> TypeComponent {
        TypeComponent {
            field_hash: self.field_hash,
            name: self.name,
            kind,
            child_count,
            fixed_children: child_count as u64,
            visitor_type: type_name::<V>(),
            wanted: self.wanted,
            decoded: RustType::of::<V::Value>(),
            is_struct: self.is_struct,
        }
    }

    fn stop<'de, V: Visitor<'de>>(self, kind: ComponentKind, children: usize) -> TraceStop {
        TraceStop::Reached(self.describe_component::<V>(kind, children))
    }

    /// Enters the next child on the path, or stops at this component if the path has ended. `V` is
    /// the component's visitor.
    fn enter_child<'de, V: Visitor<'de>>(
        self,
        kind: ComponentKind,
        children: usize,
    ) -> Result<TracedChild<'a>, TraceStop> {
        let Some((&position, path)) = self.path.split_first() else {
            return Err(self.stop::<V>(kind, children));
        };
        Ok(TracedChild {
            position,
            name: "",
            tracer: Self {
                path,
                is_struct: false,
                ..self
            },
        })
    }

    fn enter_field_or_variant<'de, V: Visitor<'de>>(
        self,
        kind: ComponentKind,
        names: Names,
    ) -> Result<TracedChild<'a>, TraceStop> {
        let siblings = names.iter().map(hash_text).fold(0, u64::wrapping_add);
        if self.path.is_empty() {
            return Err(TraceStop::Reached(TypeComponent {
                fixed_children: siblings,
                ..self.describe_component::<V>(kind, names.len())
            }));
        }

        let mut child = self.enter_child::<V>(kind, names.len())?;
        child.name = names.get(child.position).ok_or(TraceStop::Untraceable)?;
        child.tracer.field_hash = hash_pair(siblings, hash_text(child.name));
        child.tracer.name = child.name;
        Ok(child)
    }
}

macro_rules! scalars {
    ($kind:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(self.stop::<V>(ComponentKind::$kind, 0))
        }
    )*};
}

impl<'de> Deserializer<'de> for Tracer<'_> {
    type Error = TraceStop;

    scalars!(Unit: deserialize_unit deserialize_ignored_any);
    scalars!(Bool: deserialize_bool);
    scalars!(Integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    scalars!(Integer: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    scalars!(Integer: deserialize_i128 deserialize_u128);
    scalars!(Float32: deserialize_f32);
    scalars!(Float64: deserialize_f64);
    scalars!(Text: deserialize_char deserialize_str deserialize_string deserialize_identifier);
    scalars!(Text: deserialize_bytes deserialize_byte_buf);

    fn deserialize_any<V: Visitor<'de>>(self, _: V) -> Result<V::Value, TraceStop> {
        // Treat a `serde_json` type as one opaque component. It cannot be traced, but the
        // application cannot edit it either.
        if type_name::<V::Value>().starts_with("serde_json::") {
            return Err(self.stop::<V>(ComponentKind::Json, 0));
        }
        Err(TraceStop::Untraceable)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        self.deserialize_unit(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TraceStop> {
        visitor.visit_some(self.enter_child::<V>(ComponentKind::Optional, 1)?.tracer)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: Name,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        let mut tracer = self.enter_child::<V>(ComponentKind::Newtype, 1)?.tracer;
        tracer.wanted = None;
        visitor.visit_newtype_struct(tracer)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TraceStop> {
        let kind = if is_unordered_collection::<V::Value>() {
            ComponentKind::Set
        } else {
            ComponentKind::List
        };
        visitor.visit_seq(self.enter_child::<V>(kind, 1)?)
    }

    fn deserialize_tuple<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        visitor.visit_seq(self.enter_child::<V>(ComponentKind::Tuple, length)?)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        mut self,
        _: Name,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        self.is_struct = true;
        self.deserialize_tuple(length, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, TraceStop> {
        let kind = if is_index_map::<V::Value>() {
            ComponentKind::IndexMap
        } else {
            ComponentKind::Map
        };
        visitor.visit_map(self.enter_child::<V>(kind, 2)?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        mut self,
        _: Name,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        self.is_struct = true;
        visitor.visit_map(self.enter_field_or_variant::<V>(ComponentKind::Struct, fields)?)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: Name,
        variants: Names,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        match self.enter_field_or_variant::<V>(ComponentKind::Enum, variants) {
            Ok(variant) => visitor.visit_enum(variant),
            Err(TraceStop::Reached(mut component)) => {
                // Let an enum gain variants without changing its shape, unless it has aliases: a
                // new name may then be a renamed variant, whose values have other hashes.
                if !has_aliases(variants, visitor) {
                    component.fixed_children = 0;
                }
                Err(TraceStop::Reached(component))
            }
            Err(stop) => Err(stop),
        }
    }
}

/// Whether an enum has variants with aliases. serde lists aliases like names, so such an enum has
/// more names than variants.
fn has_aliases<'de>(names: Names, visitor: impl Visitor<'de>) -> bool {
    let last = U32Deserializer::new(names.len().saturating_sub(1) as u32);
    matches!(visitor.visit_enum(last), Err(TraceStop::InvalidValue))
}

impl<'de> de::VariantAccess<'de> for Tracer<'_> {
    type Error = TraceStop;

    fn unit_variant(self) -> Result<(), TraceStop> {
        Err(self.stop::<de::IgnoredAny>(ComponentKind::Unit, 0))
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, TraceStop> {
        self.trace(seed)
    }

    fn tuple_variant<V: Visitor<'de>>(
        self,
        length: usize,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        self.deserialize_tuple(length, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: Names,
        visitor: V,
    ) -> Result<V::Value, TraceStop> {
        visitor.visit_map(self.enter_field_or_variant::<V>(ComponentKind::Struct, fields)?)
    }
}

/// The element, field or variant that is on the path. A map has two children: key and value.
struct TracedChild<'a> {
    position: usize,
    name: Name,
    tracer: Tracer<'a>,
}

impl<'de> de::SeqAccess<'de> for TracedChild<'_> {
    type Error = TraceStop;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, TraceStop> {
        if self.position > 0 {
            self.position -= 1;
            return seed.deserialize(PlaceholderDeserializer).map(Some);
        }
        // Always fail after the traced element. If its type ignores the error, the list would
        // otherwise never end.
        self.tracer.trace(seed).and(Err(TraceStop::Untraceable))
    }
}

impl<'de> de::MapAccess<'de> for TracedChild<'_> {
    type Error = TraceStop;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, TraceStop> {
        seed.deserialize(StrDeserializer::new(self.name)).map(Some)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, TraceStop> {
        self.tracer.trace(seed).and(Err(TraceStop::Untraceable))
    }

    fn next_entry_seed<K: DeserializeSeed<'de>, V: DeserializeSeed<'de>>(
        &mut self,
        key: K,
        value: V,
    ) -> Result<Option<(K::Value, V::Value)>, TraceStop> {
        if self.position == 0 {
            self.tracer.trace(key)?;
        } else {
            self.tracer.trace(value)?;
        }
        Err(TraceStop::Untraceable)
    }
}

impl<'de, 'a> de::EnumAccess<'de> for TracedChild<'a> {
    type Error = TraceStop;
    type Variant = Tracer<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Tracer<'a>), TraceStop> {
        let variant = seed.deserialize(StrDeserializer::<TraceStop>::new(self.name))?;
        Ok((variant, self.tracer))
    }
}

/// A deserializer that produces a placeholder value of most types. A tuple needs one for each
/// element before the traced one.
#[derive(Clone, Copy)]
struct PlaceholderDeserializer;

impl de::IntoDeserializer<'_, TraceStop> for PlaceholderDeserializer {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

fn placeholder_sequence<'de>(count: usize) -> impl de::SeqAccess<'de, Error = TraceStop> {
    de::value::SeqDeserializer::new(iter::repeat_n(PlaceholderDeserializer, count))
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

impl<'de> Deserializer<'de> for PlaceholderDeserializer {
    type Error = TraceStop;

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
    sample!(deserialize_seq() => visit_seq(placeholder_sequence(0)));
    sample!(deserialize_tuple(length: usize) => visit_seq(placeholder_sequence(length)));
    sample!(deserialize_tuple_struct(_: Name, length: usize) => visit_seq(placeholder_sequence(length)));
    sample!(deserialize_struct(_: Name, fields: Names) => visit_seq(placeholder_sequence(fields.len())));
    sample!(deserialize_map() => visit_map(MapDeserializer::new(iter::empty::<((), ())>())));
    sample!(deserialize_enum(_: Name, _: Names) => visit_enum(U32Deserializer::new(0)));
}
