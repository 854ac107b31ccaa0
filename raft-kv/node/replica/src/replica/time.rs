//! The time in a replica. It has no clock: the caller passes the time since the node started.

use std::time::Duration;

use raft_core::{Raft, RoleName};

use super::{Action, NotDone, Phase, Replica};
use crate::Storage;
use crate::ticks::{TICK, tick_times, ticks_in};

/// Limit on the time between two rounds, in ticks: 0.1 seconds. `/livez` relies on regular rounds.
/// A pause counts as at most twice this time for leases, which is much less than the shortest one.
const SLEEP_TICKS_MAX: u32 = 10;

impl<S: Storage, W, R> Replica<S, W, R> {
    /// Passes the time since the node started, and returns how many ticks have passed since the
    /// last call.
    ///
    /// Pass everything that has arrived first: after a pause, a node must hear its leader before it
    /// decides that there is none.
    pub fn advance(&mut self, now: Duration) -> u32 {
        let ticks = ticks_in(now);
        let elapsed = ticks.saturating_sub(self.ticks);
        let elapsed = u32::try_from(elapsed).unwrap_or(u32::MAX);
        if elapsed > 0 {
            self.ticks = ticks;
            self.tick(elapsed);
        }
        elapsed
    }

    /// The time of the last [`Replica::advance`], in ticks.
    pub fn ticks(&self) -> u64 {
        self.ticks
    }

    /// The ticks in this number of election timeouts.
    pub(super) fn timeouts(&self, count: u64) -> u64 {
        count * u64::from(self.config.core.election_timeout_ticks)
    }

    /// When to run the next round if nothing arrives before. Ask after all actions are carried out.
    pub fn wakes_at(&mut self, now: Duration) -> Duration {
        let ticks = self.ticks_until_deadline().clamp(1, self.sleep_ticks_max());
        let tick_at = tick_times(self.ticks + u64::from(ticks));
        let others = [
            self.commit_broadcast_at(now),
            self.shutdown.map(|shutdown| shutdown.deadline),
        ];
        others.into_iter().flatten().fold(tick_at, Duration::min)
    }

    /// How long the node sleeps at most between two rounds. It is well within a heartbeat, because
    /// the core takes a process that is silent for longer for one that was paused.
    pub fn sleep_ticks_max(&self) -> u32 {
        (self.config.core.heartbeat_ticks / 2).clamp(1, SLEEP_TICKS_MAX)
    }

    fn tick(&mut self, elapsed_ticks: u32) {
        if self.stopped {
            return;
        }
        self.report_delays();
        match &mut self.phase {
            Phase::Forming(bootstrap) => bootstrap.tick(elapsed_ticks),
            Phase::Restoring(_) | Phase::Joining => {}
            Phase::Formed(member) => member.core.tick(elapsed_ticks),
        }
        self.announce_in_ticks = self.announce_in_ticks.saturating_sub(elapsed_ticks);
        self.tick_leaderless(elapsed_ticks);
        self.expire_learned_addresses(elapsed_ticks);
        self.forget_former_members();
        self.upgrade.tick(elapsed_ticks);
        self.tick_standbys(elapsed_ticks);
        self.tick_announcements();
        self.tick_fetching(elapsed_ticks);
        self.tick_repair();
        self.tick_state_machine(elapsed_ticks);
        // These reads have waited too long for an index that this node has not applied.
        for waiter in self.reads.tick(elapsed_ticks) {
            self.actions.push_back(Action::ReadFailed {
                waiter,
                why: NotDone::Failed,
            });
        }
    }

    fn tick_leaderless(&mut self, elapsed_ticks: u32) {
        self.leaderless_ticks = match self.raft().and_then(Raft::leader) {
            Some(_) => 0,
            None => self.leaderless_ticks.saturating_add(elapsed_ticks),
        };
    }

    /// Whether this node has known no leader for this number of election timeouts.
    pub(super) fn is_leaderless_for(&self, timeouts: u32) -> bool {
        let patience = timeouts.saturating_mul(self.config.core.election_timeout_ticks);
        self.leaderless_ticks >= patience && self.raft().and_then(Raft::leader).is_none()
    }

    /// Passes the time to the state machine, and proposes the commands that it returns.
    ///
    /// While a leader takes no requests, or its process is paused, clients cannot renew their
    /// leases. So this time counts only when the leader takes requests again, and then only a small
    /// part of it.
    fn tick_state_machine(&mut self, elapsed_ticks: u32) {
        self.machine_ticks = self.machine_ticks.saturating_add(elapsed_ticks);
        if !std::mem::take(&mut self.took_requests) {
            return;
        }
        // A node that sleeps always wakes up slightly late, so a pause is longer than that.
        let elapsed_ticks = std::mem::take(&mut self.machine_ticks).min(2 * self.sleep_ticks_max());
        let term = self.term();
        // Before it has applied an entry of its own term, a leader may lack commands of earlier
        // ones.
        let leads = self.role() == RoleName::Leader && self.applied_term == term;
        let elapsed_ms = elapsed_ticks.saturating_mul(TICK.as_millis() as u32);
        let commands = self.machine.tick(leads.then_some(term), elapsed_ms);
        if let Some(core) = self.raft_mut()
            && !commands.is_empty()
        {
            // The state machine returns a command again if it was refused.
            let _ = core.propose(commands);
        }
    }

    /// Ticks until a tick does anything by itself.
    fn ticks_until_deadline(&self) -> u32 {
        let phase = match &self.phase {
            Phase::Forming(bootstrap) => bootstrap.ticks_until_deadline(),
            Phase::Restoring(_) | Phase::Joining => u32::MAX,
            Phase::Formed(member) => member.core.ticks_until_deadline(),
        };
        phase
            .min(self.reads.ticks_until_deadline())
            .min(self.ticks_until_announcement())
            .min(self.ticks_until_upgrade())
            .min(self.ticks_until_request())
    }
}
