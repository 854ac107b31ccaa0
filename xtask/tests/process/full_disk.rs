//! The disks of nodes become full, and have space again. No acknowledged write is lost, the
//! problem is reported, reads succeed, and writes continue automatically.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use serde_json::Value;
use xtask::local::Shell;
use xtask_testing::small_disk::SmallDisk;

use crate::harness::{ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, eventually, prepared_with};

/// Enough space for the log, the snapshots and the history of all writes, which nobody compacts
/// here.
const DISK_BYTES: u64 = 64 << 20;
const VALUE_BYTES: usize = 64 << 10;

/// Three nodes that are not started yet, each with its own disk.
fn prepare_three_nodes() -> (TestCluster, Vec<SmallDisk>) {
    let flags = [("--snapshot-bytes", "2MiB"), ("--segment-bytes", "1MiB")];
    let cluster = prepared_with(3, ELECTION_TIMEOUT, &flags);
    let mut disks = Vec::new();
    for id in cluster.ids() {
        let disk = SmallDisk::mount(&cluster.path(&format!("disk{id}")), DISK_BYTES);
        fs::create_dir(disk.data_dir()).unwrap();
        symlink(disk.data_dir(), cluster.data_dir(id)).unwrap();
        disks.push(disk);
    }
    (cluster, disks)
}

/// Writes keys, and records the acknowledged values.
#[derive(Default)]
struct Writer {
    acknowledged: Vec<u64>,
    next: u64,
}

impl Writer {
    fn write(&mut self, shell: &mut Shell) -> Value {
        let key = self.next;
        let value = "v".repeat(VALUE_BYTES);
        self.next += 1;
        // Few keys keep the state small. Each value has the number of its write.
        let response = shell
            .ask(&format!("put key-{} {key}-{value}", key % 16))
            .unwrap();
        if response["revision"].is_u64() {
            self.acknowledged.push(key);
        }
        response
    }

    /// Makes writes that must all succeed.
    fn write_all(&mut self, shell: &mut Shell, count: usize) {
        for _ in 0..count {
            let response = self.write(shell);
            assert!(response["revision"].is_u64(), "{response}");
        }
    }

    /// Checks that each key has its last acknowledged value, or a later one.
    fn check(&self, shell: &mut Shell) {
        for key in 0..16 {
            let last = self
                .acknowledged
                .iter()
                .filter(|nth| *nth % 16 == key)
                .max();
            let response = shell.ask(&format!("get key-{key}")).unwrap();
            let value = response["value"].as_str().unwrap_or_default();
            let found: Option<u64> = value.split('-').next().and_then(|nth| nth.parse().ok());
            assert!(
                found >= last.copied(),
                "key-{key} holds {found:?}, not {last:?}"
            );
        }
    }
}

fn is_full(row: &Value) -> bool {
    let error = row["error"].as_str().unwrap_or_default();
    error.contains("the disk is full")
}

#[test]
#[ignore = "needs mounts"]
fn full_disks_lose_no_write_and_writes_resume_when_space_is_freed() {
    let (mut cluster, disks) = prepare_three_nodes();
    let disk = |id: u8| &disks[usize::from(id) - 1];
    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    let mut shell = cluster.shell_with_long_timeout();
    let mut writer = Writer::default();
    writer.write_all(&mut shell, 16);

    // A full disk of a follower does not affect the others.
    let follower = cluster.follower();
    disk(follower).fill();
    writer.write_all(&mut shell, 40);
    cluster.wait_for_row(follower, "its status to say it", is_full);
    disk(follower).free();
    cluster.wait_for_row(follower, "it to have all", |row| {
        row["lag"] == 0 && !is_full(row)
    });

    // A leader with a full disk transfers its leadership, and writes continue.
    let leader = cluster.leader();
    disk(leader).fill();
    writer.write_all(&mut shell, 40);
    assert_ne!(cluster.leader(), leader);
    cluster.wait_for_row(leader, "its status to say it", is_full);
    disk(leader).free();
    cluster.wait_for_row(leader, "it to have all", |row| {
        row["lag"] == 0 && !is_full(row)
    });

    // If all disks are full, writes are rejected, and reads succeed.
    disks.iter().for_each(SmallDisk::fill);
    let hasty = cluster.client().with_timeout(Duration::from_secs(2));
    let mut hasty_shell = hasty.shell().unwrap();
    let rejected = (0..200)
        .map(|_| writer.write(&mut hasty_shell))
        .find(|response| response["error"].is_object());
    println!("{}", rejected.unwrap());
    // Two full disks are enough to stop all commits. So the third may stay less full.
    let full = eventually("a majority to say it", || {
        let rows = cluster.client().members()?;
        let full = rows.iter().filter(|row| is_full(row));
        let full: Vec<u64> = full.filter_map(|row| row["id"].as_u64()).collect();
        anyhow::ensure!(full.len() >= 2, "{rows:?}");
        Ok(full)
    });
    let response = hasty.run(&["put", "small", "1"]).unwrap();
    println!("{response:?}");
    assert_eq!(response.status, Some(6), "{response:?}");
    for words in ["the disk is full", "hint: free space"] {
        assert!(response.stderr.contains(words), "{response:?}");
    }
    writer.check(&mut shell);
    for disk in &disks {
        disk.free();
    }
    writer.write_all(&mut shell, 32);
    for id in cluster.ids() {
        cluster.wait_for_row(id, "it to have all", |row| row["lag"] == 0 && !is_full(row));
    }
    for id in full.into_iter().filter_map(|id| u8::try_from(id).ok()) {
        let lines = cluster.node(id).unwrap().journal.lines();
        let has_logged = |words: &str| lines.iter().any(|line| line.contains(words));
        assert!(has_logged("the disk is full"), "n{id}: {lines:?}");
        assert!(
            has_logged("the disk has space again; accepting writes"),
            "n{id}: {lines:?}"
        );
    }
    writer.check(&mut shell);
    cluster.assert_states_equal();
    cluster.wait_for_no_unfinished_files();
}
