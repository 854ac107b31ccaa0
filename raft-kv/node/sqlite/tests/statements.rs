//! Statements, transactions and queries.

use raft_sqlite::rusqlite::named_params;
use raft_sqlite::rusqlite::types::Value;
use raft_sqlite::{Constraint, Error, Params, Statement};

use crate::helpers::{query_integers, start_single_node};

const BANK_SCHEMA: &str = "
    CREATE TABLE accounts (
        id INTEGER PRIMARY KEY,
        name TEXT NOT NULL UNIQUE,
        balance INTEGER CHECK (balance >= 0)
    ) STRICT;
    CREATE TABLE cards (account REFERENCES accounts);
    CREATE TABLE loans (account REFERENCES accounts DEFERRABLE INITIALLY DEFERRED);
    CREATE TRIGGER keep BEFORE DELETE ON accounts BEGIN SELECT RAISE(ROLLBACK, 'keep it'); END;
    INSERT INTO accounts VALUES (1, 'ann', 10), (2, 'bob', 0);
";

#[tokio::test]
async fn values_of_all_types_round_trip_through_writes_and_queries() {
    let (_cluster, db) = start_single_node("CREATE TABLE t (a, b, c, d, e)").await;

    let insert = "INSERT INTO t VALUES (?, ?, ?, ?, :last) RETURNING b AS text, a";
    let values = (7, "sieben", 0.5, vec![0_u8, 255], None::<i64>);
    let inserted = db.execute(insert, values).await.unwrap();
    assert_eq!((inserted.rows_affected, inserted.last_insert_rowid), (1, 1));
    let row = &inserted.rows[0];
    assert_eq!(row.get::<String>("TEXT").unwrap(), "sieben");
    assert_eq!(row.get::<i64>(1).unwrap(), 7);
    assert!(matches!(row.get::<i64>(0), Err(Error::Conversion(_))));
    assert!(matches!(row.get::<i64>(2), Err(Error::Conversion(_))));

    let created = db.execute("CREATE INDEX a ON t (a)", ()).await.unwrap();
    assert_eq!((created.rows_affected, created.last_insert_rowid), (0, 0));

    let select = "SELECT c, d, e FROM t WHERE a = ?";
    let found: (f64, Vec<u8>, Value) = db
        .query_one(select, [7], |row| row.try_into())
        .await
        .unwrap();
    assert_eq!(found, (0.5, vec![0, 255], Value::Null));
    let local = db.query_local(select, [7], |row| row.get::<_, f64>("c"));
    assert_eq!(local.await.unwrap(), [0.5]);

    let none = db.query_optional(select, [8], |_| Ok(())).await;
    assert_eq!(none.unwrap(), None);
    let none = db.query_one(select, [8], |_| Ok(())).await;
    assert!(matches!(none, Err(Error::NoRows)));
    let mistyped = db.query(select, [7], |row| row.get::<_, String>(0)).await;
    assert!(matches!(mistyped, Err(Error::Conversion(_))));
    let too_many = db.execute(select, [1, 2, 3]).await.unwrap_err();
    assert!(too_many.to_string().contains("has got 3"), "{too_many}");
}

#[tokio::test]
async fn constraint_errors_report_the_kind_of_constraint() {
    let (_cluster, db) = start_single_node(BANK_SCHEMA).await;
    let cases = [
        ("UPDATE accounts SET name = 'ann'", Constraint::Unique),
        ("UPDATE accounts SET id = 1", Constraint::Unique),
        ("UPDATE accounts SET name = NULL", Constraint::NotNull),
        ("UPDATE accounts SET balance = -1", Constraint::Check),
        ("UPDATE accounts SET balance = 'x'", Constraint::Other),
        ("INSERT INTO cards VALUES (3)", Constraint::ForeignKey),
        ("INSERT INTO loans VALUES (3)", Constraint::ForeignKey),
        ("DELETE FROM accounts", Constraint::Trigger),
    ];

    for (sql, kind) in cases {
        let error = db.execute(sql, ()).await.unwrap_err();
        assert_eq!(error.constraint(), Some(kind), "{sql}: {error}");
    }
}

#[tokio::test]
async fn a_transaction_does_all_or_nothing() {
    let (_cluster, db) = start_single_node(BANK_SCHEMA).await;
    let transfer = |amount: i64| {
        let add = "UPDATE accounts SET balance = balance + ? WHERE id = 2";
        let take = "UPDATE accounts SET balance = balance - ?1 WHERE id = 1 AND balance >= ?1";
        db.transaction([
            Statement::new("SELECT 1 FROM accounts WHERE id = 2", ()).expect_rows(1),
            Statement::new(add, [amount]),
            Statement::new(take, [amount]).expect_rows(1),
        ])
    };

    transfer(6).await.unwrap();
    let error = transfer(6).await.unwrap_err();
    assert!(matches!(
        error,
        Error::UnexpectedRows {
            index: 2,
            expected: 1,
            found: 0
        }
    ));
    assert_eq!(
        query_integers(&db, "SELECT balance FROM accounts").await,
        [4, 6]
    );

    // A deferred key may be violated in between, and statements see the rowids of earlier ones.
    let opened = db.transaction([
        Statement::new("INSERT INTO loans VALUES (3)", ()),
        Statement::new("INSERT INTO accounts (name) VALUES ('eve')", ()),
        Statement::new("INSERT INTO cards VALUES (last_insert_rowid())", ()),
    ]);
    assert_eq!(opened.await.unwrap().len(), 3);
    assert_eq!(query_integers(&db, "SELECT * FROM cards").await, [3]);
}

#[tokio::test]
async fn ordinary_sql_is_allowed() {
    let (_cluster, db) =
        start_single_node("CREATE TABLE t (id INTEGER PRIMARY KEY AUTOINCREMENT) STRICT").await;
    let statements = [
        "INSERT INTO t SELECT value FROM json_each('[1, 2]')",
        "INSERT INTO t VALUES (1) ON CONFLICT DO UPDATE SET id = 3; -- a comment",
        "ALTER TABLE t ADD COLUMN x INTEGER DEFAULT 1 CHECK (x > 0)",
        "ALTER TABLE t ADD COLUMN y INTEGER AS (x + 1)",
        "ALTER TABLE t RENAME COLUMN x TO z",
        "CREATE INDEX i ON t (abs(z))",
        "CREATE VIEW v AS SELECT * FROM t",
        "ALTER TABLE t RENAME TO u",
        "ALTER TABLE u DROP COLUMN y",
        "REINDEX",
        "DROP INDEX i",
        "CREATE TABLE copy AS SELECT * FROM v",
        "DROP VIEW v",
        "DELETE FROM sqlite_sequence",
        "DROP TABLE u",
    ];
    for sql in statements {
        let executed = db.execute(sql, ()).await;
        assert!(executed.is_ok(), "{sql}: {executed:?}");
    }

    assert_eq!(query_integers(&db, "SELECT id FROM copy").await, [2, 3]);
    assert_eq!(query_integers(&db, "PRAGMA table_info(copy)").await, [0, 1]);
    let columns = "SELECT cid FROM pragma_table_info('copy')";
    assert_eq!(query_integers(&db, columns).await, [0, 1]);
    assert_eq!(
        query_integers(&db, "SELECT value FROM json_each('[5]')").await,
        [5]
    );
}

#[tokio::test]
async fn parameters_bind_by_name() {
    let (_cluster, db) = start_single_node("CREATE TABLE t (a$b, [:c], d)").await;
    let insert = "INSERT INTO t (a$b, [:c], d) -- :no?
                  VALUES (:a - @b, /* $no */ :a, 'it''s :no' || $é)";
    let params = || Params::new().named("$é", "!").named("@b", 1);

    db.execute(insert, params().named(":a", 10)).await.unwrap();
    let select = "SELECT * FROM t WHERE \":c\" = :c";
    let row = db.query_one(select, named_params! {":c": 10}, |row| row.try_into());
    assert_eq!(row.await.ok(), Some((9, 10, "it's :no!".to_owned())));

    let wrong = [
        params(),
        params().with(10),
        params().named(":a", 1).named(":a", 2),
        params().named(":a", 1).named(":no", 2),
    ];
    for params in wrong {
        assert!(matches!(
            db.execute(insert, params).await,
            Err(Error::Sql(_))
        ));
    }
}

#[tokio::test]
async fn schema_change_reports_zero_affected_rows() {
    let (_cluster, db) = start_single_node("CREATE TABLE t (a)").await;

    // FTS5 inserts rows into its own tables.
    let created = db.execute("CREATE VIRTUAL TABLE f USING fts5(x)", ()).await;

    assert_eq!(created.unwrap().rows_affected, 0);
}
