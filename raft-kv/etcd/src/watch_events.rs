//! Reads the events of a watch feed, encodes each of them once, and divides them into messages.
//!
//! Small pending revisions share a message. A revision is divided only into fragments, which a
//! client joins, and which contain no other revision.

use std::collections::VecDeque;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use prost::encoding::{DecodeContext, WireType, encode_key, encode_varint, message, skip_field};
use prost::{DecodeError, Message};
use raft_kv_api::{self as api, Event, KeyRange, KeyValue, Revision};
use raft_kv_client::raw::machine::WatchCursor;
use raft_kv_client::raw::{open_watch, poll_watch, watch_started};
use raft_kv_client::{Client, Update, Watch, WatchError};

use crate::proto::etcdserverpb::event::EventType;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::{
    Event as PbEvent, KeyValue as PbKeyValue, ResponseHeader, WatchCreateRequest,
};
use crate::put_delete_compact::to_etcd_key_value;
use crate::response_body::{SMALL_MESSAGE_BYTES_MAX, encode_first_message_part};

/// The size up to which the events of a revision are buffered for one message. Beyond it, they are
/// sent as fragments, even to a client that has not asked for fragments.
const BUFFERED_REVISION_BYTES_MAX: usize = 16 << 20;
/// The size above which a message is split into fragments, for clients that allow it.
const FRAGMENT_BYTES_MAX: usize = 3 << 19;
/// The size up to which revisions share a message. With its other fields, such a message still
/// needs no memory reservation.
const COALESCED_EVENTS_BYTES_MAX: usize = SMALL_MESSAGE_BYTES_MAX - 128;
/// About how many bytes of events a feed reads, before the other feeds are served.
const EVENT_BATCH_BYTES: usize = 64 << 10;
/// The most bytes that the tag and the length of an event take in a message.
const EVENT_PREFIX_BYTES: usize = 5;

/// A large message is sent in chunks of about this size, apart from its large values.
const CHUNK_BYTES: usize = 16 << 10;

// The field numbers in `etcd.proto`.
const EVENTS_FIELD: u32 = 11;
const KV_FIELD: u32 = 2;
const PREV_KV_FIELD: u32 = 3;
const VALUE_FIELD: u32 = 5;

/// Which events a watch gets, and in which form. Watches with the same selection can share a feed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct WatchSelection {
    keys: KeyRange,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_fragments: bool,
}

impl Hash for WatchSelection {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.keys.bounds().hash(state);
    }
}

impl WatchSelection {
    pub(crate) fn new(keys: &KeyRange, request: &WatchCreateRequest) -> Self {
        Self {
            // A watch may last for days, so do not keep the received frame in memory.
            keys: keys.copied(),
            wants_puts: !request.filters.contains(&(FilterType::Noput as i32)),
            wants_deletes: !request.filters.contains(&(FilterType::Nodelete as i32)),
            wants_previous: request.prev_kv,
            wants_fragments: request.fragment,
        }
    }

    /// Builds the client library's watch request for this selection, starting at `from`.
    fn watch_request(&self, from: Revision) -> api::Watch {
        api::Watch {
            keys: self.keys.clone(),
            from,
            want_previous: self.wants_previous,
        }
    }

    /// Converts an event of the store to etcd's form. None if a filter removes it.
    fn to_etcd_event(&self, event: Event, revision: Revision) -> Option<PbEvent> {
        let previous = |kv: KeyValue| {
            if !self.wants_previous || kv.is_compacted() {
                return None;
            }
            Some(to_etcd_key_value(kv))
        };

        match event {
            Event::Put {
                kv,
                previous: before,
            } if self.wants_puts => Some(PbEvent {
                r#type: EventType::Put as i32,
                kv: Some(to_etcd_key_value(kv)),
                prev_kv: before.and_then(previous),
            }),
            Event::Deleted { previous: before } if self.wants_deletes => Some(PbEvent {
                r#type: EventType::Delete as i32,
                // etcd sends only these fields of a deleted key.
                kv: Some(PbKeyValue {
                    key: before.key.clone(),
                    mod_revision: revision.cast_signed(),
                    ..PbKeyValue::default()
                }),
                prev_kv: previous(before),
            }),
            _ => None,
        }
    }

    /// Divides whole revisions into messages. `header` makes the header for a revision.
    pub(crate) fn split_into_messages(
        &self,
        changes: &[EncodedChange],
        header: impl Fn(Revision) -> Option<ResponseHeader>,
    ) -> Vec<EventsResponse> {
        let mut messages: Vec<EventsResponse> = Vec::new();
        // The size of the revisions that have gone into the last message.
        let mut bytes = 0;
        for change in changes {
            bytes += change.bytes;
            if bytes <= COALESCED_EVENTS_BYTES_MAX
                && let Some(last) = messages.last_mut()
            {
                last.header = header(change.revision);
                last.events.extend_from_slice(&change.events);
            } else {
                messages.extend(self.split_into_fragments(change, header(change.revision)));
                bytes = change.bytes;
            }
        }
        messages
    }

    /// Builds the messages for one revision, or for a part of it. Returns at least one message.
    pub(crate) fn split_into_fragments(
        &self,
        change: &EncodedChange,
        header: Option<ResponseHeader>,
    ) -> Vec<EventsResponse> {
        let message = |events, fragment| EventsResponse {
            header,
            watch_id: 0,
            fragment,
            events,
        };

        let mut messages = Vec::new();
        let mut events = Vec::new();
        let mut bytes = 0;
        for event in &change.events {
            bytes += event.encoded_len();
            // A single event may be larger than a fragment.
            if self.wants_fragments && bytes > FRAGMENT_BYTES_MAX && !events.is_empty() {
                messages.push(message(std::mem::take(&mut events), true));
                bytes = event.encoded_len();
            }
            events.push(event.clone());
        }

        messages.push(message(events, !change.is_complete));
        messages
    }
}

/// A `WatchResponse` whose events are already encoded. Both types have the same wire format.
#[derive(Message)]
pub(crate) struct EventsResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<ResponseHeader>,
    #[prost(int64, tag = "2")]
    pub(crate) watch_id: i64,
    #[prost(bool, tag = "7")]
    fragment: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<SharedEvent>,
}

impl EventsResponse {
    /// Whether the message is small enough to need no memory reservation.
    pub(crate) fn is_small(&self) -> bool {
        self.events.iter().map(Message::encoded_len).sum::<usize>() <= COALESCED_EVENTS_BYTES_MAX
    }

    /// Encodes the message for gRPC lazily, chunk by chunk. Large values are not copied.
    pub(crate) fn chunks(&self) -> impl Iterator<Item = Bytes> + use<> {
        let without_events = Self {
            events: Vec::new(),
            ..*self
        };
        let events_bytes = message::encoded_len_repeated(EVENTS_FIELD, &self.events);
        let first = encode_first_message_part(&without_events, events_bytes);

        let mut encoder = ChunkEncoder::default();
        encoder.put(first.expect("a message of events is shorter than 4 GiB"));
        let mut events = self.events.clone().into_iter();
        std::iter::from_fn(move || {
            while encoder.finished_chunks.is_empty()
                && let Some(event) = events.next()
            {
                encoder.put_event(&event);
            }
            if events.len() == 0 {
                encoder.end_chunk();
            }
            encoder.finished_chunks.pop_front()
        })
    }
}

/// Encodes events in chunks. Small data is copied, and large data is a chunk of its own.
#[derive(Default)]
struct ChunkEncoder {
    finished_chunks: VecDeque<Bytes>,
    current_chunk: BytesMut,
}

impl ChunkEncoder {
    fn put_event(&mut self, event: &SharedEvent) {
        self.begin_field(EVENTS_FIELD, event.encoded_len());
        let mut event = match event {
            SharedEvent::Encoded(event) => return self.put(event.clone()),
            SharedEvent::Large(event) => PbEvent::clone(event),
        };

        // Protobuf allows fields in any order, so each value follows the other fields of its
        // key-value.
        let kvs = [
            (KV_FIELD, event.kv.take()),
            (PREV_KV_FIELD, event.prev_kv.take()),
        ];
        event.encode_raw(&mut self.current_chunk);
        for (field, kv) in kvs {
            let Some(mut kv) = kv else { continue };
            self.begin_field(field, kv.encoded_len());
            let value = std::mem::take(&mut kv.value);
            kv.encode_raw(&mut self.current_chunk);

            // Protobuf leaves out an empty value.
            if !value.is_empty() {
                self.begin_field(VALUE_FIELD, value.len());
            }
            self.put(value);
        }
    }

    fn begin_field(&mut self, field: u32, length: usize) {
        encode_key(field, WireType::LengthDelimited, &mut self.current_chunk);
        encode_varint(length as u64, &mut self.current_chunk);
    }

    fn put(&mut self, data: Bytes) {
        if data.len() > CHUNK_BYTES {
            self.end_chunk();
            self.finished_chunks.push_back(data);
            return;
        }

        self.current_chunk.put_slice(&data);
        if self.current_chunk.len() >= CHUNK_BYTES {
            self.end_chunk();
        }
    }

    fn end_chunk(&mut self) {
        if !self.current_chunk.is_empty() {
            let chunk = std::mem::take(&mut self.current_chunk);
            self.finished_chunks.push_back(chunk.freeze());
        }
    }
}

/// An event that all watches of a feed share.
#[derive(Clone, Debug)]
enum SharedEvent {
    Encoded(Bytes),
    /// An unencoded event that refers to the values of the store. So streams that are not read hold
    /// no copies of large revisions.
    Large(Arc<PbEvent>),
}

impl Default for SharedEvent {
    fn default() -> Self {
        Self::Encoded(Bytes::new())
    }
}

impl Message for SharedEvent {
    fn encode_raw(&self, out: &mut impl BufMut) {
        match self {
            Self::Encoded(event) => out.put_slice(event),
            Self::Large(event) => event.encode_raw(out),
        }
    }

    fn encoded_len(&self) -> usize {
        match self {
            Self::Encoded(event) => event.len(),
            Self::Large(event) => event.encoded_len(),
        }
    }

    /// Skips the field, because events are only encoded, and never decoded.
    fn merge_field(
        &mut self,
        tag: u32,
        kind: WireType,
        from: &mut impl Buf,
        context: DecodeContext,
    ) -> Result<(), DecodeError> {
        skip_field(kind, tag, from, context)
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}

/// The selected events of a revision, or of a part of it.
#[derive(Default)]
pub(crate) struct EncodedChange {
    pub(crate) revision: Revision,
    /// Whether no further events of the revision follow.
    pub(crate) is_complete: bool,
    events: Vec<SharedEvent>,
    /// The size of the events in a message.
    bytes: usize,
}

impl EncodedChange {
    /// Adds an update of the same revision. Returns whether the change must be sent now.
    fn add_update(&mut self, update: Update, selection: &WatchSelection) -> bool {
        self.revision = update.revision;
        self.is_complete = update.complete;
        for event in update.events {
            if let Some(event) = selection.to_etcd_event(event, update.revision) {
                self.bytes += EVENT_PREFIX_BYTES + event.encoded_len();
                self.events.push(if self.bytes <= EVENT_BATCH_BYTES {
                    SharedEvent::Encoded(event.encode_to_vec().into())
                } else {
                    SharedEvent::Large(Arc::new(event))
                });
            }
        }

        self.is_complete || self.bytes > BUFFERED_REVISION_BYTES_MAX
    }
}

/// The updates that a feed has received since it was last served.
#[derive(Default)]
pub(crate) struct EventBatch {
    /// The whole revisions that have selected events, in order.
    pub(crate) changes: Vec<EncodedChange>,
    /// The revision up to which the feed has now read everything. None if no revision is complete.
    pub(crate) seen_revision: Option<Revision>,
    /// Whether the store has reported that last revision as progress, and not with changes.
    pub(crate) is_progress: bool,
    /// A large revision or an error that follows these changes, and needs special handling.
    pub(crate) interruption: Option<BatchInterruption>,
}

pub(crate) enum BatchInterruption {
    /// The first part of a revision that is too large to buffer. See
    /// [`FeedReader::next_revision_part`].
    LargeRevision(EncodedChange),
    Ended(WatchError),
}

/// Reads a watch of the client library, and buffers the revision that has arrived only in part.
pub(crate) struct FeedReader {
    watch: Watch,
    incomplete_change: EncodedChange,
}

impl FeedReader {
    /// Starts a new watch at a revision above 0, without waiting for a node.
    pub(crate) fn start(
        client: &Client,
        selection: &WatchSelection,
        from: Revision,
    ) -> Result<Self, WatchError> {
        Self::open(client, selection.watch_request(from).into())
    }

    /// Waits until a node has accepted a new watch. [`read_batch`](Self::read_batch) repeats the
    /// error.
    pub(crate) async fn wait_until_accepted(&mut self) -> Result<(), WatchError> {
        watch_started(&mut self.watch).await
    }

    /// Opens a reader that continues watches that were already created, without waiting for a node.
    pub(crate) fn resume(
        client: &Client,
        selection: &WatchSelection,
        from: Revision,
    ) -> Result<Self, WatchError> {
        Self::open(
            client,
            WatchCursor::already_accepted(selection.watch_request(from)),
        )
    }

    fn open(client: &Client, cursor: WatchCursor) -> Result<Self, WatchError> {
        Ok(Self {
            watch: open_watch(client, cursor)?,
            incomplete_change: EncodedChange::default(),
        })
    }

    /// Returns the revision up to which the reader has read all events.
    pub(crate) fn seen_revision(&self) -> Revision {
        self.watch.seen()
    }

    /// Asks the store for progress, unless the watch has reached this revision.
    pub(crate) fn request_progress(&self, revision: Revision) {
        if self.watch.seen() < revision {
            self.watch.request_progress(revision);
        }
    }

    /// Takes the updates that have arrived. Unless the batch is interrupted, `waker` is woken when
    /// there are more.
    pub(crate) fn read_batch(&mut self, selection: &WatchSelection, waker: &Waker) -> EventBatch {
        let mut context = Context::from_waker(waker);
        let mut batch = EventBatch::default();
        let mut bytes = 0;

        while bytes < EVENT_BATCH_BYTES {
            let update = match poll_watch(&mut self.watch, &mut context) {
                Poll::Ready(Ok(update)) => update,
                Poll::Ready(Err(error)) => {
                    batch.interruption = Some(BatchInterruption::Ended(error));
                    return batch;
                }
                Poll::Pending => return batch,
            };

            let is_progress = update.events.is_empty();
            if !self.incomplete_change.add_update(update, selection) {
                continue;
            }
            let change = std::mem::take(&mut self.incomplete_change);
            if !change.is_complete {
                batch.interruption = Some(BatchInterruption::LargeRevision(change));
                return batch;
            }

            batch.seen_revision = Some(change.revision);
            batch.is_progress = is_progress;
            bytes += change.bytes;
            if !change.events.is_empty() {
                batch.changes.push(change);
            }
        }

        waker.wake_by_ref();
        batch
    }

    /// Waits for the next part of a large revision.
    pub(crate) async fn next_revision_part(
        &mut self,
        selection: &WatchSelection,
    ) -> Result<EncodedChange, WatchError> {
        let mut part = EncodedChange::default();
        while !part.add_update(self.watch.next().await?, selection) {}
        Ok(part)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::etcdserverpb::WatchResponse;

    fn selection(fragment: bool) -> WatchSelection {
        let request = WatchCreateRequest {
            fragment,
            ..WatchCreateRequest::default()
        };
        WatchSelection::new(&KeyRange::Key("k".into()), &request)
    }

    /// Builds a revision with put events whose values have these sizes.
    fn change_with_value_sizes(revision: Revision, sizes: &[usize]) -> EncodedChange {
        let put = |&size: &usize| Event::Put {
            kv: KeyValue {
                key: "k".into(),
                value: vec![0; size].into(),
                create_revision: 1,
                mod_revision: revision,
                version: 1,
                lease: 0,
            },
            previous: None,
        };
        let mut update = Update::default();
        update.revision = revision;
        update.events = sizes.iter().map(put).collect();
        update.complete = true;

        let mut change = EncodedChange::default();
        assert!(change.add_update(update, &selection(false)));
        change
    }

    /// Returns what a client decodes from each message: the revisions of its events, and whether it
    /// is a fragment.
    fn decoded_messages(changes: &[EncodedChange], wants_fragments: bool) -> Vec<(Vec<i64>, bool)> {
        let header = |revision: Revision| {
            Some(ResponseHeader {
                revision: revision.cast_signed(),
                ..ResponseHeader::default()
            })
        };

        let mut received = Vec::new();
        for mut message in selection(wants_fragments).split_into_messages(changes, header) {
            message.watch_id = 7;
            let response = WatchResponse::decode(&*message.encode_to_vec()).unwrap();
            let kvs = response.events.into_iter().map(|event| event.kv.unwrap());
            let revisions: Vec<i64> = kvs.map(|kv| kv.mod_revision).collect();

            assert_eq!(response.watch_id, 7);
            assert_eq!(Some(&response.header.unwrap().revision), revisions.last());
            received.push((revisions, response.fragment));
        }
        received
    }

    #[test]
    fn small_revisions_share_a_watch_response_and_are_not_split() {
        let changes = [
            change_with_value_sizes(2, &[10]),
            change_with_value_sizes(3, &[10, 3000]),
            change_with_value_sizes(5, &[10, 3000]),
            change_with_value_sizes(6, &[10]),
            change_with_value_sizes(7, &[1 << 20, 1 << 20]),
        ];
        let expected = [vec![2, 3, 3], vec![5, 5, 6], vec![7, 7]];
        assert_eq!(
            decoded_messages(&changes, false),
            expected.map(|revisions| (revisions, false))
        );
    }

    #[test]
    fn events_of_a_large_revision_are_not_copied_while_queued() {
        for sizes in [vec![1 << 20], vec![1000; 1000]] {
            let events = change_with_value_sizes(2, &sizes).events;
            let copies = events
                .iter()
                .filter(|event| matches!(event, SharedEvent::Encoded(_)));
            assert!(copies.map(Message::encoded_len).sum::<usize>() <= EVENT_BATCH_BYTES);
        }
    }

    #[test]
    fn watch_fragments_contain_only_one_revision() {
        let changes = [
            change_with_value_sizes(2, &[10]),
            change_with_value_sizes(3, &[10, 1 << 20, 2 << 20, 10]),
            change_with_value_sizes(4, &[10]),
        ];
        let expected = [
            (vec![2], false),
            (vec![3, 3], true),
            (vec![3], true),
            (vec![3], false),
            (vec![4], false),
        ];
        assert_eq!(decoded_messages(&changes, true), expected);
    }

    #[test]
    fn chunked_watch_response_round_trips_without_copying_large_values() {
        let value = Bytes::from(vec![7; 2 * CHUNK_BYTES]);
        let kv = |length| PbKeyValue {
            key: "key".into(),
            value: value.slice(..length),
            lease: 5,
            ..PbKeyValue::default()
        };
        let lengths = [0, 1, value.len(), CHUNK_BYTES, CHUNK_BYTES, 3];
        let events = lengths.map(|length| PbEvent {
            r#type: i32::from(length == 0),
            kv: Some(kv(length)),
            prev_kv: (length != 1).then(|| kv(length / 2)),
        });
        let mut shared = Vec::from(
            events
                .clone()
                .map(|event| SharedEvent::Large(Arc::new(event))),
        );
        shared[1] = SharedEvent::Encoded(events[1].encode_to_vec().into());
        let message = EventsResponse {
            header: Some(ResponseHeader::default()),
            watch_id: 9,
            fragment: true,
            events: shared,
        };

        let chunks: Vec<Bytes> = message.chunks().collect();

        assert!(chunks.iter().any(|chunk| chunk.as_ptr() == value.as_ptr()));
        let (encoded, whole) = (
            chunks.concat(),
            crate::response_body::encode_grpc_message(&message),
        );
        assert_eq!((encoded.len(), &encoded[..5]), (whole.len(), &whole[..5]));
        let decoded = crate::proto::etcdserverpb::WatchResponse::decode(&encoded[5..]).unwrap();
        assert_eq!((decoded.watch_id, decoded.fragment), (9, true));
        assert_eq!(decoded.events, events);
    }
}
