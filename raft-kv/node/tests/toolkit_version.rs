//! Upgrades to a simulated next toolkit version, while the application keeps its own version.

use std::io;
use std::path::PathBuf;

use raft_core::LogId;
use raft_node::{
    ApplyError, Bytes, Encoded, Machine, NodeConfig, NodeControl, NodeError, NodeHandle, Release,
    StartError, StateMachine, StateSnapshot, Summary,
};
use raft_node_protocol::release::TOOLKIT_VERSION_MAX;

use crate::helpers::{Counter, new_cluster, wait_for_some};

const NEXT_TOOLKIT_VERSION: u8 = TOOLKIT_VERSION_MAX + 1;

/// Waits until a node has this toolkit version in force.
async fn wait_for_toolkit_version(node: &impl AsRef<NodeControl>, version: u8) {
    wait_for_some(async || {
        let status = node.as_ref().status().await.ok()?;
        (status.toolkit_version == version).then_some(())
    })
    .await;
}

/// A release that supports the next toolkit version.
pub(crate) fn release_with_next_toolkit() -> Release {
    let mut release = Release::new("next", 1);
    release.toolkit_version_max = NEXT_TOOLKIT_VERSION;
    release
}

/// Upgrades two nodes, one at a time. `old` and `new` start a node without waiting, and `new` has
/// the [next toolkit version](release_with_next_toolkit).
pub(crate) async fn check_upgrade<Old, New, StartOld, StartNew>(
    old: impl Fn(NodeConfig) -> StartOld + Copy,
    new: impl Fn(NodeConfig) -> StartNew + Copy,
    backup: impl AsyncFn(&New, PathBuf) -> Result<Summary, NodeError>,
) where
    Old: AsRef<NodeControl>,
    New: AsRef<NodeControl>,
    StartOld: Future<Output = Result<Old, StartError>>,
    StartNew: Future<Output = Result<New, StartError>>,
{
    // Until the last node is upgraded, a node can return to the old release.
    let mut cluster = new_cluster(2);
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
    let start = |config, release| {
        NodeHandle::start_without_waiting(config, CounterWithRelease(Machine::default(), release))
    };
    check_upgrade(
        |config| start(config, Release::default()),
        |config| start(config, release_with_next_toolkit()),
        async |node, file| node.backup(file).await,
    )
    .await;
}
