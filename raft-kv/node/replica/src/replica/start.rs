//! The settings of a replica, and its start from a new or an existing data directory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft_core::tuning::{self, DiskSummary};
use raft_core::{
    Boot, ClusterId, Config, ConfigError, HardState, Identity, Index, LogId, MemberId, Membership,
    RecoverError, Snapshot, StateMachineKind, Term,
};
use raft_node_machine::hash::BuildInfo;
use raft_node_machine::wire::{RestoredState, SnapshotFile, cluster_id};

use super::{
    ApplyLag, ApplyQueue, CommitBroadcast, CorruptionRepair, DivergenceCheck, FetchServer,
    LocalDelays, LogBacklog, LogRepair, MembershipAnnouncer, PeerAddresses, PendingReads,
    PendingWrites, Pings, PreferredLeader, Replica, SnapshotReceiver, SnapshotSender, Snapshots,
    Standing, StateMachineClock, VersionUpgrade, VoterReplacer, WipedMembers,
};
use crate::bootstrap::{Bootstrap, InitialMembersError, NodeAddresses};
use crate::components::divergence_check::replay::ReplayCheck;
use crate::components::leader_silence::LeaderSilence;
use crate::components::local_node::{ClusterPhase, LocalNode, MemberState};
use crate::components::membership_announcer::publish_committed_membership;
use crate::components::voter_health::RecentLogEnds;
use crate::fetch::{FetchConfig, Requester};
use crate::ticks::ticks_in;
use crate::unstarted_members::UnstartedMembers;
use crate::wire::RecordedOutputHashes;
use crate::{Backend, Defragmentation};

/// A node's default survey timeout, in election timeouts. It can be longer than the core's, because
/// the node's pings end the wait for a voter that has long been dead.
pub const SURVEY_ELECTION_TIMEOUTS: u32 = 5;

/// How long a voter has to be silent by default, before a standby replaces it.
pub const REPLACE_AFTER: Duration = Duration::from_secs(15 * 60);

/// The settings of a replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaConfig {
    /// The settings of the core.
    pub core: Config,
    /// The address of this node in its settings, if they list it. If the membership has another one,
    /// the node has moved or is a copy.
    pub listed_address: Option<String>,
    /// Limit on open writes. More are rejected as busy.
    pub writes_max: usize,
    /// Limit on open reads. More are rejected as busy.
    pub reads_max: usize,
    /// Limit on the bytes of entries that wait for the disk, above which a leader accepts no
    /// requests. It must be small enough that a slow disk writes them before the core considers the
    /// disk stalled. A follower with a database accepts no entries while four times as much is not
    /// applied.
    pub backlog_bytes_max: usize,
    /// How long a voter has to be silent before a standby replaces it, in ticks. Less than six
    /// election timeouts count as six.
    pub replace_after_ticks: u64,
    /// How long a member has to be silent before the leader readmits its node with a new data
    /// directory, in ticks. Less than six election timeouts count as six. None to leave that to an
    /// operator.
    pub readmit_after_ticks: Option<u64>,
    /// The minimum interval between divergence checks, in ticks. For each check, the leader appends
    /// an entry that makes all members hash their states. None for a backend without sessions,
    /// which could not apply such entries.
    pub divergence_check_ticks: Option<u64>,
    /// Identifies the build of the application. If set, the node compares the outputs of a log
    /// replay with the outputs that it recorded earlier.
    pub build: Option<BuildInfo>,
    /// The limits of fetching data from other members.
    pub fetch: FetchConfig,
}

impl ReplicaConfig {
    /// The defaults: 65,536 writes and as many reads, and 16 MiB that wait for the disk.
    #[must_use]
    pub const fn new(mut core: Config) -> Self {
        let heartbeat_ticks = core.heartbeat_ticks;
        // Tell the core that the state is in memory for every backend: a node always starts from
        // its last snapshot, and applies the log from there.
        core.state_machine = StateMachineKind::InMemory;
        if core.survey_timeout_ticks.is_none() {
            let ticks = core
                .election_timeout_ticks
                .saturating_mul(SURVEY_ELECTION_TIMEOUTS);
            core.survey_timeout_ticks = Some(ticks);
        }

        Self {
            core,
            listed_address: None,
            writes_max: 1 << 16,
            reads_max: 1 << 16,
            backlog_bytes_max: 16 << 20,
            replace_after_ticks: ticks_in(REPLACE_AFTER),
            readmit_after_ticks: None,
            divergence_check_ticks: None,
            build: None,
            fetch: FetchConfig::new(heartbeat_ticks),
        }
    }
}

/// The node to start, and the state to start from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartParams {
    /// The node, with the incarnation of its data directory.
    pub member: MemberId,
    /// The boot number, which rises with each start on the same data directory.
    pub boot: Boot,
    /// How the node gets into a cluster. Used only while its data directory belongs to none.
    pub origin: ClusterOrigin,
    /// The content of the data directory. None if the node has not joined a cluster yet.
    pub disk: Option<RecoveredDisk>,
}

/// How a node with a new data directory gets into a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterOrigin {
    /// Bootstrap a new cluster with these initial members.
    Bootstrap(NodeAddresses),
    /// Bootstrap a new cluster from a backup. The state machine must hold the backup's state.
    Restore {
        /// The nodes of the new cluster.
        initial_members: NodeAddresses,
        /// The restored state.
        restored: RestoredState,
    },
    /// Wait until the leader of an existing cluster adds this node.
    Join,
}

/// The content of the data directory of a node that belongs to a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveredDisk {
    /// The id of the cluster that the data directory belongs to.
    pub cluster: ClusterId,
    /// The first membership of the cluster. None on a node that was added and has not received it
    /// yet.
    pub initial_membership: Option<Membership>,
    /// The newest snapshot. The state machine must hold its state.
    pub snapshot: Option<(SnapshotFile, Snapshot)>,
    /// The position of the last entry before the log.
    pub base: LogId,
    /// The last hard state.
    pub hard_state: HardState,
    /// The first entry of each term in the log.
    pub term_starts: Vec<(Index, Term)>,
    /// The last index of the log.
    pub last: Index,
    /// All memberships in the log, in order.
    pub memberships: Vec<(LogId, Membership)>,
    /// The newest membership that was known to be committed, with its index. After corruption, the
    /// log may lack it.
    pub recorded_members: Option<(Index, Membership)>,
    /// The hashes of the outputs before this start.
    pub recorded_outputs: Option<RecordedOutputHashes>,
}

impl RecoveredDisk {
    /// Whether the log contains an entry with this index and term.
    pub(crate) fn has_entry(&self, id: LogId) -> bool {
        let start = self
            .term_starts
            .iter()
            .rfind(|(first, _)| *first <= id.index);
        id.index <= self.last && start.is_some_and(|&(_, term)| term == id.term)
    }

    /// Whether the newest membership has only one voter.
    #[must_use]
    pub fn has_one_voter(&self) -> bool {
        let newest = self.newest_membership();
        newest.is_some_and(|(_, membership)| membership.voters().len() == 1)
    }

    /// The newest membership, committed or not, with the id of its log entry.
    pub fn newest_membership(&self) -> Option<(LogId, Membership)> {
        let snapshot = self.snapshot.as_ref().map(|(_, snapshot)| snapshot);
        let covered = snapshot.map(|stored| (stored.membership_at, stored.membership.clone()));
        self.memberships.last().cloned().or(covered)
    }
}

/// Why a replica did not start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReplicaError {
    /// The settings are invalid.
    #[error("the settings are invalid: {0}")]
    Config(ConfigError),
    /// The list of nodes for the bootstrap is invalid.
    #[error(transparent)]
    InitialMembers(#[from] InitialMembersError),
    /// The stored initial membership and the data directory have different cluster ids.
    #[error(
        "the data directory belongs to cluster {stored}, but its first membership to cluster {found}"
    )]
    OtherCluster {
        /// The cluster according to the metadata.
        stored: ClusterId,
        /// The cluster according to the first membership.
        found: ClusterId,
    },
    /// The persistent Raft state is inconsistent: `raft-core` cannot have written it.
    #[error("the content of the data directory is inconsistent: {0}")]
    Recover(RecoverError),
}

impl From<ConfigError> for ReplicaError {
    fn from(error: ConfigError) -> Self {
        Self::Config(error)
    }
}

impl From<RecoverError> for ReplicaError {
    fn from(error: RecoverError) -> Self {
        Self::Recover(error)
    }
}

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Starts a replica. `backend` must be empty, or hold the state of the snapshot in `start`.
    ///
    /// # Errors
    /// If the settings are invalid, or the data directory is inconsistent.
    pub fn start(
        config: ReplicaConfig,
        start: StartParams,
        backend: B,
    ) -> Result<Self, ReplicaError> {
        config.core.validate()?;
        let StartParams {
            member,
            boot,
            origin,
            mut disk,
        } = start;
        let replay = match (&config.build, &mut disk) {
            (Some(build), Some(disk)) => ReplayCheck::new(build, disk),
            _ => ReplayCheck::default(),
        };

        let mut identity = Identity {
            cluster: ClusterId::UNKNOWN,
            member,
            boot,
        };
        let mut addresses = BTreeMap::new();
        let mut restored_up_to = Index::ZERO;
        let disk_snapshot = disk.as_ref().and_then(|disk| disk.snapshot.clone());
        let hello_interval_ticks = config.core.heartbeat_ticks;
        let recorded = disk.as_ref().and_then(|disk| disk.recorded_members.clone());

        let listed_address = config.listed_address.clone();

        let phase = match (disk, origin) {
            // The cluster in the data directory takes precedence over the settings.
            (Some(disk), _) => {
                identity.cluster = disk.cluster;
                addresses = known_addresses(&disk);
                let member = recover(config.core.clone(), identity, disk)?;
                ClusterPhase::Formed(Box::new(member))
            }
            (None, ClusterOrigin::Bootstrap(initial_members)) => {
                addresses = initial_members.clone();
                ClusterPhase::Bootstrapping(Bootstrap::new(
                    member,
                    initial_members,
                    None,
                    hello_interval_ticks,
                )?)
            }
            (
                None,
                ClusterOrigin::Restore {
                    initial_members,
                    restored,
                },
            ) => {
                addresses = initial_members.clone();
                restored_up_to = restored.file.last.index;
                let restored = Some(restored);
                ClusterPhase::Bootstrapping(Bootstrap::new(
                    member,
                    initial_members,
                    restored,
                    hello_interval_ticks,
                )?)
            }
            (None, ClusterOrigin::Join) => ClusterPhase::Joining,
        };

        let file = disk_snapshot.as_ref().map(|(file, _)| *file);
        let last = file.map_or(LogId::ZERO, |file| file.last);
        let mut local = LocalNode::new(config, identity, phase, last);
        local.recorded_membership = recorded;
        // Count the entries of a restored backup as applied, because the state machine already
        // holds its state.
        local.applied = local.applied.max(restored_up_to);
        local.hashes.begin_hash_run(local.applied);

        let mut replica = Self::new(local, backend, file);
        replica.divergence_check.replay = replay;
        replica
            .divergence_check
            .replay
            .compare_replayed_outputs(&replica.local, &mut replica.actions);
        replica
            .addresses
            .start(addresses, &replica.local, &mut replica.actions);

        let address = replica.addresses.peers().get(&member.node);
        let is_listed_elsewhere = listed_address.is_some_and(|listed| address != Some(&listed));
        replica.standing = Standing::after_start(is_listed_elsewhere, &replica.local);

        if let Some((file, snapshot)) = disk_snapshot {
            replica.start_from_snapshot(file, &snapshot);
        }
        Ok(replica)
    }

    fn start_from_snapshot(&mut self, file: SnapshotFile, snapshot: &Snapshot) {
        self.set_snapshot_interval_factor(file);
        // Publish the snapshot's membership now, because its entry is compacted and will not be
        // applied again.
        let at = snapshot.membership_at.index;
        publish_committed_membership(at, &snapshot.membership, &mut self.actions);
    }

    /// Creates the replica and its components. `backend` must hold the state of `snapshot`.
    fn new(local: LocalNode, backend: B, snapshot: Option<SnapshotFile>) -> Self {
        Self {
            actions: VecDeque::new(),
            writes: PendingWrites::new(),
            reads: PendingReads::new(),
            pending_membership_changes: BTreeSet::new(),
            standing: Standing::default(),
            shutdown: None,
            backlog: LogBacklog::default(),
            apply_lag: ApplyLag::default(),
            is_hard_state_without_claim: false,
            delays: LocalDelays::default(),
            commit_broadcast: CommitBroadcast::default(),
            unapplied: ApplyQueue::default(),
            machine_clock: StateMachineClock::default(),
            addresses: PeerAddresses::default(),
            connections: Vec::new(),
            unstarted: UnstartedMembers::default(),
            membership_announcer: MembershipAnnouncer::default(),
            wiped: WipedMembers::default(),
            upgrade: VersionUpgrade::new(backend.release()),
            pings: Pings::default(),
            leader_silence: LeaderSilence::default(),
            log_ends: RecentLogEnds::default(),
            standbys: VoterReplacer::default(),
            preferred_leader: PreferredLeader::default(),
            divergence_check: DivergenceCheck::default(),
            snapshots: Snapshots::new(snapshot),
            snapshot_announcements: SnapshotSender::default(),
            snapshot_receiver: SnapshotReceiver::default(),
            fetch_requester: Requester::new(local.config.fetch, local.identity.boot),
            fetch_server: FetchServer::default(),
            log_repair: LogRepair::default(),
            corruption: CorruptionRepair::default(),
            defragmentation: Defragmentation::default(),
            next_file_maintenance_ticks: 0,
            local,
            backend,
        }
    }
}

/// The addresses of all members that the disk names. Some were removed, and may not know it yet.
fn known_addresses(disk: &RecoveredDisk) -> NodeAddresses {
    let snapshot = disk.snapshot.iter().map(|(_, stored)| &stored.membership);
    let in_log = disk.memberships.iter().map(|(_, membership)| membership);
    snapshot.chain(in_log).flat_map(crate::addresses).collect()
}

fn recover(
    config: Config,
    identity: Identity,
    disk: RecoveredDisk,
) -> Result<MemberState, ReplicaError> {
    let found = disk.initial_membership.as_ref().map(cluster_id);
    // The cluster id is a hash of the first membership, so both must match.
    if let Some(found) = found
        && found != disk.cluster
    {
        return Err(ReplicaError::OtherCluster {
            stored: disk.cluster,
            found,
        });
    }

    // Start an election early: a live leader would connect within two heartbeats.
    let election_delay_ticks = 2 * config.heartbeat_ticks;
    let mut core = tuning::recover_from_summary(
        config,
        DiskSummary {
            identity,
            hard_state: disk.hard_state,
            base: disk.base,
            applied: disk
                .snapshot
                .as_ref()
                .map_or(Index::ZERO, |(file, _)| file.last.index),
            snapshot: disk.snapshot.map(|(_, snapshot)| snapshot),
            runs: disk.term_starts,
            last: disk.last,
            memberships: disk.memberships,
        },
    )?;

    core.leader_presumed_dead(election_delay_ticks);
    Ok(MemberState {
        core,
        initial_membership: disk.initial_membership,
        is_durable: true,
    })
}
