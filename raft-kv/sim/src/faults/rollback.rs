//! Disk rollbacks, in which a node loses data without knowing it: an old copy replaces its disk, or
//! its last write is corrupted.
//!
//! No acknowledged write may be lost. The faults keep to the conditions of that promise in
//! `docs/reference/guarantees.md`, and all other faults go on meanwhile:
//!
//! - One node forgets at a time, and the other voters have their data.
//! - It keeps the current membership, and neither is nor becomes the sole voter.
//! - The other voters respond in time, and the one with the best log is elected in time. If a wait
//!   of the node times out under faults, it is restarted before it can act. A start after the end
//!   of the faults gets no such help.

use std::time::Duration;

use fastrand::Rng;
use raft_core::{LogId, MemberId, Membership};
use raft_log_sim::SimDisk;

use super::Fault;
use super::corruption::DataState;
use super::last_write_corruption::{LastWrite, verified_log};
use super::standby::host_of;
use crate::app::App;
use crate::coverage::Mark;
use crate::event_queue::Time;
use crate::invariants::{ExpectedDisk, check_invariant};
use crate::node::process::Process;
use crate::random::random_duration;
use crate::world::{Checked, Event, Heal, World};

/// The default timeout of a survey, in election timeouts.
const SURVEY_TIMEOUTS: u32 = 5;

/// The old disk copies of a run, and the node that is currently rolled back.
#[derive(Default)]
pub(crate) struct Rollbacks {
    copies: Vec<OldDiskCopy>,
    rolled_back: Option<RolledBackNode>,
}

impl Rollbacks {
    /// Returns the rolled-back machine, which depends on its survey to keep its promises.
    pub(crate) fn rolled_back_host(&self) -> Option<usize> {
        self.rolled_back.map(|node| node.host)
    }

    /// Returns the last entry that a node must still have or claim, if it may have forgotten later
    /// entries.
    pub(crate) fn last_required_entry(&self, host: usize) -> Option<LogId> {
        let node = self.rolled_back.filter(|node| node.host == host)?;
        Some(node.last_required)
    }

    /// Notes that a node starts, and so begins a new survey.
    pub(crate) fn on_start(&mut self, host: usize, faults_active: bool) {
        if let Some(node) = self.rolled_back.as_mut().filter(|node| node.host == host) {
            node.has_started_under_faults = faults_active;
        }
    }
}

/// The disk of a running node, as a snapshot of its virtual machine would have it.
#[derive(Clone)]
struct OldDiskCopy {
    member: MemberId,
    taken_at: Time,
    disk: SimDisk,
    expected: ExpectedDisk,
}

#[derive(Clone, Copy)]
struct RolledBackNode {
    host: usize,
    member: MemberId,
    /// The entry that the node's log must reach before the node counts as recovered.
    recovered_at: LogId,
    /// The last entry that the node must still have or claim, because it is older than the
    /// corrupted write.
    last_required: LogId,
    has_started_under_faults: bool,
}

/// A scheduled rollback of one node.
#[derive(Clone, Debug)]
pub(crate) struct PlannedRollback {
    host: usize,
    /// Whether a minority is cut off until then, and all nodes crash together.
    is_aimed: bool,
    rng: Rng,
}

impl<A: App> World<A> {
    /// Copies all disks, and schedules the rollback of a node within `time`.
    pub(super) fn plan_rollback(&mut self, host: usize, time: Duration, mut rng: Rng) {
        for (host, machine) in self.hosts.iter().enumerate() {
            if let Some(member) = machine.member
                && machine.process.is_some()
                && machine.data_state == DataState::Intact
            {
                self.rollbacks.copies.push(OldDiskCopy {
                    member,
                    taken_at: self.events.now(),
                    disk: machine.disk.fork(),
                    expected: self.checks.expected_disk(host),
                });
            }
        }

        // A loss needs entries that only a bare majority has, and then an election.
        let is_aimed = rng.u8(0..3) == 0 && self.has_witnesses(host);
        if is_aimed {
            let mut others: Vec<usize> = (0..self.setup.nodes)
                .filter(|other| *other != host)
                .collect();
            rng.shuffle(&mut others);
            for &lagging in &others[..others.len() / 2] {
                self.isolate_node(lagging);
            }
        }

        let plan = PlannedRollback {
            host,
            is_aimed,
            rng,
        };
        self.events.schedule_in(time / 2, Event::Rollback(plan));
    }

    pub(crate) fn roll_back(&mut self, plan: PlannedRollback) -> Checked {
        let PlannedRollback {
            host,
            is_aimed,
            mut rng,
        } = plan;
        if !self.faults_active {
            return Ok(());
        }

        let machine = &self.hosts[host];
        if machine.process.is_some()
            && machine.data_state == DataState::Intact
            && self.has_witnesses(host)
        {
            let leads = machine.process.as_ref().is_some_and(Process::leads);
            // After a power cut, the others still have its connections.
            self.hosts[host].has_power = rng.bool();
            for other in 0..self.hosts.len() {
                if other == host || (is_aimed && self.hosts[other].process.is_some()) {
                    self.kill_process(other, "killed");
                    let most = self.setup.tuning.election_timeout * 2;
                    self.start_in(other, random_duration(&mut rng, Duration::ZERO, most));
                }
            }

            match LastWrite::find(&self.hosts[host].disk) {
                Some(last_write) if rng.bool() => {
                    self.corrupt_last_write(host, &last_write, &mut rng);
                }
                _ => self.restore_old_copy(host, &mut rng),
            }
            if leads && self.rollbacks.rolled_back.is_some() {
                self.hit_mark(Mark::LeaderForgot);
            }
        }

        if is_aimed {
            self.heal(Heal::Links)?;
        }
        Ok(())
    }

    fn corrupt_last_write(&mut self, host: usize, last_write: &LastWrite, rng: &mut Rng) {
        last_write.corrupt(&self.hosts[host].disk, rng);
        // Other files may show that the write was complete. Then the start repairs the log.
        self.hosts[host].data_state = DataState::Corrupt {
            may_reject_start: false,
        };
        self.track_last_write_corruption(host, last_write);
    }

    /// Notes that a node may forget its last write, if corruption has hit it. Undoes that
    /// corruption where nothing is promised.
    pub(super) fn track_last_write_corruption(&mut self, host: usize, last_write: &LastWrite) {
        let disk = &self.hosts[host].disk;
        if !last_write.is_corrupted(disk) {
            return;
        }
        if !self.has_witnesses(host) || self.has_outdated_membership(disk) {
            last_write.restore(disk);
            self.hosts[host].has_garbage_after_log |= last_write.is_followed_by_garbage(disk);
            return;
        }

        let keeps = last_write.entry_before_corruption(disk);
        self.record_fault(format!("node {}: its last write is corrupted", host + 1));
        self.hit_mark(Mark::LastWriteCorrupted);
        self.mark_rolled_back(host, keeps);
    }

    fn restore_old_copy(&mut self, host: usize, rng: &mut Rng) {
        let copies = self.rollbacks.copies.iter().rev();
        let own = copies.filter(|copy| Some(copy.member) == self.hosts[host].member);
        let mut usable = own.take_while(|copy| !self.has_outdated_membership(&copy.disk));
        let chosen = if rng.bool() {
            usable.next()
        } else {
            rng.choice(usable.collect::<Vec<_>>())
        };
        let Some(copy) = chosen.cloned() else { return };

        self.record_fault(format!(
            "node {} is rolled back to {:?}",
            host + 1,
            copy.taken_at
        ));
        self.hit_mark(Mark::RolledBack);
        self.mark_rolled_back(host, LogId::ZERO);

        self.checks.on_rollback(host, copy.member, copy.expected);
        self.hosts[host].disk = copy.disk.fork();
        self.hosts[host].disk.set_capacity(None);
        self.power_cycle(host);
    }

    /// Returns whether this node is a member, and would ask all nodes that know its promises.
    fn has_witnesses(&self, host: usize) -> bool {
        let Some(me) = self.hosts[host].member else {
            return false;
        };
        let memberships = self.checks.current_memberships();
        let Some((_, newest)) = memberships.last_key_value() else {
            return false;
        };

        let is_witness = |node: MemberId| {
            let is_intact = node == me || self.hosts.iter().any(|machine| machine.is_intact(node));
            is_intact && newest.is_voter(node)
        };
        let has_only_witnesses = |membership: &Membership| {
            let members = membership.members().map(|(member, _)| member);
            members
                .filter(|member| membership.is_voter(*member))
                .all(is_witness)
        };
        let processes = self.hosts.iter().flat_map(|machine| &machine.process);
        let mut leaders = processes.filter(|process| process.leads());

        self.rollbacks.rolled_back.is_none()
            && newest.contains(me)
            && newest.voters() != [me.node]
            && memberships.values().copied().all(has_only_witnesses)
            && leaders.all(|leader| is_witness(leader.replica.identity().member))
    }

    /// Returns whether a start would notice no corruption, and lack a membership that may be in
    /// force.
    fn has_outdated_membership(&self, disk: &SimDisk) -> bool {
        let Some(log) = verified_log(disk) else {
            return false;
        };
        let has = |at: LogId| {
            at.index.0 < log.reader.first_index() || log.reader.term(at.index.0) == Some(at.term.0)
        };
        !self.checks.current_memberships().into_keys().all(has)
    }

    fn mark_rolled_back(&mut self, host: usize, last_required: LogId) {
        let member = self.hosts[host].member.expect("only members forget");
        let recovered_at = self.checks.before_rollback(host, member);
        self.rollbacks.rolled_back = Some(RolledBackNode {
            host,
            member,
            recovered_at,
            last_required,
            has_started_under_faults: true,
        });
    }

    /// Ends the rollback of a running node once it has recovered its lost entries, or is no longer
    /// a member.
    pub(crate) fn end_rollback_if_recovered(&mut self, host: usize) {
        let Some(node) = self.rollbacks.rolled_back else {
            return;
        };
        if node.host != host {
            return;
        }

        let memberships = self.checks.current_memberships();
        let is_member = memberships
            .values()
            .any(|membership| membership.contains(node.member));
        if !is_member || self.checks.last_on_disk(host) >= node.recovered_at {
            self.rollbacks.rolled_back = None;
        }
    }

    /// Returns whether a node that has responded to `host` had no response from `voter`, from a
    /// survey timeout ago until `host` started.
    fn was_missed_before_start(&self, host: usize, voter: MemberId) -> bool {
        // The nodes measure this with their own clocks.
        if self.setup.faults.has(Fault::Clock) {
            return true;
        }

        let timeout = self.setup.tuning.election_timeout * SURVEY_TIMEOUTS;
        let started_at = self.now().saturating_sub(self.since_start(host));
        let before_start = self.now().saturating_sub(timeout)..started_at;
        let pongs = &self.replacements.pongs;
        let has_heard = |responder: usize| {
            pongs.iter().any(|&(at, to, from)| {
                before_start.contains(&at) && to == responder && from == voter
            })
        };

        pongs
            .iter()
            .any(|&(at, to, from)| at >= started_at && to == host && !has_heard(host_of(from)))
    }

    /// A node gives up on a silent voter, or else on the best log (I33).
    pub(crate) fn on_survey_timeout(&mut self, host: usize, silent: Option<MemberId>) -> Checked {
        let waited = self.since_start(host);
        let election_timeout = self.setup.tuning.election_timeout;
        let least = if silent.is_some_and(|voter| self.was_missed_before_start(host, voter)) {
            election_timeout
        } else {
            election_timeout * SURVEY_TIMEOUTS
        };
        check_invariant(
            waited >= least,
            "I33 a survey waits for its timeout",
            || format!("node {} gives up after {waited:?}", host + 1),
        )?;

        let forgetful = self.rollbacks.rolled_back;
        if forgetful.is_some_and(|node| node.host == host && node.has_started_under_faults) {
            self.kill_process(host, "killed, to repeat its survey");
            self.start_in(host, Duration::ZERO);
        } else {
            self.hit_mark(Mark::SurveyTimedOut);
        }
        Ok(())
    }
}
