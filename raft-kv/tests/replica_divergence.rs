//! Replica divergence: a node's log contains a different committed entry than the other logs, with
//! correct checksums. Raft cannot notice that. The members do, because they compare the hashes of
//! their states.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv::ServerConfig;
use raft_kv::client::{Client, raw};
use raft_kv_api::{NodeStatus, Operation, Put, wire};
use raft_log::{Batch, Log, Record};
use tokio::task::block_in_place;

use crate::http::get;
use crate::node_harness::{Nodes, wait_for_some};

/// Replaces the values in the last put and in all entries after it. The entries keep their indexes
/// and terms.
fn alter_last_put(config: &ServerConfig) {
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
        *value = Bytes::from_static(b"false");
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

/// Known fault F-O12.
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
    alter_last_put(&nodes.config(odd));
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
