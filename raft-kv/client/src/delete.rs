//! `Client::delete`, which deletes keys.

use raft_kv_api::{
    self as api, CommandReply, Condition, Header, KeyRange, KeyValue, Operation, Revision,
};

use super::Client;
use super::lock::Lock;
use super::write::{WriteError, into_future, unexpected_reply, write};

/// The result of a deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Deleted {
    /// The number of deleted keys, which may be 0.
    pub count: u64,
    /// The revision of the store after the deletion.
    pub revision: Revision,
    /// The previous key-values, if they were requested.
    pub previous: Vec<KeyValue>,
    /// The response header, which describes the responding node.
    pub header: Header,
}

/// A request to delete keys; `.await` sends it. See [`Client::delete`].
#[derive(Debug)]
#[must_use = "it is sent by .await"]
pub struct Delete {
    client: Client,
    delete: api::Delete,
    conditions: Vec<Condition>,
}

impl Delete {
    /// Also returns the previous key-values. If they do not fit into one reply (1 MiB), nothing is
    /// deleted, and the error is [`Rejection::ReplyTooLarge`](api::Rejection::ReplyTooLarge).
    pub fn previous(mut self) -> Delete {
        self.delete.want_previous = true;
        self
    }

    /// Requires that `key` was last changed at this revision; 0 requires that it does not exist.
    pub fn if_revision(self, key: impl AsRef<[u8]>, revision: Revision) -> Delete {
        self.only_if(Condition::mod_revision(key, revision))
    }

    /// Requires that a lock is still held.
    pub fn if_lock(self, lock: &Lock) -> Delete {
        self.only_if(lock.condition())
    }

    /// Adds a condition, which may be about any key.
    pub fn only_if(mut self, condition: Condition) -> Delete {
        self.conditions.push(condition);
        self
    }

    /// Sends the deletion, and waits for its result.
    ///
    /// # Errors
    /// See [`WriteError`]. Dropping the future does not revert the deletion.
    pub async fn send(self) -> Result<Deleted, WriteError> {
        let operation = Operation::Delete(self.delete, self.conditions);
        match write(&self.client, operation).await? {
            (header, CommandReply::Deleted(reply)) => Ok(Deleted {
                count: reply.count,
                revision: reply.revision,
                previous: reply.previous,
                header,
            }),
            _ => Err(unexpected_reply()),
        }
    }
}

into_future!(Delete::send -> Deleted, WriteError);

impl Client {
    /// Deletes a key or a range of keys, at one revision. If the range has more than
    /// [`DELETED_MAX`](api::DELETED_MAX) keys, nothing is deleted, and the error is
    /// [`Rejection::TooManyDeleted`](api::Rejection::TooManyDeleted).
    pub fn delete(&self, keys: impl Into<KeyRange>) -> Delete {
        let delete = api::Delete {
            keys: keys.into(),
            want_previous: false,
        };
        Delete {
            client: self.clone(),
            delete,
            conditions: Vec::new(),
        }
    }
}
