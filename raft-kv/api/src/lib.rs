//! The requests of clients and the replies of nodes. The commands are in `command/`, one file each.
//!
//! These types are sent as they are. A change of a field changes the format that `wire_format.rs`
//! specifies.

pub mod base64;
mod coordination;
mod file_check;
mod reply;
mod status;
mod text;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::range_ends::{End, range_ends};
use crate::wire::packed;

pub use crate::SessionReply;
pub use crate::access::{
    Access, AccessToken, Denied, DeniedAction, KeyGrant, Rights, Role, User, WouldRefuse,
};
pub use crate::command::{
    Alarm, AlarmKind, CONDITIONS_MAX, CommandReply, Compact, CompactReply, Condition, Custom,
    DEPTH_MAX, Delete, DeleteReply, Expire, Field, Grant, GrantReply, LeaseCheckpoint, Operation,
    Put, PutReply, Refusal, Relation, Revoke, RevokeReply, STEPS_MAX, SetAccess, SetAlarm,
    SetClusterVersion, SetFull, Step, StepReply, TTL_MS_MAX, TTL_MS_MIN, Transaction,
    TransactionReply,
};
pub use crate::limits::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
pub use crate::range_set::RangeSet;
pub use coordination::{
    Change, Event, LeaseInfo, LeaseReply, LeaseRequest, RevisionError, Token, Watch, WatchReply,
};
pub use file_check::{DamagedFile, FileCheck, FileKind};
pub use reply::{AccessReply, BackupChunk, Header, LeaderHint, Reply, RequestError, Response};
pub use status::{
    Activity, CERTIFICATES_UNUSED, DISK_HANGS, DISK_IS_FULL, FILE_DAMAGED, MemberAddresses,
    MemberStatus, NodeStatus, QuotaUse, Readability, TASK_FAILED, days_until, ends_in,
    state_percent,
};
pub use text::{bytes_text, counted, escape, escape_json, host_of};

/// The number of a change to the store. An empty store has revision 1. Each command that changes
/// something raises it by one.
pub type Revision = u64;
/// The id of a session: the log index of the entry that registered it. 0 is none.
pub type SessionId = u64;
/// The id of a lease: usually the log index of the entry that granted it. 0 is none.
pub type LeaseId = u64;

/// A command as the log holds it: an operation, with the numbers that make a retry safe. See
/// [`Sessions`](crate::Sessions).
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// The session it belongs to; 0 for a command that opens one, and for those that a leader
    /// proposes by itself.
    pub session: SessionId,
    /// Its number within the session, from 1. A retry has the same number, and the command is
    /// applied once.
    pub sequence: u64,
    /// The client has the replies to all commands below this number, so they can be discarded.
    pub first_outstanding: u64,
    /// The user who sends it. Empty for clients without TLS, and for what leaders propose by
    /// themselves.
    pub principal: Bytes,
    /// What to do. None: if `session` is not 0, end it. If it is 0, open one, or hash the state if
    /// `sequence` is not 0.
    pub operation: Option<Operation>,
}

impl Command {
    /// Opens a session. The reply is [`SessionReply::Registered`].
    #[must_use]
    pub fn register_session() -> Self {
        Self::end_session(0)
    }

    /// The name of the command in logs and traces.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match (&self.operation, self.session) {
            (Some(operation), _) => operation.name(),
            (None, 0) if self.sequence > 0 => "hash_state",
            (None, 0) => "register_session",
            (None, _) => "end_session",
        }
    }

    /// Lets every replica hash its whole state. The reply is [`SessionReply::Hashed`].
    #[must_use]
    pub fn hash_state() -> Self {
        Self {
            sequence: 1,
            ..Self::register_session()
        }
    }

    /// Ends a session.
    #[must_use]
    pub fn end_session(session: SessionId) -> Self {
        Self {
            session,
            sequence: 0,
            first_outstanding: 0,
            principal: Bytes::new(),
            operation: None,
        }
    }
}

/// Keys, in byte order.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum KeyRange {
    /// One key.
    Key(#[serde(with = "packed::shared")] Bytes),
    /// All keys with this prefix; all keys if it is empty.
    Prefix(Bytes),
    /// All keys from the first (inclusive) to the second (exclusive). Without a second, to the last
    /// key.
    Range(Bytes, Option<Bytes>),
}

impl<K: Into<Bytes>> From<K> for KeyRange {
    /// The range with only this key.
    fn from(key: K) -> Self {
        Self::Key(key.into())
    }
}

impl KeyRange {
    /// Whether a key is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Key(one) => one == key,
            Self::Prefix(prefix) => key.starts_with(prefix),
            Self::Range(from, to) => **from <= *key && to.as_ref().is_none_or(|to| *key < **to),
        }
    }

    /// The lowest key that can be in the range.
    #[must_use]
    pub fn start(&self) -> &Bytes {
        let (Self::Key(start) | Self::Prefix(start) | Self::Range(start, _)) = self;
        start
    }

    /// The first key, and the first key after the range, if there is one. None if no key can be in
    /// the range.
    #[must_use]
    pub fn bounds(&self) -> Option<(Bytes, Option<Bytes>)> {
        let to = range_ends(self)?.to.map(End::to_bytes);
        Some((self.start().clone(), to))
    }

    /// The rest of the range, after a query that did not return all keys. `last` is the last key
    /// that it returned, and `reverse` the order of the query.
    #[must_use]
    pub fn after(&self, last: &[u8], reverse: bool) -> Self {
        let Some(ends) = range_ends(self) else {
            return self.clone();
        };
        // The query has returned the last keys, so the rest is at the start.
        if reverse {
            let from = Bytes::copy_from_slice(ends.from);
            return Self::Range(from, Some(Bytes::copy_from_slice(last)));
        }
        // The next possible key has an additional zero byte.
        let next = [last, &[0]].concat();
        Self::Range(next.into(), ends.to.map(End::to_bytes))
    }

    /// Copies the keys. Those of a request are slices of its frame, and keep all of it in memory.
    pub fn copied(&self) -> Self {
        let copy = |key: &Bytes| Bytes::copy_from_slice(key);
        match self {
            Self::Key(key) => Self::Key(copy(key)),
            Self::Prefix(prefix) => Self::Prefix(copy(prefix)),
            Self::Range(from, to) => Self::Range(copy(from), to.as_ref().map(copy)),
        }
    }
}

/// A key with its value and its numbers.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    /// The key.
    #[serde(with = "packed::shared")]
    pub key: Bytes,
    /// The value; empty if only keys were asked for.
    #[serde(with = "packed::shared")]
    pub value: Bytes,
    /// The revision that created the key.
    pub create_revision: Revision,
    /// The revision that last changed the key.
    pub mod_revision: Revision,
    /// How many times the key was written since it was created: 1 at creation.
    pub version: u64,
    /// The lease that the key is bound to; 0 for none.
    pub lease: LeaseId,
}

/// A read of a range of keys. The bounds are applied first, then the order, then the limit.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Query {
    /// The keys to read.
    pub keys: KeyRange,
    /// The most keys to return; 0 for as many as fit into one reply.
    pub limit: u64,
    /// Leaves out the values.
    pub keys_only: bool,
    /// Returns only the number of keys in the range. It ignores the bounds.
    pub count_only: bool,
    /// The field to sort by. Keys with equal fields are in ascending order, also with `reverse`.
    pub sort_by: SortBy,
    /// Sorts in descending order.
    pub reverse: bool,
    /// The lowest create revision; 0 for no bound.
    pub min_create_revision: Revision,
    /// The highest create revision; 0 for no bound.
    pub max_create_revision: Revision,
    /// The lowest mod revision; 0 for no bound.
    pub min_mod_revision: Revision,
    /// The highest mod revision; 0 for no bound.
    pub max_mod_revision: Revision,
    /// Reads the state right after this revision; 0 for the newest.
    pub revision: Revision,
}

impl Query {
    /// Reads all of a range as it is now, in key order.
    #[must_use]
    pub fn new(keys: KeyRange) -> Self {
        Self {
            keys,
            limit: 0,
            keys_only: false,
            count_only: false,
            sort_by: SortBy::Key,
            reverse: false,
            min_create_revision: 0,
            max_create_revision: 0,
            min_mod_revision: 0,
            max_mod_revision: 0,
            revision: 0,
        }
    }
}

/// The field that a query sorts by.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SortBy {
    /// The key, byte by byte.
    Key,
    /// The revision that created the key.
    CreateRevision,
    /// The revision that last changed the key.
    ModRevision,
    /// The number of writes since the key was created.
    Version,
    /// The value, byte by byte.
    Value,
}

/// The keys that a query has found.
#[derive(Clone, PartialEq, Eq, Default, Debug, Serialize, Deserialize)]
pub struct QueryReply {
    /// The keys.
    #[serde(deserialize_with = "packed::list")]
    pub kvs: Vec<KeyValue>,
    /// The number of keys in the range, whatever the bounds and the limit.
    pub count: u64,
    /// Whether a limit left out keys.
    pub more: bool,
}

/// A client's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Request {
    /// Replicate a command and apply it.
    Write(Command),
    /// Read keys.
    Read {
        /// The keys to read.
        query: Query,
        /// Whether to read the current state of this node, which may be old. Otherwise the leader
        /// answers, and the read is linearizable.
        stale: bool,
        /// Wait until this node has applied this index; 0 to answer at once.
        min_applied: u64,
    },
    /// Describe this node and, if it leads, the others.
    Status,
    /// Change the membership, or transfer leadership.
    Admin(Admin),
    /// Send a chunk of a backup. A client requests the chunks in order, and may repeat the last
    /// request.
    Backup {
        /// The id of the backup. 0 to start a new one, which contains all writes that were
        /// acknowledged before.
        id: u64,
        /// The offset of the chunk in the backup file, in bytes.
        offset: u64,
        /// For a new backup: the revision of an earlier one, whose keys it leaves out. 0 for all
        /// keys.
        base: Revision,
    },
    /// Read or renew leases, linearizably.
    Lease(LeaseRequest),
    /// Watch keys. The node sends [`Reply::Watch`] repeatedly, until an error, [`Request::Unwatch`]
    /// or the end of the connection ends the watch.
    Watch(Watch),
    /// End a watch of this connection. The last message of the watch is [`WatchReply::Ended`].
    Unwatch {
        /// The request id of the watch.
        request: u64,
    },
    /// Read the users and what they may do, linearizably.
    Access,
    /// Ask for the progress of a watch of this connection. When the node has applied `revision`, it
    /// sends [`WatchReply::Progress`], unless the watch is behind. There is no other answer.
    WatchProgress {
        /// The request id of the watch.
        request: u64,
        /// The least revision of the progress.
        revision: Revision,
    },
    /// Execute a transaction that [only reads](Transaction::is_read_only), without a log entry.
    ReadTransaction {
        /// The transaction.
        transaction: Transaction,
        /// As in [`Request::Read`].
        stale: bool,
        /// As in [`Request::Read`].
        min_applied: u64,
    },
}

/// The longest pause of replacements: a day.
pub const PAUSE_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// An operator's request to the leader. Only one change runs at a time. A request that is already
/// fulfilled changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Admin {
    /// Add the node at this address. It must have this id and not belong to another cluster. It
    /// becomes a learner. With `voter`, the leader promotes it when it has caught up. It replaces a
    /// member with the same id that lost its disk. Only `force` replaces a member that still
    /// answers.
    ///
    /// If no node answers there, the member is [unstarted](MemberStatus::is_unstarted) until one
    /// does. It replaces no other member then.
    AddMember {
        /// The id of the node; 0 for whichever node answers at the address, or else a new one.
        id: u64,
        /// The address at which the other nodes reach it.
        address: String,
        /// Whether it becomes a voter.
        voter: bool,
        /// Whether it becomes a standby. Not together with `voter`.
        standby: bool,
        /// Whether to replace a member that answers.
        force: bool,
    },
    /// Promote a learner to a voter as soon as it has caught up.
    PromoteMember {
        /// The id of the learner.
        id: u64,
    },
    /// Change the address of a member. The member must answer at the new address, unless `force` is
    /// set.
    UpdateMember {
        /// The id of the member.
        id: u64,
        /// The new address.
        address: String,
        /// Whether to change it even if the member does not answer there.
        force: bool,
    },
    /// Remove a member.
    RemoveMember {
        /// The id of the member.
        id: u64,
        /// Whether to remove it even if fewer than a majority of the remaining voters answer now.
        force: bool,
    },
    /// Transfer leadership.
    TransferLeadership {
        /// The id of the next leader; 0 to let the leader choose.
        to: u64,
    },
    /// Let every member hash its whole state after the same log entry, to compare them.
    HashState,
    /// Make a learner a standby, or an ordinary learner again. The leader replaces a dead voter by
    /// a standby.
    SetStandby {
        /// The id of the learner.
        id: u64,
        /// Whether it is a standby afterwards.
        standby: bool,
    },
    /// Replace no dead voter for a time. It takes the place of an earlier pause.
    PauseReplacements {
        /// The time from now on, at most [`PAUSE_MS_MAX`]; 0 to end a pause.
        pause_ms: u64,
    },
    /// Report on the last check of the node's files that an operator has started. Unlike the other
    /// requests, this one is for the node that receives it, which need not lead.
    CheckFiles {
        /// Whether to start a check first, unless one is in progress.
        start: bool,
    },
}

/// The result of an operator's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AdminReply {
    /// The membership after the request.
    Members {
        /// Whether the request changed it.
        changed: bool,
        /// All members.
        #[serde(deserialize_with = "packed::list")]
        members: Vec<MemberStatus>,
    },
    /// The leader is transferring leadership, and accepts no writes meanwhile. The status of the
    /// next leader shows whether it succeeded.
    Transferring {
        /// The id of the next leader.
        to: u64,
    },
    /// Each member hashes its state after this log entry, as soon as it has applied it. Its status
    /// shows the hash ([`NodeStatus::hashes`]).
    Hashing {
        /// The log index.
        at: u64,
    },
    /// The last check of the files. None if no operator has started one since the node's start.
    FileCheck(Option<FileCheck>),
}

/// Formats only the length of a value. Values do not belong in logs.
pub(crate) struct Hidden<'a>(pub(crate) &'a Bytes);

impl fmt::Debug for Hidden<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "[{} bytes]", self.0.len())
    }
}

impl KeyValue {
    /// Whether a compaction has left only the key. That happens to the previous key-values in the
    /// [events](Event) of the compacted revision.
    #[must_use]
    pub fn is_compacted(&self) -> bool {
        self.mod_revision == 0
    }
}

impl fmt::Debug for KeyValue {
    /// Formats only the length of the value.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyValue")
            .field("key", &self.key)
            .field("value", &Hidden(&self.value))
            .field("create_revision", &self.create_revision)
            .field("mod_revision", &self.mod_revision)
            .field("version", &self.version)
            .field("lease", &self.lease)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_continues_after_its_last_key() {
        let range = |from: &'static str, to: Option<&'static str>| {
            KeyRange::Range(from.into(), to.map(Bytes::from))
        };
        let all = KeyRange::Prefix(Bytes::new());
        let rest = all.after(b"k", false);
        assert_eq!(rest, range("k\0", None));
        assert_eq!(rest.after(b"m", true), range("k\0", Some("m")));
        let prefix = KeyRange::Prefix("ab".into());
        assert_eq!(prefix.after(b"abc", false), range("abc\0", Some("ac")));
        assert_eq!(prefix.after(b"abc", true), range("ab", Some("abc")));
    }
}
