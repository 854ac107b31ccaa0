//! What a node says when it differs from other members.

use std::fmt;
use std::ops::RangeInclusive;

use raft_core::NodeId;

/// This node and other members have applied the same entries with different results.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Divergence {
    /// The members that differ from this node. Empty if this node differs from itself: after a
    /// restart, its log has given other outputs than before.
    pub members: Vec<NodeId>,
    /// The log entries between which the first difference began.
    pub entries: RangeInclusive<u64>,
    /// Whether the outputs of commands have differed. Otherwise, only the states have.
    pub has_different_outputs: bool,
    /// Whether a majority of the voters agree with each other, and not with this node. It is not
    /// ready then, and transfers leadership. A copy of a database and its source count as one.
    pub is_outvoted: bool,
    /// The entry at which this node has copied its database from another member, if it has.
    pub copied_at: Option<u64>,
}

impl fmt::Display for Divergence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let what = if self.has_different_outputs {
            "the outputs of commands differ from those"
        } else {
            "the state differs from that"
        };
        let members: Vec<_> = self.members.iter().map(|id| format!("node {id}")).collect();
        if members.is_empty() {
            write!(f, "{what} before the restart of this node; this began ")?;
        } else {
            write!(f, "{what} of {}; this began ", members.join(" and "))?;
        }

        let (first, last) = self.entries.clone().into_inner();
        if first == last {
            write!(f, "at entry {first}")?;
        } else {
            write!(f, "between entries {first} and {last}")?;
        }

        if self.is_outvoted {
            f.write_str(", and a majority disagrees with this node")?;
        }
        if let Some(at) = self.copied_at {
            write!(
                f,
                "; this node has copied its database from a member at entry {at}"
            )?;
        }
        Ok(())
    }
}

impl std::error::Error for Divergence {}
