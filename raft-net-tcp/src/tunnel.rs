//! Tunnels: connections that the application opens and accepts itself, such as upgraded HTTP
//! requests.
//!
//! The application authenticates the other side, and that identity counts like a certificate.
//! Handshake, checksums and limits are the same as with TCP.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::{fmt, io};

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;

use crate::error::{CloseReason, ConnectError};
use crate::refusal::Refusal;
use crate::socket::Socket;
use crate::transport::{ANY_NODE, Certificate, Secured, Security, Transport, node_name, user_name};

/// The authenticated identity of the other side of a [`Tunnel`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Remote {
    /// The node with this id. It cannot pose as another node.
    Node(u64),
    /// A node whose id is not proven, as with a secret that all nodes share. It may use any id. So
    /// a removed node keeps its permissions until the secret changes.
    AnyNode,
    /// The user with this name. It can only be a client.
    User(String),
}

impl Remote {
    /// Builds a [`Certificate`] that stands for this identity.
    fn to_certificate(&self) -> Certificate {
        let names = match self {
            Remote::Node(id) => vec![node_name(*id), ANY_NODE.to_owned()],
            Remote::AnyNode => vec![ANY_NODE.to_owned()],
            Remote::User(name) => vec![user_name(name)],
        };

        let has_any_id = *self == Remote::AnyNode;
        let valid = names.clone();
        let is_for = move |name: &str| {
            valid.iter().any(|valid| valid == name) || (has_any_id && name.ends_with(ANY_NODE))
        };
        // A tunnel has no CA, so the channel never reports a removal.
        Certificate::new(names, is_for, watch::channel(0).1)
    }
}

pub(crate) trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A byte stream whose other side the application has authenticated.
pub struct Tunnel {
    pub(crate) stream: Box<dyn ByteStream>,
    pub(crate) remote: Remote,
}

impl Tunnel {
    /// The placeholder for the socket address of a tunnel, which has no IP address or port.
    pub const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

    /// Creates a tunnel whose other side is trusted to be `remote`. Call this function only after
    /// authenticating the other side, because nothing else checks it. Nothing else encrypts the
    /// stream either.
    pub fn new(
        stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
        remote: Remote,
    ) -> Tunnel {
        Tunnel {
            stream: Box::new(stream),
            remote,
        }
    }
}

impl fmt::Debug for Tunnel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tunnel").field(&self.remote).finish()
    }
}

type OpenTunnelFuture = Pin<Box<dyn Future<Output = io::Result<Tunnel>> + Send>>;

/// The [`Transport`] for tunnels. It opens them through the application, and rejects TCP
/// connections.
#[derive(Clone)]
pub struct Tunnels(Arc<dyn Fn(String) -> OpenTunnelFuture + Send + Sync>);

impl Tunnels {
    /// Creates the transport. `open` opens a tunnel to an address. Its future is dropped if it
    /// takes too long.
    pub fn new<F>(open: impl Fn(String) -> F + Send + Sync + 'static) -> Tunnels
    where
        F: Future<Output = io::Result<Tunnel>> + Send + 'static,
    {
        Tunnels(Arc::new(move |address| Box::pin(open(address))))
    }

    /// Whether a string can be the address of a tunnel: 1 to 255 letters, digits and `._:/@[]%+=-`,
    /// with no `-` at the start. Only the application knows what it means. An address may come from
    /// another process and end up in a command, so it must contain nothing that a shell would run.
    pub fn is_address(text: &str) -> bool {
        let is_allowed = |c: u8| c.is_ascii_alphanumeric() || b"._:/@[]%+=-".contains(&c);
        (1..=255).contains(&text.len()) && text.bytes().all(is_allowed) && !text.starts_with('-')
    }
}

impl fmt::Debug for Tunnels {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tunnels").finish_non_exhaustive()
    }
}

#[async_trait]
impl Transport for Tunnels {
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        let tunnel_error = |why| ConnectError::Tunnel {
            address: address.to_owned(),
            why,
        };

        // Validate the address, because it may come from another process.
        if !Tunnels::is_address(address) {
            return Err(tunnel_error("this is not an address".to_owned()));
        }

        let tunnel = (self.0)(address.to_owned()).await;
        tunnel
            .map(Socket::from)
            .map_err(|error| tunnel_error(error.to_string()))
    }

    fn uses_tcp(&self) -> bool {
        false
    }

    async fn accept(&self, socket: Socket) -> io::Result<Secured> {
        let certificate = require_tunnel_identity(&socket)?.to_certificate();
        Ok(secured_tunnel(socket, certificate))
    }

    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured> {
        let remote = require_tunnel_identity(&socket)?;
        let certificate = remote.to_certificate();
        let message = match node {
            Some(id) if !certificate.is_node(id) => {
                format!("the tunnel leads to {remote:?}, and not to node {id}")
            }
            None if !certificate.is_any_node() => {
                format!("the tunnel leads to {remote:?}, and not to a node")
            }
            _ => return Ok(secured_tunnel(socket, certificate)),
        };

        let refusal = Refusal::WrongCertificate { message };
        Err(io::Error::other(CloseReason::Refused(refusal)))
    }
}

/// Returns the authenticated identity of a tunnel. Fails for a TCP connection, which has none.
fn require_tunnel_identity(socket: &Socket) -> io::Result<&Remote> {
    Ok(socket
        .tunnel_identity()
        .ok_or(io::ErrorKind::PermissionDenied)?)
}

fn secured_tunnel(socket: Socket, certificate: Certificate) -> Secured {
    Secured {
        stream: Box::new(socket),
        security: Security {
            tls: true,
            certificate: Some(certificate),
        },
        http: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tunnel_address_rejects_shell_metacharacters() {
        assert!(Tunnels::is_address("[::1]:443/bank"));
        for text in [
            "a;b", "a|b", "$(a)", "`a`", "a>b", "a&", "'a'", "a b", "-a", "",
        ] {
            assert!(!Tunnels::is_address(text), "{text}");
        }
    }
}
