//! What etcd guarantees about watches.

use std::time::Duration;

use raft_kv::ServerConfig;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::client::{Etcd, b64, number};
use crate::nodes::{Nodes, soon};

/// A cluster of one node, which reports progress often.
async fn reporting() -> (Nodes, Etcd) {
    let mut nodes = Nodes::new(1);
    let often = |mut config: ServerConfig| {
        config.watch_progress_notify_interval = Duration::from_millis(20);
        config
    };
    nodes.start_all(often).await;
    nodes.client().confirm().await.unwrap();

    let address = nodes.cluster[&1].clone();
    (nodes, Etcd { address })
}

/// The revision of a message that must report progress.
fn progress(message: &Value) -> u64 {
    let result = &message["result"];
    for field in ["events", "created", "canceled"] {
        assert_eq!(result.get(field), None, "{message}");
    }
    number(&result["header"]["revision"])
}

/// Programs take these messages as a sign of life.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_repeated_while_the_store_is_idle() {
    let (nodes, etcd) = reporting().await;
    block_in_place(|| {
        for start in [0, 1, 2] {
            let request =
                json!({ "key": b64("a"), "start_revision": start, "progress_notify": true });
            let mut watch = etcd.watch(request);
            watch.next();
            for _ in 0..3 {
                assert_eq!(progress(&watch.next()), 1);
            }
        }
    });

    let mut watch = nodes.client().watch("a").await.unwrap();
    for _ in 0..3 {
        let update = soon(watch.next_or_progress()).await.unwrap();
        assert_eq!((update.revision, update.events), (1, Vec::new()));
    }
}

/// A client resumes after the revision of the progress (etcd's issue 20221).
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_from_the_future_reports_nothing_before_its_start() {
    let (_nodes, etcd) = reporting().await;
    block_in_place(|| {
        let request = json!({ "key": b64("a"), "start_revision": 10, "progress_notify": true });
        let mut watch = etcd.watch(request);
        watch.next();

        // The requests of a stream are served in order, so progress would come before the refusal.
        watch.send(&json!({ "progress_request": {} }));
        watch.send(&json!({ "create_request": { "start_revision": -1 } }));
        let refusal = watch.next();
        assert_eq!(refusal["result"]["canceled"], true, "{refusal}");

        while etcd.put("a", "1") < 10 {}
        let mut message = watch.next();
        while message["result"].get("events").is_none() {
            assert_eq!(progress(&message), 9);
            message = watch.next();
        }
        assert_eq!(message["result"]["events"][0]["kv"]["mod_revision"], "10");
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_has_ended_frees_its_id() {
    let (_nodes, etcd) = reporting().await;
    block_in_place(|| {
        etcd.put("a", "1");
        let revision = etcd.put("a", "2");
        etcd.ok("kv/compaction", json!({ "revision": revision }));
        let mut watch = etcd.watch(json!({ "key": b64("a"), "start_revision": 1, "watch_id": 7 }));
        watch.next();
        assert_eq!(watch.next()["result"]["canceled"], true);

        watch.send(&json!({ "create_request": { "key": b64("a"), "watch_id": 7 } }));
        assert_eq!(watch.next()["result"]["watch_id"], "7");
        etcd.put("a", "3");
        assert_eq!(watch.events(1)[0]["kv"]["value"], b64("3"));
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watches_work_without_a_majority() {
    let (mut nodes, client) = Nodes::working(2).await;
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
        assert_eq!(progress(&watch.next()), 2);
        watch.send(&json!({ "cancel_request": { "watch_id": 1 } }));
        assert_eq!(watch.next()["result"]["canceled"], true);
    });
}
