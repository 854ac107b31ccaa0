//! Nodes in this process for tests of the client. They can be stopped and restarted.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_kv::client::{Client, Options};
use raft_kv::node::{Exit, NodeConfig, Server};
use tempfile::TempDir;

use crate::free_ports;

pub(crate) struct Nodes {
    configs: BTreeMap<u64, NodeConfig>,
    running: BTreeMap<u64, Server>,
    _home: TempDir,
}

impl Nodes {
    pub(crate) async fn start(count: u64) -> Nodes {
        let home = tempfile::tempdir().unwrap();
        let cluster = free_ports::addresses(count);
        let config = |id: u64| NodeConfig {
            election_timeout: Duration::from_millis(500),
            heartbeat: Duration::from_millis(50),
            segment_bytes: 1 << 20,
            ..NodeConfig::new(id, home.path().join(id.to_string()), cluster.clone())
        };
        let mut nodes = Nodes {
            configs: (1..=count).map(|id| (id, config(id))).collect(),
            running: BTreeMap::new(),
            _home: home,
        };
        for id in 1..=count {
            nodes.again(id).await;
        }
        nodes
    }

    /// Starts a node for the first time or again.
    pub(crate) async fn again(&mut self, id: u64) {
        let server = Server::start(self.configs[&id].clone()).await.unwrap();
        self.running.insert(id, server);
    }

    pub(crate) async fn stop(&mut self, id: u64) {
        let server = self.running.remove(&id).unwrap();
        server.stop();
        assert_eq!(server.ended().await, Exit::Stopped);
    }

    /// Returns a client with a time limit that is long enough for a busy machine.
    pub(crate) fn client(&self) -> Client {
        let endpoints = self.configs.values().map(|config| config.listen.clone());
        let options = Options {
            timeout: Duration::from_secs(30),
            ..Options::default()
        };
        Client::connect(endpoints, options).unwrap()
    }

    /// Waits for a leader and returns its id.
    pub(crate) async fn leader(&self, client: &Client) -> u64 {
        loop {
            if let Some(leader) = client.leader().await {
                return leader.node;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
