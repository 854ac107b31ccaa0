//! Snapshots of real nodes in one process: a node takes them, starts from them, and sends them to a
//! node that was away or has a new disk.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test that finds nothing there has failed"
)]

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use raft_core::LogId;
use raft_kv::api::NodeStatus;
use raft_kv::node::{ApplyError, Exit, Node, NodeConfig, NodeHandle, StateMachine, StateSnapshot};

use crate::free_ports;
use raft_kv::wire::Encoded;

/// Remembers the last commands, and counts all of them.
#[derive(Default)]
struct Lines {
    count: u64,
    last: Vec<Bytes>,
}

/// The number of remembered commands. With 1 KiB each, a snapshot has several chunks.
const KEPT: usize = 2000;

impl StateMachine for Lines {
    type Output = Encoded;

    fn apply(&mut self, _at: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        self.count += 1;
        self.last.push(command.clone());
        if self.last.len() > KEPT {
            self.last.remove(0);
        }
        Ok(Encoded::default())
    }

    fn snapshot(&self) -> StateSnapshot {
        let (count, last) = (self.count, self.last.clone());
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
        for _ in 0..self.count.min(KEPT as u64) {
            from.read_exact(&mut number)?;
            let mut line = vec![0; usize::try_from(u64::from_le_bytes(number)).unwrap()];
            from.read_exact(&mut line)?;
            self.last.push(line.into());
        }
        Ok(())
    }
}

fn configs(home: &Path) -> Vec<NodeConfig> {
    let cluster = free_ports::addresses(3);
    (1..=3)
        .map(|id| NodeConfig {
            election_timeout: Duration::from_millis(300),
            heartbeat: Duration::from_millis(50),
            segment_bytes: 64 << 10,
            snapshot_every: 100,
            snapshot_tail: 10,
            ..NodeConfig::new(id, home.join(id.to_string()), cluster.clone())
        })
        .collect()
}

type Nodes = BTreeMap<u64, NodeHandle<Lines>>;

/// Proposes this number of commands of 1 KiB.
async fn write(nodes: &Nodes, lines: usize) {
    let node = nodes.values().next().unwrap();
    for _ in 0..lines {
        node.propose(vec![7; 1024]).await.unwrap();
    }
}

/// Waits at most a minute until `is_reached` is true for a node.
async fn until(
    node: &NodeHandle<Lines>,
    what: &str,
    is_reached: impl Fn(&NodeStatus) -> bool,
) -> NodeStatus {
    let waited = tokio::time::timeout(Duration::from_secs(60), async {
        loop {
            if let Some(status) = node.status().await.ok().filter(&is_reached) {
                return status;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    });
    match waited.await {
        Ok(status) => status,
        Err(_) => panic!("{what}: {:?}", node.status().await),
    }
}

async fn stop(node: NodeHandle<Lines>) {
    node.stop();
    assert_eq!(node.ended().await, Exit::Stopped);
}

async fn start(config: &NodeConfig) -> NodeHandle<Lines> {
    Node::start(config.clone(), Lines::default()).await.unwrap()
}

fn files(dir: &Path) -> Vec<String> {
    let names = std::fs::read_dir(dir).unwrap();
    names
        .map(|file| file.unwrap().file_name().into_string().unwrap())
        .collect()
}

/// Known faults F-O13, F-S7.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_returning_node_receives_a_snapshot_and_all_restart_from_snapshots() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path());
    let mut nodes = Nodes::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    write(&nodes, 50).await;
    let away = nodes.remove(&3).unwrap();
    let had = away.status().await.unwrap().last;
    stop(away).await;

    // Far more than the log retains.
    write(&nodes, 1000).await;
    for node in nodes.values() {
        until(node, "a snapshot is taken, and the log is cut", |status| {
            status.first > 800
        })
        .await;
    }
    nodes.insert(3, start(&configs[2]).await);
    let back = until(&nodes[&3], "it is sent a snapshot", |status| {
        status.applied > 1050
    })
    .await;
    assert!(back.first > had + 1, "{back:?}");

    // The log before the snapshot is removed, and no incomplete file remains.
    write(&nodes, 200).await;
    for config in &configs {
        let names = files(&config.data_dir);
        let segments = names.iter().filter(|name| name.ends_with(".seg")).count();
        assert!(segments < 12, "{names:?}");
        assert!(
            !names.iter().any(|name| name.ends_with(".tmp")),
            "{names:?}"
        );
    }

    for node in nodes.into_values() {
        stop(node).await;
    }
    let mut nodes = Nodes::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    write(&nodes, 1).await;
    for node in nodes.values() {
        let read = node.read(|lines| (lines.count, lines.last.len()));
        assert_eq!(read.await, Ok((1251, 1251)));
    }
    for node in nodes.into_values() {
        stop(node).await;
    }
}

/// The leader's snapshot is damaged on the disk, which it notices when a follower refuses it. It
/// takes a new one of the same state, even without further writes, and the follower receives that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_replaces_a_damaged_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path());
    let mut nodes = Nodes::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    write(&nodes, 50).await;
    let away = nodes.remove(&3).unwrap();
    stop(away).await;
    write(&nodes, 500).await;
    for node in nodes.values() {
        until(node, "a snapshot is taken, and the log is cut", |status| {
            let taking = files(&configs[status.id as usize - 1].data_dir);
            status.first > 300 && !taking.iter().any(|name| name.ends_with(".tmp"))
        })
        .await;
    }
    // Any of them may lead.
    for id in [1, 2] {
        let dir = &configs[id as usize - 1].data_dir;
        for name in files(dir) {
            if name.ends_with(".snap") {
                spoil(&dir.join(name));
            }
        }
    }
    nodes.insert(3, start(&configs[2]).await);
    until(
        &nodes[&3],
        "it is sent a snapshot that is sound",
        |status| status.applied > 500,
    )
    .await;
    for node in nodes.into_values() {
        stop(node).await;
    }
}

/// Flips a bit in the middle of a file.
fn spoil(path: &Path) {
    let mut bytes = std::fs::read(path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(path, bytes).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_start_from_a_damaged_snapshot() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path());
    let mut nodes = Nodes::new();
    for config in &configs {
        nodes.insert(config.id, start(config).await);
    }
    write(&nodes, 300).await;
    until(&nodes[&1], "a snapshot is taken", |status| status.first > 1).await;
    for node in nodes.into_values() {
        stop(node).await;
    }
    let dir = &configs[0].data_dir;
    let name = files(dir)
        .into_iter()
        .find(|name| name.ends_with(".snap"))
        .unwrap();
    spoil(&dir.join(name));
    let error = Node::start(configs[0].clone(), Lines::default())
        .await
        .unwrap_err()
        .to_string();
    assert!(
        error.contains(".snap") && error.contains("damaged at byte"),
        "{error}"
    );
}
