//! `status`, `health`, `check` and `leader` against a fake cluster.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::common::{
    SHORT_TIMEOUT, TestEnv, cli_command, in_parallel, run_with_input, run_without_cluster,
    wait_until,
};

#[test]
#[ignore = "slow; use cargo xtask test"]
fn status_shows_unreachable_members() {
    let mut env = TestEnv::new(3);
    env.run_cli(&["put", "a", "1"]);
    env.cluster.stop(2);
    env.cluster.silence(3, true);
    let endpoints = env.cluster.endpoints();
    let started_at = Instant::now();
    // One endpoint is enough, because it knows the other members.
    let line = ["--endpoints", &endpoints[0], "-o", "json", "status"];
    let status = run_with_input(cli_command().env("RAFT_TIMEOUT", "600s").args(line), "");
    assert!(
        started_at.elapsed() < Duration::from_secs(60),
        "it waits for a silent node"
    );
    status.assert_exit_code(0);
    let members = status.json_lines()[0]["members"].clone();
    let roles: Vec<_> = members
        .as_array()
        .unwrap()
        .iter()
        .map(|m| (m["id"].clone(), m["role"].clone()))
        .collect();
    assert_eq!(
        roles,
        [
            (json!(1), json!("leader")),
            (json!(2), json!("unreachable")),
            (json!(3), json!("unreachable"))
        ]
    );
    assert_eq!(
        (&members[1]["reachable"], &members[1]["address"]),
        (&json!(false), &json!(endpoints[1]))
    );
    let text = env.run_cli(&["status"]).stdout;
    let (table, problems) = text.split_once("\n\n").unwrap();
    assert_eq!(table.lines().count(), 4, "{text}");
    assert!(table.starts_with("ID  ADDRESS"), "{text}");
    assert!(
        text.lines().all(|line| line.chars().count() <= 80),
        "{text}"
    );
    for problem in [
        "node 2: cannot connect: connection refused; the leader last heard from it",
        "node 3: connection accepted, but no answer; the leader last heard from it",
    ] {
        let problems = problems.replace("\n  ", " ");
        assert!(problems.contains(problem), "{text}");
    }
    let wide = env.run_cli(&["status", "--wide"]).stdout;
    assert!(
        wide.lines().next().unwrap().contains("  COMMIT  "),
        "{wide}"
    );
}

/// A node that is disconnected from the others may still serve clients.
#[test]
fn health_counts_only_voters_that_the_leader_reaches() {
    let env = TestEnv::new(3);
    env.cluster.isolate(3);
    env.run_cli(&["health"])
        .assert_prints(&health_output_without_node_3());
    let reply = &env.run_cli(&["-o", "json", "health"]).json_lines()[0];
    assert_eq!(reply["healthy"], json!(true));
    assert_eq!(reply["voters_reachable"], json!(2));
    let warning = "node 3: the leader last heard from it 13 s ago";
    assert_eq!(reply["warnings"], json!([warning]));

    env.run_cli(&["health", "--all"])
        .assert_exit_code(10)
        .assert_stderr_has(warning);
    let status = env.run_cli(&["status"]).stdout;
    let line = "\nnode 3: it answers clients, but the leader last heard from it 13 s ago\n";
    assert!(status.contains(line), "{status}");
}

/// The output of `health` for a cluster that works without node 3.
fn health_output_without_node_3() -> String {
    "healthy: node 1 leads, 2 of 3 voters answer; node 3: the leader last heard from it 13 s ago\n"
        .to_owned()
}

#[test]
fn health_exits_with_10_and_a_reason_without_a_leader_or_quorum() {
    let mut env = TestEnv::new(3);
    env.run_cli(&["health"])
        .assert_prints("healthy: node 1 leads, 3 of 3 voters answer\n");
    env.cluster.set_leader(None);
    let unhealthy = env.run_cli(&["health"]);
    unhealthy
        .assert_exit_code(10)
        .assert_stderr_starts_with("error: unhealthy: there is no leader\n");
    env.cluster.set_leader(Some(1));
    env.cluster.stop(2);
    env.cluster.stop(3);
    let unhealthy = env.run_cli(&["-o", "json", "health"]);
    unhealthy.assert_exit_code(10);
    let reply = &unhealthy.json_lines()[0];
    assert_eq!(
        (
            &reply["healthy"],
            &reply["voters"],
            &reply["voters_reachable"]
        ),
        (&json!(false), &json!(3), &json!(1))
    );
    assert_eq!(unhealthy.json_lines().len(), 1);
}

#[test]
fn divergence_check_fails_if_only_one_member_responds() {
    let mut env = TestEnv::new(3);
    env.cluster.stop(2);
    env.cluster.stop(3);
    let check = env.run_cli(&["check"]);
    check
        .assert_exit_code(6)
        .assert_stderr_starts_with("error: only node 1 answered");
}

/// The silent member uses up its timeout, and there must be time left for the read.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn health_works_with_a_silent_member() {
    let env = TestEnv::new(3);
    env.cluster.silence(3, true);
    let healthy = health_output_without_node_3();
    env.run_cli(&["--timeout", "5s", "health", "--wait", "1ms"])
        .assert_prints(&healthy);
    env.run_cli(&["--timeout", "900ms", "health"])
        .assert_prints(&healthy);
}

/// The first request gets no response in time, as with a slow name server.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_long_timeout_lets_commands_wait_for_a_slow_leader() {
    let cases = [(1, "health"), (3, "health"), (1, "status")];
    in_parallel(cases, |(nodes, name)| {
        let env = TestEnv::new(nodes);
        env.cluster.silence(1, true);
        let waiting = env
            .cli_command(&[name])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        wait_until("it has asked", || env.cluster.requests(1) > 0);
        env.cluster.silence(1, false);

        let output = waiting.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{name}, {nodes} nodes");
    });
}

#[test]
fn health_can_require_all_members() {
    let mut env = TestEnv::new(3);
    env.run_cli(&["put", "a", "1"]);
    env.run_cli(&["health", "--all"])
        .assert_prints("healthy: node 1 leads, 3 of 3 voters answer\n");
    env.cluster.stop(3);
    let unhealthy = env.run_cli(&["health", "--all"]);
    unhealthy
        .assert_exit_code(10)
        .assert_stderr_has("node 3 does not answer");
    env.run_cli(&["health"])
        .assert_prints(&health_output_without_node_3());
}

#[test]
fn health_can_wait_for_a_leader() {
    let env = TestEnv::new(3);
    env.cluster.set_leader(None);
    let timed_out = env.run_cli(&["-o", "json", "--timeout", "300ms", "health", "--wait", "1s"]);
    timed_out.assert_exit_code(10);
    assert_eq!(timed_out.json_lines().len(), 1);
    assert_eq!(timed_out.json_lines()[0]["healthy"], json!(false));

    let before = env.cluster.connections();
    let waiting = env
        .cli_command(&["health", "--wait", "10m"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    wait_until("it has asked", || env.cluster.connections() > before);
    env.cluster.set_leader(Some(2));
    let output = waiting.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(
        output.stdout,
        b"healthy: node 2 leads, 3 of 3 voters answer\n"
    );
}

#[test]
fn leader_command_finds_the_leader_through_a_follower() {
    let env = TestEnv::new(3);
    env.cluster.set_leader(Some(3));
    let endpoints = env.cluster.endpoints();
    let leader = run_without_cluster(&["--endpoints", &endpoints[1], "leader"]);
    leader.assert_prints(&format!("3 {}\n", endpoints[2]));
    assert_eq!(
        env.run_cli(&["-o", "json", "leader"]).json_lines(),
        [json!({"id": 3, "address": endpoints[2], "term": 2})]
    );
    env.cluster.set_leader(None);
    let none = env.run_cli(&["--timeout", SHORT_TIMEOUT, "leader"]);
    none.assert_exit_code(6)
        .assert_stderr_has("there is no leader");
}
