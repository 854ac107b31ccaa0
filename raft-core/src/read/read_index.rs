//! Linearizable reads without log entries: ReadIndex (thesis §6.4).
//!
//! A read is served when two conditions hold. A majority has acknowledged a heartbeat that was sent
//! after the read arrived, and the state machine has applied everything that was committed then.
//! Reads that arrive during a round share the next one. The next round starts when the current one
//! ends, or else with the next tick. So on a fast network rounds are large, and on a slow one they
//! overlap.
//!
//! Every read ends. It fails if no round confirms it in time, for example because the leader cannot
//! commit its no-op. It also fails if the state machine makes no progress.

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use crate::effect::{Effect, ReadId};
use crate::membership::quorum;
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::role::{Leadership, Role};
use crate::types::{Index, MemberId, NodeId};
use crate::util::dequeue_if::Dequeue;

/// Where a read comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReadOrigin {
    /// This node's driver, with the number of the read.
    Local(u64),
    /// Another member, which only needs the read index.
    Remote(MemberId, RequestId),
}

impl ReadOrigin {
    fn local_number(self) -> Option<u64> {
        match self {
            Self::Local(number) => Some(number),
            Self::Remote(..) => None,
        }
    }
}

/// The pending ReadIndex reads of a leader.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct LeaderReads {
    /// Reads that wait for the next round, each with its deadline.
    pub(crate) waiting: Vec<(u64, ReadOrigin)>,
    /// The rounds in progress, the oldest first. At most one has started in each tick.
    pub(crate) rounds: VecDeque<ReadRound>,
    /// Reads that wait until their index is applied, in ascending order.
    pub(crate) confirmed: VecDeque<(Index, Vec<u64>)>,
    count: usize,
    pub(crate) apply_progress: ApplyProgress,
}

/// The last observed advance of the applied index, which shows whether the state machine hangs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct ApplyProgress {
    pub(crate) applied: Index,
    pub(crate) changed_at: u64,
}

/// A heartbeat round that confirms the leadership for some reads.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ReadRound {
    /// The request number of the round's heartbeats.
    pub(crate) request_number: u64,
    /// The read index: the commit index when the round started.
    read_index: Index,
    pub(crate) reads: Vec<(u64, ReadOrigin)>,
    /// The tick at which the round's reads fail, unless it is confirmed.
    pub(crate) deadline: u64,
}

impl LeaderReads {
    pub(crate) fn new(now: u64) -> Self {
        Self {
            apply_progress: ApplyProgress {
                applied: Index::ZERO,
                changed_at: now,
            },
            ..Self::default()
        }
    }

    /// The number of pending reads.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Whether no round is in progress, and no confirmed read waits to be served. Reads may still
    /// wait for their round to start.
    pub(crate) fn is_idle(&self) -> bool {
        self.rounds.is_empty() && self.confirmed.is_empty()
    }

    /// Adds a read, which fails if no round has started for it by `deadline`.
    pub(crate) fn push(&mut self, read: ReadOrigin, deadline: u64) {
        self.waiting.push((deadline, read));
        self.count += 1;
    }

    /// Whether a new round should start, whose reads would fail at `deadline`. While a round is in
    /// progress, the next one starts only in a later tick.
    pub(crate) fn wants_round(&self, deadline: u64) -> bool {
        !self.waiting.is_empty()
            && self
                .rounds
                .back()
                .is_none_or(|newest| newest.deadline < deadline)
    }

    /// Starts round `request_number` for all waiting reads. They fail if it is not confirmed by
    /// `deadline`.
    pub(crate) fn begin_round(&mut self, request_number: u64, commit: Index, deadline: u64) {
        assert!(self.wants_round(deadline), "no read round is due");
        self.rounds.push_back(ReadRound {
            request_number,
            read_index: commit,
            reads: core::mem::take(&mut self.waiting),
            deadline,
        });
    }

    /// Ends the oldest round if a majority has acknowledged round `number`, which may be a later
    /// one. Returns its read index and the remote reads, which are complete now.
    pub(crate) fn confirm_round(
        &mut self,
        number: u64,
    ) -> Option<(Index, Vec<(MemberId, RequestId)>)> {
        let round = self
            .rounds
            .dequeue_if(|round| round.request_number <= number)?;

        let mut local = Vec::new();
        let mut remote = Vec::new();
        for (_, origin) in round.reads {
            match origin {
                ReadOrigin::Local(number) => local.push(number),
                ReadOrigin::Remote(member, id) => remote.push((member, id)),
            }
        }

        // Stop counting the reads of other members, which are complete once they get the read
        // index.
        self.count -= remote.len();
        // Local reads still have to wait until this node's state machine has caught up.
        if !local.is_empty() {
            self.confirmed.push_back((round.read_index, local));
        }

        Some((round.read_index, remote))
    }

    /// Removes the next reads whose index has been applied.
    pub(crate) fn take_ready(&mut self, applied: Index) -> Option<Vec<u64>> {
        let (_, reads) = self.confirmed.dequeue_if(|(index, _)| *index <= applied)?;
        self.count -= reads.len();
        Some(reads)
    }

    /// Removes the reads that were not confirmed in time. Also removes the confirmed ones if the
    /// state machine has applied nothing for `timeout_ticks`. Returns the local reads among them.
    pub(crate) fn take_expired(
        &mut self,
        now: u64,
        applied: Index,
        timeout_ticks: u64,
    ) -> Vec<u64> {
        // Reads wait in the order of their arrival, so the late ones come first.
        let expired = self
            .waiting
            .partition_point(|(deadline, _)| *deadline <= now);
        let expired_rounds = self.rounds.partition_point(|round| round.deadline <= now);
        let rounds = self.rounds.drain(..expired_rounds);
        let unconfirmed: Vec<ReadOrigin> = rounds
            .flat_map(|round| round.reads)
            .chain(self.waiting.drain(..expired))
            .map(|(_, origin)| origin)
            .collect();
        self.count -= unconfirmed.len();

        // Expired remote reads need no response. Their members use timeouts of their own.
        let mut reads: Vec<u64> = unconfirmed
            .into_iter()
            .filter_map(ReadOrigin::local_number)
            .collect();

        // Restart the timeout whenever the state machine makes progress, so that slowness alone
        // fails no reads.
        if self.confirmed.is_empty() || applied > self.apply_progress.applied {
            self.apply_progress = ApplyProgress {
                applied,
                changed_at: now,
            };
        } else if now - self.apply_progress.changed_at >= timeout_ticks {
            let confirmed: Vec<u64> = self
                .confirmed
                .drain(..)
                .flat_map(|(_, reads)| reads)
                .collect();
            self.count -= confirmed.len();
            reads.extend(confirmed);
        }

        reads
    }

    /// Returns the numbers of all pending local reads. Members with remote reads notice the change
    /// of leader by themselves.
    pub(crate) fn into_local_reads(self) -> Vec<u64> {
        let confirmed = self.confirmed.into_iter().flat_map(|(_, reads)| reads);
        let in_rounds = self.rounds.into_iter().flat_map(|round| round.reads);
        let unconfirmed = in_rounds
            .chain(self.waiting)
            .filter_map(|(_, origin)| origin.local_number());
        confirmed.chain(unconfirmed).collect()
    }
}

impl Raft {
    /// Whether the next heartbeat should start a read round.
    pub(crate) fn wants_read_round(&self) -> bool {
        let Role::Leader(leadership) = &self.role else {
            return false;
        };

        leadership.reads.wants_round(self.read_deadline()) && self.has_committed_in_term(leadership)
    }

    /// The deadline for a read that starts to wait now: one election timeout ahead.
    pub(crate) fn read_deadline(&self) -> u64 {
        self.now + u64::from(self.config.election_timeout_ticks)
    }

    /// Whether reads wait for a round or a request that the next tick may start.
    pub(crate) fn has_reads_for_next_tick(&self) -> bool {
        match &self.role {
            Role::Leader(leadership) => !leadership.reads.waiting.is_empty(),
            _ => !self.forwarded_reads.waiting.is_empty(),
        }
    }

    /// Whether this leader has committed an entry of its own term. Only then does it know which of
    /// its entries are committed (thesis §6.4).
    pub(crate) fn has_committed_in_term(&self, leadership: &Leadership) -> bool {
        self.commit >= leadership.term_start
    }

    /// Fails the reads that would otherwise wait forever. A majority that acknowledges heartbeats
    /// may still be unable to commit, and this node's state machine may hang.
    pub(crate) fn fail_expired_reads(&mut self) {
        let now = self.now;
        let applied = self.apply.applied;
        let timeout_ticks = u64::from(self.config.election_timeout_ticks);
        let Some(leadership) = self.leadership_mut() else {
            return;
        };

        let expired = leadership.reads.take_expired(now, applied, timeout_ticks);
        self.fail_reads(expired);
    }

    /// Ends the rounds that a majority has acknowledged, and serves the reads whose index is
    /// applied.
    pub(crate) fn serve_reads(&mut self) {
        let me = self.me().node;
        let Role::Leader(leadership) = &self.role else {
            return;
        };
        // Fast path: most calls find no reads.
        if leadership.reads.is_idle() {
            return;
        }

        // The leader counts itself as having acknowledged every round.
        let round = |node: NodeId| match leadership.peers.get(&node) {
            Some(peer) => peer.acknowledged_round,
            None if node == me => u64::MAX,
            None => 0,
        };
        // Each voter's response shows that it had not elected another leader when it received the
        // heartbeat.
        let confirmed = quorum::majority_value(self.membership(), round);

        let boot = self.identity.boot;
        let applied = self.apply.applied;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        let mut remote = Vec::new();
        while let Some((index, requests)) = leadership.reads.confirm_round(confirmed) {
            remote.extend(requests.into_iter().map(|(peer, id)| (peer, id, index)));
        }

        // Leadership alone is not enough. The state must also contain everything that was committed
        // when the read arrived.
        while let Some(reads) = leadership.reads.take_ready(applied) {
            for number in reads {
                self.outbox.push(Effect::ReadReady(ReadId { boot, number }));
            }
        }

        // The other members wait for their own state machines to reach the index.
        for (peer, id, index) in remote {
            let index = Some(index);
            self.send(peer, Message::ReadIndexResponse { id, index }, None);
        }
    }
}
