//! Runs the installed services under a real systemd.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xtask_process::Process;

use super::super::output;
use super::service::SETTINGS;
use super::{Machine, WAIT_TIMEOUT};
use crate::local::wait_for;

/// systemd, on the copy of this machine, with its own network. Dropping it ends everything in it.
struct Systemd {
    container: Process,
    /// The first process in the container.
    init: String,
}

impl Systemd {
    fn boot(machine: &Machine) -> Result<Systemd> {
        // Other services of this machine are not needed.
        for folder in ["multi-user", "sysinit", "sockets", "timers"] {
            let wants = machine.path(&format!("/etc/systemd/system/{folder}.target.wants"));
            let _ = fs::remove_dir_all(wants);
        }

        // The container has its own /dev, and refuses to start on one that is there already.
        let root = machine.path("/").with_file_name("container");
        fs::create_dir(&root)?;
        output(
            Command::new("mount")
                .arg("--bind")
                .arg(machine.path("/"))
                .arg(&root),
        )?;

        let mut nspawn = Command::new("systemd-nspawn");
        nspawn.args([
            "--quiet",
            "--boot",
            "--register=no",
            "--keep-unit",
            "--private-network",
        ]);
        nspawn
            .args(["--console=pipe", "--link-journal=no", "--directory"])
            .arg(root);
        nspawn.stdin(Stdio::null()).stdout(Stdio::null());
        let mut systemd = Systemd {
            container: Process::start(&mut nspawn)?,
            init: String::new(),
        };

        let outer = systemd.container.id();
        wait_for("systemd to start", WAIT_TIMEOUT, || {
            let children = fs::read_to_string(format!("/proc/{outer}/task/{outer}/children"))?;
            let init = children.split_whitespace().next();
            systemd.init = init.context("there is no container")?.to_owned();

            let state = systemd
                .command("systemctl")
                .arg("is-system-running")
                .output()?;
            let shown = String::from_utf8_lossy(&state.stdout);
            // Some services of this machine cannot run in a container.
            ensure!(
                ["running", "degraded"].contains(&shown.trim_end()),
                "{state:?}"
            );
            Ok(())
        })?;

        Ok(systemd)
    }

    /// A command that runs in the container.
    fn command(&self, program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--all", "--target", &self.init, program]);
        command
    }

    /// Runs a command line in a shell, as an operator would.
    fn run(&self, line: &str) -> Result<String> {
        output(self.command("sh").args(["-c", line])).with_context(|| {
            let log = self
                .command("journalctl")
                .args(["--no-pager", "--lines=30"])
                .output();
            log.map_or_else(
                |_| String::new(),
                |log| String::from_utf8_lossy(&log.stdout).into(),
            )
        })
    }
}

/// Follows `docs/operations` for a cluster of one node: certificates, service and backup.
pub(super) fn runs_services(machine: &Machine) -> Result<()> {
    let example = machine.read(SETTINGS)?;
    let variables = machine.read("/etc/raft-kv/backup.env")?;

    let systemd = Systemd::boot(machine)?;
    systemd.run("ip address add 10.0.0.1 dev lo")?;
    systemd.run("raft-cli init --dir /root/certs 10.0.0.1")?;
    systemd.run("raft-kv-setup /root/certs/node-1")?;
    systemd.run("raft-cli --timeout 30s put colour red")?;

    systemd.run("raft-cli certs renew --dir /root/certs && raft-kv-setup /root/certs/node-1")?;
    systemd.run("systemctl kill --signal=KILL raft-kv")?;
    // systemd starts it again.
    wait_for("the node to be back", WAIT_TIMEOUT, || {
        let colour = systemd.run("raft-cli get colour")?;
        let restarts = systemd.run("systemctl show --property=NRestarts --value raft-kv")?;
        ensure!(
            colour == "red\n" && restarts == "1\n",
            "{colour} after {restarts} restarts"
        );
        Ok(())
    })?;

    systemd.run("systemctl start raft-kv-backup")?;
    only_backup(&systemd)?;
    systemd.run("test ! -e /var/lib/raft-kv/bootstrap")?;

    backup_reports_expiring_certificate(&systemd)?;
    restores(&systemd)?;

    systemd.run("systemctl stop raft-kv")?;
    let result = systemd.run("systemctl show --property=Result --value raft-kv")?;
    ensure!(result == "success\n", "the node ended with {result}");

    drop(systemd);
    fs::write(machine.path(SETTINGS), example)?;
    fs::write(machine.path("/etc/raft-kv/backup.env"), variables)?;
    for left in [
        "/var/lib/raft-kv/node",
        "/var/lib/raft-kv/old",
        "/etc/raft-kv/tls",
        "/etc/raft-kv/backup",
        "/var/log/raft-kv",
        "/var/lib/raft-kv/backups",
    ] {
        fs::remove_dir_all(machine.path(left))?;
    }
    Ok(())
}

/// The path of the backup. There must be exactly one.
fn only_backup(systemd: &Systemd) -> Result<String> {
    let backups = systemd.run("ls /var/lib/raft-kv/backups")?;
    ensure!(backups.lines().count() == 1, "{backups}");
    Ok(format!("/var/lib/raft-kv/backups/{}", backups.trim_end()))
}

/// With a certificate that expires soon, the backup is saved, and its service fails.
fn backup_reports_expiring_certificate(systemd: &Systemd) -> Result<()> {
    systemd.run(&format!("rm {}", only_backup(systemd)?))?;
    let backdate = include_str!("backdate.sh");
    systemd.run(&format!(
        "certs=/root/certs name=node-1/backup days=20\n{backdate}"
    ))?;
    systemd.run("cp /root/certs/node-1/backup/tls.crt /etc/raft-kv/backup/")?;

    let mut backup = systemd.command("systemctl");
    let status = backup.args(["start", "raft-kv-backup"]).output()?.status;
    ensure!(
        !status.success(),
        "nothing tells that the certificate expires"
    );

    only_backup(systemd)?;
    let log = systemd.run("journalctl --no-pager --unit=raft-kv-backup")?;
    ensure!(log.contains("tls.crt expires in 20 days"), "{log}");
    Ok(())
}

/// Restores a backup as `docs/operations/backups.md` says.
fn restores(systemd: &Systemd) -> Result<()> {
    systemd.run("raft-cli put colour blue")?;
    let backup = only_backup(systemd)?;

    systemd.run("systemctl stop raft-kv")?;
    systemd.run("mv /var/lib/raft-kv/node /var/lib/raft-kv/old")?;
    systemd.run(&format!(
        "raft-kv restore {backup} --data-dir /var/lib/raft-kv/node --id 1 --cluster 1=10.0.0.1:7101"
    ))?;
    systemd.run("chown -R raft-kv: /var/lib/raft-kv/node")?;

    systemd.run("systemctl start raft-kv")?;
    let colour = systemd.run("raft-cli --timeout 30s get colour")?;
    ensure!(colour == "red\n", "restored: {colour}");
    Ok(())
}
