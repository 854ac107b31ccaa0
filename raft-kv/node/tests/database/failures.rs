//! Database failures: a node waits if its disk is full, and stops with a reason after other errors.

use std::sync::atomic::Ordering;

use raft_node::database::Fault;
use raft_node::testing::ClusterError;
use raft_node::{Exit, Fatal, NodeInfo};

use super::cluster::Cluster;
use super::faulty_database::ApplyFault;
use crate::helpers::with_timeout;

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_with_a_full_disk_transfers_leadership_and_catches_up_later() {
    let mut cluster = Cluster::new(3)
        .with_ports()
        .without_compaction()
        .started()
        .await;
    let full = cluster.leader().await;
    cluster.faults[full].set_apply_fault(Some(ApplyFault::Fails(Fault::Full)));

    // These commands can only succeed after another node has become the leader.
    cluster.increment(full).await;
    cluster.increment(full).await;
    cluster.wait_until(full, |status| status.has_no_space).await;
    let status = cluster.status(full).await;
    assert!(
        status.problems_text().contains("free some space"),
        "{status:?}"
    );
    #[cfg(feature = "http")]
    assert_eq!(cluster.http_get(full, "/health").await.0, 503);

    cluster.faults[full].set_apply_fault(None);
    cluster.assert_replicas_equal().await;
    cluster.wait_until_healthy(full).await;
    assert_eq!(cluster.images_made(), 0);
}

#[tokio::test]
async fn a_command_waits_while_the_only_disk_is_full() {
    let mut cluster = Cluster::new(1).started().await;
    cluster.faults[0].set_apply_fault(Some(ApplyFault::Fails(Fault::Full)));
    let node = cluster.node(0).clone();
    let waiting = tokio::spawn(async move { node.propose("n").await });
    cluster.wait_until(0, |status| status.has_no_space).await;
    assert!(!waiting.is_finished());

    cluster.faults[0].set_apply_fault(None);
    assert_eq!(with_timeout(waiting).await.unwrap().unwrap(), "2");
    cluster.expected_count += 1;
    cluster.increment(0).await;
}

#[tokio::test]
async fn a_node_that_starts_on_a_full_disk_asks_for_space_and_not_for_a_backup() {
    let mut cluster = Cluster::new(1).started().await;
    let faults = cluster.faults[0].clone();
    cluster.stop(0).await;
    faults.is_too_full_to_open.store(true, Ordering::Relaxed);

    cluster.start(0).await;
    let asks_for_space = |status: &NodeInfo| status.problems_text().contains("free some space");
    cluster.wait_until(0, asks_for_space).await;
    let status = cluster.status(0).await;
    assert!(status.has_no_space, "{status:?}");
    assert!(
        !status.problems_text().contains("restore a backup"),
        "{status:?}"
    );

    faults.is_too_full_to_open.store(false, Ordering::Relaxed);
    cluster.increment(0).await;
    cluster.wait_until(0, |status| !status.has_no_space).await;
}

#[tokio::test]
async fn the_replay_after_a_power_cut_waits_while_the_disk_is_full() {
    let mut cluster = Cluster::new(1).without_compaction().started().await;
    let faults = cluster.faults[0].clone();
    let before_command = faults.synced_content.lock().unwrap().clone();
    cluster.increment(0).await;
    cluster.stop(0).await;
    std::fs::write(cluster.database_file(0), before_command).unwrap();
    faults.set_apply_fault(Some(ApplyFault::Fails(Fault::Full)));

    cluster.start(0).await;
    cluster.wait_until(0, |status| status.has_no_space).await;

    faults.set_apply_fault(None);
    cluster.increment(0).await;
    cluster.wait_until(0, |status| !status.has_no_space).await;
}

#[tokio::test]
async fn a_batch_that_commits_despite_an_error_is_not_applied_again() {
    let mut cluster = Cluster::new(1).started().await;
    cluster.faults[0].set_apply_fault(Some(ApplyFault::CommitsAndFails));
    cluster.increment(0).await;
    cluster.increment(0).await;
    cluster.wait_until_healthy(0).await;
}

#[tokio::test]
async fn a_database_failure_stops_the_node_and_a_restart_resumes() {
    let mut cluster = Cluster::new(1).started().await;
    let failures = [
        (ApplyFault::Panics, "it panicked: a bug in the program"),
        (
            ApplyFault::IgnoresBatch,
            "`apply` has not called `Batch::run`",
        ),
        (ApplyFault::Fails(Fault::Other), "the disk is gone"),
    ];

    for (failure, reason) in failures {
        cluster.faults[0].set_apply_fault(Some(failure));
        cluster.node(0).propose("n").await.unwrap_err();
        let exit = cluster.wait_for_exit(0).await;
        let has_expected_error =
            matches!(&exit, Exit::Fatal(Fatal::Database(why)) if why.contains(reason));
        assert!(has_expected_error, "{exit}");

        // The command was committed.
        cluster.expected_count += 1;
        cluster.faults[0].set_apply_fault(None);
        cluster.start(0).await;
        cluster.increment(0).await;
    }
}

#[tokio::test]
async fn a_database_that_does_not_store_node_records_is_rejected_at_first_start() {
    let mut cluster = Cluster::new(1);
    cluster.faults[0].set_apply_fault(Some(ApplyFault::ForgetsRecords));
    let rejection = cluster.try_start::<1>(0).await.unwrap_err().to_string();
    assert!(
        rejection.contains("has not stored the records"),
        "{rejection}"
    );

    cluster.faults[0].set_apply_fault(None);
    cluster.started().await;
}

#[tokio::test]
async fn a_panic_in_a_read_does_not_stop_the_node() {
    let mut cluster = Cluster::new(1).started().await;
    let node = cluster.node(0).clone();
    let read = tokio::spawn(async move { node.read::<(), _>(|_| panic!("a bug")).await });
    assert!(read.await.unwrap_err().is_panic());

    cluster.increment(0).await;
    cluster.assert_counts().await;
}

#[tokio::test]
async fn cluster_check_detects_an_image_that_cannot_be_restored() {
    let cluster = Cluster::new(1).started().await;
    *cluster.faults[0].image.lock().unwrap() = Some(b"not a database".to_vec());

    let error = cluster.nodes.check().await.unwrap_err();
    assert!(matches!(error, ClusterError::Snapshot { .. }), "{error}");
}

#[tokio::test]
async fn cluster_check_makes_a_follower_install_an_image() {
    let cluster = Cluster::new(3).started().await;
    let before = [0, 1, 2].map(|node| cluster.copies_opened(node));

    cluster.nodes.check().await.unwrap();

    // The leader opens a copy too, to verify its backup.
    let has_opened_one = |node: &usize| cluster.copies_opened(*node) > before[*node];
    assert!((0..3).filter(has_opened_one).count() >= 2);
    cluster.assert_counts().await;
}
