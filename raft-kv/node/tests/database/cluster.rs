//! A cluster of nodes with databases. Nodes are named by their position, which is their id less 1.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use raft_node::database::DatabaseHandle;
use raft_node::{Exit, Node, NodeConfig, NodeStatus, Problem, ProblemKind, StartError};
use redb::{ReadableDatabase, ReadableTable};
use tempfile::TempDir;

use super::example::{COUNTS, FILE};
use super::faulty::{Faults, Faulty};
use crate::nodes::{WAIT_TIMEOUT, configs, found, soon};

pub(super) type Handle<const VERSION: u16 = 1> = DatabaseHandle<Faulty<VERSION>>;

pub(super) struct Cluster {
    running: BTreeMap<usize, Handle>,
    pub(super) configs: Vec<NodeConfig>,
    pub(super) faults: Vec<Arc<Faults>>,
    pub(super) home: TempDir,
    /// How often [`Cluster::increment`] was called.
    pub(super) count: u64,
}

impl Cluster {
    /// A cluster whose nodes do not run yet. They compact their logs often.
    pub(super) fn new(size: u64) -> Self {
        let home = tempfile::tempdir().unwrap();
        let mut configs = configs(home.path(), size);
        for config in &mut configs {
            config.snapshot_every = 10;
            config.snapshot_tail = 2;
        }

        Self {
            running: BTreeMap::new(),
            faults: configs.iter().map(|_| Arc::default()).collect(),
            configs,
            home,
            count: 0,
        }
    }

    /// Lets the logs keep all entries.
    pub(super) fn without_compaction(mut self) -> Self {
        for config in &mut self.configs {
            config.snapshot_every = 1_000_000;
        }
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

    pub(super) fn database_dir(&self, node: usize) -> PathBuf {
        self.configs[node].data_dir.join("database")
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

    /// Starts a node with a release of the program, and leaves it to the caller.
    pub(super) async fn try_start<const VERSION: u16>(
        &self,
        node: usize,
    ) -> Result<Handle<VERSION>, StartError> {
        let faults = self.faults[node].clone();
        let open = move |dir: &Path| Faulty::open(dir, &faults);
        let started = Node::start_database(self.configs[node].clone(), open).await;
        started.map(|handle| handle.timeout(WAIT_TIMEOUT))
    }

    pub(super) async fn start(&mut self, node: usize) {
        let handle = found(async || match self.try_start(node).await {
            Ok(handle) => Some(handle),
            // A node that has failed may use its directory for a moment longer.
            Err(error) if error.to_string().contains("is in use by") => None,
            Err(error) => panic!("{error}"),
        });
        let handle = handle.await;
        self.running.insert(node, handle);
    }

    pub(super) async fn start_all(&mut self) {
        for node in 0..self.configs.len() {
            self.start(node).await;
        }
    }

    pub(super) async fn stop(&mut self, node: usize) {
        self.node(node).stop();
        assert_eq!(self.ended(node).await, Exit::Stopped);
    }

    /// Stops a node, and takes from its database all that was not synced.
    pub(super) async fn cut_power(&mut self, node: usize) {
        self.stop(node).await;
        let synced = self.faults[node].synced.lock().unwrap();
        fs::write(self.database_file(node), &*synced).unwrap();
    }

    pub(super) async fn stop_all(&mut self) {
        while let Some(&node) = self.running.keys().next() {
            self.stop(node).await;
        }
    }

    pub(super) async fn ended(&mut self, node: usize) -> Exit {
        soon(self.running.remove(&node).unwrap().ended()).await
    }

    // Requests.

    /// The code and the body of the answer to an HTTP request.
    #[cfg(feature = "http")]
    pub(super) async fn get(&self, node: usize, path: &str) -> (u16, String) {
        use tokio::io::{AsyncReadExt, AsyncWriteExt};

        let address = self.node(node).local_addr();
        let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
        let request =
            format!("GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();

        let mut response = String::new();
        soon(stream.read_to_string(&mut response)).await.unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        let code = head.split(' ').nth(1).unwrap();
        (code.parse().unwrap(), body.to_owned())
    }

    pub(super) async fn status(&self, node: usize) -> NodeStatus {
        self.node(node).status().await.unwrap()
    }

    /// Waits until the status of a node is as wanted.
    pub(super) async fn until(&self, node: usize, wanted: impl Fn(&NodeStatus) -> bool) {
        found(async || wanted(&self.status(node).await).then_some(())).await;
    }

    /// Waits until a node reports no problem, apart from a slow disk. One stall can cause that.
    pub(super) async fn until_well(&self, node: usize) {
        let is_slow_disk = |problem: &Problem| problem.kind == ProblemKind::DiskSlow;
        self.until(node, |it| it.problems.iter().all(is_slow_disk))
            .await;
    }

    pub(super) async fn leader(&self) -> usize {
        let leads = |node: &usize| self.node(*node).watch_cluster().borrow().is_leader;
        found(async || self.running.keys().copied().find(leads)).await
    }

    /// The leader and one of its followers.
    pub(super) async fn leader_and_follower(&self) -> (usize, usize) {
        let leader = self.leader().await;
        (leader, (leader + 1) % self.configs.len())
    }

    /// Increments the counter `n` through a node, and checks the output.
    pub(super) async fn increment(&mut self, node: usize) {
        self.count += 1;
        let output = self.node(node).propose("n").await.unwrap();
        assert_eq!(output, self.count.to_string());
    }

    /// Increments until no running node has the entries that exist now in its log.
    pub(super) async fn compact(&mut self, through: usize) {
        let last = self.status(through).await.last;
        let running: Vec<usize> = self.running.keys().copied().collect();
        for node in running {
            soon(async {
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
            assert_eq!(found, self.count, "on node {}", node + 1);
        }
    }

    /// Checks the counts, and that all running nodes have the same content and sessions.
    pub(super) async fn assert_equal(&self) {
        self.assert_counts().await;

        let any = self.running.values().next().unwrap();
        let is_complete = |it: &raft_node::Comparison| it.hashes.len() == self.running.len();
        let compared =
            found(async || Some(any.compare_states().await.unwrap()).filter(is_complete));
        let compared = compared.await;
        assert!(compared.is_equal(), "{compared:?}");
    }
}

/// Reads the counter `n`.
pub(super) fn count(db: &Arc<redb::Database>) -> Result<u64, redb::Error> {
    let counts = db.begin_read()?.open_table(COUNTS)?;
    Ok(counts.get(&b"n"[..])?.map_or(0, |count| count.value()))
}
