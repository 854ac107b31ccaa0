//! `Client::put`, which sets a key, and the options of a put.

use raft_kv_api::{
    self as api, CommandReply, Condition, Header, IntoValue, KeyValue, LeaseId, Operation,
    PutReply, Revision,
};

use super::lock::Lock;
use super::write::{WriteError, into_future, unexpected_reply, write};
use super::{Client, Lease};

/// The result of a put.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Written {
    /// The revision of the change.
    pub revision: Revision,
    /// The previous key-value, if it was requested and the key existed.
    pub previous: Option<KeyValue>,
    /// The response header, which describes the responding node.
    pub header: Header,
}

/// A request to set a key; `.await` sends it. See [`Client::put`].
#[derive(Debug)]
#[must_use = "it is sent by .await"]
pub struct Put {
    client: Client,
    put: api::Put,
    conditions: Vec<Condition>,
}

impl Put {
    /// Also returns the previous key-value.
    pub fn previous(mut self) -> Put {
        self.put.want_previous = true;
        self
    }

    /// Requires that the key does not exist.
    pub fn if_absent(self) -> Put {
        let condition = Condition::absent(self.put.key.clone());
        self.only_if(condition)
    }

    /// Requires that the key was last changed at this revision; 0 requires that it does not exist.
    pub fn if_revision(self, revision: Revision) -> Put {
        let condition = Condition::mod_revision(self.put.key.clone(), revision);
        self.only_if(condition)
    }

    /// Requires that the key has this value.
    pub fn if_value(self, value: impl IntoValue) -> Put {
        let condition = Condition::value(self.put.key.clone(), value);
        self.only_if(condition)
    }

    /// Adds a condition, which may be about another key.
    pub fn only_if(mut self, condition: Condition) -> Put {
        self.conditions.push(condition);
        self
    }

    /// Requires that a lock is still held, so that the store rejects a late write from a former
    /// holder.
    pub fn if_lock(self, lock: &Lock) -> Put {
        self.only_if(lock.condition())
    }

    /// Binds the key to a lease. The key is deleted when the lease expires or is revoked.
    pub fn lease(mut self, lease: &Lease) -> Put {
        self.put.lease = lease.id();
        self
    }

    /// Like [`lease`](Put::lease), but for a lease that another process renews, or that should
    /// simply expire.
    pub fn lease_id(mut self, lease: LeaseId) -> Put {
        self.put.lease = lease;
        self
    }

    /// Keeps the current lease of the key. The key must exist.
    pub fn keep_lease(mut self) -> Put {
        self.put.keep_lease = true;
        self
    }

    /// Keeps the current value of the key, and ignores the new one. The key must exist.
    pub fn keep_value(mut self) -> Put {
        self.put.keep_value = true;
        self
    }

    /// Sends the put, and waits for its result.
    ///
    /// # Errors
    /// See [`WriteError`]. Dropping the future does not revert the write.
    pub async fn send(self) -> Result<Written, WriteError> {
        let operation = Operation::Put(self.put, self.conditions);
        match write(&self.client, operation).await? {
            (header, CommandReply::Put(PutReply { revision, previous })) => Ok(Written {
                revision,
                previous,
                header,
            }),
            _ => Err(unexpected_reply()),
        }
    }
}

into_future!(Put::send -> Written, WriteError);

impl Client {
    /// Sets a key. Without [`Put::lease`] or [`Put::keep_lease`], this removes the key's lease, so
    /// the key no longer expires.
    ///
    /// The key and the value can be borrowed. An owned value is [taken over](IntoValue) without a
    /// copy.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl IntoValue) -> Put {
        Put {
            client: self.clone(),
            put: api::Put::new(key, value),
            conditions: Vec::new(),
        }
    }

    /// Sets a key if its value is `old`. Otherwise the error is
    /// [`WriteError::ConditionFailed`].
    #[doc(alias = "CAS")]
    pub fn compare_and_swap(
        &self,
        key: impl AsRef<[u8]>,
        old: impl IntoValue,
        new: impl IntoValue,
    ) -> Put {
        self.put(key, new).if_value(old)
    }
}
