//! The limits on disk space and memory in `docs/operations/capacity.md`. They hold however much is
//! written, and however slow another node is.

use std::time::Duration;

use serde_json::Value;
use xtask::local::{Shell, wait_for};
use xtask_process::{hermetic_command, toolchain_command};
use xtask_testing::http::Http;

use crate::cluster_inspection::{LargeValue, put};
use crate::harness::{ELECTION_TIMEOUT, TestCluster, WAIT_TIMEOUT, binaries, started_with};

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const VALUE_BYTES: u64 = 16 * KIB;
/// Only few keys are written, so that the state stays small.
const KEYS: u64 = 8;
const STATE_BYTES: u64 = KEYS * VALUE_BYTES;
const SNAPSHOT_BYTES: u64 = 256 * KIB;
const SEGMENT_BYTES: u64 = 128 * KIB;

/// The history for watches. It is compacted after every 16th write.
const HISTORY_BYTES: u64 = 17 * (VALUE_BYTES + KIB);

/// From `docs/operations/capacity.md`: the entries of two snapshots and a tail, four
/// segments, and the writes during a snapshot, which are at most as many as between two. The state
/// is too small to make snapshots rarer.
const LOG_BYTES_MAX: u64 = 3 * SNAPSHOT_BYTES + SNAPSHOT_BYTES / 4 + 4 * SEGMENT_BYTES;

const _: () = assert!(STATE_BYTES + HISTORY_BYTES < 4 * SNAPSHOT_BYTES);

/// The most disk space for snapshots: the size of three of them.
const SNAPSHOTS_BYTES_MAX: u64 = 3 * (STATE_BYTES + HISTORY_BYTES);

/// The memory of a node whose values have this size: the least that `docs/operations/capacity.md`
/// reserves for the process and new writes, four times the state, and its history.
const fn memory_bytes_max(value_bytes: u64) -> u64 {
    16 * MIB + 4 * KEYS * value_bytes + 17 * (value_bytes + KIB)
}

fn start_three_nodes() -> TestCluster {
    let flags = [
        ("--snapshot-bytes", &*SNAPSHOT_BYTES.to_string()),
        ("--segment-bytes", &*SEGMENT_BYTES.to_string()),
    ];
    started_with(3, ELECTION_TIMEOUT, &flags)
}

/// Writes `count` values. Calls `look` after every 16th.
fn write(shell: &mut Shell, count: u64, bytes: u64, mut look: impl FnMut()) {
    let value = LargeValue::new(bytes as usize);
    for nth in 0..count {
        let put = put(shell, &format!("again-{}", nth % KEYS), &value.argument());
        if nth % 16 == 0 {
            let compacted = shell.ask(&format!("compact {}", put["revision"])).unwrap();
            assert_eq!(compacted["error"], Value::Null, "{compacted}");
            look();
        }
    }
}

/// The highest use of disk space and memory.
#[derive(Clone, Copy, Debug, Default)]
struct PeakUsage {
    log: u64,
    snapshots: u64,
    memory: u64,
}

impl PeakUsage {
    fn sample(&mut self, cluster: &mut TestCluster, id: u8) {
        let (log, snapshots) = cluster.directory_bytes(id);
        self.log = self.log.max(log);
        self.snapshots = self.snapshots.max(snapshots);
        self.memory = self.memory.max(cluster.memory_bytes(id));
    }

    fn assert_directory_bounded(&self, id: u8) {
        assert!(
            self.log <= LOG_BYTES_MAX && self.snapshots <= SNAPSHOTS_BYTES_MAX,
            "n{id}: {self:?}, {LOG_BYTES_MAX} bytes of log and {SNAPSHOTS_BYTES_MAX} of snapshots are allowed"
        );
    }

    fn assert_memory_bounded(&self, id: u8, value_bytes: u64) {
        let allowed = memory_bytes_max(value_bytes);
        println!("n{id}: {self:?}");
        assert!(
            self.memory <= allowed,
            "n{id}: {self:?}, {allowed} bytes of memory are allowed"
        );
    }
}

/// Few large entries, 50 times as many as between two snapshots.
#[test]
fn the_log_stays_within_its_limits() {
    let mut cluster = start_three_nodes();
    let mut shell = cluster.shell_with_long_timeout();
    let mut most = [PeakUsage::default(); 3];
    let count = 50 * SNAPSHOT_BYTES / VALUE_BYTES;
    write(&mut shell, count, VALUE_BYTES, || {
        for (most, id) in most.iter_mut().zip(1..) {
            most.sample(&mut cluster, id);
        }
        // `LOG_BYTES_MAX` assumes few writes during a snapshot, so wait for one that is slow.
        cluster.wait_for_no_unfinished_files();
    });
    for (most, id) in most.iter().zip(1..) {
        most.assert_memory_bounded(id, VALUE_BYTES);
        most.assert_directory_bounded(id);
    }
    cluster.assert_states_equal();
    cluster.wait_for_no_unfinished_files();
}

/// The leader does not keep more for a stopped follower than for others. When it continues, it gets
/// a snapshot.
#[test]
fn a_stopped_follower_costs_the_leader_no_memory() {
    let mut cluster = start_three_nodes();
    let leader = cluster.leader();
    let still = cluster.follower();
    cluster.node(still).unwrap().pause().unwrap();
    let mut shell = cluster.shell_with_long_timeout();
    let mut most = PeakUsage::default();
    // If the leader kept these for the stopped follower, it would exceed the limit.
    let count = 640;
    let bytes = 128 * KIB;
    assert!(count * bytes > memory_bytes_max(bytes));
    write(&mut shell, count, bytes, || {
        most.sample(&mut cluster, leader);
    });
    most.assert_memory_bounded(leader, bytes);
    cluster.node(still).unwrap().resume().unwrap();
    cluster.assert_states_equal();
}

/// Restarts a node so that each of its syncs takes this much longer.
fn restart_with_slow_disk(cluster: &mut TestCluster, id: u8, millis: u32) {
    cluster.kill(id);

    // Under `strace`, the node would also wait for the CPU, and be called slow for that.
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/process/slow_sync.c");
    let library = cluster.path("slow_sync.so");
    let mut cc = toolchain_command("cc");
    cc.args([
        "-shared",
        "-fPIC",
        &format!("-DMILLIS={millis}"),
        source,
        "-o",
    ]);
    assert!(cc.arg(&library).status().unwrap().success());

    let mut command = hermetic_command(binaries().server);
    command
        // A path in LD_PRELOAD cannot contain a space.
        .env("LD_LIBRARY_PATH", library.parent().unwrap())
        .env("LD_PRELOAD", library.file_name().unwrap())
        .args(cluster.serve_arguments(id));
    let node = cluster.node(id).unwrap();
    node.start_command(&mut command).unwrap();
    cluster.wait_for_row(id, "it to have caught up", |row| row["lag"] == 0);
}

/// The leader's disk is slow. It transfers leadership, and its successor names it.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn leader_with_a_slow_disk_is_replaced_and_reported() {
    // With this timeout, no ordinary election ends the slow node's leadership first.
    let mut cluster = started_with(3, Duration::from_secs(2), &[]);
    let slow = cluster.follower();
    restart_with_slow_disk(&mut cluster, slow, 120);
    let mut shell = cluster.shell_with_long_timeout();
    let named = format!("node {slow} is much slower than most members: a sync takes");
    cluster.cli(&["leader", "move", &slow.to_string()]);

    wait_for("another leader to name the slow node", WAIT_TIMEOUT, || {
        // Only writes show how fast the disks are.
        (0..10).for_each(|_| drop(put(&mut shell, "key", "value")));
        let leader = cluster.client().leader()?;
        let row = cluster.status_row(leader)?;
        anyhow::ensure!(leader != slow && row.to_string().contains(&named), "{row}");
        let sample = format!("raft_kv_slow_member_seconds{{member=\"{slow}\",cause=\"disk\"}} 0.");
        anyhow::ensure!(metrics(&cluster, leader).contains(&sample), "no {sample}");
        Ok(())
    })
    .unwrap();

    // The slow node has noticed its disk while it led.
    cluster.wait_for_log(slow, &named);
}

/// One of three disks is slow. The other two nodes acknowledge writes while it falls behind. There
/// is no election, memory stays limited, and the slow node catches up in the end. Its metrics show
/// the slow disk.
#[test]
#[ignore = "runs alone; use cargo xtask test"]
fn a_slow_disk_of_a_follower_slows_no_other_node() {
    let mut cluster = start_three_nodes();
    let slow = cluster.follower();
    restart_with_slow_disk(&mut cluster, slow, 500);
    let leader = cluster.leader();
    let term = cluster.term();

    let mut shell = cluster.shell_with_long_timeout();
    let mut most = PeakUsage::default();
    let mut most_slow = PeakUsage::default();
    let mut behind = 0;
    // All writes are acknowledged before the slow disk has completed more than a few syncs.
    write(&mut shell, 96, VALUE_BYTES, || {
        most.sample(&mut cluster, leader);
        most_slow.sample(&mut cluster, slow);
        let lag = cluster.status_row(slow).unwrap()["lag"].as_u64();
        behind = behind.max(lag.unwrap_or(0));
    });
    println!("it was {behind} entries behind");
    assert!(behind > 5, "the slow disk was not slow: {behind}");
    assert_eq!((cluster.leader(), cluster.term()), (leader, term));
    most.assert_memory_bounded(leader, VALUE_BYTES);
    most_slow.assert_memory_bounded(slow, VALUE_BYTES);
    cluster.wait_for_row(slow, "it to have all", |row| row["lag"] == 0);
    assert_eq!(cluster.term(), term);
    cluster.assert_states_equal();
    assert_eq!(syncs_within(&cluster, slow, "0.256"), 0);
    assert!(syncs_within(&cluster, slow, "+Inf") > 0);
}

/// The number of syncs of a node that took at most this many seconds, from its metrics.
fn syncs_within(cluster: &TestCluster, id: u8, seconds: &str) -> u64 {
    let text = metrics(cluster, id);
    let name = format!("etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"{seconds}\"}} ");
    let mut values = text.lines().filter_map(|line| line.strip_prefix(&name));
    values.next().unwrap().parse().unwrap()
}

fn metrics(cluster: &TestCluster, id: u8) -> String {
    let response = Http::plain(&cluster.endpoint(id)).get("/metrics");
    response.unwrap().text()
}
