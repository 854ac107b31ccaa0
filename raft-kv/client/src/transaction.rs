//! Transactions: several steps at one revision, depending on conditions.

use bytes::Bytes;
use raft_kv_api::{
    self as api, CommandReply, Condition, Delete, Field, Header, IntoValue, KeyRange, LeaseId,
    Operation, Put, Query, Relation, Revision, Step, StepReply, TransactionReply,
};

use super::lock::Lock;
use super::read::{ReadError, read};
use super::write::{WriteError, WriteRejection, into_future, unexpected_reply, write};
use super::{Client, Lease};

/// The result of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
#[must_use = "a false condition or a lost lock is no error; check `succeeded`"]
pub struct Transacted {
    /// Whether all conditions were true, so that the first branch was executed.
    pub succeeded: bool,
    /// The revision of the store after the transaction.
    pub revision: Revision,
    /// The replies of the executed steps, in order. A step that reads a key which another step has
    /// set returns the transaction's revision for it. If the transaction has no net effect, there
    /// is no such revision, and it returns 0.
    pub steps: Vec<StepReply>,
    /// The response header, which describes the responding node.
    pub header: Header,
}

/// A request for a transaction; `.await` sends it. See [`Client::transaction`].
///
/// It can have up to 256 conditions, and up to 128 steps in each branch. A step can be another
/// transaction: see [`Step::Transaction`]. If no step writes, it is a linearizable read, which adds
/// nothing to the log.
///
/// Results are never truncated to fit. If the results exceed one reply (1 MiB), nothing is changed,
/// and the error is [`ReplyTooLarge`](api::Rejection::ReplyTooLarge).
///
/// ```no_run
/// use raft_kv_client::api::StepReply;
/// use raft_kv_client::Client;
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// // Take a job if it is free. Otherwise find out who has it.
/// let moved = client
///     .transaction()
///     .if_exists("todo/7")
///     .if_absent("taken/7")
///     .then_delete("todo/7")
///     .then_put("taken/7", "worker 3")
///     .otherwise_get("taken/7")
///     .await?;
/// if let (false, Some(StepReply::Got(found))) = (moved.succeeded, moved.steps.first()) {
///     println!("taken by {:?}", found.kvs.first().map(|kv| &kv.value));
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[must_use = "it is sent by .await"]
pub struct Transaction {
    client: Client,
    transaction: api::Transaction,
}

impl Transaction {
    /// Adds a condition.
    pub fn only_if(mut self, condition: Condition) -> Transaction {
        self.transaction.conditions.push(condition);
        self
    }

    /// Requires that a key does not exist.
    pub fn if_absent(self, key: impl AsRef<[u8]>) -> Transaction {
        self.only_if(Condition::absent(key))
    }

    /// Requires that a key exists.
    pub fn if_exists(self, key: impl AsRef<[u8]>) -> Transaction {
        self.only_if(Condition::exists(key))
    }

    /// Requires that a key was last changed at this revision; 0 requires that it does not exist.
    pub fn if_revision(self, key: impl AsRef<[u8]>, revision: Revision) -> Transaction {
        self.only_if(Condition::mod_revision(key, revision))
    }

    /// Requires that a key has this value.
    pub fn if_value(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Transaction {
        self.only_if(Condition::value(key, value))
    }

    /// Requires that a lock is still held.
    pub fn if_lock(self, lock: &Lock) -> Transaction {
        self.only_if(lock.condition())
    }

    /// Requires a relation between a field of a key and a value.
    pub fn compare(self, key: impl AsRef<[u8]>, relation: Relation, field: Field) -> Transaction {
        self.only_if(Condition::new(key, relation, field))
    }

    /// Adds a step for the case that all conditions are true. Each step sees the changes of those
    /// before it.
    pub fn then(mut self, step: Step) -> Transaction {
        self.transaction.then.push(step);
        self
    }

    /// Sets a key if all conditions are true.
    pub fn then_put(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Transaction {
        self.then(put_step(key.as_ref(), value.into_value(), 0))
    }

    /// Sets a key that is bound to a lease, if all conditions are true.
    pub fn then_put_with_lease(
        self,
        key: impl AsRef<[u8]>,
        value: impl IntoValue,
        lease: &Lease,
    ) -> Transaction {
        self.then(put_step(key.as_ref(), value.into_value(), lease.id()))
    }

    /// Like [`then_put_with_lease`](Transaction::then_put_with_lease), but for a lease that another
    /// process renews, or that should simply expire.
    pub fn then_put_with_lease_id(
        self,
        key: impl AsRef<[u8]>,
        value: impl IntoValue,
        lease: LeaseId,
    ) -> Transaction {
        self.then(put_step(key.as_ref(), value.into_value(), lease))
    }

    /// Deletes keys if all conditions are true.
    pub fn then_delete(self, keys: impl Into<KeyRange>) -> Transaction {
        self.then(delete_step(keys.into()))
    }

    /// Reads keys if all conditions are true.
    pub fn then_get(self, keys: impl Into<KeyRange>) -> Transaction {
        self.then(get_step(keys.into()))
    }

    /// Adds a step for the case that a condition is false.
    pub fn otherwise(mut self, step: Step) -> Transaction {
        self.transaction.otherwise.push(step);
        self
    }

    /// Sets a key if a condition is false.
    pub fn otherwise_put(self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Transaction {
        self.otherwise(put_step(key.as_ref(), value.into_value(), 0))
    }

    /// Deletes keys if a condition is false.
    pub fn otherwise_delete(self, keys: impl Into<KeyRange>) -> Transaction {
        self.otherwise(delete_step(keys.into()))
    }

    /// Reads keys if a condition is false.
    pub fn otherwise_get(self, keys: impl Into<KeyRange>) -> Transaction {
        self.otherwise(get_step(keys.into()))
    }

    /// Sends the transaction.
    ///
    /// # Errors
    /// See [`WriteError`]. A false condition is not an error. Dropping the future does not
    /// revert the transaction.
    pub async fn send(self) -> Result<Transacted, WriteError> {
        let (header, mut reply) = if self.transaction.is_read_only() {
            send_as_read(&self.client, self.transaction).await?
        } else {
            match write(&self.client, Operation::Transaction(self.transaction)).await? {
                (header, CommandReply::Transaction(reply)) => (header, reply),
                _ => return Err(unexpected_reply()),
            }
        };

        // Clear revisions that the transaction did not create, because a later write will get them.
        zero_revisions_after(reply.revision, &mut reply.steps);
        Ok(Transacted {
            succeeded: reply.succeeded,
            revision: reply.revision,
            steps: reply.steps,
            header,
        })
    }
}

into_future!(Transaction::send -> Transacted, WriteError);

/// Sends a read-only transaction as a linearizable read, and converts its errors to [`WriteError`].
async fn send_as_read(
    client: &Client,
    transaction: api::Transaction,
) -> Result<(Header, TransactionReply), WriteError> {
    let rejected = |error| WriteError::Rejected(WriteRejection::Request(error));
    // The nodes validate the transaction too, but validating it here saves a round trip.
    transaction.validate_read().map_err(rejected)?;

    match read(client, transaction, false).await {
        Ok((header, Ok(reply))) => Ok((header, reply)),
        Ok((_, Err(rejection))) => Err(WriteError::Rejected(WriteRejection::Store(rejection))),
        Err(ReadError::Rejected(error)) => Err(rejected(error)),
        Err(ReadError::Revision(error)) => Err(rejected(error.into())),
        Err(ReadError::Unavailable(failure)) => Err(WriteError::NotApplied(failure)),
    }
}

/// Replaces revisions that do not exist by 0. The store gives the changes of a transaction the next
/// revision. If nothing has changed in the end, the next write gets that revision. A caller who
/// used it in a condition would mistake that write for the state seen here. With 0, the condition
/// requires that the key does not exist, which is true after such a transaction.
fn zero_revisions_after(newest: Revision, steps: &mut [StepReply]) {
    for step in steps {
        let kvs = match step {
            StepReply::Put { previous } => previous.as_mut_slice(),
            StepReply::Deleted { previous, .. } => previous,
            StepReply::Got(reply) => &mut reply.kvs,
            StepReply::Transaction { steps, .. } => {
                zero_revisions_after(newest, steps);
                continue;
            }
        };
        for kv in kvs.iter_mut().filter(|kv| kv.mod_revision > newest) {
            kv.create_revision = 0;
            kv.mod_revision = 0;
        }
    }
}

fn put_step(key: &[u8], value: Bytes, lease: LeaseId) -> Step {
    Step::Put(Put {
        lease,
        ..Put::new(key, value)
    })
}

fn delete_step(keys: KeyRange) -> Step {
    Step::Delete(Delete {
        keys,
        want_previous: false,
    })
}

fn get_step(keys: KeyRange) -> Step {
    Step::Get(Query::new(keys))
}

impl Client {
    /// Builds an atomic if/then/else transaction. It executes several steps at one revision,
    /// depending on conditions.
    #[doc(alias = "txn")]
    pub fn transaction(&self) -> Transaction {
        Transaction {
            client: self.clone(),
            transaction: api::Transaction::default(),
        }
    }
}
