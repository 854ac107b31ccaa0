//! Runs a cluster with the commands that a package or an image has for its nodes.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::WAIT_TIMEOUT;
use crate::local::{CliOutput, Client, LocalCluster};
use crate::writers::Writers;

/// How many writes show that the cluster works.
const WRITES: u64 = 50;

/// How many log lines of each node an error has.
const LOG_LINES: usize = 100;

/// Replaces the IP addresses in a list with a host name, so that the binaries have to resolve it.
pub(super) fn by_name(addresses: &str) -> String {
    addresses.replace("127.0.0.1", "localhost")
}

fn client(cluster: &LocalCluster) -> Client {
    let endpoints = cluster
        .endpoints()
        .iter()
        .map(|address| by_name(address))
        .collect();
    let client = cluster.client().with_endpoints(endpoints);
    client.with_timeout(WAIT_TIMEOUT)
}

/// Starts all nodes, and waits until the cluster works. `command` gets the id of a node.
pub(super) fn start(
    cluster: &mut LocalCluster,
    command: impl Fn(usize) -> Result<Command>,
) -> Result<()> {
    for id in cluster.ids() {
        cluster.node(id)?.start_command(&mut command(id.into())?)?;
    }

    let written = client(cluster).acknowledged_write();
    written.with_context(|| cluster.journals(LOG_LINES))
}

/// Calls `before`, and then restarts one node after the other, all while clients write. Afterwards,
/// every acknowledged write must be there.
pub(super) fn restart_under_load(
    cluster: &mut LocalCluster,
    command: impl Fn(usize) -> Result<Command>,
    before: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let client = client(cluster);
    let writers = Writers::start(&client, "restart-", 4)?;
    writers.wait_acknowledged(WRITES, WAIT_TIMEOUT)?;
    before()?;
    cluster.ensure_no_unexpected_exit()?;

    for id in cluster.ids() {
        let node = cluster.node(id)?;
        node.stop(WAIT_TIMEOUT).context(format!("node {id}"))?;
        node.start_command(&mut command(id.into())?)?;

        let wait = ["health", "--all", "--wait", "50s"];
        let health = client.run(&wait).and_then(CliOutput::success);
        health.with_context(|| cluster.journals(LOG_LINES))?;
        writers.wait_acknowledged(WRITES, WAIT_TIMEOUT)?;
    }

    let verdict = writers.check(&client)?;
    println!("          {verdict:?}");
    Ok(())
}

/// Stops all nodes with SIGTERM.
pub(super) fn stop(cluster: &mut LocalCluster) -> Result<()> {
    let killed = cluster.stop_all(WAIT_TIMEOUT, || false)?;
    ensure!(killed.is_empty(), "the nodes {killed:?} do not stop");
    Ok(())
}
