//! Starts a node: data directory, replica, listener, threads and node loop, in this order.

use std::convert::Infallible;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::mpsc::{Sender, SyncSender};

use raft_core::{FetchJob, Identity, Membership, NodeId, Raft};
use raft_log::Log;
use raft_log::writer::Writer;
use raft_net_tcp::{BindError, Listener, Secured};
use tokio::net::{TcpSocket, lookup_host};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::info;

use super::accept::Port;
use super::bootstrap::NodeAddresses;
use super::config::{NodeConfig, NodeConfigError};
use super::data::{DataConfig, DataFiles};
use super::disk::check::{CheckJob, ExpectedFiles};
use super::disk::names::NodeFiles;
use super::disk::restored_state::LoadedState;
use super::disk::{self, Directory, DirectoryError, OpenedDirectory};
use super::handshake::{HandshakePolicy, SharedHandshakePolicy};
use super::handshake_thread::HandshakeThread;
use super::history::HistoryConfig;
#[cfg(feature = "http")]
use super::http::{self, Members, Site};
use super::inbox::{Inbox, LocalEvent, inbox};
use super::marker_file::MarkerFile;
use super::monitoring::Liveness;
use super::network::network_with;
use super::node_loop::{NodeLoop, Parts};
use super::peers::{Dialer, Peers};
use super::processor_wait::ProcessorMonitor;
use super::replica::{Origin, Replica, ReplicaConfig, ReplicaError, Start, addresses};
use super::security::{NodeSecurity, check_exposure};
use super::server::admission::MachineKind;
use super::server::{ClientRead, ClientWrite, LocalClients, Service};
use super::status::ClusterView;
use super::watched_files::WatchedFiles;
use super::workers::Workers;
use super::{Exit, NodeMachine, random};

/// Limit on the HTTP connections that wait to be served.
const HTTP_WAITING_MAX: usize = 16;

/// The file in the data directory that exists while the node knows that it was removed.
const REMOVED_FILE: &str = "removed";

/// Limit on the connections that wait in the kernel.
const BACKLOG: u32 = 1024;

/// A node that runs.
pub(crate) struct Running {
    pub inbox: Inbox,
    pub liveness: Arc<Liveness>,
    pub member: raft_core::MemberId,
    pub local_addr: SocketAddr,
    pub clients: LocalClients,
    pub files: WatchedFiles,
    pub exit: JoinHandle<Exit>,
}

/// Starts a node. Must be called in a tokio runtime.
pub(crate) async fn launch(
    config: NodeConfig,
    machine: NodeMachine,
    service: Arc<Service>,
) -> Result<Running, StartError> {
    config.validate()?;
    let core = config.core(random())?;
    let security = Arc::new(NodeSecurity::load(&config)?);
    // Check this before anything is created on the disk.
    let socket = bind(&config).await?;
    let files = WatchedFiles::default();
    let (directory, loaded, machine) = open_directory(&config, files.clone(), machine).await?;
    let member = directory.member;
    let restored_state_in = loaded.as_ref().map(|_| config.data_dir.clone());
    let start = Start {
        member,
        boot: directory.boot,
        origin: origin(loaded, &config),
        disk: directory.disk,
    };
    let mut replica = Replica::start(replica_config(&config, core), start, machine)?;
    replica.set_catalog(directory.data.catalog.clone());
    // The first client may be a removed node.
    if let Some(raft) = replica.raft() {
        security.set_members(member, raft.membership());
    }
    let handshake = handshake_policy(&replica, &service);
    let (inbox, arrivals) = inbox();
    let liveness = Arc::new(Liveness::new());
    let handshakes = HandshakeThread::start().map_err(StartError::Thread)?;
    let processor = ProcessorMonitor::start().map_err(StartError::Thread)?;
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
    let threads = disk_threads(&config, &files, directory.log, directory.data, &inbox.local);
    let (workers, writer, fetches, checks, name_checks) = threads.map_err(StartError::Thread)?;
    let (view, view_seen) = watch::channel(ClusterView::default());
    let queue = &inbox.requests;
    let clients = LocalClients::new(&config, local_addr, &service, queue, &security, &view_seen);
    let http_ended = serve_http(
        (requests, local_addr),
        &config,
        service.machine,
        &dialer,
        &clients,
        &liveness,
        &inbox,
    )?;
    let port = Port::open(listener, http_ended, handshakes, security, &inbox, &service);
    let parts = Parts {
        peers: peers(&config, replica.identity(), dialer),
        removed: recall_removal(&config, &mut replica),
        replica,
        arrivals,
        service,
        handshake,
        writer,
        reader: directory.reader,
        fetches,
        checks,
        name_checks,
        files: files.clone(),
        workers,
        restored_state_in,
        damage_at_start: directory.damage,
        processor,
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
        files,
        exit: tokio::spawn(NodeLoop::new(parts, config.check_interval).run()),
    })
}

/// Tells the replica if it knew of its removal before this start. Returns the file that says so.
fn recall_removal(
    config: &NodeConfig,
    replica: &mut Replica<NodeMachine, ClientWrite, ClientRead>,
) -> Arc<MarkerFile> {
    let removed = MarkerFile::open(&config.data_dir, REMOVED_FILE);
    if removed.is_set() {
        replica.note_removal();
    }
    removed
}

fn replica_config(config: &NodeConfig, core: raft_core::Config) -> ReplicaConfig {
    ReplicaConfig {
        history: HistoryConfig::new(config.history_max),
        data: DataConfig::new(config.value_memory),
        replace_after_ticks: config
            .replace_after
            .div_duration_f64(super::ticks::TICK)
            .round() as u64,
        ..ReplicaConfig::new(core)
    }
}

/// The threads that read and write the data directory.
type DiskThreads = (
    Workers,
    Writer<WatchedFiles>,
    Sender<FetchJob>,
    Sender<CheckJob>,
    SyncSender<ExpectedFiles>,
);

/// Starts the threads that read and write the data directory. They report to the node loop.
fn disk_threads(
    config: &NodeConfig,
    files: &WatchedFiles,
    log: Log<WatchedFiles>,
    data: DataFiles<WatchedFiles>,
    events: &mpsc::UnboundedSender<LocalEvent>,
) -> io::Result<DiskThreads> {
    let dir = Arc::new(OpenedDirectory::new(config.data_dir.clone())?);
    let node = NodeFiles {
        files: files.clone(),
        reader: log.reader(),
        snapshots: log.snapshots(),
        data,
    };
    let path = config.data_dir.clone();
    Ok((
        Workers::spawn(&node, &path, events)?,
        disk::writer(log, dir.clone(), events.clone())?,
        disk::fetcher(node.reader.clone(), dir.clone(), events.clone())?,
        disk::check::spawn(node.clone(), path, events.clone())?,
        disk::names::spawn(node, dir, events.clone())?,
    ))
}

/// The handshake policy of a node. The service knows its clients.
fn handshake_policy(
    replica: &Replica<NodeMachine, ClientWrite, ClientRead>,
    service: &Arc<Service>,
) -> Arc<HandshakePolicy> {
    let policy = HandshakePolicy::new(replica.identity(), replica.release().clone());
    // Handshakes may go on for longer than the service.
    let starting = Arc::downgrade(service);
    let policy = policy.with_catch_up(Box::new(move || {
        let service = starting.upgrade();
        service.is_none_or(|service| service.may_lack_users())
    }));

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
    files: WatchedFiles,
    mut machine: NodeMachine,
) -> Result<(Directory<WatchedFiles>, Option<LoadedState>, NodeMachine), StartError> {
    // Check this before anything is created on the disk.
    let nowhere = config.cluster.is_empty() && !config.join;
    if nowhere && disk::is_new(&config.data_dir)? {
        return Err(NodeConfigError::NoCluster.into());
    }
    let dir = config.data_dir.clone();
    let id = config.id;
    let segment_bytes = config.segment_bytes;
    let data = DataConfig::new(config.value_memory);
    // Loading a large state takes long, and must not block the tasks of the runtime.
    let opened = tokio::task::spawn_blocking(move || {
        let (directory, loaded) = disk::open(&files, &dir, id, segment_bytes, data, &mut machine)?;
        Ok::<_, DirectoryError>((directory, loaded, machine))
    });
    let opened = opened.await;
    let (directory, loaded, machine) =
        opened.map_err(|error| StartError::Thread(io::Error::other(error)))??;
    match &loaded {
        Some(loaded) => check_initial_members(config, &loaded.initial_members)?,
        // An earlier start created the directory, but the node has not joined a cluster yet.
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
            "--cluster differs from the membership and does not change it; its addresses are only a fallback; \
             use `raft-cli member add` or `raft-cli member update`"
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
    let local = inbox.local.clone();
    let members = config.cluster.clone();
    let site = Site::new(
        config,
        Members::new(local_addr, members, Box::new(clients.connector())),
        dialer.handshake.clone(),
        liveness.clone(),
        clients.security.clone(),
        dialer.runtime.clone(),
        // If the node loop has ended, the request is dropped, and the HTTP server notices it.
        Arc::new(move |ask| drop(local.send(LocalEvent::Monitor(ask)))),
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
    // This node comes first, because it is reached without a socket.
    let own = clients.address.clone();
    let others = config.cluster.iter().filter(|(id, _)| **id != config.id);
    let endpoints = std::iter::once(own).chain(others.map(|(_, address)| address.clone()));
    let handshake = dialer.handshake.clone();
    let security = clients.security.clone();
    http::Etcd::new(
        config,
        endpoints.collect(),
        handshake,
        security,
        Arc::new(clients.connector()),
        clients.password_salts(),
        clients.readability.clone(),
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
    // The sender is dropped here, so waiting for the receiver ends at once.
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

/// Binds a socket. Returns its address too, which has the real port.
fn reserve(address: SocketAddr) -> io::Result<(SocketAddr, TcpSocket)> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        // `[::]` means all addresses on every machine, so that one configuration suits all.
        SocketAddr::V6(_) if address.ip().is_unspecified() => {
            let Ok(socket) = TcpSocket::new_v6() else {
                return reserve((Ipv4Addr::UNSPECIFIED, address.port()).into());
            };
            rustix::net::sockopt::set_ipv6_v6only(&socket, false)?;
            socket
        }
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    // Otherwise, a node could not start again while connections of the last start linger.
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    Ok((socket.local_addr()?, socket))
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
