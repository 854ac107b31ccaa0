//! A temporary copy of this machine.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::super::output;

/// Mounts this machine's files at `$1/root`. Changes are kept in memory.
const MOUNT: &str = r#"
set -eu
mount -t tmpfs -o mode=755 none "$1"
cd "$1"
mkdir upper work root
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
mount -t proc proc root/proc
mount --bind /dev root/dev
mount -t devpts devpts root/dev/pts
for folder in run tmp; do mount -t tmpfs none "root/$folder"; done
chmod 1777 root/tmp
# In many containers, dpkg leaves out manual pages.
rm -f root/etc/dpkg/dpkg.cfg.d/*
# Do not index all manual pages after each installation, which takes long.
rm -f root/var/lib/man-db/auto-update
"#;

/// Directories in which a package may leave something.
const DIRECTORIES: [&str; 5] = ["/etc", "/usr/bin", "/usr/lib", "/usr/share", "/var/lib"];

/// A copy of this machine. It disappears with the mounts of this process.
pub(super) struct Machine {
    root: PathBuf,
}

impl Machine {
    pub(super) fn new(folder: &Path) -> Result<Machine> {
        let mut mount = Command::new("sh");
        output(mount.args(["-c", MOUNT, "mount"]).arg(folder))
            .context("cannot create a copy of this machine with overlayfs")?;
        Ok(Machine {
            root: folder.join("root"),
        })
    }

    /// A path on the copy, as this process sees it.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    pub(super) fn read(&self, path: &str) -> Result<String> {
        let path = self.path(path);
        fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// A command that runs on the copy, as root.
    pub(super) fn command(&self, program: &str) -> Command {
        self.command_of("root", program)
    }

    /// A command that runs on the copy, as this user. It has few variables, as a service has.
    pub(super) fn command_of(&self, user: &str, program: &str) -> Command {
        let mut command = Command::new("chroot");
        command
            .arg(format!("--userspec={user}:"))
            .arg(&self.root)
            .arg(program);
        command.env_clear().envs([
            (
                "PATH",
                "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            ),
            ("LANG", "C.UTF-8"),
            ("DEBIAN_FRONTEND", "noninteractive"),
            ("HOME", "/tmp"),
        ]);
        command
    }

    /// Installs or upgrades a package, and returns what the user sees.
    pub(super) fn install(&self, package: &Path) -> Result<String> {
        fs::copy(package, self.path("/tmp/raft-kv.deb"))?;
        let mut install = self.command("apt-get");
        output(install.args(["install", "--yes", "/tmp/raft-kv.deb"]))
    }

    /// All files and directories with our name.
    pub(super) fn installed_files(&self) -> Result<BTreeSet<String>> {
        let mut find = self.command("find");
        find.args(DIRECTORIES)
            .args(["-name", "*raft*", "-not", "-path", "/var/lib/dpkg/*"]);
        Ok(output(&mut find)?.lines().map(str::to_owned).collect())
    }
}
