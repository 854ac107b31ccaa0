//! Tests the installed services without systemd: starts their commands as it would.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use xtask_process::{Process, Signal};

use super::super::output;
use super::{Machine, WAIT_TIMEOUT, nodes};
use crate::cargo::Binaries;
use crate::local::{LocalCluster, Settings, free_port};

pub(super) const SETTINGS: &str = "/etc/raft-kv/config.toml";
const BACKUPS: &str = "/var/lib/raft-kv/backups";

/// A command as a service runs it, with its user.
fn command_of(machine: &Machine, service: &str) -> Result<Command> {
    let unit = machine.read(&format!("/usr/lib/systemd/system/{service}"))?;
    let setting = |name: &str| {
        let value = unit
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        value.with_context(|| format!("{service} has no {name}"))
    };

    let mut words = setting("ExecStart")?.split(' ');
    let program = words.next().unwrap_or_default();
    let mut command = machine.command_of(setting("User")?, program);
    command.args(words);
    Ok(command)
}

/// The command of the node, with another file for its settings.
pub(super) fn serve(machine: &Machine, settings: &str) -> Result<Command> {
    let original = command_of(machine, "raft-kv.service")?;

    let mut command = Command::new(original.get_program());
    ensure!(
        original.get_args().any(|word| word == SETTINGS),
        "{original:?}"
    );
    command.args(original.get_args().map(|word| {
        if word == SETTINGS {
            settings.as_ref()
        } else {
            word
        }
    }));
    Ok(command)
}

/// Writes settings for a node, as its operator does: starts with the example, and removes the `#`.
/// Returns the path.
pub(super) fn configure(machine: &Machine, id: usize, cluster: &str) -> Result<String> {
    let mut settings = machine.read(SETTINGS)?;
    for (name, value) in [("id", id.to_string()), ("cluster", format!("{cluster:?}"))] {
        let start = format!("#{name} = ");
        let line = settings.lines().find(|line| line.starts_with(&start));
        let line = line
            .with_context(|| format!("the example has no {name}"))?
            .to_owned();
        settings = settings.replace(&line, &format!("{name} = {value}"));
    }

    // A machine has one node. In this test, it has three.
    let settings = settings.replace(
        "/var/lib/raft-kv/node",
        &format!("/var/lib/raft-kv/node-{id}"),
    );

    let path = format!("/etc/raft-kv/node-{id}.toml");
    fs::write(machine.path(&path), settings)?;
    Ok(path)
}

/// Plays the part of systemd for a cluster of one node.
pub(super) fn check_systemd_notifications(machine: &Machine) -> Result<()> {
    let path = machine.path("/run/notify");
    let socket = UnixDatagram::bind(&path)?;
    // The node runs as another user.
    fs::set_permissions(&path, Permissions::from_mode(0o666))?;
    socket.set_read_timeout(Some(WAIT_TIMEOUT))?;

    let port = free_port()?;
    let settings = configure(machine, 9, &format!("9=localhost:{port}"))?;
    let mut node = serve(machine, &settings)?;
    node.env("NOTIFY_SOCKET", "/run/notify")
        .env("WATCHDOG_USEC", "300000");

    let mut node = Process::start(node.stdin(Stdio::null()).stderr(Stdio::null()))?;
    expect_notifications_in_order(&socket, &node)?;
    let status = node.wait(WAIT_TIMEOUT)?;
    ensure!(status.success(), "the node ended with {status}");

    fs::remove_dir_all(machine.path("/var/lib/raft-kv/node-9"))?;
    fs::remove_file(machine.path(&settings))?;
    Ok(())
}

/// Expects the messages of a node from its start to its end.
fn expect_notifications_in_order(socket: &UnixDatagram, node: &Process) -> Result<()> {
    let until = |wanted: &str| -> Result<()> {
        let mut message = [0; 256];
        while !message.starts_with(wanted.as_bytes()) {
            message = [0; 256];
            socket
                .recv(&mut message)
                .with_context(|| format!("no {wanted}"))?;
        }
        Ok(())
    };

    until("READY=1")?;
    until("STATUS=leader")?;
    until("WATCHDOG=1")?;

    // `systemctl reload` sends this. It must not end the node, even without certificates.
    node.signal(Signal::HUP)?;
    until("WATCHDOG=1")?;
    until("WATCHDOG=1")?;

    node.signal(Signal::TERM)?;
    until("STOPPING=1")
}

/// Upgrades the package while three nodes run, and then restarts one after the other.
pub(super) fn survives_upgrade(machine: &Machine, next: &Path) -> Result<()> {
    let binaries = Binaries::in_folder(&machine.path("/usr/bin"))?;
    let data_dir = machine.path("/var/lib/raft-kv");
    let mut cluster = LocalCluster::new(Settings::new(binaries, &data_dir, 3)?)?;

    let list = nodes::by_name(&cluster.bootstrap_list());
    let settings: Result<Vec<String>> = (1..=3).map(|id| configure(machine, id, &list)).collect();
    let settings = settings?;
    let command = |id: usize| serve(machine, settings.get(id - 1).context("no such node")?);

    nodes::start(&mut cluster, command)?;

    let old = cluster.pids();
    nodes::restart_under_load(&mut cluster, command, || {
        let shown = machine.install(next)?;
        ensure!(
            shown.contains("A running node was not restarted"),
            "{shown}"
        );
        check_binaries_installed(&old, false)
    })?;

    check_binaries_installed(&cluster.pids(), true)?;
    saves_backups(machine, &cluster)?;

    nodes::stop(&mut cluster)?;
    for settings in settings {
        fs::remove_file(machine.path(&settings))?;
    }
    Ok(())
}

/// Checks whether the binary of each process is still installed.
fn check_binaries_installed(processes: &[u32], installed: bool) -> Result<()> {
    for process in processes {
        let binary = fs::read_link(format!("/proc/{process}/exe"))?;
        let deleted = binary.to_string_lossy().ends_with(" (deleted)");
        ensure!(
            deleted != installed,
            "process {process} runs {}",
            binary.display()
        );
    }
    Ok(())
}

/// Runs the daily backup with nine old files, and one that belongs to somebody else.
fn saves_backups(machine: &Machine, cluster: &LocalCluster) -> Result<()> {
    let folder = machine.path(BACKUPS);
    fs::create_dir_all(&folder)?;
    for day in 1..=9 {
        fs::write(
            folder.join(format!("raft-kv-2020010{day}T000000Z.snap")),
            "old",
        )?;
    }
    fs::write(folder.join("mine.snap"), "mine")?;
    output(
        machine
            .command("chown")
            .args(["--recursive", "raft-kv:", BACKUPS]),
    )?;

    let endpoints = nodes::by_name(&cluster.endpoints().join(","));
    let mut backup = command_of(machine, "raft-kv-backup.service")?;
    output(backup.env("RAFT_ENDPOINTS", endpoints))?;

    let mut files = Vec::new();
    for file in fs::read_dir(&folder)? {
        files.push(file?.file_name().to_string_lossy().into_owned());
    }
    files.sort();
    let newest = files.last().context("there are no backups")?;
    // The seven newest backups stay, and so do the files of others.
    ensure!(
        files.len() == 8 && files.first().is_some_and(|name| name == "mine.snap"),
        "{files:?}"
    );
    ensure!(!newest.contains("-2020"), "nothing was saved: {files:?}");

    let newest = folder.join(newest).display().to_string();
    cluster
        .client()
        .run(&["snapshot", "verify", &newest])?
        .success()
        .map(drop)
}
