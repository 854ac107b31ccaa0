//! Tests of user-defined functions and collations in a cluster.

use std::time::Duration;

use raft_sqlite::testing::Cluster;
use raft_sqlite::{Error, Extensions, NodeConfig, Sqlite, StartError};

use crate::helpers::query_integers;

const MIGRATION: &str = "CREATE TABLE t AS SELECT twice(21) AS x";

async fn start_with_extension(config: NodeConfig) -> Result<Sqlite, StartError> {
    let extensions =
        Extensions::new().function("twice", 1, |context| Ok(2 * context.get::<i64>(0)?));
    Sqlite::start_with(config, extensions).await
}

#[tokio::test]
async fn rolling_upgrade_enables_a_function_and_triggers_a_divergence_check() {
    let mut cluster = Cluster::new(3);
    cluster.configure(|config| config.compare_interval = Duration::from_hours(24));
    cluster.start_all(Sqlite::start).await.unwrap();
    let db = cluster.start(1, start_with_extension).await.unwrap();
    let _ = cluster.start(2, start_with_extension).await.unwrap();

    assert_eq!(query_integers(&db, "SELECT twice(1)").await, [2]);
    let error = db.migrate(&[MIGRATION]).await.unwrap_err();
    assert!(error.to_string().contains("but node 3 runs"), "{error}");
    // After this, no restart is a reason for a scan.
    cluster.compare().await.unwrap();
    assert!(matches!(
        db.execute("SELECT twice(1)", ()).await,
        Err(Error::Sql(_))
    ));
    let mixed_until = db.status().await.unwrap().applied;

    let last = cluster.start(3, start_with_extension).await.unwrap();
    db.execute(MIGRATION, ()).await.unwrap();
    assert_eq!(query_integers(&last, "SELECT x FROM t").await, [42]);

    let compared = async {
        while db.status().await.unwrap().hashed <= Some(mixed_until) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), compared)
        .await
        .unwrap();
}

#[tokio::test]
async fn member_without_an_enabled_function_stops_until_upgraded() {
    let mut cluster = Cluster::new(3).without_snapshots();
    cluster.start_all(Sqlite::start).await.unwrap();
    let _ = cluster.start(1, start_with_extension).await.unwrap();
    let db = cluster.start(2, start_with_extension).await.unwrap();
    cluster.stop(3).await;
    db.migrate(&[MIGRATION]).await.unwrap();

    let old = Sqlite::start_without_waiting(cluster.config(3).clone());
    let exit = old.await.unwrap().ended().await;
    assert!(exit.to_string().contains("the function twice(?)"), "{exit}");

    let late = cluster.start(3, start_with_extension).await.unwrap();
    assert_eq!(query_integers(&late, "SELECT x FROM t").await, [42]);
}
