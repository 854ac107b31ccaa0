//! Watches, which report changes of keys.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_channel::mpsc;
use futures_core::Stream;
use raft_kv_api::{
    self as api, Change, Event, KeyRange, KvError, KvRequest, Query, RequestError, Revision,
    RevisionError,
};
use tokio::time::timeout_at;

use super::Client;
use super::read::{NO_KEYS, ReadError, read};
use super::request_machine::{WatchCursor, WatchKey, WatchMessage};
use super::stream_adapter::stream_until_error;
use super::write::into_future;
use super::{Cause, Failure};

/// Why a watch cannot begin, or has ended.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// Some changes are no longer available, because the watch started too far in the past or was
    /// read too slowly. Read the current state, and start a watch after its revision.
    #[error("these changes are no longer available; the oldest revision to watch from is {oldest}")]
    Compacted {
        /// The oldest revision from which a watch can start.
        oldest: Revision,
    },
    /// The request is not valid or not allowed, or the nodes have
    /// [too many watches](KvError::TooManyWatches). An established watch is never cancelled because
    /// of that limit.
    #[error("{0}")]
    Rejected(RequestError),
    /// No node responded in time, or the client is closed.
    #[error("{0}")]
    Unavailable(Failure),
}

impl From<ReadError> for WatchError {
    fn from(error: ReadError) -> WatchError {
        match error {
            ReadError::Rejected(error) => WatchError::Rejected(error),
            ReadError::Revision(RevisionError::Compacted { oldest }) => {
                WatchError::Compacted { oldest }
            }
            ReadError::Revision(error) => WatchError::Rejected(error.into()),
            ReadError::Unavailable(failure) => WatchError::Unavailable(failure),
        }
    }
}

/// The watched changes at one revision. More than 512 KiB are split into several updates.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Update {
    /// The revision of the changes.
    pub revision: Revision,
    /// The changes, one for each key.
    pub events: Vec<Event>,
    /// Whether this is the last update of the revision.
    pub complete: bool,
}

/// A request to watch keys; `.await` starts it. See [`Client::watch`].
#[derive(Debug)]
#[must_use = "it begins by .await"]
pub struct BeginWatch {
    client: Client,
    watch: api::Watch,
}

impl BeginWatch {
    /// Sets the first revision to report, which may be in the future. Without it, the watch reports
    /// all changes after it has begun.
    pub fn from(mut self, revision: Revision) -> BeginWatch {
        self.watch.from = revision.max(1);
        self
    }

    /// Also reports previous key-values, with their values.
    pub fn previous(mut self) -> BeginWatch {
        self.watch.want_previous = true;
        self
    }

    /// Starts the watch, and waits until a node has accepted it, within the client's timeout.
    /// Without [`from`](BeginWatch::from), it first asks the cluster for its revision.
    ///
    /// # Errors
    /// See [`WatchError`]. Only [`Watch::next`] reports that the first revision is compacted.
    pub async fn begin(self) -> Result<Watch, WatchError> {
        let BeginWatch { client, watch } = self;
        let deadline = client.deadline();
        let is_from_now = watch.from == 0;

        loop {
            let mut request = watch.clone();
            if is_from_now {
                // Fix the start revision now, so that the watch can continue on another node
                // without a gap.
                let newest = newest_revision(&client.until(deadline)).await?;
                request.from = newest.saturating_add(1);
            }

            let mut watch = open_watch(&client, request.into())?;
            match timeout_at(deadline, watch_started(&mut watch)).await {
                // The start revision was compacted before a node accepted the watch. Try again with
                // a newer revision.
                Ok(Err(WatchError::Compacted { .. })) if is_from_now => {}
                Ok(Ok(()) | Err(WatchError::Compacted { .. })) => return Ok(watch),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Err(WatchError::Unavailable(client.inner.deadline_failure())),
            }
        }
    }
}

/// Starts a watch, without waiting for a node.
///
/// # Errors
/// If the client is closed.
pub fn open_watch(client: &Client, cursor: WatchCursor) -> Result<Watch, WatchError> {
    let seen = cursor.seen_revision();
    let (key, messages) = client
        .inner
        .open_stream(cursor)
        .map_err(WatchError::Unavailable)?;

    Ok(Watch {
        client: client.clone(),
        key,
        messages,
        changes: VecDeque::new(),
        is_revision_unfinished: false,
        message_bytes: 0,
        unreported_bytes: 0,
        seen,
        end_error: None,
        has_yielded_error: false,
    })
}

/// Waits until a node has accepted a watch that was just [opened](open_watch).
///
/// # Errors
/// Why the watch has ended instead. [`Watch::next`] returns the same error.
pub async fn watch_started(watch: &mut Watch) -> Result<(), WatchError> {
    poll_fn(|context| watch.poll_message(context)).await;
    watch.end_error.clone().map_or(Ok(()), Err)
}

into_future!(BeginWatch::begin -> Watch, WatchError);

/// A watch. It returns every change once and in order, even if nodes fail. Dropping it ends it.
///
/// At most 1 MiB of changes (see
/// [`stream_bytes_max`](crate::advanced::MachineConfig::stream_bytes_max)) are buffered for
/// [`next`](Watch::next), or 16 times as much within a large revision. If more are pending, the
/// watch pauses, and later continues from the store's history. If the history is compacted
/// meanwhile, the error is [`WatchError::Compacted`]. A paused watch does not delay other requests.
///
/// ```no_run
/// use raft_kv_client::api::{Event, KeyRange};
/// use raft_kv_client::Client;
///
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// // Read the current keys, then watch for later changes.
/// let keys = KeyRange::prefix("config/");
/// let listed = client.range(keys.clone()).await?;
/// let mut watch = client.watch(keys).from(listed.header.revision + 1).await?;
/// loop {
///     let update = watch.next().await?;
///     for event in update.events {
///         match event {
///             Event::Put { kv, .. } => println!("{:?} has changed", kv.key),
///             Event::Deleted { previous } => println!("{:?} was deleted", previous.key),
///             _ => {}
///         }
///     }
/// }
/// # }
/// ```
#[derive(Debug)]
#[must_use = "the watch ends as soon as it is dropped"]
pub struct Watch {
    client: Client,
    key: WatchKey,
    messages: mpsc::UnboundedReceiver<WatchMessage>,
    /// The changes of the last message that the caller has not received yet.
    changes: VecDeque<Change>,
    /// Whether the next message continues the last revision.
    is_revision_unfinished: bool,
    /// The size of the last message, in bytes.
    message_bytes: usize,
    /// The size of the consumed messages that were not yet reported to the request machine, in
    /// bytes.
    unreported_bytes: usize,
    /// The revision up to which all changes have been returned.
    seen: Revision,
    end_error: Option<WatchError>,
    /// Whether the `Stream` implementation has yielded an error, which ends the stream.
    has_yielded_error: bool,
}

impl Watch {
    /// Waits for the next changes. While no node can be reached, it keeps waiting. This method is
    /// cancel safe: dropping the future loses no changes.
    ///
    /// # Errors
    /// When the watch has ended, see [`WatchError`]. Further calls return the same error.
    pub async fn next(&mut self) -> Result<Update, WatchError> {
        poll_fn(|context| self.poll_changes(context)).await
    }

    fn poll_changes(&mut self, context: &mut Context<'_>) -> Poll<Result<Update, WatchError>> {
        loop {
            let update = ready!(self.poll_update(context))?;
            if !update.events.is_empty() {
                return Poll::Ready(Ok(update));
            }
        }
    }

    /// Like [`next`](Watch::next), but also returns progress notifications, which are updates
    /// without events. Each of them reports that there were no other changes up to its revision.
    /// They come every few seconds, also while the store is idle, and after
    /// [`request_progress`](Watch::request_progress). A watch that starts in the future gets none
    /// until its first revision is the next one.
    ///
    /// # Errors
    /// See [`next`](Watch::next).
    pub async fn next_or_progress(&mut self) -> Result<Update, WatchError> {
        poll_fn(|context| self.poll_update(context)).await
    }

    pub(crate) fn poll_update(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Update, WatchError>> {
        loop {
            if let Some(change) = self.changes.pop_front() {
                // Only the last change of a message can continue in the next one.
                let complete = !(self.changes.is_empty() && self.is_revision_unfinished);
                // A resumed watch starts after the `seen` revision, so only a complete revision
                // counts as seen.
                if complete {
                    self.seen = change.revision;
                }
                return Poll::Ready(Ok(Update {
                    revision: change.revision,
                    events: change.events,
                    complete,
                }));
            }

            // Report the end only after all earlier changes have been returned.
            if let Some(error) = &self.end_error {
                return Poll::Ready(Err(error.clone()));
            }

            if let Some(progress) = ready!(self.poll_message(context)) {
                return Poll::Ready(Ok(progress));
            }
        }
    }

    /// Receives the next message from the request machine. Returns an update if the message only
    /// reports progress.
    fn poll_message(&mut self, context: &mut Context<'_>) -> Poll<Option<Update>> {
        // Report the last message as consumed, because the caller is asking for the next one.
        self.report_consumed_bytes();
        let message = ready!(Pin::new(&mut self.messages).poll_next(context));
        self.message_bytes = message.as_ref().map_or(0, WatchMessage::bytes);

        match message {
            Some(WatchMessage::Started) => {}
            Some(WatchMessage::Changes {
                changes,
                unfinished,
            }) => {
                self.changes = changes.into();
                self.is_revision_unfinished = unfinished;
            }
            Some(WatchMessage::Progress { revision }) => {
                self.seen = self.seen.max(revision);
                return Poll::Ready(Some(Update {
                    revision: self.seen,
                    events: Vec::new(),
                    complete: true,
                }));
            }
            Some(WatchMessage::Ended(failure)) => self.end_error = Some(watch_error(failure)),
            // Treat a channel that closes without an end message as a closed client: the request
            // machine has panicked.
            None => self.end_error = Some(watch_error(Cause::Closed.into())),
        }
        Poll::Ready(None)
    }

    /// The revision up to which all changes have been returned. A watch of the same keys can
    /// continue after it, as long as the history is available. While [`next`](Watch::next) is
    /// awaited, it also increases every few seconds without changes.
    #[must_use]
    pub fn seen(&self) -> Revision {
        self.seen
    }

    /// Asks for a progress notification as soon as the watch's node has reached `revision`. See
    /// [`next_or_progress`](Watch::next_or_progress). There may be no response if the watch
    /// pauses or moves to another node, so ask again after some time.
    pub fn request_progress(&self, revision: Revision) {
        let progress = |request| KvRequest::WatchProgress { request, revision };
        self.client.inner.send_on_stream(self.key, progress);
    }

    /// Reports the consumed bytes to the request machine, for flow control. Small messages are
    /// reported in batches.
    fn report_consumed_bytes(&mut self) {
        self.unreported_bytes += std::mem::take(&mut self.message_bytes);
        if self.unreported_bytes > self.client.inner.stream_bytes_max() / 4 {
            let bytes = std::mem::take(&mut self.unreported_bytes);
            self.client.inner.report_consumed(self.key, bytes);
        }
    }
}

stream_until_error!(Watch::poll_changes -> Update, WatchError);

impl Drop for Watch {
    fn drop(&mut self) {
        self.client.inner.close_stream(self.key);
    }
}

impl Client {
    /// Watches a key, or a range of keys, for changes.
    pub fn watch(&self, keys: impl Into<KeyRange>) -> BeginWatch {
        BeginWatch {
            client: self.clone(),
            watch: api::Watch {
                keys: keys.into(),
                from: 0,
                want_previous: false,
            },
        }
    }
}

/// Reads the current revision of the store, linearizably.
async fn newest_revision(client: &Client) -> Result<Revision, WatchError> {
    // The query reads no keys, so every known user may send it. The response header still has the
    // newest revision.
    let query = Query {
        count_only: true,
        ..Query::new(NO_KEYS)
    };
    let (header, _) = read(client, query, false).await?;
    Ok(header.revision)
}

fn watch_error(failure: Failure) -> WatchError {
    match failure.cause {
        Cause::Rejected(RequestError::App(KvError::Revision(RevisionError::Compacted {
            oldest,
        }))) => WatchError::Compacted { oldest },
        Cause::Rejected(error) => WatchError::Rejected(error),
        _ => WatchError::Unavailable(failure),
    }
}

#[cfg(test)]
mod tests {
    use super::super::Options;
    use super::*;

    /// If progress messages were not reported, the request machine would pause an idle watch after
    /// two days.
    #[tokio::test]
    async fn progress_and_change_messages_both_count_as_consumed() {
        let client = Client::connect(["127.0.0.1:1"], Options::default()).unwrap();
        let request = client.watch(NO_KEYS).from(1).watch;
        let mut watch = open_watch(&client, request.into()).unwrap();
        let (sender, messages) = mpsc::unbounded();
        watch.messages = messages;
        let change = Change {
            revision: 3,
            events: Vec::new(),
        };
        let changes = WatchMessage::Changes {
            changes: vec![change],
            unfinished: false,
        };
        let progress = WatchMessage::Progress { revision: 2 };
        let bytes = progress.bytes() + changes.bytes();
        sender.unbounded_send(progress).unwrap();
        sender.unbounded_send(changes).unwrap();
        for revision in [2, 3] {
            let update = watch.next_or_progress().await.unwrap();
            assert_eq!(update.revision, revision);
        }
        watch.report_consumed_bytes();
        assert_eq!(watch.unreported_bytes, bytes);
    }
}
