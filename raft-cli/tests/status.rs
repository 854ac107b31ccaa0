//! `status`, `health`, `check` and `leader` against a fake cluster.

use std::process::Stdio;
use std::time::{Duration, Instant};

use serde_json::json;

use crate::common::{SHORT_TIMEOUT, World, alone, command, in_parallel, run, wait_until};

#[test]
#[ignore = "slow; use cargo xtask test"]
fn status_shows_members_that_do_not_answer() {
    let mut world = World::new(3);
    world.cli(&["put", "a", "1"]);
    world.cluster.stop(2);
    world.cluster.silence(3, true);
    let endpoints = world.cluster.endpoints();
    let begun = Instant::now();
    // One endpoint is enough, because it knows the other members.
    let line = ["--endpoints", &endpoints[0], "-o", "json", "status"];
    let status = run(command().env("RAFT_TIMEOUT", "600s").args(line), "");
    assert!(
        begun.elapsed() < Duration::from_secs(60),
        "it waits for a silent node"
    );
    status.exits(0);
    let members = status.json()[0]["members"].clone();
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
    let text = world.cli(&["status"]).out;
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
    let wide = world.cli(&["status", "--wide"]).out;
    assert!(
        wide.lines().next().unwrap().contains("  COMMIT  "),
        "{wide}"
    );
}

/// A node that is disconnected from the others may still serve clients.
#[test]
fn health_uses_the_connections_of_the_leader() {
    let world = World::new(3);
    world.cluster.isolate(3);
    world.cli(&["health"]).ok(&with_node_3_silent());
    let answer = &world.cli(&["-o", "json", "health"]).json()[0];
    assert_eq!(answer["healthy"], json!(true));
    assert_eq!(answer["voters_reachable"], json!(2));
    let warning = "node 3: the leader last heard from it 13 s ago";
    assert_eq!(answer["warnings"], json!([warning]));

    world.cli(&["health", "--all"]).exits(10).says(warning);
    let status = world.cli(&["status"]).out;
    let line = "\nnode 3: it answers clients, but the leader last heard from it 13 s ago\n";
    assert!(status.contains(line), "{status}");
}

/// The output of `health` for a cluster that works without node 3.
fn with_node_3_silent() -> String {
    "healthy: node 1 leads, 2 of 3 voters answer; node 3: the leader last heard from it 13 s ago\n"
        .to_owned()
}

#[test]
fn health_exits_with_10_and_a_reason() {
    let mut world = World::new(3);
    world
        .cli(&["health"])
        .ok("healthy: node 1 leads, 3 of 3 voters answer\n");
    world.cluster.lead(None);
    let ill = world.cli(&["health"]);
    ill.exits(10)
        .says_first("error: unhealthy: there is no leader\n");
    world.cluster.lead(Some(1));
    world.cluster.stop(2);
    world.cluster.stop(3);
    let ill = world.cli(&["-o", "json", "health"]);
    ill.exits(10);
    let answer = &ill.json()[0];
    assert_eq!(
        (
            &answer["healthy"],
            &answer["voters"],
            &answer["voters_reachable"]
        ),
        (&json!(false), &json!(3), &json!(1))
    );
    assert_eq!(ill.json().len(), 1);
}

#[test]
fn check_needs_two_answers() {
    let mut world = World::new(3);
    world.cluster.stop(2);
    world.cluster.stop(3);
    let alone = world.cli(&["check"]);
    alone.exits(6).says_first("error: only node 1 answered");
}

/// The silent member uses up its timeout, and there must be time left for the read.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn health_works_with_a_silent_member() {
    let world = World::new(3);
    world.cluster.silence(3, true);
    let healthy = with_node_3_silent();
    world
        .cli(&["--timeout", "5s", "health", "--wait", "1ms"])
        .ok(&healthy);
    world.cli(&["--timeout", "900ms", "health"]).ok(&healthy);
}

/// The first request gets no response in time, as with a slow name server.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_long_timeout_lets_commands_wait_for_a_slow_leader() {
    let cases = [(1, "health"), (3, "health"), (1, "status")];
    in_parallel(cases, |(nodes, name)| {
        let world = World::new(nodes);
        world.cluster.silence(1, true);
        let waiting = world
            .command(&[name])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();

        wait_until("it has asked", || world.cluster.requests(1) > 0);
        world.cluster.silence(1, false);

        let output = waiting.wait_with_output().unwrap();
        assert_eq!(output.status.code(), Some(0), "{name}, {nodes} nodes");
    });
}

#[test]
fn health_can_require_all_members() {
    let mut world = World::new(3);
    world.cli(&["put", "a", "1"]);
    world
        .cli(&["health", "--all"])
        .ok("healthy: node 1 leads, 3 of 3 voters answer\n");
    world.cluster.stop(3);
    let ill = world.cli(&["health", "--all"]);
    ill.exits(10).says("node 3 does not answer");
    world.cli(&["health"]).ok(&with_node_3_silent());
}

#[test]
fn health_can_wait_for_a_leader() {
    let world = World::new(3);
    world.cluster.lead(None);
    let vain = world.cli(&["-o", "json", "--timeout", "300ms", "health", "--wait", "1s"]);
    vain.exits(10);
    assert_eq!(vain.json().len(), 1);
    assert_eq!(vain.json()[0]["healthy"], json!(false));

    let before = world.cluster.connections();
    let waiting = world
        .command(&["health", "--wait", "10m"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    wait_until("it has asked", || world.cluster.connections() > before);
    world.cluster.lead(Some(2));
    let output = waiting.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(0));
    assert_eq!(
        output.stdout,
        b"healthy: node 2 leads, 3 of 3 voters answer\n"
    );
}

#[test]
fn any_endpoint_finds_the_leader() {
    let world = World::new(3);
    world.cluster.lead(Some(3));
    let endpoints = world.cluster.endpoints();
    let leader = alone(&["--endpoints", &endpoints[1], "leader"]);
    leader.ok(&format!("3 {}\n", endpoints[2]));
    assert_eq!(
        world.cli(&["-o", "json", "leader"]).json(),
        [json!({"id": 3, "address": endpoints[2], "term": 2})]
    );
    world.cluster.lead(None);
    let none = world.cli(&["--timeout", SHORT_TIMEOUT, "leader"]);
    none.exits(6).says("there is no leader");
}
