//! Filters peer messages: decides which nodes this node listens to, and ignores the other nodes.
//!
//! A certificate proves which node sends a message, but not that it is a member. A removed node
//! still has its certificate, and its messages must change nothing. But a node that was away may
//! not know the present members, and the leader may be one of them (thesis §4.2.3). So a node
//! listens to:
//!
//! - its leader, the members in its log, and those that one of them has announced
//!   (`membership_announcer.rs`)
//! - every node, after it was removed itself: it waits to be added again, like a node that joins
//! - every node, after some time without a leader. All members that it knows may be gone, and a
//!   node that it knows as removed may have been added again. So no node is ignored for good,
//!   unless it looks like a copy ([`accepts_unverified_announcement`]).
//!
//! A leader that was removed leads until it has transferred its leadership. Until then, the others
//! do not learn that its removal is committed, so they still listen to it.
//!
//! An ignored node can cause only these effects:
//!
//! | it sends | effect |
//! |---|---|
//! | `PreVote`, `RequestVote` | a response that promises nothing, and says if it was removed |
//! | the requests of a leader | a sole voter stops if they prove a fork, unless it has removed the sender |
//! | all other messages of the core | none |
//! | messages about snapshot files | none |
//! | `BootstrapMessage::Hello` | a response with the addresses of the members |
//! | `BootstrapMessage::Formed` | none |
//! | a handshake as a node | members connect to its former address for a while, to respond |
//! | a handshake as a client, or HTTP | the same as without a certificate (`security.rs`) |

use raft_core::{Envelope, MemberId, Message, NodeId, Raft, repair};

use super::LocalNode;
use super::local_node::ClusterPhase;
use super::peer_addresses::PeerAddresses;
use crate::bootstrap::Formed;
use crate::type_conversions;

/// The number of election timeouts without a leader after which a node listens to all nodes.
/// Members that know the leader would have announced it by then.
const ACCEPT_ALL_AFTER_TIMEOUTS: u32 = 5;

/// Whether this node accepts messages from `node`.
pub(crate) fn listens_to(node: NodeId, addresses: &PeerAddresses, local: &LocalNode) -> bool {
    let Some(raft) = local.raft() else {
        return true;
    };

    // Always listen to the current leader: its log may show its removal before the entry that adds
    // it again. After a long time without a leader, listen to all nodes.
    if raft.leader() == Some(node) || local.is_leaderless_for(ACCEPT_ALL_AFTER_TIMEOUTS) {
        return true;
    }

    // Also consult the membership that was recorded outside the log. After corruption, the log may
    // be empty, or may end before the node's removal.
    let learned = addresses.learned();
    let is_announced = learned.addresses.contains_key(&node);
    if let Some(removal) = local.removal_index_lost_from_log(node) {
        return is_announced && learned.membership_at.index > removal;
    }
    if repair::may_know_as_member(raft, node) {
        return true;
    }

    let status = raft.status();
    if status.member_role.is_none() && status.leader.is_none() {
        return true;
    }

    // Listen to a removed node only if a later membership announces it again.
    let was_removed = status.membership.removed().contains(&node);
    is_announced && (!was_removed || learned.membership_at > status.membership_at)
}

/// Whether to accept announced addresses from an unverified process, which may run on a copy of a
/// member's data. Otherwise, a node could never find members that were added while it was offline.
pub(crate) fn accepts_unverified_announcement(
    from: MemberId,
    announced: &Formed,
    local: &LocalNode,
) -> bool {
    // During bootstrap, believe an initial member only if its membership contains this node.
    // Otherwise, a stale copy of a node could abort the bootstrap of a cluster that reuses its
    // addresses.
    if let ClusterPhase::Bootstrapping(bootstrap) = &local.phase
        && bootstrap.initial_members().contains_key(&from.node)
    {
        return announced.current_membership.contains(local.me());
    }

    // The voters may have told this node of a removal that its log does not show.
    let was_removed = local.status().is_some_and(|status| {
        status.membership.contains(local.me()) && status.member_role.is_none()
    });
    let membership = match local.known_membership() {
        Some(membership) if membership.contains(local.me()) && !was_removed => membership,
        // A node that is being added accepts any announcement until it has a leader, because it
        // knows no addresses, or only outdated ones.
        _ => return local.raft().and_then(Raft::leader).is_none(),
    };

    // Reject an announcement that gives another known member a new address. It may come from copies
    // of nodes that have formed their own cluster. This node's own address has evidently led here.
    let mut others = membership
        .members()
        .filter(|(member, _)| *member != local.me());
    let moves_known_member = others.any(|(member, context)| {
        announced
            .current_membership
            .members()
            .any(|(other, other_context)| {
                other == member
                    && type_conversions::member_address(other_context)
                        != type_conversions::member_address(context)
            })
    });
    local.is_leaderless_for(ACCEPT_ALL_AFTER_TIMEOUTS)
        && !membership.contains(from)
        && !moves_known_member
}

/// Returns whether to pass a Raft message to the core. From an ignored node, which may not know
/// that it was removed, only `PreVote` passes, and a `RequestVote` is rewritten into one.
pub(crate) fn filter_raft_message(
    envelope: &mut Envelope,
    addresses: &PeerAddresses,
    local: &LocalNode,
) -> bool {
    if listens_to(envelope.from.member.node, addresses, local) {
        return true;
    }

    match envelope.message {
        Message::PreVote { .. } => true,
        // Downgrade `RequestVote` to `PreVote`, which changes no state on this node, and still
        // tells the sender of its removal.
        Message::RequestVote { id, last, .. } => {
            envelope.message = Message::PreVote { id, last };
            true
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{ELECTION_TIMEOUT_TICKS, advance_ticks, node};

    #[test]
    fn node_listens_to_non_members_only_after_a_long_time_without_a_leader() {
        let mut local = node(1);
        let addresses = PeerAddresses::default();

        advance_ticks(
            &mut local,
            ACCEPT_ALL_AFTER_TIMEOUTS * ELECTION_TIMEOUT_TICKS - 1,
        );
        assert!(listens_to(NodeId(2), &addresses, &local));
        assert!(!listens_to(NodeId(9), &addresses, &local));

        advance_ticks(&mut local, 1);
        assert!(listens_to(NodeId(9), &addresses, &local));
    }
}
