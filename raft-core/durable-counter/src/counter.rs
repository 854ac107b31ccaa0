//! A node of a replicated counter. README.md says how to run it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use postcard::{from_bytes, to_stdvec};
use raft_core::*;
use raft_log::storage::LogStorage;
use raft_net_tcp::{
    AdmitAll, Dial, Inbox, Incoming, Listener, Local, NetworkConfig, Overflow, Peer,
    ProcessIdentity, Role, Versions,
};
use tokio::time::timeout;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error>>;
/// The members of the cluster, with their addresses.
type Members = HashMap<MemberId, String>;

const USAGE: &str = "usage: counter DIRECTORY NODE [MEMBER=ADDRESS]...";
const NOT_A_MEMBER: &str = "this directory is not in the list of members";
const CLUSTER: ClusterId = ClusterId(*b"example counter.");
const TICK: Duration = Duration::from_millis(10);

// The kinds of frames. Clients send and receive text.
const TEXT: u8 = 1;
const ENVELOPE: u8 = 2;

struct Node {
    raft: Raft,
    storage: LogStorage,
    /// This file exists if the node has stopped because of a second history.
    fork_file: PathBuf,
    peers: HashMap<NodeId, Peer>,
    /// The state machine.
    total: u64,
    proposed: HashMap<ProposalId, Incoming>,
    committed: HashMap<LogId, Incoming>,
    reads: HashMap<ReadId, Incoming>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut args = std::env::args().skip(1);
    let dir = args.next().ok_or(USAGE)?;
    let node = NodeId(args.next().ok_or(USAGE)?.parse()?);
    let mut members = HashMap::new();
    for arg in args {
        let (member, address) = arg.split_once('=').ok_or(USAGE)?;
        members.insert(member.parse::<MemberId>()?, address.to_owned());
    }

    let fork_file = Path::new(&dir).join("forked");
    if fork_file.exists() {
        return Err(std::fs::read_to_string(fork_file)?.into());
    }

    let mut options = raft_log::Options::new("counter");
    // Far less than the default, because the commands of a counter are tiny.
    options.segment_bytes = 1 << 20;
    let (mut storage, incarnation) = LogStorage::open(&dir, options)?;
    let member = MemberId { node, incarnation };
    println!("{member}");
    if members.is_empty() {
        return Ok(());
    }

    let (peers, mut inbox) = connect(member, &members).await?;
    let voters = Membership::of_voters(members.keys().map(|&id| (id, Default::default())))?;
    let Opened { raft, state } = Raft::open(config(), CLUSTER, member, Some(voters), &mut storage)?;
    let mut node = Node {
        raft,
        total: state.map_or(Ok(0), |state| from_bytes(&state))?,
        storage,
        fork_file,
        peers,
        proposed: HashMap::new(),
        committed: HashMap::new(),
        reads: HashMap::new(),
    };

    let mut ticked_at = Instant::now();
    loop {
        // All requests that have arrived share one write to the disk.
        for incoming in timeout(TICK, inbox.recv_many()).await.unwrap_or_default() {
            match incoming.frame.kind {
                ENVELOPE => node.receive(&incoming.frame.body)?,
                _ => node.serve(incoming)?,
            }
        }

        if ticked_at.elapsed() >= TICK {
            ticked_at = Instant::now();
            node.raft.tick(1);
        }
        while let Some(effect) = node.raft.next_effect() {
            node.handle_effect(effect)?;
        }
    }
}

/// Connects to the other members, and listens to them and to clients.
async fn connect(me: MemberId, members: &Members) -> Result<(HashMap<NodeId, Peer>, Inbox)> {
    // The node id is enough here, because the core checks the sender of each envelope.
    let mut local = Local::new(Versions::only(1), ProcessIdentity::default());
    local.identity.node = me.node.0;
    let local = move || local.clone();

    let dial = Dial::new(NetworkConfig::default(), Role::Peer, local.clone());
    let mut peers = HashMap::new();
    for (member, address) in members.iter().filter(|(member, _)| **member != me) {
        let peer = Peer::spawn(address, dial.clone(), Overflow::DropOldest, me.node.0)?;
        peers.insert(member.node, peer);
    }

    let address = members.get(&me).ok_or(NOT_A_MEMBER)?;
    let listener = Listener::bind(address, NetworkConfig::default(), local, AdmitAll).await?;
    Ok((peers, Inbox::new(listener)))
}

fn config() -> Config {
    let mut config = Config::new(RandomState::new().hash_one("seed"));
    // Far less than the defaults, so that you see snapshots soon.
    let mut policy = SnapshotPolicy::new();
    policy.entries_max = 100;
    policy.retained_entries = 10;
    config.snapshots = Some(policy);
    config
}

impl Node {
    /// Handles the text of a client: a number to add, or `get`.
    fn serve(&mut self, request: Incoming) -> Result<()> {
        let text = String::from_utf8_lossy(&request.frame.body);
        if text == "get" {
            match self.raft.read() {
                Ok(id) => {
                    self.reads.insert(id, request);
                }
                Err(error) => reply(Some(request), format!("refused: {error}")),
            }
        } else if let Ok(amount) = text.parse::<u64>() {
            match self.raft.propose(vec![to_stdvec(&amount)?.into()]) {
                Ok(ids) => {
                    self.proposed.insert(ids.first, request);
                }
                Err(error) => reply(Some(request), format!("refused: {error}")),
            }
        } else {
            reply(Some(request), "refused: send a number to add, or `get`");
        }
        Ok(())
    }

    /// Handles an envelope of another node. A snapshot comes with its state.
    fn receive(&mut self, body: &[u8]) -> Result<()> {
        let Ok((envelope, total)) = from_bytes::<(Envelope, Option<u64>)>(body) else {
            return Ok(());
        };

        if let Err(error) = self.raft.receive(envelope.clone()) {
            eprintln!("rejected an envelope: {error}");
        } else if let Message::InstallSnapshot { snapshot, .. } = envelope.message {
            // The file must be durable before the next effect, which may record it.
            let total = total.ok_or("a snapshot has no state")?;
            self.storage.save_snapshot(&snapshot, &to_stdvec(&total)?)?;
        }
        Ok(())
    }

    /// Returns whether the envelope was queued. The core repeats what is lost.
    fn send(&self, envelope: &Envelope, total: Option<u64>) -> Result<bool> {
        let body = to_stdvec(&(envelope, total))?;
        let queued = match self.peers.get(&envelope.to.node) {
            Some(peer) if envelope.message.is_bulk() => peer.try_send_bulk(ENVELOPE, 0, body),
            Some(peer) => peer.try_send(ENVELOPE, 0, body),
            None => return Ok(false),
        };
        Ok(queued.is_ok())
    }

    fn load_total(&mut self, snapshot: &Snapshot) -> Result<Option<u64>> {
        let state = self.storage.load_snapshot(snapshot.last)?;
        Ok(state.map(|state| from_bytes(&state)).transpose()?)
    }

    fn handle_effect(&mut self, effect: Effect) -> Result<()> {
        match effect {
            Effect::Send(envelope) => {
                self.send(&envelope, None)?;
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
                    reply(self.committed.remove(&entry.id), self.total);
                    self.raft.applied(entry.id.index)?;
                }
            }
            Effect::TakeSnapshot(snapshot) => {
                self.storage
                    .save_snapshot(&snapshot, &to_stdvec(&self.total)?)?;
                self.raft.snapshot_taken(snapshot.last)?;
            }
            Effect::SendSnapshot(envelope) => {
                if let Message::InstallSnapshot { id, ref snapshot } = envelope.message {
                    let total = self.load_total(snapshot)?;
                    let sent = total.is_some() && self.send(&envelope, total)?;
                    self.raft.snapshot_transfer_ended(id, sent);
                }
            }
            Effect::InstallSnapshot(snapshot) => {
                self.total = self.load_total(&snapshot)?.ok_or("a snapshot is missing")?;
                self.raft.snapshot_installed(snapshot.last)?;
            }
            Effect::CompactLog { up_to } => self.storage.compact(up_to)?,
            Effect::Outcome(id, Outcome::Committed(at)) => {
                // The reply needs the result, so it waits until the entry is applied.
                if let Some(request) = self.proposed.remove(&id) {
                    self.committed.insert(at, request);
                }
            }
            Effect::Outcome(id, Outcome::Unknown) => reply(self.proposed.remove(&id), "unknown"),
            Effect::ReadReady(id) => reply(self.reads.remove(&id), self.total),
            Effect::ReadFailed(id) => reply(self.reads.remove(&id), "refused: no majority"),
            Effect::Forked(fork) => {
                std::fs::write(&self.fork_file, fork.to_string())?;
                return Err(fork.into());
            }
            Effect::Event(event) => eprintln!("{event:?}"),
        }
        Ok(())
    }
}

/// Sends a reply, if a client of this node waits for one.
fn reply(request: Option<Incoming>, text: impl ToString) {
    if let Some(request) = request {
        // The client may have left.
        let _ = request.reply(TEXT, text.to_string());
    }
}
