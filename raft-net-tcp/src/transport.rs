//! The [`Transport`] trait, which secures a connection before this crate's handshake, and the
//! [`Certificate`] that identifies the other side.

use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use async_trait::async_trait;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::dial::connect_tcp;
use crate::error::ConnectError;
use crate::refusal::Refusal;
use crate::socket::Socket;
use crate::tls_mismatch::refuse_with_close_frame;

/// The DNS name that every node certificate contains.
pub const ANY_NODE: &str = "node.raft-kv.internal";

/// The suffix of a user's DNS name in a certificate.
const USER_NAME_SUFFIX: &str = ".user.raft-kv.internal";

/// The time within which existing connections close after a CA was removed. The closes are spread
/// over this time, so that not all connections are reopened at the same moment.
const CA_REMOVAL_CLOSE_WINDOW: Duration = Duration::from_secs(60);

/// The first byte of a TLS connection: a handshake record.
pub(crate) const TLS_HANDSHAKE_RECORD: u8 = 0x16;

/// Opens and secures connections, for example with TLS. It is called once for each connection.
#[async_trait]
pub trait Transport: Send + Sync + 'static {
    /// Opens a connection, before it is secured. By default, that is TCP to `host:port`.
    ///
    /// # Errors
    /// See [`ConnectError`].
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        connect_tcp(address).await.map(Socket::from)
    }

    /// Whether addresses have the form `host:port`. Otherwise they are those of
    /// [`Tunnels`](crate::Tunnels).
    fn uses_tcp(&self) -> bool {
        true
    }

    /// Secures a connection that this side accepted.
    ///
    /// # Errors
    /// If the connection is rejected. The error says why.
    async fn accept(&self, socket: Socket) -> io::Result<Secured>;

    /// Secures a connection that this side made. The other side must be `node`, or any node if that
    /// is `None`.
    ///
    /// # Errors
    /// As for [`accept`](Transport::accept).
    async fn connect(&self, socket: Socket, node: Option<u64>) -> io::Result<Secured>;

    /// Waits until a connection should end, because it may not be secure any more. By default, that
    /// is when the CA of its certificate may have been removed.
    async fn outdated(&self, security: &Security) {
        match security.certificate.clone() {
            Some(mut certificate) => certificate.ca_removed().await,
            None => std::future::pending().await,
        }
    }
}

/// The byte stream of a secured connection.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {
    /// The socket of the connection.
    fn socket(&mut self) -> &mut Socket;

    /// Describes an error of the security layer, such as TLS. `None` for an error of the socket.
    fn explain(&self, error: &io::Error) -> Option<String> {
        let _ = error;
        None
    }
}

impl Stream for Socket {
    fn socket(&mut self) -> &mut Socket {
        self
    }
}

/// A connection that a [`Transport`] has secured.
pub struct Secured {
    /// The byte stream of the connection.
    pub stream: Box<dyn Stream>,
    /// Whether the connection uses TLS, and the certificate of the other side.
    pub security: Security,
    /// Whether the other side speaks HTTP.
    pub http: bool,
}

/// How a connection is secured.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// Whether the connection uses TLS, or is a [`Tunnel`](crate::Tunnel) that the application
    /// secures.
    pub tls: bool,
    /// The certificate of the other side. Always `None` without TLS. With TLS, clients may have
    /// none.
    pub certificate: Option<Certificate>,
}

impl fmt::Debug for Secured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secured")
            .field("security", &self.security)
            .field("http", &self.http)
            .finish_non_exhaustive()
    }
}

/// The plaintext transport, without encryption or authentication.
#[derive(Clone, Copy, Debug, Default)]
pub struct Plain;

impl Plain {
    /// Wraps a socket as a plaintext connection.
    pub(crate) fn wrap_socket(socket: Socket, http: bool) -> Secured {
        Secured {
            stream: Box::new(socket),
            security: Security::default(),
            http,
        }
    }
}

#[async_trait]
impl Transport for Plain {
    async fn accept(&self, mut socket: Socket) -> io::Result<Secured> {
        match socket.first_byte().await? {
            // After this refusal, a node that is migrating to TLS retries in plaintext.
            Some(TLS_HANDSHAKE_RECORD) => {
                Err(refuse_with_close_frame(socket, Refusal::NoTls).await)
            }
            // Every method of HTTP begins with a capital letter, and our preamble does not. The
            // handshake refuses all other protocols.
            first => Ok(Plain::wrap_socket(
                socket,
                matches!(first, Some(b'A'..=b'Z')),
            )),
        }
    }

    async fn connect(&self, socket: Socket, _node: Option<u64>) -> io::Result<Secured> {
        Ok(Plain::wrap_socket(socket, false))
    }
}

/// The certificate of the other side. A trusted CA has signed it.
///
/// Its DNS names identify the node or user. The caller decides whether the common name counts too.
#[derive(Clone)]
pub struct Certificate {
    names: Arc<[String]>,
    common_name: Option<Arc<str>>,
    renewal_period: Option<Range<u64>>,
    is_for: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// A counter that rises when a CA is removed.
    ca_removals: watch::Receiver<u64>,
}

impl Certificate {
    /// Creates a certificate with the DNS names `names`. `is_for` tells whether the certificate is
    /// valid for a DNS name. `ca_removals` changes when a CA is removed.
    pub fn new(
        names: impl IntoIterator<Item = String>,
        is_for: impl Fn(&str) -> bool + Send + Sync + 'static,
        ca_removals: watch::Receiver<u64>,
    ) -> Certificate {
        Certificate {
            names: names.into_iter().collect(),
            common_name: None,
            renewal_period: None,
            is_for: Arc::new(is_for),
            ca_removals,
        }
    }

    /// Sets or removes the common name.
    #[must_use]
    pub fn with_common_name(self, common_name: Option<Arc<str>>) -> Certificate {
        Certificate {
            common_name,
            ..self
        }
    }

    /// The common name of the certificate's subject, if it has exactly one. No other method uses
    /// it.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref()
    }

    /// Sets the [renewal period](Self::renewal_period).
    #[must_use]
    pub fn with_renewal_period(self, renewal_period: Option<Range<u64>>) -> Certificate {
        Certificate {
            renewal_period,
            ..self
        }
    }

    /// The time in which the certificate is still valid, but should have been renewed, as Unix
    /// times in seconds. None if it does not expire.
    pub fn renewal_period(&self) -> Option<Range<u64>> {
        self.renewal_period.clone()
    }

    /// Whether the certificate is valid for the node with the id `node`.
    pub fn is_node(&self, node: u64) -> bool {
        (self.is_for)(&node_name(node))
    }

    /// Whether the certificate belongs to a node, whatever its id.
    pub fn is_any_node(&self) -> bool {
        (self.is_for)(ANY_NODE)
    }

    /// Whether the certificate is valid for the user `name`.
    pub fn is_user(&self, name: &str) -> bool {
        // DNS names ignore case, but user names do not, so only lowercase names can match.
        is_user_name(name) && (self.is_for)(&user_name(name))
    }

    /// The user that the certificate is for, if it is for one.
    pub fn user(&self) -> Option<&str> {
        let mut users = self
            .names
            .iter()
            .filter_map(|name| name.strip_suffix(USER_NAME_SUFFIX));
        // The listed names are unverified. `is_user` checks that the certificate is valid for one.
        users.find(|name| self.is_user(name))
    }

    /// Whether the certificate is valid for a DNS name.
    pub fn is_for(&self, name: &str) -> bool {
        (self.is_for)(name)
    }

    /// The certificate's DNS names, for error and log messages. Do not use them for authorization.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Waits until a CA has been removed since the connection was opened, and then for a random
    /// part of a minute. The connection should end then, because the certificate may not be valid
    /// any more. Never returns otherwise.
    pub async fn ca_removed(&mut self) {
        // The sender is gone, so no CA can be removed any more.
        if self.ca_removals.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        let fraction = fastrand::Rng::with_seed(RandomState::new().hash_one(0)).f64();
        sleep(CA_REMOVAL_CLOSE_WINDOW.mul_f64(fraction)).await;
    }
}

impl fmt::Debug for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Certificate").field(&self.names).finish()
    }
}

impl fmt::Display for Certificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.names.is_empty() {
            f.write_str("no name")
        } else {
            f.write_str(&self.names.join(", "))
        }
    }
}

/// The DNS name of a node, in its certificate.
pub fn node_name(node: u64) -> String {
    format!("{node}.{ANY_NODE}")
}

/// The DNS name of a user, in its certificate.
pub fn user_name(user: &str) -> String {
    format!("{user}{USER_NAME_SUFFIX}")
}

/// Whether `name` can be the name of a user in a certificate: 1 to 63 characters from `a` to `z`,
/// `0` to `9` and `-`, without `-` at either end.
pub fn is_user_name(name: &str) -> bool {
    let is_allowed = |c: u8| c.is_ascii_lowercase() || c.is_ascii_digit() || c == b'-';
    (1..=63).contains(&name.len())
        && name.bytes().all(is_allowed)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(names: &'static [&'static str]) -> Certificate {
        let is_for = |name: &str| names.iter().any(|listed| listed.eq_ignore_ascii_case(name));
        let names = names.iter().map(|&name| name.to_owned());
        Certificate::new(names, is_for, watch::channel(0).1)
    }

    #[test]
    fn dns_names_in_a_certificate_identify_the_node_or_user() {
        let web = certificate(&["web.user.raft-kv.internal"]);
        assert_eq!(web.user(), Some("web"));
        assert!(web.is_user("web") && !web.is_user("Web") && !web.is_user("admin"));
        assert!(!web.is_any_node() && !web.is_node(1));
        let node = certificate(&["1.node.raft-kv.internal", "node.raft-kv.internal"]);
        assert!(node.is_any_node() && node.is_node(1) && !node.is_node(2));
        assert_eq!(node.user(), None);
        assert!(!node.is_user("1.node"));
    }

    #[test]
    fn user_names_are_dns_labels_in_lower_case() {
        for valid in ["a", "web-1", "0", &"x".repeat(63)] {
            assert!(is_user_name(valid), "{valid}");
        }
        for invalid in ["", "-a", "a-", "A", "a.b", "a_b", "*", "é", &"x".repeat(64)] {
            assert!(!is_user_name(invalid), "{invalid}");
        }
    }
}
