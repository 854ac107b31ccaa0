//! Writes a backup to a file, which gets its name only when it is complete, or to a pipe.

use std::fmt;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io::{self, BufWriter, IsTerminal, Seek, Write};
use std::path::{Path, PathBuf};

use raft_log::advanced::SnapshotEncoder;
use raft_log::{Files, OsFiles};

use super::{
    BUFFER_BYTES, Backup, BackupContent, BackupError, BackupInput, NewerBackup, temp_file,
};
use crate::StateSnapshot;
use crate::system::{self, stdout_if_same_file};
use crate::wire::{self, SnapshotHead};

/// Why a backup was not written, or not verified. No partial file is left.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum BackupWriteError {
    /// A file already exists at the output path.
    #[error("{} already exists; choose another name, or move it away", .0.display())]
    Exists(PathBuf),
    /// The path does not name a file.
    #[error("{} is not a valid file name", .0.display())]
    NoName(PathBuf),
    /// The path is a directory.
    #[error("{} is a directory; give the name of a file", .0.display())]
    Directory(PathBuf),
    /// The path is neither a file nor a pipe. It is never replaced.
    #[error("{} is {what}; give the name of a file or a pipe", file.display())]
    UnsupportedFileType {
        /// The output path.
        file: PathBuf,
        /// The kind of file at the path, such as "a terminal".
        what: &'static str,
    },
    /// The directory of the file does not exist.
    #[error("{}: there is no directory {}; create it, or choose another", file.display(), dir.display())]
    NoDirectory {
        /// The path of the backup.
        file: PathBuf,
        /// The missing directory.
        dir: PathBuf,
    },
    /// An operation on the file failed.
    #[error("{}: cannot {what}: {source}", file.display())]
    Io {
        /// The path of the backup.
        file: PathBuf,
        /// The operation that failed.
        what: &'static str,
        /// The error of the operating system.
        r#source: io::Error,
    },
    /// The written file could not be verified.
    #[error("the new file could not be read back and was removed: {0}")]
    Verify(BackupError),
    /// The backup was saved, but only a newer release can verify its content.
    #[error("the backup was saved, but its content is not verified: {0}")]
    SavedUnverified(NewerBackup),
}

impl From<BackupError> for BackupWriteError {
    fn from(error: BackupError) -> Self {
        Self::Verify(error)
    }
}

impl fmt::Debug for BackupWriteError {
    /// Prints the `Display` message, because a `main` that returns an error prints it with `Debug`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Writes a backup. If it is dropped before [`finish`](Self::finish), it leaves no file.
#[derive(Debug)]
pub struct BackupWriter {
    /// The temporary file, which holds the backup until it is verified.
    file: File,
    path: PathBuf,
    target: BackupTarget,
}

/// The destination of a backup.
#[derive(Debug)]
enum BackupTarget {
    /// A regular file. The temporary file at `temp_path` is renamed to it at the end.
    File { temp_path: PathBuf, force: bool },
    /// A pipe, or a device such as `/dev/null`. It is written to and never replaced.
    Stream(File),
}

impl BackupWriteError {
    /// Returns whether the output path is unsuitable, so that the caller should choose another
    /// path.
    #[must_use]
    pub fn is_unsuitable_path(&self) -> bool {
        matches!(
            self,
            Self::Exists(_)
                | Self::NoName(_)
                | Self::Directory(_)
                | Self::UnsupportedFileType { .. }
                | Self::NoDirectory { .. }
        )
    }
}

impl BackupWriter {
    /// The temporary file that holds the backup until it is complete. If the process is
    /// interrupted, remove it. None for a pipe, whose temporary file has no name.
    #[must_use]
    pub fn temp_path_for(path: &Path) -> Option<PathBuf> {
        let path = match path.metadata() {
            _ if is_stdout_name(path) => return None,
            Ok(metadata) if is_stream(&metadata) => return None,
            Ok(_) => path.canonicalize().ok()?,
            Err(_) => path.to_path_buf(),
        };

        let mut temp_path = path.file_name()?.to_owned();
        // Two processes that save to the same path must not share a temporary file.
        temp_path.push(format!(".{}.part", std::process::id()));
        Some(path.with_file_name(temp_path))
    }

    /// Creates the temporary file for a backup to `path`. On Unix, only its owner can read it,
    /// because it will contain all data. With `force`, an existing regular file is replaced in the
    /// end.
    ///
    /// If `path` is a pipe or a character device, the temporary file is in the directory for
    /// temporary files, or else in memory. Then `force` has no effect.
    ///
    /// # Errors
    /// See [`BackupWriteError`].
    pub fn create(path: &Path, force: bool) -> Result<Self, BackupWriteError> {
        let create_error = |file: &Path, source| BackupWriteError::Io {
            file: file.to_path_buf(),
            what: "make the file",
            source,
        };
        if let Some(stream) = open_pipe_or_device(path)? {
            return Ok(Self {
                file: temp_file::create()
                    .map_err(|error| create_error(temp_file::NAME_IN_ERRORS.as_ref(), error))?,
                path: path.to_path_buf(),
                target: BackupTarget::Stream(stream),
            });
        }

        // Keep a symbolic link, and replace its target.
        let target = path.canonicalize().unwrap_or_else(|_| path.to_path_buf());
        let Some(temp_path) = Self::temp_path_for(path) else {
            return Err(BackupWriteError::NoName(path.to_path_buf()));
        };
        if !force && target.exists() {
            return Err(BackupWriteError::Exists(path.to_path_buf()));
        }
        if !directory_of(&target).is_dir() {
            return Err(BackupWriteError::NoDirectory {
                file: path.to_path_buf(),
                dir: directory_of(path).to_path_buf(),
            });
        }

        // Remove a temporary file left by a killed process with the same process id. `create_new`
        // below then follows no symbolic link that another user has planted.
        let _ = fs::remove_file(&temp_path);
        let mut options = system::private_file();
        options.read(true).write(true).create_new(true);
        Ok(Self {
            file: options
                .open(&temp_path)
                .map_err(|error| create_error(&temp_path, error))?,
            path: target,
            target: BackupTarget::File { temp_path, force },
        })
    }

    /// Creates a private file without a name, on the disk that holds the backup until it is
    /// complete.
    ///
    /// # Errors
    /// An error of the file system.
    pub fn create_scratch_file(&self) -> io::Result<File> {
        match &self.target {
            BackupTarget::File { temp_path, .. } => temp_file::create_in(directory_of(temp_path)),
            BackupTarget::Stream(_) => temp_file::create(),
        }
    }

    /// Writes a complete backup of a state that this process holds. Call [`finish`](Self::finish)
    /// afterwards.
    ///
    /// # Errors
    /// An error of the file or of the state machine.
    pub fn write_state(self, head: &SnapshotHead, state: StateSnapshot) -> io::Result<Self> {
        let last = head.snapshot.last;
        let out = BufWriter::with_capacity(BUFFER_BYTES, self);
        let mut encoder = SnapshotEncoder::new(last.index.0, last.term.0, out)?;

        encoder.write_all(&wire::encode_snapshot_head(head))?;
        state.write_to(&mut encoder)?;

        let (_, out) = encoder.finish()?;
        out.into_inner().map_err(io::IntoInnerError::into_error)
    }

    /// Reads the backup back and verifies it. Then makes the file durable and gives it its name, or
    /// copies it to the pipe.
    ///
    /// # Errors
    /// See [`BackupWriteError`]. No file is left, except after
    /// [`SavedUnverified`](BackupWriteError::SavedUnverified).
    pub fn finish<S: BackupContent>(mut self) -> Result<Backup<S>, BackupWriteError> {
        let io_error = |what, source| BackupWriteError::Io {
            file: self.path.clone(),
            what,
            source,
        };
        self.file
            .sync_all()
            .map_err(|source| io_error("sync it", source))?;

        // Verify the file, so that corruption is noticed now, and not when the backup is needed.
        let written = self
            .file
            .try_clone()
            .map_err(|source| io_error("read it", source))?;
        let saved = match Backup::decode(&BackupInput::from_file(written, &self.path)) {
            Ok(backup) => Ok(backup),
            // Keep a backup of a newer release: the cluster may be upgraded before the host that
            // saves its backups.
            Err(BackupError::Newer(newer)) => Err(BackupWriteError::SavedUnverified(newer)),
            Err(error) => return Err(error.into()),
        };

        let (temp_path, force) = match &mut self.target {
            BackupTarget::File { temp_path, force } => (temp_path, *force),
            BackupTarget::Stream(stream) => {
                let rewound = self.file.rewind();
                let copied = rewound.and_then(|()| io::copy(&mut self.file, stream));
                copied.map_err(|source| io_error("write to it", source))?;
                return saved;
            }
        };

        // Check again that the target may be written, because another process may have created it
        // meanwhile.
        if let Ok(metadata) = self.path.symlink_metadata()
            && !(force && metadata.is_file())
        {
            return Err(BackupWriteError::Exists(self.path.clone()));
        }
        fs::rename(temp_path, &self.path).map_err(|source| io_error("give it its name", source))?;
        OsFiles
            .sync_dir(directory_of(&self.path))
            .map_err(|source| io_error("sync its directory", source))?;
        saved
    }
}

/// Whether a backup to `path` goes to standard output. Then nothing else may be printed there.
#[must_use]
pub fn is_stdout(path: &Path) -> bool {
    // A character device such as `/dev/null` does not count, because other output does no harm
    // there.
    let is_same = |metadata: Metadata| {
        !system::is_char_device(&metadata) && stdout_if_same_file(&metadata).is_some()
    };
    is_stdout_name(path) || path.metadata().is_ok_and(is_same)
}

/// Whether the path is `-` or `/dev/stdout`. These names work even without `/dev` and `/proc`.
fn is_stdout_name(path: &Path) -> bool {
    path == Path::new("-") || path == Path::new("/dev/stdout")
}

/// Opens the pipe or the device at `path`. Returns `None` for a regular file, or if nothing is
/// there.
fn open_pipe_or_device(path: &Path) -> Result<Option<File>, BackupWriteError> {
    let opened = if is_stdout_name(path) {
        system::stdout()
    } else {
        let Some(metadata) = pipe_or_device_metadata(path)? else {
            return Ok(None);
        };
        // Reuse standard output instead of reopening it: a socket cannot be opened by its path, and
        // a file would be overwritten from its start.
        match stdout_if_same_file(&metadata) {
            Some(stdout) => Ok(stdout),
            None => OpenOptions::new().write(true).open(path),
        }
    };
    let stream = opened.map_err(|source| BackupWriteError::Io {
        file: path.to_path_buf(),
        what: "open it",
        source,
    })?;

    if stream.is_terminal() {
        Err(unsupported_file_type(path, "a terminal"))
    } else {
        Ok(Some(stream))
    }
}

/// The metadata of the pipe or device at `path`. None for a regular file, or if nothing is there.
fn pipe_or_device_metadata(path: &Path) -> Result<Option<Metadata>, BackupWriteError> {
    match path.metadata() {
        Ok(metadata) if metadata.is_dir() => Err(BackupWriteError::Directory(path.to_path_buf())),
        Ok(metadata) if is_stream(&metadata) => Ok(Some(metadata)),
        Ok(metadata) if metadata.is_file() => Ok(None),
        Ok(_) => Err(unsupported_file_type(path, "neither a file nor a pipe")),
        Err(_) if path.is_symlink() => {
            Err(unsupported_file_type(path, "a link that leads nowhere"))
        }
        Err(_) => Ok(None),
    }
}

fn unsupported_file_type(path: &Path, what: &'static str) -> BackupWriteError {
    BackupWriteError::UnsupportedFileType {
        file: path.to_path_buf(),
        what,
    }
}

/// Whether to write to the file instead of replacing it. `/dev/stdout` may lead to a regular file.
fn is_stream(metadata: &Metadata) -> bool {
    system::is_pipe(metadata)
        || system::is_char_device(metadata)
        || stdout_if_same_file(metadata).is_some()
}

/// The parent directory of a path, or `.` for a bare file name.
#[must_use]
pub fn directory_of(path: &Path) -> &Path {
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => dir,
        _ => Path::new("."),
    }
}

impl Write for BackupWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.file.write(bytes);
        written.map_err(|error| match self.target {
            BackupTarget::File { .. } => error,
            BackupTarget::Stream(_) => io::Error::new(
                error.kind(),
                format!("{}: {error}", temp_file::NAME_IN_ERRORS),
            ),
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for BackupWriter {
    fn drop(&mut self) {
        // Remove the temporary file, and ignore errors: after `finish` it no longer exists, and
        // other failures have been reported already.
        if let BackupTarget::File { temp_path, .. } = &self.target {
            let _ = fs::remove_file(temp_path);
        }
    }
}
