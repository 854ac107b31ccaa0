//! Linearizable reads on a follower or learner (thesis §6.4, last paragraph).
//!
//! The node asks the leader for a read index. The read is served when this node's state machine has
//! applied everything up to there. A read that the leader does not confirm in time fails, and so do
//! all unconfirmed reads when the leader changes. Requests overlap like the leader's rounds.
//!
//! The leader needs no round of heartbeats if it is a majority together with the node that asks.
//! The request proves what a heartbeat response would: its sender was in the leader's term after
//! the reads had arrived. `spec/Reads.tla` has this rule.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::effect::{Effect, ReadId};
use crate::membership::quorum;
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::read::read_index::ReadOrigin;
use crate::role::Role;
use crate::types::{Index, LogId, MemberId, Term};
use crate::util::dequeue_if::Dequeue;

/// The pending reads of a follower or learner, which needs a read index from the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ForwardedReads {
    /// Reads that arrived after the last request to the leader.
    pub(crate) waiting: Vec<u64>,
    /// The reads that wait for the leader's response, the oldest first.
    pub(crate) requested: VecDeque<RequestedReads>,
    /// Reads that wait until their index is applied.
    pub(crate) confirmed: VecDeque<ConfirmedReads>,
}

/// A batch of reads for which this node has sent a `ReadIndex` request to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct RequestedReads {
    pub(crate) reads: Vec<u64>,
    /// The number of the first request after these reads had arrived. A response to that request,
    /// or to any later one, confirms them.
    pub(crate) request_number: u64,
    /// The tick at which the `ReadIndex` request was last sent.
    pub(crate) sent_at: u64,
    /// The tick at which the reads time out.
    pub(crate) deadline: u64,
}

/// A batch of reads that has its read index, and waits until that entry is applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ConfirmedReads {
    /// The read index. Its entry always has the term of the leader that has confirmed the reads.
    read_index: LogId,
    pub(crate) reads: Vec<u64>,
    /// The tick at which the reads time out.
    pub(crate) deadline: u64,
}

impl ForwardedReads {
    /// Whether no read waits for a request to be sent, or for its index to be applied.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.confirmed.is_empty()
    }

    /// The number of pending reads.
    pub(crate) fn count(&self) -> usize {
        let requested: usize = self
            .requested
            .iter()
            .map(|requested| requested.reads.len())
            .sum();
        let confirmed: usize = self.confirmed.iter().map(|batch| batch.reads.len()).sum();
        self.waiting.len() + requested + confirmed
    }

    pub(crate) fn push(&mut self, read: u64) {
        self.waiting.push(read);
    }

    fn take_unconfirmed(&mut self) -> Vec<u64> {
        let requested = self
            .requested
            .drain(..)
            .flat_map(|requested| requested.reads);
        requested.chain(self.waiting.drain(..)).collect()
    }

    fn take_expired(&mut self, now: u64) -> Vec<u64> {
        let mut expired = Vec::new();
        while let Some(requested) = self
            .requested
            .dequeue_if(|requested| requested.deadline <= now)
        {
            expired.extend(requested.reads);
        }

        // Expire confirmed reads too, because this node's state machine may hang or lag far behind.
        while let Some(batch) = self.confirmed.dequeue_if(|batch| batch.deadline <= now) {
            expired.extend(batch.reads);
        }
        expired
    }
}

impl Raft {
    /// Serves the reads whose index is applied, and requests a read index for new reads.
    pub(crate) fn flush_forwarded_reads(&mut self) {
        let applied = self.apply.applied;
        // Serve no reads while a snapshot is being installed, because the driver may have no state
        // to read from.
        let is_installing = self.snapshots.is_replacing_state();
        // Compare the term as well as the index: after a fork (split brain), this node may have
        // applied other entries than the leader.
        let log = &self.log;
        let is_applied = |at: LogId| {
            let own_term = log.term_at(at.index).unwrap_or(log.base().term);
            at.index <= applied && own_term >= at.term
        };

        while let Some(batch) = self
            .forwarded_reads
            .confirmed
            .dequeue_if(|batch| is_applied(batch.read_index) && !is_installing)
        {
            let boot = self.identity.boot;
            for read in batch.reads {
                let id = ReadId { boot, number: read };
                self.outbox.push(Effect::ReadReady(id));
            }
        }

        // No other node is known to be the leader. The loss of the leader has already failed the
        // unconfirmed reads.
        let Some(leader) = self.leader.filter(|&leader| leader != self.me()) else {
            return;
        };

        // Reads that arrive during a request must wait for the next one: its index may be older
        // than they are.
        let deadline = self.read_deadline();
        let newest = self.forwarded_reads.requested.back();
        let may_ask = newest.is_none_or(|newest| newest.deadline < deadline);
        if may_ask && !self.forwarded_reads.waiting.is_empty() {
            let request_number = self.next_sequence_number();
            self.forwarded_reads.requested.push_back(RequestedReads {
                reads: core::mem::take(&mut self.forwarded_reads.waiting),
                request_number,
                sent_at: self.now,
                deadline,
            });
            self.request_read_index(leader, request_number);
        }
    }

    fn request_read_index(&mut self, leader: MemberId, number: u64) {
        let id = self.request_id(number);
        self.send(leader, Message::ReadIndex { id }, None);
    }

    /// Fails expired reads, and repeats a `ReadIndex` request that may have been lost.
    pub(crate) fn on_forwarded_reads_tick(&mut self) {
        // Fail reads at their deadline, because a leader may be unable to confirm them and still
        // keep its role.
        let expired = self.forwarded_reads.take_expired(self.now);
        self.fail_reads(expired);

        let now = self.now;
        let number = self.last_sequence_number + 1;
        // Retry only after two heartbeat intervals, because the leader may need a heartbeat round
        // before it can respond.
        let retry_ticks = 2 * u64::from(self.config.heartbeat_ticks);
        if let Some(requested) = self.forwarded_reads.requested.back_mut()
            && now - requested.sent_at >= retry_ticks
            && let Some(leader) = self.leader
        {
            // Keep the batch's first request number, so that a slow response to the first request
            // still counts.
            requested.sent_at = now;
            self.last_sequence_number = number;
            self.request_read_index(leader, number);
        }
    }

    /// Fails all reads that no leader has confirmed. Called when the leader, the term or the role
    /// changes: the leader that was asked may never respond.
    pub(crate) fn fail_unconfirmed_reads(&mut self) {
        let reads = self.forwarded_reads.take_unconfirmed();
        self.fail_reads(reads);
    }

    pub(crate) fn fail_reads(&mut self, reads: Vec<u64>) {
        let boot = self.identity.boot;
        for number in reads {
            self.outbox
                .push(Effect::ReadFailed(ReadId { boot, number }));
        }
    }

    /// Handles a `ReadIndexResponse`. `index` is `None` if the sender is not the leader, or has too
    /// many reads.
    pub(crate) fn on_read_index_response(
        &mut self,
        from: MemberId,
        id: RequestId,
        index: Option<Index>,
    ) {
        // Only the leader of this term can confirm a read.
        if self.leader != Some(from) || matches!(self.role, Role::Leader(_)) {
            return;
        }

        // Confirm only the reads that arrived before the request was sent. For later reads, its
        // index is too old.
        let is_covered = |requested: &mut RequestedReads| requested.request_number <= id.number;
        while let Some(requested) = self.forwarded_reads.requested.dequeue_if(is_covered) {
            // The leader has rejected the request. The client should not wait until the request
            // times out.
            let Some(index) = index else {
                self.fail_reads(requested.reads);
                continue;
            };

            // Commit up to the read index now, or the reads would wait for the next `AppendEntries`
            // or heartbeat. Entries after the verified index may differ from the leader's.
            self.commit_to(index.min(self.verified_index));
            self.forwarded_reads.confirmed.push_back(ConfirmedReads {
                read_index: LogId {
                    index,
                    term: self.term,
                },
                reads: requested.reads,
                deadline: requested.deadline,
            });
        }
    }

    /// Handles another member's `ReadIndex` request.
    pub(crate) fn on_read_index(&mut self, from: MemberId, term: Term, id: RequestId) {
        // A leader must not confirm reads for a later term: it may have been replaced there.
        let accepted = term == self.term && self.membership().contains(from);
        if accepted && self.may_skip_heartbeat_round(from) {
            let index = Some(self.commit);
            return self.send(from, Message::ReadIndexResponse { id, index }, None);
        }

        let deadline = self.read_deadline();

        match &mut self.role {
            Role::Leader(leadership)
                if accepted && leadership.reads.count() < self.config.reads_max =>
            {
                leadership
                    .reads
                    .push(ReadOrigin::Remote(from, id), deadline);
            }
            // Reject at once, so that the member does not wait for its timeout.
            _ => self.send(from, Message::ReadIndexResponse { id, index: None }, None),
        }
    }

    /// Whether a `ReadIndex` request of `requester` in this term confirms this node's leadership
    /// without a heartbeat round, because the two nodes are a quorum.
    fn may_skip_heartbeat_round(&self, requester: MemberId) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        // A later leader needs the vote of one of the two, so none was elected before the request
        // was sent. Only voters count, and this node may no longer be one.
        let is_in_term = |node| u64::from(node == requester.node || node == self.me().node);
        let are_majority = quorum::majority_value(self.membership(), is_in_term) == 1;
        are_majority && self.has_committed_in_term(leadership)
    }
}
