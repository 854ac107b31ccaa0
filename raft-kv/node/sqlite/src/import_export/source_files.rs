//! Finds the files of a restore's or export's source, and copies them. No other module accesses the
//! source.

use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use raft_log::{Files, OsFiles};
use raft_node::RestoreError;
use raft_node::database::{DATABASE_DIR, unpack};

use super::error::{FileError, WithErrorPath};
use super::scratch_dir::ScratchDir;
use crate::wal::MAIN_FILE;
use crate::wal_consistency::MARKER_SUFFIX;

/// The suffixes that the files of a database append to the name of the main file.
pub(super) const DATABASE_FILE_SUFFIXES: [&str; 4] = ["", "-journal", "-wal", MARKER_SUFFIX];
/// The first bytes of an SQLite database file.
const MAGIC: &[u8] = b"SQLite format 3\0";

/// The size and modification time of a file, which show whether it has changed.
#[derive(PartialEq)]
struct FileFingerprint {
    suffix: &'static str,
    bytes: u64,
    modified: SystemTime,
}

/// Finds the main SQLite file of a source. Returns `None` if the source can only be a backup.
pub(super) fn find_main_file(source: &Path) -> Result<Option<PathBuf>, FileError> {
    let file = if source.join(MAIN_FILE).exists() {
        source.join(MAIN_FILE)
    } else if source.is_dir() {
        source.join(DATABASE_DIR).join(MAIN_FILE)
    } else if source.is_file() {
        source.to_owned()
    } else {
        return Ok(None);
    };

    // Resolve symbolic links, because the journal is beside the link's target.
    let file = file.canonicalize().with_error_path(&file)?;
    check_node_stopped(&file)?;
    if has_sqlite_header(&file).with_error_path(&file)? {
        Ok(Some(file))
    } else if source.is_dir() {
        let reason = "it does not start like an SQLite file".into();
        Err(FileError::Corrupt {
            path: file,
            why: reason,
        })
    } else {
        Ok(None)
    }
}

/// Copies a source, and returns the main file of the copy.
pub(super) fn copy_source(source: &Path, scratch: &ScratchDir) -> Result<PathBuf, FileError> {
    match find_main_file(source)? {
        Some(main) => copy_files(&main, scratch)?,
        None => unpack(source, scratch.path()).map_err(RestoreError::from)?,
    }

    let copy = scratch.join(MAIN_FILE);
    if !copy.exists() {
        return Err(RestoreError::State(io::Error::other("its engine is not SQLite")).into());
    }
    Ok(copy)
}

fn copy_files(main: &Path, scratch: &ScratchDir) -> Result<(), FileError> {
    let before = file_fingerprints(main)?;
    for FileFingerprint { suffix, .. } in &before {
        let from = with_suffix(main, suffix);
        let mut original = File::open(&from).with_error_path(&from)?;
        let (to, mut copy) = scratch.create_file(&format!("{MAIN_FILE}{suffix}"))?;
        io::copy(&mut original, &mut copy).with_error_path(&to)?;
    }

    // Fail if the source has changed meanwhile, because the copy may mix different transactions.
    if file_fingerprints(main)? != before {
        return Err(FileError::InUse(main.to_owned()));
    }
    Ok(())
}

/// Rejects the file of a running node. If the node is in this process, even opening and closing the
/// file would release SQLite's locks.
fn check_node_stopped(main: &Path) -> Result<(), FileError> {
    if main.ends_with(Path::new(DATABASE_DIR).join(MAIN_FILE))
        && let Some(data_dir) = main.ancestors().nth(2)
        && OsFiles
            .lock_read(data_dir)
            .with_error_path(data_dir)?
            .is_none()
    {
        return Err(FileError::InUse(data_dir.to_owned()));
    }
    Ok(())
}

fn has_sqlite_header(file: &Path) -> io::Result<bool> {
    let mut start = Vec::new();
    let mut file = File::open(file)?.take(MAGIC.len() as u64);
    file.read_to_end(&mut start)?;
    Ok(start == MAGIC)
}

/// Returns the size and modification time of each existing file of the database.
fn file_fingerprints(main: &Path) -> Result<Vec<FileFingerprint>, FileError> {
    let mut versions = Vec::new();
    for suffix in DATABASE_FILE_SUFFIXES {
        let file = with_suffix(main, suffix);
        let metadata = match file.metadata() {
            Err(error) if error.kind() == ErrorKind::NotFound => continue,
            metadata => metadata.with_error_path(&file)?,
        };
        versions.push(FileFingerprint {
            suffix,
            bytes: metadata.len(),
            modified: metadata.modified().with_error_path(&file)?,
        });
    }
    Ok(versions)
}

pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut path = path.as_os_str().to_owned();
    path.push(suffix);
    path.into()
}
