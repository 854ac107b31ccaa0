//! Clients of etcd that need more history than a snapshot contains.

use std::fs::{self, File};
use std::process::Stdio;

use anyhow::ensure;
use xtask::local::wait_for;
use xtask_process::{Process, hermetic_command};
use xtask_testing::http::Http;

use crate::cluster_inspection::{LargeValue, put};
use crate::harness::{ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, started_with, wait_for_text};

/// Runs `etcdctl` with only this node. Its output goes to the file `name`.
fn etcdctl(cluster: &TestCluster, node: u8, name: &str, arguments: &[&str]) -> Process {
    let mut command = hermetic_command("etcdctl");
    command
        .env("ETCDCTL_API", "3")
        .args(["--endpoints", &cluster.endpoint(node)])
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(File::create(cluster.path(name)).unwrap());
    Process::start(&mut command).unwrap()
}

fn wait_for_output(cluster: &TestCluster, name: &str, text: &str) {
    wait_for(name, WAIT_TIMEOUT, || {
        let output = fs::read_to_string(cluster.path(name))?;
        ensure!(output.contains(text), "{output:?} lacks {text:?}");
        Ok(())
    })
    .unwrap();
}

/// The node of these clients is killed, and returns when it needs a snapshot. It fetches the older
/// history.
#[test]
#[ignore = "runs alone; needs etcdctl"]
fn idle_watches_queued_locks_and_mirrors_continue_after_a_snapshot_install() {
    let flags = [("--snapshot-bytes", "1MiB"), ("--segment-bytes", "1MiB")];
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &flags);
    let leader = cluster.leader();
    let away = cluster.follower();
    let mut shell = cluster.shell_with_long_timeout();
    let first = put(&mut shell, "quiet", "first")["revision"].to_string();
    let holder = etcdctl(&cluster, leader, "holder", &["lock", "--ttl=5", "job"]);
    wait_for_output(&cluster, "holder", "job/");
    let target = cluster.endpoint(leader);
    let mirror = [
        "make-mirror",
        "--prefix=quiet",
        "--dest-prefix=copy",
        &target,
    ];
    let _clients = [
        etcdctl(
            &cluster,
            away,
            "watch",
            &["watch", "quiet", "--rev", &first],
        ),
        etcdctl(&cluster, away, "waiter", &["lock", "--ttl=600", "job"]),
        etcdctl(&cluster, away, "mirror", &mirror),
        etcdctl(
            &cluster,
            leader,
            "copy",
            &["watch", "copy", "--rev", &first],
        ),
    ];
    wait_for_output(&cluster, "watch", "first");
    wait_for_output(&cluster, "copy", "first");
    // etcdctl resumes its watches, but gives up if its node dies during another request.
    let metrics = Http::plain(&cluster.endpoint(away));
    wait_for_text("\nraft_kv_watches 3\n", || {
        Ok(metrics.get("/metrics")?.text())
    });

    cluster.node(away).unwrap().kill().unwrap();
    let next = cluster.commit_index() + 1;
    put(&mut shell, "quiet", "second");
    // The replicated state has 16 MiB of history.
    let value = LargeValue::new(512 << 10);
    for _ in 0..44 {
        put(&mut shell, "busy", &value.argument());
    }
    cluster.wait_for_row(leader, "a compaction", |row| {
        row["first"].as_u64() > Some(next)
    });
    cluster.start(away).unwrap();
    wait_for_output(&cluster, "watch", "second");
    wait_for_output(&cluster, "copy", "second");
    drop(holder);
    wait_for_output(&cluster, "waiter", "job/");

    // After a restart, the node still has what it has fetched.
    let old = [
        "get",
        "quiet",
        "--rev",
        &first,
        "--consistency=s",
        "--command-timeout=60s",
    ];
    for restarts in [false, true] {
        if restarts {
            cluster.node(away).unwrap().kill().unwrap();
            cluster.start(away).unwrap();
        }
        cluster.wait_for_row(away, "it to catch up", |row| row["lag"] == 0);
        let _get = etcdctl(&cluster, away, "get", &old);
        wait_for_output(&cluster, "get", "first");
    }
    let log = cluster.node(away).unwrap().journal.lines();
    assert!(log.iter().any(|line| line.contains("snapshot installed")));
}
