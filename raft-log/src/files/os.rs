//! The file system of the operating system.

use std::fs::{self, File, OpenOptions};
use std::io;
use std::path::Path;

use super::{FileHandle, Files};

/// The file system of the operating system.
///
/// Durability is tested on Linux. Other systems depend on `File::sync_data`, and Windows does not
/// sync directories.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OsFiles;

/// The lock on a directory of [`OsFiles`]. Dropping it releases it.
#[derive(Debug)]
pub struct OsLock(File);

impl Drop for OsLock {
    fn drop(&mut self) {
        // Closing the file is not enough: while another thread starts a program, the new process
        // has a copy of each descriptor, and so of the lock. After an error, closing must do.
        let _ = self.0.unlock();
    }
}

impl Files for OsFiles {
    type Handle = File;
    type Lock = OsLock;

    fn create_dir(&self, dir: &Path) -> io::Result<()> {
        let parent = match dir.parent() {
            Some(parent) if !parent.as_os_str().is_empty() => parent,
            // The parent of a relative path with one part is an empty path.
            _ => Path::new("."),
        };
        if dir.is_dir() {
            // Another process may have created it without syncing the parent. If this user has no
            // permission to open the parent, it was created by someone else.
            return match self.sync_dir(parent) {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
                result => result,
            };
        }
        // `create_dir_all` would create the parents too, but not sync them.
        self.create_dir(parent)?;
        let mut builder = fs::DirBuilder::new();
        #[cfg(unix)]
        std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);
        match builder.create(dir) {
            // Another process may have created it just now.
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        self.sync_dir(parent)
    }

    /// Unix locks the directory itself, because a lock file could be deleted while it is locked.
    fn lock(&self, dir: &Path) -> io::Result<Option<OsLock>> {
        #[cfg(unix)]
        let file = File::open(dir)?;
        #[cfg(not(unix))]
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(dir.join("lock"))?;
        match file.try_lock() {
            Ok(()) => Ok(Some(OsLock(file))),
            Err(fs::TryLockError::WouldBlock) => Ok(None),
            Err(fs::TryLockError::Error(error)) => Err(error),
        }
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
        let mut options = OpenOptions::new();
        options.read(true).write(true).create_new(true);
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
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
        #[cfg(unix)]
        File::open(dir)?.sync_all()?;
        #[cfg(not(unix))]
        let _ = dir;
        Ok(())
    }
}

impl FileHandle for File {
    fn len(&self) -> io::Result<u64> {
        Ok(self.metadata()?.len())
    }

    fn read_at(&self, buf: &mut [u8], offset: u64) -> io::Result<usize> {
        loop {
            #[cfg(unix)]
            let result = std::os::unix::fs::FileExt::read_at(self, buf, offset);
            #[cfg(windows)]
            let result = std::os::windows::fs::FileExt::seek_read(self, buf, offset);
            match result {
                // A signal has arrived. Read again, because callers do not expect this error.
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                result => return result,
            }
        }
    }

    #[cfg(unix)]
    fn write_all_at(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        std::os::unix::fs::FileExt::write_all_at(self, bytes, offset)
    }

    #[cfg(windows)]
    fn write_all_at(&self, mut bytes: &[u8], mut offset: u64) -> io::Result<()> {
        while !bytes.is_empty() {
            let written = std::os::windows::fs::FileExt::seek_write(self, bytes, offset)?;
            if written == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
            bytes = bytes.get(written..).unwrap_or_default();
            offset += written as u64;
        }
        Ok(())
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
    fn a_copy_of_the_descriptor_does_not_keep_the_lock() {
        let dir = tempfile::tempdir().unwrap();
        let lock = OsFiles.lock(dir.path()).unwrap().unwrap();
        let _as_in_a_new_process = lock.0.try_clone().unwrap();
        drop(lock);
        assert!(OsFiles.lock(dir.path()).unwrap().is_some());
    }
}
