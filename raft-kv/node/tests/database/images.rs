//! Database images: a node that lacks its state fetches one, and otherwise none is made.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_node::database::{Fault, ReadError};
use raft_node_client::{Client, Options};
use raft_node_protocol::Opaque;

use super::cluster::Cluster;
use super::faulty_database::{ApplyFault, BULK_BYTES, error_of};
use crate::helpers::{WAIT_TIMEOUT, wait_for_some};

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn log_compaction_creates_no_database_image_or_extra_files() {
    // With two nodes, each entry is in both logs before it is committed. So neither falls behind.
    let mut cluster = Cluster::new(2).started().await;
    for _ in 0..3 {
        cluster.compact(0).await;
    }
    cluster.assert_replicas_equal().await;
    assert_eq!(cluster.images_made(), 0);

    cluster.stop_all().await;
    for node in 0..2 {
        assert_eq!(fs::read_dir(cluster.database_dir(node)).unwrap().count(), 1);
        assert!(!cluster.database_dir(node).with_extension("staged").exists());
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_behind_the_compacted_log_gets_an_image_that_is_dropped_afterwards() {
    let mut cluster = Cluster::new(3).started().await;
    cluster.stop(2).await;
    cluster.compact(0).await;

    cluster.start(2).await;
    cluster.increment(2).await;
    cluster.assert_replicas_equal().await;
    assert!(cluster.copies_opened(2) > 1);

    let is_dropped = |node: usize| Arc::strong_count(&cluster.faults[node].images) == 1;
    wait_for_some(async || (0..3).all(is_dropped).then_some(())).await;

    // The image is durable, and fits the log.
    cluster.stop(2).await;
    cluster.start(2).await;
    cluster.assert_counts().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_new_member_fetches_a_whole_image_and_an_outdated_member_only_changed_blocks() {
    let mut cluster = Cluster::new(2).started().await;
    cluster.compact(0).await;
    for faults in &cluster.faults {
        faults.measures_images.store(true, Ordering::Relaxed);
    }

    let id = cluster.nodes.add_node();
    let address = cluster.nodes.config(id).listen.clone();
    cluster.faults.push(Arc::default());

    cluster.start(2).await;
    cluster
        .node(0)
        .control()
        .add_member(3, address)
        .await
        .unwrap();
    cluster.assert_replicas_equal().await;
    let sent = take_bytes_sent(&cluster);
    assert!(sent > BULK_BYTES, "{sent}");

    cluster.stop(2).await;
    cluster.compact(0).await;
    cluster.start(2).await;
    cluster.assert_replicas_equal().await;
    let sent = take_bytes_sent(&cluster);
    assert!((1..BULK_BYTES / 2).contains(&sent), "{sent}");
}

fn take_bytes_sent(cluster: &Cluster) -> i64 {
    let nodes = cluster.faults.iter();
    nodes
        .map(|faults| faults.bytes_sent.swap(0, Ordering::Relaxed))
        .sum()
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_database_that_is_deleted_outdated_or_unreadable_at_the_start_is_replaced() {
    let mut cluster = Cluster::new(3).started().await;
    let outdated = cluster.faults[2].synced_content.lock().unwrap().clone();
    cluster.compact(0).await;

    for content in [None, Some(outdated), Some(vec![7; 100_000])] {
        cluster.stop(2).await;
        match content {
            Some(content) => fs::write(cluster.database_file(2), content).unwrap(),
            None => fs::remove_dir_all(cluster.database_dir(2)).unwrap(),
        }

        cluster.start(2).await;
        cluster.assert_counts().await;
        cluster.increment(2).await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
async fn a_single_node_without_its_database_advises_restoring_a_backup() {
    let mut cluster = Cluster::new(1).with_ports().started().await;
    cluster.compact(0).await;
    cluster.stop(0).await;
    fs::remove_dir_all(cluster.database_dir(0)).unwrap();

    cluster.start(0).await;
    cluster
        .wait_until(0, |status| {
            status.problems_text().contains("restore a backup")
        })
        .await;
    #[cfg(feature = "http")]
    assert_eq!(cluster.http_get(0, "/readyz").await.0, 503);

    let with_short_timeout = cluster
        .node(0)
        .timeout(std::time::Duration::from_millis(200));
    let read = with_short_timeout.read_local(|_| Ok(())).await;
    assert!(matches!(read, Err(ReadError::Node(_))), "{read:?}");
}

/// Waits until a node has replaced its database, and continues with the right content.
async fn assert_replaced(cluster: &mut Cluster, node: usize, copies_before: u64) {
    wait_for_some(async || (cluster.copies_opened(node) > copies_before).then_some(())).await;
    cluster.increment(node).await;
    cluster.assert_counts().await;
    cluster.wait_until_healthy(node).await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn corruption_found_by_a_command_is_repaired() {
    let mut cluster = Cluster::new(3).started().await;
    let (leader, follower) = cluster.leader_and_follower().await;

    for node in [follower, leader] {
        let copies = cluster.copies_opened(node);
        cluster.faults[node].set_apply_fault(Some(ApplyFault::Fails(Fault::Corrupt)));
        cluster.increment(leader).await;
        assert_replaced(&mut cluster, node, copies).await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn corruption_found_by_a_read_is_repaired() {
    let mut cluster = Cluster::new(3).started().await;
    let (leader, follower) = cluster.leader_and_follower().await;

    for node in [follower, leader] {
        let copies = cluster.copies_opened(node);
        let corrupt_read = |_: &_| Err::<(), _>(error_of(Fault::Corrupt));
        let read = cluster.node(node).read(corrupt_read).await;
        assert!(matches!(read, Err(ReadError::Database(_))), "{read:?}");
        assert_replaced(&mut cluster, node, copies).await;
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn corruption_found_by_a_scrub_is_reported_and_repaired() {
    let mut cluster = Cluster::new(3).with_ports().started().await;
    let (leader, follower) = cluster.leader_and_follower().await;

    for node in [follower, leader] {
        let copies = cluster.copies_opened(node);
        *cluster.faults[node].scan.lock().unwrap() = Some(Fault::Corrupt);

        let address = cluster.config(node).listen.clone();
        let mut options = Options::default().timeout(WAIT_TIMEOUT);
        options.connect_timeout = WAIT_TIMEOUT;
        let client = Client::<Opaque>::connect([&*address], options).unwrap();
        client.scrub(&address, true).await.unwrap();
        assert_replaced(&mut cluster, node, copies).await;

        let check = async || client.scrub(&address, false).await.unwrap();
        let check =
            wait_for_some(async || check().await.filter(|report| report.has_read_all)).await;
        assert_eq!(
            (check.corrupt_count, check.repaired_count),
            (1, 1),
            "{check:?}"
        );
    }
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn an_image_that_fails_its_scan_is_not_installed() {
    let mut cluster = Cluster::new(3).started().await;
    cluster.stop(2).await;
    cluster.compact(0).await;

    let copies = cluster.copies_opened(2);
    *cluster.faults[2].scan.lock().unwrap() = Some(Fault::Corrupt);
    cluster.start(2).await;
    cluster.assert_replicas_equal().await;
    assert!(cluster.copies_opened(2) >= copies + 2);
}
