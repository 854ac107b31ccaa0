//! Nodes on Btrfs, where even an overwrite needs free space, and where a corrupt block can be
//! neither read nor written in part.

use std::fs;
use std::os::unix::fs::symlink;
use std::time::Duration;

use anyhow::ensure;
use xtask::cargo::workspace_root;
use xtask_testing::small_disk::SmallDisk;

use crate::harness::{ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, eventually, prepared};

/// Starts a cluster whose first `disks` nodes each have their own file system.
fn start_on_btrfs(nodes: u8, disks: u8) -> (TestCluster, Vec<SmallDisk>) {
    let mut cluster = prepared(nodes);
    let mount = |id| {
        let disk = SmallDisk::mount_btrfs(&cluster.path(&format!("disk{id}")));
        fs::create_dir(disk.data_dir()).unwrap();
        symlink(disk.data_dir(), cluster.data_dir(id)).unwrap();
        disk
    };
    let disks = (1..=disks).map(mount).collect();

    cluster.start_all().unwrap();
    cluster.wait_ready(WAIT_TIMEOUT).unwrap();
    (cluster, disks)
}

/// Whether the packaged systemd unit restarts a node after this exit status.
fn is_restarted(status: i32) -> bool {
    let unit = fs::read_to_string(workspace_root().join("packaging/raft-kv.service")).unwrap();
    let mut lines = unit.lines();
    let lasting = lines.find_map(|line| line.strip_prefix("RestartPreventExitStatus="));
    let mut lasting = lasting.unwrap().split(' ');
    lasting.all(|lasting| lasting != status.to_string())
}

/// Restarts the nodes that have exited, as the systemd unit must. Returns their number.
fn supervise(cluster: &mut TestCluster) -> usize {
    let exited = cluster.reap_exited().unwrap();
    for &(id, status) in &exited {
        let last_line = cluster.node(id).unwrap().journal.last_line();
        assert!(
            is_restarted(status.code().unwrap()),
            "n{id} stays down after {status}: {last_line:?}"
        );
        cluster.start(id).unwrap();
    }
    exited.len()
}

fn wait_until_healthy(cluster: &mut TestCluster) {
    let client = cluster.client().with_timeout(4 * ELECTION_TIMEOUT);
    eventually("all nodes to be healthy", || {
        supervise(cluster);
        client.run(&["health", "--all"])?.success()
    });
}

/// Flips a bit of a value on the device, wherever it is stored.
fn corrupt_value(disk: &SmallDisk, value: &str) {
    disk.flip_bits_on_device(|block| {
        let mut windows = block.windows(value.len());
        windows.position(|window| window == value.as_bytes())
    });
}

#[test]
#[ignore = "needs btrfs"]
fn writes_resume_after_all_btrfs_disks_were_full() {
    let (mut cluster, disks) = start_on_btrfs(3, 3);
    cluster.put("before", "1");

    disks.iter().for_each(SmallDisk::fill);
    let client = cluster.client().with_timeout(Duration::from_secs(1));
    let value = "v".repeat(64 << 10);
    let mut acknowledged = Vec::new();
    let mut attempts = 0..;
    eventually("a node to exit", || {
        let key = format!("key/{}", attempts.next().unwrap());
        if client.run(&["put", &key, &value])?.status == Some(0) {
            acknowledged.push(key);
        }
        ensure!(supervise(&mut cluster) > 0);
        Ok(())
    });

    disks.iter().for_each(SmallDisk::free);
    wait_until_healthy(&mut cluster);
    assert_eq!(cluster.get("before"), "1");
    for key in acknowledged {
        assert_eq!(cluster.get(&key), value, "{key}");
    }
    cluster.assert_states_equal();
}

#[test]
#[ignore = "needs btrfs"]
fn a_node_repairs_its_superblock_on_btrfs_without_a_restart() {
    let (mut cluster, disks) = start_on_btrfs(3, 1);
    // Only the page cache has an intact superblock then, and the scrub evicts it.
    disks[0].flip_bits_on_device(|block| block.starts_with(b"RLOG-SUP").then_some(100));

    let report = cluster.cli(&["check", "--files", "--node", "1"]);

    assert!(report.contains("1 corrupt, 1 repaired"), "{report}");
    cluster.assert_works("after the repair");
    cluster.assert_states_equal();
}

#[test]
#[ignore = "needs btrfs"]
fn a_node_recovers_from_a_flipped_bit_at_the_end_of_its_log_on_btrfs() {
    let (mut cluster, disks) = start_on_btrfs(3, 1);
    cluster.put("last", "needle");
    cluster.assert_states_equal();
    corrupt_value(&disks[0], "needle");

    // The node may exit, because its next write changes a part of the corrupt block.
    let client = cluster.client().with_timeout(4 * ELECTION_TIMEOUT);
    eventually("a scrub without corruption", || {
        supervise(&mut cluster);
        let report = client.run(&["check", "--files", "--node", "1"])?;
        ensure!(report.stdout.contains("no corruption"), "{report:?}");
        Ok(())
    });

    wait_until_healthy(&mut cluster);
    cluster.wait_for_log(1, "corrupt");
    cluster.cli(&["leader", "move", "1"]);
    assert_eq!(cluster.get("last"), "needle");
}

#[test]
#[ignore = "needs btrfs"]
fn a_sole_voter_on_btrfs_stays_down_rather_than_lose_a_write() {
    let (mut cluster, disks) = start_on_btrfs(1, 1);
    cluster.put("last", "needle");
    cluster.kill(1);
    corrupt_value(&disks[0], "needle");
    disks[0].remount();

    cluster.start(1).unwrap();

    let status = cluster.node(1).unwrap().wait(WAIT_TIMEOUT).unwrap();
    assert!(!is_restarted(status.code().unwrap()), "{status}");
    cluster.wait_for_log(1, "there is no other voter");
}
