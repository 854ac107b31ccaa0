//! Property tests: a leader repairs any follower log, and duplicates of old messages change
//! nothing.
//!
//! Majorities and the search in a single log are tested next to their code. `tests/rule_tables`
//! tests `RequestVote` and `AppendEntries` for all small logs.

use crate::harness::{Cluster, short_timeouts};
use crate::rule_tables::{all_logs, terms_on_disk};
use proptest::prelude::*;
use raft_core::{AppendResult, Envelope, HardState, Index, LogId, MemberId, Message, RoleName};

// ---- comparing two logs ----

/// Whether two nodes can have these logs (Log Matching, paper fig. 3). Entries with equal index and
/// term must have equal entries before them.
fn may_coexist(a: &[u64], b: &[u64]) -> bool {
    let common = common_prefix_len(a, b);
    a.iter().zip(b).skip(common).all(|(a, b)| a != b)
}

fn common_prefix_len(a: &[u64], b: &[u64]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// The number of terms in a log.
fn count_terms(log: &[u64]) -> usize {
    let mut terms = log.to_vec();
    terms.dedup();
    terms.len()
}

/// Repairs the follower's log. The leader must find the last common entry, without probing before
/// it, and with no more probes than there are terms (paper §5.3).
fn assert_log_is_repaired(leader: &[u64], follower: &[u64]) {
    let logs = [leader.to_vec(), follower.to_vec(), leader.to_vec()];
    let term = 9;
    let mut cluster = Cluster::scripted(short_timeouts(7), &logs, &[term; 3]);
    while cluster.leader() != Some(1) {
        if cluster.in_flight.is_empty() {
            cluster.tick(1, 1);
        }
        for envelope in std::mem::take(&mut cluster.in_flight) {
            cluster.deliver(envelope);
        }
    }
    let common = common_prefix_len(leader, follower) as u64;
    let mut rejections = 0;
    let agreed = loop {
        let to_n2 = |envelope: &Envelope| envelope.to.node.0 == 2;
        let at = cluster.in_flight.iter().position(to_n2).expect("a probe");
        let probe = cluster.in_flight.remove(at).unwrap();
        let Message::AppendEntries { prev, .. } = &probe.message else {
            panic!("{probe:?}");
        };
        let prev = prev.index.0;
        assert!(prev >= common, "{leader:?} looks at {prev} in {follower:?}");
        cluster.deliver(probe);
        let response = cluster.in_flight.pop_back().unwrap();
        let Message::AppendEntriesResponse { result, .. } = response.message else {
            panic!("{response:?}");
        };
        cluster.deliver(response);
        match result {
            AppendResult::Conflict { .. } => rejections += 1,
            AppendResult::Matched(_) | AppendResult::Full(_) => break prev,
        }
    };
    assert_eq!(agreed, common, "{leader:?} and {follower:?}");
    let terms = count_terms(leader).min(count_terms(follower)) + 1;
    assert!(
        rejections <= terms,
        "{rejections} refusals of {leader:?} by {follower:?}"
    );
    for _ in 0..12 {
        cluster.tick(1, 1);
        cluster.deliver_all();
    }
    assert_eq!(terms_on_disk(&cluster, 2), [leader, &[term + 1]].concat());
}

/// Repairs every combination of two logs, with up to four entries in three terms.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn leader_repairs_every_short_follower_log() {
    let logs = all_logs(4, 3);
    let mut pairs = 0;
    for leader in &logs {
        for follower in logs.iter().filter(|log| may_coexist(leader, log)) {
            assert_log_is_repaired(leader, follower);
            pairs += 1;
        }
    }
    assert!(pairs > 200, "only {pairs} pairs");
}

fn log() -> impl Strategy<Value = Vec<u64>> {
    prop::collection::vec(1u64..9, 0..25).prop_map(|mut terms| {
        terms.sort_unstable();
        terms
    })
}

// ---- old messages ----

/// The state that an old message must not change.
#[derive(Debug, PartialEq)]
struct StableState {
    hard_state: HardState,
    log: Vec<LogId>,
    term: u64,
    vote: Option<MemberId>,
    role: RoleName,
    leader: Option<u64>,
    last: LogId,
    commit: Index,
    applied: usize,
    outcomes: usize,
    match_index: Vec<Index>,
}

fn stable_state(cluster: &Cluster, id: u64) -> StableState {
    let node = &cluster.nodes[&id];
    let status = node.raft.as_ref().unwrap().status();
    StableState {
        hard_state: node.disk.hard_state,
        log: node.disk.log.iter().map(|entry| entry.id).collect(),
        term: status.term.0,
        vote: status.voted_for,
        role: status.role,
        leader: status.leader.map(|leader| leader.0),
        last: status.last,
        commit: status.commit,
        applied: node.applied.len(),
        outcomes: node.outcomes.len(),
        match_index: status.peers.iter().map(|peer| peer.match_index).collect(),
    }
}

/// An operation that runs before the old messages are repeated.
#[derive(Clone, Copy, Debug)]
enum Op {
    Ticks(u64, u32),
    Propose(u64),
    Read(u64),
    Transfer(u64),
    /// Deliver this many messages, and lose the next one.
    Deliver(usize),
    Restart(u64),
}

fn op() -> impl Strategy<Value = Op> {
    let id = || 1u64..4;
    prop_oneof![
        4 => (id(), 1u32..12).prop_map(|(id, ticks)| Op::Ticks(id, ticks)),
        3 => id().prop_map(Op::Propose),
        1 => id().prop_map(Op::Read),
        1 => id().prop_map(Op::Transfer),
        5 => (1usize..30).prop_map(Op::Deliver),
        1 => id().prop_map(Op::Restart),
    ]
}

/// Delivers the next message, and keeps a copy.
fn deliver_one(cluster: &mut Cluster, old: &mut Vec<Envelope>) -> bool {
    let Some(envelope) = cluster.in_flight.pop_front() else {
        return false;
    };
    old.push(envelope.clone());
    cluster.deliver(envelope);
    true
}

/// Runs a history. Returns an idle cluster with a leader, and all messages that were sent.
fn history(seed: u64, ops: &[Op]) -> (Cluster, Vec<Envelope>) {
    let mut cluster = Cluster::bootstrap_voters(short_timeouts(seed), 3);
    let mut old = Vec::new();
    for (number, &op) in ops.iter().enumerate() {
        match op {
            Op::Ticks(id, ticks) => (0..ticks).for_each(|_| cluster.tick(id, 1)),
            Op::Propose(id) => {
                let _ = cluster.propose(id, &[&number.to_string()]);
            }
            Op::Read(id) => {
                let _ = cluster.read(id);
            }
            Op::Transfer(to) => {
                if let Some(leader) = cluster.leader() {
                    let _ = cluster.transfer(leader, Some(to));
                }
            }
            Op::Deliver(count) => {
                for _ in 0..count {
                    deliver_one(&mut cluster, &mut old);
                }
                old.extend(cluster.in_flight.pop_front());
            }
            Op::Restart(id) => {
                cluster.crash(id, 0);
                cluster.start(id);
            }
        }
    }
    let rest = |cluster: &mut Cluster, old: &mut Vec<Envelope>, ticks: u32| {
        for _ in 0..ticks {
            for id in 1..=3 {
                cluster.tick(id, 1);
            }
            while deliver_one(cluster, old) {}
        }
    };
    rest(&mut cluster, &mut old, 60);
    while cluster.leader().is_none() {
        rest(&mut cluster, &mut old, 1);
    }
    rest(&mut cluster, &mut old, 40);
    (cluster, old)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn leader_repairs_any_generated_follower_log(
        leader in log(),
        follower in log(),
        front in 0usize..20,
    ) {
        // Two logs with an equal start and random ends.
        let front: Vec<u64> = leader.iter().copied().take(front).collect();
        let highest = front.last().copied().unwrap_or(0);
        let back = follower.into_iter().filter(|&term| term >= highest);
        let follower: Vec<u64> = front.iter().copied().chain(back).collect();
        prop_assume!(may_coexist(&leader, &follower));
        assert_log_is_repaired(&leader, &follower);
    }

    /// An idle cluster receives all messages of its history again, twice. No term, vote, log,
    /// commit index, role or leader changes, nothing is applied again, and no match index
    /// decreases. The responses change nothing either. The same is true with entries that all nodes
    /// have, but that are not committed.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn duplicated_old_messages_change_no_state(
        seed in any::<u64>(), ops in prop::collection::vec(op(), 0..60),
    ) {
        let (mut cluster, mut old) = history(seed, &ops);
        assert_duplicates_change_nothing(&mut cluster, &old, true)?;
        let leader = cluster.leader().unwrap();
        for value in ["x", "y", "z"] {
            cluster.propose(leader, &[value]).unwrap();
            for append in std::mem::take(&mut cluster.in_flight) {
                old.push(append.clone());
                cluster.deliver(append);
            }
            cluster.in_flight.clear();
        }
        prop_assert!(
            stable_state(&cluster, leader).commit < stable_state(&cluster, leader).last.index
        );
        assert_duplicates_change_nothing(&mut cluster, &old, false)?;
    }
}

/// Delivers each message twice. The responses are delivered too, or lost.
fn assert_duplicates_change_nothing(
    cluster: &mut Cluster,
    old: &[Envelope],
    delivers_responses: bool,
) -> Result<(), TestCaseError> {
    let before: Vec<StableState> = (1..=3).map(|id| stable_state(cluster, id)).collect();
    for envelope in old.iter().flat_map(|envelope| [envelope, envelope]) {
        cluster.deliver(envelope.clone());
        if delivers_responses {
            cluster.deliver_all();
        }
        cluster.in_flight.clear();
        for (id, before) in (1..=3).zip(&before) {
            let now = stable_state(cluster, id);
            prop_assert_eq!(&now, before, "n{} after {:?}", id, envelope);
        }
    }
    Ok(())
}
