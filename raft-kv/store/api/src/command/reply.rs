//! The replies to commands, and the reasons why the store rejects a command.

use raft_node_protocol::Protocol;
use serde::{Deserialize, Serialize};

use super::{CompactReply, DeleteReply, GrantReply, PutReply, RevokeReply, TransactionReply};
use crate::wire::{DecodeError, Encoded, packed};
use crate::{AlarmKind, Denied, DeniedAction, KeyValue, Kv, Revision};

/// The reply to a command. It is the same on every replica and for every retry.
// Snapshots hold encoded replies, so the order of the variants must not change.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CommandReply {
    /// The remaining times of leases are recorded.
    LeasesRecorded,
    /// The store has rejected the command in its current state. Nothing has changed.
    Rejected(Rejection),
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
    /// The transaction was executed.
    Transaction(TransactionReply),
    /// The lease is granted.
    Granted(GrantReply),
    /// The leases were revoked or have expired.
    Revoked(RevokeReply),
    /// The history is compacted.
    Compacted(CompactReply),
    /// The cluster version after a [`SetClusterVersion`](crate::SetClusterVersion) command.
    ClusterVersion(u16),
    /// The alarm is raised or disarmed.
    AlarmSet {
        /// False if the alarm was already in the requested state.
        changed: bool,
    },
    /// The access document is replaced. Contains its new version.
    AccessSet(u64),
}

/// Why the store rejected a valid command in its current state.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize, thiserror::Error)]
#[non_exhaustive]
pub enum Rejection {
    /// The lease does not exist.
    #[error("there is no such lease")]
    NoSuchLease,
    /// A put with `keep_value` or `keep_lease` names a key that does not exist.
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
        "nothing was changed, because a transaction can compare, sort or filter at most 10,000 keys, and compare at most 1,000 large values or 10 MB; read them first, and compare their revisions in the transaction; for the same reason, a lock has at most 10,000 waiters"
    )]
    TooManyKeys,
    /// Permission denied.
    #[error("{0}")]
    Forbidden(Denied),
    /// Another client has changed the access document since the expected version.
    #[error("another client has changed users or permissions; their version is {version} now")]
    AccessChanged {
        /// The current version of the access document.
        version: u64,
    },
    /// The new access document omits a user of the previous document.
    #[error(
        "the new document lacks the user {0}; keep the name in `users`, or in `removed`, which is final"
    )]
    UserForgotten(String),
    /// The access document cannot be decoded.
    #[error("the access document cannot be decoded")]
    AccessUnreadable,
    /// The command would delete more than [`DELETED_MAX`](crate::DELETED_MAX) keys.
    #[error(
        "nothing was deleted, because one request can delete at most 500,000 keys (100,000 at cluster version 1); delete smaller ranges"
    )]
    TooManyDeleted,
    /// The lease already has the maximum of [`LEASE_KEYS_MAX`](crate::LEASE_KEYS_MAX) keys.
    #[error("a lease can have at most 100,000 keys; grant another one for more")]
    LeaseFull,
    /// The queries of a transaction sort too many bytes of values.
    #[error(
        "nothing was changed, because a transaction can sort at most 1 MiB of values; read the keys first, and compare their revisions in the transaction"
    )]
    ValuesTooLarge,
    /// Another lease already has the chosen id.
    #[error("a lease with this id exists already")]
    LeaseExists,
    /// A raised alarm blocks the command.
    #[error("{0}")]
    Alarm(AlarmKind),
    /// The limit on alarms is reached.
    #[error("the limit on alarms is reached")]
    TooManyAlarms,
    /// The access document lists a name both as a user and as a removed user.
    #[error("the new document has the user {0} in `removed`; take it out of `users`")]
    UserNotRemoved(String),
}

impl From<Denied> for Rejection {
    /// Converts a permission denial to a rejection. Another user's lease is reported as missing,
    /// and every other denial as forbidden.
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

    /// Whether an encoded reply is `Rejected` or `ConditionFailed`.
    pub fn is_rejection(encoded: &Encoded) -> bool {
        /// The variant numbers of `Rejected` and `ConditionFailed`.
        const REJECTION_VARIANTS: [u8; 2] = [1, 2];
        // Read only the variant number in the first byte, which is faster than decoding the reply.
        let variant = encoded.chunks().next().and_then(|chunk| chunk.first());
        variant.is_some_and(|variant| REJECTION_VARIANTS.contains(variant))
    }

    /// Decodes a reply that the store has encoded.
    ///
    /// # Errors
    /// If another state machine has encoded the reply.
    pub fn decode(encoded: &Encoded) -> Result<Self, DecodeError> {
        Kv::decode_output(encoded.whole())
    }
}
