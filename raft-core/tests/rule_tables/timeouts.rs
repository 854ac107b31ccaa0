//! When a node campaigns, and what a tick changes (paper §5.2).

use std::collections::BTreeMap;

use crate::harness::{Cluster, identity, membership, short_timeouts};
use raft_core::{Effect, Message, Raft};

use super::{config, make_candidate, make_leader, status};

/// Node 1 of 5 after a restart, with this seed.
fn restarted_node(seed: u64, node: u64) -> Raft {
    let mut raft =
        Raft::bootstrap(short_timeouts(seed), identity(node), membership(1..=5)).unwrap();
    drain_and_detect_campaign(&mut raft);
    raft
}

/// Handles all effects. Returns whether the node asks for pre-votes.
fn drain_and_detect_campaign(raft: &mut Raft) -> bool {
    let mut asks = false;
    while let Some(effect) = raft.next_effect() {
        match effect {
            Effect::Persist(job) => raft.persisted(job.id).unwrap(),
            Effect::Send(envelope) => {
                asks |= matches!(envelope.message, Message::PreVote { .. });
            }
            _ => {}
        }
    }
    asks
}

/// The number of ticks until the node campaigns.
fn ticks_until_campaign(raft: &mut Raft) -> u64 {
    let mut ticks = 0;
    loop {
        ticks += 1;
        raft.tick(1);
        if drain_and_detect_campaign(raft) {
            return ticks;
        }
    }
}

/// With a timeout of 10, each number from 10 to 19 occurs about equally often. After 10 ticks, one
/// node in ten has campaigned, after 15 ticks six, and after 19 all. The number is drawn again for
/// each campaign.
#[test]
fn election_timeouts_are_uniform_between_t_and_2t() {
    let mut counts: BTreeMap<u64, u32> = BTreeMap::new();
    let mut same = 0;
    for seed in 0..2000 {
        let mut raft = restarted_node(seed, 1);
        let first = ticks_until_campaign(&mut raft);
        let second = ticks_until_campaign(&mut raft);
        same += u32::from(first == second);
        for ticks in [first, second] {
            *counts.entry(ticks).or_default() += 1;
        }
    }
    let drawn: Vec<u64> = counts.keys().copied().collect();
    assert_eq!(drawn, (10..20).collect::<Vec<_>>());
    assert!(
        counts.values().all(|count| (320..480).contains(count)),
        "of 4000: {counts:?}"
    );
    assert!(
        (120..280).contains(&same),
        "{same} of 2000 drew the same twice"
    );
}

/// Five nodes lose their leader at the same moment. In under 30 of 100 cases, two of them are the
/// first to campaign in the same tick. With ideal random numbers, it would be 23. The nodes use the
/// same seed, and only their ids differ.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn nodes_rarely_campaign_in_the_same_tick() {
    let mut conflicts = 0;
    for seed in 0..1000 {
        let timeouts: Vec<u64> = (1..=5)
            .map(|id| ticks_until_campaign(&mut restarted_node(seed, id)))
            .collect();
        let first = timeouts.iter().min().unwrap();
        conflicts += u32::from(timeouts.iter().filter(|&t| t == first).count() > 1);
    }
    assert!(conflicts < 300, "{conflicts} of 1000");
    assert!(conflicts > 100, "{conflicts} of 1000: too few to be chance");
}

/// A tick before any deadline changes only the time, in every role.
#[test]
fn tick_before_any_deadline_changes_only_timers() {
    let followers = || Cluster::scripted(config(), &vec![vec![1]; 3], &[]);
    let mut candidate = followers();
    make_candidate(&mut candidate, 1);
    let mut leader = followers();
    make_leader(&mut leader, 1);
    leader.deliver_all();
    // The commit index of the no-op is due at the next tick.
    leader.run(1);
    for mut cluster in [followers(), candidate, leader] {
        cluster.in_flight.clear();
        let mut before = status(&cluster, 1);
        cluster.tick(1, 1);
        let mut after = status(&cluster, 1);
        assert!(cluster.in_flight.is_empty(), "{:?} sends", after.role);
        // These fields are timers, which a tick may change.
        for status in [&mut before, &mut after] {
            status.election_in_ticks = None;
            for peer in &mut status.peers {
                peer.silent_ticks = None;
            }
        }
        assert_eq!(before, after);
    }
}

/// A follower that has just heard from its leader, and has an open read. First, `late` ticks pass.
fn follower_with_a_read(late: u32) -> Raft {
    let mut cluster = Cluster::scripted(config(), &vec![vec![1]; 3], &[]);
    make_leader(&mut cluster, 1);
    cluster.deliver_all();
    let mut raft = cluster.node(2).raft.take().unwrap();
    raft.tick(late);
    drain_and_detect_campaign(&mut raft);
    raft.read().unwrap();
    drain_and_detect_campaign(&mut raft);
    raft
}

/// The number of ticks until its read ends, and until it campaigns.
fn ticks_until_read_end_and_campaign(mut raft: Raft, sleep: impl Fn(&Raft) -> u32) -> (u32, u32) {
    let mut ticks = 0;
    let mut ended = None;
    loop {
        let slept = sleep(&raft);
        raft.tick(slept);
        ticks += slept;
        let campaigns = drain_and_detect_campaign(&mut raft);
        if raft.status().open_reads == 0 {
            ended.get_or_insert(ticks);
        }
        if campaigns {
            return (ended.unwrap(), ticks);
        }
    }
}

/// A driver can sleep as long as [`Raft::ticks_until_deadline`] allows, even with an open read.
#[test]
fn sleeping_until_the_deadline_misses_no_timeout() {
    for late in 0..config().heartbeat_ticks {
        let raft = follower_with_a_read(late);
        let (ends, campaigns) = ticks_until_read_end_and_campaign(raft.clone(), |_| 1);
        let (ends_late, same) = ticks_until_read_end_and_campaign(raft, Raft::ticks_until_deadline);
        assert_eq!(campaigns, same);
        let slept = ends_late - ends;
        assert!(slept < config().heartbeat_ticks, "{slept} ticks late");
    }
}
