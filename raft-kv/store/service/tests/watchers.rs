//! The watchers of a node, compared with the history of its store. A watch must not lose or repeat
//! events.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use fastrand::Rng;
use raft_core::Index;
use raft_kv_api::access::Caller;
use raft_kv_api::{
    CommandReply, CreateRevisions, Delete, Event, KeyRange, KvError, Operation, Put, RequestError,
    Revision, RevisionError, VALUE_BYTES_MAX, Watch, WatchReply,
};
use raft_kv_files::history::Archive;
use raft_kv_service::watchers::{Notification, WatchId, WatchLimits, Watchers};
use raft_kv_state::{Settings, Store};

fn default_limits() -> WatchLimits {
    WatchLimits::default()
}

/// Each watch has a connection of its own, unless a test says otherwise.
struct WatchedStore {
    store: Store,
    watchers: Watchers<u64>,
    applied: Index,
    now_ms: u64,
}

impl WatchedStore {
    fn new(settings: Settings) -> Self {
        Self {
            store: Store::new(settings),
            watchers: Watchers::default(),
            applied: Index::ZERO,
            now_ms: 0,
        }
    }

    fn execute(&mut self, operation: Operation) -> CommandReply {
        self.applied = self.applied.next();
        self.store.execute(self.applied, &operation)
    }

    fn put(&mut self, key: &str, value: usize) {
        let put = Put::new(key, vec![b'v'; value]);
        self.execute(Operation::Put(put, vec![]));
    }

    /// Puts keys, and deletes them all. Returns the revision of the deletion.
    fn put_and_delete_keys(&mut self, count: usize) -> Revision {
        for number in 0..count {
            self.put(&format!("k{number}"), 1);
        }
        let delete = Delete {
            keys: prefix("k"),
            want_previous: false,
        };
        self.execute(Operation::Delete(delete, vec![]));
        self.store.revision()
    }

    fn watch(&mut self, id: u64, keys: KeyRange, from: Revision) {
        let watch = Watch {
            keys,
            from,
            want_previous: false,
        };
        self.begin((id, 1), watch);
    }

    fn begin(&mut self, id: WatchId<u64>, watch: Watch) {
        self.begin_for("", id, watch);
    }

    fn begin_for(&mut self, user: &'static str, id: WatchId<u64>, watch: Watch) {
        let caller = Caller {
            user: user.into(),
            ..Caller::default()
        };
        let begun = self.watchers.start_watch(id, &caller, watch, &self.store);
        assert_eq!(begun, Ok(()));
    }

    /// Polls until there is nothing more to do. Returns the messages with their connections.
    fn poll(&mut self) -> Vec<(u64, Notification)> {
        let mut all = Vec::new();
        loop {
            let (sent, more) = self
                .watchers
                .poll(&self.store, &Archive::default(), self.now_ms);
            all.extend(sent.into_iter().map(|(id, sent)| (id.0, sent)));
            if !more {
                return all;
            }
        }
    }
}

fn key(name: &str) -> KeyRange {
    KeyRange::Key(Bytes::copy_from_slice(name.as_bytes()))
}

fn prefix(name: &str) -> KeyRange {
    KeyRange::Prefix(Bytes::copy_from_slice(name.as_bytes()))
}

fn received_revisions(sent: &[(u64, Notification)], of: u64) -> Vec<Revision> {
    let mut revisions = Vec::new();
    for (id, sent) in sent {
        if let Ok(WatchReply::Changes { changes, .. }) = &sent.body
            && *id == of
        {
            revisions.extend(changes.iter().map(|change| change.revision));
        }
    }
    revisions
}

#[test]
fn a_watcher_receives_only_the_changes_that_it_watches() {
    let mut world = WatchedStore::new(Settings::default());
    world.watch(1, key("a"), 0);
    world.watch(2, prefix("a"), 0);
    let range = KeyRange::Range("b".into(), Some("c".into()));
    world.watch(3, range, 0);
    world.watch(4, prefix(""), 0);
    world.poll();
    for name in ["a", "ab", "b", "c"] {
        world.put(name, 1);
    }
    let sent = world.poll();
    assert_eq!(received_revisions(&sent, 1), [2]);
    assert_eq!(received_revisions(&sent, 2), [2, 3]);
    assert_eq!(received_revisions(&sent, 3), [4]);
    assert_eq!(received_revisions(&sent, 4), [2, 3, 4, 5]);
    assert!(world.watchers.end_watch((4, 1)));
    world.put("a", 1);
    assert!(received_revisions(&world.poll(), 4).is_empty());
}

#[test]
fn a_filtered_watch_leaves_out_the_changes_of_older_and_newer_keys() {
    let mut world = WatchedStore::new(Settings::default());
    let filter = Some(CreateRevisions { min: 3, max: 4 });
    world.watch(1, prefix("q/"), 0);
    world.watchers.set_filter((1, 1), filter);
    for name in ["q/old", "q/a", "q/b", "q/new", "q/old", "q/a"] {
        world.put(name, 1);
    }
    assert_eq!(received_revisions(&world.poll(), 1), [3, 4, 7]);

    world.watch(2, prefix("q/"), 5);
    world.watchers.set_filter((2, 1), filter);
    assert_eq!(received_revisions(&world.poll(), 2), [7]);
}

#[test]
fn a_watch_can_start_in_the_past_now_or_in_the_future() {
    let mut world = WatchedStore::new(Settings::default());
    for _ in 0..4 {
        world.put("a", 1);
    }
    world.watch(1, key("a"), 3);
    world.watch(2, key("a"), 0);
    world.watch(3, key("a"), 7);
    let sent = world.poll();
    assert_eq!(received_revisions(&sent, 1), [3, 4, 5]);
    for _ in 0..3 {
        world.put("a", 1);
    }
    let sent = world.poll();
    assert_eq!(received_revisions(&sent, 1), [6, 7, 8]);
    assert_eq!(received_revisions(&sent, 2), [6, 7, 8]);
    assert_eq!(received_revisions(&sent, 3), [7, 8]);
}

#[test]
fn slow_watcher_ends_when_its_next_revision_is_compacted() {
    let mut world = WatchedStore::new(Settings {
        history_revisions_max: 10,
        ..Settings::default()
    });
    world.watch(1, key("a"), 0);
    let mut sent = Vec::new();
    for _ in 0..100 {
        world.put("a", 100_000);
        sent.extend(world.poll());
    }
    assert!(sent.iter().all(|(_, sent)| sent.body.is_ok()));
    let in_flight: u64 = sent.iter().map(|(_, sent)| sent.bytes).sum();
    assert!(in_flight < 2 * default_limits().window_bytes, "{in_flight}");
    // It receives everything now, but the next revision is compacted.
    world.watchers.on_message_sent(1, in_flight);
    let oldest = world.store.oldest_revision();
    let end = RevisionError::Compacted { oldest };
    let sent = world.poll();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].1.body, Err(end.into()));
    assert_eq!(world.watchers.count(), 0);
}

/// A client that does not read could fill the memory of the node otherwise.
#[test]
fn restarting_watches_does_not_exceed_the_flow_control_window() {
    let mut world = WatchedStore::new(Settings {
        history_revisions_max: 20,
        ..Settings::default()
    });
    for _ in 0..40 {
        world.put("a", 100_000);
    }
    let oldest = world.store.oldest_revision();
    // The first revision is compacted, so those watches fail.
    for from in [1, oldest] {
        let mut in_flight = 0;
        for round in 0..10_000 {
            let watch = Watch {
                keys: prefix(""),
                from,
                want_previous: false,
            };
            world.begin((1, round % 3), watch);
            in_flight += world.poll().iter().map(|(_, sent)| sent.bytes).sum::<u64>();
        }
        let limit = default_limits().window_bytes + default_limits().chunk_bytes + 100_000;
        assert!((1000..limit).contains(&in_flight), "{in_flight}");
        // Another client is not affected.
        world.watch(2, key("a"), oldest + 19);
        assert_eq!(received_revisions(&world.poll(), 2), [oldest + 19]);
        world.watchers.on_message_sent(1, in_flight);
        world.watchers.end_connection(1);
        world.watchers.end_connection(2);
    }
}

/// The memory for all messages is limited, but nobody waits for those who do not read.
#[test]
fn watch_clients_that_do_not_read_do_not_block_other_watchers() {
    let mut world = WatchedStore::new(Settings::default());
    for _ in 0..15 {
        world.put("a", 1_000_000);
    }
    for id in 1..=2000 {
        world.watch(id, key("a"), 2);
    }
    let in_flight: u64 = world.poll().iter().map(|(_, sent)| sent.bytes).sum();
    // Each of them receives one revision, and only the first ones receive more.
    let limit = default_limits().in_flight_bytes_max + 2000 * 1_001_000;
    assert!(in_flight < limit, "{in_flight}");
    world.watch(3000, key("a"), 2);
    for revision in 2..=16 {
        let sent = world.poll();
        assert_eq!(received_revisions(&sent, 3000), [revision]);
        assert_eq!(sent.len(), 1);
        world.watchers.on_message_sent(3000, sent[0].1.bytes);
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn user_at_the_watch_limit_does_not_block_other_users() {
    let range = KeyRange::Range("x".into(), Some("z".into()));
    for (keys, max) in [(key("x"), 50_000), (range, 2000)] {
        let mut world = WatchedStore::new(Settings::default());
        let watch = Watch {
            keys,
            from: 0,
            want_previous: false,
        };
        let fill = |world: &mut WatchedStore, user: &'static str, connection, count| {
            for request_id in 0..count {
                world.begin_for(user, (connection, request_id), watch.clone());
            }
            let caller = Caller {
                user: user.into(),
                ..Caller::default()
            };
            let id = (connection, count);
            let excess = world
                .watchers
                .start_watch(id, &caller, watch.clone(), &world.store);
            assert_eq!(excess, Err(RequestError::App(KvError::TooManyWatches)));
        };

        fill(&mut world, "eve", 1, max / 2);
        world.begin_for("web", (2, 1), watch.clone());
        // Only the limit of the node holds for `admin`.
        fill(&mut world, "admin", 3, max / 2 - 1);

        world.poll();
        world.put("x", 1);
        assert_eq!(received_revisions(&world.poll(), 2), [2]);
    }
}

/// etcd's clients watch a prefix as a range. Other ranges cost time for each change, so there is a
/// limit for them.
#[test]
fn watch_of_a_prefix_range_does_not_count_against_the_range_limit() {
    let mut world = WatchedStore::new(Settings::default());
    let caller = Caller::default();
    let mut begin = |id: u64, from: &'static str, to: &'static str| {
        let watch = Watch {
            keys: KeyRange::Range(from.into(), Some(to.into())),
            from: 0,
            want_previous: false,
        };
        world
            .watchers
            .start_watch((id, 1), &caller, watch, &world.store)
    };
    for id in 0..3000 {
        assert_eq!(begin(id, "/a/", "/a0"), Ok(()));
    }
    let ranges = (3000..).take_while(|&id| begin(id, "/a/", "/a1").is_ok());
    assert_eq!(ranges.count(), 2000);
    assert_eq!(begin(9999, "/b/", "/b0"), Ok(()));
    world.poll();
    for name in ["/a/x", "/a0x", "/b/x"] {
        world.put(name, 1);
    }
    let sent = world.poll();
    assert_eq!(received_revisions(&sent, 0), [2]);
    assert_eq!(received_revisions(&sent, 3000), [2, 3]);
    assert_eq!(received_revisions(&sent, 9999), [4]);
}

#[test]
fn a_large_revision_is_sent_in_several_messages() {
    let mut world = WatchedStore::new(Settings::default());
    for number in 0..40 {
        world.put(&format!("k{number:02}"), 50_000);
    }
    world.watch(1, prefix("k"), 0);
    let watch = Watch {
        keys: prefix("k"),
        from: 0,
        want_previous: true,
    };
    world.begin((2, 1), watch);
    world.poll();
    world.execute(Operation::Delete(
        Delete {
            keys: KeyRange::Prefix("k".into()),
            want_previous: false,
        },
        vec![],
    ));
    let sent = world.poll();
    let parts: Vec<_> = sent
        .iter()
        .filter(|(id, _)| *id == 2)
        .map(|(_, sent)| match &sent.body {
            Ok(WatchReply::Changes {
                changes,
                unfinished,
            }) => {
                assert!(sent.bytes <= default_limits().message_bytes_max + 512);
                assert!(changes.iter().all(|change| change.revision == 42));
                let events: usize = changes.iter().map(|change| change.events.len()).sum();
                (events, *unfinished)
            }
            other => panic!("{other:?}"),
        })
        .collect();
    assert!(parts.len() > 3, "{parts:?}");
    assert_eq!(parts.iter().map(|(events, _)| events).sum::<usize>(), 40);
    let (last, before) = parts.split_last().unwrap();
    assert!(before.iter().all(|(_, unfinished)| *unfinished));
    assert!(!last.1);
    // Without previous values, one message is enough.
    assert_eq!(received_revisions(&sent, 1), [42]);
}

#[test]
fn watcher_poll_scans_a_limited_number_of_changes() {
    let mut world = WatchedStore::new(Settings::default());
    let deletion = world.put_and_delete_keys(default_limits().work_max / 2 + 1);
    for id in 1..=4 {
        world.watch(id, prefix("k"), deletion);
    }
    // The first watcher also sorts the keys. After that, a poll has time for two watchers.
    for watchers in [1, 2, 1] {
        let (sent, _) = world.watchers.poll(&world.store, &Archive::default(), 0);
        let served: BTreeSet<_> = sent.iter().map(|(id, _)| id).collect();
        assert_eq!(served.len(), watchers);
    }
}

#[test]
fn watchers_of_single_keys_do_not_scan_a_large_revision() {
    let mut world = WatchedStore::new(Settings::default());
    let deletion = world.put_and_delete_keys(default_limits().work_max + 1);
    for id in 0..200 {
        world.watch(id, key(&format!("k{id}")), deletion);
    }

    let (sent, _) = world.watchers.poll(&world.store, &Archive::default(), 0);

    assert_eq!(sent.len(), 200);
}

#[test]
fn progress_request_is_answered_when_the_watcher_has_caught_up() {
    let mut world = WatchedStore::new(Settings::default());
    (0..5).for_each(|_| world.put("a", 1 << 20));
    world.put("other", 1);
    let revision = world.store.revision();
    world.watch(1, key("a"), 2);
    world.watchers.request_progress((1, 1), revision);

    let mut replies = Vec::new();
    for _ in 0..10 {
        for (_, message) in world.poll() {
            world.watchers.on_message_sent(1, message.bytes);
            replies.push(message.body.unwrap());
        }
    }

    assert_eq!(replies.len(), 6);
    assert_eq!(replies.pop(), Some(WatchReply::Progress { revision }));
}

#[test]
fn the_largest_event_fits_into_a_message_with_the_previous_value() {
    let mut world = WatchedStore::new(Settings::default());
    world.put("k", VALUE_BYTES_MAX);
    let watch = Watch {
        keys: key("k"),
        from: 0,
        want_previous: true,
    };
    world.begin((1, 1), watch);
    world.poll();
    world.put("k", VALUE_BYTES_MAX);
    let sent = world.poll();
    assert_eq!(sent.len(), 1);
    let Ok(WatchReply::Changes { changes, .. }) = &sent[0].1.body else {
        panic!("{sent:?}");
    };
    let [
        Event::Put {
            kv,
            previous: Some(previous),
        },
    ] = &changes[0].events[..]
    else {
        panic!("{changes:?}");
    };
    assert_eq!((kv.value.len(), kv.version), (VALUE_BYTES_MAX, 2));
    assert_eq!(previous.value.len(), VALUE_BYTES_MAX);
}

#[test]
fn an_idle_watcher_receives_progress() {
    let mut world = WatchedStore::new(Settings::default());
    world.watch(1, key("a"), 0);
    world.poll();
    world.now_ms += default_limits().progress_every_ms;
    world.put("b", 1);
    let revision = 2;
    for _ in 0..2 {
        let sent = world.poll();
        assert_eq!(sent.len(), 1);
        assert_eq!(sent[0].1.body, Ok(WatchReply::Progress { revision }));

        // The next message waits until the client has taken this one.
        world.now_ms += default_limits().progress_every_ms;
        assert_eq!(world.poll(), []);
        world.watchers.on_message_sent(1, sent[0].1.bytes);
        world.now_ms += default_limits().progress_every_ms;
    }
}

/// With a message for each watch, the window of the connection was full after 4,096 of them.
#[test]
fn one_message_reports_the_progress_of_all_idle_watches_of_a_connection() {
    let mut world = WatchedStore::new(Settings::default());
    for request_id in 0..10_000 {
        let watch = Watch {
            keys: key(&format!("quiet{request_id}")),
            from: 0,
            want_previous: false,
        };
        world.begin((1, request_id), watch);
    }
    world.poll();
    world.put("quiet0", 1);
    world.poll();

    world.now_ms += default_limits().progress_every_ms;
    let sent = world.poll();
    let progress = WatchReply::SharedProgress {
        revision: 2,
        watches: (1..10_000).collect(),
    };
    assert_eq!(sent.len(), 1);
    assert!(sent[0].1.body == Ok(progress));
}

/// Returns the number of watches whose progress the messages report.
fn count_progress_reports<'a>(sent: impl IntoIterator<Item = &'a Notification>) -> usize {
    let count = |sent: &Notification| match &sent.body {
        Ok(WatchReply::Progress { .. }) => 1,
        Ok(WatchReply::SharedProgress { watches, .. }) => watches.len(),
        _ => 0,
    };
    sent.into_iter().map(count).sum()
}

#[test]
fn watcher_poll_reports_progress_to_a_limited_number_of_connections() {
    let mut world = WatchedStore::new(Settings::default());
    (0..5000).for_each(|connection| world.watch(connection, key("a"), 0));
    world.poll();

    world.now_ms += default_limits().progress_every_ms;
    let archive = Archive::default();
    let (sent, more) = world.watchers.poll(&world.store, &archive, world.now_ms);
    assert!(more && (100..1000).contains(&sent.len()), "{}", sent.len());
    assert_eq!(sent.len() + world.poll().len(), 5000);
}

#[test]
fn watcher_poll_creates_a_limited_number_of_messages() {
    let mut world = WatchedStore::new(Settings::default());
    for request_id in 0..5000 {
        let watch = Watch {
            keys: key("hot"),
            from: 0,
            want_previous: false,
        };
        world.begin_for("eve", (request_id % 10, request_id), watch);
    }
    for (id, name) in [(11, "hot"), (12, "calm")] {
        let watch = Watch {
            keys: key(name),
            from: 0,
            want_previous: false,
        };
        world.begin_for("web", (id, 1), watch);
    }
    world.poll();
    let few = |sent: usize| assert!((100..1000).contains(&sent), "{sent}");
    for revision in [2, 4] {
        world.put("hot", 1);
        world.put("calm", 1);
        // The watches of one user do not delay those of another.
        let (first, more) = world.watchers.poll(&world.store, &Archive::default(), 0);
        let first: Vec<_> = first.into_iter().map(|(id, sent)| (id.0, sent)).collect();
        few(first.len());
        assert!(more);
        assert_eq!(received_revisions(&first, 11), [revision]);
        assert_eq!(received_revisions(&first, 12), [revision + 1]);
    }
    assert!(received_revisions(&world.poll(), 11).is_empty());

    // The responses to progress requests are limited too.
    let revision = world.store.revision();
    for request_id in 0..5000 {
        let id = (request_id % 10, request_id);
        world.watchers.request_progress(id, revision);
    }
    let (sent, more) = world
        .watchers
        .poll(&world.store, &Archive::default(), world.now_ms);
    let first = count_progress_reports(sent.iter().map(|(_, sent)| sent));
    few(first);
    assert!(more);
    let rest = count_progress_reports(world.poll().iter().map(|(_, sent)| sent));
    assert_eq!(first + rest, 5000);
}

#[test]
fn requested_progress_is_reported_once_its_revision_is_applied() {
    let mut world = WatchedStore::new(Settings::default());
    let progress = |revision| Ok(WatchReply::Progress { revision });
    for (id, name) in [(1, "a"), (2, "b")] {
        world.watch(id, key(name), 0);
    }
    world.poll();
    world.put("b", 1);
    world.watchers.request_progress((1, 1), 2);
    let sent = world.poll();
    assert_eq!(received_revisions(&sent, 2), [2]);
    assert_eq!(
        sent[1],
        (
            1,
            Notification {
                body: progress(2),
                ..sent[1].1
            }
        )
    );
    // The node has not applied these revisions yet. The second request replaces the first one.
    world.watchers.request_progress((1, 1), 3);
    world.watchers.request_progress((1, 1), 4);
    assert_eq!(world.poll(), []);
    world.put("c", 1);
    assert_eq!(world.poll(), []);
    world.put("c", 1);
    let sent = world.poll();
    assert_eq!(sent.len(), 1);
    assert_eq!(sent[0].1.body, progress(4));
    world.put("c", 1);
    assert_eq!(world.poll(), []);
}

/// An idle watch may have to resume on another node at any moment. That node must still have the
/// history.
#[test]
fn an_idle_watcher_can_always_resume_from_its_last_progress() {
    let mut world = WatchedStore::new(Settings {
        history_revisions_max: 100,
        ..Settings::default()
    });
    world.watch(1, key("quiet"), 0);
    world.poll();
    let mut progress = world.store.revision();
    let mut sent = 0;
    for _ in 0..2000 {
        world.put("loud", 1);
        world.now_ms += default_limits().progress_every_ms / 100;
        for (_, notification) in world.poll() {
            let Ok(WatchReply::Progress { revision }) = notification.body else {
                panic!("{notification:?}");
            };
            world.watchers.on_message_sent(1, notification.bytes);
            progress = revision;
            sent += 1;
        }
        assert!(
            progress >= world.store.oldest_revision(),
            "its last progress is {progress}, but the oldest revision is {}",
            world.store.oldest_revision()
        );
    }
    assert!(sent < 200, "it received {sent} messages");
}

/// The other watch fills the window of the connection again and again.
#[test]
fn progress_does_not_wait_for_a_busy_watch_of_the_same_connection() {
    let mut world = WatchedStore::new(Settings::default());
    for _ in 0..100 {
        world.put("busy", 100_000);
    }
    for (request_id, name, from) in [(1, "busy", 2), (2, "quiet", 0)] {
        let watch = Watch {
            keys: key(name),
            from,
            want_previous: false,
        };
        world.begin((1, request_id), watch);
    }
    world.poll();
    world.now_ms += default_limits().progress_every_ms;
    let sent = world.poll();
    assert_eq!(sent.len(), 1);
    let revision = world.store.revision();
    assert_eq!(sent[0].1.body, Ok(WatchReply::Progress { revision }));
}

/// Otherwise, the copies could fill the memory of the node.
#[test]
fn large_revision_for_many_watchers_is_delivered_over_several_rounds() {
    let mut world = WatchedStore::new(Settings::default());
    for number in 0..1000 {
        world.put(&format!("k{number:03}"), 1);
    }
    for id in 1..=200 {
        world.watch(id, prefix("k"), 0);
    }
    world.poll();
    let delete = Delete {
        keys: prefix("k"),
        want_previous: false,
    };
    world.execute(Operation::Delete(delete, vec![]));
    let (first, more) = world.watchers.poll(&world.store, &Archive::default(), 0);
    assert!(more && first.len() < 50, "{}", first.len());
    let sent = world.poll();
    for id in 1..=200 {
        let first = first.iter().filter(|((other, _), _)| *other == id).count();
        assert_eq!(first + received_revisions(&sent, id).len(), 1);
    }
    // They are synced again.
    world.put("k", 1);
    let (sent, more) = world.watchers.poll(&world.store, &Archive::default(), 0);
    assert!(!more && sent.len() == 200);
}

/// For random operations in any order. Each watcher receives exactly the changes in the history
/// from its first revision on, in order, or the error that they are compacted.
#[test]
fn every_watcher_receives_every_change_once() {
    let names = ["a", "ab", "abc", "b", "c"];
    for seed in xtask_testing::seeds(1..7) {
        let mut random = Rng::with_seed(seed);
        let revisions_kept = 5 + random.u64(0..60);
        let mut world = WatchedStore::new(Settings {
            history_revisions_max: revisions_kept,
            ..Settings::default()
        });
        // For each watcher: its keys, its first revision, the revisions that it received, and the
        // sizes of the messages in flight.
        let mut watchers: BTreeMap<u64, (KeyRange, Revision, Vec<Revision>, Vec<u64>)> =
            BTreeMap::new();
        let mut truth: Vec<(Revision, String)> = Vec::new();
        for step in 0..300 {
            match random.u64(0..10) {
                0 => {
                    let name = names[random.usize(0..5)];
                    let watched = match random.u64(0..3) {
                        0 => key(name),
                        1 => prefix(name),
                        _ => KeyRange::Range(Bytes::copy_from_slice(name.as_bytes()), None),
                    };
                    let newest = world.store.revision();
                    let from = newest.saturating_sub(random.u64(0..8)) + random.u64(0..3) + 1;
                    world.watch(step, watched.clone(), from);
                    watchers.insert(step, (watched, from, vec![], vec![]));
                }
                1..=6 => {
                    let name = names[random.usize(0..5)];
                    world.put(name, 1 + random.usize(0..150_000));
                    truth.push((world.store.revision(), name.into()));
                }
                _ => {
                    for (&id, (.., in_flight)) in &mut watchers {
                        if let Some(bytes) = in_flight.pop() {
                            world.watchers.on_message_sent(id, bytes);
                        }
                    }
                }
            }
            for (id, sent) in world.poll() {
                let (watched, from, seen, in_flight) = watchers.get_mut(&id).unwrap();
                in_flight.push(sent.bytes);
                match sent.body {
                    Ok(WatchReply::Changes { changes, .. }) => {
                        seen.extend(changes.iter().map(|change| change.revision));
                    }
                    Ok(_) => {}
                    Err(RequestError::App(KvError::Revision(RevisionError::Compacted {
                        oldest,
                    }))) => {
                        let expected = expected_revisions(&truth, watched, *from);
                        let next = expected.get(seen.len());
                        // Its next change must be compacted.
                        assert!(
                            next.is_none_or(|next| *next < oldest) || *from < oldest,
                            "seed {seed}, watcher {id}"
                        );
                        watchers.remove(&id);
                    }
                    Err(other) => panic!("seed {seed}: {other}"),
                }
            }
            for (id, (watched, from, seen, in_flight)) in &watchers {
                let expected = expected_revisions(&truth, watched, *from);
                assert!(
                    expected.starts_with(seen),
                    "seed {seed}, watcher {id}: {seen:?} of {expected:?}"
                );
                let waits: u64 = in_flight.iter().sum();
                assert!(
                    *seen == expected || waits > default_limits().window_bytes,
                    "seed {seed}, watcher {id} did not receive everything: {seen:?} of {expected:?}"
                );
                assert!(
                    waits
                        <= default_limits().window_bytes
                            + 2 * default_limits().chunk_bytes
                            + 300_000
                );
            }
        }
    }
}

fn expected_revisions(
    truth: &[(Revision, String)],
    range: &KeyRange,
    from: Revision,
) -> Vec<Revision> {
    let concerned = truth
        .iter()
        .filter(|(revision, name)| *revision >= from && range.contains(name.as_bytes()));
    concerned.map(|(revision, _)| *revision).collect()
}
