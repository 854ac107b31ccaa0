//! The settings of real nodes in this process, and ways to wait for them.

use std::panic::Location;
use std::path::Path;
use std::time::Duration;

use raft_node::NodeConfig;
use tokio::time::{sleep, timeout};
use xtask_fixtures::free_ports;

/// Only a test that hangs takes this long, also on a busy machine.
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The timeout of a request that must fail. After a stall of two seconds, the caller still has time
/// to learn the reason.
pub(crate) const SHORT_TIMEOUT: Duration = Duration::from_secs(3);

/// Waits for something that must happen.
#[track_caller]
pub(crate) fn soon<T>(what: impl IntoFuture<Output = T>) -> impl Future<Output = T> {
    let place = Location::caller();
    let limited = timeout(WAIT_TIMEOUT, what);
    async move { (limited.await).unwrap_or_else(|_| panic!("waited in vain at {place}")) }
}

/// Looks for something until it is there.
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

/// The settings of all nodes of a new cluster. They elect quickly, and have small files.
pub(crate) fn configs(home: &Path, count: u64) -> Vec<NodeConfig> {
    let cluster = free_ports::addresses(count);
    let config = |id: u64| {
        let mut config = NodeConfig::new(id, home.join(id.to_string()), cluster.clone());
        config.election_timeout = Duration::from_millis(500);
        config.heartbeat = Duration::from_millis(50);
        config.segment_bytes = 1 << 20;
        config
    };
    (1..=count).map(config).collect()
}
