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
pub(crate) struct Held {
    /// The write that the message waits for.
    pub(crate) until: JobId,
    /// The highest log entry that the message acknowledges.
    acknowledges: Option<Index>,
    pub(crate) envelope: Envelope,
}

/// The maximum number of held messages. Beyond it, the oldest is dropped, because messages may be
/// lost anyway. A disk that hangs must not fill the memory.
const HELD_MAX: usize = 4096;

/// Effects for the driver, and messages that wait for the disk.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Outbox {
    ready: VecDeque<Effect>,
    pub(crate) held: VecDeque<Held>,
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
        let state = self.pending_writes.state_job();
        let entries = acknowledges.and_then(|index| self.pending_writes.job_reaching(index));
        // Later writes include the earlier ones, so waiting for the newest is enough.
        let until = state.max(entries);

        let envelope = self.envelope(to, message);
        match until {
            Some(until) => self.outbox.hold(until, acknowledges, envelope),
            None => {
                self.outbox.push(Effect::Send(envelope));
                // Check the envelope in the queue, which avoids a copy.
                if let Some(Effect::Send(envelope)) = self.outbox.newest() {
                    invariants::check_sent(self, envelope);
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
            if let Some(envelope) = self.outbox.oldest_held(job) {
                invariants::check_sent(self, envelope);
                self.outbox.release();
            } else {
                self.outbox.keep_holding();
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
    pub(crate) fn newest(&self) -> Option<&Effect> {
        self.ready.back()
    }

    #[inline]
    pub(crate) fn pop(&mut self) -> Option<Effect> {
        self.ready.pop_front()
    }

    /// Holds a message until all writes up to `awaited_job` are complete.
    #[inline]
    pub(crate) fn hold(&mut self, until: JobId, acknowledges: Option<Index>, envelope: Envelope) {
        if self.held.len() >= HELD_MAX {
            self.held.pop_front();
        }
        self.held.push_back(Held {
            until,
            acknowledges,
            envelope,
        });
    }

    /// The oldest held message, if it only waits for writes up to `id`.
    pub(crate) fn oldest_held(&self, id: JobId) -> Option<&Envelope> {
        let oldest = self.held.front().filter(|oldest| oldest.until <= id);
        oldest.map(|oldest| &oldest.envelope)
    }

    /// Sends the oldest held message.
    pub(crate) fn release(&mut self) {
        if let Some(oldest) = self.held.pop_front() {
            self.ready.push_back(Effect::Send(oldest.envelope));
        }
    }

    /// Moves the oldest held message to the end of the queue.
    pub(crate) fn keep_holding(&mut self) {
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
            message: Message::ReadRequest {
                id: RequestId { boot, number },
            },
        }
    }

    /// The numbers of the messages that are sent when all writes up to `job` are complete.
    fn ready(outbox: &mut Outbox, job: u64) -> Vec<u64> {
        for _ in 0..outbox.held_count() {
            match outbox.oldest_held(JobId(job)) {
                Some(_) => outbox.release(),
                None => outbox.keep_holding(),
            }
        }
        let number = |effect| match effect {
            Effect::Send(Envelope {
                message: Message::ReadRequest { id },
                ..
            }) => id.number,
            other => panic!("{other:?}"),
        };
        core::iter::from_fn(|| outbox.pop()).map(number).collect()
    }

    /// A message does not wait for the messages before it, and messages that still wait keep their
    /// order.
    #[test]
    fn each_waits_for_its_own_job() {
        let mut outbox = Outbox::default();
        for (number, until) in [(1, 2), (2, 1), (3, 3), (4, 1), (5, 2)] {
            outbox.hold(JobId(until), None, envelope(number));
        }
        assert_eq!(ready(&mut outbox, 1), [2, 4]);
        assert_eq!(ready(&mut outbox, 2), [1, 5]);
        assert_eq!(ready(&mut outbox, 3), [3]);
        assert_eq!(ready(&mut outbox, 4), []);
    }
}
