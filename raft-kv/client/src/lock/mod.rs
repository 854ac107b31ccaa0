//! Locks: a fair queue of keys, each bound to a lease. See [`lock_queue`](crate::lock_queue) for
//! the recipe.

mod acquire;
mod contender;
mod detached;
mod error;
mod shared_lease_key;

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{Condition, IntoValue, Rejection, Token};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::watch::WatchError;
use crate::write::{WriteError, WriteRejection};
use crate::{Cause, Client, Lease};
pub use acquire::Acquire;
pub use contender::Contender;
use contender::RETRY_PAUSE;
pub use detached::{AcquireDetached, DetachedLock};
pub use error::LockError;
use shared_lease_key::SharedLeaseKey;

/// A distributed lock that this client holds, until it is [lost](Lock::is_lost), released or
/// dropped. Dropping releases it in the background, and [`Client::close`] waits for that.
///
/// A process may be suspended between checking the lock and using it. So send the
/// [fencing token](Lock::token) with every request to another system. Each holder has a higher
/// token than those before, so the system can reject requests from former holders. The store itself
/// does that for writes with [`if_lock`](super::Put::if_lock).
///
/// All keys that begin with the lock's name and a slash belong to the lock. Do not put others
/// there: a key without a lease blocks the lock.
///
/// ```no_run
/// use std::time::Duration;
/// use raft_kv_client::{Client, LockError};
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lock = match client.lock("locks/report").wait(Duration::from_secs(30)).await {
///     Ok(lock) => lock,
///     Err(LockError::TimedOut) => return Ok(()),
///     Err(other) => return Err(other.into()),
/// };
/// client.put("report/state", "begun").if_lock(&lock).await?;
/// tokio::select! {
///     () = write_the_report() => {}
///     () = lock.lost() => return Err("another client may write it now".into()),
/// }
/// lock.release().await?;
/// # Ok(())
/// # }
/// # async fn write_the_report() {}
/// ```
#[derive(Debug)]
#[doc(alias = "mutex")]
#[must_use = "the lock is released as soon as it is dropped, also by `let _ =`; bind it to a name"]
pub struct Lock {
    client: Client,
    name: Bytes,
    key: Bytes,
    token: Token,
    lease: Lease,
    /// The guard that deletes the lock's key, if the lease is shared. Otherwise, revoking the lease
    /// deletes the key.
    shared_key: Option<SharedLeaseKey>,
    key_loss: KeyLoss,
    /// The task that watches the key, and marks the lock as lost when the key is deleted.
    key_watcher: JoinSet<()>,
}

/// Records that a lock has lost its key.
#[derive(Debug)]
enum KeyLoss {
    /// The lock has its own lease, which is useless without the key. So the lease is marked as lost
    /// and revoked.
    OwnLease(Lease),
    /// The lease is shared and lives on, so a flag records the loss of the key.
    SharedLease(watch::Sender<bool>),
}

impl KeyLoss {
    fn clone_handle(&self) -> Self {
        match self {
            Self::OwnLease(lease) => Self::OwnLease(lease.non_owning_handle()),
            Self::SharedLease(is_lost) => Self::SharedLease(is_lost.clone()),
        }
    }

    async fn mark_lost(&self) {
        match self {
            Self::OwnLease(lease) => lease.mark_lost_and_revoke().await,
            Self::SharedLease(is_lost) => {
                is_lost.send_replace(true);
            }
        }
    }

    fn is_key_lost(&self) -> bool {
        matches!(self, Self::SharedLease(is_lost) if *is_lost.borrow())
    }

    /// Waits until the lock has lost its key, but not its lease.
    async fn key_lost(&self) {
        match self {
            Self::OwnLease(_) => std::future::pending().await,
            // Waiting cannot fail, because `self` keeps the sender alive.
            Self::SharedLease(is_lost) => {
                let _ = is_lost.subscribe().wait_for(|lost| *lost).await;
            }
        }
    }
}

/// Waits until the holder's key is deleted or gets another lease, or the holder cannot tell.
async fn wait_until_key_lost(mut holder: Contender) {
    while !holder.position().is_gone() {
        match holder.advance().await {
            Ok(()) => {}
            // Retry during an outage. Meanwhile, only the lease tells whether the lock is held.
            Err(WatchError::Unavailable(failure)) if failure.cause != Cause::Closed => {
                sleep(RETRY_PAUSE).await;
            }
            Err(_) => return,
        }
    }
}

impl Lock {
    fn new(
        client: Client,
        name: Bytes,
        holder: Contender,
        lease: Lease,
        shared_key: Option<SharedLeaseKey>,
    ) -> Lock {
        let own = holder.position().own_kv();
        let key = own.key.clone();
        let token = own.create_revision;
        let key_loss = match shared_key {
            Some(_) => KeyLoss::SharedLease(watch::Sender::new(false)),
            None => KeyLoss::OwnLease(lease.non_owning_handle()),
        };

        let mut key_watcher = JoinSet::new();
        let reporter = key_loss.clone_handle();
        let watch_key = async move {
            wait_until_key_lost(holder).await;
            reporter.mark_lost().await;
        };
        key_watcher.spawn_on(watch_key, client.inner.runtime());

        Lock {
            client,
            name,
            key,
            token,
            lease,
            shared_key,
            key_loss,
            key_watcher,
        }
    }

    /// The lock's name.
    #[must_use]
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// The key of this client: `NAME/LEASE`, with the lease in hexadecimal digits. With a
    /// [shared lease](Acquire::lease), the key is `NAME/LEASE-NUMBER`. The keys of a
    /// [semaphore](Acquire::limit) begin with `NAME/limit=N/`.
    #[must_use]
    pub fn key(&self) -> Bytes {
        self.key.clone()
    }

    /// The fencing token: the create revision of the key. It is higher than that of every former
    /// holder.
    #[must_use]
    #[doc(alias = "fencing_token")]
    pub fn token(&self) -> Token {
        self.token
    }

    /// The lease of the key. Other keys can use it too. They are deleted with the lock, unless the
    /// caller has [shared](Acquire::lease) the lease.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Whether another client may hold the lock by now. Once lost, a lock stays lost.
    ///
    /// The client considers the lock lost, by its own clock, before the lease expires in the
    /// cluster. If someone deletes the key or revokes the lease, this client learns that a moment
    /// later.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.remaining().is_zero()
    }

    /// How long the lock is still held if the cluster cannot be reached any more. Zero if it is
    /// lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        if self.key_loss.is_key_lost() {
            return Duration::ZERO;
        }
        self.lease.remaining()
    }

    /// Waits until the lock is lost.
    pub async fn lost(&self) {
        tokio::select! {
            () = self.lease.lost() => {}
            () = self.key_loss.key_lost() => {}
        }
    }

    /// Waits until the lease is renewed, which raises [`remaining`](Lock::remaining), or the lock
    /// is lost.
    pub async fn renewed(&self) {
        tokio::select! {
            () = self.lease.renewed() => {}
            () = self.key_loss.key_lost() => {}
        }
    }

    /// A condition for writes that only the holder of the lock may do.
    #[must_use]
    pub fn condition(&self) -> Condition {
        Condition::create_revision(self.key(), self.token)
    }

    /// Releases the lock. Returns whether it was held until then. If someone deleted the key a
    /// moment ago, and other keys are bound to the lock's own lease, this may still return true.
    ///
    /// # Errors
    /// See [`WriteError`]. After an error, the lock becomes free when its own lease expires. With a
    /// [shared lease](Acquire::lease), the client keeps trying until it has lost the lease.
    #[doc(alias = "unlock", alias = "resign")]
    pub async fn release(self) -> Result<bool, WriteError> {
        // Check for a loss first, because the lease ends below.
        let was_held = !self.is_lost();
        // Stop the key watcher, which would mistake the deletion below for a loss of the lock.
        drop(self.key_watcher);

        if let Some(key) = self.shared_key {
            return Ok(key.leave_queue(&self.client).await? && was_held);
        }
        match self.lease.revoke().await {
            // If the revocation deleted no key, another client had already deleted it.
            Ok(revoked) => Ok(was_held && revoked.count > 0),
            Err(WriteError::Rejected(WriteRejection::Store(Rejection::NoSuchLease))) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Changes the value of the key, which others can read or [observe](Client::observe).
    ///
    /// # Errors
    /// See [`LockError`]. After [`LockError::Lost`], another client may hold the lock.
    pub async fn proclaim(&self, value: impl IntoValue) -> Result<(), LockError> {
        let put = self.client.put(self.key(), value).lease(&self.lease);
        let changed = put.if_lock(self).await.map_err(LockError::from);
        if matches!(changed, Err(LockError::Lost)) {
            self.key_loss.mark_lost().await;
        }
        changed.map(drop)
    }
}

impl Client {
    /// Acquires a distributed lock. Clients get it in the order in which they asked (FIFO),
    /// including clients of the etcd API. It is not reentrant: a second call waits for the first.
    ///
    /// All keys that begin with `NAME/` belong to the lock `NAME`. So do not use them for other
    /// keys, or as the name of another lock or election: they would block each other.
    pub fn lock(&self, name: impl AsRef<[u8]>) -> Acquire {
        Acquire::new(self.clone(), Bytes::copy_from_slice(name.as_ref()))
    }
}
