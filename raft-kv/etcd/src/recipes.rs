//! Locks and elections on behalf of clients. They use the same keys as the recipe of etcd's Go
//! clients and [`raft_kv_client::Lock`], so all of them exclude each other.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Condition, Delete, Header, KeyRange, KeyValue, KvError, LeaseId, Operation, Put,
    Query, QueryReply, RequestError, Revision, SortBy, Step, StepReply, Transaction,
    TransactionReply,
};
use raft_kv_client::raw::{key_changed, lock_queue, read, write};
use raft_kv_client::{Client, LeaseError, ReadError, WatchError};
use tokio::time::{sleep, sleep_until};

use crate::error::{
    ELECTION_NO_LEADER, ELECTION_NOT_LEADER, INVALID_TOKEN, KEY_NOT_PROVIDED, LEADER_NOT_PROVIDED,
    NO_SUCH_LEASE, REMOVED, STOPPING, Status, TIMED_OUT, UNEXPECTED,
};
use crate::keys::{at_least_0, key_value};
use crate::lease::grant_lease;
use crate::proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use crate::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use crate::{Call, Replies, Requests};

/// The time to live of a lease for a client that brings none, in seconds.
const TTL: i64 = 60;
/// The pause after a failed renewal or read.
const PAUSE: Duration = Duration::from_millis(500);

/// A client's key in the queue of a lock or an election.
struct QueuedKey {
    client: Client,
    key: Bytes,
    lease: LeaseId,
    /// The create revision of the key.
    revision: Revision,
    /// The value when the client entered the queue.
    value: Bytes,
    is_kept: bool,
}

impl Drop for QueuedKey {
    /// Leaves the queue if the client has gone while it was waiting.
    fn drop(&mut self) {
        if self.is_kept {
            return;
        }
        let client = self.client.clone();
        let leaving = self.delete();
        // If this fails, the key is deleted when its lease ends.
        tokio::spawn(async move { write(&client, leaving).await.map(drop) });
    }
}

impl QueuedKey {
    fn delete(&self) -> Operation {
        let keys = KeyRange::Key(self.key.clone());
        // Another client may have created the key again.
        let is_own = Condition::create_revision(self.key.clone(), self.revision);
        let delete = Delete {
            keys,
            want_previous: false,
        };
        Operation::Delete(delete, vec![is_own])
    }

    /// Waits until all keys before this one are deleted.
    async fn reached(&self, name: &Bytes) -> Result<Header, Status> {
        // Each client waits only for the key before its own, so a deletion wakes only one of them.
        let before = Query {
            sort_by: SortBy::CreateRevision,
            reverse: true,
            max_create_revision: self.revision - 1,
            limit: 1,
            keys_only: true,
            ..Query::new(lock_queue::keys(name))
        };

        loop {
            let (header, found) = self.read_patiently(&before).await?;
            let Some(before) = found.kvs.first() else {
                return self.still_exists(header).await;
            };
            match key_changed(&self.client, before, header.revision).await {
                Ok(()) | Err(WatchError::Compacted { .. }) => {}
                Err(
                    WatchError::Unavailable(_)
                    | WatchError::Refused(RequestError::App(KvError::TooManyWatches)),
                ) => sleep(PAUSE).await,
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Someone may have deleted the key while its client was waiting.
    async fn still_exists(&self, reached: Header) -> Result<Header, Status> {
        let own = Query::new(KeyRange::Key(self.key.clone()));
        let (_, found) = self.read_patiently(&own).await?;

        let exists = |kv: &KeyValue| kv.create_revision == self.revision;
        if found.kvs.first().is_some_and(exists) {
            Ok(reached)
        } else {
            Err(NO_SUCH_LEASE)
        }
    }

    /// Reads until there is an answer. An error would cost the client its position in the queue.
    async fn read_patiently(&self, query: &Query) -> Result<(Header, QueryReply), Status> {
        loop {
            match read(&self.client, query.clone(), false).await {
                Err(ReadError::Unavailable(_)) => sleep(PAUSE).await,
                answered => return Ok(answered?),
            }
        }
    }
}

/// Renews a lease until it is gone.
async fn keep_alive(client: &Client, lease: LeaseId) {
    loop {
        match client.keep_alive(lease).await {
            // Early enough to try again if a renewal fails.
            Ok(ttl) => sleep(ttl / 3).await,
            Err(LeaseError::Ended) => return,
            Err(_) => sleep(PAUSE).await,
        }
    }
}

/// Puts a client's key into a queue, or finds it there. If an earlier call with the same lease
/// holds the lock, the key must stay.
async fn enter(call: Call, name: Bytes, lease: i64, value: Bytes) -> Result<QueuedKey, Status> {
    let lease = match lease {
        // Without a lease, the key would block the lock for ever.
        0 => grant_lease(&call, TTL, 0).await?.1,
        lease => lease.cast_unsigned(),
    };

    let key = lock_queue::key(&name, lease);
    let own = || Step::Get(Query::new(KeyRange::Key(key.clone())));
    let holder = || Step::Get(lock_queue::holder_query(&name));
    let put = Put {
        lease,
        ..Put::new(key.clone(), value)
    };
    let enter = Transaction {
        conditions: vec![Condition::absent(key.clone())],
        then: vec![Step::Put(put), own(), holder()],
        otherwise: vec![own(), holder()],
    };
    let (_, reply) = execute(&call.client, enter).await?;

    let [.., StepReply::Got(own), StepReply::Got(holder)] = reply.steps.as_slice() else {
        return Err(UNEXPECTED);
    };
    let own = own.kvs.first().ok_or(UNEXPECTED)?;
    let is_held = holder.kvs.first().is_some_and(|holder| holder.key == key);
    Ok(QueuedKey {
        // The client may wait for as long as it likes.
        client: call.lasting().client,
        revision: own.create_revision,
        value: own.value.clone(),
        key,
        lease,
        is_kept: !reply.succeeded && is_held,
    })
}

/// Enters a queue, and waits until the client's key is the first. The caller has to keep the place.
async fn acquire(
    call: &Call,
    name: &Bytes,
    lease: i64,
    value: &Bytes,
) -> Result<(Header, QueuedKey), Status> {
    // A task, because the client may leave before the answer comes. Then the task drops the
    // `QueuedKey`, which deletes the key.
    let entered = tokio::spawn(enter(call.clone(), name.clone(), lease, value.clone()));
    let queued = entered.await.map_err(|_| UNEXPECTED)??;

    let mut closing = call.connection.closing.clone();
    let too_late = async {
        match call.deadline {
            Some(deadline) => sleep_until(deadline).await,
            None => pending().await,
        }
    };
    let header = tokio::select! {
        reached = queued.reached(name) => reached?,
        () = keep_alive(&queued.client, queued.lease) => return Err(NO_SUCH_LEASE),
        () = too_late => return Err(TIMED_OUT),
        _ = closing.changed() => return Err(STOPPING),
        true = call.is_removed_later() => return Err(REMOVED),
        () = call.token_ended() => return Err(INVALID_TOKEN),
    };
    Ok((header, queued))
}

async fn execute(
    client: &Client,
    transaction: Transaction,
) -> Result<(Header, TransactionReply), Status> {
    match write(client, Operation::Transaction(transaction)).await? {
        (header, CommandReply::Transaction(reply)) => Ok((header, reply)),
        _ => Err(UNEXPECTED),
    }
}

pub(crate) async fn lock(call: Call, request: LockRequest) -> Result<LockResponse, Status> {
    let (header, mut queued) = acquire(&call, &request.name, request.lease, &Bytes::new()).await?;
    queued.is_kept = true;
    Ok(LockResponse {
        header: call.header(&header, header.revision),
        key: queued.key.clone(),
    })
}

pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> Result<UnlockResponse, Status> {
    if request.key.is_empty() {
        return Err(KEY_NOT_PROVIDED);
    }

    let keys = KeyRange::Key(request.key);
    let deleted = call.client.delete(keys).await?;
    let header = call.header(&deleted.header, deleted.revision);
    Ok(UnlockResponse { header })
}

pub(crate) async fn campaign(
    call: Call,
    request: CampaignRequest,
) -> Result<CampaignResponse, Status> {
    let CampaignRequest { name, lease, value } = request;
    let (mut header, mut queued) = acquire(&call, &name, lease, &value).await?;

    // The time for the first requests may be over.
    let call = call.lasting();
    let leader = LeaderKey {
        name,
        key: queued.key.clone(),
        rev: queued.revision.cast_signed(),
        lease: queued.lease.cast_signed(),
    };

    // A client that campaigns again with the same lease may have another value now.
    if queued.value != value {
        header = change(&call, &leader, Some(value))
            .await?
            .ok_or(ELECTION_NOT_LEADER)?;
    }

    queued.is_kept = true;
    Ok(CampaignResponse {
        header: call.header(&header, header.revision),
        leader: Some(leader),
    })
}

/// Changes or deletes the key of a leader. None if it does not lead any more.
async fn change(
    call: &Call,
    leader: &LeaderKey,
    value: Option<Bytes>,
) -> Result<Option<Header>, Status> {
    let key = leader.key.clone();
    if key.is_empty() {
        return Err(KEY_NOT_PROVIDED);
    }

    let step = match value {
        Some(value) => Step::Put(Put {
            // Without its lease, the key would remain after the leader has died.
            keep_lease: true,
            ..Put::new(key.clone(), value)
        }),
        None => Step::Delete(Delete {
            keys: KeyRange::Key(key.clone()),
            want_previous: false,
        }),
    };

    // The create revision tells this leader's key from a later one with the same name.
    let transaction = Transaction {
        conditions: vec![
            Condition::create_revision(key.clone(), at_least_0(leader.rev)),
            // A missing key has the create revision 0, which the client may have sent.
            Condition::exists(key),
        ],
        then: vec![step],
        otherwise: Vec::new(),
    };

    let (header, reply) = execute(&call.client, transaction).await?;
    let revision = reply.revision;
    Ok(reply.succeeded.then_some(Header { revision, ..header }))
}

pub(crate) async fn proclaim(
    call: Call,
    request: ProclaimRequest,
) -> Result<ProclaimResponse, Status> {
    let leader = request.leader.ok_or(LEADER_NOT_PROVIDED)?;
    let changed = change(&call, &leader, Some(request.value)).await?;
    let header = changed.ok_or(ELECTION_NOT_LEADER)?;
    Ok(ProclaimResponse {
        header: call.header(&header, header.revision),
    })
}

pub(crate) async fn resign(call: Call, request: ResignRequest) -> Result<ResignResponse, Status> {
    let leader = request.leader.ok_or(LEADER_NOT_PROVIDED)?;
    let header = match change(&call, &leader, None).await? {
        Some(header) => header,
        // As in etcd, this is no error.
        None => call.now().await?,
    };
    Ok(ResignResponse {
        header: call.header(&header, header.revision),
    })
}

pub(crate) async fn leader(call: Call, request: LeaderRequest) -> Result<LeaderResponse, Status> {
    let first = lock_queue::holder_query(&request.name);
    let (header, found) = read(&call.client, first, false).await?;
    let leader = found.kvs.into_iter().next().ok_or(ELECTION_NO_LEADER)?;
    Ok(LeaderResponse {
        header: call.header(&header, header.revision),
        kv: Some(key_value(leader)),
    })
}

/// Reports each leader, and each new value of a leader.
pub(crate) async fn observe(
    call: Call,
    mut requests: Requests,
    replies: Replies,
) -> Result<(), Status> {
    let request: LeaderRequest = requests.only().await?;
    let mut observer = call.client.observe(request.name);
    loop {
        let leader = match observer.next().await {
            Ok(Some(leader)) => leader,
            // Without leaders, or without their history, wait for the next one.
            Ok(None) | Err(WatchError::Compacted { .. }) => continue,
            // An outage does not end the stream.
            Err(WatchError::Unavailable(_)) => {
                sleep(PAUSE).await;
                continue;
            }
            Err(error) => return Err(Status::from(error).of_recipe()),
        };

        let header = call.own_state().await?;
        let response = LeaderResponse {
            header: call.header(&header, header.revision),
            kv: Some(key_value(leader)),
        };
        replies.send(&response).await;
    }
}
