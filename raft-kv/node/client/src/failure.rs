//! Why a request failed, and the state of each endpoint.

use std::fmt;

use raft_node_protocol::{
    AppError, LeaderHint, Never, NodeStatus, Problem, ProblemKind, RequestError,
};

/// Why a request has no reply, and the state of each endpoint.
///
/// For writes, the enclosing error says whether the request may have been applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Failure<E: AppError = Never> {
    /// Why the request has no reply.
    pub cause: Cause<E>,
    /// All known endpoints: those that were given to the client, then those that it discovered.
    pub endpoints: Vec<EndpointReport<E>>,
}

impl<E: AppError> From<Cause<E>> for Failure<E> {
    fn from(cause: Cause<E>) -> Failure<E> {
        let endpoints = Vec::new();
        Failure { cause, endpoints }
    }
}

/// Why a request has no reply.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Cause<E: AppError = Never> {
    /// The deadline has passed.
    #[error("no answer in time")]
    Deadline,
    /// No node accepts this client, because only one side uses TLS, or because of a certificate.
    #[error("no node accepts this client")]
    Refusing,
    /// Another cluster runs at the endpoints now. Probably the old one was restored from a backup.
    /// This client cannot use it, because its sessions and revisions belong to the old cluster:
    /// create another client, and read again.
    #[error("another cluster runs at the endpoints now")]
    OtherCluster,
    /// The endpoints belong to two clusters, so this client uses neither. Create another client
    /// with the endpoints of one cluster.
    #[error(
        "the endpoints belong to two clusters: one answers at {}, and another at {}",
        addresses[0], addresses[1]
    )]
    TwoClusters {
        /// An address of each cluster.
        addresses: [Box<str>; 2],
    },
    /// The endpoints lead to a node and to a copy of it, so this client uses neither. Create
    /// another client whose endpoints do not include the copy.
    #[error(
        "two processes answer as node {node}, at {} and at {}, so one of them runs on a copy of the other's data directory",
        addresses[0], addresses[1]
    )]
    CopiedNode {
        /// The id of the node.
        node: u64,
        /// The addresses of the two processes.
        addresses: [Box<str>; 2],
    },
    /// The deadline has passed while the only node at the endpoints may be a copy, or a node that
    /// has moved. The client does not use the members that it names, unless their leader knows it.
    #[error(
        "node {node} at {endpoint} may be a copy, because it does not answer at its member address {member_address}, and is not in contact with the leader of the other members"
    )]
    PossibleCopy {
        /// The id of the node.
        node: u64,
        /// The endpoint at which the node responds.
        endpoint: Box<str>,
        /// The address of the node in its membership.
        member_address: Box<str>,
    },
    /// This client has too many open requests. The request was not sent.
    #[error("too many requests are waiting in this client; wait until some have finished")]
    Busy,
    /// A node rejected the request. A retry does not help.
    #[error("{0}")]
    Rejected(RequestError<E>),
    /// The session ended while the outcome of the request was unknown.
    #[error("the session ended before the answer came")]
    SessionExpired,
    /// The request was applied, but the cluster no longer has the reply, because it was too large.
    #[error("it was applied, but its result was lost and the cluster no longer has it")]
    Forgotten,
    /// The request was for one endpoint, which could not be reached or did not respond.
    #[error("{0}")]
    Endpoint(EndpointState<E>),
    /// The reply does not match the request.
    #[error("unexpected answer from a node; check that client and server have compatible versions")]
    Protocol,
    /// The client is closed, or its runtime has ended.
    #[error("the client is closed")]
    Closed,
}

impl<E: AppError> Cause<E> {
    /// Whether the client has found another cluster or a copy, and so has stopped for good.
    pub fn is_cluster_mismatch(&self) -> bool {
        matches!(
            self,
            Self::OtherCluster | Self::TwoClusters { .. } | Self::CopiedNode { .. }
        )
    }
}

/// The state of an endpoint, as this client knows it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct EndpointReport<E: AppError = Never> {
    /// The address of the endpoint.
    pub address: String,
    /// The last known state of the endpoint.
    pub state: EndpointState<E>,
}

/// The last known state of an endpoint, from its last response or connection attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum EndpointState<E: AppError = Never> {
    /// The client has not contacted the endpoint.
    NotAsked,
    /// The client is connecting to the endpoint.
    Connecting,
    /// No connection could be opened. Contains the reason.
    Unreachable(String),
    /// No connection could be opened, because only one side uses TLS, or because of a certificate.
    /// Contains the reason.
    TlsMismatch(String),
    /// The node refused the connection, because this client has no certificate and no valid token.
    /// Contains the reason.
    Unidentified(String),
    /// The connection was lost. Contains the reason.
    Lost(String),
    /// The node accepted a connection, but does not respond. The process may be suspended or
    /// overloaded.
    Silent,
    /// The node is not the leader. Contains the leader, if the node knows one.
    Follows(Option<LeaderHint>),
    /// The node is the leader.
    Leads,
    /// The node returned an error.
    Error(RequestError<E>),
    /// The node belongs to another cluster than the first endpoint that responded.
    OtherCluster,
    /// Another process responds as the same member, so the node probably runs on a copy of that
    /// member's data directory.
    DuplicateProcess,
}

impl<E: AppError> EndpointState<E> {
    /// Whether the node has said that it belongs to no cluster yet.
    pub(crate) fn is_forming(&self) -> bool {
        matches!(self, Self::Error(RequestError::NotFormed(_)))
    }

    /// Whether the node has said that it knows no leader.
    pub(crate) fn lacks_leader(&self) -> bool {
        matches!(
            self,
            Self::Follows(None) | Self::Error(RequestError::NotFormed(_))
        )
    }
}

impl<E: AppError> From<&NodeStatus> for EndpointState<E> {
    fn from(status: &NodeStatus) -> Self {
        if status.is_leader() {
            Self::Leads
        } else if status.is_forming() {
            Self::Error(RequestError::NotFormed(Box::new(not_formed_problem(
                status.clone(),
            ))))
        } else {
            Self::Follows(status.leader.clone())
        }
    }
}

/// Merges the problems of a node that has no cluster yet into one. The first of them says what the
/// node waits for.
fn not_formed_problem(mut status: NodeStatus) -> Problem {
    let mut kind = ProblemKind::default();
    if let Some(first) = status.problems.first_mut() {
        kind = first.kind.clone();
        // As with any rejection, the caller adds the advice for this kind.
        first.advice = None;
    }
    kind.with_text(status.problems_text())
}

impl<E: AppError> fmt::Display for EndpointState<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            EndpointState::NotAsked => f.write_str("not asked"),
            EndpointState::Connecting => f.write_str("no answer yet"),
            EndpointState::Unreachable(reason)
            | EndpointState::TlsMismatch(reason)
            | EndpointState::Unidentified(reason) => f.write_str(reason),
            EndpointState::Lost(reason) => write!(f, "connection lost: {reason}"),
            EndpointState::Silent => f.write_str("connection accepted, but no answer"),
            EndpointState::Follows(None) => f.write_str("knows no leader"),
            EndpointState::Follows(Some(leader)) => {
                write!(
                    f,
                    "says that the leader is node {} at {}",
                    leader.node, leader.address
                )
            }
            EndpointState::Leads => f.write_str("is the leader, but has not answered"),
            EndpointState::Error(error) => write!(f, "{error}"),
            EndpointState::OtherCluster => f.write_str("belongs to another cluster"),
            EndpointState::DuplicateProcess => {
                f.write_str("another process answers as the same node, so this one may be a copy")
            }
        }
    }
}

impl<E: AppError> fmt::Display for Failure<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.cause)?;
        // For these causes, the state of the endpoints does not matter.
        if matches!(
            self.cause,
            Cause::Rejected(_)
                | Cause::Endpoint(_)
                | Cause::Busy
                | Cause::Closed
                | Cause::TwoClusters { .. }
                | Cause::CopiedNode { .. }
                | Cause::PossibleCopy { .. }
        ) {
            return Ok(());
        }

        for (position, EndpointReport { address, state }) in self.endpoints.iter().enumerate() {
            let separator = if position == 0 { " (" } else { "; " };
            write!(f, "{separator}{address}: {state}")?;
        }
        if self.endpoints.is_empty() {
            Ok(())
        } else {
            f.write_str(")")
        }
    }
}

impl<E: AppError> std::error::Error for Failure<E> {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn not_formed_problem_omits_the_advice_of_the_node() {
        let problem = ProblemKind::InitialMembersDiffer.with_text("the lists differ");
        let mut advised = problem.clone();
        advised.advice = Some("compare them".into());
        let mut status = NodeStatus::default();
        status.problems.push(advised);

        assert_eq!(not_formed_problem(status), problem);
    }
}
