//! The survey after a restart: a node asks the other voters what it may have forgotten.
//!
//! A disk can be rolled back to an old copy, and a corrupted last write looks like a torn one. The
//! node cannot notice either. But each promise that it has made has a witness:
//!
//! - If it has voted, the candidate has stored that term.
//! - If it has helped to commit an entry, another voter has that entry.
//! - If its acknowledgement may still commit an entry, the leader has that entry.
//!
//! So the node promises nothing until all other voters have responded. Then it votes as if it had
//! the best of their logs, and had voted in the latest of their terms. Both waits are limited by
//! [`Config::survey_timeout_ticks`](crate::Config::survey_timeout_ticks). The idea is that of the
//! recovery protocol in Liskov and Cowling, *Viewstamped Replication Revisited*, §4.3.
//!
//! A voter that has long been dead would delay each restart by that timeout. So the driver may
//! [report](Raft::report_silences) how long the responding voters have missed it already.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/persistence/recover.rs::recover_from_summary` calls `begin_survey`.
//! - `raft-core/src/step.rs::on_tick` calls `on_survey_tick`, which repeats the requests and checks
//!   the timeouts. `raft-core/src/raft.rs::ticks_until_deadline` wakes the driver for that.
//! - `raft-core/src/step.rs::dispatch` calls `on_survey_request`, and
//!   `raft-core/src/step.rs::on_response` calls `on_survey_response`.
//! - `raft-core/src/step.rs::on_envelope` and `raft-core/src/raft.rs::report_silences` record which
//!   voters are silent.
//! - `raft-core/src/election/voter.rs::check_up_to_date` calls `Survey::allows_vote_for`, and
//!   `raft-core/src/election/voter.rs::check_vote` calls `Survey::may_have_voted_in`. Both can
//!   reject a vote.
//! - `raft-core/src/step.rs::accept_leader` follows no leader while
//!   `Survey::is_awaiting_responses`.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::effect::{Effect, Event};
use crate::message::{LogReport, Message, RequestId};
use crate::raft::Raft;
use crate::role::Role;
use crate::types::{LogId, MemberId, NodeId, Term};

/// The survey after a restart: its phase, and the terms and logs that the other voters have
/// reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Survey {
    phase: Phase,
    /// The highest term in which this node may have cast a vote that it has forgotten.
    term: Term,
    /// The last entry of the most up-to-date reported log. That log may be lost with its node, so
    /// it counts only until the survey is over.
    best: LogId,
    /// The newest entry that a voter has reported as committed. Every rightful leader has it, so no
    /// timeout applies.
    committed: LogId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum Phase {
    /// The node waits for the voters' responses, and does not vote, lead or follow a leader.
    Asking(Round),
    /// The node has lacked the most up-to-date reported log since this tick.
    CatchingUp { since: u64 },
    #[default]
    Over,
}

/// One round of the survey, in which each other voter receives a request.
///
/// There are two rounds, because the responses are not simultaneous. A leader can commit an entry
/// on voters that have responded already, and lose its own unsynced copy in a crash before it
/// responds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct Round {
    /// The request number of this round, which the responses echo.
    number: u64,
    is_last: bool,
    answered: BTreeSet<NodeId>,
    /// The tick at which the round's requests are sent again.
    repeat_at: u64,
    silence: Silence,
}

/// How long the voters that do not respond have been silent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct Silence {
    /// The tick at which this node first heard from any node. Silence before that may be a network
    /// that starts late.
    since: Option<u64>,
    /// The voters that this node has heard from since its start.
    heard: BTreeSet<MemberId>,
    /// For each responder: the voters that it has last reported as silent for the survey timeout.
    overdue: BTreeMap<NodeId, Vec<MemberId>>,
}

impl Survey {
    #[inline]
    pub(crate) fn is_asking(&self) -> bool {
        matches!(self.phase, Phase::Asking(_))
    }

    /// Whether the survey allows a vote for a candidate whose log ends at `last`. The candidate may
    /// be this node.
    pub(crate) fn accepts(&self, last: LogId) -> bool {
        match self.phase {
            Phase::Asking(_) => false,
            Phase::CatchingUp { .. } => last >= self.best,
            Phase::Over => last >= self.committed,
        }
    }

    /// Whether this node may have cast a vote in `term` that its disk has forgotten.
    pub(crate) fn may_have_voted_in(&self, term: Term) -> bool {
        term <= self.term
    }

    /// Forgets the logs that the voters have reported, so that they no longer restrict votes.
    pub(crate) fn forget_reported_logs(&mut self) {
        self.best = LogId::ZERO;
        self.committed = LogId::ZERO;
    }

    /// The tick at which the survey's requests are repeated, if a round is in progress.
    pub(crate) fn repeat_at(&self) -> Option<u64> {
        match &self.phase {
            Phase::Asking(round) => Some(round.repeat_at),
            Phase::CatchingUp { .. } | Phase::Over => None,
        }
    }
}

#[cfg(feature = "test-hooks")]
impl Survey {
    /// Restarts the timeouts at `now`, and forgets the results that no longer decide anything.
    pub(crate) fn canonicalize(&mut self, now: u64, current_term: Term) {
        match &mut self.phase {
            Phase::Asking(round) => {
                round.repeat_at = now;
                round.silence = Silence::default();
            }
            Phase::CatchingUp { since } => *since = now,
            Phase::Over => self.best = LogId::ZERO,
        }

        // A node votes only in its current term.
        if self.term < current_term {
            self.term = Term::ZERO;
        }
    }

    /// The request number of the round in progress.
    pub(crate) fn round_number_mut(&mut self) -> Option<&mut u64> {
        match &mut self.phase {
            Phase::Asking(round) => Some(&mut round.number),
            Phase::CatchingUp { .. } | Phase::Over => None,
        }
    }

    /// The voters that have responded in the round in progress.
    pub(crate) fn responders_mut(&mut self) -> Option<&mut BTreeSet<NodeId>> {
        match &mut self.phase {
            Phase::Asking(round) => Some(&mut round.answered),
            Phase::CatchingUp { .. } | Phase::Over => None,
        }
    }
}

impl Raft {
    /// The voters that have not responded to the [survey](crate#rollbacks) after this node's
    /// restart. While there are any, the node neither votes nor follows a leader.
    #[must_use]
    pub fn awaited_voters(&self) -> Vec<MemberId> {
        let Phase::Asking(round) = &self.survey.phase else {
            return Vec::new();
        };

        let is_silent = |voter: &MemberId| !round.answered.contains(&voter.node);
        self.other_voters().filter(is_silent).collect()
    }

    pub(crate) fn begin_survey(&mut self) {
        if self.config.survey_ticks() == 0 || self.other_voters().next().is_none() {
            return;
        }

        // A rolled-back disk repeats a boot number. Random request numbers keep responses to the
        // forgotten boot from counting.
        self.last_number = u64::from(self.rng.below(u32::MAX)) << 16;

        self.survey.phase = Phase::Asking(Round {
            number: self.next_number(),
            is_last: false,
            answered: BTreeSet::new(),
            repeat_at: self.now,
            silence: Silence::default(),
        });
        self.send_survey_requests();
    }

    fn send_survey_requests(&mut self) {
        let Phase::Asking(round) = &mut self.survey.phase else {
            return;
        };

        // Right after a start, requests are lost because the connections are not open yet.
        let pause = (self.now / 2).clamp(1, self.config.heartbeat_ticks.into());
        round.repeat_at = self.now + pause;

        let number = round.number;
        let id = self.request_id(number);
        // Voters that have responded are asked too, so that their reports are recent at a timeout.
        self.ask_voters(&Message::SurveyRequest { id });
    }

    /// Records that a message from `from` has arrived. The first one shows that the network works,
    /// and starts the survey timeout.
    #[inline]
    pub(crate) fn record_survey_contact(&mut self, from: MemberId) {
        if let Phase::Asking(round) = &mut self.survey.phase {
            round.silence.since.get_or_insert(self.now);
            if self.memberships.current().is_voter(from) {
                round.silence.heard.insert(from);
            }
        }
    }

    /// Records which voters `responder` has missed for the whole survey timeout.
    pub(crate) fn record_survey_silences(
        &mut self,
        responder: NodeId,
        silences: &[(MemberId, u64)],
    ) {
        if let Phase::Asking(round) = &mut self.survey.phase {
            let overdue = silences
                .iter()
                .filter(|&&(_, ticks)| ticks >= self.config.survey_ticks())
                .map(|&(voter, _)| voter);
            round.silence.overdue.insert(responder, overdue.collect());
        }
    }

    /// Whether to give up on the voters that have not responded.
    fn has_round_timed_out(&self, round: &Round) -> bool {
        let Some(since) = round.silence.since else {
            return false;
        };
        let waited = self.now - since;
        if waited >= self.config.survey_ticks() {
            return true;
        }

        // A voter that is cut off from the responders may still reach this node.
        if waited < u64::from(self.config.election_timeout_ticks) || round.answered.is_empty() {
            return false;
        }

        // A responder that has reported nothing counts as having just heard the voter.
        let has_missed = |responder: &NodeId, voter: &MemberId| {
            let overdue = round.silence.overdue.get(responder);
            overdue.is_some_and(|overdue| overdue.contains(voter))
        };
        self.awaited_voters().iter().all(|voter| {
            let mut responders = round.answered.iter();
            !round.silence.heard.contains(voter)
                && responders.all(|responder| has_missed(responder, voter))
        })
    }

    pub(crate) fn on_survey_request(&mut self, from: MemberId, id: RequestId) {
        let mut report = Box::<LogReport>::default();
        // A node that has never known the sender may be an old copy, whose log must not restrict
        // the sender's votes.
        if self.may_know_as_member(from.node) || self.membership().removed().contains(&from.node) {
            report.last = self.log.last();
            report.committed = self.last_committed();
            report.leader = self.leader_node();
        }

        if let Role::Leader(leadership) = &mut self.role
            && let Some(peer) = leadership.peers.get(&from.node)
            && peer.member == from
        {
            report.acknowledged = peer.match_index.min(report.committed.index);
            // The peer has ignored the heartbeats so far, and should not wait for the next one.
            leadership.heartbeat_at = self.now;
        }

        self.send(from, Message::SurveyResponse { id, report }, None);
    }

    /// Handles a voter's response to the survey. This node has entered the voter's term, if that
    /// was later.
    pub(crate) fn on_survey_response(&mut self, from: MemberId, id: RequestId, report: LogReport) {
        let Phase::Asking(round) = &mut self.survey.phase else {
            return;
        };
        if id.number != round.number {
            return;
        }

        round.answered.insert(from.node);
        self.survey.term = self.term;
        // This node can never catch up with another history.
        if !self.contradicts_committed(report.committed) && !self.is_opponent(from.node) {
            self.note_report(report);
        }
        self.continue_survey();
    }

    fn note_report(&mut self, report: LogReport) {
        self.survey.best = self.survey.best.max(report.last);
        self.survey.committed = self.survey.committed.max(report.committed);

        // No leader truncates a committed entry, so this proves that the disk has forgotten it.
        if report.acknowledged > self.log.last().index {
            self.claim_forgotten(report.committed);
        }
    }

    /// Ends the round if all voters have responded.
    fn continue_survey(&mut self) {
        if !self.awaited_voters().is_empty() {
            return;
        }

        let number = self.next_number();
        match &mut self.survey.phase {
            Phase::Asking(round) if !round.is_last => {
                round.number = number;
                round.is_last = true;
                round.answered.clear();
                self.send_survey_requests();
            }
            _ => self.enter_survey_phase(Phase::CatchingUp { since: self.now }),
        }
    }

    pub(crate) fn on_survey_tick(&mut self) {
        match self.survey.phase {
            Phase::Over => {}
            Phase::Asking(ref round) if self.has_round_timed_out(round) => {
                for member in self.awaited_voters() {
                    self.outbox
                        .push(Effect::Event(Event::VoterSilent { member }));
                }
                self.enter_survey_phase(Phase::CatchingUp { since: self.now });
            }
            Phase::Asking(Round { repeat_at, .. }) => {
                if self.now >= repeat_at {
                    self.send_survey_requests();
                }
            }
            Phase::CatchingUp { since } => {
                let last = self.survey.best;
                // A leader may need any time to send what is missing.
                let leaderless_ticks = self.now - since.max(self.election_timer.leader_heard_at);

                if self.log.last() >= last {
                    self.survey.phase = Phase::Over;
                } else if leaderless_ticks >= self.config.survey_ticks() {
                    self.outbox
                        .push(Effect::Event(Event::BestLogAbandoned { last }));
                    self.enter_survey_phase(Phase::Over);
                }
            }
        }
    }

    fn enter_survey_phase(&mut self, phase: Phase) {
        self.survey.phase = phase;
        // The last phase may have held up an election, which should not wait for another timeout.
        if matches!(self.role, Role::PreCandidate(_)) {
            self.campaign_soon(0, None);
        }
    }
}
