//! A lock that outlives its process. Its name and its lease identify the holder.
//!
//! A caller may repeat a call, also while the requests of a killed process are still on their way.
//! A delayed deletion must not remove a key that a later call has returned as acquired. The rules
//! are those of the etcd API's lock service, whose module `recipes` has the proof:
//!
//! 1. Each call writes the key when it enters the queue. A deletion spares all later writes.
//! 2. A call that finds the key holding the lock never deletes it.
//! 3. A call that has waited writes the key again before it returns.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{Condition, LeaseId, Operation, Token};
use tokio::time::sleep;

use super::acquire::{position_if_key_created, send_enqueue_transaction, sleep_until_deadline};
use super::contender::{Contender, RETRY_PAUSE};
use super::{Acquire, LockError};
use crate::lock_queue::{self, EnqueueOutcome, EnqueueRequest, Position};
use crate::write::{WriteError, into_future, write};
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

    /// Acquires the lock. Dropping the future does not leave the queue, so use
    /// [`acquire_unless`](Self::acquire_unless) or [`Acquire::wait`] to stop waiting. Entering and
    /// leaving the queue may each take the client's timeout in addition.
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

        let ttl = tokio::select! {
            renewed = client.keep_alive(self.lease) => renewed?,
            // Report `Unavailable`, not `TimedOut`: without a response, the lock may well be free.
            () = sleep_until_deadline(deadline) => {
                return Err(LockError::Unavailable(client.inner.deadline_failure()));
            }
            () = &mut given_up => return Err(LockError::GivenUp),
        };
        // Do not interrupt entering the queue, because only its reply tells which write to undo.
        let position = match self.enter_lock_queue().await? {
            // An earlier call has acquired the lock (rule 2).
            EnqueueOutcome::AlreadyQueued { position, .. } if position.holds_lock() => {
                return Ok(DetachedLock::from_position(&position));
            }
            EnqueueOutcome::AlreadyQueued { position, .. } => position,
            entered => position_if_key_created(entered)?,
        };

        let client = client.without_deadline();
        let leave = lock_queue::delete_unless_rewritten(position.own_kv());
        let has_waited = !position.holds_lock();
        let wait_for_lock = async {
            let held = self.wait_until_holder(&client, position).await?;
            // Renew the lease, so that the new holder gets the whole time to live.
            if has_waited {
                client.keep_alive(self.lease).await?;
            }
            Ok(held)
        };
        let wait_result = tokio::select! {
            biased;
            () = given_up => Err(LockError::GivenUp),
            wait_result = wait_for_lock => wait_result,
            error = renew_until_error(&client, self.lease, ttl) => Err(error),
            () = sleep_until_deadline(deadline) => Err(LockError::TimedOut),
        };
        let acquired = match wait_result {
            Ok(held) if has_waited => self.rewrite_key(&client, held).await,
            wait_result => wait_result,
        };
        let Err(error) = acquired else {
            return acquired;
        };

        // Leave the queue, and report if that fails, because the key could then stay for hours.
        match (write(&client, leave).await, error) {
            (Err(WriteError::NotApplied(failure) | WriteError::Unknown(failure)), _)
            | (Err(_), LockError::Unavailable(failure)) => Err(LockError::Unknown(failure)),
            (Err(WriteError::Rejected(rejection)), _) => Err(LockError::Rejected(rejection)),
            (Ok(_) | Err(WriteError::ConditionFailed { .. }), error) => Err(error),
        }
    }

    /// Puts the key into the lock's queue, or writes it again if it is already there (rule 1).
    async fn enter_lock_queue(&self) -> Result<EnqueueOutcome, LockError> {
        let options = &self.options;
        let key = lock_queue::key(&options.name, options.limit, self.lease);
        let entry = EnqueueRequest {
            only_if_free: false,
            ..options.enqueue_request(key, self.lease)
        };

        let entered =
            send_enqueue_transaction(&options.client, &entry, entry.rewriting_transaction()).await;
        entered.map_err(detached_write_error)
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

    /// Writes a new holder's key again, so that a delayed deletion of an earlier call fails (rule
    /// 3).
    async fn rewrite_key(
        &self,
        client: &Client,
        held: DetachedLock,
    ) -> Result<DetachedLock, LockError> {
        let rewrite = lock_queue::rewrite_put(&held.key, self.lease);
        write(client, Operation::Put(rewrite, vec![held.condition()])).await?;
        Ok(held)
    }
}

into_future!(AcquireDetached::acquire -> DetachedLock, LockError);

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
