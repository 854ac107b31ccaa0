//! Standbys, long outages of voters, and the checks of replacements (I26, L10).

use std::time::Duration;

use raft_core::{LogId, MemberId};
use raft_node_replica::{NewMemberRole, Replica, standbys};

use crate::app::App;
use crate::coverage::Mark;
use crate::event_queue::Time;
use crate::faults::Fault;
use crate::invariants::check_invariant;
use crate::network::Endpoint;
use crate::world::{Checked, Event, Heal, World};

/// How long a voter must be silent before a standby replaces it, in election timeouts.
pub(crate) const REPLACE_AFTER_TIMEOUTS: u32 = 6;

/// The pings, replacements and leadership returns that the checks I26, I33 and L1 look back on.
#[derive(Debug, Default)]
pub(crate) struct Replacements {
    /// Each response to a ping: when it arrived, on which machine, and its sender.
    pub(crate) pongs: Vec<(Time, usize, MemberId)>,
    /// When each replacement began, and its entry. The entry may have been truncated since.
    begun: Vec<(Time, LogId)>,
    /// When each transfer to a voter with a higher priority began, and after how many elections.
    pub(crate) leadership_returns: Vec<(Time, usize)>,
}

pub(super) fn host_of(member: MemberId) -> usize {
    (member.node.0 - 1) as usize
}

impl<A: App> World<A> {
    pub(super) fn replace_after(&self) -> Duration {
        self.setup.tuning.election_timeout * REPLACE_AFTER_TIMEOUTS
    }

    /// Adds a standby if there is none. Otherwise, kills a node or disconnects it from the leader,
    /// for about as long as the leader waits for it.
    pub(super) fn provoke_replacement(&mut self, host: usize, amount: u64) {
        let all: Vec<usize> = (0..self.hosts.len()).collect();
        let Some(leader) = self
            .leader(&all)
            .filter(|leader| !self.hosts[*leader].paused)
        else {
            return;
        };
        if !self.ensure_standby(leader) {
            return;
        }

        let time = self.replace_after() * (500 + 2 * amount as u32) / 1000;
        if amount.is_multiple_of(3) {
            self.disconnect(leader, host);
            self.events.schedule_in(time, Event::Heal(Heal::Links));
        } else if self.hosts[host].process.is_some() {
            self.kill_process(host, "killed for a long time");
            self.start_in(host, time);
        }
    }

    fn disconnect(&mut self, one: usize, other: usize) {
        self.record_fault(format!(
            "nodes {} and {} are disconnected",
            one + 1,
            other + 1
        ));

        let one = Endpoint::Host(one);
        let other = Endpoint::Host(other);
        self.net
            .partitioned_pairs
            .extend([(one, other), (other, one)]);
    }

    /// Returns whether there is a standby. If not, asks the leader to make a node one.
    fn ensure_standby(&mut self, leader: usize) -> bool {
        let replica = |host: usize| Some(&self.hosts[host].process.as_ref()?.replica);
        let Some(status) = replica(leader).and_then(Replica::status) else {
            return false;
        };

        let now = &status.membership;
        if standbys(now).next().is_some() {
            return true;
        }

        let is_spare = |host: &usize| {
            replica(*host).is_some_and(|replica| !now.is_voter(replica.identity().member))
        };
        if let Some(host) = (0..self.hosts.len()).find(is_spare) {
            let command = self.add_command(host, now, NewMemberRole::Standby, true);
            self.run_member_command(leader, &command);
        }
        false
    }

    /// Checks I26 when a leader has appended the first entry of a replacement.
    pub(crate) fn check_replacement(&mut self, leader: usize, voter: MemberId) -> Checked {
        let process = self.hosts[leader].process.as_ref();
        let Some(status) = process.and_then(|process| process.replica.status()) else {
            return Ok(());
        };

        self.hit_mark(Mark::VoterReplaced);
        let old = status.membership.outgoing();
        let new = status.membership.voters();
        check_invariant(
            old.len() == new.len(),
            "I26 a replacement keeps the number of voters",
            || format!("node {} changes the voters {old:?} to {new:?}", leader + 1),
        )?;

        self.check_voter_was_silent(leader, voter)
    }

    /// Checks the rest of I26, when a leader has appended the first entry of a replacement or of a
    /// readmission.
    pub(crate) fn check_voter_was_silent(&mut self, leader: usize, voter: MemberId) -> Checked {
        let process = self.hosts[leader].process.as_ref();
        let Some(status) = process.and_then(|process| process.replica.status()) else {
            return Ok(());
        };
        // A learner is readmitted without a joint configuration, and on the word of the leader.
        let old = status.membership.outgoing();
        if old.is_empty() {
            return Ok(());
        }

        let now = self.now();
        let after = self.replace_after();
        // The nodes measure the times below with their own clocks, which may be wrong until the
        // faults end.
        let is_recent = |ended_at| now < ended_at + after * 4;
        if self.setup.faults.has(Fault::Clock) && self.faults_ended_at.is_none_or(is_recent) {
            return Ok(());
        }

        // What the other voters have told the leader may be a third of that time old.
        let window = now.saturating_sub(after * 5 / 6)..now.saturating_sub(after / 2);
        let has_heard = |host: usize| {
            let mut pongs = self.replacements.pongs.iter();
            pongs.any(|(at, to, from)| window.contains(at) && (*to, *from) == (host, voter))
        };
        let others = old.iter().filter(|node| **node != voter.node);
        let witnesses = others
            .filter(|node| !has_heard((node.0 - 1) as usize))
            .count();
        check_invariant(
            witnesses > old.len() / 2,
            "I26 only a voter that is silent for a majority is replaced",
            || format!("{voter} was silent for {witnesses} of {} voters", old.len()),
        )?;

        let mut begun = self.replacements.begun.iter();
        let recent = begun.find(|(at, id)| now - *at < after * 4 && self.checks.is_committed(*id));
        check_invariant(
            recent.is_none(),
            "I26 replacements have a wait between them",
            || format!("{voter} is replaced too soon after {recent:?}"),
        )?;

        self.replacements.begun.push((now, status.membership_at));
        Ok(())
    }

    /// Checks L10 in a cluster that has recovered from all other faults. The leader loses its link
    /// to a voter. Then two voters die, one after the other.
    pub(crate) fn check_dead_voters(&mut self, intact_hosts: &[usize]) -> Checked {
        const NAME: &str = "L10 a standby replaces a dead voter";
        let is_wanted = self.setup.faults.has(Fault::Standby);
        let Some(leader) = self.leader(intact_hosts).filter(|_| is_wanted) else {
            return Ok(());
        };

        let after = self.replace_after();
        self.ensure_standby(leader);
        self.run_until(self.now() + after)?;

        let voters = self.replaceable_voters(intact_hosts).unwrap_or_default();
        let Some(follower) = voters.into_iter().map(host_of).find(|host| *host != leader) else {
            return Ok(());
        };
        self.disconnect(leader, follower);
        self.run_until(self.now() + after * 3 / 2)?;
        self.heal(Heal::Links)?;

        for _ in 0..2 {
            self.wait_for(after * 10, NAME, |world| world.have_caught_up(intact_hosts))?;
            let Some(voters) = self.replaceable_voters(intact_hosts) else {
                break;
            };

            let dead = voters[self.rngs.nodes.usize(..voters.len())];
            self.kill_process(host_of(dead), "killed until it is replaced");
            self.hosts[host_of(dead)].is_abandoned = true;

            // A new leader may have to repeat a part of the wait after the last replacement.
            self.wait_for(after * 10, NAME, |world| {
                let now = world
                    .leading_raft(intact_hosts)
                    .map(raft_core::Raft::membership);
                now.is_some_and(|now| standbys(now).any(|standby| standby == dead))
            })?;

            self.hosts[host_of(dead)].is_abandoned = false;
            self.start(host_of(dead))?;
        }

        self.wait_for(after * 10, NAME, |world| world.have_caught_up(intact_hosts))
    }

    /// Returns the voters if each of them could be replaced: there are enough, and all members run.
    fn replaceable_voters(&self, intact_hosts: &[usize]) -> Option<Vec<MemberId>> {
        let now = self.leading_raft(intact_hosts)?.membership();
        let members = now.members().map(|(member, _)| member);
        let voters: Vec<MemberId> = members.filter(|member| now.is_voter(*member)).collect();
        let has_standby = standbys(now).next().is_some();
        (voters.len() >= 3 && has_standby && !self.is_member_missing(intact_hosts))
            .then_some(voters)
    }
}
