//! A slow leader transfers leadership within five seconds, and leadership does not move without
//! need. These tests have the default settings, in which a second has 100 ticks.

use std::collections::VecDeque;

use crate::harness::{Cluster, parse_step};
use crate::random_faults::Rng;
use raft_core::Config;
use raft_core::health::{self, CpuWait, Delays};

const SECOND: u64 = 100;

/// The CPU wait that a process measures if it is stopped for this share of the time.
pub(crate) fn cpu_wait_of(percent: u8) -> CpuWait {
    let time_percent = percent.min(90);
    CpuWait {
        time_percent,
        slowdown_percent: 100 * u16::from(time_percent) / u16::from(100 - time_percent),
    }
}

/// Three nodes whose processes can be slow or paused.
struct Machines {
    cluster: Cluster,
    now: u64,
    leader: u64,
    /// The leaders after the first one.
    successors: Vec<u64>,
    /// For each node: whether it was paused in each tick of the last second.
    pauses: [VecDeque<bool>; 3],
    /// For each node: when it last ran.
    ran_at: [u64; 3],
}

impl Machines {
    fn new() -> Self {
        let mut cluster = Cluster::bootstrap_voters(Config::new(1), 3).without_trace();
        let leader = cluster.run_until_leader();
        Self {
            cluster,
            now: 0,
            leader,
            successors: Vec::new(),
            pauses: [(); 3].map(|()| VecDeque::from([false; SECOND as usize])),
            ran_at: [0; 3],
        }
    }

    /// Runs with this many writes per second. `wait` gets a node and the leader.
    fn run(&mut self, seconds: u64, writes: u64, wait: impl Fn(u64, u64) -> CpuWait) {
        for _ in 0..seconds * SECOND {
            self.now += 1;
            if self.now * writes % SECOND < writes {
                // The proposal is rejected during a transfer.
                let _ = self.cluster.propose(self.leader, &["x"]);
            }
            for node in 1..=3 {
                self.tick(node, 1, wait(node, self.leader));
            }
            self.settle();
        }
    }

    /// Lets one tick pass, in which these nodes do not run. They still respond to messages, which
    /// only makes their leader notice more.
    fn step_with_pauses(&mut self, is_paused: [bool; 3]) {
        self.now += 1;
        for (at, is_paused) in is_paused.into_iter().enumerate() {
            self.pauses[at].pop_front();
            self.pauses[at].push_back(is_paused);
            if !is_paused {
                let percent = self.pauses[at].iter().filter(|paused| **paused).count();
                let elapsed = self.now - std::mem::replace(&mut self.ran_at[at], self.now);
                self.tick(at as u64 + 1, elapsed as u32, cpu_wait_of(percent as u8));
            }
        }
        self.settle();
    }

    fn tick(&mut self, node: u64, ticks: u32, cpu: CpuWait) {
        health::set_delays(
            self.cluster.raft(node),
            Delays {
                sync_micros: Some(1000),
                cpu,
            },
        );
        self.cluster.tick(node, ticks);
    }

    fn settle(&mut self) {
        self.cluster.deliver_all();
        if let Some(leader) = self.cluster.leader().filter(|new| *new != self.leader) {
            self.leader = leader;
            self.successors.push(leader);
        }
    }

    /// Makes these nodes slow for four seconds. Measuring that takes another second at most.
    fn slow_down(&mut self, slow: &[u64]) {
        self.run(4, 10, |node, _| {
            cpu_wait_of(if slow.contains(&node) { 90 } else { 0 })
        });
    }
}

fn no_cpu_wait(_: u64, _: u64) -> CpuWait {
    CpuWait::default()
}

/// The CPU wait of a node if all nodes have a CPU quota that only the leader's work exceeds.
fn leader_exceeds_cpu_quota(node: u64, leader: u64) -> CpuWait {
    cpu_wait_of(if node == leader { 90 } else { 0 })
}

#[test]
fn slow_leaders_transfer_leadership_while_successors_are_faster() {
    let mut machines = Machines::new();
    for count in 1..=5 {
        machines.slow_down(&[machines.leader]);
        assert_eq!(machines.successors.len(), count);
        machines.run(2, 50, no_cpu_wait);
    }
}

#[test]
fn slow_leader_transfers_if_its_predecessor_stayed_slow_as_a_follower() {
    let mut machines = Machines::new();
    for count in 1..=4 {
        let slow = machines.leader;
        machines.slow_down(&[slow]);
        assert_eq!(machines.successors.len(), count);
        machines.slow_down(&[slow]);
    }
}

#[test]
fn second_slow_leader_transfers_to_the_remaining_fast_voter() {
    let mut machines = Machines::new();
    let first = machines.leader;
    machines.slow_down(&[first]);
    let second = machines.leader;

    for _ in 0..5 {
        machines.slow_down(&[first, second]);
        assert_eq!(machines.successors, [second, 6 - first - second]);
    }
}

#[test]
fn each_voter_leads_once_if_load_makes_every_leader_slow() {
    let mut machines = Machines::new();
    let first = machines.leader;
    machines.run(15, 10, leader_exceeds_cpu_quota);
    let second = machines.successors[0];
    assert_eq!(machines.successors, [second, 6 - first - second]);

    // Neither a break in the load nor a higher rate at the limit shows that a transfer has helped.
    machines.run(5, 10, no_cpu_wait);
    machines.run(10, 50, leader_exceeds_cpu_quota);
    assert_eq!(machines.successors.len(), 2);
}

/// The voter with the lowest priority may be a small machine, which would be slower still.
#[test]
fn overload_never_moves_leadership_to_the_lowest_priority_voter() {
    let mut machines = Machines::new();
    let first = machines.leader;
    let second = first % 3 + 1;
    let priority = |node, value| parse_step("priority", &format!("{node}:{value}")).unwrap();
    let steps = vec![priority(first, 2), priority(second, 1)];
    machines
        .cluster
        .change_membership(first, steps, None)
        .unwrap();

    machines.run(15, 10, leader_exceeds_cpu_quota);
    assert_eq!(machines.successors, [second, first]);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn slow_leader_retries_transfers_after_half_an_hour() {
    let mut machines = Machines::new();
    machines.run(7, 0, leader_exceeds_cpu_quota);

    // Whole heartbeat intervals at once, to save time.
    let mut successors_after = |seconds| {
        for _ in 0..seconds * 10 {
            for node in 1..=3 {
                machines.tick(node, 10, leader_exceeds_cpu_quota(node, machines.leader));
            }
            machines.settle();
        }
        machines.successors.len()
    };
    assert_eq!(successors_after(1_795), 2);
    assert_eq!(successors_after(60), 4);
}

#[test]
fn cpu_starved_leader_transfers_unless_followers_are_starved_too() {
    let waits = |leader_slowdown, follower_slowdown| {
        move |node, leader| {
            let is_leader = node == leader;
            CpuWait {
                time_percent: if is_leader { 80 } else { 10 },
                slowdown_percent: if is_leader {
                    leader_slowdown
                } else {
                    follower_slowdown
                },
            }
        }
    };

    let mut machines = Machines::new();
    machines.run(10, 10, waits(400, 300));
    assert_eq!(machines.successors.len(), 0);
    machines.run(4, 10, waits(400, 100));
    assert_eq!(machines.successors.len(), 1);
}

#[test]
fn leader_with_long_pauses_transfers_within_five_seconds() {
    let mut machines = Machines::new();
    let slow = machines.leader;
    for tick in 0..5 * SECOND {
        machines.step_with_pauses([1, 2, 3].map(|node| node == slow && tick % 50 >= 5));
    }
    assert_eq!(machines.successors.len(), 1);
}

/// Each node pauses for up to 0.3 seconds, about once a second.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn random_pauses_do_not_move_leadership() {
    let mut rng = Rng::new(1);
    let mut machines = Machines::new();
    let mut paused_until = [0; 3];
    for tick in 0..300 * SECOND {
        for until in &mut paused_until {
            if tick > *until && rng.below(SECOND) == 0 {
                *until = tick + 1 + rng.below(30);
            }
        }
        machines.step_with_pauses(paused_until.map(|until| tick < until));
    }
    assert_eq!(machines.successors.len(), 0);
}
