//! Starts a node: as a member of a new cluster, or as a new node of an existing one.

use alloc::collections::BTreeMap;
use alloc::vec;
use alloc::vec::Vec;

use crate::config::Config;
use crate::election::timeout::ElectionTimer;
use crate::election::transfer::TransferAttempts;
use crate::error::StartError;
use crate::extensions::health::disk_full::DiskFull;
use crate::extensions::health::disk_stall::DiskStall;
use crate::extensions::health::replication_stall::StepDowns;
use crate::extensions::health::slow_leader_succession::SlowLeaderSuccession;
use crate::extensions::health::slow_members::OwnDelays;
use crate::extensions::health::unreachable_by_clients::ClientReachability;
use crate::extensions::rollback::fork::ForkState;
use crate::extensions::rollback::lost_entry_claim::Claim;
use crate::extensions::rollback::restart_survey::Survey;
use crate::invariants::CheckedState;
use crate::log::Log;
use crate::log::entry::{Entry, Payload};
use crate::membership::log::MembershipLog;
use crate::membership::removed_members::RemovalReports;
use crate::membership::{Membership, MembershipError};
use crate::persistence::outbox::Outbox;
use crate::persistence::pending_writes::{PendingWrites, SnapshotRecord};
use crate::raft::{Raft, ReportedRole};
use crate::read::follower_read::ForwardedReads;
use crate::replication::apply::ApplyState;
use crate::replication::outcomes::CommittedProposals;
use crate::role::{Role, RoleName};
use crate::snapshot::{Snapshot, Snapshots};
use crate::types::{ClusterId, HardState, Identity, Index, LogId, Term};
use crate::util::rng::Rng;

impl Raft {
    /// The log entry of a new cluster's first membership.
    pub const BOOTSTRAP_ENTRY: LogId = LogId::new(1, 1);

    /// Starts a member of a new cluster, on an empty disk.
    ///
    /// All members must be started with the same `membership`. Each writes it as entry 1 of term 1,
    /// so that all logs begin equally. The node neither votes nor campaigns before this is durable.
    ///
    /// The [crate documentation](crate#bootstrap) says how the nodes agree on `membership`.
    ///
    /// # Errors
    /// If the settings or the membership are invalid, the membership does not contain this node, or
    /// the identity has no cluster id.
    pub fn bootstrap(
        config: Config,
        identity: Identity,
        membership: Membership,
    ) -> Result<Self, StartError> {
        check_bootstrap(&config, identity, &membership)?;

        let mut raft = Self::from_stored_state(
            config,
            identity,
            HardState::default(),
            Log::empty(LogId::ZERO),
            Vec::new(),
            Index::ZERO,
        );

        raft.term = Self::BOOTSTRAP_ENTRY.term;
        // The term of the first entry must be durable before or with it.
        raft.pending_writes.hard_state_changed();

        // Every log begins with a membership, so that new nodes receive it like any other entry.
        raft.append(Entry {
            id: Self::BOOTSTRAP_ENTRY,
            payload: Payload::Membership(membership),
        });

        raft.reported_role = raft.role_to_report();
        raft.last_checked = CheckedState::of(&raft);
        Ok(raft)
    }

    /// Starts a member of a new cluster that begins with an existing state, such as a backup.
    ///
    /// The driver's state machine already contains the state, and the file of `snapshot` is
    /// durable. All members must be started with the same snapshot, whose last entry is its
    /// membership. The first write records it on an empty disk. The node neither votes nor
    /// campaigns before this is durable.
    ///
    /// # Errors
    /// As for [`Raft::bootstrap`], or if the snapshot's last entry is not its membership.
    pub fn bootstrap_from(
        config: Config,
        identity: Identity,
        snapshot: Snapshot,
    ) -> Result<Self, StartError> {
        check_bootstrap(&config, identity, &snapshot.membership)?;
        let last = snapshot.last;
        // As in every cluster, the first membership must have a log entry of its own.
        if !snapshot.is_valid() || snapshot.membership_at != last || last.term == Term::ZERO {
            return Err(StartError::BadSnapshot(last));
        }

        let mut raft = Self::from_stored_state(
            config,
            identity,
            HardState::default(),
            Log::empty(last),
            vec![(last, snapshot.membership.clone())],
            last.index,
        );

        raft.term = last.term;
        raft.pending_writes.hard_state_changed();
        // Mark the whole log as not durable until the snapshot is recorded, as for a received
        // snapshot.
        raft.pending_writes.log_changed(Index::ZERO.next());
        raft.snapshots.bootstrap(last.index);
        raft.pending_writes.record_snapshot(SnapshotRecord {
            snapshot,
            replaces_log: true,
        });

        raft.reported_role = raft.role_to_report();
        raft.last_checked = CheckedState::of(&raft);
        Ok(raft)
    }

    /// Starts a new node of an existing cluster, on an empty disk.
    ///
    /// It waits for the leader to send it the log. Until it knows a membership, it neither votes
    /// nor campaigns. Add it to the cluster with [`Raft::change_membership`] on the leader.
    ///
    /// # Errors
    /// If the settings are invalid, or the identity has no cluster id.
    pub fn join(config: Config, identity: Identity) -> Result<Self, StartError> {
        config.validate().map_err(StartError::Config)?;
        if identity.cluster == ClusterId::UNKNOWN {
            return Err(StartError::NoCluster);
        }

        Ok(Self::from_stored_state(
            config,
            identity,
            HardState::default(),
            Log::empty(LogId::ZERO),
            Vec::new(),
            Index::ZERO,
        ))
    }

    /// Creates a follower from its stored state. All public constructors call this.
    pub(crate) fn from_stored_state(
        config: Config,
        identity: Identity,
        hard_state: HardState,
        log: Log,
        memberships: Vec<(LogId, Membership)>,
        applied: Index,
    ) -> Self {
        // Only committed entries are compacted or applied.
        let commit = hard_state.commit.max(log.base().index).max(applied);

        // All nodes may use the same seed, and must still draw different timeouts. So must all
        // groups on the same hosts, or one host would win all their elections.
        let cluster = u128::from_le_bytes(identity.cluster.0);
        let seed = [
            config.seed,
            identity.member.node.0,
            identity.member.incarnation.0,
            identity.boot.0,
            cluster as u64,
            (cluster >> 64) as u64,
        ];

        let last = log.last();
        let mut raft = Self {
            term: hard_state.term,
            voted_for: hard_state.voted_for,
            log,

            commit,
            apply: ApplyState::new(applied),
            role: Role::Follower,

            leader: None,
            election_timer: ElectionTimer::default(),
            leader_request_number: 0,
            transfer_attempts: TransferAttempts::default(),

            verified_index: Index::ZERO,
            pending_writes: PendingWrites::new(last.index, (hard_state.term, hard_state.voted_for)),
            committed_proposals: CommittedProposals::default(),
            stored_commit: hard_state.commit,

            memberships: MembershipLog::new(memberships),
            removal_reports: RemovalReports::default(),
            snapshots: Snapshots::new(None, applied),
            forwarded_reads: ForwardedReads::default(),

            config,
            identity,
            now: 0,
            rng: Rng::new(&seed),
            last_sequence_number: 0,
            outbox: Outbox::default(),

            reported_role: ReportedRole {
                term: hard_state.term,
                role: RoleName::Follower,
                leader: None,
            },
            reported_membership_at: LogId::ZERO,
            reported_incarnations: BTreeMap::new(),
            last_checked: CheckedState::default(),

            claim: Claim::new(hard_state.claim, last),
            survey: Survey::default(),
            fork_state: ForkState::default(),

            disk_full: DiskFull::default(),
            disk_stall: DiskStall::default(),
            step_downs: StepDowns::default(),
            own_delays: OwnDelays::default(),
            succession: SlowLeaderSuccession::default(),
            usability: ClientReachability::default(),
        };

        raft.reported_role.role = raft.role_name();
        raft.draw_election_timeout();
        raft.last_checked = CheckedState::of(&raft);
        raft
    }
}

/// Checks whether this node can be a member of a new cluster with this membership.
fn check_bootstrap(
    config: &Config,
    identity: Identity,
    membership: &Membership,
) -> Result<(), StartError> {
    config.validate().map_err(StartError::Config)?;
    if identity.cluster == ClusterId::UNKNOWN {
        return Err(StartError::NoCluster);
    }

    // Without voters, no leader could be elected.
    if membership.voters().is_empty() {
        return Err(StartError::Membership(MembershipError::NoVoter));
    }

    // A node outside of the membership has to join later. See `join`.
    if !membership.contains(identity.member) {
        return Err(StartError::NotAMember(identity.member));
    }
    Ok(())
}
