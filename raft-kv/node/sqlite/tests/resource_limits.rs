//! No write stops a node: not by its depth, its work, its size or its errors.

use std::fs;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use raft_sqlite::testing::Cluster;
use raft_sqlite::{Error, Extensions, Sqlite};
use tokio::task::JoinSet;

use crate::helpers::{query_integers, start_single_node};

const LONG_TIMEOUT: Duration = Duration::from_secs(600);

fn counting_cte(end: u32) -> String {
    format!("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {end})")
}

/// Joins what `link` makes of each number from 1, and of the number before it.
fn join_numbered(length: u32, link: impl Fn(u32, u32) -> String) -> String {
    (1..=length).map(|n| link(n, n - 1)).collect()
}

#[track_caller]
fn assert_limit_error<T: std::fmt::Debug>(result: Result<T, Error>) {
    assert!(matches!(result, Err(Error::Limit(_))), "{result:?}");
}

#[tokio::test]
async fn longest_like_pattern_does_not_overflow_the_stack() {
    let (cluster, db) =
        start_single_node("CREATE TABLE t (x, p); CREATE INDEX i ON t (x LIKE p)").await;
    let row = ["a".repeat(25_000), "%a".repeat(24_999)];

    db.execute("INSERT INTO t VALUES (?, ?)", row)
        .await
        .unwrap();

    let glob = "SELECT x GLOB replace(p, '%', '*') FROM t";
    assert_eq!(query_integers(&db, glob).await, [1]);
    db.backup(cluster.path().join("backup")).await.unwrap();
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn deeply_nested_sql_does_not_crash_the_node() {
    let sum = "+1".repeat(990);
    let unions = " UNION SELECT 1".repeat(490);
    let with = |length, link: &dyn Fn(u32) -> String| {
        let links = join_numbered(length, |n, before| format!(", c{n} AS ({})", link(before)));
        format!("WITH c0(x) AS (SELECT 1){links} SELECT * FROM c{length}")
    };
    let triggers = join_numbered(150, |n, before| {
        format!(
            "CREATE TABLE t{n} (x); CREATE TRIGGER g{n} AFTER INSERT ON t{before}
                 BEGIN INSERT INTO t{n} VALUES (new.x{sum}); END;"
        )
    });
    let generated = join_numbered(50, |n, before| format!(", c{n} AS (c{before}{sum})"));
    let search = |query: String| {
        format!("CREATE VIRTUAL TABLE f USING fts5(x); SELECT * FROM f('{query}a')")
    };
    let scripts = [
        search("(".repeat(100_000)),
        search("a NOT ".repeat(10_000)),
        with(5000, &|n| format!("SELECT x FROM c{n}")),
        with(200, &|n| format!("SELECT (SELECT x FROM c{n}){sum} x")),
        with(12, &|n| format!("SELECT x{sum} x FROM c{n}")),
        with(45, &|n| format!("SELECT x FROM c{n}{unions}")),
        with(40, &|n| {
            format!("SELECT x FROM c{n} UNION SELECT x FROM c{n}")
        }),
        format!("CREATE TABLE t0 (x); {triggers} INSERT INTO t0 VALUES (1)"),
        format!("CREATE TABLE g (c0{generated}); SELECT c50 FROM g; DROP TABLE g"),
        format!("SELECT json('{}')", "[".repeat(100_000)),
        format!("SELECT json_set('{{}}', '${}', 1)", ".a".repeat(100_000)),
    ];

    for script in scripts {
        println!("{script:.100}");
        let (_cluster, db) = start_single_node("SELECT 1").await;
        let db = db.timeout(LONG_TIMEOUT);

        let written = db.migrate(&["SELECT 1", &script]).await;
        let read = db.query(&script, (), |_| Ok(())).await;

        println!("{written:?}, {read:?}");
        assert_eq!(query_integers(&db, "SELECT 1").await, [1]);
    }
}

#[tokio::test]
async fn too_deep_foreign_key_cascade_is_an_sql_error() {
    let (_cluster, db) = start_single_node(
        "CREATE TABLE t (id INTEGER PRIMARY KEY, up REFERENCES t ON DELETE CASCADE)",
    )
    .await;
    let fill = format!(
        "{} INSERT INTO t SELECT i, nullif(i - 1, 0) FROM n",
        counting_cte(200)
    );
    db.execute(&fill, ()).await.unwrap();

    let deleted = db.execute("DELETE FROM t WHERE id = 1", ()).await;

    assert!(matches!(deleted, Err(Error::Sql(_))), "{deleted:?}");
}

#[tokio::test]
async fn expensive_function_call_hits_the_step_limit_before_running() {
    let (_cluster, db) =
        start_single_node("CREATE TABLE t AS SELECT printf('%.4000000c', 'a') AS x").await;
    let keys = join_numbered(30_000, |n, _| format!("k{n}:1,"));
    let calls = [
        "x LIKE '%' || substr(x, 1, 40000) || 'b'",
        "x GLOB '*' || substr(x, 1, 40000) || 'b'",
        "instr(x, substr(x, 1, 1000000) || 'b')",
        "replace(x, substr(x, 1, 1000000) || 'b', '')",
        "trim(x, printf('%.100000ca', 'b'))",
        "printf('%.2000000000c', 'a')",
        &format!("json_patch('{{}}', '{{{keys}}}')"),
    ];

    for call in calls {
        assert_limit_error(db.execute(&format!("DELETE FROM t WHERE {call}"), ()).await);
    }
    for call in ["zeroblob(1e6)", "randomblob(1e6)", "format('%1000000d', 1)"] {
        assert_limit_error(
            db.step_limit(10_000)
                .execute(&format!("SELECT length({call})"), ())
                .await,
        );
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn endless_recursion_with_a_growing_value_hits_the_default_step_limit() {
    let schema = "CREATE TABLE folders (id INTEGER PRIMARY KEY, parent, name);
                  INSERT INTO folders VALUES (1, 2, 'a'), (2, 1, 'b')";
    let path = "WITH RECURSIVE up(parent, path) AS (SELECT 1, '' UNION ALL
                    SELECT f.parent, name || '/' || path FROM folders f JOIN up ON id = up.parent)
                SELECT path FROM up WHERE parent IS NULL";
    let (_cluster, db) = start_single_node(schema).await;

    assert_limit_error(db.timeout(LONG_TIMEOUT).execute(path, ()).await);
    assert_limit_error(
        db.timeout(Duration::from_secs(2))
            .query_local(path, (), |_| Ok(()))
            .await,
    );
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn large_migrations_and_updates_fit_the_default_step_limit() {
    let (_cluster, db) = start_single_node("CREATE TABLE t (x)").await;
    let db = db.timeout(LONG_TIMEOUT);
    let seed = "INSERT INTO t VALUES(1);".repeat(70_000);
    let large = "INSERT INTO t VALUES (hex(zeroblob(2000000))); SELECT * FROM t -- no result";

    db.migrate(&["CREATE TABLE t (x)", &seed, large])
        .await
        .unwrap();
    let updated = db
        .execute("UPDATE t SET x = replace(x, '0', '2')", ())
        .await;

    assert_eq!(updated.unwrap().rows_affected, 70_001);
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn index_made_inconsistent_by_sql_is_not_treated_as_disk_corruption() {
    let cases = [
        (
            "CREATE TABLE c (x); CREATE VIRTUAL TABLE t USING fts5(x, cont = c);
          INSERT INTO t (rowid, x) VALUES (1, 'a')",
            Some("SELECT x FROM t('a')"),
        ),
        (
            "CREATE VIRTUAL TABLE t USING fts5(x, content = '');
          INSERT INTO t (rowid, x) VALUES (1, 'a b');
          INSERT INTO t (t, rowid, x) VALUES ('delete', 1, 'c')",
            Some("INSERT INTO t (t, rowid, x) VALUES ('delete', 2, 'd e f')"),
        ),
        (
            "CREATE TABLE t (x); CREATE UNIQUE INDEX i ON t (json_array(x));
          INSERT INTO t VALUES (json('{}'))",
            None,
        ),
        (
            "CREATE TABLE t (x); CREATE UNIQUE INDEX i ON t (jsonb(x));
          INSERT INTO t VALUES (json_set('{}', '$.k', hex(zeroblob(60))))",
            None,
        ),
        (
            "CREATE TABLE t (x); CREATE INDEX i ON t (x ->> 'k');
          INSERT INTO t VALUES (json_set('{n: 0x1f}', '$.k', x'1722'))",
            Some("DELETE FROM t WHERE rowid = 1"),
        ),
        (
            "CREATE TABLE t (x); CREATE INDEX i ON t (x) WHERE json_array(x) != '[{}]';
          INSERT INTO t VALUES (json('{}'))",
            Some("DELETE FROM t WHERE rowid = 1"),
        ),
        (
            "CREATE TABLE t (x, y); CREATE INDEX i ON t (x) WHERE json_array(x) = '[{}]';
          INSERT INTO t VALUES (json('{}'), 1); DELETE FROM t WHERE rowid = 1",
            Some("SELECT y FROM t INDEXED BY i WHERE json_array(x) = '[{}]'"),
        ),
        (
            "CREATE TABLE t (x, y AS (json(substr(json_array(x), 2, 2))));
          INSERT INTO t VALUES (json('{}'))",
            Some("SELECT y FROM t"),
        ),
        (
            "CREATE TABLE t (x, y AS (json_array(x)) STORED, z); CREATE INDEX i ON t (y);
          INSERT INTO t VALUES (json('{}'), 1); UPDATE t SET z = 2",
            None,
        ),
        (
            "CREATE TABLE t (x); CREATE INDEX i ON t (x) WHERE x = true;
          INSERT INTO t VALUES (1); ALTER TABLE t ADD [true]",
            None,
        ),
    ];

    for (schema, failing) in cases {
        let (cluster, db) = start_single_node(schema).await;
        if let Some(sql) = failing {
            let written = db.execute(sql, ()).await;
            assert!(matches!(written, Err(Error::Sql(_))), "{sql}: {written:?}");
            let read = db.query(sql, (), |_| Ok(())).await;
            assert!(
                matches!(read, Err(Error::Sql(_) | Error::Rejected(_))),
                "{sql}: {read:?}"
            );
        }

        let backup = cluster.path().join("backup");
        db.backup(&backup).await.unwrap();
        let mut restored = Cluster::new(1);
        restored.restore(&backup).unwrap();
        let db = restored.start(1, Sqlite::start).await.unwrap();
        db.execute("DROP TABLE t", ()).await.unwrap();
    }
}

#[tokio::test]
async fn index_broken_by_update_or_replace_is_not_treated_as_disk_corruption() {
    let through_itself = "
        CREATE TABLE t (id INTEGER PRIMARY KEY, x UNIQUE, y REFERENCES T ON DELETE SET NULL);
        INSERT INTO t VALUES (1, 1, NULL), (2, 2, 1)";
    let through_a_trigger = "
        CREATE TABLE t (id INTEGER PRIMARY KEY, x UNIQUE, y);
        CREATE TABLE child (id REFERENCES t ON DELETE CASCADE);
        CREATE TRIGGER counts AFTER DELETE ON child BEGIN UPDATE t SET y = y + 1; END;
        INSERT INTO t VALUES (1, 1, 0), (2, 2, 0);
        INSERT INTO child VALUES (1)";

    for schema in [through_itself, through_a_trigger] {
        let (cluster, db) = start_single_node(&format!("{schema}; CREATE INDEX i ON t (y)")).await;
        let replace = "UPDATE OR REPLACE t SET x = 1 WHERE x = 2";
        db.execute(replace, ()).await.unwrap();

        let delete = "DELETE FROM t WHERE id = 2";
        let failed = db.execute(delete, ()).await;
        assert!(matches!(failed, Err(Error::Sql(_))), "{failed:?}");
        db.backup(cluster.path().join("backup")).await.unwrap();

        db.execute("REINDEX t", ()).await.unwrap();
        db.execute(delete, ()).await.unwrap();
    }
}

#[tokio::test]
async fn cached_replies_do_not_count_towards_the_quota() {
    let (_cluster, db) = start_single_node("CREATE TABLE t (x)").await;
    let db = db.quota(100_000);

    db.execute("SELECT zeroblob(500000)", ()).await.unwrap();

    let insert = "INSERT INTO t VALUES (zeroblob(50000))";
    db.execute(insert, ()).await.unwrap();
    assert_limit_error(db.execute(insert, ()).await);
}

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn overlapping_reads_do_not_let_the_wal_grow() {
    let mut cluster = Cluster::new(1);
    // Each snapshot tries a checkpoint too.
    let start = |mut config: raft_sqlite::NodeConfig| {
        config.snapshot_every = 2;
        config.snapshot_tail = 1;
        Sqlite::start(config)
    };
    let db = cluster.start(1, start).await.unwrap();
    db.execute("CREATE TABLE t AS SELECT 1 AS x", ())
        .await
        .unwrap();

    let mut readers = JoinSet::new();
    for millis in [500, 700, 900] {
        let db = db.clone();
        let hold = move |connection: &raft_sqlite::rusqlite::Connection| {
            connection.query_row("SELECT 1 FROM t", [], |_| Ok(()))?;
            std::thread::sleep(Duration::from_millis(millis));
            Ok(())
        };
        readers.spawn(async move { while db.read_local(hold).await.is_ok() {} });
    }

    let wal = cluster.config(1).data_dir.join("database/data.sqlite-wal");
    for n in 0..40 {
        db.timeout(LONG_TIMEOUT)
            .execute(
                "UPDATE t SET x = printf('%.*c', 2000000 + ?1, char(65 + ?1))",
                [n],
            )
            .await
            .unwrap();
        assert!(fs::metadata(&wal).unwrap().len() < 48 << 20);
    }
    assert!(readers.try_join_next().is_none());
}

#[tokio::test]
async fn batch_rollbacks_replay_each_command_at_most_once() {
    static CALLS: AtomicU32 = AtomicU32::new(0);
    let extensions = Extensions::new().function("counted", 1, |context| {
        CALLS.fetch_add(1, Ordering::Relaxed);
        context.get::<i64>(0)
    });
    let mut cluster = Cluster::new(1);
    let start = |config| Sqlite::start_with(config, extensions.clone());
    let db = cluster.start(1, start).await.unwrap().timeout(LONG_TIMEOUT);
    db.migrate(&["CREATE TABLE t (x CHECK (x % 2))"])
        .await
        .unwrap();

    let mut writes = JoinSet::new();
    for n in 0..200 {
        let db = db.clone();
        writes.spawn(async move {
            let inserted = db
                .execute("INSERT OR ROLLBACK INTO t VALUES (counted(?))", [n])
                .await;
            assert_eq!(inserted.is_ok(), n % 2 == 1);
        });
    }
    writes.join_all().await;

    // More than 200 calls show that commands have shared a batch.
    let calls = CALLS.load(Ordering::Relaxed);
    assert!((201..=300).contains(&calls), "{calls}");
    assert_eq!(query_integers(&db, "SELECT count(*) FROM t").await, [100]);
}
