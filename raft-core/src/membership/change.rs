//! Membership changes by joint consensus (paper §6, thesis §4.3).
//!
//! Three rules keep changes safe. The leader must have committed an entry of its own term. Only one
//! change runs at a time. And each membership must be committed before the next one is appended.
//! Without the first rule, two leaders that do not know of each other's changes could decide with
//! disjoint majorities (the bug of 2015, which Ongaro described on the raft-dev list).

use alloc::vec::Vec;
use bytes::Bytes;

use crate::effect::{Effect, Event, Outcome, ProposalId};
use crate::error::ChangeError;
use crate::invariants;
use crate::log::entry::{Entry, Payload};
use crate::membership::promotion::CatchUpRound;
use crate::membership::quorum;
use crate::membership::{Member, Membership, MembershipParts, limit_removed_nodes};
use crate::raft::Raft;
use crate::replication::progress::Progress;
use crate::role::Role;
use crate::types::{Index, LogId, MemberId};

/// The role of a node in the membership.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum MemberRole {
    /// A member that votes and counts towards a quorum.
    ///
    /// Only a learner whose log contains the current membership can become a voter. Add a new node
    /// as [`MemberRole::Promotable`].
    Voter,
    /// A non-voting member, which only receives the log.
    Learner,
    /// A learner that becomes a voter when it has caught up (thesis §4.2.1).
    ///
    /// The change that adds the learner completes before the promotion. A later
    /// [`Event::MembershipCommitted`] reports the membership in which it is a voter.
    Promotable,
}

/// One step of a [`MembershipChange`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ChangeStep {
    /// Adds a member. Has no effect if it is a member already, in any role.
    Add {
        /// The new member.
        member: MemberId,
        /// Data for the driver, such as the member's address. See [`Member::context`].
        context: Bytes,
        /// The initial role of the new member.
        role: MemberRole,
        /// How much the member is preferred as the leader. See [`Member::priority`].
        priority: u8,
    },
    /// Removes this member. Has no effect if it is not a member.
    Remove(MemberId),
    /// Gives this member another role.
    Role(MemberId, MemberRole),
    /// Gives this member another context, for example a new address.
    Context(MemberId, Bytes),
    /// Gives this member another priority.
    Priority(MemberId, u8),
}

/// A membership change, which the paper also calls a configuration change (§6).
///
/// The steps apply in order, but only their result takes effect, all at once. So one change can
/// replace a node that lost its disk: remove its old incarnation, and add the new one.
#[doc(alias = "ConfChange", alias = "reconfiguration")]
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct MembershipChange {
    /// The steps, in order.
    pub steps: Vec<ChangeStep>,
}

impl ChangeStep {
    /// Adds a member with priority 0.
    ///
    /// ```
    /// use raft_core::*;
    ///
    /// let member = MemberId { node: NodeId(4), incarnation: Incarnation(0x5eed) };
    /// let step = ChangeStep::add(member, "127.0.0.1:7104".into(), MemberRole::Promotable);
    /// let change = MembershipChange::of(step);
    /// # assert_eq!(change.steps.len(), 1);
    /// ```
    #[must_use]
    pub const fn add(member: MemberId, context: Bytes, role: MemberRole) -> Self {
        Self::Add {
            member,
            context,
            role,
            priority: 0,
        }
    }
}

impl MembershipChange {
    /// A change with a single step.
    #[must_use]
    pub fn of(step: ChangeStep) -> Self {
        Self {
            steps: Vec::from([step]),
        }
    }

    /// Applies the steps to `from`, which must not be joint.
    fn applied_to(self, from: &Membership) -> Result<Membership, ChangeError> {
        let mut parts = MembershipParts {
            members: from.member_map().clone().into_iter().collect(),
            voters: from.voters().to_vec(),
            removed: from.removed().to_vec(),
            ..MembershipParts::default()
        };

        // Between two steps, the parts may be invalid: the old incarnation of a node may be gone,
        // and the new one not there yet.
        for step in self.steps {
            parts.apply_step(step)?;
        }

        Membership::from_parts(parts).map_err(ChangeError::Membership)
    }
}

impl MembershipParts {
    fn apply_step(&mut self, step: ChangeStep) -> Result<(), ChangeError> {
        match step {
            ChangeStep::Add {
                member,
                context,
                role,
                priority,
            } => {
                match self.members.iter().find(|(node, _)| *node == member.node) {
                    // Adding an existing member succeeds without a change, because a client may
                    // repeat its request.
                    Some((_, existing)) if existing.incarnation == member.incarnation => {
                        return Ok(());
                    }
                    Some((node, existing)) => {
                        return Err(ChangeError::NodeTaken(MemberId {
                            node: *node,
                            incarnation: existing.incarnation,
                        }));
                    }
                    None => {}
                }

                let mut added = Member::new(member.incarnation, context);
                added.priority = priority;
                self.members.push((member.node, added));
                self.removed.retain(|node| *node != member.node);
                self.set_role(member, role)?;
            }
            ChangeStep::Remove(member) => {
                // Remove the node only if its incarnation matches, so that a replacement with the
                // same id stays.
                if self.member_mut(member).is_ok() {
                    self.members.retain(|(node, _)| *node != member.node);
                    self.voters.retain(|node| *node != member.node);
                    self.removed.push(member.node);
                    limit_removed_nodes(&mut self.removed);
                }
            }
            ChangeStep::Role(member, role) => self.set_role(member, role)?,
            // A new context, such as an address, affects no quorum, but all nodes learn it from the
            // log.
            ChangeStep::Context(member, context) => self.member_mut(member)?.context = context,
            ChangeStep::Priority(member, priority) => self.member_mut(member)?.priority = priority,
        }
        Ok(())
    }

    fn set_role(&mut self, id: MemberId, role: MemberRole) -> Result<(), ChangeError> {
        let votes = self.voters.contains(&id.node);
        let role = match role {
            // Keep a voter as a voter if it is made promotable, because it has already caught up.
            MemberRole::Promotable if votes => MemberRole::Voter,
            role => role,
        };

        self.member_mut(id)?.promote = role == MemberRole::Promotable;
        self.voters.retain(|node| *node != id.node);
        if role == MemberRole::Voter {
            self.voters.push(id.node);
        }
        Ok(())
    }

    fn member_mut(&mut self, id: MemberId) -> Result<&mut Member, ChangeError> {
        self.members
            .iter_mut()
            .find(|(node, member)| *node == id.node && member.incarnation == id.incarnation)
            .map(|(_, member)| member)
            .ok_or(ChangeError::UnknownMember(id))
    }
}

/// A membership change that this leader has accepted, and not completed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PendingChange {
    pub(crate) id: ProposalId,
    /// The newest log entry of the change: the joint configuration, or the final one.
    at: LogId,
}

impl Raft {
    /// Changes the membership. Only the leader can do this.
    ///
    /// `expect` is the log entry of the membership that the change is based on
    /// ([`Status::membership_at`](crate::Status::membership_at)). The change is rejected if the
    /// membership has changed since then.
    ///
    /// If the set of voters changes, the cluster uses joint consensus. If leadership changes
    /// meanwhile, a new leader that has the joint configuration completes the change. Exactly one
    /// [`Effect::Outcome`] follows, and [`Outcome::Committed`] names the entry of the final
    /// membership. Wait for it before you stop a removed node: the returned id has only the
    /// change's first entry, and joint consensus still needs the old voters.
    ///
    /// # Errors
    /// If the change was not appended. [`ChangeError::NoChange`] means that the membership is
    /// already as requested.
    pub fn change_membership(
        &mut self,
        change: MembershipChange,
        expect: LogId,
    ) -> Result<ProposalId, ChangeError> {
        self.step(|raft| {
            raft.check_may_change(expect)?;
            let next = raft.next_membership(change)?;

            let at = raft.append_membership(next);
            let id = ProposalId { entry: at };
            if let Some(leadership) = raft.leadership_mut() {
                leadership.pending_change = Some(PendingChange { id, at });
            }
            Ok(id)
        })
    }

    pub(crate) fn check_may_change(&self, expect: LogId) -> Result<(), ChangeError> {
        let Role::Leader(leadership) = &self.role else {
            let leader = self.leader_node();
            return Err(ChangeError::NotLeader { leader });
        };

        // Reject changes during a leadership transfer, so that the log does not grow while the
        // target catches up (thesis §3.10).
        if leadership.transfer.is_some() {
            return Err(ChangeError::Transferring);
        }

        // Reject changes until an entry of this term is committed. An earlier leader may have
        // appended a membership that this leader does not know, and only then can it never be
        // committed.
        if self.commit < leadership.term_start {
            return Err(ChangeError::NotReady);
        }

        let actual = self.memberships.current_log_id();
        let in_progress = self.membership().is_joint() || actual.index > self.commit;
        // Allow one change at a time, so that the next one never starts from a joint configuration.
        if in_progress {
            return Err(ChangeError::UnderWay { at: actual });
        }

        // Reject a change that is based on an outdated membership. Two operators may have planned
        // changes that are only safe alone, such as removing different voters.
        if expect != actual {
            return Err(ChangeError::Stale { actual });
        }

        Ok(())
    }

    /// The membership to append for `change`: the requested one, or a joint configuration that
    /// leads to it.
    pub(crate) fn next_membership(
        &self,
        change: MembershipChange,
    ) -> Result<Membership, ChangeError> {
        let target = change.applied_to(self.membership())?;
        // Reject a change without effect, because its entry would only delay the next change.
        if target == *self.membership() {
            return Err(ChangeError::NoChange);
        }

        // Reject replacing this leader by a new incarnation. That is only for a lost disk, and the
        // leader still has its disk.
        if target.member(self.me().node).is_some() && !target.contains(self.me()) {
            return Err(ChangeError::ReplacesLeader);
        }
        self.check_new_voters(&target)?;

        // Direct changes between different sets of voters could lead to two disjoint majorities
        // (paper §6, fig. 10).
        let next = self
            .membership()
            .joint_with(target)
            .map_err(ChangeError::Membership)?;

        // Reject a change that replaces too many voters with new incarnations. The old incarnations
        // never respond, so without a majority of remaining old voters, the joint configuration
        // could never be committed.
        let remaining = next.outgoing().len();
        let replaced = next.replaced().len();
        if remaining < quorum::majority(remaining + replaced) && replaced > 0 {
            return Err(ChangeError::ReplacesMajority);
        }

        Ok(next)
    }

    /// Checks that the logs of all new voters contain the membership in force. An empty node knows
    /// no membership, so it votes for nobody, and could block elections.
    fn check_new_voters(&self, target: &Membership) -> Result<(), ChangeError> {
        let Role::Leader(leadership) = &self.role else {
            return Ok(());
        };

        let at = self.memberships.current_log_id().index;
        let knows_membership = |id: MemberId| {
            let peer = leadership.peers.get(&id.node);
            self.membership().is_voter(id)
                || peer.is_some_and(|peer| peer.member == id && peer.match_index >= at)
        };

        match target.voter_ids().find(|&id| !knows_membership(id)) {
            Some(id) => Err(ChangeError::NotCaughtUp(id)),
            None => Ok(()),
        }
    }

    /// Appends a membership on the leader. It takes effect at once, before it is committed (thesis
    /// §4.1).
    pub(crate) fn append_membership(&mut self, membership: Membership) -> LogId {
        invariants::check_may_append_membership(self);

        let id = LogId {
            index: self.log.last().index.next(),
            term: self.term,
        };
        let new_voters: Vec<MemberId> = membership
            .voter_ids()
            .filter(|&voter| !self.membership().is_voter(voter))
            .collect();

        self.append(Entry {
            id,
            payload: Payload::Membership(membership),
        });
        self.sync_peers_with_membership();

        // CheckQuorum counts the new voters from now on. They get a full timeout to respond.
        let now = self.now;
        for voter in new_voters {
            if let Some(peer) = self
                .leadership_mut()
                .and_then(|leadership| leadership.peers.get_mut(&voter.node))
            {
                peer.last_response_at = now;
            }
        }

        // If the majority has become smaller, it may have acknowledged more entries already.
        self.advance_commit();
        id
    }

    /// Adds and removes the leader's replication progress and catch-up rounds to match the
    /// membership in force. Nodes that have left it receive nothing more (`removed_members.rs`).
    pub(crate) fn sync_peers_with_membership(&mut self) {
        let me = self.me();
        let now = self.now;
        let last = self.log.last().index;
        let membership = self.memberships.current();
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        leadership
            .peers
            .retain(|_, peer| membership.contains(peer.member));
        for (id, _) in membership.members().filter(|&(id, _)| id != me) {
            let existing = leadership.peers.get(&id.node);
            // A new member starts without any known entries, even if its id was used before.
            if existing.is_none_or(|peer| peer.member != id) {
                let progress = Progress::new(id, last, now);
                leadership.peers.insert(id.node, progress);
                // Restart the learner's catch-up, because a new incarnation starts with an empty
                // log.
                leadership.catch_up_rounds.remove(&id.node);
            }
        }

        let is_promotable = |node| membership.member(node).is_some_and(|member| member.promote);
        leadership
            .catch_up_rounds
            .retain(|&node, _| is_promotable(node));
        // A new leader continues the promotions of its predecessor.
        for (&node, member) in membership.member_map().iter() {
            if member.promote && node != me.node {
                let begin = || CatchUpRound::begin(last, now);
                leadership.catch_up_rounds.entry(node).or_insert_with(begin);
            }
        }
    }

    /// Takes the next step of a membership change, when the commit index has advanced.
    pub(crate) fn continue_membership_change(&mut self) {
        let commit = self.commit;
        let at = self.memberships.current_log_id();
        let joint = self.membership().is_joint();
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        // Leaving a joint configuration before it is committed could let the old or the new voters
        // decide alone. A new leader must first commit an entry of its own term, or two majorities
        // could decide.
        if at.index > commit || commit < leadership.term_start {
            return;
        }

        if joint {
            // Another entry would make the transfer's target lose its election, because the voters'
            // logs would be newer. The target leaves the joint configuration when it leads. If the
            // transfer fails, this leader does (thesis §3.10).
            if leadership.transfer.is_some() {
                return;
            }

            // The old and the new voters both have the joint configuration, so the new voters can
            // decide alone (paper §6).
            let next = self.membership().leave_joint();
            let left_at = self.append_membership(next);
            // The change is complete when this second entry is committed.
            if let Some(change) = self
                .leadership_mut()
                .and_then(|leadership| leadership.pending_change.as_mut())
            {
                change.at = left_at;
            }
            return;
        }

        // Report the outcome only for the final membership. The joint configuration could still
        // have been truncated.
        if let Some(change) = leadership
            .pending_change
            .take_if(|change| change.at.index <= commit)
        {
            let outcome = Outcome::Committed(change.at);
            self.outbox.push(Effect::Outcome(change.id, outcome));
        }

        // A leader that was removed or became a learner leads until the change is committed (thesis
        // §4.2.2).
        if !self.membership().voters().contains(&self.me().node) {
            self.transfer_and_step_down();
        }
    }

    /// Reports the memberships that were committed since the commit index was `before`.
    pub(crate) fn report_committed_memberships(&mut self, before: Index) {
        let committed = self.memberships.committed_since(before, self.commit);
        if committed.is_empty() {
            return;
        }

        // Check every newly committed membership, because they may include both the addition and
        // the removal of this node.
        let mut was_member = self.was_member_at(before);
        for at in committed {
            was_member |= self.was_member_at(at.index);
            self.outbox
                .push(Effect::Event(Event::MembershipCommitted { at }));
        }

        self.report_if_removed(was_member);
    }

    /// Whether this node belonged to the membership in force at `index`.
    pub(crate) fn was_member_at(&self, index: Index) -> bool {
        let in_force = self.memberships.membership_at_index(index);
        in_force.is_some_and(|(_, membership)| membership.contains(self.me()))
    }

    /// Reports that this node was removed, if it was a member before and the newest committed
    /// membership does not contain it.
    pub(crate) fn report_if_removed(&mut self, was_member: bool) {
        if was_member
            && !self.was_member_at(self.commit)
            && let Some(&(at, _)) = self.memberships.membership_at_index(self.commit)
        {
            self.outbox.push(Effect::Event(Event::Removed { at }));
        }
    }
}
