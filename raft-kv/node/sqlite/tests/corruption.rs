//! Tests of how a node handles corrupt database files.

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use raft_sqlite::Sqlite;
use raft_sqlite::testing::Cluster;
use tokio::time::timeout;

use crate::helpers::{query_integers, start_single_node};

const ACCOUNT: &str = "CREATE TABLE account AS SELECT 100 AS balance";
const DEPOSIT: &str = "UPDATE account SET balance = balance + 10";
const BALANCE: &str = "SELECT balance FROM account";

fn database_file(cluster: &Cluster, id: u64, name: &str) -> PathBuf {
    cluster.config(id).data_dir.join("database").join(name)
}

#[tokio::test]
async fn node_with_a_stale_wal_or_no_main_file_fetches_a_snapshot() {
    let mut cluster = Cluster::new(2).without_snapshots();
    let nodes = cluster.start_all(Sqlite::start).await.unwrap();
    let main = database_file(&cluster, 2, "data.sqlite");
    let wal = database_file(&cluster, 2, "data.sqlite-wal");
    nodes[1].migrate(&[ACCOUNT]).await.unwrap();
    assert_eq!(query_integers(&nodes[1], BALANCE).await, [100]);

    // This WAL has the applied index, but not the account.
    let db = cluster.start(2, Sqlite::start).await.unwrap();
    db.execute("DELETE FROM account WHERE 0", ()).await.unwrap();
    assert_eq!(query_integers(&db, BALANCE).await, [100]);
    let old_wal = fs::read(&wal).unwrap();
    db.execute(DEPOSIT, ()).await.unwrap();
    assert_eq!(query_integers(&db, BALANCE).await, [110]);

    for (file, content) in [(wal, old_wal), (main, Vec::new())] {
        cluster.stop(2).await;
        fs::write(file, content).unwrap();

        let db = cluster.start(2, Sqlite::start).await.unwrap();
        assert_eq!(query_integers(&db, BALANCE).await, [110]);
    }
}

#[tokio::test]
async fn single_node_with_a_corrupt_table_still_serves_intact_tables() {
    let schema = format!("{ACCOUNT}; CREATE TABLE cold AS SELECT 1 AS x");
    let (mut cluster, db) = start_single_node(&schema).await;
    let page = query_integers(
        &db,
        "SELECT rootpage FROM sqlite_schema WHERE name = 'cold'",
    )
    .await[0];
    cluster.stop(1).await;

    let main = database_file(&cluster, 1, "data.sqlite");
    let mut content = fs::read(&main).unwrap();
    content
        .chunks_mut(4096)
        .nth(usize::try_from(page - 1).unwrap())
        .unwrap()
        .fill(0);
    fs::write(main, content).unwrap();

    let db = cluster.start(1, Sqlite::start).await.unwrap();
    db.query("SELECT x FROM cold", (), |_| Ok(()))
        .await
        .unwrap_err();
    db.execute(DEPOSIT, ()).await.unwrap();
    assert_eq!(query_integers(&db, BALANCE).await, [110]);

    let problems = db.status().await.unwrap().problems_text();
    assert!(problems.contains("is corrupt"), "{problems}");
}

/// SQLite has no checksums, so only the divergence check can find this corruption.
#[tokio::test]
async fn bit_flip_in_a_value_is_served_but_reported_as_divergence() {
    let mut cluster = Cluster::new(2).without_snapshots();
    let nodes = cluster.start_all(Sqlite::start).await.unwrap();
    let schema = "CREATE TABLE prices (price TEXT)";
    nodes[1].migrate(&[schema]).await.unwrap();
    let insert = "INSERT INTO prices VALUES ('100 euros')";
    nodes[1].execute(insert, ()).await.unwrap();
    let price = "SELECT CAST(price AS INTEGER) FROM prices";
    assert_eq!(query_integers(&nodes[1], price).await, [100]);
    cluster.check().await.unwrap();

    cluster.stop(2).await;
    let main = database_file(&cluster, 2, "data.sqlite");
    let mut content = fs::read(&main).unwrap();
    let at = content.windows(9).position(|window| window == b"100 euros");
    content[at.unwrap()] ^= 0b1000;
    fs::write(main, content).unwrap();
    let db = cluster.start(2, Sqlite::start).await.unwrap();

    assert_eq!(query_integers(&db, price).await, [900]);
    cluster.check().await.unwrap_err();
    for node in [&nodes[0], &db] {
        let reported = timeout(Duration::from_mins(1), node.control().diverged()).await;
        assert!(!reported.unwrap().unwrap().has_different_outputs);
    }
}
