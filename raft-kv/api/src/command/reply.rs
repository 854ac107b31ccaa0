//! The replies to commands.

use std::fmt;

use raft_node_protocol::Protocol;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{CompactReply, DeleteReply, GrantReply, PutReply, RevokeReply, TransactionReply};
use crate::wire::{DecodeError, Encoded, packed};
use crate::{AlarmKind, Denied, DeniedAction, KeyValue, Kv, Revision};

/// The reply to a command. It is the same on every replica and for every retry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum CommandReply {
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
#[non_exhaustive]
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
        "nothing was deleted, because at most 100,000 keys can be deleted at one revision; delete them without a transaction, conditions or previous values"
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

    /// Decodes the output of the store.
    ///
    /// # Errors
    /// If another state machine has encoded it.
    pub fn decode(encoded: &Encoded) -> Result<Self, DecodeError> {
        Kv::decode_output(encoded.whole())
    }
}

/// The number of the variant, then its fields. Snapshots hold encoded replies, so the numbers must
/// not change. A derived encoding could not leave out 0 and 10, which are unused.
impl Serialize for CommandReply {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Refused(reply) => (1_u32, reply).serialize(out),
            Self::ConditionFailed { current, revision } => {
                (2_u32, (current, revision)).serialize(out)
            }
            Self::Put(reply) => (3_u32, reply).serialize(out),
            Self::Deleted(reply) => (4_u32, reply).serialize(out),
            Self::Transaction(reply) => (5_u32, reply).serialize(out),
            Self::Granted(reply) => (6_u32, reply).serialize(out),
            Self::Revoked(reply) => (7_u32, reply).serialize(out),
            Self::Compacted(reply) => (8_u32, reply).serialize(out),
            Self::ClusterVersion(reply) => (9_u32, reply).serialize(out),
            Self::AccessSet(reply) => (11_u32, reply).serialize(out),
            Self::LeasesRecorded => (12_u32, ()).serialize(out),
            Self::AlarmSet { changed } => (13_u32, changed).serialize(out),
        }
    }
}

impl<'a> Deserialize<'a> for CommandReply {
    fn deserialize<D: Deserializer<'a>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_tuple(2, Numbered)
    }
}

/// Decodes a [`CommandReply`].
struct Numbered;

impl<'a> Visitor<'a> for Numbered {
    type Value = CommandReply;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the number of a reply, and its fields")
    }

    fn visit_seq<A: SeqAccess<'a>>(self, mut from: A) -> Result<CommandReply, A::Error> {
        let number: u32 = next(&mut from)?;
        Ok(match number {
            1 => CommandReply::Refused(next(&mut from)?),
            2 => {
                let (current, revision) = next(&mut from)?;
                CommandReply::ConditionFailed { current, revision }
            }
            3 => CommandReply::Put(next(&mut from)?),
            4 => CommandReply::Deleted(next(&mut from)?),
            5 => CommandReply::Transaction(next(&mut from)?),
            6 => CommandReply::Granted(next(&mut from)?),
            7 => CommandReply::Revoked(next(&mut from)?),
            8 => CommandReply::Compacted(next(&mut from)?),
            9 => CommandReply::ClusterVersion(next(&mut from)?),
            11 => CommandReply::AccessSet(next(&mut from)?),
            12 => next(&mut from).map(|()| CommandReply::LeasesRecorded)?,
            13 => CommandReply::AlarmSet {
                changed: next(&mut from)?,
            },
            _ => return Err(A::Error::custom("an unknown reply")),
        })
    }
}

fn next<'a, A: SeqAccess<'a>, T: Deserialize<'a>>(from: &mut A) -> Result<T, A::Error> {
    let element = from.next_element()?;
    element.ok_or_else(|| A::Error::custom("a reply without its fields"))
}
