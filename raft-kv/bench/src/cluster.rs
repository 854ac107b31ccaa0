//! Runs a cluster of any side on this machine, with the default settings of its program.

use std::fmt::{self, Display, Formatter};
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use raft_kv_client::{Client, Options, raw};
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use xtask_http::Http;
use xtask_process::{Process, free_ports, usage};

use crate::backend::{Backend, Etcd};
use crate::link::Link;
use crate::load::Connection;
use crate::run::{self, Run};
use crate::server::Server;

const ETCD_SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
const ASK_WITHIN: Duration = Duration::from_secs(2);
const READY_WITHIN: Duration = Duration::from_secs(60);
/// The time limit for a request of the load generator.
const REQUEST_WITHIN: Duration = Duration::from_secs(10);
/// Above this size of values, etcd gets a larger quota than its default of 2 GiB, because it keeps
/// all versions of a key.
const LARGE_VALUE_BYTES: usize = 4096;

/// What is measured. In a ratio, the earlier side is divided by the later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    RaftKv,
    /// An earlier build of raft-kv.
    Before,
    /// raft-kv with certificates.
    Tls,
    Etcd,
    /// The physical limit of the machine. It has no [`Cluster`].
    Limit,
}

impl Display for Side {
    fn fmt(&self, out: &mut Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Side::RaftKv => "raft-kv",
            Side::Before => "before",
            Side::Tls => "with TLS",
            Side::Etcd => "etcd",
            Side::Limit => "limit",
        })
    }
}

/// The status of a node.
struct View {
    leads: bool,
    applied: u64,
    /// The syncs of its log. etcd has them only in its metrics.
    syncs: u64,
}

struct Node {
    client_port: u16,
    /// Only etcd has a second port.
    peer_port: u16,
    /// Where the other nodes reach it.
    peer_address: SocketAddr,
    server: Option<Server>,
}

impl Node {
    fn new(side: Side, ports: &[u16], link: &Link) -> Result<Self> {
        let (client_port, peer_port) = (ports[0], ports[1]);
        let for_peers = match side {
            Side::Etcd => peer_port,
            _ => client_port,
        };

        Ok(Self {
            client_port,
            peer_port,
            peer_address: link.address_of(for_peers)?,
            server: None,
        })
    }
}

/// The processes of a cluster. Dropping it kills them.
pub(crate) struct Cluster<'a> {
    run: &'a Run,
    side: Side,
    dir: PathBuf,
    nodes: Vec<Node>,
    link: Link,
    /// The number of nodes that have formed the cluster. Later ones join it.
    initial_nodes: usize,
    /// More options for our nodes.
    options: Vec<String>,
    large_values: bool,
    /// Requests the status of our nodes. None for etcd.
    asker: Option<Client>,
}

impl Cluster<'_> {
    /// Starts `nodes` nodes with empty directories, and waits for a leader.
    pub(crate) async fn start(
        run: &Run,
        side: Side,
        nodes: usize,
        value_size: usize,
    ) -> Result<Cluster<'_>> {
        let dir = run.data_dir().join(format!("{side:?}"));
        run::empty(&dir)?;
        let initial_nodes = nodes;
        let ports = free_ports(nodes * 2)?;
        let link = Link::new(run);
        let nodes = ports
            .chunks_exact(2)
            .map(|ports| Node::new(side, ports, &link));
        let mut cluster = Cluster {
            run,
            side,
            dir,
            nodes: nodes.collect::<Result<_>>()?,
            link,
            initial_nodes,
            options: Vec::new(),
            large_values: value_size > LARGE_VALUE_BYTES,
            asker: None,
        };
        if side != Side::Etcd {
            let options = cluster.options(ASK_WITHIN);
            cluster.asker = Some(Client::connect(cluster.endpoints(), options)?);
        }
        cluster.start_all()?;
        cluster.leader_within(READY_WITHIN).await?;
        Ok(cluster)
    }

    pub(crate) fn start_all(&mut self) -> Result<()> {
        (0..self.nodes.len()).try_for_each(|node| self.start_node(node))
    }

    /// Starts a node that is not running.
    pub(crate) fn start_node(&mut self, node: usize) -> Result<()> {
        self.start_under(node, "")
    }

    /// Kills all nodes, and starts them with these options in addition to the usual ones.
    pub(crate) fn restart_with(&mut self, options: Vec<String>) -> Result<()> {
        (0..self.len()).for_each(|node| self.kill(node));
        self.options = options;
        self.start_all()
    }

    /// Starts a new node of raft-kv, and adds it as a learner. Returns its number.
    pub(crate) fn add_node(&mut self) -> Result<usize> {
        // The running nodes would dial its real address.
        ensure!(
            !self.run.has_link(),
            "this part adds a node, so it cannot have --round-trip or --bandwidth"
        );

        let node = self.len();
        let endpoints = self.endpoints().join(",");
        self.nodes
            .push(Node::new(self.side, &free_ports(2)?, &self.link)?);
        self.start_node(node)?;

        let mut add = Command::new(&self.run.programs.raft_cli);
        add.args(["--endpoints", &endpoints, "member", "add"]);
        add.args([(node + 1).to_string(), self.endpoint(node)]);
        let output = add.output().context("cannot run raft-cli")?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot add a node: {error}");
        Ok(node)
    }

    /// Restarts a node so that each of its syncs takes longer, and waits until it has caught up.
    pub(crate) async fn restart_with_slow_disk(
        &mut self,
        node: usize,
        delay: Duration,
    ) -> Result<()> {
        let applied = self.applied(node).await?;
        self.kill(node);
        // With -D, the server is the child of this process, and strace ends with it.
        let strace = format!(
            "strace -D -f -qq --seccomp-bpf -o /dev/null -e signal=none -e trace=fdatasync \
             -e inject=fdatasync:delay_enter={}",
            delay.as_micros()
        );
        self.start_under(node, &strace)?;
        let begun = Instant::now();
        while !self.applied(node).await.is_ok_and(|now| now >= applied) {
            self.leader_within(READY_WITHIN).await?;
            ensure!(
                begun.elapsed() < READY_WITHIN,
                "the slow node does not catch up"
            );
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    pub(crate) fn server(&self, node: usize) -> Result<&Server> {
        let server = self.nodes[node].server.as_ref();
        server.context("the node does not run")
    }

    /// Keeps every processor busy, until the result is dropped.
    pub(crate) fn overload_machine(&self) -> Result<Vec<Server>> {
        let arguments = ["-c", "while :; do :; done"].map(String::from);
        let log = self.dir.join("overload.log");
        (0..std::thread::available_parallelism()?.get())
            .map(|_| Server::start("", Path::new("sh"), &arguments, &log))
            .collect()
    }

    /// Transfers leadership to a node.
    pub(crate) async fn move_leader(&mut self, to: usize) -> Result<()> {
        let begun = Instant::now();
        loop {
            let leader = self.leader_within(READY_WITHIN).await?;
            if leader == to {
                return Ok(());
            }
            ensure!(begun.elapsed() < READY_WITHIN, "leadership does not move");
            // Both sides have etcd's API. The transfer fails while the target is far behind.
            let connect = |node| Etcd::connect(self.endpoint(node), REQUEST_WITHIN);
            let status = connect(to).await?.status().await?;
            let id = status.header.context("the status has no header")?.member_id;
            let _ = connect(leader).await?.move_leader(id).await;
        }
    }

    /// Starts a node as the argument of another command, which may be empty.
    fn start_under(&mut self, node: usize, wrapper: &str) -> Result<()> {
        let program = self.run.program(self.side);
        let arguments = match self.side {
            Side::Etcd => self.etcd_arguments(node),
            _ => self.raft_kv_arguments(node),
        };
        let log = self.dir.join(format!("n{}.log", node + 1));
        let server = Server::start(wrapper, &program, &arguments, &log)?;
        self.nodes[node].server = Some(server);
        Ok(())
    }

    fn raft_kv_arguments(&self, node: usize) -> Vec<String> {
        let members: Vec<String> = (1..)
            .zip(&self.nodes)
            .map(|(id, node)| format!("{id}={}", node.peer_address))
            .collect();
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--id={}", node + 1),
            format!("--listen={}", self.endpoint(node)),
            format!("--data-dir={}", self.data_dir(node)),
        ];
        arguments.push(if node < self.initial_nodes {
            format!("--cluster={}", members[..self.initial_nodes].join(","))
        } else {
            "--join".to_owned()
        });
        arguments.extend(self.options.iter().cloned());
        if self.side == Side::Tls {
            let dir = self.run.certificate(&format!("node-{}", node + 1));
            arguments.push(format!("--tls-dir={}", dir.display()));
        }
        arguments
    }

    fn etcd_arguments(&self, node: usize) -> Vec<String> {
        let peers: Vec<String> = (1..)
            .zip(&self.nodes)
            .map(|(id, node)| format!("n{id}=http://{}", node.peer_address))
            .collect();
        let client_url = format!("http://{}", self.endpoint(node));
        let peer_url = format!("http://127.0.0.1:{}", self.nodes[node].peer_port);
        let peer_address = self.nodes[node].peer_address;
        let mut arguments = vec![
            format!("--name=n{}", node + 1),
            format!("--data-dir={}", self.data_dir(node)),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls=http://{peer_address}"),
            format!("--initial-cluster={}", peers.join(",")),
        ];
        // The benchmark overwrites keys, so large values would soon exceed the default quota.
        if self.large_values {
            arguments.push(format!("--quota-backend-bytes={}", 8_u64 << 30));
        }
        arguments
    }

    fn data_dir(&self, node: usize) -> String {
        self.dir
            .join(format!("n{}", node + 1))
            .display()
            .to_string()
    }

    fn endpoint(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.nodes[node].client_port)
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        (0..self.nodes.len())
            .map(|node| self.endpoint(node))
            .collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.nodes.len()
    }

    /// The options of our clients.
    fn options(&self, timeout: Duration) -> Options {
        let mut options = Options::default();
        options.timeout = timeout;
        options.tls_dir = (self.side == Side::Tls).then(|| self.run.certificate("bench"));
        options
    }

    /// Opens connections to the leader.
    pub(crate) async fn connect(&mut self, connections: u32) -> Result<Vec<Backend>> {
        let leader = self.leader_within(READY_WITHIN).await?;
        let mut backends = Vec::new();
        for _ in 0..connections {
            backends.push(self.connect_to(leader, REQUEST_WITHIN).await?);
        }
        Ok(backends)
    }

    /// Creates clients of raft-kv's own protocol, each with its own connection.
    pub(crate) fn own_clients(&self, count: u32) -> Result<Vec<Client>> {
        let connect = |_| {
            Ok(Client::connect(
                self.endpoints(),
                self.options(REQUEST_WITHIN),
            )?)
        };
        (0..count).map(connect).collect()
    }

    /// Opens a connection. Our client finds the leader itself. The client of etcd stays with this
    /// node.
    pub(crate) async fn connect_to(&self, node: usize, timeout: Duration) -> Result<Backend> {
        if self.side == Side::Etcd {
            Ok(Backend::Etcd(
                Etcd::connect(self.endpoint(node), timeout).await?,
            ))
        } else {
            Ok(Backend::RaftKv(Client::connect(
                self.endpoints(),
                self.options(timeout),
            )?))
        }
    }

    /// Waits for a leader, and returns the number of its node.
    ///
    /// # Errors
    /// If no node leads within this time, or a server has ended.
    pub(crate) async fn leader_within(&mut self, within: Duration) -> Result<usize> {
        let begun = Instant::now();
        loop {
            for node in &mut self.nodes {
                node.server.as_mut().map_or(Ok(()), Server::check)?;
            }
            for node in 0..self.nodes.len() {
                if self.nodes[node].server.is_some()
                    && self.view(node).await.is_ok_and(|view| view.leads)
                {
                    return Ok(node);
                }
            }
            ensure!(
                begun.elapsed() < within,
                "no node of {} leads after {within:?}",
                self.side
            );
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// The index up to which a node has applied the log.
    pub(crate) async fn applied(&self, node: usize) -> Result<u64> {
        Ok(self.view(node).await?.applied)
    }

    /// How often all nodes have synced their logs.
    pub(crate) async fn syncs(&self) -> Result<f64> {
        let mut all = 0.0;
        for node in 0..self.nodes.len() {
            all += match self.side {
                Side::Etcd => self.metric(node, ETCD_SYNCS).await?,
                _ => self.view(node).await?.syncs as f64,
            };
        }
        Ok(all)
    }

    /// The sum of a node's metrics with this name. It needs a node without TLS.
    pub(crate) async fn metric(&self, node: usize, name: &str) -> Result<f64> {
        let endpoint = self.endpoint(node);
        let http = Http::plain(&endpoint);
        let response = spawn_blocking(move || http.get("/metrics")).await?;
        let response = response.with_context(|| format!("{endpoint} does not send its metrics"))?;
        let text = response.text();

        let values = text.lines().filter_map(|line| {
            let rest = line
                .strip_prefix(name)
                .filter(|it| it.starts_with([' ', '{']))?;
            rest.rsplit(' ').next()?.parse::<f64>().ok()
        });
        let sum = values.reduce(|sum, value| sum + value);
        sum.with_context(|| format!("{endpoint} has no metric {name}"))
    }

    async fn view(&self, node: usize) -> Result<View> {
        let endpoint = self.endpoint(node);
        if let Some(asker) = &self.asker {
            let status = raw::status(&asker.timeout(ASK_WITHIN), &endpoint).await;
            let status = status.map_err(|answer| anyhow!("{endpoint}: {answer:?}"))?;
            return Ok(View {
                leads: status.is_leader(),
                applied: status.applied,
                syncs: status.syncs,
            });
        }
        let status = Etcd::connect(endpoint, ASK_WITHIN).await?.status().await?;
        let me = status.header.map_or(0, |header| header.member_id);
        Ok(View {
            // Without a leader, etcd reports the leader 0.
            leads: me != 0 && status.leader == me,
            applied: status.raft_applied_index,
            syncs: 0,
        })
    }

    /// The processor time of all nodes together.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        let each = self.processes().map(Process::id).map(usage::processor_time);
        Ok(each.sum::<io::Result<Duration>>()?.as_secs_f64())
    }

    /// The average memory of a node.
    pub(crate) fn resident_mib(&self) -> Result<f64> {
        let each = self.processes().map(Process::id).map(usage::resident_kib);
        let kib = each.sum::<io::Result<u64>>()?;
        Ok(kib as f64 / 1024.0 / self.len() as f64)
    }

    /// Suspends all processes until [`resume`](Cluster::resume).
    pub(crate) fn pause(&self) -> Result<()> {
        Ok(self.processes().try_for_each(Process::pause)?)
    }

    /// Resumes all processes, and waits until the leader has acknowledged a write.
    pub(crate) async fn resume(&mut self) -> Result<()> {
        self.processes().try_for_each(Process::resume)?;
        let begun = Instant::now();
        loop {
            let leader = self.leader_within(READY_WITHIN).await?;
            let mut backend = self.connect_to(leader, ASK_WITHIN).await?;
            // This key is higher than all measured ones.
            let written = backend.put(u64::from(u32::MAX), b"settled".to_vec()).await;
            backend.close().await;
            match written {
                Ok(_) => return Ok(()),
                Err(failed) => ensure!(
                    begun.elapsed() < READY_WITHIN,
                    "no write was acknowledged after a pause: {}",
                    failed.message
                ),
            }
        }
    }

    /// The processes of the nodes that run.
    pub(crate) fn processes(&self) -> impl Iterator<Item = &Process> {
        let servers = self.nodes.iter().filter_map(|node| node.server.as_ref());
        servers.map(|server| &server.process)
    }

    /// Kills a node (SIGKILL), and waits until it has ended.
    pub(crate) fn kill(&mut self, node: usize) {
        self.nodes[node].server = None;
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[test]
    fn a_node_knows_no_address_that_bypasses_the_link() {
        let run = Run::parse_from(["bench", "--raft-kv=x", "--raft-cli=x", "--round-trip=50"]);
        let link = Link::new(&run);
        let nodes = [[701, 702], [703, 704]].map(|it| Node::new(Side::RaftKv, &it, &link).unwrap());
        let cluster = Cluster {
            run: &run,
            side: Side::RaftKv,
            dir: PathBuf::new(),
            nodes: nodes.into(),
            link,
            initial_nodes: 2,
            options: Vec::new(),
            large_values: false,
            asker: None,
        };

        let arguments = cluster.raft_kv_arguments(0).join(",");
        let words: Vec<&str> = arguments.split([',', '=']).collect();

        assert!(words.contains(&&*cluster.nodes[1].peer_address.to_string()));
        assert!(!words.contains(&&*cluster.endpoint(1)), "{arguments}");
    }
}
