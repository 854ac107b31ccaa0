//! The requests and replies for leases and watches, and the events that a watch reports.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::wire::packed;
use crate::{KeyRange, KeyValue, LeaseId, Revision};

/// A fencing token: the create revision of the key that holds a lock. Each holder has a higher
/// token than those before it, so a system that remembers the highest token can reject requests
/// from former holders.
pub type Token = Revision;

/// A lease. The keys that are bound to it are deleted when it expires or is revoked.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[non_exhaustive]
pub struct LeaseInfo {
    /// The id of the lease.
    pub lease: LeaseId,
    /// The time to live (TTL), in milliseconds. Each renewal restarts it.
    pub ttl_ms: u64,
    /// The remaining time, in milliseconds. Only the leader knows it. 0 if the lease is about to
    /// expire.
    pub remaining_ms: Option<u64>,
    /// The keys that are bound to the lease, in byte order.
    #[serde(deserialize_with = "packed::list")]
    pub keys: Vec<Bytes>,
    /// Whether the lease has more keys than fit into one reply (1 MiB). To get the rest, repeat the
    /// request with the last key in `after`.
    pub more: bool,
}

/// All changes of watched keys at one revision.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The revision of the changes.
    pub revision: Revision,
    /// The events, one for each changed key.
    #[serde(deserialize_with = "packed::list")]
    pub events: Vec<Event>,
}

/// A watch event: the put or deletion of one key.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Event {
    /// A key was set.
    Put {
        /// The new key-value.
        kv: KeyValue,
        /// The previous key-value, if it was requested and the key existed. None if the history is
        /// compacted at the revision of the event.
        previous: Option<KeyValue>,
    },
    /// A key was deleted, by a client or because its lease expired or was revoked.
    Deleted {
        /// The deleted key-value. Its value is empty if previous key-values were not requested.
        /// It has [only the key](KeyValue::is_compacted) if the history is compacted at the
        /// revision of the event.
        previous: KeyValue,
    },
}

impl Event {
    /// The key that was set or deleted.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        let (Self::Put { kv, .. } | Self::Deleted { previous: kv }) = self;
        &kv.key
    }
}

/// A request to read or renew leases. The leader serves it like a linearizable read.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LeaseRequest {
    /// Read a lease's time to live and keys.
    Info {
        /// The lease to read.
        lease: LeaseId,
        /// List only the keys after this key, for pagination. If empty, list all keys.
        after: Bytes,
    },
    /// List the leases.
    List {
        /// List only the leases with a higher id, for pagination.
        after: LeaseId,
        /// The maximum number of leases to list; 0 for as many as fit into one reply.
        limit: u64,
    },
    /// Renew a lease: its time to live starts again. A client that relies on the lease must count
    /// the time from its *request*, and subtract a margin for the difference between its clock and
    /// the leader's.
    KeepAlive {
        /// The lease to renew.
        lease: LeaseId,
    },
}

impl LeaseRequest {
    /// Creates a request for the time to live of a lease. It skips the keys of the lease, except
    /// those that begin with four bytes of `0xff`.
    #[must_use]
    pub fn time_to_live(lease: LeaseId) -> Self {
        let after = Bytes::from_static(&[0xff; 4]);
        Self::Info { lease, after }
    }
}

/// The reply to a [`LeaseRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum LeaseReply {
    /// The requested lease, or `None` if it does not exist.
    Info(Option<LeaseInfo>),
    /// Leases, in the order of their ids.
    List {
        /// The id and the time to live in milliseconds of each lease.
        #[serde(deserialize_with = "packed::list")]
        leases: Vec<(LeaseId, u64)>,
        /// Whether more leases exist than the limit or the size of a reply allowed.
        more: bool,
    },
    /// The lease was renewed.
    KeptAlive {
        /// The lease's time to live, in milliseconds.
        ttl_ms: u64,
    },
}

/// A request to watch keys.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Watch {
    /// The keys to watch.
    pub keys: KeyRange,
    /// The first revision to report. It may be in the future. 0 for the next revision of the
    /// responding node.
    pub from: Revision,
    /// Whether to report the previous key-values, too.
    pub want_previous: bool,
}

/// The keys of a watch that its client cares about: those with a create revision in this range.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CreateRevisions {
    /// The lowest create revision.
    pub min: Revision,
    /// The highest create revision.
    pub max: Revision,
}

impl CreateRevisions {
    /// Whether an event may concern such a key. It shows a key that was replaced by a new one only
    /// if the watch reports previous key-values.
    #[must_use]
    pub fn concern(self, event: &Event) -> bool {
        let is_included = |kv: &KeyValue| {
            kv.is_compacted() || (self.min..=self.max).contains(&kv.create_revision)
        };
        match event {
            Event::Put { kv, previous } => is_included(kv) || previous.iter().any(is_included),
            Event::Deleted { previous } => is_included(previous),
        }
    }
}

/// A message that a node sends on a watch stream.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum WatchReply {
    /// Changes in the order of their revisions. Each is reported once.
    Changes {
        /// The changes, grouped by revision.
        #[serde(deserialize_with = "packed::list")]
        changes: Vec<Change>,
        /// Whether the last revision did not fit into this message. The next message continues it.
        unfinished: bool,
    },
    /// All changes up to a revision have been reported. A client can continue the watch after it.
    Progress {
        /// The revision up to which all changes have been reported.
        revision: Revision,
    },
    /// The watch has ended, because the client cancelled it or the node is stopping. In the second
    /// case, continue the watch on another node.
    Ended,
    /// The node has accepted the watch. This is its first message.
    Started,
    /// [`Progress`](Self::Progress) for several watches of the connection. It has the request id
    /// of the first of these watches.
    SharedProgress {
        /// The revision up to which all changes have been reported.
        revision: Revision,
        /// The request ids of the watches that have reached the revision.
        #[serde(deserialize_with = "packed::list")]
        watches: Vec<u64>,
    },
}

/// Why a revision cannot be read or watched.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
pub enum RevisionError {
    /// The revision is older than the history that is kept.
    #[error("the revision is compacted: {oldest} is the oldest that can be read")]
    Compacted {
        /// The oldest revision that can be read and watched.
        oldest: Revision,
    },
    /// The revision does not exist yet.
    #[error("the revision does not exist yet: {newest} is the newest")]
    Future {
        /// The newest revision.
        newest: Revision,
    },
}
