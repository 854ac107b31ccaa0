//! Read-only transactions, through the etcd API and the native client.

use raft_kv::api::StepReply;
use serde_json::{Value, json};
use tokio::task::block_in_place;

use super::compatibility_edge_cases::single_node;
use super::json_client::{Etcd, b64};
use crate::node_harness::Nodes;

fn get(key: &str, revision: u64, serializable: bool) -> Value {
    let read = json!({ "key": b64(key), "revision": revision, "serializable": serializable });
    json!({ "request_range": read })
}

/// The value that a step has read.
fn value(response: &Value) -> &Value {
    &response["response_range"]["kvs"][0]["value"]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transaction_that_only_reads_writes_no_entry() {
    let (nodes, etcd) = single_node().await;
    let client = nodes.client();
    nodes.wait_for_versions(&client).await;
    client.put("a", "old").await.unwrap();
    client.put("a", "new").await.unwrap();
    // Together, these two values exceed one reply of the store.
    for key in ["large1", "large2"] {
        client.put(key, vec![0; 600_000]).await.unwrap();
    }
    let last_index = async || client.status(&etcd.address).await.unwrap().last;
    let before = last_index().await;

    block_in_place(|| {
        let is_old = json!({ "key": b64("a"), "target": "VALUE", "value": b64("old") });
        for serializable in [false, true] {
            let nested = json!({ "request_txn": { "success": [get("a", 0, serializable)] } });
            let response = etcd.post_ok(
                "kv/txn",
                json!({ "compare": [is_old], "failure": [nested] }),
            );
            assert_eq!(response.get("succeeded"), None);
            assert_eq!(response["header"]["revision"], "5");
            let nested = &response["responses"][0]["response_txn"];
            assert_eq!(value(&nested["responses"][0]), &b64("new"));

            let reads = [get("a", 2, serializable), get("a", 0, serializable)];
            let response = etcd.post_ok("kv/txn", json!({ "success": reads }));
            assert_eq!(value(&response["responses"][0]), &b64("old"));
            assert_eq!(value(&response["responses"][1]), &b64("new"));

            let reads = ["large1", "large2"].map(|key| get(key, 0, serializable));
            let response = etcd.post_ok("kv/txn", json!({ "success": reads }));
            let length = value(&response["responses"][1]).as_str().map(str::len);
            assert_eq!(length, Some(800_000));
        }
        etcd.post_ok("kv/txn", json!({ "compare": [is_old] }));
    });

    let own = client
        .transaction()
        .if_value("a", "new")
        .then_get("a")
        .await
        .unwrap();
    assert_eq!((own.succeeded, own.revision), (true, 5));
    assert!(matches!(&own.steps[..], [StepReply::Got(found)] if found.kvs[0].value == "new"));

    assert_eq!(last_index().await, before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_serializable_transaction_works_without_a_majority() {
    let (mut nodes, client) = Nodes::start_with_key(2).await;
    let leader = nodes.leader(&client).await;
    let address = nodes.cluster[&leader].clone();
    nodes.stop(3 - leader).await;

    block_in_place(|| {
        let etcd = Etcd { address };
        for revision in [0, 2] {
            let response = etcd.post_ok("kv/txn", json!({ "success": [get("k", revision, true)] }));
            assert_eq!(value(&response["responses"][0]), &b64("v"));
        }

        let mixed = json!({ "success": [get("k", 0, true)], "failure": [get("k", 0, false)] });
        let only_compares = json!({ "compare": [{ "key": b64("k") }] });
        for linearizable in [mixed, only_compares] {
            let with_short_timeout = etcd.http().with_header("Grpc-Timeout", "200m");
            let response = with_short_timeout
                .post("/v3/kv/txn", &linearizable.to_string())
                .unwrap();
            assert_eq!(response.status, 504, "{}", response.text());
        }
    });
}
