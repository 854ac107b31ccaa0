//! Administrative requests and their replies: membership changes, leadership transfer, divergence
//! checks and scrubbing.

use serde::{Deserialize, Serialize};

use crate::wire::cbor;
use crate::{MemberStatus, ScrubReport};

/// The longest pause of the automatic replacement of dead voters: a day.
pub const PAUSE_MS_MAX: u64 = 24 * 60 * 60 * 1000;

/// An operator's request to the leader. Only one change runs at a time. A request that is already
/// fulfilled changes nothing.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Admin {
    /// Add the node at this address. It must have this id and not belong to another cluster. It
    /// becomes a learner. With `voter`, the leader promotes it when it has caught up. It replaces a
    /// member with the same id that lost its disk. Only `force` replaces a member that still
    /// responds.
    ///
    /// If no node responds at the address, the member is [unstarted](MemberStatus::is_unstarted)
    /// until one does. It replaces no other member then.
    AddMember {
        /// The id of the node; 0 for whichever node responds at the address, or else a new id.
        id: u64,
        /// The address at which the other nodes reach the new member.
        address: String,
        /// Whether the new member becomes a voter.
        voter: bool,
        /// Whether the new member becomes a standby. Cannot be combined with `voter`.
        standby: bool,
        /// Whether to replace a member that still responds.
        force: bool,
    },
    /// Promote a learner to a voter as soon as it has caught up.
    PromoteMember {
        /// The id of the learner.
        id: u64,
    },
    /// Change the address of a member. The member must respond at the new address, unless `force`
    /// is set.
    UpdateMember {
        /// The id of the member.
        id: u64,
        /// The new address.
        address: String,
        /// Whether to change the address even if the member does not respond there.
        force: bool,
    },
    /// Remove a member.
    RemoveMember {
        /// The id of the member.
        id: u64,
        /// Whether to remove the member even if fewer than a majority of the remaining voters
        /// respond.
        force: bool,
    },
    /// Transfer leadership.
    TransferLeadership {
        /// The id of the next leader; 0 to let the leader choose.
        to: u64,
    },
    /// Make every member hash its whole state after the same log entry, to detect replica
    /// divergence.
    HashState,
    /// Make a learner a standby, or an ordinary learner again. The leader replaces a dead voter by
    /// a standby.
    SetStandby {
        /// The id of the learner.
        id: u64,
        /// Whether the learner is a standby afterwards.
        standby: bool,
    },
    /// Pause the automatic replacement of dead voters by standbys. This overrides an earlier pause.
    PauseReplacements {
        /// The length of the pause from now on, at most [`PAUSE_MS_MAX`]; 0 to end a pause.
        pause_ms: u64,
    },
    /// Report on the last scrub of the node's files that an operator has started. Unlike the other
    /// requests, this one is for the node that receives it, which need not be the leader.
    #[serde(rename = "CheckFiles")]
    Scrub {
        /// Whether to start a scrub first, unless one is in progress.
        start: bool,
    },
    /// Set the priority of a member. Leadership returns to a voter with a higher priority.
    SetPriority {
        /// The id of the member.
        id: u64,
        /// The member's new priority; 0 is the default and the lowest.
        priority: u8,
    },
    /// Let the cluster accept writes although its members differ and no majority agrees. Like
    /// [`HashState`](Self::HashState), it also makes every member hash its state.
    AcceptDivergence,
}

/// The result of an operator's request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AdminReply {
    /// The membership after the request.
    #[serde(skip_serializing, deserialize_with = "cbor::reject_packed")]
    Members {
        /// Whether the request changed the membership.
        changed: bool,
        /// All members.
        members: Vec<MemberStatus>,
    },
    /// The leader is transferring leadership, and accepts no writes meanwhile. The status of the
    /// next leader shows whether it succeeded.
    Transferring {
        /// The id of the next leader.
        to: u64,
    },
    /// Each member hashes its state after this log entry, as soon as it has applied it. Its status
    /// shows the hash ([`hashes`](crate::NodeStatus::hashes)).
    Hashing {
        /// The index of the log entry after which the members hash their states.
        at: u64,
    },
    /// The report of the last scrub. `None` if no operator has started one since the node started.
    #[serde(rename = "FileCheck")]
    Scrub(Option<ScrubReport>),
}
