//! Test harness: clusters of real nodes in this process, and functions that wait with a timeout.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use raft_kv::backup::{RestoreOptions, restore};
use raft_kv::client::{AdminError, Client, Options, raw};
use raft_kv::{Exit, NodeConfig, Server, ServerConfig};
use raft_kv_api::Admin;
use raft_kv_api::release::Release;
use raft_kv_api::{CLUSTER_VERSION_MAX, NodeStatus, ProblemKind, RequestError};
use raft_kv_command_line::advice;
use raft_node::NodeControl;
use tempfile::TempDir;
use xtask_testing::free_ports;

pub(crate) use xtask_testing::timeouts::{
    WAIT_TIMEOUT, network_with_long_timeouts, wait_for_some, with_timeout,
};

/// The timeout of a request that must fail. After a stall of two seconds, the client still has time
/// to learn the reason.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits until a condition holds.
#[track_caller]
pub(crate) fn wait_until(mut holds: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    wait_for_some(async move || holds().await.then_some(()))
}

/// The options of a client that does not give up on a busy machine.
pub(crate) fn long_timeout_options() -> Options {
    let mut options = Options::default();
    options.timeout = WAIT_TIMEOUT;
    options.connect_timeout = WAIT_TIMEOUT;
    options
}

/// Returns a client with long timeouts that knows one address.
pub(crate) fn client_of(address: &str) -> Client {
    Client::connect([address], long_timeout_options()).unwrap()
}

/// Returns the reason for which the leader rejects an admin request.
pub(crate) async fn admin_rejection(client: &Client, admin: Admin) -> String {
    let with_short_timeout = client.timeout(SHORT_TIMEOUT);
    wait_for_some(async || {
        match raw::admin(&with_short_timeout, admin.clone())
            .await
            .unwrap_err()
        {
            AdminError::Rejected(RequestError::NotNow(why) | RequestError::Conflict(why)) => {
                Some(advice::ANY_APPLICATION.advise(*why).to_string())
            }
            AdminError::Rejected(why) => Some(why.to_string()),
            // The client asks until its deadline, so a stall can interrupt the last attempt.
            AdminError::NotApplied(_) | AdminError::Unknown(_) => None,
        }
    })
    .await
}

/// Whether a status has no problems, apart from a slow disk. One stall can cause that.
pub(crate) fn is_healthy(status: &NodeStatus) -> bool {
    let mut problems = status.problems.iter();
    problems.all(|problem| problem.kind == ProblemKind::DiskSlow)
}

pub(crate) async fn stop(server: &Server) {
    server.stop();
    assert_eq!(server.ended().await, Exit::Stopped);
}

/// Stops a node with its own state machine.
pub(crate) async fn stop_node(node: &impl AsRef<NodeControl>) {
    let node = node.as_ref();
    node.stop();
    assert_eq!(node.ended().await, Exit::Stopped);
}

/// The settings of a node that elects quickly, and has small files.
pub(crate) fn config(home: &Path, id: u64, cluster: &BTreeMap<u64, String>) -> NodeConfig {
    // The nodes of all tests share the limits of this process.
    xtask_process::raise_soft_limits();
    crate::test_concurrency_limit::wait_for_slot();

    let mut config = NodeConfig::new(id, home.join(id.to_string()), cluster.clone());
    config.advisor = advice::STORE;
    config.election_timeout = Duration::from_millis(500);
    config.heartbeat = Duration::from_millis(50);
    config.segment_bytes = 1 << 20;
    config
}

/// Changes settings for a test that needs the leader to stay. No connection between nodes ends in a
/// stall of two seconds. The first election takes about half a second longer.
pub(crate) fn with_stable_leader(mut config: ServerConfig) -> ServerConfig {
    config.node.election_timeout = Duration::from_secs(7);
    config
}

/// The settings of all nodes of a new cluster.
pub(crate) fn configs(home: &Path, count: u64) -> Vec<NodeConfig> {
    let cluster = free_ports::addresses(count);
    (1..=count).map(|id| config(home, id, &cluster)).collect()
}

/// Creates the data directory of a node from a backup.
pub(crate) fn restore_node(config: &ServerConfig, backup: &Path) {
    let node = &config.node;
    let options = RestoreOptions::new(backup, node.id, &node.data_dir, node.cluster.clone());
    restore(&options).unwrap();
}

/// Nodes of the key-value store. They can be stopped and restarted.
pub(crate) struct Nodes {
    pub(crate) cluster: BTreeMap<u64, String>,
    pub(crate) running: BTreeMap<u64, Server>,
    pub(crate) home: TempDir,
}

impl Nodes {
    /// A new cluster, of which no node runs yet.
    pub(crate) fn new(count: u64) -> Self {
        Self {
            cluster: free_ports::addresses(count),
            running: BTreeMap::new(),
            home: tempfile::tempdir().unwrap(),
        }
    }

    pub(crate) async fn start(count: u64) -> Self {
        let mut nodes = Self::new(count);
        nodes.start_all(|config| config).await;
        nodes
    }

    /// Starts a cluster, and a client that has written the value `v` to the key `k`.
    pub(crate) async fn start_with_key(count: u64) -> (Self, Client) {
        let nodes = Self::start(count).await;
        let client = nodes.client();
        nodes.wait_for_versions(&client).await;
        client.put("k", "v").await.unwrap();
        (nodes, client)
    }

    /// Like [`Nodes::start_with_key`], with [`start_with_stable_leader`] settings.
    pub(crate) async fn start_with_stable_leader(count: u64) -> (Self, Client) {
        let mut nodes = Self::new(count);
        nodes.start_all(with_stable_leader).await;
        let client = nodes.client();
        nodes.wait_for_versions(&client).await;
        client.put("k", "v").await.unwrap();
        (nodes, client)
    }

    pub(crate) fn config(&self, id: u64) -> ServerConfig {
        config(self.home.path(), id, &self.cluster).into()
    }

    /// Starts a node, after stopping a running node with the same id. Returns its address.
    pub(crate) async fn start_node_with(&mut self, config: ServerConfig) -> String {
        let id = config.node.id;
        self.stop(id).await;
        let server = Server::start(config).await.unwrap();
        let address = server.local_addr().to_string();
        self.running.insert(id, server);
        address
    }

    /// Starts a node with the usual settings, for the first time or again.
    pub(crate) async fn start_node(&mut self, id: u64) {
        self.start_node_with(self.config(id)).await;
    }

    pub(crate) async fn start_all(&mut self, change: impl Fn(ServerConfig) -> ServerConfig) {
        for id in self.cluster.clone().into_keys() {
            self.start_node_with(change(self.config(id))).await;
        }
    }

    /// Stops a node, if it runs.
    pub(crate) async fn stop(&mut self, id: u64) {
        if let Some(server) = self.running.remove(&id) {
            stop(&server).await;
        }
    }

    pub(crate) async fn stop_all(&mut self) {
        while let Some((_, server)) = self.running.pop_first() {
            stop(&server).await;
        }
    }

    pub(crate) fn client(&self) -> Client {
        Client::connect(self.cluster.values().cloned(), long_timeout_options()).unwrap()
    }

    /// Waits until the newest versions are in force. Until then, the leader of a new cluster writes
    /// entries by itself.
    pub(crate) async fn wait_for_versions(&self, client: &Client) {
        wait_until(async || {
            let leader = &self.cluster[&self.leader(client).await];
            let status = client.status(leader).await;
            status.is_ok_and(|status| {
                status.cluster_version == CLUSTER_VERSION_MAX
                    && status.toolkit_version == Release::default().toolkit_version_max
            })
        })
        .await;
    }

    /// Waits for a leader and returns its id.
    pub(crate) async fn leader(&self, client: &Client) -> u64 {
        wait_for_some(async || client.leader().await).await.node
    }
}
