//! Random schedules with crashes, lost, repeated and reordered messages, slow and failing disks,
//! pauses, membership changes and leadership transfers.
//!
//! Every step checks the safety properties. At the end, all faults stop, and the cluster must elect
//! a leader, commit, and have equal logs.

use crate::harness::{Checker, Cluster, short_timeouts};
use crate::slow_leaders::cpu_wait_of;
use raft_core::{Envelope, RoleName, SnapshotPolicy, health, repair, tuning};

/// A small random generator: xorshift64*.
pub(crate) struct Rng(u64);

impl Rng {
    pub(crate) fn new(seed: u64) -> Self {
        Self(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 33) % bound
    }

    fn chance(&mut self, percent: u64) -> bool {
        self.below(100) < percent
    }
}

/// How often each fault occurs, in percent. The rates are random too, so that some runs have only a
/// few kinds.
#[derive(Default)]
struct FaultPercents {
    lose: u64,
    repeat: u64,
    reorder: u64,
    crash: u64,
    delay_writes: u64,
    cut_link: u64,
    slow: u64,
    membership_change: u64,
    transfer: u64,
    disk_full: u64,
    /// The percentage of restarts that find a corrupt disk.
    corruption: u64,
}

/// The most nodes in a run, including those that are not members.
const NODES_MAX: u64 = 7;

fn run(seed: u64) -> [u64; 6] {
    let mut rng = Rng::new(seed);
    let mut config = short_timeouts(seed);
    config.log_cache_bytes_max = [1, 200, 1 << 20][rng.below(3) as usize];
    config.batch_bytes_max = [1, 100, 1 << 20][rng.below(3) as usize];
    config.inflight_appends_max = 1 + rng.below(4) as usize;
    config.apply_bytes_max = [1, 1 << 20][rng.below(2) as usize];
    if rng.chance(50) {
        config.state_machine = raft_core::StateMachineKind::InMemory;
    }
    if rng.chance(60) {
        let mut policy = SnapshotPolicy::default();
        policy.entries_max = 1 + rng.below(20);
        policy.bytes_max = [1, 300, 1 << 20][rng.below(3) as usize];
        policy.retained_entries = rng.below(6);
        policy.retained_bytes = [0, 100, 1 << 20][rng.below(3) as usize];
        policy.on_demand = rng.chance(50);
        config.snapshots = Some(policy);
    }
    let nodes = [1, 2, 3, 3, 3, 5][rng.below(6) as usize];
    let mut pick = |max: u64| if rng.chance(50) { rng.below(max) } else { 0 };
    let faults = FaultPercents {
        lose: pick(30),
        repeat: pick(30),
        reorder: pick(50),
        crash: pick(4),
        delay_writes: pick(20),
        cut_link: pick(6),
        slow: pick(60),
        membership_change: pick(8),
        transfer: pick(4),
        disk_full: pick(50),
        corruption: pick(100),
    };

    let mut cluster = Cluster::bootstrap_voters(config, nodes).without_trace();
    let mut old_messages: Vec<Envelope> = Vec::new();
    for step in 0..1500 {
        one_step(&mut cluster, &mut rng, &faults, &mut old_messages, step);
        if step % 50 == 0 {
            Checker::check_memberships(&cluster.nodes);
        }
    }
    Checker::check_memberships(&cluster.nodes);
    Checker::check_log_matching(&cluster.nodes);
    heal(&mut cluster);
    // A voter that was added recently may lack committed entries, and needs disk space for them.
    if faults.membership_change == 0 && cluster.checker.disks_before_corruption.is_empty() {
        read_on_full_disks(&mut cluster);
    }
    free_disks_and_assert_convergence(&mut cluster);
    let Checker {
        elections,
        commits,
        snapshots_taken,
        snapshots_installed,
        membership_changes,
        transfer_campaigns,
        ..
    } = cluster.checker;
    [
        elections,
        commits,
        snapshots_taken,
        snapshots_installed,
        membership_changes,
        transfer_campaigns,
    ]
}

/// Delays or fills the disk of a node, slows down its driver, or lets it presume that the leader is
/// dead.
fn inject_node_faults(cluster: &mut Cluster, rng: &mut Rng, faults: &FaultPercents, id: u64) {
    cluster.node(id).holds_writes = rng.chance(faults.delay_writes);
    if rng.chance(3) {
        let full = rng.chance(faults.disk_full);
        health::storage_full(cluster.raft(id), full);
        let unusable = rng.chance(faults.disk_full);
        health::set_unusable(cluster.raft(id), unusable);
        health::set_delays(
            cluster.raft(id),
            raft_core::health::Delays {
                sync_micros: Some(1000),
                cpu: cpu_wait_of(if rng.chance(faults.slow) { 90 } else { 0 }),
            },
        );
    }
    if rng.chance(2) {
        let delay_ticks = rng.below(4) as u32;
        cluster.raft(id).leader_presumed_dead(delay_ticks);
    }
    if rng.chance(10) {
        tuning::broadcast_commit(cluster.raft(id));
    }
    if rng.chance(10) {
        cluster.node(id).delays_snapshot_work = rng.chance(faults.slow);
    }
}

fn one_step(
    cluster: &mut Cluster,
    rng: &mut Rng,
    faults: &FaultPercents,
    old_messages: &mut Vec<Envelope>,
    step: u64,
) {
    let ids = cluster.ids();
    let id = ids[rng.below(ids.len() as u64) as usize];
    if rng.chance(faults.crash) {
        if cluster.is_up(id) {
            let kept = rng.below(cluster.nodes[&id].pending_writes.len() as u64 + 1) as usize;
            cluster.crash(id, kept);
        } else {
            if rng.chance(faults.corruption) {
                let kept = rng.below(cluster.nodes[&id].disk.last_index() + 1);
                cluster.corrupt_disk(id, kept, rng.chance(80));
            }
            cluster.start(id);
        }
    }
    offer_repair_entries(cluster, rng, id);
    if rng.chance(faults.cut_link) {
        let other = ids[rng.below(ids.len() as u64) as usize];
        if rng.chance(40) {
            cluster.cut_links.clear();
        } else {
            cluster.cut_links.insert((id, other));
        }
    }
    if cluster.is_up(id) {
        inject_node_faults(cluster, rng, faults, id);
        cluster.do_snapshot_work(
            id,
            !rng.chance(faults.slow / 4) || cluster.is_install_next(id),
        );
        match rng.below(8) {
            0..=2 => cluster.tick(id, 1),
            3 if rng.chance(3) => cluster.tick(id, 50),
            4 | 5 => {
                let value = format!("{step}");
                let _ = cluster.propose(id, &[&value]);
            }
            6 => {
                let _ = cluster.read(id);
            }
            _ => {
                let waiting = cluster.nodes[&id].pending_writes.len() as u64;
                cluster.complete_writes(id, rng.below(waiting + 1) as usize);
            }
        }
    }
    if rng.chance(faults.membership_change) {
        request_random_membership_change(cluster, rng);
    }
    if rng.chance(faults.transfer)
        && let Some(leader) = cluster.leader()
    {
        let to = 1 + rng.below(NODES_MAX);
        let _ = cluster.transfer(leader, rng.chance(50).then_some(to));
    }
    for _ in 0..rng.below(6) {
        if cluster.in_flight.is_empty() {
            break;
        }
        let at = if rng.chance(faults.reorder) {
            rng.below(cluster.in_flight.len() as u64) as usize
        } else {
            0
        };
        let Some(envelope) = cluster.in_flight.remove(at) else {
            break;
        };
        if rng.chance(faults.repeat) {
            cluster.in_flight.push_back(envelope.clone());
            old_messages.push(envelope.clone());
        }
        if rng.chance(faults.lose) {
            cluster.lose_message(&envelope);
        } else {
            cluster.deliver(envelope);
        }
    }
    // Repeat a very old message.
    if rng.chance(faults.repeat / 4) && !old_messages.is_empty() {
        let envelope = old_messages[rng.below(old_messages.len() as u64) as usize].clone();
        cluster.deliver(envelope);
    }
}

/// Requests a membership change with one to three steps.
fn request_random_membership_change(cluster: &mut Cluster, rng: &mut Rng) {
    let Some(leader) = cluster.leader() else {
        return;
    };
    let mut steps = Vec::new();
    for _ in 0..1 + rng.below(3) {
        let id = 1 + rng.below(NODES_MAX);
        if !cluster.nodes.contains_key(&id) {
            cluster.join(id, id);
        }
        let kinds = [
            "voter",
            "promotable",
            "promotable",
            "learner",
            "remove",
            "remove",
        ];
        let more = ["demote", "vote", "promote", "priority"];
        let kind = match rng.below(3) {
            0 => more[rng.below(4) as usize],
            _ => kinds[rng.below(6) as usize],
        };
        let value = format!("{id}:{}", rng.below(4));
        steps.extend(crate::harness::parse_step(kind, &value));
    }
    let _ = cluster.change_membership(leader, steps, None);
}

/// Whether the cluster only waits for the next proposal.
fn is_settled(cluster: &Cluster) -> bool {
    let Some(leader) = cluster.leader() else {
        return false;
    };
    let status = cluster.nodes[&leader].raft.as_ref().unwrap().status();
    let membership = &status.membership;
    let waits = |node| membership.member(node).unwrap().promote;
    status.membership_committed
        && !membership.is_joint()
        && membership.is_voter(status.identity.member)
        && status.transfer_to.is_none()
        && !membership.learners().any(waits)
}

/// Describes all nodes, for error messages.
fn describe_cluster(cluster: &Cluster) -> String {
    let line = |node: &crate::harness::Node| {
        let status = node.raft.as_ref().unwrap().status();
        let membership = crate::harness::describe_membership(&status.membership);
        format!(
            "n{} {:?} term {} last {} commit {} knows {membership} at {}\n",
            node.id, status.role, status.term, status.last, status.commit, status.membership_at
        )
    };
    cluster.nodes.values().map(line).collect()
}

/// Reads on the leader and on all members that follow it.
fn read_everywhere(cluster: &mut Cluster, leader: u64) -> Vec<(u64, u64)> {
    let members = cluster.raft(leader).status().membership;
    let is_member = |id: &u64| members.contains(cluster.nodes[id].member());
    let ids: Vec<u64> = cluster.ids().into_iter().filter(is_member).collect();
    ids.into_iter()
        .map(|id| (id, cluster.read(id).unwrap()))
        .collect()
}

/// Ends all faults, except for full disks and nodes that clients cannot connect to.
fn heal(cluster: &mut Cluster) {
    cluster.cut_links.clear();
    for id in cluster.ids() {
        if !cluster.is_up(id) {
            cluster.start(id);
        }
        cluster.node(id).holds_writes = false;
        cluster.node(id).delays_snapshot_work = false;
        health::set_delays(cluster.raft(id), raft_core::health::Delays::default());
        while !cluster.nodes[&id].snapshot_work.is_empty() {
            cluster.do_snapshot_work(id, true);
        }
        cluster.complete_writes(id, usize::MAX);
    }
}

/// Reads work even if all disks are full and the logs differ in uncommitted commands.
fn read_on_full_disks(cluster: &mut Cluster) {
    for id in cluster.ids() {
        health::storage_full(cluster.raft(id), true);
    }
    cluster.run(200);
    let leader = cluster.leader().expect("full disks elect a leader");
    let read = cluster.read(leader).unwrap();
    cluster.run(1);
    let was_served = cluster.nodes[&leader].reads.get(&read);
    assert_eq!(
        was_served,
        Some(&true),
        "a read on full disks:\n{}",
        describe_cluster(cluster)
    );
}

/// Ends the full disks, and lets clients connect to all nodes. The cluster must elect a leader,
/// commit, serve a read, and end with equal logs.
fn free_disks_and_assert_convergence(cluster: &mut Cluster) {
    for id in cluster.ids() {
        health::storage_full(cluster.raft(id), false);
        health::set_unusable(cluster.raft(id), false);
    }
    // Wait for consequences of earlier faults. For example, a leader may still notice that it was
    // replaced.
    cluster.run(40);
    let mut rounds = 0;
    while !is_settled(cluster) {
        cluster.run(1);
        rounds += 1;
        // Corruption hits any number of nodes here, so no node may be left that can be elected.
        let has_claim = |node: &crate::harness::Node| node.disk.hard_state.claim.is_some();
        if rounds == 400 && cluster.leader().is_none() && cluster.nodes.values().any(has_claim) {
            return;
        }
        assert!(
            rounds < 400,
            "no leader, or a change that does not end, after {rounds} ticks of calm:\n{}",
            describe_cluster(cluster)
        );
    }
    let leader = loop {
        let Some(leader) = cluster.leader() else {
            cluster.run(1);
            continue;
        };
        if cluster.propose(leader, &["last"]).is_ok() {
            break leader;
        }
    };
    let reads = read_everywhere(cluster, leader);
    cluster.run(60);
    let leader_now = cluster.leader().unwrap();
    assert_eq!(leader_now, leader, "the lead changed hands in calm");
    for (id, read) in reads {
        let was_served = cluster.nodes[&id].reads.get(&read);
        assert_eq!(was_served, Some(&true), "n{id}: a read in calm");
    }
    let applied = cluster.nodes[&leader].applied.clone();
    let leading = cluster.nodes[&leader].raft.as_ref().unwrap().status();
    for node in cluster.nodes.values() {
        let status = node.raft.as_ref().unwrap().status();
        if !leading.membership.contains(node.member()) {
            continue;
        }
        assert_eq!(status.membership, leading.membership, "n{}", node.id);
        assert_eq!(node.disk.hard_state.claim, None, "n{}", node.id);
        assert_eq!(
            node.applied, applied,
            "n{} has applied something else than its leader",
            node.id
        );
        assert_eq!(
            status.applied, status.last.index,
            "n{} has not applied everything",
            node.id
        );
        assert!(
            status.role == RoleName::Leader || status.leader.is_some(),
            "n{} knows of no leader",
            node.id
        );
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn cluster_is_safe_under_faults_and_makes_progress_afterwards() {
    let seeds = xtask_testing::seeds(0..60);
    let count = seeds.len() as u64;
    let mut sums = [0; 6];
    for seed in seeds {
        for (sum, count) in sums.iter_mut().zip(run(seed)) {
            *sum += count;
        }
    }

    let [elections, commits, taken, installed, changes, handed_over] = sums;
    println!(
        "{count} seeds, {elections} elections, {commits} entries committed, {taken} snapshots taken, {installed} installed, \
         {changes} memberships committed, {handed_over} campaigns for a transfer"
    );
    if count > 1 {
        assert!(
            elections > 2 * count && commits > 20 * count,
            "the runs reach too little: {elections} elections, {commits} commits"
        );
        assert!(
            changes > 3 * count && handed_over > count / 4,
            "the runs reach too little: {changes} memberships, {handed_over} transfers"
        );
        assert!(
            taken > 10 * count && installed > count / 2,
            "the runs reach too little: {taken} snapshots taken, {installed} installed"
        );
    }
}

/// Node 1 restarts from old copies of its disk, among all other faults except corruption and
/// membership changes. No survey times out before the faults end, so nothing may be lost.
fn run_with_rollbacks(seed: u64) -> u64 {
    const STEPS: u32 = 1500;
    let mut rng = Rng::new(seed);
    let mut config = short_timeouts(seed);
    config.survey_timeout_ticks = Some(STEPS);
    config.state_machine = raft_core::StateMachineKind::InMemory;
    let mut policy = SnapshotPolicy::default();
    policy.entries_max = 1 + rng.below(40);
    policy.retained_entries = rng.below(6);
    config.snapshots = Some(policy);

    let faults = FaultPercents {
        lose: rng.below(15),
        repeat: rng.below(20),
        reorder: rng.below(50),
        crash: rng.below(2),
        delay_writes: rng.below(20),
        cut_link: rng.below(6),
        transfer: rng.below(4),
        ..FaultPercents::default()
    };
    let nodes = [2, 3, 3, 5][rng.below(4) as usize];
    let mut cluster = Cluster::bootstrap_voters(config, nodes).without_trace();

    let mut copies = vec![cluster.copy_disk(1)];
    let mut old_messages = Vec::new();
    for step in 0..STEPS {
        one_step(
            &mut cluster,
            &mut rng,
            &faults,
            &mut old_messages,
            step.into(),
        );
        if rng.chance(3) {
            copies.push(cluster.copy_disk(1));
        }
        if rng.chance(1) {
            cluster.crash(1, 0);
            cluster.roll_back(1, copies[rng.below(copies.len() as u64) as usize].clone());
            cluster.start(1);
        }
    }

    heal(&mut cluster);
    // The best log of a survey may have been lost in a crash.
    for _ in 0..STEPS / 50 {
        cluster.run(50);
        if cluster.leader().is_some() {
            break;
        }
    }
    free_disks_and_assert_convergence(&mut cluster);
    assert!(cluster.leader().is_some(), "{}", describe_cluster(&cluster));
    cluster.checker.commits
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn disk_rollbacks_lose_no_committed_entry() {
    let seeds = xtask_testing::seeds(0..40);
    let count = seeds.len() as u64;
    let commits: u64 = seeds.into_iter().map(run_with_rollbacks).sum();
    assert!(
        count == 1 || commits > 20 * count,
        "the runs reach too little: {commits} commits"
    );
}

/// Offers a node that has lost entries those of any disk, also of a disk before its corruption.
fn offer_repair_entries(cluster: &mut Cluster, rng: &mut Rng, id: u64) {
    if cluster.is_up(id) && repair::claim(cluster.raft(id)).is_some() && rng.chance(30) {
        let now = cluster.nodes.values().map(|node| &node.disk);
        let before = cluster
            .checker
            .disks_before_corruption
            .iter()
            .map(|(_, disk)| disk);
        let disks: Vec<_> = now.chain(before).collect();
        let disk = disks[rng.below(disks.len() as u64) as usize].clone();
        let next = cluster.raft(id).last().index.0 + 1;
        let mut index = next - rng.below(next.min(3));
        while index <= disk.last_index() && cluster.repair(id, &disk, index) && rng.chance(80) {
            index += 1;
        }
    }
}
