//! Restarts: a node resumes after the last entry that its database has applied, and rejects a
//! foreign database.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use raft_node::testing::ClusterError;
use raft_node::{DirectoryError, ProblemKind, StartError, StateKind};

use super::cluster::{Cluster, Handle, count};
use super::example;
use super::faulty_database::ApplyFault;
use crate::helpers::{CounterNode, wait_for_some, with_timeout};

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_restarted_node_resumes_without_applying_a_command_twice() {
    let mut cluster = Cluster::new(3).started().await;
    cluster.compact(1).await;
    cluster.assert_counts().await;
    cluster.stop_all().await;

    cluster.start_all().await;
    cluster.increment(2).await;
    cluster.assert_replicas_equal().await;
}

/// Uses a single node, which cannot fetch an image, to show that the log and the database suffice.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn unsynced_database_changes_are_replayed_from_the_log_after_a_power_cut() {
    let mut cluster = Cluster::new(1).started().await;
    for _ in 0..3 {
        cluster.compact(0).await;
        cluster.increment(0).await;
        cluster.cut_power(0).await;
        cluster.start(0).await;
        cluster.assert_counts().await;
    }
    assert_eq!(cluster.copies_opened(0), 1, "only the new database");
}

#[tokio::test]
async fn a_restarted_node_serves_local_reads_only_after_it_has_caught_up() {
    let mut cluster = Cluster::new(2).without_compaction().started().await;
    cluster.increment(0).await;
    cluster.assert_counts().await;
    cluster.stop_all().await;
    fs::remove_dir_all(cluster.database_dir(0)).unwrap();

    cluster.start(0).await;

    // The log need not know that its last entry is committed.
    let impatient = cluster.node(0).timeout(Duration::from_millis(200));
    let error = impatient.read_local(count).await.unwrap_err().to_string();
    assert!(error.contains("not applied"), "{error}");

    cluster.start(1).await;
    assert_eq!(cluster.node(0).read_local(count).await.unwrap(), 2);
}

/// The commands in progress are sent again, and the other nodes may be beyond the log meanwhile.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn power_cuts_of_leaders_under_load_apply_each_command_once() {
    let mut cluster = Cluster::new(3).started().await;
    let is_over = Arc::new(AtomicBool::new(false));
    let clients: Vec<_> = (0..8)
        .map(|_| tokio::spawn(increment_until(cluster.node(0).clone(), is_over.clone())))
        .collect();

    for node in [1, 2, 1, 2] {
        let id = node as u64 + 1;
        // The transfer is rejected until the node has caught up, or if it leads already.
        wait_for_some(async || {
            _ = cluster
                .node(0)
                .control()
                .transfer_leadership(Some(id.into()))
                .await;
            cluster.status(node).await.is_leader().then_some(())
        })
        .await;
        let applied = cluster.status(node).await.applied;
        cluster
            .wait_until(node, |status| status.applied > applied + 20)
            .await;

        cluster.cut_power(node).await;
        cluster.start(node).await;
    }

    is_over.store(true, Ordering::Relaxed);
    let mut outputs = Vec::new();
    for client in clients {
        outputs.extend(with_timeout(client).await.unwrap());
    }
    outputs.sort_unstable();
    cluster.expected_count += outputs.len() as u64;
    assert!(outputs.into_iter().eq(2..=cluster.expected_count));
    cluster.assert_replicas_equal().await;
}

/// Increments the counter until `is_over` is set, and returns the output of each command.
async fn increment_until(node: Handle, is_over: Arc<AtomicBool>) -> Vec<u64> {
    let mut outputs = Vec::new();
    while !is_over.load(Ordering::Relaxed) {
        let output = node.propose("n").await.unwrap();
        outputs.push(str::from_utf8(&output).unwrap().parse().unwrap());
    }
    outputs
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_database_that_is_ahead_of_its_log_waits_for_the_log() {
    let mut cluster = Cluster::new(3).without_compaction().started().await;
    cluster.stop(2).await;
    for _ in 0..5 {
        cluster.increment(0).await;
    }
    cluster.assert_counts().await;
    cluster.stop_all().await;

    fs::copy(cluster.database_file(0), cluster.database_file(2)).unwrap();
    cluster.start(2).await;
    cluster.start(1).await;
    cluster.increment(2).await;
    cluster.assert_replicas_equal().await;
    assert_eq!(cluster.images_made(), 0);
}

#[tokio::test]
async fn the_database_of_another_cluster_is_rejected() {
    let mut ours = Cluster::new(1).started().await;
    let mut theirs = Cluster::new(1).started().await;
    ours.stop(0).await;
    theirs.stop(0).await;

    fs::copy(theirs.database_file(0), ours.database_file(0)).unwrap();
    let rejection = start_error(&mut ours).await;
    assert!(rejection.contains("it belongs to cluster"), "{rejection}");

    // The advice in the error message works.
    assert!(rejection.contains("move the database away"), "{rejection}");
    fs::remove_dir_all(ours.database_dir(0)).unwrap();
    ours.start(0).await;
    ours.assert_counts().await;
}

#[tokio::test]
async fn a_database_whose_log_is_gone_is_rejected() {
    let mut cluster = Cluster::new(1).started().await;
    cluster.stop(0).await;

    let database = fs::read(cluster.database_file(0)).unwrap();
    fs::remove_dir_all(&cluster.config(0).data_dir).unwrap();
    fs::create_dir_all(cluster.database_dir(0)).unwrap();
    fs::write(cluster.database_file(0), database).unwrap();

    let rejection = cluster.try_start::<1>(0).await.unwrap_err().to_string();
    assert!(rejection.contains("holds no log"), "{rejection}");
}

#[tokio::test]
async fn a_database_that_no_node_has_created_is_rejected() {
    let mut cluster = Cluster::new(1).started().await;
    cluster.stop(0).await;
    fs::remove_file(cluster.database_file(0)).unwrap();
    example::open(&cluster.database_dir(0)).unwrap();

    let rejection = start_error(&mut cluster).await;
    assert!(rejection.contains("no node has created"), "{rejection}");
}

#[tokio::test]
async fn a_database_node_rejects_an_in_memory_snapshot_without_deleting_it() {
    let mut cluster = Cluster::new(1);
    let node = cluster.nodes.start(1, CounterNode::start).await.unwrap();
    node.apply(7).await.unwrap();
    cluster.nodes.snapshot().await.unwrap();

    let rejected = cluster.try_start::<1>(0).await.unwrap_err();
    let ClusterError::Start(StartError::Directory(rejected)) = rejected else {
        panic!("{rejected}");
    };
    let DirectoryError::OtherKind { stored, given, .. } = rejected else {
        panic!("{rejected}");
    };
    assert_eq!((stored, given), (StateKind::Machine, StateKind::Database));

    let node = cluster.nodes.start(1, CounterNode::start).await.unwrap();
    assert_eq!(node.read(|state| state.0).await, Ok(7));
}

/// Returns the error with which the first node fails to start. It must name the database directory.
async fn start_error(cluster: &mut Cluster) -> String {
    let rejection = cluster.try_start::<1>(0).await.unwrap_err().to_string();
    let dir = cluster.database_dir(0).display().to_string();
    assert!(rejection.contains(&dir), "{rejection}");
    rejection
}

/// A single node whose database has lost its last commands in a power cut.
async fn node_after_a_power_cut(has_snapshot: bool) -> Cluster {
    let mut cluster = Cluster::new(1);
    if !has_snapshot {
        cluster = cluster.without_compaction();
    }
    let mut cluster = cluster.started().await;
    if has_snapshot {
        cluster.compact(0).await;
        // A snapshot follows every few entries, and must not sync the last command.
        cluster.stop(0).await;
        cluster.nodes.config_mut(1).snapshot_every = u64::MAX;
        cluster.start(0).await;
    }
    cluster.increment(0).await;
    cluster.increment(0).await;
    cluster.cut_power(0).await;
    cluster
}

/// Asserts that the next build does not start, and returns the file that the error names.
async fn assert_changed_outputs(cluster: &mut Cluster) -> PathBuf {
    match cluster.try_start::<2>(0).await.map(drop) {
        Err(ClusterError::Start(StartError::ChangedOutputs { file, .. })) => file,
        other => panic!("the start was not refused: {other:?}"),
    }
}

#[tokio::test]
async fn a_new_build_that_replays_other_outputs_does_not_start_and_changes_nothing() {
    for has_snapshot in [false, true] {
        let mut cluster = node_after_a_power_cut(has_snapshot).await;

        cluster.faults[0].set_apply_fault(Some(ApplyFault::AddsTen));
        assert_changed_outputs(&mut cluster).await;
        assert_changed_outputs(&mut cluster).await;

        cluster.faults[0].set_apply_fault(None);
        cluster.start(0).await;
        cluster.increment(0).await;
    }
}

#[tokio::test]
async fn a_new_build_replays_other_outputs_once_the_operator_accepts_them() {
    let mut cluster = node_after_a_power_cut(false).await;
    cluster.faults[0].set_apply_fault(Some(ApplyFault::AddsTen));

    fs::remove_file(assert_changed_outputs(&mut cluster).await).unwrap();

    let node = cluster.try_start::<2>(0).await.unwrap();
    assert_eq!(node.read(count).await.unwrap(), 10 * cluster.expected_count);
}

#[tokio::test]
async fn a_new_build_that_replays_the_same_outputs_starts() {
    for has_snapshot in [false, true] {
        let mut cluster = node_after_a_power_cut(has_snapshot).await;

        let node = cluster.try_start::<2>(0).await.unwrap();

        let next = cluster.expected_count + 1;
        assert_eq!(node.propose("n").await.unwrap(), next.to_string());
        let problems = node.status().await.unwrap().problems;
        let mut kinds = problems.iter().map(|problem| &problem.kind);
        assert!(
            kinds.all(|kind| *kind == ProblemKind::DiskSlow),
            "{problems:?}"
        );
    }
}

/// There is no other build to return to, so a refusal would keep the cluster down.
#[tokio::test]
async fn the_same_build_starts_with_other_outputs_and_raises_the_alarm() {
    let mut cluster = node_after_a_power_cut(false).await;
    cluster.faults[0].set_apply_fault(Some(ApplyFault::AddsTen));

    cluster.start(0).await;

    let divergence = with_timeout(cluster.node(0).control().diverged()).await;
    assert!(divergence.unwrap().has_different_outputs);
}
