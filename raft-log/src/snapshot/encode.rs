//! Encodes a snapshot file as a stream. All writers of snapshots use this module.

use std::io;

use super::error::SnapshotWriteError;
use super::format::{BLOCK_PAYLOAD_BYTES, FOOTER_BYTES, Footer, HEADER_BYTES, Header};
use super::{SnapshotId, is_valid_last_record};

/// The state of a snapshot file that is being encoded. Each function passes its output to `push`,
/// at most one block at a time.
#[derive(Debug)]
pub(super) struct EncoderState {
    header: Header,
    /// The CRC of the header and the payload so far.
    crc: u32,
    payload_bytes: u64,
    file_bytes: u64,
    /// The payload bytes in the current block.
    block_bytes: usize,
}

impl EncoderState {
    /// Writes the header and the metadata.
    pub(super) fn begin<E>(
        index: u64,
        term: u64,
        metadata: &[u8],
        mut push: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<Self, E> {
        let header = Header {
            index,
            term,
            metadata_bytes: metadata.len(),
        };
        let bytes = header.encode();
        push(&bytes)?;

        let mut encoding = EncoderState {
            header,
            crc: crc32c::crc32c(&bytes),
            payload_bytes: 0,
            file_bytes: HEADER_BYTES as u64,
            block_bytes: 0,
        };
        encoding.append(metadata, push)?;
        Ok(encoding)
    }

    /// Appends bytes to the payload, and ends each block that becomes full.
    pub(super) fn append<E>(
        &mut self,
        mut payload: &[u8],
        mut push: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        while !payload.is_empty() {
            let len = payload.len().min(BLOCK_PAYLOAD_BYTES - self.block_bytes);
            let (part, rest) = payload.split_at(len);
            self.crc = crc32c::crc32c_append(self.crc, part);
            push(part)?;

            self.payload_bytes += len as u64;
            self.file_bytes += len as u64;
            self.block_bytes += len;

            if self.block_bytes == BLOCK_PAYLOAD_BYTES {
                self.close_block(&mut push)?;
            }
            payload = rest;
        }
        Ok(())
    }

    /// Ends the last block, writes the footer, and returns the id of the snapshot.
    pub(super) fn finish<E>(
        mut self,
        mut push: impl FnMut(&[u8]) -> Result<(), E>,
    ) -> Result<SnapshotId, E> {
        // A block without payload is not valid, see `Layout::of_file`.
        if self.block_bytes > 0 {
            self.close_block(&mut push)?;
        }

        let (footer, checksum) = Footer::encode(self.payload_bytes, self.crc);
        push(&footer)?;
        Ok(SnapshotId {
            index: self.header.index,
            term: self.header.term,
            bytes: self.file_bytes + FOOTER_BYTES as u64,
            checksum,
        })
    }

    /// Writes the CRC at the end of a block.
    fn close_block<E>(&mut self, push: impl FnOnce(&[u8]) -> Result<(), E>) -> Result<(), E> {
        let crc = self.crc.to_le_bytes();
        push(&crc)?;
        self.file_bytes += crc.len() as u64;
        self.block_bytes = 0;
        Ok(())
    }
}

/// Encodes a snapshot file to any [`io::Write`], for example as a backup. The payload is written to
/// the encoder, which implements [`io::Write`] too.
///
/// The file has the same bytes as one from [`SnapshotWriter`](super::SnapshotWriter) without
/// metadata. [`SnapshotReader::open_file`](super::SnapshotReader::open_file) reads it. The encoder
/// writes blocks of at most 4 KiB, so use a buffered writer. It does not sync.
#[derive(Debug)]
pub struct SnapshotEncoder<W: io::Write> {
    encoding: EncoderState,
    out: W,
}

impl<W: io::Write> SnapshotEncoder<W> {
    /// Begins a snapshot that covers all records up to `index`, which has this term.
    ///
    /// # Errors
    /// Any error of the writer. [`io::ErrorKind::Other`] with [`SnapshotWriteError::Invalid`] if no
    /// snapshot can have this index and term.
    pub fn new(index: u64, term: u64, mut out: W) -> io::Result<Self> {
        if !is_valid_last_record(index, term) {
            return Err(SnapshotWriteError::Invalid { index, term }.into());
        }
        let encoding = EncoderState::begin(index, term, &[], |bytes| out.write_all(bytes))?;
        Ok(SnapshotEncoder { encoding, out })
    }

    /// Writes the footer. Returns the snapshot's id and the writer.
    ///
    /// # Errors
    /// Any error of the writer.
    pub fn finish(self) -> io::Result<(SnapshotId, W)> {
        let SnapshotEncoder { encoding, mut out } = self;
        let id = encoding.finish(|bytes| out.write_all(bytes))?;
        Ok((id, out))
    }
}

impl<W: io::Write> io::Write for SnapshotEncoder<W> {
    fn write(&mut self, payload: &[u8]) -> io::Result<usize> {
        let out = &mut self.out;
        self.encoding
            .append(payload, |bytes| out.write_all(bytes))?;
        Ok(payload.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
