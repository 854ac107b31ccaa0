//! How a node learns the addresses of the others when its own log does not have them. A node that
//! joins knows no address at all, and one that was away for long may know only outdated ones.
//!
//! A node answers on connections that it makes itself. So the leader announces the membership, with
//! all addresses, to every member that it does not hear, again and again. A member without a leader
//! announces it to all others: it may be the only node that can win, and need the vote of one that
//! does not know it. If it was away and its membership is old, the others answer with theirs. Every
//! node announces it to a member that has lost its data.
//!
//! A node that joins belongs to the first cluster whose leader announces a membership with this
//! node in its present incarnation, and to no other from then on. The first job of its core makes
//! that durable, and before that its core sends nothing. Announcements say where the members are,
//! and to whom this node listens (`strangers.rs`). Only the log says who votes.

use raft_core::{Index, LogId, MemberId, Membership, NodeId, PeerStatus, Raft, RoleName, Status};

use super::{Action, Fatal, Member, Phase, Replica, WorkerJob};
use crate::Storage;
use crate::api::MemberAddresses;
use crate::bootstrap::{BootstrapMessage, Formed, NodeAddresses};
use crate::unstarted::is_unstarted;
use crate::{convert, wire};

/// The number of former members that this node still connects to.
const FORMER_MAX: usize = 8;
/// For how many election timeouts it does so after their removal, or after they have connected to
/// this node. A removed node asks for votes once in a timeout, and gets the answer that it was
/// removed.
const FORMER_TIMEOUTS: u32 = 10;

/// Addresses that other nodes have announced.
#[derive(Debug, Default)]
pub(super) struct LearnedAddresses {
    pub(super) addresses: NodeAddresses,
    /// The log position of the membership that they come from.
    pub(super) at: LogId,
    /// How long they are used.
    for_ticks: u32,
}

/// A node that is no member any more.
#[derive(Debug)]
pub(super) struct FormerMember {
    /// Its last address as a member.
    address: String,
    /// Until when this node connects to it, in ticks since the start.
    until: u64,
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Sets the nodes that answer at another address than the one in the membership. Clients are
    /// sent to that address.
    pub fn set_moved(&mut self, moved: NodeAddresses) {
        self.moved = moved;
    }

    /// Ticks until this node announces the membership again.
    pub(super) fn ticks_until_announcement(&self) -> u32 {
        match self.announcement_interval() {
            Some(_) => self.announce_in_ticks,
            None => u32::MAX,
        }
    }

    fn announcement_interval(&self) -> Option<u32> {
        let core = &self.config.core;
        match self.raft()? {
            raft if raft.role() == RoleName::Leader => Some(core.heartbeat_ticks),
            raft if raft.leader().is_none() => Some(core.election_timeout_ticks),
            _ => None,
        }
    }

    /// Announces the membership if it is time: a leader to silent members, and a member without a
    /// leader to all others.
    pub(super) fn announce_membership(&mut self) {
        let Some(every) = self.announcement_interval() else {
            return;
        };
        // A new role may have a shorter interval.
        self.announce_in_ticks = self.announce_in_ticks.min(every);
        if self.announce_in_ticks > 0 {
            return;
        }
        self.announce_in_ticks = every;
        if self.role() == RoleName::Leader {
            self.announce_to_silent(every);
        } else {
            self.announce_to_all();
        }
    }

    fn announce_to_all(&mut self) {
        let Some(status) = self.status() else { return };
        // A removed node must not disturb the others.
        if status.member_role.is_none() {
            return;
        }
        let me = self.identity.member.node;
        let others = self.addresses.keys().copied().filter(|node| *node != me);
        let others: Vec<NodeId> = others.collect();
        self.announce_to(&status, others.into_iter());
    }

    fn announce_to_silent(&mut self, heartbeat_ticks: u32) {
        let Some(status) = self.status() else { return };
        let membership = &status.membership;
        let is_silent = |peer: &&PeerStatus| {
            // A node that was away may not know all members.
            peer.match_index < status.membership_at.index
                || peer
                    .silent_ticks
                    .is_none_or(|ticks| ticks > 2 * u64::from(heartbeat_ticks))
        };
        let silent = status.peers.iter().filter(is_silent);
        let silent = silent.filter(|peer| membership.contains(peer.member));
        self.announce_to(&status, silent.map(|peer| peer.member.node));
    }

    pub(super) fn announce_to(&mut self, status: &Status, nodes: impl Iterator<Item = NodeId>) {
        let Phase::Formed(member) = &self.phase else {
            return;
        };
        // The receiver checks the cluster id against it. A node that was added may not have it yet.
        let Some(initial_membership) = &member.initial_membership else {
            return;
        };
        // A node that has just joined has no membership until the leader sends it the log.
        if status.membership.voters().is_empty() {
            return;
        }

        for to in nodes {
            let message = BootstrapMessage::Formed(Formed {
                cluster: self.identity.cluster,
                initial_membership: initial_membership.clone(),
                current: status.membership.clone(),
                current_at: status.membership_at,
            });
            self.actions
                .push_back(Action::SendBootstrap { to, message });
        }
    }

    /// Another node has announced the membership to this node.
    pub(super) fn on_membership_announced(&mut self, from: MemberId, formed: &Formed) {
        if !self.listens_to(from.node) {
            return;
        }
        self.answer_outdated(from, formed);
        let MemberId { node, incarnation } = self.identity.member;
        let known = formed.current.member(node);
        // The membership may have an earlier incarnation of this node, which had another disk.
        let is_meant = known.is_some_and(|member| member.incarnation == incarnation);
        if !is_meant || wire::cluster_id(&formed.initial_membership) != formed.cluster {
            return;
        }
        // A node that waits to be added learns its cluster in this way.
        if matches!(self.phase, Phase::Joining) {
            self.identity.cluster = formed.cluster;
            match Raft::join(self.config.core.clone(), self.identity) {
                Ok(core) => {
                    self.phase = Phase::Formed(Box::new(Member {
                        core,
                        initial_membership: Some(formed.initial_membership.clone()),
                        durable: false,
                    }));
                }
                Err(error) => return self.fail(Fatal::Bootstrap(error)),
            }
        }
        // A node that has a cluster never changes to another one.
        if self.identity.cluster == formed.cluster {
            self.learn_addresses(from, formed);
        }
    }

    /// Announces the membership to a member that has announced an older one.
    fn answer_outdated(&mut self, from: MemberId, formed: &Formed) {
        if let Some(status) = self.status()
            && formed.cluster == self.identity.cluster
            && formed.current_at < status.membership_at
            && status.membership.contains(from)
        {
            self.announce_to(&status, std::iter::once(from.node));
        }
    }

    fn learn_addresses(&mut self, from: MemberId, formed: &Formed) {
        let announced = addresses(&formed.current);
        let learned = &mut self.learned_addresses;
        match &self.phase {
            Phase::Formed(member) if member.core.leader() != Some(from.node) => {
                // This is a candidate, or the leader of an older term. The present leader knows
                // better.
                if member.core.leader().is_some() {
                    return;
                }
                // Of several memberships, the latest one has the addresses of the nodes that moved.
                let status = member.core.status();
                let is_later =
                    formed.current_at > status.membership_at && formed.current_at >= learned.at;
                if is_later {
                    learned.at = formed.current_at;
                }

                // An older membership may have members that were removed since. The sender needs
                // an answer in any case.
                let is_known = |node| {
                    status.membership.member(node).is_some()
                        || (node != from.node && status.membership.removed().contains(&node))
                        || learned.addresses.contains_key(&node)
                };
                let news = announced
                    .into_iter()
                    .filter(|(node, _)| is_later || !is_known(*node));
                let news: NodeAddresses = news.collect();
                learned.addresses.extend(news);
            }
            _ => {
                learned.at = formed.current_at;
                learned.addresses = announced;
            }
        }
        learned.for_ticks = 2 * self.config.core.election_timeout_ticks;
        self.refresh_addresses();
    }

    /// Forgets announced addresses after a while. Their leader may have been deposed, and the
    /// membership truncated from its log. A node that still needs them receives another
    /// announcement.
    pub(super) fn expire_learned_addresses(&mut self, elapsed_ticks: u32) {
        let learned = &mut self.learned_addresses;
        learned.for_ticks = learned.for_ticks.saturating_sub(elapsed_ticks);
        if learned.for_ticks == 0 && !std::mem::take(learned).addresses.is_empty() {
            self.refresh_addresses();
        }
    }

    /// The membership in this node's log has changed. It has better addresses than announcements of
    /// the same or an earlier one.
    pub(super) fn on_membership_appended(&mut self) {
        if let Phase::Formed(member) = &self.phase {
            let learned = &mut self.learned_addresses;
            let status = member.core.status();
            if learned.at <= status.membership_at {
                let is_new = |node| status.membership.member(node).is_none();
                learned.addresses.retain(|node, _| is_new(*node));
            }
        }
        self.refresh_addresses();
    }

    /// Sends the addresses of a committed membership to the clients, and records it for
    /// repairs. `at` is its log index.
    pub(super) fn announce_members(&mut self, at: Index, membership: &Membership) {
        let mut started = addresses(membership);
        started.retain(|node, _| !is_unstarted(membership, *node));
        let members = MemberAddresses {
            at: at.0,
            addresses: started.into_values().collect(),
        };
        self.actions.push_back(Action::Members(members));
        let membership = membership.clone();
        self.start_job(WorkerJob::RecordMembers { at, membership });
    }

    /// Updates the addresses of the other nodes.
    pub(super) fn refresh_addresses(&mut self) {
        let Phase::Formed(member) = &self.phase else {
            return;
        };
        let mut all = addresses(member.core.membership());
        all.extend(self.lost_membership().into_iter().flat_map(addresses));
        // A node that has joined, but has no membership yet, keeps the last announced addresses.
        if all.is_empty() && self.learned_addresses.addresses.is_empty() {
            return;
        }
        all.extend(self.learned_addresses.addresses.clone());
        let until = self.former_until();
        let before: Vec<NodeId> = self.former_members.keys().copied().collect();
        let left = self.addresses.iter();
        for (&node, address) in left.filter(|(node, _)| !all.contains_key(node)) {
            let address = address.clone();
            let former = FormerMember { address, until };
            self.former_members.entry(node).or_insert(former);
        }
        self.former_members
            .retain(|node, _| !all.contains_key(node));
        // The nodes with the highest ids usually left last.
        while self.former_members.len() > Membership::REMOVED_MAX {
            self.former_members.pop_first();
        }
        // A removed node gets an answer when it asks for votes.
        let former = self.former_members.iter().rev();
        let former = former.filter(|(_, former)| former.until > self.ticks);
        let former = former.map(|(node, former)| (*node, former.address.clone()));
        all.extend(former.take(FORMER_MAX));
        // A node that was added again may have the same address as before.
        if all != self.addresses || !self.former_members.keys().eq(&before) {
            self.addresses = all.clone();
            self.actions.push_back(Action::Peers(all));
        }
    }

    /// The addresses of the other nodes, without those that were removed.
    #[must_use]
    pub fn member_addresses(&self) -> NodeAddresses {
        let mut members = self.addresses.clone();
        members.retain(|node, _| !self.is_former_member(*node));
        members
    }

    /// Whether a node was a member, as far as this node knows, and is none now.
    #[must_use]
    pub fn is_former_member(&self, node: NodeId) -> bool {
        self.former_members.contains_key(&node)
    }

    /// Until when to connect to a node that is no member, from now on.
    fn former_until(&self) -> u64 {
        self.ticks + u64::from(FORMER_TIMEOUTS * self.config.core.election_timeout_ticks)
    }

    /// Stops connecting to former members after a while.
    pub(super) fn forget_former_members(&mut self) {
        let former = self.former_members.iter();
        let mut ended = former.filter(|(_, former)| former.until <= self.ticks);
        if ended.any(|(node, _)| self.addresses.contains_key(node)) {
            self.refresh_addresses();
        }
    }

    /// A node has connected. If it is no member any more, it may not know that it was removed. This
    /// node can tell it only over a connection of its own. It uses the address that the node had as
    /// a member, because a removed node must not choose what others connect to.
    pub(super) fn connect_for_a_while(&mut self, node: NodeId) {
        let until = self.former_until();
        if let Some(former) = self.former_members.get_mut(&node) {
            former.until = until;
            self.refresh_addresses();
        }
    }
}

/// The addresses of all members.
pub fn addresses(membership: &Membership) -> NodeAddresses {
    membership
        .members()
        .filter_map(|(member, context)| Some((member.node, convert::address(context)?)))
        .collect()
}
