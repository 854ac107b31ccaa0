//! Reads and writes the fields of a snapshot. All numbers are little-endian.
//!
//! A length is not trusted: memory is allocated only as the bytes arrive.

use std::io::{self, BufReader, Read, Write};

use bytes::Bytes;

use super::{
    SNAPSHOT_TRAILER_MAGIC, STORE_SNAPSHOT_ITEM_BYTES_MAX, StoreSnapshotError,
    StoreSnapshotPosition,
};
use crate::authorization::is_owner_name;
use crate::item::{Item, ItemId, Metadata};

/// The size of the buffers that collect small fields. The files have buffers of their own, so a
/// larger one would only copy more values.
const BUFFER_BYTES: usize = 8 << 10;

/// The most memory that is allocated ahead for a length.
const READ_CHUNK_BYTES: usize = 64 << 10;

/// A flag in the length of an owner's name: the step of the item follows the name. Otherwise it is
/// 0, as for most items.
const HAS_STEP_FLAG: u8 = 0x80;

/// Reads the fields of a snapshot, and tracks the position for error messages.
pub(super) struct FieldReader<'a> {
    from: BufReader<&'a mut dyn Read>,
    position: StoreSnapshotPosition,
    /// A reusable buffer for the key and the value of an item.
    item_buffer: Vec<u8>,
}

impl<'a> FieldReader<'a> {
    pub(super) fn new(from: &'a mut dyn Read) -> Self {
        Self {
            from: BufReader::with_capacity(BUFFER_BYTES, from),
            position: StoreSnapshotPosition {
                section: "head",
                number: 0,
                offset: 0,
            },
            item_buffer: Vec::new(),
        }
    }

    /// Sets the section of the snapshot that is being read, and the element's number in it, for
    /// error messages.
    pub(super) fn set_section(&mut self, part: &'static str, number: u64) {
        self.position.section = part;
        self.position.number = number;
    }

    /// The number of bytes that were read.
    pub(super) fn offset(&self) -> u64 {
        self.position.offset
    }

    /// Returns a [`StoreSnapshotError::Malformed`] at the current position unless `holds` is true.
    pub(super) fn check(
        &self,
        holds: bool,
        detail: &'static str,
    ) -> Result<(), StoreSnapshotError> {
        if holds {
            Ok(())
        } else {
            Err(self.malformed(detail))
        }
    }

    pub(super) fn malformed(&self, detail: &'static str) -> StoreSnapshotError {
        StoreSnapshotError::Malformed {
            position: self.position,
            detail,
        }
    }

    pub(super) fn u8(&mut self) -> Result<u8, StoreSnapshotError> {
        Ok(u8::from_le_bytes(self.array()?))
    }

    pub(super) fn u16(&mut self) -> Result<u16, StoreSnapshotError> {
        Ok(u16::from_le_bytes(self.array()?))
    }

    pub(super) fn u64(&mut self) -> Result<u64, StoreSnapshotError> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    pub(super) fn u32(&mut self) -> Result<u32, StoreSnapshotError> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    pub(super) fn item_id(&mut self) -> Result<ItemId, StoreSnapshotError> {
        let revision = self.u64()?;
        let step = self.u32()?;
        Ok(ItemId { revision, step })
    }

    /// Reads a key-value: both lengths, metadata, key and value.
    pub(super) fn item(&mut self) -> Result<Item, StoreSnapshotError> {
        let key = self.length()?;
        let value = self.length()?;
        let (metadata, owner) = self.metadata()?;

        let mut content = std::mem::take(&mut self.item_buffer);
        self.read_into(&mut content, key + value)?;
        let (key, value) = content.split_at(key);
        let item = Item::new(key, value, &owner, metadata);
        self.recycle_buffer(content);
        Ok(item)
    }

    /// Reads the metadata and the value of an item whose key is already known.
    pub(super) fn item_without_key(&mut self, key: &[u8]) -> Result<Item, StoreSnapshotError> {
        let (metadata, owner) = self.metadata()?;
        let value = self.length()?;
        let mut content = std::mem::take(&mut self.item_buffer);
        self.read_into(&mut content, value)?;
        let item = Item::new(key, &content, &owner, metadata);
        self.recycle_buffer(content);
        Ok(item)
    }

    /// Reads the metadata and the owner of an item.
    fn metadata(&mut self) -> Result<(Metadata, Bytes), StoreSnapshotError> {
        let all = [self.u64()?, self.u64()?, self.u64()?, self.u64()?];
        let length = self.u8()?;
        let owner = self.user_name(length & !HAS_STEP_FLAG)?;
        let step = if length < HAS_STEP_FLAG {
            0
        } else {
            self.u32()?
        };
        // Equal states have equal snapshots, so only one encoding is valid.
        self.check(length < HAS_STEP_FLAG || step > 0, "a step of 0 is written")?;
        Ok((Metadata::from_array(all, step), owner))
    }

    /// Reads the name of the user who owns a lease; empty for none.
    pub(super) fn owner(&mut self) -> Result<Bytes, StoreSnapshotError> {
        let length = self.u8()?;
        self.user_name(length)
    }

    fn user_name(&mut self, length: u8) -> Result<Bytes, StoreSnapshotError> {
        let owner = self.bytes(length.into())?;
        self.check(is_owner_name(&owner), "its owner is no user")?;
        Ok(owner)
    }

    /// Keeps the buffer for the next item, unless it is large.
    fn recycle_buffer(&mut self, content: Vec<u8>) {
        if content.capacity() <= READ_CHUNK_BYTES {
            self.item_buffer = content;
        }
    }

    /// Reads a length, then that many bytes.
    pub(super) fn length_prefixed(&mut self) -> Result<Bytes, StoreSnapshotError> {
        let length = self.length()?;
        self.bytes(length)
    }

    /// Checks that nothing follows, except for a trailer.
    pub(super) fn finish(mut self) -> Result<(), StoreSnapshotError> {
        let position = self.position;
        let failed = |source| StoreSnapshotError::Io { position, source };

        // Only an attempt to read more shows whether the snapshot ends here.
        let mut next = Vec::new();
        let mut magic = self.from.by_ref().take(SNAPSHOT_TRAILER_MAGIC.len() as u64);
        magic.read_to_end(&mut next).map_err(failed)?;
        if next.is_empty() {
            return Ok(());
        }
        if next != SNAPSHOT_TRAILER_MAGIC {
            return Err(StoreSnapshotError::TrailingBytes { position });
        }

        // Consume the trailer, because the reader verifies the end of its file only when it gets
        // there.
        io::copy(&mut self.from, &mut io::sink()).map_err(failed)?;
        Ok(())
    }

    fn length(&mut self) -> Result<usize, StoreSnapshotError> {
        let length = self.u32()?;
        if length as usize > STORE_SNAPSHOT_ITEM_BYTES_MAX {
            return Err(StoreSnapshotError::TooLarge {
                position: self.position,
                bytes: length.into(),
                max: STORE_SNAPSHOT_ITEM_BYTES_MAX as u64,
            });
        }
        Ok(length as usize)
    }

    /// Reads bytes into an allocation of exactly that length.
    pub(super) fn bytes(&mut self, length: usize) -> Result<Bytes, StoreSnapshotError> {
        let mut bytes = Vec::with_capacity(length.min(READ_CHUNK_BYTES));
        self.read_into(&mut bytes, length)?;
        Ok(bytes.into_boxed_slice().into())
    }

    /// Reads `length` bytes and replaces the content of `bytes`.
    fn read_into(&mut self, bytes: &mut Vec<u8>, length: usize) -> Result<(), StoreSnapshotError> {
        bytes.clear();
        while bytes.len() < length {
            let start = bytes.len();
            bytes.resize(length.min(start + READ_CHUNK_BYTES), 0);
            self.read_exact(bytes.get_mut(start..).unwrap_or_default())?;
        }
        Ok(())
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], StoreSnapshotError> {
        let mut array = [0; N];
        self.read_exact(&mut array)?;
        Ok(array)
    }

    fn read_exact(&mut self, to: &mut [u8]) -> Result<(), StoreSnapshotError> {
        let position = self.position;
        self.from
            .read_exact(to)
            .map_err(|source| match source.kind() {
                io::ErrorKind::UnexpectedEof => StoreSnapshotError::Truncated { position },
                _ => StoreSnapshotError::Io { position, source },
            })?;
        self.position.offset += to.len() as u64;
        Ok(())
    }
}

/// Writes the fields of a snapshot through a buffer. Unlike the standard library's `BufWriter`, it
/// does not write again when it is dropped after an error.
pub(super) struct FieldWriter<'a> {
    buffer: Vec<u8>,
    to: &'a mut dyn Write,
    /// The number of bytes written so far, including the buffered bytes.
    offset: usize,
}

impl<'a> FieldWriter<'a> {
    pub(super) fn new(to: &'a mut dyn Write) -> Self {
        Self {
            buffer: Vec::with_capacity(BUFFER_BYTES),
            to,
            offset: 0,
        }
    }

    pub(super) fn offset(&self) -> usize {
        self.offset
    }

    pub(super) fn bytes(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.offset += bytes.len();
        if self.buffer.len() + bytes.len() > BUFFER_BYTES {
            self.to.write_all(&self.buffer)?;
            self.buffer.clear();
            // A field that is larger than the buffer is written directly, without a copy.
            if bytes.len() > BUFFER_BYTES {
                return self.to.write_all(bytes);
            }
        }

        self.buffer.extend_from_slice(bytes);
        Ok(())
    }

    pub(super) fn u8(&mut self, number: u8) -> io::Result<()> {
        self.bytes(&[number])
    }

    pub(super) fn u16(&mut self, number: u16) -> io::Result<()> {
        self.bytes(&number.to_le_bytes())
    }

    pub(super) fn u64(&mut self, number: u64) -> io::Result<()> {
        self.bytes(&number.to_le_bytes())
    }

    /// Writes a key-value: both lengths, metadata, key, value.
    pub(super) fn item(&mut self, item: &Item) -> io::Result<()> {
        let value = item.read_value()?;
        self.length(item.key())?;
        self.length(&value)?;
        self.metadata(item)?;
        self.bytes(item.key())?;
        self.bytes(&value)
    }

    /// Writes a key-value without its key: metadata, length of the value, value.
    pub(super) fn item_without_key(&mut self, item: &Item) -> io::Result<()> {
        self.metadata(item)?;
        self.length_prefixed(&item.read_value()?)
    }

    pub(super) fn item_id(&mut self, id: ItemId) -> io::Result<()> {
        self.u64(id.revision)?;
        self.bytes(&id.step.to_le_bytes())
    }

    /// Writes create revision, mod revision, version, lease, owner and step.
    fn metadata(&mut self, item: &Item) -> io::Result<()> {
        let metadata = item.metadata();
        let owner = item.owner();
        for number in metadata.to_array() {
            self.u64(number)?;
        }

        if metadata.step == 0 {
            return self.owner(owner);
        }
        self.u8(owner.len() as u8 | HAS_STEP_FLAG)?;
        self.bytes(owner)?;
        self.bytes(&metadata.step.to_le_bytes())
    }

    /// Writes the length of a user's name, which is at most 63, and the name.
    pub(super) fn owner(&mut self, owner: &[u8]) -> io::Result<()> {
        self.u8(u8::try_from(owner.len()).unwrap_or(0))?;
        self.bytes(owner)
    }

    /// Writes the length of the bytes, then the bytes.
    pub(super) fn length_prefixed(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.length(bytes)?;
        self.bytes(bytes)
    }

    fn length(&mut self, bytes: &[u8]) -> io::Result<()> {
        const { assert!(STORE_SNAPSHOT_ITEM_BYTES_MAX <= u32::MAX as usize) };
        if bytes.len() > STORE_SNAPSHOT_ITEM_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "a key or value of {} bytes cannot be in a snapshot; at most {STORE_SNAPSHOT_ITEM_BYTES_MAX} can",
                    bytes.len()
                ),
            ));
        }

        self.bytes(&(bytes.len() as u32).to_le_bytes())
    }

    /// Writes the rest of the buffer.
    pub(super) fn finish(self) -> io::Result<()> {
        self.to.write_all(&self.buffer)?;
        self.to.flush()
    }
}
