//! The clock that drives the state machine's timers, such as the expiry of leases.
//!
//! While a leader accepts no requests, or its process is paused, clients cannot renew what expires.
//! So such a period counts only once the leader accepts requests again, and then only a small part
//! of it.

use raft_core::RoleName;

use super::LocalNode;
use crate::ticks::TICK;
use crate::{Backend, Verdict};

/// Passes elapsed time to the state machine, but only while the node accepts client requests.
#[derive(Debug, Default)]
pub(crate) struct StateMachineClock {
    /// The elapsed time that has not been passed to the state machine yet, in ticks.
    pending_ticks: u32,
    /// Whether any round took requests since time was last passed to the state machine.
    has_accepted_requests: bool,
}

impl StateMachineClock {
    /// Records whether the next round of the node loop accepts requests. A round takes its requests
    /// before it advances the clock.
    pub(crate) fn record_request_acceptance(&mut self, takes_requests: bool) {
        self.has_accepted_requests |= takes_requests;
    }

    /// Advances the state machine's clock, and proposes the commands that the state machine
    /// returns.
    pub(crate) fn tick(
        &mut self,
        elapsed_ticks: u32,
        backend: &mut impl Backend,
        local: &mut LocalNode,
    ) {
        self.pending_ticks = self.pending_ticks.saturating_add(elapsed_ticks);
        let elapsed_ticks = if std::mem::take(&mut self.has_accepted_requests) {
            // Cap the time at twice the longest sleep. A sleep always ends slightly late, so only a
            // longer gap is a pause.
            std::mem::take(&mut self.pending_ticks).min(2 * local.sleep_ticks_max())
        } else if local.verdict == Some(Verdict::NoMajority) {
            // No timer may fire, but renewals continue. They may need a command, or a new leader's
            // first tick.
            0
        } else {
            return;
        };
        let elapsed_ms = elapsed_ticks.saturating_mul(TICK.as_millis() as u32);

        // Until a leader has applied an entry of its own term, its state may lack commands of
        // earlier terms.
        let term = local.term();
        let is_leader = local.role() == RoleName::Leader && local.applied_term == term;

        let commands = backend.tick(is_leader.then_some(term), elapsed_ms);
        if let Some(core) = local.raft_mut()
            && !commands.is_empty()
        {
            // Ignore a rejected proposal: the state machine returns its commands again.
            let _ = core.propose(commands);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{Cluster, TickRecorder};

    #[test]
    fn clock_pauses_while_no_requests_are_accepted_and_catches_up_only_to_a_cap() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        let mut clock = StateMachineClock::default();
        let mut backend = TickRecorder::backend();

        for (takes_requests, ticks) in [(true, 3), (false, 500), (true, 1), (true, 1)] {
            clock.record_request_acceptance(takes_requests);
            clock.tick(ticks, &mut backend, local);
        }
        assert_eq!(
            backend.machine.ticks,
            [30, 100, 10].map(|ms| (Some(local.term()), ms))
        );
    }

    #[test]
    fn state_machine_is_ticked_without_time_while_no_majority_agrees() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        local.verdict = Some(Verdict::NoMajority);
        let mut backend = TickRecorder::backend();

        StateMachineClock::default().tick(5, &mut backend, local);

        assert_eq!(backend.machine.ticks, [(Some(local.term()), 0)]);
    }

    #[test]
    fn state_machine_sees_leadership_only_after_an_entry_of_the_term_is_applied() {
        let mut cluster = Cluster::new();
        let local = cluster.leader();
        local.applied_term = raft_core::Term::ZERO;
        let mut clock = StateMachineClock::default();
        let mut backend = TickRecorder::backend();

        clock.record_request_acceptance(true);
        clock.tick(1, &mut backend, local);
        assert_eq!(backend.machine.ticks, [(None, 10)]);
    }
}
