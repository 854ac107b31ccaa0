//! Pings between members, which show which members each voter can reach. The results are used for
//! [`standby`](super::standby) replacement, for leadership transfers, and for the survey after a
//! restart.
//!
//! In Raft, followers talk only to the leader. So each voter pings the other voters, and the
//! learners that may replace one. A pong says how long each of these members has been silent for
//! the pong's sender. The leader therefore knows what the other voters see, and neither a new
//! leader nor a restarted node has to start counting again.

use std::collections::BTreeMap;
use std::time::Duration;

use raft_core::{Incarnation, Index, MemberId, Membership, NodeId};

use super::addresses::Addresses;
use super::strangers::listens_to;
use super::{LocalNode, Outbox};
use crate::ticks::{millis, ticks_in};
use crate::wire::{PeerMessage, PingMessage};

/// The reachability of the other members, as this node has learned it from pings.
#[derive(Debug, Default)]
pub(crate) struct Pings {
    /// The time since the start, without the time in which the process was suspended. A node that
    /// could not receive must not count its peers as silent.
    pub(crate) awake_ms: u64,
    next_at_ms: u64,
    contacts: BTreeMap<MemberId, Contact>,
    /// The last index of the log at the previous ping.
    last_index: Option<Index>,
    /// When this node last received entries or a chunk of a snapshot.
    progress_at_ms: Option<u64>,
}

/// A member that this node pings.
#[derive(Debug, Default)]
struct Contact {
    /// When the member last responded, or when this node began to ping it.
    answered_at_ms: u64,
    /// The send time of the newest ping that the member has responded to. Unlike `awake_ms`, this
    /// time includes suspensions.
    asked_at_ms: Option<u64>,
    /// The silences in the member's newest pong, as `(node, incarnation, silent_ms)`.
    silences: Vec<(u64, u64, u64)>,
}

impl Pings {
    /// Records that this node has received entries or snapshot data, so its repair makes progress.
    pub(crate) fn note_progress(&mut self) {
        self.progress_at_ms = Some(self.awake_ms);
    }

    /// How long `member` has not responded to pings. `None` if this node does not ping it.
    pub(crate) fn silent_ms(&self, member: MemberId) -> Option<u64> {
        Some(self.awake_ms - self.contacts.get(&member)?.answered_at_ms)
    }

    /// Advances the clock, and returns whether the next pings are due.
    pub(crate) fn tick(&mut self, elapsed_ticks: u32, local: &LocalNode) -> bool {
        // Cap the time at twice the longest sleep. A sleep always ends slightly late, so only a
        // longer gap is a suspension.
        self.awake_ms += millis(elapsed_ticks.min(2 * local.sleep_ticks_max()).into());

        let is_due = self.awake_ms >= self.next_at_ms;
        if is_due {
            self.next_at_ms = self.awake_ms + ping_interval_ms(local);
        }
        is_due
    }

    /// Pings `members`, and forgets all other members. `last_index` is the last index of the log.
    pub(crate) fn send(
        &mut self,
        members: &[MemberId],
        last_index: Index,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        if (self.last_index.replace(last_index)).is_some_and(|before| before < last_index) {
            self.note_progress();
        }

        self.contacts.retain(|member, _| members.contains(member));

        for &member in members {
            self.contacts.entry(member).or_insert(Contact {
                answered_at_ms: self.awake_ms,
                ..Contact::default()
            });

            let boot = local.identity.boot.0;
            let sent_ms = millis(local.ticks);
            let message = PingMessage::Ping { boot, sent_ms };
            out.send(member.node, PeerMessage::Ping(message));
        }
    }

    /// Handles a ping or a pong. `from` is the node that the connection's handshake named.
    pub(crate) fn receive(
        &mut self,
        from: MemberId,
        message: PingMessage,
        addresses: &Addresses,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        match message {
            PingMessage::Ping { boot, sent_ms } => {
                self.answer_ping(from, boot, sent_ms, addresses, local, out);
            }
            PingMessage::Pong {
                boot,
                sent_ms,
                silences,
            } => {
                // Ignore a pong from another incarnation: a node with a new data directory does not
                // speak for the member with its id.
                let Some(contact) = self.contacts.get_mut(&from) else {
                    return;
                };
                contact.answered_at_ms = self.awake_ms;

                // A delayed pong shows that the member is alive, but its silences are outdated.
                if boot == local.identity.boot.0
                    && contact.asked_at_ms.is_none_or(|at_ms| sent_ms > at_ms)
                {
                    contact.asked_at_ms = Some(sent_ms.min(millis(local.ticks)));
                    contact.silences = silences;
                }
            }
        }
    }

    fn answer_ping(
        &self,
        from: MemberId,
        boot: u64,
        sent_ms: u64,
        addresses: &Addresses,
        local: &LocalNode,
        out: &mut impl Outbox,
    ) {
        let Some(raft) = local.raft() else {
            return;
        };

        // A corrupt node whose repair makes no progress is as useless as a dead one, so it sends no
        // pong.
        let is_recent = |at_ms| self.awake_ms - at_ms < silent_after_ms(local);
        let is_stuck = raft.claim().is_some() && !self.progress_at_ms.is_some_and(is_recent);
        if is_stuck || local.stopped || !listens_to(from.node, addresses, local) {
            return;
        }

        let silences = self.contacts.iter().map(|(member, contact)| {
            // Count silence from the next ping, because no response was expected before then.
            let expected_at_ms = contact.answered_at_ms + ping_interval_ms(local);
            let silent_ms = self.awake_ms.saturating_sub(expected_at_ms);
            (member.node.0, member.incarnation.0, silent_ms)
        });
        let message = PingMessage::Pong {
            boot,
            sent_ms,
            silences: silences.collect(),
        };
        out.send(from.node, PeerMessage::Ping(message));
    }

    /// Tells the core how long the other members have been silent for `reporter`.
    pub(crate) fn report_silences(&self, reporter: MemberId, local: &mut LocalNode) {
        let Some(contact) = self.contacts.get(&reporter) else {
            return;
        };

        let mut silences = Vec::new();
        for &(node, incarnation, silent_ms) in &contact.silences {
            let member = MemberId {
                node: NodeId(node),
                incarnation: Incarnation(incarnation),
            };
            silences.push((member, ticks_in(Duration::from_millis(silent_ms))));
        }

        if let Some(core) = local.raft_mut() {
            core.report_silences(reporter, &silences);
        }
    }

    /// Whether `member` has responded to a recent ping.
    pub(crate) fn answers(&self, member: MemberId, local: &LocalNode) -> bool {
        let contact = self.contacts.get(&member);
        let asked_at_ms = contact.and_then(|contact| contact.asked_at_ms);
        asked_at_ms.is_some_and(|at_ms| millis(local.ticks) - at_ms < silent_after_ms(local))
    }

    /// How long `member` has been silent in milliseconds, as seen by each responsive voter and by
    /// this node.
    pub(crate) fn silences_of(
        &self,
        member: MemberId,
        membership: &Membership,
        local: &LocalNode,
    ) -> impl Iterator<Item = u64> {
        let contacts = self.contacts.iter();
        let voters = contacts
            .filter(|(voter, _)| membership.is_voter(**voter) && self.answers(**voter, local));
        let id = (member.node.0, member.incarnation.0);
        let reported = voters.filter_map(move |(_, contact)| {
            let mut silences = contact.silences.iter();
            let found = silences.find(|(node, incarnation, _)| (*node, *incarnation) == id);
            found.map(|(.., silent_ms)| *silent_ms)
        });
        reported.chain(self.silent_ms(member))
    }
}

/// The time without a pong after which a member counts as silent. It spans four pings.
pub(crate) fn silent_after_ms(local: &LocalNode) -> u64 {
    2 * millis(local.timeouts(1))
}

fn ping_interval_ms(local: &LocalNode) -> u64 {
    silent_after_ms(local) / 4
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::{Actions, TIMEOUT, damaged_node, member, node, summary, voters};

    #[test]
    fn a_suspension_does_not_count_as_silence() {
        let local = node(1);
        let mut pings = Pings::default();
        pings.send(&[member(2)], Index(1), &local, &mut Actions::new());

        pings.tick(100 * TIMEOUT, &local);
        assert_eq!(pings.silent_ms(member(2)), Some(100));
        assert_eq!(pings.silent_ms(member(3)), None);
    }

    #[test]
    fn an_answer_to_an_earlier_boot_shows_life_but_has_no_content() {
        let local = node(1);
        let membership = voters(&[1, 2, 3]);
        let mut pings = Pings::default();
        let mut out = Actions::new();
        pings.send(&[member(2)], Index(1), &local, &mut out);
        pings.tick(5, &local);

        let mut answer = |boot| {
            let pong = PingMessage::Pong {
                boot,
                sent_ms: 0,
                silences: vec![(3, 3, 700)],
            };
            pings.receive(member(2), pong, &Addresses::default(), &local, &mut out);
            assert_eq!(pings.silent_ms(member(2)), Some(0));
            pings.silences_of(member(3), &membership, &local).next()
        };
        assert_eq!(answer(0), None);
        assert_eq!(answer(1), Some(700));
    }

    #[test]
    fn a_damaged_node_answers_only_while_its_repair_makes_progress() {
        let local = damaged_node(raft_core::LogId::new(5, 2));
        let mut pings = Pings::default();
        let mut out = Actions::new();

        pings.answer_ping(member(2), 1, 0, &Addresses::default(), &local, &mut out);
        assert!(out.is_empty());

        pings.note_progress();
        pings.answer_ping(member(2), 1, 0, &Addresses::default(), &local, &mut out);
        assert_eq!(summary(&mut out), ["send to 2"]);
    }
}
