//! Readiness checks: `/readyz` and `check-config` must predict whether the node will work.

use std::collections::BTreeMap;

use raft_kv::api::NodeRole;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinSet, block_in_place};
use xtask_testing::certificates::Authority;
use xtask_testing::free_ports;
use xtask_testing::http::Http;

use crate::binary_harness;
use crate::node_harness::{wait_until, with_timeout};
use crate::tls::Nodes;

/// Forwards connections to `target`. After this future is dropped, only the open connections
/// continue.
async fn proxy(listener: TcpListener, target: String) {
    while let Ok((mut near, _)) = listener.accept().await {
        if let Ok(mut far) = TcpStream::connect(&target).await {
            tokio::spawn(async move { copy_bidirectional(&mut near, &mut far).await });
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_follower_that_cannot_forward_is_not_ready() {
    let mut nodes = Nodes::start(|config| config).await;
    let admin = nodes.ca.user("admin");
    let client = nodes.client(Some(admin.clone()));
    with_timeout(client.confirm_quorum()).await.unwrap();

    // Node 3 restarts as a follower, and reaches the others only through proxies.
    let mut config = nodes.config(3);
    let mut proxies = JoinSet::new();
    let mut routes = BTreeMap::new();
    for (id, address) in free_ports::addresses(2) {
        let listener = TcpListener::bind(&address).await.unwrap();
        proxies.spawn(proxy(listener, nodes.cluster[&id].clone()));
        routes.insert(id, address);
    }
    config.node.dial_override = routes;
    nodes.stop(3).await;
    with_timeout(client.put("without", "3")).await.unwrap();
    nodes.start_node_with(3, config).await;

    let http = Http::mutual_tls(&nodes.cluster[&3], &admin).unwrap();
    let check = |path| block_in_place(|| http.get(path).unwrap());
    wait_until(async || check("/readyz").status == 200).await;
    let status = client.status(&nodes.cluster[&3]).await.unwrap();
    assert_eq!(status.role, NodeRole::Follower);

    // Raft still works, but new connections are refused.
    proxies.shutdown().await;
    wait_until(async || check("/readyz").text().contains("cannot forward requests")).await;
    wait_until(async || check("/readyz?exclude=forwarding").status == 200).await;
    assert_eq!(check("/health").status, 503);
    assert_eq!(check("/livez").status, 200);
}

#[test]
fn check_config_rejects_the_certificate_of_another_node() {
    let home = tempfile::tempdir().unwrap();
    let certificates = Authority::new(home.path()).node(2);
    let check = |id: u64| {
        let mut command = binary_harness::command();
        command.args(["check-config", "--data-dir=data", &format!("--id={id}")]);
        command.arg(format!("--cluster={id}=127.0.0.1:1"));
        command.arg("--tls-dir").arg(&certificates);
        command.current_dir(home.path()).output().unwrap()
    };

    assert_eq!(check(2).status.code(), Some(0), "{:?}", check(2));
    let rejected = check(1);
    let message = String::from_utf8_lossy(&rejected.stderr);
    assert!(
        !rejected.status.success() && message.contains("not for node 1"),
        "{rejected:?}"
    );
    assert!(!home.path().join("data").exists());
}
