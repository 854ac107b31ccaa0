//! Disks that hang or fail, on each thread of a node.

mod cluster;

use std::time::Duration;

use raft_kv::client::raw;
use raft_kv_api::Admin;

use crate::binary_harness::WAIT_TIMEOUT;
use crate::http::get;
use crate::node_harness::{wait_until, with_timeout};
use cluster::{Cluster, HANGS, IO_ERROR, NO_SPACE, VALUE};

/// A snapshot interval, in entries, that no test reaches.
const NO_SNAPSHOTS: u64 = 1_000_000;
const MIB: usize = 1 << 20;
const STEP_DOWN_LOG_LINE: &str = "without any progress; stepping down as leader";
const STILL_LEADING_LOG_LINE: &str = "still leading, because no healthier voter can take over";
const HANGING_METRIC: &str = "raft_kv_disk_hanging_seconds ";

/// Lets a call hang on the leader, and returns its id.
async fn hang_leader(cluster: &Cluster, call: &str, name: &str) -> u8 {
    let leader = cluster.leader().await;
    cluster.inject(leader, call, name, HANGS);
    leader
}

/// Checks that a leader has stepped down because of this wait, and that the cluster works.
async fn assert_leader_replaced(cluster: &Cluster, old: u8, wait: &str) {
    cluster.nodes.wait_for_log_line(old, STEP_DOWN_LOG_LINE);
    cluster.write(1, 1).await;
    assert_ne!(cluster.leader().await, old);
    cluster
        .wait_for_fault_report(old, wait, HANGING_METRIC)
        .await;
}

/// Without a write, no node would notice these disks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn health_checks_find_hanging_disks_in_an_idle_cluster() {
    let cluster = Cluster::start_with_value(3, NO_SNAPSHOTS).await;
    let leader = cluster.leader().await;
    let address = &cluster.nodes.address(leader);
    let tolerates = |count| {
        let line = format!("\nraft_kv_failure_tolerance {count}\n");
        get(address, "/metrics").body.contains(&line)
    };
    wait_until(async || tolerates(1)).await;

    cluster.inject(leader % 3 + 1, "sync", ".seg", HANGS);
    wait_until(async || tolerates(0)).await;
    cluster.wait_until_healthy(leader).await;

    cluster.inject((leader + 1) % 3 + 1, "sync", ".seg", HANGS);
    wait_until(async || get(address, "/health").body.contains("test write")).await;
    cluster.client.confirm_quorum().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_idle_leader_tests_the_remaining_voters_before_a_removal() {
    let cluster = Cluster::start_with_value(3, NO_SNAPSHOTS).await;
    let leader = cluster.leader().await;
    let written = cluster.client.confirm_commit().await.unwrap();
    wait_until(async || {
        let overview = raw::overview(&cluster.client).await;
        overview.member_problems(written).is_empty()
    })
    .await;

    let hanging = leader % 3 + 1;
    cluster.inject(hanging, "sync", ".seg", HANGS);
    let id = u64::from(hanging % 3 + 1);
    let client = cluster.client.timeout(Duration::from_secs(5));
    let removal = raw::admin(&client, Admin::RemoveMember { id, force: false }).await;

    let error = removal.unwrap_err().to_string();
    assert!(
        error.contains(&format!("node {hanging} does not keep up")),
        "{error}"
    );
    cluster.write(1, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_a_write_to_its_log_hangs() {
    let cluster = Cluster::start_with_value(3, NO_SNAPSHOTS).await;
    let old = hang_leader(&cluster, "sync", ".seg").await;
    cluster.write(1, 1).await;
    assert_leader_replaced(&cluster, old, "waits to sync").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_it_cannot_load_a_value_for_a_command() {
    let cluster = Cluster::start_with_evicted_value(3).await;
    let old = hang_leader(&cluster, "read", "data-").await;
    let put = cluster.client.put("k", "new").previous().await.unwrap();
    assert_eq!(put.previous.unwrap().value, VALUE[..]);
    assert_leader_replaced(&cluster, old, "thread state-read waits to read").await;

    cluster.heal(old);
    cluster.wait_until_healthy(old).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_it_cannot_read_a_value_for_a_client() {
    let cluster = Cluster::start_with_evicted_value(3).await;
    let old = hang_leader(&cluster, "read", "data-").await;
    let found = cluster.client.get("k").await.unwrap();
    assert_eq!(found.kv.unwrap().value, VALUE[..]);
    assert_leader_replaced(&cluster, old, "waits to read").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_it_cannot_read_an_old_revision() {
    let cluster = Cluster::start_with_value(3, NO_SNAPSHOTS).await;
    let revision = cluster.client.put("other", "old").await.unwrap().revision;
    // More than the history keeps in memory.
    cluster.write(20, MIB).await;
    let old = hang_leader(&cluster, "read", "history-").await;

    let found = cluster.client.get("other").at(revision).await.unwrap();
    assert_eq!(found.kv.unwrap().value, "old");
    assert_leader_replaced(&cluster, old, "/history-").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_it_cannot_read_its_log_for_a_follower() {
    let mut cluster = Cluster::start_with_value(3, NO_SNAPSHOTS).await;
    let follower = cluster.kill_follower().await;
    // More than the log keeps in memory.
    cluster.write(10, MIB).await;
    let old = hang_leader(&cluster, "read", ".seg").await;
    cluster.start(follower);
    assert_leader_replaced(&cluster, old, "thread log-reader waits to read").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_it_cannot_read_a_snapshot_for_a_follower() {
    let (mut cluster, follower) = with_follower_far_behind().await;
    let old = hang_leader(&cluster, "read", "data-").await;
    let other = 6 - old - follower;
    cluster.inject(other, "read", "data-", IO_ERROR);

    cluster.start(follower);
    assert_leader_replaced(&cluster, old, "waits to read").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_fetches_the_items_of_a_snapshot_from_another_follower() {
    let (mut cluster, follower) = with_follower_far_behind().await;
    let leader = cluster.leader().await;
    cluster.inject(leader, "read", "data-", IO_ERROR);

    cluster.start(follower);
    cluster
        .nodes
        .wait_for_log_line(follower, "snapshot installed");
}

/// A cluster with a follower that is down, and will need a snapshot.
async fn with_follower_far_behind() -> (Cluster, u8) {
    let mut cluster = Cluster::start_with_value(3, 20).await;
    let follower = cluster.kill_follower().await;
    let last = cluster.status(cluster.leader().await).await.last;
    while cluster.status(cluster.leader().await).await.first <= last + 1 {
        cluster.write(5, 20_000).await;
    }
    (cluster, follower)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_read_that_hangs_on_all_voters_causes_no_election() {
    for count in [1, 3] {
        let cluster = Cluster::start_with_evicted_value(count).await;
        let leader = cluster.leader().await;
        (1..=count).for_each(|id| cluster.inject(id, "read", "data-", HANGS));
        let client = cluster.client.clone();
        let put = tokio::spawn(async move { client.put("k", "new").previous().await });

        cluster
            .nodes
            .wait_for_log_line(leader, STILL_LEADING_LOG_LINE);
        cluster
            .wait_for_fault_report(leader, "thread state-read", HANGING_METRIC)
            .await;
        assert!(cluster.status(leader).await.is_leader());

        (1..=count).for_each(|id| cluster.heal(id));
        let put = with_timeout(put).await.unwrap().unwrap();
        assert_eq!(put.previous.unwrap().value, VALUE[..]);
    }
}

/// Followers read nothing for a get, so the first leader cannot know better.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_get_that_hangs_on_two_leaders_in_a_row_does_not_depose_the_second() {
    let cluster = Cluster::start_with_evicted_value(3).await;
    let get = || {
        let client = cluster.client.clone();
        tokio::spawn(async move { client.get("k").await })
    };

    let first = hang_leader(&cluster, "read", "data-").await;
    let waiting = get();
    assert_leader_replaced(&cluster, first, "waits to read").await;
    waiting.abort();

    let second = hang_leader(&cluster, "read", "data-").await;
    let waiting = get();
    cluster
        .nodes
        .wait_for_log_line(second, STILL_LEADING_LOG_LINE);
    assert!(cluster.status(second).await.is_leader());
    waiting.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_steps_down_if_many_changes_wait_for_a_history_file() {
    let cluster = Cluster::start_with_value(3, NO_SNAPSHOTS).await;
    let old = hang_leader(&cluster, "write", "history-").await;
    // The newest 16 MiB are part of the state, and 32 MiB may wait.
    cluster.write(52, MIB).await;
    assert_leader_replaced(&cluster, old, "thread state-write waits to write").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_checkpoint_that_hangs_is_reported_and_deposes_only_a_leader_with_a_backlog() {
    let cluster = Cluster::start_with_value(3, 20).await;
    let leader = hang_leader(&cluster, "write", "data-").await;
    cluster.write(20, 1).await;
    cluster
        .wait_for_fault_report(leader, "thread snapshot-take", HANGING_METRIC)
        .await;
    cluster.write(1, 1).await;
    assert_eq!(cluster.leader().await, leader);

    cluster.write(130, MIB).await;
    assert_leader_replaced(&cluster, leader, "thread snapshot-take").await;
}

/// A failed sync must not be retried, because the retry could succeed without the data.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_stops_if_the_sync_of_any_file_fails() {
    for name in ["data-", "history-", ".snap", "members"] {
        let mut cluster = Cluster::new(1, 20);
        cluster.inject(1, "sync", name, IO_ERROR);
        cluster.start(1);
        let client = cluster.client.clone();
        let writes =
            tokio::spawn(async move { while client.put("k", vec![0; 100_000]).await.is_ok() {} });

        let why = cluster
            .nodes
            .wait_for_log_line(1, "a sync failed, so this node stopped");
        assert!(why.contains(name), "{why}");
        let node = cluster.nodes.local.node(1).unwrap();
        assert_eq!(node.wait(WAIT_TIMEOUT).unwrap().code(), Some(1));
        writes.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_write_failure_is_reported_until_the_file_can_be_written_again() {
    for (name, words, task) in [
        ("data-", "cannot take a snapshot", "snapshot"),
        ("history-", "cannot save the history", "state"),
    ] {
        let cluster = Cluster::start_with_value(1, 20).await;
        cluster.inject(1, "write", name, IO_ERROR);
        cluster.write(20, 100_000).await;
        cluster
            .wait_for_fault_report(1, words, &failing_task_metric(task))
            .await;
        cluster.heal(1);
        cluster.wait_until_healthy(1).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_of_members_that_cannot_be_written_is_reported() {
    let mut cluster = Cluster::new(1, NO_SNAPSHOTS);
    cluster.inject(1, "write", "members", NO_SPACE);
    cluster.start(1);
    cluster
        .wait_for_fault_report(1, "`members`", &failing_task_metric("files"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_history_file_that_was_deleted_is_reported() {
    let cluster = Cluster::start_with_value(1, NO_SNAPSHOTS).await;
    // More than the history keeps in memory. Otherwise, the report would end within a second.
    cluster.write(20, MIB).await;
    wait_until(async || cluster.delete(1, "history-") > 0).await;
    cluster
        .wait_for_fault_report(1, "it was deleted", &failing_task_metric("check"))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_without_space_for_a_snapshot_reports_its_full_disk() {
    let (mut cluster, follower) = with_follower_far_behind().await;
    cluster.inject(follower, "write", "data-", NO_SPACE);
    cluster.start(follower);
    let words = "No space left on device";
    cluster
        .wait_for_fault_report(follower, words, &failing_task_metric("receive"))
        .await;
    wait_until(async || {
        let problems = cluster.status(cluster.leader().await).await.problems_text();
        problems.contains("the disk of the follower is full")
    })
    .await;

    #[cfg(feature = "etcd")]
    cluster.wait_for_etcd_status_behind(follower).await;
    cluster.heal(follower);
    cluster.wait_until_healthy(follower).await;
}

fn failing_task_metric(task: &str) -> String {
    format!("raft_kv_task_failing{{task=\"{task}\"}} ")
}
