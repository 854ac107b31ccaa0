//! Replication on a follower (paper §5.3): checks, truncates and extends the log.

use crate::error::Rejected;
use crate::log::entries::Entries;
use crate::log::entry::{Entry, Payload};
use crate::message::{AppendResult, Message, RequestId};
use crate::raft::Raft;
use crate::types::{Index, LogId, MemberId};

impl Raft {
    /// Rejects an `AppendEntries` that contradicts a committed entry, or that would leave a log
    /// without any membership. No correct leader sends such a request.
    pub(crate) fn check_append(&self, prev: LogId, entries: &Entries) -> Result<(), Rejected> {
        // Fast path: the entries continue this log, so all of them are new.
        if prev == self.log.last() {
            return match entries.first() {
                Some(first) if !self.keeps_membership(first) => Err(Rejected::Malformed),
                _ => Ok(()),
            };
        }

        let mut ids = [prev]
            .into_iter()
            .chain(entries.iter().map(|entry| entry.id));
        if let Some(id) = ids.find(|&id| self.contradicts_committed(id)) {
            return Err(Rejected::CommittedConflict(id.index));
        }

        // The consistency check will fail, so the new entries need no further checks.
        if !self.log_matches_at(prev) {
            return Ok(());
        }

        match entries.iter().find(|entry| !self.has_entry(entry)) {
            Some(first) if !self.keeps_membership(first) => Err(Rejected::Malformed),
            _ => Ok(()),
        }
    }

    /// Whether this log contains the entry `prev`. A compacted entry counts, because `check_append`
    /// has compared it as far as possible. That is exact for the entries of the leader's own term,
    /// and only those decide a commit.
    fn log_matches_at(&self, prev: LogId) -> bool {
        prev.index < self.log.base().index || self.log.contains(prev)
    }

    fn has_entry(&self, entry: &Entry) -> bool {
        entry.id.index <= self.log.base().index || self.log.contains(entry.id)
    }

    /// Handles an `AppendEntries` of the current leader (paper fig. 2), which has passed
    /// `check_append`.
    pub(crate) fn on_append_entries(
        &mut self,
        from: MemberId,
        id: RequestId,
        prev: LogId,
        entries: Entries,
        commit: Index,
    ) {
        self.end_dispute_if_history_kept(prev);

        // The consistency check. The hint lets the leader skip a whole term instead of one entry
        // (paper §5.3).
        if !self.log_matches_at(prev) {
            let hint = self.log.last_possible_match(prev.index, prev.term);
            let result = AppendResult::Conflict {
                prev: prev.index,
                hint,
                has_claim: self.claim.is_active(),
            };
            self.send(from, Message::AppendEntriesResponse { id, result }, None);
            return;
        }

        // With `prev`, all entries up to the last new one match the leader's log (Log Matching,
        // paper §5.3).
        let verified = entries.last().map_or(prev.index, |last| last.id.index);
        let new = self.skip_existing_entries(prev, entries);
        let (new, rejected_from) = self.reject_commands_if_full(id, new);

        // Do not acknowledge the entries that were rejected because the disk is full.
        let verified = rejected_from.map_or(verified, Index::previous);
        self.append_new_entries(new);

        // Never lower the verified index, although a delayed request may cover less of the log.
        self.verified_index = self.verified_index.max(verified);
        // Entries after the verified index may differ from the leader's, even if they have been
        // committed there.
        self.commit_to(commit.min(self.verified_index));

        let match_index = verified.max(self.commit.min(self.verified_index));
        // Report a full disk, so that the leader stops sending commands until there is free space.
        let result = if self.disk_full.is_full() {
            AppendResult::Full(match_index)
        } else {
            AppendResult::Matched(match_index)
        };

        // The response waits until the entries that it acknowledges are on disk.
        self.send(
            from,
            Message::AppendEntriesResponse { id, result },
            Some(match_index),
        );
    }

    /// Skips the entries that this log already has. A delayed or repeated `AppendEntries` therefore
    /// truncates nothing.
    #[inline]
    pub(crate) fn skip_existing_entries(&self, prev: LogId, entries: Entries) -> Entries {
        if prev.index >= self.log.last().index {
            return entries;
        }

        let existing = entries.iter().take_while(|entry| self.has_entry(entry));
        let count = existing.count();
        entries.skip(count)
    }

    /// Appends entries that this log does not have yet, after truncating any conflicting entries.
    #[inline]
    pub(crate) fn append_new_entries(&mut self, new: Entries) {
        let Some(first) = new.first().map(|first| first.id.index) else {
            return;
        };

        // The first new entry conflicts with an existing one: the leader's log wins (paper §5.3).
        if first <= self.log.last().index {
            self.truncate(first);
        }

        self.append_all(new);
        self.end_claim_if_log_restored();
    }

    /// Whether the log still contains a membership if it continues with `first`. A node could not
    /// restart from a log without one.
    fn keeps_membership(&self, first: &Entry) -> bool {
        let before = first.id.index.previous();
        matches!(first.payload, Payload::Membership(_))
            || self.memberships.membership_at_index(before).is_some()
    }

    /// Handles a heartbeat of the current leader. Commits only entries that are known to match the
    /// leader's log.
    pub(crate) fn on_heartbeat(&mut self, from: MemberId, id: RequestId, commit: Index) {
        self.commit_to(commit.min(self.verified_index));

        // Report only durable entries, so that the response does not wait for the disk. The leader
        // needs it at once to confirm its leadership.
        let match_index = self.verified_index.min(self.durable_index());
        let response = self.heartbeat_response(id, match_index);
        self.send(from, response, Some(match_index));
    }

    /// Removes the entries from `from` on, and undoes their memberships and pending
    /// acknowledgements.
    fn truncate(&mut self, from: Index) {
        assert!(
            from > self.commit,
            "entry {from} is committed (up to {}) and cannot be truncated",
            self.commit
        );
        assert!(
            self.leadership_mut().is_none(),
            "a leader never truncates its own log (paper §5.3)"
        );

        self.log.truncate(from);
        // The membership before the removed one is in force again (thesis §4.1).
        self.memberships.truncate(from);

        // Acknowledgements of removed entries must not be sent any more.
        self.outbox.drop_acknowledgements(from);
        self.pending_writes.log_changed(from);
        // Lower the verified index, because the truncated entries no longer match the leader's log.
        self.verified_index = self.verified_index.min(from.previous());
    }

    fn append_all(&mut self, entries: Entries) {
        for entry in &entries {
            self.on_entry_appended(entry);
        }
        self.log.append_all(entries);
    }

    /// Appends an entry on the leader.
    pub(crate) fn append(&mut self, entry: Entry) {
        debug_assert!(
            self.leadership_mut()
                .is_none_or(|leadership| leadership.transfer.is_none()),
            "a leader appends nothing during a leadership transfer (thesis §3.10)"
        );
        self.on_entry_appended(&entry);
        self.log.append(entry);
    }

    fn on_entry_appended(&mut self, entry: &Entry) {
        self.pending_writes.log_changed(entry.id.index);
        // A membership is in force as soon as it is appended, not when it is committed (thesis
        // §4.1).
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.append(entry.id, membership.clone());
        }
    }
}
