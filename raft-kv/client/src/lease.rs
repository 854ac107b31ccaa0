//! Leases. The keys that are bound to a lease are deleted when its holder disappears.
//!
//! While a [`Lease`] is not [lost](Lease::is_lost), it exists in the cluster, unless another client
//! has revoked it. This is true even if this process, the network or the leader has failed
//! meanwhile. A lost lease stays lost.
//!
//! The client counts the time to live from its *request*, and subtracts 2 % for the difference
//! between the clocks. So the lease ends here before it ends in the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Grant, GrantReply, Header, KvError, KvReply, LeaseId, LeaseInfo, LeaseReply,
    LeaseRequest, Operation, Rejection, Reply, RequestError, Revision, Revoke, RevokeReply,
};
use tokio::sync::{oneshot, watch};
use tokio::time::{sleep, timeout};

use super::Client;
use super::read::{ReadError, read_error};
use super::request_machine::{Read, RequestOutcome, Submission};
use super::write::{WriteError, WriteRejection, unexpected_reply, write};
use super::{Cause, Failure};
use crate::boot_clock::boottime;
use crate::pending_releases::ReleaseGuard;

/// The safety margin for clock drift: the clocks of the client and the leader may differ by one
/// part in this number.
const CLOCK_DRIFT_DIVISOR: u32 = 50;
/// How often a task that waits for a lease to expire checks the clock. Timers do not count the time
/// while the machine is suspended.
pub(super) const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the client tries to revoke a lease that has no holder. After that, the lease expires.
const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Why a lease was not renewed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LeaseError {
    /// The lease does not exist, or is about to expire. Do not rely on it any more.
    #[error("the lease no longer exists")]
    Ended,
    /// The request was rejected as invalid or not allowed. A retry does not help.
    #[error("{0}")]
    Rejected(RequestError),
    /// No node responded in time.
    #[error("{0}")]
    Unavailable(Failure),
}

/// The result of revoking a lease, which deletes its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Revoked {
    /// The number of deleted keys.
    pub count: u64,
    /// The revision of the store after the command.
    pub revision: Revision,
}

/// A lease that the client keeps alive, with three renewals per time to live (TTL). Dropping it
/// only stops the renewals, so its keys stay until the TTL has passed. [`Lease::revoke`] deletes them
/// at once.
///
/// ```no_run
/// use std::time::Duration;
/// use raft_kv_client::Client;
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let lease = client.grant(Duration::from_secs(10)).await?;
/// client.put("workers/7", "10.0.0.7:80").lease(&lease).await?;
/// lease.lost().await;
/// println!("the lease has ended, so the key may be deleted");
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the renewals stop as soon as the lease is dropped, also by `let _ =`; bind it to a name"]
pub struct Lease {
    id: LeaseId,
    ttl: Duration,
    client: Client,
    clock: Arc<LeaseClock>,
    /// Dropping this sender stops the renewals. A message makes the renewal task revoke the lease.
    /// `None` in a [non-owning handle](Lease::non_owning_handle).
    renewals: Option<oneshot::Sender<ReleaseGuard>>,
    owner: Owner,
}

/// For whom a lease was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Owner {
    /// Only the caller revokes the lease, because it may have given the id to others.
    Caller,
    /// A lock revokes its lease when it is dropped or lost, so that the next client need not wait.
    Lock,
}

impl Drop for Lease {
    fn drop(&mut self) {
        if let Some(renewals) = self.renewals.take()
            && self.owner == Owner::Lock
        {
            // Ignore a send error: the renewal task has already ended if the lease was lost.
            let _ = renewals.send(self.client.pending_releases.begin());
        }
    }
}

impl Lease {
    /// The id of the lease.
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// The time to live, which starts again with each renewal.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Whether the lease may have expired or been revoked. Once lost, a lease stays lost. If
    /// another client revokes it, this client learns that at the next renewal, within a third of
    /// the time to live.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.clock.remaining().is_zero()
    }

    /// Whether the time to live has passed without a renewal. The lease may still exist in the
    /// cluster.
    pub(super) fn is_expired(&self) -> bool {
        self.clock.0.borrow().valid_until <= boottime()
    }

    /// How long the lease is certain to remain valid, even if the cluster cannot be reached any
    /// more. Zero if it is lost. Includes the time while the machine is suspended.
    #[must_use]
    pub fn remaining(&self) -> Duration {
        self.clock.remaining()
    }

    /// Waits until the lease is lost.
    pub async fn lost(&self) {
        self.clock.lost().await;
    }

    /// Waits until the lease is renewed or lost.
    pub async fn renewed(&self) {
        self.clock.changed().await;
    }

    /// Revokes the lease and deletes its keys.
    ///
    /// # Errors
    /// See [`WriteError`]. The client stops renewing the lease even after an error. If the lease no
    /// longer exists, the error is [`Rejection::NoSuchLease`].
    pub async fn revoke(mut self) -> Result<Revoked, WriteError> {
        self.stop_renewing();
        // Mark the lease as lost first, so that its locks are lost here before other clients can
        // get them.
        self.clock.mark_lost();

        // Revoke in a task, so that the lease is revoked even if the caller stops waiting.
        let release = self.client.pending_releases.begin();
        let runtime = self.client.inner.runtime().clone();
        let revoked = runtime.spawn(async move {
            let _release = release;
            self.client.revoke(self.id).await
        });
        // Wait for the revocation task, which fails only if the runtime shuts down.
        revoked
            .await
            .unwrap_or_else(|_| Err(WriteError::Unknown(Cause::Closed.into())))
    }

    /// Stops renewing the lease, without revoking it. It expires after its time to live, unless
    /// [`Client::keep_alive`] renews it.
    pub fn into_id(mut self) -> LeaseId {
        self.stop_renewing();
        self.id
    }

    fn stop_renewing(&mut self) {
        self.renewals = None;
    }

    /// Returns a handle that observes the lease, but neither keeps it alive nor revokes it when
    /// dropped.
    pub(super) fn non_owning_handle(&self) -> Lease {
        Lease {
            id: self.id,
            ttl: self.ttl,
            client: self.client.clone(),
            clock: self.clock.clone(),
            renewals: None,
            owner: self.owner,
        }
    }

    /// Marks the lease as lost and revokes it.
    pub(super) async fn mark_lost_and_revoke(&self) {
        let _release = self.client.pending_releases.begin();
        self.clock.mark_lost();
        // If the revocation fails, the lease expires, because it is no longer renewed.
        let _ = self.client.revoke(self.id).await;
    }

    /// Tries to revoke the lease for at most `within`, and otherwise lets it expire. Returns the
    /// failure if no node responded.
    pub(super) async fn revoke_within(mut self, within: Duration) -> Option<Failure> {
        let _release = self.client.pending_releases.begin();
        self.stop_renewing();
        match self.client.timeout(within).revoke(self.id).await {
            Err(WriteError::NotApplied(failure) | WriteError::Unknown(failure)) => {
                (failure.cause == Cause::Deadline).then_some(failure)
            }
            // In all other cases a node has responded, so there is no timeout to report.
            _ => None,
        }
    }
}

/// Tracks the remaining time of a lease on the local clock, and wakes tasks when it changes.
#[derive(Debug)]
struct LeaseClock(watch::Sender<LeaseState>);

#[derive(Clone, Copy, Debug)]
struct LeaseState {
    /// The lease exists at least until this time of [`boottime`].
    valid_until: Duration,
    has_ended: bool,
}

impl LeaseState {
    fn remaining(&self) -> Duration {
        if self.has_ended {
            Duration::ZERO
        } else {
            self.valid_until.saturating_sub(boottime())
        }
    }
}

impl LeaseClock {
    fn new(valid_until: Duration) -> LeaseClock {
        LeaseClock(watch::Sender::new(LeaseState {
            valid_until,
            has_ended: false,
        }))
    }

    fn remaining(&self) -> Duration {
        self.0.borrow().remaining()
    }

    /// Records a renewal. Returns false if the lease was already lost: it stays lost, because a
    /// caller may have observed the loss.
    fn extend_validity(&self, until: Duration) -> bool {
        let mut is_alive = false;
        self.0.send_modify(|state| {
            is_alive = !state.remaining().is_zero();
            if is_alive {
                state.valid_until = state.valid_until.max(until);
            } else {
                state.has_ended = true;
            }
        });
        is_alive
    }

    fn mark_lost(&self) {
        self.0.send_modify(|state| state.has_ended = true);
    }

    async fn lost(&self) {
        let mut states = self.0.subscribe();
        loop {
            // Marks the state as seen, so that `changed` waits for the next one.
            let remaining = states.borrow_and_update().remaining();
            if remaining.is_zero() {
                return;
            }

            tokio::select! {
                // The sender cannot be dropped while `self` exists.
                _ = states.changed() => {}
                () = sleep(remaining.min(CLOCK_CHECK_INTERVAL)) => {}
            }
        }
    }

    async fn changed(&self) {
        let mut states = self.0.subscribe();
        tokio::select! {
            _ = states.changed() => {}
            () = self.lost() => {}
        }
    }
}

/// Subtracts the margin for clock drift from a time to live. A client may rely on the lease for the
/// remaining time.
pub fn ttl_minus_drift_margin(ttl: Duration) -> Duration {
    ttl - ttl / CLOCK_DRIFT_DIVISOR
}

/// Renews a lease three times within its time to live, until it is lost or its holder drops it.
async fn renew_until_dropped(
    client: Client,
    id: LeaseId,
    ttl: Duration,
    owner: Owner,
    clock: Arc<LeaseClock>,
    mut requested_at: Duration,
    mut revoke: oneshot::Receiver<ReleaseGuard>,
) {
    let renewal_interval = ttl / 3;
    let _release = loop {
        let pause = (requested_at + renewal_interval).saturating_sub(boottime());
        let renewal = async {
            // Wake up early if the client stops, because the next renewal may be days away, and the
            // lease ends with its cluster.
            let _ = timeout(pause, client.inner.wait_for_permanent_failure()).await;
            requested_at = boottime();
            // Wait for the reply for as long as the lease lasts. The client repeats the request by
            // itself if the leader changes.
            client.timeout(clock.remaining()).keep_alive(id).await
        };

        let renewed = tokio::select! {
            release = &mut revoke => match release {
                Ok(release) => break release,
                // The holder revokes the lease itself, or has only stopped the renewals.
                Err(_) => return,
            },
            renewed = renewal => renewed,
        };

        let is_lost = match renewed {
            // If the lease counted as lost before this reply, it stays lost, because the caller
            // may have acted on that.
            Ok(ttl) => !clock.extend_validity(requested_at + ttl_minus_drift_margin(ttl)),
            Err(LeaseError::Ended) => return clock.mark_lost(),
            // Another cluster has replaced the cluster that granted the lease.
            Err(LeaseError::Unavailable(failure)) if failure.cause.is_cluster_mismatch() => true,
            // After these errors, keep renewing until the lease expires: the next renewal may
            // succeed.
            Err(LeaseError::Rejected(_) | LeaseError::Unavailable(_)) => {
                clock.remaining().is_zero()
            }
        };
        match (is_lost, owner) {
            (false, _) => {}
            (true, Owner::Caller) => return clock.mark_lost(),
            (true, Owner::Lock) => break client.pending_releases.begin(),
        }
    };

    // A lock was dropped or lost. Mark it as lost here before another client can get it.
    clock.mark_lost();
    let _ = client.timeout(ttl.min(REVOKE_TIMEOUT)).revoke(id).await;
}

impl Client {
    /// Grants a lease and renews it until the result is dropped. The time to live is from 1 s to a
    /// year, rounded up to milliseconds. Use several times the cluster's election timeout, because
    /// leases cannot be renewed without a leader.
    ///
    /// # Errors
    /// See [`WriteError`]. If the lease was granted nevertheless, it expires.
    pub async fn grant(&self, ttl: Duration) -> Result<Lease, WriteError> {
        self.grant_for(Owner::Caller, ttl, self).await
    }

    /// Like [`grant`](Self::grant), but sends the request with `request_client`, whose deadline
    /// applies.
    pub(super) async fn grant_for(
        &self,
        owner: Owner,
        ttl: Duration,
        request_client: &Client,
    ) -> Result<Lease, WriteError> {
        // Read the clock before the request, because the lease begins at an unknown time after
        // that.
        let mut requested_at = boottime();
        // Rounded up, because the lease must live at least as long as requested.
        let ttl_ms = u64::try_from(ttl.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX);
        let operation = Operation::Grant(Grant::new(ttl_ms));
        let (_, CommandReply::Granted(GrantReply { lease: id })) =
            write(request_client, operation).await?
        else {
            return Err(unexpected_reply());
        };

        let ttl = Duration::from_millis(ttl_ms);
        if boottime() >= requested_at + ttl_minus_drift_margin(ttl) {
            // The reply came too late to rely on, so renew the lease first.
            requested_at = boottime();
            request_client
                .keep_alive(id)
                .await
                .map_err(|error| match error {
                    LeaseError::Ended => {
                        WriteError::Rejected(WriteRejection::Store(Rejection::NoSuchLease))
                    }
                    LeaseError::Rejected(error) => {
                        WriteError::Rejected(WriteRejection::Request(error))
                    }
                    LeaseError::Unavailable(failure) => WriteError::Unknown(failure),
                })?;
        }

        let clock = Arc::new(LeaseClock::new(requested_at + ttl_minus_drift_margin(ttl)));
        let (renewals, revoke) = oneshot::channel();
        // Remove the caller's deadline, because the renewal task outlives it.
        let client = self.without_deadline();
        self.inner.runtime().spawn(renew_until_dropped(
            client.clone(),
            id,
            ttl,
            owner,
            clock.clone(),
            requested_at,
            revoke,
        ));

        Ok(Lease {
            id,
            ttl,
            client,
            clock,
            renewals: Some(renewals),
            owner,
        })
    }

    /// Renews a lease once, and returns its time to live. Count that time from *before* the call,
    /// and subtract 2 % for clock drift. A [`Lease`] does this automatically.
    ///
    /// # Errors
    /// See [`LeaseError`].
    pub async fn keep_alive(&self, lease: LeaseId) -> Result<Duration, LeaseError> {
        match lease_request(self, LeaseRequest::KeepAlive { lease }).await {
            Ok((_, LeaseReply::KeptAlive { ttl_ms })) => Ok(Duration::from_millis(ttl_ms)),
            Ok(_) => Err(LeaseError::Unavailable(Cause::Protocol.into())),
            Err(ReadError::Rejected(RequestError::App(KvError::NoSuchLease))) => {
                Err(LeaseError::Ended)
            }
            Err(ReadError::Rejected(error)) => Err(LeaseError::Rejected(error)),
            Err(ReadError::Revision(error)) => Err(LeaseError::Rejected(error.into())),
            Err(ReadError::Unavailable(failure)) => Err(LeaseError::Unavailable(failure)),
        }
    }

    /// Revokes a lease and deletes the keys that are bound to it.
    ///
    /// # Errors
    /// See [`WriteError`]. If the lease does not exist, the error is
    /// [`Rejection::NoSuchLease`].
    pub async fn revoke(&self, lease: LeaseId) -> Result<Revoked, WriteError> {
        match write(self, Operation::Revoke(Revoke { lease })).await? {
            (_, CommandReply::Revoked(RevokeReply { count, revision })) => {
                Ok(Revoked { count, revision })
            }
            _ => Err(unexpected_reply()),
        }
    }

    /// Returns a lease with all its keys, or `None` if there is no such lease. Its keys are read in
    /// pages, each of which is consistent.
    ///
    /// # Errors
    /// See [`ReadError`].
    #[doc(alias = "time_to_live")]
    pub async fn lease_info(&self, lease: LeaseId) -> Result<Option<LeaseInfo>, ReadError> {
        // All pages share one deadline.
        let client = self.until(self.deadline());
        let mut keys: Vec<Bytes> = Vec::new();

        loop {
            let after = keys.last().cloned().unwrap_or_default();
            let (_, LeaseReply::Info(page)) =
                lease_request(&client, LeaseRequest::Info { lease, after }).await?
            else {
                return Err(ReadError::Unavailable(Cause::Protocol.into()));
            };
            let Some(mut page) = page else {
                return Ok(None);
            };

            // Stop at an empty page, because the next request would return the same page again.
            page.more &= !page.keys.is_empty();
            keys.append(&mut page.keys);
            if !page.more {
                page.keys = keys;
                return Ok(Some(page));
            }
        }
    }

    /// Lists all leases in the order of their ids, each with its time to live. They are read in
    /// pages, each of which is consistent.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn leases(&self) -> Result<Vec<(LeaseId, Duration)>, ReadError> {
        let (_, leases) = all_leases(&self.until(self.deadline())).await?;
        Ok(leases)
    }
}

/// Like [`Client::leases`], but also returns the header of the last page.
///
/// # Errors
/// See [`ReadError`].
pub async fn all_leases(client: &Client) -> Result<(Header, Vec<(LeaseId, Duration)>), ReadError> {
    let mut all: Vec<(LeaseId, Duration)> = Vec::new();
    loop {
        let after = all.last().map_or(0, |(lease, _)| *lease);
        let query = LeaseRequest::List { after, limit: 0 };
        let (header, LeaseReply::List { leases, more }) = lease_request(client, query).await?
        else {
            return Err(ReadError::Unavailable(Cause::Protocol.into()));
        };

        // Stop at an empty page, because the next request would return the same page again.
        let more = more && !leases.is_empty();
        let ttl = |(lease, ttl_ms)| (lease, Duration::from_millis(ttl_ms));
        all.extend(leases.into_iter().map(ttl));
        if !more {
            return Ok((header, all));
        }
    }
}

/// Sends a request about leases to the leader.
///
/// # Errors
/// See [`ReadError`].
pub async fn lease_request(
    client: &Client,
    request: LeaseRequest,
) -> Result<(Header, LeaseReply), ReadError> {
    let submission = Submission::Read {
        read: Read::Lease(request),
        stale: false,
    };
    match client.submit(submission).await {
        RequestOutcome::Replied {
            header,
            reply: Reply::App(KvReply::Lease(reply)),
        } => Ok((header, reply)),
        RequestOutcome::Replied { .. } => Err(ReadError::Unavailable(Cause::Protocol.into())),
        RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => {
            Err(read_error(failure))
        }
    }
}
