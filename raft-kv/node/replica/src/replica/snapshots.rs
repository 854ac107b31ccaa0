//! When a snapshot is taken, when one is received, and when one replaces the state.

use raft_core::{LogId, MemberId, Snapshot};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};

use super::Replica;
use crate::parts::announcer::announce_members;
use crate::parts::damage::replace_snapshot;
use crate::parts::local_node::Phase;
use crate::parts::snapshot_transfer::{Leader, NotReceived};
use crate::parts::snapshots::set_interval_factor;
use crate::wire::SnapshotMessage;
use crate::{Action, Fatal, Storage, WorkerJob, Written};

impl<S: Storage, W, R> Replica<S, W, R> {
    /// The core wants a snapshot of the present state.
    pub(super) fn on_take_snapshot(&mut self, snapshot: Snapshot) {
        assert!(
            snapshot.last.index == self.local.applied,
            "a snapshot of {} was asked for when {} was applied",
            snapshot.last,
            self.local.applied
        );

        let Phase::Formed(member) = &mut self.local.phase else {
            return;
        };
        // The head of a snapshot contains the first membership.
        let Some(initial_membership) = member.initial_membership.clone() else {
            let answer = member.core.snapshot_failed(snapshot.last);
            return self.check_completion(answer);
        };

        let head = SnapshotHead {
            cluster: self.local.identity.cluster,
            initial_membership,
            snapshot,
        };

        // Only a cheap copy. Another thread encodes it.
        let image = S::image(&self.machine);
        let job = WorkerJob::Take {
            head: Box::new(head),
            image,
            garbage: self.defragmentation.on_snapshot_begun(self.local.applied),
        };

        let (storage, machine, mut context) = self.storage_in_context();
        storage.begin_snapshot(job, machine, &mut context);
    }

    /// The snapshot at `last` is durable in this file, or could not be written.
    pub fn snapshot_taken(&mut self, last: LogId, file: Option<SnapshotFile>) {
        self.storage.end_snapshot();
        if let Some(file) = file {
            self.set_snapshot_interval_factor(file);
            self.announcements
                .on_snapshot_taken(file, &self.snapshots, &mut self.actions);
            self.snapshots.remember(file);
        } else {
            self.defragmentation.on_snapshot_failed(last.index);
        }

        if self.is_restoring() {
            return self.on_restored_state_written(last, file.is_some());
        }
        if let Some(core) = self.local.raft_mut() {
            let answer = match file {
                Some(_) => core.snapshot_taken(last),
                None => core.snapshot_failed(last),
            };
            self.check_completion(answer);
        }
    }

    /// Begins to replace the state by that of a snapshot. The core lets nothing be applied before
    /// that is done.
    pub(super) fn on_install_snapshot(&mut self, snapshot: &Snapshot) {
        // The snapshot covers the entries that are not applied yet.
        for last in self.unapplied.clear() {
            self.snapshot_taken(last, None);
        }

        match self.snapshots.file(snapshot.last) {
            Some(file) => self.actions.push_back(Action::Restore { file }),
            None => self.fail(Fatal::NoFile(snapshot.last)),
        }

        // The snapshot may cover the entry of the membership, which is then never applied here.
        announce_members(
            snapshot.membership_at.index,
            &snapshot.membership,
            &mut self.actions,
        );
    }

    /// Replaces the state machine by `machine`, which holds the state of this snapshot. Returns the
    /// old one. Dropping it may take long, so the node loop should not do it.
    #[must_use = "a large state takes long to be dropped"]
    pub fn snapshot_restored(&mut self, last: LogId, machine: S::Machine) -> S::Machine {
        // The replica has stopped meanwhile.
        if self.local.raft_mut().is_none() {
            return machine;
        }

        if let Some(file) = self.snapshots.file(last) {
            self.set_snapshot_interval_factor(file);
        }
        let before = std::mem::replace(&mut self.machine, machine);
        self.storage.adopt(&mut self.machine);
        self.local.applied = last.index;
        self.local.applied_term = last.term;

        // The results of these commands are not known here.
        self.writes.give_up(last.index, &mut self.actions);
        self.reads.on_applied(&self.local, &mut self.actions);

        if let Some(core) = self.local.raft_mut() {
            let answer = core.snapshot_installed(last);
            self.check_completion(answer);
        }
        before
    }

    /// An answer that the core does not accept is a mistake of the node loop.
    fn check_completion(&mut self, answer: Result<(), raft_core::CompletionError>) {
        if let Err(error) = answer {
            self.fail(Fatal::Completion(error));
        }
    }

    pub(super) fn set_snapshot_interval_factor(&mut self, file: SnapshotFile) {
        let factor_min = S::snapshot_interval_factor(&self.machine);
        set_interval_factor(file, factor_min, &mut self.local);
    }

    /// The file of a snapshot was checked. If it is damaged, the core requests a new one.
    pub fn snapshot_verified(&mut self, file: SnapshotFile, sound: bool) {
        if !sound {
            replace_snapshot(file, &mut self.local);
        }
    }

    /// Passes a message about a snapshot. `from` is the node that the handshake of the connection
    /// named.
    pub fn receive_snapshot_message(&mut self, from: MemberId, message: SnapshotMessage) {
        if self.local.stopped || !self.listens_to(from.node) {
            return;
        }

        let Self { local, actions, .. } = self;
        match message {
            SnapshotMessage::Announce {
                file,
                term,
                sources,
            } => {
                let leader = Leader { member: from, term };
                self.receiver
                    .on_announced(leader, file, sources, &self.snapshots, local, actions);
            }
            SnapshotMessage::Progress { file, progress } => {
                self.announcements
                    .on_progress(from.node, file, progress, local, actions);
            }
        }
    }

    /// Passes the result of a [`WorkerJob::Write`].
    pub(super) fn snapshot_written(&mut self, run: u64, written: Written) {
        if let Written::Failed { is_full, .. } = written {
            self.storage.on_receive_failed(is_full);
        }
        if self.local.stopped || !self.receiver.is_current(run) {
            return;
        }

        self.pings.note_progress();
        let Self { local, actions, .. } = self;
        if let Some(ended) = self
            .receiver
            .on_written(written, &mut self.snapshots, local, actions)
        {
            self.on_repair_snapshot(ended);
        }
    }

    /// The snapshot that a repair needs has arrived, or was given up.
    pub(super) fn on_repair_snapshot(&mut self, received: Result<(), NotReceived>) {
        self.log_repair.on_snapshot(
            received,
            &mut self.snapshots,
            &mut self.local,
            &mut self.receiver,
            &mut self.actions,
        );
    }
}
