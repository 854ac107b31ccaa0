//! A node of a replicated counter. README.md says how to run it.

mod network;

use std::collections::HashMap;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use postcard::{from_bytes, to_vec};
use raft_core::*;
use raft_log::storage::LogStorage;
use raft_net_tcp::{Inbox, Incoming};
use tokio::time::{Instant, timeout_at};

use crate::network::{ENVELOPE, Network};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;

const USAGE: &str = "usage: counter DIRECTORY NODE [ADDRESS | MEMBER=ADDRESS...]";
const REQUESTS: &str = "send a number, `get`, `members`, `add MEMBER=ADDRESS` or `remove MEMBER`";
const CLUSTER: ClusterId = ClusterId(*b"example counter.");
const TICK: Duration = Duration::from_millis(10);
/// This file exists if the node has stopped because of a second history.
const FORK_FILE: &str = "forked";
/// The kind of the frames of clients.
const TEXT: u8 = 1;

struct Node {
    raft: Raft,
    dir: PathBuf,
    storage: LogStorage,
    network: Network,
    /// The state machine.
    total: u64,
    clients: HashMap<Awaited, Incoming>,
    is_removed: bool,
}

/// What a client's request waits for.
#[derive(PartialEq, Eq, Hash)]
enum Awaited {
    Apply(LogId),
    Read(ReadId),
    Change(ProposalId),
}

#[tokio::main]
async fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    if let Err(error) = start(&arguments).await {
        eprintln!("{error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

async fn start(arguments: &[String]) -> Result<()> {
    let [dir, node, addresses @ ..] = arguments else {
        return Err(USAGE.into());
    };
    let node = NodeId(node.parse().map_err(|_| USAGE)?);
    let dir = Path::new(dir);
    if dir.join(FORK_FILE).exists() {
        return Err(fs::read_to_string(dir.join(FORK_FILE))?.into());
    }

    let mut options = raft_log::Options::new("counter");
    // Far less than the default, because the commands of a counter are tiny.
    options.segment_bytes = 1 << 20;
    let (mut storage, incarnation) = LogStorage::open(dir, options)?;
    let me = MemberId { node, incarnation };
    println!("{me}");

    let (address, voters) = match addresses {
        [] => return Ok(()),
        // Without initial members, a new node waits until the leader adds it.
        [address] if !address.contains('=') => (address.as_str(), None),
        list => {
            let members = list.iter().map(|member| parse_member(member));
            let members = members.collect::<Result<HashMap<_, _>>>()?;
            let address = *members
                .get(&me)
                .ok_or("this directory is not in the list of members")?;
            let voters = members
                .into_iter()
                .map(|(id, address)| (id, address.to_owned().into()));
            (address, Some(Membership::of_voters(voters)?))
        }
    };
    let (network, inbox) = Network::listen(me, address).await?;

    // The total is in memory, so it starts without any entry.
    let applied = LogId::ZERO;
    let Opened { raft, state } = Raft::open(config(), CLUSTER, me, voters, &mut storage, applied)?;
    let node = Node {
        raft,
        dir: dir.to_owned(),
        storage,
        network,
        total: state.map_or(Ok(0), |state| from_bytes(&state))?,
        clients: HashMap::new(),
        is_removed: false,
    };
    node.run(inbox).await
}

fn parse_member(text: &str) -> Result<(MemberId, &str)> {
    let (member, address) = text.split_once('=').ok_or("expected MEMBER=ADDRESS")?;
    Ok((member.parse()?, address))
}

fn random() -> u64 {
    RandomState::new().hash_one("seed")
}

fn config() -> Config {
    let mut config = Config::new(random());
    // Far less than the defaults, so that you see snapshots soon.
    let policy = config.snapshots.insert(SnapshotPolicy::new());
    policy.entries_max = 100;
    policy.retained_entries = 10;
    config
}

impl Node {
    /// Runs until the node is removed. A removed leader first transfers its leadership.
    async fn run(mut self, mut inbox: Inbox) -> Result<()> {
        let mut next_tick_at = Instant::now();
        while !self.is_removed || self.raft.role() == RoleName::Leader {
            // All requests that have arrived share one write to the disk.
            let frames = timeout_at(next_tick_at, inbox.recv_many()).await;
            for incoming in frames.unwrap_or_default() {
                if incoming.frame.kind == ENVELOPE {
                    self.receive(&incoming)?;
                } else {
                    self.serve(incoming);
                }
            }

            // Pass all elapsed ticks in one call, so that the core can recognize a pause.
            let mut ticks = 0;
            while next_tick_at <= Instant::now() {
                next_tick_at += TICK;
                ticks += 1;
            }
            if ticks > 0 {
                self.raft.tick(ticks);
            }

            while let Some(effect) = self.raft.next_effect() {
                self.handle_effect(effect)?;
            }
        }

        if let Err(error) = inbox.close().await {
            eprintln!("{error}");
        }
        Ok(())
    }

    fn serve(&mut self, client: Incoming) {
        let text = String::from_utf8_lossy(&client.frame.body);
        if text == "members" {
            return reply(&client, describe(self.raft.membership()));
        }

        match self.begin_request(&text) {
            Ok(awaited) => {
                self.clients.insert(awaited, client);
            }
            Err(error) => reply(&client, format!("rejected: {error}")),
        }
    }

    /// Sends a reply, if a client of this node waits for it.
    fn finish(&mut self, awaited: Awaited, text: impl ToString) {
        if let Some(client) = self.clients.remove(&awaited) {
            reply(&client, text.to_string());
        }
    }

    fn begin_request(&mut self, text: &str) -> Result<Awaited> {
        match text.split_once(' ').unwrap_or((text, "")) {
            ("get", "") => Ok(Awaited::Read(self.raft.read()?)),
            ("add", member) => {
                // The leader makes the node a voter when it has caught up.
                let (member, address) = parse_member(member)?;
                let address = address.to_owned().into();
                self.change(ChangeStep::add(member, address, MemberRole::Promotable))
            }
            ("remove", member) => self.change(ChangeStep::Remove(member.parse()?)),
            _ => {
                let amount: u64 = text.parse().map_err(|_| REQUESTS)?;
                let ids = self.raft.propose(vec![to_vec(&amount)?.into()])?;
                Ok(Awaited::Apply(ids.first.entry))
            }
        }
    }

    fn change(&mut self, step: ChangeStep) -> Result<Awaited> {
        let based_on = self.raft.status().membership_at;
        let id = self
            .raft
            .change_membership(MembershipChange::of(step), based_on)?;
        Ok(Awaited::Change(id))
    }

    /// Handles an envelope of another node. A snapshot comes with its state.
    fn receive(&mut self, incoming: &Incoming) -> Result<()> {
        let Ok((envelope, total)) = from_bytes::<(Envelope, Option<u64>)>(&incoming.frame.body)
        else {
            return Ok(());
        };
        let sender = envelope.from.member;
        let snapshot = match (&envelope.message, total) {
            (Message::InstallSnapshot { snapshot, .. }, Some(total)) => {
                Some((snapshot.clone(), total))
            }
            (Message::InstallSnapshot { .. }, None) => return Ok(()),
            _ => None,
        };

        if let Err(error) = self.raft.receive(envelope) {
            eprintln!("rejected an envelope: {error}");
            return Ok(());
        }
        self.network.learn_address(sender, incoming.hello());

        // The file must be durable before the next effect, which may record it.
        if let Some((snapshot, total)) = snapshot {
            self.storage.save_snapshot(&snapshot, &to_vec(&total)?)?;
        }
        Ok(())
    }

    fn handle_effect(&mut self, effect: Effect) -> Result<()> {
        match effect {
            Effect::Send(envelope) => {
                self.network.send(&envelope, None, self.raft.membership())?;
            }
            Effect::Persist(job) => {
                self.storage.persist(&job)?;
                self.raft.persisted(job.id)?;
            }
            Effect::FetchLog(job) => self.raft.fetched(job.id, self.storage.fetch(&job)?),
            Effect::Apply(job) => {
                for entry in job.entries {
                    if let Payload::Command(amount) = entry.payload {
                        self.total = self.total.saturating_add(from_bytes(&amount)?);
                    }
                    self.finish(Awaited::Apply(entry.id), self.total);
                    self.raft.applied(entry.id.index)?;
                }
            }

            Effect::TakeSnapshot(snapshot) => {
                self.storage
                    .save_snapshot(&snapshot, &to_vec(&self.total)?)?;
                self.raft.snapshot_taken(snapshot.last)?;
            }
            Effect::SendSnapshot(envelope) => {
                if let Message::InstallSnapshot { id, ref snapshot } = envelope.message {
                    let total = self.load_total(snapshot)?;
                    let members = self.raft.membership();
                    let sent = total.is_some() && self.network.send(&envelope, total, members)?;
                    self.raft.snapshot_transfer_ended(id, sent);
                }
            }
            Effect::InstallSnapshot(snapshot) => self.install(&snapshot)?,
            Effect::CompactLog { up_to } => self.storage.compact(up_to)?,

            // A committed write has had its reply when it was applied.
            Effect::Outcome(id, Outcome::Committed(_)) => self.finish(Awaited::Change(id), "done"),
            Effect::Outcome(id, Outcome::Unknown) => {
                self.finish(Awaited::Apply(id.entry), "unknown");
                self.finish(Awaited::Change(id), "unknown");
            }
            Effect::ReadReady(id) => self.finish(Awaited::Read(id), self.total),
            Effect::ReadFailed(id) => self.finish(Awaited::Read(id), "rejected: no quorum"),

            Effect::Forked(fork) => {
                self.remember_fork(&fork)?;
                return Err(fork.into());
            }
            Effect::Event(event) => {
                eprintln!("{event:?}");
                match event {
                    Event::MembershipCommitted { .. } => {
                        self.network.forget_removed(&self.raft);
                    }
                    Event::Removed { .. } => self.is_removed = true,
                    _ => {}
                }
            }
        }
        Ok(())
    }

    fn install(&mut self, snapshot: &Snapshot) -> Result<()> {
        self.total = self.load_total(snapshot)?.ok_or("a snapshot is missing")?;
        Ok(self.raft.snapshot_installed(snapshot.last)?)
    }

    fn load_total(&mut self, snapshot: &Snapshot) -> Result<Option<u64>> {
        let state = self.storage.load_snapshot(snapshot.last)?;
        Ok(state.map(|state| from_bytes(&state)).transpose()?)
    }

    /// Keeps this directory from starting again, even after a power failure.
    fn remember_fork(&self, fork: &Fork) -> Result<()> {
        let mut file = File::create(self.dir.join(FORK_FILE))?;
        write!(file, "{fork}")?;
        file.sync_all()?;
        // Windows cannot open a directory as a file.
        if cfg!(unix) {
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(())
    }
}

/// One line for each member that this node knows.
fn describe(membership: &Membership) -> String {
    let mut lines = Vec::new();
    for (id, address) in membership.members() {
        let role = if membership.is_voter(id) {
            "voter"
        } else {
            "learner"
        };
        lines.push(format!("{id}={} {role}", String::from_utf8_lossy(address)));
    }
    lines.join("\n")
}

fn reply(client: &Incoming, text: String) {
    // The client may have left.
    let _ = client.reply(TEXT, text);
}
