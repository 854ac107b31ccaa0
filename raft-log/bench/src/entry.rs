//! The entries that all contenders write. Their content follows from the index and cannot be
//! compressed.

use std::any::Any;

use bytes::Bytes;
use protobuf::well_known_types::BytesValue;
use protobuf::{
    CachedSize, Clear, CodedInputStream, CodedOutputStream, Message, ProtobufResult, UnknownFields,
    reflect::MessageDescriptor, rt,
};

/// The size of an entry.
pub const ENTRY_BYTES: usize = 256;
/// The number of different contents. The entry at `index` has content `index % CONTENTS`.
const CONTENTS: usize = 4096;
/// The maximum number of entries in one sync.
pub const ENTRIES_MAX: usize = 1024;

/// All contents in one buffer, so that consecutive entries are one range.
#[derive(Clone)]
pub struct Contents(Bytes);

impl Contents {
    pub fn new() -> Contents {
        // Random, so that it cannot be compressed.
        let mut state = 0x9e37_79b9_7f4a_7c15_u64;
        let word_count = CONTENTS * ENTRY_BYTES / 8;
        let mut bytes = Vec::with_capacity((CONTENTS + ENTRIES_MAX) * ENTRY_BYTES);
        for _ in 0..word_count {
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            bytes.extend_from_slice(&state.to_le_bytes());
        }
        bytes.extend_from_within(..ENTRIES_MAX * ENTRY_BYTES);
        Contents(bytes.into())
    }

    /// A copy with its own buffer, as if it came from the network.
    pub fn copy(&self) -> Contents {
        Contents(Bytes::copy_from_slice(&self.0))
    }

    fn byte_offset(index: u64) -> usize {
        (index % CONTENTS as u64) as usize * ENTRY_BYTES
    }

    /// The content of the entry at `index`.
    pub fn of(&self, index: u64) -> &[u8] {
        let offset = Self::byte_offset(index);
        &self.0[offset..offset + ENTRY_BYTES]
    }

    /// Like [`Contents::of`], with a shared buffer.
    pub fn shared(&self, index: u64) -> Bytes {
        let offset = Self::byte_offset(index);
        self.0.slice(offset..offset + ENTRY_BYTES)
    }
}

/// An entry for raft-engine, with the fields of `eraftpb.Entry` that matter. Written by hand,
/// because generated code would need `protoc`.
#[derive(Clone, Debug, Default)]
pub struct RaftEngineEntry {
    pub term: u64,
    pub index: u64,
    pub data: Bytes,
    unknown: UnknownFields,
    size: CachedSize,
}

impl PartialEq for RaftEngineEntry {
    fn eq(&self, other: &RaftEngineEntry) -> bool {
        (self.term, self.index, &self.data) == (other.term, other.index, &other.data)
    }
}

impl Clear for RaftEngineEntry {
    fn clear(&mut self) {
        *self = RaftEngineEntry::default();
    }
}

impl Message for RaftEngineEntry {
    /// A placeholder, because the benchmark uses no reflection.
    fn descriptor(&self) -> &'static MessageDescriptor {
        BytesValue::descriptor_static()
    }

    fn is_initialized(&self) -> bool {
        true
    }

    fn merge_from(&mut self, is: &mut CodedInputStream<'_>) -> ProtobufResult<()> {
        while !is.eof()? {
            let (field, wire_type) = is.read_tag_unpack()?;
            match field {
                2 => self.term = is.read_uint64()?,
                3 => self.index = is.read_uint64()?,
                4 => self.data = is.read_bytes()?.into(),
                _ => {
                    rt::read_unknown_or_skip_group(field, wire_type, is, self.mut_unknown_fields())?
                }
            }
        }
        Ok(())
    }

    fn write_to_with_cached_sizes(&self, os: &mut CodedOutputStream<'_>) -> ProtobufResult<()> {
        os.write_uint64(2, self.term)?;
        os.write_uint64(3, self.index)?;
        os.write_bytes(4, &self.data)?;
        os.write_unknown_fields(&self.unknown)
    }

    fn compute_size(&self) -> u32 {
        let numbers = [(2, self.term), (3, self.index)].map(|(field, value)| {
            rt::value_size(field, value, protobuf::wire_format::WireTypeVarint)
        });
        let size = numbers.iter().sum::<u32>()
            + rt::bytes_size(4, &self.data)
            + rt::unknown_fields_size(&self.unknown);
        self.size.set(size);
        size
    }

    fn get_cached_size(&self) -> u32 {
        self.size.get()
    }

    fn get_unknown_fields(&self) -> &UnknownFields {
        &self.unknown
    }

    fn mut_unknown_fields(&mut self) -> &mut UnknownFields {
        &mut self.unknown
    }

    fn as_any(&self) -> &dyn Any {
        self
    }

    fn new() -> RaftEngineEntry {
        RaftEngineEntry::default()
    }

    fn default_instance() -> &'static RaftEngineEntry {
        static INSTANCE: std::sync::OnceLock<RaftEngineEntry> = std::sync::OnceLock::new();
        INSTANCE.get_or_init(RaftEngineEntry::default)
    }
}
