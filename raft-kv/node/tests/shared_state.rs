//! A state that the rest of the application reads through an `Arc`.

#[path = "../examples/shared_state.rs"]
#[allow(dead_code, reason = "the example has a `main`")]
mod example;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures_util::future::try_join_all;
use raft_node::{
    ApplyError, Bytes, Encoded, LogId, NodeConfig, NodeHandle, StateMachine, StateSnapshot,
};
use raft_node_machine::AnyMachine;

use crate::helpers::new_cluster;
use example::Counter;

async fn increment<M: StateMachine>(node: &NodeHandle<M>, times: u64) {
    try_join_all((0..times).map(|_| node.propose("+")))
        .await
        .unwrap();
}

#[tokio::test]
async fn the_shared_state_follows_commands_received_snapshots_and_restarts() {
    let shared: [Arc<AtomicU64>; 3] = Default::default();
    let start = |config: NodeConfig| {
        let counter = Counter::new(shared[config.id as usize - 1].clone());
        NodeHandle::start(config, counter)
    };
    let mut cluster = new_cluster(3);
    let mut nodes = cluster.start_all(start).await.unwrap();

    cluster.isolate(3);
    increment(&nodes[0], 50).await;
    cluster.snapshot().await.unwrap();
    cluster.heal();
    nodes[1] = cluster.restart(2, start).await.unwrap();
    increment(&nodes[0], 50).await;

    for (node, count) in nodes.iter().zip(&shared) {
        node.read(|_| ()).await.unwrap();
        assert_eq!(count.load(Relaxed), 100);
    }
    cluster.check().await.unwrap();
}

/// A faulty state machine whose `empty` clones the `Arc`, and so shares the live state.
#[derive(Clone, Default)]
struct SharesLiveState(Arc<AtomicU64>);

impl StateMachine for SharesLiveState {
    type Output = Encoded;

    fn apply(&mut self, _: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        let step = if command == "+" { 1 } else { u64::MAX };
        self.0.fetch_add(step, Relaxed);
        Ok(Encoded::default())
    }

    fn snapshot(&self) -> StateSnapshot {
        let count = self.0.load(Relaxed);
        StateSnapshot::new(move |out| out.write_all(&count.to_le_bytes()))
    }

    fn empty(&self) -> Self {
        self.clone()
    }

    fn restore(&mut self, _: LogId, from: &mut dyn io::Read) -> io::Result<()> {
        let mut count = [0; 8];
        from.read_exact(&mut count)?;
        self.0.store(u64::from_le_bytes(count), Relaxed);
        Ok(())
    }
}

#[tokio::test]
async fn an_empty_state_that_aliases_the_live_state_is_reported_without_data_loss() {
    let mut cluster = new_cluster(1);
    let start = |config| NodeHandle::start(config, SharesLiveState::default());
    let node = cluster.start(1, start).await.unwrap();

    increment(&node, 100).await;

    let error = cluster.check().await.unwrap_err().to_string();
    assert!(error.contains("`StateMachine::activate`"), "{error}");
    assert_eq!(node.read(|state| state.0.load(Relaxed)).await, Ok(100));
}

#[test]
fn restore_detects_a_shared_live_state_even_if_it_equals_the_empty_state() {
    let mut machine = AnyMachine::new(SharesLiveState::default());
    machine.apply(LogId::new(1, 1), &"+".into()).unwrap();
    machine.apply(LogId::new(2, 1), &"-".into()).unwrap();

    let snapshot = 1_u64.to_le_bytes();
    assert!(
        machine
            .empty()
            .restore(LogId::new(1, 1), &mut &snapshot[..])
            .is_err()
    );
}
