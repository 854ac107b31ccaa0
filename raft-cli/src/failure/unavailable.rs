//! Chooses the hint for an unavailable cluster, from the state that each endpoint has reported.

use std::borrow::Cow;

use raft_kv_client::api::RequestError;
use raft_kv_client::{Cause, EndpointState, Failure as ClientFailure};
use raft_kv_command_line::advice;

use super::client_errors::AUTHENTICATION_HINT;
use super::{Exit, Failure};

/// The hint for a cluster that has not finished its bootstrap.
pub(crate) const BOOTSTRAP_HINT: &str = "start all nodes in the --cluster list, with the same list on each; if the cluster already runs, name one of its members with --endpoints";

/// The hint for nodes whose disks are full.
pub(crate) const FULL_DISK_HINT: &str = "free space on the disks that `raft-cli status` names, but delete nothing in a data directory; the cluster then continues by itself";

/// The hint for endpoints that now belong to a different cluster.
const OTHER_CLUSTER_HINT: &str =
    "if the cluster was restored from a backup, start raft-cli again to use the new one";

/// The hint for endpoints of two clusters.
const TWO_CLUSTERS_HINT: &str = "name only members of one cluster in --endpoints (or RAFT_ENDPOINTS), and start raft-cli again; `raft-cli status` shows which addresses belong together";

/// The hint for endpoints that lead from a copy to its original.
pub(crate) const COPIED_NODE_HINT: &str = "name only members of the original cluster in --endpoints (or RAFT_ENDPOINTS); to use the copy, make it a new cluster: see \"Rehearse on a copy\" in docs/operations/backups.md";

/// The hint for an endpoint whose node is away from its member address.
const POSSIBLE_COPY_HINT: &str = "if the node is no copy, add another member to --endpoints (or RAFT_ENDPOINTS); `raft-cli status` lists them";

/// The hint for a TLS mismatch: only one side uses TLS, or one side rejects the other's
/// certificate.
const TLS_HINT: &str = "if the cluster uses TLS, give --tls-dir or RAFT_TLS_DIR with the certificate of one of its users; if not, leave them out";

impl Failure {
    /// Creates the failure for a cluster that did not respond in time, and changed nothing. The
    /// hint depends on the states of the endpoints.
    pub(crate) fn unavailable(failure: &ClientFailure) -> Failure {
        let with_hint = |exit, hint| Failure::new(exit, failure.to_string()).hint(hint);
        match &failure.cause {
            Cause::Rejected(error @ RequestError::Unauthenticated) => {
                return Failure::rejected(error);
            }
            // Exit as `status` does after a split brain, because a retry does not help.
            Cause::TwoClusters { .. } => return with_hint(Exit::Unhealthy, TWO_CLUSTERS_HINT),
            Cause::CopiedNode { .. } => return with_hint(Exit::Unhealthy, COPIED_NODE_HINT),
            Cause::PossibleCopy { .. } => return with_hint(Exit::Unavailable, POSSIBLE_COPY_HINT),
            _ => {}
        }

        let any_endpoint = |predicate: fn(&EndpointState) -> bool| {
            let mut states = failure.endpoints.iter().map(|report| &report.state);
            states.any(predicate)
        };

        let advice = advice_for_rejections(failure, any_endpoint(knows_leader));
        let hint = if failure.cause == Cause::OtherCluster {
            Some(OTHER_CLUSTER_HINT)
        } else if !matches!(failure.cause, Cause::Deadline | Cause::Refusing) {
            // Give no hint for other causes, which the states of the endpoints do not explain.
            None
        } else if any_endpoint(is_disk_full) {
            // Report a full disk before other problems, because waiting does not help against it.
            Some(FULL_DISK_HINT)
        } else if advice.is_some() {
            advice.as_deref()
        } else if any_endpoint(is_bootstrapping) && !any_endpoint(knows_leader) {
            // No node knows a leader, so the whole cluster awaits its bootstrap, not only one node.
            Some(BOOTSTRAP_HINT)
        } else if any_endpoint(knows_leader) && any_endpoint(has_tls_mismatch) {
            Some(TLS_HINT)
        } else if any_endpoint(knows_leader) {
            Some(
                "there is a leader, but it did not answer in time; try again, use a longer --timeout, or check with `raft-cli status` that a quorum is running, and that no data file is corrupt",
            )
        } else if any_endpoint(rejects_temporarily) && !any_endpoint(lacks_leader) {
            // Do not suggest a recovery: only nodes that reject requests have responded, so the
            // quorum may be intact.
            Some(
                "name another member in --endpoints, or start those that are down; `raft-cli status` lists them",
            )
        } else if any_endpoint(has_responded) {
            Some(
                "start enough members for a quorum and check their network, see `raft-cli status`, which also reports corrupt files; if the quorum is lost permanently, see `raft-kv recover --help`",
            )
        } else {
            let states = failure.endpoints.iter().map(|report| &report.state);
            Some(no_response_hint(states))
        };

        Failure {
            hint: hint.map(|hint| Cow::Owned(hint.to_owned())),
            ..Failure::new(Exit::Unavailable, failure.to_string())
        }
    }
}

/// Returns the advice for the first rejection by an endpoint that has any advice.
fn advice_for_rejections(failure: &ClientFailure, has_leader: bool) -> Option<String> {
    failure.endpoints.iter().find_map(|report| {
        let problem = match &report.state {
            EndpointState::Error(RequestError::NotNow(problem)) => problem,
            EndpointState::Error(RequestError::NotFormed(problem)) if !has_leader => problem,
            _ => return None,
        };
        advice::STORE.advice(&problem.kind)
    })
}

/// Whether this endpoint knows a leader.
fn knows_leader(state: &EndpointState) -> bool {
    matches!(
        state,
        EndpointState::Leads | EndpointState::Follows(Some(_))
    )
}

fn lacks_leader(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Follows(None))
}

fn is_bootstrapping(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Error(RequestError::NotFormed(_)))
}

fn is_disk_full(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Error(RequestError::DiskFull))
}

fn rejects_temporarily(state: &EndpointState) -> bool {
    matches!(state, EndpointState::Error(RequestError::NotNow(_)))
}

fn has_tls_mismatch(state: &EndpointState) -> bool {
    matches!(state, EndpointState::TlsMismatch(_))
}

/// Whether the endpoint has responded with information about the cluster.
fn has_responded(state: &EndpointState) -> bool {
    !matches!(
        state,
        EndpointState::Unreachable(_)
            | EndpointState::TlsMismatch(_)
            | EndpointState::Unidentified(_)
            | EndpointState::Connecting
            | EndpointState::NotAsked
            | EndpointState::Silent
            | EndpointState::OtherCluster
    )
}

/// Whether this endpoint has rejected the credentials of the client.
pub(crate) fn rejects_credentials(state: &EndpointState) -> bool {
    matches!(
        state,
        EndpointState::Unidentified(_) | EndpointState::Error(RequestError::Unauthenticated)
    )
}

/// Returns the hint for the case that no endpoint has responded, based on how the connection
/// attempts ended.
pub(crate) fn no_response_hint<'a>(
    states: impl Iterator<Item = &'a EndpointState>,
) -> &'static str {
    let mut is_silent = false;
    let mut is_connecting = false;
    let mut is_unauthenticated = false;
    let mut has_tls_problem = false;
    let mut is_other_cluster = false;

    for state in states {
        match state {
            state if rejects_credentials(state) => is_unauthenticated = true,
            EndpointState::TlsMismatch(_) => has_tls_problem = true,
            EndpointState::OtherCluster => is_other_cluster = true,
            EndpointState::Silent => is_silent = true,
            EndpointState::Connecting => is_connecting = true,
            _ => {}
        }
    }

    // Choose the hint for the most specific reason that any endpoint has shown.
    if is_other_cluster {
        OTHER_CLUSTER_HINT
    } else if is_unauthenticated {
        AUTHENTICATION_HINT
    } else if has_tls_problem {
        TLS_HINT
    } else if is_silent {
        "the process there may be paused, overloaded or another program; see its log; if it is far away, use a longer --timeout"
    } else if is_connecting {
        "no node answered in time; check --endpoints (or RAFT_ENDPOINTS), or use a longer --timeout"
    } else {
        "check that the cluster is running there, or choose other addresses with --endpoints or RAFT_ENDPOINTS; after `raft-cli init`, give --tls-dir certs/admin instead"
    }
}

#[cfg(test)]
mod tests {
    use raft_kv_client::api::ProblemKind;
    use raft_kv_client::{EndpointReport, WriteError};

    use super::*;

    #[test]
    fn unavailable_hint_depends_on_the_endpoint_states() {
        let cases = [
            (EndpointState::Leads, "use a longer --timeout"),
            (
                EndpointState::Error(RequestError::DiskFull),
                "free space on the disks",
            ),
            (
                EndpointState::Error(RequestError::NotFormed("".into())),
                "start all nodes in the --cluster list",
            ),
            (EndpointState::Follows(None), "start enough members"),
            (
                EndpointState::Unreachable(String::new()),
                "check that the cluster is running there",
            ),
            // The word "token" in the error text does not affect the hint.
            (
                EndpointState::TlsMismatch("not the certificate of token-1".into()),
                "if the cluster uses TLS",
            ),
            (
                EndpointState::Unidentified(String::new()),
                "add --token-file",
            ),
            (EndpointState::OtherCluster, "restored from a backup"),
            (EndpointState::Silent, "may be paused"),
            (EndpointState::Connecting, "no node answered in time"),
        ];

        for (state, hint) in cases {
            let endpoints = [EndpointState::Unreachable(String::new()), state]
                .into_iter()
                .map(|state| EndpointReport {
                    address: "a:1".to_owned(),
                    state,
                })
                .collect();
            let failure = ClientFailure {
                cause: Cause::Deadline,
                endpoints,
            };

            let failure = Failure::from(WriteError::NotApplied(failure));
            assert!(failure.hint.as_ref().unwrap().contains(hint), "{failure:?}");
        }
    }

    #[test]
    fn a_stale_read_at_a_removed_node_gets_no_advice_to_recover() {
        let removed = EndpointState::Error(RequestError::NotNow("removed".into()));
        let endpoints = [removed, EndpointState::NotAsked].map(|state| EndpointReport {
            address: "a:1".to_owned(),
            state,
        });

        let failure = Failure::unavailable(&ClientFailure {
            cause: Cause::Deadline,
            endpoints: endpoints.into(),
        });
        assert!(failure.hint.unwrap().contains("name another member"));
    }

    #[test]
    fn specific_rejection_overrides_the_generic_unavailable_hint() {
        let hint = |states: [EndpointState; 2]| {
            let endpoints = states.map(|state| EndpointReport {
                address: "a:1".to_owned(),
                state,
            });
            let failure = ClientFailure {
                cause: Cause::Deadline,
                endpoints: endpoints.into(),
            };
            Failure::unavailable(&failure).hint.unwrap()
        };
        let problem = |kind: ProblemKind| Box::new(kind.with_text(""));

        let tls = EndpointState::TlsMismatch(String::new());
        assert_eq!(hint([EndpointState::Leads, tls]), TLS_HINT);

        let lost = RequestError::NotNow(problem(ProblemKind::EntryNeedsLostValue));
        let states = [EndpointState::Leads, EndpointState::Error(lost)];
        assert!(hint(states).contains("`raft-kv recover`"));

        let differs = RequestError::NotFormed(problem(ProblemKind::InitialMembersDiffer));
        let states = [EndpointState::Silent, EndpointState::Error(differs)];
        assert_eq!(hint(states), "check --cluster");
    }
}
