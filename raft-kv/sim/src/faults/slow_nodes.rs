//! Slow disks and processes, and the checks that one slow node does not slow the cluster (I22, L7).

use std::time::Duration;

use raft_node_replica::Backend;

use crate::app::App;
use crate::coverage::Mark;
use crate::faults::Fault;
use crate::invariants::check_invariant;
use crate::node::process::Process;
use crate::world::{Checked, Event, Heal, World};

/// The delay of a slow node in L7. It is well above what the leader notices, and well below every
/// election timeout.
const SLOW_NODE_DELAY: Duration = Duration::from_millis(50);

/// The number of syncs after which a node measures its disk again, and the leader confirms the
/// result.
const SYNCS_TO_MEASURE: u64 = 50;

/// Which nodes are slow in L7.
#[derive(Clone, Copy, Debug)]
enum Slow {
    Follower,
    All,
    Leader,
    /// Each node while it leads, as with a quota on CPU time.
    EachLeader,
}

impl<A: App> World<A> {
    pub(super) fn slow_down_disk(&mut self, host: usize, amount: u64, time: Duration) {
        self.record_fault(format!("node {}: slow disk for {time:?}", host + 1));
        self.hosts[host].disk_slowdown = 10 + amount as u32 % 100;
        self.events
            .schedule_in(time, Event::Heal(Heal::Disk { host }));
    }

    pub(super) fn slow_down_process(&mut self, host: usize, amount: u64, time: Duration) {
        self.record_fault(format!("node {}: slow process for {time:?}", host + 1));
        self.hosts[host].cpu_wait = Duration::from_millis(1 + amount % 100);
        self.events
            .schedule_in(time, Event::Heal(Heal::Process { host }));
    }

    /// Checks I22 at the end of a round.
    pub(crate) fn check_leader_applies(&mut self, host: usize) -> Checked {
        let process = self.hosts[host].process.as_ref();
        let Some(replica) = process
            .filter(|process| process.leads())
            .map(|process| &process.replica)
        else {
            return Ok(());
        };

        let applied = replica.view().applied;
        if applied > self.checks.durable(host) {
            self.marks.hit(Mark::AppliedBeforeDurable);
        }

        let waits = applied < self.checks.commit(host)
            && !replica.has_entries_to_apply()
            && !replica.backend().status().is_waiting_for_job;
        // Durable entries may have left the memory, and reading them takes time.
        let reads = || {
            replica
                .status()
                .is_some_and(|status| applied < status.durable)
        };
        check_invariant(
            !waits || reads(),
            "I22 a leader applies what is committed",
            || format!("node {} has applied only {applied}", host + 1),
        )
    }

    /// Checks L7 in a cluster that has recovered from all other faults.
    pub(crate) fn check_slow_nodes(&mut self) -> Checked {
        let faults = self.setup.faults;
        let is_wanted = faults.has(Fault::SlowDisk) || faults.has(Fault::SlowProcess);
        let Some((leader, voters)) = self.running_voters().filter(|_| is_wanted) else {
            return Ok(());
        };

        self.resume_clients();
        // The leader may be the successor of a slow one, and then it might have to stay.
        if let Some(process) = &mut self.hosts[leader].process {
            let _ = process.replica.transfer_leadership(None);
            self.schedule_round(leader);
        }

        self.wait_for_preferred_leader(&voters)?;

        // Nodes that have just started do not know their delays yet.
        if self.run_under_load(&voters, 8, |_| {})?
            && let Some((leader, voters)) = self.running_voters()
        {
            self.check_leader_changes(leader, &voters)?;
        }

        self.heal_all();
        self.stop_clients()?;
        // The last leases have to expire before the history is checked.
        self.run_until(self.now() + self.setup.tuning.election_timeout * 30)
    }

    /// Makes some nodes slow, and counts the elections that follow.
    fn check_leader_changes(&mut self, leader: usize, voters: &[usize]) -> Checked {
        let slow = match self.rngs.nodes.u8(0..6) {
            0 => Slow::Follower,
            1 => Slow::All,
            2 | 3 => Slow::Leader,
            _ => Slow::EachLeader,
        };

        let (least, most) = self.setup.tuning.write;
        // Slow down either the disk or the process. The factor makes an average write take about
        // `SLOW_NODE_DELAY`, so both have the same effect.
        let is_quota = matches!(slow, Slow::EachLeader);
        let (factor, late) = if self.rngs.nodes.bool() && !is_quota {
            let factor = SLOW_NODE_DELAY.div_duration_f64((least + most) / 2) as u32;
            (factor, Duration::ZERO)
        } else {
            (1, SLOW_NODE_DELAY)
        };

        // Long enough for one transfer more than is right.
        let timeouts = if is_quota { 12 } else { 8 };
        self.record_fault(format!(
            "slow: {slow:?}, disk times {factor}, {late:?} late"
        ));

        let follower = voters.iter().copied().find(|host| *host != leader);
        let before = self.checks.election_count();
        let has_run = self.run_under_load(voters, timeouts, |world| {
            for (id, host) in world.hosts.iter_mut().enumerate() {
                let is_slow = match slow {
                    Slow::Follower => Some(id) == follower,
                    Slow::All => true,
                    Slow::Leader => id == leader,
                    Slow::EachLeader => host.process.as_ref().is_some_and(Process::leads),
                };
                host.disk_slowdown = if is_slow { factor } else { 1 };
                host.cpu_wait = if is_slow { late } else { Duration::ZERO };
            }
        })?;

        let (expected, mark) = match slow {
            // Another leader would not be faster, so there must be no election.
            Slow::Follower | Slow::All => (0..=0, Mark::SlowNodesTolerated),
            Slow::Leader => (1..=1, Mark::SlowLeaderReplaced),
            // Each successor is slow too. The second must stay, or leadership would circle.
            Slow::EachLeader => (1..=2, Mark::SlowSuccessorStayed),
        };
        self.hit_mark(mark);

        let elections = self.checks.election_count() - before;
        check_invariant(
            has_run && expected.contains(&elections),
            "L7 only a slow leader is replaced",
            || format!("slow: {slow:?}; {elections} elections; the writes went on: {has_run}"),
        )
    }

    /// Returns the leader and the voters that run, if a majority is left without the leader.
    pub(super) fn running_voters(&self) -> Option<(usize, Vec<usize>)> {
        let process = |host: usize| self.hosts[host].process.as_ref();
        let leader =
            (0..self.hosts.len()).find(|host| process(*host).is_some_and(Process::leads))?;
        let membership = process(leader)?.replica.raft()?.membership();

        let runs = |host: &usize| {
            process(*host)
                .is_some_and(|process| membership.is_voter(process.replica.identity().member))
        };
        let voters: Vec<usize> = (0..self.hosts.len()).filter(runs).collect();
        (voters.len() > membership.voters().len() / 2 + 1).then_some((leader, voters))
    }

    /// Runs until each voter has made [`SYNCS_TO_MEASURE`] syncs, and for at least this many
    /// election timeouts. Calls `each_step` regularly. Returns false if the clients write too
    /// little.
    fn run_under_load(
        &mut self,
        voters: &[usize],
        timeouts: u32,
        each_step: impl Fn(&mut Self),
    ) -> Checked<bool> {
        let syncs = |world: &Self, host: usize| {
            let process = world.hosts[host].process.as_ref();
            process.map_or(0, |process| process.commits)
        };
        let goals: Vec<u64> = voters
            .iter()
            .map(|host| syncs(self, *host) + SYNCS_TO_MEASURE)
            .collect();

        let began = self.now();
        while self.now() < began + Duration::from_secs(120) {
            each_step(self);
            self.run_until(self.now() + Duration::from_millis(20))?;

            let mut all = voters.iter().zip(&goals);
            if self.now() >= began + self.setup.tuning.election_timeout * timeouts
                && all.all(|(host, goal)| syncs(self, *host) >= *goal)
            {
                return Ok(true);
            }
        }

        Ok(false)
    }
}
