//! Writes a backup to a file, which gets its name only when it is complete, or to a pipe.

use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use super::{Backup, BackupError};

/// Why a backup was not written. No partial file is left.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BackupWriteError {
    /// The file exists.
    #[error("{} already exists; choose another name, or replace it with --force", .0.display())]
    Exists(PathBuf),
    /// The path does not name a file.
    #[error("{} is not a valid file name", .0.display())]
    NoName(PathBuf),
    /// The path is a directory.
    #[error("{} is a directory; give the name of a file", .0.display())]
    Directory(PathBuf),
    /// The path is neither a file nor a pipe. It is never replaced.
    #[error("{} is {what}; give the name of a file or a pipe", file.display())]
    Unfit {
        /// The path.
        file: PathBuf,
        /// What the path is.
        what: &'static str,
    },
    /// The directory of the file does not exist.
    #[error("{}: there is no directory {}; create it, or choose another", file.display(), dir.display())]
    NoDirectory {
        /// The file.
        file: PathBuf,
        /// The directory.
        dir: PathBuf,
    },
    /// An operation on the file failed.
    #[error("{}: cannot {what}: {source}", file.display())]
    Io {
        /// The file.
        file: PathBuf,
        /// The operation.
        what: &'static str,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The new backup does not fit its base.
    #[error(
        "nothing was saved, because --base is not an earlier backup of this cluster; a restored cluster needs a new full backup"
    )]
    WrongBase,
    /// The written file could not be verified.
    #[error("the new file could not be read back and was removed: {0}")]
    Verify(#[from] BackupError),
}

/// Writes a backup. If it is dropped before [`finish`](Self::finish), it leaves no file.
#[derive(Debug)]
pub struct BackupWriter {
    /// The temporary file, which holds the backup until it is verified.
    file: File,
    part: PathBuf,
    path: PathBuf,
    force: bool,
    /// A pipe, or a device such as `/dev/null`. It is written to and never replaced.
    stream: Option<File>,
}

impl BackupWriteError {
    /// Whether another path would help.
    #[must_use]
    pub fn is_misnamed(&self) -> bool {
        matches!(
            self,
            Self::Exists(_)
                | Self::NoName(_)
                | Self::Directory(_)
                | Self::Unfit { .. }
                | Self::NoDirectory { .. }
                | Self::WrongBase
        )
    }
}

impl BackupWriter {
    /// The temporary file that holds the backup until it is complete. If the process is
    /// interrupted, remove it.
    #[must_use]
    pub fn part_of(path: &Path) -> Option<PathBuf> {
        // No file can be created next to a device or a pipe.
        let path = match path.metadata() {
            Ok(found) if is_stream(&found) => std::env::temp_dir().join("raft-backup"),
            Ok(_) => path.canonicalize().ok()?,
            Err(_) => path.to_path_buf(),
        };
        let mut part = path.file_name()?.to_owned();
        // Two processes that save to the same path must not share a temporary file.
        part.push(format!(".{}.part", std::process::id()));
        Some(path.with_file_name(part))
    }

    /// Creates the temporary file for a backup to `path`. Only its owner can read it, because it
    /// will contain all data. With `force`, an existing regular file is replaced in the end.
    ///
    /// If `path` is a pipe or a character device, the temporary file is in the directory for
    /// temporary files, and `force` has no effect.
    ///
    /// # Errors
    /// See [`BackupWriteError`].
    pub fn create(path: &Path, force: bool) -> Result<Self, BackupWriteError> {
        let failed = |file: &Path, what, source| BackupWriteError::Io {
            file: file.to_path_buf(),
            what,
            source,
        };
        let stream = open_stream(path)?;
        // Keep a symbolic link, and replace its target.
        let target = path.canonicalize().unwrap_or_else(|_| path.to_path_buf());
        let Some(part) = Self::part_of(path) else {
            return Err(BackupWriteError::NoName(path.to_path_buf()));
        };
        if stream.is_none() {
            if !force && target.exists() {
                return Err(BackupWriteError::Exists(path.to_path_buf()));
            }
            if !directory_of(&target).is_dir() {
                return Err(BackupWriteError::NoDirectory {
                    file: path.to_path_buf(),
                    dir: directory_of(path).to_path_buf(),
                });
            }
        }
        // An earlier process with the same process id may have been killed. `create_new` below does
        // not follow links of other users.
        let _ = fs::remove_file(&part);
        let mut options = OpenOptions::new();
        let file = options.write(true).create_new(true).mode(0o600).open(&part);
        Ok(Self {
            file: file.map_err(|source| failed(&part, "make the file", source))?,
            part,
            path: target,
            force,
            stream,
        })
    }

    /// Reads the backup back and verifies it. Then makes the file durable and gives it its name, or
    /// copies it to the pipe.
    ///
    /// # Errors
    /// See [`BackupWriteError`]. No file is left.
    pub fn finish(self) -> Result<Backup, BackupWriteError> {
        self.finish_after(None)
    }

    /// Like [`finish`](Self::finish), for a backup that may be incremental.
    ///
    /// # Errors
    /// See [`BackupWriteError`]. No file is left.
    pub fn finish_after(mut self, base: Option<&Backup>) -> Result<Backup, BackupWriteError> {
        let failed = |what, source| BackupWriteError::Io {
            file: self.path.clone(),
            what,
            source,
        };
        let synced = self.file.flush().and_then(|()| self.file.sync_all());
        synced.map_err(|source| failed("sync it", source))?;
        // Damage should be noticed now, and not when the backup is needed.
        let backup = Backup::read_after(base, &self.part).map_err(|error| match error {
            BackupError::NeedsBase { .. } | BackupError::OtherCluster { .. } => {
                BackupWriteError::WrongBase
            }
            error => error.into(),
        })?;
        if let Some(stream) = &mut self.stream {
            let part = File::open(&self.part);
            // Remove the file first: the process may be killed while nobody reads the pipe.
            let _ = fs::remove_file(&self.part);
            let written = part.and_then(|mut part| io::copy(&mut part, stream));
            written.map_err(|source| failed("write to it", source))?;
            return Ok(backup);
        }
        // Another process may have created the file meanwhile.
        if let Ok(found) = self.path.symlink_metadata()
            && !(self.force && found.is_file())
        {
            return Err(BackupWriteError::Exists(self.path.clone()));
        }
        fs::rename(&self.part, &self.path).map_err(|source| failed("give it its name", source))?;
        let synced = File::open(directory_of(&self.path)).and_then(|dir| dir.sync_all());
        synced.map_err(|source| failed("sync its directory", source))?;
        Ok(backup)
    }
}

/// Whether a backup to `path` goes to standard output. Then nothing else may be printed there.
#[must_use]
pub fn is_stdout(path: &Path) -> bool {
    // With /dev/null, other output does no harm.
    path.metadata()
        .is_ok_and(|found| !found.file_type().is_char_device() && stdout_if(&found).is_some())
}

/// Opens a pipe or a device. Returns none if `path` is the name of a regular file.
fn open_stream(path: &Path) -> Result<Option<File>, BackupWriteError> {
    let unfit = |what| BackupWriteError::Unfit {
        file: path.to_path_buf(),
        what,
    };
    let Ok(found) = path.metadata() else {
        return match path.is_symlink() {
            true => Err(unfit("a link that leads nowhere")),
            false => Ok(None),
        };
    };
    if found.is_dir() {
        return Err(BackupWriteError::Directory(path.to_path_buf()));
    }
    if !is_stream(&found) {
        return match found.is_file() {
            true => Ok(None),
            false => Err(unfit("neither a file nor a pipe")),
        };
    }
    // A socket cannot be opened by its path, and a file would be overwritten from its start.
    let opened = match stdout_if(&found) {
        Some(stdout) => Ok(stdout),
        None => OpenOptions::new().write(true).open(path),
    };
    let stream = opened.map_err(|source| BackupWriteError::Io {
        file: path.to_path_buf(),
        what: "open it",
        source,
    })?;
    match stream.is_terminal() {
        true => Err(unfit("a terminal")),
        false => Ok(Some(stream)),
    }
}

/// Whether to write to the file instead of replacing it. `/dev/stdout` may lead to a regular file.
fn is_stream(found: &Metadata) -> bool {
    let kind = found.file_type();
    kind.is_fifo() || kind.is_char_device() || stdout_if(found).is_some()
}

/// Returns standard output if it is this file.
fn stdout_if(found: &Metadata) -> Option<File> {
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned().ok()?);
    let own = stdout.metadata().ok()?;
    ((own.dev(), own.ino()) == (found.dev(), found.ino())).then_some(stdout)
}

/// The directory of a path.
#[must_use]
pub fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

impl Write for BackupWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        // After `finish`, the temporary file no longer exists. Other errors have been reported
        // already.
        let _ = fs::remove_file(&self.part);
    }
}
