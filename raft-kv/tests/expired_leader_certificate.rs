//! A leader that clients cannot connect to.

use std::time::Duration;

use crate::node_harness::with_timeout;
use crate::tls::Nodes;

/// The connections between the nodes stay open, so only the leader itself can notice the expiry.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_whose_certificate_has_expired_is_replaced() {
    let mut nodes = Nodes::start(|config| config).await;
    let user = nodes.ca.user("admin");
    let client = nodes.client(Some(user.clone()));
    client.put("a", "1").await.unwrap();
    let mut view = nodes.running[&1].watch_cluster();
    let before = with_timeout(view.wait_for(|view| view.leader.is_some())).await;
    let old = before.unwrap().leader.unwrap().0;

    nodes.ca.lifetime = Some(Duration::from_secs(5));
    nodes.ca.node(old);
    nodes.running[&old].reload_certificates().await.unwrap();
    let mut view = nodes.running[&old].watch_cluster();
    let is_replaced = view.wait_for(|view| view.leader.is_some_and(|now| now.0 != old));
    with_timeout(is_replaced).await.unwrap();
    // This client has no connection yet.
    nodes.client(Some(user)).put("a", "2").await.unwrap();
    let status = client.status(&nodes.cluster[&old]).await.unwrap();
    let why = "clients cannot connect to this node: the certificate has expired";
    assert!(
        status.problems_text().contains(why),
        "{}",
        status.problems_text()
    );

    nodes.ca.lifetime = None;
    nodes.ca.node(old);
    nodes.running[&old].reload_certificates().await.unwrap();
    let status = with_timeout(nodes.running[&old].status()).await.unwrap();
    assert!(
        !status.problems_text().contains("cannot connect"),
        "{}",
        status.problems_text()
    );
}
