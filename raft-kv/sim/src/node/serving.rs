//! Checks that a node serves clients only if it can vouch for its data (I35), and that a healthy
//! node never refuses (I36).

use raft_core::{Index, MemberId};
use raft_node_protocol::Availability;
use raft_node_replica::Verdict;

use crate::app::App;
use crate::faults::corruption::DataState;
use crate::invariants::check_invariant;
use crate::world::{Checked, World};

/// What the processes of one member have served, and what they must remember.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ServingRecord {
    member: Option<MemberId>,
    /// The newest state that the member has offered to clients.
    served_up_to: Index,
    /// The verdict of the last process. A real node keeps it in a marker file.
    pub(crate) verdict: Option<Verdict>,
    /// Whether the checks know that the member has learned that it is outvoted.
    pub(crate) is_outvoted: bool,
}

impl<A: App> World<A> {
    /// Begins the record of a process that starts. It continues the last one, unless the disk has
    /// lost data.
    pub(crate) fn begin_serving_record(&mut self, host: usize, member: MemberId) {
        let is_rolled_back = self.rollbacks.rolled_back_host() == Some(host);
        let machine = &mut self.hosts[host];

        if machine.serving.member != Some(member) {
            machine.serving = ServingRecord {
                member: Some(member),
                ..ServingRecord::default()
            };
        }
        if is_rolled_back || machine.data_state != DataState::Intact {
            machine.serving.served_up_to = Index::ZERO;
        }
    }

    /// Checks I35 and I36 at the end of a round.
    pub(crate) fn check_availability(&mut self, host: usize) -> Checked {
        let machine = &mut self.hosts[host];
        let Some(replica) = machine.process.as_ref().map(|process| &process.replica) else {
            return Ok(());
        };
        machine.serving.verdict = replica.verdict();

        let availability = replica.availability();
        if availability == Availability::Serving {
            return self.check_may_serve(host);
        }

        let me = replica.identity().member;
        let is_healthy = replica.has_caught_up()
            && replica.view().has_live_leader
            && replica
                .raft()
                .is_some_and(|raft| raft.membership().contains(me))
            && !self.divergence_checks.may_diverge();
        check_invariant(!is_healthy, "I36 a healthy node serves", || {
            format!("node {} is {availability:?}", host + 1)
        })
    }

    /// Checks I35 for a node that serves a read, or offers to.
    pub(crate) fn check_may_serve(&mut self, host: usize) -> Checked {
        const NAME: &str = "I35 a node serves only what it can vouch for";
        let machine = &mut self.hosts[host];
        let Some(process) = &machine.process else {
            return Ok(());
        };

        check_invariant(!machine.serving.is_outvoted, NAME, || {
            format!("node {} serves although it is outvoted", host + 1)
        })?;

        let applied = process.replica.view().applied;
        let before = std::mem::replace(&mut machine.serving.served_up_to, applied);
        check_invariant(applied >= before, NAME, || {
            format!(
                "node {} serves entry {applied} after entry {before}",
                host + 1
            )
        })
    }
}
