//! Buffers for encoding and decoding. [`Chunks`] collects a message to send, and [`Reader`] reads
//! the fields of a received one. All numbers are little-endian.
//!
//! The reader checks each length against the remaining bytes.

use std::cell::Cell;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{DecodeError, VERSION};

/// Byte strings of at least this length are sent as chunks of their own, without a copy. For
/// shorter ones, a copy is cheaper than another element in a vectored write and a reference count.
pub const ZERO_COPY_BYTES_MIN: usize = 1024;

/// The largest buffer that a thread keeps for encoding.
const SCRATCH_BYTES_MAX: usize = 4096;

thread_local! {
    /// This thread's encoding buffer. It is reused, because growing a new buffer for each small
    /// message would cost more than encoding the message.
    static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Returns an empty buffer to encode into. [`finish_buffer`] recycles it.
pub fn take_scratch_buffer() -> Vec<u8> {
    // Fall back to a new buffer if the thread is exiting and its thread-local buffer is gone.
    SCRATCH.try_with(Cell::take).unwrap_or_default()
}

/// Converts an encoding buffer to `Bytes`. A small buffer is copied to an allocation of its exact
/// length, and recycled.
pub fn finish_buffer(mut buffer: Vec<u8>) -> Bytes {
    // Convert a large buffer without copying, because it is not recycled.
    if buffer.len() > SCRATCH_BYTES_MAX {
        return buffer.into();
    }

    let exact_copy = Bytes::copy_from_slice(&buffer);
    // Recycle only a small buffer, because the thread keeps it until it ends.
    if buffer.capacity() <= SCRATCH_BYTES_MAX {
        buffer.clear();
        let _ = SCRATCH.try_with(|scratch| scratch.set(buffer));
    }
    exact_copy
}

/// A message that is being encoded, in chunks.
pub struct Chunks {
    finished: Vec<Bytes>,
    current: Vec<u8>,
}

impl Chunks {
    /// Starts a message with these bytes.
    pub fn starting_with(current: Vec<u8>) -> Self {
        Self {
            finished: Vec::new(),
            current,
        }
    }

    /// Appends a byte string: shares it if it is long, and copies it otherwise.
    pub fn append_shared(&mut self, bytes: &Bytes) {
        if bytes.len() < ZERO_COPY_BYTES_MIN {
            self.extend(bytes);
        } else {
            self.finish_chunk();
            self.finished.push(bytes.clone());
        }
    }

    /// Appends a copy of bytes.
    pub fn extend(&mut self, bytes: &[u8]) {
        self.current.extend_from_slice(bytes);
    }

    fn finish_chunk(&mut self) {
        if !self.current.is_empty() {
            self.finished
                .push(finish_buffer(std::mem::take(&mut self.current)));
        }
    }

    /// Returns the chunks in order.
    pub fn finish(mut self) -> Vec<Bytes> {
        self.finish_chunk();
        self.finished
    }
}

/// Reads the fields of a received message.
pub struct Reader {
    bytes: Bytes,
    what: &'static str,
}

impl Reader {
    /// Creates a reader, and consumes the version byte, which must be [`VERSION`].
    pub fn new(what: &'static str, bytes: Bytes) -> Result<Self, DecodeError> {
        Self::with_version(what, VERSION, bytes)
    }

    /// Like [`new`](Self::new), for an encoding that has a version of its own.
    pub fn with_version(
        what: &'static str,
        expected_version: u8,
        bytes: Bytes,
    ) -> Result<Self, DecodeError> {
        let mut reader = Self::unversioned(what, bytes);
        match reader.u8()? {
            version if version == expected_version => Ok(reader),
            version => Err(DecodeError::UnknownVersion {
                what,
                version,
                newest: expected_version,
            }),
        }
    }

    /// Creates a reader for a part of an encoding, which has no version byte.
    pub fn unversioned(what: &'static str, bytes: Bytes) -> Self {
        Self { bytes, what }
    }

    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        let what = self.what;
        self.bytes
            .try_get_u8()
            .map_err(|_| DecodeError::Truncated { what })
    }

    pub fn u16(&mut self) -> Result<u16, DecodeError> {
        let what = self.what;
        self.bytes
            .try_get_u16_le()
            .map_err(|_| DecodeError::Truncated { what })
    }

    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        let what = self.what;
        self.bytes
            .try_get_u32_le()
            .map_err(|_| DecodeError::Truncated { what })
    }

    pub fn u64(&mut self) -> Result<u64, DecodeError> {
        let what = self.what;
        self.bytes
            .try_get_u64_le()
            .map_err(|_| DecodeError::Truncated { what })
    }

    /// Reads a byte that must be 0 or 1.
    pub fn bool(&mut self) -> Result<bool, DecodeError> {
        match self.u8()? {
            0 => Ok(false),
            1 => Ok(true),
            _ => Err(self.malformed("a yes or no is neither 0 nor 1")),
        }
    }

    pub fn cluster_id(&mut self) -> Result<[u8; 16], DecodeError> {
        let mut id = [0; 16];
        let what = self.what;
        self.bytes
            .try_copy_to_slice(&mut id)
            .map_err(|_| DecodeError::Truncated { what })?;
        Ok(id)
    }

    /// Reads bytes that must be 0 in this version.
    pub fn reserved(&mut self, count: usize) -> Result<(), DecodeError> {
        for _ in 0..count {
            if self.u8()? != 0 {
                return Err(self.malformed("a reserved byte is not 0"));
            }
        }
        Ok(())
    }

    /// Reads a byte string. It shares the memory of the message.
    pub fn take(&mut self, length: usize) -> Result<Bytes, DecodeError> {
        // Check the length first, because `split_to` panics on truncated input.
        if length > self.bytes.len() {
            return Err(DecodeError::Truncated { what: self.what });
        }
        Ok(self.bytes.split_to(length))
    }

    /// Reads a length of four bytes, then that many bytes.
    pub fn take_length_prefixed(&mut self) -> Result<Bytes, DecodeError> {
        let length = self.u32()? as usize;
        self.take(length)
    }

    /// Reads all remaining bytes.
    pub fn take_rest(&mut self) -> Bytes {
        std::mem::take(&mut self.bytes)
    }

    /// The number of remaining bytes.
    pub fn remaining(&self) -> usize {
        self.bytes.len()
    }

    /// Checks that no bytes remain.
    pub fn finish(self) -> Result<(), DecodeError> {
        match self.bytes.len() {
            0 => Ok(()),
            bytes => Err(DecodeError::Remainder {
                what: self.what,
                bytes,
            }),
        }
    }

    pub fn malformed(&self, detail: &'static str) -> DecodeError {
        DecodeError::Malformed {
            what: self.what,
            detail,
        }
    }
}

/// An encoded value. Long byte strings in it are shared with the original value, not copied.
#[derive(Clone, Default, Debug)]
pub struct Encoded {
    first_chunk: Bytes,
    other_chunks: Vec<Bytes>,
}

impl Encoded {
    /// The length of all chunks, in bytes.
    pub fn byte_count(&self) -> usize {
        self.chunks().map(Bytes::len).sum()
    }

    /// The chunks, in order.
    pub fn chunks(&self) -> impl Iterator<Item = &Bytes> {
        std::iter::once(&self.first_chunk).chain(&self.other_chunks)
    }

    /// Returns all bytes in one buffer. They are copied if there is more than one chunk.
    #[must_use]
    pub fn whole(&self) -> Bytes {
        self.prefix(usize::MAX)
    }

    /// Returns at most the first `bytes_max` bytes, in one buffer.
    pub fn prefix(&self, bytes_max: usize) -> Bytes {
        // Usually the first chunk is enough, and nothing is copied.
        if self.other_chunks.is_empty() || self.first_chunk.len() >= bytes_max {
            return self
                .first_chunk
                .slice(..self.first_chunk.len().min(bytes_max));
        }

        let mut start = Vec::with_capacity(self.byte_count().min(bytes_max));
        for chunk in self.chunks() {
            let left = bytes_max - start.len();
            start.extend_from_slice(&chunk.slice(..chunk.len().min(left)));
        }
        start.into()
    }
}

impl From<Bytes> for Encoded {
    fn from(first_chunk: Bytes) -> Self {
        let other_chunks = Vec::new();
        Self {
            first_chunk,
            other_chunks,
        }
    }
}

impl From<Vec<u8>> for Encoded {
    fn from(bytes: Vec<u8>) -> Self {
        Bytes::from(bytes).into()
    }
}

impl From<String> for Encoded {
    fn from(text: String) -> Self {
        Bytes::from(text).into()
    }
}

impl From<Vec<Bytes>> for Encoded {
    fn from(mut chunks: Vec<Bytes>) -> Self {
        match chunks.len() {
            0 => Self::default(),
            _ => Self {
                first_chunk: chunks.remove(0),
                other_chunks: chunks,
            },
        }
    }
}

/// Compares the bytes, regardless of how they are split into chunks.
impl PartialEq for Encoded {
    fn eq(&self, other: &Self) -> bool {
        self.whole() == other.whole()
    }
}

impl Eq for Encoded {}

impl Serialize for Encoded {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.serialize_bytes(&self.whole())
    }
}

impl<'a> Deserialize<'a> for Encoded {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
        Bytes::deserialize(from).map(Self::from)
    }
}
