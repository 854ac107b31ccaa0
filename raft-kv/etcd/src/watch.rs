//! The Watch service. One gRPC stream carries many watches, and one task serves them all.
//!
//! The task alternates between the client's requests and the feeds that have updates. It sends all
//! messages of one round before it begins the next. So nothing comes between the fragments of a
//! revision, no event comes before `created` or after `canceled`, and no progress notification
//! overtakes an event. While the client does not read, the task waits, and the client library
//! pauses the feeds.
//!
//! A watch is reported as created only when a node has accepted it, so no limit cancels it later.
//! While authentication is disabled, no request waits for the leader. Otherwise, a new watch waits
//! until a majority has confirmed the permissions of its sender, however long an outage lasts.
//!
//! `watch_feeds` decides which watches share a feed (one watch of the client library),
//! `watch_events` encodes their messages, and `watch_progress` decides when to respond to a
//! progress request.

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

/// The most feeds that a watch stream serves between two requests of its client.
const TURNS_MAX: usize = 64;

const NOT_ALLOWED: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Serves a `Watch` stream.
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

    // Preparing a request may wait for the leader, and must not delay the events of other watches.
    let mut requests = Pipeline::new(&call, requests, |request| prepare(&call, request));
    let mut has_requests = true;
    let mut feeds = Vec::new();

    // The watches continue after the client has sent its last request. A stream without watches
    // ends at that point, and frees its memory.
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

/// A watch request that is ready to be served, with a header of the store that is at least as new
/// as every response that this node had sent when the request arrived.
struct Prepared {
    /// The store's header. None if the node does not serve stale reads at the moment.
    now: Option<Header>,
    action: Action,
}

enum Action {
    Create {
        request: Box<WatchCreateRequest>,
        selection: Selection,
        /// The reader of the accepted watch, or the reason for its rejection.
        reader: Result<Box<Reader>, String>,
    },
    Cancel(i64),
    ReportProgress,
}

/// Does the reads and checks of a watch request that may have to wait. None if the request is
/// empty.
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

/// Returns the reason to reject a new watch, if any. The checks have the same order as in etcd.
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

/// Starts a watch of the client library, and waits until a node has accepted it. Advances
/// `current_revision` if a compaction has passed it meanwhile.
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
            // As in etcd, any other error is reported only after the watch is created.
            Ok(()) | Err(_) => return Ok(Box::new(reader)),
        }
    }
}

/// Returns the first revision of a watch that is created at `current_revision`.
fn start_of(request: &WatchCreateRequest, now: Revision) -> Revision {
    match request.start_revision {
        0 => now + 1,
        start => start.cast_unsigned(),
    }
}

/// Returns the key range that a watch request selects.
fn watched_keys(request: &WatchCreateRequest) -> Result<KeyRange, Status> {
    // etcd takes an empty key for the first possible one.
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        request.key.clone()
    };
    key_range(key, request.range_end.clone())
}

/// Returns the current header of the store, and whether the sender may read `keys`.
async fn check_rights(call: &Call, keys: KeyRange) -> Result<(Header, bool), Status> {
    if !(call.front_end.clients.login().is_closed)() {
        return Ok((call.own_state().await?, true));
    }

    // Ask a quorum, because this node's state may contain permissions that were revoked.
    match count_patiently(call, keys).await {
        Ok(now) => Ok((now, true)),
        Err(error) if error == PERMISSION_DENIED => {
            Ok((count_patiently(call, NO_KEYS).await?, false))
        }
        Err(error) => Err(error),
    }
}

/// Like [`Call::confirm_read_permission`], but retries during an outage, because an error would end
/// all watches of etcd's Go client.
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

/// Sends the responses of a watch stream, and tracks which revisions they have reported.
struct Sender {
    call: Call,
    /// The store's header from the last request that was served.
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

    /// Sends messages with events to a watch. `newest` is the revision of the last message.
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

    /// Responds to a pending progress request if all watches have reached its revision. Returns
    /// whether it has responded.
    async fn answer_progress(&mut self) -> bool {
        let Some(reached) = self.progress.take_answer() else {
            return false;
        };

        self.send_progress(-1, reached).await;
        true
    }

    /// Sends the `canceled` response, which is the last message of a watch.
    async fn end(&mut self, watch_id: i64, revision: Revision, mut message: WatchResponse) {
        message.watch_id = watch_id;
        message.canceled = true;
        self.send(revision, message).await;

        self.progress.remove(watch_id);
        self.answer_progress().await;
    }
}

/// The state of one `Watch` stream: its watches, their feeds, and its sender.
struct WatchStream {
    feeds: Feeds,
    sender: Sender,
    /// The watches that the server has ended since the last watch was created. As in etcd, the
    /// client can still cancel them.
    ended: BTreeSet<i64>,
    next_id: i64,
}

impl WatchStream {
    /// Serves a request and the feeds that have updates, and sends all of their messages.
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
        // Requests are prepared concurrently, so a later request may have an older header.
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

    /// Rejects a new watch as etcd does: with a response that is both `created` and `canceled`.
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

    /// Returns the next watch id that is not in use.
    fn free_id(&mut self) -> i64 {
        while self.feeds.has_watch(self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Reads the pending updates of a feed, and sends them to its watches.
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

    /// Sends whole revisions to the watches of a feed. Watches without events get a progress
    /// notification instead, when one is due.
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
            // Yield now and then: thousands of watches may get no message, and so never wait.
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

        // The response to a progress request covers all watches, so none needs its own
        // notification.
        if !sender.answer_progress().await {
            for watch_id in idle {
                sender.send_progress(watch_id, seen).await;
            }
        }
    }

    /// Sends a large revision as fragments, while its parts arrive. A client joins the fragments,
    /// so it never resumes in the middle of the revision.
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
            // Free the memory of this part while the next one arrives.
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

    /// Cancels the watches that end with a failed feed, and tells the client why.
    async fn end_feed(&mut self, id: FeedId, error: WatchError) {
        let watch_ids = self.feeds.end(id, &error);
        let mut ended = WatchResponse::default();
        match error {
            WatchError::Compacted { oldest } => ended.compact_revision = oldest.cast_signed(),
            error => ended.cancel_reason = Status::from(error).text.into_owned(),
        }

        for watch_id in watch_ids {
            self.ended.insert(watch_id);
            // etcd sends no revision in the header of this cancellation.
            self.sender.end(watch_id, 0, ended.clone()).await;
        }
    }
}
