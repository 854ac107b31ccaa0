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
use tokio::time::{Instant, sleep_until, timeout};
use tracing::debug;

use crate::config::NetworkConfig;
use crate::connection::Connection;
use crate::connection_task::ConnectionTask;
use crate::error::{CloseReason, ConnectError};
use crate::handshake::{AdmitAll, Local, Policy, Role};
use crate::link::{self, Link, Opened};
use crate::names::NAMES;
use crate::socket::Socket;
use crate::transport::{Plain, Secured, Transport};
use crate::tunnel::Tunnel;

/// The delay before the next IP address of a host name is tried in parallel. Three addresses are
/// all tried within the default connect timeout.
const HEAD_START: Duration = Duration::from_millis(100);

/// The minimum interval between the starts of parallel attempts to open a socket.
const OPEN_INTERVAL_MIN: Duration = Duration::from_millis(200);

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
    /// The runtime for handshakes. `None` means the caller's runtime.
    handshakes: Option<Handle>,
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
            handshakes: None,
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

    /// Runs the handshakes in another runtime, so that they delay nothing in the caller's.
    #[must_use]
    pub fn handshakes_in(mut self, runtime: Handle) -> Dial {
        self.handshakes = Some(runtime);
        self
    }

    /// Connects to `address`, in the form `host:port` unless the transport has another format.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub async fn connect(&self, address: &str) -> Result<Link, ConnectError> {
        self.config.validate()?;
        let opened = self.attempt(address, self.config.connect_timeout).await?;
        Ok(link::spawn(opened, self.config.role(self.role), pending()))
    }

    /// Resolves the name, connects and completes the handshake, all within `limit`.
    pub(crate) async fn attempt(
        &self,
        address: &str,
        limit: Duration,
    ) -> Result<Opened, ConnectError> {
        let Some(runtime) = &self.handshakes else {
            return self.attempt_here(address, limit).await;
        };

        let dial = self.clone();
        let to = address.to_owned();
        // The `JoinSet` aborts the task when this future is dropped.
        let mut attempts = JoinSet::new();
        attempts.spawn_on(async move { dial.attempt_here(&to, limit).await }, runtime);

        let broken = |kind| ConnectError::Tcp {
            address: address.to_owned(),
            kind,
        };
        // There is no result if the handshake runtime has stopped, because this process is exiting.
        let made = attempts.join_next().await.and_then(Result::ok);
        let mut opened = made.ok_or_else(|| broken(io::ErrorKind::Interrupted))??;

        // From here on, the connection belongs to the runtime of the caller.
        opened
            .task
            .enter_runtime()
            .map_err(|error| broken(error.kind()))?;
        Ok(opened)
    }

    async fn attempt_here(&self, address: &str, after: Duration) -> Result<Opened, ConnectError> {
        // Tell an unreachable machine from a process that accepts the socket but does not respond.
        let mut answered = false;
        let made = timeout(after, async {
            let socket = self.open(address).await?;
            answered = true;
            self.handshake(address, socket).await
        })
        .await;

        let address = || address.to_owned();
        match made {
            Ok(made) => made,
            Err(_) if answered => Err(ConnectError::Silent {
                address: address(),
                after,
            }),
            Err(_) => Err(ConnectError::Timeout {
                address: address(),
                after,
            }),
        }
    }

    /// Opens a socket, with parallel retries. The first attempt is never cancelled, in case the
    /// machine is far away. But TCP retransmits a lost SYN only after seconds, and the host name
    /// may resolve to another machine by then. So further attempts start at intervals.
    async fn open(&self, address: &str) -> Result<Socket, ConnectError> {
        let mut first = pin!(self.transport.open(address));
        if !self.transport.uses_tcp() {
            return first.await;
        }

        let interval = self.config.backoff.max.max(OPEN_INTERVAL_MIN);
        let mut next_at = Instant::now() + interval;
        let mut others = JoinSet::new();
        loop {
            tokio::select! {
                biased;
                opened = &mut first => return opened,
                Some(ended) = others.join_next() => {
                    // An error is returned too, because the caller then retries sooner.
                    if let Ok(Ok(opened)) = ended {
                        return opened;
                    }
                }
                () = sleep_until(next_at) => {
                    next_at = Instant::now() + interval;
                    let transport = self.transport.clone();
                    let address = address.to_owned();
                    let limit = self.config.connect_timeout;
                    others.spawn(async move { timeout(limit, transport.open(&address)).await });
                }
            }
        }
    }

    async fn handshake(&self, address: &str, socket: Socket) -> Result<Opened, ConnectError> {
        let start = Instant::now();
        let remote = socket.remote().unwrap_or(Tunnel::NO_ADDRESS);
        let failed = |reason: CloseReason| {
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
            .map_err(|error| failed(CloseReason::of_transport(&error)))?;

        let local = (self.local)();
        let connection = Connection::dial(
            self.config.clone(),
            self.role,
            &local,
            self.expected_node,
            start.elapsed(),
        );
        let mut task = ConnectionTask::new(stream, connection, start);

        let reason = match task.hello().await {
            // The dialer applies its policy too, because the address may lead to another cluster.
            Ok(hello) => match self.policy.admit(&hello) {
                Ok(()) => {
                    return Ok(Opened {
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
        Err(failed(reason))
    }
}

/// Opens a TCP connection to `host:port`, and resolves the host name if necessary.
pub(crate) async fn connect_tcp(address: &str) -> Result<TcpStream, ConnectError> {
    let tcp = |error: io::Error| ConnectError::Tcp {
        address: address.to_owned(),
        kind: error.kind(),
    };

    let stream = match address.parse::<SocketAddr>() {
        Ok(address) => TcpStream::connect(address).await.map_err(tcp)?,
        Err(_) => {
            let unresolved = |kind| ConnectError::Resolve {
                address: address.to_owned(),
                kind,
            };
            let found = NAMES.resolve(address).await.map_err(unresolved)?;
            connect_any(found).await.map_err(tcp)?
        }
    };

    // Queued frames already share one write, so Nagle's algorithm would not save packets.
    stream.set_nodelay(true).map_err(tcp)?;
    Ok(stream)
}

/// Connects to the first IP address that accepts. Some addresses of a name may not work, such as
/// IPv6 in many networks. So each attempt gets only a head start before the next one begins (RFC
/// 8305).
async fn connect_any(addresses: Vec<SocketAddr>) -> io::Result<TcpStream> {
    let mut attempts = JoinSet::new();
    let mut failure = io::ErrorKind::NotFound.into();
    let mut addresses = addresses.into_iter();
    loop {
        let ended = match addresses.next() {
            Some(address) => {
                attempts.spawn(TcpStream::connect(address));
                timeout(HEAD_START, attempts.join_next()).await
            }
            None => Ok(attempts.join_next().await),
        };

        match ended {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(Ok(Err(error)))) => failure = error,
            Ok(None) => return Err(failure),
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
    async fn an_address_that_never_answers_does_not_stop_the_others() {
        // When the accept backlog of a socket is full, Linux ignores further connections.
        let full = socket(AddressFamily::INET, SocketType::STREAM, None).unwrap();
        bind(&full, &SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        listen(&full, 0).unwrap();
        let silent = SocketAddr::try_from(getsockname(&full).unwrap()).unwrap();
        let mut queued = Vec::new();
        while let Ok(stream) = timeout(HEAD_START, TcpStream::connect(silent)).await {
            queued.push(stream.unwrap());
        }
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let working = listener.local_addr().unwrap();
        let stream = connect_any(vec![silent, working]).await.unwrap();
        assert_eq!(stream.peer_addr().unwrap(), working);
    }
}
