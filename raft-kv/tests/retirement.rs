//! Retirement: a restored cluster halts the nodes of its predecessor, and nobody else can.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use raft_kv::backup::{ClusterId, DirectoryError, RestoreError, RestoreOptions, restore};
use raft_kv::{Exit, Fatal, NodeId, NodeStartError, Server, ServerConfig, StartError};
use raft_net_tcp::tls::Tls;
use raft_net_tcp::{Dial, Local, ProcessIdentity, Role};
use raft_node_protocol::wire::PROTOCOL_VERSIONS;
use tempfile::TempDir;
use xtask_testing::free_ports;

use crate::node_harness::{network_with_long_timeouts, stop, wait_until, with_timeout};
use crate::tls::{Nodes, with_short_election_timeout, with_tls_migration, without_tls};
use crate::{access_control, binary_harness};

const RETIRED: Exit = Exit::Fatal(Fatal::Retired { by: NodeId(1) });

/// A cluster of three nodes that has lost node 1, and a backup of it.
struct Disaster {
    old: Nodes,
    id: ClusterId,
    backup: PathBuf,
    home: TempDir,
}

impl Disaster {
    async fn new(change: fn(ServerConfig) -> ServerConfig) -> Self {
        let mut old = Nodes::start(|config| change(with_short_election_timeout(config))).await;
        for server in old.running.values() {
            with_timeout(server.ready()).await.unwrap();
        }

        let home = tempfile::tempdir().unwrap();
        let backup = home.path().join("backup");
        let id = old.running[&1].backup(&backup).await.unwrap().cluster;
        old.stop(1).await;
        Self {
            old,
            id,
            backup,
            home,
        }
    }

    /// Restores node 1 as a cluster of one, and returns its settings.
    fn restore(&self, address: &str, retire: &[ClusterId]) -> ServerConfig {
        self.restore_node(1, &[(1, address)], retire)
    }

    /// Restores one node of a cluster, and returns its settings.
    fn restore_node(&self, id: u64, cluster: &[(u64, &str)], retire: &[ClusterId]) -> ServerConfig {
        let dir = self.home.path().join(format!("new-{id}"));
        let mut options = RestoreOptions::new(&self.backup, id, &dir, cluster.to_vec());
        options.retire.extend(retire);
        restore(&options).unwrap();

        let mut config = ServerConfig::new(id, dir, cluster.to_vec());
        config.node.tls_dir = Some(self.old.certificates(&format!("node-{id}")));
        config
    }

    async fn start_old(&mut self, id: u64) {
        self.old
            .start_node_with(id, with_short_election_timeout(self.old.config(id)))
            .await;
    }

    async fn wait_for_exit(&mut self, id: u64) -> Exit {
        with_timeout(self.old.running.remove(&id).unwrap().ended()).await
    }

    /// Waits until an old node reports this connection refusal. Then both old nodes must still
    /// serve.
    async fn assert_survives(&mut self, refusal_text: &str) {
        wait_until(async || {
            let mut statuses = String::new();
            for server in self.old.running.values() {
                statuses += &format!("{:?}", server.status().await.unwrap());
            }
            statuses.contains(refusal_text)
        })
        .await;

        // Each tick looks at the connection refusals, and the node needs a tick to miss its quorum.
        self.old.stop(3).await;
        let survivor = &self.old.running[&2];
        wait_until(async || survivor.status().await.unwrap().leader.is_none()).await;
        self.old.stop(2).await;
    }
}

async fn start(config: ServerConfig) -> Server {
    let server = Server::start(config).await.unwrap();
    with_timeout(server.ready()).await.unwrap();
    server
}

/// After a restore, members of the old cluster must not come back into service.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn old_nodes_that_return_are_retired_until_an_operator_undoes_it() {
    let mut disaster = Disaster::new(|config| config).await;
    let client = disaster.old.client(Some(disaster.old.ca.user("admin")));
    client.put("after the backup", "kept").await.unwrap();
    disaster.old.stop(2).await;
    disaster.old.stop(3).await;

    // The successor remembers the option after a restart. It cannot reach the old nodes itself.
    let mut config = disaster.restore(&disaster.old.cluster[&1], &[disaster.id]);
    config.node.dial_override = free_ports::addresses(3);
    config.node.dial_override.remove(&1);
    stop(&start(config.clone()).await).await;
    let successor = start(config.clone()).await;

    for id in [2, 3] {
        disaster.start_old(id).await;
        assert_eq!(disaster.wait_for_exit(id).await, RETIRED);
        assert!(matches!(
            Server::start(disaster.old.config(id)).await,
            Err(StartError::Node(NodeStartError::Directory(
                DirectoryError::Halted { .. }
            )))
        ));

        // Removing the file is not enough while the successor insists.
        let halted = disaster.old.config(id).node.data_dir.join("halted");
        std::fs::remove_file(&halted).unwrap();
        disaster.start_old(id).await;
        assert_eq!(disaster.wait_for_exit(id).await, RETIRED);
        std::fs::remove_file(&halted).unwrap();
    }

    stop(&successor).await;
    std::fs::remove_file(config.node.data_dir.join("predecessors")).unwrap();
    let successor = start(config).await;
    disaster.start_old(2).await;
    disaster.start_old(3).await;
    wait_until(async || {
        client
            .get("after the backup")
            .await
            .is_ok_and(|reply| reply.kv.is_some())
    })
    .await;
    stop(&successor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_restored_cluster_at_another_address_retires_the_running_old_nodes() {
    let mut disaster = Disaster::new(|config| config).await;
    let config = disaster.restore(&free_ports::addresses(1)[&1], &[disaster.id]);
    let successor = start(config).await;

    assert_eq!(disaster.wait_for_exit(2).await, RETIRED);
    assert_eq!(disaster.wait_for_exit(3).await, RETIRED);
    disaster.start_old(1).await;
    assert_eq!(disaster.wait_for_exit(1).await, RETIRED);
    stop(&successor).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_old_node_at_the_address_of_a_new_member_is_retired() {
    let mut disaster = Disaster::new(|config| config).await;
    disaster.old.stop(2).await;
    disaster.old.stop(3).await;

    // The old node 2 knows no address of the new node 1.
    let elsewhere = free_ports::addresses(1);
    let cluster = [(1, &*elsewhere[&1]), (2, &*disaster.old.cluster[&2])];
    let config = |id| disaster.restore_node(id, &cluster, &[disaster.id]);
    let (first, second) = tokio::join!(start(config(1)), start(config(2)));
    stop(&second).await;

    disaster.start_old(2).await;
    assert_eq!(disaster.wait_for_exit(2).await, RETIRED);
    stop(&first).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_restore_with_retire_needs_a_node_id_of_the_old_cluster() {
    let disaster = Disaster::new(without_tls).await;
    let dir = disaster.home.path().join("new");
    let mut options = RestoreOptions::new(&disaster.backup, 4, &dir, [(4, "a:1")]);
    options.retire.insert(disaster.id);

    let error = restore(&options).unwrap_err();
    assert!(matches!(error, RestoreError::NoCommonMember { ids } if ids == [1, 2, 3]));
    assert!(!dir.exists());

    options.cluster.insert(3, "b:1".into());
    restore(&options).unwrap();
}

#[cfg(unix)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_does_not_start_if_the_lookup_of_its_halted_file_fails() {
    let home = tempfile::tempdir().unwrap();
    let config = ServerConfig::new(1, home.path().join("node"), free_ports::addresses(1));
    stop(&start(config.clone()).await).await;

    // A link to itself makes the lookup fail, even for root.
    std::os::unix::fs::symlink("halted", config.node.data_dir.join("halted")).unwrap();
    let error = Server::start(config).await.unwrap_err().to_string();
    assert!(error.contains("halted: cannot look for"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_restore_without_retire_leaves_the_old_cluster_running() {
    let mut disaster = Disaster::new(|config| config).await;
    let config = disaster.restore(&disaster.old.cluster[&1], &[]);
    // Until it has a cluster id, the node accepts the old nodes. A restart ends these connections.
    stop(&start(config.clone()).await).await;
    let trial = start(config).await;

    disaster.assert_survives("belongs to cluster").await;
    stop(&trial).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn nothing_is_retired_without_tls() {
    let mut disaster = Disaster::new(without_tls).await;
    let config = disaster.restore(&disaster.old.cluster[&1], &[disaster.id]);
    let successor = start(with_tls_migration(config)).await;

    disaster.assert_survives("has retired cluster").await;
    stop(&successor).await;
}

/// The node cannot tell this connection refusal from one that it got without TLS, before
/// authentication was enabled.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_node_that_migrates_to_tls_ignores_retirement_even_with_authentication_enabled() {
    let mut disaster = Disaster::new(with_tls_migration).await;
    let admin = disaster.old.client(Some(disaster.old.ca.user("admin")));
    access_control::change_access(&admin, |access| access.auth_enabled = true).await;

    // The successor's notices reach nobody.
    let mut config = disaster.restore(&disaster.old.cluster[&1], &[disaster.id]);
    config.node.dial_override = free_ports::addresses(3);
    config.node.dial_override.remove(&1);
    let successor = start(config).await;

    disaster.assert_survives("has retired cluster").await;
    stop(&successor).await;
}

/// Sends the hello with which node `node` of a successor retires `cluster`.
async fn send_notice(address: &str, certificates: &Path, cluster: ClusterId, node: u64) {
    let identity = ProcessIdentity {
        cluster: cluster.0,
        node,
        ..ProcessIdentity::default()
    };
    let local = move || Local {
        application: "retire".into(),
        ..Local::new(PROTOCOL_VERSIONS, identity)
    };
    let tls = Arc::new(Tls::for_client(certificates).unwrap());
    let dial = Dial::new(network_with_long_timeouts(), Role::Client, local).transport(tls);
    let _ = dial.connect(address).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_retirement_notice_needs_a_member_certificate_and_the_cluster_id() {
    let mut disaster = Disaster::new(|config| config).await;
    let Disaster { old, id, .. } = &disaster;
    let address = &old.cluster[&2];

    send_notice(address, &old.ca.user("admin"), *id, 3).await;
    send_notice(address, &old.ca.node(9), *id, 3).await;
    send_notice(address, &old.ca.node(9), *id, 9).await;
    send_notice(address, &old.certificates("node-3"), ClusterId::UNKNOWN, 3).await;

    // The exit names the first sender that the node has believed.
    send_notice(address, &old.certificates("node-1"), *id, 1).await;
    assert_eq!(disaster.wait_for_exit(2).await, RETIRED);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn the_retire_flag_must_name_the_cluster_of_the_backup() {
    let disaster = Disaster::new(without_tls).await;
    let dir = disaster.home.path().join("new");
    let mut line = vec!["restore", disaster.backup.to_str().unwrap()];
    line.extend([
        "--id=1",
        "--cluster=1=a:1",
        "--data-dir",
        dir.to_str().unwrap(),
    ]);
    let right = disaster.id.to_string();
    let other = ClusterId([7; 16]).to_string();

    line.extend(["--retire", &other]);
    binary_harness::assert_fails(&line, 2, &[&right]);
    assert!(!dir.exists());

    line.extend(["--retire", &right]);
    assert!(binary_harness::run(&line).status.success());
    let file = std::fs::read_to_string(dir.join("predecessors")).unwrap();
    assert!(file.contains(&format!("cluster {right}\n")), "{file}");
    assert!(file.contains(&format!("cluster {other}\n")), "{file}");
    assert!(
        file.ends_with(&format!("node 3 {}\n", disaster.old.cluster[&3])),
        "{file}"
    );
}
