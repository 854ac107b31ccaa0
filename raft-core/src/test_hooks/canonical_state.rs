//! Maps states that behave alike to one representative, so that a search visits each of them once.
//!
//! Nodes can reach the same situation in different ways. Their states then differ in values that
//! decide nothing: the time since the start, the numbers of requests and writes, and the timeout
//! that was drawn. [`Raft::canonicalize`] replaces these values. `Eq` and `Hash` then make sets of
//! states possible.
//!
//! Results of comparisons are preserved. Ages are capped where every comparison has the same
//! result, and numbers are renamed in their order.

use alloc::vec::Vec;

use crate::message::{AppendResult, Envelope, Message, RequestId};
use crate::raft::Raft;
use crate::read::follower_read::ForwardedReads;
use crate::read::read_index::{ApplyProgress, LeaderReads, ReadOrigin};
use crate::replication::progress::{Mode, Progress};
use crate::role::{Campaign, Leadership, Role};
use crate::types::{Index, JobId, MemberId, NodeId, Term};
use crate::util::rng::Rng;

/// The current time in every canonical state. It is large enough to subtract every age from it.
const CANONICAL_NOW: u64 = 1 << 32;

/// How [`Raft::canonicalize`] renamed the request numbers of a node.
///
/// Numbers that the node still knows become even numbers, in their order. All numbers between two
/// of these become the odd number between them, because the node will never compare them again.
///
/// A leader compares requests to one peer with requests to another only during a read round.
/// Without one, the numbers for each peer are renamed separately. This hides the order in which the
/// leader sent to its peers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RequestNumbers {
    /// The known numbers, in order.
    Together(Vec<u64>),
    /// The known numbers for each peer, in order.
    PerPeer(Vec<(NodeId, Vec<u64>)>),
}

impl Default for RequestNumbers {
    fn default() -> Self {
        Self::Together(Vec::new())
    }
}

impl RequestNumbers {
    /// The new number of a request to `peer`. 0 means "no request" and stays 0.
    #[must_use]
    pub fn rename(&self, peer: NodeId, number: u64) -> u64 {
        if number == 0 {
            return 0;
        }

        let known = match self {
            Self::Together(known) => known.as_slice(),
            Self::PerPeer(peers) => {
                let own = peers.iter().find(|(node, _)| *node == peer);
                own.map_or(&[][..], |(_, known)| known)
            }
        };

        match known.binary_search(&number) {
            // Known numbers become even, and all unknown ones between them become the same odd one.
            Ok(at) => 2 * at as u64 + 2,
            Err(at) => 2 * at as u64 + 1,
        }
    }

    /// The highest number that [`rename`](Self::rename) returns.
    fn highest_renamed(&self) -> u64 {
        let known = match self {
            Self::Together(known) => known.len(),
            Self::PerPeer(peers) => {
                let counts = peers.iter().map(|(_, known)| known.len());
                counts.max().unwrap_or(0)
            }
        };
        2 * known as u64 + 1
    }
}

#[doc(hidden)]
impl Envelope {
    /// The member that sent the request, and the request's id. For a response, this is the request
    /// that it responds to.
    pub fn request_id_mut(&mut self) -> (MemberId, &mut RequestId) {
        let from = self.from.member;
        let to = self.to;
        match &mut self.message {
            Message::PreVote { id, .. }
            | Message::RequestVote { id, .. }
            | Message::AppendEntries { id, .. }
            | Message::InstallSnapshot { id, .. }
            | Message::ReadIndex { id }
            | Message::SurveyRequest { id }
            | Message::Heartbeat { id, .. }
            | Message::TimeoutNow { id, .. } => (from, id),
            Message::PreVoteResponse { id, .. }
            | Message::RequestVoteResponse { id, .. }
            | Message::AppendEntriesResponse { id, .. }
            | Message::ReadIndexResponse { id, .. }
            | Message::NotAMember { id, .. }
            | Message::SurveyResponse { id, .. }
            | Message::HeartbeatResponse { id, .. } => (to, id),
        }
    }

    /// Erases the request number of a successful `AppendEntries` response. The leader handles all
    /// such responses alike.
    pub fn forget_append_number(&mut self) {
        if let Message::AppendEntriesResponse {
            id,
            result: AppendResult::Matched(_),
        } = &mut self.message
        {
            id.number = id.number.min(1);
        }
    }

    /// Passes the envelope's request id to `request` for renaming, if `member` has sent the
    /// request.
    fn rename_request_of(&mut self, member: MemberId, request: &mut dyn FnMut(&mut RequestId)) {
        let (requester, id) = self.request_id_mut();
        if requester == member {
            request(id);
        }
    }
}

#[doc(hidden)]
impl Raft {
    /// Replaces this state with the representative of all states that behave like it.
    ///
    /// States behave alike if they react in the same way to every sequence of inputs. This assumes
    /// that an election timeout can come at any time, that a write can take any time, and that a
    /// survey never times out. The ids of proposals and reads are forgotten, and pending writes are
    /// numbered from 1.
    ///
    /// Returns how the requests of this node were renamed. Rename messages in flight in the same
    /// way.
    ///
    /// # Panics
    /// If effects are waiting, or a transfer, a snapshot, a fetch or a dispute is in progress.
    pub fn canonicalize(&mut self) -> RequestNumbers {
        let transfers =
            matches!(&self.role, Role::Leader(leadership) if leadership.transfer.is_some());
        // The unsupported states contain times, numbers and node ids that are not renamed.
        let supported = self.outbox.is_drained()
            && self.apply.fetches.is_empty()
            && self.snapshots.being_taken().is_none()
            && self.snapshots.being_installed().is_none()
            && !self.fork_state.is_disputed()
            && !transfers;
        assert!(supported, "this state has no canonical form");

        // The role is reported again only if this node may have gained or lost its vote since.
        self.reported_membership_at = self.memberships.current_log_id();
        self.normalize_times();
        self.survey.canonicalize(CANONICAL_NOW, self.term);
        self.renumber_writes();

        let me = self.me();
        let numbers = self.request_numbers();
        self.visit_request_numbers(&mut |peer, number| {
            *number = numbers.rename(peer.unwrap_or(NodeId::ZERO), *number);
        });
        for held in &mut self.outbox.held {
            let peer = held.envelope.to.node;
            held.envelope.rename_request_of(me, &mut |id| {
                id.number = numbers.rename(peer, id.number);
            });
        }
        self.sort_held_messages();

        // The next request must get a higher number than all known ones.
        self.last_sequence_number = numbers.highest_renamed();
        numbers
    }

    /// Sorts the held messages. Messages can overtake each other, so their order decides nothing.
    pub(super) fn sort_held_messages(&mut self) {
        let held = self.outbox.held.make_contiguous();
        held.sort_by_key(|held| (held.awaited_job, held.envelope.to));
    }

    /// All request numbers that this node may still compare with another number.
    fn request_numbers(&mut self) -> RequestNumbers {
        let mut peers: Vec<(Option<NodeId>, Vec<u64>)> = Vec::new();
        self.visit_request_numbers(&mut |peer, number| {
            let found = peers.iter_mut().find(|(other, _)| *other == peer);
            match found {
                Some((_, known)) => known.push(*number),
                None => peers.push((peer, alloc::vec![*number])),
            }
        });

        let normalize = |known: &mut Vec<u64>| {
            known.sort_unstable();
            known.dedup();
            known.retain(|&number| number > 0);
        };

        // A number that all peers received is compared with those of each peer, so all share one
        // order.
        if peers.iter().any(|(peer, _)| peer.is_none()) {
            let mut known = peers.into_iter().flat_map(|(_, known)| known).collect();
            normalize(&mut known);
            return RequestNumbers::Together(known);
        }

        let per_peer = peers.into_iter().filter_map(|(peer, mut known)| {
            normalize(&mut known);
            Some((peer?, known))
        });
        RequestNumbers::PerPeer(per_peer.collect())
    }

    /// Whether this node rejects votes or pre-votes because it has heard from a leader recently
    /// (thesis §4.2.3), or has just voted.
    #[must_use]
    pub fn hears_leader(&self) -> bool {
        let silent = self.now.saturating_sub(self.election_timer.leader_heard_at);
        !matches!(self.role, Role::Leader(_))
            && (self.election_timer.has_just_voted
                || self.leader.is_some()
                    && !self.election_timer.is_leader_disconnected
                    && silent < u64::from(self.config.election_timeout_ticks))
    }

    /// Lets this node behave as if it had heard nobody for an election timeout.
    pub fn forget_leader_contact(&mut self) {
        self.election_timer.has_just_voted = false;
        // A leader needs no contact to another one.
        if !matches!(self.role, Role::Leader(_)) {
            let silent = 2 * u64::from(self.config.election_timeout_ticks);
            self.now = self.now.max(silent);
            self.election_timer.leader_heard_at = self.now - silent;
        }
    }

    /// Drops held messages that make no difference: rejected votes and duplicates.
    pub fn drop_rejections_and_duplicates(&mut self) {
        let mut kept = alloc::collections::VecDeque::new();
        for mut held in core::mem::take(&mut self.outbox.held) {
            held.envelope.forget_append_number();
            let is_rejection = matches!(
                held.envelope.message,
                Message::RequestVoteResponse { granted: false, .. }
            );
            if !is_rejection && !kept.contains(&held) {
                kept.push_back(held);
            }
        }
        self.outbox.held = kept;
    }

    /// Handles a response with a later term, without the rest of the message.
    pub fn observe_term(&mut self, term: Term) {
        if term > self.term {
            self.step(|raft| raft.become_follower(term, None));
        }
    }

    /// The request number of the current campaign for votes. Responses to other requests have no
    /// effect on a candidate.
    #[must_use]
    pub fn campaign_number(&self) -> Option<u64> {
        match &self.role {
            Role::Candidate(campaign) => Some(campaign.request_number),
            _ => None,
        }
    }

    /// Renames the requests of `member` that this node has not responded to yet.
    pub fn rename_requests_of(
        &mut self,
        member: MemberId,
        request: &mut dyn FnMut(&mut RequestId),
    ) {
        for held in &mut self.outbox.held {
            held.envelope.rename_request_of(member, request);
        }

        if let Role::Leader(leadership) = &mut self.role {
            for origin in read_origins_mut(&mut leadership.reads) {
                if let ReadOrigin::Remote(requester, id) = origin
                    && *requester == member
                {
                    request(id);
                }
            }
        }
    }

    /// Moves the clock to [`CANONICAL_NOW`], and keeps only ages and remaining times.
    fn normalize_times(&mut self) {
        let timeout = u64::from(self.config.election_timeout_ticks);
        let now = self.now;
        // No comparison distinguishes ages above two election timeouts.
        let past = |at: &mut u64| *at = CANONICAL_NOW - now.saturating_sub(*at).min(2 * timeout);
        let future = |at: &mut u64| *at = CANONICAL_NOW + at.saturating_sub(now);

        self.now = CANONICAL_NOW;
        // The search lets election timeouts come at any time.
        self.rng = Rng::new(&[]);
        self.election_timer.deadline = CANONICAL_NOW + 2 * timeout - 1;
        // Only leadership transfers compare this number, and they are not supported.
        self.leader_request_number = 0;

        match self.leader {
            // Without a leader, nothing compares this time.
            Some(_) => past(&mut self.election_timer.leader_heard_at),
            None => self.election_timer.leader_heard_at = 0,
        }

        future(&mut self.apply.fetch_not_before);
        future(&mut self.snapshots.retry_at);
        restart_forwarded_reads(&mut self.forwarded_reads, CANONICAL_NOW + timeout);

        if let Role::Leader(leadership) = &mut self.role {
            future(&mut leadership.next_heartbeat_at);
            restart_reads(&mut leadership.reads, CANONICAL_NOW + timeout);
            for peer in leadership.peers.values_mut() {
                for append in &mut peer.in_flight {
                    past(&mut append.sent_at);
                }
                if let Mode::Probe(Some(probe)) = &mut peer.mode {
                    past(&mut probe.sent_at);
                }

                past(&mut peer.last_response_at);
                future(&mut peer.fetch_not_before);
                // The search lets probes be lost at any time.
                peer.probes_lost = 0;
                // It only decides when heartbeats are sent, and the search sends them at any time.
                peer.sent_commit = Index::ZERO;
            }

            for catch_up in leadership.catch_up_rounds.values_mut() {
                past(&mut catch_up.began_at);
            }
        }
    }

    /// Numbers the pending writes from 1, as if they had been handed out just now.
    fn renumber_writes(&mut self) {
        let writes = &mut self.pending_writes;
        let completed = writes.last_issued_job.0 - writes.issued_writes.len() as u64;
        let rename = |job: &mut JobId| job.0 = job.0.saturating_sub(completed);

        for write in &mut writes.issued_writes {
            rename(&mut write.id);
            write.issued_at = CANONICAL_NOW;
        }
        for (job, ..) in &mut writes.pending_terms_and_votes {
            rename(job);
        }
        rename(&mut writes.last_issued_job);
        writes.last_completed_at = CANONICAL_NOW;

        for held in &mut self.outbox.held {
            rename(&mut held.awaited_job);
        }
        if let Role::Candidate(campaign) = &mut self.role
            && let Some(job) = &mut campaign.own_vote_job
        {
            rename(job);
        }
    }

    /// Visits every number of a request that this node sent and may compare with a later message.
    /// `visit` also gets the peer that received the request, or `None` if all peers received it.
    fn visit_request_numbers(&mut self, visit: &mut dyn FnMut(Option<NodeId>, &mut u64)) {
        if let Some(request_number) = self.survey.round_number_mut() {
            visit(None, request_number);
        }
        if let Some(leader) = self.leader {
            for requested in &mut self.forwarded_reads.requested {
                visit(Some(leader.node), &mut requested.request_number);
            }
        }

        match &mut self.role {
            Role::Follower => {}
            Role::PreCandidate(Campaign { request_number, .. })
            | Role::Candidate(Campaign { request_number, .. }) => visit(None, request_number),
            Role::Leader(leadership) => visit_leader_request_numbers(leadership, visit),
        }
    }
}

fn visit_leader_request_numbers(
    leadership: &mut Leadership,
    visit: &mut dyn FnMut(Option<NodeId>, &mut u64),
) {
    for peer in leadership.peers.values_mut() {
        let node = peer.member.node;
        visit_peer_request_numbers(peer, &mut |number| visit(Some(node), number));
    }

    for round in &mut leadership.reads.rounds {
        visit(None, &mut round.request_number);
    }

    // Only the driver compares the ids of reads.
    forget_read_ids(&mut leadership.reads);
}

fn visit_peer_request_numbers(peer: &mut Progress, visit: &mut dyn FnMut(&mut u64)) {
    for append in &mut peer.in_flight {
        visit(&mut append.request_number);
    }
    match &mut peer.mode {
        Mode::Probe(Some(probe)) => visit(&mut probe.request_number),
        Mode::Snapshot { number, .. } => visit(number),
        Mode::Probe(None) | Mode::Replicate => {}
    }
    visit(&mut peer.acknowledged_round);
    visit(&mut peer.match_confirmed_at_request);
}

/// Where the unconfirmed reads of a leader come from.
pub(super) fn read_origins_mut(reads: &mut LeaderReads) -> impl Iterator<Item = &mut ReadOrigin> {
    let round = reads.rounds.iter_mut().flat_map(|round| &mut round.reads);
    round.chain(&mut reads.waiting).map(|(_, origin)| origin)
}

fn forget_read_ids(reads: &mut LeaderReads) {
    for origin in read_origins_mut(reads) {
        if let ReadOrigin::Local(number) = origin {
            *number = 0;
        }
    }
    for (_, confirmed) in &mut reads.confirmed {
        confirmed.fill(0);
    }
}

/// Lets all reads start now and fail at `deadline`.
fn restart_reads(reads: &mut LeaderReads, deadline: u64) {
    reads.apply_progress = ApplyProgress {
        applied: Index::ZERO,
        changed_at: CANONICAL_NOW,
    };
    for round in &mut reads.rounds {
        round.deadline = deadline;
    }
    let round = reads.rounds.iter_mut().flat_map(|round| &mut round.reads);
    for (read_until, _) in round.chain(&mut reads.waiting) {
        *read_until = deadline;
    }
}

/// Lets all reads of a follower start now and fail at `deadline`, and forgets their ids.
fn restart_forwarded_reads(reads: &mut ForwardedReads, deadline: u64) {
    reads.waiting.fill(0);
    for requested in &mut reads.requested {
        requested.reads.fill(0);
        requested.sent_at = CANONICAL_NOW;
        requested.deadline = deadline;
    }
    for batch in &mut reads.confirmed {
        batch.reads.fill(0);
        batch.deadline = deadline;
    }
}
