//! `raft_node::testing::Cluster` detects faulty state machines, and fails if it cannot check them.

use raft_node::testing::ClusterError;
use raft_node::{OldState, Replicated, State, StateError};
use serde::{Deserialize, Serialize};

use crate::helpers::{CounterNode, new_cluster, start_counter_cluster};

/// Later versions of the counter. Each converts only the one before it.
#[derive(Default, Serialize, Deserialize)]
struct LaterCounter<const V: u16>(u64);

impl<const V: u16> State for LaterCounter<V> {
    type Command = u64;
    type Output = u64;
    const VERSION: u16 = V;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }

    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        if old.version + 1 == V {
            old.decode()
        } else {
            Err(old.unknown())
        }
    }
}

#[tokio::test]
async fn cluster_restart_starts_from_a_snapshot_even_after_one_command() {
    let (mut cluster, nodes) = start_counter_cluster(3).await;
    nodes[0].apply(1).await.unwrap();

    let rejected = cluster
        .restart(3, Replicated::<LaterCounter<3>>::start)
        .await;
    assert!(
        matches!(rejected, Err(ClusterError::Start(_))),
        "{rejected:?}"
    );

    let _ = cluster.restart(3, CounterNode::start).await.unwrap();
    cluster.check().await.unwrap();
}

#[tokio::test]
async fn cluster_restart_starts_a_stopped_node_from_a_snapshot_too() {
    let (mut cluster, _nodes) = start_counter_cluster(3).await;
    cluster.stop(3).await;

    let rejected = cluster
        .restart(3, Replicated::<LaterCounter<3>>::start)
        .await;
    assert!(
        matches!(rejected, Err(ClusterError::Start(_))),
        "{rejected:?}"
    );
}

#[tokio::test]
async fn cluster_check_passes_during_an_upgrade_and_allows_the_next_upgrade_at_once() {
    let (mut cluster, nodes) = start_counter_cluster(3).await;
    nodes[0].apply(7).await.unwrap();

    let _ = cluster
        .restart(3, Replicated::<LaterCounter<2>>::start)
        .await
        .unwrap();
    cluster.check().await.unwrap();

    cluster
        .start_all(Replicated::<LaterCounter<2>>::start)
        .await
        .unwrap();
    let nodes = cluster
        .start_all(Replicated::<LaterCounter<3>>::start)
        .await;
    assert_eq!(nodes.unwrap()[0].apply(1).await, Ok(8));
}

/// The next version of the counter has another form. Its `convert` is wrong by `ERROR`.
#[derive(Default, Serialize, Deserialize)]
struct CounterWithField<const ERROR: u64> {
    count: u64,
}

impl<const ERROR: u64> State for CounterWithField<ERROR> {
    type Command = u64;
    type Output = u64;
    const VERSION: u16 = 2;

    fn apply(&mut self, add: u64) -> u64 {
        self.count += add;
        self.count
    }

    fn convert(old: &OldState<'_>) -> Result<Self, StateError> {
        let count = old.decode::<u64>()? + ERROR;
        Ok(Self { count })
    }
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn cluster_check_fails_if_state_types_differ_or_a_conversion_is_wrong() {
    let (mut cluster, nodes) = start_counter_cluster(3).await;
    nodes[0].apply(7).await.unwrap();

    let _ = cluster
        .restart(3, Replicated::<CounterWithField<0>>::start)
        .await
        .unwrap();
    let error = cluster.check().await.unwrap_err().to_string();
    assert!(error.contains("until all run the same program"), "{error}");

    // Two nodes of the new version can be compared.
    let _ = cluster
        .restart(2, Replicated::<CounterWithField<1>>::start)
        .await
        .unwrap();
    let error = cluster.check().await.unwrap_err();
    assert!(matches!(error, ClusterError::Diverged(_)), "{error}");
}

/// A state that cannot be encoded after its first command.
#[derive(Default, Serialize, Deserialize)]
enum Unwritable {
    #[default]
    Empty,
    #[serde(skip)]
    Used,
}

impl State for Unwritable {
    type Command = ();
    type Output = ();

    fn apply(&mut self, (): ()) {
        *self = Self::Used;
    }
}

#[tokio::test]
async fn cluster_check_detects_a_state_that_cannot_be_encoded() {
    let mut cluster = new_cluster(1);
    let node = cluster.start(1, Replicated::<Unwritable>::start).await;
    node.unwrap().apply(()).await.unwrap();

    let error = cluster.check().await.unwrap_err();
    assert!(matches!(error, ClusterError::Snapshot { .. }), "{error}");
}

/// A state whose snapshots can be read, but restore another state.
#[derive(Default, Serialize, Deserialize)]
#[serde(from = "u64")]
struct RestoresAsZero(u64);

impl From<u64> for RestoresAsZero {
    fn from(_: u64) -> Self {
        Self(0)
    }
}

impl State for RestoresAsZero {
    type Command = ();
    type Output = ();

    fn apply(&mut self, (): ()) {
        self.0 += 1;
    }
}

#[tokio::test]
async fn cluster_check_detects_a_snapshot_that_restores_another_state() {
    let mut cluster = new_cluster(3);
    let nodes = cluster.start_all(Replicated::<RestoresAsZero>::start).await;
    nodes.unwrap()[0].apply(()).await.unwrap();

    let error = cluster.check().await.unwrap_err();
    assert!(matches!(error, ClusterError::Snapshot { .. }), "{error}");
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn cluster_check_fails_if_a_node_is_isolated_or_has_stopped() {
    let (mut cluster, nodes) = start_counter_cluster(3).await;
    cluster.isolate(3);
    let error = cluster.check().await.unwrap_err();
    assert!(matches!(error, ClusterError::NotCompared(_)), "{error}");

    nodes[2].stop();
    nodes[2].ended().await;
    let error = cluster.check().await.unwrap_err();
    assert!(matches!(error, ClusterError::Ended { .. }), "{error}");

    cluster.stop(3).await;
    cluster.check().await.unwrap();
}
