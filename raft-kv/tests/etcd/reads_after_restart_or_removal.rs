//! Reads through the etcd API right after a node's restart, and after its removal.

use raft_kv::api::{KeyRange, Query};
use raft_kv::client::raw::{self, NO_KEYS, read_from_first_endpoint};
use raft_kv_api::Admin;
use serde_json::json;
use tokio::task::block_in_place;

use super::json_client::{Etcd, b64, number};
use crate::node_harness::{Nodes, WAIT_TIMEOUT, client_of, wait_until, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_response_after_a_restart_has_the_replayed_state() {
    let (mut nodes, client) = Nodes::start_with_key(1).await;
    client.put("k", "w").await.unwrap();
    let address = nodes.cluster[&1].clone();
    let etcd = Etcd { address };

    let range = json!({ "key": b64("k"), "serializable": true });
    for (path, request) in [
        ("kv/range", range),
        ("maintenance/status", json!({})),
        ("maintenance/hashkv", json!({})),
    ] {
        nodes.start_node(1).await;
        let response = block_in_place(|| etcd.post_ok(path, request));
        assert_eq!(number(&response["header"]["revision"]), 3, "{path}");
    }
}

fn assert_unavailable(etcd: &Etcd) {
    let key = json!({ "key": b64("k") });
    for (path, request) in [
        ("kv/range", json!({ "key": b64("k"), "serializable": true })),
        ("kv/range", key.clone()),
        ("kv/put", key),
        ("maintenance/hashkv", json!({})),
        ("cluster/member/list", json!({})),
        ("lease/leases", json!({})),
    ] {
        let (status, error) = etcd.post(path, &request.to_string());
        assert_eq!((status, &error["code"]), (503, &json!(14)), "{path}");
    }

    let status = etcd.post_ok("maintenance/status", json!({}));
    assert!(
        status["errors"].to_string().contains("was removed"),
        "{status}"
    );

    for (path, expected) in [
        ("health", 503),
        ("health?serializable=true", 503),
        ("readyz", 503),
        ("livez", 200),
    ] {
        let response = etcd.http().get(&format!("/{path}")).unwrap();
        assert_eq!(response.status, expected, "{path}: {}", response.text());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_removed_node_serves_no_reads_and_ends_its_watches() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    let id = 1 + nodes.leader(&client).await % 3;
    let address = nodes.cluster[&id].clone();
    let at_node = client_of(&address);
    let etcd = Etcd { address };

    // Open one watch with the native client, and one with the etcd API.
    let mut ours = at_node
        .watch(KeyRange::Key("k".into()))
        .from(2)
        .await
        .unwrap();
    with_timeout(ours.next()).await.unwrap();
    let mut theirs = block_in_place(|| etcd.watch(json!({ "key": b64("k") })));
    assert_eq!(block_in_place(|| theirs.next())["result"]["created"], true);

    // A client that waits for a lock.
    let _held = client.lock("job").ttl(WAIT_TIMEOUT).await.unwrap();
    let address = etcd.address.clone();
    let request = json!({ "name": b64("job") }).to_string();
    let waiter = tokio::task::spawn_blocking(move || Etcd { address }.post("lock/lock", &request));
    let queue = || client.range(KeyRange::Prefix("job/".into()));
    wait_until(async || queue().await.unwrap().kvs.len() == 2).await;

    let remove = Admin::RemoveMember { id, force: true };
    raw::admin(&client, remove).await.unwrap();
    let (_, rejected) = with_timeout(waiter).await.unwrap();
    assert!(rejected.to_string().contains("was removed"), "{rejected}");
    let ended = block_in_place(|| theirs.next());
    assert!(ended.to_string().contains("was removed"), "{ended}");
    block_in_place(|| assert_unavailable(&etcd));

    // Our client goes on with the members.
    client.put("k", "w").await.unwrap();
    with_timeout(ours.next()).await.unwrap();
    let found = at_node.get("k").stale().await.unwrap();
    assert_eq!(found.kv.unwrap().value, "w");

    // After a restart, no member is left to tell the node of its removal.
    let marker = nodes.config(id).node.data_dir.join("removed");
    wait_until(async || marker.exists()).await;
    nodes.stop_all().await;
    nodes.start_node(id).await;
    let why = with_timeout(read_from_first_endpoint(
        &client_of(&etcd.address),
        Query::new(NO_KEYS),
        false,
    ))
    .await;
    assert!(why.unwrap_err().to_string().contains("was removed"));
    block_in_place(|| assert_unavailable(&etcd));
}
