//! Reads and replaces the access document.

use raft_kv_api::{Access, AccessReply, CommandReply, KvReply, Operation, Reply, SetAccess};

use super::read::{ReadError, read_error};
use super::request_machine::{Read, RequestOutcome, Submission};
use super::write::{WriteError, unexpected_reply, write};
use super::{Cause, Client};

impl Client {
    /// Reads the users, roles and permissions (RBAC), and the requests that would be denied if
    /// authentication were enabled.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn access(&self) -> Result<AccessReply, ReadError> {
        let submission = Submission::Read {
            read: Read::Access,
            stale: false,
        };
        match self.submit(submission).await {
            RequestOutcome::Replied {
                reply: Reply::App(KvReply::Access(reply)),
                ..
            } => Ok(reply),
            RequestOutcome::Replied { .. } => Err(ReadError::Unavailable(Cause::Protocol.into())),
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => {
                Err(read_error(failure))
            }
        }
    }

    /// Replaces the users, roles and permissions, and returns the new version. Only admins may do
    /// that.
    ///
    /// # Errors
    /// See [`WriteError`]. If another client has changed the document since `expected_version`,
    /// the error is [`Rejection::AccessChanged`](crate::api::Rejection::AccessChanged).
    pub async fn set_access(
        &self,
        expected_version: u64,
        access: &Access,
    ) -> Result<u64, WriteError> {
        let set = SetAccess::new(expected_version, access);
        match write(self, Operation::SetAccess(set)).await? {
            (_, CommandReply::AccessSet(version)) => Ok(version),
            _ => Err(unexpected_reply()),
        }
    }
}
