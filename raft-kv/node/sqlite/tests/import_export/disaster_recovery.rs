//! Disaster recovery after quorum loss or a fatal command, as the README describes it.

use std::fs;
use std::time::Duration;

use raft_sqlite::testing::Cluster;
use raft_sqlite::{Extensions, FileError, Source, Sqlite, restore};

use super::{create_plain_file, read_all_files, start_restored};
use crate::helpers::{query_integers, start_single_node};

const SCHEMA: &str = "CREATE TABLE t (x)";
const INSERT: &str = "INSERT INTO t VALUES (?)";
const SELECT: &str = "SELECT x FROM t";

#[tokio::test]
async fn export_of_one_surviving_node_restores_a_new_cluster() {
    let mut old = Cluster::new(3);
    let nodes = old.start_all(Sqlite::start).await.unwrap();
    nodes[0].migrate(&[SCHEMA]).await.unwrap();
    nodes[0].execute(INSERT, [1]).await.unwrap();
    assert_eq!(query_integers(&nodes[2], SELECT).await, [1]);
    old.stop(3).await;
    nodes[0].execute(INSERT, [2]).await.unwrap();
    assert_eq!(query_integers(&nodes[0], SELECT).await, [1, 2]);
    old.stop_all().await;

    // The report shows which node has more.
    let mut new = Cluster::new(3);
    let [behind, newest] = ["behind", "newest"].map(|name| new.path().join(name));
    let export = |id: u64, file| Source::new(&old.config(id).data_dir).export(file).unwrap();
    assert!(export(3, &behind).last.unwrap().index < export(1, &newest).last.unwrap().index);

    for id in 1..=3 {
        restore(new.config(id), &newest).unwrap();
    }
    let nodes = new.start_all(Sqlite::start).await.unwrap();
    nodes[1].migrate(&[SCHEMA]).await.unwrap();
    nodes[1].execute(INSERT, [3]).await.unwrap();
    assert_eq!(query_integers(&nodes[2], SELECT).await, [1, 2, 3]);
    new.check().await.unwrap();
}

#[tokio::test]
async fn files_of_a_node_are_usable_for_export_or_restore_only_after_it_stops() {
    let (mut old, db) = start_single_node("CREATE TABLE t AS SELECT 1 AS x").await;
    let dir = old.config(1).data_dir.clone();
    let database = dir.join("database");
    let sources = [&dir, &database, &database.join("data.sqlite")].map(Source::new);
    for source in &sources {
        let error = source.export(old.path().join("out")).unwrap_err();
        assert!(matches!(error, FileError::InUse(_)), "{error}");
    }

    db.execute(INSERT, [2]).await.unwrap();
    old.stop_all().await;
    let before = read_all_files(&database);
    for source in &sources {
        let (_new, db) = start_restored(source).await;
        assert_eq!(query_integers(&db, SELECT).await, [1, 2]);
    }
    assert!(
        read_all_files(&database) == before,
        "the source has changed"
    );
}

#[tokio::test]
async fn restore_from_the_files_of_a_node_reports_its_last_entry() {
    let (mut old, _db) = start_single_node(SCHEMA).await;
    old.stop_all().await;
    let source = Source::new(&old.config(1).data_dir);
    let exported = source.export(old.path().join("out")).unwrap();

    let new = Cluster::new(1);
    let summary = source.restore(new.config(1)).unwrap();

    assert_eq!(Some(summary.last), exported.last);
}

#[tokio::test]
async fn restore_from_the_files_of_a_node_continues_its_log_indexes() {
    let (mut cluster, mut db) = start_single_node(SCHEMA).await;
    for restores in 1..=2 {
        db.execute(INSERT, [1]).await.unwrap();
        cluster.stop_all().await;
        (cluster, db) = start_restored(&Source::new(&cluster.config(1).data_dir)).await;

        // Each restore skips 2⁴⁰ indexes.
        db.execute(INSERT, [2]).await.unwrap();
        let applied = db.status().await.unwrap().applied;
        assert!(
            applied > restores << 40,
            "{applied} after {restores} restores"
        );
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn start_without_a_majority_replays_committed_writes_lost_in_a_power_cut() {
    let mut old = Cluster::new(2).without_snapshots();
    let nodes = old.start_all(Sqlite::start).await.unwrap();
    nodes[0].migrate(&[SCHEMA]).await.unwrap();
    for value in [1, 2] {
        nodes[0].execute(INSERT, [value]).await.unwrap();
    }
    old.stop_all().await;
    let dir = old.config(1).data_dir.clone();
    fs::remove_dir_all(dir.join("database")).unwrap();

    let alone = old.start(1, Sqlite::start_without_waiting).await.unwrap();
    alone.read_local(|_| Ok(())).await.unwrap();
    old.stop_all().await;

    // The log need not know that its last entry is committed.
    let (_new, db) = start_restored(&Source::new(dir)).await;
    assert_eq!(query_integers(&db, SELECT).await[0], 1);
}

#[tokio::test]
async fn files_of_a_killed_node_restore_but_a_foreign_wal_is_corruption() {
    let mut killed = Vec::new();
    for _ in 0..2 {
        let (cluster, db) = start_single_node(SCHEMA).await;
        db.execute(INSERT, [1]).await.unwrap();
        let copy = tempfile::tempdir().unwrap();
        for (file, bytes) in read_all_files(&cluster.config(1).data_dir.join("database")) {
            fs::write(copy.path().join(file.file_name().unwrap()), bytes).unwrap();
        }
        killed.push(copy);
    }
    let source = Source::new(&killed[0]);

    let (new, db) = start_restored(&source).await;
    assert_eq!(query_integers(&db, SELECT).await, [1]);

    let wal = |node: usize| killed[node].path().join("data.sqlite-wal");
    fs::copy(wal(1), wal(0)).unwrap();
    let error = source.export(new.path().join("out")).unwrap_err();
    assert!(matches!(error, FileError::Corrupt { .. }), "{error}");
}

#[tokio::test]
async fn export_omits_the_command_that_stopped_the_node() {
    let fatal = Extensions::new().function("fatal", 0, |_| -> Result<i64, _> { panic!("a bug") });
    let start = |config| Sqlite::start_with(config, fatal.clone());
    let mut old = Cluster::new(1);
    let db = old.start(1, start).await.unwrap();
    db.migrate(&[SCHEMA]).await.unwrap();
    db.execute(INSERT, [1]).await.unwrap();

    let error = db.execute("INSERT INTO t VALUES (2), (fatal())", ()).await;
    assert!(
        matches!(error, Err(raft_sqlite::Error::Node(_))),
        "{error:?}"
    );
    old.stop(1).await;
    old.start(1, start).await.unwrap_err();

    // A node that has failed uses its directory a moment longer.
    let file = old.path().join("rescued");
    let source = Source::new(&old.config(1).data_dir);
    while let Err(error) = source.export(&file) {
        assert!(matches!(error, FileError::InUse(_)), "{error}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (_new, db) = start_restored(&Source::new(file)).await;
    db.execute(INSERT, [3]).await.unwrap();
    assert_eq!(query_integers(&db, SELECT).await, [1, 3]);
}

/// Both clusters have the same file and addresses, and so the same log indexes and ids of sessions.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn restored_cluster_rejects_an_old_member_and_its_pending_write() {
    let mut cluster = Cluster::new(3);
    let file = create_plain_file(&cluster, "in", SCHEMA);
    for id in 1..=3 {
        restore(cluster.config(id), &file).unwrap();
    }
    let old = cluster.start_all(Sqlite::start).await.unwrap().remove(2);
    old.execute(INSERT, [1]).await.unwrap();

    cluster.isolate(3);
    let writer = old.clone();
    let pending_write = tokio::spawn(async move { writer.execute(INSERT, [2]).await });
    for id in [1, 2] {
        cluster.stop(id).await;
        let config = cluster.config_mut(id);
        config.data_dir.set_extension("new");
        config.cluster.retain(|&id, _| id != 3);
        restore(config, &file).unwrap();
    }
    let _first = cluster
        .start(1, Sqlite::start_without_waiting)
        .await
        .unwrap();
    let new = cluster.start(2, Sqlite::start).await.unwrap();
    new.execute(INSERT, [3]).await.unwrap();

    assert!(!pending_write.is_finished());
    cluster.heal();
    let old_with_short_timeout = old.timeout(Duration::from_secs(3));
    old_with_short_timeout
        .execute(INSERT, [4])
        .await
        .unwrap_err();
    cluster.stop(3).await;

    pending_write.await.unwrap().unwrap_err();
    assert_eq!(query_integers(&new, SELECT).await, [3]);
}
