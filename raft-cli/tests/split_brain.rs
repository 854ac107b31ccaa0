//! Split brain among real nodes: `health` and `status` report it, other commands stop, and the
//! forked node halts.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft_kv::Server;
use raft_kv::backup::{RestoreOptions, recover, restore};
use raft_node::database::{DATABASE_DIR, Database, DatabaseHandle, last_applied};
use raft_node::{DirectoryError, Exit, Fatal, NodeConfig, NodeControl, Replicated, StartError};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use xtask_testing::directory_copy::DirectoryCopy;
use xtask_testing::free_ports::addresses;

use crate::common::{CliOutput, WAIT_TIMEOUT, run_without_cluster, split_words, wait_until};
use crate::custom_state_machine::NumberCounts;
use crate::database::example;

/// The data directories and addresses of up to four nodes.
struct NodeLayout {
    home: TempDir,
    addresses: BTreeMap<u64, String>,
}

impl NodeLayout {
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
    fn sole_voter_config(&self, id: u64) -> NodeConfig {
        let mut config = NodeConfig::new(id, self.dir(id), [(id, &self.addresses[&id])]);
        config.election_timeout = Duration::from_millis(500);
        config
    }

    fn joining_config(&self, id: u64) -> NodeConfig {
        NodeConfig::joining(id, self.dir(id), &self.addresses[&id])
    }

    fn cli(&self, endpoints: &[u64], line: &str) -> CliOutput {
        let endpoints: Vec<&str> = endpoints.iter().map(|id| &*self.addresses[id]).collect();
        run_without_cluster(&split_words(&format!(
            "--endpoints {} {line}",
            endpoints.join(",")
        )))
    }

    /// Adds the running nodes 2 and 3 to the cluster of node 1, and lets node 2 lead.
    fn grow_to_three_voters(&self) {
        for id in [2, 3] {
            let add = format!("member add {id} {} --voter", self.addresses[&id]);
            self.cli(&[1], &add).assert_exit_code(0);
        }
        self.cli(&[1], "leader move 2").assert_exit_code(0);
    }

    /// Asserts that `health` and `status` fail with this message. Retries, because a node may
    /// respond too late on a busy machine.
    fn assert_split_brain(&self, endpoints: &[u64], evidence: &str) {
        for command in ["health", "status"] {
            wait_until(evidence, || {
                let result = self.cli(endpoints, command);
                result.status == 10 && result.stderr.contains(evidence)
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
async fn health_and_status_fail_if_the_endpoints_belong_to_two_clusters() {
    let site = NodeLayout::new();
    let _first = start_store(site.sole_voter_config(1)).await;
    let _second = start_store(site.sole_voter_config(2)).await;

    site.assert_split_brain(&[1, 2], "split brain: one cluster answers at");
    site.cli(&[1], "health --wait 1m").assert_exit_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn other_commands_stop_if_the_endpoints_belong_to_two_clusters() {
    let site = NodeLayout::new();
    let _first = start_store(site.sole_voter_config(1)).await;
    let _second = start_store(site.sole_voter_config(2)).await;

    for command in [
        "get k",
        "get k --stale",
        "put k v",
        "watch k",
        "lease grant 10s",
        "leader",
        "member list",
        "member remove 3",
        "check",
        "check --files",
        "snapshot save never-written.snap",
    ] {
        let result = site.cli(&[1, 2], command);
        result
            .assert_fails_with(10)
            .assert_stderr_has("the endpoints belong to two clusters")
            .assert_stderr_has("hint: name only members of one cluster");
    }

    let lock = site.cli(&[1, 2], "lock k -- true");
    lock.assert_stderr_has("the endpoints belong to two clusters");

    for id in [1, 2] {
        site.cli(&[id], "get k").assert_exit_code(3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_endpoint_that_refuses_or_never_responds_stops_no_command() {
    let site = NodeLayout::new();
    let _node = start_store(site.sole_voter_config(1)).await;
    let _frozen = std::net::TcpListener::bind(&site.addresses[&2]).unwrap();

    for command in ["put k v", "get k --stale", "member resume"] {
        site.cli(&[2, 3, 1], command).assert_exit_code(0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn health_wait_succeeds_once_a_new_cluster_replaces_the_old_cluster() {
    // The old cluster never passes `--all`, because a member is down.
    let site = Arc::new(NodeLayout::new());
    let old = start_store(site.sole_voter_config(1)).await;
    let learner = Server::start(site.joining_config(3)).await.unwrap();
    let add = format!("member add 3 {}", site.addresses[&3]);
    site.cli(&[1], &add).assert_exit_code(0);
    stop_store(learner).await;

    let shared = site.clone();
    let health = spawn_blocking(move || shared.cli(&[1, 2], "health --all --wait 1m"));
    // Let the command meet the old cluster.
    sleep(Duration::from_secs(2)).await;
    stop_store(old).await;

    let _new = start_store(site.sole_voter_config(2)).await;
    health.await.unwrap().assert_exit_code(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_rolled_back_sole_voter_is_reported_as_split_brain_until_it_halts() {
    let site = NodeLayout::new();
    stop_store(start_store(site.sole_voter_config(1)).await).await;
    let copy = DirectoryCopy::take(&site.dir(1));
    let first = start_store(site.sole_voter_config(1)).await;
    let _second = Server::start(site.joining_config(2)).await.unwrap();
    let _third = Server::start(site.joining_config(3)).await.unwrap();
    site.grow_to_three_voters();
    stop_store(first).await;
    copy.roll_back();

    // Node 1 starts at another address, where the leader does not reach it.
    let mut hidden = site.sole_voter_config(1);
    hidden.listen.clone_from(&site.addresses[&4]);
    let first = start_store(hidden.clone()).await;
    site.cli(&[4], "put only here").assert_exit_code(0);
    site.assert_split_brain(&[4, 2, 3], "both lead");
    stop_store(first).await;

    let first = Server::start(site.sole_voter_config(1)).await.unwrap();
    let exit = timeout(WAIT_TIMEOUT, first.ended()).await.unwrap();
    assert!(matches!(exit, Exit::Fatal(Fatal::Forked(_))), "{exit}");
    let rejection = Server::start(hidden).await.unwrap_err();
    assert!(rejection.to_string().contains("has halted"), "{rejection}");
    site.cli(&[1, 2, 3], "health --wait 1m").assert_exit_code(0);

    let backup = site.home.path().join("halted.snap");
    let recovered = recover(&[site.dir(1)], &backup, false).unwrap();
    assert_eq!(recovered.report.unapplied, None);
    let config = site.sole_voter_config(4);
    restore(&RestoreOptions::new(
        backup,
        4,
        site.dir(4),
        config.cluster.clone(),
    ))
    .unwrap();
    let _saved = start_store(config).await;
    assert_eq!(site.cli(&[4], "get only").stdout.trim(), "here");
}

/// Rolls node 1 back to the time when it was the sole voter. It must halt, and stay halted.
async fn assert_halts_after_rollback<N: AsRef<NodeControl>>(
    site: &NodeLayout,
    start: impl AsyncFn(NodeConfig) -> Result<N, StartError>,
) {
    let first = start(site.sole_voter_config(1)).await.unwrap();
    site.cli(&[1], "health --wait 1m").assert_exit_code(0);
    stop(first).await;
    let copy = DirectoryCopy::take(&site.dir(1));

    let first = start(site.sole_voter_config(1)).await.unwrap();
    let _second = start(site.joining_config(2)).await.unwrap();
    let _third = start(site.joining_config(3)).await.unwrap();
    site.grow_to_three_voters();
    stop(first).await;
    copy.roll_back();

    let first = start(site.sole_voter_config(1)).await.unwrap();
    let exit = timeout(WAIT_TIMEOUT, first.as_ref().ended()).await.unwrap();
    assert!(matches!(exit, Exit::Fatal(Fatal::Forked(_))), "{exit}");
    drop(first);

    let halted = DirectoryCopy::take(&site.dir(1));
    let rejection = start(site.sole_voter_config(1)).await.err().unwrap();
    assert!(
        matches!(
            rejection,
            StartError::Directory(DirectoryError::Halted { .. })
        ),
        "{rejection}"
    );
    assert!(halted.is_current());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_with_a_custom_state_halts_after_a_fork() {
    assert_halts_after_rollback(
        &NodeLayout::new(),
        Replicated::<NumberCounts>::start_without_waiting,
    )
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_with_a_database_halts_after_a_fork_and_its_files_stay_readable() {
    let site = NodeLayout::new();
    let start = async |config| DatabaseHandle::start_without_waiting(config, example::open).await;
    assert_halts_after_rollback(&site, start).await;

    let mut database = example::open(&site.dir(1).join(DATABASE_DIR)).unwrap();
    assert!(last_applied(database.records().unwrap()).unwrap().is_some());
}
