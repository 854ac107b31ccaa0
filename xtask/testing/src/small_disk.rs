//! A disk that a test can really fill. The test needs the mark `#[ignore = "needs mounts"]`, or
//! `#[ignore = "needs btrfs"]`.

use std::fs;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use xtask_process::hermetic_command;

/// The size of a Btrfs image, which is little more than the smallest possible one.
const BTRFS_BYTES: u64 = 128 << 20;
const BLOCK_BYTES: usize = 4096;

/// A file system with the data directory of a node. Dropping this unmounts it.
pub struct SmallDisk {
    at: PathBuf,
}

impl SmallDisk {
    /// Creates the folder `at`, and mounts a tmpfs of this size there.
    pub fn mount(at: &Path, bytes: u64) -> SmallDisk {
        fs::create_dir_all(at).unwrap();
        run(hermetic_command("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={bytes}"), "none"])
            .arg(at));
        SmallDisk { at: at.to_owned() }
    }

    /// Creates the folder `at`, and mounts a new Btrfs there. Its image is a file beside the folder.
    pub fn mount_btrfs(at: &Path) -> SmallDisk {
        fs::create_dir_all(at).unwrap();
        let disk = SmallDisk { at: at.to_owned() };
        let image = fs::File::create(disk.image()).unwrap();
        image.set_len(BTRFS_BYTES).unwrap();
        run(hermetic_command("mkfs.btrfs").arg("-q").arg(disk.image()));
        disk.mount_image();
        disk
    }

    fn image(&self) -> PathBuf {
        self.at.with_extension("img")
    }

    fn mount_image(&self) {
        run(hermetic_command("mount")
            .args(["-o", "loop"])
            .args([&self.image(), &self.at]));
    }

    /// Mounts a Btrfs again, which empties its page cache. No file may be open.
    pub fn remount(&self) {
        run(hermetic_command("umount").arg(&self.at));
        self.mount_image();
    }

    /// Corrupts blocks of a Btrfs below the file system. Cached pages keep their content.
    /// `choose_byte` gets each used block, and may return the offset of a byte in which to flip a
    /// bit. It must choose at least one.
    pub fn flip_bits_on_device(&self, choose_byte: impl Fn(&[u8]) -> Option<usize>) {
        self.sync();
        let content = fs::read(self.image()).unwrap();
        let image = fs::File::options().write(true).open(self.image()).unwrap();

        let mut flipped = 0;
        for (number, block) in content.chunks(BLOCK_BYTES).enumerate() {
            if block != [0; BLOCK_BYTES]
                && let Some(byte) = choose_byte(block)
            {
                let offset = (number * BLOCK_BYTES + byte) as u64;
                image.write_all_at(&[block[byte] ^ 4], offset).unwrap();
                flipped += 1;
            }
        }
        assert!(flipped > 0, "no block was chosen");
    }

    fn sync(&self) {
        run(hermetic_command("sync").arg("-f").arg(&self.at));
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
        // Btrfs reserves more than it needs for a write, and returns the rest after a sync.
        for _ in 0..3 {
            let error = loop {
                if let Err(error) = ballast.write_all(&[1; BLOCK_BYTES]) {
                    break error;
                }
            };
            assert_eq!(error.kind(), ErrorKind::StorageFull, "{error}");
            self.sync();
        }
    }

    /// Removes the file with which [`fill`](Self::fill) has filled the disk.
    pub fn free(&self) {
        fs::remove_file(self.ballast()).unwrap();
        self.sync();
    }
}

fn run(command: &mut Command) {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{command:?}: {output:?}");
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = hermetic_command("umount").arg("-l").arg(&self.at).status();
    }
}
