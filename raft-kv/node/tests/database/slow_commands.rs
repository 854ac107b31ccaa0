//! A slow database command delays only the requests that depend on it.

use std::time::Duration;

use raft_node::{Exit, NodeInfo};
use tokio::time::sleep;

use super::cluster::{Cluster, count};
use super::faulty_database::ApplyFault;
use crate::helpers::{wait_for_divergence_check_error, with_timeout};

const ELECTION_TIMEOUT: Duration = Duration::from_secs(1);

#[tokio::test]
#[ignore = "runs alone; use cargo xtask test"]
async fn a_command_that_blocks_all_nodes_does_not_delay_commits_local_reads_or_health_checks() {
    let mut cluster = Cluster::new(3).with_ports().without_compaction();
    cluster
        .nodes
        .configure(|config| config.election_timeout = ELECTION_TIMEOUT);
    let mut cluster = cluster.started().await;
    let leader = cluster.leader().await;
    let before = cluster.status(leader).await;
    // The followers are ready only when they have reached each other too.
    #[cfg(feature = "http")]
    for node in 0..3 {
        with_timeout(async { while cluster.http_get(node, "/readyz").await.0 != 200 {} }).await;
    }
    // This test counts entries, and `/health` adds its test write to the log of a new leader.
    sleep(ELECTION_TIMEOUT).await;

    let gates: Vec<_> = cluster
        .faults
        .iter()
        .map(|faults| faults.block_batches())
        .collect();
    let mut commands = Vec::new();
    for number in 1..=4 {
        let node = cluster.node(0).clone();
        commands.push(tokio::spawn(async move { node.propose("n").await }));

        for node in 0..3 {
            cluster
                .wait_until(node, |status| status.commit >= before.last + number)
                .await;
            assert_serves_local_reads(&cluster, node).await;
        }
        sleep(ELECTION_TIMEOUT).await;
    }

    for node in 0..3 {
        let status = cluster.status(node).await;
        assert_eq!((status.term, status.applied), (before.term, before.applied));
        assert_eq!(status.last, before.last + 4, "a command was sent again");
    }

    drop(gates);
    for command in commands {
        cluster.expected_count += 1;
        let output = with_timeout(command).await.unwrap().unwrap();
        assert_eq!(output, cluster.expected_count.to_string());
    }
    cluster.assert_replicas_equal().await;
}

#[cfg(feature = "http")]
#[tokio::test]
async fn a_slow_command_does_not_fail_the_health_check_of_a_new_leader() {
    let mut cluster = Cluster::new(1).with_ports();
    // A single voter leads at once, and counts as a new leader for an election timeout.
    cluster
        .nodes
        .configure(|config| config.election_timeout = 30 * ELECTION_TIMEOUT);
    let mut cluster = cluster.started().await;
    cluster.increment(0).await;
    let last = cluster.status(0).await.last;

    let _gate = cluster.faults[0].block_batches();
    let node = cluster.node(0).clone();
    tokio::spawn(async move { node.propose("n").await });
    cluster.wait_until(0, |status| status.commit > last).await;

    let (code, body) = cluster.http_get(0, "/health").await;
    assert_eq!(code, 200, "{body}");
}

async fn assert_serves_local_reads(cluster: &Cluster, node: usize) {
    let read = cluster.node(node).read_local(count).await;
    assert_eq!(read.unwrap(), cluster.expected_count);

    #[cfg(feature = "http")]
    for path in ["/livez", "/readyz", "/health"] {
        let (code, body) = cluster.http_get(node, path).await;
        assert_eq!(code, 200, "{path}: {body}");
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_blocked_follower_delays_no_command() {
    let mut cluster = Cluster::new(3).started().await;
    let (leader, follower) = cluster.leader_and_follower().await;

    let gate = cluster.faults[follower].block_batches();
    for _ in 0..30 {
        cluster.increment(leader).await;
    }

    drop(gate);
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn the_log_of_a_blocked_follower_stops_growing() {
    let mut cluster = Cluster::new(3).without_compaction();
    cluster
        .nodes
        .configure(|config| config.election_timeout = 3 * ELECTION_TIMEOUT);
    let cluster = cluster.started().await;
    let (leader, follower) = cluster.leader_and_follower().await;
    let before = cluster.status(leader).await.last;

    // Storing these commands would take long.
    for faults in &cluster.faults {
        faults.set_apply_fault(Some(ApplyFault::ForgetsRecords));
    }
    let gate = cluster.faults[follower].block_batches();
    for _ in 0..90 {
        cluster
            .node(leader)
            .propose(vec![7; 1 << 20])
            .await
            .unwrap();
    }
    cluster
        .wait_until(follower, |status| status.last >= before + 64)
        .await;
    let mebibytes = cluster.status(follower).await.last - before;
    assert!(mebibytes <= 80, "{mebibytes}");

    drop(gate);
    cluster.assert_counts().await;
}

#[tokio::test]
async fn a_slow_read_delays_no_command_and_no_other_read() {
    let mut cluster = Cluster::new(1).started().await;
    let (has_begun, begun) = tokio::sync::oneshot::channel();
    let (key, gate) = std::sync::mpsc::channel::<()>();

    let node = cluster.node(0).clone();
    let slow = move |_: &_| {
        has_begun.send(()).unwrap();
        gate.recv().unwrap_err();
        Ok(())
    };
    let read = tokio::spawn(async move { node.read(slow).await });
    with_timeout(begun).await.unwrap();

    cluster.compact(0).await;
    cluster.assert_counts().await;
    drop(key);
    with_timeout(read).await.unwrap().unwrap();
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_is_replaced_while_a_command_blocks_all_nodes() {
    let mut cluster = Cluster::new(3).started().await;
    let (leader, follower) = cluster.leader_and_follower().await;
    let last = cluster.status(leader).await.last;

    let gates: Vec<_> = cluster
        .faults
        .iter()
        .map(|faults| faults.block_batches())
        .collect();
    let node = cluster.node(follower).clone();
    let command = tokio::spawn(async move { node.propose("n").await });
    cluster
        .wait_until(follower, |status| status.commit > last)
        .await;

    cluster.node(leader).stop();
    let has_successor =
        |status: &NodeInfo| status.leader.is_some_and(|id| id.0 != leader as u64 + 1);
    cluster.wait_until(follower, has_successor).await;

    drop(gates);
    assert_eq!(cluster.wait_for_exit(leader).await, Exit::Stopped);
    assert_eq!(with_timeout(command).await.unwrap().unwrap(), "2");
    cluster.expected_count += 1;
    cluster.assert_replicas_equal().await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_divergence_check_behind_a_slow_command_fails_instead_of_using_old_hashes() {
    let cluster = Cluster::new(3).started().await;
    cluster.assert_replicas_equal().await;

    let _gates: Vec<_> = cluster
        .faults
        .iter()
        .map(|faults| faults.block_batches())
        .collect();
    let node = cluster.node(0).timeout(2 * ELECTION_TIMEOUT);
    node.propose("n").await.unwrap_err();

    wait_for_divergence_check_error(node.control(), "could not be compared").await;
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn database_methods_may_block_on_an_async_runtime() {
    let cluster = Cluster::new(3);
    for faults in &cluster.faults {
        faults
            .runtime
            .set(tokio::runtime::Handle::current())
            .unwrap();
    }
    let mut cluster = cluster.started().await;

    cluster.stop(2).await;
    cluster.compact(0).await;
    cluster.start(2).await;

    cluster.increment(2).await;
    cluster.assert_replicas_equal().await;
    cluster.stop_all().await;
}
