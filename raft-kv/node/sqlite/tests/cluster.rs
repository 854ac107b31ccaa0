//! Several nodes have the same content, also after restarts, images and backups.

use std::time::Duration;

use raft_sqlite::testing::Cluster;
use raft_sqlite::{Error, NodeError, Sqlite};
use tokio::task::JoinSet;

use crate::helpers::{query_integers, start_single_node};

const SCHEMA: &str = "
    CREATE TABLE events (
        n INTEGER UNIQUE ON CONFLICT ROLLBACK,
        token DEFAULT (randomblob(16)),
        at DEFAULT (unixepoch('subsec'))
    );
    CREATE TABLE audit (id, noise, at);
    CREATE VIEW clock AS SELECT julianday() AS now;
    CREATE TRIGGER audit AFTER INSERT ON events BEGIN
        INSERT INTO audit SELECT last_insert_rowid(), random(), now FROM clock;
    END;
";

/// Inserts each number twice at the same time, so that half of the commands roll their batch back.
async fn insert_each_twice(nodes: &[Sqlite], numbers: std::ops::Range<i64>) {
    let mut inserts = JoinSet::new();
    let twice = numbers.clone().flat_map(|n| [n, n]);
    for (n, db) in twice.zip(nodes.iter().cloned().cycle()) {
        inserts.spawn(async move { db.execute("INSERT INTO events (n) VALUES (?)", [n]).await });
    }

    let results = inserts.join_all().await;
    let inserted = results.iter().filter(|result| result.is_ok()).count();
    assert_eq!(inserted, numbers.count());
}

#[tokio::test]
async fn nodes_agree_after_a_restart_and_after_a_snapshot_transfer() {
    let mut cluster = Cluster::new(3);
    let mut nodes = cluster.start_all(Sqlite::start).await.unwrap();
    nodes[0].migrate(&[SCHEMA]).await.unwrap();
    insert_each_twice(&nodes, 0..20).await;

    // The others compact their logs meanwhile.
    nodes.pop();
    cluster.stop(3).await;
    for start in [20, 40, 60] {
        insert_each_twice(&nodes, start..start + 20).await;
    }
    cluster.snapshot().await.unwrap();
    nodes.push(cluster.start(3, Sqlite::start).await.unwrap());

    nodes[0] = cluster.start(1, Sqlite::start).await.unwrap();
    insert_each_twice(&nodes, 80..100).await;

    for db in &nodes {
        let tokens = "SELECT count(DISTINCT token) FROM events";
        assert_eq!(query_integers(db, tokens).await, [100]);
    }
    cluster.check().await.unwrap();
}

#[tokio::test]
async fn a_backup_starts_a_new_cluster() {
    let (cluster, old) = start_single_node(SCHEMA).await;
    insert_each_twice(std::slice::from_ref(&old), 0..5).await;
    let backup = cluster.path().join("backup");
    old.backup(&backup).await.unwrap();

    let mut restored = Cluster::new(1);
    restored.restore(&backup).unwrap();
    let new = restored.start(1, Sqlite::start).await.unwrap();

    new.migrate(&[SCHEMA]).await.unwrap();
    let noise = "SELECT noise FROM audit";
    assert_eq!(
        query_integers(&new, noise).await,
        query_integers(&old, noise).await
    );
}

#[tokio::test]
async fn a_node_starts_and_reads_without_a_majority() {
    let mut cluster = Cluster::new(3).without_snapshots();
    let nodes = cluster.start_all(Sqlite::start).await.unwrap();
    nodes[0]
        .migrate(&["CREATE TABLE t AS SELECT 7 AS x"])
        .await
        .unwrap();
    nodes[0].ready().await.unwrap();
    cluster.stop_all().await;

    let db = cluster
        .start(1, Sqlite::start_without_waiting)
        .await
        .unwrap();

    let rows = db.query_local("SELECT x FROM t", (), |row| row.get::<_, i64>(0));
    assert_eq!(rows.await.unwrap(), [7]);
}

#[tokio::test]
async fn as_leader_rejects_writes_after_the_term_has_ended() {
    let insert = "INSERT INTO t VALUES (1)";
    let (mut cluster, old) = start_single_node("CREATE TABLE t (x)").await;
    let term = old.leadership().await.unwrap().term();
    old.as_leader(term).execute(insert, ()).await.unwrap();

    let new = cluster.start(1, Sqlite::start).await.unwrap();

    let late = new.as_leader(term).execute(insert, ()).await;
    assert!(matches!(late, Err(Error::Node(NodeError::NotLeader(_)))));
    let late = old.execute(insert, ()).await;
    assert!(matches!(late, Err(Error::Node(NodeError::NotApplied(_)))));
    assert_eq!(query_integers(&new, "SELECT x FROM t").await, [1]);
}

#[tokio::test]
async fn wait_until_returns_when_the_condition_holds_or_the_query_fails() {
    let (_cluster, db) = start_single_node(SCHEMA).await;
    let nodes = [db.timeout(Duration::MAX).step_limit(u32::MAX)];
    let until = |sql: &'static str| {
        db.wait_until(move |connection| connection.query_row(sql, (), |row| row.get(0)))
    };

    let wait = async {
        until("SELECT count(*) = 5 FROM events").await.unwrap();
        query_integers(&nodes[0], "SELECT count(*) FROM events").await
    };
    let (count, ()) = tokio::join!(wait, insert_each_twice(&nodes, 0..5));
    assert_eq!(count, [5]);

    let failed = until("SELECT 1 FROM missing").await;
    assert!(matches!(failed, Err(Error::Sql(_))), "{failed:?}");
}
