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
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_api::{Header, KeyRange, KvError, Query, RequestError, Revision};
use raft_kv_client::raw::{NO_KEYS, read};
use raft_kv_client::{ReadError, WatchError};
use tokio::sync::mpsc;
use tokio::task::coop::consume_budget;
use tokio::time::{Instant, sleep};

use crate::error::{COMPACTED, PERMISSION_DENIED, Status};
use crate::proto::etcdserverpb::watch_request::RequestUnion;
use crate::proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use crate::put_delete_compact::to_key_range;
use crate::stream_outbox::Outbox;
use crate::stream_pipeline::Pipeline;
use crate::watch_events::{
    BatchInterruption, EncodedChange, EventBatch, EventsResponse, FeedReader, WatchSelection,
};
use crate::watch_feeds::{FeedId, Feeds, Watcher};
use crate::watch_progress::WatchProgress;
use crate::{Call, RETRY_PAUSE, RequestReader, ResponseSender};

/// The most feeds that a watch stream serves between two requests of its client.
const FEEDS_BETWEEN_REQUESTS_MAX: usize = 64;

const PERMISSION_DENIED_REASON: &str =
    "rpc error: code = PermissionDenied desc = etcdserver: permission denied";
const EMPTY_RANGE_REASON: &str = "mvcc: watcher range is empty";
const DUPLICATE_ID_REASON: &str = "mvcc: duplicate watch ID provided on the WatchStream";

/// Serves a `Watch` stream.
pub(crate) async fn watch(
    call: Call,
    requests: RequestReader,
    replies: ResponseSender,
) -> Result<(), Status> {
    let (ready_sender, mut ready_receiver) = mpsc::unbounded_channel();
    let mut stream = WatchStream {
        feeds: Feeds::new(ready_sender),
        sender: WatchSender {
            call: call.clone(),
            header: Header::default(),
            outbox: Outbox::new(replies, &requests),
            progress: WatchProgress::new(),
        },
        ended_watch_ids: BTreeSet::new(),
        next_watch_id: 0,
    };

    // Prepare requests in a pipeline, so that a wait for the leader delays no events of other
    // watches.
    let mut requests = Pipeline::new(&call, requests, |request, _| {
        prepare_request(&call, request)
    });
    let mut has_requests = true;
    let mut ready_feeds = Vec::new();

    // The watches continue after the client has sent its last request. A stream without watches
    // ends at that point, and frees its memory.
    while has_requests || !stream.feeds.is_empty() {
        let request = tokio::select! {
            request = requests.next_result(), if has_requests => {
                let request = request?;
                has_requests = request.is_some();
                request.flatten()
            }
            _ = ready_receiver.recv_many(&mut ready_feeds, FEEDS_BETWEEN_REQUESTS_MAX) => None,
        };
        requests
            .buffer_while_awaiting(stream.serve_request_and_feeds(request, &mut ready_feeds))
            .await;
    }
    Ok(())
}

/// A watch request that is ready to be served. Its response is at least as new as every response
/// that this node had sent when the request arrived.
struct PreparedRequest {
    /// The store's header. None for a cancellation, which reads nothing.
    header: Option<Header>,
    action: WatchAction,
}

enum WatchAction {
    Create {
        request: Box<WatchCreateRequest>,
        selection: WatchSelection,
        /// The reader of the accepted watch, or the reason for its rejection.
        reader: Result<Box<FeedReader>, String>,
    },
    Cancel(i64),
    ReportProgress,
}

/// Does the reads and checks of a watch request that may have to wait. None if the request is
/// empty.
async fn prepare_request(
    call: &Call,
    request: WatchRequest,
) -> Result<Option<PreparedRequest>, Status> {
    let (header, action) = match request.request_union {
        Some(RequestUnion::CreateRequest(request)) => {
            let keys = watched_keys(&request)?;
            let (mut header, is_allowed) = check_permissions(call, keys.clone()).await?;
            let selection = WatchSelection::new(&keys, &request);
            let reader = match rejection_reason(&request, &keys, is_allowed) {
                Some(reason) => Err(reason),
                None => start_feed_reader(call, &request, &selection, &mut header.revision)
                    .await
                    .map_err(|error| Status::from(error).text.into_owned()),
            };
            let create = WatchAction::Create {
                request: Box::new(request),
                selection,
                reader,
            };
            (Some(header), create)
        }
        Some(RequestUnion::CancelRequest(request)) => (None, WatchAction::Cancel(request.watch_id)),
        Some(RequestUnion::ProgressRequest(_)) => (
            Some(call.local_header().await?),
            WatchAction::ReportProgress,
        ),
        None => return Ok(None),
    };
    Ok(Some(PreparedRequest { header, action }))
}

/// Returns the reason to reject a new watch, if any. The checks have the same order as in etcd.
fn rejection_reason(
    request: &WatchCreateRequest,
    keys: &KeyRange,
    is_allowed: bool,
) -> Option<String> {
    if request.start_revision < 0 {
        Some(COMPACTED.text.into_owned())
    } else if !is_allowed {
        Some(PERMISSION_DENIED_REASON.to_owned())
    } else if matches!(keys, KeyRange::Range(from, Some(to)) if to <= from) {
        Some(EMPTY_RANGE_REASON.to_owned())
    } else {
        None
    }
}

/// Starts a watch of the client library, and waits until a node has accepted it. Advances
/// `current_revision` if a compaction has passed it meanwhile.
async fn start_feed_reader(
    call: &Call,
    request: &WatchCreateRequest,
    selection: &WatchSelection,
    current_revision: &mut Revision,
) -> Result<Box<FeedReader>, WatchError> {
    loop {
        let mut reader = FeedReader::start(
            &call.client,
            selection,
            start_revision(request, *current_revision),
        )?;
        match reader.wait_until_accepted().await {
            Err(WatchError::Compacted { oldest }) if request.start_revision == 0 => {
                *current_revision = oldest.max(*current_revision + 1);
            }
            Err(full @ WatchError::Rejected(RequestError::App(KvError::TooManyWatches))) => {
                return Err(full);
            }
            // As in etcd, any other error is reported only after the watch is created.
            Ok(()) | Err(_) => return Ok(Box::new(reader)),
        }
    }
}

/// Returns the first revision of a watch that is created at `current_revision`.
fn start_revision(request: &WatchCreateRequest, current_revision: Revision) -> Revision {
    match request.start_revision {
        0 => current_revision + 1,
        start => start.cast_unsigned(),
    }
}

/// Returns the key range that a watch request selects.
fn watched_keys(request: &WatchCreateRequest) -> Result<KeyRange, Status> {
    // As in etcd, replace an empty key by the first possible key, a zero byte.
    let key = if request.key.is_empty() {
        Bytes::from_static(b"\0")
    } else {
        request.key.clone()
    };
    to_key_range(key, request.range_end.clone())
}

/// Returns the current header of the store, and whether the sender may read `keys`.
async fn check_permissions(call: &Call, keys: KeyRange) -> Result<(Header, bool), Status> {
    if !(call.front_end.clients.auth_callbacks().is_auth_enabled)() {
        return Ok((call.local_header().await?, true));
    }

    // Ask a quorum, because this node's state may contain permissions that were revoked.
    match confirm_read_permission_with_retries(call, keys).await {
        Ok(header) => Ok((header, true)),
        Err(error) if error == PERMISSION_DENIED => Ok((
            confirm_read_permission_with_retries(call, NO_KEYS).await?,
            false,
        )),
        Err(error) => Err(error),
    }
}

/// Like [`Call::confirm_read_permission`], but retries during an outage, because an error would end
/// all watches of etcd's Go client.
async fn confirm_read_permission_with_retries(
    call: &Call,
    keys: KeyRange,
) -> Result<Header, Status> {
    let count = Query {
        count_only: true,
        ..Query::new(keys)
    };

    // Read without a timeout: on an overloaded node, a retry would only lengthen the queue.
    let client = call.client.timeout(Duration::MAX);
    loop {
        match read(&client, count.clone(), false).await {
            Err(ReadError::Unavailable(_)) => sleep(RETRY_PAUSE).await,
            result => return Ok(result?.0),
        }
    }
}

/// Sends the responses of a watch stream, and tracks which revisions they have reported.
struct WatchSender {
    call: Call,
    /// The store's header from the last request that was served.
    header: Header,
    outbox: Outbox,
    progress: WatchProgress,
}

impl WatchSender {
    /// Sends a message without events, with this revision in its header.
    async fn send(&mut self, revision: Revision, mut message: WatchResponse) {
        message.header = self.call.response_header(&self.header, revision);
        self.progress.record_sent_revision(revision);
        self.outbox.push(&message).await;
    }

    /// Sends messages with events to a watch. `newest` is the revision of the last message.
    async fn send_events(
        &mut self,
        watch_id: i64,
        messages: &mut [EventsResponse],
        newest: Revision,
    ) {
        self.progress.record_sent_revision(newest);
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
    async fn try_send_progress_response(&mut self) -> bool {
        let Some(reached) = self.progress.take_response_revision() else {
            return false;
        };

        self.send_progress(-1, reached).await;
        true
    }

    /// Sends the `canceled` response, which is the last message of a watch.
    async fn send_canceled(
        &mut self,
        watch_id: i64,
        revision: Revision,
        mut message: WatchResponse,
    ) {
        message.watch_id = watch_id;
        message.canceled = true;
        self.send(revision, message).await;

        self.progress.remove_watch(watch_id);
        self.try_send_progress_response().await;
    }
}

/// The state of one `Watch` stream: its watches, their feeds, and its sender.
struct WatchStream {
    feeds: Feeds,
    sender: WatchSender,
    /// The watches that the server has ended since the last watch was created. As in etcd, the
    /// client can still cancel them.
    ended_watch_ids: BTreeSet<i64>,
    next_watch_id: i64,
}

impl WatchStream {
    /// Serves a request and the feeds that have updates, and sends all of their messages.
    async fn serve_request_and_feeds(
        &mut self,
        request: Option<PreparedRequest>,
        ready_feeds: &mut Vec<FeedId>,
    ) {
        if let Some(request) = request {
            self.serve_request(request).await;
        }
        for feed in ready_feeds.drain(..) {
            self.serve_feed(feed).await;
        }

        if let Some(revision) = self.sender.progress.take_revision_to_request() {
            self.feeds.request_progress(revision);
        }
        self.sender.outbox.flush().await;
    }

    async fn serve_request(&mut self, PreparedRequest { header, action }: PreparedRequest) {
        // Keep the header's revision from decreasing: requests are prepared concurrently, so a
        // later one may have an older header.
        let mut header = header.unwrap_or(self.sender.header);
        header.revision = header.revision.max(self.sender.header.revision);
        self.sender.header = header;

        match action {
            WatchAction::Create {
                request,
                selection,
                reader,
            } => {
                self.create_watch(&request, selection, reader, header.revision)
                    .await;
            }
            WatchAction::Cancel(watch_id) => {
                if self.feeds.remove_watch(watch_id) || self.ended_watch_ids.remove(&watch_id) {
                    let sent = &self.sender.call.front_end.highest_sent_revision;
                    let revision = sent.load(Ordering::Relaxed).max(header.revision);
                    self.sender
                        .send_canceled(watch_id, revision, WatchResponse::default())
                        .await;
                }
            }
            WatchAction::ReportProgress => {
                self.sender.progress.start_progress_request(header.revision);
                self.sender.try_send_progress_response().await;
            }
        }
    }

    async fn create_watch(
        &mut self,
        request: &WatchCreateRequest,
        selection: WatchSelection,
        reader: Result<Box<FeedReader>, String>,
        current_revision: Revision,
    ) {
        self.ended_watch_ids.clear();
        let is_duplicate = request.watch_id != 0 && self.feeds.has_watch(request.watch_id);
        let reader = match reader {
            Ok(_) if is_duplicate => {
                return self
                    .reject_watch(DUPLICATE_ID_REASON.to_owned(), current_revision)
                    .await;
            }
            Err(reason) => return self.reject_watch(reason, current_revision).await,
            Ok(reader) => reader,
        };

        let watch_id = match request.watch_id {
            0 => self.allocate_watch_id(),
            chosen => chosen,
        };
        let start = start_revision(request, current_revision);

        let permits = self.sender.call.front_end.feed_sharing_permits.clone();
        let permit = permits.try_acquire_owned().ok();
        let watcher = Watcher::new(start, current_revision, request.progress_notify, permit);
        if let Some(feed) = self.feeds.add_watch(watch_id, watcher, selection) {
            feed.attach_reader(reader, self.sender.progress.requested_revision());
        }
        self.sender.progress.add_watch(watch_id, start);

        let created = WatchResponse {
            watch_id,
            created: true,
            ..WatchResponse::default()
        };
        self.sender.send(current_revision, created).await;
    }

    /// Rejects a new watch as etcd does: with a response that is both `created` and `canceled`.
    async fn reject_watch(&mut self, cancel_reason: String, current_revision: Revision) {
        let rejection = WatchResponse {
            watch_id: -1,
            created: true,
            canceled: true,
            cancel_reason,
            ..WatchResponse::default()
        };
        self.sender.send(current_revision, rejection).await;
    }

    /// Returns the next watch id that is not in use.
    fn allocate_watch_id(&mut self) -> i64 {
        while self.feeds.has_watch(self.next_watch_id) {
            self.next_watch_id += 1;
        }
        self.next_watch_id += 1;
        self.next_watch_id - 1
    }

    /// Reads the pending updates of a feed, and sends them to its watches.
    async fn serve_feed(&mut self, id: FeedId) {
        let Some(feed) = self.feeds.get_mut(id) else {
            return;
        };
        let requested_revision = self.sender.progress.requested_revision();
        let batch = feed.read_batch(&self.sender.call.client, requested_revision);
        self.send_event_batch(id, &batch).await;

        match batch.interruption {
            None if batch.seen_revision.is_some() => self.feeds.share_if_caught_up(id),
            None => {}
            Some(BatchInterruption::LargeRevision(first)) => {
                if let Err(error) = self.send_large_revision(id, first).await {
                    self.end_feed(id, error).await;
                }
            }
            Some(BatchInterruption::Ended(error)) => self.end_feed(id, error).await,
        }
    }

    /// Sends whole revisions to the watches of a feed. Watches without events get a progress
    /// notification instead, when one is due.
    async fn send_event_batch(&mut self, id: FeedId, batch: &EventBatch) {
        let (Some(feed), Some(seen_revision)) = (self.feeds.get_mut(id), batch.seen_revision)
        else {
            return;
        };
        let sender = &mut self.sender;
        let interval = sender.call.front_end.progress_interval;
        let now = Instant::now();

        let messages_from = |skipped: usize, sender: &WatchSender| {
            let changes = batch.changes.get(skipped..).unwrap_or_default();
            let header = |revision| sender.call.response_header(&sender.header, revision);
            feed.selection.split_into_messages(changes, header)
        };
        let mut messages = messages_from(0, sender);
        let newest = batch.changes.last().map_or(0, |change| change.revision);

        let mut idle_watch_ids = Vec::new();
        for (&watch_id, watcher) in &mut feed.watchers {
            // Yield now and then: thousands of watches may get no message, and so never wait.
            consume_budget().await;

            let is_early = |change: &EncodedChange| change.revision < watcher.start_revision;
            let skipped = batch.changes.partition_point(is_early);
            if skipped == batch.changes.len() {
                if watcher.is_progress_due(seen_revision, batch.is_progress, interval) {
                    watcher.last_sent_at = now;
                    idle_watch_ids.push(watch_id);
                }
            } else if skipped == 0 {
                watcher.last_sent_at = now;
                sender.send_events(watch_id, &mut messages, newest).await;
            } else {
                watcher.last_sent_at = now;
                let mut later = messages_from(skipped, sender);
                sender.send_events(watch_id, &mut later, newest).await;
            }
            sender.progress.advance(watch_id, seen_revision);
        }
        feed.seen_revision = seen_revision;

        // The response to a progress request covers all watches, so none needs its own
        // notification.
        if !sender.try_send_progress_response().await {
            for watch_id in idle_watch_ids {
                sender.send_progress(watch_id, seen_revision).await;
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
        self.feeds.isolate_first_watch(id, revision);
        let Some(feed) = self.feeds.get_mut(id) else {
            return Ok(());
        };
        let sender = &mut self.sender;

        loop {
            if let Some((&watch_id, watcher)) = feed.watchers.first_key_value()
                && watcher.start_revision <= revision
            {
                let header = sender.call.response_header(&sender.header, revision);
                let mut messages = feed.selection.split_into_fragments(&part, header);
                sender.send_events(watch_id, &mut messages, revision).await;
            }
            if part.is_complete {
                break;
            }

            sender.outbox.flush().await;
            // Free the memory of this part while the next one arrives.
            drop(part);
            part = feed.next_revision_part().await?;
        }

        feed.seen_revision = revision;
        for &watch_id in feed.watchers.keys() {
            sender.progress.advance(watch_id, revision);
        }
        sender.try_send_progress_response().await;
        Ok(())
    }

    /// Cancels the watches that end with a failed feed, and tells the client why.
    async fn end_feed(&mut self, id: FeedId, error: WatchError) {
        let watch_ids = self.feeds.remove_failed_feed(id, &error);
        let mut cancellation = WatchResponse::default();
        match error {
            WatchError::Compacted { oldest } => {
                cancellation.compact_revision = oldest.cast_signed();
            }
            error => cancellation.cancel_reason = Status::from(error).text.into_owned(),
        }

        for watch_id in watch_ids {
            self.ended_watch_ids.insert(watch_id);
            // etcd sends no revision in the header of this cancellation.
            self.sender
                .send_canceled(watch_id, 0, cancellation.clone())
                .await;
        }
    }
}
