//! Snapshots of real nodes in one process: a node takes them, starts from them, and sends them to a
//! node that was away or has a new disk.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft_core::LogId;
use raft_log::{OsFiles, SnapshotReader};
use raft_node::{
    ApplyError, Encoded, NodeConfig, NodeHandle, NodeInfo, StateMachine, StateSnapshot,
};
use tokio::task::JoinSet;

use crate::node_harness::{self, WAIT_TIMEOUT, stop_node, wait_for_some, with_timeout};

/// Remembers the last commands, and counts all of them.
#[derive(Default)]
struct Lines {
    count: u64,
    last: Vec<Bytes>,
}

/// The number of remembered commands. With 1 KiB each, a snapshot has several chunks.
const KEPT_COMMANDS: usize = 2000;

impl StateMachine for Lines {
    type Output = Encoded;

    fn apply(&mut self, _at: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        self.count += 1;
        self.last.push(command.clone());
        if self.last.len() > KEPT_COMMANDS {
            self.last.remove(0);
        }
        Ok(Encoded::default())
    }

    fn snapshot(&self) -> StateSnapshot {
        let count = self.count;
        let last = self.last.clone();
        StateSnapshot::new(move |out| {
            out.write_all(&count.to_le_bytes())?;
            last.iter().try_for_each(|line| {
                out.write_all(&(line.len() as u64).to_le_bytes())?;
                out.write_all(line)
            })
        })
    }

    fn empty(&self) -> Self {
        Self::default()
    }

    fn restore(&mut self, _at: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut number = [0; 8];
        from.read_exact(&mut number)?;
        self.count = u64::from_le_bytes(number);
        for _ in 0..self.count.min(KEPT_COMMANDS as u64) {
            from.read_exact(&mut number)?;
            let mut line = vec![0; usize::try_from(u64::from_le_bytes(number)).unwrap()];
            from.read_exact(&mut line)?;
            self.last.push(line.into());
        }
        Ok(())
    }
}

type Nodes = BTreeMap<u64, NodeHandle<Lines>>;

/// Starts three nodes that take snapshots often.
async fn start_all(home: &Path) -> (Vec<NodeConfig>, Nodes) {
    let often = |mut config: NodeConfig| {
        config.segment_bytes = 64 << 10;
        config.snapshot_every = 100;
        config.snapshot_tail = 10;
        config
    };
    let configs: Vec<_> = node_harness::configs(home, 3)
        .into_iter()
        .map(often)
        .collect();
    let mut nodes = Nodes::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    (configs, nodes)
}

async fn stop_all(nodes: Nodes) {
    for node in nodes.values() {
        stop_node(node).await;
    }
}

/// Proposes this number of commands of 1 KiB, ten at a time.
async fn write(nodes: &Nodes, lines: usize) {
    let node = nodes.values().next().unwrap();
    for first in (0..lines).step_by(10) {
        let proposals = (first..lines.min(first + 10)).map(|_| {
            let node = node.clone();
            async move { node.propose(vec![7; 1024]).await.unwrap() }
        });
        proposals.collect::<JoinSet<_>>().join_all().await;
    }
}

/// Proposes commands until all nodes have compacted the entry `index`, and returns their number.
///
/// No fixed number is enough. A node skips snapshots while it writes one, and a leader keeps more
/// entries if it has recently heard from a follower that lacks them.
async fn write_until_compacted(nodes: &Nodes, index: u64) -> usize {
    let mut written = 0;
    with_timeout(async {
        for node in nodes.values() {
            while node.status().await.unwrap().first <= index {
                write(nodes, 10).await;
                written += 10;
            }
        }
    })
    .await;
    written
}

/// Waits until the status of a node satisfies `is_wanted`.
#[track_caller]
fn wait_until(
    node: &NodeHandle<Lines>,
    is_wanted: impl Fn(&NodeInfo) -> bool,
) -> impl Future<Output = NodeInfo> {
    wait_for_some(async move || node.status().await.ok().filter(&is_wanted))
}

async fn start(config: &NodeConfig) -> NodeHandle<Lines> {
    let node = NodeHandle::start_without_waiting(config.clone(), Lines::default()).await;
    node.unwrap().timeout(WAIT_TIMEOUT)
}

fn files(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap();
    names
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// The installation of a snapshot must not leave temporary files behind.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_returning_node_receives_a_snapshot_and_all_restart_from_snapshots() {
    let home = tempfile::tempdir().unwrap();
    let (configs, mut nodes) = start_all(home.path()).await;
    write(&nodes, 50).await;
    let away = nodes.remove(&3).unwrap();
    let had = away.status().await.unwrap().last;
    stop_node(&away).await;

    let mut written = 50 + write_until_compacted(&nodes, 800).await;
    nodes.insert(3, start(&configs[2]).await);
    let back = wait_until(&nodes[&3], |status| status.applied > written as u64).await;
    assert!(back.first > had + 1, "{back:?}");

    // The log before the snapshot is removed, and no incomplete file remains.
    written += write_until_compacted(&nodes, back.applied).await;
    for config in &configs {
        let is_tidy = async || {
            // Only the next snapshot removes what the last one has kept for a slow follower.
            write(&nodes, 1).await;
            written += 1;

            let names = files(&config.data_dir);
            let count = |end| names.iter().filter(|name| name.ends_with(end)).count();
            count(".seg") < 12 && count(".tmp") == 0
        };
        node_harness::wait_until(is_tidy).await;
    }

    stop_all(nodes).await;
    let mut nodes = Nodes::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    write(&nodes, 1).await;
    written += 1;
    for node in nodes.values() {
        let read = node.read(|lines| (lines.count, lines.last.len()));
        assert_eq!(read.await, Ok((written as u64, written.min(KEPT_COMMANDS))));
    }
    stop_all(nodes).await;
}

/// The leader's snapshot is corrupt on the disk, which it notices when a follower rejects it. It
/// takes a new one of the same state, even without further writes, and the follower receives that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_replaces_a_corrupt_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let (mut configs, mut nodes) = start_all(home.path()).await;
    write(&nodes, 50).await;
    let away = nodes.remove(&3).unwrap();
    stop_node(&away).await;
    let written = 50 + write_until_compacted(&nodes, 300).await as u64;

    // From now on, only a repair takes a snapshot.
    stop_all(nodes).await;
    let mut nodes = Nodes::new();
    for config in &mut configs[..2] {
        config.snapshot_every = u64::MAX;
        nodes.insert(config.id, start(config).await);
    }
    for node in nodes.values() {
        assert_eq!(node.read(|lines| lines.count).await, Ok(written));
    }

    // Either node may be the leader.
    corrupt_snapshots(&configs[0].data_dir);
    corrupt_snapshots(&configs[1].data_dir);
    nodes.insert(3, start(&configs[2]).await);
    wait_until(&nodes[&3], |status| status.first > written).await;
    assert_eq!(nodes[&3].read(|lines| lines.count).await, Ok(written));
    stop_all(nodes).await;
}

/// Flips a bit in the middle of each snapshot. An older one may not have been deleted yet.
fn corrupt_snapshots(dir: &Path) {
    for name in files(dir).iter().filter(|name| name.ends_with(".snap")) {
        let file = match File::options().read(true).write(true).open(dir.join(name)) {
            // A running node has deleted the older one just now.
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            file => file.unwrap(),
        };
        let middle = file.metadata().unwrap().len() / 2;
        let mut byte = [0];
        file.read_exact_at(&mut byte, middle).unwrap();
        file.write_all_at(&[byte[0] ^ 1], middle).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_with_a_corrupt_snapshot_receives_the_leaders_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let (configs, nodes) = start_all(home.path()).await;
    let written = write_until_compacted(&nodes, 200).await as u64;
    stop_all(nodes).await;
    corrupt_snapshots(&configs[0].data_dir);
    let mut nodes = BTreeMap::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    wait_until(&nodes[&1], |status| status.applied > written).await;
    assert_eq!(nodes[&1].read(|lines| lines.count).await, Ok(written));
    stop_all(nodes).await;
}

/// A script that moves the data directories has omitted the snapshots.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_missing_snapshot_can_be_put_back() {
    let home = tempfile::tempdir().unwrap();
    let (configs, nodes) = start_all(home.path()).await;
    let written = write_until_compacted(&nodes, 200).await as u64;
    stop_all(nodes).await;
    let mut nodes = BTreeMap::new();
    for config in &configs {
        let move_snapshots = |from: &Path, to: &Path| {
            for name in files(from).iter().filter(|name| name.ends_with(".snap")) {
                std::fs::rename(from.join(name), to.join(name)).unwrap();
            }
        };
        move_snapshots(&config.data_dir, home.path());
        let error = NodeHandle::start_without_waiting(config.clone(), Lines::default())
            .await
            .unwrap_err()
            .to_string();
        assert!(error.contains("put the file back"), "{error}");
        move_snapshots(home.path(), &config.data_dir);
        nodes.insert(config.id, start(config).await);
    }
    wait_until(&nodes[&1], |status| status.applied > written).await;
    assert_eq!(nodes[&1].read(|lines| lines.count).await, Ok(written));
    stop_all(nodes).await;
}

/// With a single node, no other member could repair the files after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_replaces_corrupt_files_from_its_memory() {
    let home = tempfile::tempdir().unwrap();
    let mut config = node_harness::configs(home.path(), 1).remove(0);
    config.segment_bytes = 64 << 10;
    config.check_interval = Duration::from_millis(20);
    let dir = &config.data_dir;
    let nodes = Nodes::from([(1, start(&config).await)]);
    write(&nodes, 100).await;
    let segment = dir.join("00000000000000000001.seg");
    let file = File::options().write(true).open(&segment).unwrap();
    file.write_all_at(b"damage", 20_000).unwrap();
    node_harness::wait_until(async || !segment.exists()).await;
    stop_all(nodes).await;

    let nodes = Nodes::from([(1, start(&config).await)]);
    let snapshot = files(dir).into_iter().find(|name| name.ends_with(".snap"));
    let snapshot = dir.join(snapshot.unwrap());
    corrupt_snapshots(dir);
    let is_sound =
        || SnapshotReader::open_file(&OsFiles, &snapshot).and_then(SnapshotReader::verify);
    // The new snapshot may have the same name.
    node_harness::wait_until(async || !snapshot.exists() || is_sound().is_ok()).await;
    stop_all(nodes).await;

    let node = start(&config).await;
    assert_eq!(node.read(|lines| lines.count).await, Ok(100));
    stop_node(&node).await;
}
