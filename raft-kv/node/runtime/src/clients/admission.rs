//! Admission of requests. Checks them before they reach the node loop, so that the loop and all
//! replicas only see valid requests within the limits.

use bytes::Bytes;
use raft_core::Index;
use raft_node_protocol::access::Caller;
use raft_node_protocol::release::{FormatVersions, VersionGap};
use raft_node_protocol::{
    Admin, Header, ProblemKind, Protocol, Request, RequestError, at_most, unreadable_request, wire,
};
use raft_node_replica::Freshness;

use super::backup::BackupRequest;
use crate::config::COMMAND_BYTES_MAX;
use crate::service::{Admit, AdmitError};

/// What a read counts while it waits until this node has applied an entry. This limits how many
/// reads wait, in total and for each user.
const WAITING_READ_BYTES: usize = 4 << 10;

/// Limit on the memory for the status of a node, which names all members and problems.
const STATUS_BYTES: usize = 4 << 10;

/// A valid request.
pub enum Admitted<A: Admit> {
    Write(Bytes),
    Read {
        request: A::Read,
        freshness: Freshness,
        min_applied: Index,
        /// About how much memory the decoded request takes, in bytes. 0 for a small one.
        bytes: usize,
    },
    /// A read that returns nothing.
    Confirm {
        freshness: Freshness,
        min_applied: Index,
    },
    /// The metrics count it at once, because a stream has no final response.
    OpenStream(A::Stream),
    /// A request about an open stream.
    Stream(A::Stream),
    Status,
    Admin(Admin),
    Backup(BackupRequest),
}

impl<A: Admit> Admitted<A> {
    /// A small read that waits until this node has applied the entry `min_applied`.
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
    pub fn extra_bytes(&self) -> usize {
        match self {
            Self::Read {
                bytes, min_applied, ..
            } => waiting_bytes(*min_applied).max(*bytes),
            Self::Confirm { min_applied, .. } => waiting_bytes(*min_applied),
            Self::Status => STATUS_BYTES,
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

fn waiting_bytes(min_applied: Index) -> usize {
    if min_applied > Index::ZERO {
        WAITING_READ_BYTES
    } else {
        0
    }
}

/// Decodes a request.
pub fn decode<P: Protocol>(body: &Bytes) -> Result<Request<P>, RequestError<P::Error>> {
    wire::decode_request(body.clone()).map_err(unreadable_request)
}

/// What the admission of a request depends on, besides the request.
pub struct Admission<'a, A: Admit> {
    /// Who sends it.
    pub caller: &'a Caller,
    /// The rules that this node knows.
    pub rules: &'a A,
    /// The node after the last round of its loop.
    pub observed: Observed,
}

/// The state of a node that admission and responses use. It is from the last round of the node's
/// loop, so that connections need not ask the loop.
#[derive(Clone, Copy, Debug)]
pub struct Observed {
    pub header: Header,
    pub versions: FormatVersions,
    /// Whether the node leads and has applied an entry of its term. Then it knows all rights in
    /// force.
    pub leads: bool,
    /// Whether the node hears a leader. If not, it may not know yet which rights were taken away.
    pub hears_leader: bool,
    /// Whether the node has once applied everything that was committed, since its start. If not,
    /// its rules may be from long ago, and open although access is closed. Always true without
    /// certificates, and true after the replay if the node has never known any user.
    pub has_caught_up: bool,
}

impl<A: Admit> Admission<'_, A> {
    /// Checks a request. `encoded` is the command in it, if there is one.
    pub fn admit(
        &self,
        encoded: Bytes,
        request: Request<A::Protocol>,
    ) -> Result<Admitted<A>, AdmitError<A>> {
        // First, so that a user without the right learns nothing from other errors.
        self.authorize(&request)?;

        match request {
            Request::Write(command) => {
                self.check_encoded(&encoded)?;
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
            Request::Backup { id, offset, here } => {
                Ok(Admitted::Backup(BackupRequest { id, offset, here }))
            }
        }
    }

    /// Checks whether the user may send a request.
    pub fn authorize(&self, request: &Request<A::Protocol>) -> Result<(), AdmitError<A>> {
        // The replicas check the rights of the user that the command names.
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
    fn check_encoded(&self, command: &Bytes) -> Result<(), AdmitError<A>> {
        let header = wire::command_header(command).map_err(unreadable_request)?;
        let needed = FormatVersions {
            cluster: header.cluster_version,
            toolkit: header.format,
        };

        // A command of a later version would stop every node that applies it, so it must not reach
        // the log.
        if let Some(VersionGap {
            name,
            present,
            wanted,
        }) = self.observed.versions.gap_to(needed)
        {
            // A new leader may still have to apply the upgrade, so the client tries again.
            let problem = ProblemKind::NeedsUpgrade.with_text(format!(
                "the command needs {name} {wanted}, but version {present} is in force; upgrade every node first"
            ));
            return Err(RequestError::NotNow(problem.into()));
        }

        at_most("the request", command.len(), COMMAND_BYTES_MAX)
    }
}
