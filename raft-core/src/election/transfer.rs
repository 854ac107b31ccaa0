//! Leadership transfer (thesis §3.10).
//!
//! The leader stops accepting proposals, sends its whole log to the target, and asks the target to
//! start an election at once.

use core::cmp::Reverse;

use crate::effect::{AbortReason, Effect, Event};
use crate::error::TransferError;
use crate::extensions::health::slow_leader_succession::SlowLeader;
use crate::health;
use crate::membership::Membership;
use crate::message::{Message, RequestId};
use crate::raft::Raft;
use crate::replication::progress::{Mode, Progress};
use crate::role::{Leadership, Role};
use crate::types::{MemberId, NodeId, Term};
use crate::util::small_map::SmallMap;

/// How often the backoff between leadership transfers to the same member can double.
const RETRY_DOUBLINGS_MAX: u32 = 4;

/// The last attempt to transfer leadership to a member that has not led since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct TransferAttempt {
    started_at: u64,
    /// How often the backoff after this attempt is doubled, once for each earlier failed attempt.
    backoff_doublings: u32,
}

/// This node's last attempts to transfer leadership to members that have not led since.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct TransferAttempts {
    by_target: SmallMap<MemberId, TransferAttempt>,
}

impl TransferAttempts {
    /// Records an attempt to transfer leadership to `target`, and forgets former members.
    fn record(&mut self, target: MemberId, membership: &Membership, now: u64) {
        self.by_target
            .retain(|&member, _| membership.contains(member));
        let doublings = self
            .last_attempt(target)
            .map_or(0, |last| last.backoff_doublings + 1);
        let attempt = TransferAttempt {
            started_at: now,
            backoff_doublings: doublings.min(RETRY_DOUBLINGS_MAX),
        };
        self.by_target.insert(target, attempt);
    }

    /// Forgets the attempts for `leader`, which has shown that it can win an election.
    pub(crate) fn forget_target(&mut self, leader: MemberId) {
        self.by_target.remove(&leader);
    }

    /// Whether any attempt was less than `backoff_ticks` ago.
    pub(crate) fn has_recent_attempt(&self, now: u64, backoff_ticks: u64) -> bool {
        self.by_target
            .values()
            .any(|last| now - last.started_at < backoff_ticks)
    }

    /// Whether the backoff for `target` is over. It starts at `backoff_ticks`, and doubles with
    /// each failed attempt.
    pub(crate) fn may_retry(&self, target: MemberId, now: u64, backoff_ticks: u64) -> bool {
        self.last_attempt(target)
            .is_none_or(|last| now - last.started_at >= backoff_ticks << last.backoff_doublings)
    }

    fn last_attempt(&self, target: MemberId) -> Option<TransferAttempt> {
        self.by_target.get(&target).copied()
    }
}

/// A leadership transfer in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Transfer {
    pub(crate) to: MemberId,
    /// The tick at which the leader aborts the transfer.
    deadline: u64,
    /// When the last `TimeoutNow` was sent.
    timeout_now_sent_at: Option<u64>,
    /// Whether this leader steps down even if the transfer fails, because it has lost its vote.
    must_step_down: bool,
}

/// On the leader, returns the voters with a higher [priority](crate::Member::priority) that
/// could take over now. These voters respond, keep up with the log, and have no problem that
/// would make them give up leadership again.
///
/// The core never transfers leadership because of a priority. A driver can do that, when a
/// voter has been in this list for so long that it is unlikely to fail again.
pub fn preferred_leaders(raft: &Raft) -> impl Iterator<Item = NodeId> {
    let priority = |node| raft.membership().priority(node);
    let own = priority(raft.me().node);

    let voters = raft.membership().voters().iter().copied();
    voters.filter(move |&node| {
        let is_fit = |peer: &Progress| {
            peer.member.node == node
                && peer.health.is_unusable == Some(false)
                && !peer.health.is_disk_full
                && peer.health.stalls.longest_ticks() == 0
                && peer.mode == Mode::Replicate
                && peer.next_index > raft.commit
        };
        // A node that was slow as the leader may seem fast as a follower.
        let is_slow = || {
            raft.slow_predecessor() == Some(node)
                || health::slow_members(raft).any(|(slow, _)| slow == node)
        };
        priority(node) > own && raft.best_transfer_target_where(is_fit).is_some() && !is_slow()
    })
}

impl Raft {
    /// Transfers leadership to `to`, or to the best voter if `to` is none. Returns the target.
    ///
    /// The best voter has responded recently, [reaches a quorum](crate::repair::report_silences),
    /// is reachable by clients, has free disk space, has all committed entries, has had no stall of
    /// its disk, has not failed to take over, has the highest priority, is not
    /// [slow](crate::health::set_delays), has the fastest disk, and has the longest log, in this
    /// order.
    ///
    /// The leader rejects proposals and membership changes until the target takes over, for at most
    /// an election timeout. It still serves reads. If the transfer fails,
    /// [`Event::TransferAborted`] follows, and this node remains the leader.
    ///
    /// # Errors
    /// If no transfer was started. Repeating a transfer that is in progress is not an error.
    pub fn transfer_leadership(&mut self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.step(|raft| {
            let leader = raft.leader_node();
            let Role::Leader(leadership) = &raft.role else {
                return Err(TransferError::NotLeader { leader });
            };

            // A client may repeat its request. Changing the target now would waste the time already
            // spent on the first target.
            if let Some(transfer) = leadership.transfer {
                return match to {
                    Some(node) if node != transfer.to.node => {
                        Err(TransferError::UnderWay { to: transfer.to })
                    }
                    _ => Ok(transfer.to.node),
                };
            }

            let to = match to {
                Some(node) => raft.check_transfer_target(node)?,
                None => raft.best_transfer_target().ok_or(TransferError::NoTarget)?,
            };
            raft.start_transfer(to, false);
            Ok(to.node)
        })
    }

    fn check_transfer_target(&self, node: NodeId) -> Result<MemberId, TransferError> {
        if node == self.me().node {
            return Err(TransferError::LeadsAlready);
        }
        let Some(member) = self.membership().member(node) else {
            return Err(TransferError::UnknownNode(node));
        };

        // Reject a target that is not among the new voters. During joint consensus, a voter that is
        // only in the old configuration is about to lose its vote.
        if !self.membership().voters().contains(&node) {
            return Err(TransferError::NotAVoter(node));
        }

        if let Role::Leader(leadership) = &self.role
            && leadership
                .peers
                .get(&node)
                .is_some_and(|peer| self.would_lack_quorum(peer))
        {
            return Err(TransferError::LacksQuorum(node));
        }

        let incarnation = member.incarnation;
        Ok(MemberId { node, incarnation })
    }

    /// Records whether too many voters are silent for `peer` to win an election, with and without
    /// this node's vote.
    pub(crate) fn record_quorum_reachability(
        &mut self,
        peer: NodeId,
        silences: &[(MemberId, u64)],
    ) {
        let timeout = u64::from(self.config.election_timeout_ticks);
        let is_silent = |node: NodeId| {
            silences
                .iter()
                .any(|&(voter, ticks)| voter.node == node && ticks >= timeout)
        };

        let me = self.me().node;
        let lacks_quorum = !self.is_quorum(|node| !is_silent(node));
        let needs_leader = !self.is_quorum(|node| node != me && !is_silent(node));
        self.with_peer(peer, |peer| {
            peer.health.lacks_quorum = lacks_quorum;
            peer.health.needs_leader_for_quorum = needs_leader;
        });
    }

    /// Whether `peer` would have no quorum as this leader's successor. A leader whose log has
    /// stalled could neither vote for it nor store its entries.
    pub(crate) fn would_lack_quorum(&self, peer: &Progress) -> bool {
        peer.health.lacks_quorum
            || (peer.health.needs_leader_for_quorum && self.commits_despite_stalled_log())
    }

    fn best_transfer_target(&self) -> Option<MemberId> {
        self.best_transfer_target_where(|_| true)
    }

    /// The best target for a leadership transfer among the voters that have responded within an
    /// election timeout and meet `condition`.
    pub(crate) fn best_transfer_target_where(
        &self,
        condition: impl Fn(&Progress) -> bool,
    ) -> Option<MemberId> {
        let Role::Leader(leadership) = &self.role else {
            return None;
        };

        let timeout = u64::from(self.config.election_timeout_ticks);
        let voters = self.membership().voters().iter();
        let peers = voters.filter_map(|node| leadership.peers.get(node));
        peers
            // Skip silent peers: a transfer to them would only block writes until it times out.
            .filter(|peer| {
                peer.has_responded && self.now - peer.last_response_at < timeout && condition(peer)
            })
            // Skip peers that reach no quorum: they would depose this leader, and then lose the
            // election.
            .filter(|peer| !self.would_lack_quorum(peer))
            .max_by_key(|peer| {
                let member = self.membership().member(peer.member.node);
                (
                    peer.health.is_unusable != Some(true),
                    !peer.health.is_disk_full,
                    // Rank having all committed entries above the priority, so that the target need
                    // not catch up first.
                    peer.match_index >= self.commit,
                    Reverse(peer.health.stalls.longest_ticks()),
                    // After a failed transfer to this peer, try each of the other voters first.
                    Reverse(
                        self.transfer_attempts
                            .last_attempt(peer.member)
                            .map(|last| last.started_at),
                    ),
                    member.map_or(0, |member| member.priority),
                    !leadership.slow_members.contains(peer.member.node),
                    // Avoid the previous leader if it was slow. It may seem fast now only because a
                    // follower has less work.
                    self.slow_predecessor() != Some(peer.member.node),
                    // Prefer peers with a measured fsync latency, so that an unmeasured disk does
                    // not rank as the fastest.
                    peer.health.delays.sync_micros.is_some(),
                    Reverse(peer.health.delays.sync_micros),
                    peer.match_index,
                    Reverse(peer.member),
                )
            })
            .map(|peer| peer.member)
    }

    /// Starts a leadership transfer to `to`. With `must_step_down`, this leader steps down even if
    /// the transfer fails.
    pub(crate) fn start_transfer(&mut self, to: MemberId, must_step_down: bool) {
        self.transfer_attempts
            .record(to, self.memberships.current(), self.now);

        let deadline = self.now + u64::from(self.config.election_timeout_ticks);
        if let Some(leadership) = self.leadership_mut() {
            leadership.transfer = Some(Transfer {
                to,
                deadline,
                timeout_now_sent_at: None,
                must_step_down,
            });
        }
        self.outbox
            .push(Effect::Event(Event::TransferStarted { to }));
    }

    /// Ends the leadership of a node that has lost its vote by a committed change (thesis §4.2.2).
    /// A transfer avoids the election timeout that would follow.
    pub(crate) fn transfer_and_step_down(&mut self) {
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        match &mut leadership.transfer {
            // The transfer in progress already has a suitable target.
            Some(transfer) => transfer.must_step_down = true,
            None => match self.best_transfer_target() {
                Some(to) => self.start_transfer(to, true),
                // No voter responds, so there is no target for a transfer.
                None => self.become_follower(self.term, None),
            },
        }
    }

    /// Sends `TimeoutNow` to the transfer's target once the target has the whole log, without which
    /// it might lose the election.
    pub(crate) fn flush_transfer(&mut self) {
        let last = self.log.last().index;
        let now = self.now;
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };
        let Some(transfer) = &mut leadership.transfer else {
            return;
        };

        let peer = leadership.peers.get(&transfer.to.node);
        // Send `TimeoutNow` only once, and only when the target has acknowledged the whole log.
        if transfer.timeout_now_sent_at.is_some() || peer.is_none_or(|peer| peer.match_index < last)
        {
            return;
        }

        transfer.timeout_now_sent_at = Some(now);
        let to = transfer.to;
        let must_step_down = transfer.must_step_down;
        self.send_timeout_now(to);

        // A leader that has lost its vote steps down at once. Its followers will find the new
        // leader.
        if must_step_down {
            self.become_follower(self.term, None);
        }
    }

    fn send_timeout_now(&mut self, to: MemberId) {
        let number = self.next_sequence_number();
        let id = self.request_id(number);
        let slow = self.slow_leader_report();
        self.send(to, Message::TimeoutNow { id, slow }, None);
    }

    /// Sends `TimeoutNow` to the best voter that has the whole log and meets `condition`, for a
    /// leader that is about to step down. This avoids an election timeout without a leader.
    pub(crate) fn transfer_without_catch_up(&mut self, condition: impl Fn(&Progress) -> bool) {
        let last = self.log.last().index;
        // Consider only peers with the whole log, because there is no time to send missing entries.
        let is_ready = |peer: &Progress| peer.match_index >= last && condition(peer);
        if let Some(to) = self.best_transfer_target_where(is_ready) {
            self.send_timeout_now(to);
        }
    }

    /// Aborts a leadership transfer that takes too long, and repeats a `TimeoutNow` that may be
    /// lost.
    pub(crate) fn on_transfer_tick(&mut self) {
        let Role::Leader(leadership) = &self.role else {
            return;
        };
        let Some(transfer) = leadership.transfer else {
            return;
        };

        // Repeat `TimeoutNow` with each heartbeat, because the target ignores one that arrives
        // after a newer heartbeat.
        let heartbeat_due = self.now >= leadership.next_heartbeat_at;
        // Read rounds postpone the regular heartbeat, so the `TimeoutNow` is also repeated by its
        // own age.
        let interval = u64::from(self.config.heartbeat_ticks);
        let request_is_old = transfer
            .timeout_now_sent_at
            .is_some_and(|at| self.now - at >= interval);

        // The target may have failed. Clients should not wait longer than an election takes.
        if self.now >= transfer.deadline {
            self.abort_transfer(AbortReason::TimedOut);
        } else if heartbeat_due || request_is_old {
            let leadership = self.leadership_mut();
            if let Some(transfer) = leadership.and_then(|leadership| leadership.transfer.as_mut()) {
                transfer.timeout_now_sent_at = None;
            }
        }
    }

    fn abort_transfer(&mut self, why: AbortReason) {
        let Some(transfer) = self
            .leadership_mut()
            .and_then(|leadership| leadership.transfer.take())
        else {
            return;
        };

        let to = transfer.to;
        self.outbox
            .push(Effect::Event(Event::TransferAborted { to, why }));

        // Step down despite the failed transfer if this node is no longer a voter.
        if transfer.must_step_down {
            self.become_follower(self.term, None);
        } else {
            // Resume the membership change: a joint configuration that was committed during the
            // transfer could not be left.
            self.continue_membership_change();
        }
    }

    /// Reports a transfer as aborted if this node has stepped down before it sent `TimeoutNow`.
    pub(crate) fn report_unfinished_transfer(&mut self, leadership: &Leadership) {
        if let Some(transfer) = leadership.transfer
            && transfer.timeout_now_sent_at.is_none()
        {
            let to = transfer.to;
            let why = AbortReason::SteppedDown;
            self.outbox
                .push(Effect::Event(Event::TransferAborted { to, why }));
        }
    }

    // ---- leadership transfer on the target node ----

    /// Handles `TimeoutNow`: starts an election without pre-votes. Its `RequestVote` is marked as a
    /// transfer, so that voters grant it although they still hear from the leader.
    pub(crate) fn on_timeout_now(
        &mut self,
        from: MemberId,
        term: Term,
        id: RequestId,
        slow: Option<SlowLeader>,
    ) {
        // Accept `TimeoutNow` only if it is the current leader's newest request. After a later
        // message, the leader may have given up the transfer.
        let is_current = term == self.term
            && self.leader == Some(from)
            && id.number > self.leader_request_number;
        let me = self.me();
        let is_voter =
            self.membership().contains(me) && self.membership().voters().contains(&me.node);

        if is_current
            && is_voter
            // Do not campaign if this node has lost entries, which the leader may not know yet.
            && self.is_up_to_date(self.log.last())
            // Do not campaign while a snapshot is being installed, because this node could not
            // serve clients.
            && !self.snapshots.is_replacing_state()
            && !self.is_driver_stalled()
            && matches!(self.role, Role::Follower)
            // With a pending write of the term or vote, `RequestVote` would wait for the disk, and
            // might leave too late.
            && self.pending_writes.hard_state_job().is_none()
        {
            self.become_candidate(true);
            self.record_takeover(from.node, slow);
        }
    }
}
