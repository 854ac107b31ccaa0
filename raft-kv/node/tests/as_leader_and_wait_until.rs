//! Running work on the leader, waiting for a condition on the state, and following its changes.

#[path = "../examples/job_queue.rs"]
#[allow(dead_code, reason = "the tests have their own `main`")]
mod job_queue;

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use raft_node::{Exit, NodeError, NodeId, Replicated};
use tokio::sync::mpsc;

use crate::helpers::{
    CounterNode, SHORT_TIMEOUT, new_cluster, node_by_id, start_counter_cluster, with_timeout,
};
use job_queue::{Command, Queue, now_ms};

#[tokio::test]
async fn old_leader_commands_are_never_applied_after_new_leader_commands() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    let id = cluster.leader().await.unwrap();
    let leadership = with_timeout(node_by_id(&nodes, id).leadership())
        .await
        .unwrap();
    let term = leadership.term();
    let old = node_by_id(&nodes, id).as_leader(term);

    let other = node_by_id(&nodes, NodeId(id.0 % 3 + 1));
    let not_leader = Err(NodeError::NotLeader(term));
    assert_eq!(other.as_leader(term).apply(100).await, not_leader);

    // An ordinary command would be sent to the successor after the partition.
    cluster.isolate(id);
    let (late, ()) = tokio::join!(old.apply(100), async {
        assert_eq!(other.apply(1).await, Ok(1));
        cluster.heal();
    });
    late.unwrap_err();

    with_timeout(leadership.lost()).await;
    assert_eq!(old.apply(100).await, not_leader);
    assert_eq!(old.read(|count| count.0).await, Ok(1));
    assert!(old.watch_cluster().borrow().term > term);
}

#[tokio::test]
async fn a_node_that_leads_again_rejects_the_commands_of_its_old_term() {
    let (mut cluster, nodes) = start_counter_cluster(1).await;
    let old = nodes[0].leadership().await.unwrap().term();
    assert_eq!(nodes[0].as_leader(old).apply(1).await, Ok(1));

    let node = cluster.start(1, CounterNode::start).await.unwrap();
    let new = node.leadership().await.unwrap().term();

    let outdated = node.as_leader(old).timeout(Duration::MAX);
    assert_eq!(outdated.apply(1).await, Err(NodeError::NotLeader(old)));
    assert_eq!(node.as_leader(new).apply(1).await, Ok(2));
}

#[tokio::test]
async fn wait_until_survives_a_burst_of_commands_and_a_snapshot_install() {
    let (cluster, nodes) = start_counter_cluster(3).await;
    let (checked, mut checks) = mpsc::unbounded_channel();
    let waits = nodes.iter().map(|node| {
        let checked = checked.clone();
        node.wait_until(move |count| {
            checked.send(()).unwrap();
            count.0 == 1000
        })
    });

    let (results, ()) = tokio::join!(join_all(waits), async {
        for _ in &nodes {
            checks.recv().await;
        }
        cluster.isolate(3);
        join_all((0..1000).map(|_| nodes[0].apply(1))).await;
        cluster.snapshot().await.unwrap();
        cluster.heal();
    });
    assert_eq!(results, [Ok(()), Ok(()), Ok(())]);
}

#[tokio::test]
async fn wait_until_fails_on_timeout_or_when_the_node_stops() {
    let (_cluster, nodes) = start_counter_cluster(1).await;
    let with_short_timeout = nodes[0].timeout(SHORT_TIMEOUT);
    let waited = with_short_timeout.wait_until(|_| false).await;
    assert!(matches!(waited, Err(NodeError::ConditionNotMet(_))));

    let node = nodes[0].clone();
    let waited = nodes[0].wait_until(move |_| {
        node.stop();
        false
    });
    assert_eq!(waited.await, Err(NodeError::Stopped(Exit::Stopped)));
}

#[tokio::test]
async fn the_change_stream_closes_when_the_node_stops() {
    let (mut cluster, nodes) = start_counter_cluster(1).await;
    let ((), changes) = nodes[0].follow(|_| ()).await.unwrap();
    nodes[0].apply(2).await.unwrap();
    nodes[0].apply(3).await.unwrap();
    cluster.stop(1).await;

    assert_eq!(
        with_timeout(changes.collect::<Vec<_>>()).await,
        [(2, 2), (3, 5)]
    );
}

#[tokio::test]
async fn the_job_queue_continues_on_the_next_leader() {
    let mut cluster = new_cluster(3);
    let queues = cluster.start_all(Replicated::<Queue>::start).await.unwrap();
    let (ran, mut runs) = mpsc::unbounded_channel();
    let run = async |job| ran.send(job).unwrap();
    let workers = queues
        .iter()
        .map(|queue| job_queue::work(queue.clone(), &run));

    let leader = cluster.leader().await.unwrap();
    let queue = node_by_id(&queues, NodeId(leader.0 % 3 + 1));
    let add = async |job: &str, due_ms| {
        let job = job.to_owned();
        queue.apply(Command::Add { job, due_ms }).await.unwrap();
        queue
            .wait_until(|queue| queue.jobs.len() == 1)
            .await
            .unwrap();
    };
    let client = async {
        add("next year", now_ms() + 365 * 86_400_000).await;
        add("first", 0).await;
        cluster.isolate(leader);
        add("second", now_ms() + 50).await;
    };
    tokio::select! {
        () = client => {}
        exits = join_all(workers) => panic!("{exits:?}"),
    }

    let mut jobs = Vec::new();
    runs.recv_many(&mut jobs, 100).await;
    jobs.dedup();
    assert_eq!(jobs, ["first", "second"]);
    cluster.heal();
    cluster.check().await.unwrap();
}
