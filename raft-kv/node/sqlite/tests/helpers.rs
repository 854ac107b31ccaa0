//! Helpers that all integration tests use.

use raft_sqlite::Sqlite;
use raft_sqlite::testing::Cluster;

/// A cluster of one node, with this schema.
pub(crate) async fn start_single_node(schema: &str) -> (Cluster, Sqlite) {
    // The nodes of all tests share the limits of this process.
    xtask_process::raise_soft_limits();

    let mut cluster = Cluster::new(1);
    let db = cluster.start(1, Sqlite::start).await.unwrap();
    db.migrate(&[schema]).await.unwrap();
    (cluster, db)
}

pub(crate) async fn query_integers(db: &Sqlite, query: &str) -> Vec<i64> {
    db.query(query, (), |row| row.get(0)).await.unwrap()
}
