//! A test cluster of database nodes, with injectable faults and the expected value of the counter.
//!
//! Nodes are named by their position, which is their id less 1.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_node::database::DatabaseHandle;
use raft_node::testing::{self, ClusterError};
use raft_node::{Exit, NodeConfig, NodeInfo, Problem, ProblemKind};
use redb::{ReadableDatabase, ReadableTable};

use super::example::{COUNTS, FILE};
use super::faulty_database::{Faults, FaultyDatabase};
use crate::helpers::{new_cluster, use_ports, wait_for_some, with_timeout};

pub(super) type Handle<const VERSION: u16 = 1> = DatabaseHandle<FaultyDatabase<VERSION>>;

pub(super) struct Cluster {
    running: BTreeMap<usize, Handle>,
    pub(super) nodes: testing::Cluster,
    pub(super) faults: Vec<Arc<Faults>>,
    /// How often [`Cluster::increment`] was called.
    pub(super) expected_count: u64,
}

impl Cluster {
    /// A cluster whose nodes do not run yet. They compact their logs often.
    pub(super) fn new(size: u64) -> Self {
        Self {
            nodes: new_cluster(size),
            running: BTreeMap::new(),
            faults: (0..size).map(|_| Arc::default()).collect(),
            expected_count: 0,
        }
    }

    /// Disables snapshots, so that the logs keep all entries.
    pub(super) fn without_compaction(mut self) -> Self {
        self.nodes = self.nodes.without_snapshots();
        self
    }

    pub(super) fn with_ports(mut self) -> Self {
        use_ports(&mut self.nodes);
        self
    }

    /// Starts all nodes, and waits until they have applied one command.
    pub(super) async fn started(mut self) -> Self {
        self.start_all().await;
        self.increment(0).await;
        self.assert_counts().await;
        self
    }

    pub(super) fn node(&self, node: usize) -> &Handle {
        &self.running[&node]
    }

    pub(super) fn config(&self, node: usize) -> &NodeConfig {
        self.nodes.config(id_of(node))
    }

    pub(super) fn database_dir(&self, node: usize) -> PathBuf {
        self.config(node).data_dir.join("database")
    }

    pub(super) fn database_file(&self, node: usize) -> PathBuf {
        self.database_dir(node).join(FILE)
    }

    pub(super) fn copies_opened(&self, node: usize) -> u64 {
        self.faults[node].copies_opened.load(Ordering::Relaxed)
    }

    pub(super) fn images_made(&self) -> u64 {
        let made = |faults: &Arc<Faults>| faults.images_made.load(Ordering::Relaxed);
        self.faults.iter().map(made).sum()
    }

    // Starting and stopping.

    /// Starts a node with the given version of the application. The caller owns the handle.
    pub(super) async fn try_start<const VERSION: u16>(
        &mut self,
        node: usize,
    ) -> Result<Handle<VERSION>, ClusterError> {
        let start_node = |config| {
            let faults = self.faults[node].clone();
            let open = move |dir: &Path| FaultyDatabase::open(dir, &faults);
            DatabaseHandle::start_without_waiting(config, open)
        };
        self.nodes.start(id_of(node), start_node).await
    }

    pub(super) async fn start(&mut self, node: usize) {
        let handle = self.try_start(node).await.unwrap();
        self.running.insert(node, handle);
    }

    pub(super) async fn start_all(&mut self) {
        for node in 0..self.faults.len() {
            self.start(node).await;
        }
    }

    pub(super) async fn stop(&mut self, node: usize) {
        self.node(node).stop();
        assert_eq!(self.wait_for_exit(node).await, Exit::Stopped);
    }

    /// Simulates a power cut: stops a node, and discards the unsynced changes of its database.
    pub(super) async fn cut_power(&mut self, node: usize) {
        self.stop(node).await;
        let synced = self.faults[node].synced_content.lock().unwrap();
        fs::write(self.database_file(node), &*synced).unwrap();
    }

    pub(super) async fn stop_all(&mut self) {
        while let Some(&node) = self.running.keys().next() {
            self.stop(node).await;
        }
    }

    pub(super) async fn wait_for_exit(&mut self, node: usize) -> Exit {
        with_timeout(self.running.remove(&node).unwrap().ended()).await;
        self.nodes.stop(id_of(node)).await
    }

    // Requests.

    /// Sends an HTTP GET request to a node, and returns the status code and the body.
    #[cfg(feature = "http")]
    pub(super) async fn http_get(&self, node: usize, path: &str) -> (u16, String) {
        let address = self.node(node).control().local_addr();
        let http = xtask_testing::http::Http::plain(&address.to_string());
        let path = path.to_owned();

        let response = tokio::task::spawn_blocking(move || http.get(&path))
            .await
            .unwrap()
            .unwrap();
        (response.status, response.text())
    }

    pub(super) async fn status(&self, node: usize) -> NodeInfo {
        self.node(node).status().await.unwrap()
    }

    /// Waits until the status of a node satisfies `wanted`.
    pub(super) async fn wait_until(&self, node: usize, wanted: impl Fn(&NodeInfo) -> bool) {
        wait_for_some(async || wanted(&self.status(node).await).then_some(())).await;
    }

    /// Waits until a node reports no problem, apart from a slow disk. One stall can cause that.
    pub(super) async fn wait_until_healthy(&self, node: usize) {
        let is_slow_disk = |problem: &Problem| problem.kind == ProblemKind::DiskSlow;
        self.wait_until(node, |status| status.problems.iter().all(is_slow_disk))
            .await;
    }

    pub(super) async fn leader(&self) -> usize {
        self.nodes.leader().await.unwrap().0 as usize - 1
    }

    /// The leader and one of its followers.
    pub(super) async fn leader_and_follower(&self) -> (usize, usize) {
        let leader = self.leader().await;
        (leader, (leader + 1) % self.faults.len())
    }

    /// Increments the counter `n` through a node, and checks the output.
    pub(super) async fn increment(&mut self, node: usize) {
        self.expected_count += 1;
        let output = self.node(node).propose("n").await.unwrap();
        assert_eq!(output, self.expected_count.to_string());
    }

    /// Increments the counter until all running nodes have compacted the current entries of the
    /// log.
    pub(super) async fn compact(&mut self, through: usize) {
        let last = self.status(through).await.last;
        let running: Vec<usize> = self.running.keys().copied().collect();
        for node in running {
            with_timeout(async {
                while self.status(node).await.first <= last + 2 {
                    self.increment(through).await;
                }
            })
            .await;
        }
    }

    /// Checks that every running node has applied each increment once.
    pub(super) async fn assert_counts(&self) {
        for (node, handle) in &self.running {
            let found = handle.read(count).await.unwrap();
            assert_eq!(found, self.expected_count, "on node {}", node + 1);
        }
    }

    /// Checks the counts, and that all running nodes have the same content and sessions.
    pub(super) async fn assert_replicas_equal(&self) {
        self.assert_counts().await;
        self.nodes.compare().await.unwrap();
    }
}

fn id_of(node: usize) -> u64 {
    node as u64 + 1
}

/// Reads the counter `n`.
pub(super) fn count(db: &Arc<redb::Database>) -> Result<u64, redb::Error> {
    let counts = db.begin_read()?.open_table(COUNTS)?;
    Ok(counts.get(&b"n"[..])?.map_or(0, |count| count.value()))
}
