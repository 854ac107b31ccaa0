//! A file of plain SQLite becomes a cluster.

use std::fs;
use std::time::Duration;

use raft_sqlite::raft_node::ProblemKind;
use raft_sqlite::rusqlite::Connection;
use raft_sqlite::rusqlite::functions::FunctionFlags;
use raft_sqlite::testing::Cluster;
use raft_sqlite::{Error, Extensions, FileError, Source, Sqlite, restore};

use super::{counting_cte, create_plain_file, query_plain_file, read_all_files, start_restored};
use crate::helpers::query_integers;

const APPLICATION_SCRIPT: &str = "
    PRAGMA user_version = 7;
    PRAGMA application_id = 42;
    CREATE TABLE gaps (x, twice AS (x || x));
    INSERT INTO gaps (rowid, x) VALUES (-5, 'ä😀'), (9, 0.1), (1000, x'00ff');
    ALTER TABLE gaps ADD COLUMN late DEFAULT 'UTC';
    CREATE TABLE ids (id INTEGER PRIMARY KEY AUTOINCREMENT, at DEFAULT CURRENT_TIMESTAMP);
    INSERT INTO ids (id) VALUES (1), (50);
    DELETE FROM ids WHERE id = 50;
    CREATE TABLE keyed (k TEXT PRIMARY KEY DESC, id REFERENCES ids) WITHOUT ROWID;
    CREATE INDEX lowered ON keyed (lower(k)) WHERE id > 0;
    INSERT INTO keyed VALUES ('K', 1);
    CREATE TRIGGER keep AFTER INSERT ON ids BEGIN INSERT INTO keyed VALUES (random(), new.id); END;
    CREATE VIEW stale AS SELECT * FROM gone;
    CREATE VIEW local AS SELECT datetime('now', 'localtime');
    ANALYZE;
";

async fn assert_import_export_round_trip(layout: &str) {
    let mut cluster = Cluster::new(2);
    let file = create_plain_file(&cluster, "in", &format!("{layout}; {APPLICATION_SCRIPT}"));
    for id in [1, 2] {
        restore(cluster.config(id), &file).unwrap();
    }
    let nodes = cluster.start_all(Sqlite::start).await.unwrap();
    let out = cluster.path().join("out");
    nodes[1].export(&out).await.unwrap();

    for query in [
        "SELECT name, sql FROM sqlite_schema WHERE name NOT GLOB 'sqlite_stat*' ORDER BY name",
        "SELECT rowid, * FROM gaps",
        "SELECT * FROM ids, keyed, sqlite_sequence",
        "SELECT * FROM pragma_user_version, pragma_application_id, pragma_encoding",
    ] {
        assert_eq!(
            query_plain_file(&out, query),
            query_plain_file(&file, query),
            "{query}"
        );
    }
    let insert = nodes[0].execute("INSERT INTO ids DEFAULT VALUES", ());
    assert_eq!(insert.await.unwrap().last_insert_rowid, 51);
    cluster.check().await.unwrap();

    cluster.stop_all().await;
    let main = cluster.config(1).data_dir.join("database/data.sqlite");
    let layout = "SELECT * FROM pragma_page_size, pragma_auto_vacuum";
    assert_eq!(
        query_plain_file(&main, layout),
        query_plain_file(&main, "SELECT 4096, 0")
    );
    assert!(query_plain_file(&main, "PRAGMA table_info(sqlite_stat1)").is_empty());
}

#[tokio::test]
async fn import_and_export_preserve_a_file_with_small_pages() {
    assert_import_export_round_trip("PRAGMA page_size = 512; PRAGMA auto_vacuum = FULL").await;
}

#[tokio::test]
async fn import_and_export_preserve_a_utf16_file() {
    assert_import_export_round_trip(
        "PRAGMA page_size = 65536; PRAGMA encoding = 'UTF-16be'; PRAGMA journal_mode = WAL",
    )
    .await;
}

#[tokio::test]
async fn import_recovers_the_journal_of_a_killed_application_without_changing_the_source() {
    for (mode, journal) in [("WAL", "app-wal"), ("DELETE", "app-journal")] {
        let live = tempfile::tempdir().unwrap();
        let application = Connection::open(live.path().join("app")).unwrap();
        let script = format!(
            "PRAGMA journal_mode = {mode}; PRAGMA cache_size = 1;
             CREATE TABLE t AS {} SELECT 1 AS x, zeroblob(3000) FROM n;
             BEGIN; UPDATE t SET x = 2",
            counting_cte(100)
        );
        application.execute_batch(&script).unwrap();

        let killed = tempfile::tempdir().unwrap();
        for name in ["app", journal] {
            let copy = killed.path().join(name);
            fs::copy(live.path().join(name), &copy).unwrap();
            let mut permissions = copy.metadata().unwrap().permissions();
            permissions.set_readonly(true);
            fs::set_permissions(copy, permissions).unwrap();
        }
        let before = read_all_files(killed.path());

        let (_cluster, db) = start_restored(&Source::new(killed.path().join("app"))).await;

        assert_eq!(query_integers(&db, "SELECT sum(x) FROM t").await, [100]);
        assert!(
            read_all_files(killed.path()) == before,
            "the source has changed"
        );
    }
}

#[tokio::test]
async fn double_quoted_strings_in_the_schema_still_work_after_import() {
    let home = Cluster::new(1);
    let old = r#"
        CREATE TABLE t ("state" DEFAULT "new" CHECK ("state" IN ("new", "it's done")));
        CREATE INDEX open ON t (state) WHERE state = "new";
        CREATE VIEW stale AS SELECT * FROM gone;
        CREATE VIEW done AS SELECT * FROM t WHERE state = "it's done";
        CREATE TRIGGER finish AFTER INSERT ON t BEGIN UPDATE t SET state = "it's done"; END;
    "#;

    let (_cluster, db) = start_restored(&Source::new(create_plain_file(&home, "old", old))).await;

    db.execute("INSERT INTO t DEFAULT VALUES", ())
        .await
        .unwrap();
    assert_eq!(query_integers(&db, "SELECT count(*) FROM done").await, [1]);
}

#[tokio::test]
async fn declared_migrations_are_recorded_at_import_and_survive_export() {
    let list = [
        " PRAGMA foreign_keys = ON;\r\nBEGIN; CREATE TABLE t (x); COMMIT;\r\n",
        "INSERT INTO t VALUES (2)",
        "INSERT INTO t VALUES (3)",
    ];
    let home = Cluster::new(1);
    let file = create_plain_file(&home, "in", list[0]);

    let (_cluster, db) = start_restored(&Source::new(file).migrations(&list[..1])).await;
    db.migrate(&list[..2]).await.unwrap();
    let edited = db.migrate(&["CREATE TABLE u (x)"]).await;
    assert!(matches!(edited, Err(Error::EditedMigration { number: 1 })));

    let out = home.path().join("out");
    db.export(&out).await.unwrap();
    let (_cluster, db) = start_restored(&Source::new(out).migrations(&list)).await;
    db.migrate(&list).await.unwrap();
    assert_eq!(query_integers(&db, "SELECT x FROM t").await, [2, 3]);
}

#[tokio::test]
async fn imported_schema_may_use_user_defined_functions_and_collations() {
    let mut cluster = Cluster::new(1);
    let file = cluster.path().join("in");
    let application = Connection::open(&file).unwrap();
    let flags = FunctionFlags::SQLITE_UTF8 | FunctionFlags::SQLITE_DETERMINISTIC;
    application
        .create_scalar_function("half", 1, flags, |context| Ok(context.get::<i64>(0)? / 2))
        .unwrap();
    application
        .create_collation("back", |a, b| b.cmp(a))
        .unwrap();
    let script = "
        CREATE TABLE t (x, name);
        CREATE UNIQUE INDEX halves ON t (half(x));
        CREATE INDEX names ON t (name COLLATE back);
        INSERT INTO t VALUES (2, 'a'), (4, 'b')";
    application.execute_batch(script).unwrap();
    drop(application);

    let error = restore(cluster.config(1), &file).unwrap_err().to_string();
    assert!(
        error.contains("- halves:") && error.contains("- names:"),
        "{error}"
    );

    let extensions = Extensions::new()
        .function("half", 1, |context| Ok(context.get::<i64>(0)? / 2))
        .collation("back", |a, b| b.cmp(a));
    let source = Source::new(file).extensions(extensions.clone());
    source.restore(cluster.config(1)).unwrap();
    let start = |config| Sqlite::start_with(config, extensions.clone());
    let db = cluster.start(1, start).await.unwrap();

    let error = db.execute("INSERT INTO t VALUES (3, 'c')", ()).await;
    assert!(error.unwrap_err().constraint().is_some());
    db.export(cluster.path().join("out")).await.unwrap();
}

#[tokio::test]
async fn nodes_restored_from_different_files_form_no_cluster() {
    let mut cluster = Cluster::new(2);
    for id in [1, 2] {
        let script = format!("CREATE TABLE t AS SELECT {id}0 AS x");
        let file = create_plain_file(&cluster, &format!("in{id}"), &script);
        restore(cluster.config(id), file).unwrap();
    }

    let nodes = cluster.start_all(Sqlite::start_without_waiting).await;

    for node in &nodes.unwrap() {
        loop {
            assert!(node.watch_cluster().borrow().leader.is_none());
            let problems = node.status().await.unwrap().problems;
            if problems
                .iter()
                .any(|problem| problem.kind == ProblemKind::RestoredDifferently)
            {
                break;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    }
}

#[tokio::test]
async fn an_interrupted_restore_starts_no_node_and_can_be_repeated() {
    let mut cluster = Cluster::new(1);
    let file = create_plain_file(&cluster, "in", "CREATE TABLE t AS SELECT 1 AS x");
    let left = cluster.config(1).data_dir.join("unfinished-restore");
    fs::create_dir_all(&left).unwrap();
    fs::write(left.join("data.sqlite-wal"), "half").unwrap();

    let error = cluster.start(1, Sqlite::start).await.unwrap_err();
    assert!(error.to_string().contains("unfinished-restore"), "{error}");
    restore(cluster.config(1), &file).unwrap();

    let db = cluster.start(1, Sqlite::start).await.unwrap();
    let again = restore(cluster.config(1), &file);
    assert!(matches!(again, Err(FileError::Restore(_))), "{again:?}");
    assert_eq!(query_integers(&db, "SELECT x FROM t").await, [1]);
}

/// The index has another value than SQLite computes for the stored row.
#[tokio::test]
async fn import_rebuilds_an_inconsistent_index() {
    let home = Cluster::new(1);
    let script = "
        CREATE TABLE jobs (queue TEXT, args TEXT);
        CREATE UNIQUE INDEX once ON jobs (json_array(queue, args));
        INSERT INTO jobs VALUES ('mail', json('[1]'))";
    let file = create_plain_file(&home, "in", script);
    assert_ne!(
        query_plain_file(&file, "PRAGMA integrity_check"),
        query_plain_file(&file, "SELECT 'ok'")
    );

    let (_cluster, db) = start_restored(&Source::new(&file)).await;
    let out = home.path().join("out");
    db.export(&out).await.unwrap();

    assert_eq!(
        query_plain_file(&out, "SELECT * FROM jobs"),
        query_plain_file(&file, "SELECT * FROM jobs")
    );
    assert_eq!(
        query_plain_file(&out, "PRAGMA integrity_check"),
        query_plain_file(&out, "SELECT 'ok'")
    );
    Source::new(&file)
        .export(home.path().join("as it is"))
        .unwrap();
}
