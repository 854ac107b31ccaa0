//! The Lease service. The front end renews a lease only when a client asks for it.

use std::time::Duration;

use futures_util::future::poll_immediate;
use raft_kv_api::{
    CommandReply, Grant, Header, KvError, LeaseId, LeaseReply, LeaseRequest, Operation,
    RequestError, Revoke, TTL_MS_MAX,
};
use raft_kv_client::ReadError;
use raft_kv_client::raw::{all_leases, lease_request, write};
use tokio::time::{Instant, sleep_until};

use crate::error::{
    NO_SUCH_LEASE, READ_TOO_LARGE, Status, TOO_MANY_REQUESTS, TTL_TOO_LARGE, UNEXPECTED_REPLY,
};
use crate::in_memory_results::IN_MEMORY_RESULT_BYTES_MAX;
use crate::proto::etcdserverpb::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseStatus,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::put_delete_compact::clamp_to_unsigned;
use crate::renewal_rounds::{RenewalPattern, Renewer};
use crate::stream_outbox::Outbox;
use crate::stream_pipeline::Pipeline;
use crate::{Call, RequestReader, ResponseSender, lock};

/// The shortest time to live in etcd, in seconds.
const TTL_SECONDS_MIN: i64 = 2;
/// The memory overhead of each key in a `LeaseTimeToLive` response.
const KEY_OVERHEAD_BYTES: usize = 64;

/// Grants a lease with this time to live, in seconds. With `id` 0, the lease gets a random id.
pub(crate) async fn grant_lease(
    call: &Call,
    ttl: i64,
    id: i64,
) -> Result<(Header, LeaseId), Status> {
    let ttl_ms = clamp_to_unsigned(ttl).saturating_mul(1000);
    if ttl_ms > TTL_MS_MAX {
        return Err(TTL_TOO_LARGE);
    }

    let grant = match id.cast_unsigned() {
        0 => Grant::new(ttl_ms),
        lease => Grant { ttl_ms, lease },
    };
    match write(&call.client, Operation::Grant(grant)).await? {
        (header, CommandReply::Granted(reply)) => Ok((header, reply.lease)),
        _ => Err(UNEXPECTED_REPLY),
    }
}

pub(crate) async fn grant(
    call: Call,
    request: LeaseGrantRequest,
) -> Result<LeaseGrantResponse, Status> {
    let ttl = request.ttl.max(TTL_SECONDS_MIN);
    let (header, lease) = grant_lease(&call, ttl, request.id).await?;
    Ok(LeaseGrantResponse {
        header: call.response_header(&header, header.revision),
        id: lease.cast_signed(),
        ttl,
        error: String::new(),
    })
}

pub(crate) async fn revoke(
    call: Call,
    request: LeaseRevokeRequest,
) -> Result<LeaseRevokeResponse, Status> {
    let lease = request.id.cast_unsigned();
    if lease == 0 {
        return Err(NO_SUCH_LEASE);
    }

    let operation = Operation::Revoke(Revoke { lease });
    let (header, CommandReply::Revoked(reply)) = write(&call.client, operation).await? else {
        return Err(UNEXPECTED_REPLY);
    };

    let header = call.response_header(&header, reply.revision);
    Ok(LeaseRevokeResponse { header })
}

/// Serves a `LeaseKeepAlive` stream. Some clients renew thousands of leases at the same moment, so
/// renewals are pipelined.
pub(crate) async fn keep_alive(
    call: Call,
    requests: RequestReader,
    replies: ResponseSender,
) -> Result<(), Status> {
    let mut outbox = Outbox::new(replies, &requests);
    let mut pattern = RenewalPattern::default();
    let start = |request: LeaseKeepAliveRequest, running| {
        let now = Instant::now();
        let round_start = match pattern.record(request.id, now, running) {
            Renewer::Scheduled => lock(&call.front_end.renewal_rounds).join(now),
            Renewer::Sequential => None,
        };
        renew(&call, request.id, round_start)
    };
    let mut renewals = Pipeline::new(&call, requests, start);

    let result = loop {
        // The responses that are ready are sent together.
        let next = match poll_immediate(renewals.next_result()).await {
            Some(next) => next,
            None => {
                renewals.buffer_while_awaiting(outbox.flush()).await;
                renewals.next_result().await
            }
        };

        match next {
            Ok(Some(renewed)) => renewals.buffer_while_awaiting(outbox.push(&renewed)).await,
            Ok(None) => break Ok(()),
            Err(error) => break Err(error),
        }
    };

    renewals.buffer_while_awaiting(outbox.flush()).await;
    result
}

/// Renews one lease, at the start of its round if it has one. If the lease is gone, the response
/// has a time to live of 0, and its header needs a separate read of the store.
async fn renew(
    call: &Call,
    id: i64,
    round_start: Option<Instant>,
) -> Result<LeaseKeepAliveResponse, Status> {
    if let Some(round_start) = round_start {
        sleep_until(round_start).await;
    }

    let lease = id.cast_unsigned();
    let (header, ttl) = match lease_request(&call.client, LeaseRequest::KeepAlive { lease }).await {
        Ok((header, LeaseReply::KeptAlive { ttl_ms })) => (header, ttl_ms / 1000),
        Err(ReadError::Rejected(RequestError::App(KvError::NoSuchLease))) => {
            (Box::pin(call.linearizable_header()).await?, 0)
        }
        Ok(_) => return Err(UNEXPECTED_REPLY),
        Err(error) => return Err(error.into()),
    };

    Ok(LeaseKeepAliveResponse {
        header: call.response_header(&header, header.revision),
        id,
        ttl: ttl.cast_signed(),
    })
}

pub(crate) async fn time_to_live(
    call: Call,
    request: LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Status> {
    let lease = request.id.cast_unsigned();
    let mut keys = Vec::new();
    let mut bytes = 0;
    let mut memory = None;

    loop {
        let query = if request.keys {
            let after = keys.last().cloned().unwrap_or_default();
            LeaseRequest::Info { lease, after }
        } else {
            LeaseRequest::time_to_live(lease)
        };
        let (header, LeaseReply::Info(info)) = lease_request(&call.client, query).await? else {
            return Err(UNEXPECTED_REPLY);
        };

        let mut response = LeaseTimeToLiveResponse {
            header: call.response_header(&header, header.revision),
            id: request.id,
            // With a time to live of -1, etcd reports that there is no such lease.
            ttl: -1,
            ..LeaseTimeToLiveResponse::default()
        };
        let Some(info) = info else {
            return Ok(response);
        };

        let has_more = request.keys && info.more && !info.keys.is_empty();
        if request.keys {
            let sizes = info.keys.iter().map(|key| key.len() + KEY_OVERHEAD_BYTES);
            bytes += sizes.sum::<usize>();
            if bytes > IN_MEMORY_RESULT_BYTES_MAX {
                return Err(READ_TOO_LARGE);
            }
            keys.extend(info.keys);
        }

        if !has_more {
            let seconds = |ms: u64| Duration::from_millis(ms).as_secs().cast_signed();
            // Report less than the full time to live, even if the store's clock has not ticked
            // since the renewal. etcd rounds down, so it never reports the full time.
            let remaining_ms = info.remaining_ms.unwrap_or(info.ttl_ms);
            response.ttl = seconds(remaining_ms.min(info.ttl_ms.saturating_sub(1)));
            response.granted_ttl = seconds(info.ttl_ms);
            response.keys = keys;
            return Ok(response);
        }

        // Reserve memory for the keys, which stay buffered during the next round trip. Release the
        // old reservation first: waiting while holding it could block the connection for ever.
        drop(memory.take());
        // Use the budget for requests, because this call may already hold a reservation from the
        // budget for replies.
        let account = call.sender_account(&call.connection.memory_accounts.requests);
        memory = Some(account.try_take(bytes).ok_or(TOO_MANY_REQUESTS)?);
    }
}

pub(crate) async fn list_leases(
    call: Call,
    _: LeaseLeasesRequest,
) -> Result<LeaseLeasesResponse, Status> {
    let (header, leases) = all_leases(&call.client).await?;
    let leases = leases.into_iter().map(|(lease, _)| LeaseStatus {
        id: lease.cast_signed(),
    });
    Ok(LeaseLeasesResponse {
        header: call.response_header(&header, header.revision),
        leases: leases.collect(),
    })
}
