//! Administrative requests: status, membership, scrubs, divergence checks and backups. They work
//! with the nodes of any state machine.

use std::future::poll_fn;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use raft_kv_api::{Kv, KvError, LeaderHint, ScrubReport};
use raft_node_client::node_info;

use crate::request_machine::ReadsAndWatches;
use crate::stream_adapter::{AsyncItems, stream_until_error};
use crate::{Client, EndpointState};

/// The status that a node reports.
pub type NodeInfo = raft_node_client::NodeInfo<u64>;
/// A member, as a node sees it.
pub type MemberInfo = raft_node_client::MemberInfo<u64>;
/// The status of all nodes, collected at about the same time.
pub type ClusterInfo = raft_node_client::ClusterInfo<u64>;
/// A membership change. The leader makes one change at a time.
pub type MemberChange = raft_node_client::MemberChange<u64>;
/// The membership after a [`MemberChange`].
pub type Members = raft_node_client::Members<u64>;
/// The result of a divergence check: the hashes of the members' states after the same log entry.
pub type DivergenceReport = raft_node_client::DivergenceReport<u64>;
/// Why an operator's request failed.
pub type AdminError = raft_node_client::AdminError<KvError>;
/// Why a backup failed. Nothing in the cluster has changed.
pub type BackupFailure = raft_node_client::BackupFailure<KvError>;
/// Why a divergence check failed.
pub type DivergenceCheckError = raft_node_client::DivergenceCheckError<KvError>;

impl Client {
    /// Asks the node at `address` for its status, once.
    ///
    /// # Errors
    /// The state of the endpoint, if it did not respond.
    pub async fn status(&self, address: &str) -> Result<NodeInfo, EndpointState> {
        Ok(node_info(&self.inner.status(address).await?))
    }

    /// Requests the status of all endpoints and members, including members that it discovers from
    /// the responses. Returns by the client's deadline, with the responses received so far.
    pub async fn overview(&self) -> ClusterInfo {
        self.inner.overview().await.info()
    }

    /// Finds the leader and its address.
    pub async fn leader(&self) -> Option<LeaderHint> {
        self.inner.leader().await
    }

    /// Changes the membership. It is safe to repeat a change, because it does nothing if it has
    /// already been made.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn change_members(&self, change: MemberChange) -> Result<Members, AdminError> {
        self.inner.change_members(change).await
    }

    /// Transfers leadership to the given member, or to the most suitable member. Returns the id of
    /// that member when it leads.
    ///
    /// # Errors
    /// See [`AdminError`].
    #[doc(alias = "move_leader")]
    pub async fn transfer_leadership(&self, to: Option<u64>) -> Result<u64, AdminError> {
        self.inner.transfer_leadership(to).await
    }

    /// Asks the node at `address` about its last scrub (a check of its files for corruption),
    /// without retrying. With `start`, the node first starts a scrub, unless one is in progress.
    /// Returns `None` if no operator has started a scrub since the node started.
    ///
    /// # Errors
    /// The state of the endpoint, if it rejected the request or did not respond.
    pub async fn scrub(
        &self,
        address: &str,
        start: bool,
    ) -> Result<Option<ScrubReport>, EndpointState> {
        self.inner.scrub(address, start).await
    }

    /// Checks for replica divergence by comparing the states of all members that respond. They hash
    /// their states after the same log entry, which the leader writes for this purpose.
    ///
    /// # Errors
    /// See [`DivergenceCheckError`].
    pub async fn compare_states(&self) -> Result<DivergenceReport, DivergenceCheckError> {
        self.inner.compare_states().await
    }

    /// Lets the cluster accept writes again although its members differ and no majority agrees. This
    /// lasts until the members that differ now agree again, and repairs nothing.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn accept_divergence(&self) -> Result<(), AdminError> {
        self.inner.accept_divergence().await
    }

    /// Starts a backup. It contains every write that was acknowledged before this call. The client
    /// fetches it from the node that is the leader now, even if another node becomes the leader
    /// meanwhile. The client's timeout applies to the start, and again to each chunk.
    ///
    /// # Errors
    /// [`BackupFailure::NotBegun`].
    #[doc(alias = "snapshot")]
    pub async fn backup(&self) -> Result<BackupStream, BackupFailure> {
        self.inner.backup().await.map(BackupStream::new)
    }
}

/// Starts a backup at the first endpoint. Without a quorum, the backup contains the local state of
/// that node, which may be stale.
///
/// # Errors
/// [`BackupFailure::NotBegun`], also if there is no quorum and authentication is enabled.
pub async fn backup_from_first_endpoint(client: &Client) -> Result<BackupStream, BackupFailure> {
    let address = client.endpoints().first().cloned().unwrap_or_default();
    client.inner.backup_at(address).await.map(BackupStream::new)
}

/// A backup that is being fetched from a node: the bytes of a backup file. It ends with an error if
/// the state could not be restored from it, so replace an older backup only after the stream has
/// ended successfully.
///
/// The node discards the backup if no chunk is requested for 30 seconds.
#[derive(Debug)]
#[must_use = "the backup ends as soon as the stream is dropped"]
pub struct BackupStream {
    chunks: AsyncItems<BackupDownload, Result<Option<Bytes>, BackupFailure>>,
    address: String,
    received: u64,
    /// Whether the `Stream` implementation has yielded an error, which ends the stream.
    has_yielded_error: bool,
}

type BackupDownload = raft_node_client::BackupStream<Kv, ReadsAndWatches>;

impl BackupStream {
    fn new(download: BackupDownload) -> Self {
        let address = download.address().to_owned();
        let chunks = AsyncItems::new(download, |mut download| {
            Box::pin(async move {
                let chunk = download.next().await;
                (download, chunk)
            })
        });

        Self {
            chunks,
            address,
            received: 0,
            has_yielded_error: false,
        }
    }

    /// The address of the node that sends the backup.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// The number of bytes received so far.
    #[must_use]
    pub fn received(&self) -> u64 {
        self.received
    }

    /// Returns the next chunk of the backup, or `None` at the end. If the connection is lost, the
    /// client reconnects within its timeout.
    ///
    /// # Errors
    /// If the backup cannot continue. Start another one.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupFailure> {
        poll_fn(|context| self.poll_chunk(context)).await
    }

    fn poll_chunk(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Bytes>, BackupFailure>> {
        let chunk = ready!(self.chunks.poll(context))?;
        if let Some(bytes) = &chunk {
            self.received += bytes.len() as u64;
        }
        Poll::Ready(Ok(chunk))
    }
}

stream_until_error!(BackupStream::poll_chunk -> Bytes, BackupFailure);
