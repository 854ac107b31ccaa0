//! `LockError`, and its conversions from the errors of other requests.

use bytes::Bytes;
use raft_kv_api::{KeyValue, Rejection, escape};

#[cfg(doc)]
use super::Acquire;
use crate::lock_queue::LIMIT_MAX;
use crate::read::ReadError;
use crate::watch::WatchError;
use crate::write::{WriteError, WriteRejection};
use crate::{Cause, Failure, LeaseError};

/// Why a lock was not acquired. The client's key is deleted by then. If that is not possible, the
/// key expires with its lease, or is deleted later if the lease is [shared](Acquire::lease).
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// Another client holds the lock, or is about to get it, and the caller chose not to wait.
    #[error("another client holds the lock, with token {}", .holder.create_revision)]
    Taken {
        /// The holder's key. Its create revision is the fencing token.
        holder: KeyValue,
    },
    /// Other clients hold or wait for the lock with another [limit](Acquire::limit).
    #[error("other clients use this lock with the limit {limit}")]
    OtherLimit {
        /// The limit that the other clients use. It is 1 for a plain lock, and for the clients of
        /// etcd.
        limit: usize,
    },
    /// The [limit](Acquire::limit) is 0, or too high.
    #[error("the limit of a semaphore must be from 1 to {LIMIT_MAX}")]
    InvalidLimit,
    /// The lock was not free within the time given to [`wait`](Acquire::wait). If the cluster does
    /// not respond by then, the error is [`Unavailable`](LockError::Unavailable) instead.
    #[error("timed out waiting for the lock")]
    TimedOut,
    /// The caller stopped waiting.
    #[error("stopped waiting for the lock")]
    GivenUp,
    /// The client's key was deleted, or its lease was revoked, before it held the lock. Or a shared
    /// or detached lease has expired.
    #[error(
        "lost the place in the queue: the key was deleted, or its lease expired or was revoked"
    )]
    Lost,
    /// The lease of a [detached](Acquire::detached) lock does not exist.
    #[error("the lease does not exist")]
    NoSuchLease,
    /// A key without a lease is under the lock's name. It never expires, so the lock would never
    /// become free.
    #[error("the key \"{}\" blocks the lock for ever, because it has no lease", escape(.key))]
    Blocked {
        /// The key that blocks the lock.
        key: Bytes,
    },
    /// The request breaks a rule or a limit. Trying again does not help.
    #[error("{0}")]
    Rejected(WriteRejection),
    /// No node responded in time, or an outage has outlasted the lock's own lease.
    #[error("{0}")]
    Unavailable(Failure),
    /// No node responded in time, so the key of a [detached](Acquire::detached) lock may hold the
    /// lock, or wait for it. Repeat the call, or release the lock.
    #[error("outcome unknown, the lease may hold the lock or wait for it: {0}")]
    Unknown(Failure),
}

impl From<WriteError> for LockError {
    fn from(error: WriteError) -> LockError {
        match error {
            WriteError::Rejected(WriteRejection::Store(Rejection::NoSuchLease)) => LockError::Lost,
            // A false condition means a lost lock, because the only condition is that the lock is
            // held.
            WriteError::ConditionFailed { .. } => LockError::Lost,
            WriteError::Rejected(rejection) => LockError::Rejected(rejection),
            WriteError::NotApplied(failure) | WriteError::Unknown(failure) => {
                LockError::Unavailable(failure)
            }
        }
    }
}

impl From<ReadError> for LockError {
    fn from(error: ReadError) -> LockError {
        match error {
            ReadError::Rejected(error) => LockError::Rejected(WriteRejection::Request(error)),
            ReadError::Revision(error) => {
                LockError::Rejected(WriteRejection::Request(error.into()))
            }
            ReadError::Unavailable(failure) => LockError::Unavailable(failure),
        }
    }
}

impl From<LeaseError> for LockError {
    fn from(error: LeaseError) -> LockError {
        match error {
            LeaseError::Ended => LockError::NoSuchLease,
            LeaseError::Rejected(error) => LockError::Rejected(WriteRejection::Request(error)),
            LeaseError::Unavailable(failure) => LockError::Unavailable(failure),
        }
    }
}

impl From<WatchError> for LockError {
    fn from(error: WatchError) -> LockError {
        match error {
            WatchError::Rejected(error) => LockError::Rejected(WriteRejection::Request(error)),
            WatchError::Unavailable(failure) => LockError::Unavailable(failure),
            // `Contender::advance` recovers from a compaction, so this error is unexpected here.
            WatchError::Compacted { .. } => LockError::Unavailable(Cause::Protocol.into()),
        }
    }
}
