//! Locks: a fair queue of keys, each bound to a lease of its own. See [`lock_queue`] for the
//! recipe.

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    Condition, KeyRange, KeyValue, KvError, LeaseId, Operation, Refusal, RequestError, Revision,
    Token, escape,
};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::Client;
use super::lease::Lease;
use super::lock_queue::{self, QueuePosition};
use super::read::{ReadError, read};
use super::watch::WatchError;
use super::write::{WriteError, WriteRefusal, into_future, write};
use super::{Cause, Failure};

/// The default time to live of a lock's lease.
const TTL: Duration = Duration::from_secs(10);
/// How long to try to delete the client's key after it gave up waiting.
const GIVE_UP_MAX: Duration = Duration::from_secs(1);
/// The least time for reading the queue. The client's turn may come right before its deadline.
const LOOK_MIN: Duration = Duration::from_secs(1);
/// The pause before another attempt to watch a key, if there are too many watches.
const RETRY_WATCH: Duration = Duration::from_secs(1);

/// Why a lock was not acquired. The client's key is deleted by then. If that is not possible, the
/// key expires with its lease.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client holds the lock, or is about to get it, and this one was not to wait.
    #[error("another client holds the lock, with token {}", .holder.create_revision)]
    Taken {
        /// The holder's key. Its create revision is the token.
        holder: KeyValue,
    },
    /// The lock was not free within the time given to [`wait`](Acquire::wait). If the cluster does
    /// not answer by then, the error is [`Unavailable`](LockError::Unavailable) instead.
    #[error("timed out waiting for the lock")]
    TimedOut,
    /// The caller stopped waiting.
    #[error("stopped waiting for the lock")]
    GivenUp,
    /// The client's key was deleted, or its lease ended, before it held the lock.
    #[error("lost the place in the queue: the key was deleted or its lease ended")]
    Lost,
    /// A key without a lease is under the lock's name. It never expires, so the lock would never
    /// become free.
    #[error("the key \"{}\" blocks the lock for ever, because it has no lease", escape(.key))]
    Blocked {
        /// The key.
        key: Bytes,
    },
    /// The request breaks a rule or a limit. Trying again does not help.
    #[error("{0}")]
    Refused(WriteRefusal),
    /// No node answered in time.
    #[error("{0}")]
    Unavailable(Failure),
}

impl From<WriteError> for LockError {
    fn from(error: WriteError) -> LockError {
        match error {
            WriteError::Refused(WriteRefusal::Store(Refusal::NoSuchLease)) => LockError::Lost,
            // The only condition is that the lock is held.
            WriteError::ConditionFailed { .. } => LockError::Lost,
            WriteError::Refused(refusal) => LockError::Refused(refusal),
            WriteError::NotApplied(failure) | WriteError::Unknown(failure) => {
                LockError::Unavailable(failure)
            }
        }
    }
}

impl From<ReadError> for LockError {
    fn from(error: ReadError) -> LockError {
        match error {
            ReadError::Refused(error) => LockError::Refused(WriteRefusal::Request(error)),
            ReadError::Revision(error) => LockError::Refused(WriteRefusal::Request(error.into())),
            ReadError::Unavailable(failure) => LockError::Unavailable(failure),
        }
    }
}

impl From<WatchError> for LockError {
    fn from(error: WatchError) -> LockError {
        match error {
            WatchError::Refused(error) => LockError::Refused(WriteRefusal::Request(error)),
            WatchError::Unavailable(failure) => LockError::Unavailable(failure),
            // Handled where it happens.
            WatchError::Compacted { .. } => LockError::Unavailable(Cause::Protocol.into()),
        }
    }
}

/// A request for a lock; `.await` acquires it. See [`Client::lock`].
#[must_use = "call .await to acquire the lock"]
pub struct Acquire {
    client: Client,
    name: Bytes,
    ttl: Duration,
    value: Bytes,
    wait: Option<Duration>,
    once: bool,
}

impl Acquire {
    pub(super) fn new(client: Client, name: Bytes) -> Acquire {
        Acquire {
            client,
            name,
            ttl: TTL,
            value: Bytes::new(),
            wait: None,
            once: false,
        }
    }

    /// Sets how long the lock outlives a holder that dies. The holder also loses the lock when it
    /// cannot reach the cluster for this long. Default 10 s, minimum 1 s. Use several times the
    /// cluster's election timeout.
    pub fn ttl(mut self, ttl: Duration) -> Acquire {
        self.ttl = ttl;
        self
    }

    /// Sets the value of the client's key, for others to read. Default empty.
    pub fn value(mut self, value: impl Into<Bytes>) -> Acquire {
        self.value = value.into();
        self
    }

    /// Waits for at most this long, and up to two seconds more to check the queue and to leave it.
    /// Default: no limit.
    pub fn wait(mut self, wait: Duration) -> Acquire {
        self.wait = Some(wait);
        self
    }

    /// Does not wait: if another client holds the lock or waits for it, the error is
    /// [`LockError::Taken`].
    pub fn try_once(mut self) -> Acquire {
        self.once = true;
        self
    }

    /// Acquires the lock. A client that cannot reach the cluster for longer than its time to live
    /// loses its place, and queues again at the end. Dropping the future leaves the queue, in the
    /// background.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn acquire(self) -> Result<Lock, LockError> {
        self.acquire_unless(pending()).await
    }

    /// Acquires the lock, unless `given_up` is ready first. Then the error is
    /// [`LockError::GivenUp`], and the client has left the queue when this returns. A process that
    /// is about to end needs this: it does not run background tasks to their end.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn acquire_unless(
        self,
        given_up: impl Future<Output = ()>,
    ) -> Result<Lock, LockError> {
        let mut given_up = pin!(given_up);
        let deadline = self.wait.and_then(|wait| Instant::now().checked_add(wait));

        // The caller's deadline is for the first requests. It does not limit how long the client
        // waits for the lock, or holds it.
        let lasting = self.client.lasting();
        let mut request_client = &self.client;
        let mut previous_lease = None;

        loop {
            let in_time = match deadline {
                Some(deadline) => request_client.until(deadline.min(request_client.deadline())),
                None => request_client.clone(),
            };

            let attempt = Attempt {
                acquire: &self,
                request_client: &in_time,
                client: &lasting,
                deadline,
                previous_lease,
            };
            let error = match attempt.run(given_up.as_mut()).await {
                Ok(lock) => return Ok(lock),
                Err(error) => error,
            };

            let late = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            match error {
                // The caller has waited long enough, whatever the reason was.
                AttemptError::Outage { unanswered, .. } if late => {
                    return Err(timed_out(unanswered));
                }
                AttemptError::Outage { lease, .. } => {
                    // Queue again. The caller's deadline was only for the first requests.
                    request_client = &lasting;
                    previous_lease = Some(lease);
                }
                AttemptError::Failed(error) => return Err(error),
            }
        }
    }
}

/// Why an attempt did not acquire the lock.
enum AttemptError {
    Failed(LockError),
    /// The client was in the queue and could not reach the cluster for longer than this lease
    /// lives. It queues again.
    Outage {
        lease: LeaseId,
        /// The last request, if it got no answer. None if the cluster answers again.
        unanswered: Option<Failure>,
    },
}

/// The error of a client that has waited long enough. If no node answered its last request, it does
/// not know whether another client still holds the lock.
fn timed_out(unanswered: Option<Failure>) -> LockError {
    unanswered.map_or(LockError::TimedOut, LockError::Unavailable)
}

/// Whether no node answered in time.
fn is_timeout(error: &LockError) -> bool {
    matches!(error, LockError::Unavailable(failure) if failure.cause == Cause::Deadline)
}

/// One lease, and the key in the queue that lives by it.
struct Attempt<'a> {
    acquire: &'a Acquire,
    /// For the requests until the client is in the queue.
    request_client: &'a Client,
    client: &'a Client,
    deadline: Option<Instant>,
    /// The lease of the attempt before, if an outage ended that one.
    previous_lease: Option<LeaseId>,
}

impl Attempt<'_> {
    async fn run(
        &self,
        mut given_up: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<Lock, AttemptError> {
        let lease = tokio::select! {
            granted = self.grant() => granted.map_err(|error| match (self.previous_lease, error) {
                // The outage is not over, so this is no reason to give up.
                (Some(lease), LockError::Unavailable(failure))
                    if failure.cause == Cause::Deadline =>
                {
                    let unanswered = Some(failure);
                    AttemptError::Outage { lease, unanswered }
                }
                (_, error) => AttemptError::Failed(error),
            })?,
            () = &mut given_up => {
                // The former key may still be in the queue.
                if let Some(previous_lease) = self.previous_lease {
                    let _ = self.client.timeout(GIVE_UP_MAX).revoke(previous_lease).await;
                }
                return Err(AttemptError::Failed(LockError::GivenUp));
            }
        };

        let mut entered = false;
        let reached = tokio::select! {
            reached = self.wait_for_lock(&lease, &mut entered) => reached,
            () = given_up => Err(LockError::GivenUp),
        };

        let error = match reached {
            Ok((token, guard)) => {
                return Ok(Lock {
                    client: self.client.clone(),
                    name: self.acquire.name.clone(),
                    token,
                    lease,
                    guard,
                });
            }
            Err(error) => error,
        };

        // Read now, because the next step ends the lease.
        let id = lease.id();
        let expired = lease.is_expired();
        // Ending the lease deletes the client's key, which removes it from the queue.
        let unanswered = lease.give_up(GIVE_UP_MAX).await;

        // A client that lost its place because it could not renew its lease queues again.
        let lost_place = entered && expired;
        let outage = match &error {
            LockError::Lost => lost_place,
            // With a previous lease, this attempt was to queue again, and the outage continues.
            error if is_timeout(error) => lost_place || self.previous_lease.is_some(),
            _ => false,
        };

        Err(match error {
            // With `try_once`, the caller does not want to queue again.
            _ if outage && !self.acquire.once => AttemptError::Outage {
                lease: id,
                unanswered,
            },
            LockError::TimedOut => AttemptError::Failed(timed_out(unanswered)),
            error => AttemptError::Failed(error),
        })
    }

    /// Grants the lease of this attempt.
    async fn grant(&self) -> Result<Lease, LockError> {
        // A try that fails costs one read, and writes nothing.
        if self.acquire.once
            && let Some(holder) = self.holder().await?
        {
            return Err(taken(holder));
        }

        let lease = self
            .client
            .grant_by(self.acquire.ttl, self.request_client)
            .await?;

        if let Some(previous_lease) = self.previous_lease {
            // A new leader gives every lease its full time again. Without this, the client could
            // wait for its own former key.
            match self.request_client.revoke(previous_lease).await {
                Ok(_) | Err(WriteError::Refused(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(lease)
    }

    /// The key that holds the lock.
    async fn holder(&self) -> Result<Option<KeyValue>, LockError> {
        let query = lock_queue::holder_query(&self.acquire.name);
        let (_, found) = read(self.request_client, query, false).await?;
        Ok(found.kvs.into_iter().next())
    }

    /// Enters the queue, and waits until the client holds the lock.
    async fn wait_for_lock(
        &self,
        lease: &Lease,
        entered: &mut bool,
    ) -> Result<(Token, JoinSet<()>), LockError> {
        let Acquire {
            name, value, once, ..
        } = self.acquire;
        let enter = lock_queue::enter(name, lease.id(), value.clone());
        let (_, reply) = write(self.request_client, Operation::Transaction(enter)).await?;
        let place = QueuePosition::entered(&reply, name, lease.id()).ok_or(LockError::Lost)?;
        *entered = true;

        let own = place.own;
        let mut before = place.before;
        let token = own.create_revision;
        // Started now, because the key can also be deleted while the client waits.
        let guard = lease.lost_when(key_lost(self.client.clone(), own.clone()));

        // The revision at which `before` was seen.
        let mut seen = token;
        while let Some(kv) = before {
            // A key without a lease never expires, so the client could wait for it forever.
            if kv.lease == 0 {
                return Err(LockError::Blocked { key: kv.key });
            }

            if *once {
                // Another client entered the queue after `grant` looked.
                match self.holder().await? {
                    Some(holder) if holder.key != own.key => return Err(taken(holder)),
                    _ => {}
                }
            } else {
                tokio::select! {
                    // The error of the watch says why the lease is lost, if the cluster was
                    // replaced.
                    biased;
                    changed = key_may_have_changed(self.client, &kv, seen) => changed?,
                    () = lease.lost() => return Err(LockError::Lost),
                    () = until(self.deadline) => return Err(LockError::TimedOut),
                }
            }

            // If a waiting client has left the queue, there is another key before this one now.
            (before, seen) = self.read_position(lease, token).await?;
        }

        // The clock is read after the answer. The client held the lock at the time of the answer,
        // so it holds the lock for as long as the lease lives.
        if lease.is_lost() {
            Err(LockError::Lost)
        } else {
            Ok((token, guard))
        }
    }

    /// Reads the key before the client's own, and the revision of the answer.
    async fn read_position(
        &self,
        lease: &Lease,
        token: Token,
    ) -> Result<(Option<KeyValue>, Revision), LockError> {
        loop {
            let own = self.client.deadline();
            // The key before may be deleted right before the deadline.
            let latest = self
                .deadline
                .map_or(own, |at| own.min(at.max(Instant::now() + LOOK_MIN)));

            let query = lock_queue::position_query(&self.acquire.name, token);
            match read(&self.client.until(latest), query, false).await {
                Ok((header, found)) => {
                    let place = QueuePosition::seen(&found, &self.acquire.name, lease.id());
                    let place = place.ok_or(LockError::Lost)?;
                    return Ok((place.before, header.revision));
                }
                // Without a leader for a moment, the client keeps its place as long as its lease.
                Err(ReadError::Unavailable(failure))
                    if failure.cause == Cause::Deadline
                        && !lease.is_lost()
                        && self.deadline.is_none_or(|at| Instant::now() < at) => {}
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The error of a client that does not wait.
fn taken(holder: KeyValue) -> LockError {
    match holder.lease {
        0 => LockError::Blocked { key: holder.key },
        _ => LockError::Taken { holder },
    }
}

async fn until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

/// Waits until a key is deleted or replaced, or gets another lease, after a revision.
///
/// # Errors
/// See [`WatchError`].
pub async fn key_changed(
    client: &Client,
    key: &KeyValue,
    after: Revision,
) -> Result<(), WatchError> {
    let watch = client.watch(KeyRange::Key(key.key.clone()));
    // The caller knows the key as it was at `after`.
    let mut watch = watch.from(after.saturating_add(1)).await?;
    loop {
        if lock_queue::is_changed(key, &watch.next().await?.events) {
            return Ok(());
        }
    }
}

/// Like [`key_changed`], but also returns if only a read can tell.
async fn key_may_have_changed(
    client: &Client,
    key: &KeyValue,
    after: Revision,
) -> Result<(), WatchError> {
    match key_changed(client, key, after).await {
        // The deletion may be among the changes that are no longer available.
        Ok(()) | Err(WatchError::Compacted { .. }) => Ok(()),
        // After a lost connection, the other nodes may be full.
        Err(WatchError::Refused(RequestError::App(KvError::TooManyWatches))) => {
            sleep(RETRY_WATCH).await;
            Ok(())
        }
        Err(error) => Err(error),
    }
}

/// Waits until a client's own key is deleted or gets another lease. Then the client does not hold
/// the lock, though its lease may live.
async fn key_lost(client: Client, own: KeyValue) {
    let mut seen = own.create_revision;
    loop {
        match key_changed(&client, &own, seen).await {
            // The watch missed some changes, so read the key. If no node answers, watch again.
            Err(WatchError::Compacted { .. }) => match client.get(own.key.clone()).await {
                Ok(found)
                    if found
                        .kv
                        .as_ref()
                        .is_some_and(|kv| lock_queue::is_same(&own, kv)) =>
                {
                    seen = found.header.revision;
                }
                // The key is gone, or was put again and is the last one in the queue now.
                Ok(_) => return,
                Err(_) => {}
            },
            // Until a watch is possible again, only the lease tells whether the lock is held.
            Err(error) if may_watch_later(&error) => sleep(RETRY_WATCH).await,
            _ => return,
        }
    }
}

/// Whether a watch has failed for a reason that says nothing about its key, and may end.
fn may_watch_later(error: &WatchError) -> bool {
    match error {
        WatchError::Unavailable(failure) => failure.cause != Cause::Closed,
        WatchError::Refused(error) => *error == RequestError::App(KvError::TooManyWatches),
        WatchError::Compacted { .. } => false,
    }
}

into_future!(Acquire::acquire -> Lock, LockError);

/// A lock that this client holds, until it is [lost](Lock::is_lost), released or dropped. Dropping
/// releases it in the background.
///
/// A process may be suspended between checking the lock and using it. So send the
/// [token](Lock::token) with every request to another system. Each holder has a higher token than
/// those before, so the system can refuse requests of former holders. The store itself does that
/// for writes with [`if_lock`](super::Put::if_lock).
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
pub struct Lock {
    client: Client,
    name: Bytes,
    token: Token,
    lease: Lease,
    /// Marks the lease as lost when the key is deleted.
    guard: JoinSet<()>,
}

impl Lock {
    /// The lock's name.
    #[must_use]
    pub fn name(&self) -> &Bytes {
        &self.name
    }

    /// The key of this client: `NAME/LEASE`, with the lease in hexadecimal digits.
    #[must_use]
    pub fn key(&self) -> Bytes {
        lock_queue::key(&self.name, self.lease.id())
    }

    /// The fencing token: the create revision of the key. It is higher than that of every former
    /// holder.
    #[must_use]
    pub fn token(&self) -> Token {
        self.token
    }

    /// The lease of the key. Other keys can use it too, and are deleted with the lock.
    #[must_use]
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Whether another client may hold the lock by now. Once lost, a lock stays lost.
    ///
    /// The lock is lost by this process's own clock before the lease ends in the cluster. If
    /// someone deletes the key or revokes the lease, this client learns that a moment later.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.lease.is_lost()
    }

    /// How long the lock is still held if the cluster cannot be reached any more. Zero if it is
    /// lost.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.lease.remaining()
    }

    /// Waits until the lock is lost.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Waits until the lease is renewed, which raises [`remaining`](Lock::remaining), or the lock
    /// is lost.
    pub async fn renewed(&self) {
        self.lease.renewed().await;
    }

    /// A condition for writes that only the holder of the lock may do.
    #[must_use]
    pub fn condition(&self) -> Condition {
        Condition::create_revision(self.key(), self.token)
    }

    /// Releases the lock. Returns whether it was held until then. If someone deleted the key a
    /// moment ago, and other keys are bound to the lease, this may still return true.
    ///
    /// # Errors
    /// See [`WriteError`]. After an error, the lock becomes free when its lease expires.
    pub async fn release(self) -> Result<bool, WriteError> {
        // Read first, because the lease ends below.
        let held = !self.is_lost();
        // It would take the deletion of the key for a loss of the lock.
        drop(self.guard);

        match self.lease.revoke().await {
            // If no key was deleted, somebody else had deleted it before.
            Ok(revoked) => Ok(held && revoked.count > 0),
            Err(WriteError::Refused(WriteRefusal::Store(Refusal::NoSuchLease))) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Changes the value of the key, which others can read or [observe](Client::observe).
    ///
    /// # Errors
    /// See [`LockError`]. After [`LockError::Lost`], another client may hold the lock.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), LockError> {
        let put = self.client.put(self.key(), value).lease(self.lease.id());
        let changed = put.if_lock(self).await.map_err(LockError::from);
        // The lease may still live, but without its key it is of no use.
        if matches!(changed, Err(LockError::Lost)) {
            self.lease.end_and_revoke().await;
        }
        changed.map(drop)
    }
}

impl Client {
    /// Acquires a lock. Clients get it in the order in which they asked, those of etcd included.
    ///
    /// All keys that begin with `NAME/` belong to the lock `NAME`. So do not use them for other
    /// keys, or as the name of another lock or election: they would block each other.
    pub fn lock(&self, name: impl Into<Bytes>) -> Acquire {
        Acquire::new(self.clone(), name.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lock_survives_a_watch_that_no_node_can_take_now() {
        let full = WatchError::Refused(RequestError::App(KvError::TooManyWatches));
        assert!(may_watch_later(&full));
        assert!(may_watch_later(&WatchError::Unavailable(
            Cause::Deadline.into()
        )));

        assert!(!may_watch_later(&WatchError::Unavailable(
            Cause::Closed.into()
        )));
        assert!(!may_watch_later(&WatchError::Refused(
            RequestError::Unauthenticated
        )));
    }
}
