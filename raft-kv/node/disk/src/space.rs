//! Measures the data directory.

use std::path::Path;

/// Disk space of the data directory.
#[derive(Clone, Copy, Debug, Default)]
pub struct DiskSpace {
    /// Size of the data directory.
    pub used_bytes: u64,
    /// Free space in its file system. None if that is unknown, or not measured yet.
    pub free_bytes: Option<u64>,
}

/// Measures the files in a directory and the free space of its file system.
pub fn space(dir: &Path) -> DiskSpace {
    // Files can disappear while this runs, so errors are ignored.
    let files = std::fs::read_dir(dir).into_iter().flatten();
    let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));

    // Some FUSE file systems report no size. `f_bavail` leaves out the blocks that only root may
    // use.
    let disk = rustix::fs::statvfs(dir)
        .ok()
        .filter(|disk| disk.f_blocks > 0);
    let free = disk.map(|disk| disk.f_bavail * disk.f_frsize);

    DiskSpace {
        used_bytes: sizes.sum(),
        free_bytes: free,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An alert would take 0 for a full disk.
    #[test]
    fn free_space_that_cannot_be_measured_is_unknown() {
        let dir = tempfile::tempdir().unwrap();
        assert!(space(dir.path()).free_bytes.is_some());
        assert_eq!(space(&dir.path().join("missing")).free_bytes, None);
    }
}
