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

mod check;
mod frames;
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

use crate::failure::Failure;
use crate::wal::MAIN_FILE;
pub(crate) use check::check;

pub(crate) const NOTE_SUFFIX: &str = "-checkpoint";
const NOTE_BYTES: usize = 29;

/// Identifies a transaction of one database. It is all zeros before the first transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The sequence number of the transaction.
    number: u64,
    /// A random id, which distinguishes transactions with the same number in different databases.
    id: u64,
    /// The id of the stamp in the main file after the last complete checkpoint.
    base: u64,
}

/// Records how far the last checkpoint goes, and whether it is complete.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Note {
    /// The last transaction that the checkpoint copies. The main file has no page of a later one.
    target: Stamp,
    is_complete: bool,
}

/// Stamps each transaction. It holds the last stamp, with the base id for the next one. The writer
/// and the [`MarkerFile`] share it.
#[derive(Clone, Default)]
pub(crate) struct Stamper(Arc<Mutex<Stamp>>);

/// The file `data.sqlite-checkpoint` of an open database, which holds the [`CheckpointMarker`].
pub(crate) struct Seal {
    path: PathBuf,
    file: Arc<File>,
    stamper: Stamper,
    /// The number of WAL frames whose checksums an incomplete checkpoint has already verified.
    verified: u64,
}

impl Stamp {
    fn read(connection: &Connection) -> rusqlite::Result<Self> {
        let select = "SELECT value FROM raft_sqlite_records WHERE key = -1";
        let stamp = connection.query_row(select, [], |row| {
            Ok(row.get_ref(0)?.as_blob().ok().and_then(Self::decode))
        });
        Ok(stamp.optional()?.flatten().unwrap_or_default())
    }

    fn encode(self) -> Vec<u8> {
        with_checksum(self.fields())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        Self::from_fields(without_checksum(bytes)?)
    }

    fn fields(self) -> Vec<u8> {
        [self.number, self.id, self.base]
            .map(u64::to_le_bytes)
            .concat()
    }

    fn from_fields(mut fields: &[u8]) -> Option<Self> {
        Some(Self {
            number: fields.try_get_u64_le().ok()?,
            id: fields.try_get_u64_le().ok()?,
            base: fields.try_get_u64_le().ok()?,
        })
    }
}

impl Note {
    fn encode(self) -> Vec<u8> {
        with_checksum([vec![self.is_complete.into()], self.target.fields()].concat())
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (state, target) = without_checksum(bytes.get(..NOTE_BYTES)?)?.split_first()?;
        Some(Self {
            target: Stamp::from_fields(target)?,
            is_complete: *state == 1,
        })
    }
}

impl Stamper {
    /// Stamps the open transaction. Once a database has a stamp, each transaction needs one.
    pub(crate) fn stamp(&self, writer: &Connection) -> rusqlite::Result<()> {
        let mut last = self.last();
        last.number = last.number.saturating_add(1);
        last.id = RandomState::new().hash_one(());

        let replace = "REPLACE INTO raft_sqlite_records VALUES (-1, ?)";
        writer.prepare_cached(replace)?.execute([last.encode()])?;
        Ok(())
    }

    fn last(&self) -> MutexGuard<'_, Stamp> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Seal {
    /// Opens or creates the marker file. `last_stamp` is the result of [`verify_files_match`]. The
    /// caller syncs the directory.
    pub(crate) fn open(main_file: &Path, last: Stamp, stamper: Stamper) -> io::Result<Self> {
        *stamper.last() = last;
        let path = beside(main_file, NOTE_SUFFIX);
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)?;

        if file.metadata()?.len() < NOTE_BYTES as u64 {
            // Allocate the marker now, so that recording a checkpoint needs no further disk space.
            file.write_all_at(&[0; NOTE_BYTES], 0)?;
        } else {
            // The next stamps rely on the marker, and the previous process may have ended before
            // syncing it.
            file.sync_data()?;
        }

        let file = Arc::new(file);
        Ok(Self {
            path,
            file,
            stamper,
            verified: 0,
        })
    }

    /// Verifies and syncs a WAL of `total_frames` frames, and durably marks a checkpoint as begun.
    /// Returns the stamp of the WAL's last transaction.
    pub(crate) fn begin_checkpoint(
        &mut self,
        writer: &Connection,
        wal: &File,
        total: u64,
    ) -> Result<Stamp, Failure> {
        frames::verify(wal, self.verified..total)?;
        self.verified = total;
        let target = Stamp::read(writer)?;
        wal.sync_data().map_err(not_durable)?;

        let note = Note {
            target,
            is_complete: false,
        };
        self.file.write_all_at(&note.encode(), 0)?;
        // The two base ids differ if a complete checkpoint is repeated after a restart.
        self.stamper.last().base = target.base;
        self.file.sync_data().map_err(not_durable)?;
        Ok(target)
    }

    /// Durably marks the checkpoint as complete. Call it when the main file has the whole WAL, and
    /// before the WAL is reused.
    pub(crate) fn end_checkpoint(&mut self, target: Stamp) -> Result<(), Failure> {
        let note = Note {
            target,
            is_complete: true,
        };
        // Even a full disk stops the node here, because the next commit would overwrite the WAL.
        self.file
            .write_all_at(&note.encode(), 0)
            .map_err(not_durable)?;
        self.file.sync_data().map_err(not_durable)?;

        self.stamper.last().base = target.id;
        self.verified = 0;
        Ok(())
    }

    pub(crate) fn add_to(&self, image: Image) -> Image {
        let name = format!("{MAIN_FILE}{NOTE_SUFFIX}");
        image.with_file(&name, self.file.clone(), NOTE_BYTES as u64)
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

fn without_checksum(bytes: &[u8]) -> Option<&[u8]> {
    let (bytes, checksum) = bytes.split_last_chunk()?;
    (crc32c::crc32c(bytes) == u32::from_le_bytes(*checksum)).then_some(bytes)
}

fn not_durable(error: impl std::fmt::Display) -> Failure {
    Failure::new(Fault::Other, format!("cannot record a checkpoint: {error}"))
}

fn beside(main_file: &Path, suffix: &str) -> PathBuf {
    let mut path = main_file.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}
