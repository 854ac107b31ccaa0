//! All members move to other addresses, one after the other. Clients that know only the old
//! addresses continue to work.

use std::process::{Command, Stdio};
use std::thread;
use std::time::Duration;

use anyhow::Context;
use xtask::local::{LocalCluster, Settings};
use xtask_process::Process;

use crate::harness::{ELECTION_TIMEOUT, WAIT_TIMEOUT, binaries, election_arguments, eventually};

const TTL: Duration = Duration::from_secs(3);

/// Runs a command of `raft-cli` with the current addresses.
fn cli(cluster: &LocalCluster, arguments: &[&str]) {
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    client.run(arguments).unwrap().success().unwrap();
}

/// Changes the address of a node as in `docs/operations/members.md`, without a pause.
fn relocate(cluster: &mut LocalCluster, id: u8) {
    cluster.node(id).unwrap().stop(WAIT_TIMEOUT).unwrap();
    cluster.change_port(id).unwrap();
    cluster.start(id).unwrap();

    let address = cluster.endpoint(id);
    cli(cluster, &["member", "update", &id.to_string(), &address]);
    cli(cluster, &["health", "--all", "--wait", "60s"]);
}

fn start(command: &mut Command) -> Process {
    Process::start(command).unwrap()
}

#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn clients_follow_members_that_all_move() {
    let folder = tempfile::tempdir().unwrap();
    let mut settings = Settings::new(binaries(), folder.path(), 3).unwrap();
    settings.serve_arguments = election_arguments(ELECTION_TIMEOUT);
    let mut cluster = LocalCluster::new(settings).unwrap();
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    let before = cluster.client().with_timeout(WAIT_TIMEOUT);

    // One client is idle, one watches and knows a single address, and one holds a lock.
    let mut idle = before.shell().unwrap();
    assert!(idle.ask("put before 1").unwrap()["revision"].is_u64());
    let mut watch = start(
        before
            .with_endpoints(vec![cluster.endpoint(1)])
            .command()
            .args(["watch", "after", "--rev", "1", "--count", "1"])
            .stdout(Stdio::null()),
    );
    let done = folder.path().join("done");
    let script = "touch held; while [ ! -e done ]; do sleep 0.05; done";
    let ttl = format!("{}s", TTL.as_secs());
    let mut lock = start(
        before
            .command()
            .args(["lock", "job", "--ttl", &ttl, "--", "sh", "-c", script])
            .current_dir(folder.path()),
    );
    eventually("the lock to be held", || {
        std::fs::metadata(folder.path().join("held")).context("it is not")
    });

    // Another one waits for the lock, and its command uses the cluster.
    let client = binaries().client.display().to_string();
    let mut next = start(
        before
            .command()
            .args(["lock", "job", "--ttl", &ttl, "--", &client, "get", "after"])
            .stdout(Stdio::null()),
    );

    for id in cluster.ids() {
        relocate(&mut cluster, id);
    }

    cli(&cluster, &["put", "after", "2"]);
    let response = idle.ask("get after").unwrap();
    assert_eq!(response["value"], "2", "{response}");
    // Administrative commands also find the leader.
    let response = idle.ask("member list").unwrap();
    assert_eq!(
        response["members"].as_array().map(Vec::len),
        Some(3),
        "{response}"
    );
    assert!(watch.wait(WAIT_TIMEOUT).unwrap().success());
    // If the lease was not renewed, the lock would be lost by now.
    thread::sleep(TTL * 5 / 4);
    std::fs::write(done, "").unwrap();
    let ended = lock.wait(WAIT_TIMEOUT).unwrap();
    assert!(ended.success(), "the lock was lost");
    assert!(next.wait(WAIT_TIMEOUT).unwrap().success());
}
