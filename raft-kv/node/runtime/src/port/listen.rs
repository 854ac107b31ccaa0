//! Binds the address of a node, and listens on it.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use raft_net_tcp::{Listener, Secured};
use tokio::net::{TcpSocket, lookup_host};
use tokio::sync::mpsc;

use super::custom::CustomTransport;
use super::handshake::SharedHandshakePolicy;
use crate::config::{NodeConfig, NodeConfigError};
use crate::launch::StartError;
use crate::peers::Dialer;
use crate::system;

/// Limit on the connections that wait in the kernel.
const BACKLOG: u32 = 1024;

/// Where the connections of a node will come from.
pub(crate) enum Source {
    /// See [`bind`].
    Socket(io::Result<TcpSocket>),
    Program(CustomTransport),
}

impl Source {
    pub(crate) async fn of(config: &NodeConfig) -> Result<Self, NodeConfigError> {
        match &config.transport {
            Some(transport) => Ok(Self::Program(transport.clone())),
            None => bind(config).await.map(Self::Socket),
        }
    }

    /// Starts to take connections. `http` gets those of a socket that speak HTTP.
    pub(crate) fn listen(
        self,
        config: &NodeConfig,
        dialer: &Dialer,
        http: Option<mpsc::Sender<Secured>>,
    ) -> Result<Listener, StartError> {
        let transport = match self {
            Self::Socket(socket) => return Ok(listen(config, socket, dialer, http)?),
            Self::Program(transport) => transport,
        };

        let address = config.advertise.as_ref().unwrap_or(&config.listen);
        dialer.handshake.announce(address.clone());

        let local = dialer.handshake.clone();
        Ok(Listener::from_tunnels(
            transport.attach()?,
            dialer.config.clone(),
            dialer.transport.clone(),
            move || local.local(),
            SharedHandshakePolicy(dialer.handshake.clone()),
        )?)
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

/// Refuses an address that other machines can reach, unless the settings allow it.
fn check_exposure(config: &NodeConfig, address: SocketAddr) -> Result<(), NodeConfigError> {
    let allowed = config.tls_dir.is_some() || config.insecure;
    // `::ffff:127.0.0.1` is a loopback address, too.
    if allowed || address.ip().to_canonical().is_loopback() {
        Ok(())
    } else {
        Err(NodeConfigError::Exposed(address))
    }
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
            system::accept_ipv4_too(&socket)?;
            socket
        }
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };

    system::allow_restart(&socket)?;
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
