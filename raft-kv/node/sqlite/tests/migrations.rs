//! Changes of the schema.

use raft_sqlite::testing::Cluster;
use raft_sqlite::{Constraint, Error, Sqlite};

use crate::nodes::{numbers, single};

const FIRST: &str = "
    CREATE TABLE users (id INTEGER PRIMARY KEY);
    CREATE TABLE posts (user REFERENCES users ON DELETE CASCADE);
    INSERT INTO users VALUES (1);
    INSERT INTO posts VALUES (1);
";
const SECOND: &str = "INSERT INTO users VALUES (NULL)";

#[tokio::test]
async fn all_nodes_migrate_at_once_with_old_and_new_lists() {
    let mut cluster = Cluster::new(3);
    let nodes = cluster.start_all(Sqlite::start).await.unwrap();

    let migrated = tokio::try_join!(
        nodes[0].migrate(&[FIRST, SECOND]),
        nodes[1].migrate(&[FIRST]),
        nodes[2].migrate(&[FIRST, SECOND]),
    );
    migrated.unwrap();
    nodes[1].migrate(&[FIRST]).await.unwrap();
    assert_eq!(numbers(&nodes[1], "SELECT id FROM users").await, [1, 2]);

    // If two applications propose different migrations with the same number, one fails.
    let (one, other) = tokio::join!(
        nodes[0].migrate(&[FIRST, SECOND, "SELECT 1"]),
        nodes[1].migrate(&[FIRST, SECOND, "SELECT 2"]),
    );
    assert_ne!(one.is_ok(), other.is_ok());
    assert!(matches!(
        one.and(other),
        Err(Error::EditedMigration { number: 3 })
    ));
}

#[tokio::test]
async fn an_edited_or_failing_migration_changes_nothing() {
    let (_cluster, db) = single(FIRST).await;

    let edited = db.migrate(&["CREATE TABLE other (x)", SECOND]).await;
    assert!(matches!(edited, Err(Error::EditedMigration { number: 1 })));

    let failing = format!("{SECOND}; DROP TABLE missing");
    let error = db.migrate(&[FIRST, &failing]).await.unwrap_err();
    assert_eq!(error.to_string(), "migration 2: no such table: missing");
    let escaping = db.migrate(&[FIRST, &format!("{SECOND}; ROLLBACK")]).await;
    assert!(matches!(escaping, Err(Error::Refused(_))));
    let error = db.migrate(&[FIRST, "DELETE FROM users"]).await.unwrap_err();
    assert_eq!(error.constraint(), Some(Constraint::ForeignKey));

    db.migrate(&[FIRST, SECOND]).await.unwrap();
    assert_eq!(numbers(&db, "SELECT id FROM users").await, [1, 2]);
}

#[tokio::test]
async fn rebuilding_a_table_keeps_the_rows_that_refer_to_it() {
    let (_cluster, db) = single(FIRST).await;
    let rebuild = "
        CREATE TABLE new (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
        INSERT INTO new SELECT id, 'nobody' FROM users;
        DROP TABLE users;
        ALTER TABLE new RENAME TO users;
    ";

    db.migrate(&[FIRST, rebuild]).await.unwrap();
    assert_eq!(numbers(&db, "SELECT user FROM posts").await, [1]);

    db.execute("DELETE FROM users", ()).await.unwrap();
    assert!(numbers(&db, "SELECT user FROM posts").await.is_empty());
}

#[tokio::test]
async fn line_ends_do_not_make_a_migration_edited() {
    let (_cluster, db) = single(FIRST).await;
    let checked_out = format!("\u{feff}{}", FIRST.replace('\n', "\r\n"));

    db.migrate(&[&checked_out, SECOND]).await.unwrap();

    assert_eq!(numbers(&db, "SELECT id FROM users").await, [1, 2]);
}

#[tokio::test]
async fn a_script_for_plain_sqlite_is_still_one_transaction() {
    let (_cluster, db) = single(FIRST).await;
    let script = "
        PRAGMA FOREIGN_KEYS = OFF; -- See sqlite_master.
        PRAGMA journal_mode = DELETE;
        BEGIN IMMEDIATE;
        CREATE TEMPORARY TABLE saved AS SELECT id + 1 FROM users;
        INSERT INTO users SELECT * FROM saved;
        PRAGMA foreign_key_check;
        COMMIT;;
        /* Tidy up. */ ANALYZE;
        VACUUM;
        PRAGMA user_version = 7;
        PRAGMA foreign_keys = ON;
    ";

    for end in [
        "ROLLBACK",
        "VACUUM INTO 'x'",
        "PRAGMA writable_schema = ON",
        "SELECT '--' FROM dbstat",
    ] {
        let refused = db.migrate(&[FIRST, &format!("{script} {end}")]).await;
        assert!(
            matches!(refused, Err(Error::Refused(_))),
            "{end}: {refused:?}"
        );
    }
    assert_eq!(numbers(&db, "PRAGMA user_version").await, [0]);
    db.migrate(&[FIRST, script]).await.unwrap();

    assert_eq!(numbers(&db, "PRAGMA user_version").await, [7]);
    assert_eq!(numbers(&db, "SELECT id FROM users").await, [1, 2]);
    let statistics = "SELECT 1 FROM sqlite_schema WHERE name LIKE 'sqlite_stat%'";
    assert!(numbers(&db, statistics).await.is_empty());
}
