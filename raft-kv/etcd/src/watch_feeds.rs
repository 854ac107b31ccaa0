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

use crate::watch_events::{
    BatchInterruption, EncodedChange, EventBatch, FeedReader, WatchSelection,
};

/// The most watches of a node that may share feeds. Each further watch has its own feed, so the
/// node's limits on watches apply to it.
pub(crate) const FEED_SHARING_WATCHES_MAX: usize = 50_000;
/// The revision below which a store counts as new, so that its early progress reports are ignored.
const EARLY_PROGRESS_REVISION_MIN: Revision = 64;

/// Identifies a feed within a watch stream. Ids are never reused.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct FeedId(u64);

/// The state of one watch of an etcd client.
pub(crate) struct Watcher {
    /// The first revision that the watch needs from its feed.
    pub(crate) start_revision: Revision,
    /// When the last message was sent to the watch.
    pub(crate) last_sent_at: Instant,
    /// The revision of the store when the watch was created.
    created_revision: Revision,
    wants_progress: bool,
    /// Whether the watch has joined an existing feed.
    has_joined_feed: bool,
    /// The permit to share a feed, one of [`FEED_SHARING_WATCHES_MAX`]. Without it, the watch has
    /// its own feed.
    sharing_permit: Option<OwnedSemaphorePermit>,
}

impl Watcher {
    pub(crate) fn new(
        start_revision: Revision,
        created_revision: Revision,
        wants_progress: bool,
        sharing_permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self {
            start_revision,
            last_sent_at: Instant::now(),
            created_revision,
            wants_progress,
            has_joined_feed: false,
            sharing_permit,
        }
    }

    /// Whether to send a progress notification for `seen_revision`, after a batch without events
    /// for this watch. See [`EventBatch::is_progress`].
    pub(crate) fn is_progress_due(
        &self,
        seen_revision: Revision,
        is_progress: bool,
        interval: Duration,
    ) -> bool {
        // As in etcd, a watch reports no progress while it reads the history, or starts in the
        // future.
        if !self.wants_progress
            || seen_revision < self.created_revision
            || seen_revision + 1 < self.start_revision
        {
            return false;
        }

        // Suppress early progress in a new store. The store reports it if there are many writes
        // relative to its history, but etcd's clients do not expect that: Kubernetes' tests would
        // find their cache ahead.
        let idle_time = self.last_sent_at.elapsed();
        if seen_revision < EARLY_PROGRESS_REVISION_MIN && idle_time < interval / 2 {
            return false;
        }

        // Also notify after an idle interval, because the store reports no progress while it sends
        // changes, which the filters may remove.
        is_progress || idle_time >= interval
    }
}

/// Watches by their ids. They are boxed, because most feeds have one, and the map would reserve
/// space for eleven.
type Watchers = BTreeMap<i64, Box<Watcher>>;

/// One watch of the client library, and the etcd watches that get its events.
pub(crate) struct Feed {
    pub(crate) selection: WatchSelection,
    /// The watches that get the events of this feed. Never empty.
    pub(crate) watchers: Watchers,
    /// All events up to this revision were sent.
    pub(crate) seen_revision: Revision,
    /// The source of the events. None for a feed that takes over the watches of another feed, until
    /// it is first served.
    reader: Option<Box<FeedReader>>,
    /// Queues the feed to be served by the task of its stream.
    waker: Waker,
}

impl Feed {
    /// Gives a new feed its reader, which may start at an earlier revision than its watch.
    /// `requested_revision` is that of the stream's pending progress request, or 0.
    pub(crate) fn attach_reader(&mut self, reader: Box<FeedReader>, requested_revision: Revision) {
        self.seen_revision = reader.seen_revision();
        reader.request_progress(requested_revision);
        self.reader = Some(reader);
    }

    /// Takes the updates that have arrived, and opens a reader first if there is none.
    /// `requested_revision` is that of the stream's pending progress request, or 0.
    pub(crate) fn read_batch(
        &mut self,
        client: &Client,
        requested_revision: Revision,
    ) -> EventBatch {
        if let Some(reader) = &mut self.reader {
            return reader.read_batch(&self.selection, &self.waker);
        }

        match FeedReader::resume(client, &self.selection, self.seen_revision + 1) {
            Ok(reader) => {
                self.attach_reader(Box::new(reader), requested_revision);
                self.read_batch(client, requested_revision)
            }
            Err(error) => EventBatch {
                interruption: Some(BatchInterruption::Ended(error)),
                ..EventBatch::default()
            },
        }
    }

    /// Waits for the next part of a large revision. After the last part, the feed is queued again.
    pub(crate) async fn next_revision_part(&mut self) -> Result<EncodedChange, WatchError> {
        let reader = self.reader.as_mut().expect("the first part was read");
        let part = reader.next_revision_part(&self.selection).await?;
        if part.is_complete {
            self.waker.wake_by_ref();
        }
        Ok(part)
    }
}

/// A waker that puts a feed into the queue of ready feeds. So the task of a stream never visits
/// feeds without updates.
struct FeedWaker {
    feed: FeedId,
    ready_feeds: mpsc::UnboundedSender<FeedId>,
}

impl Wake for FeedWaker {
    fn wake(self: Arc<Self>) {
        // The stream may have ended.
        let _ = self.ready_feeds.send(self.feed);
    }
}

/// The feeds of one watch stream.
pub(crate) struct Feeds {
    feeds: HashMap<FeedId, Feed>,
    shared_feeds: HashMap<WatchSelection, FeedId>,
    /// The feed of each watch.
    feed_by_watch: HashMap<i64, FeedId>,
    last_feed_id: u64,
    ready_feeds: mpsc::UnboundedSender<FeedId>,
}

impl Feeds {
    /// Creates an empty set of feeds. `ready_feeds` receives the id of each feed that needs to be
    /// served. The feed may be gone by then.
    pub(crate) fn new(ready_feeds: mpsc::UnboundedSender<FeedId>) -> Self {
        Self {
            feeds: HashMap::new(),
            shared_feeds: HashMap::new(),
            feed_by_watch: HashMap::new(),
            last_feed_id: 0,
            ready_feeds,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.feeds.is_empty()
    }

    pub(crate) fn has_watch(&self, watch_id: i64) -> bool {
        self.feed_by_watch.contains_key(&watch_id)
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
    pub(crate) fn add_watch(
        &mut self,
        watch_id: i64,
        watcher: Watcher,
        selection: WatchSelection,
    ) -> Option<&mut Feed> {
        let start_revision = watcher.start_revision;
        let created_revision = watcher.created_revision;
        let id = self.open_feed(
            selection,
            start_revision - 1,
            BTreeMap::from([(watch_id, Box::new(watcher))]),
        );

        // Share a feed at once only if the watch starts after the current revision. Only the store
        // can tell whether an earlier start is compacted.
        if start_revision > created_revision
            && !self.try_join_shared_feed(id)
            && start_revision == created_revision + 1
        {
            self.offer_as_shared_feed(id);
        }
        self.feeds.get_mut(&id)
    }

    /// Removes a watch, and its feed if no other watch uses it. Returns whether the watch existed.
    pub(crate) fn remove_watch(&mut self, watch_id: i64) -> bool {
        let Some(id) = self.feed_by_watch.remove(&watch_id) else {
            return false;
        };

        if let Some(feed) = self.feeds.get_mut(&id) {
            feed.watchers.remove(&watch_id);
            if feed.watchers.is_empty() {
                self.close_feed(id);
            }
        }
        true
    }

    /// Merges a feed into the shared feed, or makes it the shared feed if it has caught up. Call
    /// this after the feed has received an update, which proves that its start is not compacted.
    pub(crate) fn share_if_caught_up(&mut self, id: FeedId) {
        if self.try_join_shared_feed(id) {
            return;
        }

        let has_caught_up = |feed: &Feed| {
            let first = feed.watchers.values().next();
            first.is_some_and(|watcher| feed.seen_revision >= watcher.created_revision)
        };
        if self.feeds.get(&id).is_some_and(has_caught_up) {
            self.offer_as_shared_feed(id);
        }
    }

    /// Leaves only one watch in a feed, for a revision that is too large to buffer for the other
    /// watches. They read that revision again, from a new feed.
    pub(crate) fn isolate_first_watch(&mut self, id: FeedId, revision: Revision) {
        let Some(feed) = self.feeds.get_mut(&id) else {
            return;
        };
        feed.seen_revision = revision - 1;

        let mut others = std::mem::take(&mut feed.watchers);
        if let Some((watch_id, mut watcher)) = others.pop_first() {
            // Treat the watch as the feed's own: after fragments, it cannot restart on another
            // feed.
            watcher.has_joined_feed = false;
            feed.watchers.insert(watch_id, watcher);
        }

        let selection = feed.selection.clone();
        self.reopen_feed(selection, revision - 1, others);
    }

    /// Removes a feed that has failed, and returns the watches that end with it. The other watches
    /// continue on a new feed.
    pub(crate) fn remove_failed_feed(&mut self, id: FeedId, error: &WatchError) -> Vec<i64> {
        let Some(feed) = self.close_feed(id) else {
            return Vec::new();
        };

        let continues = |watcher: &Watcher| match error {
            // A watch continues if it does not need the compacted revisions.
            WatchError::Compacted { oldest } => {
                watcher.start_revision >= *oldest && watcher.start_revision > feed.seen_revision + 1
            }
            // A watch that joined the feed later continues, because the error may predate it, such
            // as the loss of a permission that was granted again.
            _ => watcher.has_joined_feed,
        };
        let watchers = feed.watchers.into_iter();
        let (continuing, ended): (BTreeMap<_, _>, BTreeMap<_, _>) =
            watchers.partition(|(_, watcher)| continues(watcher));

        self.reopen_feed(feed.selection, feed.seen_revision, continuing);
        for watch_id in ended.keys() {
            self.feed_by_watch.remove(watch_id);
        }
        ended.into_keys().collect()
    }

    /// Moves the watches of a feed to the shared feed, unless that is ahead of them. Returns
    /// whether they were moved.
    fn try_join_shared_feed(&mut self, id: FeedId) -> bool {
        let Some(feed) = self.feeds.get(&id).filter(|feed| is_feed_shareable(feed)) else {
            return false;
        };
        let Some(&shared_id) = self
            .shared_feeds
            .get(&feed.selection)
            .filter(|other| **other != id)
        else {
            return false;
        };
        let [Some(feed), Some(shared)] = self.feeds.get_disjoint_mut([&id, &shared_id]) else {
            return false;
        };
        if shared.seen_revision > feed.seen_revision {
            return false;
        }

        for (watch_id, mut watcher) in std::mem::take(&mut feed.watchers) {
            watcher.start_revision = watcher.start_revision.max(feed.seen_revision + 1);
            watcher.has_joined_feed = true;
            shared.watchers.insert(watch_id, watcher);
            self.feed_by_watch.insert(watch_id, shared_id);
        }
        self.close_feed(id);
        true
    }

    /// Makes a feed the shared feed of its selection, if the selection has none.
    fn offer_as_shared_feed(&mut self, id: FeedId) {
        if let Some(feed) = self.feeds.get(&id)
            && is_feed_shareable(feed)
            && !self.shared_feeds.contains_key(&feed.selection)
        {
            self.shared_feeds.insert(feed.selection.clone(), id);
        }
    }

    /// Opens a new feed for watches that have all events up to `seen_revision`. Does nothing
    /// without watches.
    fn reopen_feed(
        &mut self,
        selection: WatchSelection,
        seen_revision: Revision,
        mut watchers: Watchers,
    ) {
        let Some(start_revision) = watchers
            .values()
            .map(|watcher| watcher.start_revision)
            .min()
        else {
            return;
        };

        for watcher in watchers.values_mut() {
            watcher.has_joined_feed = false;
        }
        self.open_feed(selection, seen_revision.max(start_revision - 1), watchers);
    }

    fn open_feed(
        &mut self,
        selection: WatchSelection,
        seen_revision: Revision,
        watchers: Watchers,
    ) -> FeedId {
        self.last_feed_id += 1;
        let id = FeedId(self.last_feed_id);
        for &watch_id in watchers.keys() {
            self.feed_by_watch.insert(watch_id, id);
        }

        let waker = Waker::from(Arc::new(FeedWaker {
            feed: id,
            ready_feeds: self.ready_feeds.clone(),
        }));
        waker.wake_by_ref();

        let feed = Feed {
            selection,
            watchers,
            seen_revision,
            reader: None,
            waker,
        };
        self.feeds.insert(id, feed);
        id
    }

    fn close_feed(&mut self, id: FeedId) -> Option<Feed> {
        let feed = self.feeds.remove(&id)?;
        if self.shared_feeds.get(&feed.selection) == Some(&id) {
            self.shared_feeds.remove(&feed.selection);
        }
        Some(feed)
    }
}

/// Whether a feed may be shared. A watch without a permit is alone in its feed, so checking the
/// first watch is enough.
fn is_feed_shareable(feed: &Feed) -> bool {
    let first = feed.watchers.values().next();
    first.is_some_and(|watcher| watcher.sharing_permit.is_some())
}

#[cfg(test)]
mod tests {
    use raft_kv_api::{KeyRange, RequestError};
    use tokio::sync::Semaphore;

    use super::*;
    use crate::proto::etcdserverpb::WatchCreateRequest;

    fn selection(key: &'static str) -> WatchSelection {
        WatchSelection::new(&KeyRange::Key(key.into()), &WatchCreateRequest::default())
    }

    fn watcher(start_revision: Revision, created_revision: Revision) -> Watcher {
        let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().ok();
        Watcher::new(start_revision, created_revision, true, permit)
    }

    #[tokio::test(start_paused = true)]
    async fn first_writes_of_a_new_store_cause_no_early_progress_notification() {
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
    fn feeds_with_start_revisions(starts: &[Revision]) -> Feeds {
        let mut feeds = Feeds::new(mpsc::unbounded_channel().0);
        for (watch_id, &start_revision) in (0..).zip(starts) {
            feeds.add_watch(watch_id, watcher(start_revision, 10), selection("k"));
        }
        feeds
    }

    /// Lets the feed of a watch receive everything up to a revision.
    fn advance_feed(feeds: &mut Feeds, watch_id: i64, seen_revision: Revision) {
        let id = feeds.feed_by_watch[&watch_id];
        feeds.get_mut(id).unwrap().seen_revision = seen_revision;
        feeds.share_if_caught_up(id);
    }

    /// Returns the watch ids of each feed.
    fn watch_ids_by_feed(feeds: &Feeds) -> Vec<Vec<i64>> {
        let ids = |feed: &Feed| feed.watchers.keys().copied().collect();
        let mut groups: Vec<Vec<i64>> = feeds.feeds.values().map(ids).collect();
        groups.sort();
        groups
    }

    /// Returns the next revision that the feed of a watch reads, and the next that the watch gets.
    fn next_revisions(feeds: &Feeds, watch_id: i64) -> (Revision, Revision) {
        let feed = &feeds.feeds[&feeds.feed_by_watch[&watch_id]];
        let start_revision = feed.watchers[&watch_id].start_revision;
        (
            feed.seen_revision + 1,
            start_revision.max(feed.seen_revision + 1),
        )
    }

    #[test]
    fn new_watches_share_a_feed_that_has_not_passed_their_start_revision() {
        let mut feeds = feeds_with_start_revisions(&[11, 11, 20]);
        feeds.add_watch(3, watcher(11, 10), selection("other"));
        advance_feed(&mut feeds, 0, 11);
        feeds.add_watch(4, watcher(11, 10), selection("k"));
        feeds.add_watch(5, watcher(12, 11), selection("k"));
        assert_eq!(
            watch_ids_by_feed(&feeds),
            [vec![0, 1, 2, 5], vec![3], vec![4]]
        );

        for watch_id in 0..6 {
            assert!(feeds.remove_watch(watch_id));
        }
        assert!(feeds.is_empty() && feeds.shared_feeds.is_empty() && !feeds.remove_watch(0));
    }

    #[test]
    fn watch_starting_at_a_past_revision_gets_its_own_feed() {
        let mut feeds = feeds_with_start_revisions(&[11]);
        feeds.add_watch(1, watcher(15, 30), selection("k"));
        assert_eq!(watch_ids_by_feed(&feeds), [[0], [1]]);
    }

    #[test]
    fn new_watch_does_not_join_a_feed_that_is_behind_or_starts_in_the_future() {
        let mut feeds = feeds_with_start_revisions(&[2, 50]);
        advance_feed(&mut feeds, 0, 9);
        feeds.add_watch(2, watcher(11, 10), selection("k"));
        feeds.add_watch(3, watcher(11, 10), selection("k"));
        assert_eq!(watch_ids_by_feed(&feeds), [vec![0], vec![1], vec![2, 3]]);
    }

    #[test]
    fn caught_up_watch_joins_the_shared_feed_without_gaps_or_duplicates() {
        let mut feeds = feeds_with_start_revisions(&[11, 2]);
        advance_feed(&mut feeds, 0, 12);
        advance_feed(&mut feeds, 1, 11);
        assert_eq!(watch_ids_by_feed(&feeds), [[0], [1]]);

        advance_feed(&mut feeds, 1, 14);
        assert_eq!(watch_ids_by_feed(&feeds), [[0, 1]]);
        assert_eq!(
            (next_revisions(&feeds, 0), next_revisions(&feeds, 1)),
            ((13, 13), (13, 15))
        );
    }

    #[test]
    fn first_feed_that_catches_up_becomes_the_shared_feed() {
        let mut feeds = feeds_with_start_revisions(&[2, 3]);
        advance_feed(&mut feeds, 1, 10);
        advance_feed(&mut feeds, 0, 10);
        assert_eq!(watch_ids_by_feed(&feeds), [[0, 1]]);
    }

    #[test]
    fn watch_without_a_sharing_permit_keeps_its_own_feed() {
        let mut feeds = feeds_with_start_revisions(&[]);
        for watch_id in [0, 2] {
            feeds.add_watch(watch_id, Watcher::new(11, 10, false, None), selection("k"));
            feeds.add_watch(watch_id + 1, watcher(11, 10), selection("k"));
            advance_feed(&mut feeds, watch_id, 12);
        }
        assert_eq!(watch_ids_by_feed(&feeds), [vec![0], vec![1, 3], vec![2]]);
    }

    #[test]
    fn compaction_cancels_only_watches_that_need_compacted_revisions() {
        let mut feeds = feeds_with_start_revisions(&[11, 19, 20, 30]);
        let compacted = WatchError::Compacted { oldest: 20 };
        assert_eq!(
            feeds.remove_failed_feed(feeds.feed_by_watch[&0], &compacted),
            [0, 1]
        );
        assert!(!feeds.has_watch(0));
        assert_eq!(
            (next_revisions(&feeds, 2), next_revisions(&feeds, 3)),
            ((20, 20), (20, 30))
        );
    }

    #[test]
    fn rejected_feed_does_not_cancel_watches_that_joined_later() {
        let mut feeds = feeds_with_start_revisions(&[11, 11, 11]);
        advance_feed(&mut feeds, 0, 15);
        let rejection = WatchError::Rejected(RequestError::Invalid(String::new()));
        assert_eq!(
            feeds.remove_failed_feed(feeds.feed_by_watch[&0], &rejection),
            [0]
        );
        assert_eq!(next_revisions(&feeds, 1), (16, 16));

        assert_eq!(
            feeds.remove_failed_feed(feeds.feed_by_watch[&1], &rejection),
            [1, 2]
        );
        assert!(feeds.is_empty());
    }

    #[test]
    fn large_revision_moves_all_but_one_watch_to_a_new_feed() {
        let mut feeds = feeds_with_start_revisions(&[11, 11, 11, 11]);
        feeds.remove_watch(0);
        feeds.isolate_first_watch(feeds.feed_by_watch[&1], 15);
        assert_eq!(watch_ids_by_feed(&feeds), [vec![1], vec![2, 3]]);
        assert_eq!(next_revisions(&feeds, 2), (15, 15));

        let rejection = WatchError::Rejected(RequestError::Invalid(String::new()));
        assert_eq!(
            feeds.remove_failed_feed(feeds.feed_by_watch[&1], &rejection),
            [1]
        );
    }

    #[test]
    fn watch_reports_no_progress_while_replaying_history_or_before_its_start() {
        let is_due = |start_revision, seen_revision| {
            watcher(start_revision, 100).is_progress_due(seen_revision, true, Duration::MAX)
        };
        assert!(!is_due(2, 99) && is_due(2, 100));
        assert!(!is_due(200, 198) && is_due(200, 199));
    }

    #[test]
    fn filtered_events_cause_one_progress_notification_per_interval() {
        assert!(watcher(1, 0).is_progress_due(5, false, Duration::ZERO));
        assert!(!watcher(1, 0).is_progress_due(5, false, Duration::MAX));
    }
}
