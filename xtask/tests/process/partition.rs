//! A leader that is stopped or disconnected serves no stale read and acknowledges no write.

use std::thread;
use std::time::Duration;

use serde_json::Value;
use xtask::local::{CliOutput, Client, wait_for};

use crate::harness::{ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, started};

/// The value that was read. None if the read failed.
fn value(response: &CliOutput) -> Option<String> {
    (response.status == Some(0)).then(|| response.stdout.trim_end().to_owned())
}

/// Waits until a node other than `old` leads and has acknowledged a write.
fn wait_for_other_leader(cluster: &TestCluster, old: u8, key: &str, value: &str) {
    let others: Vec<u8> = cluster.ids().into_iter().filter(|id| *id != old).collect();
    let endpoints = others.iter().map(|id| cluster.endpoint(*id)).collect();
    let client = cluster
        .client()
        .with_endpoints(endpoints)
        .with_timeout(WAIT_TIMEOUT);
    client.run(&["put", key, value]).unwrap().success().unwrap();
    let leader = wait_for("another leader", WAIT_TIMEOUT, || {
        let leader = client.leader()?;
        anyhow::ensure!(leader != old, "n{leader} leads");
        Ok(leader)
    });
    println!("n{} leads instead of n{old}", leader.unwrap());
}

/// Starts a read on one node, in a thread.
fn read_in_background(client: &Client, key: &'static str) -> thread::JoinHandle<CliOutput> {
    let client = client.clone();
    thread::spawn(move || client.run(&["get", key]).unwrap())
}

/// A deposed leader must not act as if it still led, nor confirm a new read with responses to old
/// heartbeats. Jepsen found such stale reads in etcd and Consul:
/// <https://aphyr.com/posts/316-jepsen-etcd-and-consul>.
#[test]
fn leader_without_a_majority_serves_no_request() {
    let mut cluster = started(3);
    stop_the_leader(&mut cluster);
    disconnect_the_leader(&mut cluster);
    disconnect_all(&mut cluster);
}

fn stop_the_leader(cluster: &mut TestCluster) {
    cluster.put("x", "old");
    let old = cluster.leader();
    cluster.node(old).unwrap().pause().unwrap();
    wait_for_other_leader(cluster, old, "x", "new");

    // The old leader finds these requests in its sockets when it continues, and still believes that
    // it leads.
    let client = cluster.client_of(old).with_timeout(WAIT_TIMEOUT);
    let readers: Vec<_> = (0..10).map(|_| read_in_background(&client, "x")).collect();
    cluster.node(old).unwrap().resume().unwrap();
    for reader in readers {
        let response = reader.join().unwrap();
        assert_ne!(value(&response).as_deref(), Some("old"), "{response:?}");
    }
    let response = wait_for("the old leader to serve again", WAIT_TIMEOUT, || {
        cluster.client_of(old).run(&["get", "x"])?.success()
    });
    assert_eq!(response.unwrap().trim_end(), "new");
    cluster.assert_works("after the pause");
}

fn disconnect_the_leader(cluster: &mut TestCluster) {
    cluster.put("x", "old");
    let old = cluster.leader();
    cluster.network().isolate(old);
    // Its clients still reach it: at once, when it does not know of the partition, and later.
    let cut_off = cluster.client_of(old).with_timeout(ELECTION_TIMEOUT * 10);
    let early = thread::spawn({
        let cut_off = cut_off.clone();
        move || cut_off.json(&["put", "early", "1"]).unwrap()
    });
    wait_for_other_leader(cluster, old, "x", "new");
    for _ in 0..5 {
        let response = cut_off.run(&["get", "x"]).unwrap();
        assert_ne!(value(&response).as_deref(), Some("old"), "{response:?}");
    }
    let early = early.join().unwrap();
    println!("a put by way of the leader that was cut off: {early}");
    cluster.network().heal();
    cluster.assert_works("after healing");
    assert_eq!(cluster.get("x"), "new");
    let reply = cluster.client().json(&["get", "early"]).unwrap();
    let found = reply.get("found").and_then(Value::as_bool);
    if early.get("revision").is_some() {
        assert_eq!(found, Some(true), "acknowledged and lost");
    } else if early.pointer("/error/maybe_applied") == Some(&Value::Bool(false)) {
        assert_ne!(found, Some(true), "a rejected write was applied");
    }
}

/// Isolates all nodes. Without any leader, no request may succeed.
fn disconnect_all(cluster: &mut TestCluster) {
    cluster.put("x", "old");
    let leader = cluster.leader();
    for id in cluster.ids() {
        cluster.network().isolate(id);
    }
    // By now, all bytes that were on their way have arrived.
    let client = cluster
        .client_of(leader)
        .with_timeout(Duration::from_secs(2));
    for command in [&["get", "x"][..], &["put", "x", "new"]] {
        let response = client.run(command).unwrap();
        assert!(
            matches!(response.status, Some(6 | 7)),
            "{command:?}: {response:?}"
        );
        assert!(response.stderr.starts_with("error: "), "{response:?}");
    }
    cluster.network().heal();
    cluster.assert_works("after healing");
    let value = cluster.get("x");
    assert!(value == "old" || value == "new", "{value}");
}
