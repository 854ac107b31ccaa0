//! Followers serve linearizable reads, through the native protocol and the etcd API.

use std::collections::BTreeSet;

use raft_kv::client::{Client, ReadFrom};
use serde_json::json;
use tokio::task::block_in_place;

use super::json_client::{Etcd, b64, number};
use crate::node_harness::{Nodes, long_timeout_options, with_timeout};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn linearizable_reads_on_every_node_see_the_last_write() {
    let (nodes, writer) = Nodes::start_with_key(3).await;
    let options = long_timeout_options().read_from(ReadFrom::AllNodes);
    let reader = Client::connect(nodes.cluster.values().cloned(), options).unwrap();

    // The first reads go to the leader, until the client has all its connections.
    let mut serving_nodes = BTreeSet::new();
    with_timeout(async {
        while serving_nodes.len() < 3 {
            let written = writer.put("k", "w").await.unwrap();
            let found = reader.get("k").await.unwrap();
            assert_eq!(found.kv.unwrap().mod_revision, written.revision);
            serving_nodes.insert(found.header.node);
        }
    })
    .await;

    // The first read of a front end opens its connections too.
    for address in nodes.cluster.values().cycle().take(9).cloned() {
        let written = writer.put("k", "w").await.unwrap();
        let etcd = Etcd { address };
        let found = block_in_place(|| etcd.post_ok("kv/range", json!({ "key": b64("k") })));
        assert_eq!(number(&found["kvs"][0]["mod_revision"]), written.revision);
    }
}
