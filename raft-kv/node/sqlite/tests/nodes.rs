//! Real nodes in this process.

use std::path::Path;
use std::time::Duration;

use raft_sqlite::{NodeConfig, Sqlite};
use tempfile::TempDir;

use crate::free_ports;

/// Only a test that hangs takes this long, also on a busy machine.
const PATIENCE: Duration = Duration::from_secs(60);

/// The settings of all nodes of a new cluster. They elect quickly, and compact their logs often.
pub(crate) fn configs(home: &Path, count: u64) -> Vec<NodeConfig> {
    let cluster = free_ports::addresses(count);
    let config = |id: u64| {
        let mut config = NodeConfig::new(id, home.join(id.to_string()), cluster.clone());
        config.election_timeout = Duration::from_millis(500);
        config.heartbeat = Duration::from_millis(50);
        config.segment_bytes = 1 << 20;
        config.snapshot_every = 10;
        config.snapshot_tail = 2;
        config
    };
    (1..=count).map(config).collect()
}

pub(crate) async fn start(config: NodeConfig) -> Sqlite {
    let started = tokio::time::timeout(PATIENCE, Sqlite::start(config)).await;
    started.unwrap().unwrap().timeout(PATIENCE)
}

/// Starts all nodes at the same time, because each waits for the others.
pub(crate) async fn start_all(configs: &[NodeConfig]) -> Vec<Sqlite> {
    let spawn = |config: &NodeConfig| tokio::spawn(start(config.clone()));
    let starting: Vec<_> = configs.iter().map(spawn).collect();

    let mut nodes = Vec::new();
    for node in starting {
        nodes.push(node.await.unwrap());
    }
    nodes
}

/// A cluster of one node, with this schema.
pub(crate) async fn single(schema: &str) -> (TempDir, Sqlite) {
    let home = tempfile::tempdir().unwrap();
    let db = start(configs(home.path(), 1).remove(0)).await;
    db.migrate(&[schema]).await.unwrap();
    (home, db)
}

pub(crate) async fn stop(db: &Sqlite) {
    db.stop();
    db.ended().await;
}

pub(crate) async fn numbers(db: &Sqlite, query: &str) -> Vec<i64> {
    db.query(query, (), |row| row.get(0)).await.unwrap()
}
