//! [`Replica`], a node without I/O: the Raft core, the state machine, and the pending requests.
//!
//! The node loop passes events and the time. Then it carries out the actions that
//! [`Replica::next_action`] and [`Replica::next_deferred_action`] return. Nothing here has a clock,
//! a file, a socket or randomness, and every map is ordered. So the same events always give the
//! same actions, and the simulator runs this code.
//!
//! Every request has a *waiter*, which the caller gets back exactly once: with the result, as
//! certainly not applied, or as unknown. It gets a result only after this node's state machine has
//! applied the entry that holds the command.
//!
//! The state and the rules are in the [components](crate::components). The modules here pass each
//! event to the components that it concerns, in a fixed order.

mod apply;
mod backend;
mod bootstrap;
mod client_requests;
pub(crate) mod events;
mod fetch;
mod invariants;
mod membership;
pub(crate) mod persist;
mod snapshots;
pub(crate) mod start;
mod status;
mod ticks_and_shutdown;

use std::collections::{BTreeSet, VecDeque};
use std::fmt;
use std::time::Duration;

use raft_core::{Effect, Event, Outcome, ProposalId};

use crate::components::apply_lag::ApplyLag;
use crate::components::apply_queue::{ApplyQueue, ApplyTask};
use crate::components::availability::Standing;
use crate::components::backpressure::LogBacklog;
use crate::components::commit_broadcast::CommitBroadcast;
use crate::components::corruption_repair::CorruptionRepair;
use crate::components::disk_and_cpu_delays::LocalDelays;
use crate::components::divergence_check::DivergenceCheck;
use crate::components::fetch_server::FetchServer;
use crate::components::leader_silence::LeaderSilence;
use crate::components::local_node::ClusterPhase;
use crate::components::log_repair::LogRepair;
use crate::components::membership_announcer::MembershipAnnouncer;
use crate::components::peer_addresses::PeerAddresses;
use crate::components::pings::Pings;
use crate::components::preferred_leader::PreferredLeader;
use crate::components::reads::PendingReads;
use crate::components::shutdown::Shutdown;
use crate::components::snapshot_transfer::{SnapshotReceiver, SnapshotSender};
use crate::components::snapshots::Snapshots;
use crate::components::standby::VoterReplacer;
use crate::components::state_machine_clock::StateMachineClock;
use crate::components::version_upgrade::VersionUpgrade;
use crate::components::voter_health::RecentLogEnds;
use crate::components::wiped_members::WipedMembers;
use crate::components::writes::PendingWrites;
use crate::components::{LocalNode, Outbox};
use crate::fetch::Requester;
use crate::unstarted_members::UnstartedMembers;
use crate::{Action, Backend, ContactedNode, Defragmentation, Fatal, Notice};

/// The logic of one node, without I/O. `W` and `R` are the waiters of writes and reads.
pub struct Replica<B: Backend, W, R> {
    local: LocalNode,
    backend: B,
    actions: VecDeque<Action<B, W, R>>,

    // The state for client requests.
    writes: PendingWrites<W>,
    reads: PendingReads<R>,
    /// Membership changes that are not decided yet.
    pending_membership_changes: BTreeSet<ProposalId>,
    standing: Standing,
    /// The graceful shutdown in progress. None until the node is told to stop.
    shutdown: Option<Shutdown>,

    // The components that write the log and drive the state machine.
    backlog: LogBacklog,
    apply_lag: ApplyLag,
    /// Whether a hard state was passed to the log since the start, and the newest one has no claim.
    is_hard_state_without_claim: bool,
    delays: LocalDelays,
    commit_broadcast: CommitBroadcast,
    unapplied: ApplyQueue,
    machine_clock: StateMachineClock,

    // The components that track the other members.
    addresses: PeerAddresses,
    /// The nodes that this node has an open connection to.
    connections: Vec<ContactedNode>,
    unstarted: UnstartedMembers,
    membership_announcer: MembershipAnnouncer,
    wiped: WipedMembers,
    upgrade: VersionUpgrade,
    pings: Pings,
    leader_silence: LeaderSilence,
    log_ends: RecentLogEnds,
    standbys: VoterReplacer,
    preferred_leader: PreferredLeader,
    divergence_check: DivergenceCheck,

    // The components for snapshots, data transfers and repairs.
    snapshots: Snapshots,
    snapshot_announcements: SnapshotSender,
    snapshot_receiver: SnapshotReceiver,
    fetch_requester: Requester,
    fetch_server: FetchServer,
    log_repair: LogRepair,
    corruption: CorruptionRepair,
    defragmentation: Defragmentation,
    /// When to look for files to remove or replace, in ticks since the start.
    next_file_maintenance_ticks: u64,
}

impl<B: Backend, W, R> fmt::Debug for Replica<B, W, R> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut replica = f.debug_struct("Replica");
        replica.field("view", &self.view()).finish_non_exhaustive()
    }
}

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Fails all open requests, and ignores all events from now on. Actions that were returned
    /// before stay valid.
    pub fn stop(&mut self) {
        if !self.local.is_stopped {
            self.fail_requests();
            self.divergence_check
                .replay
                .record_outputs(&self.local, &mut self.actions);
            self.local.is_stopped = true;
        }
    }

    /// Returns the next action for the node loop. Call it after a batch of events until it returns
    /// none. One action may cover the whole batch: for example, one write to the log.
    pub fn next_action(&mut self) -> Option<Action<B, W, R>> {
        loop {
            if let Some(action) = self.actions.pop_front() {
                return Some(action);
            }
            if self.local.is_stopped {
                return None;
            }

            self.membership_announcer.announce_membership(
                &self.addresses,
                &self.local,
                &mut self.actions,
            );
            self.upgrade
                .propose_upgrade_if_ready(&self.backend, &mut self.local);
            // Return the actions of the announcement or the upgrade first.
            if !self.actions.is_empty() {
                continue;
            }

            let effect = match &mut self.local.phase {
                ClusterPhase::Bootstrapping(_) => {
                    self.continue_bootstrap();
                    if self.actions.is_empty()
                        && matches!(self.local.phase, ClusterPhase::Bootstrapping(_))
                    {
                        // There is nothing to send, and the nodes do not agree yet.
                        return None;
                    }
                    continue;
                }
                ClusterPhase::RestoringBackup(_) | ClusterPhase::Joining => return None,
                ClusterPhase::Formed(member) => member.core.next_effect()?,
            };
            self.on_effect(effect);
        }
    }

    /// Carries out an effect of the core. Most become actions.
    fn on_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Send(envelope) => self.actions.send_envelope(envelope),
            Effect::Persist(job) => self.on_persist(job),
            Effect::Apply(job) => self.unapplied.push(ApplyTask::Apply(job.entries)),
            Effect::FetchLog(job) => self.actions.push_back(Action::FetchLog(job)),
            Effect::TakeSnapshot(snapshot) => {
                self.unapplied.push(ApplyTask::TakeSnapshot(snapshot));
            }
            Effect::SendSnapshot(envelope) => {
                self.snapshot_announcements.on_send_snapshot(
                    envelope,
                    &self.snapshots,
                    &mut self.local,
                    &mut self.actions,
                );
            }
            Effect::InstallSnapshot(snapshot) => self.on_install_snapshot(&snapshot),
            Effect::CompactLog { up_to } => self
                .actions
                .push_back(Action::CompactLog { up_to: up_to.index }),
            Effect::ReadReady(id) => self.reads.on_confirmed(id, &self.local, &mut self.actions),
            Effect::ReadFailed(id) => self.reads.on_failed(id, &mut self.actions),
            // Membership changes, upgrades and writes share the proposal ids. The guards tell them
            // apart.
            Effect::Outcome(id, outcome) if self.pending_membership_changes.remove(&id) => {
                self.actions
                    .push_back(Action::MembershipChangeEnded { id, outcome });
            }
            Effect::Outcome(id, outcome) if self.upgrade.is_upgrade_proposal(id) => {
                self.upgrade.on_proposal_outcome(outcome);
            }
            Effect::Outcome(id, outcome) => self.writes.on_outcome(id, outcome, &mut self.actions),
            Effect::Forked(fork) => self.fail(Fatal::Forked(fork)),
            Effect::Event(event) => self.on_core_event(event),
        }
    }

    fn on_core_event(&mut self, event: Event) {
        match event {
            // Only record the wiped member, because the core's event is already logged.
            Event::PeerReplaced { now, .. } => {
                self.wiped.on_wiped(now);
            }
            // This node may not apply the open writes for a long time, so their clients should
            // retry with the next leader.
            Event::DiskStalled {
                stepped_down: true, ..
            } => self.writes.fail_all(&mut self.actions),
            Event::Removed { .. } => self.standing.record_removal(),
            Event::MembershipCommitted { .. } => self.pings.ping_soon(),
            // From now on, only the membership says where the other nodes are.
            Event::ClaimEnded { .. } => self.addresses.refresh(&self.local, &mut self.actions),
            _ => {}
        }

        self.actions.notify(Notice::Core(event));
    }

    /// Applies entries, and returns the next action that waits until all others are carried out.
    /// Call it when [`Replica::next_action`] returns none. The round ends when both return none.
    /// `now` returns the present time, as for [`Replica::advance`].
    pub fn next_deferred_action(&mut self, now: impl Fn() -> Duration) -> Option<Action<B, W, R>> {
        if self.commit_broadcast.poll(now(), &mut self.local) {
            return self.next_action();
        }

        while self.run_next_apply_task(&now) {
            if let Some(action) = self.next_action() {
                return Some(action);
            }
        }

        self.standing.update(&self.local);
        self.maintain_files();
        self.poll_backend();
        if (self.poll_downloads() || !self.actions.is_empty())
            && let Some(action) = self.next_action()
        {
            return Some(action);
        }

        self.unapplied.end_round();
        self.backlog.update_stalled(self.has_backlog(), &self.local);
        // Stop the state machine's clock while a leader is blocked or stalled, because its clients
        // cannot renew their leases. After a verdict, timers must not act on a doubtful state.
        let rejects_writes = self.backend.status().is_blocked
            || self.backlog.is_stalled()
            || self.local.verdict.is_some();
        self.machine_clock
            .record_request_acceptance(self.accepts_requests() && !rejects_writes);

        self.check_invariants();
        None
    }

    /// Whether the last round ran out of time to apply entries. Then the next round should follow
    /// at once.
    #[must_use]
    pub fn has_entries_to_apply(&self) -> bool {
        !self.unapplied.is_empty() && !self.backend.status().is_waiting_for_job
    }

    /// Fails all open writes, membership changes and reads.
    fn fail_requests(&mut self) {
        self.writes.fail_all(&mut self.actions);
        for id in std::mem::take(&mut self.pending_membership_changes) {
            let outcome = Outcome::Unknown;
            self.actions
                .push_back(Action::MembershipChangeEnded { id, outcome });
        }
        self.reads.fail_all(&mut self.actions);
    }

    /// Stops the node because of an error. The last action reports it.
    fn fail(&mut self, reason: Fatal) {
        if !self.local.is_stopped {
            self.stop();
            self.actions.push_back(Action::Fatal(reason));
        }
    }
}
