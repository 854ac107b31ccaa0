//! Simulates a first node that loses its disk, on a network that loses, repeats and reorders
//! messages. The node either bootstraps again, or is replaced as it should be.

use raft_core::{ChangeStep, Envelope, MemberRole, Message, RoleName};

use crate::harness::{Cluster, member, short_timeouts};
use crate::random_faults::Rng;

const NEW_INCARNATION: u64 = 99;

struct Simulation {
    cluster: Cluster,
    rng: Rng,
    /// Every message that was ever sent, to deliver it again much later.
    sent: Vec<Envelope>,
}

impl Simulation {
    /// Node 1 bootstraps a cluster alone, and adds one to four voters.
    fn grown_cluster(seed: u64) -> Self {
        let mut simulation = Self {
            cluster: Cluster::bootstrap_voters(short_timeouts(seed), 1).without_trace(),
            rng: Rng::new(seed),
            sent: Vec::new(),
        };
        for id in 2..=2 + simulation.rng.below(4) {
            simulation.cluster.join(id, id);
            let add = ChangeStep::add(member(id), Default::default(), MemberRole::Promotable);
            simulation.change(&[add]);
        }
        simulation
    }

    fn run(&mut self, ticks: u32) {
        for _ in 0..ticks {
            for id in self.cluster.ids() {
                self.cluster.tick(id, 1);
            }

            let mut messages = Vec::from(std::mem::take(&mut self.cluster.in_flight));
            self.sent.extend(messages.iter().cloned());
            while !messages.is_empty() {
                let next = self.rng.below(messages.len() as u64) as usize;
                let envelope = messages.swap_remove(next);
                if self.rng.below(20) > 0 {
                    self.cluster.deliver(envelope);
                }
            }
        }
    }

    fn run_until(&mut self, goal: &str, mut is_reached: impl FnMut(&mut Cluster) -> bool) {
        for _ in 0..2000 {
            if is_reached(&mut self.cluster) {
                return;
            }
            self.run(1);
        }
        panic!("not reached: {goal}");
    }

    /// Repeats a change until a leader has committed it, and has promoted the new members.
    fn change(&mut self, steps: &[ChangeStep]) {
        self.run_until("a membership change", |cluster| {
            let Some(leader) = cluster.leader() else {
                return false;
            };
            let status = cluster.raft(leader).status();
            let membership = &status.membership;
            let is_done = steps.iter().all(|step| match *step {
                ChangeStep::Add { member, .. } => membership.is_voter(member),
                ChangeStep::Remove(member) => !membership.contains(member),
                ChangeStep::Role(member, _) => !membership.is_voter(member),
                _ => unreachable!("{step:?}"),
            });
            if !is_done {
                let _ = cluster.change_membership(leader, steps.to_vec(), None);
            }
            is_done && !membership.is_joint() && status.membership_at.index <= status.commit
        });
    }

    fn isolate(&mut self, id: u64) {
        for other in self.cluster.ids() {
            self.cluster.cut_links.extend([(id, other), (other, id)]);
        }
    }
}

#[test]
fn wiped_node_that_bootstraps_again_stops_and_the_old_members_go_on() {
    for seed in xtask_testing::seeds(0..40) {
        let mut simulation = Simulation::grown_cluster(seed);
        simulation.cluster.checker.allows_forks = true;
        simulation.cluster.wipe_and_bootstrap(1, NEW_INCARNATION);

        // Restarts and commands may give the second cluster the higher term and the longer log.
        simulation.isolate(1);
        for _ in 0..simulation.rng.below(8) {
            simulation.cluster.crash(1, 0);
            simulation.cluster.start(1);
            simulation.run(25);
            simulation.cluster.propose(1, &["a", "b", "c"]).unwrap();
        }
        simulation.cluster.cut_links.clear();

        simulation.run_until("node 1 stops", |cluster| cluster.node(1).is_forked);
        simulation.run(50);
        let others = simulation.cluster.ids().split_off(1);
        for &id in &others {
            assert!(!simulation.cluster.node(id).is_forked, "seed {seed}: n{id}");
        }
        // One of two voters is no quorum.
        if others.len() > 1 {
            let has_leader = |cluster: &mut Cluster| cluster.leader().is_some_and(|id| id != 1);
            simulation.run_until("the old members have a leader", has_leader);
        }
    }
}

#[test]
fn stale_and_removed_members_do_not_stop_the_replacement_of_a_wiped_node() {
    let mut leader_messages = 0;
    for seed in xtask_testing::seeds(0..40) {
        let mut simulation = Simulation::grown_cluster(seed);
        let others = simulation.cluster.ids().split_off(1);
        if others.len() < 2 {
            continue;
        }

        // Let another node lead, so that a leader's messages for the old incarnation exist.
        simulation.cluster.wipe(1, NEW_INCARNATION);
        let replacement = simulation.cluster.node(1).member();
        if let [stale, _, _, _] = others[..] {
            simulation.isolate(stale);
        }
        let add = ChangeStep::add(replacement, Default::default(), MemberRole::Promotable);
        simulation.change(&[ChangeStep::Remove(member(1)), add]);

        for id in others {
            let step = if simulation.rng.below(2) == 0 {
                ChangeStep::Remove(member(id))
            } else {
                ChangeStep::Role(member(id), MemberRole::Learner)
            };
            simulation.change(&[step]);
        }
        let leads = |cluster: &mut Cluster| cluster.leader() == Some(1);
        simulation.run_until("the replacement leads", leads);

        simulation.cluster.cut_links.clear();
        for envelope in std::mem::take(&mut simulation.sent) {
            if envelope.to == member(1) {
                leader_messages += u32::from(matches!(envelope.message, Message::Heartbeat { .. }));
                simulation.cluster.deliver(envelope);
            }
        }
        // The harness fails the test if any node stops.
        simulation.run(100);
        let role = simulation.cluster.raft(1).role();
        assert_eq!(role, RoleName::Leader, "seed {seed}");
    }
    assert!(leader_messages > 0, "no leader called the old incarnation");
}
