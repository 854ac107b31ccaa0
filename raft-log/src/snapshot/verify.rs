//! Verifies a snapshot file in order: header, blocks, footer. Readers and receivers use this
//! module.

use std::io;
use std::path::{Path, PathBuf};

use super::SnapshotId;
use super::error::{SnapshotCorruption, SnapshotReadError};
use super::format::{
    FOOTER_BYTES, Footer, HEADER_BYTES, Header, Layout, SNAPSHOT_VERSION, split_block,
};
use crate::error::Failure;
use crate::files::{FileHandle, Files};
use crate::format::BlockError;
use crate::superblock::read_full;

/// Verifies a snapshot file incrementally, in order: header, blocks, footer.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotVerifier {
    path: PathBuf,
    id: SnapshotId,
    layout: Layout,
    offset: u64,
    /// The CRC of the header and the payload so far.
    crc: u32,
}

impl SnapshotVerifier {
    /// Creates a verifier for a file of `file_bytes`, which must be the length in `id`.
    pub(crate) fn new(
        path: &Path,
        file_bytes: u64,
        id: SnapshotId,
    ) -> Result<SnapshotVerifier, SnapshotReadError> {
        check_length(path, file_bytes, id)?;
        Ok(SnapshotVerifier {
            path: path.to_path_buf(),
            id,
            layout: layout(path, file_bytes)?,
            offset: 0,
            crc: 0,
        })
    }

    /// The number of bytes of the file that are verified.
    pub(crate) fn offset(&self) -> u64 {
        self.offset
    }

    /// The number of bytes that are not verified yet.
    pub(crate) fn remaining_bytes(&self) -> u64 {
        self.id.bytes - self.offset
    }

    /// The length of the next part: header, block or footer. 0 at the end of the file.
    pub(crate) fn next_part_bytes(&self) -> usize {
        self.layout.part_bytes_at(self.offset)
    }

    /// Verifies the next header, block or footer, which must be complete. Returns the length of the
    /// payload at its start. An error changes nothing.
    pub(crate) fn verify_next_part(&mut self, part: &[u8]) -> Result<usize, SnapshotReadError> {
        let payload = if self.offset == 0 {
            self.check_header(part)?;
            self.crc = crc32c::crc32c(part);
            0
        } else if self.offset < self.layout.footer_offset() {
            self.verify_block(part)?
        } else {
            self.check_footer(part)?;
            0
        };

        self.offset += part.len() as u64;
        Ok(payload)
    }

    /// Verifies the next block, and returns the length of its payload.
    fn verify_block(&mut self, part: &[u8]) -> Result<usize, SnapshotReadError> {
        let Some((payload, crc)) = split_block(part) else {
            return Err(self.corrupt(SnapshotCorruption::Block));
        };

        // The checksum covers everything up to here, which reveals a missing, repeated or foreign
        // block.
        if crc32c::crc32c_append(self.crc, payload) != crc {
            return Err(self.corrupt(SnapshotCorruption::Block));
        }

        self.crc = crc;
        Ok(payload.len())
    }

    fn check_footer(&self, part: &[u8]) -> Result<(), SnapshotReadError> {
        // The whole footer follows from the blocks, so compare all its bytes.
        let (footer, checksum) = Footer::encode(self.layout.payload_bytes(), self.crc);
        if part != footer {
            return Err(self.corrupt(SnapshotCorruption::Footer));
        }
        if checksum != self.id.checksum {
            return Err(self.corrupt(SnapshotCorruption::Another { expected: self.id }));
        }
        Ok(())
    }

    fn check_header(&self, part: &[u8]) -> Result<(), SnapshotReadError> {
        let header = read_header(&self.path, part, self.layout)?;
        if (header.index, header.term) != (self.id.index, self.id.term) {
            let corruption = SnapshotCorruption::Another { expected: self.id };
            return Err(SnapshotReadError::corrupt(&self.path, 0, corruption));
        }
        Ok(())
    }

    fn corrupt(&self, corruption: SnapshotCorruption) -> SnapshotReadError {
        SnapshotReadError::corrupt(&self.path, self.offset, corruption)
    }
}

fn check_length(path: &Path, file_bytes: u64, id: SnapshotId) -> Result<(), SnapshotReadError> {
    if id.bytes == file_bytes {
        return Ok(());
    }

    let corruption = SnapshotCorruption::Length {
        expected: id.bytes,
        found: file_bytes,
    };
    let offset = id.bytes.min(file_bytes);
    Err(SnapshotReadError::corrupt(path, offset, corruption))
}

fn layout(path: &Path, file_bytes: u64) -> Result<Layout, SnapshotReadError> {
    let impossible = SnapshotCorruption::LengthImpossible { found: file_bytes };
    Layout::of_file(file_bytes)
        .ok_or_else(|| SnapshotReadError::corrupt(path, file_bytes, impossible))
}

fn unknown_version_error(path: &Path, found: u32) -> SnapshotReadError {
    SnapshotReadError::UnknownVersion {
        file: path.to_path_buf(),
        found,
        known: SNAPSHOT_VERSION,
    }
}

fn read_header(path: &Path, bytes: &[u8], layout: Layout) -> Result<Header, SnapshotReadError> {
    let corrupt = |corruption| SnapshotReadError::corrupt(path, 0, corruption);
    let header = Header::decode(bytes).map_err(|bad| match bad {
        BlockError::Corrupt => corrupt(SnapshotCorruption::Header),
        BlockError::UnknownVersion(found) => unknown_version_error(path, found),
    })?;

    if header.metadata_bytes as u64 > layout.payload_bytes() {
        return Err(corrupt(SnapshotCorruption::MetadataCut));
    }
    Ok(header)
}

fn open<F: Files>(files: &F, path: &Path) -> Result<F::Handle, SnapshotReadError> {
    match files.open_read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(SnapshotReadError::Missing {
            file: path.to_path_buf(),
        }),
        result => {
            Ok(result
                .map_err(|source| Failure::from_read_error("read the snapshot", path, source))?)
        }
    }
}

/// Reads the id of a snapshot file. Only length and header are verified, because the checksum
/// covers the payload.
pub(crate) fn read_snapshot_id<F: Files>(
    files: &F,
    path: &Path,
) -> Result<SnapshotId, SnapshotReadError> {
    Ok(read_summary(&open(files, path)?, path)?.id)
}

/// The id and the metadata size of a snapshot, according to its header and footer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SnapshotSummary {
    pub(super) id: SnapshotId,
    pub(super) metadata_bytes: usize,
}

fn read_summary<H: FileHandle>(
    file: &H,
    path: &Path,
) -> Result<SnapshotSummary, SnapshotReadError> {
    let read_error = |source| Failure::from_read_error("read the snapshot", path, source);
    read_summary_within(file, path, file.len().map_err(read_error)?)
}

/// Checks the header and the footer of the snapshot in the first `bytes` of a file.
pub(super) fn read_summary_within<H: FileHandle>(
    file: &H,
    path: &Path,
    bytes: u64,
) -> Result<SnapshotSummary, SnapshotReadError> {
    let read_error = |source| Failure::from_read_error("read the snapshot", path, source);
    let mut header = [0; HEADER_BYTES];
    let mut footer = [0; FOOTER_BYTES];
    // If the file has become shorter, the zeros in the buffers fail the checks.
    read_full(file, &mut header, 0).map_err(read_error)?;

    // A newer format may have lengths that are impossible in this one.
    if let Err(BlockError::UnknownVersion(found)) = Header::decode(&header) {
        return Err(unknown_version_error(path, found));
    }

    let layout = layout(path, bytes)?;
    let header = read_header(path, &header, layout)?;
    read_full(file, &mut footer, layout.footer_offset()).map_err(read_error)?;

    match Footer::decode(&footer) {
        Some(footer) if footer.payload_bytes == layout.payload_bytes() => Ok(SnapshotSummary {
            id: SnapshotId {
                index: header.index,
                term: header.term,
                bytes,
                checksum: footer.checksum,
            },
            metadata_bytes: header.metadata_bytes,
        }),
        _ => Err(SnapshotReadError::corrupt(
            path,
            layout.footer_offset(),
            SnapshotCorruption::Footer,
        )),
    }
}

/// Opens a snapshot file whose length, header and footer must match `id`. This is fast, and detects
/// missing, truncated and exchanged files. [`SnapshotVerifier::verify_next_part`] detects all other
/// corruption.
pub(crate) fn open_checked<F: Files>(
    files: &F,
    path: &Path,
    id: &SnapshotId,
) -> Result<(F::Handle, SnapshotSummary, SnapshotVerifier), SnapshotReadError> {
    let file = open(files, path)?;
    let length = file
        .len()
        .map_err(|source| Failure::from_read_error("read the snapshot", path, source))?;
    check_length(path, length, *id)?;

    let summary = read_summary(&file, path)?;
    let verifier = SnapshotVerifier::new(path, length, *id)?;
    let found = summary.id;
    if found == *id {
        return Ok((file, summary, verifier));
    }

    // Report the part that differs: index and term are in the header, the rest in the footer.
    let has_same_last_id = (found.index, found.term) == (id.index, id.term);
    let offset = if has_same_last_id {
        verifier.layout.footer_offset()
    } else {
        0
    };
    let corruption = SnapshotCorruption::Another { expected: *id };
    Err(SnapshotReadError::corrupt(path, offset, corruption))
}
