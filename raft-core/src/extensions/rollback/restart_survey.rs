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
//! the best of their logs, and had voted in the latest of their terms. Both waits are limited: see
//! [`Config::survey_timeout_ticks`](crate::Config::survey_timeout_ticks). The idea is that of the
//! recovery protocol in Liskov and Cowling, *Viewstamped Replication Revisited*, §4.3.
//!
//! The node asks twice, because the voters do not respond simultaneously. A leader can commit an
//! entry on voters that have already responded, and lose its own unsynced copy in a crash before it
//! responds. Only the second round finds that entry.
//!
//! A voter that has long been dead would delay each restart by that timeout. So the driver may
//! [report](crate::repair::report_silences) how long the responding voters have missed it already.
//!
//! # Where it enters the protocol
//!
//! - `raft-core/src/persistence/recover.rs::recover_from_summary` calls `begin_survey`.
//! - `raft-core/src/step.rs::on_tick` calls `on_survey_tick`, which repeats the requests and checks
//!   the timeouts. `raft-core/src/raft.rs::ticks_until_deadline` wakes the driver for that.
//! - `raft-core/src/step.rs::dispatch` calls `on_survey_request`, and
//!   `raft-core/src/step.rs::on_response` calls `on_survey_response`.
//! - `raft-core/src/step.rs::on_envelope` and `raft-core/src/repair.rs::report_silences` record
//!   which voters are silent.
//! - `raft-core/src/election/voter.rs::check_up_to_date` calls `Survey::allows_vote_for`, and
//!   `raft-core/src/election/voter.rs::check_vote` calls `Survey::may_have_voted_in`. Both can
//!   reject a vote.
//! - `raft-core/src/election/candidate.rs::count_votes` and
//!   `raft-core/src/election/transfer.rs::on_timeout_now` apply the first check to this node's own
//!   log, so the survey can also keep the node from campaigning.
//! - `raft-core/src/step.rs::accept_leader` follows no leader while
//!   `Survey::is_awaiting_responses`.

use alloc::boxed::Box;
use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use crate::effect::{Effect, Event};
use crate::message::{LogReport, Message, RequestId};
use crate::raft::Raft;
use crate::repair;
use crate::role::Role;
use crate::types::{LogId, MemberId, NodeId, Term};

/// The voter with the most up-to-date log gets at least this many election timeouts to be elected,
/// however short the survey timeout is. Its own timer alone can take two.
const BEST_LOG_ELECTION_TIMEOUTS_MIN: u64 = 5;

/// The survey after a restart: its phase, and the terms and logs that the other voters have
/// reported.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Survey {
    phase: SurveyPhase,
    /// The highest term in which this node may have cast a vote that it has forgotten.
    may_have_voted_up_to: Term,
    /// The last entry of the most up-to-date reported log. That log may be lost with its node, so
    /// it counts only until the survey is over.
    best_last_entry: LogId,
    /// The newest entry that a voter has reported as committed. Every rightful leader has it, so no
    /// timeout applies.
    committed: LogId,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
enum SurveyPhase {
    /// The node waits for the voters' responses, and does not vote, lead or follow a leader.
    AwaitingResponses(SurveyRound),
    /// The node has lacked the most up-to-date reported log since this tick.
    CatchingUp { since: u64 },
    #[default]
    Finished,
}

/// One round of the survey, in which each other voter receives a request.
///
/// There are two rounds, because the responses are not simultaneous. A leader can commit an entry
/// on voters that have responded already, and lose its own unsynced copy in a crash before it
/// responds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct SurveyRound {
    /// The request number of this round, which the responses echo.
    request_number: u64,
    is_final_round: bool,
    responders: BTreeSet<NodeId>,
    /// The tick at which the round's requests are sent again.
    resend_requests_at: u64,
    silence: VoterSilence,
}

/// How long the voters that do not respond have been silent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct VoterSilence {
    /// The tick at which this node first heard from any node. Silence before that may be a network
    /// that starts late.
    first_contact_at: Option<u64>,
    /// The voters that this node has heard from since its start.
    heard_from: BTreeSet<MemberId>,
    /// For each responder: the voters that it has last reported as silent for the survey timeout.
    overdue_by_responder: BTreeMap<NodeId, Vec<MemberId>>,
}

impl Survey {
    #[inline]
    pub(crate) fn is_awaiting_responses(&self) -> bool {
        matches!(self.phase, SurveyPhase::AwaitingResponses(_))
    }

    /// Whether the survey allows a vote for a candidate whose log ends at `last`. The candidate may
    /// be this node.
    pub(crate) fn allows_vote_for(&self, last: LogId) -> bool {
        match self.phase {
            SurveyPhase::AwaitingResponses(_) => false,
            SurveyPhase::CatchingUp { .. } => last >= self.best_last_entry,
            SurveyPhase::Finished => last >= self.committed,
        }
    }

    /// Whether this node may have cast a vote in `term` that its disk has forgotten.
    pub(crate) fn may_have_voted_in(&self, term: Term) -> bool {
        term <= self.may_have_voted_up_to
    }

    /// Forgets the logs that the voters have reported, so that they no longer restrict votes.
    pub(crate) fn forget_reported_logs(&mut self) {
        self.best_last_entry = LogId::ZERO;
        self.committed = LogId::ZERO;
    }

    /// The tick at which the survey's requests are repeated, if a round is in progress.
    pub(crate) fn resend_requests_at(&self) -> Option<u64> {
        match &self.phase {
            SurveyPhase::AwaitingResponses(round) => Some(round.resend_requests_at),
            SurveyPhase::CatchingUp { .. } | SurveyPhase::Finished => None,
        }
    }
}

#[cfg(feature = "test-hooks")]
impl Survey {
    /// Restarts the timeouts at `now`, and forgets the results that no longer decide anything.
    pub(crate) fn canonicalize(&mut self, now: u64, current_term: Term) {
        match &mut self.phase {
            SurveyPhase::AwaitingResponses(round) => {
                round.resend_requests_at = now;
                round.silence = VoterSilence::default();
            }
            SurveyPhase::CatchingUp { since } => *since = now,
            SurveyPhase::Finished => self.best_last_entry = LogId::ZERO,
        }

        // Forget a possible vote in an earlier term, because a node votes only in its current term.
        if self.may_have_voted_up_to < current_term {
            self.may_have_voted_up_to = Term::ZERO;
        }
    }

    /// The request number of the round in progress.
    pub(crate) fn round_number_mut(&mut self) -> Option<&mut u64> {
        match &mut self.phase {
            SurveyPhase::AwaitingResponses(round) => Some(&mut round.request_number),
            SurveyPhase::CatchingUp { .. } | SurveyPhase::Finished => None,
        }
    }

    /// The voters that have responded in the round in progress.
    pub(crate) fn responders_mut(&mut self) -> Option<&mut BTreeSet<NodeId>> {
        match &mut self.phase {
            SurveyPhase::AwaitingResponses(round) => Some(&mut round.responders),
            SurveyPhase::CatchingUp { .. } | SurveyPhase::Finished => None,
        }
    }
}

/// The voters that have not responded to the [survey](crate#rollbacks) after this node's
/// restart. While there are any, the node neither votes nor follows a leader.
#[must_use]
pub fn awaited_voters(raft: &Raft) -> Vec<MemberId> {
    let SurveyPhase::AwaitingResponses(round) = &raft.survey.phase else {
        return Vec::new();
    };

    let is_silent = |voter: &MemberId| !round.responders.contains(&voter.node);
    raft.other_voters().filter(is_silent).collect()
}

impl Raft {
    pub(crate) fn begin_survey(&mut self) {
        if self.config.effective_survey_timeout_ticks() == 0 || self.other_voters().next().is_none()
        {
            return;
        }

        // A rolled-back disk repeats a boot number. Random request numbers keep responses to the
        // forgotten boot from counting.
        self.last_sequence_number = u64::from(self.rng.below(u32::MAX)) << 16;

        self.survey.phase = SurveyPhase::AwaitingResponses(SurveyRound {
            request_number: self.next_sequence_number(),
            is_final_round: false,
            responders: BTreeSet::new(),
            resend_requests_at: self.now,
            silence: VoterSilence::default(),
        });
        self.send_survey_requests();
    }

    fn send_survey_requests(&mut self) {
        let SurveyPhase::AwaitingResponses(round) = &mut self.survey.phase else {
            return;
        };

        // Retry sooner right after a start, when requests are lost because the connections are not
        // open yet.
        let pause = (self.now / 2).clamp(1, self.config.heartbeat_ticks.into());
        round.resend_requests_at = self.now + pause;

        let number = round.request_number;
        let id = self.request_id(number);
        // Voters that have responded are asked too, so that their reports are recent at a timeout.
        self.send_to_voters(&Message::SurveyRequest { id });
    }

    /// Records that a message from `from` has arrived. The first one shows that the network works,
    /// and starts the survey timeout.
    #[inline]
    pub(crate) fn record_survey_contact(&mut self, from: MemberId) {
        if let SurveyPhase::AwaitingResponses(round) = &mut self.survey.phase {
            round.silence.first_contact_at.get_or_insert(self.now);
            if self.memberships.current().is_voter(from) {
                round.silence.heard_from.insert(from);
            }
        }
    }

    /// Records which voters `responder` has missed for the whole survey timeout.
    pub(crate) fn record_survey_silences(
        &mut self,
        responder: NodeId,
        silences: &[(MemberId, u64)],
    ) {
        if let SurveyPhase::AwaitingResponses(round) = &mut self.survey.phase {
            let overdue = silences
                .iter()
                .filter(|&&(_, ticks)| ticks >= self.config.effective_survey_timeout_ticks())
                .map(|&(voter, _)| voter);
            round
                .silence
                .overdue_by_responder
                .insert(responder, overdue.collect());
        }
    }

    /// Whether to give up on the voters that have not responded.
    fn has_round_timed_out(&self, round: &SurveyRound) -> bool {
        let Some(since) = round.silence.first_contact_at else {
            return false;
        };
        let waited = self.now - since;
        if waited >= self.config.effective_survey_timeout_ticks() {
            return true;
        }

        // Wait for at least one election timeout and one response. A voter that is cut off from the
        // responders may still reach this node.
        if waited < u64::from(self.config.election_timeout_ticks) || round.responders.is_empty() {
            return false;
        }

        // A responder that has reported nothing counts as having just heard the voter.
        let has_missed = |responder: &NodeId, voter: &MemberId| {
            let overdue = round.silence.overdue_by_responder.get(responder);
            overdue.is_some_and(|overdue| overdue.contains(voter))
        };
        awaited_voters(self).iter().all(|voter| {
            let mut responders = round.responders.iter();
            !round.silence.heard_from.contains(voter)
                && responders.all(|responder| has_missed(responder, voter))
        })
    }

    pub(crate) fn on_survey_request(&mut self, from: MemberId, id: RequestId) {
        let mut report = Box::<LogReport>::default();
        // Report this log only to a current or former member. A node that has never known the
        // sender may be an old copy, whose log must not restrict the sender's votes.
        if repair::may_know_as_member(self, from.node)
            || self.membership().removed().contains(&from.node)
        {
            report.last = self.log.last();
            report.committed = self.last_committed();
            report.leader = self.leader_node();
        }

        if let Role::Leader(leadership) = &mut self.role
            && let Some(peer) = leadership.peers.get(&from.node)
            && peer.member == from
        {
            report.acknowledged = peer.match_index.min(report.committed.index);
            // Send a heartbeat at once, because the restarted peer has ignored the earlier ones.
            leadership.next_heartbeat_at = self.now;
        }

        self.send(from, Message::SurveyResponse { id, report }, None);
    }

    /// Handles a voter's response to the survey. This node has entered the voter's term, if that
    /// was later.
    pub(crate) fn on_survey_response(&mut self, from: MemberId, id: RequestId, report: LogReport) {
        let SurveyPhase::AwaitingResponses(round) = &mut self.survey.phase else {
            return;
        };
        if id.number != round.request_number {
            return;
        }

        round.responders.insert(from.node);
        self.survey.may_have_voted_up_to = self.term;
        // Ignore a log from the other side of a fork, because this node can never catch up with it.
        if !self.contradicts_committed(report.committed) && !self.has_other_history(from.node) {
            self.record_log_report(report);
        }
        self.continue_survey();
    }

    fn record_log_report(&mut self, report: LogReport) {
        self.survey.best_last_entry = self.survey.best_last_entry.max(report.last);
        self.survey.committed = self.survey.committed.max(report.committed);

        // No leader truncates a committed entry, so this proves that the disk has forgotten it.
        if report.acknowledged > self.log.last().index {
            self.claim_forgotten_entries(report.committed);
        }
    }

    /// Ends the round if all voters have responded.
    fn continue_survey(&mut self) {
        if !awaited_voters(self).is_empty() {
            return;
        }

        let number = self.next_sequence_number();
        match &mut self.survey.phase {
            SurveyPhase::AwaitingResponses(round) if !round.is_final_round => {
                round.request_number = number;
                round.is_final_round = true;
                round.responders.clear();
                self.send_survey_requests();
            }
            _ => self.enter_survey_phase(SurveyPhase::CatchingUp { since: self.now }),
        }
    }

    pub(crate) fn on_survey_tick(&mut self) {
        match self.survey.phase {
            SurveyPhase::Finished => {}
            SurveyPhase::AwaitingResponses(ref round) if self.has_round_timed_out(round) => {
                for member in awaited_voters(self) {
                    self.outbox
                        .push(Effect::Event(Event::VoterSilent { member }));
                }
                self.enter_survey_phase(SurveyPhase::CatchingUp { since: self.now });
            }
            SurveyPhase::AwaitingResponses(SurveyRound {
                resend_requests_at, ..
            }) => {
                if self.now >= resend_requests_at {
                    self.send_survey_requests();
                }
            }
            SurveyPhase::CatchingUp { since } => {
                let last = self.survey.best_last_entry;
                // Count only the time without a leader, because a leader may need any time to send
                // the missing entries.
                let leaderless_ticks = self.now - since.max(self.election_timer.leader_heard_at);
                let timeout = self.config.effective_survey_timeout_ticks().max(
                    BEST_LOG_ELECTION_TIMEOUTS_MIN * u64::from(self.config.election_timeout_ticks),
                );

                if self.log.last() >= last {
                    self.survey.phase = SurveyPhase::Finished;
                } else if leaderless_ticks >= timeout {
                    self.outbox
                        .push(Effect::Event(Event::BestLogAbandoned { last }));
                    self.enter_survey_phase(SurveyPhase::Finished);
                }
            }
        }
    }

    fn enter_survey_phase(&mut self, phase: SurveyPhase) {
        self.survey.phase = phase;
        // Let a pre-candidate campaign again soon, because the previous survey phase may have
        // blocked its election.
        if matches!(self.role, Role::PreCandidate(_)) {
            self.campaign_soon(0, None);
        }
    }
}
