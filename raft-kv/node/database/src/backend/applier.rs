//! Passes committed entries to the database, and their replies to the replica.
//!
//! ```text
//!  taken by the replica  │ in the database │ in the running batch │ for the next batch
//!                        └─────────────── the replica's queue ───────────────────────┘
//! ```
//!
//! One batch runs at a time. It takes all entries that were committed while the previous batch ran.
//! The core bounds the queue, because it limits the entries that it has handed out and that the
//! replica has not counted as applied.

use std::collections::VecDeque;
use std::task::Poll;

use raft_core::{Entries, Index, LogId};
use raft_node_machine::EntryReply;
use raft_node_replica::{Applied, Fatal};

use super::{Backoff, Context, Job, JobKind};
use crate::batch::BatchReply;
use crate::database_host;
use crate::erased_database::Failure;
use crate::files::DATABASE_DIR;
use crate::records::AppliedPosition;

/// Applies committed entries in batches, and queues their replies for the replica.
#[derive(Default)]
pub(super) struct Applier {
    /// The replies that the replica has not taken yet, each with the index of its entry.
    replies: VecDeque<(Index, Applied<EntryReply>)>,
    is_running: bool,
    /// Whether the replica waits for the reply to an entry that the database has not applied yet.
    is_replica_waiting: bool,
    /// The backoff after the last batch has failed on a full disk.
    disk_full: Option<Backoff>,
    /// The entry whose command this release does not know, with the error that will stop the node.
    unknown_command: Option<(LogId, Fatal)>,
}

impl Applier {
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    pub(super) fn is_replica_waiting(&self) -> bool {
        self.is_replica_waiting
    }

    pub(super) fn disk_full(&self) -> Option<&str> {
        self.disk_full
            .as_ref()
            .map(|backoff| backoff.cause.reason.as_str())
    }

    /// Ends the replica's wait for a reply, so that it polls for the next entry's reply again.
    pub(super) fn wake_replica(&mut self) {
        self.is_replica_waiting = false;
    }

    /// Discards queued replies and errors after the database was closed or opened, because it may
    /// now have applied other entries.
    pub(super) fn discard_results(&mut self) {
        self.replies.clear();
        self.disk_full = None;
        self.unknown_command = None;
        self.wake_replica();
    }

    /// Returns the reply to the entry `at`, or `Pending` until the database has applied it.
    /// `applied` is the last applied entry, if the database is writable.
    pub(super) fn reply(
        &mut self,
        at: LogId,
        applied: Option<LogId>,
    ) -> Poll<Result<Applied<EntryReply>, Fatal>> {
        if let Some((entry, fatal)) = &self.unknown_command
            && *entry == at
        {
            return Poll::Ready(Err(fatal.clone()));
        }
        let Some(applied) = applied.filter(|applied| at.index <= applied.index) else {
            self.is_replica_waiting = true;
            return Poll::Pending;
        };

        // `at` and `applied` are both committed, so they must belong to the same log history (paper
        // §5.4.3).
        let is_last = at.index == applied.index;
        if at.term > applied.term || (is_last && at != applied) {
            return Poll::Ready(Err(Fatal::Database(format!(
                "it has applied entry {applied}, which contradicts entry {at} of the log. The \
                 other members may run on old copies of their data directories. If they are right, \
                 move the directory `{DATABASE_DIR}` away, and start the node again. If this node \
                 is the only voter, its log has lost entries: import the database into a new cluster"
            ))));
        }

        // Drop the replies to earlier entries, which a snapshot has covered.
        while self
            .replies
            .pop_front_if(|(index, _)| *index < at.index)
            .is_some()
        {}
        let reply = self.replies.pop_front_if(|(index, _)| *index == at.index);
        Poll::Ready(Ok(reply.map_or(Applied::NoOutput, |(_, reply)| reply)))
    }

    /// Starts the next batch. `writable` is the position of the database, if it is writable.
    pub(super) fn poll(&mut self, writable: Option<AppliedPosition>, context: &mut Context<'_>) {
        let Some(position) = writable else {
            return;
        };
        let now = context.ticks();
        let is_paused = self
            .disk_full
            .as_ref()
            .is_some_and(|backoff| now < backoff.retry_at_ticks);
        if self.is_running || is_paused || self.unknown_command.is_some() {
            return;
        }

        let is_new = |entries: &&Entries| last_index_of(entries) > position.applied.index;
        let entries: Vec<Entries> = context
            .committed_entries()
            .filter(is_new)
            .cloned()
            .collect();
        if entries.is_empty() {
            // Clear the full-disk error: with no entry left to apply, the failed batch must have
            // committed after all.
            self.disk_full = None;
            return;
        }

        self.is_running = true;
        let batch = JobKind::Apply {
            cluster: context.cluster(),
            entries,
            may_check_divergence: !context.is_hashing_state(),
        };
        batch.start(context);
    }

    /// Keeps the replies of a batch. Returns the scan that the batch has prepared, if any.
    pub(super) fn on_applied(&mut self, applied: database_host::AppliedBatch) -> Option<Job> {
        let database_host::AppliedBatch {
            outcome,
            output_hashes,
            scan,
            ..
        } = applied;
        self.is_running = false;
        self.disk_full = None;
        let replies = outcome.replies.into_iter().zip(output_hashes);
        for (BatchReply { index, reply, .. }, hash) in replies {
            let applied = Applied::Output {
                output: reply,
                hash,
            };
            self.replies.push_back((index, applied));
        }
        self.wake_replica();

        let at = outcome.current_entry;
        self.unknown_command =
            (outcome.unknown_command).map(|error| (at, Fatal::Apply { at, error }));

        scan.map(|scan| Job(JobKind::HashContent(scan)))
    }

    pub(super) fn on_not_applied(&mut self, disk_full: Option<Failure>, context: &Context<'_>) {
        self.is_running = false;
        self.disk_full = disk_full.map(|cause| Backoff {
            cause,
            retry_at_ticks: context.ticks() + context.election_timeouts_to_ticks(1) / 2,
        });
        self.wake_replica();
    }
}

fn last_index_of(entries: &Entries) -> Index {
    entries.last().expect("a task has entries").id.index
}
