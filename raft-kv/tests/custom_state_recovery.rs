//! Backup, restore and recovery with the store's tools, for the state of another application.

use std::collections::BTreeMap;
use std::path::PathBuf;

use raft_kv_state::backup::Backup;
use raft_node::recovery::recover;
use raft_node::{Machine, NodeConfig, Replicated, State};
use serde::{Deserialize, Serialize};
use xtask_testing::free_ports::port;

use crate::node_harness::{WAIT_TIMEOUT, configs, restore_node, stop_node, with_timeout};

#[derive(Default, Serialize, Deserialize)]
struct Sum(u64);

impl State for Sum {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

async fn start(config: &NodeConfig) -> Replicated<Sum> {
    let node = with_timeout(Replicated::start(config.clone())).await;
    node.unwrap().timeout(WAIT_TIMEOUT)
}

/// Starts a new cluster of one node from a backup.
async fn restored(backup: PathBuf) -> Replicated<Sum> {
    let cluster = BTreeMap::from([(1, format!("127.0.0.1:{}", port()))]);
    let config = NodeConfig::new(1, backup.with_extension("dir"), cluster);
    restore_node(&config.clone().into(), &backup);
    start(&config).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_custom_state_is_restored_from_a_backup_and_recovered_from_a_remaining_node() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 3);
    let (first, second, third) =
        tokio::join!(start(&configs[0]), start(&configs[1]), start(&configs[2]));
    first.apply(7).await.unwrap();
    let backup = home.path().join("backup.snap");
    second.backup(&backup).await.unwrap();

    assert_eq!(first.apply(2).await, Ok(9));
    assert_eq!(restored(backup).await.apply(1).await, Ok(8));

    // Two nodes are lost.
    assert_eq!(third.read(|sum| sum.0).await, Ok(9));
    for node in [first, second, third] {
        stop_node(&node).await;
    }
    let recovered = home.path().join("recovered.snap");
    let left = [configs[2].data_dir.clone()];
    let result = recover(Machine::<Sum>::default(), &left, &recovered, false).unwrap();
    assert_eq!(result.report.missing().count(), 2);
    let summary = Backup::read(&recovered).unwrap().summary();
    assert_eq!((summary.keys, summary.revision), (None, None));
    assert_eq!(restored(recovered).await.apply(1).await, Ok(10));
}
