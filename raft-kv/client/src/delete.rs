//! `Client::delete` and `Client::delete_all`, which delete keys.

use raft_kv_api::{
    self as api, CommandReply, Condition, DELETED_MAX, Header, KeyRange, KeyValue, Operation,
    Rejection, RequestError, Revision,
};

use super::Cause;
use super::Client;
use super::lock::Lock;
use super::read::ReadError;
use super::write::{WriteError, WriteRejection, into_future, unexpected_reply, write};

/// The maximum number of keys in a batch of [`Client::delete_all`], except for the last batch. It
/// is far below [`DELETED_MAX`], because other clients may add keys meanwhile.
const BATCH_KEYS_MAX: u64 = DELETED_MAX as u64 / 2;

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
    /// deleted, and the error is [`Rejection::ReplyTooLarge`].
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
    /// Deletes a key, or a range with up to 100,000 keys. [`Client::delete_all`] has no limit.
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

    /// Deletes any number of keys. If there are more than one command can delete, this method lists
    /// the keys and deletes them in batches, each at its own revision.
    ///
    /// # Errors
    /// See [`WriteError`]. After [`WriteError::Unknown`], some of the keys may be deleted.
    pub async fn delete_all(&self, keys: impl Into<KeyRange>) -> Result<Deleted, WriteError> {
        let keys = keys.into();
        let mut count = 0;
        loop {
            let deleted = match self.delete(keys.clone()).await {
                Ok(last) => {
                    count += last.count;
                    return Ok(Deleted { count, ..last });
                }
                Err(WriteError::Rejected(WriteRejection::Store(Rejection::TooManyDeleted))) => {
                    self.delete_first_batch(&keys).await
                }
                Err(error) => Err(error),
            };

            match deleted {
                Ok(batch_count) => count += batch_count,
                Err(error) if count > 0 => return Err(partial_deletion_error(error)),
                Err(error) => return Err(error),
            }
        }
    }

    /// Deletes the first keys of a large range, and returns their number.
    async fn delete_first_batch(&self, keys: &KeyRange) -> Result<u64, WriteError> {
        let range = self.range(keys.clone()).keys_only().limit(BATCH_KEYS_MAX);
        let (page, _) = range.first_page().await.map_err(|error| match error {
            ReadError::Rejected(error) => WriteError::Rejected(WriteRejection::Request(error)),
            ReadError::Revision(error) => {
                WriteError::Rejected(WriteRejection::Request(error.into()))
            }
            ReadError::Unavailable(failure) => WriteError::NotApplied(failure),
        })?;

        // Skip the batch if fewer than two keys are left, because other clients have deleted them.
        let [first, .., last] = &page.kvs[..] else {
            return Ok(0);
        };
        // The end of a range is exclusive, so the last key is left for the next batch.
        let batch = KeyRange::between(&first.key, &last.key);
        Ok(self.delete(batch).await?.count)
    }
}

/// Converts the error of a later batch to [`WriteError::Unknown`]. Earlier batches were applied, so
/// the error must not say that nothing has changed.
fn partial_deletion_error(error: WriteError) -> WriteError {
    let rejected = |error| WriteError::Unknown(Cause::Rejected(error).into());
    match error {
        WriteError::NotApplied(failure) => WriteError::Unknown(failure),
        WriteError::Rejected(WriteRejection::Request(error)) => rejected(error),
        WriteError::Rejected(WriteRejection::Store(rejection)) => {
            rejected(RequestError::Invalid(rejection.to_string()))
        }
        WriteError::Unknown(_) | WriteError::ConditionFailed { .. } => error,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::api::AlarmKind;

    #[test]
    fn an_interrupted_deletion_has_an_unknown_outcome() {
        for error in [
            WriteError::NotApplied(Cause::Deadline.into()),
            WriteError::Rejected(WriteRejection::Request(RequestError::Unauthenticated)),
            WriteError::Rejected(WriteRejection::Store(Rejection::Alarm(AlarmKind::Corrupt))),
        ] {
            assert!(matches!(
                partial_deletion_error(error),
                WriteError::Unknown(_)
            ));
        }
    }
}
