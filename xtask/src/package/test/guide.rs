//! Runs the commands that `docs/operations` has for servers, with the package, on five copies of
//! this machine. `guide.sh` has the scenario.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::super::output;
use super::Machine;
use crate::cargo::workspace_root;

/// The directory that has the servers. This process has its own mounts, so nobody else sees them.
const SERVERS: &str = "/mnt";

pub(super) fn works_on_servers(package: &Path) -> Result<()> {
    output(Command::new("mount").args(["-t", "tmpfs", "none", SERVERS]))?;
    for number in 1..=5 {
        let folder = Path::new(SERVERS).join(number.to_string());
        fs::create_dir(&folder)?;
        Machine::new(&folder)?;
    }

    let root = workspace_root();
    let mut scenario = Command::new("unshare");
    scenario.args(["--net", "bash"]);
    scenario.arg(root.join("xtask/src/package/test/guide.sh"));
    scenario.arg(&root).arg(package).arg(SERVERS);
    scenario.env_clear().stdin(Stdio::null());
    let status = scenario
        .env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin")
        .status()?;
    ensure!(status.success(), "the scenario ended with {status}");
    Ok(())
}
