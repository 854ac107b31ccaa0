//! Starts a node: data directory, replica, listener, threads and node loop, in this order.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_core::{FetchJob, Identity, Membership, NodeId, Raft};
use raft_log::writer::Writer;
use raft_log::{Log, OsFiles, Reader};
use raft_net_tcp::{Backoff, BindError, Listener, Secured};
use tokio::net::{TcpSocket, lookup_host};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::info;

use super::accept::{Connections, accept};
use super::bootstrap::NodeAddresses;
use super::config::{NodeConfig, NodeConfigError};
use super::disk::{self, Directory, DirectoryError, OpenedDirectory};
use super::handle::ClusterView;
use super::handshake::{HandshakePolicy, SharedHandshakePolicy};
use super::handshake_thread::HandshakeThread;
#[cfg(feature = "http")]
use super::http::{self, Members, Site};
use super::inbox::{Inbox, LocalEvent, inbox};
use super::monitoring::Liveness;
use super::node_loop::{NodeLoop, Parts};
use super::peers::{Dialer, Peers};
use super::replica::{Fatal, Origin, Replica, ReplicaConfig, ReplicaError, Start, addresses};
use super::restored_state::LoadedState;
use super::security::{NodeSecurity, check_exposure};
use super::server::{ClientRead, ClientWrite, LocalClients, Service};
use super::snapshot::worker::SnapshotThreads;
use crate::node::NodeMachine;
use crate::node::server::admission::MachineKind;
use crate::wire::CLIENT_FRAME_BYTES_MAX;

/// Limit on the HTTP connections that wait to be served.
const HTTP_WAITING_MAX: usize = 16;

/// The number of files that connections leave to the rest of the node. A log that cannot open a
/// file stops it.
const FILES_RESERVED: u64 = 200;

/// Limit on the connections that wait in the kernel.
const BACKLOG: u32 = 1024;

/// The least time for an attempt to connect with TLS, which takes more round trips.
const TLS_CONNECT_MAX: Duration = Duration::from_millis(500);

/// A node that runs.
pub(crate) struct Running {
    pub inbox: Inbox,
    pub liveness: Arc<Liveness>,
    pub member: raft_core::MemberId,
    pub local_addr: SocketAddr,
    pub clients: LocalClients,
    pub exit: JoinHandle<Exit>,
}

/// Starts a node. Must be called in a tokio runtime.
pub(crate) async fn launch(
    config: NodeConfig,
    machine: NodeMachine,
    service: Arc<Service>,
) -> Result<Running, StartError> {
    config.validate()?;
    let core = config.core(disk::random())?;
    let security = Arc::new(NodeSecurity::load(&config)?);
    // Check this before anything is created on the disk.
    let socket = bind(&config).await?;
    let (directory, loaded, machine) = open_directory(&config, machine).await?;
    let (member, boot) = (directory.member, directory.boot);
    let restored_state_in = loaded.as_ref().map(|_| config.data_dir.clone());
    let start = Start {
        member,
        boot,
        origin: origin(loaded, &config),
        disk: directory.disk,
    };
    let mut replica = Replica::start(ReplicaConfig::new(core), start, machine)?;
    // The first client may be a removed node.
    if let Some(raft) = replica.raft() {
        security.set_members(member, raft.membership());
    }
    let handshake = handshake_policy(&replica, &service);
    let (inbox, arrivals) = inbox();
    let liveness = Arc::new(Liveness::new());
    let handshakes = HandshakeThread::start().map_err(StartError::Thread)?;
    let dialer = dialer(&config, &security, &handshake, &handshakes);
    let _ = service.dialer.set(dialer.clone());
    // A node has one port, so the listener passes the connections of HTTP on.
    let (http, requests) = mpsc::channel(HTTP_WAITING_MAX);
    let listener = listen(&config, socket, &dialer, http)?;
    let local_addr = listener.local_addr();
    if !is_local(&config, local_addr) {
        replica.hold_bootstrap();
    }
    log_list_differences(&config, replica.raft().map(Raft::membership));
    let threads = disk_threads(&config, directory.log, &directory.reader, &inbox.local);
    let (snapshots, writer, fetches) = threads.map_err(StartError::Thread)?;
    let (view, view_seen) = watch::channel(ClusterView::default());
    let clients = LocalClients::new(&config, local_addr, &service, &inbox, &security, &view_seen);
    let http_ended = serve_http(
        (requests, local_addr),
        &config,
        service.machine,
        &dialer,
        &clients,
        &liveness,
        &inbox,
    )?;
    let peers = peers(&config, replica.identity(), dialer);
    let port = Port::open(
        listener,
        http_ended,
        handshakes,
        security.clone(),
        &inbox,
        &service,
    );
    let parts = Parts {
        replica,
        arrivals,
        service,
        peers,
        handshake,
        writer,
        reader: directory.reader,
        fetches,
        snapshots,
        restored_state_in,
        port,
        liveness: liveness.clone(),
        view,
    };
    Ok(Running {
        inbox,
        liveness,
        member,
        local_addr,
        clients,
        exit: tokio::spawn(NodeLoop::new(parts).run()),
    })
}

/// The threads that read and write the data directory.
type DiskThreads = (SnapshotThreads, Writer, std::sync::mpsc::Sender<FetchJob>);

/// Starts the threads that read and write the data directory. They report to the node loop.
fn disk_threads(
    config: &NodeConfig,
    log: Log,
    reader: &Reader,
    events: &mpsc::UnboundedSender<LocalEvent>,
) -> io::Result<DiskThreads> {
    let dir = Arc::new(OpenedDirectory::new(config.data_dir.clone())?);
    Ok((
        SnapshotThreads::spawn(&log.snapshots(), events)?,
        disk::writer(log, dir.clone(), events.clone())?,
        disk::fetcher(reader.clone(), dir, events.clone())?,
    ))
}

/// The handshake policy of a node. The service knows its clients.
fn handshake_policy(
    replica: &Replica<NodeMachine, ClientWrite, ClientRead>,
    service: &Arc<Service>,
) -> Arc<HandshakePolicy> {
    let policy = HandshakePolicy::new(replica.identity(), replica.release().clone());
    // Handshakes may go on for longer than the service.
    let service = Arc::downgrade(service);
    Arc::new(policy.with_clients(Box::new(move |caller| {
        let service = service.upgrade();
        service.is_some_and(|service| service.admits(caller))
    })))
}

/// Opens the data directory, or creates it if the settings name a cluster. Loads the snapshot or
/// the restored state into the state machine.
async fn open_directory(
    config: &NodeConfig,
    mut machine: NodeMachine,
) -> Result<(Directory, Option<LoadedState>, NodeMachine), StartError> {
    // Check this before anything is created on the disk.
    let nowhere = config.cluster.is_empty() && !config.join;
    if nowhere && disk::is_new(&config.data_dir)? {
        return Err(NodeConfigError::NoCluster.into());
    }
    let (dir, id, segment_bytes) = (config.data_dir.clone(), config.id, config.segment_bytes);
    // Loading a large state takes long, and must not block the tasks of the runtime.
    let opened = tokio::task::spawn_blocking(move || {
        let directory = disk::open(&dir, id, segment_bytes)?;
        let loaded = disk::restore(&OsFiles, &directory, &dir, &mut machine)?;
        Ok::<_, DirectoryError>((directory, loaded, machine))
    });
    let opened = opened.await;
    let (directory, loaded, machine) =
        opened.map_err(|error| StartError::Thread(io::Error::other(error)))??;
    match &loaded {
        Some(loaded) => check_initial_members(config, &loaded.initial_members)?,
        // An earlier start created the directory, but the node belongs to no cluster yet.
        None if directory.disk.is_none() && nowhere => {
            return Err(NodeConfigError::NoCluster.into());
        }
        None => {}
    }
    Ok((directory, loaded, machine))
}

/// Whether only programs on this machine can reach the node at its address in `cluster`. Such a
/// cluster is for tests and development, or belongs to one program, and should start at once.
fn is_local(config: &NodeConfig, listens_on: SocketAddr) -> bool {
    listens_on.ip().is_loopback()
        && config.advertise.is_none()
        && config.cluster.get(&config.id) == Some(&config.listen)
}

/// How a node with a new data directory gets its cluster.
fn origin(loaded: Option<LoadedState>, config: &NodeConfig) -> Origin {
    match loaded {
        Some(LoadedState {
            restored,
            initial_members,
        }) => Origin::Restore {
            initial_members,
            restored,
        },
        None if config.join => Origin::Join,
        None => Origin::Bootstrap(config.initial_members()),
    }
}

/// Checks the settings of a node whose data directory was restored. The directory names the initial
/// members, and a different list means that it was meant for another cluster.
fn check_initial_members(
    config: &NodeConfig,
    initial_members: &NodeAddresses,
) -> Result<(), DirectoryError> {
    let given = match config.join {
        true => "`join`".to_owned(),
        false if config.cluster.is_empty() || config.initial_members() == *initial_members => {
            return Ok(());
        }
        false => format!("`cluster` {}", format_addresses(&config.initial_members())),
    };
    Err(DirectoryError::OtherInitialMembers {
        dir: config.data_dir.clone(),
        initial_members: format_addresses(initial_members),
        given,
    })
}

/// Logs how `--cluster` differs from the membership. The membership takes precedence.
fn log_list_differences(config: &NodeConfig, membership: Option<&Membership>) {
    let members = membership.map(addresses).unwrap_or_default();
    let differs = |(node, address): (&NodeId, &String)| members.get(node) != Some(address);
    // The membership is empty before the cluster exists, and on a node that has just joined.
    if !members.is_empty() && config.initial_members().iter().any(differs) {
        info!(
            membership = format_addresses(&members),
            cluster = format_addresses(&config.initial_members()),
            "--cluster differs from the membership: it adds no members, and its addresses are tried only when a member does not answer at \
             its own; `raft-cli member add` and `raft-cli member update` change the membership"
        );
    }
}

/// Formats addresses like `--cluster`.
fn format_addresses(initial_members: &NodeAddresses) -> String {
    let each = initial_members
        .iter()
        .map(|(node, address)| format!("{}={address}", node.0));
    each.collect::<Vec<_>>().join(",")
}

/// The open port of a node.
pub(crate) struct Port {
    /// Accepts connections until the node loop ends.
    pub acceptor: JoinHandle<()>,
    pub connections: Arc<Connections>,
    /// Returns an error when the HTTP thread has ended. It ends after the acceptor.
    pub http_ended: oneshot::Receiver<Infallible>,
    pub handshakes: HandshakeThread,
    pub security: Arc<NodeSecurity>,
}

impl Port {
    /// Starts to accept connections.
    fn open(
        listener: Listener,
        http_ended: oneshot::Receiver<Infallible>,
        handshakes: HandshakeThread,
        security: Arc<NodeSecurity>,
        inbox: &Inbox,
        service: &Arc<Service>,
    ) -> Self {
        security.log(listener.local_addr());
        let connections = Arc::new(Connections::default());
        let accepting = accept(
            listener,
            security.clone(),
            inbox.clone(),
            service.clone(),
            connections.clone(),
        );
        handshakes.runtime.spawn(security.clone().watch_files());
        tokio::spawn(service.clone().run(inbox.clone()));
        Self {
            acceptor: tokio::spawn(accepting),
            connections,
            http_ended,
            handshakes,
            security,
        }
    }

    /// What an operator has to do about the security of connections.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        self.security.problems(self.connections.plain())
    }
}

/// Starts the HTTP server, for the connections that the listener passes on.
#[cfg(feature = "http")]
#[cfg_attr(
    not(feature = "etcd"),
    expect(
        unused_variables,
        reason = "only the etcd API depends on the state machine"
    )
)]
fn serve_http(
    (requests, local_addr): (mpsc::Receiver<Secured>, SocketAddr),
    config: &NodeConfig,
    machine: MachineKind,
    dialer: &Dialer,
    clients: &LocalClients,
    liveness: &Arc<Liveness>,
    inbox: &Inbox,
) -> Result<oneshot::Receiver<Infallible>, StartError> {
    let (local, members) = (inbox.local.clone(), config.cluster.clone());
    let site = Site::new(
        config,
        Members::new(local_addr, members, Box::new(clients.connector())),
        dialer.handshake.clone(),
        liveness.clone(),
        clients.security.clone(),
        dialer.runtime.clone(),
        // If the node loop has ended, the request is dropped, and the HTTP server notices it.
        Box::new(move |ask| drop(local.send(LocalEvent::Monitor(ask)))),
    );
    #[cfg(feature = "etcd")]
    let site = match machine {
        MachineKind::Store => site.with_etcd(etcd(config, dialer, clients)),
        MachineKind::Custom { .. } => site,
    };
    http::spawn(site, requests, &dialer.runtime).map_err(StartError::Thread)
}

/// The etcd API, which needs the key-value store.
#[cfg(feature = "etcd")]
fn etcd(config: &NodeConfig, dialer: &Dialer, clients: &LocalClients) -> http::Etcd {
    let own = clients.address.clone();
    let others = config.cluster.iter().filter(|(id, _)| **id != config.id);
    let endpoints = std::iter::once(own).chain(others.map(|(_, address)| address.clone()));
    let (handshake, security) = (dialer.handshake.clone(), clients.security.clone());
    http::Etcd::new(
        config.id,
        endpoints.collect(),
        handshake,
        security,
        Arc::new(clients.connector()),
        client_connections_max(config),
    )
}

/// Without the feature `http`, there is no HTTP server to wait for.
#[cfg(not(feature = "http"))]
fn serve_http(
    _: (mpsc::Receiver<Secured>, SocketAddr),
    _: &NodeConfig,
    _: MachineKind,
    _: &Dialer,
    _: &LocalClients,
    _: &Arc<Liveness>,
    _: &Inbox,
) -> Result<oneshot::Receiver<Infallible>, StartError> {
    // The sender is gone, so nobody waits for this.
    Ok(oneshot::channel().1)
}

/// The connections to the other nodes.
fn peers(config: &NodeConfig, Identity { member, boot, .. }: Identity, dialer: Dialer) -> Peers {
    // Pauses between attempts differ from node to node, so that nodes do not retry in step.
    let seed = member.incarnation.0 ^ boot.0;
    let overrides = config.dial_override.clone();
    Peers::new(
        member.node,
        dialer,
        overrides,
        config.initial_members(),
        seed,
    )
}

/// How the node connects to others, and accepts their connections.
fn dialer(
    config: &NodeConfig,
    security: &NodeSecurity,
    handshake: &Arc<HandshakePolicy>,
    handshakes: &HandshakeThread,
) -> Dialer {
    Dialer {
        config: network_with(config, security.uses_tls()),
        transport: security.transport.clone(),
        handshake: handshake.clone(),
        runtime: handshakes.runtime.clone(),
    }
}

/// Reserves the address, without accepting connections. The node may need time to load its state,
/// and clients should try others meanwhile.
///
/// # Errors
/// Others can reach the address, and there is no TLS. The inner error means that the address cannot
/// be used. [`listen`] reports it, after any problem with the data directory.
async fn bind(config: &NodeConfig) -> Result<io::Result<TcpSocket>, NodeConfigError> {
    let reserve = |address| {
        let socket = match address {
            SocketAddr::V4(_) => TcpSocket::new_v4()?,
            SocketAddr::V6(_) => TcpSocket::new_v6()?,
        };
        // Otherwise, a node could not start again while connections of the last start linger.
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok((socket.local_addr()?, socket))
    };
    let found = match lookup_host(&config.listen).await {
        Ok(found) => found,
        Err(error) => return Ok(Err(error)),
    };
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    // A name can have several addresses, and some may not be usable here.
    for address in found {
        result = reserve(address);
        if let Ok((address, _)) = &result {
            check_exposure(config, *address)?;
            break;
        }
    }
    Ok(result.map(|(_, socket)| socket))
}

/// Starts to listen. The handshakes run on their own thread.
fn listen(
    config: &NodeConfig,
    socket: io::Result<TcpSocket>,
    dialer: &Dialer,
    http: mpsc::Sender<Secured>,
) -> Result<Listener, StartError> {
    // Without a channel, the listener refuses HTTP connections.
    let http = cfg!(feature = "http").then_some(http);
    let failed = |source| raft_net_tcp::BindError::Io {
        address: config.listen.clone(),
        source,
    };
    // A socket and its tasks belong to the runtime in which they are created.
    let _entered = dialer.runtime.enter();
    let socket = socket.and_then(|socket| socket.listen(BACKLOG));
    let local = dialer.handshake.clone();
    let listener = Listener::from_tcp(
        socket.map_err(failed)?,
        dialer.config.clone(),
        dialer.transport.clone(),
        move || local.local(),
        SharedHandshakePolicy(dialer.handshake.clone()),
        http,
    )?;
    // With port 0, only the listener knows the real port.
    let address = config.advertise.clone();
    let address = address.unwrap_or_else(|| listener.local_addr().to_string());
    dialer.handshake.announce(address);
    Ok(listener)
}

/// The limit on the connections of all clients.
pub(super) fn client_connections_max(config: &NodeConfig) -> usize {
    network_with(config, false).client.connections_max
}

/// Network settings for a node with or without TLS.
fn network_with(config: &NodeConfig, tls: bool) -> raft_net_tcp::Config {
    let mut net = network(config.election_timeout, config.heartbeat);
    if tls {
        net.connect_timeout = net.connect_timeout.max(TLS_CONNECT_MAX);
    }
    limit_sockets(&mut net, open_files_max());
    net
}

/// Adapts the limits on connections to that on open files. Clients, those of etcd, which have the
/// same limit, and handshakes together leave room for the other nodes.
fn limit_sockets(net: &mut raft_net_tcp::Config, open_files_max: u64) {
    let sockets = open_files_max.saturating_sub(FILES_RESERVED);
    let sockets = usize::try_from(sockets).unwrap_or(usize::MAX).max(64);
    net.sockets_max = net.sockets_max.min(sockets);
    net.client.connections_max = net.client.connections_max.min(sockets * 3 / 8);
    net.pending_handshakes_max = net.pending_handshakes_max.min(sockets / 8);
}

/// The number of files and sockets that this process may open.
fn open_files_max() -> u64 {
    #[cfg(target_os = "linux")]
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    #[cfg(not(target_os = "linux"))]
    let limit = Some(1024);
    // None means that there is no limit.
    limit.unwrap_or(1 << 20)
}

/// Network settings that fit the node's times. A silent connection is closed after half an election
/// timeout, and a peer that returns is found within two heartbeat intervals.
pub fn network(election_timeout: Duration, heartbeat: Duration) -> raft_net_tcp::Config {
    let mut net = raft_net_tcp::Config::default();
    let silence = (election_timeout / 2).max(Duration::from_millis(30));
    for role in [&mut net.peer, &mut net.bulk] {
        role.silence_timeout = silence;
        role.ping_interval = silence / 3;
    }
    net.client.frame_bytes_max = CLIENT_FRAME_BYTES_MAX;
    // There may be thousands of clients that do not read.
    net.client.send_queue_bytes = 1 << 20;
    // A connection processes all requests in this queue before others get a turn.
    net.client.receive_queue_bytes = 64 << 10;
    let soon = (heartbeat * 2).max(Duration::from_millis(20));
    // This time includes the handshake, which takes longer with TLS.
    net.connect_timeout = soon.max(Duration::from_millis(200));
    net.backoff = Backoff {
        min: Duration::from_millis(10).min(soon),
        max: soon,
    };
    net
}

/// Why a node cannot start.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] NodeConfigError),
    /// The data directory cannot be used.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The content of the data directory does not allow a start.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The node cannot listen on its address. The message names a field of [`NodeConfig`].
    #[error("{0}; {advice}", advice = listen_advice(.0))]
    Listen(#[from] BindError),
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The node has stopped before the cluster was ready.
    #[error(transparent)]
    Stopped(#[from] Exit),
}

/// What to do if a node cannot listen on its address.
fn listen_advice(error: &BindError) -> &'static str {
    match error {
        BindError::Io { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
            "stop the program that uses this address, or choose another `listen`"
        }
        _ => {
            "`listen` must be an address of this machine; others may use another one, see `advertise`"
        }
    }
}

/// Why a node has stopped.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Exit {
    /// The node was told to stop. Its log is closed cleanly.
    #[error("stopped")]
    Stopped,
    /// The log failed. The node has acknowledged nothing since.
    #[error(
        "cannot use the log, so this node stopped; check the disk and start the node again: {0}"
    )]
    Log(String),
    /// The data directory was deleted or replaced while the node used it.
    #[error(
        "the data directory {} was deleted or replaced, so this node stopped; put the directory back before you start the node again, or replace the node", .0.display()
    )]
    DirectoryLost(PathBuf),
    /// The snapshot before the first log entry cannot be read.
    #[error(
        "cannot read the snapshot that the log continues from, so this node stopped; check the disk, or replace the node: {0}"
    )]
    Snapshot(String),
    /// The node cannot continue.
    #[error(transparent)]
    Fatal(#[from] Fatal),
    /// The node loop panicked outside of `apply`. The log is intact.
    #[error("the node panicked: {0}")]
    Panicked(String),
    /// The tokio runtime of the node was shut down.
    #[error("the runtime of the node was shut down")]
    RuntimeEnded,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, nodes with short election timeouts could not connect over a slow network.
    #[test]
    fn an_attempt_to_connect_has_time_for_tls() {
        let config = NodeConfig {
            heartbeat: Duration::from_millis(20),
            ..NodeConfig::new(1, "", [(1, "127.0.0.1:1")])
        };
        let limit = |tls| network_with(&config, tls).connect_timeout;
        assert_eq!(limit(false), Duration::from_millis(200));
        assert_eq!(limit(true), Duration::from_millis(500));
    }

    #[test]
    fn connections_leave_files_for_the_log_and_for_other_nodes() {
        for open_files_max in [1024, 20_000, 1 << 20] {
            let mut net = raft_net_tcp::Config::default();
            limit_sockets(&mut net, open_files_max);
            net.validate().unwrap();
            assert!(net.sockets_max as u64 + FILES_RESERVED <= open_files_max);
            let clients = net.client.connections_max + net.pending_handshakes_max;
            assert!(clients <= net.sockets_max / 2);
            let etcd_clients = net.client.connections_max;
            assert!(clients + etcd_clients < net.sockets_max);
        }
    }
}
