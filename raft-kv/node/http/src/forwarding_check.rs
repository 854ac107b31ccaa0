//! The health check of the path on which a follower forwards requests to the leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use raft_node_protocol::LeaderHint;
use raft_node_runtime::{Cached, ForwardingCheck};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::health::CheckResult;

/// How long health checks reuse the result of a connection attempt. Each attempt costs the leader a
/// TLS handshake.
const CONNECT_RESULT_CACHE_TTL: Duration = Duration::from_secs(1);
/// How long a health check waits for a connection attempt. A distant or busy leader must not delay
/// the check.
const CONNECT_RESULT_WAIT_MAX: Duration = Duration::from_millis(200);

/// Tests whether this node can connect to the leader. Connects only when a health check asks, and
/// caches the result.
pub(crate) struct CachedForwardingCheck {
    check: ForwardingCheck,
    attempt: Cached<()>,
    /// The leader that the last attempt could not reach, and why.
    last_failure: Arc<Mutex<Option<(u64, String)>>>,
}

impl CachedForwardingCheck {
    pub(crate) fn new(check: ForwardingCheck) -> Self {
        Self {
            check,
            attempt: Cached::new(CONNECT_RESULT_CACHE_TTL),
            last_failure: Arc::default(),
        }
    }

    /// Returns the result of the last finished attempt to connect to `leader`. Starts a new attempt
    /// if the cached one has expired.
    pub(crate) async fn check_leader_connection(
        &self,
        leader: &LeaderHint,
        runtime: Handle,
    ) -> CheckResult {
        let attempt = || {
            let check = self.check.clone();
            let failure = self.last_failure.clone();
            let LeaderHint { node, address } = leader.clone();
            async move {
                // Keep only the reason and omit the address, because unauthenticated clients may
                // run health checks.
                let failed = check
                    .probe_leader(&address)
                    .await
                    .err()
                    .map(|error| (node, error.reason()));
                *failure.lock().unwrap_or_else(PoisonError::into_inner) = failed;
            }
        };
        let _ = timeout(CONNECT_RESULT_WAIT_MAX, self.attempt.get(runtime, attempt)).await;

        match &*self
            .last_failure
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
        {
            Some((node, reason)) if *node == leader.node => Err(format!(
                "cannot forward requests to the leader, node {node}: {reason}"
            )),
            _ => Ok(()),
        }
    }
}
