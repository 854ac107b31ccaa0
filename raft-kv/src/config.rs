//! The settings of a server.

use std::path::PathBuf;
use std::time::Duration;

use raft_kv_service::{StoreConfig, StoreConfigError};
use raft_node_runtime::{NodeConfig, NodeConfigError};

/// The settings of a [`Server`](crate::Server): the general node settings, and the store's limits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServerConfig {
    /// The id, addresses, directory, timing and certificates of the node.
    pub node: NodeConfig,
    /// The storage quota for all keys and values, in bytes. Above it, this node rejects commands
    /// that add data while it is the leader. Each key counts 160 bytes in addition to its name and
    /// value. 0 for no limit. Default 2 GiB.
    pub state_max: u64,
    /// The memory limit for values of 512 bytes and more, in bytes. Above it, each snapshot evicts
    /// the oldest values, which are then read from disk on demand. Default 256 MiB.
    pub value_memory: u64,
    /// Limit on the disk space for the history, in bytes. Above it, this node discards the oldest
    /// revisions, even if no client has compacted them. With 0, it keeps only the last 50,000
    /// revisions or 16 MiB, in memory. Default 2 GiB.
    pub history_max: u64,
    /// The interval between progress notifications on an idle watch. At most 10 s, because clients
    /// leave a node that is silent for longer. Default 5 s.
    pub watch_progress_notify_interval: Duration,
}

/// Why the settings of a server are invalid. The messages name fields in backticks.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ServerConfigError {
    /// A setting in [`ServerConfig::node`] is invalid.
    #[error(transparent)]
    Node(#[from] NodeConfigError),
    /// A setting of the store is invalid.
    #[error(transparent)]
    Store(#[from] StoreConfigError),
}

impl ServerConfig {
    /// The settings of node `id` in a cluster of these nodes. Use the same ids and addresses on
    /// each of them. The defaults suit most networks.
    #[must_use]
    pub fn new(
        id: u64,
        data_dir: impl Into<PathBuf>,
        cluster: impl IntoIterator<Item = (u64, impl Into<String>)>,
    ) -> Self {
        NodeConfig::new(id, data_dir, cluster).into()
    }

    /// The settings of a node that waits until it is added to a running cluster. It listens on
    /// `listen`, where the other nodes must be able to reach it.
    #[must_use]
    pub fn joining(id: u64, data_dir: impl Into<PathBuf>, listen: impl Into<String>) -> Self {
        NodeConfig::joining(id, data_dir, listen).into()
    }

    /// Checks all settings without using the disk or the network.
    ///
    /// # Errors
    /// The first invalid setting.
    pub fn validate(&self) -> Result<(), ServerConfigError> {
        self.node.validate()?;
        Ok(self.store_config().validate()?)
    }

    pub(crate) fn store_config(&self) -> StoreConfig {
        StoreConfig {
            state_max: self.state_max,
            value_memory: self.value_memory,
            history_max: self.history_max,
            watch_progress_notify_interval: self.watch_progress_notify_interval,
        }
    }
}

impl From<NodeConfig> for ServerConfig {
    /// Adds the default settings of the store.
    fn from(node: NodeConfig) -> Self {
        let store = StoreConfig::default();
        Self {
            node,
            state_max: store.state_max,
            value_memory: store.value_memory,
            history_max: store.history_max,
            watch_progress_notify_interval: store.watch_progress_notify_interval,
        }
    }
}
