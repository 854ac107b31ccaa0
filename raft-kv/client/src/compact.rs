//! `Client::compact`, which discards old revisions.

use raft_kv_api::{CommandReply, Compact, CompactReply, Operation, Revision};

use super::Client;
use super::write::{WriteError, unexpected_reply, write};

impl Client {
    /// Discards the history before a revision. Watches from an older revision end with an error.
    ///
    /// # Errors
    /// See [`WriteError`]. A revision that does not exist yet is rejected.
    pub async fn compact(&self, revision: Revision) -> Result<CompactReply, WriteError> {
        match write(self, Operation::Compact(Compact { revision })).await? {
            (_, CommandReply::Compacted(reply)) => Ok(reply),
            _ => Err(unexpected_reply()),
        }
    }
}
