//! Connects the [`Backend`] to the replica.

use raft_core::Index;
use raft_node_protocol::release::FormatVersions;

use super::Replica;
use crate::{Backend, Context, Defragmentation, HashEvent};

/// The interval between checks for files to remove or replace, in ticks.
const FILE_MAINTENANCE_INTERVAL_TICKS: u64 = 10;

impl<B: Backend, W, R> Replica<B, W, R> {
    /// The backend, which has applied all entries up to
    /// [`NodeView::applied`](crate::NodeView::applied).
    #[must_use]
    pub fn backend(&self) -> &B {
        &self.backend
    }

    /// The mutable backend. Only change what is not replicated.
    pub fn backend_mut(&mut self) -> &mut B {
        &mut self.backend
    }

    /// The active cluster version, which determines the format of commands.
    #[must_use]
    pub fn cluster_version(&self) -> u16 {
        self.format_versions().cluster
    }

    /// The active cluster version and toolkit version.
    #[must_use]
    pub fn format_versions(&self) -> FormatVersions {
        self.backend.status().versions
    }

    /// Starts a defragmentation, which frees the disk space of everything that is compacted at the
    /// entry `from`. A defragmentation in progress starts again.
    ///
    /// A snapshot needs an entry after the last one, so the caller has to cause a new entry.
    pub fn defragment(&mut self, from: Index) {
        self.defragmentation.request(from);
        // Ask for the snapshot now. At the end of the round, that would wait for the next one.
        self.maintain_files();
    }

    /// The progress of the last [defragmentation](Self::defragment).
    #[must_use]
    pub fn defragmentation(&self) -> Defragmentation {
        self.defragmentation
    }

    /// The backend, with the context for its methods.
    pub(super) fn backend_with_context(&mut self) -> (&mut B, Context<'_, B>) {
        let context = Context {
            local: &mut self.local,
            actions: &mut self.actions,
            incoming_snapshot: self.snapshot_receiver.incoming_snapshot(),
            unapplied: &self.unapplied,
        };
        (&mut self.backend, context)
    }

    pub(super) fn on_backend_result(&mut self, result: B::JobResult) {
        let (backend, mut context) = self.backend_with_context();
        match backend.on_job_result(result, &mut context) {
            Some(HashEvent::ScanPrepared(job)) => context.start_hash_scan(job),
            Some(HashEvent::ScanEnded(at, scanned)) => self.local.hashes.end_scan(at, scanned),
            Some(HashEvent::StateReplaced) => self.local.hashes.begin_hash_run(self.local.applied),
            None => {}
        }
        self.local.hashes.copied_at = self.backend.status().copied_at;
    }

    /// Advances a defragmentation, and the replacement of corrupt log segments.
    pub(super) fn maintain_files(&mut self) {
        if self.local.is_stopped {
            return;
        }

        let has_freed_space = |at| {
            let garbage_since = self.backend.report().garbage_since;
            garbage_since.is_none_or(|since| since > at)
        };
        self.defragmentation.poll(has_freed_space, &mut self.local);

        if self.local.now_ticks < self.next_file_maintenance_ticks {
            return;
        }
        self.next_file_maintenance_ticks = self.local.now_ticks + FILE_MAINTENANCE_INTERVAL_TICKS;
        self.corruption.on_backend_report(&self.backend.report());
        self.corruption
            .retry_segment_retirement(&self.local, &mut self.actions);
    }

    /// Lets the backend start its jobs.
    pub(super) fn poll_backend(&mut self) {
        if !self.local.is_stopped && self.local.raft().is_some() {
            let (backend, mut context) = self.backend_with_context();
            backend.poll(&mut context);

            let status = self.backend.status();
            self.local.hashes.copied_at = status.copied_at;
            if status.is_unusable != self.local.is_backend_unusable {
                self.local.is_backend_unusable = status.is_unusable;
                self.local.report_unusable();
            }
        }
    }
}
