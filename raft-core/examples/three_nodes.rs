//! Three nodes with threads and channels, whose disks are values in memory. One node is killed, and
//! restarts from its disk.
//!
//! Run it with `cargo run -p raft-core --example three_nodes`.

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raft_core::*;

enum Input {
    Peer(Envelope),
    Propose(&'static str, Sender<LogId>),
    Kill,
}

type Network = Arc<Mutex<BTreeMap<NodeId, Sender<Input>>>>;

fn member(node: u64) -> MemberId {
    MemberId {
        node: NodeId(node),
        incarnation: Incarnation(1000 + node),
    }
}

/// Starts a node: as a member of a new cluster the first time, and from its disk later.
fn open(node: u64, disk: &mut MemoryStorage) -> Raft {
    let members = Membership::of_voters((1..=3).map(|n| (member(n), Default::default())))
        .expect("three voters");
    let opened = Raft::open(
        Config::new(7),
        ClusterId([1; 16]),
        member(node),
        Some(members),
        disk,
    );
    opened.expect("what this driver wrote").raft
}

fn run(node: u64, disk: &Mutex<MemoryStorage>, inbox: &Receiver<Input>, network: &Network) {
    let mut raft = open(node, &mut disk.lock().expect("disk"));
    let mut waiting: BTreeMap<ProposalId, Sender<LogId>> = BTreeMap::new();
    loop {
        match inbox.recv_timeout(Duration::from_millis(2)) {
            Ok(Input::Peer(envelope)) => {
                let _ = raft.receive(envelope); // A rejected envelope changes nothing.
            }
            Ok(Input::Propose(text, reply)) => {
                // A rejection closes the channel, and the client tries another node.
                if let Ok(ids) = raft.propose(vec![text.into()]) {
                    waiting.insert(ids.first, reply);
                }
            }
            Ok(Input::Kill) => return,
            Err(_) => raft.tick(1),
        }
        while let Some(effect) = raft.next_effect() {
            match effect {
                Effect::Send(envelope) => {
                    if let Some(peer) = network.lock().expect("network").get(&envelope.to.node) {
                        drop(peer.send(Input::Peer(envelope)));
                    }
                }
                Effect::Persist(job) => {
                    disk.lock().expect("disk").persist(&job).expect("disk");
                    raft.persisted(job.id).expect("a job that was handed out");
                }
                Effect::FetchLog(job) => {
                    let entries = disk.lock().expect("disk").fetch(&job);
                    raft.fetched(job.id, entries.expect("disk"));
                }
                Effect::Apply(job) => {
                    for entry in &job.entries {
                        println!("n{node} applies {} {:?}", entry.id, entry.payload);
                    }
                    raft.applied(job.entries.last().expect("never empty").id.index)
                        .expect("handed out");
                }
                Effect::Outcome(id, Outcome::Committed(at)) => {
                    waiting.remove(&id).map(|reply| reply.send(at));
                }
                Effect::Outcome(id, Outcome::Unknown) => {
                    waiting.remove(&id);
                }
                Effect::Event(event) => println!("n{node} {event:?}"),
                other => unreachable!("{other:?}: nobody reads here, and no snapshots are taken"),
            }
        }
    }
}

fn start(node: u64, disk: &Arc<Mutex<MemoryStorage>>, network: &Network) -> thread::JoinHandle<()> {
    let (outbox, inbox) = channel();
    network
        .lock()
        .expect("network")
        .insert(NodeId(node), outbox);
    let disk = Arc::clone(disk);
    let network = Arc::clone(network);
    thread::spawn(move || run(node, &disk, &inbox, &network))
}

/// Asks one node after another until a leader has committed the command.
fn propose(text: &'static str, network: &Network) -> LogId {
    loop {
        for node in 1..=3 {
            let (reply, committed) = channel();
            let sent = network
                .lock()
                .expect("network")
                .get(&NodeId(node))
                .is_some_and(|peer| peer.send(Input::Propose(text, reply)).is_ok());
            if let (true, Ok(at)) = (sent, committed.recv()) {
                return at;
            }
        }
        thread::sleep(Duration::from_millis(20));
    }
}

/// Kills a node, and removes it from the network.
fn stop(node: u64, network: &Network) {
    let node = network.lock().expect("network").remove(&NodeId(node));
    if let Some(node) = node {
        drop(node.send(Input::Kill));
    }
}

pub(crate) fn main() {
    let network = Network::default();
    let disks: Vec<Arc<Mutex<MemoryStorage>>> = (0..3).map(|_| Arc::default()).collect();
    let mut threads: Vec<_> = (1..)
        .zip(&disks)
        .map(|(node, disk)| start(node, disk, &network))
        .collect();
    println!("committed at {}", propose("hello", &network));

    println!("n1 is killed, and comes back");
    stop(1, &network);
    threads.remove(0).join().expect("n1");
    println!("committed at {}", propose("without n1", &network));
    threads.push(start(1, disks.first().expect("n1's"), &network));
    println!("committed at {}", propose("with n1", &network));

    (1..=3).for_each(|node| stop(node, &network));
    for thread in threads {
        thread.join().expect("a node");
    }
}
