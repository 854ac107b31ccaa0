//! Slow networks and slow disks: replication must still work, and memory must stay limited.

use std::collections::VecDeque;

use crate::harness::{Cluster, envelope, identity, membership, request};
use bytes::Bytes;
use raft_core::tuning::{self, DiskSummary};
use raft_core::{
    Boot, Config, Effect, Entry, Envelope, HardState, Identity, Index, JobId, LogId, Message,
    Payload, ProposeError, Raft, RoleName, Snapshot, Term, health,
};

/// A cluster in which each message takes `delay` ticks, and up to `jitter` more. So messages can
/// overtake each other.
pub(crate) struct SlowNetwork {
    pub(crate) cluster: Cluster,
    pub(crate) now: u64,
    delay: u64,
    pub(crate) jitter: u64,
    delayed_messages: VecDeque<(u64, Envelope)>,
    appends: u64,
    sent: u64,
}

impl SlowNetwork {
    pub(crate) fn new(cluster: Cluster, delay: u64) -> Self {
        Self {
            cluster: cluster.without_trace(),
            now: 0,
            delay,
            jitter: 0,
            delayed_messages: VecDeque::new(),
            appends: 0,
            sent: 0,
        }
    }

    pub(crate) fn steps(&mut self, count: u64) {
        (0..count).for_each(|_| self.step());
    }

    pub(crate) fn step(&mut self) {
        self.now += 1;
        self.delay_new_messages();
        while self
            .delayed_messages
            .front()
            .is_some_and(|(at, _)| *at <= self.now)
        {
            let (_, envelope) = self.delayed_messages.pop_front().unwrap();
            self.cluster.deliver(envelope);
            self.delay_new_messages();
        }
        for id in self.cluster.ids() {
            if self.cluster.is_up(id) {
                self.cluster.tick(id, 1);
                self.delay_new_messages();
            }
        }
    }

    fn delay_new_messages(&mut self) {
        while let Some(envelope) = self.cluster.in_flight.pop_front() {
            self.appends += u64::from(matches!(
                &envelope.message,
                Message::AppendEntries { entries, .. } if !entries.is_empty()
            ));
            self.sent += 1;
            // Looks random, but is the same in every run.
            let late = self.sent.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 33;
            let at = self.now + self.delay + late % (self.jitter + 1);
            let position = self
                .delayed_messages
                .partition_point(|(other, _)| *other <= at);
            self.delayed_messages.insert(position, (at, envelope));
        }
    }

    /// Steps until a node leads.
    pub(crate) fn elect(&mut self) {
        let began = self.now;
        while self.cluster.leader().is_none() {
            self.step();
            assert!(self.now < began + 5000, "no leader");
        }
    }

    pub(crate) fn leader(&self) -> u64 {
        self.cluster.leader().expect("someone leads")
    }
}

/// Node 3 returns to an idle cluster, whose new leader knows nothing about it. Its log must be
/// repaired, with round trips that are shorter and longer than a heartbeat interval. So a conflict
/// must count, whichever copy of the probe it responds to.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn follower_log_is_repaired_at_any_round_trip_time() {
    for delay in [1, 4, 5, 6, 8, 10, 15] {
        // The default settings: an election timeout of 100 ticks, and a heartbeat interval of 10.
        let mut network = SlowNetwork::new(Cluster::bootstrap_voters(Config::new(7), 3), delay);
        network.cluster.crash(3, 9);
        network.elect();
        network.steps(100);
        let leader = network.leader();
        for i in 0..20 {
            network
                .cluster
                .propose(leader, &[&format!("v{i}")])
                .unwrap();
            network.steps(5);
        }
        network.steps(100);
        network.cluster.crash(leader, 0);
        network.cluster.start(leader);
        network.steps(600);
        network.cluster.start(3);
        network.steps(3000);
        let last = network.cluster.nodes[&network.leader()].disk.log.len();
        let has = network.cluster.nodes[&3].disk.log.len();
        assert_eq!(
            has, last,
            "with {delay} ticks one way, n3 has {has} of {last} entries after 30 s of quiet"
        );
    }
}

/// Slow messages are not treated as lost, and are not sent again and again.
#[test]
fn high_latency_causes_no_retransmissions() {
    for delay in [4, 8, 16, 20] {
        let mut network = SlowNetwork::new(Cluster::bootstrap_voters(Config::new(7), 3), delay);
        network.elect();
        network.steps(300);
        let leader = network.leader();
        let before = network.appends;
        for i in 0..100 {
            network
                .cluster
                .propose(leader, &[&format!("v{i}")])
                .unwrap();
            network.steps(2);
        }
        network.steps(200);
        let sent = network.appends - before;
        assert!(
            sent <= 220,
            "with {delay} ticks one way, 100 entries for 2 followers took {sent} appends"
        );
    }
}

/// Messages that overtake each other are not treated as lost. The followers have every entry after
/// three of the slowest round trips. They do not wait until heartbeats show a loss, which takes
/// half an election timeout.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn reordered_messages_do_not_delay_replication() {
    for seed in xtask_testing::seeds(0..20) {
        let mut network = SlowNetwork::new(Cluster::bootstrap_voters(Config::new(seed), 3), 1);
        network.elect();
        network.steps(100);
        let leader = network.leader();
        network.jitter = 4;
        network.sent = seed << 20;
        for i in 0..100 {
            let value = format!("v{i}");
            network.cluster.propose(leader, &[&value]).unwrap();
            network.steps(i % 4);
            // A read sends heartbeats, whose responses may be overtaken.
            network.cluster.read(leader).unwrap();
            if i % 10 == 0 {
                let late = ticks_until_replicated(&mut network, leader);
                assert!(late <= 30, "seed {seed}, entry {i}: {late} ticks");
            }
        }
    }
}

fn ticks_until_replicated(network: &mut SlowNetwork, leader: u64) -> u64 {
    let began = network.now;
    loop {
        let status = network.cluster.raft(leader).status();
        let last = status.last.index;
        if status.peers.iter().all(|peer| peer.match_index == last) {
            return network.now - began;
        }
        network.step();
    }
}

fn leader_of_one(config: Config) -> Raft {
    let mut cluster = Cluster::bootstrap_voters(config, 1);
    cluster.run_until_leader();
    cluster.node(1).raft.take().unwrap()
}

fn drain_persist_jobs(raft: &mut Raft) -> Vec<JobId> {
    let mut jobs = Vec::new();
    while let Some(effect) = raft.next_effect() {
        match effect {
            Effect::Persist(job) => jobs.push(job.id),
            Effect::Apply(job) => raft.applied(job.entries.last().unwrap().id.index).unwrap(),
            _ => {}
        }
    }
    jobs
}

/// A single voter does not step down, because no other node could lead.
#[test]
fn the_only_voter_leads_even_if_its_disk_hangs() {
    let mut raft = leader_of_one(Config::new(3));
    raft.propose(vec![Bytes::from_static(b"x")]).unwrap();
    let pending_jobs = drain_persist_jobs(&mut raft);
    raft.tick(300);
    for job in pending_jobs {
        raft.persisted(job).unwrap();
    }
    assert_eq!(raft.status().role, RoleName::Leader);
    assert_eq!(raft.status().commit, raft.status().last.index);
}

#[test]
fn batch_above_the_uncommitted_limit_is_rejected_unless_it_has_one_command() {
    let mut config = Config::new(3);
    config.uncommitted_bytes_max = 1000;
    let mut raft = leader_of_one(config);
    assert_eq!(
        raft.propose(vec![Bytes::from(vec![0; 500]); 3]),
        Err(ProposeError::BadBatch),
        "busy would mean that it fits another time"
    );
    raft.propose(vec![Bytes::from(vec![0; 5000])])
        .expect("one alone is always taken");
}

/// A follower whose disk hangs receives many requests. Its held responses must not fill the memory.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn responses_waiting_for_a_hung_disk_are_bounded() {
    let mut cluster = Cluster::bootstrap_voters(Config::new(7), 3).without_trace();
    let leader = cluster.run_until_leader();
    let follower = cluster.ids().into_iter().find(|&id| id != leader).unwrap();
    cluster.node(follower).holds_writes = true;
    for i in 0..6000 {
        cluster.propose(leader, &[&format!("v{i}")]).unwrap();
        cluster.deliver_all();
    }
    let held = cluster.raft(follower).status().held_messages;
    assert!((1..=4096).contains(&held), "{held} envelopes wait");
    cluster.complete_writes(follower, usize::MAX);
    cluster.deliver_all();
}

/// A restarted node replays a long log while new entries arrive. They must not fill the memory. The
/// state machine is so slow that it never completes a job.
#[test]
fn log_cache_is_bounded_while_a_node_replays_its_log() {
    let mut config = Config::new(7);
    config.log_cache_bytes_max = 1 << 16;
    config.apply_bytes_max = 1 << 10;
    let disk = DiskSummary {
        identity: Identity {
            boot: Boot(2),
            ..identity(1)
        },
        hard_state: HardState {
            term: Term(1),
            voted_for: None,
            commit: Index(100),
            claim: None,
        },
        base: LogId::ZERO,
        snapshot: Some(Snapshot {
            last: LogId::ZERO,
            membership: membership(1..=3),
            membership_at: LogId::ZERO,
        }),
        runs: vec![(Index(1), Term(1))],
        last: Index(100),
        memberships: Vec::new(),
        applied: Index::ZERO,
    };
    let mut raft = tuning::recover_from_summary(config, disk).unwrap();
    let payload = Payload::Command(Bytes::from(vec![0; 1000]));
    let cache_bytes = |raft: &Raft| raft.status().log_cache_bytes;
    for index in 101..2000u64 {
        let entry = Entry {
            id: LogId::new(index, 1),
            payload: payload.clone(),
        };
        let append = Message::AppendEntries {
            id: request(index),
            prev: LogId::new(index - 1, 1),
            entries: vec![entry].into(),
            commit: Index(index),
        };
        raft.receive(envelope(2, 1, append)).unwrap();
        while let Some(effect) = raft.next_effect() {
            if let Effect::Persist(job) = effect {
                raft.persisted(job.id).unwrap();
            }
        }
        assert!(
            cache_bytes(&raft) <= (1 << 17) + 2000,
            "{} bytes are kept in memory",
            cache_bytes(&raft)
        );
    }
}

/// Followers can commit entries without the leader's disk. The leader must reject commands before
/// too many entries wait for its disk.
#[test]
fn log_cache_is_bounded_on_a_leader_with_a_slow_disk() {
    const BYTES_MAX: usize = 1 << 16;
    let mut config = Config::new(7);
    config.uncommitted_bytes_max = BYTES_MAX;
    config.log_cache_bytes_max = BYTES_MAX;
    let mut cluster = Cluster::bootstrap_voters(config, 3);
    let leader = cluster.run_until_leader();
    cluster.node(leader).holds_writes = true;
    let value = "x".repeat(1000);
    let mut accepted = 0;
    for step in 0..2000 {
        match cluster.propose(leader, &[&value]) {
            Ok(_) => accepted += 1,
            Err(ProposeError::Busy) => {}
            Err(error) => panic!("{error}"),
        }
        cluster.deliver_all();
        // The disk only completes one of ten writes.
        if step % 10 == 0 {
            cluster.complete_writes(leader, 1);
        }
        let status = cluster.raft(leader).status();
        assert_eq!(status.commit, status.last.index, "the followers commit");
        assert!(
            status.log_cache_bytes <= 2 * BYTES_MAX,
            "{} bytes are in memory after {accepted} commands",
            status.log_cache_bytes
        );
    }
    assert!((200..=300).contains(&accepted), "{accepted} were accepted");
}

/// A voter with a full disk accepts a few commands, without which nothing could be committed. They
/// must fit into the reserve of its log. Otherwise it could not store a vote after them.
#[test]
fn voter_with_a_full_disk_accepts_only_commands_that_fit_its_reserve() {
    for (commands, taken) in [(10, true), (20, false)] {
        let mut cluster = Cluster::bootstrap_voters(Config::new(7), 3);
        let leader = cluster.run_until_leader();
        let value = "x".repeat(1000);
        cluster
            .propose(leader, &vec![value.as_str(); commands])
            .unwrap();
        let others = cluster.ids().into_iter().filter(|id| *id != leader);
        for id in others {
            health::storage_full(cluster.raft(id), true);
        }
        for _ in 0..10 {
            cluster.tick(leader, 1);
            cluster.deliver_all();
        }
        let status = cluster.raft(leader).status();
        assert_eq!(
            status.commit == status.last.index,
            taken,
            "{commands} commands: {status:?}"
        );
    }
}
