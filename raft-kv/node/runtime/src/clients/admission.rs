//! Admission of requests. Checks them before they reach the node loop, so that the loop and all
//! replicas only see valid requests within the limits.

use bytes::Bytes;
use raft_core::Index;
use raft_node_protocol::access::Caller;
use raft_node_protocol::release::{FormatVersions, VersionGap};
use raft_node_protocol::{
    Admin, Header, ProblemKind, Protocol, Request, RequestError, check_size_limit,
    undecodable_request_error, wire,
};
use raft_node_replica::Freshness;

use super::backup::BackupRequest;
use crate::config::COMMAND_BYTES_MAX;
use crate::service::{Admit, AdmitError};

/// The memory charged to a read that waits for this node to apply an entry. The charge limits how
/// many reads can wait, in total and for each user.
const WAITING_READ_CHARGE_BYTES: usize = 4 << 10;

/// The memory charged to a status request, whose reply lists all members and problems.
const STATUS_REQUEST_CHARGE_BYTES: usize = 4 << 10;

/// A request that has passed authorization and validation.
pub enum Admitted<A: Admit> {
    Write(Bytes),
    Read {
        request: A::Read,
        freshness: Freshness,
        min_applied: Index,
        /// About how much memory the decoded request takes, in bytes. 0 for a small one.
        bytes: usize,
    },
    /// A read barrier: waits like a read, but returns no data.
    Confirm {
        freshness: Freshness,
        min_applied: Index,
    },
    /// A request that opens a stream. The metrics count it immediately, because a stream has no
    /// final response.
    OpenStream(A::Stream),
    /// A request about an open stream.
    Stream(A::Stream),
    Status,
    Admin(Admin),
    Backup(BackupRequest),
}

impl<A: Admit> Admitted<A> {
    /// Creates a small read that waits until this node has applied the entry `min_applied`.
    pub fn read(request: A::Read, freshness: Freshness, min_applied: u64) -> Self {
        Self::Read {
            request,
            freshness,
            min_applied: Index(min_applied),
            bytes: 0,
        }
    }

    /// The memory that the request takes in addition to its encoding. A large reply is counted when
    /// it exists, so that nothing is reserved while a read is confirmed.
    pub fn extra_memory_bytes(&self) -> usize {
        match self {
            Self::Read {
                bytes, min_applied, ..
            } => waiting_read_bytes(*min_applied).max(*bytes),
            Self::Confirm { min_applied, .. } => waiting_read_bytes(*min_applied),
            Self::Status => STATUS_REQUEST_CHARGE_BYTES,
            Self::Write(_)
            | Self::OpenStream(_)
            | Self::Stream(_)
            | Self::Admin(_)
            | Self::Backup(_) => 0,
        }
    }
}

fn freshness(stale: bool) -> Freshness {
    if stale {
        Freshness::Stale
    } else {
        Freshness::Linearizable
    }
}

fn waiting_read_bytes(min_applied: Index) -> usize {
    if min_applied > Index::ZERO {
        WAITING_READ_CHARGE_BYTES
    } else {
        0
    }
}

/// Decodes a request.
pub fn decode_client_request<P: Protocol>(
    body: &Bytes,
) -> Result<Request<P>, RequestError<P::Error>> {
    wire::decode_request(body.clone()).map_err(undecodable_request_error)
}

/// The context in which a request is authorized and validated.
pub struct Admission<'a, A: Admit> {
    /// The client that sent the request.
    pub caller: &'a Caller,
    /// The newest access rules that this node has applied.
    pub rules: &'a A,
    /// The node's state as of the last round of the node loop.
    pub observed: ObservedState,
}

/// A copy of the node's state for admission checks and response headers. The node loop updates it
/// after each round, so that connections need not ask the loop.
#[derive(Clone, Copy, Debug)]
pub struct ObservedState {
    pub header: Header,
    pub versions: FormatVersions,
    /// Whether the node is the leader and has applied an entry of its term. If so, it knows all
    /// current permissions.
    pub is_established_leader: bool,
    /// Whether the node is in contact with a leader. If not, it may have missed the revocation of
    /// permissions.
    pub hears_leader: bool,
    /// Whether the node has applied all committed entries at least once since its start. If not,
    /// its access rules may be outdated, and may allow everything although authentication is
    /// enabled. Always true without certificates.
    pub has_caught_up: bool,
}

impl ObservedState {
    /// Whether the node has learned of a leader, which it then announces to its clients.
    pub fn has_new_leader_since(&self, previous: &Self) -> bool {
        let knew_leader = previous.hears_leader && previous.header.term == self.header.term;
        self.hears_leader && !knew_leader
    }
}

impl<A: Admit> Admission<'_, A> {
    /// Authorizes and validates a request. For a write, `encoded` is the encoded command.
    pub fn admit(
        &self,
        encoded: Bytes,
        request: Request<A::Protocol>,
    ) -> Result<Admitted<A>, AdmitError<A>> {
        // Authorize first, so that a user without permission learns nothing from other errors.
        self.authorize(&request)?;

        match request {
            Request::Write(command) => {
                self.check_version_and_size(&encoded)?;
                self.rules.validate(&command)?;
                Ok(Admitted::Write(encoded))
            }
            Request::App(request) => A::admit(request),
            Request::Confirm { stale, min_applied } => Ok(Admitted::Confirm {
                freshness: freshness(stale),
                min_applied: Index(min_applied),
            }),
            Request::Status => Ok(Admitted::Status),
            Request::Admin(admin) => Ok(Admitted::Admin(admin)),
            Request::Backup {
                id,
                offset,
                on_this_node,
            } => Ok(Admitted::Backup(BackupRequest {
                id,
                offset,
                allow_local: on_this_node,
            })),
        }
    }

    /// Checks whether the user may send a request.
    pub fn authorize(&self, request: &Request<A::Protocol>) -> Result<(), AdmitError<A>> {
        // Reject a command that names another user, because the replicas apply it with the
        // permissions of the named user.
        if let Request::Write(command) = request
            && command.principal != self.caller.principal()
        {
            return Err(RequestError::Invalid(
                "the command names another user than the connection".into(),
            ));
        }

        self.rules.authorize(self.caller, &self.observed, request)
    }

    /// Checks the version and the size of a command.
    fn check_version_and_size(&self, command: &Bytes) -> Result<(), AdmitError<A>> {
        let header = wire::command_header(command).map_err(undecodable_request_error)?;
        let needed = FormatVersions {
            cluster: header.cluster_version,
            toolkit: header.format,
        };

        // A command of a later version would stop every node that applies it, so it must not reach
        // the log.
        if let Some(VersionGap {
            name,
            actual,
            required,
        }) = self.observed.versions.gap_to(needed)
        {
            // Return a retryable error, because a new leader may still have to apply the version
            // upgrade.
            let problem = ProblemKind::NeedsUpgrade.with_text(format!(
                "the command needs {name} {required}, but version {actual} is in force; upgrade every node first"
            ));
            return Err(RequestError::NotNow(problem.into()));
        }

        check_size_limit("the request", command.len(), COMMAND_BYTES_MAX)
    }
}
