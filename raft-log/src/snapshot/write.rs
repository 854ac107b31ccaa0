//! Writes a snapshot from its payload, or from the bytes of another node's file.

use std::io;

use super::encode::EncoderState;
use super::error::{
    SnapshotCorruption, SnapshotReadError, SnapshotReceiveError, SnapshotWriteError,
};
use super::temporary_file::TemporaryFile;
use super::verify::SnapshotVerifier;
use super::{FinishedSnapshot, SnapshotId, SnapshotReader, Snapshots, is_valid_last_record};
use crate::files::{Files, OsFiles};
use crate::options::SNAPSHOT_METADATA_BYTES_MAX;

/// Writes the payload of a new snapshot to a temporary file. Implements [`io::Write`].
///
/// The file depends only on index, term, metadata and payload, not on the sizes of the writes. The
/// snapshot exists after [`SnapshotWriter::finish`]. Dropping the writer removes the file, and so
/// does an error. Each [`io::Error`] contains a [`SnapshotWriteError`].
#[must_use = "the snapshot is discarded unless it is finished"]
pub struct SnapshotWriter<F: Files = OsFiles> {
    /// The temporary file. `None` after an error, which has removed it.
    file: Option<TemporaryFile<F>>,
    encoding: EncoderState,
}

impl<F: Files> std::fmt::Debug for SnapshotWriter<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotWriter")
            .field("encoding", &self.encoding)
            .finish_non_exhaustive()
    }
}

impl<F: Files> Snapshots<F> {
    /// Begins a snapshot that covers all records up to `index`, which has this term.
    ///
    /// `metadata` is what a restart needs from these records besides the state, and may be empty.
    /// In Raft, that is the membership. [`Snapshots::metadata`] returns it.
    ///
    /// # Errors
    /// See [`SnapshotWriteError`].
    pub fn create(
        &self,
        index: u64,
        term: u64,
        metadata: &[u8],
    ) -> Result<SnapshotWriter<F>, SnapshotWriteError> {
        if !is_valid_last_record(index, term) {
            return Err(SnapshotWriteError::Invalid { index, term });
        }
        if metadata.len() > SNAPSHOT_METADATA_BYTES_MAX {
            let bytes = metadata.len();
            return Err(SnapshotWriteError::MetadataTooLarge { bytes });
        }

        let mut file = TemporaryFile::create(self, index, term)?;
        let encoding = EncoderState::begin(index, term, metadata, |bytes| file.push(bytes))?;
        Ok(SnapshotWriter {
            file: Some(file),
            encoding,
        })
    }

    /// Writes a snapshot whose payload is in memory, and makes it durable. See
    /// [`Snapshots::create`] and [`SnapshotWriter::finish`].
    ///
    /// # Errors
    /// See [`SnapshotWriteError`].
    pub fn save(
        &self,
        index: u64,
        term: u64,
        metadata: &[u8],
        payload: &[u8],
    ) -> Result<FinishedSnapshot, SnapshotWriteError> {
        let mut writer = self.create(index, term, metadata)?;
        writer.append(payload)?;
        writer.finish()
    }

    /// Begins to receive the file of a snapshot from another node.
    ///
    /// # Errors
    /// See [`SnapshotWriteError`].
    pub fn receive(&self, id: SnapshotId) -> Result<SnapshotReceiver<F>, SnapshotWriteError> {
        let SnapshotId {
            index, term, bytes, ..
        } = id;
        if !is_valid_last_record(index, term) {
            return Err(SnapshotWriteError::Invalid { index, term });
        }

        // No bytes have arrived yet, so this only checks whether a snapshot can have this length.
        let verifier = SnapshotVerifier::new(&self.path_of(&id), bytes, id)
            .map_err(|_| SnapshotWriteError::InvalidLength { bytes })?;
        Ok(SnapshotReceiver {
            file: Some(TemporaryFile::create(self, index, term)?),
            verifier,
            pending_part: Vec::new(),
            id,
        })
    }
}

impl<F: Files> Snapshots<F> {
    /// Returns the finished snapshot with this index and term, marked or not. So the caller need
    /// not keep it until the batch with its mark.
    ///
    /// `None` if there is none: it is not finished yet, it was discarded, or the mark of a newer
    /// one has removed it. After the log is opened, only the marked snapshot exists.
    #[must_use]
    pub fn find(&self, index: u64, term: u64) -> Option<FinishedSnapshot> {
        self.registry.find(index, term)
    }

    /// Removes a finished snapshot that will not be marked. Does nothing if it is marked.
    ///
    /// Without this call, the next mark or the next opening removes the file. But if the log
    /// contains its last record by then, the opening marks it.
    ///
    /// # Errors
    /// [`SnapshotWriteError`] if the file cannot be removed.
    pub fn discard(&self, finished: FinishedSnapshot) -> Result<(), SnapshotWriteError> {
        let id = finished.id();
        let path = self.path_of(&id);
        self.registry.discard(id, || {
            self.files
                .remove(&path)
                .map_err(|source| SnapshotWriteError::new("remove the snapshot", &path, 0, source))
        })
    }
}

impl<F: Files> SnapshotWriter<F> {
    /// Ends the payload, and makes the snapshot durable. Mark it with
    /// [`Batch::snapshot`](crate::Batch::snapshot).
    ///
    /// The next opening removes an unmarked snapshot, unless the log contains its last record.
    ///
    /// # Errors
    /// See [`SnapshotWriteError`].
    pub fn finish(mut self) -> Result<FinishedSnapshot, SnapshotWriteError> {
        // An error drops the file, which removes it.
        let mut file = self.file.take().ok_or(SnapshotWriteError::Ended)?;
        let id = self.encoding.finish(|bytes| file.push(bytes))?;
        file.publish(id)
    }

    fn append(&mut self, payload: &[u8]) -> Result<(), SnapshotWriteError> {
        // After an error, the file is not put back but dropped, which removes it.
        let mut file = self.file.take().ok_or(SnapshotWriteError::Ended)?;
        self.encoding.append(payload, |bytes| file.push(bytes))?;
        self.file = Some(file);
        Ok(())
    }
}

impl<F: Files> io::Write for SnapshotWriter<F> {
    fn write(&mut self, payload: &[u8]) -> io::Result<usize> {
        self.append(payload)?;
        Ok(payload.len())
    }

    /// Writes the buffered bytes to the file, so that they have their space on the disk.
    fn flush(&mut self) -> io::Result<()> {
        // After an error, the file is not put back but dropped, which removes it.
        let mut file = self.file.take().ok_or(SnapshotWriteError::Ended)?;
        file.flush_buffer()?;
        self.file = Some(file);
        Ok(())
    }
}

/// Receives the file of a snapshot in chunks of any size, in order, and verifies each block.
///
/// After an interruption, continue from [`SnapshotReceiver::received`], with any node that has a
/// snapshot with the same id. Dropping the receiver removes the file.
#[must_use = "the snapshot is discarded unless it is finished"]
pub struct SnapshotReceiver<F: Files = OsFiles> {
    /// The temporary file. `None` after an error, which has removed it.
    file: Option<TemporaryFile<F>>,
    verifier: SnapshotVerifier,
    /// The bytes of the next header, block or footer that have arrived so far.
    pending_part: Vec<u8>,
    id: SnapshotId,
}

impl<F: Files> std::fmt::Debug for SnapshotReceiver<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotReceiver")
            .field("id", &self.id)
            .field("received", &self.received())
            .finish_non_exhaustive()
    }
}

impl<F: Files> SnapshotReceiver<F> {
    /// The id of the snapshot.
    #[must_use]
    pub fn id(&self) -> SnapshotId {
        self.id
    }

    /// The number of bytes received. This is the file offset of the next chunk.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.verifier.offset() + self.pending_part.len() as u64
    }

    /// Returns how many of `bytes` continue the file with whole, valid blocks. Write only those if
    /// the source may be corrupt, and get the next block from another source. Returns 0 if an
    /// earlier write has ended within a block.
    #[must_use]
    pub fn valid_bytes(&self, bytes: &[u8]) -> usize {
        let mut verifier = self.verifier.clone();
        let mut rest = bytes;
        while let Some((unit, after)) = rest.split_at_checked(verifier.next_part_bytes())
            && self.pending_part.is_empty()
            && !unit.is_empty()
            && verifier.verify_next_part(unit).is_ok()
        {
            rest = after;
        }
        bytes.len() - rest.len()
    }

    /// Adds the next bytes of the file.
    ///
    /// # Errors
    /// [`SnapshotReceiveError`] as soon as a block is corrupt. The file is removed, and each later
    /// call returns [`SnapshotWriteError::Ended`].
    pub fn write(&mut self, mut bytes: &[u8]) -> Result<(), SnapshotReceiveError> {
        // After an error, the file is not put back but dropped, which removes it.
        let mut file = self.file.take().ok_or(SnapshotWriteError::Ended)?;

        while !bytes.is_empty() {
            let part_bytes = self.verifier.next_part_bytes();
            if part_bytes == 0 {
                let expected = self.id.bytes;
                let found = self.id.bytes + bytes.len() as u64;
                let corruption = SnapshotCorruption::Length { expected, found };
                return Err(corruption_error(&file, expected, corruption));
            }

            let (part, rest) =
                bytes.split_at(bytes.len().min(part_bytes - self.pending_part.len()));
            self.pending_part.extend_from_slice(part);
            bytes = rest;

            if self.pending_part.len() == part_bytes {
                // Verify each part before it is written, so that the transfer can continue after
                // any part.
                self.verifier
                    .verify_next_part(&self.pending_part)
                    .map_err(SnapshotReceiveError::Corrupt)?;
                file.push(&self.pending_part)?;
                self.pending_part.clear();
            }
        }

        self.file = Some(file);
        Ok(())
    }

    /// Opens the file when all bytes have arrived, to inspect it before it is finished.
    ///
    /// # Errors
    /// [`SnapshotReceiveError`], also if bytes are missing.
    pub fn open(&mut self) -> Result<SnapshotReader<F>, SnapshotReceiveError> {
        // After an error, the file is not put back but dropped, which removes it.
        let mut file = self.file.take().ok_or(SnapshotWriteError::Ended)?;
        file.flush_buffer()?;
        let reader = file.open(&self.id).map_err(SnapshotReceiveError::Corrupt)?;
        self.file = Some(file);
        Ok(reader)
    }

    /// Makes the snapshot durable. See [`SnapshotWriter::finish`].
    ///
    /// # Errors
    /// [`SnapshotReceiveError`], also if bytes are missing.
    pub fn finish(mut self) -> Result<FinishedSnapshot, SnapshotReceiveError> {
        let file = self.file.take().ok_or(SnapshotWriteError::Ended)?;
        let expected = self.id.bytes;
        let found = self.received();
        if found < expected {
            let corruption = SnapshotCorruption::Length { expected, found };
            return Err(corruption_error(&file, found, corruption));
        }

        // All bytes were verified when they arrived.
        Ok(file.publish(self.id)?)
    }
}

fn corruption_error<F: Files>(
    file: &TemporaryFile<F>,
    offset: u64,
    corruption: SnapshotCorruption,
) -> SnapshotReceiveError {
    SnapshotReceiveError::Corrupt(SnapshotReadError::corrupt(file.path(), offset, corruption))
}
