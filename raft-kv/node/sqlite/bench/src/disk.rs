//! A small ext4 on a loop device for each node, which can lose power or run out of space.
//!
//! All mounts are in a mount namespace of this process. So the kernel removes them and their loop
//! devices when the process and its nodes have ended, for whatever reason.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, io};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};
use rustix::io::Errno;

/// The size of a disk. Its file is sparse.
const DISK_BYTES: u64 = 512 << 20;
const BLOCK_BYTES: u64 = 4096;
/// The file that takes all free space.
const FILLER: &str = "filler";
/// Set in the environment once the process has its own mount namespace.
const HAS_NAMESPACE: &str = "RAFT_SQLITE_BENCH_HAS_NAMESPACE";

/// Each tool with its package in Debian.
const TOOLS: [(&str, &str); 5] = [
    ("unshare", "util-linux"),
    ("mount", "mount"),
    ("umount", "mount"),
    ("mkfs.ext4", "e2fsprogs"),
    ("xfs_io", "xfsprogs"),
];

/// A mounted file system. Dropping it unmounts it, and keeps its file.
pub struct Disk {
    file: PathBuf,
    mount_point: PathBuf,
}

/// Checks the prerequisites for the disks, and restarts this binary in its own mount namespace.
pub fn enter_namespace() -> Result<()> {
    if env::var_os(HAS_NAMESPACE).is_some() {
        return Ok(());
    }

    ensure!(
        rustix::process::geteuid().is_root(),
        "this mode mounts file systems, so it must run as root"
    );
    for (tool, package) in TOOLS {
        ensure!(
            Command::new(tool).arg("-V").output().is_ok(),
            "this mode needs `{tool}`, which is not in PATH\nhint: `apt-get install {package}`"
        );
    }
    ensure!(
        Path::new("/dev/loop-control").exists(),
        "this mode needs loop devices, but /dev/loop-control is missing\n\
         hint: `modprobe loop`; a container needs `--privileged`"
    );
    run(Command::new("unshare").args(["--mount", "true"]))
        .context("this mode needs a mount namespace; a container needs `--privileged`")?;

    let error = Command::new("unshare")
        .arg("--mount")
        .arg(env::current_exe()?)
        .args(env::args_os().skip(1))
        .env(HAS_NAMESPACE, "1")
        .exec();
    Err(error).context("cannot run unshare")
}

/// Fails unless a power cut keeps what was synced, and loses what was only written.
pub fn check_power_cut(dir: &Path) -> Result<()> {
    let disk = Disk::create(&dir.join("probe"))?;
    let overwritten = disk.mount_point.join("overwritten");
    let appended = disk.mount_point.join("appended");
    let created = disk.mount_point.join("created");

    for path in [&overwritten, &appended] {
        fs::write(path, "synced")?;
        File::open(path)?.sync_all()?;
    }
    File::open(&disk.mount_point)?.sync_all()?;

    let mut options = File::options();
    options.write(true).open(&overwritten)?.write_all(b"lost")?;
    options.append(true).open(&appended)?.write_all(b"lost")?;
    fs::write(&created, "lost")?;
    disk.cut_power()?;

    for path in [&overwritten, &appended] {
        let content = fs::read_to_string(path).context("a power cut has lost a synced file")?;
        ensure!(
            content == "synced",
            "power cuts do not work here: {} contains {content:?}, and not what was synced",
            path.display()
        );
    }
    ensure!(
        !fs::read(created).is_ok_and(|content| content == b"lost"),
        "power cuts do not work here: a new file has survived without a sync"
    );
    println!("a power cut keeps what was synced, and loses an overwrite, an append and a new file");
    Ok(())
}

impl Disk {
    /// Mounts a new file system. Its file is beside the mount point, with the extension `ext4`.
    pub fn create(mount_point: &Path) -> Result<Self> {
        let file = mount_point.with_extension("ext4");
        fs::create_dir_all(mount_point)?;
        File::create_new(&file)?.set_len(DISK_BYTES)?;

        // No blocks are reserved for root, as which the nodes run.
        let options = ["-q", "-m", "0", "-b", &BLOCK_BYTES.to_string()];
        run(Command::new("mkfs.ext4").args(options).arg(&file))?;

        let mount_point = mount_point.to_owned();
        let disk = Self { file, mount_point };
        disk.mount()?;
        Ok(disk)
    }

    /// Loses all that has not reached the device, and mounts what is left. No file may be open.
    pub fn cut_power(&self) -> Result<()> {
        // Despite its name, the tool also shuts ext4 down. That flushes neither data nor journal.
        let shutdown = ["-x", "-c", "shutdown"];
        run(Command::new("xfs_io").args(shutdown).arg(&self.mount_point))?;

        self.unmount()?;
        self.mount()
    }

    /// Writes random parts of all files to the device, as the kernel may at any time. A power cut
    /// then loses some writes, and keeps later ones.
    pub fn write_back_some(&self, random: &mut Rng) -> Result<()> {
        write_back_some(&self.mount_point, random)?;

        // This commits the journal, which has the new lengths of the files. Unlike a sync of the
        // directory, it does so even if the directory has not changed.
        let root = File::open(&self.mount_point)?;
        root.set_modified(std::time::SystemTime::now())?;
        Ok(root.sync_all()?)
    }

    /// Takes all space that is free now.
    pub fn fill(&self) -> Result<()> {
        let path = self.mount_point.join(FILLER);
        let filler = File::options().create(true).append(true).open(path)?;

        let mut bytes = DISK_BYTES;
        while bytes >= BLOCK_BYTES {
            let end = filler.metadata()?.len();
            match fallocate(&filler, FallocateFlags::empty(), end, bytes) {
                Ok(()) => {}
                Err(Errno::NOSPC) => bytes /= 2,
                Err(error) => return Err(error).context("cannot fill the disk"),
            }
        }

        // The disk is still full after a power cut.
        Ok(filler.sync_all()?)
    }

    /// Frees the space that [`fill`](Self::fill) has taken.
    pub fn free(&self) -> Result<()> {
        Ok(fs::remove_file(self.mount_point.join(FILLER))?)
    }

    fn mount(&self) -> Result<()> {
        let paths = [&self.file, &self.mount_point];
        run(Command::new("mount").args(["-o", "loop"]).args(paths))
    }

    fn unmount(&self) -> Result<()> {
        run(Command::new("umount").arg(&self.mount_point))
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        // If this fails, the mount ends with the namespace.
        let _ = self.unmount();
    }
}

fn write_back_some(path: &Path, random: &mut Rng) -> io::Result<()> {
    if path.is_dir() {
        return fs::read_dir(path)?.try_for_each(|entry| write_back_some(&entry?.path(), random));
    }

    let file = File::open(path)?;
    let length = file.metadata()?.len();
    let mut offset = 0;
    while offset < length {
        let bytes = BLOCK_BYTES << random.u8(..8);
        if random.bool() {
            // Linux starts to write the dirty pages in this range.
            fadvise(&file, offset, bytes.try_into().ok(), Advice::DontNeed)?;
        }
        offset += bytes;
    }
    Ok(())
}

fn run(command: &mut Command) -> Result<()> {
    let output = command
        .output()
        .with_context(|| format!("cannot run {command:?}"))?;
    ensure!(
        output.status.success(),
        "{command:?} has failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}
