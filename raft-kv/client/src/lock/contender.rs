//! Sends the reads and watches that the [recipe](crate::lock_queue) asks for.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use raft_kv_api::{self as api, KvError, Query, RequestError};
use tokio::time::{Instant, sleep, timeout_at};

use crate::lock_queue::Position;
use crate::read::{ReadError, read};
use crate::watch::{Watch, WatchError, open_watch};
use crate::{Cause, Client};

/// The pause before another attempt, if there are too many watches or the cluster is unavailable.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A working watch reports progress more often than this. A silent one may wait for capacity.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// A client that waits for a lock or holds it, and follows the queue.
#[derive(Debug)]
pub struct Contender {
    client: Client,
    position: Position,
    /// The watches of the position. Empty until they are needed.
    watches: Vec<QueueWatch>,
}

#[derive(Debug)]
struct QueueWatch {
    watch: Watch,
    /// When it began, or last reported something.
    heard_at: Instant,
}

impl Contender {
    /// Follows a position. Each request of `client` must have a time limit of its own.
    pub fn new(client: Client, position: Position) -> Self {
        Self {
            client,
            position,
            watches: Vec::new(),
        }
    }

    /// What the client knows now.
    pub fn position(&self) -> &Position {
        &self.position
    }

    /// Discards what the client knows, so that the next step reads its position.
    pub fn forget(&mut self) {
        self.position.on_gap();
    }

    /// Waits for the next answer, which may not change the position. The future may be dropped and
    /// called again without a loss.
    ///
    /// # Errors
    /// If the client may not read the queue, or waiting for the cluster is no use.
    pub async fn advance(&mut self) -> Result<(), WatchError> {
        if let Some(query) = self.position.query() {
            self.watches.clear();
            return self.read(query).await;
        }

        if self.watches.is_empty() {
            self.open_watches()?;
        }
        let heard_at = self.watches.iter().map(|it| it.heard_at).min();
        let silent_at = heard_at.unwrap_or_else(Instant::now) + SILENCE_MAX;
        let error = match timeout_at(silent_at, poll_fn(|cx| self.poll_watches(cx))).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => Some(error),
            Err(_) => None,
        };

        self.forget();
        match error {
            None | Some(WatchError::Compacted { .. }) => {}
            // Until a watch is possible again, the client polls.
            Some(WatchError::Refused(RequestError::App(KvError::TooManyWatches))) => {
                sleep(RETRY_PAUSE).await;
            }
            Some(error) => return Err(error),
        }
        Ok(())
    }

    async fn read(&mut self, query: Query) -> Result<(), WatchError> {
        match read(&self.client, query, false).await {
            Ok((header, found)) => self.position.on_read(&found, header.revision),
            // Without a leader, the client keeps its position for as long as its lease lives.
            Err(ReadError::Unavailable(failure)) if failure.cause == Cause::Deadline => {}
            Err(error) => return Err(error.into()),
        }
        Ok(())
    }

    fn open_watches(&mut self) -> Result<(), WatchError> {
        let open = |watch: api::Watch| {
            Ok(QueueWatch {
                watch: open_watch(&self.client, watch.into())?,
                heard_at: Instant::now(),
            })
        };
        let opened = self.position.watches().into_iter().map(open);
        self.watches = opened.collect::<Result<_, WatchError>>()?;
        Ok(())
    }

    /// Passes on all updates that have arrived, and is ready if there were any. So the client does
    /// not take the lock if the deletion of its own key has arrived too.
    fn poll_watches(&mut self, context: &mut Context<'_>) -> Poll<Result<(), WatchError>> {
        let mut polled = Poll::Pending;
        for QueueWatch { watch, heard_at } in &mut self.watches {
            while let Poll::Ready(update) = watch.poll_update(context)? {
                self.position
                    .on_events(update.revision, &update.events, update.complete);
                *heard_at = Instant::now();
                polled = Poll::Ready(Ok(()));
            }
        }
        polled
    }
}
