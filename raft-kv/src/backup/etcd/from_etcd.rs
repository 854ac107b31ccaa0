//! Copies a running etcd into a backup.

use std::path::Path;

use bytes::Bytes;
use futures_util::future::try_join_all;
use raft_core::{Incarnation, LogId, MemberId, Membership, NodeId, Snapshot};
use raft_kv_api::{KeyRange, KeyValue, RequestError, Revision};
use raft_kv_etcd::proto::etcdserverpb::{
    LeaseLeasesRequest, LeaseLeasesResponse, LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use raft_kv_state::backup::{BackupState, BackupWriteError, BackupWriter};
use raft_kv_state::large_value::LARGE_VALUE_BYTES;
use raft_kv_state::{Store, StoreImport};
use raft_node_machine::StateMachine;
use raft_node_machine::wire::{self, SnapshotHead};

use super::connection::Connection;
use super::key_pages::read_keys;
use super::users::{CopiedUsers, read_users};
use super::value_file::ScratchValues;
use super::{EtcdOptions, MoveError, Moved, read_revision_and_key_count};

/// The most leases that are read at the same time.
const CONCURRENT_LEASE_READS_MAX: usize = 64;

/// The options of [`from_etcd`]. All are off by default.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct FromEtcdOptions {
    /// Replace an existing file.
    pub force: bool,
    /// Go on if clients write to etcd meanwhile. The backup has the state at the start of the copy.
    pub allow_writes: bool,
    /// Copy no users and roles. Everybody with a certificate may then use all keys.
    pub without_users: bool,
}

/// Writes a backup with the keys, leases, users and roles of etcd. Keys keep their revisions and
/// versions, and leases their ids. Passwords and the history are not copied. As on a node, the keys
/// and the small values must fit into memory. Large values wait in a temporary file beside `out`.
///
/// # Errors
/// See [`MoveError`]. No file is left, and etcd is never changed.
pub async fn from_etcd(
    connection: &EtcdOptions,
    out: &Path,
    options: FromEtcdOptions,
) -> Result<(Moved, CopiedUsers), MoveError> {
    // Create the file first, so that a wrong path fails before the slow copy.
    let writer = BackupWriter::create(out, options.force)?;
    let io_error = |what, source| BackupWriteError::Io {
        file: out.to_path_buf(),
        what,
        source,
    };
    let scratch_error = |source| io_error("keep its values in a temporary file", source);
    let values = ScratchValues::new(writer.create_scratch_file().map_err(scratch_error)?);

    let etcd = &mut Connection::open(connection).await?;
    let (revision, etcd_key_count) = read_revision_and_key_count(etcd).await?;
    let mut import = StoreImport::new(revision)
        .map_err(|reason| exceeds_limit_error("the revision".into(), &reason))?;

    let mut users = CopiedUsers::default();
    if !options.without_users {
        users = (read_users(etcd).await).map_err(|error| MoveError::Users(error.into()))?;
        import
            .set_access(users.access.clone())
            .map_err(|reason| exceeds_limit_error("a user or a role".into(), &reason))?;
    }

    // Leases come first, because the import leaves out a key whose lease it does not know.
    copy_leases(etcd, &mut import).await?;

    let import_key = |kv: KeyValue| {
        let is_added = import.add_key(&kv).map_err(|reason| {
            let key = KeyRange::Key(kv.key.clone());
            exceeds_limit_error(format!("the key \"{key}\""), &reason)
        })?;
        if is_added && kv.value.len() >= LARGE_VALUE_BYTES {
            import.evict_value(&kv.key, values.append(&kv.value).map_err(scratch_error)?);
        }
        Ok(())
    };
    read_keys(etcd, revision, false, import_key).await?;

    let store = import.finish();
    if !options.allow_writes {
        check_no_writes_since(etcd, &store).await?;
    }

    let writer = writer
        .write_state(&backup_head(revision), store.snapshot())
        .map_err(|source| io_error("write it", source))?;
    let moved = Moved {
        keys: store.key_count() as u64,
        leases: store.lease_count() as u64,
        expired_keys: etcd_key_count.saturating_sub(store.key_count() as u64),
        revision,
        state_bytes: store.state_bytes(),
    };

    // Free the store first, because verifying the file needs as much memory again.
    drop((store, values));
    writer.finish::<BackupState>()?;
    Ok((moved, users))
}

async fn copy_leases(etcd: &mut Connection, import: &mut StoreImport) -> Result<(), MoveError> {
    let list = LeaseLeasesRequest {};
    let list: LeaseLeasesResponse = etcd.call("Lease/LeaseLeases", &list).await?;

    let mut readers = vec![etcd.clone(); CONCURRENT_LEASE_READS_MAX];
    for leases in list.leases.chunks(CONCURRENT_LEASE_READS_MAX) {
        let reads = readers
            .iter_mut()
            .zip(leases)
            .map(|(etcd, lease)| read_lease(etcd, lease.id));
        for lease in try_join_all(reads).await? {
            add_lease(import, &lease)?;
        }
    }
    Ok(())
}

async fn read_lease(etcd: &mut Connection, id: i64) -> Result<LeaseTimeToLiveResponse, MoveError> {
    let request = LeaseTimeToLiveRequest { id, keys: false };
    etcd.call("Lease/LeaseTimeToLive", &request).await
}

fn add_lease(import: &mut StoreImport, lease: &LeaseTimeToLiveResponse) -> Result<(), MoveError> {
    // A negative TTL means that the lease has ended since it was listed.
    let Ok(remaining_seconds) = u64::try_from(lease.ttl) else {
        return Ok(());
    };

    let ttl_ms = lease.granted_ttl.cast_unsigned().saturating_mul(1000);
    // Add a second, because etcd rounds the TTL down, and a lease must not expire early.
    let remaining_ms = (remaining_seconds + 1).saturating_mul(1000);
    let added = import.add_lease(lease.id.cast_unsigned(), ttl_ms, remaining_ms);
    added.map_err(|reason| exceeds_limit_error(format!("the lease {:x}", lease.id), &reason))
}

/// Checks that no key was put since `copy` was read, and that no key without a lease was deleted.
/// Keys with a lease may disappear, because leases keep expiring.
async fn check_no_writes_since(etcd: &mut Connection, copy: &Store) -> Result<(), MoveError> {
    let (newest_revision, _) = read_revision_and_key_count(etcd).await?;
    if newest_revision == copy.revision() {
        return Ok(());
    }

    let written_error = |key: &[u8]| MoveError::Written {
        key: KeyRange::Key(Bytes::copy_from_slice(key)).to_string(),
    };
    // Both lists are in key order, so the first key that etcd lacks stays at the front.
    let mut unleased = copy
        .items()
        .filter(|item| item.metadata().lease == 0)
        .peekable();
    let check = |kv: KeyValue| {
        if kv.mod_revision > copy.revision() {
            return Err(written_error(&kv.key));
        }
        unleased.next_if(|item| item.key() == kv.key);
        Ok(())
    };
    read_keys(etcd, newest_revision, true, check).await?;

    match unleased.next() {
        Some(deleted) => Err(written_error(deleted.key())),
        None => Ok(()),
    }
}

/// The header of the backup. It must name a cluster, so this invents one with a single member.
fn backup_head(revision: Revision) -> SnapshotHead {
    let member = MemberId {
        node: NodeId(1),
        incarnation: Incarnation(revision),
    };
    let membership = Membership::of_voters([(member, Bytes::from_static(b"etcd:2379"))])
        .expect("one voter is a valid membership");
    let last = LogId::new(StoreImport::INDEX.0, 1);
    SnapshotHead {
        cluster: wire::cluster_id(&membership),
        initial_membership: membership.clone(),
        snapshot: Snapshot {
            last,
            membership,
            membership_at: last,
        },
    }
}

fn exceeds_limit_error(what: String, reason: &RequestError) -> MoveError {
    let reason = reason.to_string();
    MoveError::Unfit { what, why: reason }
}
