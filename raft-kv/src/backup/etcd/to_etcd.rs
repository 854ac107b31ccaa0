//! Copies a backup into a running etcd.

use std::collections::BTreeMap;
use std::path::Path;

use bytes::Bytes;
use raft_kv_api::{KeyRange, KeyValue, LeaseId, bytes_text};
use raft_kv_etcd::proto::etcdserverpb::compare::{CompareResult, TargetUnion};
use raft_kv_etcd::proto::etcdserverpb::request_op::Request;
use raft_kv_etcd::proto::etcdserverpb::{
    Compare, LeaseGrantRequest, LeaseGrantResponse, PutRequest, PutResponse, RequestOp,
    StatusRequest, StatusResponse, TxnRequest, TxnResponse,
};
use raft_kv_state::Item;
use raft_kv_state::backup::{Backup, BackupError, BackupState};
use raft_kv_state::large_value::read_loading_evicted;

use super::connection::Connection;
use super::{EtcdOptions, MoveError, Moved, read_revision_and_key_count};

/// The maximum number of keys in one transaction, which etcd's default limits allow.
const BATCH_KEYS_MAX: usize = 128;
/// The maximum size of the keys and values in one transaction, in bytes.
const BATCH_BYTES_MAX: usize = 1 << 20;

/// An upper bound for the bytes that a put adds to a request, besides its key and its value.
const PUT_OVERHEAD_BYTES: usize = 16;
/// The parts of the messages with which etcd and its gRPC server reject a large request.
const TOO_LARGE_ERRORS: [&str; 2] = ["request is too large", "larger than max"];

/// Writes the keys and leases of a backup to an empty etcd, in the order in which the keys were
/// created. The keys get new revisions. Leases keep their ids, and restart with their full TTL.
///
/// # Errors
/// See [`MoveError`]. After [`MoveError::Etcd`], etcd may have a part of the keys.
pub async fn to_etcd(
    backup: &Path,
    options: &EtcdOptions,
    allow_lower_revisions: bool,
) -> Result<Moved, MoveError> {
    let state = Backup::read(backup)?.state;
    let BackupState::Store(store) = state else {
        let why = "it has the state of another program, and no keys";
        return Err(MoveError::Usage(format!("{}: {why}", backup.display())));
    };

    let etcd = &mut Connection::open(options).await?;
    let backup_revision = store.revision();
    let (etcd_revision, keys) = read_revision_and_key_count(etcd).await?;
    if keys > 0 {
        return Err(MoveError::NotEmpty { keys });
    }
    if etcd_revision < backup_revision && !allow_lower_revisions {
        return Err(MoveError::LowerRevision {
            found: etcd_revision,
            needed: backup_revision,
        });
    }

    let mut items: Vec<_> = store.items().collect();
    items.sort_by_key(|item| item.metadata().create_revision);
    check_storage_quota(etcd, &items).await?;
    check_largest_request(etcd, &items).await?;

    let mut ungranted_leases = store.leases(0).collect();
    let mut expired_keys = 0;
    for batch in batches(&items) {
        // Fetch the large values, most of which are still only in the backup file.
        let kvs = read_loading_evicted(usize::MAX, |fetch| {
            batch
                .iter()
                .map(|item| item.to_key_value(fetch))
                .collect::<Vec<_>>()
        });
        let kvs = kvs.map_err(|error| BackupError::Io {
            file: backup.to_path_buf(),
            what: error.to_string(),
        })?;

        match &kvs[..] {
            // A key with a lease is always alone in its batch, so only this case grants leases.
            [kv] => {
                if !put_with_lease(etcd, kv, &mut ungranted_leases).await? {
                    expired_keys += 1;
                }
            }
            batch => put_in_one_transaction(etcd, batch).await?,
        }
    }

    // Also grant the leases that have no keys, because their clients may still renew them.
    for (lease, ttl_ms) in ungranted_leases {
        grant_lease(etcd, lease, ttl_ms).await?;
    }
    Ok(Moved {
        keys: items.len() as u64 - expired_keys,
        leases: store.lease_count() as u64,
        expired_keys,
        revision: backup_revision,
        state_bytes: store.state_bytes(),
    })
}

/// Fails if the keys and values alone exceed the quota of etcd, which 3.6 and later report.
async fn check_storage_quota(etcd: &mut Connection, items: &[&Item]) -> Result<(), MoveError> {
    let status = etcd.call::<StatusResponse>("Maintenance/Status", &StatusRequest {});
    // A user who may write all keys need not have the permission to read the status.
    let quota = status.await.map_or(0, |status| status.db_size_quota);
    let bytes = request_bytes(items) as u64;
    if quota > 0 && bytes > quota.cast_unsigned() {
        return Err(MoveError::TooLarge {
            what: format!("{} of keys and values", bytes_text(bytes)),
            flag: "--quota-backend-bytes",
        });
    }
    Ok(())
}

/// Fails if etcd would reject one of the requests for its size. etcd does not report its limit, so
/// this sends a transaction of the largest size, with a condition that never holds.
async fn check_largest_request(etcd: &mut Connection, items: &[&Item]) -> Result<(), MoveError> {
    let Some(largest @ [first, ..]) = batches(items).max_by_key(|batch| request_bytes(batch))
    else {
        return Ok(());
    };

    let never = Compare {
        key: Bytes::from_static(&[0]),
        result: CompareResult::Less.into(),
        target_union: Some(TargetUnion::Version(0)),
        ..Compare::default()
    };
    let put_zeros = |item: &&Item| {
        put_operation(PutRequest {
            key: Bytes::copy_from_slice(item.key()),
            value: vec![0; item.value_len()].into(),
            ..PutRequest::default()
        })
    };
    let probe = TxnRequest {
        compare: vec![never],
        success: largest.iter().map(put_zeros).collect(),
        ..TxnRequest::default()
    };

    match etcd.call::<TxnResponse>("KV/Txn", &probe).await {
        Err(MoveError::Etcd { why, .. })
            if TOO_LARGE_ERRORS.iter().any(|text| why.contains(text)) =>
        {
            let key = KeyRange::Key(Bytes::copy_from_slice(first.key()));
            let bytes = request_bytes(largest);
            Err(MoveError::TooLarge {
                what: format!("the request with the key \"{key}\", which has about {bytes} bytes"),
                flag: "--max-request-bytes",
            })
        }
        response => response.map(drop),
    }
}

/// The approximate size of the puts for these items, in bytes.
fn request_bytes(items: &[&Item]) -> usize {
    let put_bytes = |item: &&Item| item.key().len() + item.value_len() + PUT_OVERHEAD_BYTES;
    items.iter().map(put_bytes).sum()
}

/// Divides `items` into the batches that are written in one request each.
fn batches<'a>(mut items: &'a [&'a Item]) -> impl Iterator<Item = &'a [&'a Item]> {
    std::iter::from_fn(move || {
        if items.is_empty() {
            return None;
        }
        items.split_off(..next_batch_key_count(items))
    })
}

/// The number of leading `items` to write in one transaction. A key with a lease gets a revision of
/// its own, because revisions decide the order in the queue of a lock.
fn next_batch_key_count(items: &[&Item]) -> usize {
    let mut bytes = 0;
    let fits = |item: &&&Item| {
        bytes += item.key().len() + item.value_len();
        item.metadata().lease == 0 && bytes <= BATCH_BYTES_MAX
    };
    let length = items.iter().take(BATCH_KEYS_MAX).take_while(fits).count();
    length.max(1)
}

/// Puts a key into etcd, after granting its lease if necessary. Returns false if the lease has
/// ended.
async fn put_with_lease(
    etcd: &mut Connection,
    kv: &KeyValue,
    ungranted_leases: &mut BTreeMap<LeaseId, u64>,
) -> Result<bool, MoveError> {
    // Grant the lease as late as possible, because no client renews it during the copy.
    if let Some(ttl_ms) = ungranted_leases.remove(&kv.lease) {
        grant_lease(etcd, kv.lease, ttl_ms).await?;
    }

    match etcd.call::<PutResponse>("KV/Put", &put_request(kv)).await {
        Err(MoveError::Etcd { why, .. }) if why.ends_with("lease not found") => Ok(false),
        result => result.map(|_| true),
    }
}

async fn put_in_one_transaction(etcd: &mut Connection, kvs: &[KeyValue]) -> Result<(), MoveError> {
    let transaction = TxnRequest {
        success: kvs.iter().map(put_request).map(put_operation).collect(),
        ..TxnRequest::default()
    };
    let result = etcd.call::<TxnResponse>("KV/Txn", &transaction).await;
    result.map(drop)
}

async fn grant_lease(etcd: &mut Connection, lease: LeaseId, ttl_ms: u64) -> Result<(), MoveError> {
    let request = LeaseGrantRequest {
        id: lease.cast_signed(),
        ttl: ttl_ms.div_ceil(1000).cast_signed(),
    };
    let granted = etcd.call::<LeaseGrantResponse>("Lease/LeaseGrant", &request);
    granted.await.map(drop)
}

fn put_request(kv: &KeyValue) -> PutRequest {
    PutRequest {
        key: kv.key.clone(),
        value: kv.value.clone(),
        lease: kv.lease.cast_signed(),
        ..PutRequest::default()
    }
}

fn put_operation(put: PutRequest) -> RequestOp {
    RequestOp {
        request: Some(Request::RequestPut(put)),
    }
}
