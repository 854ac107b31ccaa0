//! The queue key of a lock that shares its lease with other locks or keys.
//!
//! The lease outlives the acquisition, so a key that is left behind would block the lock. A task
//! therefore owns the key: it learns the outcome of the put even if the caller has gone, and
//! retries the deletion until a minute after the lease is lost.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::LeaseId;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout_at};

use super::acquire::send_enqueue_transaction;
use super::contender::RETRY_PAUSE;
use crate::lock_queue::{self, EnqueueOutcome, EnqueueRequest};
use crate::pending_releases::{PendingReleases, ReleaseGuard};
use crate::write::{WriteError, write};
use crate::{Client, Lease};

/// How long the task keeps trying to delete the key after the lease is lost. The lease usually
/// expires and deletes the key, but the caller may have [taken over](Lease::into_id) its renewals.
const CLEANUP_AFTER_LEASE_LOSS_MAX: Duration = Duration::from_secs(60);

/// The result of deleting a queue key: whether the key still existed.
type DeleteResult = Result<bool, WriteError>;

/// A key in a lock queue that is bound to a shared lease. Dropping it deletes the key in the
/// background.
#[derive(Debug)]
pub(super) struct SharedLeaseKey {
    /// Sends the deletion request to the task that owns the key. `None` after the request was sent.
    leave_queue: Option<oneshot::Sender<DeleteRequest>>,
    releases: PendingReleases,
}

/// A request to the task that owns a key, to delete it.
#[derive(Debug)]
struct DeleteRequest {
    /// Where to send the result of the first attempt to delete the key.
    result_sender: oneshot::Sender<DeleteResult>,
    release: ReleaseGuard,
}

impl Drop for SharedLeaseKey {
    fn drop(&mut self) {
        self.request_deletion();
    }
}

/// Returns a queue key that no other acquisition has, so that acquisitions with the same name and
/// lease exclude each other.
pub(super) fn unique_queue_key(name: &[u8], limit: usize, lease: LeaseId) -> Bytes {
    // A counter per process is enough, because only the process that has granted a lease can share
    // it.
    static NEXT_KEY_NUMBER: AtomicU64 = AtomicU64::new(1);
    lock_queue::numbered_key(
        name,
        limit,
        lease,
        NEXT_KEY_NUMBER.fetch_add(1, Ordering::Relaxed),
    )
}

impl SharedLeaseKey {
    /// Spawns the task that puts the key into the queue, and later deletes it. The returned
    /// receiver gets the result of the put.
    pub(super) fn enter_lock_queue(
        client: &Client,
        lease: Lease,
        entry: EnqueueRequest,
    ) -> (Self, oneshot::Receiver<Result<EnqueueOutcome, WriteError>>) {
        // Use no timeout, because a put that timed out could still be applied after the deletion.
        let client = client.timeout(Duration::MAX);
        let (report, entered) = oneshot::channel();
        let (leave, left) = oneshot::channel();
        let key = Self {
            leave_queue: Some(leave),
            releases: client.pending_releases.clone(),
        };

        let runtime = client.inner.runtime().clone();
        runtime.spawn(async move {
            let give_up = async {
                lease.lost().await;
                sleep(CLEANUP_AFTER_LEASE_LOSS_MAX).await;
            };
            tokio::select! {
                () = put_then_delete_key(&client, &entry, &lease, report, left) => {}
                () = give_up => {}
            }
        });
        (key, entered)
    }

    /// Deletes the key, and waits for that within the timeout of `client`. Returns whether the key
    /// was still there. After an error, the deletion continues in the background.
    pub(super) async fn leave_queue(mut self, client: &Client) -> DeleteResult {
        match timeout_at(client.deadline(), self.request_deletion()).await {
            Ok(left) => left.unwrap_or(Ok(false)),
            Err(_) => Err(WriteError::Unknown(client.inner.deadline_failure())),
        }
    }

    /// Tells the task to delete the key, unless it was told before. The receiver gets the result.
    fn request_deletion(&mut self) -> oneshot::Receiver<DeleteResult> {
        let (result_sender, left) = oneshot::channel();
        if let Some(leave) = self.leave_queue.take() {
            let release = self.releases.begin();
            // Ignore a send error: the task has ended if the lease is lost or the key was not
            // created.
            let _ = leave.send(DeleteRequest {
                result_sender,
                release,
            });
        }
        left
    }
}

/// Puts the key, waits until the caller is done with it or has lost it, and deletes it.
async fn put_then_delete_key(
    client: &Client,
    entry: &EnqueueRequest,
    lease: &Lease,
    report: oneshot::Sender<Result<EnqueueOutcome, WriteError>>,
    left: oneshot::Receiver<DeleteRequest>,
) {
    let entered = send_enqueue_transaction(client, entry, entry.transaction()).await;
    let deletion = match &entered {
        Ok(EnqueueOutcome::Created(position)) => Some(position.leave_operation()),
        // The fencing token is unknown, but no other acquisition has this key, so delete it
        // unconditionally.
        Err(WriteError::Unknown(_)) => Some(lock_queue::delete_if(&entry.key, Vec::new())),
        Ok(
            EnqueueOutcome::AlreadyQueued { .. }
            | EnqueueOutcome::Taken { .. }
            | EnqueueOutcome::OtherLimit { .. },
        )
        | Err(_) => None,
    };
    // Report the result of the put. Sending fails if the caller has stopped waiting.
    let _ = report.send(entered);

    let Some(deletion) = deletion else { return };
    let (mut report, _release) = tokio::select! {
        Ok(leave) = left => (Some(leave.result_sender), leave.release),
        () = lease.lost() => (None, client.pending_releases.begin()),
    };
    loop {
        let left = match write(client, deletion.clone()).await {
            Ok(_) => Ok(true),
            Err(WriteError::ConditionFailed { .. }) => Ok(false),
            Err(error) => Err(error),
        };

        let is_done = left.is_ok();
        if let Some(report) = report.take() {
            let _ = report.send(left);
        }
        if is_done {
            return;
        }
        sleep(RETRY_PAUSE).await;
    }
}
