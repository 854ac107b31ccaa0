//! Nodes that respond, but reject all requests, for example because they were removed. The client
//! avoids such a node for a while, and reports its reason if no other node serves.

use raft_node_protocol::{NodeStatus, Protocol, Request, RequestError};

use super::cluster_choice::Choice;
use super::endpoint::{EndpointIndex, UNAVAILABILITY_MEMORY};
use super::{Attempt, AttemptPurpose, Extension, Machine, Time};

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
