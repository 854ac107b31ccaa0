//! Decides whether a node may serve clients. Reads, writes, watches, the web UI and the addresses
//! that a node announces all follow this decision.
//!
//! | the node | serves from its state | redirects and forwards |
//! |---|---|---|
//! | was removed, or is [outvoted](super::divergence_check) | no | only names the members |
//! | is refused as a copy | no | no |
//! | has not caught up since its start, or the members ignore it | no | yes |
//! | has caught up, even if it has lost its leader since | yes | yes |
//!
//! A node starts from its last snapshot, and its disk may lack the last commit index. So only a
//! leader can tell it when its state is as new as before the start.

use raft_core::{Index, NodeId, Raft, RoleName, repair};
use raft_node_protocol::{Availability, Exclusion};

use super::LocalNode;
use super::divergence_check::Verdict;
use crate::ContactedNode;

/// For how many election timeouts no member must have sent anything, before a node concludes that
/// they ignore or refuse it. Even without a leader, members send a message in each timeout.
const SILENCE_TIMEOUTS: u64 = 3;
/// For how many election timeouts a node waits for a leader, before its application may read the
/// replayed state. That is enough for an election.
const LEADER_WAIT_TIMEOUTS: u32 = 2;

/// What a node has learned since its start about its standing in the cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Standing {
    /// The commit index of the first leader that this node has heard from. The node must apply up
    /// to this index to catch up.
    target_index: Option<Index>,
    /// The end of the log at the start. The leader's first message may be an old one, and the node
    /// may have served any of these entries since that was sent.
    last_at_start: Index,
    has_caught_up: bool,
    is_removed: bool,
    /// Whether the node's settings give it another address than the membership does. Then it has
    /// moved, or is a copy.
    is_listed_elsewhere: bool,
    /// When a member has last reached this node, or this node has led, in ticks.
    reached_at_ticks: Option<u64>,
    contact: Contact,
}

/// How the members have treated this node's connections since one of them last reached it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Contact {
    /// No member has accepted a new connection. If the node hears nothing, it is merely cut off.
    #[default]
    Ordinary,
    /// A member has accepted a connection at this time, in ticks, and should dial this node soon.
    Unanswered { since_ticks: u64 },
    /// The members do not dial this node. It may have missed its removal.
    Ignored,
    /// A member has verified another process with this node's id.
    Refused,
}

impl Standing {
    pub(crate) fn after_start(is_listed_elsewhere: bool, local: &LocalNode) -> Self {
        Self {
            last_at_start: local.raft().map_or(Index::ZERO, |raft| raft.last().index),
            is_listed_elsewhere,
            ..Self::default()
        }
    }

    /// Whether the node may serve clients, and if not, why.
    pub(crate) fn availability(&self, local: &LocalNode) -> Availability {
        if let Some(exclusion) = self.exclusion(local) {
            return Availability::Excluded(exclusion);
        }

        // A node that is not in its own membership is still catching up: a new node appears there
        // only once it has the entry that added it.
        let is_member = local
            .raft()
            .is_some_and(|raft| raft.membership().contains(local.me()));
        if is_member && self.has_caught_up && self.contact != Contact::Ignored {
            Availability::Serving
        } else {
            Availability::CatchingUp
        }
    }

    /// Whether a node that has found no leader since its start has applied all that it knows to be
    /// committed. No client gets that state, but the node's own application can ask for it.
    pub(crate) fn has_replayed_without_leader(&self, local: &LocalNode) -> bool {
        let has_replayed = local.raft().is_some_and(|raft| {
            let is_member = raft.membership().contains(local.me());
            is_member && repair::claim(raft).is_none() && local.applied >= raft.commit()
        });
        has_replayed
            && self.exclusion(local).is_none()
            && self.contact == Contact::Ordinary
            && local.is_leaderless_for(LEADER_WAIT_TIMEOUTS)
    }

    /// Why the node rejects all requests, if it does.
    #[inline]
    pub(crate) fn exclusion(&self, local: &LocalNode) -> Option<Exclusion> {
        if self.is_removed {
            Some(Exclusion::Removed)
        } else if self.contact == Contact::Refused {
            Some(Exclusion::Copy)
        } else if local.verdict == Some(Verdict::Outvoted) {
            Some(Exclusion::Outvoted)
        } else {
            None
        }
    }

    /// Whether the node may tell clients the members' addresses. Those in a copy of a data
    /// directory would lead its clients to the original cluster.
    pub(crate) fn may_announce_addresses(&self, local: &LocalNode) -> bool {
        if self.contact == Contact::Refused {
            return false;
        }
        if self.reached_at_ticks.is_some() {
            return true;
        }

        // The members need a moment to refuse a copy, and cannot refuse it while its original is
        // down. Only the node's own settings give it away then.
        !self.is_listed_elsewhere && local.now_ticks >= local.timeouts_to_ticks(1)
    }

    /// Whether the node has applied all entries that were committed when it first heard from a
    /// leader.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.has_caught_up
    }

    /// Records that this node was removed, now or before its start. Its log may never show the
    /// removal.
    pub(crate) fn record_removal(&mut self) {
        self.is_removed = true;
        self.has_caught_up = false;
        self.target_index = None;
    }

    /// Records a message of a verified peer, which has therefore found this node at its address.
    #[inline]
    pub(crate) fn record_peer_message(&mut self, local: &LocalNode) {
        self.reached_at_ticks = Some(local.now_ticks);
        self.contact = Contact::Ordinary;
    }

    /// Records a change of this node's own connections to its peers.
    pub(crate) fn record_connections(
        &mut self,
        before: &[ContactedNode],
        now: &[ContactedNode],
        local: &LocalNode,
    ) {
        let is_member = |to: &&ContactedNode| {
            let raft = local.raft();
            raft.is_some_and(|raft| raft.membership().contains(to.member))
        };
        // Only a new connection proves that the member runs. An old one may lead into a partition.
        let is_new = |to: &ContactedNode| before.iter().all(|old| old.process != to.process);

        let mut members = now.iter().filter(is_member);
        match self.contact {
            Contact::Ordinary if members.clone().any(is_new) => {
                let since_ticks = local.now_ticks;
                self.contact = Contact::Unanswered { since_ticks };
            }
            Contact::Unanswered { .. } if members.next().is_none() => {
                self.contact = Contact::Ordinary;
            }
            _ => {}
        }
    }

    /// Records that a member refuses this node, because another process runs at its address.
    pub(crate) fn record_refusal_as_copy(&mut self, local: &LocalNode) {
        // One member may be mistaken, so the refusal counts only if no other reaches this node.
        if self.reached_at_ticks.is_none_or(|at| is_overdue(at, local)) {
            self.contact = Contact::Refused;
        }
    }

    /// Takes the commit index in the first message from a leader as the catch-up target. Call this
    /// after the core has accepted or rejected the message.
    pub(crate) fn record_leader_commit(&mut self, from: NodeId, commit: Index, local: &LocalNode) {
        if self.target_index.is_none() && local.raft().and_then(Raft::leader) == Some(from) {
            self.target_index = Some(commit);
        }
    }

    pub(crate) fn tick(&mut self, local: &LocalNode) {
        // A sole voter gets no messages.
        if local.role() == RoleName::Leader {
            return self.record_peer_message(local);
        }

        if let Contact::Unanswered { since_ticks } = self.contact
            && is_overdue(since_ticks, local)
            && local.is_leaderless_for(1)
        {
            self.contact = Contact::Ignored;
        }
    }

    /// Checks whether the node has caught up, or was added again after its removal.
    pub(crate) fn update(&mut self, local: &LocalNode) {
        if self.has_caught_up {
            return;
        }
        let Some(raft) = local.raft().filter(|raft| raft.leader().is_some()) else {
            return;
        };
        self.record_peer_message(local);

        // A removed node stays removed until its membership contains it again. Having a leader is
        // no proof, because a leader may have removed itself.
        if self.is_removed && !raft.membership().contains(local.me()) {
            return;
        }

        // A leader commits each entry of the old log, or truncates it.
        let old_log_end = self.last_at_start.min(raft.last().index);
        let target = self.target_index.map(|commit| commit.max(old_log_end));

        // Require an applied entry of the current term: only then does a new leader know what was
        // committed before its term (thesis §6.4).
        let has_reached_target = target.is_some_and(|at| local.applied >= at);
        let has_caught_up = local.applied_term == raft.term()
            && (has_reached_target || raft.role() == RoleName::Leader);
        self.has_caught_up = has_caught_up;
        self.is_removed = false;
    }
}

fn is_overdue(since_ticks: u64, local: &LocalNode) -> bool {
    local.now_ticks >= since_ticks + local.timeouts_to_ticks(SILENCE_TIMEOUTS)
}

#[cfg(test)]
mod tests;
