//! The peer addresses that a node connects to: the addresses in its log, those that peers have
//! [announced](super::membership_announcer), and for a while those of former members.

use std::collections::BTreeMap;

use raft_core::{LogId, MemberId, Membership, NodeId};

use super::local_node::ClusterPhase;
use super::{LocalNode, Outbox};
use crate::bootstrap::{Formed, NodeAddresses};
use crate::{Action, NotApplied, type_conversions};

/// The maximum number of former members that this node still connects to.
const FORMER_MEMBERS_MAX: usize = 8;
/// For how many election timeouts this node connects to a former member, after its removal or after
/// it has connected to this node. A removed node requests votes once per timeout, and the response
/// tells it that it was removed.
const FORMER_MEMBER_DIAL_TIMEOUTS: u32 = 10;

/// Addresses that other nodes have announced.
#[derive(Debug, Default)]
pub(crate) struct LearnedAddresses {
    pub(crate) addresses: NodeAddresses,
    /// The log id of the membership that the announced addresses come from.
    pub(crate) membership_at: LogId,
    /// The ticks until the announced addresses expire.
    ttl_ticks: u32,
}

/// A node that has left the membership.
#[derive(Debug)]
struct FormerMember {
    /// The last address that the node had as a member.
    address: String,
    /// Until when this node connects to the former member, in ticks since the start.
    connect_until_ticks: u64,
}

/// The addresses of this node's peers.
#[derive(Debug, Default)]
pub(crate) struct PeerAddresses {
    /// The addresses of the other nodes, and of some former members.
    peers: NodeAddresses,
    learned: LearnedAddresses,
    former_members: BTreeMap<NodeId, FormerMember>,
}

impl PeerAddresses {
    /// Starts with the peer addresses from the configuration or the disk.
    pub(crate) fn start(
        &mut self,
        initial_peers: NodeAddresses,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        if !initial_peers.is_empty() {
            self.peers = initial_peers.clone();
            out.push(Action::UpdatePeerAddresses(initial_peers));
        }
        self.refresh(local, out);
    }

    pub(crate) fn peers(&self) -> &NodeAddresses {
        &self.peers
    }

    pub(crate) fn learned(&self) -> &LearnedAddresses {
        &self.learned
    }

    /// The leader and its address, as far as this node knows.
    pub(crate) fn leader(&self, local: &LocalNode) -> Option<(NodeId, &str)> {
        let leader = local.raft()?.leader()?;
        let address = self.peers.get(&leader);
        Some((leader, address.map_or("", String::as_str)))
    }

    /// Builds the rejection that redirects a client to the leader.
    pub(crate) fn not_leader_error(&self, local: &LocalNode) -> NotApplied {
        let leader = self.leader(local);
        NotApplied::NotLeader {
            leader: leader.map(|(node, address)| (node, address.to_owned())),
        }
    }

    pub(crate) fn tick(&mut self, elapsed_ticks: u32, local: &LocalNode, out: &mut impl Outbox) {
        self.expire_learned_addresses(elapsed_ticks, local, out);
        self.forget_former_members(local, out);
    }

    /// Learns peer addresses from a membership that `from` has announced.
    pub(crate) fn learn_from_announcement(
        &mut self,
        from: MemberId,
        formed: &Formed,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let announced = addresses(&formed.current_membership);
        let learned = &mut self.learned;
        match &local.phase {
            ClusterPhase::Formed(member) if member.core.leader() != Some(from.node) => {
                // The sender is a candidate, or the leader of an older term. Trust only the current
                // leader, if there is one.
                if member.core.leader().is_some() {
                    return;
                }

                // Prefer the latest membership, because it has the new addresses of nodes that have
                // moved.
                let status = member.core.status();
                let is_later = formed.current_membership_at > status.membership_at
                    && formed.current_membership_at >= learned.membership_at;
                if is_later {
                    learned.membership_at = formed.current_membership_at;
                }

                // An older membership may list members that were removed since, so skip those. Keep
                // the sender's address in any case, because the sender needs a response.
                let is_known = |node| {
                    status.membership.member(node).is_some()
                        || (node != from.node && status.membership.removed().contains(&node))
                        || learned.addresses.contains_key(&node)
                };
                let new_addresses: NodeAddresses = announced
                    .into_iter()
                    .filter(|(node, _)| is_later || !is_known(*node))
                    .collect();
                learned.addresses.extend(new_addresses);
            }
            _ => {
                learned.membership_at = formed.current_membership_at;
                learned.addresses = announced;
            }
        }

        learned.ttl_ticks = 2 * local.config.core.election_timeout_ticks;
        self.refresh(local, out);
    }

    /// Forgets announced addresses after a while. Their leader may have been deposed, and the
    /// membership truncated from its log. A node that still needs them receives another
    /// announcement.
    fn expire_learned_addresses(
        &mut self,
        elapsed_ticks: u32,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let learned = &mut self.learned;
        learned.ttl_ticks = learned.ttl_ticks.saturating_sub(elapsed_ticks);
        if learned.ttl_ticks == 0 && !std::mem::take(learned).addresses.is_empty() {
            self.refresh(local, out);
        }
    }

    /// Updates the addresses after the membership in this node's log has changed. The log overrides
    /// announcements of the same or an earlier membership.
    pub(crate) fn on_membership_appended(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        if let ClusterPhase::Formed(member) = &local.phase {
            let learned = &mut self.learned;
            let status = member.core.status();
            if learned.membership_at <= status.membership_at {
                let is_new = |node| status.membership.member(node).is_none();
                learned.addresses.retain(|node, _| is_new(*node));
            }
        }

        self.refresh(local, out);
    }

    /// Recomputes the peer addresses, and tells the node loop if they have changed.
    pub(crate) fn refresh(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        let ClusterPhase::Formed(member) = &local.phase else {
            return;
        };

        let mut all = addresses(member.core.membership());
        all.extend(
            local
                .membership_lost_from_log()
                .into_iter()
                .flat_map(addresses),
        );
        // A node that has joined, but has no membership yet, keeps the last announced addresses.
        if all.is_empty() && self.learned.addresses.is_empty() {
            return;
        }
        all.extend(self.learned.addresses.clone());

        let connect_until_ticks = former_member_deadline(local);
        let before: Vec<NodeId> = self.former_members.keys().copied().collect();
        let previous_peers = self.peers.iter();
        for (&node, address) in previous_peers.filter(|(node, _)| !all.contains_key(node)) {
            let address = address.clone();
            let former = FormerMember {
                address,
                connect_until_ticks,
            };
            self.former_members.entry(node).or_insert(former);
        }

        self.former_members
            .retain(|node, _| !all.contains_key(node));
        // Forget the former members with the lowest ids first, because they usually left earliest.
        while self.former_members.len() > Membership::REMOVED_MAX {
            self.former_members.pop_first();
        }

        // Stay connected to recently removed nodes, so that their `RequestVote` gets a response.
        let former = self
            .former_members
            .iter()
            .rev()
            .filter(|(_, former)| former.connect_until_ticks > local.now_ticks)
            .map(|(node, former)| (*node, former.address.clone()));
        all.extend(former.take(FORMER_MEMBERS_MAX));

        // Also notify the node loop if only the former members have changed, because a re-added
        // node may have the same address as before.
        if all != self.peers || !self.former_members.keys().eq(&before) {
            self.peers = all.clone();
            out.push(Action::UpdatePeerAddresses(all));
        }
    }

    /// The addresses of the other nodes, without those that were removed.
    pub(crate) fn member_addresses(&self) -> NodeAddresses {
        let mut members = self.peers.clone();
        members.retain(|node, _| !self.is_former_member(*node));
        members
    }

    /// Whether this node knows `node` as a former member.
    pub(crate) fn is_former_member(&self, node: NodeId) -> bool {
        self.former_members.contains_key(&node)
    }

    /// Stops connecting to former members after a while.
    fn forget_former_members(&mut self, local: &LocalNode, out: &mut impl Outbox) {
        let former = self.former_members.iter();
        let mut expired =
            former.filter(|(_, former)| former.connect_until_ticks <= local.now_ticks);
        if expired.any(|(node, _)| self.peers.contains_key(node)) {
            self.refresh(local, out);
        }
    }

    /// Connects to `node` for a while if it is a former member that has just connected. It may not
    /// know that it was removed, and this node can tell it only over an outgoing connection. The
    /// address is the one that `node` had as a member, because a removed node must not choose what
    /// others connect to.
    pub(crate) fn reconnect_former_member(
        &mut self,
        node: NodeId,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let until = former_member_deadline(local);
        if let Some(former) = self.former_members.get_mut(&node) {
            former.connect_until_ticks = until;
            self.refresh(local, out);
        }
    }
}

/// The tick at which a connection to a former member ends, if it is made or renewed now.
fn former_member_deadline(local: &LocalNode) -> u64 {
    local.now_ticks + u64::from(FORMER_MEMBER_DIAL_TIMEOUTS * local.election_timeout_ticks())
}

/// The addresses of all members.
pub fn addresses(membership: &Membership) -> NodeAddresses {
    membership
        .members()
        .filter_map(|(member, context)| {
            Some((member.node, type_conversions::member_address(context)?))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use raft_core::ChangeStep;

    use super::*;
    use crate::components::peer_filter::{accepts_unverified_announcement, listens_to};
    use crate::components::testing::{
        Actions, Cluster, ELECTION_TIMEOUT_TICKS, advance_ticks, member, node,
        take_action_summaries, voters,
    };

    fn initial_addresses(local: &LocalNode) -> PeerAddresses {
        let mut addresses = PeerAddresses::default();
        addresses.start(NodeAddresses::new(), local, &mut Actions::new());
        addresses
    }

    fn announcement_of(nodes: &[u64], local: &LocalNode) -> Formed {
        Formed {
            cluster: local.identity.cluster,
            initial_membership: voters(&[1, 2, 3]),
            current_membership: voters(nodes),
            current_membership_at: LogId::new(9, 2),
        }
    }

    #[test]
    fn announced_node_counts_as_a_member_until_the_announcement_expires() {
        let local = node(1);
        let mut addresses = initial_addresses(&local);
        let mut out = Actions::new();

        addresses.learn_from_announcement(
            member(2),
            &announcement_of(&[1, 2, 4], &local),
            &local,
            &mut out,
        );
        assert_eq!(take_action_summaries(&mut out), ["n1 n2 n3 n4"]);
        assert!(listens_to(NodeId(4), &addresses, &local));
        assert!(!listens_to(NodeId(5), &addresses, &local));

        addresses.tick(2 * ELECTION_TIMEOUT_TICKS, &local, &mut out);
        assert!(addresses.is_former_member(NodeId(4)));
        assert!(!listens_to(NodeId(4), &addresses, &local));
    }

    #[test]
    fn unverified_announcement_can_add_a_member_but_not_change_a_known_address() {
        let mut local = node(1);
        let grown = announcement_of(&[1, 2, 4], &local);
        assert!(!accepts_unverified_announcement(member(4), &grown, &local));

        local.tick(5 * ELECTION_TIMEOUT_TICKS);
        assert!(accepts_unverified_announcement(member(4), &grown, &local));
        assert!(!accepts_unverified_announcement(member(2), &grown, &local));

        let at = |id, address: &'static str| (member(id), address.into());
        let current_membership =
            Membership::of_voters([at(1, "n1"), at(2, "copy"), at(4, "n4")]).unwrap();
        let copied = Formed {
            current_membership,
            ..grown
        };
        assert!(!accepts_unverified_announcement(member(4), &copied, &local));
    }

    /// An announcement in which node 4 is new, and the node `moved` has another address.
    fn announcement_with_moved_node(moved: u64, local: &LocalNode) -> Formed {
        let address = |id| {
            if id == moved {
                "new".into()
            } else {
                format!("n{id}")
            }
        };
        let members = (1..=4).map(|id| (member(id), address(id).into()));
        Formed {
            current_membership: Membership::of_voters(members).unwrap(),
            ..announcement_of(&[1], local)
        }
    }

    #[test]
    fn unverified_announcement_can_change_the_address_of_its_receiver() {
        let mut local = node(1);
        local.tick(5 * ELECTION_TIMEOUT_TICKS);

        let moved = announcement_with_moved_node(1, &local);
        assert!(accepts_unverified_announcement(member(4), &moved, &local));
    }

    #[test]
    fn node_that_has_learned_of_its_removal_accepts_any_addresses() {
        let mut cluster = Cluster::new();
        cluster.dead_node = Some(NodeId(2));
        cluster.change_membership(vec![ChangeStep::Remove(member(2))]);

        // The voters respond to its campaign, but its log still lists it as a member.
        cluster.dead_node = None;
        advance_ticks(cluster.follower(), 3 * ELECTION_TIMEOUT_TICKS);
        cluster.settle();
        let local = cluster.follower();
        assert!(local.core().membership().contains(member(2)));

        let moved = announcement_with_moved_node(3, local);
        assert!(accepts_unverified_announcement(member(4), &moved, local));
    }

    #[test]
    fn follower_learns_addresses_only_from_its_leader() {
        let mut cluster = Cluster::new();
        let local = cluster.follower();
        let mut addresses = initial_addresses(local);
        let formed = announcement_of(&[1, 2, 4], local);
        let mut out = Actions::new();

        addresses.learn_from_announcement(member(3), &formed, local, &mut out);
        assert!(out.is_empty());

        addresses.learn_from_announcement(member(1), &formed, local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["n1 n2 n3 n4"]);
    }

    #[test]
    fn removed_node_stays_a_peer_temporarily_and_again_after_reconnecting() {
        let mut cluster = Cluster::new();
        let mut addresses = initial_addresses(cluster.leader());
        let mut out = Actions::new();
        cluster.change_membership(vec![ChangeStep::Remove(member(3))]);
        let local = cluster.leader();

        addresses.on_membership_appended(local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["n1 n2 n3"]);
        assert_eq!(addresses.member_addresses().len(), 2);

        local.now_ticks = former_member_deadline(local);
        addresses.tick(1, local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["n1 n2"]);

        addresses.reconnect_former_member(NodeId(3), local, &mut out);
        assert_eq!(take_action_summaries(&mut out), ["n1 n2 n3"]);
    }
}
