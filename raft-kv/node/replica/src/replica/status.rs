//! The accessors for a replica's status: role, leader, members, versions and problems.

use raft_core::{Identity, Index, MemberId, NodeId, Raft, Status};
use raft_node_protocol::release::Release;
use raft_node_protocol::{Availability, Problem};

use super::Replica;
use crate::bootstrap::NodeAddresses;
use crate::components::local_node::ClusterPhase;
use crate::components::log_repair::MissingLogData;
use crate::components::peer_filter;
use crate::{Backend, Divergence, NodeView, NotApplied, Verdict};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// The identity of the node. The cluster is unknown until it is formed.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.local.identity
    }

    /// A summary of the node's Raft state, for the header of every response.
    #[must_use]
    pub fn view(&self) -> NodeView {
        NodeView {
            cluster: self.local.identity.cluster,
            node: self.local.me().node,
            term: self.local.term(),
            role: self.local.role(),
            applied: self.local.applied,
            applied_term: self.local.applied_term,
            has_live_leader: self
                .local
                .raft()
                .is_some_and(|raft| raft.leader().is_some()),
        }
    }

    /// Why the node has not joined a cluster yet. None once the cluster is formed.
    #[must_use]
    pub fn cluster_wait_reason(&self) -> Option<Problem> {
        match &self.local.phase {
            ClusterPhase::Bootstrapping(bootstrap) => Some(bootstrap.wait_reason()),
            ClusterPhase::RestoringBackup(_) => Some(Problem::other("writing the restored state")),
            ClusterPhase::Joining => Some(self.joining_status()),
            ClusterPhase::Formed(_) => None,
        }
    }

    /// Whether the node waits for others to bootstrap a cluster with it.
    #[must_use]
    pub fn is_bootstrapping(&self) -> bool {
        matches!(self.local.phase, ClusterPhase::Bootstrapping(_))
    }

    /// The number of writes and reads that have not completed yet.
    #[must_use]
    pub fn open_request_count(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    /// The Raft core. None until the cluster is formed.
    #[must_use]
    pub fn raft(&self) -> Option<&Raft> {
        self.local.raft()
    }

    /// The status of the core; none until the cluster is formed.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        self.local.status()
    }

    /// The leader and its address, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<(NodeId, &str)> {
        self.addresses.leader(&self.local)
    }

    /// The error that redirects a client to the leader, for a request that only the leader can
    /// serve.
    #[must_use]
    pub fn not_leader_error(&self) -> NotApplied {
        self.addresses.not_leader_error(&self.local)
    }

    /// The addresses of the other nodes, without those that were removed.
    #[must_use]
    pub fn member_addresses(&self) -> NodeAddresses {
        self.addresses.member_addresses()
    }

    /// Whether a node was removed from the membership, as far as this node knows.
    #[must_use]
    pub fn is_former_member(&self, node: NodeId) -> bool {
        self.addresses.is_former_member(node)
    }

    /// Whether this node processes the messages of `node`, instead of ignoring them.
    #[must_use]
    pub fn accepts_messages_from(&self, node: NodeId) -> bool {
        peer_filter::listens_to(node, &self.addresses, &self.local)
    }

    /// The members that came back with a new data directory, with their new incarnations.
    pub fn wiped_members(&self) -> impl Iterator<Item = MemberId> {
        self.wiped.list(&self.local)
    }

    /// Whether the node may serve clients.
    #[must_use]
    pub fn availability(&self) -> Availability {
        self.standing.availability(&self.local)
    }

    /// Whether the node has no leader, but has applied all that it knows to be committed.
    #[must_use]
    pub fn has_replayed_without_leader(&self) -> bool {
        self.standing.has_replayed_without_leader(&self.local)
    }

    /// Whether the node may tell clients the addresses of the members.
    #[must_use]
    pub fn may_announce_addresses(&self) -> bool {
        self.standing.may_announce_addresses(&self.local)
    }

    /// Whether the node has applied all that was committed when it first heard a leader.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.standing.has_caught_up()
    }

    /// Whether a majority disagrees with this node's outputs or state.
    #[must_use]
    pub fn is_outvoted(&self) -> bool {
        self.local.is_outvoted
    }

    /// What a divergence forbids this node to do. Pass it to [`Replica::remember_verdict`] after a
    /// restart.
    #[must_use]
    pub fn verdict(&self) -> Option<Verdict> {
        self.local.verdict
    }

    /// The data that the last attempt at a log repair could not find. None while there is a leader.
    #[must_use]
    pub fn missing_repair_data(&self) -> Option<&MissingLogData> {
        self.log_repair.missing_data()
    }

    /// The divergence between this node and other members, if one was detected.
    #[must_use]
    pub fn divergence(&self) -> Option<&Divergence> {
        self.divergence_check.divergence()
    }

    /// Hashes of the state after some recent entries, with their indexes, ascending.
    #[must_use]
    pub fn state_hashes(&self) -> Vec<(u64, u64)> {
        self.local.hashes.state_hashes(self.backend.state_hash())
    }

    /// The newest entry after which the whole state was compared with that of another member.
    #[must_use]
    pub fn last_compared_index(&self) -> Index {
        self.divergence_check.last_compared_index()
    }

    /// Whether the state can be compared with those of all members, as far as this node knows.
    #[must_use]
    pub fn is_state_comparable(&self) -> bool {
        self.divergence_check.is_comparable(&self.local)
    }

    /// The problems of the replicated state: faults of the backend, deferred snapshots and
    /// divergence.
    #[must_use]
    pub fn state_problems(&self) -> Vec<Problem> {
        let mut problems = self.backend.report().problems;
        problems.extend(
            self.upgrade
                .deferred_snapshot_problem(self.cluster_version()),
        );
        problems.extend(self.divergence_check.problems(&self.local));
        problems
    }

    /// The release of this node.
    #[must_use]
    pub fn release(&self) -> &Release {
        self.upgrade.release()
    }

    /// Whether the log may contain an entry that upgrades the version and is not applied yet. Only
    /// for a leader.
    #[must_use]
    pub fn is_version_upgrade_pending(&self) -> bool {
        self.upgrade.is_upgrade_pending(&self.local)
    }

    /// Explains why the cluster version or the toolkit version is lower than this node supports.
    /// None if both are up to date, or if this node is not the leader.
    #[must_use]
    pub fn upgrade_blocker(&self) -> Option<String> {
        self.upgrade
            .describe_upgrade_blockers(self.format_versions(), &self.local)
    }

    /// The time of the last [`Replica::advance`], in ticks.
    #[must_use]
    pub fn ticks(&self) -> u64 {
        self.local.now_ticks
    }

    /// The shortest time that this node waits for a leader before it starts an election, in ticks.
    #[must_use]
    pub fn election_timeout_ticks(&self) -> u32 {
        self.local.election_timeout_ticks()
    }

    /// How long the node sleeps at most between two rounds, in ticks.
    #[must_use]
    pub fn sleep_ticks_max(&self) -> u32 {
        self.local.sleep_ticks_max()
    }

    /// The number of ticks without progress after which a disk counts as stalled.
    pub fn disk_stall_ticks(&self) -> u32 {
        self.local.config.core.disk_stall_ticks
    }

    /// Whether this node is a voter according to a membership that corruption has removed from its
    /// log.
    pub fn is_voter_by_lost_membership(&self) -> bool {
        let lost = self.local.membership_lost_from_log();
        lost.is_some_and(|membership| membership.is_voter(self.local.me()))
    }
}
