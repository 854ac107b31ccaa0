//! The memberships in the log. The newest one is in force, even before it is committed. If its
//! entry is truncated, the one before it is in force again (thesis §4.1).

use alloc::vec::Vec;

use crate::membership::Membership;
use crate::types::{Index, LogId, MemberId, NodeId};

/// The memberships that may still be needed, each with the id of its log entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MembershipLog {
    /// The memberships with their log entries, in ascending order. The first one was in force at
    /// the last entry that was handed out to apply.
    entries: Vec<(LogId, Membership)>,
    /// A copy of the newest membership, because every input needs it. Empty on a node that knows no
    /// membership.
    current: (LogId, Membership),
}

impl MembershipLog {
    pub(crate) fn new(entries: Vec<(LogId, Membership)>) -> Self {
        let mut log = Self {
            entries,
            current: (LogId::ZERO, Membership::empty()),
        };
        log.update_current();
        log
    }

    fn update_current(&mut self) {
        self.current = match self.entries.last() {
            Some(last) => last.clone(),
            None => (LogId::ZERO, Membership::empty()),
        };
    }

    /// The newest membership in the log, which applies even before it is committed.
    pub(crate) fn current(&self) -> &Membership {
        &self.current.1
    }

    /// The id of the newest membership's log entry.
    pub(crate) fn current_log_id(&self) -> LogId {
        self.current.0
    }

    /// Whether `id` votes in the last committed membership or a later one. A voter that is being
    /// removed may still have to lead, so that its removal can be committed (thesis §4.2.2).
    pub(crate) fn may_campaign(&self, id: MemberId, commit: Index) -> bool {
        self.latest_committed_and_newer(commit)
            .any(|(_, membership)| membership.is_voter(id))
    }

    /// Whether `id` belongs to the last committed membership or a later one.
    pub(crate) fn may_contain(&self, id: MemberId, commit: Index) -> bool {
        self.latest_committed_and_newer(commit)
            .any(|(_, membership)| membership.contains(id))
    }

    /// Whether the last committed membership or a later one has a member with this node id.
    pub(crate) fn may_have_node(&self, node: NodeId, commit: Index) -> bool {
        self.latest_committed_and_newer(commit)
            .any(|(_, membership)| membership.member(node).is_some())
    }

    /// The entry of the newest committed membership, if `id` belongs neither to it nor to a later
    /// one.
    pub(crate) fn committed_log_id_without_member(
        &self,
        id: MemberId,
        commit: Index,
    ) -> Option<LogId> {
        let &(at, _) = self.membership_at_index(commit)?;
        (!self.may_contain(id, commit)).then_some(at)
    }

    /// The newest committed membership, and all later ones. Other nodes may have truncated the
    /// later ones.
    fn latest_committed_and_newer(
        &self,
        commit: Index,
    ) -> impl Iterator<Item = &(LogId, Membership)> {
        let committed = self.entries.partition_point(|(at, _)| at.index <= commit);
        self.entries.iter().skip(committed.saturating_sub(1))
    }

    /// The number of memberships after `commit`.
    pub(crate) fn uncommitted_count(&self, commit: Index) -> usize {
        if self.current.0.index <= commit {
            return 0;
        }

        let after = |&&(at, _): &&(LogId, Membership)| at.index > commit;
        self.entries.iter().rev().take_while(after).count()
    }

    pub(crate) fn append(&mut self, at: LogId, membership: Membership) {
        assert!(
            at.index > self.current_log_id().index || self.entries.is_empty(),
            "the membership at {at} is out of order"
        );
        self.entries.push((at, membership));
        self.update_current();
    }

    /// Removes the memberships from index `from` on, because the log was truncated there.
    pub(crate) fn truncate(&mut self, from: Index) {
        self.entries.retain(|&(at, _)| at.index < from);
        self.update_current();
    }

    /// Replaces all memberships with that of a snapshot that has replaced the log.
    pub(crate) fn reset(&mut self, at: LogId, membership: Membership) {
        self.entries.clear();
        self.entries.push((at, membership));
        self.update_current();
    }

    /// The newest membership at or before `index`, with the id of its log entry.
    pub(crate) fn membership_at_index(&self, index: Index) -> Option<&(LogId, Membership)> {
        self.entries.iter().rev().find(|(at, _)| at.index <= index)
    }

    /// Whether memberships before the current one are stored, which
    /// [`forget_before`](Self::forget_before) may remove.
    #[inline]
    pub(crate) fn has_older_memberships(&self) -> bool {
        self.entries.len() > 1
    }

    /// Forgets the memberships that were replaced before `index`, which must be committed.
    pub(crate) fn forget_before(&mut self, index: Index) {
        if self.entries.len() < 2 {
            return;
        }

        let up_to_index = self
            .entries
            .iter()
            .take_while(|(at, _)| at.index <= index)
            .count();
        if up_to_index > 1 {
            self.entries.drain(..up_to_index - 1);
        }
    }

    /// The entries of the memberships that are committed now, and were not when the commit index
    /// was `before`.
    pub(crate) fn committed_since(&self, before: Index, commit: Index) -> Vec<LogId> {
        // Fast path: usually no membership is waiting.
        if self.current.0.index <= before {
            return Vec::new();
        }

        self.entries
            .iter()
            .map(|&(at, _)| at)
            .filter(|at| at.index > before && at.index <= commit)
            .collect()
    }
}
