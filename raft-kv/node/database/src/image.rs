//! `Image`: a point-in-time snapshot of the files of a database.

use std::any::Any;
use std::sync::Arc;
use std::{fmt, io};

use raft_log::FileHandle;

use crate::manifest::{FileEntry, validate_file_list};

/// A snapshot of a [`Database`](crate::Database), as a set of files. The node sends them to another
/// member or writes them to a backup. The copy is opened with the same storage engine.
///
/// The bytes in the image must not change while the image exists. A storage engine that only
/// appends to its files, or that can postpone its checkpoints, can use its live files without
/// copying them.
#[derive(Default)]
pub struct Image {
    files: Vec<(FileEntry, Arc<dyn FileHandle>)>,
    /// Values that keep the files from changing. They are dropped after the files.
    guards: Vec<Box<dyn Any + Send + Sync>>,
}

impl Image {
    /// An image without files.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds the first `bytes` bytes of an open file, such as a [`File`](std::fs::File). `name` is
    /// the file name of the copy: 1 to 255 letters, digits, `.`, `_` and `-`, with no `.` at the
    /// start. An image is limited to 65,536 files and 4 TiB.
    #[must_use]
    pub fn with_file(mut self, name: &str, file: Arc<dyn FileHandle>, bytes: u64) -> Self {
        let name = name.to_owned();
        self.files.push((FileEntry { name, bytes }, file));
        self
    }

    /// Keeps `guard` alive until the image is dropped, for example a lock that keeps the files from
    /// changing.
    #[must_use]
    pub fn with_guard(mut self, guard: impl Send + Sync + 'static) -> Self {
        self.guards.push(Box::new(guard));
        self
    }

    /// Returns the names and sizes of the files. Fails if they exceed the limits of an image.
    pub(crate) fn file_list(&self) -> io::Result<Vec<FileEntry>> {
        let entries: Vec<FileEntry> = self.files.iter().map(|(entry, _)| entry.clone()).collect();
        validate_file_list(&entries)?;
        Ok(entries)
    }

    /// Fills `buffer` from `offset` in a file. `file` is an index into the [file
    /// list](Self::file_list).
    pub(crate) fn read(&self, file: usize, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        let (_, handle) = self.files.get(file).ok_or(io::ErrorKind::NotFound)?;
        read_exact_at(&**handle, offset, buffer)
    }
}

impl fmt::Debug for Image {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.files.iter().map(|(entry, _)| entry);
        f.debug_list().entries(entries).finish()
    }
}

pub(crate) fn read_exact_at(
    file: &dyn FileHandle,
    mut offset: u64,
    mut buffer: &mut [u8],
) -> io::Result<()> {
    while !buffer.is_empty() {
        let count = file.read_at(buffer, offset)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        offset += count as u64;
        buffer = buffer.split_at_mut(count).1;
    }
    Ok(())
}
