//! Carries out the effects of the core. Most become actions, and [`apply`](super::apply) does those
//! for the state machine.

use raft_core::{Effect, Event, Index, Membership, Payload, PersistJob};

use super::apply::Task;
use super::{Action, NotDone, Notice, Phase, Replica, WriteFailure};
use crate::node::StateMachine;

impl<S: StateMachine, W, R> Replica<S, W, R> {
    pub(super) fn on_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Send(envelope) => self.actions.push_back(Action::Send(envelope)),
            Effect::Persist(job) => self.on_persist(job),
            Effect::Apply(job) => self.unapplied.push(Task::Apply(job.entries)),
            Effect::FetchLog(job) => self.actions.push_back(Action::Fetch(job)),
            Effect::TakeSnapshot(snapshot) => self.unapplied.push(Task::TakeSnapshot(snapshot)),
            Effect::SendSnapshot(envelope) => self.on_send_snapshot(envelope),
            Effect::InstallSnapshot(snapshot) => self.on_install_snapshot(&snapshot),
            Effect::CompactLog { up_to } => self
                .actions
                .push_back(Action::CompactLog { up_to: up_to.index }),
            Effect::ReadReady(id) => {
                let requests = self.reads.confirmed(id);
                self.admit_reads(requests);
            }
            Effect::ReadFailed(id) => {
                let requests = self.reads.confirmed(id);
                self.fail_reads(requests, &NotDone::Failed);
            }
            // All proposals share the same ids. The guards find out what this one was for.
            Effect::Outcome(id, outcome) if self.changes.remove(&id) => {
                self.actions.push_back(Action::Changed { id, outcome });
            }
            Effect::Outcome(id, outcome) if self.upgrade.is_raise(id) => {
                self.upgrade.decided(outcome);
            }
            Effect::Outcome(id, outcome) => {
                // A committed command is answered when it is applied.
                if let Some(waiter) = self.writes.decide(id, outcome) {
                    let why = WriteFailure::Unknown;
                    self.actions.push_back(Action::WriteFailed { waiter, why });
                }
            }
            Effect::Event(event) => {
                // The core's own event reports it.
                if let Event::PeerReplaced { now, .. } = event {
                    self.on_wiped(now);
                }
                // From now on, only the membership says where the other nodes are.
                if let Event::ClaimEnded { .. } = event {
                    self.refresh_addresses();
                }
                self.actions.push_back(Action::Notice(Notice::Core(event)));
            }
        }
    }

    fn on_persist(&mut self, job: PersistJob) {
        // Truncating an entry undoes its membership (thesis §4.1).
        let membership_changed = job.truncate_from.is_some()
            || job.snapshot.is_some()
            || job
                .entries
                .iter()
                .any(|entry| matches!(entry.payload, Payload::Membership(_)));
        // A node that was added receives the first membership with the log.
        if let Phase::Formed(member) = &mut self.phase
            && member.initial_membership.is_none()
        {
            member.initial_membership = initial_membership(&job);
        }
        self.backlog.add(&job);
        self.actions.push_back(Action::Persist(job));
        if membership_changed {
            self.on_membership_appended();
        }
    }
}

/// The first membership of the cluster, if this job contains it.
fn initial_membership(job: &PersistJob) -> Option<Membership> {
    let first = job.entries.iter().next()?;
    match &first.payload {
        Payload::Membership(membership) if first.id.index == Index(1) => Some(membership.clone()),
        _ => None,
    }
}
