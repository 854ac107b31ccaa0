//! Nodes that respond, but reject all requests, for example because they were removed. The client
//! avoids such a node for a while, and reports its reason if no other node serves.

use std::time::Duration;

use raft_node_protocol::{NodeStatus, ProblemKind, Protocol, Request, RequestError};

use super::backoff::with_jitter;
use super::cluster_choice::Choice;
use super::endpoint::{EndpointIndex, UNAVAILABILITY_MEMORY};
use super::{Attempt, AttemptPurpose, Extension, Machine, RequestKey, Time};

/// The longest pause after a full node has turned the client away.
const FULL_NODE_WAIT: Duration = Duration::from_secs(4);

impl<P: Protocol, X: Extension<P>> Machine<P, X> {
    /// Remembers an error with which a node says that it cannot serve requests now.
    pub(super) fn record_unavailability(
        &mut self,
        index: EndpointIndex,
        error: &RequestError<P::Error>,
    ) {
        if matches!(error, RequestError::NotNow(_))
            && let Some(endpoint) = self.endpoints.get_mut(index)
        {
            endpoint.unavailability = Some((self.now, error.clone()));
        }
    }

    /// Retries a request that a full node has refused after some seconds. Others are not delayed,
    /// because the node may still serve them.
    pub(super) fn wait_for_room(&mut self, now: Time, key: RequestKey) {
        let wait = with_jitter(FULL_NODE_WAIT, &mut self.rng);
        self.retry_at(key, now + wait);
    }

    /// Waits for seconds if a full node has closed the connection, so that a crowd leaves it to the clients that it serves.
    pub(super) fn back_off_if_full(
        &mut self,
        index: EndpointIndex,
        error: &RequestError<P::Error>,
    ) {
        if !is_full(error) {
            return;
        }

        if let Some(endpoint) = self.endpoints.get_mut(index) {
            endpoint.reconnects = u8::MAX;
        }
        if self.leader.is_none_or(|leader| leader.endpoint == index) {
            self.turned_away_until = self.now + with_jitter(FULL_NODE_WAIT, &mut self.rng);
        }
    }

    /// Sends an empty read to a node that has problems and knows no leader, while the client knows
    /// none either. Requests for the leader never go to that node, so the client would report a lost
    /// quorum even if the node has only been removed.
    pub(super) fn ask_for_reason(&mut self, now: Time, index: EndpointIndex, status: &NodeStatus) {
        let has_only_asked_for_statuses = matches!(self.choice, Choice::NotBegun);
        let knows_leader = self.leader.is_some() || status.leader.is_some();
        let may_be_excluded = !status.problems.is_empty() && !status.is_forming();
        if has_only_asked_for_statuses || knows_leader || !may_be_excluded {
            return;
        }

        if let Some(endpoint) = self.endpoints.get_mut(index)
            && let Some(connection) = endpoint.connection()
            && now >= endpoint.ask_for_reason_at
        {
            // Ask again before the client forgets the reason.
            endpoint.ask_for_reason_at = now + UNAVAILABILITY_MEMORY / 2;
            let attempt = Attempt {
                endpoint: index,
                connection,
                purpose: AttemptPurpose::AskForReason,
                bytes: 0,
                to_leader: false,
            };
            let request = Request::Confirm {
                stale: false,
                min_applied: 0,
            };
            self.start_attempt(now, attempt, request);
        }
    }
}

/// Whether a node has no room for this client.
pub(super) fn is_full<E>(error: &RequestError<E>) -> bool {
    use ProblemKind::{TooManyConnections, TooManyUserConnections};

    matches!(error, RequestError::NotNow(problem)
        if matches!(problem.kind, TooManyConnections | TooManyUserConnections))
}
