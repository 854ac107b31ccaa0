//! etcd's guarantees for watches: progress notifications, ordering, compaction and limits.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::ServerConfig;
use raft_kv_api::{KeyRange, KvError, KvStatus};
use raft_kv_client::{WatchError, raw};
use serde_json::{Value, json};
use tokio::task::block_in_place;
use tokio::time::sleep;

use super::json_client::{Etcd, Stream, b64, number};
use crate::node_harness::{Nodes, with_timeout};

/// A cluster of one node, which reports progress often.
async fn node_with_frequent_progress() -> (Nodes, Etcd) {
    let mut nodes = Nodes::new(1);
    let often = |mut config: ServerConfig| {
        config.watch_progress_notify_interval = Duration::from_millis(20);
        config
    };
    nodes.start_all(often).await;
    nodes.client().confirm_quorum().await.unwrap();

    let address = nodes.cluster[&1].clone();
    (nodes, Etcd { address })
}

/// The revision of a message that must report progress.
fn progress_revision(message: &Value) -> u64 {
    let result = &message["result"];
    for field in ["events", "created", "canceled"] {
        assert_eq!(result.get(field), None, "{message}");
    }
    number(&result["header"]["revision"])
}

/// Applications use progress notifications as a sign of life.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_repeated_while_the_store_is_idle() {
    let (nodes, etcd) = node_with_frequent_progress().await;
    block_in_place(|| {
        for start in [0, 1, 2] {
            let request =
                json!({ "key": b64("a"), "start_revision": start, "progress_notify": true });
            let mut watch = etcd.watch(request);
            watch.next();
            for _ in 0..3 {
                assert_eq!(progress_revision(&watch.next()), 1);
            }
        }
    });

    let mut watch = nodes.client().watch("a").await.unwrap();
    for _ in 0..3 {
        let update = with_timeout(watch.next_or_progress()).await.unwrap();
        assert_eq!((update.revision, update.events), (1, Vec::new()));
    }
}

/// A client resumes after the revision of the progress (etcd's issue 20221).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_the_future_reports_nothing_before_its_start() {
    let (_nodes, etcd) = node_with_frequent_progress().await;
    block_in_place(|| {
        let request = json!({ "key": b64("a"), "start_revision": 10, "progress_notify": true });
        let mut watch = etcd.watch(request);
        watch.next();

        // The requests of a stream are served in order, so progress would come before the
        // rejection.
        watch.send(&json!({ "progress_request": {} }));
        watch.send(&json!({ "create_request": { "start_revision": -1 } }));
        let rejection = watch.next();
        assert_eq!(rejection["result"]["canceled"], true, "{rejection}");

        while etcd.put("a", "1") < 10 {}
        let mut message = watch.next();
        while message["result"].get("events").is_none() {
            assert_eq!(progress_revision(&message), 9);
            message = watch.next();
        }
        assert_eq!(message["result"]["events"][0]["kv"]["mod_revision"], "10");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_has_ended_frees_its_id() {
    let (_nodes, etcd) = node_with_frequent_progress().await;
    block_in_place(|| {
        etcd.put("a", "1");
        let revision = etcd.put("a", "2");
        etcd.post_ok("kv/compaction", json!({ "revision": revision }));
        let mut watch = etcd.watch(json!({ "key": b64("a"), "start_revision": 1, "watch_id": 7 }));
        watch.next();
        assert_eq!(watch.next()["result"]["canceled"], true);

        watch.send(&json!({ "create_request": { "key": b64("a"), "watch_id": 7 } }));
        assert_eq!(watch.next()["result"]["watch_id"], "7");
        etcd.put("a", "3");
        assert_eq!(watch.events(1)[0]["kv"]["value"], b64("3"));
    });
}

/// Reads a stream until each of these watches has the event of a revision. Returns the revisions of
/// the events of each watch.
fn events_up_to(stream: &mut Stream, watch_ids: &[u64], last: u64) -> BTreeMap<u64, Vec<u64>> {
    let mut received: BTreeMap<u64, Vec<u64>> = BTreeMap::new();
    let mut missing = watch_ids.to_vec();
    while !missing.is_empty() {
        let message = stream.next();
        let result = &message["result"];
        assert_eq!(result.get("canceled"), None, "{message}");

        let watch_id = number(&result["watch_id"]);
        for event in result["events"].as_array().into_iter().flatten() {
            let revision = number(&event["kv"]["mod_revision"]);
            received.entry(watch_id).or_default().push(revision);
            missing.retain(|&id| id != watch_id || revision != last);
        }
    }
    received
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn watches_of_one_key_from_different_revisions_get_each_event_once() {
    let (nodes, etcd) = node_with_frequent_progress().await;
    let mut stream = block_in_place(|| {
        // The watches start in the past, at the present and in the future, between writes.
        let mut stream = etcd.stream("watch", &[json!({})]);
        let starts: [(u64, u64); 6] = [(1, 5), (2, 2), (3, 18), (4, 60), (5, 3), (6, 32)];
        for (watch_id, start) in starts {
            let create = json!({ "key": b64("a"), "watch_id": watch_id, "start_revision": start });
            stream.send(&json!({ "create_request": create }));
            for _ in 0..6 {
                etcd.put("a", "1");
            }
        }
        while etcd.put("a", "1") < 70 {}

        let received = events_up_to(&mut stream, &[1, 2, 3, 4, 5, 6], 70);
        for (watch_id, start) in starts {
            assert_eq!(
                received[&watch_id],
                Vec::from_iter(start..=70),
                "{watch_id}"
            );
        }
        stream
    });

    let client = nodes.client();
    with_timeout(async {
        while raw::status(&client, &etcd.address).await.unwrap().watches() != 1 {
            sleep(Duration::from_millis(5)).await;
        }
    })
    .await;

    // The feed does not end with the watch that has opened it.
    block_in_place(|| {
        stream.send(&json!({ "cancel_request": { "watch_id": 1 } }));
        assert_eq!(stream.next()["result"]["canceled"], true);
        let revision = etcd.put("a", "2");
        let others = [2, 3, 4, 5, 6];
        let received = events_up_to(&mut stream, &others, revision);
        assert_eq!(
            received,
            BTreeMap::from(others.map(|id| (id, vec![revision])))
        );
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_compacted_watch_does_not_end_other_watches_on_its_stream() {
    let (_nodes, etcd) = node_with_frequent_progress().await;
    block_in_place(|| {
        let mut stream = etcd.watch(json!({ "key": b64("a"), "watch_id": 1 }));
        stream.next();
        while etcd.put("other", "1") < 5 {}
        etcd.post_ok("kv/compaction", json!({ "revision": 5 }));

        let create = json!({ "key": b64("a"), "watch_id": 2, "start_revision": 3 });
        stream.send(&json!({ "create_request": create }));
        stream.next();
        let ended = stream.next();
        assert_eq!(ended["result"]["watch_id"], "2", "{ended}");
        assert_eq!(ended["result"]["compact_revision"], "5", "{ended}");

        etcd.put("a", "1");
        assert_eq!(stream.events(1)[0]["watch_id"], "1");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_of_one_key_keep_their_own_options() {
    let (_nodes, etcd) = node_with_frequent_progress().await;
    block_in_place(|| {
        etcd.put("a", "1");
        let creates = [
            json!({ "key": b64("a"), "watch_id": 1 }),
            json!({ "key": b64("a"), "watch_id": 2, "prev_kv": true }),
            json!({ "key": b64("a"), "watch_id": 3, "filters": ["NOPUT"] }),
        ];
        let creates = creates.map(|create| json!({ "create_request": create }));
        let mut stream = etcd.stream("watch", &creates);
        for _ in creates {
            assert_eq!(stream.next()["result"]["created"], true);
        }

        // For each event: its watch, and whether it has the previous value.
        let mut next_events = |count: usize| {
            let events = (0..count).flat_map(|_| stream.events(1));
            let summary =
                |event: Value| (number(&event["watch_id"]), event.get("prev_kv").is_some());
            let mut events: Vec<_> = events.map(summary).collect();
            events.sort_unstable();
            events
        };
        etcd.put("a", "2");
        assert_eq!(next_events(2), [(1, false), (2, true)]);
        etcd.post_ok("kv/deleterange", json!({ "key": b64("a") }));
        assert_eq!(next_events(3), [(1, false), (2, true), (3, false)]);
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_work_without_a_majority() {
    let (mut nodes, client) = Nodes::start_with_key(2).await;
    let leader = nodes.leader(&client).await;
    let address = nodes.cluster[&leader].clone();
    nodes.stop(3 - leader).await;

    block_in_place(|| {
        let etcd = Etcd { address };
        let mut watch = etcd.watch(json!({ "key": b64("k"), "start_revision": 1 }));
        assert_eq!(watch.next()["result"]["created"], true);
        assert_eq!(watch.events(1)[0]["kv"]["value"], b64("v"));

        watch.send(&json!({ "create_request": { "key": b64("k") } }));
        assert_eq!(watch.next()["result"]["header"]["revision"], "2");
        watch.send(&json!({ "progress_request": {} }));
        assert_eq!(progress_revision(&watch.next()), 2);
        watch.send(&json!({ "cancel_request": { "watch_id": 1 } }));
        assert_eq!(watch.next()["result"]["canceled"], true);
    });
}

/// The node applies the writes and the compaction in one round, before it serves its watches.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_survive_a_compaction_right_after_other_writes() {
    let (_nodes, client) = Nodes::start_with_key(1).await;
    let mut quiet = client.watch("quiet").await.unwrap();
    // So many watches of one key are served over several rounds.
    let mut crowd = Vec::new();
    for _ in 0..600 {
        crowd.push(client.watch("busy").await.unwrap());
    }

    for _ in 0..5 {
        let now = client.get("busy").await.unwrap().header.revision;
        let (first, second, third, compacted) = tokio::join!(
            client.put("busy", "v"),
            client.put("other", "v"),
            client.put("other", "v"),
            client.compact(now + 3),
        );
        second.and(third).unwrap();
        compacted.unwrap();

        let revision = first.unwrap().revision;
        for watch in &mut crowd {
            assert_eq!(with_timeout(watch.next()).await.unwrap().revision, revision);
        }
    }

    let written = client.put("quiet", "v").await.unwrap();
    assert_eq!(
        with_timeout(quiet.next()).await.unwrap().revision,
        written.revision
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_beyond_a_limit_is_rejected_instead_of_created() {
    let (nodes, client) = Nodes::start_with_key(1).await;
    let range = || KeyRange::Range("a".into(), Some("z".into()));
    let mut ranges = Vec::new();
    for _ in 0..2000 {
        ranges.push(client.watch(range()).from(2).await.unwrap());
    }

    let rejected = client.watch(range()).await.unwrap_err();
    assert_eq!(
        rejected,
        WatchError::Rejected(KvError::TooManyWatches.into())
    );

    let address = nodes.cluster[&1].clone();
    block_in_place(|| {
        let etcd = Etcd { address };
        let mut watch = etcd.watch(json!({ "key": b64("a"), "range_end": b64("z") }));
        let rejection = &watch.next()["result"];
        assert_eq!(rejection["canceled"], true, "{rejection}");
        assert_eq!(rejection["watch_id"], "-1", "{rejection}");

        // The stream still works.
        watch.send(&json!({ "create_request": { "key": b64("a") } }));
        assert_eq!(watch.next()["result"].get("canceled"), None);
    });
}
