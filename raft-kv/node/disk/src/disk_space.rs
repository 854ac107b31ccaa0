//! Measures the size of the data directory, and the free space of its file system.

use std::fs::DirEntry;
use std::path::Path;

use crate::system;

/// Disk space of the data directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpace {
    /// Size of the data directory.
    pub used_bytes: u64,
    /// Free space in its file system. None if that is unknown, or not measured yet.
    pub free_bytes: Option<u64>,
}

/// Measures the files in a directory and the free space of its file system.
pub fn measure_disk_space(dir: &Path) -> DiskSpace {
    DiskSpace {
        used_bytes: size_of_files(dir),
        free_bytes: system::free_bytes(dir),
    }
}

/// The free space in the file system of a directory, if it is known.
pub fn free_bytes(dir: &Path) -> Option<u64> {
    system::free_bytes(dir)
}

/// Returns the total size of the files in a directory. Includes subdirectories, such as the
/// database's, but follows no symbolic links.
fn size_of_files(dir: &Path) -> u64 {
    // Files can disappear while this runs, so errors are ignored.
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let size = |entry: DirEntry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => size_of_files(&entry.path()),
        Ok(metadata) => metadata.len(),
        Err(_) => 0,
    };
    entries.map(size).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_space_includes_files_in_subdirectories() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("database")).unwrap();
        std::fs::write(dir.path().join("database/main"), [0; 7]).unwrap();
        std::fs::write(dir.path().join("members"), [0; 2]).unwrap();
        assert_eq!(measure_disk_space(dir.path()).used_bytes, 9);
    }

    /// Reporting 0 instead would trigger an alert for a full disk.
    #[test]
    fn free_space_that_cannot_be_measured_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        assert!(measure_disk_space(dir.path()).free_bytes.is_some());
        assert_eq!(
            measure_disk_space(&dir.path().join("missing")).free_bytes,
            None
        );
    }
}
