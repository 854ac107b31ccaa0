//! Why a request failed.

use serde::{Deserialize, Serialize};

use crate::release::RELEASE;
use crate::wire::DecodeError;
use crate::{AppError, Never, Problem};

/// Why a request failed. "Not applied" means that it never will be.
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
    /// The data of the cluster takes as much space as the leader allows. Commands that add data
    /// are refused until some is deleted. The command was not applied.
    #[error("the data has reached its size limit: delete keys, or raise the limit of every node")]
    StateFull,
    /// The node has not joined a cluster yet. Says what it waits for. Not applied.
    #[error("this node has not joined a cluster yet: {0}")]
    NotFormed(Box<Problem>),
    /// The node lost its leadership or is stopping. The command may have been applied, or may still
    /// be.
    #[error("the leader changed during the request; it may have been applied, or may still be")]
    Unknown,
    /// A change of the leader interrupted the read. Try again.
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
        /// Its size in bytes.
        bytes: u64,
        /// The limit in bytes.
        max: u64,
    },
    /// The client has not proven who it is, or its token has expired. Not applied.
    #[error("log in with a certificate or a token")]
    Unauthenticated,
    /// The node has no access document, and does not serve this user. Not applied.
    #[error("unknown user {0}")]
    UnknownUser(String),
    /// An error that only the service of this protocol reports. Not applied, and a retry at once
    /// does not help.
    #[error(transparent)]
    App(E),
    /// An operator's request does not fit the state of a node or of the membership. Not applied, and a
    /// retry does not help.
    #[error("{0}")]
    Conflict(Box<Problem>),
}

impl<E: AppError> RequestError<E> {
    /// Whether access control refuses the request. A follower may do that only because it does not
    /// know a new token or right yet.
    pub fn is_denial(&self) -> bool {
        match self {
            Self::Unauthenticated | Self::UnknownUser(_) => true,
            Self::App(error) => error.is_denial(),
            _ => false,
        }
    }

    /// Whether the client may do nothing, because its user is not proven or not known.
    pub fn is_about_stranger(&self) -> bool {
        match self {
            Self::Unauthenticated | Self::UnknownUser(_) => true,
            Self::App(error) => error.is_about_stranger(),
            _ => false,
        }
    }
}

/// The error for a request that the node cannot decode.
#[must_use]
pub fn unreadable_request<E: AppError>(error: DecodeError) -> RequestError<E> {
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

/// Checks a length, in bytes.
///
/// # Errors
/// [`RequestError::TooLarge`].
pub fn at_most<E>(what: &str, bytes: usize, max: usize) -> Result<(), RequestError<E>> {
    if bytes <= max {
        return Ok(());
    }
    Err(RequestError::TooLarge {
        what: what.to_owned(),
        bytes: bytes as u64,
        max: max as u64,
    })
}
