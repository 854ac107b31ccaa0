//! Decodes received bytes into frames, and encodes frames for a vectored write.
//!
//! The encoder copies small chunks into one buffer, which is cheaper than a slice for each. Large
//! chunks are sent without copying.
//!
//! In the decoder, a large body gets its own buffer, which grows as data arrives: to at most twice
//! the received size, or [`READ_BUFFER_BYTES_MAX`]. So a stated length alone allocates nothing.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::buf::Limit;
use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::error::CloseReason;
use crate::frame::{Body, Frame, HEADER_BYTES, Header, KIND_MAX};
use crate::handshake::{HELLO_BYTES_MAX, OtherProtocol, PREAMBLE};

/// The size of an idle connection's read buffer.
const READ_BUFFER_BYTES_MIN: usize = 4 * 1024;

/// The size of a busy connection's read buffer, and of the first buffer for a large body.
const READ_BUFFER_BYTES_MAX: usize = 64 * 1024;

/// The size from which a body gets its own buffer. In the shared read buffer, a large body would
/// keep the other frames in memory.
const LARGE_BODY_BYTES: usize = 16 * 1024;

/// Splits received bytes into frames, and verifies their sizes and checksums.
pub(crate) struct Decoder {
    buffer: BytesMut,
    /// The size of the read buffer. It grows while reads fill it, so that busy connections read
    /// many frames at once and 10,000 idle ones need little memory.
    read_buffer_bytes: usize,
    has_seen_preamble: bool,
    /// The header of the frame whose body has not fully arrived.
    pending_header: Option<Header>,
    /// The received part of a large body.
    large_body: Option<BytesMut>,
    body_bytes_max: u32,
}

impl Decoder {
    pub(crate) fn new(body_bytes_max: u32) -> Decoder {
        Decoder {
            buffer: BytesMut::new(),
            read_buffer_bytes: READ_BUFFER_BYTES_MIN,
            has_seen_preamble: false,
            pending_header: None,
            large_body: None,
            body_bytes_max,
        }
    }

    pub(crate) fn set_body_bytes_max(&mut self, max: u32) {
        self.body_bytes_max = max;
    }

    /// Returns the buffer for the next received bytes. It always has free capacity.
    pub(crate) fn read_buffer(&mut self) -> Limit<&mut BytesMut> {
        if let (Some(header), Some(body)) = (&self.pending_header, &mut self.large_body) {
            let missing_bytes = (header.body_bytes as usize).saturating_sub(body.len());
            if body.capacity() == body.len() {
                let capacity =
                    body.len() + missing_bytes.min(body.len().max(READ_BUFFER_BYTES_MAX));
                let mut grown = BytesMut::with_capacity(capacity);
                grown.extend_from_slice(body);
                *body = grown;
            }
            let capacity = missing_bytes.min(body.capacity() - body.len());
            return body.limit(capacity);
        }

        // Grow a nearly full buffer, which would otherwise lead to many small reads.
        if self.buffer.capacity() - self.buffer.len() < self.read_buffer_bytes / 4 {
            self.buffer.reserve(self.read_buffer_bytes);
        }
        let capacity = self.buffer.capacity() - self.buffer.len();
        (&mut self.buffer).limit(capacity)
    }

    /// Adapts the size of the read buffer, after `bytes` were read into [`Decoder::read_buffer`].
    pub(crate) fn record_read(&mut self, bytes: usize) {
        // A large body has its own buffer, so its reads do not affect the shared read buffer.
        if self.large_body.is_none() {
            if bytes >= self.read_buffer_bytes {
                self.read_buffer_bytes = (self.read_buffer_bytes * 4).min(READ_BUFFER_BYTES_MAX);
            } else if bytes < self.read_buffer_bytes / 16 {
                self.read_buffer_bytes = (self.read_buffer_bytes / 2).max(READ_BUFFER_BYTES_MIN);
            }
        }
    }

    /// Decodes the next frame. Returns `None` if it has not fully arrived.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Frame>, CloseReason> {
        if !self.has_seen_preamble && !self.strip_preamble()? {
            return Ok(None);
        }

        let header = match self.pending_header {
            // An earlier call decoded this header, but the body was incomplete.
            Some(header) => header,
            None => match self.next_header()? {
                Some(header) => header,
                None => return Ok(None),
            },
        };
        let Some(body) = self.next_body(header.body_bytes as usize) else {
            return Ok(None);
        };

        if crc32c::crc32c(&body) != header.body_crc {
            return Err(CloseReason::BodyChecksum {
                kind: header.kind,
                body_bytes: header.body_bytes,
            });
        }

        self.pending_header = None;
        Ok(Some(Frame {
            kind: header.kind,
            request_id: header.request_id,
            body,
        }))
    }

    /// The close reason for an end of file now: a clean end, or a truncated frame.
    pub(crate) fn close_reason_at_eof(&self) -> CloseReason {
        let have = self.buffer.len() + self.large_body.as_ref().map_or(0, BytesMut::len);
        match self.pending_header {
            Some(header) => CloseReason::Truncated {
                // The header is no longer in the buffer.
                have: (HEADER_BYTES + have) as u64,
                need: HEADER_BYTES as u64 + u64::from(header.body_bytes),
            },
            None if have > 0 => CloseReason::Truncated {
                have: have as u64,
                need: HEADER_BYTES as u64,
            },
            None => CloseReason::Ended,
        }
    }

    /// Checks and removes the preamble, and returns whether it was complete. Fails at the first
    /// wrong byte, without waiting for more.
    fn strip_preamble(&mut self) -> Result<bool, CloseReason> {
        let seen = self.buffer.len().min(PREAMBLE.len());
        let start = self
            .buffer
            .get(..seen)
            .expect("`seen` is within the buffer");
        if !PREAMBLE.starts_with(start) {
            return Err(CloseReason::WrongProtocol(OtherProtocol::guess(start)));
        }

        if seen < PREAMBLE.len() {
            return Ok(false);
        }

        self.buffer.advance(PREAMBLE.len());
        self.has_seen_preamble = true;
        Ok(true)
    }

    fn next_header(&mut self) -> Result<Option<Header>, CloseReason> {
        let Some(bytes) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let header = Header::decode(bytes).ok_or(CloseReason::HeaderChecksum)?;

        // Control frames have a fixed size limit, independent of the limit for the caller's frames.
        let max = if header.kind > KIND_MAX {
            HELLO_BYTES_MAX
        } else {
            self.body_bytes_max
        };
        if header.body_bytes > max {
            return Err(CloseReason::FrameTooLarge {
                kind: header.kind,
                body_bytes: header.body_bytes,
                max,
            });
        }

        self.buffer.advance(HEADER_BYTES);
        self.pending_header = Some(header);
        Ok(Some(header))
    }

    fn next_body(&mut self, body_bytes: usize) -> Option<Bytes> {
        if let Some(body) = &self.large_body {
            if body.len() != body_bytes {
                return None;
            }
            return self.large_body.take().map(BytesMut::freeze);
        }

        if self.buffer.len() >= body_bytes {
            return Some(self.buffer.split_to(body_bytes).freeze());
        }

        // A large body gets its own buffer, so that the rest is read directly into it.
        if body_bytes >= LARGE_BODY_BYTES {
            let arrived = self.buffer.split();
            // The length in the header is untrusted, so the buffer grows only as data arrives.
            let mut body =
                BytesMut::with_capacity(body_bytes.min(arrived.len().max(READ_BUFFER_BYTES_MAX)));
            body.extend_from_slice(&arrived);
            self.large_body = Some(body);
        }
        None
    }
}

/// The largest chunk that the encoder copies into its buffer. Larger ones are sent without a copy.
const COPIED_CHUNK_BYTES_MAX: usize = 4 * 1024;

/// The largest write buffer that an idle connection keeps.
const IDLE_BUFFER_BYTES_MAX: usize = 16 * 1024;

/// Encodes frames, and holds their bytes until they are written to the socket.
#[derive(Default)]
pub(crate) struct Encoder {
    /// Large chunks and the copied bytes that precede them. They are sent before `buffer`.
    chunks: VecDeque<Bytes>,
    /// The most recent frame headers and small chunks, copied into one buffer.
    buffer: BytesMut,
    /// The peak length of `buffer` since it was last empty.
    buffer_peak_bytes: usize,
    unsent_bytes: usize,
}

impl Encoder {
    pub(crate) fn push_preamble(&mut self) {
        self.buffer.put_slice(&PREAMBLE);
        self.unsent_bytes += PREAMBLE.len();
    }

    /// Appends a frame. The caller has checked the length of the body.
    pub(crate) fn push_frame(&mut self, kind: u8, request_id: u64, body: &Body) {
        let body_bytes =
            u32::try_from(body.len()).expect("a body is checked against a limit of 32 bits before");
        let body_crc = body
            .chunks()
            .iter()
            .fold(0, |crc, chunk| crc32c::crc32c_append(crc, chunk));

        let header = Header {
            body_bytes,
            kind,
            request_id,
            body_crc,
        };
        self.buffer.put_slice(&header.encode());

        for chunk in body.chunks() {
            if chunk.len() <= COPIED_CHUNK_BYTES_MAX {
                self.buffer.put_slice(chunk);
            } else {
                // The copied bytes come before this chunk, so they leave the buffer first.
                self.chunks.push_back(self.buffer.split().freeze());
                self.chunks.push_back(chunk.clone());
            }
        }

        self.unsent_bytes += HEADER_BYTES + body_bytes as usize;
    }

    /// The number of encoded bytes that have not been written yet.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes
    }

    /// Fills `slices` with the next bytes to write. Returns the number of slices.
    pub(crate) fn fill_slices<'a>(&'a self, slices: &mut [IoSlice<'a>]) -> usize {
        let chunks = self
            .chunks
            .iter()
            .map(Bytes::as_ref)
            .chain(std::iter::once(self.buffer.as_ref()));

        let mut slice_count = 0;
        // The copied part between two large chunks can be empty, and would waste a slice.
        for (slice, chunk) in slices
            .iter_mut()
            .zip(chunks.filter(|chunk| !chunk.is_empty()))
        {
            *slice = IoSlice::new(chunk);
            slice_count += 1;
        }
        slice_count
    }

    /// Discards the first `bytes` bytes, after they were written to the socket.
    pub(crate) fn advance(&mut self, mut bytes: usize) {
        assert!(
            bytes <= self.unsent_bytes,
            "more bytes were written than were waiting"
        );

        self.unsent_bytes -= bytes;
        while let Some(chunk) = self.chunks.front_mut() {
            if bytes < chunk.len() {
                chunk.advance(bytes);
                return;
            }
            bytes -= chunk.len();
            self.chunks.pop_front();
        }

        // Record the buffer's peak length, which decides how much memory `reuse_buffer` keeps.
        self.buffer_peak_bytes = self.buffer_peak_bytes.max(self.buffer.len());
        self.buffer.advance(bytes);
        if self.buffer.is_empty() {
            self.reuse_buffer();
        }
    }

    /// Reuses the memory of the empty buffer. Frees it if it was much larger than necessary.
    fn reuse_buffer(&mut self) {
        let peak_bytes = std::mem::take(&mut self.buffer_peak_bytes);
        self.buffer.clear();
        // Reclaiming fails if slices of the buffer are still in use. Then the next frame allocates.
        let _ = self.buffer.try_reclaim(self.buffer.capacity() + 1);
        if self.buffer.capacity() > IDLE_BUFFER_BYTES_MAX.max(8 * peak_bytes) {
            self.buffer = BytesMut::new();
        }
    }

    /// Removes and returns all unsent bytes, as chunks.
    pub(crate) fn take_unsent(&mut self) -> Vec<Bytes> {
        self.unsent_bytes = 0;
        let mut chunks: Vec<Bytes> = std::mem::take(&mut self.chunks).into();
        chunks.push(self.buffer.split().freeze());
        chunks.retain(|chunk| !chunk.is_empty());
        chunks
    }
}
