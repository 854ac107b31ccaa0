//! [`Dial`]: opens an outgoing connection, secures it, and performs the dialer's handshake.

use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use tokio::net::TcpStream;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tracing::debug;

use crate::config::NetworkConfig;
use crate::connection::Connection;
use crate::connection_task::ConnectionTask;
use crate::dns_cache::DNS_CACHE;
use crate::error::{CloseReason, ConnectError};
use crate::handshake::{AdmitAll, Local, Policy, Role};
use crate::link::{self, EstablishedConnection, Link};
use crate::socket::Socket;
use crate::transport::{Plain, Secured, Transport};
use crate::tunnel::Tunnel;

/// The delay before the next IP address of a host name is tried in parallel. Three addresses are
/// all tried within the default connect timeout.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(100);

/// The minimum interval between the starts of parallel attempts to open a socket.
const PARALLEL_ATTEMPT_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Opens outgoing connections, with a configuration, a role, an identity, and a policy that says
/// which remote nodes are accepted.
#[derive(Clone)]
pub struct Dial {
    pub(crate) config: Arc<NetworkConfig>,
    pub(crate) role: Role,
    pub(crate) local: Arc<dyn Fn() -> Local + Send + Sync>,
    pub(crate) expected_node: Option<u64>,
    pub(crate) policy: Arc<dyn Policy>,
    pub(crate) transport: Arc<dyn Transport>,
    /// Whether the connections belong to a `Peer`, which discards the frames that it receives.
    pub(crate) is_send_only: bool,
    /// The runtime for handshakes. `None` means the caller's runtime.
    handshake_runtime: Option<Handle>,
}

impl Dial {
    /// Creates a dialer that accepts any remote node. `local` is called for each attempt, because a
    /// node may join a cluster while it runs.
    pub fn new(
        config: NetworkConfig,
        role: Role,
        local: impl Fn() -> Local + Send + Sync + 'static,
    ) -> Dial {
        Dial {
            config: Arc::new(config),
            role,
            local: Arc::new(local),
            expected_node: None,
            policy: Arc::new(AdmitAll),
            transport: Arc::new(Plain),
            is_send_only: false,
            handshake_runtime: None,
        }
    }

    /// Rejects the connection if another node responds, for example because an address was reused.
    #[must_use]
    pub fn expect_node(mut self, node: u64) -> Dial {
        self.expected_node = Some(node);
        self
    }

    /// Sets the policy that decides whether to accept the remote node.
    #[must_use]
    pub fn policy(mut self, policy: impl Policy) -> Dial {
        self.policy = Arc::new(policy);
        self
    }

    /// Secures connections with this transport. Without one, they are [`Plain`].
    #[must_use]
    pub fn transport(mut self, transport: Arc<dyn Transport>) -> Dial {
        self.transport = transport;
        self
    }

    /// Connects to `address`, in the form `host:port` unless the transport has another format.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect(&self, address: &str) -> Result<Link, ConnectError> {
        self.connect_link(address, Duration::ZERO).await
    }

    async fn connect_link(&self, address: &str, extended: Duration) -> Result<Link, ConnectError> {
        self.config.validate()?;
        let limit = self.config.connect_timeout;
        let opened = self
            .connect_within(address, limit, limit.max(extended))
            .await?;
        Ok(link::spawn(opened, self.config.role(self.role), pending()))
    }

    /// Resolves the name and opens the socket within `socket_limit`, and completes the handshake
    /// within `limit`. Both times count from now.
    pub(crate) async fn connect_within(
        &self,
        address: &str,
        socket_limit: Duration,
        limit: Duration,
    ) -> Result<EstablishedConnection, ConnectError> {
        let Some(runtime) = &self.handshake_runtime else {
            return self
                .connect_in_current_runtime(address, socket_limit, limit)
                .await;
        };

        let dial = self.clone();
        let owned_address = address.to_owned();
        // The `JoinSet` aborts the task when this future is dropped.
        let mut attempts = JoinSet::new();
        attempts.spawn_on(
            async move {
                dial.connect_in_current_runtime(&owned_address, socket_limit, limit)
                    .await
            },
            runtime,
        );

        let tcp_error = |kind| ConnectError::Tcp {
            address: address.to_owned(),
            kind,
        };
        // There is no result if the handshake runtime has stopped, because this process is exiting.
        let result = attempts.join_next().await.and_then(Result::ok);
        let mut opened = result.ok_or_else(|| tcp_error(io::ErrorKind::Interrupted))??;

        // From here on, the connection belongs to the runtime of the caller.
        opened
            .task
            .enter_runtime()
            .map_err(|error| tcp_error(error.kind()))?;
        Ok(opened)
    }

    async fn connect_in_current_runtime(
        &self,
        address: &str,
        socket_limit: Duration,
        limit: Duration,
    ) -> Result<EstablishedConnection, ConnectError> {
        let deadline = Instant::now() + limit;

        // Tell an unreachable machine from a process that accepts the socket but does not respond.
        let Ok(socket) = timeout(socket_limit, self.open_socket(address)).await else {
            return Err(ConnectError::Timeout {
                address: address.to_owned(),
                after: socket_limit,
            });
        };
        let Ok(result) = timeout_at(deadline, self.handshake(address, socket?)).await else {
            return Err(ConnectError::Silent {
                address: address.to_owned(),
                after: limit,
            });
        };
        result
    }

    /// Opens a socket, with parallel retries. The first attempt is never cancelled, in case the
    /// machine is far away. But TCP retransmits a lost SYN only after seconds, and the host name
    /// may resolve to another machine by then. So further attempts start at intervals.
    async fn open_socket(&self, address: &str) -> Result<Socket, ConnectError> {
        let mut first = pin!(self.transport.open(address));
        if !self.transport.uses_tcp() {
            return first.await;
        }

        let interval = self.config.backoff.max.max(PARALLEL_ATTEMPT_INTERVAL_MIN);
        let mut next_retry_at = Instant::now() + interval;
        let mut retries = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                opened = &mut first => return opened,
                Some(outcome) = retries.join_next() => {
                    // Return the first retry that finishes, even with an error, because the caller
                    // then retries sooner.
                    if let Ok(Ok(opened)) = outcome {
                        return opened;
                    }
                }
                () = sleep_until(next_retry_at) => {
                    next_retry_at = Instant::now() + interval;
                    let transport = self.transport.clone();
                    let address = address.to_owned();
                    let limit = self.config.connect_timeout;
                    retries.spawn(async move { timeout(limit, transport.open(&address)).await });
                }
            }
        }
    }

    async fn handshake(
        &self,
        address: &str,
        socket: Socket,
    ) -> Result<EstablishedConnection, ConnectError> {
        let start = Instant::now();
        let remote = socket.remote().unwrap_or(Tunnel::NO_ADDRESS);
        let handshake_error = |reason: CloseReason| {
            debug!(%remote, role = %self.role, %reason, "handshake failed");
            ConnectError::Handshake {
                address: address.to_owned(),
                reason,
            }
        };

        // Secure the connection before sending the hello, which may contain a token.
        let secured = self.transport.connect(socket, self.expected_node);
        let Secured {
            stream, security, ..
        } = secured
            .await
            .map_err(|error| handshake_error(CloseReason::from_transport_error(&error)))?;

        let local = (self.local)();
        let connection = Connection::dial_with(
            self.config.clone(),
            self.role,
            &local,
            self.expected_node,
            self.is_send_only,
            start.elapsed(),
        );
        let mut task = ConnectionTask::new(stream, connection, start);

        let reason = match task.wait_for_hello().await {
            // The dialer applies its policy too, because the address may lead to another cluster.
            Ok(hello) => match self.policy.admit(&hello) {
                Ok(()) => {
                    return Ok(EstablishedConnection {
                        task,
                        hello,
                        remote,
                        security,
                    });
                }
                Err(refusal) => {
                    task.connection().refuse(refusal);
                    task.connection().close_reason().cloned()
                }
            },
            Err(reason) => Some(reason),
        };

        let reason = reason.expect("a connection that was refused is closed");
        // The other side should learn the reason, but the caller should not wait for that.
        tokio::spawn(task.linger());
        Err(handshake_error(reason))
    }
}

/// Like [`Dial::connect`], but once the socket is open, waits until the
/// `handshake_timeout`. A busy listener queues its handshakes, and a new attempt would only go
/// to the end of that queue.
///
/// # Errors
/// See [`ConnectError`].
pub async fn connect_and_wait(dial: &Dial, address: &str) -> Result<Link, ConnectError> {
    dial.connect_link(address, dial.config.handshake_timeout)
        .await
}

/// Lets a dialer run its handshakes in another runtime, so that they delay nothing in the caller's.
#[must_use]
pub fn handshakes_in(mut dial: Dial, runtime: Handle) -> Dial {
    dial.handshake_runtime = Some(runtime);
    dial
}

/// Opens a TCP connection to `host:port`, and resolves the host name if necessary.
pub(crate) async fn connect_tcp(address: &str) -> Result<TcpStream, ConnectError> {
    let tcp_error = |error: io::Error| ConnectError::Tcp {
        address: address.to_owned(),
        kind: error.kind(),
    };

    let stream = match address.parse::<SocketAddr>() {
        Ok(address) => TcpStream::connect(address).await.map_err(tcp_error)?,
        Err(_) => {
            let resolve_error = |kind| ConnectError::Resolve {
                address: address.to_owned(),
                kind,
            };
            let addresses = DNS_CACHE.resolve(address).await.map_err(resolve_error)?;
            connect_to_any_address(addresses).await.map_err(tcp_error)?
        }
    };

    // Queued frames already share one write, so Nagle's algorithm would not save packets.
    stream.set_nodelay(true).map_err(tcp_error)?;
    Ok(stream)
}

/// Connects to the first IP address that accepts. Some addresses of a name may not work, such as
/// IPv6 in many networks. So each attempt gets only a head start before the next one begins (RFC
/// 8305).
async fn connect_to_any_address(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    let mut last_error = io::ErrorKind::NotFound.into();
    let mut addresses = addresses.into_iter();
    loop {
        let outcome = match addresses.next() {
            Some(address) => {
                attempts.spawn(TcpStream::connect(address));
                timeout(NEXT_ADDRESS_DELAY, attempts.join_next()).await
            }
            None => Ok(attempts.join_next().await),
        };

        match outcome {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(Ok(Err(error)))) => last_error = error,
            Ok(None) => return Err(last_error),
            // The slow attempt continues in parallel with the next one.
            Err(_) => {}
            // The attempt was cancelled, because the runtime is shutting down.
            Ok(Some(Err(_))) => return Err(io::ErrorKind::Interrupted.into()),
        }
    }
}

impl fmt::Debug for Dial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dial")
            .field("role", &self.role)
            .field("expected_node", &self.expected_node)
            .finish_non_exhaustive()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use rustix::net::{AddressFamily, SocketType, bind, getsockname, listen, socket};

    use super::*;

    /// Connects to an address that drops all packets, and to one that works.
    #[tokio::test]
    async fn unresponsive_address_does_not_block_connecting_to_the_next() {
        // When the accept backlog of a socket is full, Linux ignores further connections.
        let full = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        bind(&full, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        listen(&full, 0).unwrap();
        let silent = SocketAddr::try_from(getsockname(&full).unwrap()).unwrap();
        let mut queued = Vec::new();
        while let Ok(stream) = timeout(NEXT_ADDRESS_DELAY, TcpStream::connect(silent)).await {
            queued.push(stream.unwrap());
        }
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let working = listener.local_addr().unwrap();
        let stream = connect_to_any_address(vec![silent, working]).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), working);
    }
}
