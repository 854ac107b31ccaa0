//! Deserializers that reject three things that serde's derive accepts: a list for a struct, `null`
//! for an option, and a list of any size.

use std::fmt;
use std::marker::PhantomData;

use raft_kv_api::PARTS_MAX;
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, SeqAccess, Visitor};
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

/// Deserializes a list of conditions or steps. Fails as soon as no transaction can have as many,
/// because they take much more memory than their JSON. `count_parts` includes nested ones.
pub(super) fn bounded_list<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    json: D,
    count_parts: fn(&T) -> usize,
) -> Result<Vec<T>, D::Error> {
    json.deserialize_seq(ListVisitor(count_parts))
}

struct ListVisitor<T>(fn(&T) -> usize);

impl<'de, T: Deserialize<'de>> Visitor<'de> for ListVisitor<T> {
    type Value = Vec<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut json: S) -> Result<Vec<T>, S::Error> {
        let Self(count_parts) = self;
        let mut list = Vec::new();
        let mut parts = 0;
        while let Some(element) = json.next_element()? {
            parts += count_parts(&element);
            if parts > PARTS_MAX {
                let message = format!("more than {PARTS_MAX} conditions and steps");
                return Err(de::Error::custom(message));
            }
            list.push(element);
        }
        Ok(list)
    }
}
