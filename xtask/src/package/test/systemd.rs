//! Runs the installed services under a real systemd.

use std::fs;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xtask_process::Process;

use super::super::output;
use super::service::{SETTINGS, configure};
use super::{Machine, WAIT_TIMEOUT};
use crate::local::wait_for;

/// The client, with the certificate that the backup uses.
const CLIENT: &str = "env RAFT_TLS_DIR=/etc/raft-kv/admin RAFT_ENDPOINTS=localhost:7101 raft-cli";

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
    let settings = configure(machine, 1, "1=localhost:7101")?;
    fs::rename(machine.path(&settings), machine.path(SETTINGS))?;

    let systemd = Systemd::boot(machine)?;
    for certificate in ["ca", "node 1", "client admin"] {
        systemd.run(&format!("raft-cli certs {certificate} --dir /root/certs"))?;
    }
    systemd.run("cp /root/certs/node-1/* /etc/raft-kv/tls/")?;
    systemd.run("cp /root/certs/admin/* /etc/raft-kv/admin/")?;
    systemd.run("chown -R raft-kv: /etc/raft-kv/tls /etc/raft-kv/admin")?;

    let tls = machine.read(SETTINGS)?.replace("#tls_dir", "tls_dir");
    fs::write(machine.path(SETTINGS), tls)?;
    let variables = machine.read("/etc/raft-kv/backup.env")?;
    let reachable = variables.replace("#RAFT_TLS_DIR", "RAFT_TLS_DIR");
    fs::write(machine.path("/etc/raft-kv/backup.env"), reachable)?;

    systemd.run("systemctl enable --now raft-kv raft-kv-backup.timer")?;
    systemd.run(&format!("{CLIENT} --timeout 30s put colour red"))?;

    systemd.run("systemctl reload raft-kv")?;
    systemd.run("systemctl kill --signal=KILL raft-kv")?;
    // systemd starts it again.
    wait_for("the node to be back", WAIT_TIMEOUT, || {
        let colour = systemd.run(&format!("{CLIENT} get colour"))?;
        let restarts = systemd.run("systemctl show --property=NRestarts --value raft-kv")?;
        ensure!(
            colour == "red\n" && restarts == "1\n",
            "{colour} after {restarts} restarts"
        );
        Ok(())
    })?;

    systemd.run("systemctl start raft-kv-backup")?;
    only_backup(&systemd)?;

    backup_reports_expiring_certificate(&systemd)?;
    restores(&systemd)?;

    systemd.run("systemctl stop raft-kv")?;
    let result = systemd.run("systemctl show --property=Result --value raft-kv")?;
    ensure!(result == "success\n", "the node ended with {result}");

    drop(systemd);
    fs::write(machine.path(SETTINGS), example)?;
    fs::write(machine.path("/etc/raft-kv/backup.env"), variables)?;
    for left in [
        "/var/lib/raft-kv/node-1",
        "/var/lib/raft-kv/old",
        "/etc/raft-kv/tls",
        "/etc/raft-kv/admin",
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
    systemd.run(&format!("certs=/root/certs name=admin days=20\n{backdate}"))?;
    systemd.run("cp /root/certs/admin/tls.crt /etc/raft-kv/admin/")?;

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
    systemd.run(&format!("{CLIENT} put colour blue"))?;
    let backup = only_backup(systemd)?;

    systemd.run("systemctl stop raft-kv")?;
    systemd.run("mv /var/lib/raft-kv/node-1 /var/lib/raft-kv/old")?;
    systemd.run(&format!(
        "raft-kv restore {backup} --data-dir /var/lib/raft-kv/node-1 --id 1 --cluster 1=localhost:7101"
    ))?;
    systemd.run("chown -R raft-kv: /var/lib/raft-kv/node-1")?;

    systemd.run("systemctl start raft-kv")?;
    let colour = systemd.run(&format!("{CLIENT} --timeout 30s get colour"))?;
    ensure!(colour == "red\n", "restored: {colour}");
    Ok(())
}
