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
use crate::util::queue::Dequeue;

/// The pending reads of a follower or learner, which needs a read index from the leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ForwardedReads {
    /// Reads that arrived after the last request to the leader.
    pub(crate) waiting: Vec<u64>,
    /// The reads that wait for the leader's response, the oldest first.
    pub(crate) asked: VecDeque<Asked>,
    /// Reads that wait until their index is applied.
    pub(crate) confirmed: VecDeque<Confirmed>,
}

/// A batch of reads for which this node has sent a `ReadIndex` request to the leader.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Asked {
    pub(crate) reads: Vec<u64>,
    /// The number of the first request after these reads had arrived. A response to that request,
    /// or to any later one, confirms them.
    pub(crate) number: u64,
    /// The tick at which the `ReadIndex` request was last sent.
    pub(crate) asked_at: u64,
    /// The tick at which the reads time out.
    pub(crate) until: u64,
}

/// A batch of reads that has its read index, and waits until that entry is applied.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Confirmed {
    /// The read index. Its entry always has the term of the leader that has confirmed the reads.
    at: LogId,
    pub(crate) reads: Vec<u64>,
    /// The tick at which the reads time out.
    pub(crate) until: u64,
}

impl ForwardedReads {
    /// Whether no read waits for a request to be sent, or for its index to be applied.
    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty() && self.confirmed.is_empty()
    }

    /// The number of pending reads.
    pub(crate) fn count(&self) -> usize {
        let asked: usize = self.asked.iter().map(|asked| asked.reads.len()).sum();
        let confirmed: usize = self.confirmed.iter().map(|batch| batch.reads.len()).sum();
        self.waiting.len() + asked + confirmed
    }

    pub(crate) fn push(&mut self, read: u64) {
        self.waiting.push(read);
    }

    fn take_unconfirmed(&mut self) -> Vec<u64> {
        let asked = self.asked.drain(..).flat_map(|asked| asked.reads);
        asked.chain(self.waiting.drain(..)).collect()
    }

    fn take_late(&mut self, now: u64) -> Vec<u64> {
        let mut late = Vec::new();
        while let Some(asked) = self.asked.dequeue_if(|asked| asked.until <= now) {
            late.extend(asked.reads);
        }

        // The state machine of this node may hang, or lag far behind.
        while let Some(batch) = self.confirmed.dequeue_if(|batch| batch.until <= now) {
            late.extend(batch.reads);
        }
        late
    }
}

impl Raft {
    /// Serves the reads whose index is applied, and requests a read index for new reads.
    pub(crate) fn flush_forwarded_reads(&mut self) {
        let applied = self.apply.applied;
        // While a snapshot replaces the state machine, the driver may have nothing to read from.
        let installs = self.snapshots.replaces_state();
        // After a fork, this node may have applied other entries than the leader.
        let log = &self.log;
        let is_applied = |at: LogId| {
            let own_term = log.term_at(at.index).unwrap_or(log.base().term);
            at.index <= applied && own_term >= at.term
        };

        while let Some(batch) = self
            .forwarded
            .confirmed
            .dequeue_if(|batch| is_applied(batch.at) && !installs)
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
        let until = self.read_deadline();
        let newest = self.forwarded.asked.back();
        let may_ask = newest.is_none_or(|newest| newest.until < until);
        if may_ask && !self.forwarded.waiting.is_empty() {
            let number = self.next_number();
            self.forwarded.asked.push_back(Asked {
                reads: core::mem::take(&mut self.forwarded.waiting),
                number,
                asked_at: self.now,
                until,
            });
            self.ask_for_read_index(leader, number);
        }
    }

    fn ask_for_read_index(&mut self, leader: MemberId, number: u64) {
        let id = self.request_id(number);
        self.send(leader, Message::ReadRequest { id }, None);
    }

    /// Fails expired reads, and repeats a `ReadIndex` request that may have been lost.
    pub(crate) fn on_forwarded_reads_tick(&mut self) {
        // The leader may be unable to confirm reads, without a change of the role.
        let late = self.forwarded.take_late(self.now);
        self.fail_reads(late);

        let now = self.now;
        let number = self.last_number + 1;
        // The leader may need a round of heartbeats before it can respond.
        let retry_ticks = 2 * u64::from(self.config.heartbeat_ticks);
        if let Some(asked) = self.forwarded.asked.back_mut()
            && now - asked.asked_at >= retry_ticks
            && let Some(leader) = self.leader
        {
            // The first response still counts, because it may only be slow.
            asked.asked_at = now;
            self.last_number = number;
            self.ask_for_read_index(leader, number);
        }
    }

    /// Fails all reads that no leader has confirmed. Called when the leader, the term or the role
    /// changes: the leader that was asked may never respond.
    pub(crate) fn fail_unconfirmed_reads(&mut self) {
        let reads = self.forwarded.take_unconfirmed();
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

        // A response to an earlier request has an index from before these reads.
        let is_answered = |asked: &mut Asked| asked.number <= id.number;
        while let Some(asked) = self.forwarded.asked.dequeue_if(is_answered) {
            // The leader has rejected the request. The client should not wait until the request
            // times out.
            let Some(index) = index else {
                self.fail_reads(asked.reads);
                continue;
            };

            // Commit up to the read index now, or the reads would wait for the next `AppendEntries`
            // or heartbeat. Entries after the verified index may differ from the leader's.
            self.commit_to(index.min(self.verified));
            self.forwarded.confirmed.push_back(Confirmed {
                at: LogId {
                    index,
                    term: self.term,
                },
                reads: asked.reads,
                until: asked.until,
            });
        }
    }

    /// Handles another member's `ReadIndex` request.
    pub(crate) fn on_read_index(&mut self, from: MemberId, term: Term, id: RequestId) {
        // A leader must not confirm reads for a later term: it may have been replaced there.
        let accepted = term == self.term && self.membership().contains(from);
        if accepted && self.may_skip_round(from) {
            let index = Some(self.commit);
            return self.send(from, Message::ReadResponse { id, index }, None);
        }

        let until = self.read_deadline();

        match &mut self.role {
            Role::Leader(leadership)
                if accepted && leadership.reads.count() < self.config.reads_max =>
            {
                leadership.reads.push(ReadOrigin::Remote(from, id), until);
            }
            // Reject at once, so that the member does not wait for its timeout.
            _ => self.send(from, Message::ReadResponse { id, index: None }, None),
        }
    }

    /// Whether a `ReadIndex` request of `requester` in this term confirms this node's leadership
    /// without a heartbeat round, because the two nodes are a quorum.
    fn may_skip_round(&self, asker: MemberId) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        // A later leader needs the vote of one of the two, so none was elected before the request
        // was sent. Only voters count, and this node may no longer be one.
        let is_in_term = |node| u64::from(node == asker.node || node == self.me().node);
        let are_majority = quorum::reached(self.membership(), is_in_term) == 1;
        are_majority && self.knows_commit(leadership)
    }
}
