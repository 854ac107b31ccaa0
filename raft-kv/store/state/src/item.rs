//! [`Item`]: a key with its value and metadata, in a compact memory layout.
//!
//! Most of the time of a put is spent waiting for memory. With one allocation for each item, a
//! lookup has only one more cache miss after the tree search. Only large values have an
//! allocation of their own, so that a put can keep them without a copy, and a node can evict them.

use std::borrow::Borrow;
use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::{fmt, io, iter};

use bytes::{Buf, Bytes};
use raft_kv_api::{KeyValue, LeaseId, Revision};
use raft_node_machine::hash::ItemHash;

use crate::large_value::{
    FetchValue, LARGE_VALUE_BYTES, LargeValue, LostValue, ValueAddress, ValueCopies, ValueDigest,
    ValueLocation, ValueRef,
};
use crate::state_hash_tags;

/// The memory that each item counts in addition to its key and value, in bytes. It affects how long
/// the history is, so all nodes must use the same number, whatever the real overhead is.
const COUNTED_OVERHEAD_BYTES: u64 = 160;

/// The number of elements whose items [`Item::prefetching`] loads into the CPU caches at a time.
const PREFETCH_BATCH_LEN: usize = 32;
const CACHE_LINE_BYTES: usize = 64;

/// The offset of the mod revision in an item's allocation, in bytes.
///
/// The allocation begins with the hash and the mod revision, 8 bytes each, and the lengths of the
/// owner's name and of the key, 4 bytes together. Three numbers that are usually small follow: mod
/// revision minus create revision, version, and lease. They have 4 bytes each. If one of them needs
/// more, or the step is not 0, they have 8 bytes each, and the step follows with 4. The owner's
/// name, the key and the value come last, so a lookup of a short key reads one or two cache lines.
const MOD_REVISION_OFFSET: usize = 8;
const LENGTHS_OFFSET: usize = 16;
const SMALL_NUMBERS_OFFSET: usize = 20;

/// The flag in the lengths field that marks the wide layout: the three small numbers have 8 bytes
/// each.
const WIDE_LAYOUT_FLAG: u32 = 1 << 31;
/// The number of bits in the lengths field that hold the key's length. Commands and snapshots have
/// lower limits on keys.
const KEY_LENGTH_BITS: u32 = 25;
const KEY_LENGTH_MAX: u32 = (1 << KEY_LENGTH_BITS) - 1;
/// The longest name of a user, in bytes.
const OWNER_LENGTH_MAX: u32 = 63;

/// The revisions, version and lease of a key, like the fields of etcd's `KeyValue`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Metadata {
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that last changed the key.
    pub mod_revision: Revision,
    /// The number of puts since the key was created.
    pub version: u64,
    /// The lease that the key is bound to; 0 for none.
    pub lease: LeaseId,
    /// The number of puts and deletions before this put in its transaction. Clients do not see it.
    pub step: u32,
}

/// Identifies an item for the life of a cluster. It is the same on all nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct ItemId {
    /// The revision of the put that created the item.
    pub revision: Revision,
    /// The position of that put in its transaction; see [`Metadata::step`].
    pub step: u32,
}

impl Metadata {
    /// The reason why no key can have this metadata in a store at revision `newest`. `None` if the
    /// metadata is valid.
    pub(crate) fn invalid_reason(self, newest: Revision) -> Option<&'static str> {
        if !(1..=self.mod_revision).contains(&self.create_revision) {
            return Some("it was changed before it was created");
        }
        if self.mod_revision > newest {
            return Some("it was changed after the last change");
        }

        // The version cannot exceed the mod revision, because each write of the key had a revision
        // of its own.
        let is_possible = (1..=self.mod_revision).contains(&self.version);
        (!is_possible).then_some("its version is 0, or higher than its mod revision")
    }

    /// Builds the metadata from a step and the numbers that [`to_array`](Self::to_array) returns.
    pub const fn from_array(all: [u64; 4], step: u32) -> Self {
        let [create_revision, mod_revision, version, lease] = all;
        Self {
            create_revision,
            mod_revision,
            version,
            lease,
            step,
        }
    }

    /// The create revision, mod revision, version and lease, in the order of all encodings and
    /// hashes.
    pub const fn to_array(self) -> [u64; 4] {
        [
            self.create_revision,
            self.mod_revision,
            self.version,
            self.lease,
        ]
    }
}

/// The offset of the owner's name in an item's allocation, in bytes.
const fn owner_offset(is_wide: bool) -> usize {
    SMALL_NUMBERS_OFFSET + if is_wide { 3 * 8 + 4 } else { 3 * 4 }
}

/// A key with its value and metadata, as one put has left it. The key map, its clones and the
/// history share the item's memory.
#[derive(Clone)]
pub struct Item(ItemRepr);

/// The memory of an item.
#[derive(Clone)]
enum ItemRepr {
    /// One allocation with the metadata, the key and a small value.
    Inline(Arc<[u8]>),
    /// One allocation with the metadata and the key, and another with the large value.
    WithLargeValue(Arc<(Arc<[u8]>, Arc<LargeValue>)>),
}

impl fmt::Debug for Item {
    /// Formats only the id.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id().fmt(f)
    }
}

/// The size with which a key-value counts towards quotas and history limits, in bytes.
pub(super) fn counted_bytes(key: &[u8], value_len: usize) -> u64 {
    (key.len() + value_len) as u64 + COUNTED_OVERHEAD_BYTES
}

fn hash_key_value(key: &[u8], value: &[u8]) -> ItemHash {
    ItemHash::new(state_hash_tags::KEY).bytes(key).bytes(value)
}

/// Encodes the fields of an item into a new allocation. `hash` covers the key and the whole value.
fn encode_fields(
    hash: ItemHash,
    key: &[u8],
    value: &[u8],
    owner: &[u8],
    metadata: Metadata,
) -> Arc<[u8]> {
    let hash = metadata.to_array().into_iter().fold(hash, ItemHash::word);
    let hash = match metadata.step {
        0 => hash,
        step => hash.word(step.into()),
    };
    let hash = match owner {
        [] => hash.finish(),
        owner => hash.bytes(owner).finish(),
    };

    // The distance between the two revisions is usually small, so it fits into 4 bytes.
    let age = metadata.mod_revision.wrapping_sub(metadata.create_revision);
    let small = [age, metadata.version, metadata.lease];
    let is_wide = metadata.step > 0 || small.iter().any(|number| u32::try_from(*number).is_err());

    // `check_name` rejects longer user names, which would corrupt the layout.
    let owner = owner.get(..OWNER_LENGTH_MAX as usize).unwrap_or(owner);
    let key_length = u32::try_from(key.len()).unwrap_or(u32::MAX) & KEY_LENGTH_MAX;
    let lengths = (owner.len() as u32) << KEY_LENGTH_BITS | key_length;
    let flag = if is_wide { WIDE_LAYOUT_FLAG } else { 0 };

    // Allocate the memory only once, with its final length.
    let length = owner_offset(is_wide) + owner.len() + key.len() + value.len();
    let mut bytes: Arc<[u8]> = iter::repeat_n(0, length).collect();
    let mut rest = Arc::get_mut(&mut bytes).expect("a new `Arc` is not shared");
    let mut append = |field: &[u8]| {
        if let Some(to) = rest.split_off_mut(..field.len()) {
            to.copy_from_slice(field);
        }
    };

    append(&hash.to_le_bytes());
    append(&metadata.mod_revision.to_le_bytes());
    append(&(lengths | flag).to_le_bytes());
    for number in small {
        if is_wide {
            append(&number.to_le_bytes());
        } else {
            append(&(number as u32).to_le_bytes());
        }
    }
    if is_wide {
        append(&metadata.step.to_le_bytes());
    }

    append(owner);
    append(key);
    append(value);
    bytes
}

impl Item {
    /// Creates an item with copies of the key and the value. They may be slices of a received
    /// frame, and keeping them would keep the whole frame in memory. `owner` is the user who wrote
    /// them; empty without TLS.
    pub fn new(key: &[u8], value: &[u8], owner: &[u8], metadata: Metadata) -> Self {
        let hash = hash_key_value(key, value);
        if value.len() < LARGE_VALUE_BYTES {
            return Self(ItemRepr::Inline(encode_fields(
                hash, key, value, owner, metadata,
            )));
        }

        let memory = Some(Bytes::copy_from_slice(value));
        let disk = None;
        let value = LargeValue::new(value.len(), hash, ValueCopies { memory, disk });
        Self::with_large_value(value, key, owner, metadata)
    }

    /// Creates the stub that a compaction leaves of an overwritten or deleted item: only its key.
    pub fn compacted(key: &[u8]) -> Self {
        Self::new(key, &[], &[], Metadata::from_array([0; 4], 0))
    }

    /// Whether the item is a [compacted](Self::compacted) stub. No other item has revision 0.
    pub fn is_compacted(&self) -> bool {
        self.id().revision == 0
    }

    /// Creates an item whose large value is only on disk.
    pub fn evicted(
        key: &[u8],
        (digest, address): (ValueDigest, ValueAddress),
        owner: &[u8],
        metadata: Metadata,
    ) -> Self {
        let memory = None;
        let disk = Some(address);
        let value = LargeValue::new(
            digest.length,
            ItemHash(digest.hash),
            ValueCopies { memory, disk },
        );
        Self::with_large_value(value, key, owner, metadata)
    }

    fn with_large_value(
        value: Arc<LargeValue>,
        key: &[u8],
        owner: &[u8],
        metadata: Metadata,
    ) -> Self {
        let fields = encode_fields(value.hash, key, &[], owner, metadata);
        Self(ItemRepr::WithLargeValue(Arc::new((fields, value))))
    }

    /// Creates the item that a put leaves. `before` is the key's current item. If `value` is
    /// `None`, the new item keeps the value of `before`.
    pub(super) fn after_put(
        before: Option<&Self>,
        ItemId { revision, step }: ItemId,
        key: &[u8],
        value: Option<&[u8]>,
        owner: &[u8],
        lease: LeaseId,
    ) -> Self {
        let value_source = before.filter(|_| value.is_none());
        let before = before.map(Self::metadata);

        let metadata = Metadata {
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            // Increment the version only once per revision, because only the last of its writes
            // becomes visible.
            version: before.map_or(1, |before| {
                before.version + u64::from(before.mod_revision < revision)
            }),
            lease,
            step,
        };

        if let Some(Self(ItemRepr::WithLargeValue(large))) = value_source {
            return Self::with_large_value(large.1.clone(), key, owner, metadata);
        }
        let value = value
            .or(value_source.map(Self::small_value))
            .unwrap_or_default();
        Self::new(key, value, owner, metadata)
    }

    /// The encoded fields of the item, without a large value.
    fn encoded_fields(&self) -> &[u8] {
        match &self.0 {
            ItemRepr::Inline(all) => all,
            ItemRepr::WithLargeValue(parts) => &parts.0,
        }
    }

    fn u64_at(&self, at: usize) -> u64 {
        let bytes = self
            .encoded_fields()
            .get(at..)
            .and_then(|rest| rest.first_chunk());
        bytes.map_or(0, |bytes| u64::from_le_bytes(*bytes))
    }

    fn u32_at(&self, at: usize) -> u32 {
        let bytes = self
            .encoded_fields()
            .get(at..)
            .and_then(|rest| rest.first_chunk());
        bytes.map_or(0, |bytes| u32::from_le_bytes(*bytes))
    }

    /// The offsets of the key and of the value.
    fn key_and_value_offsets(&self) -> (usize, usize) {
        let lengths = self.u32_at(LENGTHS_OFFSET);
        let owner_length = lengths >> KEY_LENGTH_BITS & OWNER_LENGTH_MAX;
        let key_offset = owner_offset(lengths & WIDE_LAYOUT_FLAG != 0) + owner_length as usize;
        (key_offset, key_offset + (lengths & KEY_LENGTH_MAX) as usize)
    }

    /// The user who wrote the item; empty without TLS.
    pub fn owner(&self) -> &[u8] {
        let owner_at = owner_offset(self.is_wide());
        self.encoded_fields()
            .get(owner_at..self.key_and_value_offsets().0)
            .unwrap_or_default()
    }

    fn is_wide(&self) -> bool {
        self.u32_at(LENGTHS_OFFSET) & WIDE_LAYOUT_FLAG != 0
    }

    /// The key of the item.
    pub fn key(&self) -> &[u8] {
        let (key_offset, value_offset) = self.key_and_value_offsets();
        self.encoded_fields()
            .get(key_offset..value_offset)
            .unwrap_or_default()
    }

    /// The id of the item: its mod revision and its step.
    pub fn id(&self) -> ItemId {
        ItemId {
            revision: self.u64_at(MOD_REVISION_OFFSET),
            step: if self.is_wide() {
                self.u32_at(SMALL_NUMBERS_OFFSET + 3 * 8)
            } else {
                0
            },
        }
    }

    /// The value if it is stored inline. Empty if the value is large.
    fn small_value(&self) -> &[u8] {
        self.encoded_fields()
            .get(self.key_and_value_offsets().1..)
            .unwrap_or_default()
    }

    fn large_value(&self) -> Option<&LargeValue> {
        match &self.0 {
            ItemRepr::Inline(_) => None,
            ItemRepr::WithLargeValue(parts) => Some(&parts.1),
        }
    }

    /// The length of the value, in bytes.
    pub fn value_len(&self) -> usize {
        let large = self.large_value();
        large.map_or_else(|| self.small_value().len(), |large| large.length)
    }

    /// The value of the item. Calls `fetch` if the value is evicted.
    pub fn value(&self, fetch: FetchValue<'_>) -> ValueRef<'_> {
        match self.large_value() {
            None => ValueRef::Small(self.small_value()),
            Some(large) => ValueRef::Large(self.large_value_bytes(large, fetch)),
        }
    }

    fn large_value_bytes(&self, large: &LargeValue, fetch: FetchValue<'_>) -> Bytes {
        // Clone the value in a separate statement, so that the lock is not held while the disk is
        // read.
        let memory = large.copies().memory.clone();
        memory.unwrap_or_else(|| fetch(self))
    }

    /// The value of the item. If the value is evicted, blocks while reading it from the disk.
    ///
    /// # Errors
    /// The value cannot be read.
    pub fn read_value(&self) -> io::Result<ValueRef<'_>> {
        crate::large_value::read_loading_evicted(usize::MAX, |fetch| self.value(fetch))
    }

    /// Reads a large value from its file, and verifies it against its hash.
    ///
    /// # Errors
    /// The value cannot be read, or is in no file.
    pub fn read_evicted_value(&self) -> io::Result<Bytes> {
        let large = self.large_value().ok_or(io::ErrorKind::NotFound)?;
        let address = large.copies().disk.clone();
        let ValueAddress { file, offset } = address.ok_or(io::ErrorKind::NotFound)?;
        let value = file.read_value(offset, large.length)?;

        // Verify the value's hash, because the checksums of the file cannot detect a wrong offset.
        if hash_key_value(self.key(), &value).0 == large.hash.0 {
            Ok(value)
        } else {
            Err(file.mismatch_error("a value does not match its hash"))
        }
    }

    /// Brings an evicted value back into memory. Waits for the disk.
    ///
    /// # Errors
    /// The value cannot be read.
    pub fn load_value(&self) -> io::Result<()> {
        if let (ValueRef::Large(value), Some(large)) = (self.read_value()?, self.large_value()) {
            large.copies().memory = Some(value);
        }
        Ok(())
    }

    /// Repairs an unreadable large value from `copy`, another node's copy of this item. The value
    /// stays in memory until it gets a new address. Returns false if the copy has a different
    /// value.
    pub fn repair_value(&self, copy: &Self) -> bool {
        let (Some(large), Ok(ValueRef::Large(value))) = (self.large_value(), copy.read_value())
        else {
            return false;
        };

        let is_equal = self.value_digest() == copy.value_digest();
        if is_equal {
            let memory = Some(value);
            let disk = None;
            let before = std::mem::replace(&mut *large.copies(), ValueCopies { memory, disk });
            // Dropping the old address may close a file, so do it after the lock is released.
            drop(before);
            self.set_value_lost(false);
        }
        is_equal
    }

    /// Marks the value as lost, or clears the mark. A value is lost if it is corrupt, and no other
    /// node has supplied a copy.
    pub fn set_value_lost(&self, is_lost: bool) {
        if let Some(large) = self.large_value() {
            large.is_lost.store(is_lost, Ordering::Relaxed);
        }
    }

    /// The error for requests that read this item's value, if the value is
    /// [lost](Self::set_value_lost).
    pub fn lost_value(&self) -> Option<LostValue> {
        let is_lost = self.large_value()?.is_lost.load(Ordering::Relaxed);
        is_lost.then(|| LostValue {
            key: Bytes::copy_from_slice(self.key()),
        })
    }

    /// Removes a large value from memory, if it is in a file.
    pub fn evict_value(&self) {
        let evicted = self.large_value().and_then(|large| {
            let ValueCopies { memory, disk } = &mut *large.copies();
            memory.take_if(|_| disk.is_some())
        });
        // Free the value after the lock is released.
        drop(evicted);
    }

    /// The length and hash of the value, if it is large.
    pub fn value_digest(&self) -> Option<ValueDigest> {
        let (length, hash) = self
            .large_value()
            .map(|large| (large.length, large.hash.0))?;
        Some(ValueDigest { length, hash })
    }

    /// Records that a large value is durable at this address.
    pub fn set_value_address(&self, address: ValueAddress) {
        let before = (self.large_value()).and_then(|large| large.copies().disk.replace(address));
        // Dropping the old address may close a file, so do it after the lock is released.
        drop(before);
        self.set_value_lost(false);
    }

    /// Whether a large value is in memory, and which file has it. `None` for a small value.
    pub fn value_location(&self) -> Option<ValueLocation> {
        let ValueCopies { memory, disk } = &*self.large_value()?.copies();
        Some(ValueLocation {
            is_in_memory: memory.is_some(),
            file: disk
                .as_ref()
                .map_or(0, |address| Arc::as_ptr(&address.file).addr()),
        })
    }

    /// The revisions, the version and the lease.
    pub fn metadata(&self) -> Metadata {
        let is_wide = self.is_wide();
        let small = |nth: usize| {
            if is_wide {
                self.u64_at(SMALL_NUMBERS_OFFSET + 8 * nth)
            } else {
                self.u32_at(SMALL_NUMBERS_OFFSET + 4 * nth).into()
            }
        };

        let ItemId {
            revision: mod_revision,
            step,
        } = self.id();
        Metadata {
            // The item holds the distance between the two revisions, which usually fits in 4 bytes.
            create_revision: mod_revision.wrapping_sub(small(0)),
            mod_revision,
            version: small(1),
            lease: small(2),
            step,
        }
    }

    /// The hash of the item, which is a term of the state hash.
    pub(super) fn hash(&self) -> u64 {
        self.u64_at(0)
    }

    /// The memory address of the item's allocation.
    pub(super) fn memory_address(&self) -> usize {
        self.encoded_fields().as_ptr().addr()
    }

    /// Loads the metadata and the key into the CPU caches; they may be in different cache lines.
    /// The result only keeps the compiler from removing the reads.
    pub(super) fn touch_cache_lines(&self) -> u64 {
        self.hash() ^ u64::from(self.key().last().copied().unwrap_or(0))
    }

    /// Prefetches the fields of several items into the CPU caches. The CPU can overlap the cache
    /// misses here, but not while it works on one item after the other.
    pub(super) fn prefetch<'a>(items: impl Iterator<Item = &'a Self>) {
        let read = |item: &Self| {
            item.touch_cache_lines() ^ item.large_value().map_or(0, |large| large.hash.0)
        };
        black_box(items.map(read).fold(0, u64::wrapping_add));
    }

    /// Wraps an iterator, and prefetches the items of the next elements into the CPU caches, with
    /// their small values. Items that are written to a file are scattered over the memory, so their
    /// cache misses would otherwise take most of the time.
    pub fn prefetching<'a, T, I: IntoIterator<Item = &'a Self>>(
        mut elements: impl Iterator<Item = T>,
        items_of: impl Fn(&T) -> I,
    ) -> impl Iterator<Item = T> {
        let batches = iter::from_fn(move || {
            let batch: Vec<T> = elements.by_ref().take(PREFETCH_BATCH_LEN).collect();
            let fields = batch.iter().flat_map(&items_of).map(Self::encoded_fields);
            let lines =
                fields.flat_map(|all| all.iter().step_by(CACHE_LINE_BYTES).chain(all.last()));
            black_box(lines.fold(0, |sum, byte| sum ^ byte));
            (!batch.is_empty()).then_some(batch)
        });
        batches.flatten()
    }

    /// The approximate memory of the item in bytes, as all nodes count it.
    pub(super) fn counted_bytes(&self) -> u64 {
        counted_bytes(self.key(), self.value_len())
    }

    /// Returns the key-value for a reply. It shares the memory of the item.
    pub fn to_key_value(&self, fetch: FetchValue<'_>) -> KeyValue {
        let fields = match &self.0 {
            ItemRepr::Inline(fields) => fields,
            ItemRepr::WithLargeValue(parts) => {
                let value = self.large_value_bytes(&parts.1, fetch);
                return self.key_value_from_parts(Bytes::copy_from_slice(self.key()), value);
            }
        };

        let (key_offset, value_offset) = self.key_and_value_offsets();
        let mut key = Bytes::from_owner(fields.clone());
        let value = key.split_off(value_offset);
        key.advance(key_offset);
        self.key_value_from_parts(key, value)
    }

    /// Returns the key-values for a reply. Their keys and small values are copied into one
    /// allocation, which is cheaper than sharing the memory of each item.
    pub(super) fn to_key_values(
        items: &[impl Borrow<Self>],
        keys_only: bool,
        fetch: FetchValue<'_>,
    ) -> Vec<KeyValue> {
        let items = items.iter().map(Borrow::borrow);
        let length = items
            .clone()
            .map(|item| item.bytes_to_copy_into_reply(keys_only).0.len());
        let mut copies = Vec::with_capacity(length.sum());
        for item in items.clone() {
            copies.extend_from_slice(item.bytes_to_copy_into_reply(keys_only).0);
        }

        let mut copies = Bytes::from(copies);
        let key_value = |item: &Self| {
            let (copied, key_length) = item.bytes_to_copy_into_reply(keys_only);
            let key = copies.split_to(key_length);
            let value = match &item.0 {
                ItemRepr::WithLargeValue(parts) if !keys_only => {
                    item.large_value_bytes(&parts.1, fetch)
                }
                _ => copies.split_to(copied.len() - key_length),
            };
            item.key_value_from_parts(key, value)
        };
        items.map(key_value).collect()
    }

    /// The bytes to copy into a reply, and the length of the key. The bytes are the key, followed
    /// by a small value unless `keys_only` is set.
    fn bytes_to_copy_into_reply(&self, keys_only: bool) -> (&[u8], usize) {
        let (key_offset, value_offset) = self.key_and_value_offsets();
        let fields = self.encoded_fields();
        let end = if keys_only {
            value_offset
        } else {
            fields.len()
        };
        let copied = fields.get(key_offset..end).unwrap_or_default();
        (copied, value_offset - key_offset)
    }

    /// Whether both items share one allocation.
    #[cfg(test)]
    pub(super) fn shares_allocation(&self, other: &Self) -> bool {
        self.memory_address() == other.memory_address()
    }

    /// Returns the key-value without its value.
    pub fn without_value(&self) -> KeyValue {
        self.key_value_from_parts(Bytes::copy_from_slice(self.key()), Bytes::new())
    }

    fn key_value_from_parts(&self, key: Bytes, value: Bytes) -> KeyValue {
        let Metadata {
            create_revision,
            mod_revision,
            version,
            lease,
            step: _,
        } = self.metadata();
        KeyValue {
            key,
            value,
            create_revision,
            mod_revision,
            version,
            lease,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn item_fields_round_trip_in_narrow_and_wide_layouts() {
        let small = Metadata {
            create_revision: 2,
            mod_revision: 5,
            version: 3,
            lease: 0,
            step: 0,
        };
        let far = u64::from(u32::MAX) + 1;
        let numbers = [
            small,
            Metadata { step: 7, ..small },
            Metadata {
                create_revision: u64::MAX - 7,
                mod_revision: u64::MAX,
                ..small
            },
            Metadata {
                mod_revision: 2 + far,
                ..small
            },
            Metadata {
                version: far,
                ..small
            },
            Metadata {
                lease: u64::MAX,
                ..small
            },
        ];
        for numbers in numbers {
            for (key, value, owner) in [
                (&b"key"[..], &b"value"[..], &b""[..]),
                (b"k", b"", b"web"),
                (&[7; 5000], &[8], &[b'a'; 63]),
                (b"k", &[9; 5000], b"web"),
            ] {
                let item = Item::new(key, value, owner, numbers);
                assert_eq!((item.key(), &*item.read_value().unwrap()), (key, value));
                assert_eq!(item.owner(), owner);
                assert_eq!(item.metadata(), numbers);
                let kv = item.to_key_value(&mut |_| unreachable!());
                assert_eq!((&kv.key[..], &kv.value[..]), (key, value));
                assert_eq!(kv.lease, numbers.lease);
                assert_eq!(item.without_value().key, key);
                assert_eq!(item.counted_bytes(), (key.len() + value.len()) as u64 + 160);
            }
        }
    }
}
