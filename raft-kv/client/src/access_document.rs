//! Reads and replaces the access document.

use raft_kv_api::{Access, AccessReply, CommandReply, KvReply, Operation, Reply, SetAccess};

use super::machine::{Ask, End, Read};
use super::read::{ReadError, refused};
use super::write::{WriteError, unexpected_reply, write};
use super::{Cause, Client};

impl Client {
    /// Reads the users, roles and permissions (RBAC), and the requests that would be denied if
    /// authentication were enabled.
    ///
    /// # Errors
    /// See [`ReadError`].
    pub async fn access(&self) -> Result<AccessReply, ReadError> {
        let ask = Ask::Read {
            read: Read::Access,
            stale: false,
        };
        match self.ask(ask).await {
            End::Replied {
                reply: Reply::App(KvReply::Access(reply)),
                ..
            } => Ok(reply),
            End::Replied { .. } => Err(ReadError::Unavailable(Cause::Protocol.into())),
            End::NotApplied(failure) | End::Unknown(failure) => Err(refused(failure)),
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
