//! An in-process cluster for your application's tests. The [guide](crate::guide#testing) has an
//! example.
//!
//! Its nodes are real ones. They run in the process of the test, with temporary directories, and
//! with connections in memory instead of ports. They use threads and files, so do not pause tokio's
//! clock.

mod consistency_checks;
mod network;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use crate::error::OpenError;
use crate::{
    DirectoryError, DivergenceReport, Exit, NodeConfig, NodeConfigError, NodeControl, NodeError,
    NodeId, RestoreError, StartError,
};
use network::{Network, address_of};

/// The timeout of every wait of the test cluster. Only a hanging test reaches it, even on a busy
/// machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the test cluster polls a condition or retries a start.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The number of entries between two snapshots.
const ENTRIES_PER_SNAPSHOT: u64 = 10;

/// The nodes of a test, with the ids 1, 2 and so on. They stop when this is dropped.
///
/// To start a node, pass the *application*: a function from the settings to a handle, such as
/// `Replicated::<Bank>::start` or `|config| DatabaseHandle::start(config, open)`. Each start may
/// use another one. The nodes take a snapshot every ten entries, and elect a leader sooner than by
/// default. Requests have the same timeout as in production. The cluster's own waits end after a
/// minute.
///
/// # Panics
/// Methods panic for an id that the cluster does not have.
#[derive(Debug)]
#[must_use = "the nodes stop as soon as the cluster is dropped"]
pub struct Cluster {
    configs: BTreeMap<NodeId, NodeConfig>,
    /// The nodes that the test has started and not stopped.
    running: BTreeMap<NodeId, NodeControl>,
    network: Network,
    dir: TempDir,
}

/// Why an operation of a test [`Cluster`] failed.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum ClusterError {
    /// A node has failed to start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A request to a node has failed.
    #[error(transparent)]
    Request(#[from] NodeError),
    /// A node has ended, although the cluster has not stopped it.
    #[error("node {} has ended: {exit}", .node.0)]
    Ended {
        /// The id of the node that has ended.
        node: NodeId,
        /// Why the node has ended.
        exit: Exit,
    },
    /// A node cannot take a snapshot.
    #[error("node {} cannot take a snapshot: {why}", .node.0)]
    Snapshot {
        /// The id of the node that cannot take the snapshot.
        node: NodeId,
        /// Why the snapshot has failed.
        why: String,
    },
    /// A node cannot restore the state from the snapshot of another node.
    #[error("node {} cannot restore a snapshot: {why}", .node.0)]
    Installation {
        /// The id of the node that has received the snapshot.
        node: NodeId,
        /// Why the installation of the snapshot has failed.
        why: String,
    },
    /// The replicas have diverged: the nodes have different states.
    #[error("the nodes differ, so `apply` is not deterministic: {}", describe_divergence(.0))]
    Diverged(Box<DivergenceReport>),
    /// Not all running nodes could be compared. Contains the reason.
    #[error("the nodes could not be compared: {0}")]
    NotCompared(String),
    /// A wait timed out. Contains what the cluster was waiting for.
    #[error("waited a minute for {0}; do enough nodes run, and can they reach each other?")]
    Timeout(&'static str),
}

raft_node_protocol::debug_like_display!(ClusterError);

fn describe_divergence(difference: &DivergenceReport) -> String {
    match difference.reported.first() {
        Some(problem) => problem.to_string(),
        None => format!("their states differ after entry {}", difference.at),
    }
}

/// Settings. They take effect at the next start of a node.
impl Cluster {
    /// Prepares a cluster with this number of nodes. None of them runs yet.
    ///
    /// # Panics
    /// If no temporary directory can be created.
    pub fn new(size: u64) -> Self {
        let mut cluster = Self {
            configs: BTreeMap::new(),
            running: BTreeMap::new(),
            network: Network::default(),
            dir: tempfile::tempdir().expect("a test needs a temporary directory"),
        };

        for id in 1..=size {
            let members = (1..=size).map(|id| (id, address_of(NodeId(id))));
            let mut config = NodeConfig::new(id, cluster.path().join(id.to_string()), members);
            config.transport = Some(cluster.network.attach(NodeId(id)));
            config.election_timeout = Duration::from_millis(500);
            config.heartbeat = Duration::from_millis(50);
            config.segment_bytes = 1 << 20;
            config.snapshot_every = ENTRIES_PER_SNAPSHOT;
            config.snapshot_tail = 2;
            cluster.configs.insert(NodeId(id), config);
        }
        cluster
    }

    /// Disables the frequent snapshots, so that a restart replays the old commands.
    pub fn without_snapshots(mut self) -> Self {
        self.configure(|config| config.snapshot_every = u64::MAX);
        self
    }

    /// Changes the settings of all nodes.
    pub fn configure(&mut self, change: impl FnMut(&mut NodeConfig)) {
        self.configs.values_mut().for_each(change);
    }

    /// The settings of a node, such as its directory and its address.
    pub fn config(&self, id: impl Into<NodeId>) -> &NodeConfig {
        self.configs.get(&id.into()).expect("no node has this id")
    }

    /// Like [`config`](Self::config), for changing them.
    pub fn config_mut(&mut self, id: impl Into<NodeId>) -> &mut NodeConfig {
        let config = self.configs.get_mut(&id.into());
        config.expect("no node has this id")
    }

    /// Prepares one more node like node 1, and returns its id. After its start, it waits for
    /// [`add_member`](NodeControl::add_member).
    pub fn add_node(&mut self) -> NodeId {
        let id = NodeId(self.configs.len() as u64 + 1);
        let mut config = self.config(1).clone();
        config.id = id.0;
        config.data_dir = self.path().join(id.0.to_string());
        config.listen = address_of(id);
        config.transport = Some(self.network.attach(id));
        config.cluster.clear();
        config.join = true;

        self.configs.insert(id, config);
        id
    }

    /// The temporary directory. A test may put its own files there, such as backups.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Creates the data directories from a backup, before the first start.
    ///
    /// # Errors
    /// See [`RestoreError`].
    pub fn restore(&self, backup: impl AsRef<Path>) -> Result<(), RestoreError> {
        for config in self.configs.values().filter(|config| !config.join) {
            crate::restore(config, &backup)?;
        }
        Ok(())
    }
}

/// Starting and stopping nodes.
impl Cluster {
    /// Starts all nodes at the same time, and returns their handles in the order of their ids.
    /// Nodes that still run take a snapshot and stop first, as for a [`restart`](Self::restart).
    ///
    /// # Errors
    /// Returns the first error of any node. The other nodes then stop too.
    pub async fn start_all<H, F>(
        &mut self,
        application: impl Fn(NodeConfig) -> F,
    ) -> Result<Vec<H>, ClusterError>
    where
        H: AsRef<NodeControl>,
        F: Future<Output = Result<H, StartError>>,
    {
        self.snapshot_if_possible().await?;
        self.stop_all().await;

        let mut starts = Vec::new();
        for config in self.configs.values() {
            starts.push(start_node(config, &application));
        }
        let handles = try_join_all(starts).await?;

        for (id, handle) in self.configs.keys().zip(&handles) {
            self.running.insert(*id, handle.as_ref().clone());
        }
        Ok(handles)
    }

    /// Starts one node, and returns its handle. If it still runs, it is stopped first. Without a
    /// quorum, pass an application that does not wait, such as
    /// `Replicated::<Bank>::start_without_waiting`.
    ///
    /// # Errors
    /// [`ClusterError::Start`] has the error of the application. A node that has failed before must
    /// be passed to [`stop`](Self::stop) first.
    pub async fn start<H, F>(
        &mut self,
        id: impl Into<NodeId>,
        application: impl Fn(NodeConfig) -> F,
    ) -> Result<H, ClusterError>
    where
        H: AsRef<NodeControl>,
        F: Future<Output = Result<H, StartError>>,
    {
        let id = id.into();
        let exit = self.stop(id).await;
        if exit != Exit::Stopped {
            return Err(ClusterError::Ended { node: id, exit });
        }

        let handle = start_node(self.config(id), &application).await?;
        self.running.insert(id, handle.as_ref().clone());
        Ok(handle)
    }

    /// Like [`start`](Self::start), but the nodes first take a snapshot, as for
    /// [`check`](Self::check). So the new application has to read the state of the old one.
    ///
    /// # Errors
    /// The snapshot or the start has failed, or a node has ended by itself.
    pub async fn restart<H, F>(
        &mut self,
        id: impl Into<NodeId>,
        application: impl Fn(NodeConfig) -> F,
    ) -> Result<H, ClusterError>
    where
        H: AsRef<NodeControl>,
        F: Future<Output = Result<H, StartError>>,
    {
        self.snapshot_if_possible().await?;
        self.start(id, application).await
    }

    /// Stops a node cleanly, unless it is down already. If it has ended by itself, this returns the
    /// reason, and the cluster no longer counts that as an error.
    pub async fn stop(&mut self, id: impl Into<NodeId>) -> Exit {
        let Some(node) = self.running.remove(&id.into()) else {
            return Exit::Stopped;
        };
        node.stop();
        node.ended().await
    }

    /// Stops all nodes, and waits until they have exited.
    pub async fn stop_all(&mut self) {
        let nodes = std::mem::take(&mut self.running);
        nodes.values().for_each(NodeControl::stop);
        join_all(nodes.values().map(NodeControl::ended)).await;
    }
}

/// Network partitions.
impl Cluster {
    /// Cuts the link between two nodes: their connections close, and new ones fail.
    pub fn cut(&self, one: impl Into<NodeId>, other: impl Into<NodeId>) {
        let one = NodeId(self.config(one).id);
        let other = NodeId(self.config(other).id);
        self.network.cut(one, other);
    }

    /// Partitions a node from all other nodes.
    pub fn isolate(&self, id: impl Into<NodeId>) {
        let id = id.into();
        for other in self.configs.keys().filter(|other| **other != id) {
            self.cut(id, *other);
        }
    }

    /// Heals all network partitions.
    pub fn heal(&self) {
        self.network.heal();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.running.values().for_each(NodeControl::stop);
    }
}

/// Starts a node. Retries while its directory or transport is in use, because a failed node may
/// hold them a moment longer.
async fn start_node<H, F>(
    config: &NodeConfig,
    application: &impl Fn(NodeConfig) -> F,
) -> Result<H, ClusterError>
where
    F: Future<Output = Result<H, StartError>>,
{
    wait_for("the start of a node", async {
        loop {
            match application(config.clone()).await {
                Err(error) if is_resource_in_use_error(&error) => {}
                started => return Ok(started?),
            }
            sleep(POLL_INTERVAL).await;
        }
    })
    .await
}

fn is_resource_in_use_error(error: &StartError) -> bool {
    match error {
        StartError::Directory(DirectoryError::Open { source, .. }) => {
            matches!(source, OpenError::Locked { .. })
        }
        StartError::Config(NodeConfigError::TransportInUse) => true,
        _ => false,
    }
}

async fn wait_for<T>(
    what: &'static str,
    work: impl Future<Output = Result<T, ClusterError>>,
) -> Result<T, ClusterError> {
    let result = timeout(WAIT_TIMEOUT, work).await;
    result.unwrap_or(Err(ClusterError::Timeout(what)))
}
