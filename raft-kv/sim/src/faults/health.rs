//! Checks the promises of `health` (L15 to L18).
//!
//! When the time with faults is over, the faults are *frozen*: no new one begins, and none ends. An
//! operator then gets the real verdict of `health`, and does what that verdict allows.

use std::time::Duration;

use bytes::Bytes;
use fastrand::Rng;
use raft_core::{LogId, Membership, NodeId, Raft};
use raft_kv_client::EndpointState;
use raft_kv_client::raw::{Member, Overview};
use raft_node_protocol::{Command, NodeStatus, OpaqueCommand, wire};
use raft_node_replica::{MemberCommand, MemberCommandProgress};
use raft_node_runtime::status_of_node;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::app::{App, LocalRequest};
use crate::coverage::Mark;
use crate::faults::Fault;
use crate::invariants::Violation;
use crate::node::host::address;
use crate::node::process::Process;
use crate::random::{Purpose, rng_stream};
use crate::run::{OPERATION_DURATION_MAX, POLL_INTERVAL};
use crate::world::{Checked, Event, Heal, World};

const WRITES_IF_HEALTHY: &str = "L15 a write commits if health passes";
const SURVIVES_A_STOP: &str = "L16 a write commits after a stop that health allows";
const SURVIVES_A_REMOVAL: &str = "L17 a write commits after a removal without force";
const NO_FALSE_ALARM: &str = "L18 health passes without faults";

/// The faults that may begin at the moment of the freeze, and that last.
const LASTING_FAULTS: [Fault; 10] = [
    Fault::SlowLink,
    Fault::LargePacketLoss,
    Fault::OneWayLink,
    Fault::StarvedFollower,
    Fault::StalledEntries,
    Fault::StalledDisk,
    Fault::SlowDisk,
    Fault::Partition,
    Fault::Pause,
    Fault::Kill,
];

/// How long the faults have lasted when the operator asks, in election timeouts. They show
/// after four, but a clock may run at half speed.
const FAULT_AGE_TIMEOUTS: u32 = 8;
/// How long the leader may take to judge who has stored a test write, in election timeouts.
const JUDGEMENT_TIMEOUTS: u32 = 4;
/// The payload of the write that has to commit. Unlike a test write, it needs large packets.
const ORDINARY_PAYLOAD: Bytes = Bytes::from_static(&[7; 2000]);
/// How long `health` waits for its test write, and `health --all` for the members.
const TEST_WRITE_TIMEOUT: Duration = Duration::from_secs(4);
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// The bound of the promises, in election timeouts. It allows for a few elections in which an
/// unfit voter wins and steps down again.
const WRITE_BOUND_TIMEOUTS: u32 = 40;
/// How long a leader may take to accept or reject a removal, in election timeouts.
const REMOVAL_BOUND_TIMEOUTS: u32 = 10;

/// What the operator has learned about a cluster in which `health` passes.
#[derive(Debug)]
struct Verdict {
    /// Whether `health --all` passes too.
    is_all_healthy: bool,
    failure_tolerance: usize,
    leader: usize,
}

impl<A: App> World<A> {
    /// Keeps an event that would end a fault, while the faults are frozen. Returns whether it did.
    pub(crate) fn defer_if_frozen(&mut self, event: &Event) -> bool {
        let Some(frozen) = &mut self.frozen_events else {
            return false;
        };
        let ends_fault = match event {
            // A scrub is the node's own work.
            Event::Heal(Heal::Scrub { .. }) => false,
            Event::Heal(_) | Event::Start { .. } => true,
            _ => false,
        };

        if ends_fault {
            frozen.push(event.clone());
        }
        ends_fault
    }

    /// Freezes the faults, checks L15 to L17, and lets the faults end again.
    pub(crate) fn check_health_under_frozen_faults(&mut self) -> Checked {
        if !self.setup.faults.has(Fault::Freeze) || !A::HAS_SESSIONS {
            return Ok(());
        }
        let mut rng = rng_stream(self.setup.seed, Purpose::Faults, Fault::Freeze as u64);
        let timeout = self.setup.tuning.election_timeout;

        // Few clusters work under all their faults, so half of them begin without any.
        self.stop_new_faults();
        if rng.bool() {
            self.heal_all();
            self.run_until(self.now() + timeout * 20)?;
        }
        // An idle cluster knows the least about its faults.
        self.frozen_events = Some(Vec::new());
        if rng.bool() {
            self.app.set_clients_paused(true);
            let end = self.now() + OPERATION_DURATION_MAX;
            while self.app.open_operation_count() > 0 && self.now() < end {
                self.run_until(self.now() + POLL_INTERVAL)?;
            }
        }

        let disks_hang_until = self.add_lasting_faults(&mut rng)?;
        self.check_promises(&mut rng)?;

        // The operations of a hanging disk are already scheduled for that time.
        self.app.set_clients_paused(true);
        self.run_until(self.now().max(disks_hang_until))?;
        for event in self.frozen_events.take().unwrap_or_default() {
            self.events.schedule(self.now(), event);
        }
        self.resume_clients();
        Ok(())
    }

    /// Injects up to two further faults, and lets hanging disks hang for longer than the checks
    /// take. Returns until when any disk hangs.
    fn add_lasting_faults(&mut self, rng: &mut Rng) -> Checked<Duration> {
        self.record_fault("the faults are frozen");
        self.keep_disks_from_filling_up();

        let mut classes = LASTING_FAULTS.to_vec();
        classes.retain(|fault| self.setup.faults.has(*fault));
        for _ in 0..rng.usize(0..=2) {
            if let Some(&fault) = rng.choice(&classes) {
                self.inject_now(fault, rng.fork())?;
            }
        }

        let now = self.now();
        let timeouts = 2 * WRITE_BOUND_TIMEOUTS + FAULT_AGE_TIMEOUTS + JUDGEMENT_TIMEOUTS;
        let checks_end =
            now + self.setup.tuning.election_timeout * timeouts + TEST_WRITE_TIMEOUT * 2;
        let mut hangs_until = now;
        for host in self
            .hosts
            .iter_mut()
            .filter(|host| host.stalled_until > now)
        {
            host.stalled_until = checks_end;
            hangs_until = checks_end;
        }
        Ok(hangs_until)
    }

    /// Gives unlimited space to the disks that are not full now. A disk that fills up later would be
    /// a new fault, even if it was full before.
    fn keep_disks_from_filling_up(&self) {
        for host in &self.hosts {
            let process = host.process.as_ref();
            if !process.is_some_and(|process| process.reported_full) {
                host.disk.set_capacity(None);
            }
        }
    }

    /// Asks for the health, or removes a voter without asking. Then a write has to commit.
    fn check_promises(&mut self, rng: &mut Rng) -> Checked {
        self.run_until(self.now() + self.setup.tuning.election_timeout * FAULT_AGE_TIMEOUTS)?;

        if self.setup.faults.has(Fault::Membership) && rng.u8(0..3) == 0 {
            if self.remove_voter(rng)? {
                self.keep_disks_from_filling_up();
                self.check_write_commits(SURVIVES_A_REMOVAL)?;
                self.hit_mark(Mark::SafeRemoval);
            }
            return Ok(());
        }

        let Some(verdict) = self.ask_for_health()? else {
            return Ok(());
        };
        if !verdict.is_all_healthy {
            self.hit_mark(Mark::HealthyButDegraded);
        }
        if self.stop_voters(&verdict, rng) == 0 {
            return self.check_write_commits(WRITES_IF_HEALTHY);
        }

        self.check_write_commits(SURVIVES_A_STOP)?;
        self.hit_mark(Mark::ToleratedStops);
        Ok(())
    }

    fn check_write_commits(&mut self, invariant: &'static str) -> Checked {
        let bound = self.setup.tuning.election_timeout * WRITE_BOUND_TIMEOUTS;
        match self.try_write(&A::write_without_effect(ORDINARY_PAYLOAD), bound)? {
            Some(_) => Ok(()),
            None => Err(self.timed_out(invariant, bound)),
        }
    }

    /// Takes the steps of `raft-cli health --all`, and reads the failure tolerance once the leader
    /// has judged all voters. Returns `None` if `health` fails.
    fn ask_for_health(&mut self) -> Checked<Option<Verdict>> {
        if !self.overview().health().is_healthy() {
            return Ok(None);
        }
        let test_write = wire::encode_command(&Command::<OpaqueCommand>::without_effect());
        let written = self.try_write(&test_write, TEST_WRITE_TIMEOUT)?;
        if written.is_none()
            && !self
                .overview()
                .health_after_failed_write("timeout")
                .is_healthy()
        {
            self.hit_mark(Mark::UnhealthyWithQuorum);
            return Ok(None);
        }

        self.keep_disks_from_filling_up();
        let written_at = self.now();
        let is_all_healthy = loop {
            let overview = self.overview();
            let problems = overview.member_problems(written.unwrap_or(0));
            let passes = overview.health().is_healthy() && problems.is_empty();
            if passes || self.now() >= written_at + CATCH_UP_TIMEOUT {
                break passes;
            }
            self.run_until(self.now() + POLL_INTERVAL)?;
        };

        // By then, each voter has stored the test write, or has fallen behind.
        let judged_at = written_at + self.setup.tuning.election_timeout * JUDGEMENT_TIMEOUTS;
        self.run_until(self.now().max(judged_at))?;
        let overview = self.overview();
        let verdict = overview.leader().map(|leader| Verdict {
            is_all_healthy,
            failure_tolerance: leader.failure_tolerance().unwrap_or(0),
            leader: (leader.id - 1) as usize,
        });
        self.record_fault(format!("health passes: {verdict:?}"));
        Ok(verdict)
    }

    /// Collects the statuses of all nodes, like a client that reaches all machines.
    fn overview(&self) -> Overview {
        let status = |host: usize| -> Result<NodeStatus, EndpointState> {
            let process = self.responding_process(host).ok_or(EndpointState::Silent)?;
            Ok(status_of_node(&process.status_inputs()))
        };
        let member = |host| Member::new(address(host), Some(host as u64 + 1), None, status(host));
        (0..self.hosts.len()).map(member).collect()
    }

    fn responding_process(&self, host: usize) -> Option<&Process<A>> {
        let machine = &self.hosts[host];
        let process = machine.process.as_ref()?;
        (!machine.paused && !process.is_closing).then_some(process)
    }

    pub(super) fn membership_at(&self, host: usize) -> Option<Membership> {
        let raft = self.responding_process(host)?.replica.raft();
        raft.map(Raft::membership).cloned()
    }

    /// Sends a command without effect to every node that leads, until it is applied. Returns its
    /// index, or `None` after the timeout.
    fn try_write(&mut self, command: &Bytes, timeout: Duration) -> Checked<Option<u64>> {
        let mut attempts: Vec<_> = self.hosts.iter().map(|_| None).collect();

        let end = self.now() + timeout;
        while self.now() < end {
            for (host, attempt) in attempts.iter_mut().enumerate() {
                match attempt.as_mut().map(oneshot::Receiver::try_recv) {
                    Some(Err(TryRecvError::Empty)) => continue,
                    Some(Ok(Ok((LogId { index, .. }, _)))) => return Ok(Some(index.0)),
                    _ => *attempt = None,
                }

                if self.responding_process(host).is_some_and(Process::leads) {
                    let (sender, result) = oneshot::channel();
                    let waiter = A::test_write_waiter(sender).expect("commands have sessions");
                    self.submit_local_request(host, LocalRequest::Write(command.clone(), waiter));
                    *attempt = Some(result);
                }
            }
            self.run_until(self.now() + POLL_INTERVAL)?;
        }
        Ok(None)
    }

    /// Asks the leader to remove a random voter, without force, until it decides. Returns whether it
    /// has accepted.
    fn remove_voter(&mut self, rng: &mut Rng) -> Checked<bool> {
        let leader = self
            .overview()
            .leader()
            .map(|leader| (leader.id - 1) as usize);
        let Some((leader, now)) = leader.and_then(|host| Some((host, self.membership_at(host)?)))
        else {
            return Ok(false);
        };
        let voter = now.voters()[rng.usize(..now.voters().len())];
        if !self.may_leave(&now, voter) {
            return Ok(false);
        }

        let command = MemberCommand::Remove {
            id: voter.0,
            force: false,
        };
        let bound = self.setup.tuning.election_timeout * REMOVAL_BOUND_TIMEOUTS;
        let end = self.now() + bound;
        loop {
            match self.run_member_command(leader, &command) {
                Some(MemberCommandProgress::Proposed(_)) => return Ok(true),
                Some(MemberCommandProgress::Deferred(_)) if self.now() < end => {}
                // Another change may be stuck, but the test write must end in a decision.
                Some(MemberCommandProgress::Deferred(reason)) if reason.contains("test write") => {
                    return Err(self.timed_out(SURVIVES_A_REMOVAL, bound));
                }
                _ => return Ok(false),
            }
            self.run_until(self.now() + POLL_INTERVAL)?;
        }
    }

    /// Kills or suspends as many voters as the verdict allows, and returns their number.
    fn stop_voters(&mut self, verdict: &Verdict, rng: &mut Rng) -> usize {
        let now = self
            .membership_at(verdict.leader)
            .expect("the leader has responded");
        let host_of = |voter: &NodeId| (voter.0 - 1) as usize;
        let mut hosts: Vec<usize> = now.voters().iter().map(host_of).collect();
        rng.shuffle(&mut hosts);
        // Only a stop of the leader tests the links between the followers.
        if rng.bool() {
            hosts.sort_by_key(|host| *host != verdict.leader);
        }
        hosts.truncate(allowed_stops(verdict, &now));

        for &host in &hosts {
            if rng.bool() {
                self.kill_process(host, "stopped by the operator");
                self.start_in(host, Duration::ZERO);
            } else if self.hosts[host].process.is_some() {
                self.record_fault(format!("node {} is suspended", host + 1));
                self.hosts[host].paused = true;
            }
        }
        hosts.len()
    }

    /// Checks L18 in a cluster that has recovered from all faults.
    pub(crate) fn check_no_false_alarm(&mut self, intact_hosts: &[usize]) -> Checked {
        if !A::HAS_SESSIONS || self.is_member_missing(intact_hosts) {
            return Ok(());
        }

        let verdict = self.ask_for_health()?;
        let is_right = verdict.as_ref().is_some_and(|verdict| {
            let voters = self
                .membership_at(verdict.leader)
                .map_or(0, |now| now.voters().len());
            verdict.is_all_healthy && verdict.failure_tolerance == voters.saturating_sub(1) / 2
        });
        if is_right {
            return Ok(());
        }

        let overview = self.overview();
        Err(Violation {
            invariant: NO_FALSE_ALARM,
            what: format!(
                "{verdict:?}: {:?}, {:?}",
                overview.health(),
                overview.member_problems(0)
            ),
        })
    }
}

/// How many voters may be stopped, according to `health --all` or to the failure tolerance.
fn allowed_stops(verdict: &Verdict, membership: &Membership) -> usize {
    let allows_one = verdict.is_all_healthy && membership.voters().len() >= 3;
    verdict.failure_tolerance.max(allows_one.into())
}
