//! A connection without a client and without a node loop, for the tests of services.

use std::sync::Arc;

use bytes::Bytes;
use raft_node_budget::Budgets;
use tokio::sync::mpsc;

use super::quota::{ConnectionQuota, Quota, SOCKET_REQUESTS_MAX};
use super::responder::{Outgoing, Outlet, Responder};
use crate::service::Service;

/// The quota and the responses of one connection.
#[derive(Debug)]
pub struct TestConnection<S: Service> {
    pub outlet: Outlet<S>,
    pub responses: mpsc::UnboundedReceiver<Outgoing<S>>,
    quota: ConnectionQuota,
}

impl<S: Service> TestConnection<S> {
    /// A connection without TLS.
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

    /// Begins a request.
    ///
    /// # Panics
    /// If the connection has too many requests in progress.
    pub fn responder(&self, request_id: u64) -> Responder<S> {
        let permit = self.quota.try_take(0).expect("the quota is not used up");
        Responder::new(request_id, self.outlet.clone(), permit, None)
    }

    /// Whether no request holds a part of the quota.
    pub fn is_free(&self) -> bool {
        self.quota.is_idle(SOCKET_REQUESTS_MAX)
    }
}

impl<S: Service> Default for TestConnection<S> {
    fn default() -> Self {
        Self::new()
    }
}
