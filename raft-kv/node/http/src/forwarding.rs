//! The health check of the path on which a follower forwards requests to the leader.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use raft_node_protocol::LeaderHint;
use raft_node_runtime::{Cached, ForwardingCheck};
use tokio::runtime::Handle;
use tokio::time::timeout;

use crate::health::Verdict;

/// For how long health checks share an attempt to connect. Each costs the leader a TLS handshake.
const FRESH: Duration = Duration::from_secs(1);
/// How long a health check waits for an attempt. A distant or busy leader must not delay it.
const WAIT_MAX: Duration = Duration::from_millis(200);

/// Connects to the leader from time to time, but only while somebody asks for the result.
pub(crate) struct Forwarding {
    check: ForwardingCheck,
    attempt: Cached<()>,
    /// The leader that the last attempt could not reach, and why.
    failure: Arc<Mutex<Option<(u64, String)>>>,
}

impl Forwarding {
    pub(crate) fn new(check: ForwardingCheck) -> Self {
        Self {
            check,
            attempt: Cached::new(FRESH),
            failure: Arc::default(),
        }
    }

    /// The result of the last attempt that has ended.
    pub(crate) async fn verdict(&self, leader: &LeaderHint, runtime: Handle) -> Verdict {
        let attempt = || {
            let check = self.check.clone();
            let failure = self.failure.clone();
            let LeaderHint { node, address } = leader.clone();
            async move {
                // Without the address, because unauthenticated clients may ask.
                let failed = check.reach(&address).await.err();
                let failed = failed.map(|error| (node, error.reason()));
                *failure.lock().unwrap_or_else(PoisonError::into_inner) = failed;
            }
        };
        let _ = timeout(WAIT_MAX, self.attempt.get(runtime, attempt)).await;

        match &*self.failure.lock().unwrap_or_else(PoisonError::into_inner) {
            Some((node, why)) if *node == leader.node => Err(format!(
                "cannot forward requests to the leader, node {node}: {why}"
            )),
            _ => Ok(()),
        }
    }
}
