//! A connection without a client and without a node loop, for tests and the simulator.

use std::sync::Arc;

use bytes::Bytes;
use raft_node_budget::Budgets;
use raft_node_protocol::Protocol;
use tokio::sync::mpsc;

use super::quota::{ConnectionQuota, Quota, SOCKET_REQUESTS_MAX};
use super::responder::{Outgoing, Outlet, Responder};

/// The quota and the responses of one connection.
#[derive(Debug)]
pub struct TestConnection<P: Protocol> {
    pub outlet: Outlet<P>,
    pub responses: mpsc::UnboundedReceiver<Outgoing<P>>,
    quota: ConnectionQuota,
}

impl<P: Protocol> TestConnection<P> {
    /// Creates a connection without TLS, which has no user.
    pub fn new() -> Self {
        Self::of_user(Bytes::new())
    }

    #[expect(clippy::missing_panics_doc, reason = "only if an invariant is broken")]
    pub fn of_user(user: Bytes) -> Self {
        let common = Arc::new(Quota::new(&Budgets::default(), 1));
        let quota = ConnectionQuota::open(common, user, SOCKET_REQUESTS_MAX);
        let (outlet, responses) = mpsc::unbounded_channel();
        Self {
            outlet,
            responses,
            quota: quota.expect("the first connection is allowed"),
        }
    }

    /// Starts a request, and returns its responder.
    ///
    /// # Panics
    /// If the connection has too many requests in progress.
    pub fn responder(&self, request_id: u64) -> Responder<P> {
        let permit = self.quota.try_take(0).expect("the quota is not used up");
        Responder::new(request_id, self.outlet.clone(), permit, None)
    }

    /// Whether no request is in progress, so that the whole quota is available.
    pub fn is_free(&self) -> bool {
        self.quota.is_idle(SOCKET_REQUESTS_MAX)
    }
}

impl<P: Protocol> Default for TestConnection<P> {
    fn default() -> Self {
        Self::new()
    }
}
