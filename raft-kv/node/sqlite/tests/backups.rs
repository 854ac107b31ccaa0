//! A backup counts only if it would restore, and no restore repeats a fencing token.

use std::fs;
use std::io::{Seek, SeekFrom, Write};

use raft_sqlite::Sqlite;
use raft_sqlite::testing::Cluster;

use crate::helpers::start_single_node;

#[tokio::test]
async fn each_restore_has_higher_fencing_tokens() {
    let (cluster, old) = start_single_node("CREATE TABLE t (x)").await;
    let backup = cluster.path().join("backup");
    old.backup(&backup).await.unwrap();
    let mut before = old.leadership().await.unwrap().fencing_token();

    for _ in 0..2 {
        let mut restored = Cluster::new(1);
        restored.restore(&backup).unwrap();
        let new = restored.start(1, Sqlite::start).await.unwrap();

        let token = new.leadership().await.unwrap().fencing_token();
        assert!(token > before, "{token} after {before}");
        before = token;
    }
}

#[tokio::test]
async fn backup_fails_if_an_unread_page_is_corrupt() {
    let (cluster, db) =
        start_single_node("CREATE TABLE cold AS SELECT zeroblob(500000) AS x").await;
    // This also moves the pages from the write-ahead log to the main file.
    db.backup(cluster.path().join("good")).await.unwrap();
    let main = cluster.config(1).data_dir.join("database/data.sqlite");
    let mut main = fs::File::options().write(true).open(main).unwrap();
    main.seek(SeekFrom::Start(50 * 4096)).unwrap();
    main.write_all(&[0; 4096]).unwrap();

    let bad = cluster.path().join("bad");
    let error = db.backup(&bad).await.unwrap_err();

    assert!(error.to_string().contains("would not restore"), "{error}");
    assert!(!bad.exists());
}
