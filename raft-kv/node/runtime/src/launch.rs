//! Starts a node: data directory, replica, listener, threads and node loop, in this order.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use raft_core::{Identity, Index, NodeId};
use raft_net_tcp::advanced::Secured;
use raft_net_tcp::{BindError, Listener};
use raft_node_client::{RuntimeThread, paused_runtime};
use raft_node_disk::{
    BackendFiles, Directory, DirectoryError, LoadedState, WatchedFiles, fetch_entries,
    output_hashes_file,
};
use raft_node_machine::StateError;
use raft_node_machine::hash::BuildInfo;
use raft_node_protocol::ProblemKind;
use raft_node_replica::bootstrap::NodeAddresses;
use raft_node_replica::ticks::TICK;
use raft_node_replica::{
    ClusterOrigin, DiskEvent, Divergence, Exit, ExpectedOutputs, Replica, ReplicaConfig,
    ReplicaError, StartParams, panic_message,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinHandle;
use tracing::{info, warn};

use crate::clients::forwarding::ForwardingCheck;
use crate::clients::in_process::LocalClients;
use crate::clients::{Clients, ConnectionCloser};
use crate::cluster_retirement::spawn_notifiers;
use crate::config::{NodeConfig, NodeConfigError, initial_members_of};
use crate::inbox::{Inbox, inbox};
use crate::monitoring::Liveness;
use crate::new_cluster_marker::NewClusterMarker;
use crate::node_loop::cluster_view_publisher::ViewPublisher;
use crate::node_loop::{NodeComponents, NodeLoop};
use crate::peers::forwarding_routes::Routes;
use crate::peers::name_cache::NameCache;
use crate::peers::{Dialer, Peers};
use crate::port::Port;
use crate::port::handshake::HandshakePolicy;
use crate::port::http::{HttpPort, ServeHttp};
use crate::port::listen::{ConnectionSource, ListenAddresses, listen_addresses};
use crate::port::network_config::network_config_for_node;
use crate::port::security::NodeSecurity;
use crate::service::{Admit, ReplicaOf, Service};
use crate::threads::DiskThreads;
use crate::threads::cpu_wait::CpuMonitor;
use crate::threads::handshake_thread;
use crate::threads::marker_file::MarkerFile;
use crate::{cluster_retirement, random_u64};

/// Limit on the accepted HTTP connections that are queued for the HTTP server.
const HTTP_QUEUE_CAPACITY: usize = 16;

/// The name of the marker file that records this node's removal from the cluster.
const REMOVAL_MARKER_FILE: &str = "removed";

/// The application that a node runs: its service, its backend and an optional HTTP server.
pub struct Application<S: Service> {
    pub service: S,
    /// The state machine's backend. It must not have applied any entry, because the node replays
    /// the whole log into it.
    pub backend: S::Backend,
    /// Identifies the build of the code that computes command outputs. If set, each start verifies
    /// its replay of the log against the recorded outputs.
    pub build: Option<BuildInfo>,
    /// The maximum number of files that the backend keeps open. These descriptors are not available
    /// for connections.
    pub open_files_max: u64,
    /// Starts the HTTP server. If `None`, the node refuses HTTP connections.
    pub http: Option<ServeHttp<S>>,
    /// Whether the HTTP server also supports HTTP/2, which the node then offers in TLS handshakes.
    pub supports_http2: bool,
}

/// The channels and shared state of a node that has just been launched.
pub(crate) struct RunningNode<S: Service> {
    pub inbox: Inbox<S>,
    pub liveness: Arc<Liveness>,
    pub member: raft_core::MemberId,
    pub local_addr: SocketAddr,
    pub clients: LocalClients<S>,
    pub files: WatchedFiles,
    pub applied: watch::Sender<Index>,
    /// Tells the HTTP server that a graceful stop has begun. See [`HttpPort::draining`].
    pub draining: watch::Sender<bool>,
    /// The task that returns the node's exit reason, after the last responses are sent.
    pub exit: JoinHandle<Exit>,
}

/// A node that has loaded its state, but has no connections and no threads yet.
struct LoadedNode<S: Service> {
    replica: ReplicaOf<S>,
    directory: Directory<S::Files, WatchedFiles>,
    files: WatchedFiles,
    /// Whether the directory holds a restored state.
    is_restored: bool,
    /// The outputs from before the restart, if another build has computed them.
    expected_outputs: Option<ExpectedOutputs>,
}

/// Starts a node. Must be called in a tokio runtime.
pub(crate) async fn launch<S: Service>(
    mut config: NodeConfig,
    application: Application<S>,
) -> Result<RunningNode<S>, StartError> {
    let Application {
        service,
        backend,
        build,
        open_files_max,
        http,
        supports_http2,
    } = application;

    let alpn_protocols: &[&str] = match (&http, supports_http2) {
        (Some(_), true) => &["h2", "http/1.1"],
        (Some(_), false) => &["http/1.1"],
        (None, _) => &[],
    };

    // Make the path absolute, because the process may change its working directory later. If that
    // fails, opening the directory reports why.
    if let Ok(data_dir) = std::path::absolute(&config.data_dir) {
        config.data_dir = data_dir;
    }

    let (security, addresses) = check_settings(&config, alpn_protocols).await?;
    let security = Arc::new(security);
    let (network, connection_limit) = network_config_for_node(&config, open_files_max);
    let (clients, closer) = Clients::new(&config, &backend, connection_limit);

    let source = ConnectionSource::from_config(&config, addresses);
    let loaded = load_node(&config, backend, build).await?;
    let loaded = verify_replayed_outputs(&config, loaded).await?;

    let port_settings = PortSettings {
        source,
        network,
        security,
        http: http.filter(|_| config.transport.is_none()),
    };
    start_loaded_node(
        &config,
        service,
        loaded,
        port_settings,
        Arc::new(clients),
        closer,
    )
}

/// Validates the settings without opening the port or the data directory. Returns the TLS state,
/// and the addresses on which the node may listen.
pub(crate) async fn check_settings(
    config: &NodeConfig,
    alpn_protocols: &'static [&'static str],
) -> Result<(NodeSecurity, ListenAddresses), NodeConfigError> {
    config.validate()?;
    let security = NodeSecurity::load(config, alpn_protocols)?;
    Ok((security, listen_addresses(config).await?))
}

/// Opens the data directory, and starts the replica on it.
async fn load_node<S: Service>(
    config: &NodeConfig,
    backend: S::Backend,
    build: Option<BuildInfo>,
) -> Result<LoadedNode<S>, StartError> {
    let replica_config = replica_config(config, config.core_config(random_u64())?, build);
    if replica_config.core.survey_timeout_ticks == Some(0) {
        warn!("the survey timeout is 0, so a rollback of this node can lose acknowledged writes");
    }

    let files = WatchedFiles::default();
    let (mut directory, restored, backend) =
        open_directory::<S::Files>(config, files.clone(), backend).await?;

    let is_restored = restored.is_some();
    let expected_outputs = (replica_config.build.as_ref())
        .zip(directory.raft_state.as_ref())
        .and_then(|(build, disk)| ExpectedOutputs::of_earlier_build(build, disk));
    let origin = cluster_origin(restored, config);
    if directory.raft_state.is_none() {
        mark_new_cluster::<S>(config, &origin, files.clone()).await?;
    }

    let start = StartParams {
        member: directory.member,
        boot: directory.boot,
        origin,
        disk: directory.raft_state.take(),
    };
    let replica = Replica::start(replica_config, start, backend)?;
    Ok(LoadedNode {
        replica,
        directory,
        files,
        is_restored,
        expected_outputs,
    })
}

/// Records whether the cluster that this node is about to bootstrap starts with authentication.
async fn mark_new_cluster<S: Service>(
    config: &NodeConfig,
    origin: &ClusterOrigin,
    files: WatchedFiles,
) -> Result<(), StartError> {
    let requires_tls = config.tls_dir.is_some() && !config.tls_migrate;
    let is_set =
        S::Rules::HAS_USERS && requires_tls && matches!(origin, ClusterOrigin::Bootstrap(_));

    let dir = config.data_dir.clone();
    let write_task =
        tokio::task::spawn_blocking(move || NewClusterMarker::write(&files, &dir, is_set));
    Ok(write_task
        .await
        .map_err(|error| StartError::Thread(io::Error::other(error)))??)
}

/// Replays the log after an upgrade, and rejects a build that changes the outputs of old commands.
/// No peer knows of this build yet, so the cluster version cannot be upgraded, and a downgrade is
/// still possible.
async fn verify_replayed_outputs<S: Service>(
    config: &NodeConfig,
    mut loaded: LoadedNode<S>,
) -> Result<LoadedNode<S>, StartError> {
    let file = output_hashes_file::path(&config.data_dir);
    let replay_task = tokio::task::spawn_blocking(move || {
        let reader = &loaded.directory.reader;
        if let Some(mut expected) = loaded.expected_outputs.take() {
            S::Files::replay_into_files(loaded.replica.backend_mut(), reader, &mut expected)?;
            if let Some(divergence) = expected.divergence().cloned() {
                return Err(StartError::ChangedOutputs { divergence, file });
            }
        }

        let read = |job| fetch_entries(reader, job).unwrap_or_else(DiskEvent::LogFailed);
        loaded.replica.replay_after_upgrade(read)?;

        match loaded.replica.divergence().cloned() {
            Some(divergence) => Err(StartError::ChangedOutputs { divergence, file }),
            None => Ok(loaded),
        }
    });
    replay_task
        .await
        .map_err(|error| StartError::Thread(io::Error::other(error)))?
}

/// The settings with which a node opens its port.
struct PortSettings<S: Service> {
    source: ConnectionSource,
    network: raft_net_tcp::NetworkConfig,
    security: Arc<NodeSecurity>,
    http: Option<ServeHttp<S>>,
}

/// A port that is bound, but does not serve its connections yet.
struct BoundPort<S: Service> {
    listener: Listener,
    /// The HTTP server and its queue of connections. `None` once the server is started.
    http: Option<(ServeHttp<S>, mpsc::Receiver<Secured>)>,
    dialer: Dialer,
    security: Arc<NodeSecurity>,
    handshakes: Option<Arc<RuntimeThread>>,
}

impl<S: Service> PortSettings<S> {
    /// Binds the port, and creates the dialer for outgoing connections.
    fn listen(
        self,
        config: &NodeConfig,
        replica: &ReplicaOf<S>,
        clients: &Arc<Clients<S>>,
        policy: HandshakePolicy,
    ) -> Result<BoundPort<S>, StartError> {
        // Set the members before listening, because the first connection may be from a removed
        // node.
        if let Some(raft) = replica.raft() {
            self.security
                .set_members(replica.identity().member, raft.membership());
        }

        // A test's paused clock cannot wait for another thread.
        let handshakes = if config.transport.is_some() && paused_runtime().is_some() {
            None
        } else {
            Some(handshake_thread::shared_thread().map_err(StartError::Thread)?)
        };
        let runtime = handshakes.as_ref().map(|thread| thread.runtime.clone());
        let transport = self.security.transport.clone();
        let dialer = Dialer {
            config: self.network,
            routes: Arc::new(Routes::new(transport.clone(), config.dial_override.clone())),
            transport,
            handshake: Arc::new(policy),
            runtime: runtime.unwrap_or_else(tokio::runtime::Handle::current),
        };
        let _ = clients.dialer.set(dialer.clone());

        // A node has only one port, so the listener forwards HTTP connections to the HTTP server.
        let (to_http, connections) = mpsc::channel(HTTP_QUEUE_CAPACITY);
        let to_http = self.http.is_some().then_some(to_http);
        Ok(BoundPort {
            listener: self.source.listen(config, &dialer, to_http)?,
            http: self.http.map(|serve| (serve, connections)),
            dialer,
            security: self.security,
            handshakes,
        })
    }
}

impl<S: Service> BoundPort<S> {
    /// Starts the HTTP server, if there is one. The returned channel closes when the server stops.
    fn serve_http(
        &mut self,
        config: &NodeConfig,
        inbox: &Inbox<S>,
        liveness: &Arc<Liveness>,
        clients: &LocalClients<S>,
        draining: &watch::Sender<bool>,
    ) -> Option<oneshot::Receiver<Infallible>> {
        let (serve, connections) = self.http.take()?;
        Some(serve(HttpPort {
            connections,
            config: config.clone(),
            local_addr: self.listener.local_addr(),
            connection_limit: clients.connection_limit.clone(),
            handshake: self.dialer.handshake.clone(),
            forwarding: ForwardingCheck::new(self.dialer.clone()),
            security: self.security.clone(),
            liveness: liveness.clone(),
            runtime: self.dialer.runtime.clone(),
            send_request: inbox.monitor_sender(),
            clients: clients.clone(),
            draining: draining.clone(),
        }))
    }

    /// Starts accepting connections. Returns the port, and the dialer for connections to peers.
    fn accept(
        self,
        http_ended: Option<oneshot::Receiver<Infallible>>,
        inbox: &Inbox<S>,
        clients: &Arc<Clients<S>>,
    ) -> (Port, Dialer) {
        let port = Port::open(
            self.listener,
            http_ended,
            self.handshakes,
            self.security,
            self.dialer.handshake.clone(),
            inbox,
            clients,
        );
        (port, self.dialer)
    }
}

/// Opens the port, and starts the threads and the node loop.
fn start_loaded_node<S: Service>(
    config: &NodeConfig,
    service: S,
    loaded: LoadedNode<S>,
    port_settings: PortSettings<S>,
    clients: Arc<Clients<S>>,
    closer: ConnectionCloser,
) -> Result<RunningNode<S>, StartError> {
    let LoadedNode {
        mut replica,
        directory,
        files,
        is_restored,
        ..
    } = loaded;

    let cpu_monitor = CpuMonitor::start().map_err(StartError::Thread)?;
    let predecessors = cluster_retirement::read_predecessors(config, &port_settings.security);
    let policy =
        handshake_policy(&replica, &clients).with_predecessors(predecessors.clusters.clone());
    let mut bound_port = port_settings.listen(config, &replica, &clients, policy)?;
    let local_addr = bound_port.listener.local_addr();
    if !is_loopback_only(config, local_addr) {
        replica.delay_bootstrap();
    }
    replica.set_wall_clock(SystemTime::now());

    let (inbox, receivers) = inbox();
    let dir = &config.data_dir;
    let threads = DiskThreads::spawn(
        dir,
        &files,
        directory.log,
        directory.backend_files,
        &inbox.local,
    )
    .map_err(StartError::Thread)?;

    let liveness = Arc::new(Liveness::new());
    let publisher = ViewPublisher::default();
    let view = publisher.view.subscribe();
    let applied = publisher.applied.clone();
    let requests = &inbox.requests;
    let security = &bound_port.security;
    let routes = bound_port.dialer.routes.clone();
    let local = LocalClients::new(
        config, local_addr, &clients, requests, security, routes, view,
    );
    let draining = watch::Sender::new(false);
    let http_ended = bound_port.serve_http(config, &inbox, &liveness, &local, &draining);
    let (port, dialer) = bound_port.accept(http_ended, &inbox, &clients);

    let (peers, name_writer) = start_peers(config, &replica, dialer.clone(), &files, &inbox);
    let parts = NodeComponents {
        advisor: config.advisor,
        retirement_notifiers: spawn_notifiers(&predecessors, config, &dialer, &port.security),
        port,
        handshake: dialer.handshake,
        peers,
        name_writer,
        removal_marker: open_removal_marker(config, &mut replica),
        replica,
        service,
        inbox: receivers,
        clients,
        log_reader: directory.reader,
        threads,
        files: files.clone(),
        data_dir: dir.clone(),
        has_restored_state: is_restored,
        corruption_at_start: directory.corrupt_files,
        cpu_monitor,
        liveness: liveness.clone(),
        publisher,
    };

    let node = tokio::spawn(NodeLoop::new(parts, config.check_interval).run(closer));
    Ok(RunningNode {
        inbox,
        liveness,
        member: directory.member,
        local_addr,
        clients: local,
        files,
        applied,
        draining,
        exit: tokio::spawn(wait_for_exit(node)),
    })
}

/// Waits for the node loop's task, and converts a panic or a cancellation into an exit reason.
async fn wait_for_exit(node: JoinHandle<Exit>) -> Exit {
    node.await
        .unwrap_or_else(|error| match error.try_into_panic() {
            Ok(panic) => Exit::Panicked(panic_message(&*panic)),
            Err(_) => Exit::RuntimeEnded,
        })
}

/// Opens the marker file that records this node's removal, and informs the replica if the file
/// exists.
fn open_removal_marker<S: Service>(
    config: &NodeConfig,
    replica: &mut ReplicaOf<S>,
) -> Arc<MarkerFile> {
    let removed = MarkerFile::open(&config.data_dir, REMOVAL_MARKER_FILE);
    if removed.is_flag_set() {
        replica.record_own_removal();
    }
    removed
}

fn replica_config(
    config: &NodeConfig,
    core: raft_core::Config,
    build: Option<BuildInfo>,
) -> ReplicaConfig {
    let to_ticks = |time: Duration| time.div_duration_f64(TICK).round() as u64;
    ReplicaConfig {
        listed_address: initial_members_of(config).remove(&NodeId(config.id)),
        replace_after_ticks: to_ticks(config.replace_after),
        readmit_after_ticks: config.readmit_after.map(to_ticks),
        divergence_check_ticks: Some(config.compare_interval.div_duration_f64(TICK) as u64),
        build,
        ..ReplicaConfig::new(core)
    }
}

/// Creates the policy that decides which peers and clients may complete a handshake.
fn handshake_policy<S: Service>(
    replica: &ReplicaOf<S>,
    clients: &Arc<Clients<S>>,
) -> HandshakePolicy {
    let policy = HandshakePolicy::new(replica.identity(), replica.release().clone(), random_u64());

    // The policy holds weak references, because a handshake may outlive `Clients`.
    let weak_clients = Arc::downgrade(clients);
    let policy = policy.with_catch_up_check(Box::new(move || {
        weak_clients
            .upgrade()
            .is_none_or(|clients| clients.may_lack_users())
    }));

    let weak_clients = Arc::downgrade(clients);
    policy.with_client_authentication(Box::new(move |caller| {
        weak_clients
            .upgrade()
            .is_some_and(|clients| clients.is_authenticated(caller))
    }))
}

/// Opens the data directory, or creates it if the settings name a cluster. Loads the snapshot or
/// the restored state into the backend.
async fn open_directory<T: BackendFiles>(
    config: &NodeConfig,
    files: WatchedFiles,
    mut backend: T::Backend,
) -> Result<(Directory<T, WatchedFiles>, Option<LoadedState>, T::Backend), StartError> {
    // Reject a missing cluster setting before anything is created on the disk.
    let has_no_cluster_setting = config.cluster.is_empty() && !config.join;
    if has_no_cluster_setting && raft_node_disk::is_new(&config.data_dir)? {
        return Err(NodeConfigError::NoCluster.into());
    }

    let dir = config.data_dir.clone();
    let id = config.id;
    let segment_bytes = config.segment_bytes;
    // Loading a large state takes long, and must not block the tasks of the runtime.
    let open_task = tokio::task::spawn_blocking(move || {
        let (directory, loaded) =
            raft_node_disk::open::<T>(&files, &dir, id, segment_bytes, &mut backend)?;
        Ok::<_, DirectoryError>((directory, loaded, backend))
    });
    let (directory, loaded, backend) = open_task
        .await
        .map_err(|error| StartError::Thread(io::Error::other(error)))??;

    match &loaded {
        Some(loaded) => check_initial_members(config, &loaded.initial_members)?,
        // An earlier start created the directory, but the node has not joined a cluster yet.
        None if directory.raft_state.is_none() && has_no_cluster_setting => {
            return Err(NodeConfigError::NoCluster.into());
        }
        None => {}
    }
    Ok((directory, loaded, backend))
}

/// Whether only processes on this machine can reach the node at its address in `cluster`. Such a
/// cluster is for tests and development, or belongs to one application, and should bootstrap
/// immediately.
fn is_loopback_only(config: &NodeConfig, local_addr: SocketAddr) -> bool {
    let is_loopback = match config.transport {
        Some(_) => config.listen.starts_with("in-process/"),
        None => local_addr.ip().is_loopback(),
    };
    is_loopback
        && config.advertise.is_none()
        && config.cluster.get(&config.id) == Some(&config.listen)
}

/// Decides whether a node with a new data directory restores, joins or bootstraps a cluster.
fn cluster_origin(loaded: Option<LoadedState>, config: &NodeConfig) -> ClusterOrigin {
    match loaded {
        Some(LoadedState {
            restored,
            initial_members,
        }) => ClusterOrigin::Restore {
            initial_members,
            restored,
        },
        None if config.joins_existing_cluster() => ClusterOrigin::Join,
        None => ClusterOrigin::Bootstrap(initial_members_of(config)),
    }
}

/// Checks that `cluster` matches the initial members in a restored data directory. A different list
/// means that the directory was meant for another cluster.
fn check_initial_members(
    config: &NodeConfig,
    initial_members: &NodeAddresses,
) -> Result<(), DirectoryError> {
    let given = if config.join && config.cluster.is_empty() {
        "`join`".to_owned()
    } else if config.cluster.is_empty() || initial_members_of(config) == *initial_members {
        return Ok(());
    } else {
        format!(
            "`cluster` {}",
            format_addresses(&initial_members_of(config))
        )
    };

    Err(DirectoryError::OtherInitialMembers {
        dir: config.data_dir.clone(),
        initial_members: format_addresses(initial_members),
        given,
    })
}

/// Logs how the setting `cluster` differs from the membership.
fn log_outdated_initial_members(config: &NodeConfig, members: &NodeAddresses) {
    let listed = initial_members_of(config);
    let differs = |(node, address): (&NodeId, &String)| members.get(node) != Some(address);
    // Log nothing if the addresses match, or if the membership is still empty, as it is before the
    // cluster exists and on a node that has just joined.
    if members.is_empty() || !listed.iter().any(differs) {
        return;
    }

    let problem = ProblemKind::InitialMembersOutdated
        .with_text("`cluster` differs from the membership, but does not add or move a member");
    info!(
        membership = format_addresses(members),
        cluster = format_addresses(&listed),
        "{}",
        config.advisor.advise(problem)
    );
}

/// Formats addresses like `--cluster`.
fn format_addresses(initial_members: &NodeAddresses) -> String {
    initial_members
        .iter()
        .map(|(node, address)| format!("{}={address}", node.0))
        .collect::<Vec<_>>()
        .join(",")
}

/// Creates the connections to the other nodes, and the task that saves their IP addresses.
fn start_peers<S: Service>(
    config: &NodeConfig,
    replica: &ReplicaOf<S>,
    dialer: Dialer,
    files: &WatchedFiles,
    inbox: &Inbox<S>,
) -> (Peers, JoinHandle<()>) {
    log_outdated_initial_members(config, &replica.member_addresses());
    let (names, writer) = NameCache::open(files, &config.data_dir);

    // The seed gives each node a different backoff, so that nodes do not reconnect in lockstep.
    let Identity { member, boot, .. } = replica.identity();
    let seed = member.incarnation.0 ^ boot.0;
    let readmits = config.readmit_after.is_some();
    let events = inbox.peers.clone();
    let peers = Peers::new(member.node, dialer, names, seed, readmits, events);
    (peers, writer)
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
    /// The replica cannot start from the content of the data directory.
    #[error(transparent)]
    Replica(#[from] ReplicaError),
    /// The node cannot listen on its address. The message names a field of [`NodeConfig`].
    #[error("{0}; {advice}", advice = bind_error_hint(.0))]
    Listen(BindError),
    /// The application's state type cannot decode a snapshot of its own initial state.
    #[error(transparent)]
    State(#[from] StateError),
    /// Replaying the log with this build produces different outputs than the previous build did.
    /// The previous build can still use the data directory.
    #[error(
        "this build would change results that clients have seen: {divergence}. Nothing was changed. \
         If you are upgrading, start the previous build again, keep what `apply` does for old commands, and give the new rule a new command. \
         If you are undoing such an upgrade, or accept that the past changes, delete {} and start again; then compare the members' states",
        file.display()
    )]
    ChangedOutputs {
        /// The point in the log at which the outputs began to differ.
        divergence: Divergence,
        /// The file with the hashes of the earlier outputs. Deleting it lets the node start.
        file: PathBuf,
    },
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The node has stopped before the cluster was ready.
    #[error(transparent)]
    Stopped(#[from] Exit),
}

impl From<BindError> for StartError {
    fn from(error: BindError) -> Self {
        Self::Listen(error)
    }
}

/// Returns the hint for an error in binding the listen address.
fn bind_error_hint(error: &BindError) -> &'static str {
    match error {
        BindError::Io { source, .. } if source.kind() == io::ErrorKind::AddrInUse => {
            "stop the program that uses this address, or choose another `listen`"
        }
        _ => {
            "`listen` must be an address of this machine; others may use another one, see `advertise`"
        }
    }
}
