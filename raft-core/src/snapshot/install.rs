//! `InstallSnapshot` on a follower (paper fig. 13): replaces the log, and then the state machine.

use crate::effect::{Effect, Event};
use crate::error::{CompletionError, Rejected};
use crate::log::Log;
use crate::log::entry_sizes::LogSizes;
use crate::message::{AppendResult, Message, RequestId};
use crate::persistence::pending_writes::SnapshotRecord;
use crate::raft::Raft;
use crate::snapshot::Snapshot;
use crate::types::{LogId, MemberId};

impl Raft {
    /// Rejects a snapshot that contradicts committed entries.
    pub(crate) fn check_snapshot(&self, snapshot: &Snapshot) -> Result<(), Rejected> {
        let last = snapshot.last;
        if self.contradicts_committed(last) {
            return Err(Rejected::CommittedConflict(last.index));
        }
        if last.index <= self.commit {
            return Ok(());
        }

        // The snapshot covers everything that is committed here, so its membership cannot be older
        // than the committed one.
        let committed_membership = self
            .memberships
            .membership_at_index(self.commit)
            .map_or(LogId::ZERO, |&(at, _)| at);
        let at = snapshot.membership_at;
        let fits = at == committed_membership || at.index > self.commit;

        if !fits {
            return Err(Rejected::CommittedConflict(self.commit));
        }
        Ok(())
    }

    /// Handles a snapshot of the current leader, whose file the driver has received completely.
    pub(crate) fn on_install_snapshot(
        &mut self,
        from: MemberId,
        id: RequestId,
        snapshot: Snapshot,
    ) {
        let last = snapshot.last;
        // If the log contains the snapshot's last entry, it keeps the entries after it (paper fig.
        // 13, step 6). A late or repeated snapshot therefore changes nothing.
        if last.index > self.commit && self.log.term_at(last.index) != Some(last.term) {
            if !self.may_replace_log() {
                return self.report_contradiction(from);
            }
            self.replace_log(snapshot);
            self.end_claim_if_log_restored();
        }

        // Everything that a snapshot covers is committed, so it matches the leader's log.
        self.verified_index = self.verified_index.max(last.index);
        self.commit_to(last.index);

        let match_index = self.commit.min(self.verified_index);
        let result = AppendResult::Matched(match_index);
        self.send(
            from,
            Message::AppendEntriesResponse { id, result },
            Some(match_index),
        );
    }

    /// Replaces the whole log with a snapshot (paper fig. 13, step 7). All entries after the commit
    /// index conflict with the leader's log, or follow one that does. Term and vote stay.
    pub(crate) fn replace_log(&mut self, snapshot: Snapshot) {
        assert!(
            self.leadership_mut().is_none(),
            "a leader never replaces its own log"
        );
        let before = self.commit;
        assert!(
            snapshot.last.index > before,
            "{} is committed, and the snapshot at {} is older",
            before,
            snapshot.last
        );

        // Acknowledgements of removed entries must not be sent any more.
        self.outbox.drop_acknowledgements(before.next());
        self.pending_writes.log_changed(before.next());
        self.pending_writes.record_snapshot(SnapshotRecord {
            snapshot: snapshot.clone(),
            replaces_log: true,
        });

        self.log = Log::empty(snapshot.last);
        self.verified_index = self.verified_index.min(before);
        let was_member = self.was_member_at(before);
        self.memberships
            .reset(snapshot.membership_at, snapshot.membership.clone());
        self.commit = snapshot.last.index;

        // Report the snapshot's membership if it is newly committed, because it may have added or
        // removed this node.
        if snapshot.membership_at.index > before {
            let at = snapshot.membership_at;
            self.outbox
                .push(Effect::Event(Event::MembershipCommitted { at }));
            self.report_if_removed(was_member);
        }

        self.snapshots.newest_index = snapshot.last.index;
        self.snapshots.bytes_since_snapshot = 0;
        self.snapshots.is_newest_corrupt = false;
        self.snapshots.log_sizes = LogSizes::starting_after(snapshot.last.index);
        // The snapshot replaces the state machine when the new log is durable.
        self.snapshots.to_install = Some(snapshot);
    }

    /// Asks the driver to install a received snapshot.
    pub(crate) fn flush_install_snapshot(&mut self) {
        // Install one snapshot at a time. A newer snapshot that has arrived meanwhile comes next.
        if self.snapshots.being_installed.is_some() || self.snapshots.to_install.is_none() {
            return;
        }

        // Install a snapshot only when its record is durable: after a crash, the node must find the
        // log and the state machine that belong together.
        let durable = self.durable_index();
        let recorded = |snapshot: &mut Snapshot| snapshot.last.index <= durable;
        if let Some(snapshot) = self.snapshots.to_install.take_if(recorded) {
            self.snapshots.being_installed = Some(snapshot.last);
            // Applying continues after the snapshot.
            self.apply.handed_out = snapshot.last.index;
            self.report_skipped_proposals(snapshot.last.index);
            self.outbox.push(Effect::InstallSnapshot(snapshot));
        }
    }

    pub(crate) fn on_snapshot_installed(&mut self, last: LogId) -> Result<(), CompletionError> {
        // The core did not ask for this snapshot.
        if self.snapshots.being_installed != Some(last) {
            return Err(CompletionError::UnknownSnapshot(last));
        }

        self.snapshots.being_installed = None;
        // A local snapshot that the driver has abandoned for this installation need not be retried.
        self.snapshots.is_wanted = false;
        self.apply.reset_to_snapshot(last.index);
        Ok(())
    }
}
