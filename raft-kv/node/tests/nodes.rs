//! Shared test helpers: a replicated counter, and functions that wait with a timeout.

use std::panic::Location;
use std::time::Duration;

use raft_node::testing::Cluster;
use raft_node::{Comparison, NodeControl, NodeId, Replicated, State};
use tokio::time::{sleep, timeout};
use xtask_fixtures::free_ports;

/// The timeout for events that must happen. Only a hanging test reaches it, even on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of a request that must fail. After a stall of two seconds, the caller still has time
/// to learn the reason.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Awaits a future, and panics if it takes longer than [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn soon<T>(what: impl IntoFuture<Output = T>) -> impl Future<Output = T> {
    let place = Location::caller();
    let limited = timeout(WAIT_TIMEOUT, what);
    async move { (limited.await).unwrap_or_else(|_| panic!("timed out waiting at {place}")) }
}

/// Polls `find` until it returns `Some`, and panics after [`WAIT_TIMEOUT`].
#[track_caller]
pub(crate) fn found<T>(mut find: impl AsyncFnMut() -> Option<T>) -> impl Future<Output = T> {
    soon(async move {
        loop {
            match find().await {
                Some(found) => return found,
                None => sleep(Duration::from_millis(10)).await,
            }
        }
    })
}

/// Repeats a divergence check until it covers all members. On a busy machine, a member may respond
/// too late.
pub(crate) async fn full_comparison(node: &NodeControl) -> Comparison {
    found(async || {
        let compared = node.compare_states().await.ok();
        compared.filter(|compared| compared.not_compared == 0)
    })
    .await
}

/// Waits until a divergence check fails for `reason`, and not because a member responds too late.
pub(crate) async fn comparison_fails(node: &NodeControl, reason: &str) {
    found(async || match node.compare_states().await {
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

pub(crate) type Count = Replicated<Counter>;

/// A running cluster of counters.
pub(crate) async fn counters(size: u64) -> (Cluster, Vec<Count>) {
    // The nodes of all tests share the limits of this process.
    xtask_process::raise_soft_limits();

    let mut cluster = Cluster::new(size);
    let nodes = cluster.start_all(Count::start).await.unwrap();
    (cluster, nodes)
}

/// The handle of the node with this id.
pub(crate) fn of<H>(nodes: &[H], id: NodeId) -> &H {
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
