//! A replay of the log does not silently change acknowledged results.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use raft_node::testing::{Cluster, ClusterError};
use raft_node::{ProblemKind, Replicated, StartError, State};
use serde::{Deserialize, Serialize};

use crate::helpers::{new_cluster, node_by_id, wait_for_some, with_timeout};

/// A balance. With `IS_FIXED`, it rejects overdrafts.
#[derive(Default, Serialize, Deserialize)]
struct Account<const VERSION: u16, const IS_FIXED: bool>(i64);

impl<const VERSION: u16, const IS_FIXED: bool> State for Account<VERSION, IS_FIXED> {
    type Command = i64;
    type Output = bool;
    const VERSION: u16 = VERSION;

    fn apply(&mut self, amount: i64) -> bool {
        let is_rejected = IS_FIXED && self.0 + amount < 0;
        if !is_rejected {
            self.0 += amount;
        }
        !is_rejected
    }
}

type OldNode = Replicated<Account<1, false>>;
type FixedNode<const VERSION: u16> = Replicated<Account<VERSION, true>>;

/// A cluster that has acknowledged an overdraft.
async fn overdrawn_cluster(size: u64) -> (Cluster, Vec<OldNode>) {
    let mut cluster = new_cluster(size).without_snapshots();
    let nodes = cluster.start_all(OldNode::start).await.unwrap();
    nodes[0].apply(100).await.unwrap();
    nodes[0].apply(-130).await.unwrap();
    for node in &nodes {
        assert_eq!(node.read(|account| account.0).await, Ok(-30));
    }
    (cluster, nodes)
}

/// Asserts that a start failed because of changed outputs, and returns the file that the error
/// names.
#[track_caller]
fn assert_rejected<T>(started: Result<T, ClusterError>) -> PathBuf {
    match started.map(drop) {
        Err(ClusterError::Start(StartError::ChangedOutputs { file, .. })) => file,
        other => panic!("the start was not refused: {other:?}"),
    }
}

#[tokio::test]
async fn a_start_that_changes_replayed_outputs_is_rejected_until_the_operator_accepts_it() {
    let (mut cluster, _) = overdrawn_cluster(1).await;

    assert_rejected(cluster.start(1, FixedNode::<1>::start).await);
    assert_rejected(cluster.start(1, FixedNode::<2>::start).await);
    let old = cluster.start(1, OldNode::start).await.unwrap();
    assert_eq!(old.read(|account| account.0).await, Ok(-30));

    let file = assert_rejected(cluster.start(1, FixedNode::<2>::start).await);
    fs::remove_file(file).unwrap();
    let new = cluster.start(1, FixedNode::<2>::start).await.unwrap();
    assert_eq!(new.read(|account| account.0).await, Ok(100));
}

#[tokio::test]
async fn all_nodes_can_downgrade_after_their_upgrade_was_rejected() {
    let (mut cluster, _nodes) = overdrawn_cluster(3).await;

    assert_rejected(cluster.start_all(FixedNode::<2>::start).await);

    for node in cluster.start_all(OldNode::start).await.unwrap() {
        assert_eq!(node.read(|account| account.0).await, Ok(-30));
    }
    cluster.check().await.unwrap();
}

/// The followers learn of the last commit only while they stop.
#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_majority_detects_a_changed_output_of_the_last_command_before_a_shutdown() {
    let mut cluster = new_cluster(3).without_snapshots();
    let nodes = cluster.start_all(OldNode::start).await.unwrap();
    let leader = cluster.leader().await.unwrap();
    node_by_id(&nodes, leader).apply(-30).await.unwrap();
    cluster.stop_all().await;

    let mut rejections = 0;
    for id in 1..=3 {
        let started = cluster
            .start(id, FixedNode::<2>::start_without_waiting)
            .await;
        rejections += u32::from(started.is_err());
        cluster.stop(id).await;
    }
    assert!(rejections >= 2, "only {rejections} refused");
}

#[tokio::test]
async fn a_changed_output_of_the_first_entry_after_a_snapshot_is_detected() {
    const SNAPSHOT: u64 = 67;
    let mut cluster = new_cluster(1);
    cluster.configure(|config| config.snapshot_every = SNAPSHOT);
    let old = cluster.start(1, OldNode::start).await.unwrap();
    while old.status().await.unwrap().applied < SNAPSHOT {
        old.apply(0).await.unwrap();
    }
    wait_for_some(async || (old.status().await.unwrap().first > 1).then_some(())).await;

    // Only the first of these commands has another output after the fix.
    old.apply(-1).await.unwrap();
    for _ in 0..50 {
        old.apply(1).await.unwrap();
    }

    assert_rejected(cluster.start(1, FixedNode::<1>::start).await);
}

/// Copies the files of a running node, as `kill -9` would leave them.
fn copy_files(from: &Path, to: &Path) -> std::io::Result<()> {
    fs::create_dir(to)?;
    for file in fs::read_dir(from)? {
        let file = file?;
        fs::copy(file.path(), to.join(file.file_name()))?;
    }
    Ok(())
}

/// The log of an idle node does not say that its last entry is committed.
#[tokio::test]
async fn a_changed_output_of_the_last_command_is_detected_after_a_kill() {
    let (cluster, _nodes) = overdrawn_cluster(1).await;

    // The outputs reach the file a moment after their commands.
    wait_for_some(async || {
        let mut killed = new_cluster(1);
        copy_files(&cluster.config(1).data_dir, &killed.config(1).data_dir).ok()?;
        let started = killed.start(1, FixedNode::<1>::start).await;
        matches!(
            started,
            Err(ClusterError::Start(StartError::ChangedOutputs { .. }))
        )
        .then_some(())
    })
    .await;
}

#[derive(Default, Serialize, Deserialize)]
struct Clock;

impl State for Clock {
    type Command = ();
    type Output = u64;

    fn apply(&mut self, (): ()) -> u64 {
        static TIME: AtomicU64 = AtomicU64::new(0);
        TIME.fetch_add(1, Ordering::Relaxed)
    }
}

#[tokio::test]
async fn a_changed_output_in_the_same_build_reports_divergence_and_the_node_continues() {
    let mut cluster = new_cluster(1).without_snapshots();
    let node = cluster.start(1, Replicated::<Clock>::start).await.unwrap();
    node.apply(()).await.unwrap();

    let node = cluster.start(1, Replicated::<Clock>::start).await.unwrap();

    let divergence = with_timeout(node.control().diverged()).await.unwrap();
    assert!(
        divergence.to_string().contains("before the restart"),
        "{divergence}"
    );
    let problems = node.status().await.unwrap().problems;
    assert!(
        problems
            .iter()
            .any(|problem| problem.kind == ProblemKind::ReplicaDivergence)
    );
    node.apply(()).await.unwrap();
}
