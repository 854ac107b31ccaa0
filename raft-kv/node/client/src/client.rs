//! `Client`, the async handle that submits requests to the machine, and its options and timeouts.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_channel::mpsc::UnboundedReceiver;
use raft_net_tcp::advanced::OnlyTls;
use raft_net_tcp::{Plain, Transport, Tunnels};
use raft_node_protocol::Protocol;
#[cfg(feature = "tls")]
use raft_node_protocol::access::Caller;
use raft_node_protocol::access::{ADMIN, Token, encode_common_name_hello, encode_hello};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout_at};

use crate::connector::Connector;
use crate::failure::{Cause, Failure};
use crate::in_process::LocalNode;
use crate::io::ClientIo;
use crate::machine::{
    self, Extension, Machine, Message, ReadFrom, RequestOutcome, StreamKey, Submission,
};
use crate::runtime_thread::{client_runtime, open_in};

/// How often `Client::wait_for_permanent_failure` polls the machine.
const FAILURE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The longest timeout: 30 years. `Instant` cannot represent arbitrarily distant times.
const TIMEOUT_MAX: Duration = Duration::from_secs(30 * 365 * 86_400);

/// The deadline for a timeout that starts now. No timeout overflows, not even `Duration::MAX`.
#[must_use]
pub fn deadline_after(timeout: Duration) -> Instant {
    Instant::now() + timeout.min(TIMEOUT_MAX)
}

/// The options of a client. Start with the default, and change it with the methods or the fields.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The timeout of a request, including all retries. The methods `timeout` and `until` of a
    /// client override it. Default 5 s.
    pub timeout: Duration,
    /// The timeout for resolving a name and opening a socket. It should be much shorter than the
    /// request timeout. Default 1 s. The client extends it up to eightfold if it is too short for
    /// the network latency.
    ///
    /// The handshake may then take a minute, because it may wait in the queue of a busy node.
    /// Behind a load balancer, another attempt begins beside it after this time.
    pub connect_timeout: Duration,
    /// The limits, timeouts and backoff with which the client sends and retries requests.
    pub machine: machine::Config,
    /// The seed for the backoff jitter, which keeps clients from retrying at the same moment.
    /// `None` for a random seed.
    pub seed: Option<u64>,
    /// Directory with the certificates of this client: `ca.crt`, `tls.crt` and `tls.key`. With it,
    /// all connections use TLS. Files that are replaced are used for new connections. Needs the
    /// feature `tls`.
    pub tls_dir: Option<PathBuf>,
    /// A token, which authenticates the client without a client certificate. With a token,
    /// `tls_dir` needs only `ca.crt`.
    pub token: Option<Token>,
    /// Opens all connections, for nodes that use their application's custom transport. If this is
    /// set, the endpoints are addresses of that transport, `tls_dir` has no effect, and the client
    /// acts as `admin` unless it has a token. Tunnels open in the runtime that creates the client.
    pub tunnels: Option<Tunnels>,
    /// For a client in the process of a node: whether its user is authenticated only by the common
    /// name of a certificate.
    #[doc(hidden)]
    pub by_common_name: bool,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(1),
            machine: machine::Config::default(),
            seed: None,
            tls_dir: None,
            token: None,
            tunnels: None,
            by_common_name: false,
        }
    }
}

impl Options {
    /// Sets the timeout of a request, including all retries.
    #[must_use]
    pub fn timeout(mut self, timeout: Duration) -> Options {
        self.timeout = timeout;
        self
    }

    /// Sets the seed for the backoff jitter.
    #[must_use]
    pub fn seed(mut self, seed: u64) -> Options {
        self.seed = Some(seed);
        self
    }

    /// Sets which node is asked first for linearizable reads.
    #[must_use]
    pub fn read_from(mut self, nodes: ReadFrom) -> Options {
        self.machine.read_from = nodes;
        self
    }

    /// Uses TLS, with the certificates in a directory.
    #[must_use]
    pub fn tls_dir(mut self, dir: impl Into<PathBuf>) -> Options {
        self.tls_dir = Some(dir.into());
        self
    }

    /// Authenticates the client with a token.
    #[must_use]
    pub fn token(mut self, token: Token) -> Options {
        self.token = Some(token);
        self
    }
}

/// Prepares an invalid address for an error message. It may come from a URL with a password.
#[must_use]
pub fn hide_credentials(address: &str) -> String {
    match address.rsplit_once('@') {
        Some((_, host)) => format!("***@{host}"),
        None => address.to_owned(),
    }
}

/// Why a client could not be created.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// No endpoint was given.
    #[error("no endpoint was given; use an address such as 127.0.0.1:7101")]
    NoEndpoints,
    /// An endpoint is not of the form `host:port`.
    #[error("{endpoint:?} is not an endpoint; use HOST:PORT, such as 127.0.0.1:7101 or [::1]:7101")]
    BadEndpoint {
        /// The endpoint, as it was given, but without a password.
        endpoint: String,
    },
    /// The certificates cannot be used.
    #[error("cannot use TLS: {0}")]
    Tls(String),
    /// This process may not read the certificates or the key.
    #[error("cannot use TLS: {0}")]
    TlsPermission(String),
    /// A token was given without TLS, so others could read it in transit.
    #[error("a token needs TLS: also give the directory with the ca.crt of the cluster")]
    TokenWithoutTls,
    /// The thread that serves the connections of all clients cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(String),
}

/// Loads the certificates in a directory. Returns their TLS transport, and the user that they
/// authenticate. The user is empty if there is only a `ca.crt`.
#[cfg(feature = "tls")]
fn load_tls_transport(dir: &Path) -> Result<(Arc<dyn Transport>, Bytes), ConnectError> {
    let tls = raft_net_tcp::tls::Tls::for_client(dir).map_err(|error| {
        if error.is_permission_denied() {
            ConnectError::TlsPermission(error.to_string())
        } else {
            ConnectError::Tls(error.to_string())
        }
    })?;

    let user = tls.own_certificate().and_then(|certificate| {
        match Caller::from_certificate(&certificate) {
            Some((_, caller)) => Some(caller.user),
            // A node's certificate acts as `admin`, because nodes can write to the log anyway.
            None => certificate.is_any_node().then(|| ADMIN.into()),
        }
    });
    Ok((Arc::new(tls), user.unwrap_or_default()))
}

#[cfg(not(feature = "tls"))]
fn load_tls_transport(_: &Path) -> Result<(Arc<dyn Transport>, Bytes), ConnectError> {
    Err(ConnectError::Tls(
        raft_node_protocol::release::NO_TLS_MESSAGE.into(),
    ))
}

/// A client of a cluster whose nodes speak the protocol `P`. `X` adds reads and streams.
///
/// The client discovers the leader, and follows leader changes. One reachable node or a load
/// balancer is enough, because nodes forward connections to each other. Concurrent requests share
/// one connection. Writes are applied once, even if they are sent several times. Clones share the
/// connections and the session.
pub struct Client<P: Protocol, X: Extension<P> = ()> {
    inner: Arc<ClientInner<P, X>>,
    time_limit: TimeLimit,
}

struct ClientInner<P: Protocol, X: Extension<P>> {
    io: Arc<ClientIo<P, X>>,
    /// One permit for each request that the machine accepts, so that further requests wait instead
    /// of failing.
    permits: Semaphore,
    endpoints: Vec<String>,
    stream_bytes_max: usize,
    /// The default timeout for requests.
    timeout: Duration,
    /// The cap on deadlines, so that arithmetic on them cannot overflow.
    deadline_max: Instant,
}

/// The key of a stream, and its messages. The channel is not tokio's, which reserves kilobytes for
/// each idle stream.
pub type OpenedStream<P, X> = (StreamKey, UnboundedReceiver<Message<P, X>>);

/// How a client handle limits its requests: by a timeout for each, or by one shared deadline.
#[derive(Clone, Copy)]
enum TimeLimit {
    Timeout(Duration),
    Deadline(Instant),
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Creates a client for the cluster at these endpoints, each `host:port`. It connects when the
    /// first request is sent.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn connect<E>(
        endpoints: impl IntoIterator<Item = E>,
        mut options: Options,
    ) -> Result<Self, ConnectError>
    where
        E: Into<String>,
    {
        let (transport, user) = match (&options.tunnels, &options.tls_dir) {
            (Some(tunnels), _) => (
                open_in(Handle::try_current().ok(), tunnels.clone()),
                ADMIN.into(),
            ),
            (None, Some(dir)) => load_tls_transport(dir)?,
            (None, None) if options.token.is_some() => return Err(ConnectError::TokenWithoutTls),
            (None, None) => (Arc::new(Plain) as Arc<dyn Transport>, Bytes::new()),
        };

        // A token takes precedence over the certificate in naming the user.
        let token_user = options.token.as_ref().map(Token::user);
        options.machine.user =
            token_user.map_or(user, |user| Bytes::copy_from_slice(user.as_bytes()));
        Self::with_transport(transport, None, endpoints, options)
    }

    /// Creates a client in the process of a node, with the node's transport. The node's certificate
    /// authenticates the client, so it needs no user. The node must be the first endpoint, and is
    /// asked first for reads.
    pub fn in_process<E>(
        node: Arc<dyn LocalNode<P>>,
        transport: Arc<dyn Transport>,
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Self, ConnectError>
    where
        E: Into<String>,
    {
        let mut options = options.read_from(ReadFrom::FirstEndpoint);
        // Disable forwarding: the node's transport already leads to every member that Raft reaches.
        options.machine.forwarding = false;
        Self::with_transport(transport, Some(node), endpoints, options)
    }

    fn with_transport<E>(
        transport: Arc<dyn Transport>,
        local_node: Option<Arc<dyn LocalNode<P>>>,
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Self, ConnectError>
    where
        E: Into<String>,
    {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        if endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        let is_valid = if transport.uses_tcp() {
            is_valid_endpoint
        } else {
            Tunnels::is_address
        };
        if let Some(endpoint) = endpoints.iter().find(|endpoint| !is_valid(endpoint)) {
            return Err(ConnectError::BadEndpoint {
                endpoint: hide_credentials(endpoint),
            });
        }

        // A node creates its clients on its own threads.
        let runtime = match &local_node {
            Some(_) => Handle::current(),
            None => client_runtime().map_err(|error| ConnectError::Thread(error.to_string()))?,
        };

        let seed = options
            .seed
            .unwrap_or_else(|| RandomState::new().hash_one(0_u8));

        // Reserve an eighth for urgent reads, which must not wait for other requests.
        let requests_max = options.machine.requests_max;
        let permits = (requests_max - requests_max / 8).clamp(1, Semaphore::MAX_PERMITS);
        let stream_bytes_max = options.machine.stream_bytes_max;

        let hello = match std::str::from_utf8(&options.machine.user) {
            Ok("") | Err(_) => Bytes::new(),
            Ok(user) if options.by_common_name => encode_common_name_hello(user),
            Ok(user) => encode_hello(user, options.token.as_ref()),
        };
        // With a token, allow only TLS connections. A node's transport may connect without TLS,
        // and then anyone could read the token.
        let transport: Arc<dyn Transport> = match options.token {
            Some(_) => Arc::new(OnlyTls::new(transport, tokio::sync::watch::channel(true).1)),
            None => transport,
        };

        let mut machine = Machine::new(options.machine.clone(), endpoints.iter().cloned(), seed);
        if let Some(node) = &local_node {
            let cluster = endpoints.first().and_then(|own| node.cluster_id_at(own));
            machine = machine.in_cluster(cluster.unwrap_or_default());
        }

        let connector = Connector {
            timeout: options.connect_timeout,
            transport,
            hello,
            local_node,
        };
        let inner = ClientInner {
            io: ClientIo::start(machine, connector, runtime),
            permits: Semaphore::new(permits),
            endpoints,
            stream_bytes_max,
            timeout: options.timeout,
            deadline_max: Instant::now() + TIMEOUT_MAX,
        };

        Ok(Client {
            inner: Arc::new(inner),
            time_limit: TimeLimit::Timeout(options.timeout),
        })
    }

    /// Returns a client with another timeout for each request. It shares the connections.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Self {
        Client {
            inner: self.inner.clone(),
            time_limit: TimeLimit::Timeout(timeout),
        }
    }

    /// Returns a client whose requests all end at this time. It shares the connections.
    #[must_use]
    pub fn until(&self, deadline: Instant) -> Self {
        Client {
            inner: self.inner.clone(),
            time_limit: TimeLimit::Deadline(deadline.min(self.inner.deadline_max)),
        }
    }

    /// Returns a client with a timeout for each request instead of a fixed deadline, for tasks that
    /// outlive this client's deadline.
    pub fn without_deadline(&self) -> Self {
        match self.time_limit {
            TimeLimit::Timeout(_) => self.clone(),
            TimeLimit::Deadline(_) => self.timeout(self.inner.timeout),
        }
    }

    /// The runtime of the client's connections, for other tasks that the application must not stall.
    pub fn runtime(&self) -> &Handle {
        &self.inner.io.runtime
    }

    /// The endpoints that were given to the client.
    pub fn endpoints(&self) -> &[String] {
        &self.inner.endpoints
    }

    /// The permanent failure that makes waiting for the cluster pointless: [`Cause::Refusing`],
    /// a [cluster mismatch](Cause::is_cluster_mismatch) or [`Cause::Closed`]. None if waiting may
    /// help.
    pub fn permanent_failure(&self) -> Option<Cause<P::Error>> {
        self.inner.io.permanent_failure()
    }

    /// Whether the client has no connection, because the nodes reject its credentials.
    pub fn are_credentials_rejected(&self) -> bool {
        self.inner.io.are_credentials_rejected()
    }

    /// Builds a [`Cause::Deadline`] failure with the state of all endpoints, for a caller that has
    /// stopped waiting.
    pub fn deadline_failure(&self) -> Failure<P::Error> {
        self.inner.io.deadline_failure()
    }

    /// Waits until there is a [`permanent_failure`](Client::permanent_failure).
    pub async fn wait_for_permanent_failure(&self) {
        while self.permanent_failure().is_none() {
            sleep(FAILURE_POLL_INTERVAL).await;
        }
    }

    /// The given endpoints and the current addresses of the members, in the order of
    /// [`Machine::addresses`].
    pub fn known_addresses(&self) -> Vec<String> {
        let known = self.inner.io.addresses();
        known.unwrap_or_else(|_| self.inner.endpoints.clone())
    }

    /// See [`Machine::endpoints_of_cluster`].
    pub fn endpoints_of_cluster(&self) -> Vec<String> {
        let known = self.inner.io.endpoints_of_cluster();
        known.unwrap_or_else(|_| self.inner.endpoints.clone())
    }

    /// Waits until the client has chosen its cluster, or has found that no endpoint belongs to one.
    /// All requests but status requests do that by themselves. Call it before acting on a status.
    ///
    /// # Errors
    /// If the endpoints lead to two clusters or to a copy, or if none has responded in time.
    pub async fn choose_cluster(&self) -> Result<(), Failure<P::Error>> {
        match self.submit(Submission::ChooseCluster).await {
            RequestOutcome::Replied { .. } => Ok(()),
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => Err(failure),
        }
    }

    /// Ends the session of this client, unless it has open requests. This is optional: the cluster
    /// discards unused sessions after some time. Waits for at most the client's timeout.
    pub async fn close(&self) {
        // If the request fails, the session expires by itself.
        let _ = self.submit(Submission::EndSession).await;
    }

    /// Ends all requests of this client and its clones with [`Cause::Closed`], also later ones.
    /// Writes that were sent have an unknown outcome.
    pub fn abort(&self) {
        self.inner.io.close();
    }

    /// Makes a linearizable read without a result. It succeeds if a majority of the cluster serves
    /// requests, whatever its state machine is.
    ///
    /// # Errors
    /// If no leader confirmed in time, or the leader rejected this user.
    pub async fn confirm_quorum(&self) -> Result<(), Failure<P::Error>> {
        match self.submit(Submission::Confirm).await {
            RequestOutcome::Replied { .. } => Ok(()),
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => Err(failure),
        }
    }

    /// Commits a log entry that changes nothing, and returns a committed index that includes it.
    /// Unlike a read, this needs the disks of a quorum, and the connections that carry entries.
    ///
    /// # Errors
    /// If no leader committed the entry in time, or the leader rejected this user.
    pub async fn confirm_commit(&self) -> Result<u64, Failure<P::Error>> {
        match self.submit(Submission::TestWrite).await {
            RequestOutcome::Replied { header, .. } => Ok(header.applied),
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => Err(failure),
        }
    }

    /// Submits a request, and waits for its outcome.
    pub async fn submit(&self, submission: Submission<P, X::Read>) -> RequestOutcome<P> {
        let deadline = self.deadline();
        let is_urgent = submission.is_urgent();
        let not_sent = |cause: Cause<P::Error>| RequestOutcome::NotApplied(cause.into());

        // Try to take a permit without waiting first, which usually saves a timer.
        let permit = match self.inner.permits.try_acquire() {
            Ok(permit) => Some(permit),
            // Urgent reads use the part of the machine's limit that is reserved for them.
            Err(_) if is_urgent => None,
            Err(_) => match timeout_at(deadline, self.inner.permits.acquire()).await {
                Ok(Ok(permit)) => Some(permit),
                Ok(Err(_)) | Err(_) => return not_sent(Cause::Busy),
            },
        };

        let submit =
            |machine: &mut Machine<P, X>, now, deadline| machine.submit(now, submission, deadline);
        let Ok(outcome) = self.inner.io.submit_with(submit, deadline) else {
            return not_sent(Cause::Closed);
        };

        let outcome = outcome.await;
        // The permit is held until here, so that the machine never has more requests than permits.
        drop(permit);
        // The I/O layer sends a result for each request, unless it has panicked.
        outcome.unwrap_or_else(|_| RequestOutcome::Unknown(Cause::Closed.into()))
    }

    /// Opens a stream. The machine limits how many bytes the channel buffers, so the caller must
    /// report what it has [consumed](Self::report_consumed).
    ///
    /// # Errors
    /// If the client is closed.
    pub fn open_stream(&self, cursor: X::Stream) -> Result<OpenedStream<P, X>, Failure<P::Error>> {
        let opened = self.inner.io.open_stream(cursor);
        opened.map_err(|_| Cause::Closed.into())
    }

    /// Reports that the caller has consumed this many bytes of a stream.
    pub fn report_consumed(&self, key: StreamKey, bytes: usize) {
        self.inner.io.report_consumed(key, bytes);
    }

    /// Sends a request to the node that serves a stream. See [`Machine::send_on_stream`].
    pub fn send_on_stream(&self, key: StreamKey, request: impl FnOnce(u64) -> P::Request) {
        self.inner.io.send_on_stream(key, request);
    }

    /// Ends a stream.
    pub fn close_stream(&self, key: StreamKey) {
        self.inner.io.close_stream(key);
    }

    /// The buffer limit of a stream. See
    /// [`Config::stream_bytes_max`](machine::Config::stream_bytes_max).
    pub fn stream_bytes_max(&self) -> usize {
        self.inner.stream_bytes_max
    }

    /// The deadline of a request that starts now.
    pub fn deadline(&self) -> Instant {
        match self.time_limit {
            TimeLimit::Timeout(timeout) => deadline_after(timeout),
            TimeLimit::Deadline(deadline) => deadline,
        }
    }
}

impl<P: Protocol, X: Extension<P>> Clone for Client<P, X> {
    fn clone(&self) -> Self {
        Client {
            inner: self.inner.clone(),
            time_limit: self.time_limit,
        }
    }
}

impl<P: Protocol, X: Extension<P>> fmt::Debug for Client<P, X> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.inner.endpoints)
            .finish_non_exhaustive()
    }
}

/// Whether the text has the form `host:port`. Does not resolve the host name.
fn is_valid_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };

    // An IPv6 address contains colons, so the port is only clear after brackets.
    let is_bracketed = host.starts_with('[') && host.ends_with(']');
    let is_host_valid = !host.is_empty()
        && (is_bracketed || !host.contains([':', '/', '[', ']']))
        && !host.contains(' ');
    // Port 0 means any free port, so no node is there.
    is_host_valid && port.parse::<u16>().is_ok_and(|port| port != 0)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    type Client = super::Client<raft_node_protocol::Opaque>;

    #[test]
    fn only_host_and_port_is_a_valid_endpoint() {
        for valid in ["127.0.0.1:7101", "[::1]:7101", "node-1.example:65535"] {
            assert!(is_valid_endpoint(valid), "{valid}");
        }
        for invalid in [
            "",
            "127.0.0.1",
            ":7101",
            "a:0",
            "a:65536",
            "a:x",
            "http://a:1",
            "::1:7101",
            "a b:1",
        ] {
            assert!(!is_valid_endpoint(invalid), "{invalid}");
        }
    }

    /// The transport of a node may connect without TLS, if the other side says that it has none.
    #[tokio::test]
    async fn a_token_is_not_sent_without_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut options = Options {
            // The timeout must outlast a stall of the test host.
            timeout: Duration::from_secs(3),
            connect_timeout: Duration::from_secs(60),
            token: Some(Token::generate("web").unwrap()),
            ..Options::default()
        };
        options.machine.user = "web".into();
        let client = Client::with_transport(Arc::new(Plain), None, [address], options).unwrap();
        let confirm = tokio::spawn(async move { client.confirm_quorum().await });
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut sent = Vec::new();
        let _ = socket.read_to_end(&mut sent).await;
        assert!(sent.is_empty(), "{sent:?}");
        let error = confirm.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("TLS"), "{error}");
    }

    #[tokio::test]
    async fn connect_rejects_missing_or_invalid_endpoints() {
        let none = Client::connect(Vec::<String>::new(), Options::default()).unwrap_err();
        assert_eq!(none, ConnectError::NoEndpoints);
        let invalid = Client::connect(["a:1", "b"], Options::default()).unwrap_err();
        assert_eq!(
            invalid,
            ConnectError::BadEndpoint {
                endpoint: "b".to_owned()
            }
        );
    }
}
