//! Which voters the leader can count on. That decides the failure tolerance, and whether an operator
//! may remove a member.
//!
//! Responses to heartbeats prove little: a voter also sends them while it lacks half of the log, or
//! while its disk hangs. So a voter counts only if it *keeps up*: it has stored every entry that is
//! older than two election timeouts. That says nothing about large entries, or about the links
//! that only an election needs. The [pings](super::pings) test both.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use raft_core::{Index, Membership, NodeId, ProposeError, Status, Term};
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Command, OpaqueCommand};

use super::LocalNode;
use super::pings::{Pings, ProbeOutcome};
use crate::ContactedNode;

/// How long a member may take to store an entry, in election timeouts.
const KEEP_UP_TIMEOUTS: u64 = 2;

/// Remembers where the log has ended during the last few election timeouts.
#[derive(Debug, Default)]
pub(crate) struct RecentLogEnds {
    /// The tick and the last index of each sample, oldest first. Only the first sample is old
    /// enough that its entries are due.
    samples: VecDeque<(u64, Index)>,
    /// The tick, the term and the index of the last test write for a member command.
    test_write: Option<(u64, Term, Index)>,
}

impl RecentLogEnds {
    /// Records that the log ends at `last` now.
    pub(crate) fn record(&mut self, last: Index, local: &LocalNode) {
        let now = local.now_ticks;
        self.samples.push_back((now, last));

        let limit = local.timeouts_to_ticks(KEEP_UP_TIMEOUTS);
        while self.samples.get(1).is_some_and(|(at, _)| now - at >= limit) {
            self.samples.pop_front();
        }
    }

    /// The last entry that a member must have stored in order to keep up. The log ends at `last`.
    pub(crate) fn due_index(&self, last: Index) -> Index {
        // The log may have been truncated since the sample.
        self.samples.front().map_or(last, |(_, due)| last.min(*due))
    }

    /// The index of a recent test write, or `None` if there is none. A voter that has not stored
    /// the write falls behind before this time is over.
    pub(crate) fn recent_test_write(&self, local: &LocalNode) -> Option<Index> {
        let (at, term, index) = self.test_write?;
        let is_recent = local.now_ticks - at < local.timeouts_to_ticks(KEEP_UP_TIMEOUTS + 1);
        (is_recent && term == local.core().term()).then_some(index)
    }

    /// Proposes a test write, because an idle leader does not know which voters can store entries.
    pub(crate) fn propose_test_write(&mut self, local: &mut LocalNode) {
        let command = encode_command(&Command::<OpaqueCommand>::without_effect());
        let core = local.core_mut();
        // Other rejections tell enough: entries are pending already, or disks are known to be full.
        if core.propose(vec![command]) == Err(ProposeError::Transferring) {
            return;
        }

        let (term, index) = (core.term(), core.last().index);
        self.test_write = Some((local.now_ticks, term, index));
    }
}

/// Why a voter does not count towards a quorum that can commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum VoterFault {
    #[error("cannot be reached")]
    Silent,
    #[error("has a full disk")]
    DiskFull { keeps_up: bool },
    #[error("does not keep up with the log")]
    Behind,
    #[error("does not receive the leader's large packets")]
    LosesLargePackets,
    #[error("cannot serve clients")]
    Unusable,
}

/// What a leader knows about the voters and the links between them, at one moment.
#[derive(Debug)]
pub struct VoterHealth {
    leader: NodeId,
    due_index: Index,
    faults: BTreeMap<NodeId, VoterFault>,
    /// The responding voters whose last probes did not arrive. One that has just returned is
    /// among them until it has answered the next probe, because its silence may have hidden a loss.
    missed_probes: BTreeSet<NodeId>,
    /// The pairs of responding voters that have not confirmed a usable link in both directions. The
    /// lower id comes first.
    broken_links: BTreeSet<(NodeId, NodeId)>,
}

impl VoterHealth {
    /// Judges the voters in the `status` of a leader, which is connected to `connections`. Each
    /// must have stored the log up to `due_index`.
    pub(crate) fn new(
        status: &Status,
        due_index: Index,
        connections: &[ContactedNode],
        pings: &Pings,
        local: &LocalNode,
    ) -> Self {
        let leader = local.me();
        let fault = |member, is_full, stored, is_unusable| {
            if is_full {
                Some(VoterFault::DiskFull {
                    keeps_up: stored >= due_index,
                })
            } else if stored < due_index {
                Some(VoterFault::Behind)
            } else if pings.last_probe(member) == ProbeOutcome::Lost {
                Some(VoterFault::LosesLargePackets)
            } else if is_unusable {
                Some(VoterFault::Unusable)
            } else {
                None
            }
        };

        let mut faults = BTreeMap::new();
        if let Some(fault) = fault(leader, status.full, status.durable, local.is_unusable()) {
            faults.insert(leader.node, fault);
        }

        let mut responding = vec![leader];
        let peers = status.peers.iter();
        for peer in peers.filter(|peer| status.membership.is_voter(peer.member)) {
            // Require a connection too, because a voter that has just stopped was heard recently.
            let is_connected = connections.iter().any(|node| node.member == peer.member);
            let is_recent = |ticks| ticks <= local.timeouts_to_ticks(1);
            if !is_connected || !peer.silent_ticks.is_some_and(is_recent) {
                faults.insert(peer.member.node, VoterFault::Silent);
                continue;
            }

            responding.push(peer.member);
            if let Some(fault) = fault(peer.member, peer.full, peer.match_index, peer.unusable) {
                faults.insert(peer.member.node, fault);
            }
        }

        let reaches = |from, to| pings.is_link_usable(from, to, local);
        let mut broken_links = BTreeSet::new();
        for &first in &responding {
            for &second in responding.iter().filter(|other| first.node < other.node) {
                if !reaches(first, second) || !reaches(second, first) {
                    broken_links.insert((first.node, second.node));
                }
            }
        }

        Self {
            leader: leader.node,
            due_index,
            faults,
            missed_probes: responding
                .iter()
                .filter(|voter| pings.last_probe(**voter) != ProbeOutcome::NoLoss)
                .map(|voter| voter.node)
                .collect(),
            broken_links,
        }
    }

    pub(crate) fn leader(&self) -> NodeId {
        self.leader
    }

    /// Whether a member that has stored the log up to `match_index` keeps up.
    #[must_use]
    pub fn keeps_up(&self, match_index: Index) -> bool {
        match_index >= self.due_index
    }

    /// The pairs of voters that respond to the leader, but lack a usable link in at least one
    /// direction. The lower id comes first.
    pub(crate) fn broken_links(&self) -> impl Iterator<Item = (NodeId, NodeId)> {
        self.broken_links.iter().copied()
    }

    /// How many voters may stop, whichever they are, while the cluster still commits. With broken
    /// links, the true number may be higher.
    #[must_use]
    pub fn failure_tolerance(&self, membership: &Membership) -> usize {
        let spare = |voters: &[NodeId], replaced: usize| {
            let linked = self.linked_voters(voters).len();
            linked.saturating_sub(quorum(voters.len() + replaced))
        };

        let new = spare(membership.voters(), 0);
        if !membership.is_joint() {
            return new;
        }
        new.min(spare(membership.outgoing(), membership.replaced().len()))
    }

    /// Whether the leader loses large packets, and the voters that still store its entries are no
    /// quorum. Small writes may then commit, but ordinary ones cannot.
    #[must_use]
    pub fn is_replication_stalled(&self, membership: &Membership) -> bool {
        let stores = |voter: &&NodeId| {
            matches!(self.faults.get(voter), None | Some(VoterFault::Unusable))
                && !self.missed_probes.contains(voter)
        };
        let lacks_quorum = |voters: &[NodeId], replaced: usize| {
            voters.iter().filter(stores).count() < quorum(voters.len() + replaced)
        };

        !self.missed_probes.is_empty()
            && (lacks_quorum(membership.voters(), 0)
                || (membership.is_joint()
                    && lacks_quorum(membership.outgoing(), membership.replaced().len())))
    }

    /// Whether a cluster of these voters could commit.
    pub(crate) fn can_commit(&self, voters: &[NodeId]) -> bool {
        if !voters.contains(&self.leader) {
            return self.can_commit_without_leader(voters);
        }

        // The leader stays, so the followers need no links to each other.
        self.working_voters(voters).len() >= quorum(voters.len())
    }

    /// Whether a quorum of these voters would store a new membership. Even a full disk has space for
    /// that, but not for many entries before it.
    pub(crate) fn can_store_membership(&self, voters: &[NodeId]) -> bool {
        let stores = |voter: &&NodeId| {
            !matches!(
                self.faults.get(voter),
                Some(
                    VoterFault::Silent
                        | VoterFault::Behind
                        | VoterFault::LosesLargePackets
                        | VoterFault::DiskFull { keeps_up: false }
                )
            )
        };
        voters.iter().filter(stores).count() >= quorum(voters.len())
    }

    /// Whether these voters could elect another leader than the current one, and commit.
    pub(crate) fn can_commit_without_leader(&self, voters: &[NodeId]) -> bool {
        let mut others = voters.to_vec();
        others.retain(|voter| *voter != self.leader);
        self.linked_voters(&others).len() >= quorum(voters.len())
    }

    /// Names the faults of these voters, and of the links between them.
    pub(crate) fn describe_faults(&self, voters: &[NodeId]) -> String {
        let mut texts = Vec::new();
        for (node, fault) in &self.faults {
            if voters.contains(node) {
                texts.push(format!("node {node} {fault}"));
            }
        }
        for (first, second) in self.broken_links() {
            if voters.contains(&first) && voters.contains(&second) {
                texts.push(format!(
                    "the link between nodes {first} and {second} is broken or too slow"
                ));
            }
        }
        texts.join(", and ")
    }

    fn working_voters(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let mut working = voters.to_vec();
        working.retain(|voter| !self.faults.contains_key(voter));
        working
    }

    /// Finds working voters that all reach each other, so that any quorum of them can commit. It
    /// leaves out the voter with the most broken links until no such link is left.
    fn linked_voters(&self, voters: &[NodeId]) -> Vec<NodeId> {
        let mut group = self.working_voters(voters);
        loop {
            let broken_link_count = |voter: NodeId| {
                let link = |other: &NodeId| (voter.min(*other), voter.max(*other));
                let links = group.iter().map(link);
                links
                    .filter(|link| self.broken_links.contains(link))
                    .count()
            };
            let counts = group.iter().map(|&voter| (broken_link_count(voter), voter));
            let Some((1.., worst)) = counts.max() else {
                return group;
            };
            group.retain(|voter| *voter != worst);
        }
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use crate::components::testing::{ELECTION_TIMEOUT_TICKS, node, voters};

    /// The knowledge of leader 1, with these faults and broken links.
    pub(crate) fn health(faults: &[(u64, VoterFault)], links: &[(u64, u64)]) -> VoterHealth {
        let missed_probes = faults
            .iter()
            .filter(|(_, fault)| *fault == VoterFault::LosesLargePackets)
            .map(|&(node, _)| NodeId(node))
            .collect();
        let faults = faults.iter().map(|&(node, fault)| (NodeId(node), fault));
        let links = links.iter().map(|&(a, b)| (NodeId(a), NodeId(b)));
        VoterHealth {
            leader: NodeId(1),
            due_index: Index::ZERO,
            faults: faults.collect(),
            missed_probes,
            broken_links: links.collect(),
        }
    }

    #[test]
    fn an_entry_is_due_after_two_election_timeouts() {
        let mut local = node(1);
        let mut log_ends = RecentLogEnds::default();
        assert_eq!(log_ends.due_index(Index(7)), Index(7));

        for timeouts in 0..=10 {
            local.now_ticks = timeouts * u64::from(ELECTION_TIMEOUT_TICKS);
            log_ends.record(Index(100 + timeouts), &local);
        }
        assert_eq!(log_ends.due_index(Index(110)), Index(108));
        assert_eq!(
            log_ends.due_index(Index(50)),
            Index(50),
            "after a truncation"
        );
        assert_eq!(log_ends.samples.len(), 3);
    }

    #[test]
    fn lost_packets_stall_replication_only_if_the_other_voters_are_no_quorum() {
        use VoterFault::{Behind, LosesLargePackets, Silent, Unusable};
        let is_stalled =
            |faults: &[_]| health(faults, &[]).is_replication_stalled(&voters(&[1, 2, 3]));

        assert!(!is_stalled(&[(2, LosesLargePackets)]));
        assert!(!is_stalled(&[(2, LosesLargePackets), (3, Unusable)]));
        assert!(!is_stalled(&[(2, Behind), (3, Behind)]), "that may be load");
        for other in [LosesLargePackets, Silent, Behind] {
            assert!(is_stalled(&[(2, LosesLargePackets), (3, other)]), "{other}");
        }
    }

    #[test]
    fn a_returning_voter_does_not_end_a_stall_before_it_answers_a_probe() {
        for other in [VoterFault::LosesLargePackets, VoterFault::Silent] {
            let mut health = health(&[(2, other)], &[]);
            assert!(!health.is_replication_stalled(&voters(&[1, 2, 3])));

            health.missed_probes.insert(NodeId(3));
            assert!(health.is_replication_stalled(&voters(&[1, 2, 3])));
        }
    }

    /// The entry may share its packet with the commands that follow it.
    #[test]
    fn a_voter_that_loses_large_packets_cannot_store_a_membership() {
        let lossy = health(&[(2, VoterFault::LosesLargePackets)], &[]);

        assert!(!lossy.can_store_membership(&[1, 2].map(NodeId)));
        assert!(lossy.can_store_membership(&[1, 2, 3].map(NodeId)));
    }

    #[test]
    fn failure_tolerance_counts_working_voters_that_reach_each_other() {
        let three = voters(&[1, 2, 3]);
        assert_eq!(health(&[], &[]).failure_tolerance(&three), 1);
        assert_eq!(health(&[], &[(2, 3)]).failure_tolerance(&three), 0);
        let behind = [(2, VoterFault::Behind)];
        assert_eq!(health(&behind, &[]).failure_tolerance(&three), 0);

        let five = voters(&[1, 2, 3, 4, 5]);
        assert_eq!(health(&[], &[]).failure_tolerance(&five), 2);
        assert_eq!(health(&behind, &[(2, 3)]).failure_tolerance(&five), 1);
        let isolated = [(2, 3), (2, 4), (2, 5)];
        assert_eq!(health(&[], &isolated).failure_tolerance(&five), 1);
        assert_eq!(health(&[], &[(2, 3), (4, 5)]).failure_tolerance(&five), 0);
    }
}
