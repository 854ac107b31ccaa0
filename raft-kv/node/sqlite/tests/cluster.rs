//! Several nodes have the same content, also after restarts, images and backups.

use raft_sqlite::Sqlite;
use tokio::task::JoinSet;
use xtask_fixtures_sqlite::{configs, numbers, start, start_all, stop};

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
async fn insert(nodes: &[Sqlite], numbers: std::ops::Range<i64>) {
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
async fn nodes_agree_after_a_restart_and_after_an_image() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 3);
    let mut nodes = start_all(&configs).await;
    nodes[0].migrate(&[SCHEMA]).await.unwrap();
    insert(&nodes, 0..20).await;

    // The others compact their logs meanwhile.
    stop(&nodes.pop().unwrap()).await;
    for start in [20, 40, 60] {
        insert(&nodes, start..start + 20).await;
    }
    nodes.push(start(configs[2].clone()).await);

    stop(&nodes[0]).await;
    nodes[0] = start(configs[0].clone()).await;
    insert(&nodes, 80..100).await;

    for db in &nodes {
        let tokens = "SELECT count(DISTINCT token) FROM events";
        assert_eq!(numbers(db, tokens).await, [100]);
    }
    let comparison = nodes[0].compare_states().await.unwrap();
    assert_eq!(comparison.hashes.len(), 3);
    assert!(comparison.is_equal(), "{comparison:?}");
}

#[tokio::test]
async fn a_backup_starts_a_new_cluster() {
    let home = tempfile::tempdir().unwrap();
    let old = start_all(&configs(&home.path().join("old"), 1)).await;
    old[0].migrate(&[SCHEMA]).await.unwrap();
    insert(&old, 0..5).await;
    let backup = home.path().join("backup");
    old[0].backup(&backup).await.unwrap();

    let config = configs(&home.path().join("new"), 1).remove(0);
    raft_sqlite::restore(&config, &backup).unwrap();
    let new = start(config).await;

    new.migrate(&[SCHEMA]).await.unwrap();
    let noise = "SELECT noise FROM audit";
    assert_eq!(numbers(&new, noise).await, numbers(&old[0], noise).await);
}
