//! A node of a replicated counter. README.md says how to run it.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use postcard::{from_bytes, to_stdvec};
use raft_core::*;
use raft_log::writer::{OwnedBatch, SnapshotMark};
use raft_log::{Log, Options, OwnedRecord, Recovery, SnapshotWriteError};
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
    log: Log,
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

    let mut options = Options::new(format!("counter {node}"));
    options.segment_bytes = 1 << 20;
    let (log, found, incarnation) = Log::open_with_incarnation(dir, options)?;
    let incarnation = Incarnation(incarnation);
    let member = MemberId { node, incarnation };
    println!("{member}");
    if members.is_empty() {
        return Ok(());
    }

    let (peers, mut inbox) = connect(member, &members).await?;
    let mut node = Node {
        raft: start(member, &members, &log, found)?,
        total: load_total(&log)?,
        log,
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
            node.run(effect)?;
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

/// Bootstraps the cluster, or continues from the log.
fn start(member: MemberId, members: &Members, log: &Log, found: Recovery) -> Result<Raft> {
    let identity = Identity {
        cluster: CLUSTER,
        member,
        boot: Boot(found.boot),
    };
    let mut config = Config::new(RandomState::new().hash_one("seed"));
    // Far less than the defaults, so that you see snapshots soon.
    let mut policy = SnapshotPolicy::new();
    policy.entries_max = 100;
    policy.retained_entries = 10;
    config.snapshots = Some(policy);

    if found.is_empty() {
        let voters = Membership::of_voters(members.keys().map(|&id| (id, Default::default())))?;
        return Ok(Raft::bootstrap(config, identity, voters)?);
    }

    // `persist` gives only memberships a kind.
    let mut memberships = Vec::new();
    for (index, _) in found.kinds {
        for entry in read_entries(log, Index(index), 0)? {
            if let Payload::Membership(membership) = entry.payload {
                memberships.push((entry.id, membership));
            }
        }
    }

    let snapshot = match found.snapshot {
        Some(file) => Some(from_bytes(&log.snapshots().metadata(&file)?)?),
        None => None,
    };
    let runs = found.term_starts.iter();
    let recovered = Recovered {
        identity,
        hard_state: from_bytes(&found.metadata.ok_or("the log has no hard state")?)?,
        base: LogId::new(found.first_index - 1, found.term_before),
        applied: Index(found.snapshot.map_or(0, |file| file.index)),
        snapshot,
        runs: runs.map(|&(at, term)| (Index(at), Term(term))).collect(),
        last: Index(found.last_index),
        memberships,
    };
    Ok(Raft::recover(config, recovered)?)
}

impl Node {
    /// Handles the text of a client: a number to add, or `get`.
    fn serve(&mut self, request: Incoming) -> Result<()> {
        let text = String::from_utf8_lossy(&request.frame.body);
        if text == "get" {
            match self.raft.read() {
                Ok(id) => drop(self.reads.insert(id, request)),
                Err(error) => reply(Some(request), format!("refused: {error}")),
            }
        } else if let Ok(amount) = text.parse::<u64>() {
            match self.raft.propose(vec![to_stdvec(&amount)?.into()]) {
                Ok(ids) => drop(self.proposed.insert(ids.first, request)),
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
        } else if let Message::SnapshotRequest { snapshot, .. } = envelope.message {
            // The file must be durable before the next effect, which may record it.
            save_snapshot(
                &self.log,
                &snapshot,
                total.ok_or("a snapshot has no state")?,
            )?;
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

    fn run(&mut self, effect: Effect) -> Result<()> {
        match effect {
            Effect::Send(envelope) => drop(self.send(&envelope, None)?),
            Effect::Persist(job) => {
                persist(&mut self.log, &job)?;
                self.raft.persisted(job.id)?;
            }
            Effect::FetchLog(job) => {
                let mut entries = read_entries(&self.log, job.from, job.bytes_max)?;
                entries.retain(|entry| entry.id.index <= job.to);
                self.raft.fetched(job.id, entries);
            }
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
                save_snapshot(&self.log, &snapshot, self.total)?;
                self.raft.snapshot_taken(snapshot.last)?;
            }
            Effect::SendSnapshot(envelope) => {
                if let Message::SnapshotRequest { id, .. } = envelope.message {
                    let sent = self.send(&envelope, Some(load_total(&self.log)?))?;
                    self.raft.snapshot_transfer_ended(id, sent);
                }
            }
            Effect::InstallSnapshot(snapshot) => {
                self.total = load_total(&self.log)?;
                self.raft.snapshot_installed(snapshot.last)?;
            }
            Effect::CompactLog { up_to } => self.log.compact(up_to.index.0)?,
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
        let _ = request.reply(TEXT, text.to_string());
    }
}

/// Makes a job durable, with one write and one sync.
fn persist(log: &mut Log, job: &PersistJob) -> Result<()> {
    let mut batch = OwnedBatch::default();
    if let Some(hard_state) = &job.hard_state {
        batch.metadata = Some(to_stdvec(hard_state)?.into());
    }
    if let Some(Snapshot { last, .. }) = job.snapshot {
        let file = log.snapshots().find(last.index.0, last.term.0);
        let file = file.ok_or("a snapshot is missing")?;
        batch.snapshot = Some(SnapshotMark::Installed(file));
    }

    batch.truncate_from = job.truncate_from.map(|index| index.0);
    for entry in &job.entries {
        batch.records.push(OwnedRecord {
            index: entry.id.index.0,
            term: entry.id.term.0,
            kind: matches!(entry.payload, Payload::Membership(_)).into(),
            payload: to_stdvec(entry)?.into(),
        });
    }
    Ok(log.commit(&batch.as_batch())?)
}

fn read_entries(log: &Log, from: Index, bytes_max: usize) -> Result<Vec<Entry>> {
    let records = log.reader().read(from.0, bytes_max)?;
    records
        .iter()
        .map(|record| Ok(from_bytes(&record.payload)?))
        .collect()
}

fn save_snapshot(log: &Log, snapshot: &Snapshot, total: u64) -> Result<()> {
    let LogId { index, term } = snapshot.last;
    let metadata = to_stdvec(snapshot)?;
    let payload = to_stdvec(&total)?;
    match log.snapshots().save(index.0, term.0, &metadata, &payload) {
        // A snapshot of the leader may arrive after a newer one.
        Ok(_) | Err(SnapshotWriteError::Superseded { .. }) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

/// The state in the snapshot that the log has recorded last, or else the initial state.
fn load_total(log: &Log) -> Result<u64> {
    match log.snapshot() {
        Some(file) => Ok(from_bytes(&log.snapshots().load(&file)?)?),
        None => Ok(0),
    }
}
