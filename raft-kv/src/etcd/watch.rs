//! Watches. One stream carries many of them, and each has a task of its own.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;

use super::error::{PERMISSION_DENIED, Status};
use super::keys::{key_range, key_value};
use super::proto::etcdserverpb::event::EventType;
use super::proto::etcdserverpb::watch_create_request::FilterType;
use super::proto::etcdserverpb::watch_request::RequestUnion;
use super::proto::etcdserverpb::{
    Event as PbEvent, KeyValue as PbKeyValue, WatchCreateRequest, WatchRequest, WatchResponse,
};
use super::{Call, Replies, Requests};
use crate::api::{Event, Header, KeyRange, KeyValue, Revision};
use crate::client::{Watch, WatchError};

/// The events of a revision come in one message, up to this size in bytes.
const REVISION_BYTES_MAX: usize = 16 << 20;
/// Larger messages are split for clients that allow it, in bytes.
const FRAGMENT_BYTES_MAX: usize = 3 << 19;

const NOT_ALLOWED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Serves a stream.
pub(super) async fn watch(
    call: Call,
    mut requests: Requests,
    replies: Replies,
) -> Result<(), Status> {
    let mut stream = WatchStream {
        sent: Arc::new(Mutex::new(Sent {
            call: call.clone(),
            replies,
            newest: 0,
            seen: HashMap::new(),
            requested: watch::Sender::new(None),
        })),
        call,
        watches: HashMap::new(),
        next_id: 0,
    };
    while let Some(request) = requests.next::<WatchRequest>().await? {
        let served = async {
            match request.request_union {
                Some(RequestUnion::CreateRequest(create)) => stream.create(create).await,
                Some(RequestUnion::CancelRequest(cancel)) => stream.cancel(cancel.watch_id).await,
                Some(RequestUnion::ProgressRequest(_)) => stream.report_progress().await,
                None => Ok(()),
            }
        };
        requests.receive_during(served).await?;
    }
    // The watches continue after the client has sent its last request. A stream without watches
    // ends here, so that it frees its slot.
    for mut task in stream.watches.into_values() {
        while task.join_next().await.is_some() {}
    }
    Ok(())
}

struct WatchStream {
    call: Call,
    sent: Arc<Mutex<Sent>>,
    watches: HashMap<i64, JoinSet<()>>,
    next_id: i64,
}

/// The messages of a stream. It is locked while one is sent, so that progress and events are in the
/// right order.
struct Sent {
    call: Call,
    replies: Replies,
    /// The newest revision that a message has named.
    newest: Revision,
    /// The revision up to which each watch has sent all events.
    seen: HashMap<i64, Revision>,
    /// The client waits until all watches have reached the revision of this header.
    requested: watch::Sender<Option<Header>>,
}

impl Sent {
    async fn send(&mut self, message: &WatchResponse) {
        let revision = message.header.as_ref().map_or(0, |header| header.revision);
        self.newest = self.newest.max(revision.cast_unsigned());
        self.replies.send(message).await;
    }

    /// Answers a request for progress if all watches have reached it. Returns whether it has.
    async fn answer_progress(&mut self) -> bool {
        let Some(requested) = *self.requested.borrow() else {
            return false;
        };
        let all_reached = |revision| self.seen.values().all(|&seen| seen >= revision);
        // The revisions of a stream do not go back.
        let revision = requested.revision.max(self.newest);
        if !all_reached(revision) {
            // One watch has sent newer events meanwhile, so the others have to catch up with it.
            if all_reached(requested.revision) {
                let newer = Header {
                    revision,
                    ..requested
                };
                self.requested.send_replace(Some(newer));
            }
            return false;
        }
        let progress = WatchResponse {
            header: self.call.header(&requested, revision),
            watch_id: -1,
            ..WatchResponse::default()
        };
        self.send(&progress).await;
        // Without waking the watches, because there is nothing new for them.
        self.requested.send_if_modified(|requested| {
            *requested = None;
            false
        });
        true
    }

    /// Sends the last message of a watch.
    async fn end(&mut self, watch_id: i64, message: &WatchResponse) {
        self.send(message).await;
        self.seen.remove(&watch_id);
        self.answer_progress().await;
    }
}

impl WatchStream {
    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        // Watches that have ended give back their ids.
        let sent = self.sent.lock().await;
        self.watches.retain(|id, _| sent.seen.contains_key(id));
        drop(sent);
        // etcd takes an empty key for the first possible one.
        let key = match request.key.is_empty() {
            true => Bytes::from_static(b"\0"),
            false => request.key,
        };
        let keys = key_range(key, request.range_end)?;
        // The client resumes after this revision, so it must not be older than the request.
        let (now, is_allowed) = match self.call.now_if_readable(&keys).await {
            Err(error) if error == PERMISSION_DENIED => (self.call.now().await?, false),
            now => (now?, true),
        };
        let created = WatchResponse {
            header: self.call.header(&now, now.revision),
            created: true,
            ..WatchResponse::default()
        };
        let refused = match &keys {
            _ if !is_allowed => Some(NOT_ALLOWED),
            KeyRange::Range(from, Some(to)) if to <= from => Some(EMPTY_RANGE),
            _ if self.watches.contains_key(&request.watch_id) && request.watch_id != 0 => {
                Some(DUPLICATE_ID)
            }
            _ => None,
        };
        if let Some(reason) = refused {
            let refused = WatchResponse {
                // This is how etcd marks a watch that was not created.
                watch_id: -1,
                canceled: true,
                cancel_reason: reason.to_owned(),
                ..created
            };
            self.sent.lock().await.send(&refused).await;
            return Ok(());
        }
        let watch_id = match request.watch_id {
            0 => self.free_id(),
            chosen => chosen,
        };
        let created = WatchResponse {
            watch_id,
            ..created
        };
        let from = match request.start_revision {
            0 => now.revision + 1,
            from => u64::try_from(from).unwrap_or(1),
        };
        let mut sent = self.sent.lock().await;
        // Sent before the watch begins, because no event may come first.
        sent.send(&created).await;
        sent.seen.insert(watch_id, from - 1);
        let mut requested = sent.requested.subscribe();
        drop(sent);
        // The client may already wait for progress.
        requested.mark_changed();
        let mut watch = self.call.client.watch(keys).from(from);
        if request.prev_kv {
            watch = watch.previous();
        }
        let sender = EventSender {
            sent: self.sent.clone(),
            header: now,
            watch_id,
            wants_puts: !request.filters.contains(&(FilterType::Noput as i32)),
            wants_deletes: !request.filters.contains(&(FilterType::Nodelete as i32)),
            wants_previous: request.prev_kv,
            wants_progress: request.progress_notify,
            wants_fragments: request.fragment,
        };
        let mut task = JoinSet::new();
        task.spawn(async move {
            let error = match watch.await {
                Ok(watch) => sender.run(watch, requested).await,
                Err(error) => error,
            };
            sender.end(error).await;
        });
        self.watches.insert(watch_id, task);
        Ok(())
    }

    /// The next id that the client has not chosen itself.
    fn free_id(&mut self) -> i64 {
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    async fn cancel(&mut self, watch_id: i64) -> Result<(), Status> {
        let Some(mut task) = self.watches.remove(&watch_id) else {
            return Ok(());
        };
        // No event may follow the answer.
        task.shutdown().await;
        let now = self.call.now().await?;
        let cancelled = WatchResponse {
            header: self.call.header(&now, now.revision),
            watch_id,
            canceled: true,
            ..WatchResponse::default()
        };
        self.sent.lock().await.end(watch_id, &cancelled).await;
        Ok(())
    }

    /// Reports progress as soon as all watches have reached the current revision.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let now = self.call.now().await?;
        let mut sent = self.sent.lock().await;
        sent.requested.send_replace(Some(now));
        sent.answer_progress().await;
        Ok(())
    }
}

/// Sends the events of one watch.
struct EventSender {
    sent: Arc<Mutex<Sent>>,
    /// From the time when the watch was created.
    header: Header,
    watch_id: i64,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_progress: bool,
    wants_fragments: bool,
}

impl EventSender {
    /// Sends events until the watch ends, and returns the reason.
    async fn run(
        &self,
        mut watch: Watch,
        mut requested: watch::Receiver<Option<Header>>,
    ) -> WatchError {
        let (mut events, mut bytes) = (Vec::new(), 0);
        loop {
            let update = tokio::select! {
                update = watch.next_or_progress() => update,
                Ok(()) = requested.changed() => {
                    let requested = *requested.borrow_and_update();
                    if let Some(Header { revision, .. }) = requested && watch.seen() < revision {
                        watch.request_progress(revision);
                    }
                    continue;
                }
            };
            let update = match update {
                Ok(update) => update,
                Err(error) => return error,
            };
            let is_progress = update.events.is_empty();
            let wanted = update
                .events
                .into_iter()
                .filter_map(|event| self.event(event, update.revision));
            for event in wanted {
                bytes += event.encoded_len();
                events.push(event);
            }
            // The events of a revision belong into one response, unless they are too large for it.
            if !update.complete && bytes <= REVISION_BYTES_MAX {
                continue;
            }
            let mut sent = self.sent.lock().await;
            if !events.is_empty() {
                let events = std::mem::take(&mut events);
                self.send(&mut sent, update.revision, events).await;
                bytes = 0;
            }
            sent.seen.insert(self.watch_id, watch.seen());
            let is_answered = sent.answer_progress().await;
            // Another watch of this stream may have reported a newer revision.
            let is_newest = update.revision >= sent.newest;
            if is_progress && self.wants_progress && !is_answered && is_newest {
                self.send(&mut sent, update.revision, Vec::new()).await;
            }
        }
    }

    fn event(&self, event: Event, revision: Revision) -> Option<PbEvent> {
        let previous =
            |kv: KeyValue| (self.wants_previous && !kv.is_compacted()).then(|| key_value(kv));
        match event {
            Event::Put {
                kv,
                previous: before,
            } if self.wants_puts => Some(PbEvent {
                r#type: EventType::Put as i32,
                kv: Some(key_value(kv)),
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

    async fn send(&self, sent: &mut Sent, revision: Revision, events: Vec<PbEvent>) {
        let mut response = WatchResponse {
            header: sent.call.header(&self.header, revision),
            watch_id: self.watch_id,
            ..WatchResponse::default()
        };
        let mut bytes = 0;
        for event in events {
            bytes += event.encoded_len();
            // A single event may be larger than a fragment.
            if self.wants_fragments && bytes > FRAGMENT_BYTES_MAX && !response.events.is_empty() {
                response.fragment = true;
                sent.send(&response).await;
                response.events.clear();
                bytes = event.encoded_len();
            }
            response.events.push(event);
        }
        response.fragment = false;
        sent.send(&response).await;
    }

    /// Tells the client that the watch has ended.
    async fn end(&self, error: WatchError) {
        let mut sent = self.sent.lock().await;
        let mut ended = WatchResponse {
            // etcd sends no revision here.
            header: sent.call.header(&self.header, 0),
            watch_id: self.watch_id,
            canceled: true,
            ..WatchResponse::default()
        };
        match error {
            WatchError::Compacted { oldest } => ended.compact_revision = oldest.cast_signed(),
            error => ended.cancel_reason = Status::from(error).text.into_owned(),
        }
        sent.end(self.watch_id, &ended).await;
    }
}
