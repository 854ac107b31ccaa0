//! SQL that would differ between nodes, leave the database, or never end.

use raft_sqlite::{Error, Sqlite};

use crate::helpers::{query_integers, start_single_node};

const SCHEMA: &str = "
    CREATE TABLE t (x);
    CREATE TABLE versions (v DEFAULT (sqlite_version()));
    CREATE TABLE counted (id INTEGER PRIMARY KEY AUTOINCREMENT);
    INSERT INTO t VALUES ('now');
";
const ENDLESS_CTE: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n)";

/// Quotes a path for SQL.
fn sql_literal(path: &std::path::Path) -> String {
    format!("'{}'", path.display().to_string().replace('\'', "''"))
}

#[tokio::test]
async fn writes_that_are_nondeterministic_or_reach_outside_the_database_are_rejected() {
    let (cluster, db) = start_single_node(SCHEMA).await;
    let outside = cluster.path().join("outside");
    let statements = [
        &format!("ATTACH {} AS other", sql_literal(&outside)),
        &format!("ATTACH {} || '' AS other", sql_literal(&outside)),
        &format!("VACUUM INTO {}", sql_literal(&outside)),
        "VACUUM",
        "SELECT load_extension('x')",
        "SELECT fts3_tokenizer('simple')",
        "PRAGMA foreign_keys = OFF",
        "PRAGMA quick_check",
        "BEGIN",
        "COMMIT",
        "ROLLBACK",
        "SAVEPOINT s",
        "COMMIT TRANSACTION raft_sqlite_batch",
        "ANALYZE",
        "ANALYZE sqlite_sequence",
        "EXPLAIN SELECT * FROM t",
        "CREATE TEMP TABLE u (x)",
        "CREATE TABLE temp.u (x)",
        "CREATE TRIGGER temp.u AFTER INSERT ON t BEGIN SELECT 1; END",
        "CREATE VIRTUAL TABLE u USING fts4(x)",
        "DELETE FROM \"RAFT_SQLITE_records\"",
        "CREATE TABLE u (x REFERENCES raft_sqlite_records)",
        "ALTER TABLE t RENAME TO raft_sqlite_t",
        "INSERT INTO t SELECT rootpage FROM sqlite_master",
        "INSERT INTO t SELECT count(*) FROM dbstat",
        "INSERT INTO t SELECT * FROM pragma_page_count",
        "INSERT INTO t VALUES (total_changes())",
        "INSERT INTO t VALUES (fts5_locale('en', 'x'))",
        "INSERT INTO t VALUES (datetime('now', 'LocalTime'))",
        "INSERT INTO t VALUES (strftime('%s', '2020-01-01', 'u' || 'tc'))",
        "INSERT INTO versions DEFAULT VALUES",
    ];

    for sql in statements {
        let executed = db.execute(sql, ()).await;
        assert!(
            matches!(executed, Err(Error::Rejected(_))),
            "{sql}: {executed:?}"
        );
    }
    assert!(!outside.exists());
    assert_eq!(query_integers(&db, "SELECT count(*) FROM t").await, [1]);
}

#[tokio::test]
async fn invalid_sql_fails_the_request_without_stopping_the_node() {
    let (_cluster, db) = start_single_node(SCHEMA).await;
    let statements = [
        "",
        "SELEKT",
        "SELECT 1; DELETE FROM t",
        "DELETE FROM t\0 WHERE 0",
        "SELECT \"misspelled\" FROM t",
        "INSERT INTO counted VALUES ('text')",
        "CREATE INDEX i ON t (date(x))",
        "CREATE INDEX i ON t (x) WHERE random() > 0",
        "ALTER TABLE t ADD COLUMN y AS (date(x))",
        "ALTER TABLE t ADD COLUMN y AS (json(x))",
        &format!("SELECT {}1{}", "(".repeat(100_000), ")".repeat(100_000)),
        &format!("SELECT 1{}", "+1".repeat(100_000)),
    ];

    for sql in statements {
        let executed = db.execute(sql, ()).await;
        assert!(
            matches!(executed, Err(Error::Sql(_))),
            "{sql:.60}: {executed:?}"
        );
    }
    assert_eq!(query_integers(&db, "SELECT count(*) FROM t").await, [1]);
}

#[tokio::test]
async fn endless_or_oversized_statements_fail_with_a_limit_error() {
    let (_cluster, db) = start_single_node(SCHEMA).await;
    let db = db.step_limit(100_000);
    db.execute("INSERT INTO counted VALUES (1)", ())
        .await
        .unwrap();
    let statements = [
        &format!("{ENDLESS_CTE} INSERT INTO t SELECT i FROM n"),
        &format!("CREATE TABLE u AS {ENDLESS_CTE} SELECT i FROM n"),
        &format!("{ENDLESS_CTE} SELECT zeroblob(100000) FROM n"),
        "INSERT INTO t VALUES (zeroblob(9000000))",
        "INSERT INTO t VALUES (randomblob(1e18))",
        "INSERT INTO t VALUES (zeroblob(3000000)) RETURNING x",
        "INSERT INTO t (rowid) VALUES (9223372036854775807), (NULL)",
        "UPDATE t SET rowid = 9223372036854775807",
        "UPDATE sqlite_sequence SET rowid = 9223372036854775807",
    ];

    for sql in statements {
        let executed = db.execute(sql, ()).await;
        assert!(
            matches!(executed, Err(Error::Limit(_))),
            "{sql}: {executed:?}"
        );
    }
    let endless = format!("{ENDLESS_CTE} SELECT max(i) FROM n");
    let queried = db.query(&endless, (), |_| Ok(())).await;
    assert!(matches!(queried, Err(Error::Limit(_))), "{queried:?}");
    assert_eq!(query_integers(&db, "SELECT rowid FROM t").await, [1]);
}

#[tokio::test]
async fn queries_cannot_write_or_read_node_local_tables() {
    let (cluster, db) = start_single_node(SCHEMA).await;
    let outside = cluster.path().join("outside");
    let queries = [
        &format!("ATTACH {} AS other", sql_literal(&outside)),
        &format!("VACUUM INTO {}", sql_literal(&outside)),
        "DELETE FROM t RETURNING x",
        "CREATE TEMP TABLE u (x)",
        "COMMIT",
        "PRAGMA wal_checkpoint",
        "SELECT * FROM raft_sqlite_records",
        "SELECT count(*) FROM RAFT_SQLITE_RECORDS",
        "SELECT load_extension('x')",
    ];

    for sql in queries {
        let queried = db.query(sql, (), |_| Ok(())).await;
        assert!(
            matches!(queried, Err(Error::Rejected(_))),
            "{sql}: {queried:?}"
        );
    }
    assert!(!outside.exists());
    assert_eq!(query_integers(&db, "SELECT count(*) FROM t").await, [1]);
}

#[tokio::test]
async fn writes_cannot_exhaust_the_rowids_of_sqlite_sequence() {
    let (_cluster, db) = start_single_node(SCHEMA).await;
    let insert = "INSERT INTO sqlite_sequence (rowid, name, seq) VALUES (?, 'x', 0)";
    let inserted = db.execute(insert, [i64::MAX - 1]).await;
    assert!(matches!(inserted, Err(Error::Limit(_))), "{inserted:?}");
}

/// If a schema did that, all nodes would report their databases as corrupt at the same time.
#[tokio::test]
async fn database_with_a_hostile_schema_can_still_be_opened_and_scanned() {
    let (mut cluster, db) = start_single_node(SCHEMA).await;
    let statements = [
        "CREATE TABLE checked (a CHECK (load_extension(a)))",
        "CREATE TABLE logged (a CHECK (sqlite_log(1, a)))",
        "ALTER TABLE t ADD large REAL DEFAULT 9007199254740993",
        "ALTER TABLE t ADD truth TEXT DEFAULT true",
        "CREATE INDEX large ON t (large)",
        "UPDATE t SET x = 2",
    ];
    for sql in statements {
        let executed = db.execute(sql, ()).await;
        assert!(!matches!(executed, Err(Error::Node(_))), "{executed:?}");
    }

    let db = cluster.start(1, Sqlite::start).await.unwrap();
    db.timeout(std::time::Duration::from_secs(20))
        .compare_states()
        .await
        .unwrap();
    assert_eq!(query_integers(&db, "SELECT x FROM t").await, [2]);
}
