//! [`Listener`]: accepts incoming connections, performs their handshakes, and enforces quotas.
//!
//! Connections that never finish their handshake cannot keep nodes out: a new one displaces the one
//! that has been silent the longest. A flood of handshakes from one address delays no other
//! address. After the handshake, each role has its own slots.
//!
//! The handshakes run in the runtime that creates the listener, and the connections afterwards in
//! the one that accepts them. With two runtimes, handshakes delay no connection.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_core::Stream;
use tokio::net::{TcpListener, TcpStream, ToSocketAddrs};
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::task::{AbortHandle, JoinHandle, yield_now};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, info, warn};

use crate::config::NetworkConfig;
use crate::connection::Connection;
use crate::connection_slots::{ConnectionSlots, Slot};
use crate::connection_task::ConnectionTask;
use crate::error::{BindError, CloseReason};
use crate::handshake::{Hello, Local, Policy, Role};
use crate::handshake_patience::{HandshakePatience, PATIENCE_MIN};
use crate::handshake_scheduler::HandshakeScheduler;
use crate::link::{self, EstablishedConnection, Link};
use crate::lock_and_waker::lock;
use crate::refusal::Refusal;
use crate::socket::{SilenceTimer, Socket};
use crate::transport::{Plain, Secured, Security, Transport, node_name};
use crate::tunnel::Tunnel;

/// The maximum number of established connections that wait for [`Listener::accept`].
const ACCEPT_BACKLOG: usize = 128;

/// How long an accepted socket may stay silent, even if a handshake may take longer. A dialer sends
/// its first bytes at once, however busy the listener is.
const FIRST_BYTE_TIMEOUT_MAX: Duration = Duration::from_secs(10);

/// The delay after `accept` fails, usually because the process has too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The number of refused connections per [`LOG_WINDOW`] that are logged at level info or above.
/// Further ones are logged at level debug.
const LOGGED_REFUSALS_MAX: u32 = 20;
const LOG_WINDOW: Duration = Duration::from_secs(10);

/// Accepts connections on one address. Dropping it closes the socket, but not the accepted
/// connections.
#[derive(Debug)]
#[must_use = "the listener closes its port as soon as it is dropped"]
pub struct Listener {
    accepted_connections: mpsc::Receiver<AcceptedConnection>,
    local_addr: SocketAddr,
    acceptor: Arc<Acceptor>,
    accept_task: JoinHandle<()>,
}

/// A connection that has completed its handshake, with its slot in the quota.
type AcceptedConnection = (EstablishedConnection, Slot);

/// A handshake in progress, which the listener can abort if the other side stays silent.
struct PendingHandshake {
    task: AbortHandle,
    silence_timer: Arc<SilenceTimer>,
}

/// The state that a listener shares with its accept loop and its handshake tasks.
struct Acceptor {
    config: Arc<NetworkConfig>,
    transport: Arc<dyn Transport>,
    local: Box<dyn Fn() -> Local + Send + Sync>,
    policy: Box<dyn Policy>,
    http_sender: Option<mpsc::Sender<Secured>>,
    slots: ConnectionSlots,
    handshake_scheduler: HandshakeScheduler,
    /// One permit for each accepted connection.
    socket_permits: Arc<Semaphore>,
    pending_handshakes: Mutex<BTreeMap<u64, PendingHandshake>>,
    patience: Mutex<HandshakePatience>,
    /// Notified when a handshake ends.
    handshake_slot_freed: Notify,
    refusal_log_window: Mutex<RefusalLogWindow>,
}

/// Counts the refused connections within [`LOG_WINDOW`].
#[derive(Default)]
struct RefusalLogWindow {
    started_at: Option<Instant>,
    refusals: u32,
}

impl Acceptor {
    /// Removes a handshake that has ended, and wakes the accept loop if it waits for a slot.
    fn remove_pending_handshake(&self, id: u64) {
        lock(&self.pending_handshakes).remove(&id);
        self.handshake_slot_freed.notify_one();
    }

    /// Waits until a further handshake may begin. If too many are pending, aborts the handshake
    /// that has been silent for longest, once it has used up the [`HandshakePatience`].
    async fn wait_for_handshake_slot(&self) {
        while lock(&self.pending_handshakes).len() >= self.config.pending_handshakes_max {
            // First let the handshakes read what has arrived. Otherwise, time that they have waited
            // for this thread would count as silence.
            yield_now().await;

            let silence_max = lock(&self.patience).silence_max(Instant::now());
            let silence = {
                let mut pending = lock(&self.pending_handshakes);
                let longest_silence = pending
                    .iter()
                    .map(|(&id, handshake)| (handshake.silence_timer.silence(), id))
                    .max();
                let Some((silence, id)) = longest_silence else {
                    return;
                };

                if silence >= silence_max {
                    if let Some(silent) = pending.remove(&id) {
                        silent.task.abort();
                    }
                    debug!("too many handshakes are pending; dropped the longest idle one");
                    return;
                }
                silence
            };

            // The patience may lapse meanwhile.
            let wait = silence_max.saturating_sub(silence).min(PATIENCE_MIN);
            let _ = timeout(wait, self.handshake_slot_freed.notified()).await;
        }
    }

    /// Logs a refused connection. Logging is rate-limited, so that repeated attempts do
    /// not fill the disk.
    fn record_refusal(&self, remote: SocketAddr, reason: &CloseReason) {
        // An early close is normal: gRPC clients try several nodes at once, and port scanners also
        // disconnect.
        if *reason == CloseReason::Ended {
            return debug!(%remote, "the other side has left before the end of the handshake");
        }

        let mut window = lock(&self.refusal_log_window);
        if window
            .started_at
            .is_none_or(|since| since.elapsed() >= LOG_WINDOW)
        {
            window.started_at = Some(Instant::now());
            window.refusals = 0;
        }
        window.refusals = window.refusals.saturating_add(1);

        let is_at_limit = matches!(
            reason,
            CloseReason::Refused(Refusal::TooManyConnections { .. })
                | CloseReason::Io(io::ErrorKind::QuotaExceeded)
        );
        if window.refusals > LOGGED_REFUSALS_MAX {
            debug!(%remote, %reason, "connection refused (repeated often)");
        } else if is_at_limit {
            warn!(%remote, %reason, "connection refused, because the limit on connections is reached");
        } else {
            info!(%remote, %reason, "connection refused");
        }
    }
}

impl std::fmt::Debug for Acceptor {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Acceptor").finish_non_exhaustive()
    }
}

impl Listener {
    /// Listens on `address`. `local` is called for each connection, because a node may join a
    /// cluster while it runs. `policy` decides who may connect.
    ///
    /// # Errors
    /// See [`BindError`].
    pub async fn bind(
        address: impl ToSocketAddrs + std::fmt::Debug,
        config: NetworkConfig,
        local: impl Fn() -> Local + Send + Sync + 'static,
        policy: impl Policy,
    ) -> Result<Listener, BindError> {
        let bind_error = |source| BindError::Io {
            address: format!("{address:?}"),
            source,
        };
        let socket = TcpListener::bind(&address).await.map_err(bind_error)?;
        Listener::from_tcp(socket, config, Arc::new(Plain), local, policy, None)
    }

    /// Like [`bind`](Listener::bind), with an existing socket. On Linux, duplicates of the socket
    /// stop listening too when the listener ends.
    ///
    /// `http` receives the connections that speak HTTP. They do not count towards the quotas of the
    /// listener. Without `http`, they are rejected.
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn from_tcp(
        socket: TcpListener,
        config: NetworkConfig,
        transport: Arc<dyn Transport>,
        local: impl Fn() -> Local + Send + Sync + 'static,
        policy: impl Policy,
        http: Option<mpsc::Sender<Secured>>,
    ) -> Result<Listener, BindError> {
        Listener::start(
            ConnectionSource::Tcp(socket),
            config,
            transport,
            local,
            policy,
            http,
        )
    }

    /// Like [`bind`](Listener::bind), for the tunnels that the application has accepted.
    /// `transport` is a [`Tunnels`](crate::Tunnels). All addresses are [`Tunnel::NO_ADDRESS`].
    ///
    /// # Errors
    /// See [`BindError`].
    pub fn from_tunnels(
        tunnels: mpsc::Receiver<Tunnel>,
        config: NetworkConfig,
        transport: Arc<dyn Transport>,
        local: impl Fn() -> Local + Send + Sync + 'static,
        policy: impl Policy,
    ) -> Result<Listener, BindError> {
        Listener::start(
            ConnectionSource::Tunnels(tunnels),
            config,
            transport,
            local,
            policy,
            None,
        )
    }

    fn start(
        source: ConnectionSource,
        config: NetworkConfig,
        transport: Arc<dyn Transport>,
        local: impl Fn() -> Local + Send + Sync + 'static,
        policy: impl Policy,
        http_sender: Option<mpsc::Sender<Secured>>,
    ) -> Result<Listener, BindError> {
        config.validate()?;
        let local_addr = source.local_addr().map_err(|source| BindError::Io {
            address: "a given socket".into(),
            source,
        })?;

        // `Semaphore::new` panics above `MAX_PERMITS`.
        let sockets_max = config.sockets_max.min(Semaphore::MAX_PERMITS);
        let acceptor = Arc::new(Acceptor {
            socket_permits: Arc::new(Semaphore::new(sockets_max)),
            slots: ConnectionSlots::new(&config),
            handshake_scheduler: HandshakeScheduler::default(),
            config: Arc::new(config),
            transport,
            local: Box::new(local),
            policy: Box::new(policy),
            http_sender,
            pending_handshakes: Mutex::default(),
            patience: Mutex::default(),
            handshake_slot_freed: Notify::new(),
            refusal_log_window: Mutex::default(),
        });

        let (sender, accepted_connections) = mpsc::channel(ACCEPT_BACKLOG);
        let accept_task = tokio::spawn(accept_loop(acceptor.clone(), sender, source));
        Ok(Listener {
            accepted_connections,
            local_addr,
            acceptor,
            accept_task,
        })
    }

    /// Waits for the next connection that has completed its handshake, and moves it to the caller's
    /// runtime. The call is cancel safe: dropping the future loses no connection.
    pub async fn accept(&mut self) -> Link {
        poll_fn(|context| self.poll_accept(context)).await
    }

    fn poll_accept(&mut self, context: &mut Context<'_>) -> Poll<Link> {
        loop {
            let Some((mut opened, slot)) = ready!(self.accepted_connections.poll_recv(context))
            else {
                // The accept loop ends only with its runtime, when this process exits.
                return Poll::Pending;
            };

            let remote = opened.remote;
            match opened.task.enter_runtime() {
                Ok(()) => {
                    let limits = self.acceptor.config.role(opened.hello.role);
                    return Poll::Ready(link::spawn(opened, limits, slot.wait_until_replaced()));
                }
                Err(error) => debug!(%remote, %error, "a connection could not be passed on"),
            }
        }
    }

    /// Closes the listener, as dropping does, and waits until its address is free.
    pub async fn close(mut self) {
        self.accept_task.abort();
        let _ = (&mut self.accept_task).await;
    }

    /// The address of the socket. Use it to learn the port after binding port 0.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }
}

/// Yields the connections that [`Listener::accept`] returns. It never ends.
impl Stream for Listener {
    type Item = Link;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.poll_accept(context).map(Some)
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.accept_task.abort();
        for handshake in lock(&self.acceptor.pending_handshakes).values() {
            handshake.task.abort();
        }
    }
}

/// Where the connections of a listener come from.
enum ConnectionSource {
    Tcp(TcpListener),
    Tunnels(mpsc::Receiver<Tunnel>),
}

impl Drop for ConnectionSource {
    fn drop(&mut self) {
        if let ConnectionSource::Tcp(socket) = self {
            crate::platform::stop_listening(socket);
        }
    }
}

impl ConnectionSource {
    fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            ConnectionSource::Tcp(socket) => socket.local_addr(),
            ConnectionSource::Tunnels(_) => Ok(Tunnel::NO_ADDRESS),
        }
    }

    /// Waits for a connection. Returns it with the address of the other side.
    async fn next_connection(&mut self) -> (Socket, SocketAddr) {
        match self {
            ConnectionSource::Tcp(socket) => {
                let (stream, remote) = accept_tcp(socket).await;
                (stream.into(), remote)
            }
            ConnectionSource::Tunnels(tunnels) => match tunnels.recv().await {
                Some(tunnel) => (tunnel.into(), Tunnel::NO_ADDRESS),
                None => std::future::pending().await,
            },
        }
    }
}

/// Accepts connections, and spawns a handshake task for each. `source` is the last parameter, so
/// that it is dropped before the channels: when they close, the port is already free.
async fn accept_loop(
    acceptor: Arc<Acceptor>,
    accepted_connections: mpsc::Sender<AcceptedConnection>,
    mut source: ConnectionSource,
) {
    for id in 0..u64::MAX {
        let (socket, remote) = source.next_connection().await;
        let Ok(permit) = acceptor.socket_permits.clone().try_acquire_owned() else {
            // Dropping the connection closes it.
            acceptor.record_refusal(remote, &CloseReason::Io(io::ErrorKind::QuotaExceeded));
            continue;
        };

        // During this wait, further connections stay in the kernel's accept backlog.
        acceptor.wait_for_handshake_slot().await;
        let silence_timer = Arc::new(SilenceTimer::new());
        let socket = socket.into_accepted(silence_timer.clone(), permit);

        let mut pending = lock(&acceptor.pending_handshakes);
        // Spawn the task under the lock. Otherwise it could remove itself from the map before it is
        // added.
        let task = tokio::spawn(run_handshake(
            id,
            socket,
            silence_timer.clone(),
            remote,
            acceptor.clone(),
            accepted_connections.clone(),
        ))
        .abort_handle();
        pending.insert(
            id,
            PendingHandshake {
                task,
                silence_timer,
            },
        );
    }
}

/// Accepts the next TCP connection. Errors never end a listener, because the next connection may
/// succeed.
async fn accept_tcp(socket: &TcpListener) -> (TcpStream, SocketAddr) {
    loop {
        match socket.accept().await {
            // Disable Nagle's algorithm: small frames are urgent, and senders already batch them.
            Ok((stream, remote)) => match stream.set_nodelay(true) {
                Ok(()) => return (stream, remote),
                Err(error) => debug!(%remote, %error, "the connection closed at once"),
            },
            // The other side has given up while it waited in the kernel's queue.
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                warn!(%error, "cannot accept connections; trying again (check the limit on open files)");
                // An immediate retry would most likely fail again, in a loop that takes all CPU
                // time.
                sleep(ACCEPT_RETRY_DELAY).await;
            }
        }
    }
}

/// Secures an accepted socket. Then passes it to the HTTP server, or exchanges hellos on it.
async fn run_handshake(
    id: u64,
    mut socket: Socket,
    silence_timer: Arc<SilenceTimer>,
    remote: SocketAddr,
    acceptor: Arc<Acceptor>,
    accepted_connections: mpsc::Sender<AcceptedConnection>,
) {
    let limit = acceptor.config.handshake_timeout;
    // The timeout for TLS and the hello together starts at the first byte. If the socket fails, the
    // transport reports it below.
    let after = limit.min(FIRST_BYTE_TIMEOUT_MAX);
    if timeout(after, socket.first_byte()).await.is_err() {
        acceptor.record_refusal(remote, &CloseReason::HandshakeTimeout { after });
        return acceptor.remove_pending_handshake(id);
    }

    let start = Instant::now();
    let securing = acceptor.transport.accept(socket);
    let scheduled = acceptor
        .handshake_scheduler
        .run_fairly(remote.ip(), &silence_timer, securing);
    let secured = match timeout(limit, scheduled).await {
        Ok(Ok(secured)) => Ok(secured),
        Ok(Err(error)) => Err(CloseReason::from_transport_error(&error)),
        Err(_) => Err(CloseReason::HandshakeTimeout { after: limit }),
    };

    if let Ok(secured) = &secured
        && secured.security.certificate.is_some()
    {
        lock(&acceptor.patience).record_authenticated(Instant::now(), start.elapsed());
    }

    match (secured, &acceptor.http_sender) {
        (Ok(secured), Some(http)) if secured.http => {
            // While the channel is full, the connection counts as a pending handshake, so the
            // number of waiting connections is bounded. If the receiver is gone, the connection is
            // dropped, which closes it.
            let _ = http.send(secured).await;
        }
        (Ok(secured), _) => {
            exchange_hellos(id, secured, remote, &acceptor, &accepted_connections, start).await;
        }
        (Err(reason), _) => acceptor.record_refusal(remote, &reason),
    }

    acceptor.remove_pending_handshake(id);
}

/// Exchanges hellos on a secured connection, and queues it for [`Listener::accept`] if admitted.
async fn exchange_hellos(
    id: u64,
    secured: Secured,
    remote: SocketAddr,
    acceptor: &Acceptor,
    accepted_connections: &mpsc::Sender<AcceptedConnection>,
    start: Instant,
) {
    let Secured {
        stream, security, ..
    } = secured;

    let connection = Connection::accept(acceptor.config.clone(), Duration::ZERO);
    let mut task = ConnectionTask::new(stream, connection, start);
    let outcome = match task.wait_for_hello().await {
        Ok(hello) => admit_connection(&mut task, acceptor, &security, hello),
        Err(reason) => Err(reason),
    };

    match outcome {
        Ok((hello, slot)) => {
            // Send our hello now, so that the dialer need not wait for `Listener::accept`.
            task.flush().await;

            // The handshake is no longer pending, so a new connection cannot displace it.
            acceptor.remove_pending_handshake(id);

            let opened = EstablishedConnection {
                task,
                hello,
                remote,
                security,
            };
            // If the listener was dropped, this drops the connection, which closes it.
            let _ = accepted_connections.send((opened, slot)).await;
        }
        Err(reason) => {
            acceptor.record_refusal(remote, &reason);
            // The handshake stays pending while the other side reads the reason, so that many
            // refused connections stay within the limit.
            let _ = task.linger().await;
        }
    }
}

/// Checks that a node has a certificate for the id in its hello, and that a client has any
/// certificate or is admitted by the policy. This side reveals nothing about itself before.
fn check_certificate(
    hello: &Hello,
    security: &Security,
    policy: &dyn Policy,
) -> Result<(), Refusal> {
    // Without TLS, everyone is trusted.
    if !security.tls {
        return Ok(());
    }

    if hello.role == Role::Client {
        return match security.certificate {
            Some(_) => Ok(()),
            None => policy.admit_unauthenticated(hello),
        };
    }

    let node = hello.identity.node;
    let message = match &security.certificate {
        Some(certificate) if certificate.is_node(node) => return Ok(()),
        Some(certificate) => format!(
            "the certificate of node {node} has to be for {}, and it is for {certificate}",
            node_name(node)
        ),
        None => format!("node {node} has sent no certificate"),
    };
    Err(Refusal::WrongCertificate { message })
}

/// Checks the certificate, asks the policy, takes a slot, and queues our hello or the refusal.
fn admit_connection(
    task: &mut ConnectionTask,
    acceptor: &Acceptor,
    security: &Security,
    hello: Hello,
) -> Result<(Hello, Slot), CloseReason> {
    let now = task.now();
    if let Err(refusal) = check_certificate(&hello, security, &*acceptor.policy) {
        task.connection().refuse(refusal.clone());
        return Err(CloseReason::Refused(refusal));
    }

    let connection = task.connection();
    let policy = &*acceptor.policy;
    let mut slot = None;
    let admit = |hello: &Hello| {
        // Ask the policy before taking a slot, so that a refused node cannot replace the connection
        // of another process.
        policy.admit(hello)?;
        slot = Some(acceptor.slots.acquire(hello, policy, &acceptor.config)?);
        Ok(())
    };

    connection.admit(&(acceptor.local)(), admit, now);
    match (connection.close_reason(), slot) {
        (Some(reason), _) => Err(reason.clone()),
        (None, Some(slot)) => Ok((hello, slot)),
        (None, None) => unreachable!("an accepted connection has a slot"),
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::os::fd::AsFd;

    use rustix::net::sockopt::socket_acceptconn;

    use super::*;

    #[tokio::test]
    async fn dropped_listener_stops_listening_despite_a_duplicated_socket() {
        let socket = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let duplicate = socket.as_fd().try_clone_to_owned().unwrap();
        assert_eq!(socket_acceptconn(&duplicate), Ok(true));

        drop(ConnectionSource::Tcp(socket));

        assert_eq!(socket_acceptconn(&duplicate), Ok(false));
    }
}
