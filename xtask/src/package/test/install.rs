//! Tests what installing and removing the Debian package does.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

use super::super::{Release, output};
use super::Machine;
use super::service::serve;

/// The highest exposure that `systemd-analyze security` may report, of 100.
const EXPOSURE_MAX: &str = "20";

pub(super) fn satisfies_lintian(release: &Release, package: &Path) -> Result<()> {
    let mut lintian = Command::new("lintian");
    if release.is_test {
        lintian.args([
            "--suppress-tags",
            "uses-no-compression-for-control-tarball,uses-no-compression-for-data-tarball",
        ]);
    }
    let remarks = output(
        lintian
            .args(["--allow-root", "--fail-on", "error"])
            .arg(package),
    )?;
    print!("{remarks}");
    Ok(())
}

pub(super) fn installs(machine: &Machine, package: &Path) -> Result<()> {
    let shown = machine.install(package)?;
    ensure!(shown.contains("raft-kv-setup node-1"), "{shown}");

    for binary in ["raft-kv", "raft-cli"] {
        output(machine.command_of("raft-kv", binary).arg("--version"))?;
    }

    let data = fs::metadata(machine.path("/var/lib/raft-kv"))?;
    let mode = data.permissions().mode() & 0o777;
    ensure!(
        mode == 0o700 && data.uid() != 0,
        "the data directory has mode {mode:o}"
    );

    // Without changes to the settings, the error says what is missing.
    let mut unconfigured = serve(machine, "/etc/raft-kv/config.toml")?;
    let rejected = unconfigured.stdin(Stdio::null()).output()?;
    let error = String::from_utf8_lossy(&rejected.stderr);
    ensure!(
        rejected.status.code() == Some(2) && error.contains("--id"),
        "{rejected:?}"
    );
    Ok(())
}

pub(super) fn has_safe_services(machine: &Machine) -> Result<()> {
    let services = ["raft-kv.service", "raft-kv-backup.service"];
    let mut verify = machine.command("systemd-analyze");
    verify
        .arg("verify")
        .args(services)
        .arg("raft-kv-backup.timer");
    let verified = verify.output()?;
    // Warnings do not change the exit status. Those about other services are not our concern.
    let remarks = String::from_utf8_lossy(&verified.stderr);
    ensure!(
        verified.status.success() && !remarks.contains("raft-kv"),
        "{remarks}"
    );

    let mut rate = machine.command("systemd-analyze");
    rate.args([
        "security",
        "--offline=yes",
        "--no-pager",
        "--threshold",
        EXPOSURE_MAX,
    ]);
    output(rate.args(services)).map(drop)
}

/// Reads our settings for needrestart as it does. Prints 0 if it may not restart the service.
const NEEDRESTART: &str = r#"
use strict;
our %nrconf = (override_rc => {});
eval do { local (@ARGV, $/) = "/etc/needrestart/conf.d/raft-kv.conf"; <> };
die $@ if $@;
my $overrides = $nrconf{override_rc};
print map { $$overrides{$_} } grep { "raft-kv.service" =~ /$_/ } keys %$overrides;
"#;

pub(super) fn needrestart_skips_the_service(machine: &Machine) -> Result<()> {
    let restarts = output(machine.command("perl").args(["-e", NEEDRESTART]))?;
    ensure!(restarts == "0", "needrestart restarts nodes: {restarts:?}");
    Ok(())
}

/// Removes the package with its settings.
pub(super) fn leaves_only_data(machine: &Machine, before: &BTreeSet<String>) -> Result<()> {
    output(
        machine
            .command("apt-get")
            .args(["purge", "--yes", "raft-kv"]),
    )?;

    let after = machine.installed_files()?;
    let left: Vec<&String> = after.difference(before).collect();
    let data = |path: &&String| path.starts_with("/var/lib/raft-kv");
    ensure!(
        !left.is_empty() && left.iter().all(data),
        "left behind: {left:?}"
    );
    Ok(())
}
