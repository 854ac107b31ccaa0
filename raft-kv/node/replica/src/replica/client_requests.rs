//! Admits the writes and reads of clients, or rejects them if the node cannot serve them.

use bytes::Bytes;
use raft_core::{RoleName, health, repair};
use raft_node_protocol::wire::split_command;
use raft_node_protocol::{Availability, Problem, ProblemKind};

use super::Replica;
use crate::components::reads::{fail_reads, redirect_lagging_reads};
use crate::components::writes::reject_writes;
use crate::{Backend, Freshness, NotApplied, ReadRequest, Verdict};

impl<B: Backend, W, R> Replica<B, W, R> {
    /// Whether the node accepts client requests in the next round. If not, leave them in their
    /// queue.
    ///
    /// Messages of other nodes must be passed in any case. The core limits how much they can send
    /// without a response, and a node that ignores its leader would start an election.
    #[must_use]
    pub fn accepts_requests(&self) -> bool {
        !self.has_backlog()
            // During a shutdown, take requests in order to reject them, which needs no disk.
            || self.is_shutting_down()
            // Also take requests while the backend is blocked or the disk is stalled. That may
            // last, and operators need the status to learn why.
            || self.backend.status().is_blocked
            || self.backlog.is_stalled()
    }

    pub(super) fn has_backlog(&self) -> bool {
        // Only a leader applies backpressure. Other nodes redirect clients, and should do so at
        // once.
        if self.local.role() != RoleName::Leader {
            return false;
        }

        let backend = self.backend.status();
        self.backlog.is_log_busy(&self.local)
            || (!self.unapplied.is_empty() && !backend.is_applying)
            || backend.has_write_backlog
    }

    /// Proposes the commands of clients in order, each with its waiter.
    pub fn write(&mut self, mut batch: Vec<(Bytes, W)>) {
        if let Some(reason) = self.request_rejection() {
            return reject_writes(batch, &reason, &mut self.actions);
        }
        if let Some(exclusion) = self.standing.exclusion(&self.local) {
            return reject_writes(batch, &exclusion.into(), &mut self.actions);
        }
        if self.backend.status().is_blocked {
            let reason = NotApplied::NotNow(Box::new(self.blocked_reason()));
            return reject_writes(batch, &reason, &mut self.actions);
        }
        if self.backlog.is_stalled() {
            let reason =
                NotApplied::NotNow(Box::new(ProblemKind::DiskHangs.with_text("the disk hangs")));
            return reject_writes(batch, &reason, &mut self.actions);
        }

        if let Some(reason) = self.divergence_rejection() {
            let changes = batch.extract_if(.., |(command, _)| has_operation(command));
            reject_writes(changes.collect(), &reason, &mut self.actions);
        }

        let is_rejected = |(command, _): &(Bytes, W)| self.backend.check_command(command).is_err();
        if batch.iter().any(is_rejected) {
            batch = self.reject_inapplicable_commands(batch);
        }

        self.writes
            .propose_or_reject(batch, &self.addresses, &mut self.local, &mut self.actions);
    }

    /// Why this node, as the leader, accepts no command that changes the state, if so.
    fn divergence_rejection(&self) -> Option<NotApplied> {
        let problem = |text| Box::new(ProblemKind::ReplicaDivergence.with_text(text));
        let rejection = if self.local.verdict == Some(Verdict::NoMajority) {
            NotApplied::Conflict(problem(
                "the cluster rejects writes, because its members have different data and no majority agrees",
            ))
        } else if self.divergence_check.awaits_verdict(&self.local) {
            // Let the client retry, because the others may outvote this node and go on without it.
            NotApplied::NotNow(problem(
                "the data of the leader differs from that of other members; try again soon",
            ))
        } else {
            return None;
        };

        // A follower only redirects the client.
        (self.local.role() == RoleName::Leader).then_some(rejection)
    }

    /// Why the backend is blocked, with keys hidden so that any client may see the message.
    fn blocked_reason(&self) -> Problem {
        // Fall back to a generic message if a worker thread has just ended the fault.
        let Some(mut problem) = self.backend.report().problems.into_iter().next() else {
            return Problem::other("this node could not apply entries; try again");
        };
        problem.hide_keys();
        problem
    }

    /// Rejects the commands that no node could apply, and returns the others.
    fn reject_inapplicable_commands(&mut self, batch: Vec<(Bytes, W)>) -> Vec<(Bytes, W)> {
        let mut others = Vec::new();
        for write in batch {
            match self.backend.check_command(&write.0) {
                Err(reason) => {
                    reject_writes(
                        vec![write],
                        &NotApplied::Rejected(reason),
                        &mut self.actions,
                    );
                }
                Ok(()) => others.push(write),
            }
        }
        others
    }

    /// Admits the reads of clients, each with its waiter.
    pub fn read(&mut self, batch: Vec<ReadRequest<R>>) {
        if batch.is_empty() {
            return;
        }
        if let Some(reason) = self.request_rejection() {
            return fail_reads(batch, &reason, &mut self.actions);
        }

        // Refresh the catch-up state, because the node may have caught up earlier in this round.
        self.standing.update(&self.local);
        if let Some(exclusion) = self.standing.exclusion(&self.local) {
            return fail_reads(batch, &exclusion.into(), &mut self.actions);
        }
        // A log repair takes too long to wait for, so redirect the reads to the leader.
        if self
            .local
            .raft()
            .is_some_and(|raft| repair::claim(raft).is_some())
        {
            return fail_reads(batch, &self.not_leader_error(), &mut self.actions);
        }

        let (stale, mut linearizable): (Vec<_>, Vec<_>) = batch
            .into_iter()
            .partition(|request| request.freshness == Freshness::Stale);
        match self.local_read_rejection() {
            Some(reason) => fail_reads(stale, &reason, &mut self.actions),
            None => self
                .reads
                .serve_or_queue(stale, &self.local, &mut self.actions),
        }

        if self.is_follower_unfit_for_reads() {
            redirect_lagging_reads(&mut linearizable, &mut self.actions);
        }
        self.reads.request_confirmation(
            linearizable,
            &self.addresses,
            &mut self.local,
            &mut self.actions,
        );
    }

    /// Whether this node is a follower that is known to serve reads later than the leader would.
    fn is_follower_unfit_for_reads(&self) -> bool {
        self.local.role() != RoleName::Leader
            && (self.availability() != Availability::Serving
                || self.backend.status().is_blocked
                || self.local.raft().is_some_and(health::is_disk_stalled))
    }

    /// Why the node does not serve reads from its local state now, if so. Clients then ask another
    /// node.
    pub fn local_read_rejection(&self) -> Option<NotApplied> {
        match self.availability() {
            Availability::Serving => None,
            Availability::Excluded(exclusion) => Some(exclusion.into()),
            Availability::CatchingUp => Some(match self.cluster_wait_reason() {
                Some(reason) => NotApplied::NotFormed(Box::new(reason)),
                None => NotApplied::NotNow(
                    "this node has not caught up with a leader yet; try again soon".into(),
                ),
            }),
        }
    }

    /// The error for all requests while the node is stopping or has no cluster. None otherwise.
    pub(super) fn request_rejection(&self) -> Option<NotApplied> {
        if self.local.is_stopped || self.is_shutting_down() {
            return Some(NotApplied::Stopping);
        }
        self.cluster_wait_reason()
            .map(|what| NotApplied::NotFormed(Box::new(what)))
    }
}

/// Whether a command is for the state machine. The others handle sessions, or hash the state.
fn has_operation(command: &Bytes) -> bool {
    !matches!(split_command(command), Ok((_, None)))
}
