//! Tests all combinations of a few small numbers, and compares them with the rules of the paper.
//! Behaviours with several steps are in `tests/golden`.

mod append_entries;
mod commits;

mod snapshots;
mod startup;
mod timeouts;
mod votes;

use crate::harness::{self, Cluster, identity, short_timeouts};
use bytes::Bytes;
use raft_core::tuning::{self, DiskSummary};
use raft_core::{Boot, Config, Envelope, LogId, Message, Raft, RequestId, Sender, Status, Term};

/// Settings with short timeouts.
fn config() -> Config {
    short_timeouts(7)
}

fn status(cluster: &Cluster, id: u64) -> Status {
    cluster.nodes[&id].raft.as_ref().unwrap().status()
}

/// Delivers a message from `from` to `to` in `term`.
fn deliver_from(cluster: &mut Cluster, from: u64, to: u64, term: u64, message: Message) {
    cluster.deliver(Envelope {
        cluster: harness::CLUSTER,
        from: Sender {
            member: harness::member(from),
            boot: Boot(cluster.nodes[&from].boot),
        },
        to: harness::member(to),
        term: Term(term),
        message,
    });
}

/// The id of the newest `RequestVote` of `from` that is in flight.
fn newest_vote_request_id(cluster: &Cluster, from: u64) -> RequestId {
    let ids = cluster.in_flight.iter().filter_map(|envelope| {
        let id = match envelope.message {
            Message::RequestVote { id, .. } => id,
            _ => return None,
        };
        (envelope.from.member.node.0 == from).then_some(id)
    });
    ids.max().expect("a request is on its way")
}

/// Lets time pass on `id` until it asks for pre-votes, and delivers them. Its `RequestVote`
/// messages stay in flight.
fn make_candidate(cluster: &mut Cluster, id: u64) {
    while !cluster
        .in_flight
        .iter()
        .any(|envelope| matches!(envelope.message, Message::RequestVote { .. }))
    {
        if cluster.in_flight.is_empty() {
            cluster.tick(id, 1);
        }
        for envelope in std::mem::take(&mut cluster.in_flight) {
            cluster.deliver(envelope);
        }
    }
}

/// Makes `id` the leader. Its first `AppendEntries` stay in flight.
fn make_leader(cluster: &mut Cluster, id: u64) {
    make_candidate(cluster, id);
    while cluster.leader() != Some(id) {
        for envelope in std::mem::take(&mut cluster.in_flight) {
            cluster.deliver(envelope);
        }
        assert!(!cluster.in_flight.is_empty(), "n{id} does not win");
    }
}

/// All possible logs with at most `len` entries and terms from 1 to `max`.
pub(crate) fn all_logs(len: usize, max: u64) -> Vec<Vec<u64>> {
    let mut all = vec![Vec::new()];
    let mut longest = all.clone();
    for _ in 0..len {
        longest = longest
            .iter()
            .flat_map(|log: &Vec<u64>| {
                (log.last().copied().unwrap_or(1)..=max)
                    .map(move |term| [&log[..], &[term]].concat())
            })
            .collect();
        all.extend(longest.iter().cloned());
    }
    all
}

/// The id of the last entry of a log.
fn last_log_id(log: &[u64]) -> LogId {
    LogId::new(log.len() as u64, log.last().copied().unwrap_or(0))
}

/// The terms of the log on a node's disk.
pub(crate) fn terms_on_disk(cluster: &Cluster, id: u64) -> Vec<u64> {
    let log = &cluster.nodes[&id].disk.log;
    log.iter().map(|entry| entry.id.term.0).collect()
}

/// Recovers a node from valid data, after `change` has changed it.
fn recovered(change: impl FnOnce(&mut DiskSummary)) -> Result<Raft, raft_core::RecoverError> {
    let mut disk = DiskSummary {
        identity: raft_core::Identity {
            boot: Boot(2),
            ..identity(1)
        },
        hard_state: raft_core::HardState::default(),
        base: LogId::ZERO,
        snapshot: None,
        runs: Vec::new(),
        last: raft_core::Index::ZERO,
        memberships: Vec::new(),
        applied: raft_core::Index::ZERO,
    };
    change(&mut disk);
    tuning::recover_from_summary(config(), disk)
}

fn command(text: &'static str) -> Bytes {
    Bytes::from_static(text.as_bytes())
}
