//! All nodes of an application move to new addresses at once, as `GUIDE.md` describes.

use crate::helpers::{CounterNode, new_cluster, use_ports};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_moved_cluster_starts_with_dial_overrides_and_updates_its_membership() {
    let mut cluster = new_cluster(3);
    use_ports(&mut cluster);
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    nodes[0].apply(1).await.unwrap();
    cluster.stop_all().await;

    use_ports(&mut cluster);
    let new = cluster.config(1).cluster.clone();
    cluster.configure(|config| config.dial_override = new.clone());
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    for (&id, address) in &new {
        nodes[0].control().move_member(id, address).await.unwrap();
    }
    for node in &nodes {
        node.apply(1).await.unwrap();
        node.read(|counter| counter.0).await.unwrap();
    }
    cluster.stop_all().await;

    cluster.configure(|config| config.dial_override.clear());
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    assert_eq!(nodes[2].read(|counter| counter.0).await, Ok(4));
}
