//! The basic types: terms, indexes, the ids of nodes, clusters and entries, and the hard state.
//! Each number is a separate type, so that a term cannot be used as an index.

use core::fmt;
use core::str::FromStr;

use crate::error::ParseMemberIdError;

macro_rules! number {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
        #[cfg_attr(feature = "serde", serde(transparent))]
        pub struct $name(pub u64);

        impl $name {
            /// Zero, which no real value has.
            pub const ZERO: Self = Self(0);

            /// The next value.
            ///
            /// # Panics
            /// At 2^64 − 1. Counting never reaches it, and the core rejects such numbers from
            /// outside.
            #[must_use]
            pub const fn next(self) -> Self {
                assert!(self.0 != u64::MAX, "a counter of Raft has run out");
                Self(self.0 + 1)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.fmt(f)
            }
        }
    };
}

number!(
    /// The number of a node, chosen by the operator. A node keeps it when it loses its disk. See
    /// [`MemberId`].
    NodeId
);

impl From<NodeId> for u64 {
    fn from(id: NodeId) -> Self {
        id.0
    }
}

impl From<u64> for NodeId {
    fn from(id: u64) -> Self {
        Self(id)
    }
}

number!(
    /// A random number that is created with a data directory and stored in it. A node that lost its
    /// disk has a new incarnation, so it is a new member.
    Incarnation
);
number!(
    /// A number that rises with each start of a node, and is durable before the node starts.
    /// Responses to requests of an earlier boot are ignored.
    Boot
);
number!(
    /// A term (paper §5.1). Each has at most one leader.
    Term
);
number!(
    /// A position in the log. The first entry has index 1.
    Index
);
number!(
    /// The number of a [`PersistJob`](crate::PersistJob). The first job of a boot has number 1.
    JobId
);

impl Boot {
    /// The highest valid boot. A node that starts once a second reaches it after 136 years.
    ///
    /// Messages with a later boot are rejected.
    pub const MAX: Self = Self(1 << 32);
}

impl Index {
    /// The previous index, saturating at 0.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }

    /// Adds `count`, saturating at `u64::MAX`.
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        Self(self.0.saturating_add(count))
    }
}

/// Identifies a cluster. The driver chooses it, the same for all nodes. A hash of the first
/// membership is a good choice.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct ClusterId(pub [u8; 16]);

impl ClusterId {
    /// The placeholder for a cluster id that is not known yet. No node can start with it.
    pub const UNKNOWN: Self = Self([0; 16]);
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Identifies a member: a node with one data directory.
///
/// Votes and acknowledgements count for this pair. So a node that lost its disk cannot vote twice
/// in a term, or vouch for entries that it has lost.
///
/// It is printed and parsed as `n2#9f3a`: the node id, and the incarnation in hexadecimal digits.
/// So an operator can pass the members of a new cluster to each of its nodes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct MemberId {
    /// The number of the node.
    pub node: NodeId,
    /// Identifies the node's data directory.
    pub incarnation: Incarnation,
}

impl fmt::Display for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}#{:x}", self.node, self.incarnation.0)
    }
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for MemberId {
    type Err = ParseMemberIdError;

    fn from_str(text: &str) -> Result<Self, ParseMemberIdError> {
        let numbers = text.strip_prefix('n').and_then(|rest| rest.split_once('#'));
        let (node, incarnation) = numbers.ok_or(ParseMemberIdError)?;

        let node = node.parse().map_err(|_| ParseMemberIdError)?;
        let incarnation = u64::from_str_radix(incarnation, 16).map_err(|_| ParseMemberIdError)?;
        Ok(Self {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
        })
    }
}

/// The identity of this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Identity {
    /// The cluster that the node belongs to.
    pub cluster: ClusterId,
    /// The node id and the incarnation of the data directory.
    pub member: MemberId,
    /// The number of this start. It must be higher than all earlier ones, and durable before the
    /// node starts.
    pub boot: Boot,
}

/// Identifies a log entry, and is printed as `index@term`. A log whose last entry is greater is
/// more up-to-date (paper §5.4.1).
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct LogId {
    /// The position of the entry in the log.
    pub index: Index,
    /// The term in which a leader created the entry.
    pub term: Term,
}

impl LogId {
    /// The position before the first entry.
    pub const ZERO: Self = Self {
        index: Index::ZERO,
        term: Term::ZERO,
    };

    /// Creates an id from an index and a term.
    #[must_use]
    pub const fn new(index: u64, term: u64) -> Self {
        Self {
            index: Index(index),
            term: Term(term),
        }
    }
}

impl PartialOrd for LogId {
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for LogId {
    /// Compares the terms first, then the indexes (paper §5.4.1).
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        (self.term, self.index).cmp(&(other.term, other.index))
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Debug for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The persistent state besides the log (paper fig. 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct HardState {
    /// The latest term that the node has seen (`currentTerm`).
    #[doc(alias = "currentTerm")]
    pub term: Term,
    /// The candidate that the node has voted for in the current term (`votedFor`).
    #[doc(alias = "votedFor")]
    pub voted_for: Option<MemberId>,
    /// The commit index at the time of the write. It lets a restarted node apply these entries at
    /// once. It may be outdated.
    pub commit: Index,
    /// The last entry that the node had before its disk lost entries. Until its log is at least as
    /// up-to-date again, the node votes as if the log still ended at this entry, and does not
    /// campaign. See [`HardState::after_corruption`] and [`HardState::fallback`].
    pub claim: Option<LogId>,
}
