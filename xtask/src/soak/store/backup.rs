//! Saves a backup under load, restores it on a node of its own, and compares that with the cluster.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use xtask_process::hermetic_command;

use super::clients::Clients;
use super::protocol::number;
use super::{ledger, native_client, users};
use crate::abort::WAIT_TIMEOUT;
use crate::local::{Journal, Node};
use crate::soak::cluster::{Cluster, run_cli_json};
use crate::soak::lock;

pub(crate) fn restore_and_compare(cluster: &Cluster, clients: &Clients) -> Result<()> {
    cluster.announce("save and restore a backup");
    let folder = cluster.folder.join("restored");
    fs::create_dir(&folder)?;
    let file = folder.join("backup.snap");

    let acknowledged = clients.acknowledged();
    let history = lock(&clients.history);
    let saved = run_cli_json(
        &cluster.client("admin"),
        &["snapshot", "save", &file.to_string_lossy()],
    )?;
    let revision = number(&saved, "/revision")?;
    let original = cluster.admin(&format!(
        "range --prefix {} --rev {revision}",
        ledger::PREFIX
    ))?;
    drop(history);

    let address = format!("127.0.0.1:{}", cluster.spare_port);
    let node = restore(cluster, &file, &address)?;
    let client = cluster.client(users::NATIVE).with_endpoints(vec![address]);
    let restored = native_client::items(&run_cli_json(
        &client,
        &["range", "--prefix", ledger::PREFIX],
    )?)?;

    ledger::audit(&restored, &acknowledged).context("in the restored backup")?;
    ensure!(
        restored == native_client::items(&original)?,
        "the restored backup differs from the cluster at revision {revision}"
    );
    users::ensure_rejected(&client, &["get", "secret"]).context("in the restored backup")?;

    drop(node);
    fs::remove_dir_all(folder)?;
    cluster.cases.add("backups restored", 1);
    Ok(())
}

/// Starts a cluster of one node, with its files beside the backup.
fn restore(cluster: &Cluster, backup: &Path, address: &str) -> Result<Node> {
    let command = |verb| {
        let mut command = hermetic_command(&cluster.binaries.server);
        command.args([verb, "--id=1", &format!("--cluster=1={address}")]);
        command.arg("--data-dir").arg(backup.with_file_name("data"));
        command
    };
    let log = backup.with_file_name("node.log");
    let mut node = Node::new(Journal::with_file(1, &log)?);

    node.start_command(command("restore").arg(backup))?;
    let status = node.wait(WAIT_TIMEOUT)?;
    ensure!(
        status.success(),
        "the restore has ended with {status}; see {}",
        log.display()
    );

    let tls_dir = cluster.certificates.of_node(1);
    node.start_command(
        command("serve")
            .args(["--exit-with-stdin", "--tls-dir"])
            .arg(tls_dir),
    )?;
    Ok(node)
}
