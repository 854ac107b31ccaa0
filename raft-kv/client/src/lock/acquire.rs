//! Acquires a lock: with a lease of its own, or with a lease that the caller shares.

use std::future::pending;
use std::pin::{Pin, pin};
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{CommandReply, IntoValue, KeyValue, LeaseId, Operation, Transaction};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::contender::Contender;
use super::detached::AcquireDetached;
use super::shared_lease_key::{SharedLeaseKey, unique_queue_key};
use super::{Lock, LockError};
use crate::lease::Owner;
use crate::lock_queue::{self, EnqueueOutcome, EnqueueRequest, LIMIT_MAX, LockStatus, Position};
use crate::read::read;
use crate::write::{WriteError, into_future, unexpected_reply, write};
use crate::{Cause, Client, Failure, Lease};

/// The default time to live of a lock's lease.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// How long a client that has stopped waiting tries to delete its key from the queue.
const LEAVE_QUEUE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request for a lock; `.await` acquires it. See [`Client::lock`].
#[derive(Debug)]
#[must_use = "call .await to acquire the lock"]
pub struct Acquire {
    pub(super) client: Client,
    pub(super) name: Bytes,
    pub(super) limit: usize,
    ttl: Duration,
    /// The lease that the caller shares, if any.
    lease: Option<Lease>,
    value: Bytes,
    wait: Option<Duration>,
    is_try_once: bool,
}

impl Acquire {
    pub(super) fn new(client: Client, name: Bytes) -> Acquire {
        Acquire {
            client,
            name,
            limit: 1,
            ttl: DEFAULT_TTL,
            lease: None,
            value: Bytes::new(),
            wait: None,
            is_try_once: false,
        }
    }

    /// Sets the time to live (TTL): how long the lock outlives a holder that dies. The holder also
    /// loses the lock when it cannot reach the cluster for this long. Default 10 s, minimum 1 s.
    /// Use several times the cluster's election timeout.
    pub fn ttl(mut self, ttl: Duration) -> Acquire {
        self.ttl = ttl;
        self
    }

    /// Binds the lock to an existing lease, instead of granting one. That saves a round trip, and
    /// many locks need only one renewal. The lease's time to live replaces [`ttl`](Self::ttl).
    ///
    /// Releasing the lock leaves the lease alive. If the lease is lost or revoked, all its locks are
    /// lost. If the [`Lease`] is dropped, they are lost within the time to live, even if the caller
    /// renews the lease by its id. Two acquisitions of one lock exclude each other, even with the
    /// same lease.
    ///
    /// ```no_run
    /// use std::time::Duration;
    /// use raft_kv_client::Client;
    ///
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let lease = client.grant(Duration::from_secs(10)).await?;
    /// for account in ["alice", "bob"] {
    ///     let lock = client.lock(format!("locks/{account}")).lease(&lease).await?;
    ///     client.put(format!("billed/{account}"), "yes").if_lock(&lock).await?;
    ///     lock.release().await?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn lease(mut self, lease: &Lease) -> Acquire {
        self.lease = Some(lease.non_owning_handle());
        self
    }

    /// Makes the lock a semaphore, which up to `limit` clients hold at the same time. The limit is
    /// from 1, the default, to 200. All clients must use the same limit: otherwise, the later ones
    /// get [`LockError::OtherLimit`].
    ///
    /// Each holder has its own fencing token, and [`if_lock`](crate::Put::if_lock) checks that this
    /// holder still has its slot. Another system cannot reject the lower tokens, because they may
    /// still hold.
    ///
    /// ```no_run
    /// # async fn example(client: raft_kv_client::Client) -> Result<(), raft_kv_client::Error> {
    /// let slot = client.lock("migrations").limit(3).await?;
    /// // At most two other clients are here.
    /// slot.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias = "semaphore")]
    pub fn limit(mut self, limit: usize) -> Acquire {
        self.limit = limit;
        self
    }

    /// Makes the lock outlive this process, for as long as `lease` lives. That lease replaces
    /// [`ttl`](Self::ttl) and [`lease`](Self::lease). Call this after all other options.
    ///
    /// The name and the lease identify the holder. So acquiring the lock again returns the same
    /// token, and each holder needs a lease of its own. Two calls that wait at the same time share
    /// one key, so both may fail if one gives up. The client renews the lease while it waits, and
    /// when it gets the lock. After that, renew it with [`Client::keep_alive`], and release the
    /// lock with [`Client::release_detached`].
    ///
    /// This call ends the automatic renewals of `lease`, as [`Lease::into_id`] does. If the lock is
    /// not acquired, the lease lives until it expires or is [revoked](Client::revoke).
    ///
    /// Nothing reports the loss of a detached lock. Protect writes with its fencing token.
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// # async fn example(client: raft_kv_client::Client) -> Result<(), raft_kv_client::Error> {
    /// let lease = client.grant(Duration::from_secs(1800)).await?;
    /// let held = client.lock("reboot").limit(2).detached(lease).await?;
    /// println!("save the lease {}; the token is {}", held.lease, held.token);
    ///
    /// // Later, in any process:
    /// client.release_detached("reboot", held.lease).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn detached(self, lease: Lease) -> AcquireDetached {
        self.detached_id(lease.into_id())
    }

    /// Like [`detached`](Self::detached), but takes the id, as when an earlier process has granted
    /// the lease.
    pub fn detached_id(self, lease: LeaseId) -> AcquireDetached {
        AcquireDetached::new(self, lease)
    }

    /// Sets the value of the client's key, for others to read. Default empty.
    pub fn value(mut self, value: impl IntoValue) -> Acquire {
        self.value = value.into_value();
        self
    }

    /// Waits for at most this long, and up to a second more to leave the queue. Default: no limit.
    pub fn wait(mut self, wait: Duration) -> Acquire {
        self.wait = Some(wait);
        self
    }

    /// Makes the request fail with [`LockError::Taken`] instead of waiting, if the lock is not
    /// free.
    #[doc(alias = "try_lock")]
    pub fn try_once(mut self) -> Acquire {
        self.is_try_once = true;
        self
    }

    /// Acquires the lock. A client that cannot reach the cluster for longer than its time to live
    /// loses its position, and queues again at the end. Instead, the error is
    /// [`LockError::Unavailable`] with [`try_once`](Self::try_once) or before the first lease is
    /// granted, and [`LockError::Lost`] with a [shared lease](Self::lease). Dropping the future
    /// leaves the queue, in the background.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn acquire(self) -> Result<Lock, LockError> {
        self.acquire_unless(pending()).await
    }

    /// Acquires the lock, unless `given_up` is ready first. In that case, the error is
    /// [`LockError::GivenUp`], and the client has left the queue when this returns. Use this in a
    /// process that is about to exit, where cleanup in the background would not finish.
    ///
    /// # Errors
    /// See [`LockError`].
    pub async fn acquire_unless(
        self,
        given_up: impl Future<Output = ()>,
    ) -> Result<Lock, LockError> {
        self.check_limit()?;

        let deadline = self.deadline();
        match &self.lease {
            Some(lease) => {
                self.acquire_with_shared_lease(lease, deadline, given_up)
                    .await
            }
            None => self.acquire_with_own_lease(deadline, given_up).await,
        }
    }

    pub(super) fn check_limit(&self) -> Result<(), LockError> {
        if !(1..=LIMIT_MAX).contains(&self.limit) {
            return Err(LockError::InvalidLimit);
        }
        Ok(())
    }

    /// The time at which an acquisition that starts now stops waiting. `None` if it waits without a
    /// limit.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.wait.and_then(|wait| Instant::now().checked_add(wait))
    }

    pub(super) fn enqueue_request(&self, key: Bytes, lease: LeaseId) -> EnqueueRequest {
        EnqueueRequest {
            lock_name: self.name.clone(),
            key,
            lease,
            value: self.value.clone(),
            // A condition cannot count keys. So to try a semaphore, a client must enter its queue.
            only_if_free: self.is_try_once && self.limit == 1,
            limit: Some(self.limit),
        }
    }

    /// Fails if a client that joins the queue now would have to wait.
    async fn check_lock_is_free(&self, client: &Client) -> Result<(), LockError> {
        let query = lock_queue::front_query(&self.name, 1);
        let (_, queue) = read(client, query, false).await?;
        let Some(holder) = queue.kvs.into_iter().next() else {
            return Ok(());
        };

        let limit = lock_queue::limit(&self.name, &holder.key);
        if limit != self.limit {
            return Err(limit_mismatch_error(holder, limit));
        }
        if queue.count >= limit as u64 {
            return Err(lock_taken_error(holder));
        }
        Ok(())
    }

    /// Fails if the client should leave the queue instead of waiting at this position.
    pub(super) async fn check_may_wait(&self, position: &Position) -> Result<(), LockError> {
        // Fail if a key ahead has no lease: it never expires, so the wait could last forever.
        if let Some(kv) = position.ahead().iter().find(|kv| kv.lease == 0) {
            let key = kv.key.clone();
            return Err(LockError::Blocked { key });
        }

        if self.is_try_once {
            // Read the holder's key, because the position has no values, and may not include the
            // holder.
            let query = lock_queue::front_query(&self.name, 1);
            let (_, queue) = read(&self.client, query, false).await?;
            let holder = queue.kvs.into_iter().next().ok_or(LockError::Lost)?;
            if holder.key != position.own_kv().key {
                return Err(lock_taken_error(holder));
            }
        }
        Ok(())
    }

    /// Waits until the client holds the lock.
    async fn wait_until_holder(
        &self,
        client: &Client,
        position: Position,
        lease: &Lease,
        deadline: Option<Instant>,
    ) -> Result<Contender, LockError> {
        let mut contender = Contender::new(client.clone(), position);
        loop {
            let position = contender.position();
            match position.lock_status(lease.remaining()) {
                LockStatus::Acquired => return Ok(contender),
                LockStatus::Lost => return Err(LockError::Lost),
                LockStatus::Waiting => self.check_may_wait(position).await?,
            }

            tokio::select! {
                // Prefer the watch's error, which says why the lease is lost if the cluster was
                // replaced.
                biased;
                advanced = contender.advance() => advanced?,
                () = lease.lost() => return Err(LockError::Lost),
                () = sleep_until_deadline(deadline) => return Err(LockError::TimedOut),
            }
        }
    }

    async fn acquire_with_shared_lease(
        &self,
        lease: &Lease,
        deadline: Option<Instant>,
        given_up: impl Future<Output = ()>,
    ) -> Result<Lock, LockError> {
        if lease.is_lost() {
            return Err(LockError::Lost);
        }

        let client = self.client.without_deadline();
        let key = unique_queue_key(&self.name, self.limit, lease.id());
        let entry = self.enqueue_request(key, lease.id());
        let (key, entered) =
            SharedLeaseKey::enter_lock_queue(&client, lease.non_owning_handle(), entry);

        let wait_for_lock = async {
            let request_deadline = self.client.deadline();
            let enqueue_deadline =
                deadline.map_or(request_deadline, |deadline| deadline.min(request_deadline));
            let position = match timeout_at(enqueue_deadline, entered).await {
                Ok(Ok(entered)) => position_if_key_created(entered?)?,
                Ok(Err(_)) => return Err(LockError::Lost),
                Err(_) => return Err(LockError::Unavailable(client.inner.deadline_failure())),
            };
            self.wait_until_holder(&client, position, lease, deadline)
                .await
        };
        let wait_result = tokio::select! {
            biased;
            wait_result = wait_for_lock => wait_result,
            () = lease.lost() => Err(LockError::Lost),
            () = given_up => Err(LockError::GivenUp),
        };

        let error = match wait_result {
            Ok(contender) => {
                let name = self.name.clone();
                return Ok(Lock::new(
                    client,
                    name,
                    contender,
                    lease.non_owning_handle(),
                    Some(key),
                ));
            }
            Err(error) => error,
        };
        let deleted = key.leave_queue(&client.timeout(LEAVE_QUEUE_TIMEOUT)).await;
        match (error, deleted) {
            (LockError::TimedOut, Err(WriteError::Unknown(failure))) => {
                Err(deadline_error(Some(failure)))
            }
            (error, _) => Err(error),
        }
    }

    /// Grants a lease and waits for the lock. After an outage, queues again with a new lease.
    async fn acquire_with_own_lease(
        &self,
        deadline: Option<Instant>,
        given_up: impl Future<Output = ()>,
    ) -> Result<Lock, LockError> {
        let mut given_up = pin!(given_up);

        // Wait for the lock, and hold it, without the caller's deadline, which only limits the
        // first requests.
        let client_without_deadline = self.client.without_deadline();
        let mut request_client = &self.client;
        let mut previous_lease = None;

        loop {
            let client_with_deadline = match deadline {
                Some(deadline) => request_client.until(deadline.min(request_client.deadline())),
                None => request_client.clone(),
            };

            let attempt = AcquireAttempt {
                acquire: self,
                request_client: &client_with_deadline,
                client: &client_without_deadline,
                deadline,
                previous_lease,
            };
            let error = match attempt.run(given_up.as_mut()).await {
                Ok(lock) => return Ok(lock),
                Err(error) => error,
            };

            let is_past_deadline = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            match error {
                // After the time limit for waiting, fail instead of queueing again.
                AttemptError::Outage { last_timeout, .. } if is_past_deadline => {
                    return Err(deadline_error(last_timeout));
                }
                AttemptError::Outage { lease, .. } => {
                    // Queue again. The caller's deadline was only for the first requests.
                    request_client = &client_without_deadline;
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
    /// The client could not reach the cluster before its lease expired. It queues again.
    Outage {
        lease: LeaseId,
        /// The failure of the last request, if it got no response. `None` if the cluster responds
        /// again.
        last_timeout: Option<Failure>,
    },
}

/// The error for an acquisition that has reached its deadline. If no node responded to the last
/// request, the client does not know whether another client still holds the lock.
fn deadline_error(last_timeout: Option<Failure>) -> LockError {
    last_timeout.map_or(LockError::TimedOut, LockError::Unavailable)
}

/// Whether the error means that no node responded in time.
fn is_timeout(error: &LockError) -> bool {
    matches!(error, LockError::Unavailable(failure) if failure.cause == Cause::Deadline)
}

/// One attempt to acquire a lock: it grants a lease, and queues a key that is bound to the lease.
struct AcquireAttempt<'a> {
    acquire: &'a Acquire,
    /// The client for the requests that grant the lease and enter the queue. It has their deadline.
    request_client: &'a Client,
    /// The client for waiting and for holding the lock. It has no deadline.
    client: &'a Client,
    deadline: Option<Instant>,
    /// The lease of the previous attempt, if an outage ended that attempt.
    previous_lease: Option<LeaseId>,
}

impl AcquireAttempt<'_> {
    async fn run(
        &self,
        mut given_up: Pin<&mut impl Future<Output = ()>>,
    ) -> Result<Lock, AttemptError> {
        let lease = tokio::select! {
            granted = self.grant_lease() => {
                granted.map_err(|error| match (self.previous_lease, error) {
                    // A timeout after an earlier outage means that the outage continues, so try
                    // again.
                    (Some(lease), LockError::Unavailable(failure))
                        if failure.cause == Cause::Deadline =>
                    {
                        let last_timeout = Some(failure);
                        AttemptError::Outage { lease, last_timeout }
                    }
                    // The reply to the grant was delayed until the lease had expired.
                    (Some(lease), LockError::Lost) => {
                        AttemptError::Outage { lease, last_timeout: None }
                    }
                    (None, LockError::Lost) => self.unavailable(),
                    (_, error) => AttemptError::Failed(error),
                })?
            }
            () = &mut given_up => {
                // Revoke the previous attempt's lease, whose key may still be in the queue.
                if let Some(previous_lease) = self.previous_lease {
                    let _ = self.client.timeout(LEAVE_QUEUE_TIMEOUT).revoke(previous_lease).await;
                }
                return Err(AttemptError::Failed(LockError::GivenUp));
            }
        };

        let mut has_entered = false;
        let wait_result = tokio::select! {
            wait_result = self.wait_for_lock(&lease, &mut has_entered) => wait_result,
            () = given_up => Err(LockError::GivenUp),
        };

        let error = match wait_result {
            Ok(contender) => {
                let name = self.acquire.name.clone();
                return Ok(Lock::new(self.client.clone(), name, contender, lease, None));
            }
            Err(error) => error,
        };

        // Check for expiry now, because the next step ends the lease.
        let id = lease.id();
        let is_expired = lease.is_expired();
        // Ending the lease deletes the client's key, which removes it from the queue.
        let last_timeout = lease.revoke_within(LEAVE_QUEUE_TIMEOUT).await;

        // A client that lost its position because it could not renew its lease queues again.
        let has_lost_position = has_entered && is_expired;
        let is_outage = match &error {
            LockError::Lost => is_expired,
            // With a previous lease, this attempt was to queue again, and the outage continues.
            error if is_timeout(error) => has_lost_position || self.previous_lease.is_some(),
            _ => false,
        };

        Err(match error {
            // Report an outage, so that the client queues again, unless the caller chose
            // `try_once`.
            _ if is_outage && !self.acquire.is_try_once => AttemptError::Outage {
                lease: id,
                last_timeout,
            },
            LockError::TimedOut => AttemptError::Failed(deadline_error(last_timeout)),
            LockError::Lost if is_outage => self.unavailable(),
            error => AttemptError::Failed(error),
        })
    }

    /// The error for an outage that has outlasted the lease of this attempt.
    fn unavailable(&self) -> AttemptError {
        AttemptError::Failed(LockError::Unavailable(self.client.inner.deadline_failure()))
    }

    /// Grants the lease of this attempt.
    async fn grant_lease(&self) -> Result<Lease, LockError> {
        // With `try_once`, check the queue first, so that a failure costs one read and no write.
        if self.acquire.is_try_once {
            self.acquire.check_lock_is_free(self.request_client).await?;
        }

        let lease = self
            .client
            .grant_for(Owner::Lock, self.acquire.ttl, self.request_client)
            .await?;

        if let Some(previous_lease) = self.previous_lease {
            // Revoke the previous lease, or the client could wait for its own former key: a new
            // leader restarts the time to live of every lease.
            match self.request_client.revoke(previous_lease).await {
                Ok(_) | Err(WriteError::Rejected(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(lease)
    }

    /// Enters the queue, and waits until the client holds the lock.
    async fn wait_for_lock(
        &self,
        lease: &Lease,
        has_entered: &mut bool,
    ) -> Result<Contender, LockError> {
        let acquire = self.acquire;
        let key = lock_queue::key(&acquire.name, acquire.limit, lease.id());
        let entry = acquire.enqueue_request(key, lease.id());
        let position = position_if_key_created(
            send_enqueue_transaction(self.request_client, &entry, entry.transaction()).await?,
        )?;
        *has_entered = true;

        acquire
            .wait_until_holder(self.client, position, lease, self.deadline)
            .await
    }
}

/// Puts a client's key into the queue, by sending `transaction`, which `entry` has built.
pub(super) async fn send_enqueue_transaction(
    client: &Client,
    entry: &EnqueueRequest,
    transaction: Transaction,
) -> Result<EnqueueOutcome, WriteError> {
    match write(client, Operation::Transaction(transaction)).await? {
        (_, CommandReply::Transaction(reply)) => {
            entry.parse_reply(&reply).ok_or_else(unexpected_reply)
        }
        _ => Err(unexpected_reply()),
    }
}

/// Returns the position of the key if this acquisition has created it, or else the matching error.
pub(super) fn position_if_key_created(entered: EnqueueOutcome) -> Result<Position, LockError> {
    match entered {
        EnqueueOutcome::Created(position) => Ok(position),
        EnqueueOutcome::Taken { holder } => Err(lock_taken_error(holder)),
        EnqueueOutcome::OtherLimit { holder, limit } => Err(limit_mismatch_error(holder, limit)),
        // Fail without taking over the key: another client has put it, and may rely on it.
        EnqueueOutcome::AlreadyQueued { .. } => Err(LockError::Lost),
    }
}

/// The error for a client that does not wait, if `holder` holds the lock.
fn lock_taken_error(holder: KeyValue) -> LockError {
    match holder.lease {
        0 => LockError::Blocked { key: holder.key },
        _ => LockError::Taken { holder },
    }
}

/// The error for a client whose semaphore limit differs from the limit of the queue.
fn limit_mismatch_error(holder: KeyValue, limit: usize) -> LockError {
    match holder.lease {
        0 => LockError::Blocked { key: holder.key },
        _ => LockError::OtherLimit { limit },
    }
}

pub(super) async fn sleep_until_deadline(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => pending().await,
    }
}

into_future!(Acquire::acquire -> Lock, LockError);
