//! Takes, receives and installs the snapshots of a replica.

use raft_core::{LogId, MemberId, Snapshot};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};

use super::Replica;
use crate::parts::Outbox;
use crate::parts::announcer::announce_members;
use crate::parts::damage::replace_snapshot;
use crate::parts::local_node::Phase;
use crate::parts::snapshot_transfer::Leader;
use crate::parts::snapshots::set_interval_factor;
use crate::wire::SnapshotMessage;
use crate::{Backend, Fatal, Garbage, NotReceived, SnapshotRequest, WorkerJob, Written};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Handles the core's request for a snapshot of the current state.
    pub(super) fn on_take_snapshot(&mut self, snapshot: Snapshot) {
        assert!(
            snapshot.last.index == self.local.applied,
            "a snapshot of {} was asked for when {} was applied",
            snapshot.last,
            self.local.applied
        );

        let Phase::Formed(member) = &mut self.local.phase else {
            panic!("only the core asks for a snapshot");
        };
        // The head of a snapshot contains the first membership.
        let Some(initial_membership) = member.initial_membership.clone() else {
            let answer = member.core.snapshot_failed(snapshot.last);
            return answer.expect("the core has asked for this snapshot");
        };

        let head = SnapshotHead {
            cluster: self.local.identity.cluster,
            initial_membership,
            snapshot,
        };

        let garbage = self.defragmentation.on_snapshot_begun(self.local.applied);
        // A deferred snapshot is not a fault. The core asks again, at the latest after the version
        // upgrade. Even a repair waits: its snapshot would stop each older member that fetches it.
        if self.backend.report().defers_snapshots {
            self.upgrade.on_snapshot_deferred();
            return self.end_snapshot(head.snapshot.last, None);
        }

        let recorded = self.local.core().status().snapshot;
        self.local.hashes.begin_snapshot(recorded.index);
        self.take_snapshot(head, garbage);
    }

    /// Requests compaction of the entries from before a version upgrade, if that is due.
    pub(super) fn compact_old_version(&mut self) {
        let is_stopping = self.is_shutting_down();
        if let Some(up_to) = self.upgrade.take_compaction(is_stopping, &self.local)
            && let Some(core) = self.local.raft_mut()
        {
            core.request_compaction(up_to);
        }
    }

    pub(super) fn take_snapshot(&mut self, head: SnapshotHead, garbage: Garbage) {
        assert!(
            !self.local.is_taking_snapshot,
            "only one snapshot is taken at a time"
        );

        self.local.is_taking_snapshot = true;
        let request = SnapshotRequest {
            head: Box::new(head),
            garbage,
        };

        let (backend, mut context) = self.backend_in_context();
        backend.take_snapshot(request, &mut context);
    }

    /// Handles the result of taking the snapshot at `last`. `file` is `None` if writing it failed.
    pub fn snapshot_taken(&mut self, last: LogId, file: Option<SnapshotFile>) {
        assert!(
            self.local.is_taking_snapshot,
            "the snapshot at {last} has a result, but has not begun"
        );

        self.local.is_taking_snapshot = false;
        self.end_snapshot(last, file);
    }

    /// Reports the outcome of a requested snapshot to the core, even if writing it never began.
    fn end_snapshot(&mut self, last: LogId, file: Option<SnapshotFile>) {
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
            answer.expect("the core has asked for this snapshot");
        }
    }

    /// Begins to restore the state from a received snapshot. The core hands out no entries to apply
    /// until that is done.
    pub(super) fn on_install_snapshot(&mut self, snapshot: &Snapshot) {
        // The snapshot covers the entries that are not applied yet.
        for last in self.unapplied.clear() {
            self.end_snapshot(last, None);
        }

        match self.snapshots.file(snapshot.last) {
            Some(file) => {
                let state = self.backend.empty_state();
                self.actions.start_job(WorkerJob::Restore { file, state });
            }
            None => self.fail(Fatal::NoFile(snapshot.last)),
        }

        // The snapshot may cover the entry of the membership, which is then never applied here.
        announce_members(
            snapshot.membership_at.index,
            &snapshot.membership,
            &mut self.actions,
        );
    }

    /// Installs the state that a worker thread has restored from the snapshot at `last`.
    pub fn snapshot_restored(&mut self, last: LogId, state: B::State) {
        if self.local.stopped {
            return;
        }

        assert!(
            last.index > self.local.applied && self.unapplied.is_empty(),
            "a snapshot is ahead of the state, and nothing is applied while it is restored"
        );

        self.replace_state(state);
        if let Some(file) = self.snapshots.file(last) {
            self.set_snapshot_interval_factor(file);
        }
        self.local.applied = last.index;
        self.local.applied_term = last.term;
        self.local.hashes.restart(last.index);

        // This node never applies the commands that the snapshot covers, so their outcome is
        // unknown.
        self.writes.give_up(last.index, &mut self.actions);
        self.reads.on_applied(&self.local, &mut self.actions);

        let answer = self.local.core_mut().snapshot_installed(last);
        answer.expect("the core has asked to install this snapshot");
    }

    pub(super) fn replace_state(&mut self, state: B::State) {
        let replaced = self.backend.install(state);
        self.actions.start_job(WorkerJob::Forget(replaced));
    }

    pub(super) fn set_snapshot_interval_factor(&mut self, file: SnapshotFile) {
        let factor_min = self.backend.report().snapshot_interval_factor;
        set_interval_factor(file, factor_min, &mut self.local);
    }

    /// Handles the result of verifying a snapshot file. If it is corrupt, the core requests a new
    /// one.
    pub fn snapshot_verified(&mut self, file: SnapshotFile, sound: bool) {
        if !sound {
            replace_snapshot(file, &mut self.local);
        }
    }

    /// Handles a snapshot announcement or progress report. `from` is the sender according to the
    /// connection's handshake.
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

    /// Advances the transfer of an incoming snapshot: first its file, and then the backend's state.
    pub(super) fn poll_incoming_snapshot(&mut self) {
        if let Some(ended) = self.receiver.poll(&self.local, &mut self.actions) {
            self.on_repair_snapshot(ended);
        }
        if self.receiver.waits_for_replay() && !self.backend.status().reuses_state {
            self.receiver.skip_replay();
        }
        if !self.receiver.waits_for_state() {
            return;
        }

        let (backend, mut context) = self.backend_in_context();
        let snapshot = context.receiving.expect("a snapshot waits for its state");
        let state = backend.fetch_state(snapshot, &mut context);

        if self.receiver.is_progress(&state) {
            self.pings.note_progress();
        }
        if let Some(ended) = self
            .receiver
            .on_state(state, &self.local, &mut self.actions)
        {
            self.on_repair_snapshot(ended);
        }
    }

    /// Handles the result of a [`WorkerJob::WriteBlocks`] or a [`WorkerJob::FinishSnapshot`].
    pub(super) fn snapshot_written(&mut self, transfer: u64, written: Written) {
        if let Written::Failed { is_full: true, .. } = written {
            self.local.receives_without_space += 1;
        }
        if self.local.stopped || !self.receiver.is_current(transfer) {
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

    /// Tells the log repair that its snapshot has arrived, or that the transfer was aborted.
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
