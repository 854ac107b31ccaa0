//! Upgrades to a simulated next toolkit version, while the application keeps its own version.

use std::io;
use std::path::PathBuf;

use raft_core::LogId;
use raft_node::testing::Cluster;
use raft_node::{
    ApplyError, Bytes, Encoded, Machine, NodeConfig, NodeControl, NodeError, NodeHandle, Release,
    StartError, StateMachine, StateSnapshot, Summary,
};
use raft_node_protocol::release::TOOLKIT_VERSION_MAX;

use crate::helpers::{Counter, wait_for_some};

const NEXT_TOOLKIT_VERSION: u8 = TOOLKIT_VERSION_MAX + 1;

/// Waits until a node has this toolkit version in force.
async fn wait_for_toolkit_version(node: &impl AsRef<NodeControl>, version: u8) {
    wait_for_some(async || {
        let status = node.as_ref().status().await.ok()?;
        (status.toolkit_version == version).then_some(())
    })
    .await;
}

/// Upgrades two nodes, one at a time. `start` starts a node of a release without waiting.
pub(crate) async fn check_upgrade<H, F>(
    start: impl Fn(NodeConfig, Release) -> F,
    backup: impl AsyncFn(&H, PathBuf) -> Result<Summary, NodeError>,
) where
    H: AsRef<NodeControl>,
    F: Future<Output = Result<H, StartError>>,
{
    let mut successor = Release::new("next", 1);
    successor.toolkit_version_max = NEXT_TOOLKIT_VERSION;
    let old = |config| start(config, Release::default());
    let new = |config| start(config, successor.clone());

    // Until the last node is upgraded, a node can return to the old release.
    let mut cluster = Cluster::new(2);
    cluster.start(1, new).await.unwrap();
    cluster.start(2, old).await.unwrap();
    let first = cluster.restart(1, old).await.unwrap();
    cluster.check().await.unwrap();
    assert!(first.as_ref().status().await.unwrap().toolkit_version < NEXT_TOOLKIT_VERSION);

    let first = cluster.restart(1, new).await.unwrap();
    let second = cluster.restart(2, new).await.unwrap();
    wait_for_toolkit_version(&first, NEXT_TOOLKIT_VERSION).await;
    wait_for_toolkit_version(&second, NEXT_TOOLKIT_VERSION).await;
    cluster.check().await.unwrap();

    // The code that verifies a backup is that of this release.
    let file = cluster.path().join("backup");
    let why = backup(&first, file.clone()).await.unwrap_err().to_string();
    assert!(why.contains("not verified") && file.exists(), "{why}");
    cluster.stop_all().await;

    // The old release does not start, and does not report the data as corrupt.
    let rejected = cluster
        .start(1, old)
        .await
        .map(drop)
        .unwrap_err()
        .to_string();
    assert!(rejected.contains("release"), "{rejected}");
    assert!(
        !rejected.contains("replace") && !rejected.contains("corrupt"),
        "{rejected}"
    );

    // Without a quorum, the version can only come from the node's own files.
    wait_for_toolkit_version(&cluster.start(1, new).await.unwrap(), NEXT_TOOLKIT_VERSION).await;
}

/// A `State` in a build with this release.
struct CounterWithRelease(Machine<Counter>, Release);

impl StateMachine for CounterWithRelease {
    type Output = Encoded;

    fn apply(&mut self, at: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        self.0.apply(at, command)
    }

    fn release(&self) -> Release {
        self.1.clone()
    }

    fn snapshot(&self) -> StateSnapshot {
        self.0.snapshot()
    }

    fn empty(&self) -> Self {
        Self(self.0.empty(), self.release())
    }

    fn restore(&mut self, at: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        self.0.restore(at, from)
    }
}

#[tokio::test]
async fn in_memory_nodes_upgrade_the_toolkit_version_after_the_last_node() {
    check_upgrade(
        |config, release| {
            NodeHandle::start_without_waiting(
                config,
                CounterWithRelease(Machine::default(), release),
            )
        },
        async |node, file| node.backup(file).await,
    )
    .await;
}
