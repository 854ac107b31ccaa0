//! Reads a snapshot as a stream. Each block is verified before its payload is returned.

use std::io;
use std::path::{Path, PathBuf};

use super::error::{SnapshotCorruption, SnapshotReadError};
use super::format::{BLOCK_BYTES, BLOCK_PAYLOAD_BYTES, HEADER_BYTES};
use super::verify::{
    SnapshotSummary, SnapshotVerifier, open_checked, read_snapshot_id, read_summary_within,
};
use super::{SnapshotId, Snapshots};
use crate::error::Failure;
use crate::files::{FileHandle, Files, OsFiles};
use crate::superblock::read_full;

/// The size of each read from a snapshot file. It bounds a reader's memory, apart from the
/// metadata.
const READ_CHUNK_BYTES: u64 = 256 * 1024;

/// An open snapshot. It stays readable when a newer one replaces it.
///
/// As [`io::Read`], the reader returns the verified payload, and reports the end only when the
/// whole file is verified. [`SnapshotReader::read_at`] returns the bytes of the file instead, to
/// send them to another node.
///
/// Each [`io::Error`] contains a [`SnapshotReadError`]. [`io::ErrorKind::InvalidData`] means
/// corruption.
pub struct SnapshotReader<F: Files = OsFiles> {
    file: F::Handle,
    path: PathBuf,
    id: SnapshotId,
    verifier: SnapshotVerifier,
    /// The size of the whole metadata.
    metadata_bytes: usize,
    /// The part of the metadata that is verified.
    metadata: Vec<u8>,
    /// Buffered bytes of the file. Those from `unverified_start` on are not verified yet.
    buf: Vec<u8>,
    unverified_start: usize,
    /// The range in `buf` of verified payload that is not returned yet.
    payload: std::ops::Range<usize>,
}

impl<F: Files> std::fmt::Debug for SnapshotReader<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReader")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

impl<F: Files> SnapshotReader<F> {
    pub(crate) fn open(
        files: &F,
        path: PathBuf,
        id: &SnapshotId,
    ) -> Result<Self, SnapshotReadError> {
        let (file, outline, verifier) = open_checked(files, &path, id)?;
        Ok(Self::new(file, path, outline, verifier))
    }

    fn new(
        file: F::Handle,
        path: PathBuf,
        outline: SnapshotSummary,
        verifier: SnapshotVerifier,
    ) -> Self {
        SnapshotReader {
            file,
            path,
            id: outline.id,
            verifier,
            metadata_bytes: outline.metadata_bytes,
            metadata: Vec::new(),
            buf: Vec::new(),
            unverified_start: 0,
            payload: 0..0,
        }
    }

    /// Opens a snapshot file that is not in a log, such as a backup. Length, header and footer are
    /// verified now, and the rest when it is read.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn open_file(files: &F, path: &Path) -> Result<Self, SnapshotReadError> {
        let id = read_snapshot_id(files, path)?;
        Self::open(files, path.to_path_buf(), &id)
    }

    /// Like [`open_file`](Self::open_file), for a snapshot in the first `bytes` of a file that is
    /// open already. `path` is only for errors.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn from_handle(
        file: F::Handle,
        path: &Path,
        bytes: u64,
    ) -> Result<Self, SnapshotReadError> {
        let outline = read_summary_within(&file, path, bytes)?;
        let verifier = SnapshotVerifier::new(path, bytes, outline.id)?;
        Ok(Self::new(file, path.to_path_buf(), outline, verifier))
    }

    /// The id of the snapshot.
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// The verified metadata of the snapshot. Call this before or after reading the payload.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn metadata(&mut self) -> Result<&[u8], SnapshotReadError> {
        // Advancing skips no payload, because the payload follows the metadata.
        while self.metadata.len() < self.metadata_bytes && self.verify_next_part()? {}
        Ok(&self.metadata)
    }

    /// Reads bytes of the file, not of the payload. Returns 0 at the end. The bytes are not
    /// verified: [`SnapshotReceiver::write`](super::SnapshotReceiver::write) does this at the other
    /// end.
    ///
    /// # Errors
    /// [`SnapshotReadError::Io`].
    pub fn read_at(&self, buf: &mut [u8], offset: u64) -> Result<usize, SnapshotReadError> {
        let read = self.file.read_at(buf, offset);
        Ok(read
            .map_err(|source| Failure::from_read_error("read the snapshot", &self.path, source))?)
    }

    /// Reads a part of the payload, at any offset in it. The bytes are not verified, because that
    /// needs all blocks before them.
    ///
    /// # Errors
    /// [`SnapshotReadError::Io`], also if the file is too short.
    pub fn read_payload_at(
        &self,
        offset: u64,
        length: usize,
    ) -> Result<Vec<u8>, SnapshotReadError> {
        let offset = offset + self.metadata_bytes as u64;
        let block = offset / BLOCK_PAYLOAD_BYTES as u64;
        let skipped = (offset % BLOCK_PAYLOAD_BYTES as u64) as usize;
        let mut blocks = vec![0; (skipped + length).div_ceil(BLOCK_PAYLOAD_BYTES) * BLOCK_BYTES];
        let start = HEADER_BYTES as u64 + block * BLOCK_BYTES as u64;

        let read_error = |source| Failure::from_read_error("read the snapshot", &self.path, source);
        let filled = read_full(&self.file, &mut blocks, start).map_err(read_error)?;
        blocks.truncate(filled);

        // Each block ends with a checksum, which is not part of the payload.
        let payloads = blocks
            .chunks(BLOCK_BYTES)
            .map(|block| block.get(..BLOCK_PAYLOAD_BYTES).unwrap_or(block));
        let payload = payloads.collect::<Vec<_>>().concat();
        let part = payload.get(skipped..skipped + length);
        Ok(part
            .ok_or_else(|| read_error(io::ErrorKind::UnexpectedEof.into()))?
            .to_vec())
    }

    /// Reads and verifies the rest of the file.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn verify(mut self) -> Result<(), SnapshotReadError> {
        while self.verify_next_part()? {}
        Ok(())
    }

    /// Verifies the next block, or header or footer. Returns `false` at the end of the file.
    fn verify_next_part(&mut self) -> Result<bool, SnapshotReadError> {
        let len = self.verifier.next_part_bytes();
        if len == 0 {
            return Ok(false);
        }

        if self.buf.len() - self.unverified_start < len {
            self.fill_buffer(len)?;
        }

        let part = self
            .buf
            .get(self.unverified_start..self.unverified_start + len)
            .unwrap_or_default();
        let verified = self.verifier.verify_next_part(part)?;

        // The first blocks start with the metadata.
        let metadata = verified.min(self.metadata_bytes - self.metadata.len());
        self.metadata.extend(part.iter().take(metadata));
        self.payload = self.unverified_start + metadata..self.unverified_start + verified;
        self.unverified_start += len;
        Ok(true)
    }

    /// Reads at least `needed` bytes from the end of the verified part on.
    fn fill_buffer(&mut self, needed: usize) -> Result<(), SnapshotReadError> {
        let offset = self.verifier.offset();
        self.unverified_start = 0;
        self.buf.resize(
            self.verifier.remaining_bytes().min(READ_CHUNK_BYTES) as usize,
            0,
        );
        let filled = match read_full(&self.file, &mut self.buf, offset) {
            Ok(filled) => filled,
            Err(source) => {
                // After a failed read the buffer's content is unknown, so discard it.
                self.buf.clear();
                return Err(
                    Failure::from_read_error("read the snapshot", &self.path, source).into(),
                );
            }
        };
        self.buf.truncate(filled);

        if filled < needed {
            let found = offset + filled as u64;
            let corruption = SnapshotCorruption::Length {
                expected: self.id.bytes,
                found,
            };
            return Err(SnapshotReadError::corrupt(&self.path, found, corruption));
        }
        Ok(())
    }
}

impl<F: Files> io::Read for SnapshotReader<F> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if out.is_empty() {
            return Ok(0);
        }

        // Loop, because the header, the metadata and the footer have no payload, and returning 0
        // would mean the end of the file.
        while self.payload.is_empty() {
            if !self.verify_next_part()? {
                return Ok(0);
            }
        }

        let verified = self.buf.get(self.payload.clone()).unwrap_or_default();
        let len = verified.len().min(out.len());
        if let (Some(to), Some(from)) = (out.get_mut(..len), verified.get(..len)) {
            to.copy_from_slice(from);
        }
        self.payload.start += len;
        Ok(len)
    }
}

impl<F: Files> Snapshots<F> {
    /// Opens a snapshot of this log. Length, header and footer are verified now, and the rest when
    /// it is read.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn open(&self, id: &SnapshotId) -> Result<SnapshotReader<F>, SnapshotReadError> {
        SnapshotReader::open(&self.files, self.path_of(id), id)
    }

    /// Reads and verifies the metadata of a snapshot, but not its payload.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn metadata(&self, id: &SnapshotId) -> Result<Vec<u8>, SnapshotReadError> {
        Ok(self.open(id)?.metadata()?.to_vec())
    }

    /// Reads the whole payload of a snapshot into memory, and verifies it.
    ///
    /// # Errors
    /// See [`SnapshotReadError`].
    pub fn load(&self, id: &SnapshotId) -> Result<Vec<u8>, SnapshotReadError> {
        let mut reader = self.open(id)?;
        let mut payload = Vec::new();
        while reader.verify_next_part()? {
            let verified = reader.buf.get(reader.payload.clone());
            payload.extend_from_slice(verified.unwrap_or_default());
        }
        Ok(payload)
    }
}
