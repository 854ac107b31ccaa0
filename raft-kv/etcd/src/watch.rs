//! Watches. One stream carries many of them, and each has a task of its own.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;
use raft_kv_api::{Event, Header, KeyRange, KeyValue, Query, Revision};
use raft_kv_client::raw::{NO_KEYS, read};
use raft_kv_client::{BeginWatch, Watch, WatchError};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::error::{COMPACTED, PERMISSION_DENIED, Status};
use crate::keys::{key_range, key_value};
use crate::proto::etcdserverpb::event::EventType;
use crate::proto::etcdserverpb::watch_create_request::FilterType;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{
    Event as PbEvent, KeyValue as PbKeyValue, WatchCreateRequest, WatchRequest, WatchResponse,
};
use crate::range::Source;
use crate::watch_progress::Progress;
use crate::{Call, Replies, Requests, TIMEOUT};

/// The events of a revision come in one message, up to this size in bytes. Beyond it, they come in
/// fragments, also for a client that has not asked for them.
const REVISION_BYTES_MAX: usize = 16 << 20;
/// Larger messages are split for clients that allow it, in bytes.
const FRAGMENT_BYTES_MAX: usize = 3 << 19;
/// How long a stream waits for the revision of the leader, before it takes that of this node.
const LEADER_WAIT_MAX: Duration = Duration::from_secs(1);

const NOT_ALLOWED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Serves a stream.
pub(crate) async fn watch(
    call: Call,
    mut requests: Requests,
    replies: Replies,
) -> Result<(), Status> {
    let mut stream = WatchStream {
        sent: Arc::new(Mutex::new(Sent {
            call: call.clone(),
            replies,
            progress: Progress::new(),
            ended: Vec::new(),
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

/// The keys that a watch is about.
fn watched_keys(request: &WatchCreateRequest) -> Result<KeyRange, Status> {
    // etcd takes an empty key for the first possible one.
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        request.key.clone()
    };
    key_range(key, request.range_end.clone())
}

/// The present state, if the sender may read these keys. It is the leader's, so that a new watch
/// gets no event from before its request. If no leader answers soon, it is this node's, as always
/// in etcd.
async fn present(call: &Call, keys: KeyRange) -> Result<Header, Status> {
    // Only the leader knows for certain which rights are in force.
    if (call.front_end.clients.login().is_closed)() {
        return call.count(keys).await;
    }

    // There are no rights to check, and counting many keys takes time.
    let nothing = Query::new(NO_KEYS);
    if call.front_end.knows_leader().await {
        let client = call.client.timeout(LEADER_WAIT_MAX);
        if let Ok((header, _)) = read(&client, nothing.clone(), false).await {
            return Ok(header);
        }
    }

    // The time limit of the call is that of the whole stream, and may be over.
    let call = Call {
        ends: Instant::now() + TIMEOUT,
        ..call.clone()
    };
    Ok(Source::Stale.read(&call, nothing).await?.0)
}

struct WatchStream {
    call: Call,
    sent: Arc<Mutex<Sent>>,
    /// The task of each watch.
    watches: HashMap<i64, JoinSet<()>>,
    next_id: i64,
}

/// The messages of a stream. It is locked while one is sent, with all of its fragments. So progress
/// and events are in the right order.
struct Sent {
    call: Call,
    replies: Replies,
    progress: Progress,
    /// The watches that have ended by themselves, and whose ids are not free yet.
    ended: Vec<i64>,
}

impl Sent {
    async fn send(&mut self, message: &WatchResponse) {
        let revision = message.header.as_ref().map_or(0, |header| header.revision);
        self.progress.note(revision.cast_unsigned());
        self.replies.send(message).await;
    }

    /// Answers a request for progress if all watches have reached it. Returns whether it has.
    async fn answer_progress(&mut self) -> bool {
        let Some(reached) = self.progress.take_answer() else {
            return false;
        };

        self.send_progress(&reached).await;
        true
    }

    /// Tells the client that all watches of the stream have reached a revision.
    async fn send_progress(&mut self, reached: &Header) {
        let progress = WatchResponse {
            header: self.call.header(reached, reached.revision),
            watch_id: -1,
            ..WatchResponse::default()
        };
        self.send(&progress).await;
    }

    /// Sends the last message of a watch.
    async fn end(&mut self, watch_id: i64, message: &WatchResponse) {
        self.send(message).await;
        self.progress.remove(watch_id);
        self.answer_progress().await;
    }
}

impl WatchStream {
    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let keys = watched_keys(&request)?;
        let (now, is_allowed) = match present(&self.call, keys.clone()).await {
            Err(error) if error == PERMISSION_DENIED => (self.call.now().await?, false),
            now => (now?, true),
        };

        let mut sent = self.sent.clone().lock_owned().await;
        for watch_id in sent.ended.drain(..) {
            self.watches.remove(&watch_id);
        }

        let mut created = WatchResponse {
            header: self.call.header(&now, now.revision),
            created: true,
            ..WatchResponse::default()
        };
        if let Some(reason) = self.refusal(&request, &keys, is_allowed) {
            // This is how etcd marks a watch that was not created.
            created.watch_id = -1;
            created.canceled = true;
            created.cancel_reason = reason;
            sent.send(&created).await;
            return Ok(());
        }

        let watch_id = match request.watch_id {
            0 => self.free_id(),
            chosen => chosen,
        };
        let from = match request.start_revision {
            0 => now.revision + 1,
            from => from.cast_unsigned(),
        };
        created.watch_id = watch_id;
        // Sent before the watch begins, because no event may come first.
        sent.send(&created).await;

        let mut watch = self.call.client.watch(keys).from(from);
        if request.prev_kv {
            watch = watch.previous();
        }
        let sender = EventSender {
            header: now,
            watch_id,
            requested: sent.progress.add(watch_id, from),
            sent_at: Instant::now(),
            wants_puts: !request.filters.contains(&(FilterType::Noput as i32)),
            wants_deletes: !request.filters.contains(&(FilterType::Nodelete as i32)),
            wants_previous: request.prev_kv,
            wants_progress: request.progress_notify,
            wants_fragments: request.fragment,
        };

        let mut task = JoinSet::new();
        task.spawn(sender.run(watch, self.sent.clone()));
        self.watches.insert(watch_id, task);
        Ok(())
    }

    /// Why a watch is not created. The order of the reasons is etcd's.
    fn refusal(
        &self,
        request: &WatchCreateRequest,
        keys: &KeyRange,
        is_allowed: bool,
    ) -> Option<String> {
        if request.start_revision < 0 {
            Some(COMPACTED.text.into_owned())
        } else if !is_allowed {
            Some(NOT_ALLOWED.to_owned())
        } else if matches!(keys, KeyRange::Range(from, Some(to)) if to <= from) {
            Some(EMPTY_RANGE.to_owned())
        } else if request.watch_id != 0 && self.watches.contains_key(&request.watch_id) {
            Some(DUPLICATE_ID.to_owned())
        } else {
            None
        }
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
        let now = present(&self.call, NO_KEYS).await?;

        // No event may follow the answer. The lock comes first, so that the task does not stop
        // between two fragments.
        let mut sent = self.sent.lock().await;
        task.shutdown().await;

        let cancelled = WatchResponse {
            header: self.call.header(&now, now.revision),
            watch_id,
            canceled: true,
            ..WatchResponse::default()
        };
        sent.end(watch_id, &cancelled).await;
        Ok(())
    }

    /// Reports progress as soon as all watches have reached the current revision.
    async fn report_progress(&mut self) -> Result<(), Status> {
        let now = present(&self.call, NO_KEYS).await?;
        let mut sent = self.sent.lock().await;
        sent.progress.request(now);
        sent.answer_progress().await;
        Ok(())
    }
}

/// The events of a revision that the client wants, or as many of them as fit into a message.
struct Part {
    revision: Revision,
    events: Vec<PbEvent>,
    /// Whether no further events of the revision follow.
    is_last: bool,
    /// Whether the store has reported progress, and no changes.
    is_progress: bool,
}

/// Sends the events of one watch.
struct EventSender {
    /// From the time when the watch was created.
    header: Header,
    watch_id: i64,
    /// The request for progress that the stream has not answered yet.
    requested: watch::Receiver<Option<Header>>,
    /// When the last message of this watch was sent.
    sent_at: Instant,
    wants_puts: bool,
    wants_deletes: bool,
    wants_previous: bool,
    wants_progress: bool,
    wants_fragments: bool,
}

impl EventSender {
    /// Sends events until the watch ends, and then the reason.
    async fn run(mut self, watch: BeginWatch, stream: Arc<Mutex<Sent>>) {
        let mut watch = match watch.await {
            Ok(watch) => watch,
            Err(error) => return self.end(&mut *stream.lock().await, error).await,
        };

        loop {
            let first = self.next_part(&mut watch).await;
            let mut sent = stream.lock().await;
            let result = match first {
                Ok(first) => self.send_revision(&mut sent, &mut watch, first).await,
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                return self.end(&mut sent, error).await;
            }
        }
    }

    /// Waits for changes or progress. Meanwhile, passes requests for progress on to the store.
    async fn next_part(&mut self, watch: &mut Watch) -> Result<Part, WatchError> {
        let mut events = Vec::new();
        let mut bytes = 0;
        loop {
            let update = tokio::select! {
                update = watch.next_or_progress() => update?,
                Ok(()) = self.requested.changed() => {
                    let requested = *self.requested.borrow_and_update();
                    if let Some(Header { revision, .. }) = requested && watch.seen() < revision {
                        watch.request_progress(revision);
                    }
                    continue;
                }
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

            if update.complete || bytes > REVISION_BYTES_MAX {
                return Ok(Part {
                    revision: update.revision,
                    events,
                    is_last: update.complete,
                    is_progress,
                });
            }
        }
    }

    /// Sends the revision that begins with a part. If it has no events, reports progress instead,
    /// when that is due.
    async fn send_revision(
        &mut self,
        sent: &mut Sent,
        watch: &mut Watch,
        mut part: Part,
    ) -> Result<(), WatchError> {
        let has_events = !part.events.is_empty();
        // A client joins the fragments, so it never resumes after a part of the revision.
        while !part.is_last {
            self.send(sent, part).await;
            part = self.next_part(watch).await?;
        }

        if has_events {
            self.send(sent, part).await;
            sent.progress.advance(self.watch_id, watch.seen());
            sent.answer_progress().await;
            return Ok(());
        }

        sent.progress.advance(self.watch_id, watch.seen());
        let is_answered = sent.answer_progress().await;
        if !is_answered && self.is_progress_due(&part, sent.call.front_end.progress_interval) {
            self.send(sent, part).await;
        }
        Ok(())
    }

    /// Whether to report a part without events as progress.
    fn is_progress_due(&self, part: &Part, interval: Duration) -> bool {
        // As in etcd, a watch that is still reading the history reports none.
        if !self.wants_progress || part.revision < self.header.revision {
            return false;
        }

        // The store reports no progress while it sends changes, which the filters may remove.
        part.is_progress || self.sent_at.elapsed() >= interval
    }

    fn event(&self, event: Event, revision: Revision) -> Option<PbEvent> {
        let previous = |kv: KeyValue| {
            if !self.wants_previous || kv.is_compacted() {
                return None;
            }
            Some(key_value(kv))
        };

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

    async fn send(&mut self, sent: &mut Sent, part: Part) {
        let mut response = WatchResponse {
            header: sent.call.header(&self.header, part.revision),
            watch_id: self.watch_id,
            ..WatchResponse::default()
        };

        let mut bytes = 0;
        for event in part.events {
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

        response.fragment = !part.is_last;
        sent.send(&response).await;
        self.sent_at = Instant::now();
    }

    /// Tells the client that the watch has ended.
    async fn end(&self, sent: &mut Sent, error: WatchError) {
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

        sent.ended.push(self.watch_id);
        sent.end(self.watch_id, &ended).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_that_the_filters_remove_count_as_progress_once_in_an_interval() {
        let sender = EventSender {
            header: Header::default(),
            watch_id: 0,
            requested: Progress::new().add(0, 1),
            sent_at: Instant::now(),
            wants_puts: false,
            wants_deletes: true,
            wants_previous: false,
            wants_progress: true,
            wants_fragments: false,
        };
        let filtered = Part {
            revision: 5,
            events: Vec::new(),
            is_last: true,
            is_progress: false,
        };

        assert!(sender.is_progress_due(&filtered, Duration::ZERO));
        assert!(!sender.is_progress_due(&filtered, Duration::MAX));
    }
}
