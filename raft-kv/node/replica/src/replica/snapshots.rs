//! Takes, receives and installs the snapshots of a replica.

use raft_core::{LogId, MemberId, Snapshot, repair};
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};

use super::Replica;
use crate::components::Outbox;
use crate::components::corruption_repair::replace_corrupt_snapshot;
use crate::components::local_node::ClusterPhase;
use crate::components::membership_announcer::publish_committed_membership;
use crate::components::snapshot_transfer::AnnouncingLeader;
use crate::components::snapshots::scale_snapshot_interval;
use crate::wire::SnapshotMessage;
use crate::{
    Backend, BlockWriteResult, Fatal, GarbagePolicy, SnapshotReceiveError, SnapshotRequest,
    WorkerJob,
};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Handles the core's request for a snapshot of the current state.
    pub(super) fn on_take_snapshot(&mut self, snapshot: Snapshot) {
        assert!(
            snapshot.last.index == self.local.applied,
            "a snapshot of {} was asked for when {} was applied",
            snapshot.last,
            self.local.applied
        );

        let ClusterPhase::Formed(member) = &mut self.local.phase else {
            panic!("only the core asks for a snapshot");
        };
        // Fail the snapshot if the initial membership is still unknown, because the snapshot's head
        // must contain it.
        let Some(initial_membership) = member.initial_membership.clone() else {
            let result = member.core.snapshot_failed(snapshot.last);
            return result.expect("the core has asked for this snapshot");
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
        self.local.hashes.keep_sum_for_snapshot(recorded.index);
        self.take_snapshot(head, garbage);
    }

    /// Requests compaction of the entries from before a version upgrade, if that is due.
    pub(super) fn compact_after_upgrade(&mut self) {
        let is_stopping = self.is_shutting_down();
        if let Some(up_to) = self.upgrade.take_due_compaction(is_stopping, &self.local)
            && let Some(core) = self.local.raft_mut()
        {
            repair::request_compaction(core, up_to);
        }
    }

    pub(super) fn take_snapshot(&mut self, head: SnapshotHead, garbage: GarbagePolicy) {
        assert!(
            !self.local.is_taking_snapshot,
            "only one snapshot is taken at a time"
        );

        self.local.is_taking_snapshot = true;
        let request = SnapshotRequest {
            head: Box::new(head),
            garbage,
        };

        let (backend, mut context) = self.backend_with_context();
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
            self.snapshot_announcements
                .on_snapshot_taken(file, &self.snapshots, &mut self.actions);
            self.snapshots.remember_file(file);
        } else {
            self.defragmentation.on_snapshot_failed(last.index);
        }

        if self.is_restoring() {
            return self.on_restored_state_written(last, file.is_some());
        }
        if let Some(core) = self.local.raft_mut() {
            let result = match file {
                Some(_) => core.snapshot_taken(last),
                None => core.snapshot_failed(last),
            };
            result.expect("the core has asked for this snapshot");
        }
    }

    /// Begins to restore the state from a received snapshot. The core hands out no entries to apply
    /// until that is done.
    pub(super) fn on_install_snapshot(&mut self, snapshot: &Snapshot) {
        // Drop the queued entries and snapshot requests, because the received snapshot covers them.
        for last in self.unapplied.clear() {
            self.end_snapshot(last, None);
        }

        match self.snapshots.file_at(snapshot.last) {
            Some(file) => {
                let state = self.backend.empty_state();
                self.actions
                    .start_job(WorkerJob::RestoreSnapshot { file, state });
            }
            None => self.fail(Fatal::NoFile(snapshot.last)),
        }

        // Publish the snapshot's membership now, because this node may never apply the entry of
        // that membership.
        publish_committed_membership(
            snapshot.membership_at.index,
            &snapshot.membership,
            &mut self.actions,
        );
    }

    /// Installs the state that a worker thread has restored from the snapshot at `last`.
    pub fn snapshot_restored(&mut self, last: LogId, state: B::State) {
        if self.local.is_stopped {
            return;
        }

        assert!(
            last.index > self.local.applied && self.unapplied.is_empty(),
            "a snapshot is ahead of the state, and nothing is applied while it is restored"
        );

        self.replace_state(state);
        if let Some(file) = self.snapshots.file_at(last) {
            self.set_snapshot_interval_factor(file);
        }
        self.local.applied = last.index;
        self.local.applied_term = last.term;
        self.local.hashes.begin_hash_run(last.index);

        // This node never applies the commands that the snapshot covers, so their outcome is
        // unknown.
        self.writes.fail_up_to(last.index, &mut self.actions);
        self.reads.on_applied(&self.local, &mut self.actions);

        let result = self.local.core_mut().snapshot_installed(last);
        result.expect("the core has asked to install this snapshot");
    }

    pub(super) fn replace_state(&mut self, state: B::State) {
        let replaced = self.backend.install(state);
        self.actions.start_job(WorkerJob::DropState(replaced));
    }

    pub(super) fn set_snapshot_interval_factor(&mut self, file: SnapshotFile) {
        let factor_min = self.backend.report().snapshot_interval_factor;
        scale_snapshot_interval(file, factor_min, &mut self.local);
    }

    /// Handles the result of verifying a snapshot file. If it is corrupt, the core requests a new
    /// one.
    pub fn snapshot_verified(&mut self, file: SnapshotFile, is_intact: bool) {
        if !is_intact {
            replace_corrupt_snapshot(file, &mut self.local);
        }
    }

    /// Handles a snapshot announcement or progress report. `from` is the sender according to the
    /// connection's handshake.
    pub fn receive_snapshot_message(&mut self, from: MemberId, message: SnapshotMessage) {
        if self.local.is_stopped || !self.accepts_messages_from(from.node) {
            return;
        }

        let Self { local, actions, .. } = self;
        match message {
            SnapshotMessage::Announce {
                file,
                term,
                sources,
            } => {
                let leader = AnnouncingLeader { member: from, term };
                self.snapshot_receiver.on_snapshot_announced(
                    leader,
                    file,
                    sources,
                    &self.snapshots,
                    local,
                    actions,
                );
            }
            SnapshotMessage::Progress { file, progress } => {
                self.snapshot_announcements
                    .on_progress(from.node, file, progress, local, actions);
            }
        }
    }

    /// Advances the transfer of an incoming snapshot: first its file, and then the backend's state.
    pub(super) fn poll_incoming_snapshot(&mut self) {
        if let Some(ended) = self.snapshot_receiver.poll(&self.local, &mut self.actions) {
            self.on_repair_snapshot_ended(ended);
        }
        if self.snapshot_receiver.waits_for_log_replay() && !self.backend.status().reuses_state {
            self.snapshot_receiver.stop_waiting_for_replay();
        }
        if !self.snapshot_receiver.waits_for_backend_state() {
            return;
        }

        let (backend, mut context) = self.backend_with_context();
        let snapshot = context
            .incoming_snapshot
            .expect("a snapshot waits for its state");
        let state = backend.fetch_state(snapshot, &mut context);

        if self.snapshot_receiver.has_backend_progressed(&state) {
            self.pings.record_repair_progress();
        }
        if let Some(ended) =
            self.snapshot_receiver
                .on_backend_state(state, &self.local, &mut self.actions)
        {
            self.on_repair_snapshot_ended(ended);
        }
    }

    /// Handles the result of a [`WorkerJob::WriteBlocks`] or a [`WorkerJob::FinishSnapshot`].
    pub(super) fn on_blocks_written(&mut self, transfer_id: u64, written: BlockWriteResult) {
        if let BlockWriteResult::Failed { is_full: true, .. } = written {
            self.local.snapshot_disk_full_count += 1;
        }
        if self.local.is_stopped || !self.snapshot_receiver.is_current_transfer(transfer_id) {
            return;
        }

        self.pings.record_repair_progress();
        let Self { local, actions, .. } = self;
        if let Some(ended) =
            self.snapshot_receiver
                .on_blocks_written(written, &mut self.snapshots, local, actions)
        {
            self.on_repair_snapshot_ended(ended);
        }
    }

    /// Tells the log repair that its snapshot has arrived, or that the transfer was aborted.
    pub(super) fn on_repair_snapshot_ended(&mut self, received: Result<(), SnapshotReceiveError>) {
        self.log_repair.on_snapshot_transfer_ended(
            received,
            &mut self.snapshots,
            &mut self.local,
            &mut self.snapshot_receiver,
            &mut self.actions,
        );
    }
}
