//! Implements serde's traits for the types with private fields.
//!
//! Decoded data is untrusted, so each value goes through the constructor that checks it. All other
//! types have public fields and derive the traits. The core validates such values when it receives
//! them.

use alloc::vec::Vec;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::log::entries::Entries;
use crate::log::entry::Entry;
use crate::membership::{Membership, MembershipParts};

/// Encodes the [`MembershipParts`]. Equal memberships have equal encodings.
impl Serialize for Membership {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.to_parts().serialize(serializer)
    }
}

/// Decodes the [`MembershipParts`], and validates them with [`Membership::from_parts`].
impl<'de> Deserialize<'de> for Membership {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let parts = MembershipParts::deserialize(deserializer)?;
        Self::from_parts(parts).map_err(D::Error::custom)
    }
}

/// Encodes a sequence of entries.
impl Serialize for Entries {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self)
    }
}

impl<'de> Deserialize<'de> for Entries {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Vec::<Entry>::deserialize(deserializer).map(Self::from)
    }
}
