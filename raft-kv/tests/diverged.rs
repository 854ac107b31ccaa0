//! A node whose log contains a different committed entry than the other logs, with correct
//! checksums. Raft cannot notice that. `raft-cli check` does, because it compares the hashes of the
//! states.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft_kv::api::{NodeStatus, Operation, Put};
use raft_kv::client::{Client, Options};
use raft_kv::node::{Exit, NodeConfig, Server};
use raft_kv::wire;
use raft_log::{Batch, Log, Record};

use crate::free_ports;

const SEGMENT_BYTES: u64 = 256 << 10;

fn configs(home: &Path) -> BTreeMap<u64, NodeConfig> {
    let cluster = free_ports::addresses(3);
    let config = |id: u64| NodeConfig {
        election_timeout: Duration::from_millis(500),
        heartbeat: Duration::from_millis(50),
        segment_bytes: SEGMENT_BYTES,
        ..NodeConfig::new(id, home.join(id.to_string()), cluster.clone())
    };
    (1..=3).map(|id| (id, config(id))).collect()
}

/// Replaces the values in the last put and in all entries after it. The entries keep their indexes
/// and terms.
fn falsify(dir: &Path) {
    let options = raft_log::Options {
        segment_bytes: SEGMENT_BYTES,
        identity: raft_log::peek_identity(dir).unwrap().unwrap(),
        ..raft_log::Options::default()
    };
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
/// None if there is no such entry, or a node does not answer.
async fn hashes(client: &Client) -> Option<BTreeMap<u64, u64>> {
    let overview = client.overview().await;
    let nodes: Vec<_> = overview
        .members
        .iter()
        .filter_map(|m| m.status.as_ref().ok())
        .collect();
    let at = |node: &NodeStatus, index| {
        let found = node.hashes.iter().find(|(at, _)| *at == index);
        found.map(|(_, hash)| (node.id, *hash))
    };
    let first = nodes.first().filter(|_| nodes.len() == 3)?;
    let mut indexes = first.hashes.iter().rev().map(|(index, _)| *index);
    indexes.find_map(|index| nodes.iter().map(|node| at(node, index)).collect())
}

/// Known fault F-O12.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_a_diverged_state_is_found_by_its_hashes() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path());
    let endpoints: Vec<String> = configs[&1].cluster.values().cloned().collect();
    let mut servers = BTreeMap::new();
    for (id, config) in &configs {
        servers.insert(*id, Server::start(config.clone()).await.unwrap());
    }
    let patient = Options {
        timeout: Duration::from_secs(30),
        ..Options::default()
    };
    let client = Client::connect(endpoints.clone(), patient).unwrap();
    for number in 0..20 {
        client.put(format!("key/{number}"), "true").await.unwrap();
    }
    let before = loop {
        if let Some(hashes) = hashes(&client).await {
            break hashes;
        }
    };
    assert_eq!(
        (before[&1], before[&2]),
        (before[&3], before[&3]),
        "{before:?}"
    );

    let odd = 3;
    let server = servers.remove(&odd).unwrap();
    server.stop();
    assert_eq!(server.ended().await, Exit::Stopped);
    falsify(&configs[&odd].data_dir);
    servers.insert(odd, Server::start(configs[&odd].clone()).await.unwrap());
    client.put("since", "true").await.unwrap();

    // Wait until all three nodes have applied it.
    let after = loop {
        match hashes(&client).await {
            Some(hashes) if hashes[&1] != before[&1] => break hashes,
            _ => {}
        }
    };
    assert_eq!(after[&1], after[&2], "{after:?}");
    assert_ne!(after[&1], after[&odd], "{after:?}");
}
