//! `Contender`: tracks a position in a lock queue, with the reads and watches that the
//! [recipe](crate::lock_queue) asks for.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use raft_kv_api::{self as api, KvError, Query, RequestError};
use tokio::time::{Instant, sleep, timeout_at};

use crate::lock_queue::Position;
use crate::read::{ReadError, read};
use crate::watch::{Watch, WatchError, open_watch};
use crate::watch_cursor::WatchCursor;
use crate::{Cause, Client};

/// The pause before another attempt, if there are too many watches or the cluster is unavailable.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a watch may be silent before the client reads its position again. A working watch
/// reports progress more often, and a silent watch may be waiting for capacity.
const WATCH_SILENCE_MAX: Duration = Duration::from_secs(30);

/// A client that waits for a lock or holds it, and follows the queue.
#[derive(Debug)]
pub struct Contender {
    client: Client,
    position: Position,
    /// The watches that keep the position up to date. Empty until they are needed.
    watches: Vec<QueueWatch>,
}

#[derive(Debug)]
struct QueueWatch {
    watch: Watch,
    /// When the watch was opened, or last delivered an update.
    last_update_at: Instant,
}

impl Contender {
    /// Creates a contender that tracks `position`. Each request of `client` must have its own
    /// timeout.
    pub fn new(client: Client, position: Position) -> Self {
        Self {
            client,
            position,
            watches: Vec::new(),
        }
    }

    /// The client's last known position in the queue.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Marks the position as unknown, so that the next [`advance`](Self::advance) reads it again.
    pub fn invalidate_position(&mut self) {
        self.position.on_watch_gap();
    }

    /// Updates the position with the next read or watch update, which may leave it unchanged. This
    /// method is cancel safe.
    ///
    /// # Errors
    /// If the client may not read the queue, or retrying is pointless.
    pub async fn advance(&mut self) -> Result<(), WatchError> {
        if let Some(query) = self.position.query() {
            self.watches.clear();
            return self.read_position(query).await;
        }

        if self.watches.is_empty() {
            self.open_watches()?;
        }
        let last_update_at = self.watches.iter().map(|watch| watch.last_update_at).min();
        let silent_at = last_update_at.unwrap_or_else(Instant::now) + WATCH_SILENCE_MAX;
        let error = match timeout_at(silent_at, poll_fn(|cx| self.poll_watches(cx))).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };

        self.invalidate_position();
        match error {
            None | Some(WatchError::Compacted { .. }) => {}
            // If the nodes accept no more watches, poll the position instead, with a pause.
            Some(WatchError::Rejected(RequestError::App(KvError::TooManyWatches))) => {
                sleep(RETRY_PAUSE).await;
            }
            Some(error) => return Err(error),
        }
        Ok(())
    }

    async fn read_position(&mut self, query: Query) -> Result<(), WatchError> {
        match read(&self.client, query, false).await {
            Ok((header, reply)) => self.position.on_read(&reply, header.revision),
            // Ignore a timeout: the client keeps its position for as long as its lease lives.
            Err(ReadError::Unavailable(failure)) if failure.cause == Cause::Deadline => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn open_watches(&mut self) -> Result<(), WatchError> {
        let open = |watch: api::Watch| {
            let cursor = WatchCursor::from(watch).with_filter(self.position.watch_filter());
            Ok(QueueWatch {
                watch: open_watch(&self.client, cursor)?,
                last_update_at: Instant::now(),
            })
        };
        let opened = self.position.watches().into_iter().map(open);
        self.watches = opened.collect::<Result<_, WatchError>>()?;
        Ok(())
    }

    /// Applies all watch updates that have arrived to the position, and is ready if there were any.
    /// Applying all of them keeps the client from taking the lock if the deletion of its own key
    /// has arrived too.
    fn poll_watches(&mut self, context: &mut Context<'_>) -> Poll<Result<(), WatchError>> {
        let mut polled = Poll::Pending;
        for QueueWatch {
            watch,
            last_update_at,
        } in &mut self.watches
        {
            while let Poll::Ready(update) = watch.poll_update(context)? {
                self.position
                    .on_events(update.revision, &update.events, update.complete);
                *last_update_at = Instant::now();
                polled = Poll::Ready(Ok(()));
            }
        }
        polled
    }
}
