//! `Client`: how it connects, sets deadlines and closes. The other modules add its requests.

use std::fmt;
use std::time::Duration;

use raft_kv_api::Kv;
use tokio::time::{Instant, timeout_at};

use crate::pending_releases::PendingReleases;
use crate::request_machine::{ReadsAndWatches, RequestOutcome, Submission};
use crate::{ConnectError, Options};

/// A client of a raft-kv cluster.
///
/// It finds the leader, and fails over when the leader changes. One reachable endpoint is enough to
/// start with. Concurrent requests share one connection. Writes are applied at most once, even if
/// the client retries them. Clones share the connections and the session.
///
/// Connections and lease renewals run on a thread that all clients of the process share. So a
/// program keeps its locks while it blocks. Await the calls in any tokio runtime that has timers.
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
    pub(crate) inner: raft_node_client::Client<Kv, ReadsAndWatches>,
    pub(crate) pending_releases: PendingReleases,
}

impl Client {
    /// Creates a client for the cluster at these endpoints, each `host:port`. It connects when the
    /// first request is sent.
    ///
    /// # Errors
    /// See [`ConnectError`].
    pub fn connect<E>(
        endpoints: impl IntoIterator<Item = E>,
        options: Options,
    ) -> Result<Client, ConnectError>
    where
        E: Into<String>,
    {
        let inner = raft_node_client::Client::connect(endpoints, options)?;
        Ok(Client::new(inner))
    }

    pub(crate) fn new(inner: raft_node_client::Client<Kv, ReadsAndWatches>) -> Client {
        Client {
            inner,
            pending_releases: PendingReleases::default(),
        }
    }

    fn with_inner(&self, inner: raft_node_client::Client<Kv, ReadsAndWatches>) -> Client {
        Client {
            inner,
            pending_releases: self.pending_releases.clone(),
        }
    }

    /// Returns a client with a different timeout for each request. It shares the connections.
    #[must_use]
    pub fn timeout(&self, timeout: Duration) -> Client {
        self.with_inner(self.inner.timeout(timeout))
    }

    /// Returns a client whose requests all have this deadline. It shares the connections.
    #[must_use]
    pub fn until(&self, deadline: Instant) -> Client {
        self.with_inner(self.inner.until(deadline))
    }

    /// The endpoints that were given to the client.
    pub fn endpoints(&self) -> &[String] {
        self.inner.endpoints()
    }

    /// Waits until the locks that were dropped are released, and then ends the session
    /// of this client, unless it has open requests. Takes at most the client's timeout. A lock that
    /// could not be released by then ends with its lease. [`Lock::release`](crate::Lock::release)
    /// reports that.
    ///
    /// Call this before the application exits. Otherwise a lock that was just dropped may stay held
    /// until its lease expires. Locks that have not been dropped are not affected.
    pub async fn close(&self) {
        let deadline = self.deadline();
        // If the releases time out, their leases expire instead.
        let _ = timeout_at(deadline, self.pending_releases.wait_until_none()).await;
        self.inner.until(deadline).close().await;
    }

    pub(crate) fn submit(&self, submission: Submission) -> impl Future<Output = RequestOutcome> {
        self.inner.submit(submission)
    }

    /// The deadline of a request that starts now.
    pub(crate) fn deadline(&self) -> Instant {
        self.inner.deadline()
    }

    /// Returns a client without this client's deadline, for tasks that continue after it. Each
    /// request still has a timeout.
    pub(crate) fn without_deadline(&self) -> Client {
        self.with_inner(self.inner.without_deadline())
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
