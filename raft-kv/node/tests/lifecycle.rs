//! The results of a node's handle while the node starts, stops or fails, and for extreme arguments.

use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::join_all;
use raft_node::{Exit, NodeConfig, NodeError, NodeId, Term};

use crate::helpers::{
    CounterNode, new_cluster, node_by_id, start_counter_cluster, wait_for_some, with_timeout,
};

#[tokio::test]
async fn a_stopping_node_finishes_open_commands_and_rejects_new_ones() {
    for stops_leader in [true, false] {
        let (cluster, nodes) = start_counter_cluster(3).await;
        let leader = cluster.leader().await.unwrap();
        let follower = NodeId(leader.0 % 3 + 1);
        let mut pair = [node_by_id(&nodes, follower), node_by_id(&nodes, leader)];
        if stops_leader {
            pair.reverse();
        }
        let [stopped, other] = pair;

        let mut open = pin!(join_all((0..20).map(|_| stopped.apply(1))));
        assert!(open.as_mut().now_or_never().is_none());
        stopped.stop();

        let rejected = stopped.apply(100).await;
        assert!(matches!(rejected, Err(NodeError::NotApplied(_))));
        for output in open.await {
            output.unwrap();
        }

        assert_eq!(stopped.ended().await, Exit::Stopped);
        assert_has_ended(stopped).await;
        assert_eq!(other.apply(0).await, Ok(20));
    }
}

#[tokio::test]
async fn a_node_reports_stopping_while_it_waits_for_open_commands() {
    let (_cluster, nodes) = start_counter_cluster(1).await;
    let node = &nodes[0];
    let mut open = pin!(node.apply(1));
    assert!(open.as_mut().now_or_never().is_none());

    node.stop();

    wait_for_some(async || {
        node.control()
            .summary()
            .await
            .filter(|summary| summary == "stopping")
    })
    .await;
    // The node would reject this read if it had finished waiting for open commands.
    node.read_local(|_| ()).await.unwrap();
    assert_eq!(open.await, Ok(1));
}

/// Checks that each call on an ended node fails. The calls have no timeout, so none may block.
async fn assert_has_ended(node: &CounterNode) {
    let node = node.timeout(Duration::MAX);
    let exit = with_timeout(node.ended()).await;

    let view = node.watch_cluster().borrow().clone();
    assert_eq!((view.is_leader, view.leader), (false, None));
    assert!(!node.is_live());
    assert_eq!(with_timeout(node.leadership()).await.unwrap_err(), exit);

    let stopped: NodeError = NodeError::Stopped(exit);
    let rejected = NodeError::NotApplied(stopped.to_string());
    assert_eq!(with_timeout(node.apply(100)).await.unwrap_err(), rejected);
    let removed = with_timeout(node.control().remove_member(2)).await;
    assert_eq!(removed.unwrap_err(), rejected);

    let dir = tempfile::tempdir().unwrap();
    let backup = with_timeout(node.backup(dir.path().join("backup"))).await;
    assert_eq!(backup.unwrap_err(), stopped);
    assert_eq!(
        with_timeout(node.read_local(|_| ())).await.unwrap_err(),
        stopped
    );
    assert_eq!(
        with_timeout(node.wait_until(|_| true)).await.unwrap_err(),
        stopped
    );
    assert_eq!(with_timeout(node.status()).await.unwrap_err(), stopped);
    assert_eq!(
        with_timeout(node.compare_states()).await.unwrap_err(),
        stopped
    );
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn after_the_deadline_only_a_command_that_was_sent_has_an_unknown_outcome() {
    let (cluster, nodes) = start_counter_cluster(2).await;
    let id = cluster.leader().await.unwrap();
    let leader = node_by_id(&nodes, id);
    let follower = node_by_id(&nodes, NodeId(3 - id.0));
    leader.apply(1).await.unwrap();
    cluster.isolate(id);

    let stop = async { nodes.iter().for_each(CounterNode::stop) };
    let (sent, unsent, ()) = tokio::join!(biased; leader.apply(1), follower.apply(1), stop);

    let why = "the node has stopped";
    assert_eq!(sent, Err(NodeError::Unknown(why.into())));
    assert_eq!(unsent, Err(NodeError::NotApplied(why.into())));
}

#[tokio::test]
#[ignore = "slow; use cargo xtask test"]
async fn a_leader_that_has_failed_neither_leads_nor_writes() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    let id = cluster.leader().await.unwrap();
    let leader = node_by_id(&nodes, id);
    let leadership = with_timeout(leader.leadership()).await.unwrap();
    leader.apply(1).await.unwrap();

    std::fs::rename(&cluster.config(id).data_dir, cluster.path().join("lost")).unwrap();

    assert_ne!(with_timeout(leader.ended()).await, Exit::Stopped);
    with_timeout(leadership.lost()).await;
    assert_has_ended(leader).await;
    assert_eq!(
        node_by_id(&nodes, NodeId(id.0 % 3 + 1)).apply(0).await,
        Ok(1)
    );
}

#[test]
fn a_node_exits_when_its_tokio_runtime_shuts_down() {
    let runtime = || tokio::runtime::Runtime::new().unwrap();
    let (_cluster, nodes) = runtime().block_on(start_counter_cluster(1));

    assert_eq!(nodes[0].control().exit(), Some(Exit::RuntimeEnded));
    runtime().block_on(assert_has_ended(&nodes[0]));
}

#[tokio::test]
async fn a_node_starts_and_serves_local_reads_without_a_quorum() {
    let mut cluster = new_cluster(3).without_snapshots();
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    nodes[0].apply(7).await.unwrap();
    nodes[0].ready().await.unwrap();
    cluster.stop_all().await;

    let alone = cluster
        .start(1, CounterNode::start_without_waiting)
        .await
        .unwrap();
    assert!(alone.is_live());
    assert_eq!(alone.read_local(|count| count.0).await, Ok(7));
    let view = alone.watch_cluster().borrow().clone();
    assert!(view.members.into_keys().eq([1, 2, 3].map(NodeId)));

    let _ = cluster.start(2, CounterNode::start).await.unwrap();
    assert_eq!(alone.apply(1).await, Ok(8));
}

#[tokio::test]
async fn extreme_arguments_to_a_handle_cause_no_panic() {
    let (cluster, nodes) = start_counter_cluster(1).await;
    let term = nodes[0].leadership().await.unwrap().term();

    for limit in [Duration::MAX, Duration::ZERO] {
        let node = nodes[0].timeout(limit);
        let backup = cluster.path().join(limit.as_secs().to_string());
        let errors = [
            node.apply(1).await.err(),
            node.as_leader(term).apply(1).await.err(),
            node.read(|_| ()).await.err(),
            node.wait_until(|_| true).await.err(),
            node.follow(|_| ()).await.err(),
            node.control().overview().await.err(),
            node.status().await.err(),
            node.compare_states().await.err(),
            node.backup(backup).await.err(),
        ];
        assert!(
            limit.is_zero() || errors.iter().all(Option::is_none),
            "{errors:?}"
        );
    }

    let node = &nodes[0];
    let control = node.control();
    for number in [0, u64::MAX] {
        node.as_leader(Term(number)).apply(1).await.unwrap_err();
        control.add_member(number, "").await.unwrap_err();
        control.move_member(number, "\0").await.unwrap_err();
    }
    for path in ["", "/", "\0"] {
        node.backup(path).await.unwrap_err();
    }
    cluster.check().await.unwrap();
}

#[tokio::test]
async fn extreme_config_values_are_rejected_or_give_a_working_node() {
    let settings: [fn(&mut NodeConfig, u64); 11] = [
        |config, n| config.request_timeout = Duration::from_secs(n),
        |config, n| config.election_timeout = Duration::from_secs(n),
        |config, n| config.heartbeat = Duration::from_secs(n),
        |config, n| config.replace_after = Duration::from_secs(n),
        |config, n| config.check_interval = Duration::from_secs(n),
        |config, n| config.compare_interval = Duration::from_secs(n),
        |config, n| config.snapshot_every = n,
        |config, n| config.snapshot_bytes = n as usize,
        |config, n| config.snapshot_tail = n,
        |config, n| config.segment_bytes = n,
        |config, n| {
            config.id = n;
            config.cluster = [(n, config.listen.clone())].into();
        },
    ];

    for set in settings {
        for extreme in [0, u64::MAX] {
            let mut cluster = new_cluster(1);
            set(cluster.config_mut(1), extreme);
            let started = cluster.start(1, CounterNode::start).await;
            assert_eq!(started.is_ok(), cluster.config(1).validate().is_ok());

            let Ok(node) = started else { continue };
            let node = node.timeout(Duration::MAX);
            with_timeout(join_all((0..12).map(|_| node.apply(1)))).await;
            assert_eq!(with_timeout(node.read(|count| count.0)).await, Ok(12));
            assert_eq!(cluster.stop(1).await, Exit::Stopped);
        }
    }
}
