//! A node without I/O: the Raft core, the state machine, and everyone who waits for an answer.
//!
//! The node loop passes events and the time. Then it carries out the actions that
//! [`Replica::next_action`] and [`Replica::next_deferred_action`] return. Nothing here has a clock,
//! a file, a socket or randomness, and every map is ordered. So the same events always give the
//! same actions, and the simulator runs this code.
//!
//! Every request has a *waiter*, which the caller gets back exactly once: with the result, as
//! certainly not applied, or as unknown. It gets a result only after this node's state machine has
//! applied the entry that holds the command.

pub(crate) mod action;
mod address_discovery;
mod apply;
mod backlog;
mod bootstrap;
mod commit_broadcast;
mod damage;
mod data;
mod defragment;
mod delays;
pub(crate) mod events;
#[doc(hidden)]
pub mod fetch;
mod history;
mod membership;
pub(crate) mod persist;
mod pings;
mod readability;
mod reads;
#[doc(hidden)]
pub mod repair;
mod shutdown;
mod snapshot_transfer;
mod snapshots;
mod standby;
mod start;
mod strangers;
mod time;
mod upgrade;
mod writes;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use raft_core::{
    Effect, Event, Identity, Incarnation, Index, Membership, NodeId, Outcome, ProposalId, Raft,
    RoleName, Status, Term,
};

pub use action::{
    Action, Fatal, NotDone, Notice, Received, SnapshotAction, View, WorkerJob, WriteFailure,
};
pub(crate) use address_discovery::addresses;
pub(crate) use apply::panic_message;
pub use defragment::Defragmentation;
use delays::RecentTimes;
use fetch::Fetching;
pub use reads::{Freshness, ReadRequest};
pub use standby::{pause_replacements, standbys};
pub use start::{FormedDisk, Origin, ReplicaConfig, ReplicaError, Start};

use crate::Storage;
use crate::bootstrap::{Bootstrap, NodeAddresses};
use crate::history::Keeper;
use crate::wire::SnapshotHead;
use address_discovery::{FormerMember, LearnedAddresses};
use apply::{Task, Unapplied};
use backlog::Backlog;
use data::Data;
use pings::Pings;
use readability::Progress;
use reads::Reads;
use repair::Repair;
use shutdown::Shutdown;
use snapshots::Snapshots;
use standby::Observations;
use upgrade::Upgrade;
use writes::Writes;

/// How far the node is on its way into a cluster.
#[derive(Clone, Debug)]
enum Phase {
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
struct Member {
    core: Raft,
    /// The first membership of the cluster. None on a node that was added and has not received it
    /// yet.
    initial_membership: Option<Membership>,
    /// Whether the disk records that the node belongs to the cluster. Only then may it say so to
    /// others.
    durable: bool,
}

/// A node. `W` and `R` are the waiters of writes and reads.
#[derive(Debug)]
pub struct Replica<S, W, R>
where
    S: Storage,
{
    config: ReplicaConfig,
    identity: Identity,
    phase: Phase,
    machine: S,
    applied: Index,
    /// The term of the entry at `applied`.
    applied_term: Term,
    writes: Writes<W>,
    reads: Reads<R>,
    backlog: Backlog,
    sync_times: RecentTimes,
    /// When the last of these syncs ended, in ticks since the start.
    synced_at: u64,
    processor_wait: raft_core::ProcessorWait,
    unapplied: Unapplied,
    snapshots: Snapshots,
    history: Keeper,
    data: Data,
    defragmentation: Defragmentation,
    repair: Repair,
    /// Whether the log has been given a hard state since the start, and the newest has no claim.
    has_stored_no_claim: bool,
    fetching: Fetching,
    upgrade: Upgrade,
    pings: Pings,
    observations: Observations,
    /// Membership changes that are not decided yet.
    changes: BTreeSet<ProposalId>,
    actions: VecDeque<Action<S, W, R>>,
    /// The addresses of the other nodes, and of some former members.
    addresses: NodeAddresses,
    learned_addresses: LearnedAddresses,
    former_members: BTreeMap<NodeId, FormerMember>,
    /// For how many ticks this node has known no leader.
    leaderless_ticks: u32,
    progress: Progress,
    announce_in_ticks: u32,
    /// Nodes that answer at another address than the one in the membership.
    moved: NodeAddresses,
    /// Members that came back with a new data directory, and its incarnation. Such a node asks many
    /// times a second, but is reported only once.
    new_data_directories: BTreeMap<NodeId, Incarnation>,
    /// Members in `new_data_directories` that have answered with their old data directory since. So
    /// two nodes run with the same id.
    duplicate_ids: BTreeSet<NodeId>,
    /// When to send the commit index to the followers, if no append does so before.
    commit_broadcast_at: Option<Duration>,
    /// The time since the node started, in ticks.
    ticks: u64,
    /// The time that was not passed to the state machine yet, in ticks.
    machine_ticks: u32,
    /// Whether any round took requests since time was last passed to the state machine.
    took_requests: bool,
    damage: damage::Damage,
    /// Set once the node was told to stop.
    shutdown: Option<Shutdown>,
    /// Whether the node has stopped, or failed. Then all events are ignored.
    stopped: bool,
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// The identity of the node. The cluster is unknown until it is formed.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The state machine, which has applied everything up to [`View::applied`].
    #[must_use]
    pub fn machine(&self) -> &S {
        &self.machine
    }

    /// The state machine, for changes to what is not replicated.
    pub fn machine_mut(&mut self) -> &mut S {
        &mut self.machine
    }

    /// What every reply contains.
    #[must_use]
    pub fn view(&self) -> View {
        View {
            cluster: self.identity.cluster,
            node: self.identity.member.node,
            term: self.term(),
            role: self.role(),
            applied: self.applied,
            hears_leader: self.raft().is_some_and(|raft| raft.leader().is_some()),
        }
    }

    fn term(&self) -> Term {
        self.raft().map_or(Term::ZERO, Raft::term)
    }

    /// The role in the cluster. A node that belongs to none is a follower.
    fn role(&self) -> RoleName {
        self.raft().map_or(RoleName::Follower, Raft::role)
    }

    /// The shortest time that this node waits for a leader before it starts an election, in ticks.
    #[must_use]
    pub fn election_timeout_ticks(&self) -> u32 {
        self.config.core.election_timeout_ticks
    }

    /// The status of the core; none until the cluster is formed.
    #[must_use]
    pub fn status(&self) -> Option<Status> {
        self.raft().map(Raft::status)
    }

    /// The core; none until the cluster is formed.
    #[must_use]
    pub fn raft(&self) -> Option<&Raft> {
        match &self.phase {
            Phase::Forming(_) | Phase::Restoring(_) | Phase::Joining => None,
            Phase::Formed(member) => Some(&member.core),
        }
    }

    /// What the node waits for, in words; none once the cluster is formed.
    #[must_use]
    pub fn waits_for(&self) -> Option<String> {
        match &self.phase {
            Phase::Forming(bootstrap) => Some(bootstrap.waits_for()),
            Phase::Restoring(_) => Some("writing the restored state".into()),
            Phase::Joining => Some(self.how_to_be_added()),
            Phase::Formed(_) => None,
        }
    }

    /// Whether the node waits for others to bootstrap a cluster with it.
    #[must_use]
    pub fn is_forming(&self) -> bool {
        matches!(self.phase, Phase::Forming(_))
    }

    /// The leader and its address, as far as this node knows.
    #[must_use]
    pub fn leader(&self) -> Option<(NodeId, &str)> {
        let leader = self.raft()?.leader()?;
        let address = self.moved.get(&leader);
        let address = address.or_else(|| self.addresses.get(&leader));
        Some((leader, address.map_or("", String::as_str)))
    }

    /// The number of requests without an answer.
    #[must_use]
    pub fn open_requests(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    /// Answers all requests and ignores all events from now on. Actions that were returned before
    /// stay valid.
    pub fn stop(&mut self) {
        if !self.stopped {
            self.fail_requests();
            self.stopped = true;
        }
    }

    /// The next action. Call it after a batch of events until it returns none. One action may cover
    /// all events since then: for example, one write to the log.
    pub fn next_action(&mut self) -> Option<Action<S, W, R>> {
        loop {
            if let Some(action) = self.actions.pop_front() {
                return Some(action);
            }
            if self.stopped {
                return None;
            }
            self.announce_membership();
            self.raise_version();
            // These calls may have added actions.
            if !self.actions.is_empty() {
                continue;
            }
            let effect = match &mut self.phase {
                Phase::Forming(_) => {
                    self.continue_bootstrap();
                    if self.actions.is_empty() && matches!(self.phase, Phase::Forming(_)) {
                        // There is nothing to send, and the nodes do not agree yet.
                        return None;
                    }
                    continue;
                }
                Phase::Restoring(_) | Phase::Joining => return None,
                Phase::Formed(member) => member.core.next_effect()?,
            };
            self.on_effect(effect);
        }
    }

    /// Carries out an effect of the core. Most become actions.
    fn on_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Send(envelope) => self.actions.push_back(Action::Send(envelope)),
            Effect::Persist(job) => self.on_persist(job),
            Effect::Apply(job) => self.unapplied.push(Task::Apply(job.entries)),
            Effect::FetchLog(job) => self.actions.push_back(Action::Fetch(job)),
            Effect::TakeSnapshot(snapshot) => self.unapplied.push(Task::TakeSnapshot(snapshot)),
            Effect::SendSnapshot(envelope) => self.on_send_snapshot(envelope),
            Effect::InstallSnapshot(snapshot) => self.on_install_snapshot(&snapshot),
            Effect::CompactLog { up_to } => self
                .actions
                .push_back(Action::CompactLog { up_to: up_to.index }),
            Effect::ReadReady(id) => {
                let requests = self.reads.confirmed(id);
                self.admit_reads(requests);
            }
            Effect::ReadFailed(id) => {
                let requests = self.reads.confirmed(id);
                self.fail_reads(requests, &NotDone::Failed);
            }
            // All proposals share the same ids. The guards find out what this one was for.
            Effect::Outcome(id, outcome) if self.changes.remove(&id) => {
                self.actions.push_back(Action::Changed { id, outcome });
            }
            Effect::Outcome(id, outcome) if self.upgrade.is_raise(id) => {
                self.upgrade.decided(outcome);
            }
            Effect::Outcome(id, outcome) => {
                // A committed command is answered when it is applied.
                if let Some(waiter) = self.writes.decide(id, outcome) {
                    let why = WriteFailure::Unknown;
                    self.actions.push_back(Action::WriteFailed { waiter, why });
                }
            }
            Effect::Event(event) => {
                // The core's own event reports it.
                if let Event::PeerReplaced { now, .. } = event {
                    self.on_wiped(now);
                }
                // This node may not apply them for a long time, so their clients should ask the
                // next leader.
                if let Event::DiskStalled {
                    stepped_down: true, ..
                } = event
                {
                    self.give_up_writes(Index(u64::MAX));
                }
                if let Event::Removed { .. } = event {
                    self.note_removal();
                }
                // From now on, only the membership says where the other nodes are.
                if let Event::ClaimEnded { .. } = event {
                    self.refresh_addresses();
                }
                self.actions.push_back(Action::Notice(Notice::Core(event)));
            }
        }
    }

    /// Applies entries, and returns the next action that waits until all others are carried out.
    /// Call it when [`Replica::next_action`] returns none. The round ends when both return none.
    /// `now` returns the present time, as for [`Replica::advance`].
    pub fn next_deferred_action(&mut self, now: impl Fn() -> Duration) -> Option<Action<S, W, R>> {
        if self.broadcast_commit(now()) {
            return self.next_action();
        }
        while self.apply_next(&now) {
            if let Some(action) = self.next_action() {
                return Some(action);
            }
        }
        self.update_progress();
        self.poll_data();
        let has_actions = self.poll_history();
        if (self.poll_downloads() || has_actions)
            && let Some(action) = self.next_action()
        {
            return Some(action);
        }
        self.unapplied.end_round();
        self.note_stall();
        // The next round takes them before it passes the time. A blocked or stalled leader renews
        // no lease.
        self.took_requests |= self.takes_requests() && !self.is_blocked() && !self.is_stalled();
        None
    }

    /// Whether a round had no time for all entries. Then the next one should follow at once.
    #[must_use]
    pub fn has_work_left(&self) -> bool {
        !self.unapplied.is_empty() && !self.apply_waits_for_disk()
    }

    /// The core, for passing an event; none after the node has stopped.
    fn raft_mut(&mut self) -> Option<&mut Raft> {
        match &mut self.phase {
            Phase::Formed(member) if !self.stopped => Some(&mut member.core),
            _ => None,
        }
    }

    /// Why the node can take no request at all now, if so.
    fn refusal(&self) -> Option<NotDone> {
        if self.stopped || self.is_shutting_down() {
            return Some(NotDone::Stopping);
        }
        self.waits_for().map(NotDone::NotFormed)
    }

    /// Names the leader, for a request that only the leader can carry out.
    pub fn not_leader(&self) -> NotDone {
        let leader = self.leader();
        NotDone::NotLeader {
            leader: leader.map(|(node, address)| (node, address.to_owned())),
        }
    }

    /// Answers all open requests.
    fn fail_requests(&mut self) {
        for waiter in self.writes.drain() {
            // The command may be in the log, and another leader may commit it.
            let why = WriteFailure::Unknown;
            self.actions.push_back(Action::WriteFailed { waiter, why });
        }
        for id in std::mem::take(&mut self.changes) {
            let outcome = Outcome::Unknown;
            self.actions.push_back(Action::Changed { id, outcome });
        }
        for waiter in self.reads.drain() {
            let why = NotDone::Stopping;
            self.actions.push_back(Action::ReadFailed { waiter, why });
        }
    }

    /// Stops the node because of an error. The last action reports it.
    fn fail(&mut self, why: Fatal) {
        if !self.stopped {
            self.stop();
            self.actions.push_back(Action::Fatal(why));
        }
    }
}
