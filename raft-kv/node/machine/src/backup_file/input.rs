//! Opens the file of a backup, which may be a pipe or standard input.

use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::path::Path;

use raft_log::{SnapshotReadError, SnapshotReader};

use super::pipe::{CopyEnd, copy_backup};
use super::{BackupError, etcdctl_padding, read_error, temp_file};
use crate::system;
use crate::wire::{self, SnapshotHead};

/// The compression, archive and encryption formats in which backups are often stored. Each has the
/// offset and the magic bytes that identify it, a description, and the command that extracts the
/// backup.
const ARCHIVE_AND_CIPHER_FORMATS: [(usize, &[u8], &str, &str); 19] = [
    (0, b"\x1f\x8b", "compressed with gzip", "gzip -dc"),
    (0, b"\x28\xb5\x2f\xfd", "compressed with zstd", "zstd -dc"),
    (1, b"\x2a\x4d\x18", "compressed with zstd", "zstd -dc"),
    (0, b"\xfd7zXZ\0", "compressed with xz", "xz -dc"),
    (0, b"BZh", "compressed with bzip2", "bzip2 -dc"),
    (0, b"\x04\x22\x4d\x18", "compressed with lz4", "lz4 -dc"),
    (0, b"PK\x03\x04", "a zip archive", "unzip -p"),
    (0, b"7z\xbc\xaf", "a 7z archive", "7z x -so"),
    (257, b"ustar", "a tar archive", "tar -xOf"),
    (0, b"UkxPRy1TTl", "encoded with base64", "base64 -d"),
    (0, b"age-encryption.org/", "encrypted with age", "age -d"),
    (0, b"-----BEGIN AGE", "encrypted with age", "age -d"),
    (0, b"Salted__", "encrypted with OpenSSL", "openssl enc -d"),
    (0, b"U2FsdGVkX1", "encrypted with OpenSSL", "openssl enc -d"),
    (0, b"-----BEGIN PGP", "encrypted with OpenPGP", "gpg -d"),
    // The first OpenPGP packets for a password, an elliptic curve key, and an RSA key.
    (0, b"\x8c", "encrypted with OpenPGP", "gpg -d"),
    (0, b"\x84", "encrypted with OpenPGP", "gpg -d"),
    (0, b"\x85", "encrypted with OpenPGP", "gpg -d"),
    (0, b"\xc1", "encrypted with OpenPGP", "gpg -d"),
];

/// The offset and the magic bytes of a bbolt database, in which etcd keeps its data.
const BBOLT_MAGIC: (usize, &[u8]) = (16, b"\xed\xda\x0c\xed");

/// The offset and the bytes of a backup's magic, without its first byte, which may be corrupt.
const BACKUP_MAGIC: (usize, &[u8]) = (1, b"LOG-SNP");

/// How much of a pipe is read before its format is checked. All known magic bytes are within it.
const PIPE_START_BYTES: u64 = 4 << 10;

/// An open backup with random access. A backup from a pipe is held in a temporary file.
#[derive(Debug)]
pub struct BackupInput<'a> {
    /// The path that the user gave, for error messages.
    pub path: &'a Path,
    pub(super) file: File,
}

impl<'a> BackupInput<'a> {
    /// Opens a backup. A pipe is first copied to a temporary file.
    pub(super) fn open(path: &'a Path) -> Result<Self, BackupError> {
        let to_backup_error = |error: io::Error| match error.kind() {
            io::ErrorKind::NotFound => BackupError::Missing { file: path.into() },
            _ => io_error(path, &error),
        };
        // Use the existing handle of standard input. Opening it by path fails if it is a socket, or
        // belongs to another user, as in a container.
        let file = if path == Path::new("-") || path == Path::new("/dev/stdin") {
            system::stdin()
        } else {
            File::open(path)
        };
        let file = file.map_err(to_backup_error)?;

        if system::is_on_disk(&file).map_err(to_backup_error)? {
            return Ok(Self { path, file });
        }
        if file.is_terminal() {
            return Err(BackupError::NoInput { file: path.into() });
        }

        let copy_error = |error| BackupError::Io {
            file: path.into(),
            what: format!("cannot copy it to {}: {error}", temp_file::NAME_IN_ERRORS),
        };
        let mut start = Vec::new();
        let read = (&file).take(PIPE_START_BYTES).read_to_end(&mut start);
        if read.map_err(to_backup_error)? == 0 {
            return Err(BackupError::NoInput { file: path.into() });
        }

        // Leave the rest of another format unread. Its start is enough for `reader` to reject it.
        let (offset, magic) = BACKUP_MAGIC;
        let is_backup = start
            .get(offset..)
            .is_some_and(|rest| rest.starts_with(magic));
        let rest = file.take(if is_backup { u64::MAX } else { 0 });
        let copy = temp_file::create().map_err(copy_error)?;
        let end = copy_backup(start.as_slice().chain(rest), &copy).map_err(copy_error)?;

        let input = Self { path, file: copy };
        match end {
            CopyEnd::EndOfInput => Ok(input),
            CopyEnd::CorruptBlock(offset) => Err(match input.reader() {
                // A later format may have other blocks.
                Err(newer @ BackupError::Newer(_)) => newer,
                _ => BackupError::Corrupt {
                    file: path.into(),
                    offset,
                    what: "the checksum of a block is wrong".into(),
                },
            }),
        }
    }

    fn has_magic(&self, (offset, magic): (usize, &[u8])) -> bool {
        let mut actual = vec![0; magic.len()];
        system::read_exact_at(&self.file, &mut actual, offset as u64).is_ok() && actual == magic
    }

    /// Wraps a regular file that is already open.
    pub(super) fn from_file(file: File, path: &'a Path) -> Self {
        Self { path, file }
    }

    /// Reads the backup's header from a new [reader](Self::reader), which is then at the start of
    /// the state.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn read_head(&self, from: &mut dyn io::Read) -> Result<SnapshotHead, BackupError> {
        let read = wire::read_head_and_ids(from);
        match read.map_err(|error| read_error(self.path, error))? {
            (head, None) => Ok(head),
            (_, Some(_)) => Err(BackupError::NodeSnapshot {
                file: self.path.to_path_buf(),
            }),
        }
    }

    pub(super) fn not_a_backup_error(&self, detail: &'static str) -> BackupError {
        let file = self.path.to_path_buf();
        BackupError::Foreign { file, detail }
    }

    /// Creates a reader at the start of the backup.
    ///
    /// # Errors
    /// See [`BackupError`].
    pub fn reader(&self) -> Result<SnapshotReader, BackupError> {
        let to_backup_error = |error| io_error(self.path, &error);
        let open_reader = |bytes| {
            let file = self.file.try_clone().map_err(to_backup_error)?;
            SnapshotReader::from_handle(file, self.path, bytes)
                .map_err(|read_failure| self.diagnose_read_error(read_failure))
        };

        // Try the whole file before looking for etcdctl's padding, because a value near the end of
        // a plain backup may look like padding.
        let whole = open_reader(self.file.metadata().map_err(to_backup_error)?.len());
        whole.or_else(|error| {
            open_reader(etcdctl_padding::unpadded_backup_length(&self.file).ok_or(error)?)
        })
    }

    /// Converts a read error to a [`BackupError`], and distinguishes a file of another known format
    /// from a corrupt backup.
    fn diagnose_read_error(&self, error: SnapshotReadError) -> BackupError {
        let file = self.path.to_path_buf();
        if self.has_magic(BBOLT_MAGIC) {
            return BackupError::EtcdSnapshot { file };
        }

        let mut wrappers = ARCHIVE_AND_CIPHER_FORMATS.into_iter();
        match wrappers.find(|(offset, magic, ..)| self.has_magic((*offset, magic))) {
            // Report a compressed, encrypted or archived file only if the rest of the backup magic
            // is absent. Otherwise it is a backup with a corrupt first byte.
            Some((_, _, description, command)) if !self.has_magic(BACKUP_MAGIC) => {
                BackupError::Wrapped {
                    file,
                    what: description,
                    command,
                }
            }
            _ => BackupError::from_snapshot_error(self.path, error),
        }
    }
}

fn io_error(path: &Path, error: &io::Error) -> BackupError {
    BackupError::Io {
        file: path.into(),
        what: error.to_string(),
    }
}
