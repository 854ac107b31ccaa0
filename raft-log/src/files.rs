//! The interface to the file system.
//!
//! [`OsFiles`] is the real file system. The package `raft-log-sim` has a simulated disk. Another
//! implementation must keep the contract below. `raft-log/tests/files_trait_contract.rs` in the
//! repository tests it.

mod os;

use std::io;
use std::path::Path;

pub(crate) use os::LOCK_FILE;
pub use os::{OsDirectory, OsFiles, OsLock};

/// The file system operations that the log needs. All clones refer to the same file system.
pub trait Files: Clone + Send + Sync + 'static {
    /// An open file.
    type Handle: FileHandle;
    /// A guard that keeps a directory locked until it is dropped.
    type Lock: Send + Sync + 'static;

    /// Creates a directory and its missing parents, and syncs them. Where the platform supports it,
    /// only the owner can read them. An existing directory is not an error.
    ///
    /// # Errors
    /// Any error of the file system.
    fn create_dir(&self, dir: &Path) -> io::Result<()>;

    /// Locks a directory for one holder. Returns `None` if it is already locked, and never waits.
    /// It may create an empty file named `lock`.
    ///
    /// # Errors
    /// Any error of the file system.
    fn lock(&self, dir: &Path) -> io::Result<Option<Self::Lock>>;

    /// Like [`Files::lock`], for a holder that only reads. It must not create a file.
    ///
    /// # Errors
    /// Any error of the file system.
    fn lock_read(&self, dir: &Path) -> io::Result<Option<Self::Lock>> {
        self.lock(dir)
    }

    /// Lists the file names in a directory, in any order.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the directory is missing, or any other error of the file
    /// system.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    /// Creates an empty file for reading and writing, and replaces an existing one. The name is
    /// durable only after [`Files::sync_dir`].
    ///
    /// # Errors
    /// Any error of the file system.
    fn create(&self, file: &Path) -> io::Result<Self::Handle>;

    /// Opens an existing file for reading and writing.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the file is missing, or any other error of the file system.
    fn open(&self, file: &Path) -> io::Result<Self::Handle>;

    /// Opens an existing file for reading, without write permission. Writes and syncs on the handle
    /// fail and change nothing.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if the file is missing, or any other error of the file system.
    fn open_read(&self, file: &Path) -> io::Result<Self::Handle>;

    /// Renames a file within a directory, and replaces an existing one. After a crash, the name
    /// belongs to the old or the new file.
    ///
    /// A directory can be renamed in the same way, but it replaces only an empty one. A sync of its
    /// parent makes the new name durable, and not the names in it. The log itself renames no
    /// directory.
    ///
    /// # Errors
    /// Any error of the file system.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Removes a file. Open handles stay usable.
    ///
    /// # Errors
    /// Any error of the file system.
    fn remove(&self, file: &Path) -> io::Result<()>;

    /// Makes all changes of names in this directory durable.
    ///
    /// # Errors
    /// Any error of the file system.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;
}

/// An open file. Several threads can read and write at the same time.
pub trait FileHandle: Send + Sync + 'static {
    /// The length of the file in bytes.
    ///
    /// # Errors
    /// Any error of the file system.
    fn len(&self) -> io::Result<u64>;

    /// Whether the file is empty.
    ///
    /// # Errors
    /// Any error of the file system.
    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Reads up to `buf.len()` bytes at `offset`. Returns 0 at the end of the file.
    ///
    /// # Errors
    /// Any error of the file system, except [`io::ErrorKind::Interrupted`].
    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize>;

    /// Writes all bytes at `offset`. After an error, any part of them may be written.
    ///
    /// # Errors
    /// Any error of the file system, except [`io::ErrorKind::Interrupted`].
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()>;

    /// Makes all written bytes durable (`fdatasync`), within the length that
    /// [`FileHandle::sync_all`] made durable.
    ///
    /// # Errors
    /// Any error of the file system. The log never repeats a failed sync.
    fn sync_data(&self) -> io::Result<()>;

    /// Makes all written bytes and the length durable (`fsync`).
    ///
    /// # Errors
    /// Any error of the file system. The log never repeats a failed sync.
    fn sync_all(&self) -> io::Result<()>;
}
