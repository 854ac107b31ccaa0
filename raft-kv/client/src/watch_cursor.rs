//! The position of a watch, from which it continues on another node.
//!
//! A watch continues from the first revision that was not received completely. If a part of it was
//! received, the cursor skips the events up to the last received key. That works because a revision
//! has one event for each key, and all nodes send them in the same order. So the caller receives
//! all changes from the requested revision on, once and in order.

use bytes::Bytes;
use raft_kv_api::{
    Change, CreateRevisions, Event, KeyValue, Kv, KvError, KvReply, KvRequest, RequestError,
    Revision, Watch, WatchReply,
};
use raft_node_client::machine::{Stream, StreamReplyKind};

use crate::Failure;

/// A watch ends after this many rejections. It is retried because a follower may not know a new
/// permission yet, and another node may have capacity.
const WATCH_REJECTIONS_MAX: u32 = 3;

/// A message that the request machine delivers to the owner of a watch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WatchMessage {
    /// A node has accepted the watch. From now on, the watch waits if all nodes are full.
    Started,
    /// Changes in the order of their revisions, each once.
    Changes {
        /// The changes, grouped by revision.
        changes: Vec<Change>,
        /// Whether the next message continues the last revision.
        unfinished: bool,
    },
    /// All changes up to a revision have been received. While the store is idle, the revision is
    /// repeated.
    Progress {
        /// The revision up to which all changes have been received.
        revision: Revision,
    },
    /// The watch has ended: it was rejected or [compacted](crate::api::RevisionError::Compacted),
    /// there are too many watches, retrying is [pointless](crate::advanced::permanent_failure), or
    /// the request machine is closed.
    Ended(Failure),
}

impl WatchMessage {
    /// The approximate size of the message in memory, in bytes. It counts against the buffer limit
    /// of the watch until the caller has [consumed](raft_node_client::machine::Machine::report_consumed) the
    /// message.
    pub fn bytes(&self) -> usize {
        match self {
            WatchMessage::Changes { changes, .. } => changes.iter().map(change_bytes).sum(),
            WatchMessage::Progress { .. } => ITEM_OVERHEAD_BYTES,
            WatchMessage::Started | WatchMessage::Ended(_) => 0,
        }
    }
}

/// The approximate size of a message, a change or a key-value without its content, in bytes.
const ITEM_OVERHEAD_BYTES: usize = 64;

fn change_bytes(change: &Change) -> usize {
    let kv = |kv: &KeyValue| ITEM_OVERHEAD_BYTES + kv.key.len() + kv.value.len();
    let event = |event: &Event| match event {
        Event::Put { kv: now, previous } => kv(now) + previous.as_ref().map_or(0, kv),
        Event::Deleted { previous } => kv(previous),
    };
    ITEM_OVERHEAD_BYTES + change.events.iter().map(event).sum::<usize>()
}

/// The position of a watch in the history, from which the watch can resume on any node.
#[derive(Debug)]
pub struct WatchCursor {
    /// The watch request. Its `from` is the first revision that was not received completely.
    watch: Watch,
    /// The keys that the caller cares about, if not all of them.
    filter: Option<CreateRevisions>,
    /// The key of the last received event, if a part of the revision `watch.from` was received.
    last_key: Option<Bytes>,
    /// Whether the current endpoint has yet to send the event of `last_key` again.
    is_repeating: bool,
    /// Whether any node has accepted the watch.
    is_accepted: bool,
}

/// `watch.from` must not be 0, because then the watch could not continue on another node without a
/// gap.
impl From<Watch> for WatchCursor {
    fn from(watch: Watch) -> WatchCursor {
        WatchCursor {
            watch,
            filter: None,
            last_key: None,
            is_repeating: false,
            is_accepted: false,
        }
    }
}

impl Stream<Kv> for WatchCursor {
    type Message = WatchMessage;

    fn validate(&self) -> Result<(), RequestError> {
        if self.watch.from == 0 {
            let reason = "the first revision of a watch must be at least 1";
            return Err(RequestError::Invalid(reason.to_owned()));
        }
        Ok(())
    }

    fn start_request(&mut self) -> KvRequest {
        self.is_repeating = self.last_key.is_some();

        let watch = self.watch.clone();
        match (&self.last_key, self.filter) {
            // Send no filter, because the node must not leave out a revision that has begun.
            (Some(key), _) => KvRequest::ResumedWatch(watch, key.clone()),
            (None, Some(filter)) => KvRequest::FilteredWatch(watch, filter),
            (None, None) => KvRequest::Watch(watch),
        }
    }

    fn stop_request(request_id: u64) -> KvRequest {
        KvRequest::Unwatch {
            request: request_id,
        }
    }

    fn reply_kind(reply: &KvReply) -> Option<StreamReplyKind> {
        match reply {
            KvReply::Watch(WatchReply::Started) => Some(StreamReplyKind::Started),
            KvReply::Watch(WatchReply::Changes { .. }) => Some(StreamReplyKind::Changes),
            KvReply::Watch(WatchReply::Progress { .. }) => Some(StreamReplyKind::Progress),
            KvReply::Watch(WatchReply::Ended) => Some(StreamReplyKind::Ended),
            _ => None,
        }
    }

    fn split_shared_reply(reply: &KvReply) -> Option<(&[u64], KvReply)> {
        let KvReply::Watch(WatchReply::SharedProgress { revision, watches }) = reply else {
            return None;
        };
        let revision = *revision;
        Some((watches, KvReply::Watch(WatchReply::Progress { revision })))
    }

    fn on_accepted(&mut self) -> Option<WatchMessage> {
        if self.is_accepted {
            return None;
        }
        self.is_accepted = true;
        Some(WatchMessage::Started)
    }

    fn receive(&mut self, reply: KvReply) -> Option<WatchMessage> {
        match reply {
            KvReply::Watch(WatchReply::Changes {
                changes,
                unfinished,
            }) => self.on_changes(changes, unfinished),
            KvReply::Watch(WatchReply::Progress { revision }) => self.on_progress(revision),
            _ => None,
        }
    }

    fn is_within_batch(&self) -> bool {
        self.last_key.is_some()
    }

    fn rejections_max(&self, error: &RequestError) -> Option<u32> {
        match error {
            // End the watch at the first of these rejections. Other nodes would reject it too,
            // unless they keep more history.
            RequestError::App(KvError::Revision(_))
            | RequestError::Invalid(_)
            | RequestError::TooLarge { .. } => Some(1),
            // Keep retrying an accepted watch if a node has too many watches: the caller relies on
            // it.
            RequestError::App(KvError::TooManyWatches) if self.is_accepted => None,
            RequestError::App(KvError::TooManyWatches) => Some(WATCH_REJECTIONS_MAX),
            _ if error.is_denial() => Some(WATCH_REJECTIONS_MAX),
            // Another error is a problem of the node, and not of the watch.
            _ => None,
        }
    }

    fn message_bytes(message: &WatchMessage) -> usize {
        message.bytes()
    }

    fn end_message(failure: Failure) -> WatchMessage {
        WatchMessage::Ended(failure)
    }

    fn is_end_message(message: &WatchMessage) -> bool {
        matches!(message, WatchMessage::Ended(_))
    }
}

impl WatchCursor {
    /// Lets the nodes leave out the revisions that concern none of these keys.
    pub(crate) fn with_filter(self, filter: Option<CreateRevisions>) -> WatchCursor {
        WatchCursor { filter, ..self }
    }

    /// Creates a cursor for a watch that replaces an accepted watch. Unlike a new watch, it waits
    /// if no node has capacity.
    pub fn already_accepted(watch: Watch) -> WatchCursor {
        WatchCursor {
            is_accepted: true,
            ..watch.into()
        }
    }

    /// The revision up to which all changes were received.
    pub(crate) fn seen_revision(&self) -> Revision {
        self.watch.from.saturating_sub(1)
    }

    fn on_changes(&mut self, mut changes: Vec<Change>, unfinished: bool) -> Option<WatchMessage> {
        let unfinished_revision = if unfinished {
            changes.last().map(|last| last.revision)
        } else {
            None
        };
        changes.retain_mut(|change| self.deduplicate_and_advance(change, unfinished_revision));

        // Deliver nothing if the message only repeated events that were received before.
        if changes.is_empty() {
            return None;
        }

        // Recompute `unfinished`, because that revision may have been removed as a duplicate.
        let unfinished = changes.last().map(|last| last.revision) == unfinished_revision;
        Some(WatchMessage::Changes {
            changes,
            unfinished,
        })
    }

    fn on_progress(&mut self, revision: Revision) -> Option<WatchMessage> {
        // Ignore progress while only a part of a revision has been received.
        if self.last_key.is_some() {
            return None;
        }

        // Progress never goes back, so the caller cannot resume before the start of the watch. But
        // it is repeated while the store is idle, as a sign of life.
        let next = revision.saturating_add(1);
        if next < self.watch.from {
            return None;
        }

        // Advance the cursor, so that the watch can resume on another endpoint even if the earlier
        // history is compacted.
        self.watch.from = next;
        Some(WatchMessage::Progress { revision })
    }

    /// Removes the events that were received before, and updates the position of the watch. Returns
    /// false if nothing new remains. `unfinished_revision` is the revision that the next message
    /// continues.
    fn deduplicate_and_advance(
        &mut self,
        change: &mut Change,
        unfinished_revision: Option<Revision>,
    ) -> bool {
        // Drop a revision that was already received completely.
        if change.revision < self.watch.from {
            return false;
        }

        if self.is_repeating && change.revision == self.watch.from {
            let is_last_received = |event| Some(Event::key(event)) == self.last_key.as_ref();
            let last_received = change.events.iter().position(is_last_received);
            let repeated = last_received.map_or(change.events.len(), |position| position + 1);
            change.events.drain(..repeated);
            self.is_repeating = last_received.is_none();
        } else {
            self.is_repeating = false;
        }

        if unfinished_revision == Some(change.revision) {
            self.watch.from = change.revision;
            if let Some(last) = change.events.last() {
                // Copy the key, because it would keep the whole message in memory.
                self.last_key = Some(Bytes::copy_from_slice(last.key()));
            }
        } else {
            // The revision is complete, so the watch continues with the next one.
            self.watch.from = change.revision.saturating_add(1);
            self.last_key = None;
            self.is_repeating = false;
        }

        !change.events.is_empty()
    }
}
