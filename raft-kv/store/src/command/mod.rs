//! The commands. Each has a file with its fields, effect and reply.
//!
//! To add a command, write its file, and add it to [`Operation`] and to `Operation::parts`.

mod alarm;
mod cluster_version;
mod compact;
mod condition;
mod custom;
mod delete;
mod draft;
mod lease;
mod put;
mod set_access;
mod set_full;
mod transaction;

use bytes::Bytes;
use raft_core::Index;
use serde::{Deserialize, Serialize};

use super::Store;
use crate::access::{Denied, DeniedAction};
use crate::api::{KeyRange, KeyValue, RequestError, Revision};
use crate::large_value::{Fetch, fetch_or_panic};
use crate::limits::invalid;
use crate::wire::{DecodeError, Encoded, KEY_VALUES_MAX, packed};
use crate::{EntryReply, SessionReply};

pub(crate) use alarm::ALARMS_MAX;
pub use alarm::{Alarm, AlarmKind, SetAlarm};
pub use cluster_version::SetClusterVersion;
pub use compact::{Compact, CompactReply};
pub use condition::{CONDITIONS_MAX, Condition, Field, Relation};
pub use custom::Custom;
pub use delete::{Delete, DeleteReply};
pub use lease::{
    Expire, Grant, GrantReply, LeaseCheckpoint, Revoke, RevokeReply, TTL_MS_MAX, TTL_MS_MIN,
};
pub use put::{Put, PutReply};
pub use set_access::SetAccess;
pub use set_full::SetFull;
pub use transaction::{DEPTH_MAX, STEPS_MAX, Step, StepReply, Transaction, TransactionReply};

/// The operation of a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Set a key, if all conditions hold.
    Put(
        Put,
        #[serde(deserialize_with = "packed::list")] Vec<Condition>,
    ),
    /// Delete keys, if all conditions hold.
    Delete(
        Delete,
        #[serde(deserialize_with = "packed::list")] Vec<Condition>,
    ),
    /// Execute several steps at one revision, depending on conditions.
    Transaction(Transaction),
    /// Grant a lease.
    Grant(Grant),
    /// End a lease.
    Revoke(Revoke),
    /// End leases that were not renewed. Only a leader proposes it.
    Expire(Expire),
    /// Discard old revisions.
    Compact(Compact),
    /// Raise the cluster version. Only a leader proposes it.
    SetClusterVersion(SetClusterVersion),
    /// Replace the users and what they may do.
    SetAccess(SetAccess),
    /// Record the remaining times of leases. Only a leader proposes it.
    LeaseCheckpoint(LeaseCheckpoint),
    /// Raise or disarm an alarm.
    SetAlarm(SetAlarm),
    /// Record that a write has found no space. Only a leader proposes it.
    SetFull(SetFull),
    /// A command of another state machine. It has an encoding of its own.
    #[serde(skip)]
    Custom(Custom),
}

/// The reply to a command. It is the same on every replica and for every retry.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommandReply {
    /// The session has answered, and not the store.
    Session(SessionReply),
    /// The state does not allow the command. Nothing has changed.
    Refused(Refusal),
    /// A condition is false. Nothing has changed.
    ConditionFailed {
        /// The current key-value of the first false condition, if its key exists.
        current: Option<KeyValue>,
        /// The revision of the store.
        revision: Revision,
    },
    /// The key was set.
    Put(PutReply),
    /// The keys were deleted, if there were any.
    Deleted(DeleteReply),
    /// The transaction was carried out.
    Transaction(TransactionReply),
    /// The lease is granted.
    Granted(GrantReply),
    /// The leases have ended.
    Revoked(RevokeReply),
    /// The history is compacted.
    Compacted(CompactReply),
    /// The cluster version in force.
    ClusterVersion(u16),
    /// What another state machine has replied to [`Operation::Custom`].
    Custom(#[serde(with = "packed::shared")] Bytes),
    /// The access document is replaced. Contains its new version.
    AccessSet(u64),
    /// The remaining times of leases are recorded.
    LeasesRecorded,
    /// The alarm is raised or disarmed.
    AlarmSet {
        /// False if it was already so.
        changed: bool,
    },
}

/// Why the state does not allow a valid command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
pub enum Refusal {
    /// The lease does not exist.
    #[error("there is no such lease")]
    NoSuchLease,
    /// The key does not exist, but its value or lease was to be kept.
    #[error("there is no such key")]
    NoSuchKey,
    /// The limit on leases is reached.
    #[error("the limit on leases is reached")]
    TooManyLeases,
    /// The revision does not exist yet.
    #[error("the revision does not exist yet")]
    FutureRevision,
    /// The key-values that the command keeps or returns exceed the limit of one reply.
    #[error(
        "nothing was changed: the key-values to keep or return exceed the limit of one reply (1 MiB); read them first, or change fewer keys at a time"
    )]
    ReplyTooLarge,
    /// The conditions and queries of a transaction visit too many keys.
    #[error(
        "nothing was changed, because a transaction can compare, sort or filter at most 10,000 keys, and compare at most 1,000 large values or 10 MB; read them first, and compare their revisions in the transaction"
    )]
    TooManyKeys,
    /// The command belongs to another state machine.
    #[error(
        "this cluster runs the key-value store, which does not know the commands of other programs"
    )]
    NotForStore,
    /// The user may not do this.
    #[error("{0}")]
    Forbidden(Denied),
    /// Somebody else has changed the access document.
    #[error("users and rights were changed by somebody else; their version is {version} now")]
    AccessChanged {
        /// The version in force.
        version: u64,
    },
    /// The access document lacks a user of the one before.
    #[error(
        "the new document lacks the user {0}; keep the name in `users`, or in `removed`, which is final"
    )]
    UserForgotten(String),
    /// The access document cannot be decoded.
    #[error("the access document cannot be decoded")]
    AccessUnreadable,
    /// The command would delete more than [`DELETED_MAX`](crate::DELETED_MAX) keys.
    #[error(
        "nothing was deleted, because at most 100,000 keys can be deleted at one revision; delete them without a transaction, conditions or previous values, as `raft-cli delete --prefix` and `etcdctl del --prefix` do"
    )]
    TooManyDeleted,
    /// The lease has [`DELETED_MAX`](crate::DELETED_MAX) keys, which are deleted when it ends.
    #[error("a lease can have at most 100,000 keys; grant another one for more")]
    LeaseFull,
    /// The queries of a transaction sort too many bytes of values.
    #[error(
        "nothing was changed, because a transaction can sort at most 1 MiB of values; read the keys first, and compare their revisions in the transaction"
    )]
    ValuesTooLarge,
    /// The chosen id is that of another lease.
    #[error("a lease with this id exists already")]
    LeaseExists,
    /// An alarm is raised.
    #[error("{0}")]
    Alarm(AlarmKind),
    /// The limit on alarms is reached.
    #[error("the limit on alarms is reached")]
    TooManyAlarms,
    /// The access document removes a user, and keeps it.
    #[error("the new document has the user {0} in `removed`; take it out of `users`")]
    UserNotRemoved(String),
}

impl From<Denied> for Refusal {
    /// The lease of another user looks as if it did not exist.
    fn from(denied: Denied) -> Self {
        match denied.action {
            DeniedAction::UseLease(_) => Self::NoSuchLease,
            _ => Self::Forbidden(denied),
        }
    }
}

impl CommandReply {
    /// Encodes the reply, when the command is applied. The client, retries and the state hash use
    /// these bytes.
    #[must_use]
    pub fn encode(&self) -> Encoded {
        packed::encode(self)
    }

    /// Whether an encoded reply is `Refused` or `ConditionFailed`.
    pub fn is_refusal(encoded: &Encoded) -> bool {
        /// The variant numbers of `Refused` and `ConditionFailed`.
        const REFUSALS: [u8; 2] = [1, 2];
        // An encoding begins with the number of its variant. Decoding all of it would take longer.
        let variant = encoded.chunks().next().and_then(|chunk| chunk.first());
        variant.is_some_and(|variant| REFUSALS.contains(variant))
    }

    /// Decodes the reply of the store, or returns that of the session.
    ///
    /// # Errors
    /// If another state machine has encoded the reply.
    pub fn of(outcome: &EntryReply) -> Result<Self, DecodeError> {
        match outcome {
            EntryReply::Session(reply) => Ok(Self::Session(*reply)),
            EntryReply::Machine(reply) => packed::unpack("reply", &reply.whole(), KEY_VALUES_MAX),
        }
    }
}

/// Where a command comes from.
#[derive(Clone, Copy)]
pub(super) struct Origin<'a> {
    /// The index of its log entry.
    pub(super) index: Index,
    /// The user who sent it. Empty for clients without TLS, and for what a leader proposes by
    /// itself.
    pub(super) user: &'a [u8],
}

/// The parts that every command implements.
trait Execute {
    /// The name in logs and traces.
    fn name(&self) -> &'static str;

    /// The affected keys, for logs and traces. None if they are not one range.
    fn keys(&self) -> Option<KeyRange> {
        None
    }

    /// Checks the limits of the fields, before the command is proposed.
    fn validate(&self) -> Result<(), RequestError>;

    /// Executes the command. All changes get one revision. A command that is refused must not
    /// change anything.
    fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply;

    /// Reads the values that [`execute`](Self::execute) would read, and changes nothing.
    fn fetch_values(&self, _: &Store, _: Fetch<'_>) {}

    /// The lowest cluster version that supports the command.
    fn cluster_version(&self) -> u16 {
        1
    }

    /// The total size of the keys and values that it writes, in bytes.
    fn bytes(&self) -> usize {
        0
    }
}

impl Operation {
    /// The command and its conditions.
    fn parts(&self) -> (&dyn Execute, &[Condition]) {
        match self {
            Self::Put(put, conditions) => (put, conditions),
            Self::Delete(delete, conditions) => (delete, conditions),
            Self::Transaction(transaction) => (transaction, &[]),
            Self::Grant(grant) => (grant, &[]),
            Self::Revoke(revoke) => (revoke, &[]),
            Self::Expire(expire) => (expire, &[]),
            Self::Compact(compact) => (compact, &[]),
            Self::SetClusterVersion(raise) => (raise, &[]),
            Self::SetAccess(set) => (set, &[]),
            Self::LeaseCheckpoint(checkpoint) => (checkpoint, &[]),
            Self::SetAlarm(set) => (set, &[]),
            Self::SetFull(set) => (set, &[]),
            Self::Custom(custom) => (custom, &[]),
        }
    }

    /// The name in logs and traces.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.parts().0.name()
    }

    /// The affected keys. None if they are not one range.
    #[must_use]
    pub fn keys(&self) -> Option<KeyRange> {
        self.parts().0.keys()
    }

    /// The lowest cluster version that supports the command.
    pub(crate) fn cluster_version(&self) -> u16 {
        self.parts().0.cluster_version()
    }

    /// The total size of the keys and values that it writes, in bytes.
    pub fn bytes(&self) -> usize {
        self.parts().0.bytes()
    }

    /// All puts that it may execute, in any branch.
    pub(crate) fn puts(&self) -> Vec<&Put> {
        match self {
            Self::Put(put, _) => vec![put],
            Self::Transaction(transaction) => transaction.puts(),
            _ => Vec::new(),
        }
    }

    /// The puts that the command would execute in this state. Empty if it would delete too, because
    /// that may free the space for them.
    pub(crate) fn puts_that_need_space(&self, store: &Store, fetch: Fetch<'_>) -> Vec<&Put> {
        match self {
            Self::Put(put, _) if self.check_conditions(store, fetch).is_none() => vec![put],
            Self::Transaction(transaction) => {
                let mut puts = Vec::new();
                for step in transaction.chosen_steps(store, fetch) {
                    match step {
                        Step::Put(put) => puts.push(put),
                        Step::Delete(_) => return Vec::new(),
                        Step::Get(_) | Step::Transaction(_) => {}
                    }
                }
                puts
            }
            _ => Vec::new(),
        }
    }

    /// Checks everything that does not depend on the state. Clients check it as well, because a
    /// node cannot even decode a command with far too many parts.
    pub fn validate(&self) -> Result<(), RequestError> {
        let (command, conditions) = self.parts();
        condition::validate(conditions)?;
        // Only transactions have a limit on the keys that they visit.
        if !conditions.iter().all(Condition::is_for_one_key) {
            return invalid("only the conditions of a transaction can be for a range of keys");
        }
        command.validate()
    }

    /// Executes the command, if all conditions are true.
    pub(super) fn execute(&self, store: &mut Store, origin: Origin<'_>) -> CommandReply {
        match self.check_conditions(store, &mut fetch_or_panic) {
            Some(reply) => reply,
            None => self.parts().0.execute(store, origin),
        }
    }

    /// Reads the values that [`execute`](Self::execute) would read, and changes nothing.
    pub(super) fn fetch_values(&self, store: &Store, fetch: Fetch<'_>) {
        if self.check_conditions(store, fetch).is_none() {
            self.parts().0.fetch_values(store, fetch);
        }
    }

    /// Returns the reply if the conditions prevent the command.
    fn check_conditions(&self, store: &Store, fetch: Fetch<'_>) -> Option<CommandReply> {
        let conditions = self.parts().1;
        let visits = conditions.iter().map(|it| store.visited_by_condition(it));
        if visits.sum::<usize>() > transaction::VISITED_MAX {
            return Some(CommandReply::Refused(Refusal::TooManyKeys));
        }
        let failed = store.first_failed(conditions, fetch)?;
        // Return the current item, so that the client can decide what to do without another read.
        let current = store.keys.item(failed.keys.start());
        Some(CommandReply::ConditionFailed {
            current: current.map(|item| item.to_key_value(fetch)),
            revision: store.revision,
        })
    }
}
