//! The `raft-kv` binary rejects data directories of another kind of state, or of another release.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use raft_core::{Incarnation, NodeId};
use raft_log::{Log, Options};
use raft_node_protocol::StateKind;
use raft_node_replica::wire::{DirectoryIdentity, encode_identity};
use xtask_testing::free_ports::port;

use crate::binary_harness::{assert_fails, assert_fails_with, run, single_node_arguments};
use crate::node_embedded::{self, Counter};
use crate::node_harness::{configs, restore_node, stop_node};

fn contents(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    paths
        .map(|path| (path.clone(), fs::read(path).unwrap()))
        .collect()
}

fn destroy_superblock(dir: &Path) {
    let superblock = dir.join("superblock");
    let length = fs::read(&superblock).unwrap().len();
    fs::write(superblock, vec![0x5a; length]).unwrap();
}

#[track_caller]
fn assert_neither_served_nor_recovered(dir: &Path, reason: &str) {
    let before = contents(dir);
    let out = dir.with_extension("snap");

    assert_fails_with(&single_node_arguments(dir, port()), 3, &[reason]);
    let recover = [
        "recover",
        dir.to_str().unwrap(),
        "--out",
        out.to_str().unwrap(),
    ];
    assert_fails(&recover, 3, &[reason]);
    if reason == format!("holds {}", StateKind::Database) {
        let output_text = String::from_utf8(run(&recover).stderr).unwrap();
        assert!(output_text.contains("database::Import"), "{output_text}");
    }

    assert!(contents(dir) == before, "the directory has changed");
    assert!(!out.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_of_a_custom_state_machine_is_verified_but_not_served_or_recovered() {
    let home = tempfile::tempdir().unwrap();
    let old = configs(home.path(), 1);
    let nodes = node_embedded::start(&old, Counter::default).await;
    let backup = home.path().join("backup");
    nodes[0].propose("+").await.unwrap();
    nodes[0].backup(&backup).await.unwrap();
    stop_node(&nodes[0]).await;
    drop(nodes);

    let mut new = old[0].clone();
    new.data_dir = home.path().join("restored");
    restore_node(&new.clone().into(), &backup);

    for dir in [&old[0].data_dir, &new.data_dir] {
        assert_neither_served_nor_recovered(dir, &format!("holds {}", StateKind::Machine));
        assert!(
            run(&["log", "verify", dir.to_str().unwrap()])
                .status
                .success()
        );
    }
}

#[test]
fn other_state_kinds_are_rejected_without_a_snapshot_and_with_a_corrupt_superblock() {
    for kind in [StateKind::Database, StateKind::Unknown(9)] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("node");
        let identity = DirectoryIdentity {
            node: NodeId(1),
            incarnation: Incarnation(1),
            is_restored: false,
            kind,
        };
        let mut options = Options::new(encode_identity(&identity).to_vec());
        options.segment_bytes = 1 << 20;
        Log::open(&dir, options).unwrap().0.close().unwrap();
        let verify = ["log", "verify", dir.to_str().unwrap()];

        assert_neither_served_nor_recovered(&dir, &format!("holds {kind}"));
        assert_fails(&verify, 3, &[&kind.to_string(), "cannot check"]);

        destroy_superblock(&dir);
        assert_neither_served_nor_recovered(&dir, &format!("holds {kind}"));
        assert_fails(&verify, 3, &[&kind.to_string(), "cannot check"]);
    }
}

#[test]
fn unknown_format_versions_are_rejected_without_a_snapshot_and_with_a_corrupt_superblock() {
    for (version, reason) in [(1, "version 1 is unknown"), (9, "version 9 is unknown")] {
        let home = tempfile::tempdir().unwrap();
        let dir = home.path().join("node");
        let identity = DirectoryIdentity {
            node: NodeId(1),
            incarnation: Incarnation(1),
            is_restored: false,
            kind: StateKind::Store,
        };
        let mut options = Options::new(encode_identity(&identity).to_vec());
        options.identity[0] = version;
        options.segment_bytes = 1 << 20;
        Log::open(&dir, options).unwrap().0.close().unwrap();

        // The reason follows the name at once, so nothing blames corruption or another application.
        assert_neither_served_nor_recovered(
            &dir,
            &format!("node: directory identity: format {reason}"),
        );
        assert_fails(
            &["log", "verify", dir.to_str().unwrap()],
            3,
            &["intact", reason],
        );

        destroy_superblock(&dir);
        assert_neither_served_nor_recovered(&dir, reason);
    }
}
