//! The errors with which a node responds to a request.

use serde::{Deserialize, Serialize};

use crate::release::RELEASE;
use crate::wire::DecodeError;
use crate::{AppError, Never, Problem};

/// Why a request failed. A request that is described as "not applied" will never be applied.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error, Serialize, Deserialize)]
#[non_exhaustive]
pub enum RequestError<E = Never> {
    /// This node is not the leader. Not applied.
    #[error("this node does not lead{}", .leader.as_ref().map(|l| format!("; node {} at {} does", l.node, l.address)).unwrap_or_default())]
    NotLeader {
        /// The leader, if this node knows it.
        leader: Option<LeaderHint>,
    },
    /// The node has too many requests in progress. Not applied; try again soon.
    #[error("the node is busy; try again soon")]
    Busy,
    /// The disk of the leader, or of too many followers, is full. Not applied.
    #[error(
        "the disk is full, on that node or on a majority; writes are refused until there is space"
    )]
    DiskFull,
    /// The cluster has reached the leader's storage quota. Commands that add data are rejected
    /// until some data is deleted. The command was not applied.
    #[error("the data has reached its size limit: delete keys, or raise the limit of every node")]
    StateFull,
    /// The node has not joined a cluster yet. The problem says what the node is waiting for. The
    /// request was not applied.
    #[error("this node has not joined a cluster yet: {0}")]
    NotFormed(Box<Problem>),
    /// The node lost its leadership or is stopping. The command may have been applied, or may still
    /// be.
    #[error("the leader changed during the request; it may have been applied, or may still be")]
    Unknown,
    /// A leader change interrupted the read. Try again.
    #[error("the read could not be confirmed; ask again")]
    ReadFailed,
    /// The request is not valid. Not applied, and a retry does not help.
    #[error("{0}")]
    Invalid(String),
    /// The request is not possible at the moment and was not applied. It may work soon.
    #[error("{0}")]
    NotNow(Box<Problem>),
    /// The request, or a part of it, exceeds a size limit. Not applied.
    #[error("{what} is {bytes} bytes; at most {max} are allowed")]
    TooLarge {
        /// The part that is too large.
        what: String,
        /// The size of that part, in bytes.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
    /// The client has not authenticated, or its token has expired. The request was not applied.
    #[error("log in with a certificate or a token")]
    Unauthenticated,
    /// The node has no role-based access control, and does not serve this user. The request was not
    /// applied.
    #[error("unknown user {0}")]
    UnknownUser(String),
    /// An error that is specific to the service, such as the key-value store. The request was not
    /// applied, and an immediate retry does not help.
    #[error(transparent)]
    App(E),
    /// The request conflicts with the state of a node or of the cluster. Not applied, and a retry
    /// does not help until an operator has acted.
    #[error("{0}")]
    Conflict(Box<Problem>),
}

impl<E: AppError> RequestError<E> {
    /// Whether access control rejected the request. A follower may reject a valid request because
    /// it has not yet learned of a new token or permission.
    pub fn is_denial(&self) -> bool {
        match self {
            Self::Unauthenticated | Self::UnknownUser(_) => true,
            Self::App(error) => error.is_denial(),
            _ => false,
        }
    }

    /// Whether the client has no access at all, because it is unauthenticated or its user is
    /// unknown.
    pub fn is_authentication_failure(&self) -> bool {
        match self {
            Self::Unauthenticated | Self::UnknownUser(_) => true,
            Self::App(error) => error.is_authentication_failure(),
            _ => false,
        }
    }
}

/// Returns the first `chars_max` characters of a text that an error quotes, and `...` if it has
/// more.
#[must_use]
pub fn shorten_quotation(text: &str, chars_max: usize) -> String {
    let mut chars = text.chars();
    let mut shortened: String = chars.by_ref().take(chars_max).collect();
    if chars.next().is_some() {
        shortened.push_str("...");
    }
    shortened
}

/// The error for a request that the node cannot decode.
#[must_use]
pub fn undecodable_request_error<E: AppError>(error: DecodeError) -> RequestError<E> {
    match error {
        DecodeError::OtherProtocol { why } => RequestError::Invalid(why.to_owned()),
        DecodeError::NewerCommand { .. } => {
            RequestError::Invalid(format!("{error}; upgrade every node first"))
        }
        error => RequestError::Invalid(format!(
            "cannot decode the request: {error}; if the client is newer than release {RELEASE}, upgrade every node first"
        )),
    }
}

/// The leader and its address.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LeaderHint {
    /// The id of the leader.
    pub node: u64,
    /// The address of the leader.
    pub address: String,
}

/// Checks that a part of a request, which `what` names, has at most `max` bytes.
///
/// # Errors
/// [`RequestError::TooLarge`].
pub fn check_size_limit<E>(what: &str, bytes: usize, max: usize) -> Result<(), RequestError<E>> {
    if bytes <= max {
        return Ok(());
    }
    Err(RequestError::TooLarge {
        what: what.to_owned(),
        bytes: bytes as u64,
        max: max as u64,
    })
}
