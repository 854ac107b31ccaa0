//! Asks the endpoints, and every member that they name, for their status.

use std::collections::BTreeSet;
use std::time::Duration;

use raft_node_protocol::{Header, LeaderHint, MemberStatus, Never, NodeStatus, Protocol, Reply};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::merge::{StatusResponse, merge_responses};
use super::{
    Member, Overview, is_duplicate_process, is_same_incarnation, is_sole_voter, started_members,
    voter_ids,
};
use crate::Client;
use crate::connector::LOAD_BALANCER_ATTEMPTS;
use crate::failure::{Cause, EndpointState, Failure};
use crate::machine::{Extension, RequestOutcome, Submission};

/// The maximum number of addresses that one overview queries.
const QUERIED_ADDRESSES_MAX: usize = 64;

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Asks the node at `address` for its status, without retries.
    ///
    /// # Errors
    /// The state of the endpoint, if it did not respond.
    pub async fn status(&self, address: &str) -> Result<NodeStatus, EndpointState<P::Error>> {
        let (_, status) = self.status_with_header(address).await?;
        Ok(status)
    }

    /// Like [`status`](Self::status), with the header of the response.
    pub async fn status_with_header(
        &self,
        address: &str,
    ) -> Result<(Header, NodeStatus), EndpointState<P::Error>> {
        match self
            .submit(Submission::Status {
                address: address.to_owned(),
            })
            .await
        {
            RequestOutcome::Replied {
                header,
                reply: Reply::Status(status),
            } => Ok((header, *status)),
            RequestOutcome::NotApplied(Failure {
                cause: Cause::Endpoint(state),
                ..
            }) => Err(state),
            // The node was not asked, for example because the client is closed.
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => {
                Err(EndpointState::Lost(failure.cause.to_string()))
            }
            RequestOutcome::Replied { .. } => {
                Err(EndpointState::Lost(Cause::<Never>::Protocol.to_string()))
            }
        }
    }

    /// Collects the status of all endpoints, and of every member that a status names. Returns by
    /// the client's deadline, with the statuses that have arrived by then.
    pub async fn overview(&self) -> Overview<P::Error> {
        let client = self.until(self.deadline());
        let mut overview = client.overview_with_own_status(None).await;

        let is_unreachable =
            |member: &Member<P::Error>| matches!(member.status, Err(EndpointState::Unreachable(_)));
        for _ in 1..LOAD_BALANCER_ATTEMPTS {
            if !overview.members.iter().all(is_unreachable) {
                break;
            }
            // Keep the earlier errors unless a node responds: this attempt may have run out of
            // time.
            let retried = client.overview_with_own_status(None).await;
            if retried.statuses().next().is_some() {
                overview = retried;
            }
        }
        overview
    }

    /// Like [`overview`](Self::overview), but waits only for `timeout` if the missing nodes seem to
    /// be down. If no node responds in time, or one is missing that the others consider alive, it
    /// asks again with growing timeouts, until the client's deadline.
    pub async fn overview_of_live_nodes(&self, timeout: Duration) -> Overview<P::Error> {
        let deadline = self.deadline();
        let started = Instant::now();
        let mut asked_at = started;
        let mut was_slow = false;
        let mut overview = self.until(deadline.min(started + timeout)).overview().await;

        loop {
            let now = Instant::now();
            // More time does not help after a quick failure, such as a refused connection. But
            // connecting has a timeout of its own: it may be somewhat shorter than `timeout`, or
            // outlast one attempt and end the next one early.
            let is_slow = now >= asked_at + timeout / 2;
            let needs_time = (is_slow || was_slow) && overview.lacks_live_node();
            if now >= deadline || !needs_time {
                return overview;
            }

            asked_at = now;
            was_slow = is_slow;
            let next_timeout = timeout.max(now - started);
            let retried = self
                .until(deadline.min(now + next_timeout))
                .overview()
                .await;
            // An attempt that the deadline has interrupted may say less about the members.
            if Instant::now() < deadline || retried.statuses().count() > overview.statuses().count()
            {
                overview = retried;
            }
        }
    }

    /// Like [`overview`](Self::overview), but a node can pass its own address and status in `own`,
    /// so that it need not query itself.
    pub async fn overview_with_own_status(
        &self,
        own: Option<(String, NodeStatus)>,
    ) -> Overview<P::Error> {
        // All status requests share one deadline.
        let client = self.until(self.deadline());
        let mut visited = BTreeSet::new();
        let mut requests = JoinSet::new();
        let mut responses: Vec<StatusResponse<P::Error>> = Vec::new();
        let mut to_ask: Vec<String> = client.known_addresses();

        if let Some((address, status)) = own {
            visited.insert(address.clone());
            let others = started_members(&status).filter(|m| !is_same_incarnation(m, &status));
            to_ask.extend(others.map(|member| member.address.clone()));
            responses.push((address, Ok(status)));
        }

        loop {
            for address in to_ask.drain(..) {
                // Query each address once, and limit their number, because a status can name any
                // address.
                if visited.len() < QUERIED_ADDRESSES_MAX && visited.insert(address.clone()) {
                    let client = client.clone();
                    requests.spawn(async move {
                        let status = client.status(&address).await;
                        (address, status)
                    });
                }
            }

            let Some(joined) = requests.join_next().await else {
                break;
            };
            let Ok((address, status)) = joined else {
                continue;
            };

            // After the first status, retry the unreachable addresses: this node may forward to
            // them.
            if status.is_ok() && responses.iter().all(|(_, earlier)| earlier.is_err()) {
                let is_unreachable = |(_, earlier): &mut StatusResponse<P::Error>| {
                    matches!(earlier, Err(EndpointState::Unreachable(_)))
                };
                for (address, _) in responses.extract_if(.., is_unreachable) {
                    visited.remove(&address);
                    to_ask.push(address);
                }
            }

            if let Ok(status) = &status {
                let earlier_statuses = || responses.iter().filter_map(|(_, s)| s.as_ref().ok());
                // A member that has responded at one address is not asked at another. But a
                // different node that responds with the member's id does not count.
                let has_responded = |m: &&MemberStatus| {
                    is_listed_member(status, m, status)
                        || earlier_statuses().any(|other| is_listed_member(other, m, status))
                };
                let others = started_members(status).filter(|m| !has_responded(m));
                to_ask.extend(others.map(|member| member.address.clone()));
            }
            responses.push((address, status));
        }

        Overview {
            members: merge_responses(responses),
        }
    }

    /// Finds the leader and its address. None if there is none, or if the endpoints lead to two
    /// clusters.
    pub async fn leader(&self) -> Option<LeaderHint> {
        let client = self.until(self.deadline());
        client.choose_cluster().await.ok()?;
        let overview = client.overview().await;
        let status = overview.leader()?;
        let member = overview
            .members
            .iter()
            .find(|member| member.status.as_ref().is_ok_and(|s| s == status))?;

        // Prefer the address in the membership. The address that this client used may only work
        // locally.
        let address = status
            .members
            .iter()
            .find(|known| known.id == status.id)
            .map_or_else(|| member.address.clone(), |known| known.address.clone());
        Some(LeaderHint {
            node: status.id,
            address,
        })
    }
}

/// Whether `node` is the member that the status `listed_by` lists, and not its copy from before the
/// cluster grew.
pub(super) fn is_listed_member(
    node: &NodeStatus,
    member: &MemberStatus,
    listed_by: &NodeStatus,
) -> bool {
    let may_be_copy = is_sole_voter(node) && !voter_ids(listed_by).eq([node.id]);
    is_same_incarnation(member, node) && !may_be_copy && !is_duplicate_process(node)
}
