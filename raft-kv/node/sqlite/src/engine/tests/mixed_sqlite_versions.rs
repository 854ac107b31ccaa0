//! Clusters in which one member claims to have another version of SQLite.

use std::sync::atomic::{AtomicUsize, Ordering};

use raft_node::database::DatabaseHandle;
use raft_node::testing::Cluster;
use raft_node::{NodeConfig, StartError};

use super::*;
use crate::command::encode;
use crate::{Error, Sqlite, member_compatibility};

const OLD_SQLITE_VERSION: &str = "3.1.0";
const MIGRATIONS: [&str; 2] = ["CREATE TABLE a (x)", "CREATE TABLE b (x)"];

/// Counts how often the node opens a database.
async fn start_with_old_sqlite(
    config: NodeConfig,
    opened: &'static AtomicUsize,
) -> Result<DatabaseHandle<Engine>, StartError> {
    let open = |dir: &Path| {
        opened.fetch_add(1, Ordering::Relaxed);
        let mut engine = Engine::open(dir)?;
        engine.writer.sqlite_version = OLD_SQLITE_VERSION;
        Ok(engine)
    };
    let release = member_compatibility::node_release(OLD_SQLITE_VERSION, &Extensions::new());
    let validate = member_compatibility::command_validator(OLD_SQLITE_VERSION, &Extensions::new());
    let node = DatabaseHandle::start_as(release, validate, config, open).await?;
    node.ready().await?;
    Ok(node)
}

#[tokio::test]
async fn new_migration_fails_while_sqlite_versions_differ() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    let mut cluster = Cluster::new(3);
    let db = cluster.start_all(Sqlite::start).await.unwrap().remove(0);
    db.migrate(&MIGRATIONS[..1]).await.unwrap();
    let _ = cluster
        .start(3, |config| start_with_old_sqlite(config, &OPENED))
        .await
        .unwrap();

    let notes = db.control().overview().await.unwrap().notes;
    assert!(
        notes.concat().contains("(SQLite 3.1.0) on node 3"),
        "{notes:?}"
    );
    db.migrate(&MIGRATIONS[..1]).await.unwrap();
    let error = db.migrate(&MIGRATIONS).await.unwrap_err();
    assert!(
        matches!(error, Error::MixedVersions { number: 2, .. }),
        "{error}"
    );
    assert!(error.to_string().contains("node 3 runs"), "{error}");
    assert!(db.execute("INSERT INTO b VALUES (1)", ()).await.is_err());

    let _ = cluster.start(3, Sqlite::start).await.unwrap();
    db.migrate(&MIGRATIONS).await.unwrap();
}

#[tokio::test]
async fn member_with_another_sqlite_version_gets_a_missed_migration_by_snapshot() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    let mut cluster = Cluster::new(3).without_snapshots();
    let db = cluster.start_all(Sqlite::start).await.unwrap().remove(0);
    cluster.stop(3).await;
    db.migrate(&MIGRATIONS).await.unwrap();

    let late = cluster
        .start(3, |config| start_with_old_sqlite(config, &OPENED))
        .await
        .unwrap();

    let applied = late.read(|reader| reader.read(LIMITS, schema::applied_migrations));
    assert_eq!(applied.await.unwrap().unwrap(), MIGRATIONS);
    assert!(OPENED.load(Ordering::Relaxed) > 1, "it has run them itself");
}

#[tokio::test]
async fn a_command_that_no_member_could_apply_stays_out_of_the_log() {
    static OPENED: AtomicUsize = AtomicUsize::new(0);
    let mut cluster = Cluster::new(1);
    let node = cluster
        .start(1, |config| start_with_old_sqlite(config, &OPENED))
        .await
        .unwrap();
    let unknown = Extensions::new().function("one", 0, |_| Ok(1));
    let enable = Command {
        operation: Operation::EnableExtensions(unknown.names()),
        ..command("")
    };

    for foreign in [migration(1, MIGRATIONS[0]), enable] {
        let error = node.propose(encode(&foreign)).await.unwrap_err();
        assert!(error.to_string().contains("the same release"), "{error}");
    }

    node.propose(encode(&command("SELECT 1"))).await.unwrap();
}
