//! Changes of the schema.

use raft_sqlite::testing::Cluster;
use raft_sqlite::{Constraint, Error, Sqlite};

use crate::helpers::{query_integers, start_single_node};

const FIRST_MIGRATION: &str = "
    CREATE TABLE users (id INTEGER PRIMARY KEY);
    CREATE TABLE posts (user REFERENCES users ON DELETE CASCADE);
    INSERT INTO users VALUES (1);
    INSERT INTO posts VALUES (1);
";
const SECOND_MIGRATION: &str = "INSERT INTO users VALUES (NULL)";

#[tokio::test]
async fn concurrent_migrate_calls_apply_each_migration_once() {
    let mut cluster = Cluster::new(3);
    let nodes = cluster.start_all(Sqlite::start).await.unwrap();

    let migrated = tokio::try_join!(
        nodes[0].migrate(&[FIRST_MIGRATION, SECOND_MIGRATION]),
        nodes[1].migrate(&[FIRST_MIGRATION]),
        nodes[2].migrate(&[FIRST_MIGRATION, SECOND_MIGRATION]),
    );
    migrated.unwrap();
    nodes[1].migrate(&[FIRST_MIGRATION]).await.unwrap();
    assert_eq!(
        query_integers(&nodes[1], "SELECT id FROM users").await,
        [1, 2]
    );

    // If two applications propose different migrations with the same number, one fails.
    let (one, other) = tokio::join!(
        nodes[0].migrate(&[FIRST_MIGRATION, SECOND_MIGRATION, "SELECT 1"]),
        nodes[1].migrate(&[FIRST_MIGRATION, SECOND_MIGRATION, "SELECT 2"]),
    );
    assert_ne!(one.is_ok(), other.is_ok());
    assert!(matches!(
        one.and(other),
        Err(Error::EditedMigration { number: 3 })
    ));
}

#[tokio::test]
async fn an_edited_or_failing_migration_changes_nothing() {
    let (_cluster, db) = start_single_node(FIRST_MIGRATION).await;

    let edited = db
        .migrate(&["CREATE TABLE other (x)", SECOND_MIGRATION])
        .await;
    assert!(matches!(edited, Err(Error::EditedMigration { number: 1 })));

    let failing = format!("{SECOND_MIGRATION}; DROP TABLE missing");
    let error = db.migrate(&[FIRST_MIGRATION, &failing]).await.unwrap_err();
    assert_eq!(error.to_string(), "migration 2: no such table: missing");
    let escaping = db
        .migrate(&[FIRST_MIGRATION, &format!("{SECOND_MIGRATION}; ROLLBACK")])
        .await;
    assert!(matches!(escaping, Err(Error::Rejected(_))));
    let error = db
        .migrate(&[FIRST_MIGRATION, "DELETE FROM users"])
        .await
        .unwrap_err();
    assert_eq!(error.constraint(), Some(Constraint::ForeignKey));

    db.migrate(&[FIRST_MIGRATION, SECOND_MIGRATION])
        .await
        .unwrap();
    assert_eq!(query_integers(&db, "SELECT id FROM users").await, [1, 2]);
}

#[tokio::test]
async fn rebuilding_a_table_keeps_the_rows_that_refer_to_it() {
    let (_cluster, db) = start_single_node(FIRST_MIGRATION).await;
    let rebuild = "
        CREATE TABLE new (id INTEGER PRIMARY KEY, name TEXT NOT NULL);
        INSERT INTO new SELECT id, 'nobody' FROM users;
        DROP TABLE users;
        ALTER TABLE new RENAME TO users;
    ";

    db.migrate(&[FIRST_MIGRATION, rebuild]).await.unwrap();
    assert_eq!(query_integers(&db, "SELECT user FROM posts").await, [1]);

    db.execute("DELETE FROM users", ()).await.unwrap();
    assert!(
        query_integers(&db, "SELECT user FROM posts")
            .await
            .is_empty()
    );
}

#[tokio::test]
async fn changed_line_endings_do_not_count_as_an_edited_migration() {
    let (_cluster, db) = start_single_node(FIRST_MIGRATION).await;
    let checked_out = format!("\u{feff}{}", FIRST_MIGRATION.replace('\n', "\r\n"));

    db.migrate(&[&checked_out, SECOND_MIGRATION]).await.unwrap();

    assert_eq!(query_integers(&db, "SELECT id FROM users").await, [1, 2]);
}

#[tokio::test]
async fn migration_with_begin_and_commit_still_runs_as_one_transaction() {
    let (_cluster, db) = start_single_node(FIRST_MIGRATION).await;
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
        let rejected = db
            .migrate(&[FIRST_MIGRATION, &format!("{script} {end}")])
            .await;
        assert!(
            matches!(rejected, Err(Error::Rejected(_))),
            "{end}: {rejected:?}"
        );
    }
    assert_eq!(query_integers(&db, "PRAGMA user_version").await, [0]);
    db.migrate(&[FIRST_MIGRATION, script]).await.unwrap();

    assert_eq!(query_integers(&db, "PRAGMA user_version").await, [7]);
    assert_eq!(query_integers(&db, "SELECT id FROM users").await, [1, 2]);
    let statistics = "SELECT 1 FROM sqlite_schema WHERE name LIKE 'sqlite_stat%'";
    assert!(query_integers(&db, statistics).await.is_empty());
}
