//! A node keeps its corrupt database as long as no member has an intact one.

use std::sync::atomic::Ordering;

use raft_node::database::Fault;

use super::cluster::{Cluster, count};
use super::faulty::{Apply, error_of};
use crate::nodes::{SHORT_TIMEOUT, found};

/// Makes a node's database corrupt, and lets a read detect the corruption.
async fn damage(cluster: &Cluster, node: usize) {
    cluster.faults[node]
        .stays_damaged
        .store(true, Ordering::Relaxed);
    let damaged = |_: &_| Err::<(), _>(error_of(Fault::Damaged));
    cluster.node(node).read_local(damaged).await.unwrap_err();
}

async fn until_it_says(cluster: &Cluster, node: usize, text: &str) {
    cluster
        .until(node, |status| status.problems_text().contains(text))
        .await;
}

#[tokio::test]
async fn a_single_node_goes_on_until_a_command_meets_the_damage() {
    let mut cluster = Cluster::new(1).started().await;
    damage(&cluster, 0).await;
    until_it_says(&cluster, 0, "stays in use").await;
    cluster.increment(0).await;
    cluster.assert_counts().await;

    cluster.faults[0].set_apply(Some(Apply::Fails(Fault::Damaged)));
    let node = cluster.node(0).clone();
    let command = tokio::spawn(async move { node.propose("n").await });
    until_it_says(&cluster, 0, "only reads").await;

    assert_eq!(cluster.node(0).read_local(count).await.unwrap(), 2);
    assert!(!command.is_finished());
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn members_that_are_all_damaged_go_on_and_notice_the_end_of_the_damage() {
    let mut cluster = Cluster::new(3).without_compaction().started().await;

    // The first node closes its database to install images, which fail their scans.
    let copies = cluster.copies_opened(0);
    damage(&cluster, 0).await;
    found(async || (cluster.copies_opened(0) > copies).then_some(())).await;
    damage(&cluster, 1).await;
    damage(&cluster, 2).await;

    for node in 0..3 {
        until_it_says(&cluster, node, "stays in use").await;
        cluster.increment(node).await;
    }
    cluster.assert_counts().await;

    for faults in &cluster.faults {
        faults.stays_damaged.store(false, Ordering::Relaxed);
    }
    found(async || cluster.node(0).compare_states().await.ok()).await;
    for node in 0..3 {
        cluster.until_well(node).await;
    }
    cluster.assert_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn damaged_members_only_read_while_an_intact_one_is_down() {
    let mut cluster = Cluster::new(3).without_compaction().started().await;
    cluster.stop(2).await;
    damage(&cluster, 0).await;
    damage(&cluster, 1).await;

    for node in 0..2 {
        until_it_says(&cluster, node, "only reads").await;
        assert_eq!(cluster.node(node).read_local(count).await.unwrap(), 1);
    }
    let hasty = cluster.node(0).timeout(SHORT_TIMEOUT);
    hasty.propose("other").await.unwrap_err();

    for faults in &cluster.faults {
        faults.stays_damaged.store(false, Ordering::Relaxed);
    }
    cluster.start(2).await;
    for node in 0..2 {
        cluster.until_well(node).await;
    }
    cluster.increment(0).await;
    cluster.assert_equal().await;
}
