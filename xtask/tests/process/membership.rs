//! Clusters that grow and shrink under load, and a node that has lost its disk.

use std::process::Stdio;
use std::sync::mpsc::{self, TryRecvError};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use xtask::local::NodeState;
use xtask::writers::Writers;

use crate::harness::{TestCluster, WAIT_TIMEOUT, eventually, started, started_with, wait_for_text};

/// The voters, according to the leader.
fn voters(cluster: &TestCluster) -> anyhow::Result<Vec<u8>> {
    let listed = cluster.client().json(&["member", "list"])?;
    let members = listed["members"].as_array().into_iter().flatten();
    let voters = members.filter(|member| member["voter"] == true);
    let mut ids: Vec<u8> = voters
        .map(|voter| voter["id"].as_u64().unwrap() as u8)
        .collect();
    ids.sort_unstable();
    Ok(ids)
}

/// Repeats a change of the membership until it is complete. During the first attempt, a node other
/// than `id` is killed and restarted.
fn change_while_one_is_killed(cluster: &mut TestCluster, change: &[&str], id: u8, rng: &mut Rng) {
    let mut others = cluster.ids();
    others.retain(|other| *other != id);
    let victim = rng.choice(others).unwrap();
    let mut first_try = cluster
        .client()
        .with_timeout(Duration::from_secs(2))
        .command();
    first_try
        .args(change)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let mut first_try = first_try.spawn().unwrap();
    // The kill should interrupt the change at any point.
    thread::sleep(Duration::from_millis(rng.u64(0..=150)));
    cluster.kill(victim);
    cluster.start(victim).unwrap();
    first_try.wait().unwrap();
    eventually(&change.join(" "), || {
        let response = cluster
            .client()
            .with_timeout(Duration::from_secs(5))
            .run(change)?;
        let votes = voters(cluster)?.contains(&id);
        anyhow::ensure!(votes == change.contains(&"add"), "{response:?}");
        Ok(())
    });
}

/// From one node to five, and then to three. Each removed node is the leader.
#[test]
fn a_cluster_grows_and_shrinks_without_losing_writes() {
    let mut cluster = started(1);
    // Only one node is left, and one endpoint does not respond.
    let endpoints = vec![cluster.endpoint(1), "127.0.0.1:1".to_owned()];
    let client = cluster.client().with_endpoints(endpoints);
    let alone = client.run(&["check"]).unwrap().success().unwrap();
    assert!(alone.contains("node 1 is the only member"), "{alone}");

    let rng = &mut Rng::with_seed(xtask_testing::seed());
    let writers = Writers::start(&cluster.client(), "grow-", 4).unwrap();
    for _ in 0..4 {
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        let id = cluster.add().unwrap();
        let add = [
            "member",
            "add",
            &id.to_string(),
            &cluster.endpoint(id),
            "--voter",
        ];
        change_while_one_is_killed(&mut cluster, &add, id, rng);
    }
    for _ in 0..2 {
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        let leader = cluster.leader();
        let remove = ["member", "remove", &leader.to_string()];
        change_while_one_is_killed(&mut cluster, &remove, leader, rng);
        cluster.remove(leader).unwrap();
    }
    writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
    assert_eq!(voters(&cluster).unwrap(), cluster.ids());
    cluster.ensure_no_unexpected_exit().unwrap();
    assert!(writers.check(&cluster.client()).unwrap().acknowledged > 120);
    let check = cluster.client().json(&["check"]).unwrap();
    assert_eq!(check["equal"], true, "{check}");
    assert_eq!(check["members"].as_array().unwrap().len(), 3, "{check}");
}

/// A node has lost its disk. It reports that with the next command to type, and so does the status.
/// The command adds it again, and then it counts.
#[test]
fn one_command_adds_a_wiped_node_again() {
    let mut cluster = started(3);
    cluster.put("before", "1");
    let leader = cluster.leader();
    let lost = cluster.ids().into_iter().find(|id| *id != leader).unwrap();
    cluster.kill(lost);
    std::fs::remove_dir_all(cluster.data_dir(lost)).unwrap();

    // With its old options, it refuses to start, and says what to do.
    cluster.start(lost).unwrap();
    let status = cluster.node(lost).unwrap().wait(WAIT_TIMEOUT).unwrap();
    let message = cluster.node(lost).unwrap().journal.last_line().unwrap();
    assert_eq!(status.code(), Some(3), "{message}");
    assert!(
        message.contains("--join") && message.contains(&format!("member add {lost} ")),
        "{message}"
    );

    // The status names it, and so does the log of another node.
    let named = format!("node {lost} has a new data directory");
    eventually("the status to name it", || {
        let members = cluster.client().members()?;
        let text = serde_json::to_string(&members)? + &cluster.journals(1000);
        anyhow::ensure!(text.contains(&named), "{text}");
        anyhow::ensure!(text.contains("node rejoined with a different data directory"));
        Ok(())
    });

    // With --join it starts, and one command adds it.
    cluster.start_to_join(lost).unwrap();
    let address = cluster.endpoint(lost);
    let add = ["member", "add", &lost.to_string(), &address];
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    client.run(&add).unwrap().success().unwrap();
    // It counts: together with one other node, it acknowledges writes.
    let other = 6 - leader - lost;
    eventually("it to vote", || {
        let listed = cluster.client().run(&["member", "list"])?.success()?;
        anyhow::ensure!(listed.matches("voter").count() == 3, "{listed}");
        Ok(())
    });
    cluster.kill(other);
    cluster.put("after", "2");
    assert_eq!(cluster.get("before"), "1");

    // Its directory now says which cluster it belongs to, so its options do not matter.
    cluster.kill(lost);
    cluster.start(lost).unwrap();
    cluster.put("and again", "3");
    assert_eq!(cluster.node(lost).unwrap().state(), NodeState::Running);
}

/// The command fails if the new member cannot vote yet. It is safe to run it again.
#[test]
fn member_add_fails_until_the_new_node_can_vote() {
    let mut cluster = started(1);
    let id = cluster.add().unwrap();
    let name = id.to_string();
    let address = cluster.endpoint(id);
    let mut client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let added = client.run(&["member", "add", &name, &address]).unwrap();
    added.success().unwrap();
    cluster.node(id).unwrap().pause().unwrap();
    client = client.with_timeout(crate::harness::ELECTION_TIMEOUT * 6);
    for _ in 0..2 {
        let response = client.run(&["member", "promote", &name]).unwrap();
        assert_eq!(response.status, Some(1), "{response:?}");
        assert!(response.stderr.contains("cannot vote yet"), "{response:?}");
    }
    cluster.node(id).unwrap().resume().unwrap();
    client = client.with_timeout(WAIT_TIMEOUT);
    let promoted = client.run(&["member", "promote", &name]).unwrap();
    let listed = promoted.success().unwrap();
    assert_eq!(listed.matches("voter").count(), 2, "{listed}");
}

/// The command says how to start the node, and does not wait for it.
#[test]
fn a_voter_can_be_added_before_its_node_runs() {
    let cluster = started(1);
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let added = client.run(&["member", "add", "2", "127.0.0.1:1", "--voter"]);
    let printed = added.unwrap().success().unwrap();
    for part in [
        "unstarted learner",
        "node 2: not a voter yet",
        "raft-kv serve --id 2",
        "--join",
    ] {
        assert!(printed.contains(part), "{printed}");
    }
    cluster.put("alone", "1");
}

/// A leader that is told to stop transfers leadership first. So no request has to wait for an
/// election timeout, and none fails.
#[test]
fn a_rolling_restart_fails_no_request() {
    // This is longer than the time limit of the clients. If one had to wait for an election, its
    // request would fail.
    let mut cluster = started_with(3, Duration::from_secs(12), &[]);
    cluster.put("read", "1");
    let writers = Writers::start(&cluster.client(), "rolling-", 4).unwrap();
    let client = cluster.client().with_timeout(Duration::from_secs(10));
    let mut reader = client.shell().unwrap();
    let (stop, stopped) = mpsc::channel::<()>();
    let reads = thread::spawn(move || {
        while stopped.try_recv() == Err(TryRecvError::Empty) {
            let response = reader.ask("get read").unwrap();
            assert_eq!(response["value"], "1", "{response}");
        }
    });
    for id in cluster.ids() {
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
        cluster.stop(id);
        cluster.start(id).unwrap();
        writers.wait_acknowledged(20, WAIT_TIMEOUT).unwrap();
    }
    drop(stop);
    reads.join().unwrap();
    let verdict = writers.check(&cluster.client()).unwrap();
    assert_eq!((verdict.unknown, verdict.rejected), (0, 0), "{verdict:?}");
}

/// Adding a member again does nothing. This also works for the leader, which cannot ask itself for
/// its identity.
#[test]
fn adding_a_member_again_changes_nothing() {
    let cluster = started(3);
    for id in cluster.ids() {
        let add = ["member", "add", &id.to_string(), &cluster.endpoint(id)];
        let added = cluster.client().json(&add).unwrap();
        assert_eq!(added["changed"], false, "{added}");
    }
}

/// A voter loses its disk during a pause. After the pause, the standby replaces it, and it joins
/// again as the standby.
#[test]
fn a_standby_replaces_a_dead_voter_after_a_pause() {
    let timeout = Duration::from_millis(300);
    let mut cluster = started_with(3, timeout, &[("--replace-after", "2s")]);
    let dead = cluster.follower();
    let standby = cluster.add().unwrap();
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let run = |arguments: &[&str]| client.run(arguments)?.success();
    let add = [
        "member",
        "add",
        "4",
        &cluster.endpoint(standby),
        "--standby",
    ];
    assert!(run(&add).unwrap().contains("standby"));
    cluster.wait_for_row(standby, "its role", |row| row["role"] == "standby");

    let rejected = run(&["member", "pause", "25h"]).unwrap_err();
    assert!(
        format!("{rejected:#}").contains("at most 24h"),
        "{rejected:#}"
    );
    let paused = run(&["member", "pause", "1h"]).unwrap();
    assert!(paused.contains("paused for another 60 min"), "{paused}");
    cluster.kill(dead);
    std::fs::remove_dir_all(cluster.data_dir(dead)).unwrap();
    cluster.start_to_join(dead).unwrap();
    let why = format!("node {dead} is not replaced yet: replacements are paused");
    wait_for_text(&why, || Ok(cluster.journals(1000)));
    wait_for_text(&why, || run(&["status"]));

    run(&["member", "resume"]).unwrap();
    cluster.wait_for_row(dead, "it to rejoin", |row| row["role"] == "standby");
    let mut expected = cluster.ids();
    expected.retain(|id| *id != dead);
    assert_eq!(voters(&cluster).unwrap(), expected);
    let logged = format!("voter {dead} is dead, so standby 4 replaces it");
    assert!(cluster.journals(1000).contains(&logged));
    let plain = run(&["member", "standby", &dead.to_string(), "--off"]).unwrap();
    assert!(plain.contains("learner"), "{plain}");
}
