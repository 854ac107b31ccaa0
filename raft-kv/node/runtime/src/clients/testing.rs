//! A connection without a client and without a node loop, for tests and the simulator.

use std::sync::Arc;

use bytes::Bytes;
use raft_node_protocol::Protocol;
use raft_node_protocol::budget::Budgets;
use tokio::sync::mpsc;

use super::quota::{ConnectionQuota, NodeQuota, SOCKET_REQUESTS_MAX};
use super::responder::{OutgoingResponse, Responder, ResponseSender};

/// The quota and the responses of one connection.
#[derive(Debug)]
pub struct TestConnection<P: Protocol> {
    pub response_sender: ResponseSender<P>,
    pub responses: mpsc::UnboundedReceiver<Box<OutgoingResponse<P>>>,
    quota: ConnectionQuota,
}

impl<P: Protocol> TestConnection<P> {
    /// Creates a connection without TLS, which has no user.
    pub fn new() -> Self {
        Self::for_user(Bytes::new())
    }

    pub fn for_user(user: Bytes) -> Self {
        let node_quota = Arc::new(NodeQuota::new(&Budgets::default()));
        let quota = ConnectionQuota::open(node_quota, user, SOCKET_REQUESTS_MAX);
        let (response_sender, responses) = mpsc::unbounded_channel();
        Self {
            response_sender,
            responses,
            quota,
        }
    }

    /// Starts a request, and returns its responder.
    ///
    /// # Panics
    /// If the connection has too many requests in progress.
    pub fn responder(&self, request_id: u64) -> Responder<P> {
        let permit = self.quota.try_take(0).expect("the quota is not used up");
        Responder::new(request_id, self.response_sender.clone(), permit, None)
    }

    /// Whether no request is in progress, so that the whole quota is available.
    pub fn is_idle(&self) -> bool {
        self.quota.is_idle(SOCKET_REQUESTS_MAX)
    }
}

impl<P: Protocol> Default for TestConnection<P> {
    fn default() -> Self {
        Self::new()
    }
}
