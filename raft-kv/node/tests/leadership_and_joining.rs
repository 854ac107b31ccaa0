//! What holds when `leadership`, `transfer_leadership` and `add_member` return.

use std::time::Duration;

use futures_util::future::select_all;
use raft_node::testing::Cluster;
use raft_node::{NodeError, NodeId};
use xtask_testing::free_ports;

use crate::helpers::{
    CounterNode, SHORT_TIMEOUT, WAIT_TIMEOUT, new_cluster, node_by_id, start_counter_cluster,
    use_ports, with_timeout,
};

#[tokio::test]
async fn new_leader_has_applied_all_acknowledged_commands() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    for _ in 0..6 {
        let old = cluster.leader().await.unwrap();
        let others = (1..=3).map(NodeId).filter(|id| *id != old);
        let successors = others.map(|id| {
            let node = node_by_id(&nodes, id);
            Box::pin(async {
                let _leadership = node.leadership().await.unwrap();
                node.read_local(|counter| counter.0).await.unwrap()
            })
        });

        // The followers have the entry, but do not learn that it is committed.
        let writer = node_by_id(&nodes, old).timeout(WAIT_TIMEOUT);
        let acknowledged = writer.apply(1).await.unwrap();
        cluster.isolate(old);

        let (count, ..) = with_timeout(select_all(successors)).await;
        assert_eq!(count, acknowledged);

        // Otherwise the old leader would pass for a successor in the next round.
        cluster.heal();
        let mut view = writer.control().watch_cluster();
        let deposed = view.wait_for(|view| !view.is_leader);
        with_timeout(deposed).await.unwrap();
    }
}

/// The followers would presume a frozen leader dead after 1.5 s.
#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn busy_leader_keeps_leading_until_the_election_timeout() {
    for has_ports in [true, false] {
        let mut cluster = new_cluster(3);
        cluster.configure(|config| config.election_timeout = Duration::from_secs(5));
        if has_ports {
            use_ports(&mut cluster);
        }
        let nodes = cluster.start_all(CounterNode::start).await.unwrap();
        let leader = node_by_id(&nodes, cluster.leader().await.unwrap()).timeout(WAIT_TIMEOUT);
        leader.apply(1).await.unwrap();
        let term = leader.status().await.unwrap().term;

        let block_node_loop = |_: &_| std::thread::sleep(Duration::from_millis(2500));
        leader.read_local(block_node_loop).await.unwrap();

        leader.apply(1).await.unwrap();
        assert_eq!(leader.status().await.unwrap().term, term);
    }
}

#[tokio::test]
async fn target_of_a_transfer_leads_when_the_call_returns() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    let leader = cluster.leader().await.unwrap();
    let target = NodeId(leader.0 % 3 + 1);

    let caller = node_by_id(&nodes, leader).timeout(WAIT_TIMEOUT);
    let transfer = caller.control().transfer_leadership(Some(target));
    assert_eq!(transfer.await, Ok(target));
    let status = node_by_id(&nodes, target).status().await.unwrap();
    assert_eq!(status.leader, Some(target));
}

#[tokio::test]
async fn transfer_is_reported_although_a_third_member_hangs() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    let leader = cluster.leader().await.unwrap();
    let target = NodeId(leader.0 % 3 + 1);
    let caller = node_by_id(&nodes, leader);
    caller.control().overview().await.unwrap();
    cluster.isolate(target.0 % 3 + 1);

    // The client gives up a silent connection only after this timeout.
    let caller = caller.timeout(Duration::from_secs(5));
    let transfer = caller.control().transfer_leadership(Some(target));
    assert_eq!(transfer.await, Ok(target));
}

/// Starts a node that knows the members, and lets it add itself.
async fn start_and_add_itself(
    cluster: &mut Cluster,
    id: NodeId,
    timeout: Duration,
) -> Result<CounterNode, NodeError> {
    cluster.config_mut(id).cluster = cluster.config(1).cluster.clone();
    let address = cluster.config(id).listen.clone();

    let new = cluster.start(id, CounterNode::start_without_waiting).await;
    let new = new.unwrap().timeout(timeout);
    new.control().add_member(id, address).await?;
    Ok(new)
}

#[tokio::test]
async fn new_node_adds_itself_without_authentication() {
    let mut cluster = new_cluster(3);
    // Avoid an election after a stall, which would leave the outcome of the request unknown.
    cluster.configure(|config| config.election_timeout = Duration::from_secs(7));
    use_ports(&mut cluster);
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    nodes[0].timeout(WAIT_TIMEOUT).apply(7).await.unwrap();
    let id = cluster.add_node();
    let config = cluster.config_mut(id);
    config.transport = None;
    config.listen = free_ports::addresses(1).remove(&1).unwrap();

    let new = start_and_add_itself(&mut cluster, id, WAIT_TIMEOUT).await;
    assert_eq!(new.unwrap().read(|counter| counter.0).await, Ok(7));
}

#[tokio::test]
async fn replacement_adds_itself_with_the_credentials_of_its_member() {
    let (mut cluster, nodes) = start_counter_cluster(3).await;
    nodes[0].timeout(WAIT_TIMEOUT).apply(7).await.unwrap();
    cluster.stop(3).await;
    std::fs::remove_dir_all(&cluster.config(3).data_dir).unwrap();
    cluster.config_mut(3).join = true;

    let new = start_and_add_itself(&mut cluster, NodeId(3), WAIT_TIMEOUT).await;
    assert_eq!(new.unwrap().read(|counter| counter.0).await, Ok(7));
}

/// Otherwise a removed node could add itself again, and so regain full access.
#[tokio::test]
async fn authenticated_non_member_cannot_add_itself_and_learns_why() {
    let (mut cluster, nodes) = start_counter_cluster(3).await;
    let id = cluster.add_node();

    let result = start_and_add_itself(&mut cluster, id, SHORT_TIMEOUT).await;
    let error = result.unwrap_err().to_string();
    assert!(error.contains("has no permission"), "{error}");
    assert_eq!(nodes[0].watch_cluster().borrow().members.len(), 3);
}
