//! Shared test helpers: a replicated counter, and functions that wait with a timeout.

use std::time::Duration;

use raft_node::testing::Cluster;
use raft_node::{DivergenceReport, NodeControl, NodeId, Replicated, State};
use xtask_testing::free_ports;

pub(crate) use xtask_testing::timeouts::{WAIT_TIMEOUT, wait_for_some, with_timeout};

/// The timeout of a request that must fail. After a stall of two seconds, the caller still has time
/// to learn the reason.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Repeats a divergence check until it covers all members. On a busy machine, a member may respond
/// too late.
pub(crate) async fn full_divergence_check(node: &NodeControl) -> DivergenceReport {
    wait_for_some(async || {
        let compared = node.compare_states().await.ok();
        compared.filter(|compared| compared.not_compared == 0)
    })
    .await
}

/// Waits until a divergence check fails for `reason`, and not because a member responds too late.
pub(crate) async fn wait_for_divergence_check_error(node: &NodeControl, reason: &str) {
    wait_for_some(async || match node.compare_states().await {
        Ok(compared) => {
            assert_ne!(compared.not_compared, 0, "{compared:?}");
            None
        }
        Err(error) => {
            println!("{error}");
            error.to_string().contains(reason).then_some(())
        }
    })
    .await;
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(crate) struct Counter(pub(crate) u64);

impl State for Counter {
    type Command = u64;
    type Output = u64;

    fn apply(&mut self, add: u64) -> u64 {
        self.0 += add;
        self.0
    }
}

pub(crate) type CounterNode = Replicated<Counter>;

/// A cluster whose nodes do not run yet, and whose requests outlast the stalls of a busy machine.
pub(crate) fn new_cluster(size: u64) -> Cluster {
    // The nodes of all tests share the limits of this process.
    xtask_process::raise_soft_limits();

    let mut cluster = Cluster::new(size);
    cluster.configure(|config| config.request_timeout = WAIT_TIMEOUT);
    cluster
}

/// A running cluster of counters.
pub(crate) async fn start_counter_cluster(size: u64) -> (Cluster, Vec<CounterNode>) {
    let mut cluster = new_cluster(size);
    let nodes = cluster.start_all(CounterNode::start).await.unwrap();
    (cluster, nodes)
}

/// The handle of the node with this id.
pub(crate) fn node_by_id<H>(nodes: &[H], id: NodeId) -> &H {
    &nodes[id.0 as usize - 1]
}

/// Gives each node a port, for a test that needs HTTP or addresses.
pub(crate) fn use_ports(cluster: &mut Cluster) {
    let addresses = free_ports::addresses(cluster.config(1).cluster.len() as u64);
    cluster.configure(|config| {
        config.transport = None;
        config.listen = addresses[&config.id].clone();
        config.cluster = addresses.clone();
    });
}
