//! Elections: a lock whose holder publishes a value, and clients that observe the holder.

use raft_kv_api::IntoValue;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::task::{Context, Poll};

use bytes::Bytes;

use super::Client;
use super::lock::Acquire;
use super::lock_queue;
use super::stream_adapter::{AsyncItems, stream_until_error};
use super::watch::{Watch, WatchError};
use crate::api::{Event, KeyValue};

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

/// An observer's local copy of the queue of an election, which a watch keeps up to date.
struct ObservedElection {
    client: Client,
    name: Bytes,
    /// Reports changes of the queue. None if the queue has to be read first.
    watch: Option<Watch>,
    /// The keys of the leader and of all candidates.
    queue: BTreeMap<Bytes, KeyValue>,
    /// The leader that [`next`](Observer::next) returned last. `None` before the first call.
    last_reported_leader: Option<Option<KeyValue>>,
}

impl ObservedElection {
    async fn next_leader(&mut self) -> Result<Option<KeyValue>, WatchError> {
        loop {
            match &mut self.watch {
                None => self.read_and_watch_queue().await?,
                Some(watch) => match watch.next().await {
                    Ok(update) => {
                        self.apply_events(update.events);
                        // Wait for the rest of the revision, which may change who leads.
                        if !update.complete {
                            continue;
                        }
                    }
                    Err(error) => {
                        // Drop the watch, so that the next call reads the queue again.
                        self.watch = None;
                        return Err(error);
                    }
                },
            }

            let leader = self.queue.values().min_by_key(|kv| kv.create_revision);
            // Return only if the leader's key has changed. Changes of other candidates are not
            // reported.
            if self.last_reported_leader.as_ref().map(Option::as_ref) != Some(leader) {
                let leader = leader.cloned();
                self.last_reported_leader = Some(leader.clone());
                return Ok(leader);
            }
        }
    }

    fn apply_events(&mut self, events: Vec<Event>) {
        for event in events {
            match event {
                Event::Put { kv, .. } => {
                    self.queue.insert(kv.key.clone(), kv);
                }
                Event::Deleted { previous } => {
                    self.queue.remove(&previous.key);
                }
            }
        }
    }

    /// Reads the queue at one revision, and watches it from there.
    async fn read_and_watch_queue(&mut self) -> Result<(), WatchError> {
        let listed = self
            .client
            .range(lock_queue::queue_range(&self.name))
            .await?;
        let keys = listed.kvs.into_iter().map(|kv| (kv.key.clone(), kv));
        self.queue = keys.collect();

        let watch = self.client.watch(lock_queue::queue_range(&self.name));
        self.watch = Some(watch.from(listed.header.revision.saturating_add(1)).await?);
        Ok(())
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
            watch: None,
            queue: BTreeMap::new(),
            last_reported_leader: None,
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
