//! Replica divergence: a node's log contains a different committed entry than the other logs, with
//! correct checksums. Raft cannot notice that. The members do, because they compare the hashes of
//! their states. An outvoted node then serves nobody, and without a majority writes are rejected.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv::ServerConfig;
use raft_kv::client::{Client, raw};
use raft_kv_api::{KeyRange, NodeStatus, Operation, Put, Query, wire};
use raft_log::{Batch, Log, Record};
use serde_json::json;
use tokio::task::block_in_place;

use crate::etcd::json_client::{Etcd, b64};
use crate::http::get;
use crate::node_harness::{
    Nodes, WAIT_TIMEOUT, client_of, wait_for_some, wait_until, with_timeout,
};

/// Replaces the value of the last put. All entries keep their indexes and terms.
fn alter_last_put(config: &ServerConfig, new_value: &'static str) {
    let dir = &config.node.data_dir;
    let mut options = raft_log::Options::default();
    options.segment_bytes = config.node.segment_bytes;
    options.identity = raft_log::advanced::peek_identity(dir).unwrap().unwrap();
    let (mut log, _) = Log::open(dir, options).unwrap();
    let reader = log.reader();
    let mut entries = Vec::new();
    while let Some(from) = (entries.last()).map_or(
        Some(reader.first_index()),
        |last: &raft_log::OwnedRecord| (last.index < reader.last_index()).then_some(last.index + 1),
    ) {
        entries.extend(reader.read(from, 1 << 20).unwrap());
    }
    let put = entries.iter().rposition(|entry| {
        let command = wire::decode_command(entry.payload.clone());
        entry.kind == 0 && command.is_ok_and(|c| matches!(c.operation, Some(Operation::Put(_, _))))
    });
    let mut behind = entries.split_off(put.unwrap());
    let mut command = wire::decode_command(behind[0].payload.clone()).unwrap();
    if let Some(Operation::Put(Put { value, .. }, _)) = &mut command.operation {
        *value = Bytes::from(new_value);
    }
    behind[0].payload = wire::encode_command(&command);
    let mut batch = Batch::new();
    batch.truncate_from(behind[0].index);
    let records: Vec<Record<'_>> = behind.iter().map(|entry| entry.as_record()).collect();
    for record in records {
        batch.append(record);
    }
    log.commit(&batch).unwrap();
    log.close().unwrap();
}

/// The hashes of the states of all nodes, after the newest entry for which all nodes report one.
/// None if there is no such entry, or a node does not respond.
async fn hashes(client: &Client) -> Option<BTreeMap<u64, u64>> {
    let overview = raw::overview(client).await;
    let nodes: Vec<_> = overview
        .members
        .iter()
        .filter_map(|m| m.status.as_ref().ok())
        .collect();
    let at = |node: &NodeStatus, index| {
        let pair = node.hashes.iter().find(|(at, _)| *at == index);
        pair.map(|(_, hash)| (node.id, *hash))
    };
    let first = nodes.first().filter(|_| nodes.len() == 3)?;
    let mut indexes = first.hashes.iter().rev().map(|(index, _)| *index);
    indexes.find_map(|index| nodes.iter().map(|node| at(node, index)).collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_with_a_diverged_state_is_found_by_its_hashes() {
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    for number in 0..20 {
        client.put(format!("key/{number}"), "true").await.unwrap();
    }
    let before = wait_for_some(async || hashes(&client).await).await;
    assert_eq!(
        (before[&1], before[&2]),
        (before[&3], before[&3]),
        "{before:?}"
    );

    let odd = 3;
    nodes.stop(odd).await;
    alter_last_put(&nodes.config(odd), "false");
    nodes.start_node(odd).await;
    client.put("since", "true").await.unwrap();

    // Wait until all three nodes have applied the write.
    let is_later = |hashes: &BTreeMap<u64, u64>| hashes[&1] != before[&1];
    let after = wait_for_some(async || hashes(&client).await.filter(is_later)).await;
    assert_eq!(after[&1], after[&2], "{after:?}");
    assert_ne!(after[&1], after[&odd], "{after:?}");

    // All members report the divergence without an explicit check. Only the majority stays ready.
    for (id, address) in nodes.cluster.clone() {
        let (ready, differing) = if id == odd { (503, 2) } else { (200, 1) };
        let metric = format!("raft_kv_diverged_members {differing}");
        let is_reported = || {
            get(&address, "/metrics").body.contains(&metric)
                && get(&address, "/health").body.contains("replica divergence")
                && get(&address, "/readyz").status == ready
        };
        wait_for_some(async || block_in_place(is_reported).then_some(())).await;
    }
    assert_eq!(
        raw::overview(&client).await.reported_divergence().count(),
        3
    );
}

/// Restarts a node with another value for the last put.
async fn restart_with_value(nodes: &mut Nodes, id: u64, value: &'static str) {
    let at_node = client_of(&nodes.cluster[&id]);
    wait_until(async || {
        read_locally(&at_node)
            .await
            .is_ok_and(|value| value.is_some())
    })
    .await;

    nodes.stop(id).await;
    alter_last_put(&nodes.config(id), value);
    nodes.start_node(id).await;
}

/// Reads the key `k` from the state of the client's only endpoint.
async fn read_locally(at_node: &Client) -> Result<Option<Bytes>, String> {
    let query = Query::new(KeyRange::Key("k".into()));
    match raw::read_from_first_endpoint(at_node, query, false).await {
        Ok((_, reply)) => Ok(reply.kvs.into_iter().next().map(|kv| kv.value)),
        Err(error) => Err(error.to_string()),
    }
}

async fn wait_for_marker(nodes: &Nodes, id: u64, name: &str) {
    let marker = nodes.config(id).node.data_dir.join(name);
    wait_until(async || marker.exists()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_outvoted_node_serves_nobody_even_after_a_restart_and_its_clients_go_elsewhere() {
    const REASON: &str = "differs from that of a majority";
    let (mut nodes, client) = Nodes::start_with_key(3).await;
    restart_with_value(&mut nodes, 3, "wrong").await;
    wait_for_marker(&nodes, 3, "outvoted").await;
    let address = nodes.cluster[&3].clone();

    // A client that knows only this node still gets the right value, and can write.
    let at_node = client_of(&address);
    assert_eq!(at_node.get("k").await.unwrap().kv.unwrap().value, "v");
    assert_eq!(
        at_node.get("k").stale().await.unwrap().kv.unwrap().value,
        "v"
    );
    at_node.put("other", "1").await.unwrap();
    let mut watch = at_node.watch(KeyRange::Key("other".into())).await.unwrap();
    client.put("other", "2").await.unwrap();
    with_timeout(watch.next()).await.unwrap();

    // The node remembers the verdict without the others.
    nodes.stop_all().await;
    nodes.start_node(3).await;
    let error = read_locally(&client_of(&address)).await.unwrap_err();
    assert!(error.contains(REASON), "{error}");

    block_in_place(|| {
        let etcd = Etcd {
            address: address.clone(),
        };
        let (_, error) = etcd.post("kv/range", &json!({ "key": b64("k") }).to_string());
        assert!(error.to_string().contains(REASON), "{error}");
        let status = etcd.post_ok("maintenance/status", json!({}));
        assert!(status["errors"].to_string().contains(REASON), "{status}");

        for (path, expected) in [
            ("/keys", 503),
            ("/readyz", 503),
            ("/livez", 200),
            ("/metrics", 200),
        ] {
            assert_eq!(get(&address, path).status, expected, "{path}");
        }
    });
}

/// Starts three nodes with three different values, and waits until they reject writes. Also returns
/// a lease.
async fn cluster_without_majority() -> (Nodes, Client, raft_kv::client::Lease) {
    let mut nodes = Nodes::start(3).await;
    let client = nodes.client();
    let lease = client.grant(WAIT_TIMEOUT).await.unwrap();
    client.put("k", "v").await.unwrap();
    for id in [2, 3] {
        let at_node = client_of(&nodes.cluster[&id]);
        wait_until(async || read_locally(&at_node).await == Ok(Some("v".into()))).await;
    }

    nodes.stop_all().await;
    alter_last_put(&nodes.config(2), "two");
    alter_last_put(&nodes.config(3), "three");
    nodes.start_all(|config| config).await;
    for id in 1..=3 {
        wait_for_marker(&nodes, id, "no-majority").await;
    }
    (nodes, client, lease)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn without_a_majority_only_writes_are_rejected_until_an_operator_accepts_the_divergence() {
    let (nodes, client, lease) = cluster_without_majority().await;

    let error = client.put("other", "1").await.unwrap_err().to_string();
    assert!(error.contains("no majority agrees"), "{error}");
    let etcd = Etcd {
        address: nodes.cluster[&1].clone(),
    };
    let (_, error) =
        block_in_place(|| etcd.post("kv/put", &json!({ "key": b64("k") }).to_string()));
    assert_eq!(error["message"], "etcdserver: corrupt cluster");

    client.keep_alive(lease.id()).await.unwrap();
    let mut backup = client.backup().await.unwrap();
    while backup.next().await.unwrap().is_some() {}
    assert!(client.compare_states().await.unwrap().has_difference());

    client.accept_divergence().await.unwrap();
    client.put("other", "1").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn without_a_majority_a_new_leader_renews_leases() {
    let (mut nodes, client, lease) = cluster_without_majority().await;

    nodes.stop_all().await;
    nodes.start_all(|config| config).await;

    client.keep_alive(lease.id()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn removing_the_wrong_members_lets_writes_go_on() {
    let (nodes, client, _lease) = cluster_without_majority().await;

    for id in [2, 3] {
        let remove = raft_kv_api::Admin::RemoveMember { id, force: false };
        raw::admin(&client, remove).await.unwrap();
    }
    let marker = nodes.config(1).node.data_dir.join("no-majority");
    wait_until(async || !marker.exists()).await;

    client.put("other", "1").await.unwrap();
    assert_eq!(client.get("k").await.unwrap().kv.unwrap().value, "v");
}
