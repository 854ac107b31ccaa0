//! The file system of the operating system.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

// The standard library has file locks only since Rust 1.89.
use fs4::{FileExt, TryLockError};

use super::{FileHandle, Files};
use crate::system;

/// The file system of the operating system.
///
/// Durability is tested on Linux. The README says what the log relies on in macOS and Windows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OsFiles;

/// An open directory of [`OsFiles`], for callers that must tell a failure to open it from a failed
/// sync. [`Files::sync_dir`] takes both steps.
#[derive(Debug)]
pub struct OsDirectory(File);

impl OsDirectory {
    /// Opens a directory.
    ///
    /// # Errors
    /// Any error of the file system.
    pub fn open(dir: &Path) -> io::Result<Self> {
        system::open_dir(dir).map(Self)
    }

    /// Makes all changes of names in the directory durable.
    ///
    /// # Errors
    /// Any error of the file system.
    pub fn sync(&self) -> io::Result<()> {
        system::sync_dir(&self.0)
    }
}

/// The empty file that a process locks together with the directory.
pub(crate) const LOCK_FILE: &str = "lock";

/// The lock on a directory of [`OsFiles`]. Dropping it releases it.
///
/// It consists of a lock on a file and a lock on the directory. Network file systems enforce only
/// the file lock across machines. The directory lock still holds if the file is deleted.
#[derive(Debug)]
#[must_use = "the lock is released as soon as it is dropped"]
pub struct OsLock(Vec<File>);

impl OsLock {
    /// Locks the directory, and the lock file if there is one. `None` if another holder has either.
    fn try_acquire(
        dir: &Path,
        file: Option<File>,
        try_lock: fn(&File) -> Result<(), TryLockError>,
    ) -> io::Result<Option<OsLock>> {
        let mut lock = OsLock(Vec::new());

        if let Some(file) = file {
            match try_lock(&file) {
                Ok(()) => lock.0.push(file),
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(error)) => return Err(error),
            }
        }

        // Some systems cannot open a directory, or cannot lock one. There, the file lock has to
        // suffice.
        if let Ok(dir) = File::open(dir) {
            match FileExt::try_lock(&dir) {
                Ok(()) => lock.0.push(dir),
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(_)) => {}
            }
        }
        Ok(Some(lock))
    }
}

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing a file is not enough: while another thread spawns a process, the child has a copy
        // of each descriptor, and so of the lock. If unlocking fails, closing has to suffice.
        for file in &self.0 {
            let _ = FileExt::unlock(file);
        }
    }
}

impl OsFiles {
    /// Syncs `parent`, to make the name of a directory in it durable. Succeeds if this process
    /// cannot sync `parent`.
    fn sync_parent_if_possible(&self, parent: &Path) -> io::Result<()> {
        // These errors mean that the parent belongs to another user, or to a file system that
        // cannot be written, such as the image of a container. Its owner has created the directory,
        // or mounted it.
        let is_sync_impossible = |error: &io::Error| {
            use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};
            matches!(
                error.kind(),
                PermissionDenied | ReadOnlyFilesystem | InvalidInput | Unsupported
            )
        };

        match self.sync_dir(parent) {
            Err(error) if is_sync_impossible(&error) => Ok(()),
            result => result,
        }
    }
}

impl Files for OsFiles {
    type Handle = File;
    type Lock = OsLock;

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let parent = match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            // The parent of a relative path with one component is an empty path.
            _ => Path::new("."),
        };

        if dir.is_dir() {
            // Do not sync the parent of a mount point: the log does not depend on that file system,
            // which may even hang.
            if system::is_mount_point(dir, parent).unwrap_or(false) {
                return Ok(());
            }
            // Another process may have created the directory without syncing the parent.
            return self.sync_parent_if_possible(parent);
        }

        // `create_dir_all` would create the parents too, but not sync them.
        self.create_dir(parent)?;

        match system::create_private_dir(dir) {
            // Another process may have created the directory just now.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }

        self.sync_parent_if_possible(parent)
    }

    fn lock(&self, dir: &Path) -> io::Result<Option<OsLock>> {
        // NFS gives an exclusive lock only to a process that has opened the file for writing.
        let mut options = system::private_file();
        options.read(true).write(true).create(true).truncate(false);

        let file = options.open(dir.join(LOCK_FILE))?;
        OsLock::try_acquire(dir, Some(file), FileExt::try_lock)
    }

    fn lock_read(&self, dir: &Path) -> io::Result<Option<OsLock>> {
        let file = match File::open(dir.join(LOCK_FILE)) {
            Ok(file) => Some(file),
            Err(error) if error.kind() == io::ErrorKind::NotFound && dir.is_dir() => None,
            Err(error) => return Err(error),
        };
        OsLock::try_acquire(dir, file, FileExt::try_lock_shared)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        fs::read_dir(dir)?
            // All names of the log are ASCII, so the exact form of others does not matter.
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    }

    fn create(&self, file: &Path) -> io::Result<File> {
        // Creates a new inode instead of truncating the old one, so that no old content can come
        // back after a crash.
        match fs::remove_file(file) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }

        let mut options = system::private_file();
        options.read(true).write(true).create_new(true);
        options.open(file)
    }

    fn open(&self, file: &Path) -> io::Result<File> {
        OpenOptions::new().read(true).write(true).open(file)
    }

    fn open_read(&self, file: &Path) -> io::Result<File> {
        File::open(file)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        fs::rename(from, to)
    }

    fn remove(&self, file: &Path) -> io::Result<()> {
        fs::remove_file(file)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        OsDirectory::open(dir)?.sync()
    }
}

impl FileHandle for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            match system::read_at(self, buf, offset) {
                // A signal has arrived. Read again, because callers do not expect this error.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        system::write_all_at(self, bytes, offset)
    }

    fn sync_data(&self) -> io::Result<()> {
        File::sync_data(self)
    }

    fn sync_all(&self) -> io::Result<()> {
        File::sync_all(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropped_lock_is_released_despite_duplicated_descriptors() {
        let dir = tempfile::tempdir().unwrap();
        let lock = OsFiles.lock(dir.path()).unwrap().unwrap();
        let copies = lock.0.iter().map(|file| file.try_clone().unwrap());
        let _as_in_a_new_process: Vec<File> = copies.collect();
        drop(lock);
        assert!(OsFiles.lock(dir.path()).unwrap().is_some());
    }

    /// A process on another machine is visible only through its lock on the file.
    #[test]
    fn lock_file_held_by_another_machine_excludes_writers_and_readers() {
        let dir = tempfile::tempdir().unwrap();
        let remote_holder = File::create(dir.path().join(LOCK_FILE)).unwrap();

        remote_holder.try_lock().unwrap();
        assert!(OsFiles.lock(dir.path()).unwrap().is_none());
        assert!(OsFiles.lock_read(dir.path()).unwrap().is_none());
        drop(remote_holder);

        let remote_holder = File::create(dir.path().join(LOCK_FILE)).unwrap();
        for lock in [OsFiles::lock, OsFiles::lock_read] {
            let _here = lock(&OsFiles, dir.path()).unwrap().unwrap();
            assert!(remote_holder.try_lock().is_err());
        }
    }

    #[cfg(unix)]
    #[test]
    fn deleting_the_lock_file_does_not_unlock_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let _lock = OsFiles.lock(dir.path()).unwrap().unwrap();
        fs::remove_file(dir.path().join(LOCK_FILE)).unwrap();
        assert!(OsFiles.lock(dir.path()).unwrap().is_none());
    }

    #[test]
    fn read_lock_creates_no_lock_file() {
        let dir = tempfile::tempdir().unwrap();
        let _lock = OsFiles.lock_read(dir.path()).unwrap().unwrap();
        assert_eq!(OsFiles.list(dir.path()).unwrap(), Vec::<String>::new());
    }

    /// Like squashfs and other images, `/proc` rejects every sync.
    #[cfg(target_os = "linux")]
    #[test]
    fn create_dir_succeeds_when_the_parent_cannot_be_synced() {
        OsFiles.sync_dir(Path::new("/proc/self")).unwrap_err();
        OsFiles.create_dir(Path::new("/proc/self/fd")).unwrap();
    }
}
