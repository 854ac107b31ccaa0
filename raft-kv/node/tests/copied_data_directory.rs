//! A copy of an application's data directory runs at another address. See
//! `docs/reference/guarantees.md`.

use raft_node::{NodeId, ProblemKind};
use xtask_testing::directory_copy::DirectoryCopy;
use xtask_testing::free_ports::port;

use crate::helpers::{CounterNode, full_divergence_check, new_cluster, use_ports, wait_for_some};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; use cargo xtask test"]
async fn a_copied_data_directory_gets_no_entries_until_the_member_is_moved_to_its_address() {
    let mut cluster = new_cluster(3);
    use_ports(&mut cluster);
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    nodes[0].apply(1).await.unwrap();
    nodes[2].read(|counter| counter.0).await.unwrap();

    cluster.stop(3).await;
    let address = format!("127.0.0.1:{}", port());
    let mut config = cluster.config(3).clone();
    config.listen.clone_from(&address);
    config.data_dir = cluster.path().join("copy");
    DirectoryCopy::take(&cluster.config(3).data_dir).write_to(&config.data_dir);
    let copy = CounterNode::start_without_waiting(config).await.unwrap();
    nodes[0].apply(1).await.unwrap();

    let moved = ProblemKind::MemberMoved {
        node: 3,
        address: address.clone(),
    };
    wait_for_some(async || {
        let problems = nodes[0].status().await.ok()?.problems;
        problems.into_iter().find(|problem| problem.kind == moved)
    })
    .await;
    assert_eq!(copy.status().await.unwrap().leader, None);

    let control = nodes[0].control();
    control.move_member(NodeId(3), &address).await.unwrap();
    assert_eq!(copy.read(|counter| counter.0).await, Ok(2));
    full_divergence_check(control).await;
}
