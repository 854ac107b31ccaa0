//! The causes of failed requests, and `Error`, which wraps every error of the client.

use super::{
    AdminError, BackupFailure, ConnectError, DivergenceCheckError, LeaseError, LockError,
    ReadError, WatchError, WriteError,
};
use crate::api::KvError;

raft_node_protocol::debug_like_display!(
    Error, LeaseError, LockError, ReadError, WatchError, WriteError
);

/// Why a request has no reply, and the state of each endpoint.
///
/// For writes, the enclosing error says whether the request may have been applied:
/// [`WriteError::NotApplied`] or [`WriteError::Unknown`].
pub type Failure = raft_node_client::Failure<KvError>;
/// The reason why a request failed without a reply, such as its deadline or a rejection.
pub type Cause = raft_node_client::Cause<KvError>;
/// The state of an endpoint, as this client knows it.
pub type EndpointReport = raft_node_client::EndpointReport<KvError>;
/// The last response from an endpoint.
pub type EndpointState = raft_node_client::EndpointState<KvError>;

/// Any error of a [`Client`](super::Client). Every method returns a more specific error type, which
/// `?` converts to this type.
///
/// ```
/// use raft_kv_client::{Client, Error};
///
/// async fn rename(client: &Client, old: &str, new: &str) -> Result<(), Error> {
///     if let Some(found) = client.get(old).await?.kv {
///         client.put(new, found.value).await?;
///     }
///     Ok(())
/// }
/// ```
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The client cannot be created.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A read failed.
    #[error(transparent)]
    Read(#[from] ReadError),
    /// A write failed.
    #[error(transparent)]
    Write(#[from] WriteError),
    /// A lease was not renewed.
    #[error(transparent)]
    Lease(#[from] LeaseError),
    /// A lock was not acquired.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// A watch has ended.
    #[error(transparent)]
    Watch(#[from] WatchError),
    /// An operator's request failed.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// A backup failed.
    #[error(transparent)]
    Backup(#[from] BackupFailure),
    /// A divergence check failed.
    #[error(transparent)]
    DivergenceCheck(#[from] DivergenceCheckError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Cause;

    #[test]
    fn debug_output_of_an_error_is_its_message() {
        let error = Error::from(WriteError::NotApplied(Cause::Deadline.into()));
        let boxed: Box<dyn std::error::Error> = error.into();
        assert_eq!(format!("{boxed:?}"), "not applied: no answer in time");
    }
}
