//! Elections: a lock whose holder publishes a value, and clients that observe the holder.

use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;
use raft_kv_api::{Event, IntoValue, KeyRange, KeyValue, Query, Revision};

use super::lock::Acquire;
use super::lock_queue;
use super::stream_adapter::{AsyncItems, stream_until_error};
use super::watch::{Watch, WatchError};
use crate::read::read;
use crate::{Cause, Client};

/// A stream of the successive leaders of an election. See [`Client::observe`].
#[derive(Debug)]
#[must_use = "an observer does nothing until it is polled"]
pub struct Observer {
    leaders: AsyncItems<ObservedElection, Result<Option<KeyValue>, WatchError>>,
    /// Whether the `Stream` implementation has yielded an error, which ends the stream.
    has_yielded_error: bool,
}

impl Observer {
    /// Returns the leader's key. The first call returns the current leader. Later calls wait until
    /// the leader changes, proclaims another value, or leaves without a successor. The key's create
    /// revision is the leader's fencing token. This method is cancel safe.
    ///
    /// # Errors
    /// See [`WatchError`]. Call it again to continue. Leaders can be skipped only after
    /// [`WatchError::Compacted`].
    pub async fn next(&mut self) -> Result<Option<KeyValue>, WatchError> {
        poll_fn(|context| self.poll_leader(context)).await
    }

    fn poll_leader(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<KeyValue>, WatchError>> {
        self.leaders.poll(context)
    }
}

stream_until_error!(Observer::poll_leader -> Option<KeyValue>, WatchError);

/// Follows the first key of an election's queue. Other candidates cost an observer nothing.
struct ObservedElection {
    client: Client,
    name: Bytes,
    progress: Progress,
    /// The leader that [`next`](Observer::next) returned last. `None` before the first call.
    leader: Option<Option<KeyValue>>,
}

enum Progress {
    /// The leader must be read at this revision, or at the newest one for 0.
    Read(Revision),
    /// A watch reports changes of the leader's key, or the first candidate if there is no leader.
    Watching(Box<Watch>),
}

impl ObservedElection {
    async fn next_leader(&mut self) -> Result<Option<KeyValue>, WatchError> {
        loop {
            match self.advance().await {
                Ok(Some(leader)) if self.leader.as_ref() != Some(&leader) => {
                    self.leader = Some(leader.clone());
                    return Ok(leader);
                }
                Ok(_) => {}
                // Like a watch, an observer that has begun waits for the end of an outage.
                Err(WatchError::Unavailable(failure))
                    if failure.cause == Cause::Deadline && self.leader.is_some() => {}
                Err(error) => {
                    self.progress = Progress::Read(0);
                    return Err(error);
                }
            }
        }
    }

    /// Takes the next step. Returns the leader, if that step has shown it.
    async fn advance(&mut self) -> Result<Option<Option<KeyValue>>, WatchError> {
        let leader = self.leader.as_ref().and_then(Option::as_ref);
        match &mut self.progress {
            &mut Progress::Read(revision) => self.read_leader(revision).await.map(Some),
            Progress::Watching(watch) => {
                let update = watch.next().await?;
                match (update.events.as_slice(), leader) {
                    ([], _) => Ok(None),
                    // The leader has proclaimed another value.
                    ([Event::Put { kv, .. }], Some(leader))
                        if kv.create_revision == leader.create_revision =>
                    {
                        Ok(Some(Some(kv.clone())))
                    }
                    // Read at the revision of the change, so that no leader is skipped.
                    _ => {
                        self.progress = Progress::Read(update.revision);
                        Ok(None)
                    }
                }
            }
        }
    }

    /// Reads the leader, and starts the watch for its successor.
    async fn read_leader(&mut self, revision: Revision) -> Result<Option<KeyValue>, WatchError> {
        let query = Query {
            revision,
            ..lock_queue::front_query(&self.name, 1)
        };
        let (header, front) = read(&self.client, query, false).await?;

        let leader = front.kvs.into_iter().next();

        // Watch at once, because the history may be compacted before the next call.
        let keys = match &leader {
            Some(leader) => KeyRange::Key(leader.key.clone()),
            None => lock_queue::queue_range(&self.name),
        };
        let read_at = match revision {
            0 => header.revision,
            revision => revision,
        };
        let watch = self.client.watch(keys).from(read_at + 1).await?;
        self.progress = Progress::Watching(Box::new(watch));
        Ok(leader)
    }
}

impl Client {
    /// Campaigns in a leader election. An election is a lock whose holder is the leader. Other
    /// clients can read `value`.
    ///
    /// ```no_run
    /// use raft_kv_client::Client;
    ///
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let leadership = client.campaign("scheduler", "10.0.0.7:80").await?;
    /// client.put("state/scheduler", "mine").if_lock(&leadership).await?;
    /// leadership.proclaim("10.0.0.7:81").await?;
    /// leadership.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn campaign(&self, name: impl AsRef<[u8]>, value: impl IntoValue) -> Acquire {
        self.lock(name).value(value)
    }

    /// Observes a leader election without becoming a candidate.
    pub fn observe(&self, name: impl AsRef<[u8]>) -> Observer {
        let election = ObservedElection {
            // Remove the caller's deadline, because the observer outlives it.
            client: self.without_deadline(),
            name: Bytes::copy_from_slice(name.as_ref()),
            progress: Progress::Read(0),
            leader: None,
        };

        let leaders = AsyncItems::new(election, |mut election| {
            Box::pin(async move {
                let leader = election.next_leader().await;
                (election, leader)
            })
        });
        Observer {
            leaders,
            has_yielded_error: false,
        }
    }
}
