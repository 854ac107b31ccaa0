//! Whether a node serves clients.

use crate::{Problem, ProblemKind};

/// Whether a node serves clients. In each state, it responds to requests for its status.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Availability {
    /// The node may lack changes that it had before its start, or that the cluster no longer sends
    /// to it. It serves no stale reads or streams, but redirects and forwards requests.
    CatchingUp,
    /// The node serves all requests.
    Serving,
    /// The node rejects all requests, so that its clients use another node.
    Excluded(Exclusion),
}

impl Availability {
    /// Why the node rejects all requests, if it does.
    #[must_use]
    pub const fn exclusion(self) -> Option<Exclusion> {
        match self {
            Self::CatchingUp | Self::Serving => None,
            Self::Excluded(exclusion) => Some(exclusion),
        }
    }
}

/// Why a node rejects all requests.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Exclusion {
    /// The node knows that it is no longer a member.
    #[error("this node was removed from the cluster")]
    Removed,
    /// A quorum agrees on other results than this node's.
    #[error("the data of this node differs from that of a majority")]
    Outvoted,
    /// The members refuse the node, because another process runs at its member's address.
    #[error("the members refuse this node as a copy, because another process runs with its id")]
    Copy,
}

impl From<Exclusion> for Problem {
    /// The reason with which the node rejects a request.
    fn from(exclusion: Exclusion) -> Self {
        let kind = match exclusion {
            Exclusion::Removed | Exclusion::Copy => ProblemKind::Other,
            Exclusion::Outvoted => ProblemKind::ReplicaDivergence,
        };
        kind.with_text(format!("{exclusion}; use another endpoint"))
    }
}
