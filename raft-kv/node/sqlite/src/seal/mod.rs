//! Proves that the main file and the WAL belong together.
//!
//! SQLite lays the valid start of any WAL over any main file. The result may mix the pages of two
//! moments, so that the applied index does not fit the rows. Two things let [`check`] notice that:
//!
//! - Each transaction stores a [`Stamp`]. It names the state that its WAL continues.
//! - A [`Note`] says how far the last checkpoint goes, and whether it is complete. Until it is, the
//!   main file alone is such a mix. A clean stop leaves neither a WAL nor a note.
//!
//! A checkpoint makes these durable, in this order: the WAL, the incomplete note, the main file,
//! the complete note. Only then is the WAL reused. So no power cut looks like damage.
//!
//! # Format
//!
//! A stamp is its number, its id and its base, with 8 bytes each, and their CRC-32C. It has the key
//! -1 among the records, on a page that each transaction writes anyway. The file
//! `data.sqlite-checkpoint` has a byte that is 1 for "complete" and otherwise 0, the same three
//! numbers, and the CRC-32C of all. Any other content is no note. All numbers are little-endian.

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

/// Identifies a transaction of one database. It is all zeros before the first one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// Rises with each transaction.
    number: u64,
    /// Random.
    id: u64,
    /// The id in the main file after the last complete checkpoint.
    base: u64,
}

/// The last checkpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Note {
    /// The main file has no page of a later transaction.
    target: Stamp,
    is_complete: bool,
}

/// Has the last stamp, with the base for the next one. The writer and the [`Seal`] share it.
#[derive(Clone, Default)]
pub(crate) struct Stamper(Arc<Mutex<Stamp>>);

/// Keeps the note of an open database.
pub(crate) struct Seal {
    path: PathBuf,
    file: Arc<File>,
    stamper: Stamper,
    /// The frames that an incomplete checkpoint has verified.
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
    /// `last` is the result of [`check`]. The caller syncs the directory.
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
            // A checkpoint must not need further space.
            file.write_all_at(&[0; NOTE_BYTES], 0)?;
        } else {
            // The next stamps rely on it, and the last process may have ended before its sync.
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

    /// Call it before a checkpoint of a WAL with `total` frames. Returns its last transaction.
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
        // They differ if a restart repeats a complete checkpoint.
        self.stamper.last().base = target.base;
        self.file.sync_data().map_err(not_durable)?;
        Ok(target)
    }

    /// Call it when the main file has the whole WAL, and before that is reused.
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

    /// Call it when the database is closed with an empty WAL.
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
