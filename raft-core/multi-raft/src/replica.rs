//! The replica of one group on this host: its core, its counter, and when it sleeps.

use std::collections::HashMap;

use anyhow::{Context, Result, bail};
use postcard::from_bytes;
use raft_core::*;
use raft_net_tcp::Incoming;

use crate::network::Network;
use crate::protocol::{GroupMessage, GroupRequest, Response, encode};
use crate::storage::{GroupStorage, Placement};

/// A leader tries to put its group to sleep after this many ticks without work.
const QUIET_TICKS: u32 = 50;

pub(crate) struct Replica {
    pub raft: Raft,
    storage: GroupStorage,
    /// The state machine.
    count: u64,
    activity: Activity,
    /// The last job that waits for the sync of the shared log.
    unsynced: Option<JobId>,
    clients: HashMap<Awaited, Incoming>,
}

#[derive(PartialEq)]
enum Activity {
    Awake {
        quiet_ticks: u32,
    },
    /// The core gets no ticks, so there are no heartbeats and no elections. That is safe, because
    /// none of its safety rules depends on time.
    Asleep,
}

/// The event that a client's request waits for.
#[derive(PartialEq, Eq, Hash)]
enum Awaited {
    Apply(LogId),
    Read(ReadId),
}

/// The configuration of one group, with low limits. With the defaults, the caches of 1,000 groups
/// could take 16 GiB.
fn config() -> Config {
    let mut config = Config::new(fastrand::u64(..));
    config.log_cache_bytes_max = 256;
    config.batch_bytes_max = 4 << 10;
    config.inflight_bytes_max = 8 << 10;
    config.uncommitted_bytes_max = 8 << 10;
    config.reads_max = 256;

    let policy = config.snapshots.insert(SnapshotPolicy::new());
    policy.entries_max = 16;
    policy.retained_entries = 2;
    policy.on_demand = true;
    config
}

impl Replica {
    /// Starts the replica, if the group is placed on this host. Sync the log before running the
    /// replica's first effect.
    pub fn start(node: NodeId, mut storage: GroupStorage) -> Result<Option<Self>> {
        let placement = storage.placement()?;
        let Some(Placement::Created(incarnation) | Placement::Joined(incarnation)) = placement
        else {
            return Ok(None);
        };
        let member = MemberId { node, incarnation };
        let cluster = ClusterId(u128::from(storage.group).to_be_bytes());

        let initial_members = match placement {
            Some(Placement::Created(_)) => {
                Some(Membership::of_voters([(member, Default::default())])?)
            }
            _ => None,
        };
        // The counter is in memory, so it has applied nothing yet.
        let Opened { raft, state } =
            Raft::open(config(), cluster, member, initial_members, &mut storage, LogId::ZERO)?;

        Ok(Some(Self {
            raft,
            storage,
            count: state.map_or(Ok(0), |state| from_bytes(&state))?,
            activity: Activity::Awake { quiet_ticks: 0 },
            unsynced: None,
            clients: HashMap::new(),
        }))
    }

    pub fn serve(&mut self, request: GroupRequest, client: Incoming) {
        self.wake();
        let awaited = match request {
            GroupRequest::Increment => {
                let proposed = self.raft.propose(vec!["+".into()]);
                proposed
                    .map(|ids| Awaited::Apply(ids.first.entry))
                    .map_err(Response::retry)
            }
            GroupRequest::Get => self.raft.read().map(Awaited::Read).map_err(Response::retry),
            GroupRequest::AddVoter(member) if !self.raft.membership().is_voter(member) => {
                // The leader promotes the new member when it has caught up.
                let step = ChangeStep::add(member, Default::default(), MemberRole::Promotable);
                Err(self.change_membership(step))
            }
            GroupRequest::AddVoter(_) => self.confirm_membership(),
            GroupRequest::RemoveHost(host) => {
                let member_on_host = self
                    .raft
                    .membership()
                    .members()
                    .find(|(id, _)| id.node == host);
                match member_on_host {
                    Some((member, _)) => Err(self.change_membership(ChangeStep::Remove(member))),
                    None => self.confirm_membership(),
                }
            }
        };

        match awaited {
            Ok(awaited) => {
                self.clients.insert(awaited, client);
            }
            Err(response) => response.send_to(&client),
        }
    }

    /// Proposes a membership change. The client retries until the membership has the wanted form.
    fn change_membership(&mut self, step: ChangeStep) -> Response {
        let seen = self.raft.status().membership_at;
        match self
            .raft
            .change_membership(MembershipChange::of(step), seen)
        {
            Ok(_) => Response::retry("the change has begun"),
            Err(error) => Response::retry(error),
        }
    }

    /// Confirms the committed membership with a linearizable read, because a deposed leader may
    /// have an outdated membership.
    fn confirm_membership(&mut self) -> Result<Awaited, Response> {
        let status = self.raft.status();
        let is_final = status.membership_at.index <= status.commit && !status.membership.is_joint();
        if status.role != RoleName::Leader || !is_final {
            return Err(Response::retry(
                "no leader has committed the membership yet",
            ));
        }
        self.raft.read().map(Awaited::Read).map_err(Response::retry)
    }

    pub fn receive(&mut self, message: GroupMessage) -> Result<()> {
        let envelope = match message {
            GroupMessage::Raft(envelope) => envelope,
            GroupMessage::Snapshot(envelope, state) => {
                if let Message::InstallSnapshot { snapshot, .. } = &envelope.message {
                    self.storage.save_snapshot(snapshot, &state)?;
                }
                envelope
            }
            GroupMessage::Sleep(last) => {
                self.follow_into_sleep(last);
                return Ok(());
            }
        };

        let is_routine = matches!(envelope.message, Message::HeartbeatResponse { .. });
        if !is_routine || envelope.term != self.raft.term() {
            self.wake();
        }
        // A rejected envelope changes nothing. It may be for an earlier replica of this group.
        let _ = self.raft.receive(envelope);
        Ok(())
    }

    /// Runs all pending effects. Returns whether a job waits for the sync of the log.
    pub fn run_effects(&mut self, network: &mut Network) -> Result<bool> {
        while let Some(effect) = self.raft.next_effect() {
            self.run(effect, network)?;
        }
        Ok(self.unsynced.is_some())
    }

    fn run(&mut self, effect: Effect, network: &mut Network) -> Result<()> {
        let group = self.storage.group;
        match effect {
            Effect::Send(envelope) => {
                network.send(envelope.to.node, group, GroupMessage::Raft(envelope))
            }
            Effect::Persist(job) => {
                self.storage.persist(&job)?;
                self.unsynced = Some(job.id);
            }
            Effect::FetchLog(job) => self.raft.fetched(job.id, self.storage.fetch(&job)?),
            Effect::Apply(job) => {
                for entry in job.entries {
                    if let Payload::Command(_) = entry.payload {
                        self.count += 1;
                        self.respond(Awaited::Apply(entry.id), Response::Count(self.count));
                    }
                    self.raft.applied(entry.id.index)?;
                }
            }
            Effect::TakeSnapshot(snapshot) => {
                self.storage
                    .save_snapshot(&snapshot, &encode(&self.count))?;
                self.raft.snapshot_taken(snapshot.last)?;
            }
            Effect::SendSnapshot(envelope) => {
                if let Message::InstallSnapshot { id, .. } = envelope.message {
                    // A snapshot on demand has the current state. If the message is lost, the core
                    // asks again.
                    let state = encode(&self.count);
                    network.send(
                        envelope.to.node,
                        group,
                        GroupMessage::Snapshot(envelope, state),
                    );
                    self.raft.snapshot_transfer_ended(id, true);
                }
            }
            Effect::InstallSnapshot(snapshot) => {
                let state = self
                    .storage
                    .load_snapshot(snapshot.last)?
                    .context("a snapshot has no state")?;
                self.count = from_bytes(&state)?;
                self.raft.snapshot_installed(snapshot.last)?;
            }
            Effect::CompactLog { up_to } => self.storage.compact(up_to)?,
            // The client has had its response when the entry was applied.
            Effect::Outcome(_, Outcome::Committed(_)) => {}
            Effect::Outcome(id, Outcome::Unknown) => {
                self.respond(Awaited::Apply(id.entry), Response::Unknown)
            }
            Effect::ReadReady(id) => self.respond(Awaited::Read(id), Response::Count(self.count)),
            Effect::ReadFailed(id) => {
                self.respond(Awaited::Read(id), Response::retry("there is no quorum"))
            }
            Effect::Forked(fork) => bail!("group {group}: {fork}; do not start this host again"),
            Effect::Event(_) => {}
        }
        Ok(())
    }

    fn respond(&mut self, awaited: Awaited, response: Response) {
        if let Some(client) = self.clients.remove(&awaited) {
            response.send_to(&client);
        }
    }

    pub fn on_synced(&mut self) -> Result<()> {
        if let Some(job) = self.unsynced.take() {
            self.raft.persisted(job)?;
        }
        Ok(())
    }
}

/// Hibernation of idle groups.
impl Replica {
    pub fn is_awake(&self) -> bool {
        self.activity != Activity::Asleep
    }

    pub fn wake(&mut self) {
        self.activity = Activity::Awake { quiet_ticks: 0 };
    }

    pub fn tick(&mut self, network: &mut Network) {
        let Activity::Awake { quiet_ticks } = &mut self.activity else {
            return;
        };

        *quiet_ticks += 1;
        if *quiet_ticks >= QUIET_TICKS {
            *quiet_ticks = 0;
            self.try_to_sleep(network);
        }
        // A heartbeat after the last message would wake the followers again.
        if self.is_awake() {
            self.raft.tick(1);
        }
    }

    /// A leader puts its group to sleep if all live followers have its whole log.
    fn try_to_sleep(&mut self, network: &mut Network) {
        let status = self.raft.status();
        let mut followers = status.peers;
        followers.retain(|peer| network.is_alive(peer.member.node));

        let is_idle = status.role == RoleName::Leader
            && status.applied == status.last.index
            && self.clients.is_empty()
            && followers
                .iter()
                .all(|peer| peer.match_index == status.last.index);
        if !is_idle {
            return;
        }

        // Each group prefers another voter. Otherwise, a host would lead nothing after its restart.
        let group = self.storage.group;
        let voters = status.membership.voters();
        let preferred = voters[group as usize % voters.len()];
        if network.is_alive(preferred) {
            let _ = self.raft.transfer_leadership(Some(preferred));
            return;
        }

        for peer in followers {
            network.send(peer.member.node, group, GroupMessage::Sleep(status.last));
        }
        self.activity = Activity::Asleep;
    }

    /// Puts a follower to sleep if it is up to date. A follower that stays awake soon starts a
    /// pre-vote, which wakes its leader.
    fn follow_into_sleep(&mut self, last: LogId) {
        let is_current = self.raft.term() == last.term && self.raft.commit() == last.index;
        if is_current && self.raft.leader().is_some() && self.clients.is_empty() {
            self.activity = Activity::Asleep;
        }
    }
}
