//! Reads the changes of keys between two revisions. A replay is a watch that ends at a given
//! revision.

use std::future::ready;
use std::time::Duration;

use raft_kv_client::api::{KeyRange, Revision};
use raft_kv_client::{Client, Update, Watch, WatchError};
use tokio::time::timeout;

/// How long to wait for the watch before checking that the cluster still responds.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A watch of past changes that ends at the revision `last`.
pub(super) struct Replay {
    client: Client,
    watch: Watch,
    last: Revision,
}

impl Replay {
    /// Starts to read the revisions `first..=last`. `last` must exist. `client` needs a time limit
    /// for each request, and no deadline.
    pub(super) async fn start(
        client: &Client,
        keys: &KeyRange,
        first: Revision,
        last: Revision,
        with_previous: bool,
    ) -> Result<Replay, WatchError> {
        let mut watch = client.watch(keys.clone()).from(first);
        if with_previous {
            watch = watch.previous();
        }

        let watch = watch.await?;
        Ok(Replay {
            client: client.clone(),
            watch,
            last,
        })
    }

    /// The next changes, or None at the end. A large revision has several updates.
    pub(super) async fn next_update(&mut self) -> Result<Option<Update>, WatchError> {
        while self.watch.seen() < self.last {
            let update = tokio::select! {
                biased;
                update = self.watch.next_or_progress() => update,
                () = ready(()) => self.wait_for_update().await,
            };

            let update = update?;
            if update.revision > self.last {
                break;
            }
            if !update.events.is_empty() {
                return Ok(Some(update));
            }
        }
        Ok(None)
    }

    async fn wait_for_update(&mut self) -> Result<Update, WatchError> {
        loop {
            // If the last revision has not changed the keys, only a progress notification shows
            // that the replay is complete. A watch that pauses or moves forgets this request.
            self.watch.request_progress(self.last);
            if let Ok(update) = timeout(QUORUM_CHECK_INTERVAL, self.watch.next_or_progress()).await
            {
                return update;
            }

            // The watch is silent, so check that the cluster has a quorum. The node may still be
            // searching its history, but the watch would also wait forever during an outage.
            self.client.confirm_quorum().await?;
        }
    }
}
