//! Snapshot transfers over a slow network, and over one that breaks connections.

use std::time::Instant;

use fastrand::Rng;
use xtask::writers::Writers;

use crate::cluster_inspection::put;
use crate::harness::{ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, eventually, started_with};

const VALUE_BYTES: usize = 64 << 10;
/// How many values are written while a node is down. The log does not keep all of them, so the node
/// needs a snapshot.
const VALUES: usize = 48;
const STORE_BYTES: u64 = (VALUES * VALUE_BYTES) as u64;

/// Starts three nodes. Then one follower is stopped until it needs a snapshot. Returns its id.
fn cluster_with_lagging_follower() -> (TestCluster, u8) {
    let flags = [("--snapshot-bytes", "1MiB"), ("--segment-bytes", "1MiB")];
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &flags);
    let away = cluster.follower();
    leave_behind(&mut cluster, away, "large");
    (cluster, away)
}

/// Kills a follower, and writes so much that no other log has the entries that it lacks.
fn leave_behind(cluster: &mut TestCluster, away: u8, prefix: &str) {
    cluster.kill(away);
    // A leader keeps the entries for a follower that it has heard from recently.
    cluster.wait_for_row(away, "the leader to miss it", |row| {
        row["answers_leader"] == false
    });

    let next = cluster.commit_index() + 1;
    write(cluster, prefix);
    for id in cluster.ids().into_iter().filter(|id| *id != away) {
        cluster.wait_for_row(id, "a compaction", |row| row["first"].as_u64() > Some(next));
    }
}

/// Fills the store with values that a transfer cannot compress.
fn write(cluster: &TestCluster, prefix: &str) {
    let mut shell = cluster.shell_with_long_timeout();
    let mut random = Rng::with_seed(1);
    for key in 0..VALUES {
        let value: String = (0..VALUE_BYTES).map(|_| random.alphanumeric()).collect();
        put(&mut shell, &format!("{prefix}-{key}"), &value);
    }
}

/// How often the log of a node contains `words`.
fn count_logged(cluster: &mut TestCluster, id: u8, words: &str) -> usize {
    let lines = cluster.node(id).unwrap().journal.lines();
    lines.iter().filter(|line| line.contains(words)).count()
}

/// Asserts that a node has not campaigned since it first heard a leader after its last start.
/// Before that, it may: a starting node waits only two heartbeat intervals for a leader.
fn assert_no_campaign_since_first_heartbeat(cluster: &mut TestCluster, id: u8) {
    let lines = cluster.node(id).unwrap().journal.lines();
    let start = lines.iter().rposition(|line| line.contains("node started"));
    let since_start = &lines[start.expect("the node has started")..];

    let follows = |line: &String| line.contains(r#"role="follower" leader="n"#);
    let first_heartbeat = since_start.iter().position(follows);
    for line in &since_start[first_heartbeat.expect("the node has heard a leader")..] {
        assert!(!line.contains("candidate\""), "{line}");
    }
}

/// Waits until a node has received this number of bytes.
fn wait_for_received_bytes(cluster: &TestCluster, to: u8, more_bytes: u64) {
    let target_bytes = cluster.network().bytes_forwarded_to(to) + more_bytes;
    eventually("more of the snapshot to arrive", || {
        let passed = cluster.network().bytes_forwarded_to(to);
        anyhow::ensure!(passed >= target_bytes, "{passed} of {target_bytes} bytes");
        Ok(())
    });
}

/// The connection breaks at random points, and the transfer continues there. Then the leader is
/// killed, and the next one continues or restarts it. The transfer completes.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn interrupted_snapshot_transfer_resumes() {
    let seed = xtask_testing::seed();
    let mut random = Rng::with_seed(seed);
    let (mut cluster, away) = cluster_with_lagging_follower();
    let before = cluster.network().bytes_forwarded_to(away);
    cluster.network().throttle(away, Some(4 << 20));
    cluster.start(away).unwrap();
    for _ in 0..3 {
        let part = random.u64(STORE_BYTES / 8..=STORE_BYTES / 4);
        wait_for_received_bytes(&cluster, away, part);
        cluster.network().break_connections(away);
    }
    cluster.wait_for_row(away, "the snapshot to be installed", |row| row["lag"] == 0);
    let passed = cluster.network().bytes_forwarded_to(away) - before;
    println!("{passed} bytes for a store of {STORE_BYTES}");
    assert!(count_logged(&mut cluster, away, "snapshot received") > 0);
    // If each connection restarted the transfer, this would be at least 1.5 times as much.
    assert!(passed < STORE_BYTES * 3 / 2, "{passed} bytes");

    leave_behind(&mut cluster, away, "more");
    let leader = cluster.leader();
    cluster.start(away).unwrap();
    wait_for_received_bytes(&cluster, away, random.u64(STORE_BYTES / 8..=STORE_BYTES));
    cluster.kill(leader);
    cluster.wait_for_row(away, "the other's snapshot to be installed", |row| {
        row["lag"] == 0
    });
    cluster.network().throttle(away, None);
    cluster.start(leader).unwrap();
    cluster.assert_works("afterwards");
    assert!(count_logged(&mut cluster, away, "snapshot received") > 1);
    cluster.assert_states_equal();
    cluster.wait_for_no_unfinished_files();
}

/// Over a slow connection, a snapshot takes many election timeouts. Heartbeats still arrive, so
/// there is no election, and clients can write.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_slow_transfer_delays_no_heartbeat() {
    let (mut cluster, away) = cluster_with_lagging_follower();
    let term = cluster.term();
    cluster.network().throttle(away, Some(1 << 20));
    let begun = Instant::now();
    cluster.start(away).unwrap();
    let writers = Writers::start(&cluster.client(), "beside-", 2).unwrap();
    cluster.wait_for_row(away, "the snapshot to be installed", |row| {
        row["first"].as_u64() > Some(VALUES as u64 / 2)
    });
    println!("the transfer took {:?}", begun.elapsed());
    writers.wait_acknowledged(10, WAIT_TIMEOUT).unwrap();
    writers.check(&cluster.client()).unwrap();
    assert!(count_logged(&mut cluster, away, "snapshot received") > 0);
    assert_eq!(cluster.term(), term, "somebody was elected");
    assert_no_campaign_since_first_heartbeat(&mut cluster, away);
    cluster.network().throttle(away, None);
    cluster.assert_states_equal();
}
