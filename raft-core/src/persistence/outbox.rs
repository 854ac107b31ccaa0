//! The outbox: queues effects, and holds each message until the state that it reports is durable.
//!
//! A vote waits until the vote is durable, and an acknowledgement until the entries are (paper fig.
//! 2: persistent state is updated before responding). [`Raft::send`] holds such messages, and
//! [`Raft::on_persisted`] sends them.

use alloc::collections::VecDeque;

use crate::effect::Effect;
use crate::invariants;
use crate::message::{Envelope, Message, Sender};
use crate::raft::Raft;
use crate::types::{Index, JobId, MemberId};

/// An outgoing message that is held until the state that it reports is durable.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct HeldMessage {
    /// The write that the message waits for.
    pub(crate) awaited_job: JobId,
    /// The highest log entry that the message acknowledges.
    acknowledges: Option<Index>,
    pub(crate) envelope: Envelope,
}

/// The maximum number of held messages. Beyond it, the oldest is dropped, because messages may be
/// lost anyway. A disk that hangs must not fill the memory.
const HELD_MESSAGES_MAX: usize = 4096;

/// Effects for the driver, and messages that wait for the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    ready: VecDeque<Effect>,
    pub(crate) held: VecDeque<HeldMessage>,
}

impl Raft {
    /// Sends a message as soon as the current term and vote are durable. With `acknowledges`, it
    /// also waits for all entries up to that index.
    ///
    /// The requests of a leader never wait, because its term has been durable since its election.
    // Inlined, because it is faster to create the envelope in its final place than to copy it
    // there.
    #[inline(always)]
    pub(crate) fn send(&mut self, to: MemberId, message: Message, acknowledges: Option<Index>) {
        let state = self.pending_writes.hard_state_job();
        let entries =
            acknowledges.and_then(|index| self.pending_writes.job_for_entries_up_to(index));
        // Later writes include the earlier ones, so waiting for the newest is enough.
        let awaited_job = state.max(entries);

        let envelope = self.envelope(to, message);
        match awaited_job {
            Some(awaited_job) => self.outbox.hold(awaited_job, acknowledges, envelope),
            None => {
                self.outbox.push(Effect::Send(envelope));
                // Check the envelope in the queue, which avoids a copy.
                if let Some(Effect::Send(envelope)) = self.outbox.newest_effect() {
                    invariants::check_durable_before_send(self, envelope);
                }
            }
        }
    }

    #[inline(always)]
    pub(crate) fn envelope(&self, to: MemberId, message: Message) -> Envelope {
        Envelope {
            cluster: self.identity.cluster,
            from: Sender {
                member: self.me(),
                boot: self.identity.boot,
            },
            to,
            term: self.term,
            message,
        }
    }

    /// Handles the completion of all writes up to `job`: sends the messages that waited for them,
    /// and counts this node's durable vote and entries.
    pub(crate) fn on_persisted(&mut self, job: JobId) {
        // Messages may wait for different writes, so each is checked once. The others keep their
        // order.
        for _ in 0..self.outbox.held_count() {
            if let Some(envelope) = self.outbox.oldest_if_releasable(job) {
                invariants::check_durable_before_send(self, envelope);
                self.outbox.release_oldest_held();
            } else {
                self.outbox.requeue_oldest_held();
            }
        }

        self.on_snapshots_durable(job);
        // This node's own vote and its copies of the entries count only now.
        self.count_own_vote(job);
        self.advance_commit();
    }
}

impl Outbox {
    #[inline]
    pub(crate) fn push(&mut self, effect: Effect) {
        self.ready.push_back(effect);
    }

    #[inline]
    pub(crate) fn newest_effect(&self) -> Option<&Effect> {
        self.ready.back()
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Effect> {
        self.ready.pop_front()
    }

    /// Holds a message until all writes up to `awaited_job` are complete.
    #[inline]
    pub(crate) fn hold(
        &mut self,
        awaited_job: JobId,
        acknowledges: Option<Index>,
        envelope: Envelope,
    ) {
        if self.held.len() >= HELD_MESSAGES_MAX {
            self.held.pop_front();
        }
        self.held.push_back(HeldMessage {
            awaited_job,
            acknowledges,
            envelope,
        });
    }

    /// The oldest held message, if it only waits for writes up to `id`.
    pub(crate) fn oldest_if_releasable(&self, id: JobId) -> Option<&Envelope> {
        let oldest = self.held.front().filter(|oldest| oldest.awaited_job <= id);
        oldest.map(|oldest| &oldest.envelope)
    }

    /// Sends the oldest held message.
    pub(crate) fn release_oldest_held(&mut self) {
        if let Some(oldest) = self.held.pop_front() {
            self.ready.push_back(Effect::Send(oldest.envelope));
        }
    }

    /// Moves the oldest held message to the end of the queue.
    pub(crate) fn requeue_oldest_held(&mut self) {
        self.held.rotate_left(1.min(self.held.len()));
    }

    /// Drops all held messages, because the term has changed.
    pub(crate) fn drop_held(&mut self) {
        self.held.clear();
    }

    /// Drops the acknowledgements of entries from `from` on, because the log was truncated there.
    pub(crate) fn drop_acknowledgements(&mut self, from: Index) {
        self.held
            .retain(|held| held.acknowledges.is_none_or(|index| index < from));
    }

    pub(crate) fn held_count(&self) -> usize {
        self.held.len()
    }

    /// Whether the driver has taken all effects.
    pub(crate) fn is_drained(&self) -> bool {
        self.ready.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::message::{Message, RequestId, Sender};
    use crate::types::{Boot, ClusterId, Incarnation, MemberId, NodeId, Term};
    use alloc::vec::Vec;

    fn envelope(number: u64) -> Envelope {
        let member = MemberId {
            node: NodeId(1),
            incarnation: Incarnation(1),
        };
        let boot = Boot(1);
        Envelope {
            cluster: ClusterId([1; 16]),
            from: Sender { member, boot },
            to: member,
            term: Term(1),
            message: Message::ReadIndex {
                id: RequestId { boot, number },
            },
        }
    }

    /// The numbers of the messages that are sent when all writes up to `job` are complete.
    fn release_up_to(outbox: &mut Outbox, job: u64) -> Vec<u64> {
        for _ in 0..outbox.held_count() {
            match outbox.oldest_if_releasable(JobId(job)) {
                Some(_) => outbox.release_oldest_held(),
                None => outbox.requeue_oldest_held(),
            }
        }
        let number = |effect| match effect {
            Effect::Send(Envelope {
                message: Message::ReadIndex { id },
                ..
            }) => id.number,
            other => panic!("{other:?}"),
        };
        core::iter::from_fn(|| outbox.pop()).map(number).collect()
    }

    /// A message does not wait for the messages before it, and messages that still wait keep their
    /// order.
    #[test]
    fn held_message_waits_only_for_its_own_write() {
        let mut outbox = Outbox::default();
        for (number, awaited_job) in [(1, 2), (2, 1), (3, 3), (4, 1), (5, 2)] {
            outbox.hold(JobId(awaited_job), None, envelope(number));
        }
        assert_eq!(release_up_to(&mut outbox, 1), [2, 4]);
        assert_eq!(release_up_to(&mut outbox, 2), [1, 5]);
        assert_eq!(release_up_to(&mut outbox, 3), [3]);
        assert_eq!(release_up_to(&mut outbox, 4), []);
    }
}
