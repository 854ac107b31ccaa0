//! `Divergence`: the error that a node reports when its results differ from those of other members.

use std::fmt;
use std::ops::RangeInclusive;

use raft_core::NodeId;

/// Replica divergence: this node and other members applied the same entries with different results.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Divergence {
    /// The members that diverge from this node. Empty if the node found the divergence in its own
    /// log replay, which produced different outputs than before the restart.
    pub members: Vec<NodeId>,
    /// The range of log indexes in which the divergence began.
    pub entries: RangeInclusive<u64>,
    /// Whether command outputs have diverged. If false, only the states have diverged.
    pub has_different_outputs: bool,
    /// Whether a quorum of the voters agree with each other, and not with this node. If so, this
    /// node fails its readiness check and transfers leadership. If its outputs differ, it also
    /// rejects reads. A member that copied its database from another member counts as one voter
    /// together with that member.
    pub is_outvoted: bool,
    /// The log index at which this node copied its database from another member, if it did.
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
