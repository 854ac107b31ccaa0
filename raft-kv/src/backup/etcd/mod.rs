//! Migration from and to etcd: copies keys, leases and users from a running etcd into a backup, and
//! keys and leases from a backup into etcd.

mod connection;
mod endpoint;
mod from_etcd;
mod key_pages;
#[cfg(feature = "tls")]
mod tls;
mod to_etcd;
mod users;
mod value_file;

use bytes::Bytes;
use raft_kv_etcd::proto::etcdserverpb::{RangeRequest, RangeResponse};
use raft_kv_state::backup::{BackupError, BackupWriteError};

pub use endpoint::{EtcdLogin, EtcdOptions};
pub use from_etcd::{FromEtcdOptions, from_etcd};
pub use to_etcd::to_etcd;
pub use users::CopiedUsers;

/// The counts and sizes of the data that a migration has copied.
#[derive(Clone, Copy, Debug, Default)]
pub struct Moved {
    /// The number of keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of keys that were skipped, because their leases ended during the migration.
    pub expired_keys: u64,
    /// The revision of the copied data, in the etcd cluster or the backup that it came from.
    pub revision: u64,
    /// The size of the keys and values, as `--state-max` counts it, in bytes.
    pub state_bytes: u64,
}

/// Why a migration from or to etcd failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum MoveError {
    /// An argument is not valid.
    #[error("{0}")]
    Usage(String),
    /// No etcd member can be used. Contains the reason for each endpoint.
    #[error("cannot connect to etcd: {0}")]
    Connect(String),
    /// The connection was lost, or etcd has rejected a request.
    #[error("{url}: {what} failed: {why}")]
    Etcd {
        /// The URL of etcd.
        url: String,
        /// The gRPC method.
        what: &'static str,
        /// The message of the connection error or of etcd's rejection.
        why: String,
    },
    /// The users and roles of etcd cannot be read.
    #[error(
        "{0}; to copy users, log in to etcd 3.5 or later with the role root, or else use --without-users"
    )]
    Users(Box<MoveError>),
    /// The store cannot hold a key or a lease of etcd.
    #[error("cannot move {what}: {why}; remove it from etcd, and run the command again")]
    Unfit {
        /// A description of the key or the lease that does not fit.
        what: String,
        /// The limit of the store that the key or the lease exceeds.
        why: String,
    },
    /// A client has written to etcd during the migration.
    #[error(
        "\"{key}\" was changed during the copy, so the backup would be outdated; stop all programs that write to etcd, or use --allow-writes for a trial"
    )]
    Written {
        /// One of the keys that were changed.
        key: String,
    },
    /// The target etcd cluster already has keys.
    #[error("etcd has {keys} keys already; use a new cluster")]
    NotEmpty {
        /// The number of keys in etcd.
        keys: u64,
    },
    /// The target etcd cluster has a lower revision than the backup, so clients would see revisions
    /// go down.
    #[error(
        "etcd has revision {found}, and the backup {needed}; Kubernetes and fencing tokens need revisions that never go down. Run `etcdctl snapshot save empty.db` and stop etcd. On each member, run `etcdutl snapshot restore empty.db --data-dir NEW_DIR --bump-revision {needed} --mark-compacted`, and start it with NEW_DIR. Or use --allow-lower-revisions"
    )]
    LowerRevision {
        /// The revision of etcd.
        found: u64,
        /// The revision of the backup.
        needed: u64,
    },
    /// The backup exceeds a limit of the target etcd cluster.
    #[error("nothing was copied, because etcd cannot take {what}; start etcd with a higher {flag}")]
    TooLarge {
        /// A description of the data that does not fit.
        what: String,
        /// The flag of etcd that sets the limit.
        flag: &'static str,
    },
    /// The backup cannot be read.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The backup cannot be written.
    #[error(transparent)]
    Writer(#[from] BackupWriteError),
}

raft_node_protocol::debug_like_display!(MoveError);

/// A request for all keys.
fn all_keys_request() -> RangeRequest {
    RangeRequest {
        key: Bytes::from_static(&[0]),
        range_end: Bytes::from_static(&[0]),
        ..RangeRequest::default()
    }
}

/// Reads the current revision of etcd and the number of its keys.
async fn read_revision_and_key_count(
    etcd: &mut connection::Connection,
) -> Result<(u64, u64), MoveError> {
    let request = RangeRequest {
        count_only: true,
        ..all_keys_request()
    };
    let response: RangeResponse = etcd.call("KV/Range", &request).await?;
    let revision = response.header.unwrap_or_default().revision;
    Ok((revision.cast_unsigned(), response.count.cast_unsigned()))
}
