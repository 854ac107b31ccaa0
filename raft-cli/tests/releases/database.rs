//! A `Database` as after a power cut: its last commands are only in the log.
//!
//! The engine is redb. If a new version of redb cannot open these files, keep the old version for
//! this test.

use std::fs;

use raft_node::database::DATABASE_DIR;

use super::fixture::{DATA_DIR, Fixture, copy_tree};
use crate::database::{count, increment, start, stop};

const COMMANDS_BEFORE_SNAPSHOT: u64 = 10;
const COMMANDS_AFTER_SNAPSHOT: u64 = 2;
const COMMANDS_ONLY_IN_LOG: u64 = 3;

pub(super) async fn write_fixture() -> Fixture {
    let fixture = Fixture::empty();
    let database = fixture.path(DATA_DIR).join(DATABASE_DIR);
    let earlier = fixture.path("earlier");

    let node = start(fixture.compacting_config()).await;
    increment(&node, COMMANDS_BEFORE_SNAPSHOT).await;
    fixture.wait_for_data_file(".snap");
    stop(&node).await;

    let node = start(fixture.config(DATA_DIR)).await;
    increment(&node, COMMANDS_AFTER_SNAPSHOT).await;
    stop(&node).await;
    copy_tree(&database, &earlier);

    let node = start(fixture.config(DATA_DIR)).await;
    increment(&node, COMMANDS_ONLY_IN_LOG).await;
    node.backup(fixture.backup_path()).await.unwrap();
    stop(&node).await;

    fs::remove_dir_all(&database).unwrap();
    fs::rename(earlier, database).unwrap();
    fixture
}

pub(super) async fn check_fixture(fixture: &Fixture) {
    let expected = COMMANDS_BEFORE_SNAPSHOT + COMMANDS_AFTER_SNAPSHOT + COMMANDS_ONLY_IN_LOG;
    let restored = fixture.config("restored");
    raft_node::restore(&restored, fixture.backup_path()).unwrap();

    for config in [fixture.config(DATA_DIR), restored] {
        let node = start(config).await;
        assert_eq!(count(&node).await, expected);

        increment(&node, 1).await;
        assert_eq!(count(&node).await, expected + 1);
        // A replay with other outputs than the recorded ones would raise this alarm.
        assert_eq!(node.watch_cluster().borrow().divergence, None);
        stop(&node).await;
    }
}
