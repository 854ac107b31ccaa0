//! A new cluster with TLS denies what was not granted, and every other cluster keeps its setting.

use std::fs;
use std::time::Duration;

use raft_core::NodeId;
use raft_kv::client::{Client, ReadError, WriteError, raw};
use raft_kv_api::{Access, Admin};
use tokio::task::spawn_blocking;

use crate::node_harness::{restore_node, wait_until, with_timeout};
use crate::tls::{self, Nodes, with_tls_migration};

async fn access_of(admin: &Client) -> Access {
    let reply = with_timeout(admin.access()).await.unwrap();
    reply.access().unwrap()
}

async fn wait_until_markers_are_gone(nodes: &Nodes) {
    for id in 1..=3 {
        let marker = nodes.config(id).node.data_dir.join("new-cluster");
        wait_until(async || !marker.exists()).await;
    }
}

/// Starts a cluster that was never used, and requires TLS without authentication.
async fn unused_open_cluster() -> Nodes {
    let mut nodes = Nodes::start(with_tls_migration).await;
    for node in nodes.running.values() {
        with_timeout(node.ready()).await.unwrap();
    }
    nodes.rolling_restart(|config| config).await;
    nodes
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_new_cluster_denies_even_the_requests_that_wait_for_its_first_leader() {
    let nodes = Nodes::start(|config| config).await;
    let [admin, monitor, backup, web] =
        ["admin", "monitor", "backup", "web"].map(|user| nodes.client(Some(nodes.ca.user(user))));

    let (access, read, writes) =
        tokio::join!(access_of(&admin), with_timeout(monitor.get("a")), async {
            let put = async |client: &Client| with_timeout(client.put("a", "1")).await;
            <[_; 3]>::from(tokio::join!(put(&web), put(&monitor), put(&backup)))
        });

    assert_eq!(access, Access::for_new_cluster());
    assert!(matches!(read, Err(ReadError::Rejected(_))), "{read:?}");
    for write in writes {
        assert!(matches!(write, Err(WriteError::Rejected(_))), "{write:?}");
    }
    wait_until_markers_are_gone(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn monitor_can_only_monitor_and_backup_only_back_up() {
    let nodes = Nodes::start(|config| config).await;
    let [admin, monitor, backup] =
        ["admin", "monitor", "backup"].map(|user| nodes.client(Some(nodes.ca.user(user))));
    with_timeout(admin.put("a", "1")).await.unwrap();
    let leader = with_timeout(admin.leader()).await.unwrap();
    let metrics_status = async |user| {
        let certificate = nodes.ca.user(user);
        let address = leader.address.clone();
        let asked = spawn_blocking(move || tls::metrics_status(&certificate, &address));
        with_timeout(asked).await.unwrap()
    };

    with_timeout(monitor.confirm_commit()).await.unwrap();
    assert_eq!(metrics_status("monitor").await, 200);
    assert_eq!(metrics_status("backup").await, 401);
    let _backup = with_timeout(backup.backup()).await.unwrap();
    with_timeout(monitor.backup()).await.unwrap_err();

    let minute = Duration::from_secs(60);
    for client in [&monitor, &backup] {
        with_timeout(client.get("a")).await.unwrap_err();
        with_timeout(client.watch("a")).await.unwrap_err();
        with_timeout(client.delete("a")).await.unwrap_err();
        let no_lease = with_timeout(client.grant(minute)).await.unwrap_err();
        let reason = no_lease.to_string();
        assert!(reason.contains("may not create leases"), "{reason}");
        let remove = Admin::RemoveMember { id: 3, force: true };
        with_timeout(raw::admin(client, remove)).await.unwrap_err();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn nodes_that_stop_right_after_the_bootstrap_still_enable_authentication() {
    let mut nodes = unused_open_cluster().await;
    for id in 1..=3 {
        nodes.stop(id).await;
        fs::write(nodes.config(id).node.data_dir.join("new-cluster"), "").unwrap();
    }

    for id in 1..=3 {
        nodes.start_node_with(id, nodes.config(id)).await;
    }

    let admin = nodes.client(Some(nodes.ca.user("admin")));
    assert_eq!(access_of(&admin).await, Access::for_new_cluster());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn an_existing_cluster_stays_open_when_a_node_with_an_empty_disk_leads_it() {
    let mut nodes = unused_open_cluster().await;
    let admin = nodes.client(Some(nodes.ca.user("admin")));
    let remove = Admin::RemoveMember { id: 3, force: true };
    with_timeout(raw::admin(&admin, remove)).await.unwrap();

    // The node has the list of initial members, so it first tries to bootstrap.
    nodes.stop(3).await;
    fs::remove_dir_all(nodes.config(3).node.data_dir).unwrap();
    nodes.start_node_with(3, nodes.config(3)).await;
    let add = Admin::AddMember {
        id: 3,
        address: nodes.cluster[&3].clone(),
        voter: true,
        standby: false,
        force: false,
    };
    with_timeout(raw::admin(&admin, add)).await.unwrap();
    let node = &nodes.running[&3];
    wait_until(async || node.transfer_leadership(Some(NodeId(3))).await.is_ok()).await;
    wait_until(async || node.watch_cluster().borrow().is_leader).await;

    assert_eq!(access_of(&admin).await, Access::default());
    wait_until_markers_are_gone(&nodes).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_restored_cluster_stays_open() {
    let mut nodes = unused_open_cluster().await;
    let home = tempfile::tempdir().unwrap();
    let backup = home.path().join("backup.snap");
    nodes.running[&1].backup(&backup).await.unwrap();
    for id in 1..=3 {
        nodes.stop(id).await;
        fs::remove_dir_all(nodes.config(id).node.data_dir).unwrap();
        restore_node(&nodes.config(id), &backup);
    }

    for id in 1..=3 {
        nodes.start_node_with(id, nodes.config(id)).await;
    }

    let admin = nodes.client(Some(nodes.ca.user("admin")));
    assert_eq!(access_of(&admin).await, Access::default());
}
