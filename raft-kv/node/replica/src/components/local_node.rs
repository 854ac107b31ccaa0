//! The state that all components of a replica share: the node's identity, Raft core and clock.

use raft_core::{
    Identity, Index, LogId, MemberId, Membership, NodeId, Raft, RoleName, Status, Term, health,
    repair,
};
use raft_node_machine::wire::SnapshotHead;

use super::divergence_check::Verdict;
use super::divergence_check::hashes::LocalHashes;
use crate::ReplicaConfig;
use crate::bootstrap::Bootstrap;
use crate::unstarted_members::started_members;

/// The longest sleep between two rounds of the node loop, in ticks: 0.1 seconds. `/livez` relies on
/// regular rounds. For the state machine's clock, a process pause counts as at most twice this
/// time.
const SLEEP_TICKS_MAX: u32 = 10;

/// How long a log repair waits for a member's response, in election timeouts. The member may have
/// to read its whole log first.
const REPAIR_RESPONSE_TIMEOUTS: u64 = 3;

/// The node's progress in bootstrapping or joining a cluster.
#[derive(Clone, Debug)]
pub(crate) enum ClusterPhase {
    /// The node bootstraps a new cluster with other nodes.
    Bootstrapping(Bootstrap),
    /// The node writes the state of a backup as its first snapshot. All nodes already agree on the
    /// initial membership.
    RestoringBackup(Box<SnapshotHead>),
    /// The node waits for a leader to add it to an existing cluster.
    Joining,
    /// The node belongs to a cluster, and runs a Raft core.
    Formed(Box<MemberState>),
}

/// The state of a node that belongs to a cluster.
#[derive(Clone, Debug)]
pub(crate) struct MemberState {
    pub(crate) core: Raft,
    /// The initial membership of the cluster. `None` on a node that was added later and has not
    /// received it yet.
    pub(crate) initial_membership: Option<Membership>,
    /// Whether the disk records that the node belongs to the cluster. Only then may the node tell
    /// its peers that it does.
    pub(crate) is_durable: bool,
}

/// The state that all components share: this node's configuration, identity, Raft core and clock.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(crate) config: ReplicaConfig,
    pub(crate) identity: Identity,
    pub(crate) phase: ClusterPhase,
    /// The index of the last entry that the state machine has applied.
    pub(crate) applied: Index,
    /// The term of the entry at `applied`.
    pub(crate) applied_term: Term,
    /// The hashes of command outputs and states up to `applied`, for the divergence check.
    pub(crate) hashes: LocalHashes,
    /// The committed membership that the file `members` held at startup, with its log index.
    pub(crate) recorded_membership: Option<(Index, Membership)>,
    /// The time since the node started, in ticks.
    pub(crate) now_ticks: u64,
    /// For how many ticks this node has known no leader.
    leaderless_ticks: u32,
    /// Whether the node has stopped or failed. A stopped node ignores all events.
    pub(crate) is_stopped: bool,
    /// Whether clients cannot connect to this node's port.
    pub(crate) is_client_port_unusable: bool,
    /// Whether the backend cannot serve clients.
    pub(crate) is_backend_unusable: bool,
    /// Whether the divergence check has found that a majority disagrees with this node's results.
    pub(crate) is_outvoted: bool,
    /// What the divergence check forbids this node to do.
    pub(crate) verdict: Option<Verdict>,
    /// Whether the backend is taking a snapshot, and has not reported the result yet.
    pub(crate) is_taking_snapshot: bool,
    /// Whether the disk has no space for the log.
    pub(crate) is_log_full: bool,
    /// The number of times that writing a received snapshot has failed because the disk was full.
    pub(crate) snapshot_disk_full_count: u64,
}

impl LocalNode {
    /// Creates the state of a node whose state machine already holds the entries up to `applied`.
    pub(crate) fn new(
        config: ReplicaConfig,
        identity: Identity,
        phase: ClusterPhase,
        applied: LogId,
    ) -> Self {
        Self {
            config,
            identity,
            phase,
            applied: applied.index,
            applied_term: applied.term,
            hashes: LocalHashes::default(),
            recorded_membership: None,
            now_ticks: 0,
            leaderless_ticks: 0,
            is_stopped: false,
            is_client_port_unusable: false,
            is_backend_unusable: false,
            is_outvoted: false,
            verdict: None,
            is_taking_snapshot: false,
            is_log_full: false,
            snapshot_disk_full_count: 0,
        }
    }

    pub(crate) fn me(&self) -> MemberId {
        self.identity.member
    }

    /// The Raft core, or `None` until the node belongs to a cluster.
    pub(crate) fn raft(&self) -> Option<&Raft> {
        match &self.phase {
            ClusterPhase::Bootstrapping(_)
            | ClusterPhase::RestoringBackup(_)
            | ClusterPhase::Joining => None,
            ClusterPhase::Formed(member) => Some(&member.core),
        }
    }

    /// The mutable Raft core, or `None` if the node belongs to no cluster yet or has stopped.
    pub(crate) fn raft_mut(&mut self) -> Option<&mut Raft> {
        match &mut self.phase {
            ClusterPhase::Formed(member) if !self.is_stopped => Some(&mut member.core),
            _ => None,
        }
    }

    /// The Raft core. Panics if the node belongs to no cluster yet.
    pub(crate) fn core(&self) -> &Raft {
        self.raft().expect("the cluster is formed")
    }

    /// The mutable Raft core. Panics if the node belongs to no cluster yet or has stopped.
    pub(crate) fn core_mut(&mut self) -> &mut Raft {
        self.raft_mut()
            .expect("the cluster is formed, and the node has not stopped")
    }

    pub(crate) fn status(&self) -> Option<Status> {
        self.raft().map(Raft::status)
    }

    pub(crate) fn term(&self) -> Term {
        self.raft().map_or(Term::ZERO, Raft::term)
    }

    /// This node's Raft role. A node that belongs to no cluster counts as a follower.
    pub(crate) fn role(&self) -> RoleName {
        self.raft().map_or(RoleName::Follower, Raft::role)
    }

    /// Whether this node is currently unable to serve clients.
    pub(crate) fn is_unusable(&self) -> bool {
        self.is_client_port_unusable || self.is_backend_unusable || self.is_outvoted
    }

    /// Tells the Raft core whether this node [is unusable](Self::is_unusable).
    pub(crate) fn report_unusable(&mut self) {
        let is_unusable = self.is_unusable();
        if let Some(core) = self.raft_mut() {
            health::set_unusable(core, is_unusable);
        }
    }

    /// Advances the clock of the Raft core, or of the bootstrap protocol.
    pub(crate) fn tick(&mut self, elapsed_ticks: u32) {
        match &mut self.phase {
            ClusterPhase::Bootstrapping(bootstrap) => bootstrap.tick(elapsed_ticks),
            ClusterPhase::RestoringBackup(_) | ClusterPhase::Joining => {}
            ClusterPhase::Formed(member) => member.core.tick(elapsed_ticks),
        }

        self.leaderless_ticks = match self.raft().and_then(Raft::leader) {
            Some(_) => 0,
            None => self.leaderless_ticks.saturating_add(elapsed_ticks),
        };
    }

    /// The ticks until the next timer of the Raft core, or of the bootstrap protocol, expires.
    pub(crate) fn ticks_until_deadline(&self) -> u32 {
        match &self.phase {
            ClusterPhase::Bootstrapping(bootstrap) => bootstrap.ticks_until_deadline(),
            ClusterPhase::RestoringBackup(_) | ClusterPhase::Joining => u32::MAX,
            ClusterPhase::Formed(member) => member.core.ticks_until_deadline(),
        }
    }

    pub(crate) fn election_timeout_ticks(&self) -> u32 {
        self.config.core.election_timeout_ticks
    }

    /// Converts `count` election timeouts to ticks.
    pub(crate) fn timeouts_to_ticks(&self, count: u64) -> u64 {
        count * u64::from(self.election_timeout_ticks())
    }

    /// How long a log repair waits for a member's response, in ticks.
    pub(crate) fn repair_timeout_ticks(&self) -> u64 {
        self.timeouts_to_ticks(REPAIR_RESPONSE_TIMEOUTS)
    }

    /// The longest sleep between two rounds of the node loop. It is well below the heartbeat
    /// interval, because the core treats a longer gap as a pause of the process.
    pub(crate) fn sleep_ticks_max(&self) -> u32 {
        (self.config.core.heartbeat_ticks / 2).clamp(1, SLEEP_TICKS_MAX)
    }

    /// Whether this node has known no leader for at least `timeouts` election timeouts.
    pub(crate) fn is_leaderless_for(&self, timeouts: u32) -> bool {
        let timeout_ticks = timeouts.saturating_mul(self.election_timeout_ticks());
        self.leaderless_ticks >= timeout_ticks && self.raft().and_then(Raft::leader).is_none()
    }

    /// The newest committed membership, if corruption has removed its entry from the log.
    pub(crate) fn membership_lost_from_log(&self) -> Option<&Membership> {
        let raft = self.raft()?;
        let (at, recorded) = self.recorded_membership.as_ref()?;
        let is_lost = repair::claim(raft).is_some() && raft.status().membership_at.index < *at;
        is_lost.then_some(recorded)
    }

    /// The log index of the [lost membership](Self::membership_lost_from_log), if that membership lists
    /// `node` as removed and still contains this node.
    pub(crate) fn removal_index_lost_from_log(&self, node: NodeId) -> Option<Index> {
        let lost = self.membership_lost_from_log()?;
        let (at, _) = self.recorded_membership.as_ref()?;
        (lost.removed().contains(&node) && lost.contains(self.me())).then_some(*at)
    }

    /// The newest known membership, even if corruption has removed its entry from the log.
    pub(crate) fn known_membership(&self) -> Option<&Membership> {
        self.membership_lost_from_log()
            .or(self.raft().map(Raft::membership))
    }

    /// The other members that have started. Only these members may fetch this node's data.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = MemberId> {
        let members = self
            .known_membership()
            .into_iter()
            .flat_map(started_members);
        members.filter(|member| *member != self.me())
    }

    /// The members to fetch missing data from, in the order of [`fetch_sources`].
    pub(crate) fn fetch_sources(&self) -> Vec<MemberId> {
        let leader = self.raft().and_then(Raft::leader);
        let of_members = |members| fetch_sources(self.me(), members, leader);
        self.known_membership().map(of_members).unwrap_or_default()
    }
}

/// The members to fetch missing data from, in order of preference. This node comes first, because
/// its own corrupt files need no network. The leader comes last, because it is busy with clients.
pub(crate) fn fetch_sources(
    me: MemberId,
    members: &Membership,
    leader: Option<NodeId>,
) -> Vec<MemberId> {
    let mut sources: Vec<MemberId> = started_members(members)
        .filter(|member| *member != me)
        .collect();
    sources.sort_by_key(|member| Some(member.node) == leader);
    sources.insert(0, me);
    sources
}
