//! A cluster of server processes on this machine, with a controllable network between them.

use std::collections::BTreeMap;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Index;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail, ensure};
use xtask_process::{free_port, free_ports, hermetic_command};

use super::{Client, Echo, Forwarder, Journal, Node, NodeState, wait_for};
use crate::cargo::Binaries;

/// The possible ids of nodes.
const IDS: std::ops::RangeInclusive<u8> = 1..=9;

/// How many printed entries may wait for their receiver.
const ENTRIES_QUEUED_MAX: usize = 64;

/// How many log lines of each node a failed test prints.
const LINES_AFTER_PANIC: usize = 40;

/// Adds flags or environment variables to the command of the node with this id.
type Customization = Box<dyn Fn(u8, &mut Command) + Send + Sync>;

/// The settings of a cluster.
pub struct Settings {
    /// The binaries to run.
    pub binaries: Binaries,
    /// The parent of the data directories `n1`, `n2`, … of the nodes. They are created if needed.
    pub data_dir: PathBuf,
    /// The number of nodes, from 1 to 9.
    pub nodes: u8,
    /// The ports of the nodes on 127.0.0.1, in the order of their ids. Nodes can be added later if
    /// there are more ports than nodes.
    pub ports: Vec<u16>,
    /// Additional arguments for `raft-kv serve`.
    pub serve_arguments: Vec<String>,
    /// Whether the nodes are connected through the forwarder. It can disconnect them, but adds some
    /// latency.
    pub forwarded: bool,
    /// Where the nodes' logs go.
    pub echo: Echo,
}

impl Settings {
    /// Returns the settings for directly connected nodes on free ports, with default options.
    ///
    /// # Errors
    /// If there are not enough free ports.
    pub fn new(binaries: Binaries, data_dir: &Path, nodes: u8) -> Result<Settings> {
        Ok(Settings {
            binaries,
            data_dir: data_dir.to_owned(),
            nodes,
            ports: free_ports(nodes.into())?,
            serve_arguments: Vec::new(),
            forwarded: false,
            echo: Echo::Off,
        })
    }
}

/// A cluster, and the network between its nodes. `cluster[id]` is one of the nodes.
///
/// Dropping it kills all processes. During a panic, that also prints the end of their logs.
pub struct LocalCluster {
    settings: Settings,
    nodes: BTreeMap<u8, Node>,
    /// The nodes that bootstrap the cluster. Other nodes join it.
    initial_members: BTreeMap<u8, String>,
    /// The address that one node (first) uses to reach another (second).
    links: BTreeMap<(u8, u8), SocketAddr>,
    forwarder: Forwarder,
    /// Gets the log entries that the nodes print.
    entries: Option<SyncSender<String>>,
    customization: Customization,
}

impl LocalCluster {
    /// Prepares the nodes and the network, without starting a process.
    ///
    /// # Errors
    /// If the number of nodes is invalid, there are too few ports, or the forwarder cannot listen.
    pub fn new(settings: Settings) -> Result<LocalCluster> {
        ensure!(
            IDS.contains(&settings.nodes),
            "a cluster has one to {} nodes",
            IDS.end()
        );
        ensure!(
            settings.ports.len() >= usize::from(settings.nodes),
            "there are fewer ports than nodes"
        );

        let mut cluster = LocalCluster {
            nodes: BTreeMap::new(),
            initial_members: BTreeMap::new(),
            links: BTreeMap::new(),
            forwarder: Forwarder::new(),
            entries: None,
            customization: Box::new(|_, _| {}),
            settings,
        };

        for id in 1..=cluster.settings.nodes {
            let address = cluster.endpoint(id);
            cluster.initial_members.insert(id, address);
        }

        // Include nodes that an earlier run has added, and leave out those that it has removed.
        for id in IDS.take(cluster.settings.ports.len()) {
            let bootstraps = cluster.initial_members.contains_key(&id);
            let data_dir = cluster.data_dir(id);
            let removed = cluster.removed_dir(id);
            if data_dir.exists() || (bootstraps && !removed.exists()) {
                cluster.insert(id)?;
            }
        }

        Ok(cluster)
    }

    /// Calls `change` with the id and the command of each node that starts from now on. It can add
    /// flags and environment variables. It replaces the function of an earlier call.
    pub fn customize(&mut self, change: impl Fn(u8, &mut Command) + Send + Sync + 'static) {
        self.customization = Box::new(change);
    }

    /// Like [`customize`](Self::customize), and gives each node its directory in `certificates`, as
    /// `raft-cli certs` creates them.
    pub fn use_tls(&mut self, certificates: PathBuf) {
        self.customize(move |id, serve| {
            serve
                .arg("--tls-dir")
                .arg(certificates.join(format!("node-{id}")));
        });
    }

    /// Adds a node, and its connections to the others, without starting it.
    ///
    /// # Errors
    /// If the forwarder cannot listen, or the node's log cannot be written.
    pub fn insert(&mut self, id: u8) -> Result<()> {
        let others = IDS.zip(self.settings.ports.clone());
        for (to, port) in others.filter(|(to, _)| *to != id && self.settings.forwarded) {
            let target = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
            let address = self
                .forwarder
                .open(id, to, target)
                .context("the forwarder cannot listen")?;
            self.links.insert((id, to), address);
        }

        let journal = match self.settings.echo {
            Echo::Files => {
                let path = self.log_file(id);
                Journal::with_file(id, &path)
                    .with_context(|| format!("cannot write the log {}", path.display()))?
            }
            echo => Journal::new(id, echo),
        };

        let mut node = Node::new(journal);
        node.output.clone_from(&self.entries);
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Lets all nodes that start from now on print their log entries, as JSON lines. The caller
    /// must keep receiving them, or drop the receiver.
    pub fn watch_entries(&mut self) -> Receiver<String> {
        let (sender, lines) = mpsc::sync_channel(ENTRIES_QUEUED_MAX);
        for node in self.nodes.values_mut() {
            node.output = Some(sender.clone());
        }

        self.entries = Some(sender);
        lines
    }

    /// Starts a new node that waits to join, with the lowest free id and an empty directory.
    /// Returns the id.
    ///
    /// # Errors
    /// If no id or port is free, or the node cannot be started.
    pub fn add(&mut self) -> Result<u8> {
        let id = IDS
            .take(self.settings.ports.len())
            .find(|id| !self.nodes.contains_key(id))
            .context("there are as many nodes as there can be")?;

        self.insert(id)?;
        self.start(id)?;
        Ok(id)
    }

    /// Removes a node, and renames its directory.
    ///
    /// # Errors
    /// If there is no such node, or its directory cannot be renamed.
    pub fn remove(&mut self, id: u8) -> Result<()> {
        let node = self.node(id)?;
        if node.state() != NodeState::Down {
            node.ask_to_stop()?;
            if node.wait(Duration::from_secs(5)).is_err() {
                node.kill()?;
            }
        }

        let data_dir = self.data_dir(id);
        let aside = self.removed_dir(id);
        let _ = fs::remove_dir_all(&aside);
        fs::rename(&data_dir, &aside)
            .with_context(|| format!("cannot move {} aside", data_dir.display()))?;

        self.nodes.remove(&id);
        self.links.retain(|(from, _), _| *from != id);
        Ok(())
    }

    /// Gives a node another port for its next start. Neither the members nor the forwarder learn of
    /// that.
    ///
    /// # Errors
    /// If there is no such node, or no free port.
    pub fn change_port(&mut self, id: u8) -> Result<()> {
        let port = self.settings.ports.get_mut(usize::from(id).wrapping_sub(1));
        *port.with_context(|| format!("there is no node {id}"))? = free_port()?;
        Ok(())
    }

    /// The directory of a removed node.
    #[must_use]
    pub fn removed_dir(&self, id: u8) -> PathBuf {
        self.settings.data_dir.join(format!("n{id}.removed"))
    }

    /// The ids of all nodes.
    #[must_use]
    pub fn ids(&self) -> Vec<u8> {
        self.nodes.keys().copied().collect()
    }

    /// The process ids of the nodes that are not down.
    #[must_use]
    pub fn pids(&self) -> Vec<u32> {
        self.nodes.values().filter_map(Node::pid).collect()
    }

    /// The address of a node.
    #[must_use]
    pub fn endpoint(&self, id: u8) -> String {
        let port = self
            .settings
            .ports
            .get(usize::from(id).wrapping_sub(1))
            .copied()
            .unwrap_or(0);
        format!("127.0.0.1:{port}")
    }

    /// The addresses of all nodes.
    #[must_use]
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.keys().map(|id| self.endpoint(*id)).collect()
    }

    /// A client for all nodes.
    #[must_use]
    pub fn client(&self) -> Client {
        Client::new(&self.settings.binaries.client, self.endpoints())
    }

    /// A client that knows only one node.
    #[must_use]
    pub fn client_of(&self, id: u8) -> Client {
        self.client().with_endpoints(vec![self.endpoint(id)])
    }

    /// The network between the nodes.
    #[must_use]
    pub fn network(&self) -> &Forwarder {
        &self.forwarder
    }

    /// The directory of a node.
    #[must_use]
    pub fn data_dir(&self, id: u8) -> PathBuf {
        self.settings.data_dir.join(format!("n{id}"))
    }

    /// The log file of a node, with [`Echo::Files`].
    #[must_use]
    pub fn log_file(&self, id: u8) -> PathBuf {
        self.settings.data_dir.join(format!("n{id}.log"))
    }

    /// Finds a node.
    ///
    /// # Errors
    /// If there is no node with this id.
    pub fn node(&mut self, id: u8) -> Result<&mut Node> {
        let known = self
            .nodes
            .keys()
            .map(|id| format!("n{id}"))
            .collect::<Vec<_>>()
            .join(", ");
        self.nodes
            .get_mut(&id)
            .with_context(|| format!("there is no node {id}; there are {known}"))
    }

    /// The value of `--cluster`: the nodes that bootstrap the cluster, as `1=HOST:PORT,2=…`.
    #[must_use]
    pub fn bootstrap_list(&self) -> String {
        let member = |(id, address)| format!("{id}={address}");
        let members: Vec<String> = self.initial_members.iter().map(member).collect();
        members.join(",")
    }

    /// The arguments of a node's process, without those of [`customize`](Self::customize).
    #[must_use]
    pub fn serve_arguments(&self, id: u8) -> Vec<String> {
        // A node that was removed joins as a new member.
        let bootstraps = self.initial_members.contains_key(&id) && !self.removed_dir(id).exists();

        let mut arguments: Vec<String> = ["serve", "--exit-with-stdin", "--id"]
            .map(str::to_owned)
            .to_vec();
        arguments.push(id.to_string());
        arguments.extend(["--listen".to_owned(), self.endpoint(id)]);
        arguments.extend([
            "--data-dir".to_owned(),
            self.data_dir(id).display().to_string(),
        ]);

        if bootstraps {
            arguments.extend(["--cluster".to_owned(), self.bootstrap_list()]);
        } else {
            arguments.push("--join".to_owned());
        }

        let links = self.links.iter().filter(|((from, _), _)| *from == id);
        let links: Vec<_> = links
            .map(|((_, to), address)| format!("{to}={address}"))
            .collect();
        if !links.is_empty() {
            arguments.extend(["--dial-override".to_owned(), links.join(",")]);
        }

        if self.entries.is_some() {
            arguments.push("--print-entries".to_owned());
        }

        arguments.extend(self.settings.serve_arguments.iter().cloned());
        arguments
    }

    /// Starts a node.
    ///
    /// # Errors
    /// If it is already running, or cannot be started.
    pub fn start(&mut self, id: u8) -> Result<()> {
        self.start_with(id, &self.serve_arguments(id))
    }

    /// Starts a node with `--join`, because it has lost its directory.
    ///
    /// # Errors
    /// If it is already running, or cannot be started.
    pub fn start_to_join(&mut self, id: u8) -> Result<()> {
        let mut arguments = self.serve_arguments(id);
        if let Some(at) = arguments
            .iter()
            .position(|argument| argument == "--cluster")
        {
            arguments.splice(at..at + 2, ["--join".to_owned()]);
        }

        self.start_with(id, &arguments)
    }

    fn start_with(&mut self, id: u8, arguments: &[String]) -> Result<()> {
        let folder = &self.settings.data_dir;
        fs::create_dir_all(folder).with_context(|| format!("cannot make {}", folder.display()))?;

        let mut command = hermetic_command(&self.settings.binaries.server);
        (self.customization)(id, command.args(arguments));
        self.node(id)?.start_command(&mut command)
    }

    /// Starts all nodes that are down.
    ///
    /// # Errors
    /// If one cannot be started.
    pub fn start_all(&mut self) -> Result<()> {
        for id in self.ids() {
            if self.node(id)?.state() == NodeState::Down {
                self.start(id)?;
            }
        }
        Ok(())
    }

    /// Disconnects a node from all others. Clients can still reach it.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn isolate(&mut self, id: u8) -> Result<()> {
        self.node(id)?;
        self.forwarder.isolate(id);
        Ok(())
    }

    /// The processes that have ended unexpectedly since the last call.
    ///
    /// # Errors
    /// If the state of a process is unknown.
    pub fn reap_exited(&mut self) -> Result<Vec<(u8, ExitStatus)>> {
        let mut ended = Vec::new();
        for (id, node) in &mut self.nodes {
            ended.extend(node.reap()?.map(|status| (*id, status)));
        }
        Ok(ended)
    }

    /// Checks that no process has ended unexpectedly.
    ///
    /// # Errors
    /// If one has. The message has its last line.
    pub fn ensure_no_unexpected_exit(&mut self) -> Result<()> {
        if let Some((id, status)) = self.reap_exited()?.first() {
            let message = self
                .node(*id)?
                .journal
                .last_line()
                .unwrap_or_else(|| "it printed nothing".to_owned());
            bail!("n{id} ended by itself ({status}): {message}");
        }
        Ok(())
    }

    /// Waits until a leader has acknowledged a write.
    ///
    /// # Errors
    /// If that takes longer than `within`, or a node ends.
    pub fn wait_ready(&mut self, within: Duration) -> Result<()> {
        let begun = Instant::now();
        loop {
            // Use a short time limit, to notice soon if a node has ended.
            let attempt = self
                .client()
                .with_timeout(Duration::from_secs(2))
                .acknowledged_write();
            self.ensure_no_unexpected_exit()?;

            match attempt {
                Ok(()) => return Ok(()),
                Err(error) if begun.elapsed() >= within => {
                    return Err(error.context(format!(
                        "no write was acknowledged within {} s",
                        within.as_secs()
                    )));
                }
                Err(_) => {}
            }
        }
    }

    /// Asks all processes to stop. Those that still run after `grace`, or when `hurry`
    /// returns true, are killed. Returns the killed nodes.
    ///
    /// # Errors
    /// If a signal cannot be sent.
    pub fn stop_all(&mut self, grace: Duration, hurry: impl Fn() -> bool) -> Result<Vec<u8>> {
        for node in self
            .nodes
            .values_mut()
            .filter(|node| node.state() != NodeState::Down)
        {
            node.ask_to_stop()?;
        }

        // If this fails, some processes are still running, and are killed below.
        let _ = wait_for("the nodes to end", grace, || {
            self.reap_exited()?;
            let left = self
                .nodes
                .values()
                .filter(|node| node.state() != NodeState::Down)
                .count();
            if left == 0 || hurry() {
                Ok(())
            } else {
                Err(anyhow!("{left} still run"))
            }
        });

        let mut killed = Vec::new();
        for (id, node) in &mut self.nodes {
            if node.state() != NodeState::Down {
                node.kill()?;
                killed.push(*id);
            }
        }
        Ok(killed)
    }

    /// The last lines of each node, for the report of a failure.
    #[must_use]
    pub fn journals(&self, lines: usize) -> String {
        let mut text = String::new();
        for (id, node) in &self.nodes {
            let kept = node.journal.lines();
            for line in kept.iter().skip(kept.len().saturating_sub(lines)) {
                text.push_str(&format!("n{id} | {line}\n"));
            }
        }
        text
    }
}

impl Index<u8> for LocalCluster {
    type Output = Node;

    fn index(&self, id: u8) -> &Node {
        self.nodes.get(&id).expect("the cluster has this node")
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.journals(LINES_AFTER_PANIC));
        }
    }
}
