//! Nodes whose files are corrupt.

use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use anyhow::ensure;
use xtask_process::hermetic_command;

use crate::cluster_inspection::put;
use crate::harness::{
    ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, binaries, eventually, started_with,
};

const FLAGS: [(&str, &str); 2] = [("--snapshot-bytes", "1MiB"), ("--segment-bytes", "1MiB")];
const KEYS: usize = 30;

/// Corrupts the files of a stopped node.
type Corruption<'a> = &'a dyn Fn(&TestCluster, u8);

/// Writes enough for a snapshot and several segments.
fn fill(cluster: &TestCluster) {
    let mut shell = cluster.shell_with_long_timeout();
    let value = "v".repeat(50 << 10);
    for key in 0..KEYS {
        put(&mut shell, &format!("key/{key}"), &value);
    }
    put(&mut shell, "last", "needle");
    for id in cluster.ids() {
        cluster.wait_for_row(id, "it to have all", |row| row["lag"] == 0);
        eventually("a snapshot", || {
            ensure!(!files(cluster, id, ".snap").is_empty());
            Ok(())
        });
    }
}

fn files(cluster: &TestCluster, id: u8, suffix: &str) -> Vec<PathBuf> {
    let names = cluster
        .files(id)
        .into_iter()
        .filter(|name| name.ends_with(suffix));
    names.map(|name| cluster.data_dir(id).join(name)).collect()
}

/// Changes a byte of the last write, in a segment.
fn corrupt_last_write(cluster: &TestCluster, id: u8) {
    let spoiled = files(cluster, id, ".seg").into_iter().filter_map(|path| {
        let bytes = fs::read(&path).unwrap();
        let at = bytes.windows(6).position(|found| found == b"needle")?;
        let file = OpenOptions::new().write(true).open(path).unwrap();
        // More than one bit, which `recover` would correct.
        file.write_all_at(b"X", at as u64).ok()
    });
    assert_eq!(spoiled.count(), 1);
}

#[test]
fn one_corrupt_node_is_repaired_automatically() {
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &FLAGS);
    fill(&cluster);
    let remove = |cluster: &TestCluster, id, suffix| {
        files(cluster, id, suffix)
            .iter()
            .for_each(|file| fs::remove_file(file).unwrap());
    };
    let shorten = |cluster: &TestCluster, id, suffix| {
        files(cluster, id, suffix)
            .iter()
            .for_each(|file| fs::write(file, "short").unwrap());
    };
    let corruptions: [Corruption<'_>; 4] = [
        &corrupt_last_write,
        &|cluster, id| shorten(cluster, id, ".snap"),
        &|cluster, id| remove(cluster, id, "superblock"),
        &|cluster, id| shorten(cluster, id, ".seg"),
    ];
    for (corrupt, id) in corruptions.into_iter().zip([1, 2, 3, 1]) {
        cluster.stop(id);
        corrupt(&cluster, id);
        let old = files(&cluster, id, ".seg");
        cluster.start(id).unwrap();
        cluster.assert_works("during a repair");
        eventually("the damaged files to be removed", || {
            cluster.put("works", "again");
            ensure!(old.iter().all(|file| !file.exists()));
            Ok(())
        });
        cluster.wait_for_log(id, "found corrupt files");
        cluster.assert_states_equal();
        assert_eq!(files(&cluster, id, ".damaged"), [] as [PathBuf; 0]);
    }
    cluster.cli(&["leader", "move", "1"]);
    assert_eq!(cluster.get("last"), "needle");
}

/// The node is killed at once, so that its log is never idle after the write.
#[test]
fn a_sole_voter_does_not_take_its_corrupt_last_write_for_a_torn_one() {
    let mut cluster = started_with(1, ELECTION_TIMEOUT, &[]);
    put(&mut cluster.shell_with_long_timeout(), "last", "needle");
    cluster.kill(1);
    corrupt_last_write(&cluster, 1);
    let segments = |cluster: &TestCluster| {
        let paths = files(cluster, 1, ".seg").into_iter();
        Vec::from_iter(paths.map(|path| fs::read(path).unwrap()))
    };
    let before = segments(&cluster);

    cluster.start(1).unwrap();

    let status = cluster.node(1).unwrap().wait(WAIT_TIMEOUT).unwrap();
    assert_eq!(status.code(), Some(3));
    cluster.wait_for_log(1, "there is no other voter");
    assert!(
        segments(&cluster) == before,
        "the start has changed the log"
    );
}

#[test]
fn nodes_repair_each_other_after_corruption_of_every_file() {
    let flags = [
        FLAGS[1],
        ("--snapshot-every", "200"),
        ("--value-memory", "1MiB"),
    ];
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &flags);
    let mut shell = cluster.shell_with_long_timeout();
    let value = "v".repeat(10 << 10);
    let keys = 350;
    for key in 0..keys {
        put(&mut shell, &format!("key/{key}"), &format!("{key}{value}"));
    }
    eventually("all nodes to have the snapshot", || {
        ensure!((1..=3).all(|id| files(&cluster, id, ".snap").len() == 1));
        Ok(())
    });
    cluster.assert_states_equal();
    cluster.ids().into_iter().for_each(|id| cluster.stop(id));
    for (id, tenth) in [(1, 0), (2, 4), (3, 9)] {
        for path in files(&cluster, id, "") {
            let mut bytes = fs::read(&path).unwrap();
            let range = bytes.len() * tenth / 10..bytes.len() * (tenth + 1) / 10;
            bytes[range].iter_mut().for_each(|byte| *byte ^= 0x55);
            fs::write(path, bytes).unwrap();
        }
    }
    cluster.start_all().unwrap();
    cluster.assert_works("after the repair");
    cluster.assert_states_equal();
    for id in 1..=3 {
        cluster.wait_for_log(id, "this node has received what it had lost");
    }
    for key in (0..keys).step_by(keys / 10) {
        assert_eq!(cluster.get(&format!("key/{key}")), format!("{key}{value}"));
    }
}

#[test]
fn unrepairable_cluster_reports_corruption_and_keeps_its_files() {
    let mut cluster = started_with(3, ELECTION_TIMEOUT, &FLAGS);
    fill(&cluster);
    // Every node can still read how its log ended.
    cluster.put("later", "1");
    cluster.assert_states_equal();
    cluster.ids().into_iter().for_each(|id| cluster.stop(id));
    let old: Vec<_> = (1..=3).flat_map(|id| files(&cluster, id, ".seg")).collect();
    (1..=3).for_each(|id| corrupt_last_write(&cluster, id));
    cluster.start_all().unwrap();
    for id in 1..=3 {
        eventually("the status to name the problem", || {
            let status = cluster
                .client_of(id)
                .with_timeout(ELECTION_TIMEOUT)
                .run(&["-o", "json", "status"])?;
            ensure!(
                status
                    .stdout
                    .contains("no node has sent a readable copy of entry")
                    && status.stdout.contains("all nodes have answered"),
                "{status:?}"
            );
            Ok(())
        });
        let stale = cluster
            .client_of(id)
            .with_timeout(ELECTION_TIMEOUT)
            .run(&["get", "--stale", "key/0"]);
        assert_eq!(stale.unwrap().status, Some(6));
    }
    cluster.stop_all(WAIT_TIMEOUT, || false).unwrap();
    assert!(old.iter().all(|file| file.exists()));

    let mut recover = hermetic_command(binaries().server);
    recover
        .arg("recover")
        .args((1..=3).map(|id| cluster.data_dir(id)));
    let output = recover
        .arg("--out")
        .arg(cluster.path("rest.snap"))
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(4), "{output:?}");
    assert!(cluster.path("rest.snap").exists());
    assert!(
        text.contains("no readable copy") && text.contains("LOST: entry"),
        "{text}"
    );
}
