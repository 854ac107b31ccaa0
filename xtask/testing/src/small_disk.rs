//! A disk that a test can really fill. The test needs the mark `#[ignore = "needs mounts"]`.

use std::fs;
use std::io::{ErrorKind, Write};
use std::path::{Path, PathBuf};

use xtask_process::hermetic_command;

/// A tmpfs with the data directory of a node. Dropping this unmounts it.
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Creates the folder `at`, and mounts a disk of this size there.
    pub fn mount(at: &Path, bytes: u64) -> SmallDisk {
        fs::create_dir_all(at).unwrap();
        let mounted = hermetic_command("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "none"])
            .arg(at)
            .output();
        assert!(mounted.unwrap().status.success(), "cannot mount a tmpfs");
        SmallDisk { at: at.to_owned() }
    }

    /// The path for the data directory of a node.
    pub fn data_dir(&self) -> PathBuf {
        self.at.join("data")
    }

    fn ballast(&self) -> PathBuf {
        self.at.join("ballast")
    }

    /// Fills the disk with another file.
    pub fn fill(&self) {
        let mut ballast = fs::File::create(self.ballast()).unwrap();
        let page = [1; 4096];
        loop {
            match ballast.write_all(&page) {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::StorageFull => return,
                Err(error) => panic!("{error}"),
            }
        }
    }

    /// Removes the file with which [`fill`](Self::fill) has filled the disk.
    pub fn free(&self) {
        fs::remove_file(self.ballast()).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = hermetic_command("umount").arg("-l").arg(&self.at).status();
    }
}
