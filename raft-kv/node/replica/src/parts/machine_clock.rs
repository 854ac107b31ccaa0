//! The time of the state machine.
//!
//! While a leader takes no requests, or its process is paused, clients cannot renew what expires.
//! So this time counts only when the leader takes requests again, and then only a small part of it.

use raft_core::RoleName;

use super::LocalNode;
use crate::Backend;
use crate::ticks::TICK;

#[derive(Debug, Default)]
pub(crate) struct MachineClock {
    /// The time that was not passed to the state machine yet, in ticks.
    ticks: u32,
    /// Whether any round took requests since time was last passed to the state machine.
    took_requests: bool,
}

impl MachineClock {
    /// Says whether the next round takes requests. It does so before it passes the time.
    pub(crate) fn note_round(&mut self, takes_requests: bool) {
        self.took_requests |= takes_requests;
    }

    /// Passes the time to the state machine, and proposes the commands that it returns.
    pub(crate) fn tick(
        &mut self,
        elapsed_ticks: u32,
        backend: &mut impl Backend,
        local: &mut LocalNode,
    ) {
        self.ticks = self.ticks.saturating_add(elapsed_ticks);
        if !std::mem::take(&mut self.took_requests) {
            return;
        }

        // A node that sleeps always wakes up slightly late, so a pause is longer than that.
        let elapsed_ticks = std::mem::take(&mut self.ticks).min(2 * local.sleep_ticks_max());
        let elapsed_ms = elapsed_ticks.saturating_mul(TICK.as_millis() as u32);

        // Before it has applied an entry of its own term, a leader may lack commands of earlier
        // ones.
        let term = local.term();
        let leads = local.role() == RoleName::Leader && local.applied_term == term;

        let commands = backend.tick(leads.then_some(term), elapsed_ms);
        if let Some(core) = local.raft_mut()
            && !commands.is_empty()
        {
            // The state machine returns a command again if it was refused.
            let _ = core.propose(commands);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::{Cluster, Probe};

    #[test]
    fn a_time_without_requests_counts_later_and_hardly() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut clock = MachineClock::default();
        let mut backend = Probe::backend();

        for (takes_requests, ticks) in [(true, 3), (false, 500), (true, 1), (true, 1)] {
            clock.note_round(takes_requests);
            clock.tick(ticks, &mut backend, local);
        }
        assert_eq!(
            backend.machine.ticks,
            [30, 100, 10].map(|ms| (Some(local.term()), ms))
        );
    }

    #[test]
    fn a_leader_does_not_lead_for_the_state_machine_before_it_has_applied_its_first_entry() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        local.applied_term = raft_core::Term::ZERO;
        let mut clock = MachineClock::default();
        let mut backend = Probe::backend();

        clock.note_round(true);
        clock.tick(1, &mut backend, local);
        assert_eq!(backend.machine.ticks, [(None, 10)]);
    }
}
