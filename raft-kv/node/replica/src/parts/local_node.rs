//! What all parts of a replica know: who this node is, its core, and the time.

use raft_core::{
    Identity, Index, LogId, MemberId, Membership, NodeId, Raft, RoleName, Status, Term,
};
use raft_node_machine::wire::SnapshotHead;

use super::comparison::hashes::OwnHashes;
use crate::ReplicaConfig;
use crate::bootstrap::Bootstrap;
use crate::unstarted::started_members;

/// Limit on the time between two rounds, in ticks: 0.1 seconds. `/livez` relies on regular rounds.
/// A pause counts as at most twice this time for the state machine.
const SLEEP_TICKS_MAX: u32 = 10;

/// How long a repair waits for a member, in election timeouts. That may have to read its whole log
/// first.
const REPAIR_TIMEOUTS: u64 = 3;

/// How far the node is on its way into a cluster.
#[derive(Clone, Debug)]
pub(crate) enum Phase {
    /// It bootstraps a cluster with other nodes.
    Forming(Bootstrap),
    /// All nodes agree on the first membership. The state of a backup is being written as the first
    /// snapshot.
    Restoring(Box<SnapshotHead>),
    /// It waits for a leader to add it.
    Joining,
    Formed(Box<Member>),
}

/// A node that belongs to a cluster.
#[derive(Clone, Debug)]
pub(crate) struct Member {
    pub(crate) core: Raft,
    /// The first membership of the cluster. None on a node that was added and has not received it
    /// yet.
    pub(crate) initial_membership: Option<Membership>,
    /// Whether the disk records that the node belongs to the cluster. Only then may it say so to
    /// others.
    pub(crate) durable: bool,
}

/// This node.
#[derive(Debug)]
pub(crate) struct LocalNode {
    pub(crate) config: ReplicaConfig,
    pub(crate) identity: Identity,
    pub(crate) phase: Phase,
    /// The last entry that the state machine has applied.
    pub(crate) applied: Index,
    /// The term of the entry at `applied`.
    pub(crate) applied_term: Term,
    /// The hashes of outputs and states up to there.
    pub(crate) hashes: OwnHashes,
    /// The content of the file `members` at the start.
    pub(crate) recorded_members: Option<(Index, Membership)>,
    /// The time since the node started, in ticks.
    pub(crate) ticks: u64,
    /// For how many ticks this node has known no leader.
    leaderless_ticks: u32,
    /// Whether the node has stopped, or failed. Then all events are ignored.
    pub(crate) stopped: bool,
    /// Whether clients cannot connect.
    pub(crate) is_port_unusable: bool,
    /// Whether the backend cannot serve them.
    pub(crate) is_backend_unusable: bool,
    /// Whether a majority has other results than this node.
    pub(crate) is_outvoted: bool,
    /// Whether the backend has been asked for a snapshot that has no result yet.
    pub(crate) is_taking_snapshot: bool,
    /// Whether the disk has no space for the log.
    pub(crate) is_log_full: bool,
    /// How often the file of a received snapshot has found no space.
    pub(crate) receives_without_space: u64,
}

impl LocalNode {
    /// `applied` is the last entry that the state machine holds already.
    pub(crate) fn new(
        config: ReplicaConfig,
        identity: Identity,
        phase: Phase,
        applied: LogId,
    ) -> Self {
        Self {
            config,
            identity,
            phase,
            applied: applied.index,
            applied_term: applied.term,
            hashes: OwnHashes::default(),
            recorded_members: None,
            ticks: 0,
            leaderless_ticks: 0,
            stopped: false,
            is_port_unusable: false,
            is_backend_unusable: false,
            is_outvoted: false,
            is_taking_snapshot: false,
            is_log_full: false,
            receives_without_space: 0,
        }
    }

    pub(crate) fn me(&self) -> MemberId {
        self.identity.member
    }

    /// The core; none until the cluster is formed.
    pub(crate) fn raft(&self) -> Option<&Raft> {
        match &self.phase {
            Phase::Forming(_) | Phase::Restoring(_) | Phase::Joining => None,
            Phase::Formed(member) => Some(&member.core),
        }
    }

    /// The core, for passing an event; none after the node has stopped.
    pub(crate) fn raft_mut(&mut self) -> Option<&mut Raft> {
        match &mut self.phase {
            Phase::Formed(member) if !self.stopped => Some(&mut member.core),
            _ => None,
        }
    }

    /// The core, in code that only runs once the cluster is formed.
    pub(crate) fn core(&self) -> &Raft {
        self.raft().expect("the cluster is formed")
    }

    /// The mutable core, for passing an event, in code that never runs after the node has stopped.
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

    /// The role in the cluster. A node that belongs to none is a follower.
    pub(crate) fn role(&self) -> RoleName {
        self.raft().map_or(RoleName::Follower, Raft::role)
    }

    /// Tells the core whether clients cannot use this node, for any reason.
    pub(crate) fn report_unusable(&mut self) {
        let is_unusable = self.is_port_unusable || self.is_backend_unusable || self.is_outvoted;
        if let Some(core) = self.raft_mut() {
            core.set_unusable(is_unusable);
        }
    }

    /// Passes the time to the core, or to the bootstrap.
    pub(crate) fn tick(&mut self, elapsed_ticks: u32) {
        match &mut self.phase {
            Phase::Forming(bootstrap) => bootstrap.tick(elapsed_ticks),
            Phase::Restoring(_) | Phase::Joining => {}
            Phase::Formed(member) => member.core.tick(elapsed_ticks),
        }

        self.leaderless_ticks = match self.raft().and_then(Raft::leader) {
            Some(_) => 0,
            None => self.leaderless_ticks.saturating_add(elapsed_ticks),
        };
    }

    /// Ticks until the core, or the bootstrap, does anything by itself.
    pub(crate) fn ticks_until_deadline(&self) -> u32 {
        match &self.phase {
            Phase::Forming(bootstrap) => bootstrap.ticks_until_deadline(),
            Phase::Restoring(_) | Phase::Joining => u32::MAX,
            Phase::Formed(member) => member.core.ticks_until_deadline(),
        }
    }

    pub(crate) fn election_timeout_ticks(&self) -> u32 {
        self.config.core.election_timeout_ticks
    }

    /// The ticks in this number of election timeouts.
    pub(crate) fn timeouts(&self, count: u64) -> u64 {
        count * u64::from(self.election_timeout_ticks())
    }

    /// How long a repair waits for a member, in ticks.
    pub(crate) fn repair_timeout_ticks(&self) -> u64 {
        self.timeouts(REPAIR_TIMEOUTS)
    }

    /// How long the node sleeps at most between two rounds. It is well within a heartbeat, because
    /// the core takes a process that is silent for longer for one that was paused.
    pub(crate) fn sleep_ticks_max(&self) -> u32 {
        (self.config.core.heartbeat_ticks / 2).clamp(1, SLEEP_TICKS_MAX)
    }

    /// Whether this node has known no leader for this number of election timeouts.
    pub(crate) fn is_leaderless_for(&self, timeouts: u32) -> bool {
        let timeout_ticks = timeouts.saturating_mul(self.election_timeout_ticks());
        self.leaderless_ticks >= timeout_ticks && self.raft().and_then(Raft::leader).is_none()
    }

    /// The newest committed membership, while damage has removed it from the log.
    pub(crate) fn lost_membership(&self) -> Option<&Membership> {
        let raft = self.raft()?;
        let (at, recorded) = self.recorded_members.as_ref()?;
        let is_lost = raft.claim().is_some() && raft.status().membership_at.index < *at;
        is_lost.then_some(recorded)
    }

    /// The index of the lost membership, if that says that a node was removed and this one was not.
    pub(crate) fn lost_removal(&self, node: NodeId) -> Option<Index> {
        let lost = self.lost_membership()?;
        let (at, _) = self.recorded_members.as_ref()?;
        (lost.removed().contains(&node) && lost.contains(self.me())).then_some(*at)
    }

    /// The membership, also if damage has removed it from the log.
    pub(crate) fn known_membership(&self) -> Option<&Membership> {
        self.lost_membership().or(self.raft().map(Raft::membership))
    }

    /// The other members. Only they may read this node's data.
    pub(crate) fn other_members(&self) -> impl Iterator<Item = MemberId> {
        let members = self
            .known_membership()
            .into_iter()
            .flat_map(started_members);
        members.filter(|member| *member != self.me())
    }

    /// See [`sources`].
    pub(crate) fn sources(&self) -> Vec<MemberId> {
        let leader = self.raft().and_then(Raft::leader);
        let of_members = |members| sources(self.me(), members, leader);
        self.known_membership().map(of_members).unwrap_or_default()
    }
}

/// The members to ask for something that this node lacks. Its own damaged files come first, because
/// they need no network. The leader comes last, because the clients need it.
pub(crate) fn sources(me: MemberId, members: &Membership, leader: Option<NodeId>) -> Vec<MemberId> {
    let mut sources: Vec<MemberId> = started_members(members).filter(|it| *it != me).collect();
    sources.sort_by_key(|member| Some(member.node) == leader);
    sources.insert(0, me);
    sources
}
