//! Hashes of states and outputs. A cheap state hash is the sum of one hash for each item, so a
//! change costs as much as hashing the changed item. Other states need a [`StateScan`].
//!
//! A hash shows whether two replicas differ. It is the same on every platform. It does not
//! protect against somebody who constructs collisions.

mod omitted_fields;
mod state_scan;
#[cfg(test)]
mod tests;
mod type_shape;
mod value;

pub(crate) use omitted_fields::struct_with_omitted_field;
pub use state_scan::{StateScan, StateScanResult, hash_of_snapshot};
pub use type_shape::hash_type_in_build;
pub(crate) use type_shape::{TypeShape, component_hashes};
pub(crate) use value::{hash_value, is_unordered_collection};

/// Identifies the build of the state machine code that computes a node's outputs.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct BuildInfo {
    /// Identifies the executable, and the state machine in it.
    pub id: u64,
    /// A hash for each component of the state machine's output type, from
    /// [`StateMachine::output_shape`](crate::StateMachine::output_shape).
    pub output_shape: Vec<u64>,
}

impl BuildInfo {
    /// Whether the output type is compatible with that of an `earlier` build, so that each of that
    /// build's command outputs keeps its hash.
    #[must_use]
    pub fn has_output_shape_of(&self, earlier: &Self) -> bool {
        let mut parts = earlier.output_shape.iter();
        parts.all(|part| self.output_shape.contains(part))
    }
}

/// The hash function's constants, which have well-mixed bits. Changing them would change every
/// state hash, including those in snapshots.
const MIX_CONSTANTS: [u64; 4] = [
    0x9e37_79b9_7f4a_7c15,
    0xbf58_476d_1ce4_e5b9,
    0x94d0_49bb_1331_11eb,
    0xd6e8_feb8_6659_fd93,
];

/// A tag that seeds the hash of an item of the state, so that items of different kinds differ even
/// if their fields are equal. A state machine numbers its own kinds, and must avoid 2, 3 and 4.
#[derive(Clone, Copy, Debug)]
pub struct HashItemKind(pub u64);

impl HashItemKind {
    pub(crate) const SESSION: Self = Self(2);
    pub(crate) const REPLY: Self = Self(3);
    /// The kind for hashing a whole state from the hashes of its parts.
    pub const WHOLE_STATE: Self = Self(4);
}

/// Computes the hash of an item, field by field.
#[derive(Clone, Copy, Debug)]
pub struct ItemHash(pub u64);

impl ItemHash {
    /// Begins the hash of an item.
    pub const fn new(kind: HashItemKind) -> Self {
        Self(folded_multiply(MIX_CONSTANTS[0], kind.0 ^ MIX_CONSTANTS[1]))
    }

    /// Mixes a 64-bit number into the hash.
    #[must_use]
    pub const fn word(self, word: u64) -> Self {
        Self(folded_multiply(
            word ^ MIX_CONSTANTS[2],
            self.0 ^ MIX_CONSTANTS[0],
        ))
    }

    /// Mixes a byte string into the hash.
    #[inline]
    #[must_use]
    pub fn bytes(self, bytes: &[u8]) -> Self {
        let (chunks, rest) = bytes.as_chunks::<16>();
        let mut last = [0; 16];
        last.iter_mut().zip(rest).for_each(|(to, from)| *to = *from);

        // Hash the length too, so that the zero padding of the last chunk cannot cause a collision.
        let mut hash = self.word(bytes.len() as u64).0;
        for chunk in chunks.iter().chain([&last]) {
            let both = u128::from_le_bytes(*chunk);
            hash = folded_multiply(both as u64 ^ MIX_CONSTANTS[2], (both >> 64) as u64 ^ hash);
        }
        Self(hash)
    }

    /// The hash of the item.
    #[must_use]
    pub const fn finish(self) -> u64 {
        folded_multiply(self.0 ^ MIX_CONSTANTS[1], MIX_CONSTANTS[3])
    }
}

/// Multiplies two words and combines the halves of the product, so that every input bit affects
/// every output bit.
const fn folded_multiply(a: u64, b: u64) -> u64 {
    let product = a as u128 * b as u128;
    product as u64 ^ (product >> 64) as u64
}

/// The sum of the hashes of a set of items. It does not depend on the order of changes.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub struct HashSum(u64);

impl HashSum {
    /// Adds the hash of an item.
    pub const fn add(&mut self, item: u64) {
        self.0 = self.0.wrapping_add(item);
    }

    /// Removes the hash of an item that was added before.
    pub const fn remove(&mut self, item: u64) {
        self.0 = self.0.wrapping_sub(item);
    }

    /// The sum of the hashes of all items.
    pub const fn value(self) -> u64 {
        self.0
    }
}

/// Hashes bytes, however they are split into chunks.
pub fn hash_chunks(chunks: impl IntoIterator<Item: AsRef<[u8]>>) -> u64 {
    let mut checksum = Checksum::default();
    for chunk in chunks {
        checksum.add(chunk.as_ref());
    }
    checksum.finish()
}

/// A running CRC-32C and byte count, which together form a hash.
#[derive(Clone, Copy, Default)]
struct Checksum {
    crc: u32,
    bytes: u64,
}

impl Checksum {
    fn add(&mut self, bytes: &[u8]) {
        self.crc = crc32c::crc32c_append(self.crc, bytes);
        self.bytes += bytes.len() as u64;
    }

    fn finish(self) -> u64 {
        (self.bytes << 32) | u64::from(self.crc)
    }
}
