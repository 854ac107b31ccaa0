//! The client library of raft-kv.
//!
//! - [`Client`] is the interface for programs. `io` connects it to the sockets.
//! - [`machine`] makes all decisions, without sockets or a clock, so the simulator can run it too.
//!
//! `machine`, [`lock_queue`] and [`raw`] are for nodes and the simulator. They have no stable API.
//!
//! # Guarantees
//!
//! - A write is applied at most once, however often it was sent, because it has a number in a
//!   session (thesis §6.3).
//! - [`WriteError::NotApplied`] means that the write was not applied and never will be. If that is
//!   not certain, the error is [`WriteError::Unknown`].
//! - Every request ends at its deadline at the latest.
//! - A [`Watch`] returns every change once and in order, whichever node it uses, or an error.
//! - A [`Lease`] or a [`Lock`] expires in this client before another client can get it. If someone
//!   deletes its key or revokes its lease, the client learns that a moment later.
//! - Reads are linearizable by default. Stale reads may be old, but never older than what this
//!   client has already seen.
//! - Concurrent requests may be applied in any order.

mod access_document;
mod admin;
mod backup;
#[cfg(feature = "backup-file")]
pub mod backup_file;
#[cfg(feature = "clap")]
#[doc(hidden)]
pub mod command_line;
mod compact;
mod comparison;
mod delete;
mod election;
mod error;
mod failure;
mod get;
mod health;
mod in_process;
mod io;
mod lease;
mod lock;
pub mod lock_queue;
pub mod machine;
mod put;
mod range;
mod read;
mod status;
mod transaction;
mod watch;
mod write;

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_store::wire;
use raft_net_tcp::{OnlyTls, Plain, Transport};
use tokio::sync::{Semaphore, mpsc};
use tokio::time::{Instant, sleep, timeout_at};

use access::{Token, encode_hello};
use api::{LeaseRequest, Revision};
use io::{ClientIo, Connector};
use lease::LOOK_EVERY;
use machine::{Ask, End, Machine, WatchKey, WatchMessage};

pub use admin::AdminError;
pub use backup::{BackupFailure, BackupStream};
pub use comparison::{Comparison, ComparisonError};
pub use delete::{Delete, Deleted};
pub use election::Observer;
pub use error::Error;
pub use failure::{Cause, EndpointReport, EndpointState, Failure};
pub use get::{Found, Get};
pub use health::{Health, MemberProblem, shell_word};
#[doc(hidden)]
pub use in_process::{LocalNode, Respond};
pub use lease::{Lease, LeaseError, Revoked};
pub use lock::{Acquire, Lock, LockError};
pub use put::{Put, Written};
#[doc(inline)]
pub use raft_kv_store::{access, api};
pub use range::{Listed, Range};
pub use read::ReadError;
pub use status::{COLUMNS, Member, MemberRow, NUMBER_COLUMNS, Overview};
pub use transaction::{Transacted, Transaction};
pub use watch::{BeginWatch, Update, Watch, WatchError};
pub use write::{RequestFuture, WriteError, WriteRefusal};

/// Compiles the example of the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

/// Requests in the types of [`api`], for a node's etcd API. Other programs use [`Client`].
pub mod raw {
    pub use crate::lease::{all_leases, lease_request};
    pub use crate::lock::key_changed;
    pub use crate::read::{NO_KEYS, Readable, read, read_first};
    pub use crate::write::write;
}

/// The options of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit for a request, including all retries. [`Client::timeout`] and
    /// [`Client::until`] override it. Default 5 s.
    pub timeout: Duration,
    /// The time limit for opening a connection, including the handshake. It should be much shorter
    /// than the timeout of requests, so that the client can try other nodes. Default 1 s. It grows
    /// to up to four times as long if nodes are too far away for it.
    pub connect_timeout: Duration,
    /// The limits and waiting times of the request machine.
    pub machine: machine::Config,
    /// The seed for random waiting times, which keep clients from retrying at the same moment. None
    /// for a random seed.
    pub seed: Option<u64>,
    /// Directory with the certificates of this client: `ca.crt`, `tls.crt` and `tls.key`. With it,
    /// all connections use TLS. Files that are replaced are used for new connections. Needs the
    /// feature `tls`.
    pub tls_dir: Option<PathBuf>,
    /// A token, which proves who this client is instead of a certificate. Then `tls_dir` needs only
    /// `ca.crt`.
    pub token: Option<Token>,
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
        }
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
        /// The endpoint, as it was given.
        endpoint: String,
    },
    /// The certificates cannot be used.
    #[error("cannot use TLS: {0}")]
    Tls(String),
    /// Others could read the token on its way.
    #[error("a token needs TLS: also give the directory with the ca.crt of the cluster")]
    TokenWithoutTls,
}

/// The transport for the certificates in a directory, and the user that they are for. The user is
/// empty if there is only a `ca.crt`.
#[cfg(feature = "tls")]
fn tls(dir: &Path) -> Result<(Arc<dyn Transport>, Bytes), ConnectError> {
    let tls = raft_net_tcp::tls::Tls::for_client(dir);
    let tls = tls.map_err(|error| ConnectError::Tls(error.to_string()))?;
    let user = tls.own_certificate().and_then(|own| match own.user() {
        Some(user) => Some(Bytes::copy_from_slice(user.as_bytes())),
        // Nodes can write to the log anyway.
        None => own.is_any_node().then(|| access::ADMIN.into()),
    });
    Ok((Arc::new(tls), user.unwrap_or_default()))
}

#[cfg(not(feature = "tls"))]
fn tls(_: &Path) -> Result<(Arc<dyn Transport>, Bytes), ConnectError> {
    Err(ConnectError::Tls(raft_kv_store::release::NO_TLS.into()))
}

/// A client of a raft-kv cluster.
///
/// It finds the leader and follows it to other nodes. Any part of the cluster's addresses is enough
/// to start with. Concurrent requests share one connection. Writes are applied once, even if they
/// are sent several times. Clones share the connections and the session.
///
/// ```no_run
/// use raft_kv_client::{Client, Options, WriteError};
///
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let client = Client::connect(["127.0.0.1:7101", "127.0.0.1:7102"], Options::default())?;
/// let revision = client.put("colour", "red").await?.revision;
/// match client.put("colour", "blue").if_revision(revision).await {
///     Ok(written) => println!("changed at revision {}", written.revision),
///     Err(WriteError::ConditionFailed { current, .. }) => println!("it is {current:?} now"),
///     Err(WriteError::NotApplied(why)) => println!("not changed: {why}"),
///     Err(WriteError::Unknown(why)) => println!("may have changed: {why}"),
///     Err(other) => return Err(other.into()),
/// }
/// let found = client.get("colour").await?;
/// assert!(found.kv.is_some());
/// client.close().await;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Client {
    inner: Arc<ClientInner>,
    limit: Limit,
}

struct ClientInner {
    io: Arc<ClientIo>,
    /// One permit for each request that the machine accepts, so that further requests wait instead
    /// of failing.
    permits: Semaphore,
    endpoints: Vec<String>,
    watch_bytes_max: usize,
    /// The default time limit for requests.
    timeout: Duration,
}

#[derive(Clone, Copy)]
enum Limit {
    After(Duration),
    At(Instant),
}

impl Client {
    /// Creates a client for the cluster at these endpoints, each `host:port`. It connects when the
    /// first request is sent.
    ///
    /// # Errors
    /// See [`ConnectError`].
    ///
    /// # Panics
    /// Outside a tokio runtime with timers and I/O.
    pub fn connect<E>(
        endpoints: impl IntoIterator<Item = E>,
        mut options: Options,
    ) -> Result<Client, ConnectError>
    where
        E: Into<String>,
    {
        let (transport, user) = match &options.tls_dir {
            Some(dir) => tls(dir)?,
            None if options.token.is_some() => return Err(ConnectError::TokenWithoutTls),
            None => (Arc::new(Plain) as Arc<dyn Transport>, Bytes::new()),
        };
        // If there is a token, it says who the user is, and not the certificate.
        let by_token = options.token.as_ref().map(Token::user);
        options.machine.user =
            by_token.map_or(user, |user| Bytes::copy_from_slice(user.as_bytes()));
        Client::over(transport, None, endpoints, options)
    }

    #[doc(hidden)]
    /// Creates a client in the process of a node, with the node's transport. The node's certificate
    /// says who it is, so it needs no user.
    pub fn in_process<E>(
        node: Arc<dyn LocalNode>,
        transport: Arc<dyn Transport>,
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, ConnectError>
    where
        E: Into<String>,
    {
        Client::over(transport, Some(node), endpoints, options)
    }

    fn over<E>(
        transport: Arc<dyn Transport>,
        node: Option<Arc<dyn LocalNode>>,
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, ConnectError>
    where
        E: Into<String>,
    {
        let endpoints: Vec<String> = endpoints.into_iter().map(Into::into).collect();
        if endpoints.is_empty() {
            return Err(ConnectError::NoEndpoints);
        }
        if let Some(endpoint) = endpoints.iter().find(|endpoint| !is_endpoint(endpoint)) {
            return Err(ConnectError::BadEndpoint {
                endpoint: endpoint.clone(),
            });
        }
        let seed = options
            .seed
            .unwrap_or_else(|| RandomState::new().hash_one(0_u8));
        // Reserve an eighth for renewals of leases, which must not wait for other requests.
        let requests_max = options.machine.requests_max;
        let permits = (requests_max - requests_max / 8).clamp(1, Semaphore::MAX_PERMITS);
        let watch_bytes_max = options.machine.watch_bytes_max;
        let hello = match std::str::from_utf8(&options.machine.user) {
            Ok("") | Err(_) => Bytes::new(),
            Ok(user) => encode_hello(user, options.token.as_ref()),
        };
        // The transport of a node may connect without TLS, and then anyone could read the token.
        let transport: Arc<dyn Transport> = match options.token {
            Some(_) => Arc::new(OnlyTls::new(transport, tokio::sync::watch::channel(true).1)),
            None => transport,
        };
        let machine = machine::Machine::new(options.machine, endpoints.iter().cloned(), seed);
        let connector = Connector {
            timeout: options.connect_timeout,
            transport,
            hello,
            node,
        };
        let inner = ClientInner {
            io: ClientIo::start(machine, connector),
            permits: Semaphore::new(permits),
            endpoints,
            watch_bytes_max,
            timeout: options.timeout,
        };
        Ok(Client {
            inner: Arc::new(inner),
            limit: Limit::After(options.timeout),
        })
    }

    /// Returns a client with another time limit for each request. It shares the connections.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Client {
        Client {
            inner: self.inner.clone(),
            limit: Limit::After(timeout),
        }
    }

    /// Returns a client whose requests all end at this time. It shares the connections.
    #[must_use]
    pub fn until(&self, deadline: Instant) -> Client {
        Client {
            inner: self.inner.clone(),
            limit: Limit::At(deadline),
        }
    }

    #[doc(hidden)]
    /// Returns a client for tasks that continue after the deadline of this one. It has a time limit
    /// for each request.
    pub fn lasting(&self) -> Client {
        match self.limit {
            Limit::After(_) => self.clone(),
            Limit::At(_) => self.timeout(self.inner.timeout),
        }
    }

    /// The endpoints that were given to the client.
    pub fn endpoints(&self) -> &[String] {
        &self.inner.endpoints
    }

    /// Why it is no use to wait for the cluster: [`Cause::Refusing`] or [`Cause::OtherCluster`].
    /// None if it may help.
    pub fn reason_to_stop(&self) -> Option<Cause> {
        self.inner.io.reason_to_stop()
    }

    /// Waits until there is a [`reason_to_stop`](Client::reason_to_stop).
    pub async fn stopped(&self) {
        while self.reason_to_stop().is_none() {
            sleep(LOOK_EVERY).await;
        }
    }

    /// The given endpoints and the current addresses of the members, in the order of
    /// [`Machine::addresses`](machine::Machine::addresses).
    pub fn known_addresses(&self) -> Vec<String> {
        let known = self.inner.io.addresses();
        known.unwrap_or_else(|_| self.inner.endpoints.clone())
    }

    /// Ends the session of this client, unless it has open requests. This is optional: the cluster
    /// discards unused sessions after some time. Waits for at most the client's timeout.
    pub async fn close(&self) {
        // If this fails, the session expires.
        let _ = self.ask(Ask::EndSession).await;
    }

    /// Sends a request and waits for the result.
    async fn ask(&self, ask: Ask) -> End {
        let deadline = self.deadline();
        let keeps_alive = matches!(ask, Ask::Lease(LeaseRequest::KeepAlive { .. }));
        let not_sent = |cause: Cause| End::NotApplied(cause.into());
        // Usually there is a permit, and no timer is necessary.
        let permit = match self.inner.permits.try_acquire() {
            Ok(permit) => Some(permit),
            // Renewals use the part of the machine's limit that is reserved for them.
            Err(_) if keeps_alive => None,
            Err(_) => match timeout_at(deadline, self.inner.permits.acquire()).await {
                Ok(Ok(permit)) => Some(permit),
                Ok(Err(_)) | Err(_) => return not_sent(Cause::Busy),
            },
        };
        let submit = |machine: &mut Machine, now, deadline| machine.submit(now, ask, deadline);
        let Ok(end) = self.inner.io.request(submit, deadline) else {
            return not_sent(Cause::Closed);
        };
        let end = end.await;
        // Held until here, so that the machine never has more requests than permits.
        drop(permit);
        // The I/O layer sends a result for each request, unless it has panicked.
        end.unwrap_or_else(|_| End::Unknown(Cause::Closed.into()))
    }

    /// Starts a watch.
    fn begin_watch(
        &self,
        watch: api::Watch,
    ) -> Result<(WatchKey, mpsc::UnboundedReceiver<WatchMessage>), WatchError> {
        let begun = self.inner.io.watch(watch);
        begun.map_err(|_| WatchError::Unavailable(Cause::Closed.into()))
    }

    /// Reports that the caller has taken this many bytes of a watch.
    fn taken(&self, key: WatchKey, bytes: usize) {
        self.inner.io.taken(key, bytes);
    }

    fn request_progress(&self, key: WatchKey, revision: Revision) {
        self.inner.io.request_progress(key, revision);
    }

    fn unwatch(&self, key: WatchKey) {
        self.inner.io.unwatch(key);
    }

    fn watch_bytes_max(&self) -> usize {
        self.inner.watch_bytes_max
    }

    fn deadline_from(&self, now: Instant) -> Instant {
        match self.limit {
            // Limit the timeout to 30 years, because the clock cannot represent all times.
            Limit::After(timeout) => now + timeout.min(Duration::from_secs(30 * 365 * 86_400)),
            Limit::At(deadline) => deadline,
        }
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Client")
            .field("endpoints", &self.inner.endpoints)
            .finish_non_exhaustive()
    }
}

/// Whether the text has the form `host:port`. Does not resolve the host name.
fn is_endpoint(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else {
        return false;
    };
    // An IPv6 address contains colons, so the port is only clear after brackets.
    let bracketed = host.starts_with('[') && host.ends_with(']');
    let host_fits = !host.is_empty()
        && (bracketed || !host.contains([':', '/', '[', ']']))
        && !host.contains(' ');
    // Port 0 means any free port, so no node is there.
    host_fits && port.parse::<u16>().is_ok_and(|port| port != 0)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn endpoints_are_host_and_port() {
        for good in ["127.0.0.1:7101", "[::1]:7101", "node-1.example:65535"] {
            assert!(is_endpoint(good), "{good}");
        }
        for bad in [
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
            assert!(!is_endpoint(bad), "{bad}");
        }
    }

    /// The transport of a node may connect without TLS, if the other side says that it has none.
    #[tokio::test]
    async fn a_token_is_not_sent_without_tls() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let mut options = Options {
            timeout: Duration::from_millis(300),
            token: Some(Token::generate("web").unwrap()),
            ..Options::default()
        };
        options.machine.user = "web".into();
        let client = Client::over(Arc::new(Plain), None, [address], options).unwrap();
        let get = tokio::spawn(async move { client.get("a").await });
        let (mut socket, _) = listener.accept().await.unwrap();
        let mut sent = Vec::new();
        let _ = socket.read_to_end(&mut sent).await;
        assert!(sent.is_empty(), "{sent:?}");
        let error = get.await.unwrap().unwrap_err().to_string();
        assert!(error.contains("TLS"), "{error}");
    }

    #[tokio::test]
    async fn a_client_needs_a_valid_endpoint() {
        let none = Client::connect(Vec::<String>::new(), Options::default()).unwrap_err();
        assert_eq!(none, ConnectError::NoEndpoints);
        let bad = Client::connect(["a:1", "b"], Options::default()).unwrap_err();
        assert_eq!(
            bad,
            ConnectError::BadEndpoint {
                endpoint: "b".to_owned()
            }
        );
    }
}
