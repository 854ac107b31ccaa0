//! Binds the address of a node, and listens on it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use raft_net_tcp::Listener;
use raft_net_tcp::advanced::Secured;
use raft_node_protocol::ProblemKind;
use tokio::net::{TcpSocket, lookup_host};
use tokio::sync::mpsc;
use tracing::warn;

use super::custom_transport::CustomTransport;
use super::handshake::SharedHandshakePolicy;
use crate::config::{NodeConfig, NodeConfigError};
use crate::launch::StartError;
use crate::peers::Dialer;
use crate::platform;

/// Limit on the connections that wait in the kernel's accept queue.
const BACKLOG: u32 = 1024;

/// The loopback address that Debian and Ubuntu give the machine's host name in `/etc/hosts`.
const DEBIAN_HOST_ADDRESS: Ipv4Addr = Ipv4Addr::new(127, 0, 1, 1);

/// The source of a node's incoming connections: its own socket, or the application's transport.
pub(crate) enum ConnectionSource {
    /// A socket that is bound but not listening yet, or the error from [`bind`].
    Socket(io::Result<TcpSocket>),
    Custom(CustomTransport),
}

impl ConnectionSource {
    pub(crate) fn from_config(config: &NodeConfig, addresses: ListenAddresses) -> Self {
        match &config.transport {
            Some(transport) => Self::Custom(transport.clone()),
            None => Self::Socket(addresses.and_then(|addresses| bind(config, addresses))),
        }
    }

    /// Starts to accept connections. With a socket, HTTP connections are sent to `http`.
    pub(crate) fn listen(
        self,
        config: &NodeConfig,
        dialer: &Dialer,
        http: Option<mpsc::Sender<Secured>>,
    ) -> Result<Listener, StartError> {
        let transport = match self {
            Self::Socket(socket) => return Ok(listen(config, socket, dialer, http)?),
            Self::Custom(transport) => transport,
        };

        let address = config.advertise.as_ref().unwrap_or(&config.listen);
        dialer.handshake.set_advertised_address(address.clone());

        let _entered = dialer.runtime.enter();
        let policy = dialer.handshake.clone();
        Ok(Listener::from_tunnels(
            transport.attach()?,
            dialer.config.clone(),
            dialer.transport.clone(),
            move || policy.local_hello(),
            SharedHandshakePolicy(dialer.handshake.clone()),
        )?)
    }
}

/// The addresses on which a node may listen, or the error from resolving its host name. [`listen`]
/// reports that error, after any problem with the data directory.
pub(crate) type ListenAddresses = io::Result<Vec<SocketAddr>>;

/// Resolves `listen`, and leaves out the addresses that the settings do not allow.
///
/// # Errors
/// Fails if other machines can reach all of the addresses, and the node has no TLS.
pub(crate) async fn listen_addresses(
    config: &NodeConfig,
) -> Result<ListenAddresses, NodeConfigError> {
    if config.transport.is_some() {
        return Ok(Ok(Vec::new()));
    }
    let resolved = match lookup_host(&config.listen).await {
        Ok(resolved) => resolved,
        Err(error) => return Ok(Err(error)),
    };

    let may_expose = config.tls_dir.is_some() || config.insecure;
    // `::ffff:127.0.0.1` is a loopback address, too.
    let is_allowed = |address: &SocketAddr| may_expose || address.ip().to_canonical().is_loopback();
    let (allowed, exposed): (Vec<_>, Vec<_>) = resolved.partition(is_allowed);
    match exposed.first() {
        Some(&address) if allowed.is_empty() => Err(NodeConfigError::Exposed(address)),
        _ => Ok(Ok(allowed)),
    }
}

/// Reserves the first usable address, without accepting connections. The node may need time to
/// load its state, and clients should try others meanwhile.
fn bind(config: &NodeConfig, addresses: Vec<SocketAddr>) -> io::Result<TcpSocket> {
    let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in addresses {
        result = bind_socket(address);
        if result.is_ok() {
            break;
        }
    }
    let (address, socket) = result?;

    let is_host_name = config.listen.parse::<SocketAddr>().is_err();
    if is_host_name && address.ip() == DEBIAN_HOST_ADDRESS {
        let problem = ProblemKind::ListensOnLoopback.with_text(format!(
            "{} resolves to {address}, so no other machine can reach this node",
            config.listen
        ));
        warn!("{}", config.advisor.advise(problem));
    }
    Ok(socket)
}

/// Binds a socket. Returns its address too, which has the real port.
fn bind_socket(address: SocketAddr) -> io::Result<(SocketAddr, TcpSocket)> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        // Bind `[::]` for IPv6 and IPv4, or only IPv4 without IPv6, so that one configuration suits
        // all machines.
        SocketAddr::V6(_) if address.ip().is_unspecified() => {
            let Ok(socket) = TcpSocket::new_v6() else {
                return bind_socket((Ipv4Addr::UNSPECIFIED, address.port()).into());
            };
            platform::enable_dual_stack(&socket)?;
            socket
        }
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    platform::allow_address_reuse(&socket)?;
    socket.bind(address)?;
    Ok((socket.local_addr()?, socket))
}

/// Starts to listen. The handshakes run on their own thread. Without `http`, the listener refuses
/// HTTP connections.
fn listen(
    config: &NodeConfig,
    socket: io::Result<TcpSocket>,
    dialer: &Dialer,
    http: Option<mpsc::Sender<Secured>>,
) -> Result<Listener, raft_net_tcp::BindError> {
    let bind_error = |source| raft_net_tcp::BindError::Io {
        address: config.listen.clone(),
        source,
    };

    // Enter the handshake runtime, because a socket and its tasks belong to the runtime that
    // creates them.
    let _entered = dialer.runtime.enter();
    let socket = socket.and_then(|socket| socket.listen(BACKLOG));
    let policy = dialer.handshake.clone();
    let mut network = dialer.config.clone();
    network.handshake_timeout = raft_node_client::HANDSHAKE_TIMEOUT;
    let listener = Listener::from_tcp(
        socket.map_err(bind_error)?,
        network,
        dialer.transport.clone(),
        move || policy.local_hello(),
        SharedHandshakePolicy(dialer.handshake.clone()),
        http,
    )?;

    // Advertise the listener's address by default, because with port 0 only it knows the real port.
    let address = config
        .advertise
        .clone()
        .unwrap_or_else(|| listener.local_addr().to_string());
    dialer.handshake.set_advertised_address(address);
    Ok(listener)
}
