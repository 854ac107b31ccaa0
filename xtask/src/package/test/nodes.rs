//! Three nodes that are started by different commands.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::WAIT_TIMEOUT;
use crate::local::{CliOutput, Client, Echo, Journal, Node, free_ports};
use crate::writers::Writers;

/// How many writes show that the cluster works.
const WRITES: u64 = 50;

pub(super) struct Nodes {
    nodes: Vec<Node>,
    pub(super) client: Client,
    pub(super) endpoints: Vec<String>,
}

impl Nodes {
    /// Prepares three nodes, without starting them.
    pub(super) fn prepare(client: &Path) -> Result<Nodes> {
        let ports = free_ports(3)?;
        let endpoints: Vec<String> = ports
            .iter()
            .map(|port| format!("localhost:{port}"))
            .collect();

        Ok(Nodes {
            nodes: (1..=3)
                .map(|id| Node::new(Journal::new(id, Echo::Off)))
                .collect(),
            client: Client::new(client, endpoints.clone()).with_timeout(WAIT_TIMEOUT),
            endpoints,
        })
    }

    /// The list of all nodes, for their settings.
    pub(super) fn list(&self) -> String {
        let members = (1..).zip(&self.endpoints);
        let members = members.map(|(id, address)| format!("{id}={address}"));
        members.collect::<Vec<_>>().join(",")
    }

    /// Starts all nodes, and waits until the cluster works. `command` gets the id of a node.
    pub(super) fn start(&mut self, command: impl Fn(usize) -> Result<Command>) -> Result<()> {
        for (id, node) in (1..).zip(&mut self.nodes) {
            node.start_command(&mut command(id)?)?;
        }
        self.client
            .acknowledged_write()
            .with_context(|| self.logs())
    }

    /// Restarts one node after the other while clients write. Afterwards, every acknowledged write
    /// must be there.
    pub(super) fn restart_under_load(
        &mut self,
        command: impl Fn(usize) -> Result<Command>,
        between: impl FnOnce(&Nodes) -> Result<()>,
    ) -> Result<()> {
        let writers = Writers::start(&self.client, "restart-", 4)?;
        writers.wait_acknowledged(WRITES, WAIT_TIMEOUT)?;
        between(self)?;

        for id in 1..=self.nodes.len() {
            let node = self.nodes.get_mut(id - 1).context("no such node")?;
            node.ask_to_stop()?;
            let status = node.wait(WAIT_TIMEOUT)?;
            ensure!(status.success(), "node {id} ended with {status}");

            node.start_command(&mut command(id)?)?;
            let wait = ["health", "--all", "--wait", "50s"];
            let health = self.client.run(&wait).and_then(CliOutput::success);
            health.with_context(|| self.logs())?;
            writers.wait_acknowledged(WRITES, WAIT_TIMEOUT)?;
        }

        let verdict = writers.check(&self.client)?;
        println!("          {verdict:?}");
        Ok(())
    }

    /// The ids of the processes.
    pub(super) fn processes(&self) -> Vec<u32> {
        self.nodes.iter().filter_map(Node::pid).collect()
    }

    /// Stops all nodes.
    pub(super) fn stop(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.ask_to_stop()?;
        }
        for node in &mut self.nodes {
            node.wait(WAIT_TIMEOUT)?;
        }
        Ok(())
    }

    fn logs(&self) -> String {
        let lines = self.nodes.iter().flat_map(|node| node.journal.lines());
        lines.collect::<Vec<_>>().join("\n")
    }
}
