//! A complete driver: three nodes with threads and channels, and a log in memory.
//!
//! Run it with `cargo run -p raft-core --example embed`.

use raft_core::*;
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, Instant};

enum Input {
    Peer(Envelope),
    /// A command, and a channel for the entry that has applied it. The channel closes on a node
    /// that does not lead, or if the outcome is unknown.
    Propose(&'static str, Sender<LogId>),
    Stop,
}

type Peers = BTreeMap<NodeId, Sender<Input>>;

fn member(node: u64) -> MemberId {
    let incarnation = Incarnation(node); // With a real disk, draw it at random and store it.
    let node = NodeId(node);
    MemberId { node, incarnation }
}

/// Runs one node until it is stopped. Returns what it has applied.
fn run(node: u64, inbox: &Receiver<Input>, peers: &Peers) -> Vec<Payload> {
    let members = Membership::of_voters((1..=3).map(|node| (member(node), Default::default())));
    let identity = Identity {
        cluster: ClusterId([1; 16]),
        member: member(node),
        boot: Boot(1),
    };
    let mut raft = Raft::bootstrap(Config::new(42), identity, members.expect("three voters"))
        .expect("valid settings");

    let mut log = Vec::<Entry>::new();
    let mut applied = Vec::new();
    let mut waiting: BTreeMap<LogId, Sender<LogId>> = BTreeMap::new();
    let mut tick_at = Instant::now();
    loop {
        match inbox.recv_timeout(tick_at.saturating_duration_since(Instant::now())) {
            Ok(Input::Peer(envelope)) => {
                let _ = raft.receive(envelope); // A rejected envelope changes nothing.
            }
            Ok(Input::Propose(command, reply)) => {
                if let Ok(ids) = raft.propose(vec![command.into()]) {
                    waiting.insert(ids.first.entry, reply);
                }
            }
            Ok(Input::Stop) => return applied,
            Err(_) => {}
        }

        if Instant::now() >= tick_at {
            raft.tick(1);
            tick_at = Instant::now() + Duration::from_millis(2);
        }

        while let Some(effect) = raft.next_effect() {
            match effect {
                Effect::Send(envelope) => {
                    let _ = peers[&envelope.to.node].send(Input::Peer(envelope)); // May be lost.
                }
                Effect::Persist(job) => {
                    // With a real disk, write `job.hard_state` too, all or nothing, and sync.
                    log.retain(|entry| job.truncate_from.is_none_or(|from| entry.id.index < from));
                    log.extend(job.entries);
                    raft.persisted(job.id).expect("a job that was handed out");
                }
                Effect::FetchLog(job) => {
                    let wanted = |entry: &&Entry| (job.from..=job.to).contains(&entry.id.index);
                    raft.fetched(job.id, log.iter().filter(wanted).cloned().collect());
                }
                Effect::Apply(job) => {
                    for entry in job.entries {
                        applied.push(entry.payload);
                        if let Some(reply) = waiting.remove(&entry.id) {
                            let _ = reply.send(entry.id);
                        }
                        raft.applied(entry.id.index)
                            .expect("an entry that was handed out");
                    }
                }
                // A client that still waits learns that the outcome is unknown.
                Effect::Outcome(id, _) => {
                    waiting.remove(&id.entry);
                }
                Effect::Event(_) => {} // A real driver logs the event.
                other => unreachable!("no reads and no snapshots here: {other:?}"),
            }
        }
    }
}

pub(crate) fn main() {
    let (outboxes, inboxes): (Vec<_>, Vec<_>) = (1..=3).map(|_| channel()).unzip();
    let peers: Peers = (1..).map(NodeId).zip(outboxes).collect();
    let mut nodes = Vec::new();
    for (node, inbox) in (1..).zip(inboxes) {
        let peers = peers.clone();
        nodes.push(thread::spawn(move || run(node, &inbox, &peers)));
    }
    // A client asks one node after another, until the leader has applied its command.
    let commands = ["one", "two", "three"];
    let mut asked = peers.values().cycle();
    for command in commands {
        asked.any(|node| {
            let (reply, result) = channel();
            node.send(Input::Propose(command, reply)).expect("it runs");
            result.recv().is_ok()
        });
    }
    for node in peers.values() {
        node.send(Input::Stop).expect("it runs");
    }
    let applied = nodes.into_iter().map(|node| node.join().expect("no panic"));
    // The leader has applied all commands. The other nodes may not have applied the last one yet.
    let mut longest = applied.max_by_key(Vec::len).expect("three nodes");
    longest.retain(|payload| matches!(payload, Payload::Command(_)));
    longest.dedup(); // A command with an unknown outcome was repeated, and may be there twice.
    assert_eq!(longest, commands.map(|name| Payload::Command(name.into())));
    println!("applied: {longest:?}");
}
