//! The promises of `health`, in clusters whose leader hears from all running voters.

use std::time::Duration;

use anyhow::{Result, ensure};
use xtask_process::free_port;
use xtask_testing::http::Http;

use crate::harness::{
    ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, eventually, prepared_with, started,
    started_without_proxies, wait_for_text,
};

const TOLERANCE_0: &str = "\nraft_kv_failure_tolerance 0\n";
const TOLERANCE_1: &str = "\nraft_kv_failure_tolerance 1\n";

/// Runs a command that must fail, and returns its error message.
fn error_of(cluster: &TestCluster, arguments: &[&str]) -> Result<String> {
    let client = cluster.client().with_timeout(Duration::from_secs(4));
    let output = client.run(arguments)?;
    ensure!(output.status != Some(0), "{output:?}");
    Ok(output.stderr)
}

fn page(cluster: &TestCluster, id: u8, path: &str) -> Result<String> {
    Ok(Http::plain(&cluster.endpoint(id)).get(path)?.text())
}

fn followers(leader: u8) -> [u8; 2] {
    [leader % 3 + 1, (leader + 1) % 3 + 1]
}

#[test]
fn health_fails_while_the_entries_of_the_leader_reach_no_quorum() {
    // The leader stays, because the other running voter could not win.
    let mut cluster = started(3);
    let leader = cluster.leader();
    cluster.kill(leader % 3 + 1);
    cluster.network().lose_large_packets(leader);

    let client = cluster.client_of(leader);
    let put = client
        .with_timeout(ELECTION_TIMEOUT)
        .run(&["put", "k", &"x".repeat(3000)]);
    assert!(put.unwrap().success().is_err());
    wait_for_text("its entries reach no quorum", || {
        let health = client.run(&["health"])?;
        anyhow::ensure!(health.status != Some(0), "{health:?}");
        Ok(health.stdout + &health.stderr)
    });
}

#[test]
fn health_fails_while_only_small_writes_commit() {
    let cluster = started(3);
    cluster.cli(&["health", "--all", "--wait", "60s"]);
    for id in 1..=3 {
        cluster.network().lose_large_packets(id);
    }

    let stall = "entries reach no quorum";
    wait_for_text(stall, || error_of(&cluster, &["health"]));
    for id in 1..=3 {
        wait_for_text(stall, || page(&cluster, id, "/health"));
    }
    cluster.put("small", "1");

    cluster.network().pass_large_packets();
    cluster.cli(&["health", "--all", "--wait", "60s"]);
}

#[test]
fn a_follower_whose_large_packets_vanish_forbids_stopping_a_node() {
    let cluster = started(3);
    cluster.cli(&["health", "--all", "--wait", "60s"]);
    let leader = cluster.leader();
    let [lossy, other] = followers(leader);
    cluster.network().lose_large_packets(lossy);

    wait_for_text("loses large packets", || {
        error_of(&cluster, &["health", "--all"])
    });
    wait_for_text(TOLERANCE_0, || page(&cluster, leader, "/metrics"));
    wait_for_text(&format!("small packets reach node {other}"), || {
        page(&cluster, lossy, "/status.json")
    });

    // The leader's own links still carry everything.
    cluster.cli(&["health"]);
    cluster.put("large", &"x".repeat(3000));
}

#[test]
fn a_follower_that_cannot_catch_up_does_not_count() {
    let mut cluster = started(3);
    let leader = cluster.leader();
    let [behind, other] = followers(leader);

    // The follower responds to heartbeats, but needs minutes for the entries. On a slower link, the
    // heartbeats would wait for an election timeout behind the entries and the probes.
    cluster.kill(behind);
    for key in 0..200 {
        cluster.put(&key.to_string(), &"x".repeat(100_000));
    }
    cluster.network().throttle(behind, Some(128 << 10));
    cluster.start(behind).unwrap();

    let lags = format!("node {behind} does not keep up");
    wait_for_text(&lags, || error_of(&cluster, &["health", "--all"]));
    let metrics = page(&cluster, leader, "/metrics").unwrap();
    assert!(metrics.contains(TOLERANCE_0), "{metrics}");
    wait_for_text(&lags, || {
        error_of(&cluster, &["member", "remove", &other.to_string()])
    });
    cluster.cli(&["health"]);

    // Now the quorum needs that follower, although no client writes.
    cluster.kill(other);
    let error = error_of(&cluster, &["health"]).unwrap();
    assert!(error.contains("test write was not committed"), "{error}");
    assert!(error.contains(&lags), "{error}");
    wait_for_text("test write was not committed", || {
        page(&cluster, leader, "/health")
    });
    wait_for_text("Does not work", || page(&cluster, leader, "/"));

    cluster.network().throttle(behind, None);
    cluster.cli(&["health", "--wait", "60s"]);
}

#[test]
fn a_broken_link_between_followers_forbids_stopping_the_leader() {
    let mut cluster = started_without_proxies(3);
    cluster.cli(&["health", "--all", "--wait", "60s"]);
    let leader = cluster.leader();
    wait_for_text(TOLERANCE_1, || page(&cluster, leader, "/metrics"));

    // One follower restarts, and can no longer connect to the other.
    let [from, to] = followers(leader);
    let nowhere = format!("{to}=127.0.0.1:{}", free_port().unwrap());
    cluster.customize(move |id, serve| {
        if id == from {
            serve.args(["--dial-override", &nowhere]);
        }
    });
    cluster.stop(from);
    cluster.start(from).unwrap();

    // The check must not pass even once, because a rolling restart would continue.
    let (first, second) = (from.min(to), from.max(to));
    let link = format!("the link between node {first} at");
    eventually("the link to be named", || {
        let error = error_of(&cluster, &["health", "--all"]).unwrap();
        ensure!(error.contains(&link), "{error}");
        Ok(())
    });
    cluster.cli(&["health"]);

    let broken = format!("raft_kv_voter_link_broken{{member=\"{first}\",peer=\"{second}\"}} 1");
    wait_for_text(&broken, || page(&cluster, leader, "/metrics"));
    wait_for_text(TOLERANCE_0, || page(&cluster, leader, "/metrics"));
    wait_for_text("Tolerates no further failure", || page(&cluster, to, "/"));
    wait_for_text("is broken", || {
        error_of(&cluster, &["member", "remove", &leader.to_string()])
    });
}

#[test]
fn health_passes_with_long_round_trips_and_a_dead_voter() {
    let mut cluster = prepared_with(5, Duration::from_secs(2), &[]);
    cluster.network().delay(Duration::from_millis(50));
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    cluster.cli(&["health", "--all", "--wait", "60s"]);

    let leader = cluster.leader();
    cluster.kill(leader % 5 + 1);
    cluster.cli(&["health"]);
    wait_for_text(TOLERANCE_1, || page(&cluster, leader, "/metrics"));
}
