//! Admin requests, such as membership changes, leadership transfers and scrubs, and the search for
//! the leader that serves them.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use raft_node_protocol::{
    Admin, AdminReply, AppError, Never, Protocol, Reply, RequestError, ScrubReport,
};
use tokio::time::{Instant, sleep, timeout_at};

use super::Client;
use super::failure::{Cause, EndpointReport, EndpointState, Failure};
use super::machine::{Extension, RequestOutcome, Submission};

/// The timeout for the status of one node, while the client looks for the leader. It doubles after
/// a round in which no node has responded in time, because the network latency may be high.
pub(crate) const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before the client asks all nodes again.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The time that must be left for another attempt. A rejection may have taken a millisecond, but the
/// next attempt may have to commit, or wait for a busy leader.
const ATTEMPT_TIME_MIN: Duration = Duration::from_millis(500);

/// Why an admin request failed.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdminError<E: AppError = Never> {
    /// The leader rejected the request. Nothing has changed.
    #[error("{0}")]
    Rejected(RequestError<E>),
    /// The request was not applied and never will be.
    #[error("{0}")]
    NotApplied(Failure<E>),
    /// The request may have been applied, or may still be. It is safe to repeat it.
    #[error("{0}")]
    Unknown(Failure<E>),
}

/// Prints the `Display` message, because an error that `main` returns is printed with `{:?}`.
impl<E: AppError> fmt::Debug for AdminError<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl<P: Protocol, X: Extension<P>> Client<P, X> {
    /// Sends an admin request to the leader. It is safe to repeat a request, because it changes
    /// nothing if it is already fulfilled.
    ///
    /// # Errors
    /// See [`AdminError`].
    pub async fn admin(&self, admin: Admin) -> Result<AdminReply, AdminError<P::Error>> {
        let make_submission = |address| Submission::Admin {
            address,
            admin: admin.clone(),
        };
        match self.find_leader_and_submit(&make_submission).await? {
            (_, Reply::Admin(reply)) => Ok(reply),
            _ => Err(AdminError::Unknown(Cause::Protocol.into())),
        }
    }

    /// Asks the node at `address` for the report of its last scrub, without retries. With `start`,
    /// the node starts a scrub first, unless one is in progress. Returns none if no operator has
    /// started a scrub since the node started.
    ///
    /// # Errors
    /// The state of the endpoint, if it rejected the request or did not respond.
    pub async fn scrub(
        &self,
        address: &str,
        start: bool,
    ) -> Result<Option<ScrubReport>, EndpointState<P::Error>> {
        let submission = Submission::Admin {
            address: address.to_owned(),
            admin: Admin::Scrub { start },
        };
        let cause = match self.submit(submission).await {
            RequestOutcome::Replied {
                reply: Reply::Admin(AdminReply::Scrub(report)),
                ..
            } => return Ok(report),
            RequestOutcome::Replied { .. } => Cause::Protocol,
            RequestOutcome::NotApplied(failure) | RequestOutcome::Unknown(failure) => failure.cause,
        };

        match cause {
            Cause::Endpoint(state) => Err(state),
            cause => Err(EndpointState::Lost(cause.to_string())),
        }
    }

    /// Finds the leader and sends it a request. Returns the leader's address and its reply.
    pub(super) async fn find_leader_and_submit(
        &self,
        make_submission: &(dyn Fn(String) -> Submission<P, X::Read> + Sync),
    ) -> Result<(String, Reply<P>), AdminError<P::Error>> {
        let deadline = self.deadline();
        // This also connects to all endpoints at once, so that the live ones are asked first below.
        let chosen = self.until(deadline).choose_cluster().await;
        chosen.map_err(AdminError::NotApplied)?;

        let mut reports: Vec<EndpointReport<P::Error>> = Vec::new();
        let mut leader_hint = None;
        let mut status_timeout = STATUS_TIMEOUT;

        while Instant::now() < deadline {
            // Ask the node from the last leader hint first.
            let mut to_ask: VecDeque<String> = leader_hint.take().into_iter().collect();
            to_ask.extend(self.known_addresses());
            let mut visited: Vec<String> = Vec::new();
            let mut has_response = false;
            let round_started = Instant::now();

            while let Some(address) = to_ask.pop_front() {
                // Skip nodes that were already asked, because leader hints can form a cycle.
                if visited.contains(&address) {
                    continue;
                }
                visited.push(address.clone());

                let started = Instant::now();
                // Limit the status request, so that one unresponsive node cannot use up the whole
                // time.
                let client = self.until(deadline.min(started + status_timeout));
                let state = match client.status(&address).await {
                    Ok(status) if status.is_leader() => {
                        has_response = true;
                        // Only the leader gets the request, because the others would reject it.
                        match self
                            .try_on_leader(deadline, make_submission(address.clone()))
                            .await?
                        {
                            Ok(reply) => return Ok((address, reply)),
                            Err(EndpointState::Error(error @ RequestError::NotNow(_))) => {
                                // Do not start an attempt that the deadline would interrupt: its
                                // outcome would be unknown.
                                if latest_end_of_retry(started) >= deadline {
                                    return Err(AdminError::Rejected(error));
                                }
                                // This node is the leader, so the next round asks it first.
                                leader_hint = Some(address);
                                break;
                            }
                            Err(state) => state,
                        }
                    }
                    Ok(status) => {
                        has_response = true;
                        (&status).into()
                    }
                    Err(state) => state,
                };

                if let EndpointState::Follows(Some(leader)) = &state
                    && !leader.address.is_empty()
                {
                    to_ask.push_front(leader.address.clone());
                    leader_hint = Some(leader.address.clone());
                }

                // After the deadline, keep a node's earlier report: it had no time to respond
                // again.
                let has_report = reports.iter().any(|report| report.address == address);
                if !has_report || Instant::now() < deadline {
                    reports.retain(|report| report.address != address);
                    reports.push(EndpointReport { address, state });
                }
            }

            // Double the status timeout if it was too short for all nodes, or for the hinted
            // leader.
            if (!has_response || leader_hint.is_some()) && round_started.elapsed() >= status_timeout
            {
                status_timeout *= 2;
                // Forget the hint, because that leader may have been replaced meanwhile.
                leader_hint = None;
            }

            // Fail at once if all nodes reject the user, because waiting does not help.
            if let Some(error) = denied_by_all(&reports) {
                return Err(AdminError::Rejected(error));
            }
            if self.permanent_failure().is_some() {
                break;
            }

            // The pause must not go beyond the deadline.
            let _ = timeout_at(deadline, sleep(RETRY_DELAY)).await;
        }

        Err(self.no_leader_error(reports))
    }

    /// The error after a search for the leader has failed. `reports` are the nodes' last responses.
    fn no_leader_error(&self, mut reports: Vec<EndpointReport<P::Error>>) -> AdminError<P::Error> {
        if self.are_credentials_rejected() {
            return AdminError::Rejected(RequestError::Unauthenticated);
        }

        // A status does not say why a node rejects all requests, but the machine has asked.
        for known in self.deadline_failure().endpoints {
            if matches!(known.state, EndpointState::Error(RequestError::NotNow(_)))
                && let Some(report) = reports.iter_mut().find(|r| r.address == known.address)
            {
                report.state = known.state;
            }
        }

        AdminError::NotApplied(Failure {
            cause: self.permanent_failure().unwrap_or(Cause::Deadline),
            endpoints: reports,
        })
    }

    /// Sends a request once to the presumed leader. `Ok(Err(_))` means that another attempt may
    /// succeed.
    async fn try_on_leader(
        &self,
        deadline: Instant,
        submission: Submission<P, X::Read>,
    ) -> Result<Result<Reply<P>, EndpointState<P::Error>>, AdminError<P::Error>> {
        match self.until(deadline).submit(submission).await {
            RequestOutcome::Replied { reply, .. } => Ok(Ok(reply)),
            RequestOutcome::Unknown(failure) => Err(AdminError::Unknown(failure)),
            RequestOutcome::NotApplied(failure) => match failure.cause {
                // The node has lost its leadership since it sent its status.
                Cause::Endpoint(EndpointState::Error(RequestError::NotLeader { leader })) => {
                    Ok(Err(EndpointState::Follows(leader)))
                }
                // Every other node would reject the request for the same reason.
                Cause::Endpoint(EndpointState::Error(error)) if is_final_error(&error) => {
                    Err(AdminError::Rejected(error))
                }
                Cause::Endpoint(state) => Ok(Err(state)),
                _ => Err(AdminError::NotApplied(failure)),
            },
        }
    }
}

/// Whether a retry cannot help, because the request or its user is at fault, and not the node.
fn is_final_error<E: AppError>(error: &RequestError<E>) -> bool {
    error.is_denial()
        || matches!(
            error,
            RequestError::Invalid(_) | RequestError::Conflict(_) | RequestError::TooLarge { .. }
        )
}

/// The access denial, if every node that has responded has denied this user.
fn denied_by_all<E: AppError>(reports: &[EndpointReport<E>]) -> Option<RequestError<E>> {
    let mut denial = None;
    for report in reports {
        match &report.state {
            EndpointState::Error(error) if error.is_denial() => denial = Some(error.clone()),
            EndpointState::Follows(_) | EndpointState::Leads | EndpointState::Error(_) => {
                return None;
            }
            // Ignore the other states, which say nothing about the user's permissions.
            _ => {}
        }
    }
    denial
}

/// When to expect the end of the next attempt, after a rejected one that began at `started`.
fn latest_end_of_retry(started: Instant) -> Instant {
    Instant::now() + RETRY_DELAY + ATTEMPT_TIME_MIN.max(2 * started.elapsed())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn retry_gets_time_for_a_commit_even_after_a_quick_rejection() {
        for (rejection_ms, retry_ms) in [(1, 550), (400, 850)] {
            let started = Instant::now();
            sleep(Duration::from_millis(rejection_ms)).await;

            let retry = latest_end_of_retry(started) - Instant::now();
            assert_eq!(retry, Duration::from_millis(retry_ms));
        }
    }
}
