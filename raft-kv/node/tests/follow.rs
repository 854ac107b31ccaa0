//! `follow` under bursts, outages and snapshots.

use std::time::Duration;

use futures_util::future::join_all;
use raft_node::testing::Cluster;
use raft_node::{ChangesEnd, NodeError, NodeId};
use tokio::time::timeout;

use crate::helpers::{
    CounterNode, WAIT_TIMEOUT, new_cluster, node_by_id, start_counter_cluster, with_timeout,
};

fn follower_of(leader: NodeId) -> NodeId {
    NodeId(leader.0 % 3 + 1)
}

#[tokio::test]
async fn every_node_reports_every_command_of_a_burst() {
    const COMMANDS: u64 = 3000;
    let mut cluster = new_cluster(3).without_snapshots();
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    let streams = join_all(nodes.iter().map(|node| node.follow(|_| ()))).await;

    let writer = nodes[0].timeout(WAIT_TIMEOUT);
    for output in join_all((0..COMMANDS).map(|_| writer.apply(1))).await {
        output.unwrap();
    }

    for stream in streams {
        let ((), mut changes) = stream.unwrap();
        for count in 1..=COMMANDS {
            assert_eq!(with_timeout(changes.next()).await, Some((1, count)));
        }
    }
}

#[tokio::test]
async fn follow_waits_through_an_outage_unless_the_handle_has_a_timeout() {
    let request_timeout = Duration::from_millis(100);
    let mut cluster = new_cluster(3);
    cluster.configure(|config| config.request_timeout = request_timeout);
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    let follower = follower_of(cluster.leader().await.unwrap());
    let node = node_by_id(&nodes, follower);

    cluster.isolate(follower);
    let limited = node.timeout(request_timeout).follow(|_| ()).await;
    assert!(matches!(limited, Err(NodeError::NotApplied(_))));
    let mut following = std::pin::pin!(node.follow(|counter| counter.0));
    assert!(timeout(5 * request_timeout, &mut following).await.is_err());

    cluster.heal();
    assert_eq!(with_timeout(following).await.unwrap().0, 0);
}

#[tokio::test]
async fn stream_says_that_a_snapshot_has_ended_it() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    let leader = cluster.leader().await.unwrap();
    let follower = follower_of(leader);
    let ((), mut changes) = node_by_id(&nodes, follower).follow(|_| ()).await.unwrap();

    cluster.isolate(follower);
    let writer = node_by_id(&nodes, leader).timeout(WAIT_TIMEOUT);
    for _ in 0..100 {
        writer.apply(1).await.unwrap();
    }
    cluster.heal();

    assert_eq!(with_timeout(changes.next()).await, None);
    assert_eq!(changes.end_reason(), Some(ChangesEnd::Snapshot));
}

#[test]
fn test_cluster_has_the_request_timeout_of_production() {
    let production = raft_node::NodeConfig::joining(1, "data", "127.0.0.1:0");
    let cluster = Cluster::new(1);
    assert_eq!(
        cluster.config(1).request_timeout,
        production.request_timeout
    );
}
