//! The commands of the key-value store. Each command has a file with its fields, their limits and
//! its reply. `raft-kv-state` executes the command in a file of the same name.
//!
//! To add a command, write its file, and add it to [`Operation`] and to
//! `Operation::command_and_conditions`. A new reply needs a variant in `reply.rs`.

mod alarm;
mod cluster_version;
mod compact;
mod condition;
mod delete;
mod lease;
mod put;
mod reply;
mod set_access;
mod set_full;
mod transaction;

use bytes::Bytes;
use raft_node_protocol::LogOperation;
use serde::{Deserialize, Serialize};

use crate::limits::invalid_request;
use crate::wire::{DecodeError, packed};
use crate::{KeyRange, RequestError};

pub use alarm::SetAlarm;
pub use cluster_version::{CLUSTER_VERSION_MAX, SetClusterVersion};
pub use compact::{Compact, CompactReply};
pub use condition::{CONDITIONS_MAX, Condition, Field, Relation};
pub use delete::{Delete, DeleteReply};
pub use lease::{
    Expire, Grant, GrantReply, LeaseCheckpoint, Revoke, RevokeReply, TTL_MS_MAX, TTL_MS_MIN,
};
pub use put::{Put, PutReply};
pub use reply::{CommandReply, Rejection};
pub use set_access::SetAccess;
pub use set_full::SetFull;
pub use transaction::{
    DEPTH_MAX, PARTS_MAX, STEPS_MAX, Step, StepReply, Transaction, TransactionReply,
};

/// The operation that a command in the Raft log applies to the store.
// The log holds encoded operations, so the order of the variants must not change.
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
    /// Revoke a lease.
    Revoke(Revoke),
    /// Expire leases that were not renewed. Only a leader proposes it.
    Expire(Expire),
    /// Discard old revisions.
    Compact(Compact),
    /// Upgrade the cluster version. Only a leader proposes it.
    SetClusterVersion(SetClusterVersion),
    /// Replace the users, roles and permissions.
    SetAccess(SetAccess),
    /// Record the remaining times of leases. Only a leader proposes it.
    LeaseCheckpoint(LeaseCheckpoint),
    /// Raise or disarm an alarm.
    SetAlarm(SetAlarm),
    /// Record that a write would have exceeded the storage quota. Only a leader proposes it.
    SetFull(SetFull),
}

/// The properties of a command that do not depend on the store's state: its name, keys, size and
/// validity.
trait DescribeCommand {
    /// The command's name in logs and traces.
    fn name(&self) -> &'static str;

    /// The affected keys, for logs and traces. None if they are not one range.
    fn keys(&self) -> Option<KeyRange> {
        None
    }

    /// Checks the limits of the fields, before the command is proposed.
    fn validate(&self) -> Result<(), RequestError>;

    /// The total size of the keys and values that the command writes, in bytes.
    fn bytes(&self) -> usize {
        0
    }
}

impl Operation {
    /// Splits the operation into its command and the conditions that guard it.
    fn command_and_conditions(&self) -> (&dyn DescribeCommand, &[Condition]) {
        match self {
            Self::Put(put, conditions) => (put, conditions),
            Self::Delete(delete, conditions) => (delete, conditions),
            Self::Transaction(transaction) => (transaction, &[]),
            Self::Grant(grant) => (grant, &[]),
            Self::Revoke(revoke) => (revoke, &[]),
            Self::Expire(expire) => (expire, &[]),
            Self::Compact(compact) => (compact, &[]),
            Self::SetClusterVersion(upgrade) => (upgrade, &[]),
            Self::SetAccess(set) => (set, &[]),
            Self::LeaseCheckpoint(checkpoint) => (checkpoint, &[]),
            Self::SetAlarm(set) => (set, &[]),
            Self::SetFull(set) => (set, &[]),
        }
    }

    /// The conditions of a put or a delete. A transaction has its own.
    #[must_use]
    pub fn conditions(&self) -> &[Condition] {
        self.command_and_conditions().1
    }

    /// The command's name in logs and traces.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.command_and_conditions().0.name()
    }

    /// The keys that the operation affects. `None` if they are not one range.
    #[must_use]
    pub fn keys(&self) -> Option<KeyRange> {
        self.command_and_conditions().0.keys()
    }

    /// The lowest cluster version that supports the command.
    pub fn cluster_version(&self) -> u16 {
        // Give each new command a new cluster version here, because members of an older release
        // stop at a command that they cannot decode.
        match self {
            Self::Put(..)
            | Self::Delete(..)
            | Self::Transaction(_)
            | Self::Grant(_)
            | Self::Revoke(_)
            | Self::Expire(_)
            | Self::Compact(_)
            | Self::SetClusterVersion(_)
            | Self::SetAccess(_)
            | Self::LeaseCheckpoint(_)
            | Self::SetAlarm(_)
            | Self::SetFull(_) => 1,
        }
    }

    /// The total size of the keys and values that the operation writes, in bytes.
    pub fn bytes(&self) -> usize {
        self.command_and_conditions().0.bytes()
    }

    /// Validates everything about the operation that does not depend on the state. Clients validate
    /// it as well, because a node cannot even decode a command with far too many conditions or
    /// steps.
    pub fn validate(&self) -> Result<(), RequestError> {
        let (command, conditions) = self.command_and_conditions();
        condition::validate(conditions)?;
        // Reject conditions on key ranges, because only transactions limit how many keys they
        // visit.
        if !conditions.iter().all(Condition::is_for_one_key) {
            return invalid_request(
                "only the conditions of a transaction can be for a range of keys",
            );
        }
        if conditions.iter().any(Condition::searches_history) {
            return invalid_request(
                "only the conditions of a transaction can compare the last change",
            );
        }
        command.validate()
    }
}

impl LogOperation for Operation {
    fn name(&self) -> &'static str {
        Self::name(self)
    }

    fn cluster_version(&self) -> u16 {
        Self::cluster_version(self)
    }

    fn data_bytes(&self) -> usize {
        Self::bytes(self)
    }

    fn encode(&self, out: Vec<u8>) -> Vec<Bytes> {
        packed::pack(out, self)
    }

    fn decode(cluster_version: u16, bytes: Bytes) -> Result<Self, DecodeError> {
        let what = "command";
        match packed::unpack::<Self>(what, &bytes, PARTS_MAX) {
            // Reject a header that understates the cluster version. The leader admits commands by
            // their headers, and this one would stop all members of an older release.
            Ok(operation) if operation.cluster_version() > cluster_version => {
                let detail = "it needs a newer cluster version than its header says";
                Err(DecodeError::Malformed { what, detail })
            }
            Err(_) if cluster_version > CLUSTER_VERSION_MAX => Err(DecodeError::NewerCommand {
                needed: cluster_version,
                supported: CLUSTER_VERSION_MAX,
            }),
            decoded => decoded,
        }
    }
}
