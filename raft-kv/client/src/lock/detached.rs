//! A lock that outlives its process. Its name and its lease identify the holder.
//!
//! A caller may repeat a call, also while the requests of a killed process are still on their way.
//! A delayed deletion must not remove a key that a later call has returned as acquired. The rules
//! are those of the etcd API's lock service, whose module `locks_and_elections` has the proof:
//!
//! 1. Each call writes the key when it enters the queue. A deletion spares all later writes.
//! 2. A call that finds the key holding the lock never deletes it.
//! 3. A call that has waited writes the key again before it returns. It may undo that write only if
//!    no other call has written the key meanwhile, because that call may have returned it.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{CommandReply, Condition, LeaseId, Operation, Revision, Token};
use tokio::time::{sleep, timeout_at};

use super::acquire::{position_if_key_created, send_enqueue_transaction, sleep_until_deadline};
use super::contender::{Contender, RETRY_PAUSE};
use super::{Acquire, LockError};
use crate::boot_clock::boottime;
use crate::lease::ttl_minus_drift_margin;
use crate::lock_queue::{self, EnqueueOutcome, EnqueueRequest, Position};
use crate::write::{WriteError, into_future, unexpected_reply, write};
use crate::{Cause, Client, LeaseError};

/// A lock that stays held until it is [released](Client::release_detached), or until its lease
/// ends. See [`Acquire::detached`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct DetachedLock {
    /// The holder's key.
    pub key: Bytes,
    /// The fencing token: the create revision of the key.
    pub token: Token,
    /// The lease, with which any process can renew or release the lock.
    pub lease: LeaseId,
}

impl DetachedLock {
    /// A condition for writes that only the holder of the lock may do.
    #[must_use]
    pub fn condition(&self) -> Condition {
        Condition::create_revision(self.key.clone(), self.token)
    }

    fn from_position(position: &Position) -> DetachedLock {
        DetachedLock {
            key: position.own_kv().key.clone(),
            token: position.own_kv().create_revision,
            lease: position.own_kv().lease,
        }
    }
}

/// A request for a lock that outlives its process; `.await` acquires it. See [`Acquire::detached`].
#[derive(Debug)]
#[must_use = "call .await to acquire the lock"]
pub struct AcquireDetached {
    options: Acquire,
    lease: LeaseId,
}

impl AcquireDetached {
    pub(super) fn new(options: Acquire, lease: LeaseId) -> AcquireDetached {
        AcquireDetached { options, lease }
    }

    /// Acquires the lock. Entering and leaving the queue may each take the client's timeout in
    /// addition to [`Acquire::wait`]. Dropping the future leaves the queue in the background, and
    /// [`Client::close`] waits for that.
    ///
    /// # Errors
    /// See [`LockError`]. No error revokes the lease.
    pub async fn acquire(self) -> Result<DetachedLock, LockError> {
        self.acquire_unless(pending()).await
    }

    /// Acquires the lock, unless `given_up` is ready first. In that case, the client leaves the
    /// queue, and the error is [`LockError::GivenUp`].
    ///
    /// # Errors
    /// The same errors as for [`acquire`](Self::acquire).
    pub async fn acquire_unless(
        self,
        given_up: impl Future<Output = ()>,
    ) -> Result<DetachedLock, LockError> {
        self.options.check_limit()?;
        let deadline = self.options.deadline();
        let client = &self.options.client;
        let mut given_up = pin!(given_up);

        let mut renewed_at = boottime();
        let ttl = tokio::select! {
            renewed = client.keep_alive(self.lease) => renewed?,
            // Report `Unavailable`, not `TimedOut`: without a response, the lock may well be free.
            () = sleep_until_deadline(deadline) => {
                return Err(LockError::Unavailable(client.inner.deadline_failure()));
            }
            () = &mut given_up => return Err(LockError::GivenUp),
        };
        let (mut key, position) = complete_write(client, self.enter_lock_queue(ttl)).await??;

        let client = client.without_deadline();
        let has_waited = !position.holds_lock();
        let mod_revision = position.own_kv().mod_revision;
        let mut acquired = tokio::select! {
            biased;
            () = given_up, if key.deletion.is_some() => Err(LockError::GivenUp),
            acquired = self.wait_until_holder(&client, position) => acquired,
            error = renew_until_error(&client, self.lease, ttl) => Err(error),
            () = sleep_until_deadline(deadline) => Err(LockError::TimedOut),
        };

        if has_waited && let Ok(held) = acquired {
            let rewrite = key.rewrite(held, mod_revision);
            (key, acquired) = complete_write(&client, rewrite).await?;
        }
        // Renew the lease, so that a new holder gets the whole time to live. After a slow reply,
        // that also tells whether the lease still exists.
        let mut needs_renewal = has_waited;
        while acquired.is_ok()
            && (needs_renewal || boottime() >= renewed_at + ttl_minus_drift_margin(ttl))
        {
            (needs_renewal, renewed_at) = (false, boottime());
            if let Err(error) = client.keep_alive(self.lease).await {
                acquired = Err(error.into());
            }
        }

        if let Err(error) = acquired {
            acquired = Err(key.leave_queue(&client, error).await);
        }
        key.deletion = None;
        acquired
    }

    /// Puts the key into the lock's queue, or writes it again if it is already there (rule 1).
    fn enter_lock_queue(
        &self,
        ttl: Duration,
    ) -> impl Future<Output = Result<(QueuedKey, Position), LockError>> + use<> {
        let options = &self.options;
        let client = options.client.timeout(ttl);
        let key = lock_queue::key(&options.name, options.limit, self.lease);
        let entry = EnqueueRequest {
            only_if_free: false,
            ..options.enqueue_request(key, self.lease)
        };

        async move {
            let entered = send_enqueue_transaction(&client, &entry, entry.rewriting_transaction());
            let (is_held, position) = match entered.await.map_err(detached_write_error)? {
                EnqueueOutcome::AlreadyQueued { position, .. } => (position.holds_lock(), position),
                entered => (false, position_if_key_created(entered)?),
            };

            let deletion = lock_queue::delete_unless_rewritten(position.own_kv());
            let key = QueuedKey {
                client: client.clone(),
                // Keep the key if an earlier call has acquired the lock (rule 2).
                deletion: (!is_held).then_some(deletion),
            };
            Ok((key, position))
        }
    }

    async fn wait_until_holder(
        &self,
        client: &Client,
        position: Position,
    ) -> Result<DetachedLock, LockError> {
        let mut contender = Contender::new(client.clone(), position);
        loop {
            let position = contender.position();
            if position.is_gone() {
                return Err(LockError::Lost);
            }
            if position.holds_lock() {
                return Ok(DetachedLock::from_position(position));
            }

            self.options.check_may_wait(position).await?;
            contender.advance().await?;
        }
    }
}

into_future!(AcquireDetached::acquire -> DetachedLock, LockError);

/// The key of a call that has not returned yet. Dropping it leaves the queue in the background.
struct QueuedKey {
    /// The client for the writes of the key. It keeps trying until the lease would have expired.
    client: Client,
    /// Undoes the call's last write. None if the key must stay.
    deletion: Option<Operation>,
}

impl Drop for QueuedKey {
    fn drop(&mut self) {
        if let Some(deletion) = self.deletion.take() {
            let client = self.client.clone();
            let release = client.pending_releases.begin();
            self.client.inner.runtime().spawn(async move {
                let _ = write(&client, deletion).await;
                drop(release);
            });
        }
    }
}

impl QueuedKey {
    /// Writes a new holder's key again, so that a delayed deletion of an earlier call fails (rule
    /// 3). `mod_revision` is the revision of this call's first write.
    async fn rewrite(
        mut self,
        held: DetachedLock,
        mod_revision: Revision,
    ) -> (Self, Result<DetachedLock, LockError>) {
        let client = self.client.clone();
        let rewrite_if = |condition| {
            let put = lock_queue::rewrite_put(&held.key, held.lease);
            write(&client, Operation::Put(put, vec![condition]))
        };
        let written_at = |revision| Condition::mod_revision(held.key.clone(), revision);

        let rewritten = match rewrite_if(written_at(mod_revision)).await {
            Ok((_, CommandReply::Put(put))) => {
                let conditions = vec![written_at(put.revision)];
                self.deletion = Some(lock_queue::delete_if(&held.key, conditions));
                Ok(())
            }
            Ok(_) => Err(unexpected_reply()),
            // Another call has written the key, so this call can no longer undo anything.
            Err(WriteError::ConditionFailed { .. }) => rewrite_if(held.condition()).await.map(drop),
            Err(error) => Err(error),
        };
        (self, rewritten.map(|()| held).map_err(LockError::from))
    }

    /// Leaves the queue after `error`, and returns the error to report. It says so if the key may
    /// remain, because that could be for hours.
    async fn leave_queue(&self, client: &Client, error: LockError) -> LockError {
        let deleted = match self.deletion.clone() {
            Some(deletion) => Some(write(client, deletion).await),
            None => None,
        };
        match (deleted, error) {
            (Some(Err(WriteError::NotApplied(failure) | WriteError::Unknown(failure))), _)
            | (Some(Err(_)) | None, LockError::Unavailable(failure)) => LockError::Unknown(failure),
            (Some(Err(WriteError::Rejected(rejection))), _) => LockError::Rejected(rejection),
            (_, error) => error,
        }
    }
}

/// Runs a write of the key in a task, because only its reply tells what to undo. If the caller is
/// dropped meanwhile, or the deadline of `client` passes, the task drops the [`QueuedKey`] in its
/// result.
async fn complete_write<T: Send + 'static>(
    client: &Client,
    write: impl Future<Output = T> + Send + 'static,
) -> Result<T, LockError> {
    let release = client.pending_releases.begin();
    let task = client
        .inner
        .runtime()
        .spawn(async move { (write.await, release) });
    match timeout_at(client.deadline(), task).await {
        Ok(Ok((result, _release))) => Ok(result),
        // The task fails only if the runtime shuts down.
        Ok(Err(_)) => Err(LockError::Unknown(Cause::Closed.into())),
        Err(_) => Err(LockError::Unknown(client.inner.deadline_failure())),
    }
}

/// Converts a write error, but preserves an unknown outcome: with a detached lock, the caller has
/// to clean up after it.
fn detached_write_error(error: WriteError) -> LockError {
    match error {
        WriteError::Unknown(failure) => LockError::Unknown(failure),
        error => error.into(),
    }
}

/// Renews a lease three times per time to live, until that fails for another reason than a timeout.
async fn renew_until_error(client: &Client, lease: LeaseId, ttl: Duration) -> LockError {
    let mut pause = ttl / 3;
    loop {
        sleep(pause).await;
        pause = match client.keep_alive(lease).await {
            Ok(ttl) => ttl / 3,
            Err(LeaseError::Unavailable(failure)) if failure.cause == Cause::Deadline => {
                RETRY_PAUSE.min(ttl / 10)
            }
            Err(error) => return error.into(),
        };
    }
}

impl Client {
    /// Releases the [detached](Acquire::detached) lock `name` of a lease, or gives up its position
    /// in the queue, whatever its limit is. Returns whether there was such a key. The lease lives
    /// on, and repeating the call does no harm.
    ///
    /// # Errors
    /// [`LockError::Rejected`], [`LockError::Unavailable`] or [`LockError::Unknown`].
    pub async fn release_detached(
        &self,
        name: impl AsRef<[u8]>,
        lease: LeaseId,
    ) -> Result<bool, LockError> {
        let name = name.as_ref();
        let is_own =
            |key: &Bytes| *key == lock_queue::key(name, lock_queue::limit(name, key), lease);

        loop {
            let queue = self
                .range(lock_queue::queue_range(name))
                .keys_only()
                .await?;
            let Some(own) = queue.kvs.iter().find(|kv| is_own(&kv.key)) else {
                return Ok(false);
            };

            match write(self, lock_queue::delete_unless_rewritten(own)).await {
                Ok(_) => return Ok(true),
                // Read the key again, because another call has written it since the last read.
                Err(WriteError::ConditionFailed { .. }) => {}
                Err(error) => return Err(detached_write_error(error)),
            }
        }
    }
}
