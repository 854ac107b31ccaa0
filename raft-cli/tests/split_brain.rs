//! Split brain among real nodes: `health` and `status` report it, and the forked node halts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_kv::Server;
use raft_kv::backup::{RestoreOptions, recover, restore};
use raft_node::{DirectoryError, Exit, Fatal, NodeConfig, NodeControl, Replicated, StartError};
use raft_sqlite::{Source, Sqlite};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use xtask_fixtures::directory_copy::DirectoryCopy;
use xtask_fixtures::free_ports::addresses;

use crate::common::{Ran, WAIT_TIMEOUT, alone, wait_until, words};
use crate::replicated::Numbers;

/// The data directories and addresses of up to four nodes.
struct Site {
    home: TempDir,
    addresses: BTreeMap<u64, String>,
}

impl Site {
    fn new() -> Self {
        Self {
            home: tempfile::tempdir().unwrap(),
            addresses: addresses(4),
        }
    }

    fn dir(&self, id: u64) -> PathBuf {
        self.home.path().join(id.to_string())
    }

    /// The settings of a node that begins as a cluster of one.
    fn sole_voter(&self, id: u64) -> NodeConfig {
        let mut config = NodeConfig::new(id, self.dir(id), [(id, &self.addresses[&id])]);
        config.election_timeout = Duration::from_millis(500);
        config
    }

    fn joining(&self, id: u64) -> NodeConfig {
        NodeConfig::joining(id, self.dir(id), &self.addresses[&id])
    }

    fn cli(&self, endpoints: &[u64], line: &str) -> Ran {
        let endpoints: Vec<&str> = endpoints.iter().map(|id| &*self.addresses[id]).collect();
        alone(&words(&format!(
            "--endpoints {} {line}",
            endpoints.join(",")
        )))
    }

    /// Adds the running nodes 2 and 3 to the cluster of node 1, and lets node 2 lead.
    fn grow(&self) {
        for id in [2, 3] {
            let add = format!("member add {id} {} --voter", self.addresses[&id]);
            self.cli(&[1], &add).exits(0);
        }
        self.cli(&[1], "leader move 2").exits(0);
    }

    /// Asserts that `health` and `status` fail with this message. Retries, because a node may
    /// respond too late on a busy machine.
    fn assert_split_brain(&self, endpoints: &[u64], evidence: &str) {
        for command in ["health", "status"] {
            wait_until(evidence, || {
                let ran = self.cli(endpoints, command);
                ran.status == 10 && ran.err.contains(evidence)
            });
        }
    }
}

async fn start_store(config: NodeConfig) -> Server {
    let server = Server::start(config).await.unwrap();
    timeout(WAIT_TIMEOUT, server.ready())
        .await
        .unwrap()
        .unwrap();
    server
}

async fn stop_store(server: Server) {
    server.stop();
    assert_eq!(server.ended().await, Exit::Stopped);
}

async fn stop(node: impl AsRef<NodeControl>) {
    node.as_ref().stop();
    assert_eq!(node.as_ref().ended().await, Exit::Stopped);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn two_clusters_fail_health_and_status() {
    let site = Site::new();
    let _first = start_store(site.sole_voter(1)).await;
    let _second = start_store(site.sole_voter(2)).await;

    site.assert_split_brain(&[1, 2], "split brain: one cluster answers at");
    site.cli(&[1], "health --wait 1m").exits(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn health_waits_for_the_cluster_that_replaces_the_first_one() {
    // The old cluster never passes `--all`, because a member is down.
    let site = Arc::new(Site::new());
    let old = start_store(site.sole_voter(1)).await;
    let learner = Server::start(site.joining(3)).await.unwrap();
    let add = format!("member add 3 {}", site.addresses[&3]);
    site.cli(&[1], &add).exits(0);
    stop_store(learner).await;

    let shared = site.clone();
    let health = spawn_blocking(move || shared.cli(&[1, 2], "health --all --wait 1m"));
    // Let the command meet the old cluster.
    sleep(Duration::from_secs(2)).await;
    stop_store(old).await;

    let _new = start_store(site.sole_voter(2)).await;
    health.await.unwrap().exits(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_sole_voter_that_was_rolled_back_is_reported_until_it_halts() {
    let site = Site::new();
    stop_store(start_store(site.sole_voter(1)).await).await;
    let copy = DirectoryCopy::take(&site.dir(1));
    let first = start_store(site.sole_voter(1)).await;
    let _second = Server::start(site.joining(2)).await.unwrap();
    let _third = Server::start(site.joining(3)).await.unwrap();
    site.grow();
    stop_store(first).await;
    copy.roll_back();

    // Node 1 starts at another address, where the leader does not reach it.
    let mut hidden = site.sole_voter(1);
    hidden.listen.clone_from(&site.addresses[&4]);
    let first = start_store(hidden.clone()).await;
    site.cli(&[4], "put only here").exits(0);
    site.assert_split_brain(&[4, 2, 3], "both lead");
    stop_store(first).await;

    let first = Server::start(site.sole_voter(1)).await.unwrap();
    let exit = timeout(WAIT_TIMEOUT, first.ended()).await.unwrap();
    assert!(matches!(exit, Exit::Fatal(Fatal::Forked(_))), "{exit}");
    let refusal = Server::start(hidden).await.unwrap_err();
    assert!(refusal.to_string().contains("has halted"), "{refusal}");
    site.cli(&[1, 2, 3], "health --wait 1m").exits(0);

    let backup = site.home.path().join("halted.snap");
    recover(&[site.dir(1)], &backup, false).unwrap();
    let config = site.sole_voter(4);
    restore(&RestoreOptions::new(
        backup,
        4,
        site.dir(4),
        config.cluster.clone(),
    ))
    .unwrap();
    let _saved = start_store(config).await;
    assert_eq!(site.cli(&[4], "get only").out.trim(), "here");
}

/// Rolls node 1 back to the time when it was the sole voter. It must halt, and stay halted.
async fn assert_halts<N: AsRef<NodeControl>>(
    site: &Site,
    start: impl AsyncFn(NodeConfig) -> Result<N, StartError>,
) {
    let first = start(site.sole_voter(1)).await.unwrap();
    site.cli(&[1], "health --wait 1m").exits(0);
    stop(first).await;
    let copy = DirectoryCopy::take(&site.dir(1));

    let first = start(site.sole_voter(1)).await.unwrap();
    let _second = start(site.joining(2)).await.unwrap();
    let _third = start(site.joining(3)).await.unwrap();
    site.grow();
    stop(first).await;
    copy.roll_back();

    let first = start(site.sole_voter(1)).await.unwrap();
    let exit = timeout(WAIT_TIMEOUT, first.as_ref().ended()).await.unwrap();
    assert!(matches!(exit, Exit::Fatal(Fatal::Forked(_))), "{exit}");
    drop(first);

    let halted = DirectoryCopy::take(&site.dir(1));
    let refusal = start(site.sole_voter(1)).await.err().unwrap();
    assert!(
        matches!(
            refusal,
            StartError::Directory(DirectoryError::Halted { .. })
        ),
        "{refusal}"
    );
    assert!(halted.is_current());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_state_halts_after_a_fork() {
    assert_halts(&Site::new(), Replicated::<Numbers>::start_without_waiting).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn sqlite_halts_after_a_fork_and_can_be_exported() {
    let site = Site::new();
    assert_halts(&site, Sqlite::start_without_waiting).await;

    let file = site.home.path().join("halted.db");
    Source::new(site.dir(1)).export(file).unwrap();
}
