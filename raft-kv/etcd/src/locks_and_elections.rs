//! The Lock and Election services. They follow the recipe of [`raft_kv_client::Lock`], with the
//! keys of etcd's Go clients, so all three exclude each other.
//!
//! As in etcd, two calls with the same name and lease share a key, so both hold the lock.
//!
//! Only the client renews its lease. Otherwise, a waiting call would keep all keys of a frozen
//! client alive. The call only asks how long the lease lasts, so that it returns no expired lock.
//!
//! # Cleanup
//!
//! A call that ends without the lock deletes its key. That deletion may arrive at any later time,
//! when another call, at any node, has returned the same key as acquired. Three rules protect it:
//!
//! 1. Each call writes the key when it enters the queue, even if the key exists. Its cleanup
//!    deletes the key only if that write is still the last one.
//! 2. A call that finds the key already first in the queue never cleans up.
//! 3. A call acquires only if, at some revision, the key was first and its last write was the
//!    call's own. So a waiter that has seen another write rewrites the key once it is first.
//!
//! Proof: let call A return the key as acquired, by rule 3 at revision R. A does not clean up. Any
//! other call B has entered either before A's write, or after R:
//!
//! - Before: B's cleanup has not deleted this key before A's write, because the key exists at R.
//!   From that write on, the mod revision is higher than B's, so the cleanup fails (rule 1).
//! - After: new keys join at the back, so the key stays first for as long as it exists, and B does
//!   not clean up (rule 2). If the key was released, B's mod revision belongs to a new key.
//!
//! Only the order in the log matters, so delays do no harm. A call that does not learn the outcome
//! of its entry does not clean up. Other writes, such as `Proclaim`, can only make a cleanup fail.
//! A call that shares its key with no later call writes once, so a handoff needs no extra request.
//!
//! A waiter whose key is deleted fails, and does not create the key again. Its client may have gone
//! unnoticed, and may have taken and released the lock through another call.
//!
//! # Release
//!
//! The deletion of an `Unlock` or `Resign` may be delayed too, until its client has given up and
//! has acquired the lock again. That later call has written the key (rule 1). So each attempt to
//! delete spares writes after the revision that its node knew. If it meets such a write, another
//! attempt follows, but only while the call lasts.

use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Condition, Delete, Field, Header, KeyRange, KeyValue, KvError, LeaseId,
    LeaseReply, LeaseRequest, Operation, Put, Relation, RequestError, Revision, Step, StepReply,
    Transaction, TransactionReply,
};
use raft_kv_client::raw::lock_queue::{self, EnqueueOutcome, EnqueueRequest, LockStatus};
use raft_kv_client::raw::{Contender, lease_request, read, ttl_minus_drift_margin, write};
use raft_kv_client::{Client, ReadError, WatchError};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::error::{
    ELECTION_NO_LEADER, ELECTION_NOT_LEADER, INVALID_TOKEN, KEY_NOT_PROVIDED, LEADER_NOT_PROVIDED,
    NO_SUCH_LEASE, SHARED_LOCK_KEY_DELETED, STOPPING, Status, UNEXPECTED_REPLY,
};
use crate::lease::grant_lease;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::put_delete_compact::{clamp_to_unsigned, to_etcd_key_value};
use crate::{Call, RequestReader, ResponseSender};

/// The time to live of the lease that is granted to a client that brings none.
const DEFAULT_LEASE_TTL_SECONDS: i64 = 60;
/// The shortest pause between two checks of a lease.
const LEASE_CHECK_PAUSE_MIN: Duration = Duration::from_millis(100);
/// If entering the queue takes this long, the lease may have expired while the reply was on its way.
const SLOW_ENTRY: Duration = Duration::from_millis(250);
/// The pause after a failed read.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// A client's key in the queue of a lock or an election.
struct QueuedKey {
    client: Client,
    contender: Contender,
    /// The header of the write with which the client entered the queue.
    entry_header: Header,
    /// The value of the key when the client entered the queue.
    value: Bytes,
    /// Whether the key must not be deleted on drop, because this call or another one may have
    /// returned it as acquired.
    is_kept: bool,
    /// Delays a graceful stop of the node until the key is kept or deleted.
    draining: watch::Receiver<bool>,
}

impl Drop for QueuedKey {
    /// Leaves the queue if the client has gone while it was waiting.
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }

        let cleanup = lock_queue::delete_unless_rewritten(self.own_key_value());
        let client = self.client.clone();
        let draining = self.draining.clone();
        tokio::spawn(async move {
            // If the cluster is unavailable for too long, the key stays until its lease expires.
            let _ = write(&client, cleanup).await;
            drop(draining);
        });
    }
}

impl QueuedKey {
    fn own_key_value(&self) -> &KeyValue {
        self.contender.position().own_kv()
    }

    /// Waits until this call may return the key as acquired.
    async fn wait_until_acquired(
        &mut self,
        validities: watch::Receiver<LeaseValidity>,
    ) -> Result<(), Status> {
        self.wait_until_first_in_queue(validities.clone()).await?;
        if self.contender.position().is_rewritten() {
            self.rewrite_key().await?;
            // Check again, because the lease may have expired while the reply was on its way.
            self.wait_until_first_in_queue(validities).await?;
        }
        Ok(())
    }

    /// Writes the queue key again, so that no call that entered the queue earlier can delete it in
    /// its cleanup (rule 3).
    async fn rewrite_key(&self) -> Result<(), Status> {
        let own = self.own_key_value();
        let is_same_key = Condition::create_revision(own.key.clone(), own.create_revision);
        let put = Step::Put(lock_queue::rewrite_put(&own.key, own.lease));

        let (_, reply) = execute_transaction(
            &self.client,
            conditional_transaction(vec![is_same_key], put),
        )
        .await?;
        if !reply.succeeded {
            return Err(SHARED_LOCK_KEY_DELETED);
        }
        Ok(())
    }

    /// Waits until all keys before this key are deleted.
    async fn wait_until_first_in_queue(
        &mut self,
        mut validities: watch::Receiver<LeaseValidity>,
    ) -> Result<(), Status> {
        loop {
            let validity = *validities.borrow_and_update();
            let position = self.contender.position();
            match position.lock_status(validity.remaining_ttl()) {
                LockStatus::Acquired if position.seen_revision() >= validity.revision => {
                    return Ok(());
                }
                // Read the position again, because the key was last seen before the lease was
                // checked. Meanwhile, the lease may have expired with the key, and been granted
                // again with the same id.
                LockStatus::Acquired => self.contender.invalidate_position(),
                LockStatus::Lost if position.is_gone() && position.is_rewritten() => {
                    return Err(SHARED_LOCK_KEY_DELETED);
                }
                LockStatus::Lost if position.is_gone() => return Err(NO_SUCH_LEASE),
                // Keep waiting. If the lease may have expired, its next check tells whether it has.
                LockStatus::Lost | LockStatus::Waiting => {}
            }

            let has_turn = self.contender.position().holds_lock();
            tokio::select! {
                biased;
                advanced = self.contender.advance() => match advanced {
                    Ok(()) => {}
                    // Retry during an outage, because an error would cost the client its queue
                    // position.
                    Err(WatchError::Unavailable(_)) => sleep(RETRY_PAUSE).await,
                    Err(error) => return Err(error.into()),
                },
                Ok(()) = validities.changed(), if has_turn => {}
            }
        }
    }
}

/// The guarantees from the last check of a lease.
#[derive(Clone, Copy, Default)]
struct LeaseValidity {
    /// Until when the lease certainly exists. None before the first check.
    valid_until: Option<Instant>,
    /// The revision of the store at which the lease was checked.
    revision: Revision,
}

impl LeaseValidity {
    fn remaining_ttl(self) -> Duration {
        self.valid_until
            .map_or(Duration::ZERO, |end| end - Instant::now())
    }
}

/// Asks periodically how long a lease lasts. Returns when it has expired or is revoked. Renews it
/// only if the call has granted it, because the client does not know such a lease.
async fn follow_lease(
    client: &Client,
    lease: LeaseId,
    is_own: bool,
    validities: watch::Sender<LeaseValidity>,
) {
    loop {
        let request = if is_own {
            LeaseRequest::KeepAlive { lease }
        } else {
            LeaseRequest::time_to_live(lease)
        };

        let requested_at = Instant::now();
        let (header, remaining_ms) = match lease_request(client, request).await {
            Ok((header, LeaseReply::KeptAlive { ttl_ms })) => (header, ttl_ms),
            Ok((header, LeaseReply::Info(Some(info)))) => (header, info.remaining_ms.unwrap_or(0)),
            Ok((_, LeaseReply::Info(None)))
            | Err(ReadError::Rejected(RequestError::App(KvError::NoSuchLease))) => return,
            Ok(_) | Err(_) => {
                sleep(RETRY_PAUSE).await;
                continue;
            }
        };

        let remaining = Duration::from_millis(remaining_ms);
        validities.send_replace(LeaseValidity {
            valid_until: Some(requested_at + ttl_minus_drift_margin(remaining)),
            revision: header.revision,
        });
        // Ask again in time, so that a handoff of the lock need not wait for the answer.
        sleep_until(requested_at + LEASE_CHECK_PAUSE_MIN.max(remaining / 2)).await;
    }
}

/// Puts a client's key into the queue of a lock or an election, or rewrites it there (rule 1).
async fn enter_queue(
    call: Call,
    lock_name: Bytes,
    lease: i64,
    value: Bytes,
) -> Result<QueuedKey, Status> {
    // Subscribe first, so that a stop after the check waits for this call.
    let draining = call.front_end.draining.subscribe();
    if *draining.borrow() {
        return Err(STOPPING);
    }

    let lease = match lease {
        // Grant a lease if the client brings none, or its key could block the lock for ever.
        0 => grant_lease(&call, DEFAULT_LEASE_TTL_SECONDS, 0).await?.1,
        lease => lease.cast_unsigned(),
    };

    let entry = EnqueueRequest {
        key: lock_queue::key(&lock_name, 1, lease),
        lock_name,
        lease,
        value,
        only_if_free: false,
        limit: None,
    };
    let (header, reply) = execute_transaction(&call.client, entry.rewriting_transaction()).await?;
    let (position, value) = match entry.parse_reply(&reply) {
        Some(EnqueueOutcome::Created(position)) => (position, entry.value),
        Some(EnqueueOutcome::AlreadyQueued { position, value }) => (position, value),
        Some(EnqueueOutcome::Taken { .. } | EnqueueOutcome::OtherLimit { .. }) | None => {
            return Err(UNEXPECTED_REPLY);
        }
    };

    // Remove the deadline, because the client may wait for the lock for as long as it likes.
    let client = call.without_deadline().client;
    Ok(QueuedKey {
        // Another call with the same lease may hold the lock (rule 2).
        is_kept: !reply.succeeded && position.holds_lock(),
        contender: Contender::new(client.clone(), position),
        client,
        entry_header: header,
        value,
        draining,
    })
}

/// Enters the queue of a lock or an election, and waits until the client's key is the first. The
/// caller has to set `is_kept`, or dropping the key deletes it.
async fn acquire(
    call: &Call,
    name: &Bytes,
    lease: i64,
    value: &Bytes,
) -> Result<(Header, QueuedKey), Status> {
    // Spawn a task, because the client may disconnect before the reply arrives. Then the task drops
    // the `QueuedKey`, which deletes the key.
    let started_at = Instant::now();
    let entered = tokio::spawn(enter_queue(
        call.clone(),
        name.clone(),
        lease,
        value.clone(),
    ));
    let mut queued = entered.await.map_err(|_| UNEXPECTED_REPLY)??;
    // A free lock needs no check, because the lease existed a moment ago, when the key was written.
    if queued.contender.position().holds_lock() && started_at.elapsed() < SLOW_ENTRY {
        return Ok((queued.entry_header, queued));
    }

    let (validity_sender, validities) = watch::channel(LeaseValidity::default());
    let client = queued.client.clone();
    let lease_ended = follow_lease(
        &client,
        queued.own_key_value().lease,
        lease == 0,
        validity_sender,
    );

    let mut draining = queued.draining.clone();
    let mut shutdown = call.connection.shutdown.clone();
    tokio::select! {
        biased;
        () = lease_ended => return Err(NO_SUCH_LEASE),
        turn = queued.wait_until_acquired(validities) => turn?,
        _ = draining.changed() => return Err(STOPPING),
        // Also watch for the shutdown itself, because a failing node stops without draining.
        _ = shutdown.changed() => return Err(STOPPING),
        Some(exclusion) = call.wait_until_excluded() => return Err(exclusion.into()),
        () = call.wait_until_token_invalid() => return Err(INVALID_TOKEN),
    }

    let revision = queued.contender.position().seen_revision();
    Ok((
        Header {
            revision,
            ..queued.entry_header
        },
        queued,
    ))
}

async fn execute_transaction(
    client: &Client,
    transaction: Transaction,
) -> Result<(Header, TransactionReply), Status> {
    match write(client, Operation::Transaction(transaction)).await? {
        (header, CommandReply::Transaction(reply)) => Ok((header, reply)),
        _ => Err(UNEXPECTED_REPLY),
    }
}

pub(crate) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let (header, mut queued) = acquire(&call, &request.name, request.lease, &Bytes::new()).await?;
    queued.is_kept = true;
    Ok(LockResponse {
        header: call.response_header(&header, header.revision),
        key: queued.own_key_value().key.clone(),
    })
}

pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    if request.key.is_empty() {
        return Err(KEY_NOT_PROVIDED);
    }

    let header = delete_queue_key(&call, &request.key, Vec::new()).await?;
    Ok(UnlockResponse {
        header: call.response_header(&header, header.revision),
    })
}

/// Deletes the key of a lock or an election if the conditions hold. Never deletes a version of the
/// key that is written after the call has ended.
async fn delete_queue_key(
    call: &Call,
    key: &Bytes,
    conditions: Vec<Condition>,
) -> Result<Header, Status> {
    let mut known_revision = call.known_revision().await;
    loop {
        let is_not_rewritten = Condition::new(
            key.clone(),
            Relation::Less,
            Field::ModRevision(known_revision + 1),
        );
        let delete = Step::Delete(Delete {
            keys: KeyRange::Key(key.clone()),
            want_previous: false,
        });
        let deletion = Step::Transaction(conditional_transaction(vec![is_not_rewritten], delete));

        let (header, reply) = execute_transaction(
            &call.client,
            conditional_transaction(conditions.clone(), deletion),
        )
        .await?;
        let revision = reply.revision;
        match reply.steps.first() {
            // Retry with the newer revision: this node was behind, or the key was written again.
            Some(StepReply::Transaction {
                succeeded: false, ..
            }) => known_revision = revision,
            _ => return Ok(Header { revision, ..header }),
        }
    }
}

fn conditional_transaction(conditions: Vec<Condition>, step: Step) -> Transaction {
    Transaction {
        conditions,
        then: vec![step],
        otherwise: Vec::new(),
    }
}

pub(crate) async fn campaign(
    call: Call,
    request: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = request;
    let (mut header, mut queued) = acquire(&call, &name, lease, &value).await?;

    // Remove the deadline, which may have passed during the campaign.
    let call = call.without_deadline();
    let leader = LeaderKey {
        name,
        key: queued.own_key_value().key.clone(),
        rev: queued.own_key_value().create_revision.cast_signed(),
        lease: queued.own_key_value().lease.cast_signed(),
    };

    // Update the key's value if the client campaigns again with the same lease and another value.
    if queued.value != value {
        header = set_leader_value(&call, &leader, value).await?;
    }

    queued.is_kept = true;
    Ok(CampaignResponse {
        header: call.response_header(&header, header.revision),
        leader: Some(leader),
    })
}

/// The conditions that hold while `leader` still has its key.
fn still_leader_conditions(leader: &LeaderKey) -> Result<Vec<Condition>, Status> {
    let key = leader.key.clone();
    if key.is_empty() {
        return Err(KEY_NOT_PROVIDED);
    }

    // The create revision tells this leader's key from a later one with the same name.
    Ok(vec![
        Condition::create_revision(key.clone(), clamp_to_unsigned(leader.rev)),
        // Require that the key exists: a missing key would match a create revision of 0.
        Condition::exists(key),
    ])
}

/// Changes the value of a leader's key.
async fn set_leader_value(call: &Call, leader: &LeaderKey, value: Bytes) -> Result<Header, Status> {
    let put = Step::Put(Put {
        // Keep the lease, or the key would remain after the leader has died.
        keep_lease: true,
        ..Put::new(leader.key.clone(), value)
    });

    let (header, reply) = execute_transaction(
        &call.client,
        conditional_transaction(still_leader_conditions(leader)?, put),
    )
    .await?;
    if !reply.succeeded {
        return Err(ELECTION_NOT_LEADER);
    }
    Ok(Header {
        revision: reply.revision,
        ..header
    })
}

pub(crate) async fn proclaim(
    call: Call,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or(LEADER_NOT_PROVIDED)?;
    let header = set_leader_value(&call, &leader, request.value).await?;
    Ok(ProclaimResponse {
        header: call.response_header(&header, header.revision),
    })
}

pub(crate) async fn resign(call: Call, request: ResignRequest) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or(LEADER_NOT_PROVIDED)?;
    // As in etcd, resigning is no error if the client does not lead any more.
    let header = delete_queue_key(&call, &leader.key, still_leader_conditions(&leader)?).await?;
    Ok(ResignResponse {
        header: call.response_header(&header, header.revision),
    })
}

pub(crate) async fn current_leader(
    call: Call,
    request: LeaderRequest,
) -> Result<LeaderResponse, Status> {
    let front_query = lock_queue::front_query(&request.name, 1);
    let (header, reply) = read(&call.client, front_query, false).await?;
    let leader = reply.kvs.into_iter().next().ok_or(ELECTION_NO_LEADER)?;
    Ok(LeaderResponse {
        header: call.response_header(&header, header.revision),
        kv: Some(to_etcd_key_value(leader)),
    })
}

/// Serves `Observe`: streams each leader of an election, and each new value of a leader.
pub(crate) async fn observe(
    call: Call,
    mut requests: RequestReader,
    replies: ResponseSender,
) -> Result<(), Status> {
    let request: LeaderRequest = requests.read_unary(call.caller_deadline).await?;
    let mut observer = call.client.observe(request.name);
    loop {
        let leader = match observer.next().await {
            Ok(Some(leader)) => leader,
            // If there is no leader, or the history is compacted, wait for the next leader.
            Ok(None) | Err(WatchError::Compacted { .. }) => continue,
            // An outage does not end the stream.
            Err(WatchError::Unavailable(_)) => {
                sleep(RETRY_PAUSE).await;
                continue;
            }
            Err(error) => return Err(Status::from(error).into_lock_service_error()),
        };

        let header = call.local_header().await?;
        let response = LeaderResponse {
            header: call.response_header(&header, header.revision),
            kv: Some(to_etcd_key_value(leader)),
        };
        replies.send(&response).await;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::poll_immediate;
    use raft_kv_api::{QueryReply, StepReply};
    use raft_kv_client::Options;

    use super::*;

    /// The revision at which the key was last seen.
    const SEEN: Revision = 5;

    /// Returns a key that was the first of its queue at [`SEEN`]. Its client reaches no node.
    fn first_key() -> QueuedKey {
        let entry = EnqueueRequest {
            lock_name: "job".into(),
            key: "job/1".into(),
            lease: 1,
            value: Bytes::new(),
            only_if_free: false,
            limit: None,
        };
        let own = KeyValue {
            key: entry.key.clone(),
            value: Bytes::new(),
            create_revision: SEEN,
            mod_revision: SEEN,
            version: 1,
            lease: entry.lease,
        };
        let queue = QueryReply {
            kvs: vec![own],
            ..QueryReply::default()
        };
        let reply = TransactionReply {
            succeeded: true,
            revision: SEEN,
            steps: vec![StepReply::Put { previous: None }, StepReply::Got(queue)],
        };
        let Some(EnqueueOutcome::Created(position)) = entry.parse_reply(&reply) else {
            panic!("the reply does not fit the entry");
        };

        let client = Client::connect(["127.0.0.1:1"], Options::default()).unwrap();
        QueuedKey {
            contender: Contender::new(client.clone(), position),
            client,
            entry_header: Header::default(),
            value: Bytes::new(),
            is_kept: true,
            draining: watch::channel(false).1,
        }
    }

    async fn acquires_at_once(remaining_seconds: u64, checked_at: Revision) -> bool {
        let (_sender, validities) = watch::channel(LeaseValidity {
            valid_until: Some(Instant::now() + Duration::from_secs(remaining_seconds)),
            revision: checked_at,
        });
        let reached = poll_immediate(first_key().wait_until_first_in_queue(validities)).await;
        matches!(reached, Some(Ok(())))
    }

    #[tokio::test(start_paused = true)]
    async fn first_key_in_queue_acquires_the_lock_only_while_its_lease_is_valid() {
        assert!(acquires_at_once(10, SEEN).await);
        assert!(!acquires_at_once(0, SEEN).await);
    }

    /// The lease may have expired with its key, and the client may have granted it again.
    #[tokio::test(start_paused = true)]
    async fn lock_is_not_acquired_if_the_key_was_last_seen_before_the_lease_check() {
        assert!(!acquires_at_once(10, SEEN + 1).await);
    }
}
