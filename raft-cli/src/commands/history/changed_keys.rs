//! Reads only the keys that have changed between two revisions, so that comparing the revisions
//! costs what has changed, and not what is stored.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use raft_kv_client::api::{Event, KeyRange, KeyValue, Revision};
use raft_kv_client::{Client, WatchError};
use tokio::time::timeout;

use super::replay::Replay;
use crate::failure::Failure;

/// The most bytes of events that are kept in memory.
const EVENT_BYTES_MAX: usize = 16 << 20;
/// Replaying a change costs about as much as comparing this many keys.
const KEYS_PER_CHANGE: u64 = 2;
/// A replay waits forever for a value that all nodes have lost, although a comparison may not need it.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(10);

/// The changed keys, each with its key-values at the earlier and at the later revision.
type ChangedKeys = BTreeMap<Bytes, (Option<KeyValue>, Option<KeyValue>)>;

/// Reads the keys that have changed after `earlier` and up to `later`. None if the caller has to
/// read all keys instead: there are many changes, or the nodes do not replay them.
pub(super) async fn read_changed_keys(
    client: &Client,
    keys: &KeyRange,
    earlier: Revision,
    later: Revision,
) -> Result<Option<ChangedKeys>, Failure> {
    let count_at = |revision| client.range(keys.clone()).at(revision).count_only();
    let changes_max = count_at(later).await?.count / KEYS_PER_CHANGE;
    if changes_max == 0 {
        return Ok(None);
    }
    let replay = replay_changes(client, keys, earlier, later, changes_max);
    let changed = timeout(REPLAY_TIMEOUT, replay).await;

    // After a compaction at the next revision, the replay works, but lacks the earlier key-values.
    count_at(earlier).await?;
    Ok(changed.ok().and_then(Result::ok).flatten())
}

async fn replay_changes(
    client: &Client,
    keys: &KeyRange,
    earlier: Revision,
    later: Revision,
    changes_max: u64,
) -> Result<Option<ChangedKeys>, WatchError> {
    let mut replay = Replay::start(client, keys, earlier + 1, later, true).await?;
    let mut changed = ChangedKeys::new();
    let mut change_count = 0;
    let mut bytes = 0;

    while let Some(update) = replay.next_update().await? {
        for event in update.events {
            let key = event.key().clone();
            let (before, after) = match event {
                Event::Put { kv, previous } => (previous, Some(kv)),
                Event::Deleted { previous } => (Some(previous), None),
            };

            let size = |kv: &KeyValue| size_of_val(kv) + kv.key.len() + kv.value.len();
            bytes += before.iter().chain(&after).map(size).sum::<usize>();
            change_count += 1;
            if change_count > changes_max || bytes > EVENT_BYTES_MAX {
                return Ok(None);
            }

            let (_, newest) = changed.entry(key).or_insert((before, None));
            *newest = after;
        }
    }
    Ok(Some(changed))
}
