//! Runs a cluster of any side on this machine, with the default settings of its binary.

use std::fmt::{self, Display, Formatter};
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net as unix;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use nix::time::clock_getcpuclockid;
use nix::unistd::Pid;
use raft_kv_client::access::ADMIN;
use raft_kv_client::{Client, Options, raw};
use tokio::net::UnixDatagram;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use xtask_cluster::cargo::Binaries;
use xtask_cluster::local::{Echo, LocalCluster, Settings};
use xtask_process::{free_port, free_ports, usage};
use xtask_testing::http::Http;

use crate::backend::{Backend, Etcd};
use crate::load::Connection;
use crate::processes::tied_command;
use crate::run::{self, Run};
use crate::zookeeper;

const ETCD_SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// The time limit for a node to receive a large state.
pub(crate) const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);
/// The time limit for a request of the load generator.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Above this size of values, etcd gets a larger quota than its default of 2 GiB, because it keeps
/// all versions of a key.
const LARGE_VALUE_BYTES: usize = 4096;

/// A system that is measured. In a ratio, the earlier side is divided by the later one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Side {
    RaftKv,
    /// An earlier build of raft-kv.
    Before,
    /// raft-kv with certificates.
    Tls,
    Etcd,
    /// Only for locks.
    ZooKeeper,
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
            Side::ZooKeeper => "ZooKeeper",
            Side::Limit => "limit",
        })
    }
}

/// The status of a node.
struct NodeView {
    is_leader: bool,
    applied: u64,
    /// The number of log syncs. 0 for etcd, which has this number only in its metrics.
    syncs: u64,
}

/// The port on which a node of etcd or ZooKeeper serves the other nodes.
struct PeerPort {
    listen: SocketAddr,
    /// The address that the other nodes dial. With `--round-trip`, it belongs to the forwarder.
    advertised: SocketAddr,
}

/// The processes of a cluster. Dropping it kills them. Nodes are numbered from 0.
pub(crate) struct Cluster<'a> {
    run: &'a Run,
    side: Side,
    local: LocalCluster,
    /// The number of nodes that bootstrap the cluster. Later ones join it.
    initial_nodes: usize,
    /// The peer port of each node of etcd or ZooKeeper. Empty for raft-kv.
    peer_ports: Vec<PeerPort>,
    /// ZooKeeper has a third port for its elections.
    election_ports: Vec<u16>,
    has_tls: bool,
    /// With TLS, each node of etcd has two more ports: for gRPC with TLS, and for HTTP. Without the
    /// second, gRPC would go through Go's slower HTTP server.
    etcd_tls_ports: Vec<u16>,
    /// More options for our nodes.
    options: Vec<String>,
    large_values: bool,
    /// The client that requests the status of our nodes. `None` for the other sides.
    status_client: Option<Client>,
}

impl Cluster<'_> {
    /// Starts `nodes` nodes with empty directories, and waits for a leader.
    pub(crate) async fn start(
        run: &Run,
        side: Side,
        nodes: usize,
        value_size: usize,
    ) -> Result<Cluster<'_>> {
        Cluster::launch(run, side, nodes, value_size, side == Side::Tls).await
    }

    /// Like [`start`](Self::start), with three nodes that any side's clients reach by TLS.
    pub(crate) async fn start_with_tls(run: &Run, side: Side) -> Result<Cluster<'_>> {
        Cluster::launch(run, side, 3, run.value_size, true).await
    }

    async fn launch(
        run: &Run,
        side: Side,
        nodes: usize,
        value_size: usize,
        has_tls: bool,
    ) -> Result<Cluster<'_>> {
        let dir = run.data_dir().join(format!("{side:?}"));
        run::empty(&dir)?;
        let local = LocalCluster::new(Settings {
            binaries: Binaries {
                server: run.binary(side),
                client: run.programs.raft_cli.clone(),
            },
            data_dir: dir,
            nodes: nodes.try_into()?,
            // One node can be added.
            ports: free_ports(nodes + 1)?,
            serve_arguments: Vec::new(),
            forwarded: run.has_distance(),
            echo: Echo::Files,
        })?;
        let round_trip = Duration::from_millis(run.round_trip.into());
        local.network().delay(round_trip / 2);

        let mut cluster = Cluster {
            run,
            side,
            local,
            initial_nodes: nodes,
            peer_ports: Vec::new(),
            election_ports: free_ports(if side == Side::ZooKeeper { nodes } else { 0 })?,
            has_tls,
            etcd_tls_ports: free_ports(if has_tls && side == Side::Etcd {
                2 * nodes
            } else {
                0
            })?,
            options: Vec::new(),
            large_values: value_size > LARGE_VALUE_BYTES,
            status_client: None,
        };
        if matches!(side, Side::Etcd | Side::ZooKeeper) {
            (0..nodes).try_for_each(|node| cluster.open_peer_port(node))?;
        } else {
            let options = cluster.options(STATUS_TIMEOUT);
            cluster.status_client = Some(Client::connect(cluster.endpoints(), options)?);
        }

        cluster.start_all()?;
        cluster.wait_for_leader(READY_TIMEOUT).await?;
        Ok(cluster)
    }

    fn open_peer_port(&mut self, node: usize) -> Result<()> {
        let listen = (Ipv4Addr::LOCALHOST, free_port()?).into();
        let advertised = if self.run.has_distance() {
            // All peers of an etcd use the same address, so the forwarder knows no sender.
            self.local.network().open(id(node), id(node), listen)?
        } else {
            listen
        };
        self.peer_ports.push(PeerPort { listen, advertised });
        Ok(())
    }

    pub(crate) fn start_all(&mut self) -> Result<()> {
        (0..self.len()).try_for_each(|node| self.start_node(node))
    }

    /// Starts a node that is not running.
    pub(crate) fn start_node(&mut self, node: usize) -> Result<()> {
        self.start_under(node, "")
    }

    /// Kills all nodes, and starts them with these options in addition to the usual ones.
    pub(crate) fn restart_with(&mut self, options: Vec<String>) -> Result<()> {
        (0..self.len()).try_for_each(|node| self.kill(node))?;
        self.options = options;
        self.start_all()
    }

    /// Starts a new node, and adds it as a learner. Returns its number.
    pub(crate) async fn add_node(&mut self) -> Result<usize> {
        let node = self.len();
        let members = self.local.client();
        self.local.insert(id(node))?;

        if self.side == Side::Etcd {
            // etcd starts only if it is a member already.
            self.open_peer_port(node)?;
            let peer_url = format!("http://{}", self.peer_ports[node].advertised);
            let member = Etcd::connect(self.endpoint(0), REQUEST_TIMEOUT).await?;
            member.add_learner(peer_url).await?;
            self.start_node(node)?;
        } else {
            self.start_node(node)?;
            let added =
                members.run(&["member", "add", &id(node).to_string(), &self.endpoint(node)])?;
            added.success().context("cannot add a node")?;
        }
        Ok(node)
    }

    /// Restarts a node so that each of its syncs takes longer, and waits until it has caught up.
    pub(crate) async fn restart_with_slow_disk(
        &mut self,
        node: usize,
        delay: Duration,
    ) -> Result<()> {
        // With -D, the server is the child of this process, and strace ends with it.
        let strace = format!(
            "strace -D -f -qq --seccomp-bpf -o /dev/null -e signal=none -e trace=fdatasync \
             -e inject=fdatasync:delay_enter={}",
            delay.as_micros()
        );
        self.restart_under(node, &strace).await
    }

    /// Restarts a node with another group id, which needs root. Waits until it has caught up.
    pub(crate) async fn restart_in_group(&mut self, node: usize, group: u32) -> Result<()> {
        let setpriv = format!("setpriv --regid {group} --clear-groups --pdeathsig keep");
        let restarted = self.restart_under(node, &setpriv).await;
        restarted.context("cannot run a node in another group, which needs root")
    }

    /// Restarts a node as systemd does: sends SIGTERM, starts it, and waits for `READY=1`.
    pub(crate) async fn restart_gracefully(&mut self, node: usize) -> Result<()> {
        self.stop(node)?;

        let name = format!("raft-kv-bench-{}", std::process::id());
        let socket = unix::UnixDatagram::bind_addr(&unix::SocketAddr::from_abstract_name(&name)?)?;
        socket.set_nonblocking(true)?;
        let supervisor = UnixDatagram::from_std(socket)?;
        self.start_under(node, &format!("env NOTIFY_SOCKET=@{name}"))?;

        let mut message = [0; 256];
        while !message.starts_with(b"READY=1") {
            let received = timeout(READY_TIMEOUT, supervisor.recv(&mut message)).await;
            received.context("a restarted node does not become ready")??;
        }
        Ok(())
    }

    /// Kills a node, starts it under a wrapper command, and waits until it has caught up.
    async fn restart_under(&mut self, node: usize, wrapper: &str) -> Result<()> {
        let applied = self.applied(node).await?;
        self.kill(node)?;
        self.start_under(node, wrapper)?;

        let begun = Instant::now();
        while !self.applied(node).await.is_ok_and(|now| now >= applied) {
            self.wait_for_leader(READY_TIMEOUT).await?;
            ensure!(
                begun.elapsed() < READY_TIMEOUT,
                "a restarted node does not catch up"
            );
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    pub(crate) fn pid(&self, node: usize) -> Result<u32> {
        self.local[id(node)].pid().context("the node does not run")
    }

    /// Transfers leadership to a node.
    pub(crate) async fn move_leader(&mut self, to: usize) -> Result<()> {
        let begun = Instant::now();
        loop {
            let leader = self.wait_for_leader(READY_TIMEOUT).await?;
            if leader == to {
                return Ok(());
            }
            ensure!(begun.elapsed() < READY_TIMEOUT, "leadership does not move");
            // The transfer fails while the target is far behind.
            if let Some(client) = &self.status_client {
                let _ = client.transfer_leadership(Some(id(to).into())).await;
                continue;
            }
            let connect = |node| Etcd::connect(self.endpoint(node), REQUEST_TIMEOUT);
            let status = connect(to).await?.status().await?;
            let id = status.header.context("the status has no header")?.member_id;
            let _ = connect(leader).await?.move_leader(id).await;
        }
    }

    /// Starts a node under a wrapper command, which may be empty.
    fn start_under(&mut self, node: usize, wrapper: &str) -> Result<()> {
        let binary = self.run.binary(self.side);
        let arguments = match self.side {
            Side::Etcd => self.etcd_arguments(node),
            Side::ZooKeeper => self.zookeeper_arguments(node)?,
            _ => self.raft_kv_arguments(node),
        };

        let mut command = tied_command();
        command.args(wrapper.split_whitespace());
        command.arg(binary).args(arguments);
        self.local.node(id(node))?.start_command(&mut command)
    }

    fn raft_kv_arguments(&self, node: usize) -> Vec<String> {
        let mut arguments = self.local.serve_arguments(id(node));
        arguments.extend(self.options.iter().cloned());
        if self.has_tls {
            let dir = self.run.certificate(&format!("node-{}", node + 1));
            arguments.push(format!("--tls-dir={}", dir.display()));
        }
        arguments
    }

    fn etcd_arguments(&self, node: usize) -> Vec<String> {
        let peers: Vec<String> = (1..)
            .zip(&self.peer_ports)
            .map(|(id, port)| format!("n{id}=http://{}", port.advertised))
            .collect();
        let client_url = format!("http://{}", self.endpoint(node));
        let PeerPort { listen, advertised } = self.peer_ports[node];
        let mut arguments = vec![
            format!("--name=n{}", node + 1),
            format!("--data-dir={}", self.local.data_dir(id(node)).display()),
            format!("--advertise-client-urls={client_url}"),
            format!("--listen-peer-urls=http://{listen}"),
            format!("--initial-advertise-peer-urls=http://{advertised}"),
            format!("--initial-cluster={}", peers.join(",")),
        ];

        if node >= self.initial_nodes {
            arguments.push("--initial-cluster-state=existing".to_owned());
        }

        let mut listen_urls = client_url;
        if let Some(tls_endpoint) = self.etcd_tls_endpoints().get(node) {
            listen_urls += &format!(",https://{tls_endpoint}");
            let http_port = self.etcd_tls_ports[self.len() + node];
            let dir = self.run.certificate(&format!("node-{}", node + 1));
            arguments.extend([
                format!("--listen-client-http-urls=http://127.0.0.1:{http_port}"),
                format!("--cert-file={}/tls.crt", dir.display()),
                format!("--key-file={}/tls.key", dir.display()),
                format!("--trusted-ca-file={}/ca.crt", dir.display()),
            ]);
        }
        arguments.push(format!("--listen-client-urls={listen_urls}"));

        // The benchmark overwrites keys, so large values would soon exceed the default quota.
        if self.large_values {
            arguments.push(format!("--quota-backend-bytes={}", 8_u64 << 30));
        }
        arguments
    }

    fn zookeeper_arguments(&self, node: usize) -> Result<Vec<String>> {
        let mut servers = Vec::new();
        for (other, port) in self.peer_ports.iter().enumerate() {
            let address = if other == node {
                port.listen
            } else {
                port.advertised
            };
            servers.push(format!("{address}:{}", self.election_ports[other]));
        }

        let jar = &self.run.programs.zookeeper;
        let dir = self.local.data_dir(id(node));
        zookeeper::prepare_node(jar, &dir, id(node), &self.endpoint(node), &servers)
    }

    /// Waits for a leader, and returns its endpoint.
    pub(crate) async fn leader_endpoint(&mut self) -> Result<String> {
        let leader = self.wait_for_leader(READY_TIMEOUT).await?;
        Ok(self.endpoint(leader))
    }

    pub(crate) fn endpoint(&self, node: usize) -> String {
        self.local.endpoint(id(node))
    }

    /// The port on which a node accepts the other nodes.
    pub(crate) fn peer_port(&self, node: usize) -> u16 {
        let address = match self.peer_ports.get(node) {
            Some(port) => port.listen,
            None => self.endpoint(node).parse().expect("it has an IP address"),
        };
        address.port()
    }

    pub(crate) fn side(&self) -> Side {
        self.side
    }

    /// Sets the election priority of a node. Does nothing for etcd, which has no priorities.
    pub(crate) fn set_priority(&self, node: usize, priority: u8) -> Result<()> {
        if self.side != Side::Etcd {
            let node = id(node).to_string();
            let arguments = ["member", "priority", &node, &priority.to_string()];
            self.local.client().run(&arguments)?.success()?;
        }
        Ok(())
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.local.endpoints()
    }

    /// Like [`endpoints`](Self::endpoints), but those with TLS if the cluster has it.
    pub(crate) fn client_endpoints(&self) -> Vec<String> {
        if self.side == Side::Etcd && self.has_tls {
            self.etcd_tls_endpoints()
        } else {
            self.endpoints()
        }
    }

    /// The endpoints at which etcd serves TLS. Empty if it does not.
    fn etcd_tls_endpoints(&self) -> Vec<String> {
        let ports = self.etcd_tls_ports.iter().take(self.len());
        ports.map(|port| format!("127.0.0.1:{port}")).collect()
    }

    pub(crate) fn len(&self) -> usize {
        self.local.ids().len()
    }

    /// The options of our clients.
    fn options(&self, timeout: Duration) -> Options {
        let mut options = Options::default();
        options.timeout = timeout;
        options.tls_dir = self.has_tls.then(|| self.run.certificate(ADMIN));
        options
    }

    /// Opens connections to the leader.
    pub(crate) async fn connect(&mut self, connections: u32) -> Result<Vec<Backend>> {
        let leader = self.wait_for_leader(READY_TIMEOUT).await?;
        let mut backends = Vec::new();
        for _ in 0..connections {
            backends.push(self.connect_to(leader, REQUEST_TIMEOUT).await?);
        }
        Ok(backends)
    }

    /// Creates clients of raft-kv's own protocol, each with its own connection.
    pub(crate) fn own_clients(&self, count: u32) -> Result<Vec<Client>> {
        let connect = |_| {
            Ok(Client::connect(
                self.endpoints(),
                self.options(REQUEST_TIMEOUT),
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
    pub(crate) async fn wait_for_leader(&mut self, within: Duration) -> Result<usize> {
        let begun = Instant::now();
        loop {
            self.local.ensure_no_unexpected_exit()?;
            for node in 0..self.len() {
                if self.pid(node).is_ok() && self.view(node).await.is_ok_and(|view| view.is_leader)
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

    /// Waits until a node has applied the log up to an index.
    pub(crate) async fn wait_until_applied(&self, node: usize, index: u64) -> Result<()> {
        let begun = Instant::now();
        while !self
            .applied(node)
            .await
            .is_ok_and(|applied| applied >= index)
        {
            ensure!(
                begun.elapsed() < CATCH_UP_TIMEOUT,
                "a node does not catch up"
            );
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    /// How often all nodes have synced their logs.
    pub(crate) async fn syncs(&self) -> Result<f64> {
        let mut all = 0.0;
        for node in 0..self.len() {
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
        let response = spawn_blocking(move || http.get("/metrics"))
            .await?
            .with_context(|| format!("{endpoint} does not send its metrics"))?;
        let text = response.text();

        let values = text.lines().filter_map(|line| {
            let rest = line
                .strip_prefix(name)
                .filter(|suffix| suffix.starts_with([' ', '{']))?;
            rest.rsplit(' ').next()?.parse::<f64>().ok()
        });
        let sum = values.reduce(|sum, value| sum + value);
        sum.with_context(|| format!("{endpoint} has no metric {name}"))
    }

    async fn view(&self, node: usize) -> Result<NodeView> {
        let endpoint = self.endpoint(node);
        if let Some(status_client) = &self.status_client {
            let status = raw::status(&status_client.timeout(STATUS_TIMEOUT), &endpoint)
                .await
                .map_err(|error| anyhow!("{endpoint}: {error:?}"))?;
            return Ok(NodeView {
                is_leader: status.is_leader(),
                applied: status.applied,
                syncs: status.syncs,
            });
        }
        if self.side == Side::ZooKeeper {
            return Ok(NodeView {
                is_leader: timeout(STATUS_TIMEOUT, zookeeper::is_leader(&endpoint)).await??,
                applied: 0,
                syncs: 0,
            });
        }
        let status = Etcd::connect(endpoint, STATUS_TIMEOUT)
            .await?
            .status()
            .await?;
        let me = status.header.map_or(0, |header| header.member_id);
        Ok(NodeView {
            // Without a leader, etcd reports the leader 0.
            is_leader: me != 0 && status.leader == me,
            applied: status.raft_applied_index,
            syncs: 0,
        })
    }

    /// The CPU time of all nodes together.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        // The times in /proc have steps of 10 ms, which are too coarse for a short measurement.
        let mut used = Duration::ZERO;
        for pid in self.pids() {
            let clock = clock_getcpuclockid(Pid::from_raw(pid.try_into()?));
            let time = clock.and_then(|clock| clock.now());
            used += Duration::from(time.with_context(|| format!("process {pid} has ended"))?);
        }
        Ok(used.as_secs_f64())
    }

    /// The average memory of a node.
    pub(crate) fn resident_mib(&self) -> Result<f64> {
        let each = self.pids().into_iter().map(usage::resident_kib);
        let kib = each.sum::<io::Result<u64>>()?;
        Ok(kib as f64 / 1024.0 / self.len() as f64)
    }

    /// Suspends all processes until [`resume`](Cluster::resume).
    pub(crate) fn pause(&mut self) -> Result<()> {
        (0..self.len()).try_for_each(|node| self.pause_node(node))
    }

    /// Suspends a node (SIGSTOP).
    pub(crate) fn pause_node(&mut self, node: usize) -> Result<()> {
        self.local.node(id(node))?.pause()
    }

    pub(crate) fn resume_node(&mut self, node: usize) -> Result<()> {
        self.local.node(id(node))?.resume()
    }

    /// Resumes all processes, and waits until the leader has acknowledged a write.
    pub(crate) async fn resume(&mut self) -> Result<()> {
        (0..self.len()).try_for_each(|node| self.resume_node(node))?;
        let begun = Instant::now();
        loop {
            let leader = self.wait_for_leader(READY_TIMEOUT).await?;
            let mut backend = self.connect_to(leader, STATUS_TIMEOUT).await?;
            // This key is higher than all measured ones.
            let written = backend.put(u64::from(u32::MAX), b"settled".to_vec()).await;
            backend.close().await;
            match written {
                Ok(_) => return Ok(()),
                Err(failed) => ensure!(
                    begun.elapsed() < READY_TIMEOUT,
                    "no write was acknowledged after a pause: {}",
                    failed.message
                ),
            }
        }
    }

    /// The process ids of the nodes that run.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.local.pids()
    }

    /// Stops a node (SIGTERM), and waits until it has ended.
    pub(crate) fn stop(&mut self, node: usize) -> Result<()> {
        let process = self.local.node(id(node))?;
        process.ask_to_stop()?;
        process.wait(READY_TIMEOUT).map(drop)
    }

    /// Kills a node (SIGKILL), and waits until it has ended.
    pub(crate) fn kill(&mut self, node: usize) -> Result<()> {
        self.local.node(id(node))?.kill()
    }
}

/// The id of the node with this number.
fn id(node: usize) -> u8 {
    node as u8 + 1
}
