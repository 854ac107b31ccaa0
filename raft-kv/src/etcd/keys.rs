//! Reads, writes and compactions.

use std::cmp::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Call;
use super::error::{
    CHANGES_TOO_FAST, COMPACTED, INVALID_SORT, KEY_NOT_PROVIDED, LEASE_PROVIDED, READ_TOO_LARGE,
    Status, UNEXPECTED, VALUE_PROVIDED,
};
use super::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use super::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    KeyValue as PbKeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
};
use crate::api::{
    CommandReply, Compact, Delete, Header, KeyRange, KeyValue, Operation, Put, Query, QueryReply,
    RequestError, RevisionError, SortBy,
};
use crate::client::ReadError;
use crate::client::raw::{read, read_first, write};

/// The largest answer, in bytes of keys and values.
pub(super) const READ_BYTES_MAX: usize = 64 << 20;
/// How many times to start again if the history is too short for a read in parts.
const ATTEMPTS: usize = 3;
/// How long a stale read waits until this node has applied what its clients have seen.
const APPLY_MAX: Duration = Duration::from_millis(100);

/// The keys that a request is about.
pub(super) fn key_range(key: Bytes, range_end: Bytes) -> Result<KeyRange, Status> {
    Ok(match &*range_end {
        _ if key.is_empty() => return Err(KEY_NOT_PROVIDED),
        [] => KeyRange::Key(key),
        // The first possible key is a zero byte too, so this also reads all keys.
        [0] => KeyRange::Range(key, None),
        _ => KeyRange::Range(key, Some(range_end)),
    })
}

/// A negative number means 0, which is the default.
pub(super) fn at_least_0(number: i64) -> u64 {
    u64::try_from(number).unwrap_or_default()
}

pub(super) fn key_value(kv: KeyValue) -> PbKeyValue {
    PbKeyValue {
        key: kv.key,
        create_revision: kv.create_revision.cast_signed(),
        mod_revision: kv.mod_revision.cast_signed(),
        version: kv.version.cast_signed(),
        value: kv.value,
        lease: kv.lease.cast_signed(),
    }
}

pub(super) fn query(request: RangeRequest) -> Result<Query, Status> {
    let keys = key_range(request.key, request.range_end)?;
    let (Ok(order), Ok(target)) = (
        SortOrder::try_from(request.sort_order),
        SortTarget::try_from(request.sort_target),
    ) else {
        return Err(INVALID_SORT);
    };
    Ok(Query {
        keys,
        limit: at_least_0(request.limit),
        keys_only: request.keys_only,
        count_only: request.count_only,
        sort_by: match target {
            SortTarget::Key => SortBy::Key,
            SortTarget::Version => SortBy::Version,
            SortTarget::Create => SortBy::CreateRevision,
            SortTarget::Mod => SortBy::ModRevision,
            SortTarget::Value => SortBy::Value,
        },
        reverse: order == SortOrder::Descend,
        min_create_revision: at_least_0(request.min_create_revision),
        max_create_revision: at_least_0(request.max_create_revision),
        min_mod_revision: at_least_0(request.min_mod_revision),
        max_mod_revision: at_least_0(request.max_mod_revision),
        revision: at_least_0(request.revision),
    })
}

pub(super) fn range_response(header: Option<ResponseHeader>, found: QueryReply) -> RangeResponse {
    RangeResponse {
        header,
        kvs: found.kvs.into_iter().map(key_value).collect(),
        more: found.more,
        count: found.count.cast_signed(),
    }
}

pub(super) async fn range(call: Call, request: RangeRequest) -> Result<RangeResponse, Status> {
    let is_stale = request.serializable;
    let (header, found) = read_all(&call, &query(request)?, is_stale).await?;
    Ok(range_response(call.header(&header, header.revision), found))
}

/// Answers a query completely. The store limits the size of its replies, and etcd does not.
///
/// The header is that of the first reply, so a client can watch the keys from its revision on.
pub(super) async fn read_all(
    call: &Call,
    query: &Query,
    is_stale: bool,
) -> Result<(Header, QueryReply), Status> {
    for _ in 0..ATTEMPTS {
        if let Some(answer) = read_once(call, query, is_stale).await? {
            return Ok(answer);
        }
    }
    Err(CHANGES_TOO_FAST)
}

/// Reads once. This node answers a stale read itself, because it may be cut off from the others.
async fn read_part(
    call: &Call,
    query: Query,
    is_stale: bool,
) -> Result<(Header, QueryReply), ReadError> {
    if is_stale {
        // The leader may have answered a write that this node applies a moment later. The client
        // expects to read it.
        let soon = call.ends.min(Instant::now() + APPLY_MAX);
        for (client, has_seen) in [(&call.client.until(soon), true), (&call.client, false)] {
            match read_first(client, query.clone(), has_seen).await {
                // This node may not know yet what the sender may read.
                Err(ReadError::Unavailable(_)) => {}
                answered => return answered,
            }
        }
    }
    read(&call.client, query, is_stale).await
}

/// Like [`read_all`]. None if the history was too short for reading all parts at one revision.
async fn read_once(
    call: &Call,
    query: &Query,
    is_stale: bool,
) -> Result<Option<(Header, QueryReply)>, Status> {
    match read_part(call, query.clone(), is_stale).await {
        Ok((header, found)) if !found.more || found.kvs.len() as u64 == query.limit => {
            return Ok(Some((header, found)));
        }
        // The answer exceeds one reply, or the store would have to sort or filter too many keys.
        Ok(_) | Err(ReadError::Refused(RequestError::Invalid(_))) => {}
        Err(error) => return Err(error.into()),
    }
    // This read may need a lot of memory. The semaphore is never closed.
    let _permit = call.front_end.large_reads.acquire().await;
    let in_key_order = query.sort_by == SortBy::Key;
    let limit = usize::try_from(query.limit).unwrap_or(usize::MAX);
    let mut part = Query {
        // Sorting by value needs the values.
        keys_only: query.keys_only && query.sort_by != SortBy::Value,
        reverse: query.reverse && in_key_order,
        revision: query.revision,
        ..Query::new(query.keys.clone())
    };
    let (mut first, mut kvs, mut bytes) = (None, Vec::new(), 0);
    let (header, count) = loop {
        let (header, found) = match read_part(call, part.clone(), is_stale).await {
            Err(ReadError::Revision(RevisionError::Compacted { .. })) if first.is_some() => {
                return Ok(None);
            }
            answered => answered?,
        };
        let (header, count) = *first.get_or_insert((header, found.count));
        // All parts must show the same state.
        if part.revision == 0 {
            part.revision = header.revision;
        }
        let last = found.kvs.last().map(|kv| kv.key.clone());
        for kv in found
            .kvs
            .into_iter()
            .filter(|kv| query.is_within_bounds(kv.create_revision, kv.mod_revision))
        {
            bytes += kv.key.len() + kv.value.len();
            kvs.push(kv);
        }
        if bytes > READ_BYTES_MAX {
            return Err(READ_TOO_LARGE);
        }
        // One more than the limit shows whether there are others.
        let has_enough = in_key_order && limit != 0 && kvs.len() > limit;
        match last {
            Some(last) if found.more && !has_enough => {
                part.keys = rest(part.keys, &last, part.reverse);
            }
            _ => break (header, count),
        }
    };
    if !in_key_order {
        kvs.sort_by(|a, b| order(a, b, query));
    }
    let more = limit != 0 && kvs.len() > limit;
    if more {
        kvs.truncate(limit);
    }
    // They were only needed for sorting.
    if query.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value = Bytes::new());
    }
    Ok(Some((header, QueryReply { kvs, count, more })))
}

/// The part of a range after a key, in the order of reading.
fn rest(keys: KeyRange, last: &Bytes, is_reversed: bool) -> KeyRange {
    let (from, to) = match keys {
        KeyRange::Range(from, to) => (from, to),
        // One key fits into one reply, and `key_range` makes no prefixes.
        KeyRange::Key(from) | KeyRange::Prefix(from) => (from, None),
    };
    match is_reversed {
        true => KeyRange::Range(from, Some(last.clone())),
        // The next possible key has an additional zero byte.
        false => KeyRange::Range([last, &[0][..]].concat().into(), to),
    }
}

/// The order of a query. Equal fields keep the order of the keys.
fn order(a: &KeyValue, b: &KeyValue, query: &Query) -> Ordering {
    let by_field = match query.sort_by {
        SortBy::Key => a.key.cmp(&b.key),
        SortBy::CreateRevision => a.create_revision.cmp(&b.create_revision),
        SortBy::ModRevision => a.mod_revision.cmp(&b.mod_revision),
        SortBy::Version => a.version.cmp(&b.version),
        SortBy::Value => a.value.cmp(&b.value),
    };
    match query.reverse {
        true => by_field.reverse(),
        false => by_field,
    }
}

/// Checks a put and translates it.
pub(super) fn put_command(request: PutRequest) -> Result<Put, Status> {
    if request.key.is_empty() {
        return Err(KEY_NOT_PROVIDED);
    }
    // As in etcd. The value or the lease would be ignored.
    if request.ignore_value && !request.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(LEASE_PROVIDED);
    }
    Ok(Put {
        key: request.key,
        value: request.value,
        // No lease has a negative id, so the store refuses it as unknown.
        lease: request.lease.cast_unsigned(),
        keep_value: request.ignore_value,
        keep_lease: request.ignore_lease,
        want_previous: request.prev_kv,
    })
}

pub(super) async fn put(call: Call, request: PutRequest) -> Result<PutResponse, Status> {
    let operation = Operation::Put(put_command(request)?, Vec::new());
    let (header, CommandReply::Put(reply)) = write(&call.client, operation).await? else {
        return Err(UNEXPECTED);
    };
    Ok(PutResponse {
        header: call.header(&header, reply.revision),
        prev_kv: reply.previous.map(key_value),
    })
}

/// Checks a deletion and translates it.
pub(super) fn delete_command(request: DeleteRangeRequest) -> Result<Delete, Status> {
    Ok(Delete {
        keys: key_range(request.key, request.range_end)?,
        want_previous: request.prev_kv,
    })
}

pub(super) async fn delete_range(
    call: Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    let operation = Operation::Delete(delete_command(request)?, Vec::new());
    let (header, CommandReply::Deleted(reply)) = write(&call.client, operation).await? else {
        return Err(UNEXPECTED);
    };
    Ok(DeleteRangeResponse {
        header: call.header(&header, reply.revision),
        deleted: reply.count.cast_signed(),
        prev_kvs: reply.previous.into_iter().map(key_value).collect(),
    })
}

pub(super) async fn compact(
    call: Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let revision = at_least_0(request.revision);
    if revision == 0 {
        return Err(COMPACTED);
    }
    let operation = Operation::Compact(Compact { revision });
    match write(&call.client, operation).await? {
        (header, CommandReply::Compacted(reply)) if reply.compacted => {
            let header = call.header(&header, header.revision);
            Ok(CompactionResponse { header })
        }
        // etcd reports an error if the history is compacted that far already.
        (_, CommandReply::Compacted(_)) => Err(COMPACTED),
        _ => Err(UNEXPECTED),
    }
}
