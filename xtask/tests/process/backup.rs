//! Backups of real clusters, and restoring them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use serde_json::Value;
use xtask::local::{CliOutput, wait_for};
use xtask_process::hermetic_command;

use crate::harness::{TestCluster, WAIT_TIMEOUT, binaries, started};

/// A lower bound for the revision jump of a restore. The clock is further than this ahead of the
/// revisions of a new cluster.
const REVISION_JUMP_MIN: u64 = 1 << 40;

/// Runs `raft-kv` for a command that needs no running node.
fn run_offline(arguments: &[&str]) -> CliOutput {
    let output = hermetic_command(binaries().server)
        .args(arguments)
        .output()
        .unwrap();
    CliOutput {
        status: output.status.code(),
        stdout: String::from_utf8_lossy(&output.stdout).into_owned(),
        stderr: String::from_utf8_lossy(&output.stderr).into_owned(),
    }
}

fn save(cluster: &TestCluster, file: &Path) -> Value {
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let saved = client
        .json(&["snapshot", "save", file.to_str().unwrap()])
        .unwrap();
    assert!(saved["cluster"].is_string(), "{saved}");
    saved
}

/// Stops the nodes, and moves their directories to `name`. Each is named after its node.
fn set_aside(cluster: &mut TestCluster, name: &str) -> PathBuf {
    let aside = cluster.path(name);
    fs::create_dir(&aside).unwrap();
    cluster.stop_all(WAIT_TIMEOUT, || false).unwrap();
    for id in cluster.ids() {
        let dir = cluster.data_dir(id);
        fs::rename(&dir, aside.join(format!("n{id}"))).unwrap();
    }
    aside
}

fn restore(cluster: &TestCluster, id: u8, file: &Path) -> CliOutput {
    let file = file.to_str().unwrap();
    let data_dir = cluster.data_dir(id);
    let dir = data_dir.to_str().unwrap();
    let id = id.to_string();
    run_offline(&[
        "restore",
        file,
        "--data-dir",
        dir,
        "--id",
        &id,
        "--cluster",
        &cluster.bootstrap_list(),
    ])
}

fn restore_all(cluster: &TestCluster, file: &Path) {
    for id in cluster.ids() {
        let message = restore(cluster, id, file).success().unwrap();
        assert!(
            message.contains("time at which the cluster forms"),
            "{message}"
        );
    }
}

/// After a restore, revisions must not decrease, and the cluster must have a new id.
#[test]
fn a_backup_has_all_acknowledged_writes() {
    let mut cluster = started(3);
    let file = cluster.path("backup.snap");
    let acknowledged = AtomicU64::new(0);
    let stop = AtomicBool::new(false);
    let writer = cluster.client().with_timeout(WAIT_TIMEOUT);
    let (before, saved) = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut shell = writer.shell().unwrap();
            while !stop.load(Ordering::Relaxed) {
                let next = acknowledged.load(Ordering::Relaxed) + 1;
                let response = shell.ask(&format!("put load/{next} {next}")).unwrap();
                assert!(response["revision"].is_u64(), "{response}");
                acknowledged.store(next, Ordering::Relaxed);
            }
        });
        let enough = wait_for("writes", WAIT_TIMEOUT, || {
            anyhow::ensure!(acknowledged.load(Ordering::Relaxed) > 50);
            Ok(())
        });
        enough.unwrap();
        let before = acknowledged.load(Ordering::Relaxed);
        let saved = save(&cluster, &file);
        stop.store(true, Ordering::Relaxed);
        (before, saved)
    });
    use std::os::unix::fs::PermissionsExt;
    assert_eq!(
        fs::metadata(&file).unwrap().permissions().mode() & 0o777,
        0o600
    );
    let name = file.to_str().unwrap();
    let client = cluster.client();
    let again = client.run(&["snapshot", "save", name]).unwrap();
    assert_eq!(again.status, Some(2), "{again:?}");
    assert!(again.stderr.contains("--force"), "{again:?}");
    assert_eq!(client.json(&["snapshot", "verify", name]).unwrap(), saved);
    let left = fs::read_dir(file.parent().unwrap()).unwrap();
    let left: Vec<_> = left.map(|entry| entry.unwrap().file_name()).collect();
    assert!(
        left.iter()
            .all(|name| !name.to_string_lossy().contains(".part")),
        "{left:?}"
    );

    let running = recover(&cluster, &cluster.data_dir(1), &[]);
    assert_eq!(running.status, Some(3), "{running:?}");
    assert!(running.stderr.contains("in use"), "{running:?}");
    let aside = set_aside(&mut cluster, "old");
    surviving_directory_becomes_a_backup(&cluster, &aside.join("n1"));
    corrupt_and_missing_backups_are_rejected(&cluster, &file);
    restore_all(&cluster, &file);
    // A directory that is not empty is rejected.
    let twice = restore(&cluster, 1, &file);
    assert_eq!(twice.status, Some(2), "{twice:?}");
    assert!(twice.stderr.contains("not empty"), "{twice:?}");
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    let mut shell = cluster.shell_with_long_timeout();
    for number in 1..=before {
        let response = shell.ask(&format!("get load/{number}")).unwrap();
        assert_eq!(response["value"], number.to_string());
    }
    drop(shell);
    let client = cluster.client().with_timeout(WAIT_TIMEOUT);
    let put = client.json(&["put", "new", "1"]).unwrap();
    let revision = put["revision"].as_u64().unwrap();
    assert!(
        revision > saved["revision"].as_u64().unwrap() + REVISION_JUMP_MIN,
        "{put}"
    );
    let check = client.json(&["check"]).unwrap();
    assert_eq!(check["equal"], true, "{check}");
    let second = save(&cluster, &cluster.path("second.snap"));
    assert_ne!(second["cluster"], saved["cluster"]);

    node_of_the_old_cluster_is_rejected(&mut cluster, &aside);
    // The restored data survives a restart without the backup.
    fs::remove_file(&file).unwrap();
    for id in cluster.ids() {
        cluster.kill(id);
    }
    cluster.start_all().unwrap();
    assert_eq!(cluster.get("new"), "1");
    assert_eq!(cluster.get("load/1"), "1");
}

/// Runs `raft-kv recover` with a directory, which creates the file `left.snap`.
fn recover(cluster: &TestCluster, dir: &Path, more: &[&str]) -> CliOutput {
    let out = cluster.path("left.snap");
    let arguments = [dir.to_str().unwrap(), "--out", out.to_str().unwrap()];
    run_offline(&[&["recover"], &arguments[..], more].concat())
}

/// Two of three nodes are lost. `docs/operations/recovery.md` has the next steps, and its test runs
/// them.
fn surviving_directory_becomes_a_backup(cluster: &TestCluster, dir: &Path) {
    let before = content(dir);
    let gone = recover(cluster, &cluster.path("gone"), &[]);
    assert_eq!(gone.status, Some(2), "{gone:?}");
    let into = run_offline(&[
        "recover",
        dir.to_str().unwrap(),
        "--out",
        dir.to_str().unwrap(),
    ]);
    assert_eq!(into.status, Some(2), "{into:?}");
    assert!(!cluster.path("left.snap").exists());
    let message = recover(cluster, dir, &["-o", "json"]).json().unwrap();
    assert_eq!(message["candidates"][0]["id"], 1, "{message}");
    assert_eq!(message["missing"], serde_json::json!([2, 3]), "{message}");
    assert_eq!(message["complete"], false, "{message}");
    let file = cluster.path("left.snap");
    let verify = ["snapshot", "verify", file.to_str().unwrap()];
    let verified = cluster.client().json(&verify).unwrap();
    assert_eq!(message["backup"], verified);
    let message = recover(cluster, dir, &["--force"]).success().unwrap();
    assert!(message.contains("used; node 1"), "{message}");
    assert!(message.contains("not given: 2, 3"), "{message}");
    assert_eq!(content(dir), before, "nothing is changed");
}

/// The names and contents of all files in a directory.
fn content(dir: &Path) -> BTreeMap<OsString, Vec<u8>> {
    let files = fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let content = files.map(|file| (file.file_name(), fs::read(file.path()).unwrap()));
    content.collect()
}

fn corrupt_and_missing_backups_are_rejected(cluster: &TestCluster, file: &Path) {
    let verify = |file: &Path| {
        let verify = ["snapshot", "verify", file.to_str().unwrap()];
        cluster.client().run(&verify).unwrap()
    };
    let other = cluster.path("other.snap");
    assert_eq!(verify(&other).status, Some(3));
    assert_eq!(restore(cluster, 1, &other).status, Some(2));
    let mut corrupt = fs::read(file).unwrap();
    let middle = corrupt.len() / 2;
    corrupt[middle] ^= 1;
    fs::write(&other, corrupt).unwrap();
    for (rejected, status) in [(verify(&other), 1), (restore(cluster, 1, &other), 3)] {
        assert_eq!(rejected.status, Some(status), "{rejected:?}");
        assert!(rejected.stderr.contains("corrupt"), "{rejected:?}");
    }
    assert!(!cluster.data_dir(1).exists());
}

/// A node of the old cluster, at its old address, is not a member of the new one.
fn node_of_the_old_cluster_is_rejected(cluster: &mut TestCluster, aside: &Path) {
    cluster.kill(3);
    let new = cluster.path("new3");
    let own = cluster.data_dir(3);
    fs::rename(&own, &new).unwrap();
    fs::rename(aside.join("n3"), &own).unwrap();
    cluster.start(3).unwrap();
    // Both sides report the mismatch. The old node does not count: the other two acknowledge writes
    // alone.
    for id in [1, 3] {
        cluster.wait_for_log(id, "belongs to cluster");
    }
    let two = vec![cluster.endpoint(1), cluster.endpoint(2)];
    let client = cluster
        .client()
        .with_endpoints(two)
        .with_timeout(WAIT_TIMEOUT);
    client.run(&["put", "two", "1"]).unwrap().success().unwrap();
    let old = cluster.client_of(3).with_timeout(Duration::from_secs(2));
    assert_eq!(old.run(&["get", "two"]).unwrap().status, Some(6));
    cluster.kill(3);
    fs::remove_dir_all(&own).unwrap();
    fs::rename(&new, &own).unwrap();
    cluster.start(3).unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
}

/// Two nodes must not bootstrap with different states.
#[test]
fn node_restored_from_a_different_backup_than_its_peers_is_reported() {
    let mut cluster = started(3);
    cluster.put("which", "first");
    let first = cluster.path("first.snap");
    let second = cluster.path("second.snap");
    save(&cluster, &first);
    cluster.put("which", "second");
    save(&cluster, &second);
    set_aside(&mut cluster, "old");
    for (id, file) in [(1, &first), (2, &first), (3, &second)] {
        restore(&cluster, id, file).success().unwrap();
    }
    cluster.start_all().unwrap();
    let why = "node 3 was started for a different cluster: it was restored from another backup";
    cluster.wait_for_row(1, why, |row| row.to_string().contains(why));
    assert!(cluster.client().leader().is_err());
    // The problem is not a missing majority, because all nodes run.
    let health = cluster.client().run(&["health"]).unwrap();
    assert_eq!(health.status, Some(10), "{health:?}");
    for word in [
        "not formed yet: node 1: node 3 was started for",
        "with the same list",
    ] {
        assert!(health.stderr.contains(word), "{health:?}");
    }
    let hasty = cluster.client().with_timeout(Duration::from_secs(4));
    let put = hasty.run(&["put", "a", "1"]).unwrap();
    assert_eq!(put.status, Some(6), "{put:?}");
    let hint = "hint: give `raft-kv restore` the same file";
    assert!(put.stderr.contains(hint), "{put:?}");

    // A node that was not restored at all is reported too.
    cluster.kill(3);
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    cluster.start(3).unwrap();
    cluster.wait_for_status("this node was restored from a backup, and that one was not");

    cluster.kill(3);
    fs::remove_dir_all(cluster.data_dir(3)).unwrap();
    restore(&cluster, 3, &first).success().unwrap();
    cluster.start(3).unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    assert_eq!(cluster.get("which"), "first");
}
