//! Deserializers that reject two things that serde's derive accepts: a list for a struct, and
//! `null` for an option.

use std::fmt;
use std::marker::PhantomData;

use serde::de::value::MapAccessDeserializer;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// Deserializes a struct only from a JSON object, and not from a list.
pub(super) struct StrictObject<T>(pub(super) T);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for StrictObject<T> {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        json.deserialize_map(ObjectVisitor(PhantomData)).map(Self)
    }
}

struct ObjectVisitor<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ObjectVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<T, M::Error> {
        T::deserialize(MapAccessDeserializer::new(map))
    }
}

/// A field that may be absent, but not `null`. A script writes `null` when it has failed to get a
/// value, such as a lease.
pub(super) struct NonNullOption<T>(Option<T>);

impl<T> NonNullOption<T> {
    pub(super) fn take(&mut self) -> Option<T> {
        self.0.take()
    }

    pub(super) fn is_some(&self) -> bool {
        self.0.is_some()
    }
}

impl<T> Default for NonNullOption<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for NonNullOption<T> {
    fn deserialize<D: Deserializer<'de>>(json: D) -> Result<Self, D::Error> {
        Ok(Self(Some(T::deserialize(json)?)))
    }
}
