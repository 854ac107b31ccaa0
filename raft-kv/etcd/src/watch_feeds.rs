//! Decides which watches of a stream share a feed. A feed is one watch of the client library, so
//! the node and the library work once for all watches of a feed.
//!
//! Only watches with the same [`WatchSelection`] share a feed, and a stream has one user. So they
//! need the same permissions. Each selection has at most one *shared* feed, which has caught up,
//! and which other watches may join. A watch that starts in the past has its own feed until it has
//! caught up too.
//!
//! A watch joins a feed only if the feed has not passed the next revision that the watch needs, and
//! it skips the revisions before that one. So it gets each event once, and in order.
//!
//! When a feed fails, each of its watches ends only if a feed of its own would have failed too.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use raft_kv_api::Revision;
use raft_kv_client::{Client, WatchError};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::Instant;

use crate::watch_events::{Batch, EncodedChange, Interruption, Reader, Selection};

/// The most watches of a node that may share feeds. Each further watch has its own feed, so the
/// node's limits on watches apply to it.
pub(crate) const SHARING_WATCHES_MAX: usize = 50_000;
/// The revision below which a store counts as new, so that its early progress reports are ignored.
const NEW_STORE_REVISIONS: Revision = 64;

/// Identifies a feed within a watch stream. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct FeedId(u64);

/// The state of one watch of an etcd client.
pub(crate) struct Watcher {
    /// The first revision that the watch needs from its feed.
    pub(crate) start: Revision,
    /// When the last message was sent to the watch.
    pub(crate) sent_at: Instant,
    /// The revision of the store when the watch was created.
    created: Revision,
    wants_progress: bool,
    /// Whether the watch has joined an existing feed.
    has_joined: bool,
    /// The permit to share a feed, one of [`SHARING_WATCHES_MAX`]. Without it, the watch has its
    /// own feed.
    permit: Option<OwnedSemaphorePermit>,
}

impl Watcher {
    pub(crate) fn new(
        start: Revision,
        created: Revision,
        wants_progress: bool,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self {
            start,
            sent_at: Instant::now(),
            created,
            wants_progress,
            has_joined: false,
            permit,
        }
    }

    /// Whether to send a progress notification for `seen_revision`, after a batch without events
    /// for this watch. See [`EventBatch::is_progress`].
    pub(crate) fn is_progress_due(
        &self,
        seen: Revision,
        is_progress: bool,
        interval: Duration,
    ) -> bool {
        // As in etcd, a watch reports no progress while it reads the history, or starts in the
        // future.
        if !self.wants_progress || seen < self.created || seen + 1 < self.start {
            return false;
        }

        // The store reports progress early if there are many writes relative to its history, which
        // is always true in a new store. etcd's clients do not expect that: Kubernetes' tests would
        // find their cache ahead.
        let silence = self.sent_at.elapsed();
        if seen < NEW_STORE_REVISIONS && silence < interval / 2 {
            return false;
        }

        // The store reports no progress while it sends changes, which the filters may remove.
        is_progress || silence >= interval
    }
}

/// Watches by their ids. They are boxed, because most feeds have one, and the map would reserve
/// space for eleven.
type Watchers = BTreeMap<i64, Box<Watcher>>;

/// One watch of the client library, and the etcd watches that get its events.
pub(crate) struct Feed {
    pub(crate) selection: Selection,
    /// The watches that get the events of this feed. Never empty.
    pub(crate) watchers: Watchers,
    /// All events up to this revision were sent.
    pub(crate) seen: Revision,
    /// The source of the events. None for a feed that takes over the watches of another feed, until
    /// it is first served.
    reader: Option<Box<Reader>>,
    /// Queues the feed to be served by the task of its stream.
    waker: Waker,
}

impl Feed {
    /// Gives a new feed its reader, which may start at an earlier revision than its watch.
    /// `requested_revision` is that of the stream's pending progress request, or 0.
    pub(crate) fn attach(&mut self, reader: Box<Reader>, wanted: Revision) {
        self.seen = reader.seen();
        reader.request_progress(wanted);
        self.reader = Some(reader);
    }

    /// Takes the updates that have arrived, and opens a reader first if there is none.
    /// `requested_revision` is that of the stream's pending progress request, or 0.
    pub(crate) fn read(&mut self, client: &Client, wanted: Revision) -> Batch {
        if let Some(reader) = &mut self.reader {
            return reader.read(&self.selection, &self.waker);
        }

        match Reader::resume(client, &self.selection, self.seen + 1) {
            Ok(reader) => {
                self.attach(Box::new(reader), wanted);
                self.read(client, wanted)
            }
            Err(error) => Batch {
                interruption: Some(Interruption::Ended(error)),
                ..Batch::default()
            },
        }
    }

    /// Waits for the next part of a large revision. After the last part, the feed is queued again.
    pub(crate) async fn next_part(&mut self) -> Result<EncodedChange, WatchError> {
        let reader = self.reader.as_mut().expect("the first part was read");
        let part = reader.next_part(&self.selection).await?;
        if part.is_complete {
            self.waker.wake_by_ref();
        }
        Ok(part)
    }
}

/// A waker that puts a feed into the queue of ready feeds. So the task of a stream never visits
/// feeds without updates.
struct Turn {
    feed: FeedId,
    turns: mpsc::UnboundedSender<FeedId>,
}

impl Wake for Turn {
    fn wake(self: Arc<Self>) {
        // The stream may have ended.
        let _ = self.turns.send(self.feed);
    }
}

/// The feeds of one watch stream.
pub(crate) struct Feeds {
    feeds: HashMap<FeedId, Feed>,
    shared: HashMap<Selection, FeedId>,
    /// The feed of each watch.
    feed_of: HashMap<i64, FeedId>,
    last_id: u64,
    turns: mpsc::UnboundedSender<FeedId>,
}

impl Feeds {
    /// Creates an empty set of feeds. `ready_feeds` receives the id of each feed that needs to be
    /// served. The feed may be gone by then.
    pub(crate) fn new(turns: mpsc::UnboundedSender<FeedId>) -> Self {
        Self {
            feeds: HashMap::new(),
            shared: HashMap::new(),
            feed_of: HashMap::new(),
            last_id: 0,
            turns,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    pub(crate) fn has_watch(&self, watch_id: i64) -> bool {
        self.feed_of.contains_key(&watch_id)
    }

    pub(crate) fn get_mut(&mut self, id: FeedId) -> Option<&mut Feed> {
        self.feeds.get_mut(&id)
    }

    /// Asks the store for the progress of all feeds that have not reached a revision.
    pub(crate) fn request_progress(&self, revision: Revision) {
        for reader in self.feeds.values().filter_map(|feed| feed.reader.as_ref()) {
            reader.request_progress(revision);
        }
    }

    /// Adds a watch with an unused id. Returns its new feed, unless it has joined an existing feed.
    pub(crate) fn add(
        &mut self,
        watch_id: i64,
        watcher: Watcher,
        selection: Selection,
    ) -> Option<&mut Feed> {
        let start = watcher.start;
        let created = watcher.created;
        let id = self.open(
            selection,
            start - 1,
            BTreeMap::from([(watch_id, Box::new(watcher))]),
        );

        // Only the store can tell whether an earlier start is compacted.
        if start > created && !self.join_shared(id) && start == created + 1 {
            self.offer(id);
        }
        self.feeds.get_mut(&id)
    }

    /// Removes a watch, and its feed if no other watch uses it. Returns whether the watch existed.
    pub(crate) fn remove(&mut self, watch_id: i64) -> bool {
        let Some(id) = self.feed_of.remove(&watch_id) else {
            return false;
        };

        if let Some(feed) = self.feeds.get_mut(&id) {
            feed.watchers.remove(&watch_id);
            if feed.watchers.is_empty() {
                self.close(id);
            }
        }
        true
    }

    /// Merges a feed into the shared feed, or makes it the shared feed if it has caught up. Call
    /// this after the feed has received an update, which proves that its start is not compacted.
    pub(crate) fn share(&mut self, id: FeedId) {
        if self.join_shared(id) {
            return;
        }

        let has_caught_up = |feed: &Feed| {
            let first = feed.watchers.values().next();
            first.is_some_and(|watcher| feed.seen >= watcher.created)
        };
        if self.feeds.get(&id).is_some_and(has_caught_up) {
            self.offer(id);
        }
    }

    /// Leaves only one watch in a feed, for a revision that is too large to buffer for the other
    /// watches. They read that revision again, from a new feed.
    pub(crate) fn isolate(&mut self, id: FeedId, revision: Revision) {
        let Some(feed) = self.feeds.get_mut(&id) else {
            return;
        };
        feed.seen = revision - 1;

        let mut others = std::mem::take(&mut feed.watchers);
        if let Some((watch_id, mut watcher)) = others.pop_first() {
            // Once the watch has received fragments, it cannot restart on another feed.
            watcher.has_joined = false;
            feed.watchers.insert(watch_id, watcher);
        }

        let selection = feed.selection.clone();
        self.reopen(selection, revision - 1, others);
    }

    /// Removes a feed that has failed, and returns the watches that end with it. The other watches
    /// continue on a new feed.
    pub(crate) fn end(&mut self, id: FeedId, error: &WatchError) -> Vec<i64> {
        let Some(feed) = self.close(id) else {
            return Vec::new();
        };

        let continues = |watcher: &Watcher| match error {
            // A watch continues if it does not need the compacted revisions.
            WatchError::Compacted { oldest } => {
                watcher.start >= *oldest && watcher.start > feed.seen + 1
            }
            // The error may be older than the watch, such as the loss of a permission that was
            // granted again.
            _ => watcher.has_joined,
        };
        let watchers = feed.watchers.into_iter();
        let (continuing, ended): (BTreeMap<_, _>, BTreeMap<_, _>) =
            watchers.partition(|(_, watcher)| continues(watcher));

        self.reopen(feed.selection, feed.seen, continuing);
        for watch_id in ended.keys() {
            self.feed_of.remove(watch_id);
        }
        ended.into_keys().collect()
    }

    /// Moves the watches of a feed to the shared feed, unless that is ahead of them. Returns
    /// whether they were moved.
    fn join_shared(&mut self, id: FeedId) -> bool {
        let Some(feed) = self.feeds.get(&id).filter(|feed| may_share(feed)) else {
            return false;
        };
        let Some(&shared_id) = self
            .shared
            .get(&feed.selection)
            .filter(|other| **other != id)
        else {
            return false;
        };
        let [Some(feed), Some(shared)] = self.feeds.get_disjoint_mut([&id, &shared_id]) else {
            return false;
        };
        if shared.seen > feed.seen {
            return false;
        }

        for (watch_id, mut watcher) in std::mem::take(&mut feed.watchers) {
            watcher.start = watcher.start.max(feed.seen + 1);
            watcher.has_joined = true;
            shared.watchers.insert(watch_id, watcher);
            self.feed_of.insert(watch_id, shared_id);
        }
        self.close(id);
        true
    }

    /// Makes a feed the shared feed of its selection, if the selection has none.
    fn offer(&mut self, id: FeedId) {
        if let Some(feed) = self.feeds.get(&id)
            && may_share(feed)
            && !self.shared.contains_key(&feed.selection)
        {
            self.shared.insert(feed.selection.clone(), id);
        }
    }

    /// Opens a new feed for watches that have all events up to `seen_revision`. Does nothing
    /// without watches.
    fn reopen(&mut self, selection: Selection, seen: Revision, mut watchers: Watchers) {
        let Some(start) = watchers.values().map(|watcher| watcher.start).min() else {
            return;
        };

        for watcher in watchers.values_mut() {
            watcher.has_joined = false;
        }
        self.open(selection, seen.max(start - 1), watchers);
    }

    fn open(&mut self, selection: Selection, seen: Revision, watchers: Watchers) -> FeedId {
        self.last_id += 1;
        let id = FeedId(self.last_id);
        for &watch_id in watchers.keys() {
            self.feed_of.insert(watch_id, id);
        }

        let waker = Waker::from(Arc::new(Turn {
            feed: id,
            turns: self.turns.clone(),
        }));
        waker.wake_by_ref();

        let feed = Feed {
            selection,
            watchers,
            seen,
            reader: None,
            waker,
        };
        self.feeds.insert(id, feed);
        id
    }

    fn close(&mut self, id: FeedId) -> Option<Feed> {
        let feed = self.feeds.remove(&id)?;
        if self.shared.get(&feed.selection) == Some(&id) {
            self.shared.remove(&feed.selection);
        }
        Some(feed)
    }
}

/// Whether a feed may be shared. A watch without a permit is alone in its feed, so checking the
/// first watch is enough.
fn may_share(feed: &Feed) -> bool {
    let first = feed.watchers.values().next();
    first.is_some_and(|watcher| watcher.permit.is_some())
}

#[cfg(test)]
mod tests {
    use raft_kv_api::{KeyRange, RequestError};
    use tokio::sync::Semaphore;

    use super::*;
    use crate::proto::etcdserverpb::WatchCreateRequest;

    fn selection(key: &'static str) -> Selection {
        Selection::new(&KeyRange::Key(key.into()), &WatchCreateRequest::default())
    }

    fn watcher(start: Revision, created: Revision) -> Watcher {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().ok();
        Watcher::new(start, created, true, permit)
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_writes_of_a_store_cause_no_early_progress() {
        let interval = Duration::from_secs(5);
        let watcher = watcher(2, 1);

        tokio::time::advance(Duration::from_millis(80)).await;
        assert!(!watcher.is_progress_due(5, true, interval));
        assert!(watcher.is_progress_due(1000, true, interval));

        // The store's regular report comes a little less than an interval after the last message.
        tokio::time::advance(Duration::from_secs(4)).await;
        assert!(watcher.is_progress_due(5, true, interval));
    }

    /// Creates watches of one key at revision 10, with these start revisions and ids from 0 on.
    fn starting_at(starts: &[Revision]) -> Feeds {
        let mut feeds = Feeds::new(mpsc::unbounded_channel().0);
        for (watch_id, &start) in (0..).zip(starts) {
            feeds.add(watch_id, watcher(start, 10), selection("k"));
        }
        feeds
    }

    /// Lets the feed of a watch receive everything up to a revision.
    fn advance(feeds: &mut Feeds, watch_id: i64, seen: Revision) {
        let id = feeds.feed_of[&watch_id];
        feeds.get_mut(id).unwrap().seen = seen;
        feeds.share(id);
    }

    /// Returns the watch ids of each feed.
    fn groups(feeds: &Feeds) -> Vec<Vec<i64>> {
        let ids = |feed: &Feed| feed.watchers.keys().copied().collect();
        let mut groups: Vec<Vec<i64>> = feeds.feeds.values().map(ids).collect();
        groups.sort();
        groups
    }

    /// Returns the next revision that the feed of a watch reads, and the next that the watch gets.
    fn next(feeds: &Feeds, watch_id: i64) -> (Revision, Revision) {
        let feed = &feeds.feeds[&feeds.feed_of[&watch_id]];
        let start = feed.watchers[&watch_id].start;
        (feed.seen + 1, start.max(feed.seen + 1))
    }

    #[test]
    fn new_watches_share_a_feed_that_has_not_passed_their_start() {
        let mut feeds = starting_at(&[11, 11, 20]);
        feeds.add(3, watcher(11, 10), selection("other"));
        advance(&mut feeds, 0, 11);
        feeds.add(4, watcher(11, 10), selection("k"));
        feeds.add(5, watcher(12, 11), selection("k"));
        assert_eq!(groups(&feeds), [vec![0, 1, 2, 5], vec![3], vec![4]]);

        for watch_id in 0..6 {
            assert!(feeds.remove(watch_id));
        }
        assert!(feeds.is_empty() && feeds.shared.is_empty() && !feeds.remove(0));
    }

    #[test]
    fn a_start_in_the_past_is_left_to_the_store() {
        let mut feeds = starting_at(&[11]);
        feeds.add(1, watcher(15, 30), selection("k"));
        assert_eq!(groups(&feeds), [[0], [1]]);
    }

    #[test]
    fn no_watch_waits_for_a_feed_in_the_past_or_in_the_future() {
        let mut feeds = starting_at(&[2, 50]);
        advance(&mut feeds, 0, 9);
        feeds.add(2, watcher(11, 10), selection("k"));
        feeds.add(3, watcher(11, 10), selection("k"));
        assert_eq!(groups(&feeds), [vec![0], vec![1], vec![2, 3]]);
    }

    #[test]
    fn a_watch_that_has_caught_up_joins_without_a_gap_or_a_repetition() {
        let mut feeds = starting_at(&[11, 2]);
        advance(&mut feeds, 0, 12);
        advance(&mut feeds, 1, 11);
        assert_eq!(groups(&feeds), [[0], [1]]);

        advance(&mut feeds, 1, 14);
        assert_eq!(groups(&feeds), [[0, 1]]);
        assert_eq!((next(&feeds, 0), next(&feeds, 1)), ((13, 13), (13, 15)));
    }

    #[test]
    fn the_first_feed_that_catches_up_is_shared() {
        let mut feeds = starting_at(&[2, 3]);
        advance(&mut feeds, 1, 10);
        advance(&mut feeds, 0, 10);
        assert_eq!(groups(&feeds), [[0, 1]]);
    }

    #[test]
    fn a_watch_without_a_permit_stays_alone() {
        let mut feeds = starting_at(&[]);
        for watch_id in [0, 2] {
            feeds.add(watch_id, Watcher::new(11, 10, false, None), selection("k"));
            feeds.add(watch_id + 1, watcher(11, 10), selection("k"));
            advance(&mut feeds, watch_id, 12);
        }
        assert_eq!(groups(&feeds), [vec![0], vec![1, 3], vec![2]]);
    }

    #[test]
    fn a_compaction_ends_only_the_watches_that_need_what_is_gone() {
        let mut feeds = starting_at(&[11, 19, 20, 30]);
        let compacted = WatchError::Compacted { oldest: 20 };
        assert_eq!(feeds.end(feeds.feed_of[&0], &compacted), [0, 1]);
        assert!(!feeds.has_watch(0));
        assert_eq!((next(&feeds, 2), next(&feeds, 3)), ((20, 20), (20, 30)));
    }

    #[test]
    fn a_watch_is_refused_only_by_a_feed_that_was_opened_for_it() {
        let mut feeds = starting_at(&[11, 11, 11]);
        advance(&mut feeds, 0, 15);
        let refused = WatchError::Refused(RequestError::Invalid(String::new()));
        assert_eq!(feeds.end(feeds.feed_of[&0], &refused), [0]);
        assert_eq!(next(&feeds, 1), (16, 16));

        assert_eq!(feeds.end(feeds.feed_of[&1], &refused), [1, 2]);
        assert!(feeds.is_empty());
    }

    #[test]
    fn a_large_revision_is_read_again_for_the_other_watches() {
        let mut feeds = starting_at(&[11, 11, 11, 11]);
        feeds.remove(0);
        feeds.isolate(feeds.feed_of[&1], 15);
        assert_eq!(groups(&feeds), [vec![1], vec![2, 3]]);
        assert_eq!(next(&feeds, 2), (15, 15));

        let refused = WatchError::Refused(RequestError::Invalid(String::new()));
        assert_eq!(feeds.end(feeds.feed_of[&1], &refused), [1]);
    }

    #[test]
    fn progress_is_due_between_the_history_and_the_future() {
        let is_due = |start, seen| watcher(start, 100).is_progress_due(seen, true, Duration::MAX);
        assert!(!is_due(2, 99) && is_due(2, 100));
        assert!(!is_due(200, 198) && is_due(200, 199));
    }

    #[test]
    fn events_that_the_filters_remove_count_as_progress_once_in_an_interval() {
        assert!(watcher(1, 0).is_progress_due(5, false, Duration::ZERO));
        assert!(!watcher(1, 0).is_progress_due(5, false, Duration::MAX));
    }
}
