//! The [`Overview`] of a cluster: the statuses of all nodes, and what follows from them.

mod collect;
mod merge;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use raft_node_protocol::{AppError, MemberStatus, Never, NodeStatus, ProblemKind};

use crate::failure::EndpointState;

/// One node in an [`Overview`]: its own status, and how the other members see it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Member<E: AppError = Never> {
    /// The address at which the client queried the node.
    pub address: String,
    /// The id of the node. If it did not respond, the id that other nodes know for the address.
    /// None for a node that uses the id of a member, while the member runs elsewhere.
    pub id: Option<u64>,
    /// The member as the leader sees it. Without a leader, as another node sees it. None if no node
    /// knows it as a member.
    pub membership_entry: Option<MemberStatus>,
    /// The status that the node has reported, or the reason why there is none.
    pub status: Result<NodeStatus, EndpointState<E>>,
}

impl<E: AppError> Member<E> {
    #[doc(hidden)]
    pub fn new(
        address: String,
        id: Option<u64>,
        membership_entry: Option<MemberStatus>,
        status: Result<NodeStatus, EndpointState<E>>,
    ) -> Self {
        Self {
            address,
            id,
            membership_entry,
            status,
        }
    }
}

/// The status of all known nodes, at about the same time.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Overview<E: AppError = Never> {
    /// The nodes, sorted by id. Nodes without a known id come last.
    pub members: Vec<Member<E>>,
}

impl<E: AppError> FromIterator<Member<E>> for Overview<E> {
    fn from_iter<I: IntoIterator<Item = Member<E>>>(members: I) -> Self {
        Self {
            members: members.into_iter().collect(),
        }
    }
}

impl<E: AppError> Default for Overview<E> {
    fn default() -> Self {
        Overview {
            members: Vec::new(),
        }
    }
}

impl<E: AppError> Member<E> {
    /// The name of the role that the node reports, or else `standby`, `unstarted`, or
    /// `unreachable`.
    pub fn role(&self) -> &str {
        let is_standby = self
            .membership_entry
            .as_ref()
            .is_some_and(|seen| seen.standby);
        match &self.status {
            Ok(status) if is_standby && status.is_learner() => "standby",
            Ok(status) => status.role.name(),
            Err(_) if self.is_unstarted() => "unstarted",
            Err(_) => "unreachable",
        }
    }

    /// Whether this member was added before its node ran, and has not joined yet.
    pub fn is_unstarted(&self) -> bool {
        self.membership_entry
            .as_ref()
            .is_some_and(MemberStatus::is_unstarted)
    }
}

/// The last entry that a member has both applied and synced, as far as that is known. `seen` is the
/// leader's view of the member. A member with a slow disk applies entries before it syncs them.
pub(crate) fn applied_and_synced(applied: u64, seen: &MemberStatus) -> u64 {
    match seen.silent_ms {
        Some(_) => applied.min(seen.match_index),
        // A leader that has never heard from a member knows nothing of its log.
        None => applied,
    }
}

impl<E: AppError> Overview<E> {
    /// How many of the leader's committed entries a member has not yet applied or written to disk.
    /// None without a leader, and for a member that does not respond.
    pub fn lag(&self, member: &Member<E>) -> Option<u64> {
        let applied = member.status.as_ref().ok()?.applied;
        let leader = self.leader()?;

        let seen = leader
            .members
            .iter()
            .find(|seen| Some(seen.id) == member.id);
        let done = seen.map_or(applied, |seen| applied_and_synced(applied, seen));
        // The member may have responded later than the leader, and be ahead of it.
        Some(leader.commit.saturating_sub(done))
    }

    /// The leader. If several nodes claim to lead, the one with the highest term.
    pub fn leader(&self) -> Option<&NodeStatus> {
        let is_leader =
            |member: &'_ Member<E>| matches!(&member.status, Ok(status) if status.is_leader());
        let statuses = self
            .members
            .iter()
            .filter(|member| is_leader(member))
            .filter_map(|m| m.status.as_ref().ok());
        statuses.max_by_key(|status| status.term)
    }

    /// Whether the node belongs to the leader's membership. None without a leader, and for a node
    /// that did not respond. A removed node may not know about its removal, and continue to run.
    pub fn is_member(&self, member: &Member<E>) -> Option<bool> {
        let status = member.status.as_ref().ok()?;
        let leader = self.leader()?;
        // Count the leader as a member, because it leads until its own removal is committed.
        let is_leader = (leader.id, leader.incarnation) == (status.id, status.incarnation);
        Some(
            is_leader
                || leader
                    .members
                    .iter()
                    .any(|member| is_same_incarnation(member, status)),
        )
    }

    /// The status of each node that responded.
    pub(crate) fn statuses(&self) -> impl Iterator<Item = &NodeStatus> {
        self.members.iter().filter_map(|m| m.status.as_ref().ok())
    }

    /// Whether more time may complete this overview: no node has responded, or one is missing that
    /// the others consider alive.
    fn lacks_live_node(&self) -> bool {
        let is_missing = |member: &Member<E>| {
            matches!(
                member.status,
                Err(EndpointState::Connecting
                    | EndpointState::Silent
                    | EndpointState::Unreachable(_)
                    | EndpointState::Lost(_))
            )
        };
        let is_alive = |member: &Member<E>| match self.leader() {
            Some(leader) => member
                .membership_entry
                .as_ref()
                .is_some_and(|seen| leader.is_responsive(seen)),
            None => self
                .statuses()
                .filter_map(|status| status.leader.as_ref())
                .any(|leader| member.id == Some(leader.node)),
        };

        if self.members.iter().all(is_missing) {
            return true;
        }
        self.members
            .iter()
            .any(|member| is_missing(member) && is_alive(member))
    }

    /// Whether the cluster runs the key-value store, and not the state machine of another
    /// application.
    pub fn is_store(&self) -> bool {
        self.statuses().any(|status| status.store.is_some())
    }

    /// Whether any node that responded has a certificate.
    pub fn uses_tls(&self) -> bool {
        self.statuses()
            .any(|status| status.certificate_days.is_some())
    }

    /// The nodes that responded and do not belong to a cluster yet.
    pub fn forming_nodes(&self) -> impl Iterator<Item = &NodeStatus> {
        self.statuses().filter(|status| status.is_forming())
    }

    /// The node that knows the membership best: the leader, or else the one with the highest commit
    /// index.
    pub(crate) fn best_informed_status(&self) -> Option<&NodeStatus> {
        let newest = || self.statuses().max_by_key(|status| status.commit);
        self.leader().or_else(newest)
    }

    /// The number of voters, and how many of them respond to the leader. Without a leader, counts
    /// the voters that responded to this client, in the membership of the node with the highest
    /// commit index. None if no node that responded belongs to a cluster.
    pub fn voter_counts(&self) -> Option<(usize, usize)> {
        if let Some(leader) = self.leader() {
            let voters = leader.members.iter().filter(|member| member.voter);
            return Some((voters.count(), leader.responsive_voters().count()));
        }

        let voters: BTreeSet<(u64, u64)> = self
            .best_informed_status()?
            .members
            .iter()
            .filter(|member| member.voter)
            // Include the incarnation, because a node with a new data directory is another member.
            .map(|member| (member.id, member.incarnation))
            .collect();

        let reached: BTreeSet<(u64, u64)> = self
            .statuses()
            .map(|status| (status.id, status.incarnation))
            .filter(|member| voters.contains(member))
            .collect();
        (!voters.is_empty()).then_some((voters.len(), reached.len()))
    }
}

/// The members in `status` whose nodes have started. The host of an unstarted member may not even
/// exist.
pub(crate) fn started_members(status: &NodeStatus) -> impl Iterator<Item = &MemberStatus> {
    let members = status.members.iter();
    members.filter(|member| !member.is_unstarted())
}

/// Whether `node` is `member`: both the id and the incarnation match.
pub(crate) fn is_same_incarnation(member: &MemberStatus, node: &NodeStatus) -> bool {
    (member.id, member.incarnation) == (node.id, node.incarnation)
}

/// Whether the members reject a node, because another process runs with its id.
fn is_duplicate_process(node: &NodeStatus) -> bool {
    node.problem(&ProblemKind::DuplicateProcess).is_some()
}

/// Whether both nodes lead, and neither can be a deposed leader that has not learned of that yet.
pub(crate) fn are_rival_leaders(a: &NodeStatus, b: &NodeStatus) -> bool {
    if !a.is_leader() || !b.is_leader() {
        return false;
    }

    if a.term == b.term {
        // Compare the processes, and not only the ids: one node may have responded at two
        // addresses, and a copy of a node has its id and incarnation too.
        let process_identity =
            |node: &NodeStatus| (node.id, node.incarnation, node.boot, is_sole_voter(node));
        return process_identity(a) != process_identity(b);
    }

    // Nobody can depose a sole voter. But a cluster may have shrunk to one voter after deposing the
    // earlier leader. That voter then has all committed entries, and the others follow nobody.
    let (earlier, later) = if a.term < b.term { (a, b) } else { (b, a) };
    let followers = earlier
        .responsive_voters()
        .filter(|voter| voter.id != later.id);
    let has_own_quorum = followers.count() > voter_ids(earlier).count() / 2;
    let may_have_shrunk = later.last >= earlier.commit && !has_own_quorum;
    is_sole_voter(earlier) || (is_sole_voter(later) && !may_have_shrunk)
}

/// Whether a node is the only voter in its own membership.
fn is_sole_voter(status: &NodeStatus) -> bool {
    voter_ids(status).eq([status.id])
}

/// The voters in a node's own membership.
fn voter_ids(status: &NodeStatus) -> impl Iterator<Item = u64> {
    let voters = status.members.iter().filter(|member| member.voter);
    voters.map(|member| member.id)
}
