//! Membership announcements, from which a node learns peer addresses that its own log lacks. A node
//! that joins knows no address at all, and one that was offline for long may know only outdated
//! ones.
//!
//! A node responds only on connections that it opens itself. So the leader repeatedly announces the
//! membership, with all addresses, to every member that it does not hear from. A member without a
//! leader announces it to all others: it may be the only node that can win, and need the vote of
//! one that does not know it. If it was offline and its membership is old, the others respond with
//! theirs. Every node announces the membership to a member that has lost its data or its log.
//!
//! A node that joins belongs to the first cluster whose leader announces a membership with this
//! node in its present incarnation, and to no other from then on. The first job of its core makes
//! that durable, and before that its core sends nothing. Announcements say where the members are,
//! and to whom this node listens (`peer_filter.rs`). Only the log says who votes.

use raft_core::{Index, MemberId, Membership, NodeId, PeerStatus, RoleName, Status};

use super::local_node::ClusterPhase;
use super::peer_addresses::{self, PeerAddresses};
use super::{LocalNode, Outbox};
use crate::bootstrap::{BootstrapMessage, Formed};
use crate::fetch_objects::Object;
use crate::unstarted_members::is_unstarted;
use crate::wire::FetchRequest;
use crate::{Action, CommittedMembers, PeerMessage, WorkerJob};

/// The timer for periodic membership announcements.
#[derive(Debug, Default)]
pub(crate) struct MembershipAnnouncer {
    /// The ticks until the next membership announcement.
    next_in_ticks: u32,
}

impl MembershipAnnouncer {
    pub(crate) fn tick(&mut self, elapsed_ticks: u32) {
        self.next_in_ticks = self.next_in_ticks.saturating_sub(elapsed_ticks);
    }

    /// Ticks until this node announces the membership again.
    pub(crate) fn ticks_until_announcement(&self, local: &LocalNode) -> u32 {
        match announcement_interval_ticks(local) {
            Some(_) => self.next_in_ticks,
            None => u32::MAX,
        }
    }

    /// Announces the membership if the timer has expired: a leader to silent members, and a member
    /// without a leader to all others.
    pub(crate) fn announce_membership(
        &mut self,
        addresses: &PeerAddresses,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(interval_ticks) = announcement_interval_ticks(local) else {
            return;
        };

        // Shorten the timer if a change of role has shortened the interval.
        self.next_in_ticks = self.next_in_ticks.min(interval_ticks);
        if self.next_in_ticks > 0 {
            return;
        }
        self.next_in_ticks = interval_ticks;

        if local.role() == RoleName::Leader {
            announce_to_silent_members(interval_ticks, local, out);
        } else {
            announce_to_all(addresses, local, out);
        }
    }
}

fn announcement_interval_ticks(local: &LocalNode) -> Option<u32> {
    let core = &local.config.core;
    match local.raft()? {
        raft if raft.role() == RoleName::Leader => Some(core.heartbeat_ticks),
        raft if raft.leader().is_none() => Some(core.election_timeout_ticks),
        _ => None,
    }
}

fn announce_to_all(addresses: &PeerAddresses, local: &LocalNode, out: &mut impl Outbox) {
    let status = local.core().status();
    // A removed node announces nothing, so that it does not disturb the members.
    if status.member_role.is_none() {
        return;
    }

    let me = local.me().node;
    let others = addresses.peers().keys().copied().filter(|node| *node != me);
    announce_to(&status, others, local, out);
}

fn announce_to_silent_members(heartbeat_ticks: u32, local: &LocalNode, out: &mut impl Outbox) {
    let status = local.core().status();
    let membership = &status.membership;

    let is_silent = |peer: &&PeerStatus| {
        // Also announce to a peer that lacks the newest membership entry, because it may not know
        // all members.
        peer.match_index < status.membership_at.index
            || peer
                .silent_ticks
                .is_none_or(|ticks| ticks > 2 * u64::from(heartbeat_ticks))
    };

    let silent = status
        .peers
        .iter()
        .filter(is_silent)
        .filter(|peer| membership.contains(peer.member));
    announce_to(&status, silent.map(|peer| peer.member.node), local, out);
}

pub(crate) fn announce_to(
    status: &Status,
    nodes: impl Iterator<Item = NodeId>,
    local: &LocalNode,
    out: &mut impl Outbox,
) {
    let ClusterPhase::Formed(member) = &local.phase else {
        panic!("only a member announces the membership");
    };
    // Announce nothing without the initial membership, which the receiver needs to check the
    // cluster id. A node that was added later may not have it yet.
    let Some(initial_membership) = &member.initial_membership else {
        return;
    };
    // Do not announce the empty membership that a new node has until the leader sends it the log.
    if status.membership.voters().is_empty() {
        return;
    }

    for to in nodes {
        let message = BootstrapMessage::Formed(Formed {
            cluster: local.identity.cluster,
            initial_membership: initial_membership.clone(),
            current_membership: status.membership.clone(),
            current_membership_at: status.membership_at,
        });
        out.send(to, PeerMessage::Bootstrap(message));
    }
}

/// Announces the membership to a member that has announced an older one.
pub(crate) fn respond_to_outdated_announcement(
    from: MemberId,
    formed: &Formed,
    local: &LocalNode,
    out: &mut impl Outbox,
) {
    if let Some(status) = local.status()
        && formed.cluster == local.identity.cluster
        && formed.current_membership_at < status.membership_at
        && status.membership.contains(from)
    {
        announce_to(&status, std::iter::once(from.node), local, out);
    }
}

/// Announces the membership to a member that begins a log repair although there is a leader.
///
/// This node leaves the repair to the leader, which the member may not know. And without its log,
/// the member has no membership to announce, to which the others would respond.
pub(crate) fn respond_to_log_repair(
    from: MemberId,
    request: &FetchRequest,
    local: &LocalNode,
    out: &mut impl Outbox,
) {
    if let Some(Object::Inventory { .. }) = Object::from_name(&request.object)
        && let Some(status) = local.status()
        && status.leader.is_some()
    {
        announce_to(&status, std::iter::once(from.node), local, out);
    }
}

/// Publishes the addresses of a committed membership to the clients, and writes the membership to
/// the file `members` for repairs.
pub(crate) fn publish_committed_membership(
    membership_index: Index,
    membership: &Membership,
    out: &mut impl Outbox,
) {
    let mut started = peer_addresses::addresses(membership);
    started.retain(|node, _| !is_unstarted(membership, *node));
    let members = CommittedMembers {
        membership_index,
        addresses: started,
    };
    out.push(Action::AnnounceMembers(members));

    let membership = membership.clone();
    out.start_job(WorkerJob::RecordMembers {
        at: membership_index,
        membership,
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{
        Actions, Cluster, ELECTION_TIMEOUT_TICKS, node, take_action_summaries,
    };

    #[test]
    fn leader_announces_the_membership_only_to_silent_members_once_per_heartbeat() {
        let mut cluster = Cluster::new();
        let addresses = PeerAddresses::default();
        let mut announcer = MembershipAnnouncer::default();
        let mut out = Actions::new();
        cluster.dead_node = Some(NodeId(3));
        cluster.run(ELECTION_TIMEOUT_TICKS / 2);
        let local = cluster.leader();

        announcer.announce_membership(&addresses, local, &mut out);
        announcer.announce_membership(&addresses, local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["send to 3"]);

        announcer.tick(local.config.core.heartbeat_ticks);
        announcer.announce_membership(&addresses, local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["send to 3"]);
    }

    #[test]
    fn leaderless_member_announces_the_membership_to_all_peers() {
        let local = node(2);
        let mut addresses = PeerAddresses::default();
        addresses.refresh(&local, &mut Actions::new());
        let mut out = Actions::new();

        MembershipAnnouncer::default().announce_membership(&addresses, &local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["send to 1", "send to 3"]);
    }
}
