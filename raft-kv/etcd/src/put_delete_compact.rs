//! The `Put`, `DeleteRange` and `Compact` methods, and conversions between etcd's key ranges and
//! key-values and those of the store.

use bytes::Bytes;
use raft_kv_api::{
    CommandReply, Compact, Delete, KeyRange, KeyValue, Operation, Put, Query, QueryReply, SortBy,
};
use raft_kv_client::raw::write;

use crate::Call;
use crate::error::{
    COMPACTED, INVALID_SORT, KEY_NOT_PROVIDED, LEASE_PROVIDED, Status, UNEXPECTED_REPLY,
    VALUE_PROVIDED,
};
use crate::proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse,
    KeyValue as PbKeyValue, PutRequest, PutResponse, RangeRequest, RangeResponse, ResponseHeader,
};

/// Converts etcd's `key` and `range_end` to a key range of the store.
pub(crate) fn to_key_range(key: Bytes, range_end: Bytes) -> Result<KeyRange, Status> {
    Ok(match &*range_end {
        _ if key.is_empty() => return Err(KEY_NOT_PROVIDED),
        [] => KeyRange::Key(key),
        // A zero byte means no upper bound. It is also the first possible key, so it can select all
        // keys.
        [0] => KeyRange::Range(key, None),
        _ => KeyRange::Range(key, Some(range_end)),
    })
}

/// Converts a number of a request to `u64`. A negative number becomes 0, which is the default.
pub(crate) fn clamp_to_unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or_default()
}

pub(crate) fn to_etcd_key_value(kv: KeyValue) -> PbKeyValue {
    PbKeyValue {
        key: kv.key,
        create_revision: kv.create_revision.cast_signed(),
        mod_revision: kv.mod_revision.cast_signed(),
        version: kv.version.cast_signed(),
        value: kv.value,
        lease: kv.lease.cast_signed(),
    }
}

pub(crate) fn to_query(request: RangeRequest) -> Result<Query, Status> {
    let keys = to_key_range(request.key, request.range_end)?;
    let order = SortOrder::try_from(request.sort_order).map_err(|_| INVALID_SORT)?;
    let target = SortTarget::try_from(request.sort_target).map_err(|_| INVALID_SORT)?;

    Ok(Query {
        keys,
        limit: clamp_to_unsigned(request.limit),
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
        min_create_revision: clamp_to_unsigned(request.min_create_revision),
        max_create_revision: clamp_to_unsigned(request.max_create_revision),
        min_mod_revision: clamp_to_unsigned(request.min_mod_revision),
        max_mod_revision: clamp_to_unsigned(request.max_mod_revision),
        revision: clamp_to_unsigned(request.revision),
    })
}

pub(crate) fn range_response(header: Option<ResponseHeader>, reply: QueryReply) -> RangeResponse {
    RangeResponse {
        header,
        kvs: reply.kvs.into_iter().map(to_etcd_key_value).collect(),
        more: reply.more,
        count: reply.count.cast_signed(),
    }
}

/// Validates a `PutRequest`, and converts it to the store's command.
pub(crate) fn put_command(request: PutRequest) -> Result<Put, Status> {
    if request.key.is_empty() {
        return Err(KEY_NOT_PROVIDED);
    }
    // As in etcd, reject a value or a lease that would be ignored.
    if request.ignore_value && !request.value.is_empty() {
        return Err(VALUE_PROVIDED);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(LEASE_PROVIDED);
    }

    Ok(Put {
        key: request.key,
        value: request.value,
        lease: request.lease.cast_unsigned(),
        keep_value: request.ignore_value,
        keep_lease: request.ignore_lease,
        want_previous: request.prev_kv,
    })
}

pub(crate) async fn put(call: Call, request: PutRequest) -> Result<PutResponse, Status> {
    let operation = Operation::Put(put_command(request)?, Vec::new());
    let (header, CommandReply::Put(reply)) = write(&call.client, operation).await? else {
        return Err(UNEXPECTED_REPLY);
    };
    Ok(PutResponse {
        header: call.response_header(&header, reply.revision),
        prev_kv: reply.previous.map(to_etcd_key_value),
    })
}

/// Validates a `DeleteRangeRequest`, and converts it to the store's command.
pub(crate) fn delete_command(request: DeleteRangeRequest) -> Result<Delete, Status> {
    Ok(Delete {
        keys: to_key_range(request.key, request.range_end)?,
        want_previous: request.prev_kv,
    })
}

pub(crate) async fn delete_range(
    call: Call,
    request: DeleteRangeRequest,
) -> Result<DeleteRangeResponse, Status> {
    let operation = Operation::Delete(delete_command(request)?, Vec::new());
    let (header, CommandReply::Deleted(deleted)) = write(&call.client, operation).await? else {
        return Err(UNEXPECTED_REPLY);
    };

    Ok(DeleteRangeResponse {
        header: call.response_header(&header, deleted.revision),
        deleted: deleted.count.cast_signed(),
        prev_kvs: deleted
            .previous
            .into_iter()
            .map(to_etcd_key_value)
            .collect(),
    })
}

pub(crate) async fn compact(
    call: Call,
    request: CompactionRequest,
) -> Result<CompactionResponse, Status> {
    let revision = clamp_to_unsigned(request.revision);
    if revision == 0 {
        return Err(COMPACTED);
    }

    let operation = Operation::Compact(Compact { revision });
    match write(&call.client, operation).await? {
        // Also accept a compaction at revision 1, as etcd does, although a new store counts as
        // already compacted there.
        (header, CommandReply::Compacted(reply)) if reply.compacted || reply.oldest == 1 => {
            let header = call.response_header(&header, header.revision);
            Ok(CompactionResponse { header })
        }
        // etcd reports an error if the history is compacted that far already.
        (_, CommandReply::Compacted(_)) => Err(COMPACTED),
        _ => Err(UNEXPECTED_REPLY),
    }
}
