//! The files of a small engine. It only appends transactions, and syncs only when it is told to.
//!
//! | file | content |
//! | --- | --- |
//! | `salt` | 4 random bytes, so the files of two nodes differ |
//! | `journal` | for each transaction: its length (4 bytes), its bytes, and a checksum (4 bytes) |
//!
//! Each checksum continues the one before it, and the first one continues the salt. The journal
//! ends before the first wrong checksum. So, as in many real engines, a power cut loses a suffix of
//! the transactions, and corruption can look the same: the database silently goes back in time.

use std::io::{self, ErrorKind};
use std::path::Path;
use std::sync::Arc;

use raft_log::{FileHandle, Files};
use raft_log_sim::{SimDisk, SimFile};
use raft_node_database::{Fault, Image};

const SALT: &str = "salt";
const JOURNAL: &str = "journal";

/// The error of a read from a bad sector.
const EIO: i32 = if cfg!(windows) { 23 } else { 5 };

/// The open files of the engine. A clone sees only the transactions from before it was made.
#[derive(Clone, Debug)]
pub(super) struct Journal {
    salt: Arc<SimFile>,
    file: Arc<SimFile>,
    end: End,
}

/// The position after a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct End {
    offset: u64,
    checksum: u32,
}

impl Journal {
    /// Opens the journal, and returns it with its transactions. Creates the files if the directory
    /// is empty.
    pub(super) fn open(
        disk: &SimDisk,
        dir: &Path,
        random: u64,
    ) -> io::Result<(Self, Vec<Vec<u8>>)> {
        if disk.list(dir)?.is_empty() {
            return Ok((Self::create(disk, dir, random as u32)?, Vec::new()));
        }

        let salt = Arc::new(disk.open(&dir.join(SALT))?);
        let file = Arc::new(disk.open(&dir.join(JOURNAL))?);
        let (transactions, end) = read_transactions(&salt, &file, file.len()?)?;
        // The node syncs the first transaction before it uses a new database.
        if transactions.is_empty() {
            return Err(corruption_error("the journal has no transaction"));
        }
        Ok((Self { salt, file, end }, transactions))
    }

    fn create(disk: &SimDisk, dir: &Path, checksum: u32) -> io::Result<Self> {
        let salt = Arc::new(disk.create(&dir.join(SALT))?);
        salt.write_all_at(&checksum.to_le_bytes(), 0)?;
        salt.sync_all()?;

        let file = Arc::new(disk.create(&dir.join(JOURNAL))?);
        let end = End {
            offset: 0,
            checksum,
        };
        Ok(Self { salt, file, end })
    }

    /// Appends a transaction. After an error, the next transaction overwrites the partial one.
    pub(super) fn append(&mut self, transaction: &[u8]) -> io::Result<()> {
        let checksum = crc32c::crc32c_append(self.end.checksum, transaction);
        let length = (transaction.len() as u32).to_le_bytes();
        let frame = [&length, transaction, &checksum.to_le_bytes()].concat();
        self.file.write_all_at(&frame, self.end.offset)?;

        let offset = self.end.offset + frame.len() as u64;
        self.end = End { offset, checksum };
        Ok(())
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    pub(super) fn image(&self) -> Image {
        Image::new()
            .with_file(SALT, self.salt.clone(), 4)
            .with_file(JOURNAL, self.file.clone(), self.end.offset)
    }

    /// Checks that the files still have all transactions.
    pub(super) fn verify(&self) -> io::Result<()> {
        let (_, end) = read_transactions(&self.salt, &self.file, self.end.offset)?;
        if end != self.end {
            return Err(corruption_error("a transaction has a wrong checksum"));
        }
        Ok(())
    }
}

/// Reads the intact transactions within the first `bytes` bytes.
fn read_transactions(
    salt: &SimFile,
    file: &SimFile,
    bytes: u64,
) -> io::Result<(Vec<Vec<u8>>, End)> {
    let salt = read(salt, 4)?.try_into();
    let mut end = End {
        offset: 0,
        checksum: u32::from_le_bytes(salt.map_err(|_| corruption_error("the salt is incomplete"))?),
    };

    let content = read(file, bytes)?;
    let mut transactions = Vec::new();
    while let Some((transaction, checksum)) = split_frame(&content[end.offset as usize..])
        && checksum == crc32c::crc32c_append(end.checksum, transaction)
    {
        let offset = end.offset + transaction.len() as u64 + 8;
        end = End { offset, checksum };
        transactions.push(transaction.to_vec());
    }
    Ok((transactions, end))
}

/// The transaction at the start of these bytes, with its checksum.
fn split_frame(bytes: &[u8]) -> Option<(&[u8], u32)> {
    let (length, rest) = bytes.split_first_chunk()?;
    let (transaction, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    let checksum = u32::from_le_bytes(*rest.first_chunk()?);
    (!transaction.is_empty()).then_some((transaction, checksum))
}

/// Reads up to this number of bytes. The simulated disk returns them all at once.
fn read(file: &SimFile, bytes: u64) -> io::Result<Vec<u8>> {
    let mut content = vec![0; bytes as usize];
    let count = file.read_at(&mut content, 0)?;
    content.truncate(count);
    Ok(content)
}

fn corruption_error(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

/// Classifies an error. Wrong checksums, missing files and bad sectors count as corruption.
pub(super) fn fault_of(error: &io::Error) -> Fault {
    let is_bad_sector = error.raw_os_error() == Some(EIO);
    if is_bad_sector || matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::NotFound) {
        Fault::Corrupt
    } else {
        Fault::of_io(error)
    }
}
