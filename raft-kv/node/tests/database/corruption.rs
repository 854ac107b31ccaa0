//! A node keeps its corrupt database as long as no member has an intact one.

use std::sync::atomic::Ordering;

use raft_node::database::Fault;

use super::cluster::{Cluster, count};
use super::faulty_database::{ApplyFault, error_of};
use crate::helpers::{SHORT_TIMEOUT, wait_for_some};

/// Makes a node's database corrupt, and lets a read detect the corruption.
async fn corrupt_database(cluster: &Cluster, node: usize) {
    cluster.faults[node]
        .all_scans_find_corruption
        .store(true, Ordering::Relaxed);
    let corrupt_read = |_: &_| Err::<(), _>(error_of(Fault::Corrupt));
    cluster
        .node(node)
        .read_local(corrupt_read)
        .await
        .unwrap_err();
}

async fn wait_for_problem(cluster: &Cluster, node: usize, text: &str) {
    cluster
        .wait_until(node, |status| status.problems_text().contains(text))
        .await;
}

#[tokio::test]
async fn a_single_corrupt_node_keeps_serving_until_a_command_hits_the_corruption() {
    let mut cluster = Cluster::new(1).started().await;
    corrupt_database(&cluster, 0).await;
    wait_for_problem(&cluster, 0, "stays in use").await;
    cluster.increment(0).await;
    cluster.assert_counts().await;

    cluster.faults[0].set_apply_fault(Some(ApplyFault::Fails(Fault::Corrupt)));
    let node = cluster.node(0).clone();
    let command = tokio::spawn(async move { node.propose("n").await });
    wait_for_problem(&cluster, 0, "only reads").await;

    assert_eq!(cluster.node(0).read_local(count).await.unwrap(), 2);
    assert!(!command.is_finished());
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn members_keep_serving_if_all_databases_are_corrupt_and_recover_when_scans_pass() {
    let mut cluster = Cluster::new(3).without_compaction().started().await;

    // The first node closes its database to install images, which fail their scans.
    let copies = cluster.copies_opened(0);
    corrupt_database(&cluster, 0).await;
    wait_for_some(async || (cluster.copies_opened(0) > copies).then_some(())).await;
    corrupt_database(&cluster, 1).await;
    corrupt_database(&cluster, 2).await;

    for node in 0..3 {
        wait_for_problem(&cluster, node, "stays in use").await;
        cluster.increment(node).await;
    }
    cluster.assert_counts().await;

    for faults in &cluster.faults {
        faults
            .all_scans_find_corruption
            .store(false, Ordering::Relaxed);
    }
    wait_for_some(async || cluster.node(0).compare_states().await.ok()).await;
    for node in 0..3 {
        cluster.wait_until_healthy(node).await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn corrupt_members_are_read_only_while_an_intact_member_is_down() {
    let mut cluster = Cluster::new(3).without_compaction().started().await;
    cluster.stop(2).await;
    corrupt_database(&cluster, 0).await;
    corrupt_database(&cluster, 1).await;

    for node in 0..2 {
        wait_for_problem(&cluster, node, "only reads").await;
        assert_eq!(cluster.node(node).read_local(count).await.unwrap(), 1);
    }
    let with_short_timeout = cluster.node(0).timeout(SHORT_TIMEOUT);
    with_short_timeout.propose("other").await.unwrap_err();

    for faults in &cluster.faults {
        faults
            .all_scans_find_corruption
            .store(false, Ordering::Relaxed);
    }
    cluster.start(2).await;
    for node in 0..2 {
        cluster.wait_until_healthy(node).await;
    }
    cluster.increment(0).await;
    cluster.assert_replicas_equal().await;
}
