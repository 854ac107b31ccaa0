//! Fetches a backup in chunks. Requests are pipelined, for links with high latency.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use raft_node_protocol::{
    AppError, BACKUP_WINDOW, BackupChunk, Never, Protocol, Reply, RequestError,
};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::Client;
use super::admin::AdminError;
use super::failure::{Cause, EndpointState, Failure};
use super::machine::{Extension, RequestOutcome, Submission};

/// The pause before a chunk is requested again after an error.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Why a backup failed. Nothing in the cluster has changed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BackupFailure<E: AppError = Never> {
    /// No leader was found, or the leader rejected the request.
    #[error("{0}")]
    NotBegun(AdminError<E>),
    /// The node cannot continue the backup.
    #[error("the backup was interrupted after {received} bytes: {address}: {why}")]
    Rejected {
        /// The address of the node.
        address: String,
        /// The number of bytes received before the failure.
        received: u64,
        /// The error of the node.
        why: RequestError<E>,
    },
    /// The node no longer responds.
    #[error("the backup was interrupted after {received} bytes: {address}: {why}")]
    Lost {
        /// The address of the node.
        address: String,
        /// The number of bytes received before the failure.
        received: u64,
        /// The outcome of the last request.
        why: Failure<E>,
    },
}

/// Prints the `Display` message, because an error that `main` returns is printed with `{:?}`.
impl<E: AppError> fmt::Debug for BackupFailure<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// A backup that is being fetched from a node: the bytes of a snapshot file
/// (`raft-log/src/snapshot_format.rs`). The node sends the last bytes only if the state can be
/// restored. Write them to a file with the `BackupWriter` of `raft-node-machine`.
///
/// The node discards the backup if no chunk is requested for 30 seconds.
#[must_use = "the backup ends as soon as the stream is dropped"]
pub struct BackupStream<P: Protocol, X: Extension<P> = ()> {
    client: Client<P, X>,
    /// The timeout for each chunk.
    chunk_timeout: Duration,
    address: String,
    id: u64,
    received: u64,
    /// The first chunk, which arrives with the reply that opens the stream.
    first_chunk: Option<BackupChunk>,
    has_ended: bool,
    /// The pipelined requests for the next chunks, in order. Each returns its outcome and latency.
    prefetches: VecDeque<JoinHandle<(RequestOutcome<P>, Duration)>>,
    /// How many chunks to request ahead.
    window: usize,
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Starts a backup. It contains every write that was acknowledged before this call. The client
    /// fetches it from the node that is the leader now, even if another node becomes the leader
    /// meanwhile. The client's timeout applies to the start, and again to each chunk.
    ///
    /// # Errors
    /// [`BackupFailure::NotBegun`].
    pub async fn backup(&self) -> Result<BackupStream<P, X>, BackupFailure<P::Error>> {
        let make_submission = |address| Submission::Backup {
            address,
            id: 0,
            offset: 0,
            allow_follower: false,
        };
        // Each chunk gets this whole timeout, however long the whole backup takes.
        let deadline = self.deadline();
        let chunk_timeout = deadline.saturating_duration_since(Instant::now());

        let start_result = loop {
            match self
                .until(deadline)
                .find_leader_and_submit(&make_submission)
                .await
            {
                // Retry after a lost connection. If the node has begun a backup, it discards that
                // one soon.
                Err(AdminError::Unknown(failure))
                    if failure.cause != Cause::Protocol
                        && Instant::now() + RETRY_DELAY < deadline =>
                {
                    sleep(RETRY_DELAY).await;
                }
                start_result => break start_result,
            }
        };

        let (address, reply) = start_result.map_err(BackupFailure::NotBegun)?;
        self.backup_stream(address, reply, chunk_timeout)
    }

    /// Like [`backup`](Self::backup), but from the node at `address`, whether it leads or not. If
    /// that node reaches no majority, the backup has the node's local state, which may be stale, or
    /// fails if authentication is enabled.
    ///
    /// # Errors
    /// [`BackupFailure::NotBegun`], after one attempt.
    pub async fn backup_at(
        &self,
        address: String,
    ) -> Result<BackupStream<P, X>, BackupFailure<P::Error>> {
        let chunk_timeout = self.deadline().saturating_duration_since(Instant::now());
        let submission = Submission::Backup {
            address: address.clone(),
            id: 0,
            offset: 0,
            allow_follower: true,
        };

        match self.submit(submission).await {
            RequestOutcome::Replied { reply, .. } => {
                self.backup_stream(address, reply, chunk_timeout)
            }
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => {
                Err(BackupFailure::NotBegun(AdminError::NotApplied(failure)))
            }
        }
    }

    /// Creates the stream from a node's reply to the request that starts a backup.
    fn backup_stream(
        &self,
        address: String,
        reply: Reply<P>,
        chunk_timeout: Duration,
    ) -> Result<BackupStream<P, X>, BackupFailure<P::Error>> {
        match reply {
            Reply::Backup(chunk) if chunk.offset == 0 => Ok(BackupStream {
                client: self.clone(),
                chunk_timeout,
                address,
                id: chunk.id,
                received: 0,
                first_chunk: Some(chunk),
                has_ended: false,
                prefetches: VecDeque::new(),
                window: 1,
            }),
            _ => {
                let error = AdminError::Unknown(Cause::Protocol.into());
                Err(BackupFailure::NotBegun(error))
            }
        }
    }
}

impl<P: Protocol, X: Extension<P>> fmt::Debug for BackupStream<P, X> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupStream")
            .field("address", &self.address)
            .field("received", &self.received)
            .finish_non_exhaustive()
    }
}

impl<P: Protocol, X: Extension<P>> BackupStream<P, X> {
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

    /// Returns the next bytes, or none at the end. Reconnects if the connection is lost, within the
    /// client's timeout.
    ///
    /// # Errors
    /// If the backup cannot continue. Start another one.
    pub async fn next(&mut self) -> Result<Option<Bytes>, BackupFailure<P::Error>> {
        if self.has_ended {
            return Ok(None);
        }

        let mut chunk = match self.first_chunk.take() {
            Some(chunk) => chunk,
            None => match self.next_prefetched_chunk().await {
                Some(chunk) => chunk,
                None => self.fetch_next_chunk().await?,
            },
        };
        // Ask again while the node is still encoding or verifying the backup. No pause is needed,
        // because the node holds each request for a while.
        while chunk.is_pending() {
            self.prefetches.clear();
            chunk = self.fetch_next_chunk().await?;
        }

        self.received += chunk.bytes.len() as u64;
        self.has_ended = chunk.end;

        if !self.has_ended {
            self.prefetch_chunks(chunk.bytes.len() as u64);
        }
        Ok(Some(chunk.bytes))
    }

    /// Sends requests for the next chunks until the window is full. The end of the backup is not
    /// known yet, so some requests may go beyond it.
    fn prefetch_chunks(&mut self, chunk_bytes: u64) {
        while self.prefetches.len() < self.window {
            let submission =
                self.chunk_request(self.received + self.prefetches.len() as u64 * chunk_bytes);
            let started_at = Instant::now();
            let client = self.client.until(started_at + self.chunk_timeout);
            let request = async move { (client.submit(submission).await, started_at.elapsed()) };
            self.prefetches.push_back(tokio::spawn(request));
        }
    }

    /// The next chunk, if it was requested ahead and has arrived in time.
    async fn next_prefetched_chunk(&mut self) -> Option<BackupChunk> {
        let joined = self.prefetches.front_mut()?.await;
        self.prefetches.pop_front();

        if let Ok((
            RequestOutcome::Replied {
                reply: Reply::Backup(chunk),
                ..
            },
            latency,
        )) = joined
            && (chunk.id, chunk.offset) == (self.id, self.received)
        {
            // Grow the prefetch window while the latency is far below the timeout, and else shrink
            // it.
            self.window = if latency < self.chunk_timeout / 4 {
                (self.window + 1).min(BACKUP_WINDOW)
            } else {
                (self.window - 1).max(1)
            };
            return Some(chunk);
        }

        self.prefetches.clear();
        self.window = 1;
        None
    }

    /// Builds the request for the chunk at `offset`. It always goes to the node that started the
    /// backup, because no other node has the backup.
    fn chunk_request(&self, offset: u64) -> Submission<P, X::Read> {
        Submission::Backup {
            address: self.address.clone(),
            id: self.id,
            offset,
            allow_follower: false,
        }
    }

    /// Fetches the next chunk, and retries if the connection is lost.
    async fn fetch_next_chunk(&self) -> Result<BackupChunk, BackupFailure<P::Error>> {
        let deadline = Instant::now() + self.chunk_timeout;
        let address = self.address.clone();
        let received = self.received;

        loop {
            let why = match self
                .client
                .until(deadline)
                .submit(self.chunk_request(received))
                .await
            {
                RequestOutcome::Replied {
                    reply: Reply::Backup(chunk),
                    ..
                } if (chunk.id, chunk.offset) == (self.id, received) => return Ok(chunk),
                RequestOutcome::Replied { .. } => Cause::Protocol.into(),
                // Fail on any error of the node except `Busy`, the only one after which it can
                // continue.
                RequestOutcome::NotApplied(Failure {
                    cause: Cause::Endpoint(EndpointState::Error(why)),
                    ..
                }) if why != RequestError::Busy => {
                    return Err(BackupFailure::Rejected {
                        address,
                        received,
                        why,
                    });
                }
                RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => failure,
            };

            // There is no time for another attempt, or it would end in the same way.
            if Instant::now() + RETRY_DELAY >= deadline || why.cause == Cause::Protocol {
                return Err(BackupFailure::Lost {
                    address,
                    received,
                    why,
                });
            }
            sleep(RETRY_DELAY).await;
        }
    }
}
