//! Detects a main file and a write-ahead log (WAL) that do not belong together.
//!
//! SQLite applies the valid prefix of any WAL to any main file. The result may mix the pages of two
//! states, so that the applied index does not match the rows. Two kinds of metadata let
//! [`verify_files_match`] detect that:
//!
//! - Each transaction stores a [`TransactionStamp`]. It names the state that its WAL continues.
//! - A [`CheckpointMarker`] says how far the last checkpoint goes, and whether it is complete.
//!   Until it is, the main file alone is such a mix. A clean stop leaves neither a WAL nor a
//!   marker.
//!
//! A checkpoint makes these durable, in this order: the WAL, the incomplete marker, the main file,
//! the complete marker. Only then is the WAL reused. So no power cut looks like corruption.
//!
//! # Format
//!
//! A stamp is its number, its id and its base id, with 8 bytes each, and their CRC-32C. It has the
//! key -1 among the records, on a page that each transaction writes anyway. The marker file
//! `data.sqlite-checkpoint` has a byte that is 1 for "complete" and otherwise 0, the same three
//! numbers, and the CRC-32C of all. Any other content counts as no marker. All numbers are
//! little-endian.

mod frames;
mod startup_check;
#[cfg(test)]
mod tests;

use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bytes::Buf;
use raft_log::FileHandle;
use raft_node::database::{Fault, Image};
use rusqlite::{Connection, OptionalExtension};

use crate::error_classification::Failure;
use crate::wal::MAIN_FILE;
pub(crate) use startup_check::verify_files_match;

pub(crate) const MARKER_SUFFIX: &str = "-checkpoint";
const CHECKPOINT_MARKER_BYTES: usize = 29;

/// Identifies a transaction of one database. It is all zeros before the first transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct TransactionStamp {
    /// The sequence number of the transaction.
    number: u64,
    /// A random id, which distinguishes transactions with the same number in different databases.
    id: u64,
    /// The id of the stamp in the main file after the last complete checkpoint.
    base_id: u64,
}

/// Records how far the last checkpoint goes, and whether it is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct CheckpointMarker {
    /// The last transaction that the checkpoint copies. The main file has no page of a later one.
    target: TransactionStamp,
    is_complete: bool,
}

/// Stamps each transaction. It holds the last stamp, with the base id for the next one. The writer
/// and the [`MarkerFile`] share it.
#[derive(Clone, Default)]
pub(crate) struct TransactionStamper(Arc<Mutex<TransactionStamp>>);

/// The file `data.sqlite-checkpoint` of an open database, which holds the [`CheckpointMarker`].
pub(crate) struct MarkerFile {
    path: PathBuf,
    file: Arc<File>,
    stamper: TransactionStamper,
    /// The number of WAL frames whose checksums an incomplete checkpoint has already verified.
    verified_frames: u64,
}

impl TransactionStamp {
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let select = "SELECT value FROM raft_sqlite_records WHERE key = -1";
        let stamp = connection.query_row(select, [], |row| {
            Ok(row.get_ref(0)?.as_blob().ok().and_then(Self::decode))
        });
        Ok(stamp.optional()?.flatten().unwrap_or_default())
    }

    fn encode(self) -> Vec<u8> {
        with_checksum(self.encode_fields())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Self::decode_fields(verify_and_strip_checksum(bytes)?)
    }

    fn encode_fields(self) -> Vec<u8> {
        [self.number, self.id, self.base_id]
            .map(u64::to_le_bytes)
            .concat()
    }

    fn decode_fields(mut fields: &[u8]) -> Option<Self> {
        Some(Self {
            number: fields.try_get_u64_le().ok()?,
            id: fields.try_get_u64_le().ok()?,
            base_id: fields.try_get_u64_le().ok()?,
        })
    }
}

impl CheckpointMarker {
    fn encode(self) -> Vec<u8> {
        with_checksum([vec![self.is_complete.into()], self.target.encode_fields()].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (state, target) =
            verify_and_strip_checksum(bytes.get(..CHECKPOINT_MARKER_BYTES)?)?.split_first()?;
        Some(Self {
            target: TransactionStamp::decode_fields(target)?,
            is_complete: *state == 1,
        })
    }
}

impl TransactionStamper {
    /// Stamps the open transaction. Once a database has a stamp, each transaction needs one.
    pub(crate) fn stamp(&self, writer: &Connection) -> rusqlite::Result<()> {
        let mut last_stamp = self.last_stamp();
        last_stamp.number = last_stamp.number.saturating_add(1);
        last_stamp.id = RandomState::new().hash_one(());

        let replace = "REPLACE INTO raft_sqlite_records VALUES (-1, ?)";
        writer
            .prepare_cached(replace)?
            .execute([last_stamp.encode()])?;
        Ok(())
    }

    fn last_stamp(&self) -> MutexGuard<'_, TransactionStamp> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl MarkerFile {
    /// Opens or creates the marker file. `last_stamp` is the result of [`verify_files_match`]. The
    /// caller syncs the directory.
    pub(crate) fn open(
        main_file: &Path,
        last_stamp: TransactionStamp,
        stamper: TransactionStamper,
    ) -> io::Result<Self> {
        *stamper.last_stamp() = last_stamp;
        let path = with_suffix(main_file, MARKER_SUFFIX);
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;

        if file.metadata()?.len() < CHECKPOINT_MARKER_BYTES as u64 {
            // Allocate the marker now, so that recording a checkpoint needs no further disk space.
            file.write_all_at(&[0; CHECKPOINT_MARKER_BYTES], 0)?;
        } else {
            // Sync the existing marker, because the next stamps rely on it, and the previous
            // process may have ended before syncing it.
            file.sync_data()?;
        }

        let file = Arc::new(file);
        Ok(Self {
            path,
            file,
            stamper,
            verified_frames: 0,
        })
    }

    /// Verifies and syncs a WAL of `total_frames` frames, and durably marks a checkpoint as begun.
    /// Returns the stamp of the WAL's last transaction.
    pub(crate) fn begin_checkpoint(
        &mut self,
        writer: &Connection,
        wal: &File,
        total_frames: u64,
    ) -> Result<TransactionStamp, Failure> {
        frames::verify_checksums(wal, self.verified_frames..total_frames)?;
        self.verified_frames = total_frames;
        let target = TransactionStamp::read(writer)?;
        wal.sync_data().map_err(checkpoint_failure)?;

        let marker = CheckpointMarker {
            target,
            is_complete: false,
        };
        self.file.write_all_at(&marker.encode(), 0)?;
        // Give the next stamps the target's base id. The ids differ if a complete checkpoint is
        // repeated after a restart.
        self.stamper.last_stamp().base_id = target.base_id;
        self.file.sync_data().map_err(checkpoint_failure)?;
        Ok(target)
    }

    /// Durably marks the checkpoint as complete. Call it when the main file has the whole WAL, and
    /// before the WAL is reused.
    pub(crate) fn end_checkpoint(&mut self, target: TransactionStamp) -> Result<(), Failure> {
        let marker = CheckpointMarker {
            target,
            is_complete: true,
        };
        // Treat any failure to write the marker as fatal, even a full disk, because the next commit
        // would overwrite the WAL.
        self.file
            .write_all_at(&marker.encode(), 0)
            .map_err(checkpoint_failure)?;
        self.file.sync_data().map_err(checkpoint_failure)?;

        self.stamper.last_stamp().base_id = target.id;
        self.verified_frames = 0;
        Ok(())
    }

    pub(crate) fn add_to_image(&self, image: Image) -> Image {
        let name = format!("{MAIN_FILE}{MARKER_SUFFIX}");
        image.with_file(&name, self.file.clone(), CHECKPOINT_MARKER_BYTES as u64)
    }

    /// Removes the marker file. Call it when the database is closed with an empty WAL.
    pub(crate) fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

fn with_checksum(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes.extend(crc32c::crc32c(&bytes).to_le_bytes());
    bytes
}

fn verify_and_strip_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (bytes, checksum) = bytes.split_last_chunk()?;
    (crc32c::crc32c(bytes) == u32::from_le_bytes(*checksum)).then_some(bytes)
}

fn checkpoint_failure(error: impl std::fmt::Display) -> Failure {
    Failure::new(Fault::Other, format!("cannot record a checkpoint: {error}"))
}

fn with_suffix(main_file: &Path, suffix: &str) -> PathBuf {
    let mut path = main_file.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}
