//! Applies committed entries, and completes the requests that wait for them.

use std::collections::VecDeque;
use std::task::Poll;
use std::time::Duration;

use raft_core::{Entry, FetchJob, Payload};
use raft_node_protocol::release::FormatVersions;

use super::Replica;
use crate::components::apply_queue::ApplyTask;
use crate::components::membership_announcer::publish_committed_membership;
use crate::{Action, Applied, Backend, DiskEvent, Exit, Verdict};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Replays the log if another build has applied it before. Call this before the node connects
    /// to others, and drop the replica if it has a [`divergence`](Self::divergence) afterwards. It
    /// has changed nothing by then, because all actions wait for the node loop.
    ///
    /// # Errors
    /// An entry cannot be read or applied.
    pub fn replay_after_upgrade(
        &mut self,
        mut fetch: impl FnMut(FetchJob) -> DiskEvent<B>,
    ) -> Result<(), Exit> {
        let mut waiting = VecDeque::new();
        while self.divergence_check.replay.must_replay_before_connecting() {
            match self.next_action() {
                Some(Action::FetchLog(job)) => fetch(job).pass_to(self)?,
                Some(Action::Fatal(reason)) => return Err(reason.into()),
                Some(action) => waiting.push_back(action),
                None => {
                    // The replay has no time limit, so its clock does not advance.
                    if !self.run_next_apply_task(&|| Duration::ZERO) {
                        break;
                    }
                }
            }
        }

        self.unapplied.end_round();
        waiting.append(&mut self.actions);
        self.actions = waiting;
        Ok(())
    }

    /// Does the next task for the state machine, or a part of it. Returns false if there is none,
    /// if it waits for the disk, or if this round has no more time. `now` is the clock of
    /// [`Replica::advance`].
    pub(super) fn run_next_apply_task(&mut self, now: &impl Fn() -> Duration) -> bool {
        if self.local.is_stopped || !self.has_entries_to_apply() {
            return false;
        }
        let Some((task, until)) = self.unapplied.next_task(now()) else {
            return false;
        };

        match task {
            ApplyTask::Apply(entries) => {
                let count = self.apply_entries(&entries, || now() >= until);
                self.unapplied.requeue_entries(entries.skip(count));
            }
            ApplyTask::TakeSnapshot(snapshot) => self.on_take_snapshot(snapshot),
        }
        true
    }

    /// Applies entries until the round's time is up, and replies to the clients that wait for them.
    /// Returns the number of entries.
    fn apply_entries(&mut self, entries: &[Entry], is_over: impl Fn() -> bool) -> usize {
        let versions = self.format_versions();
        let mut count = 0;
        let mut rest = entries.iter();

        while let Some(entry) = rest.next() {
            assert!(
                entry.id.index == self.local.applied.next()
                    && entry.id.term >= self.local.applied_term,
                "entry {} was handed out to apply after {}",
                entry.id,
                self.local.applied
            );

            let (backend, mut context) = self.backend_with_context();
            match backend.apply(entry, rest.as_slice(), &mut context) {
                Poll::Ready(Ok(applied)) => self.on_applied(entry, applied),
                Poll::Ready(Err(fatal)) => {
                    self.fail(fatal);
                    return count;
                }
                Poll::Pending => {
                    assert!(
                        backend.status().is_waiting_for_job,
                        "a pending entry waits for a job"
                    );
                    break;
                }
            }

            count += 1;
            if is_over() {
                break;
            }
        }

        if count > 0 {
            self.report_applied(versions);
        }
        count
    }

    fn on_applied(&mut self, entry: &Entry, applied: Applied<B::Output>) {
        let at = entry.id;
        self.local.applied = at.index;
        self.local.applied_term = at.term;
        self.local.hashes.add_entry(entry, &applied, &self.backend);
        self.divergence_check
            .replay
            .compare_replayed_outputs(&self.local, &mut self.actions);

        let is_outvoted = self.local.verdict == Some(Verdict::Outvoted);
        match (&entry.payload, applied) {
            (Payload::Command(_), Applied::Output { output, .. }) if !is_outvoted => {
                // Only the node that has proposed the command has a waiter for it.
                if let Some(waiter) = self.writes.take_applied_waiter(at) {
                    self.actions
                        .push_back(Action::WriteApplied { waiter, at, output });
                }
            }
            // Without an output that can be trusted, report an unknown outcome. The client retries,
            // and gets the output from its session.
            (Payload::Command(_), _) => {
                self.writes.fail_up_to(at.index, &mut self.actions);
            }
            (Payload::Membership(membership), Applied::NoOutput) => {
                publish_committed_membership(at.index, membership, &mut self.actions);
            }
            (Payload::Noop, Applied::NoOutput) => {}
            (_, Applied::Output { .. }) => panic!("entry {at} has an output, but no command"),
        }
    }

    /// Tells the core and the components that entries were applied.
    fn report_applied(&mut self, versions_before: FormatVersions) {
        let versions = self.format_versions();
        self.upgrade
            .on_entries_applied(versions_before, versions, &mut self.actions);
        self.divergence_check
            .on_entries_applied::<B>(&mut self.local);
        self.reads.on_applied(&self.local, &mut self.actions);

        let applied = self.local.applied;
        let result = self.local.core_mut().applied(applied);
        result.expect("the core has handed out the applied entries");

        if versions.cluster > versions_before.cluster
            && self.backend.report().compacts_after_upgrade
        {
            self.upgrade.on_cluster_version_upgraded(&mut self.local);
            self.compact_after_upgrade();
        }
    }
}
