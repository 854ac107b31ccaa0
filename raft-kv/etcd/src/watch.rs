//! Watches. One stream carries many of them, and one task serves them all.
//!
//! The task takes turns between the requests of the client and the feeds that have news. It sends
//! all messages of a turn before it begins the next. So nothing comes between the fragments of a
//! revision, no event comes before `created` or after `canceled`, and progress overtakes no event.
//! While the client does not read, the task waits, and the client library pauses the feeds.
//!
//! A watch is reported as created only when a node has accepted it, so no limit cancels it later.
//! While access is open, no request waits for the leader. Otherwise, a new watch waits until a
//! majority has confirmed the rights of its sender, however long an outage lasts.
//!
//! `watch_feeds` decides which watches share a feed, `watch_events` makes their messages, and
//! `watch_progress` decides when a request for progress is answered.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{Header, KeyRange, KvError, Query, RequestError, Revision};
use raft_kv_client::raw::{NO_KEYS, read, read_first};
use raft_kv_client::{ReadError, WatchError};
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};

use crate::error::{COMPACTED, PERMISSION_DENIED, Status};
use crate::keys::key_range;
use crate::outbox::Outbox;
use crate::pipeline::Pipeline;
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::watch_events::{Batch, EncodedChange, EventsResponse, Interruption, Reader, Selection};
use crate::watch_feeds::{FeedId, Feeds, Watcher};
use crate::watch_progress::Progress;
use crate::{Call, RETRY_PAUSE, Replies, Requests};

/// The most feeds that get a turn between two requests.
const TURNS_MAX: usize = 64;

const NOT_ALLOWED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Serves a stream.
pub(crate) async fn watch(call: Call, requests: Requests, replies: Replies) -> Result<(), Status> {
    let (turn_sender, mut turns) = mpsc::unbounded_channel();
    let mut stream = WatchStream {
        feeds: Feeds::new(turn_sender),
        sender: Sender {
            call: call.clone(),
            header: Header::default(),
            outbox: Outbox::new(replies, &requests),
            progress: Progress::new(),
        },
        ended: BTreeSet::new(),
        next_id: 0,
    };

    // A request may wait for the leader, and events must not wait with it.
    let mut requests = Pipeline::new(&call, requests, |request| prepare(&call, request));
    let mut has_requests = true;
    let mut feeds = Vec::new();

    // The watches continue after the client has sent its last request. A stream without watches ends
    // then, so that it frees its memory.
    while has_requests || !stream.feeds.is_empty() {
        let request = tokio::select! {
            request = requests.next(), if has_requests => {
                let request = request?;
                has_requests = request.is_some();
                request.flatten()
            }
            _ = turns.recv_many(&mut feeds, TURNS_MAX) => None,
        };
        requests
            .receive_during(stream.take_turn(request, &mut feeds))
            .await;
    }
    Ok(())
}

/// A request, with a state that is at least as new as all that this node had shown at its arrival.
struct Prepared {
    /// None if the node may not show its state now.
    now: Option<Header>,
    action: Action,
}

enum Action {
    Create {
        request: Box<WatchCreateRequest>,
        selection: Selection,
        /// The accepted watch, or why it is refused.
        reader: Result<Box<Reader>, String>,
    },
    Cancel(i64),
    ReportProgress,
}

/// None if the request asks for nothing.
async fn prepare(call: &Call, request: WatchRequest) -> Result<Option<Prepared>, Status> {
    let (now, action) = match request.request_union {
        Some(RequestUnion::CreateRequest(request)) => {
            let keys = watched_keys(&request)?;
            let (mut now, is_allowed) = check_rights(call, keys.clone()).await?;
            let selection = Selection::new(&keys, &request);
            let reader = match refusal(&request, &keys, is_allowed) {
                Some(reason) => Err(reason),
                None => begin(call, &request, &selection, &mut now.revision)
                    .await
                    .map_err(|error| Status::from(error).text.into_owned()),
            };
            let create = Action::Create {
                request: Box::new(request),
                selection,
                reader,
            };
            (Some(now), create)
        }
        Some(RequestUnion::CancelRequest(request)) => {
            let now = read_first(&call.client, Query::new(NO_KEYS), false).await;
            (
                now.ok().map(|(now, _)| now),
                Action::Cancel(request.watch_id),
            )
        }
        Some(RequestUnion::ProgressRequest(_)) => {
            (Some(call.own_state().await?), Action::ReportProgress)
        }
        None => return Ok(None),
    };
    Ok(Some(Prepared { now, action }))
}

/// Why a watch is not created. The order of the reasons is etcd's.
fn refusal(request: &WatchCreateRequest, keys: &KeyRange, is_allowed: bool) -> Option<String> {
    if request.start_revision < 0 {
        Some(COMPACTED.text.into_owned())
    } else if !is_allowed {
        Some(NOT_ALLOWED.to_owned())
    } else if matches!(keys, KeyRange::Range(from, Some(to)) if to <= from) {
        Some(EMPTY_RANGE.to_owned())
    } else {
        None
    }
}

/// Starts a watch of the client library, and waits until a node has accepted it. Raises `now` if a
/// compaction has passed it meanwhile.
async fn begin(
    call: &Call,
    request: &WatchCreateRequest,
    selection: &Selection,
    now: &mut Revision,
) -> Result<Box<Reader>, WatchError> {
    loop {
        let mut reader = Reader::begin(&call.client, selection, start_of(request, *now))?;
        match reader.started().await {
            Err(WatchError::Compacted { oldest }) if request.start_revision == 0 => {
                *now = oldest.max(*now + 1);
            }
            Err(full @ WatchError::Refused(RequestError::App(KvError::TooManyWatches))) => {
                return Err(full);
            }
            // As in etcd, a watch is created before it ends for any other reason.
            Ok(()) | Err(_) => return Ok(Box::new(reader)),
        }
    }
}

/// The first revision of a watch that is created at the revision `now`.
fn start_of(request: &WatchCreateRequest, now: Revision) -> Revision {
    match request.start_revision {
        0 => now + 1,
        start => start.cast_unsigned(),
    }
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

/// The present state, and whether the sender may read these keys.
async fn check_rights(call: &Call, keys: KeyRange) -> Result<(Header, bool), Status> {
    if !(call.front_end.clients.login().is_closed)() {
        return Ok((call.own_state().await?, true));
    }

    // The state of this node may have rights that are no longer in force.
    match count_patiently(call, keys).await {
        Ok(now) => Ok((now, true)),
        Err(error) if error == PERMISSION_DENIED => {
            Ok((count_patiently(call, NO_KEYS).await?, false))
        }
        Err(error) => Err(error),
    }
}

/// Like [`Call::count`], but outlasts an outage. Its error would end all watches of Go's client.
async fn count_patiently(call: &Call, keys: KeyRange) -> Result<Header, Status> {
    let count = Query {
        count_only: true,
        ..Query::new(keys)
    };

    // On an overloaded node, a read that is repeated after a timeout only lengthens the queue.
    let client = call.client.timeout(Duration::MAX);
    loop {
        match read(&client, count.clone(), false).await {
            Err(ReadError::Unavailable(_)) => sleep(RETRY_PAUSE).await,
            answered => return Ok(answered?.0),
        }
    }
}

/// Sends the messages of a stream, and keeps track of what they have told the client.
struct Sender {
    call: Call,
    /// From the last request.
    header: Header,
    outbox: Outbox,
    progress: Progress,
}

impl Sender {
    /// Sends a message without events, with this revision in its header.
    async fn send(&mut self, revision: Revision, mut message: WatchResponse) {
        message.header = self.call.header(&self.header, revision);
        self.progress.note(revision);
        self.outbox.push(&message).await;
    }

    /// Sends messages with events to a watch. `newest` is the revision of the last one.
    async fn send_events(
        &mut self,
        watch_id: i64,
        messages: &mut [EventsResponse],
        newest: Revision,
    ) {
        self.progress.note(newest);
        for message in messages {
            message.watch_id = watch_id;
            self.outbox.push_events(message).await;
        }
    }

    /// Tells the client that a watch has reached a revision. The id -1 means all watches.
    async fn send_progress(&mut self, watch_id: i64, revision: Revision) {
        let progress = WatchResponse {
            watch_id,
            ..WatchResponse::default()
        };
        self.send(revision, progress).await;
    }

    /// Answers a request for progress if all watches have reached it. Returns whether it has.
    async fn answer_progress(&mut self) -> bool {
        let Some(reached) = self.progress.take_answer() else {
            return false;
        };

        self.send_progress(-1, reached).await;
        true
    }

    /// Sends the last message of a watch.
    async fn end(&mut self, watch_id: i64, revision: Revision, mut message: WatchResponse) {
        message.watch_id = watch_id;
        message.canceled = true;
        self.send(revision, message).await;

        self.progress.remove(watch_id);
        self.answer_progress().await;
    }
}

struct WatchStream {
    feeds: Feeds,
    sender: Sender,
    /// The watches that have ended by themselves since the last one was created. As in etcd, the
    /// client can still cancel them.
    ended: BTreeSet<i64>,
    next_id: i64,
}

impl WatchStream {
    /// Serves a request and the feeds that have news, and sends all of their messages.
    async fn take_turn(&mut self, request: Option<Prepared>, feeds: &mut Vec<FeedId>) {
        if let Some(request) = request {
            self.serve_request(request).await;
        }
        for feed in feeds.drain(..) {
            self.serve_feed(feed).await;
        }

        if let Some(revision) = self.sender.progress.take_question() {
            self.feeds.request_progress(revision);
        }
        self.sender.outbox.flush().await;
    }

    async fn serve_request(&mut self, Prepared { now, action }: Prepared) {
        // Requests are prepared at the same time, so a later one may have an older state.
        let mut now = now.unwrap_or(self.sender.header);
        now.revision = now.revision.max(self.sender.header.revision);
        self.sender.header = now;

        match action {
            Action::Create {
                request,
                selection,
                reader,
            } => self.create(&request, selection, reader, now.revision).await,
            Action::Cancel(watch_id) => {
                if self.feeds.remove(watch_id) || self.ended.remove(&watch_id) {
                    let canceled = WatchResponse::default();
                    self.sender.end(watch_id, now.revision, canceled).await;
                }
            }
            Action::ReportProgress => {
                self.sender.progress.request(now.revision);
                self.sender.answer_progress().await;
            }
        }
    }

    async fn create(
        &mut self,
        request: &WatchCreateRequest,
        selection: Selection,
        reader: Result<Box<Reader>, String>,
        now: Revision,
    ) {
        self.ended.clear();
        let is_duplicate = request.watch_id != 0 && self.feeds.has_watch(request.watch_id);
        let reader = match reader {
            Ok(_) if is_duplicate => return self.refuse(DUPLICATE_ID.to_owned(), now).await,
            Err(reason) => return self.refuse(reason, now).await,
            Ok(reader) => reader,
        };

        let watch_id = match request.watch_id {
            0 => self.free_id(),
            chosen => chosen,
        };
        let start = start_of(request, now);

        let permits = self.sender.call.front_end.sharing_watches.clone();
        let permit = permits.try_acquire_owned().ok();
        let watcher = Watcher::new(start, now, request.progress_notify, permit);
        if let Some(feed) = self.feeds.add(watch_id, watcher, selection) {
            feed.attach(reader, self.sender.progress.wanted());
        }
        self.sender.progress.add(watch_id, start);

        let created = WatchResponse {
            watch_id,
            created: true,
            ..WatchResponse::default()
        };
        self.sender.send(now, created).await;
    }

    /// Tells the client that a watch was not created, in the way of etcd.
    async fn refuse(&mut self, cancel_reason: String, now: Revision) {
        let refused = WatchResponse {
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        };
        self.sender.send(now, refused).await;
    }

    /// The next id that the client has not chosen itself.
    fn free_id(&mut self) -> i64 {
        while self.feeds.has_watch(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Gives a feed its turn.
    async fn serve_feed(&mut self, id: FeedId) {
        let Some(feed) = self.feeds.get_mut(id) else {
            return;
        };
        let wanted = self.sender.progress.wanted();
        let batch = feed.read(&self.sender.call.client, wanted);
        self.send_batch(id, &batch).await;

        match batch.interruption {
            None if batch.seen.is_some() => self.feeds.share(id),
            None => {}
            Some(Interruption::LargeRevision(first)) => {
                if let Err(error) = self.send_large_revision(id, first).await {
                    self.end_feed(id, error).await;
                }
            }
            Some(Interruption::Ended(error)) => self.end_feed(id, error).await,
        }
    }

    /// Sends whole revisions to the watches of a feed. Those without events get progress instead,
    /// when that is due.
    async fn send_batch(&mut self, id: FeedId, batch: &Batch) {
        let (Some(feed), Some(seen)) = (self.feeds.get_mut(id), batch.seen) else {
            return;
        };
        let sender = &mut self.sender;
        let interval = sender.call.front_end.progress_interval;
        let now = Instant::now();

        let messages_from = |skipped: usize, sender: &Sender| {
            let changes = batch.changes.get(skipped..).unwrap_or_default();
            let header = |revision| sender.call.header(&sender.header, revision);
            feed.selection.messages(changes, header)
        };
        let mut messages = messages_from(0, sender);
        let newest = batch.changes.last().map_or(0, |change| change.revision);

        let mut idle = Vec::new();
        for (&watch_id, watcher) in &mut feed.watchers {
            // Thousands of watches may get no message, and so never wait.
            consume_budget().await;

            let is_early = |change: &EncodedChange| change.revision < watcher.start;
            let skipped = batch.changes.partition_point(is_early);
            if skipped == batch.changes.len() {
                if watcher.is_progress_due(seen, batch.is_progress, interval) {
                    watcher.sent_at = now;
                    idle.push(watch_id);
                }
            } else if skipped == 0 {
                watcher.sent_at = now;
                sender.send_events(watch_id, &mut messages, newest).await;
            } else {
                watcher.sent_at = now;
                let mut later = messages_from(skipped, sender);
                sender.send_events(watch_id, &mut later, newest).await;
            }
            sender.progress.advance(watch_id, seen);
        }
        feed.seen = seen;

        // The answer to a request tells all watches their progress.
        if !sender.answer_progress().await {
            for watch_id in idle {
                sender.send_progress(watch_id, seen).await;
            }
        }
    }

    /// Sends a revision in parts, as they arrive. A client joins the fragments, so it never resumes
    /// after a part of the revision.
    async fn send_large_revision(
        &mut self,
        id: FeedId,
        mut part: EncodedChange,
    ) -> Result<(), WatchError> {
        let revision = part.revision;
        self.feeds.isolate(id, revision);
        let Some(feed) = self.feeds.get_mut(id) else {
            return Ok(());
        };
        let sender = &mut self.sender;

        loop {
            if let Some((&watch_id, watcher)) = feed.watchers.first_key_value()
                && watcher.start <= revision
            {
                let header = sender.call.header(&sender.header, revision);
                let mut messages = feed.selection.fragments(&part, header);
                sender.send_events(watch_id, &mut messages, revision).await;
            }
            if part.is_complete {
                break;
            }

            sender.outbox.flush().await;
            // Its memory is free while the next part arrives.
            drop(part);
            part = feed.next_part().await?;
        }

        feed.seen = revision;
        for &watch_id in feed.watchers.keys() {
            sender.progress.advance(watch_id, revision);
        }
        sender.answer_progress().await;
        Ok(())
    }

    /// Tells the client which watches have ended with a feed, and why.
    async fn end_feed(&mut self, id: FeedId, error: WatchError) {
        let watch_ids = self.feeds.end(id, &error);
        let mut ended = WatchResponse::default();
        match error {
            WatchError::Compacted { oldest } => ended.compact_revision = oldest.cast_signed(),
            error => ended.cancel_reason = Status::from(error).text.into_owned(),
        }

        for watch_id in watch_ids {
            self.ended.insert(watch_id);
            // etcd sends no revision here.
            self.sender.end(watch_id, 0, ended.clone()).await;
        }
    }
}
