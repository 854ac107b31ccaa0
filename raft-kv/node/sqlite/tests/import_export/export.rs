//! A cluster or a backup becomes an ordinary file.

use std::fs;

use raft_sqlite::{Error, FileError, Source};

use super::{counting_cte, query_plain_file, read_all_files, start_restored};
use crate::helpers::{query_integers, start_single_node};

fn has_secret(bytes: &[u8]) -> bool {
    bytes.windows(6).any(|window| window == b"secret")
}

#[tokio::test]
async fn an_export_is_small_and_has_no_trace_of_deleted_rows() {
    let (cluster, db) =
        start_single_node("CREATE TABLE t (x); CREATE VIRTUAL TABLE f USING fts5 (x)").await;
    for sql in [
        &format!(
            "{} INSERT INTO t SELECT 'secret' || zeroblob(3000) FROM n",
            counting_cte(200)
        ),
        "INSERT INTO f VALUES ('kept'), ('secret')",
        "DELETE FROM f WHERE rowid = 2",
        // The node keeps this output for retries.
        "DELETE FROM t RETURNING substr(x, 1, 6)",
    ] {
        db.execute(sql, ()).await.unwrap();
    }
    assert!(query_integers(&db, "PRAGMA freelist_count").await[0] >= 200);
    let backup = cluster.path().join("backup");
    db.backup(&backup).await.unwrap();
    assert!(has_secret(&fs::read(&backup).unwrap()));

    let out = tempfile::tempdir().unwrap();
    db.export(out.path().join("live")).await.unwrap();
    Source::new(backup)
        .export(out.path().join("saved"))
        .unwrap();

    let files = read_all_files(out.path());
    assert_eq!(files.len(), 2);
    for (file, bytes) in files {
        assert!(bytes.len() < 50_000 && !has_secret(&bytes));
        assert_eq!(
            query_plain_file(&file, "PRAGMA integrity_check"),
            query_plain_file(&file, "SELECT 'ok'")
        );
        assert_eq!(
            query_plain_file(&file, "PRAGMA journal_mode"),
            query_plain_file(&file, "SELECT 'delete'")
        );

        let (_cluster, db) = start_restored(&Source::new(file)).await;
        assert!(query_integers(&db, "PRAGMA page_count").await[0] < 20);
        db.execute("INSERT INTO f VALUES ('kept')", ())
            .await
            .unwrap();
        assert_eq!(
            query_integers(&db, "SELECT rowid FROM f('kept')").await,
            [1, 2]
        );
    }
}

#[tokio::test]
async fn export_overwrites_no_file_but_removes_an_interrupted_export() {
    let (cluster, db) = start_single_node("CREATE TABLE t (x)").await;
    let out = cluster.path().join("out");
    for name in ["out", "out-wal", "out-journal"] {
        let other = cluster.path().join(name);
        fs::write(&other, "other").unwrap();
        let error = db.export(&out).await.unwrap_err();
        assert!(
            matches!(error, Error::File(FileError::Exists(_))),
            "{error}"
        );
        fs::remove_file(other).unwrap();
    }

    let left = cluster.path().join("out.unfinished-export");
    fs::create_dir(&left).unwrap();
    fs::write(left.join("backup"), "half").unwrap();
    db.export(&out).await.unwrap();
    assert!(!left.exists());
}

#[cfg(unix)]
#[tokio::test]
async fn exported_and_restored_files_are_readable_only_by_the_owner() {
    use std::os::unix::fs::MetadataExt;

    let (cluster, db) = start_single_node("CREATE TABLE t (x)").await;
    let out = cluster.path().join("out");
    db.export(&out).await.unwrap();
    let new = raft_sqlite::testing::Cluster::new(1);
    raft_sqlite::restore(new.config(1), &out).unwrap();

    for path in [&out, &new.config(1).data_dir] {
        assert_eq!(path.metadata().unwrap().mode() & 0o077, 0);
    }
}

#[tokio::test]
async fn export_with_broken_schema_objects_can_still_be_restored() {
    let schema = "
        CREATE TABLE t (
            at DEFAULT (datetime('now', 'localtime')), -- See sqlite_master.
            other DEFAULT 'it''s' CHECK (other <> x'00')
        );
        CREATE TRIGGER broken AFTER DELETE ON t BEGIN SELECT unknown_one(); END";
    let (cluster, db) = start_single_node(schema).await;
    let mismatch = "CREATE TABLE child (at REFERENCES child (at))";
    db.execute(mismatch, ()).await.unwrap();

    let out = cluster.path().join("out");
    db.export(&out).await.unwrap();

    let (_cluster, db) = start_restored(&Source::new(out)).await;
    db.execute("INSERT INTO t (at) VALUES (1)", ())
        .await
        .unwrap();
}
