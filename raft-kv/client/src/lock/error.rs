//! Why a lock was not acquired.

use bytes::Bytes;
use raft_kv_api::{KeyValue, Refusal, escape};

#[cfg(doc)]
use super::Acquire;
use crate::read::ReadError;
use crate::watch::WatchError;
use crate::write::{WriteError, WriteRefusal};
use crate::{Cause, Failure};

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
    /// The lock was not free within the time given to [`wait`](Acquire::wait). If the cluster does
    /// not answer by then, the error is [`Unavailable`](LockError::Unavailable) instead.
    #[error("timed out waiting for the lock")]
    TimedOut,
    /// The caller stopped waiting.
    #[error("stopped waiting for the lock")]
    GivenUp,
    /// The client's key was deleted, or its lease expired or was revoked, before it held the lock.
    #[error(
        "lost the place in the queue: the key was deleted, or its lease expired or was revoked"
    )]
    Lost,
    /// A key without a lease is under the lock's name. It never expires, so the lock would never
    /// become free.
    #[error("the key \"{}\" blocks the lock for ever, because it has no lease", escape(.key))]
    Blocked {
        /// The key.
        key: Bytes,
    },
    /// The request breaks a rule or a limit. Trying again does not help.
    #[error("{0}")]
    Refused(WriteRefusal),
    /// No node answered in time.
    #[error("{0}")]
    Unavailable(Failure),
}

impl From<WriteError> for LockError {
    fn from(error: WriteError) -> LockError {
        match error {
            WriteError::Refused(WriteRefusal::Store(Refusal::NoSuchLease)) => LockError::Lost,
            // The only condition is that the lock is held.
            WriteError::ConditionFailed { .. } => LockError::Lost,
            WriteError::Refused(refusal) => LockError::Refused(refusal),
            WriteError::NotApplied(failure) | WriteError::Unknown(failure) => {
                LockError::Unavailable(failure)
            }
        }
    }
}

impl From<ReadError> for LockError {
    fn from(error: ReadError) -> LockError {
        match error {
            ReadError::Refused(error) => LockError::Refused(WriteRefusal::Request(error)),
            ReadError::Revision(error) => LockError::Refused(WriteRefusal::Request(error.into())),
            ReadError::Unavailable(failure) => LockError::Unavailable(failure),
        }
    }
}

impl From<WatchError> for LockError {
    fn from(error: WatchError) -> LockError {
        match error {
            WatchError::Refused(error) => LockError::Refused(WriteRefusal::Request(error)),
            WatchError::Unavailable(failure) => LockError::Unavailable(failure),
            // Handled where it happens.
            WatchError::Compacted { .. } => LockError::Unavailable(Cause::Protocol.into()),
        }
    }
}
