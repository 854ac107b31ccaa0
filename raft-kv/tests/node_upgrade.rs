//! A rolling upgrade of real nodes. They replicate a counter whose second version can also double
//! its value.

use std::io::{self, Read};

use bytes::Bytes;
use raft_core::LogId;
use raft_node::{
    ApplyError, Encoded, NodeConfig, NodeHandle, Release, StateMachine, StateSnapshot,
};

use crate::node_embedded::decode_count;
use crate::node_harness::{WAIT_TIMEOUT, configs, stop_node, with_timeout};

const ADD: Bytes = Bytes::from_static(b"+");
const DOUBLE: Bytes = Bytes::from_static(b"*");

/// Adds numbers. From version 2 on, also doubles the sum.
struct Counter {
    total: u64,
    version: u16,
    /// The newest version that this release supports.
    version_max: u16,
}

impl Counter {
    fn supporting(version_max: u16) -> Self {
        let total = 0;
        let version = 1;
        Self {
            total,
            version,
            version_max,
        }
    }
}

impl StateMachine for Counter {
    type Output = Encoded;

    fn apply(&mut self, _at: LogId, command: &Bytes) -> Result<Encoded, ApplyError> {
        match **command {
            [b'+'] => self.total += 1,
            [b'*'] if self.version >= 2 => self.total *= 2,
            [b'v', version] if u16::from(version) <= self.version_max => {
                self.version = version.into();
            }
            _ => return Err(ApplyError(format!("a newer release wrote {command:?}"))),
        }
        Ok(self.total.to_le_bytes().to_vec().into())
    }

    fn release(&self) -> Release {
        Release::new(format!("{}.0", self.version_max), self.version_max)
    }

    fn version(&self) -> u16 {
        self.version
    }

    fn upgrade_command(&self, version: u16) -> Option<Bytes> {
        Some(vec![b'v', u8::try_from(version).unwrap()].into())
    }

    fn snapshot(&self) -> StateSnapshot {
        let state = [self.total, self.version.into()].map(u64::to_le_bytes);
        StateSnapshot::new(move |out| out.write_all(state.as_flattened()))
    }

    fn empty(&self) -> Self {
        Self::supporting(self.version_max)
    }

    fn restore(&mut self, _at: LogId, from: &mut dyn Read) -> io::Result<()> {
        let mut state = [[0; 8]; 2];
        from.read_exact(state.as_flattened_mut())?;
        self.total = u64::from_le_bytes(state[0]);
        self.version = u64::from_le_bytes(state[1]).try_into().unwrap();
        Ok(())
    }
}

async fn start(config: &NodeConfig, version_max: u16) -> NodeHandle<Counter> {
    let machine = Counter::supporting(version_max);
    let node = NodeHandle::start_without_waiting(config.clone(), machine)
        .await
        .unwrap();
    node.timeout(WAIT_TIMEOUT)
}

/// In a rolling upgrade, an entry of the new release must not be written too early.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_cluster_version_rises_only_after_the_last_node_is_upgraded() {
    let home = tempfile::tempdir().unwrap();
    let configs = configs(home.path(), 3);
    let mut nodes = Vec::new();
    for config in &configs {
        nodes.push(start(config, 1).await);
    }
    let mut total = 0;
    for (at, config) in configs.iter().enumerate() {
        total += 1;
        assert_eq!(decode_count(nodes[at].propose(ADD).await), total);
        // A node that is not upgraded yet would have to stop at the new command.
        let version = nodes[at].read(|counter| counter.version).await;
        assert_eq!(version, Ok(1), "after {at} of 3 nodes");

        stop_node(&nodes[at]).await;
        nodes[at] = start(config, 2).await;
    }
    assert_eq!(
        decode_count(nodes[0].propose_for(2, DOUBLE).await),
        2 * total
    );
    for node in &nodes {
        stop_node(node).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_older_release_stops_on_an_upgraded_directory() {
    let home = tempfile::tempdir().unwrap();
    let config = configs(home.path(), 1).remove(0);
    let node = start(&config, 2).await;
    node.propose_for(2, DOUBLE).await.unwrap();
    stop_node(&node).await;

    // The node may have stopped before it had a snapshot of the new version.
    let why = match NodeHandle::start_without_waiting(config, Counter::supporting(1)).await {
        Ok(node) => with_timeout(node.ended()).await.to_string(),
        Err(error) => error.to_string(),
    };
    assert!(why.contains("a newer release wrote"), "{why}");
}
