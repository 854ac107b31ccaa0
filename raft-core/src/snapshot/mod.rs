//! Snapshots (paper §7, thesis §5.1): when the driver takes one, who receives one, and what a
//! received one does to the log.
//!
//! The driver stores and transfers the files. The core guarantees that a snapshot never replaces
//! committed entries, never changes the term or the vote, and never takes the state machine back to
//! an older state.

pub(crate) mod compaction;

use alloc::collections::VecDeque;

use crate::config::SnapshotPolicy;
use crate::effect::{Effect, Event};
use crate::error::{CompletionError, Rejected};
use crate::log::Log;
use crate::log::entry::Entry;
use crate::log::sizes::LogSizes;
use crate::membership::Membership;
use crate::message::{AppendResult, Message, RequestId};
use crate::persistence::pending_writes::SnapshotRecord;
use crate::raft::Raft;
use crate::replication::progress::Mode;
use crate::role::Role;
use crate::types::{Index, JobId, LogId, MemberId, NodeId};

/// How often the delay before another attempt doubles. The first delay is an election timeout.
const RETRY_DOUBLINGS_MAX: u32 = 5;

/// The precision of [`SnapshotPolicy::retained_bytes`]: it is divided into this many steps.
const RETAINED_STEPS: usize = 16;

/// The metadata of a snapshot. The snapshot holds the state machine after the entry `last`, and
/// replaces the log up to that entry.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Snapshot {
    /// The last entry that the snapshot covers (lastIncludedIndex and lastIncludedTerm, paper fig.
    /// 13).
    #[doc(alias = "lastIncludedIndex", alias = "lastIncludedTerm")]
    pub last: LogId,
    /// The membership as of the snapshot's last entry.
    pub membership: Membership,
    /// The log entry of the snapshot's membership, which is `last` or an earlier entry.
    pub membership_at: LogId,
}

impl Snapshot {
    /// Whether the fields are consistent, and the membership has voters.
    pub(crate) fn is_valid(&self) -> bool {
        let last = self.last;
        let at = self.membership_at;
        let before = at.index < last.index && at.term <= last.term;
        (before || at == last) && !self.membership.voters().is_empty()
    }
}

/// The snapshots of this node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct Snapshots {
    /// The newest snapshot that is recorded on disk. Followers receive it, and the log may be
    /// compacted up to it.
    pub(crate) durable: Option<Snapshot>,
    /// Snapshots whose record is being written, in ascending order.
    pub(crate) recording: VecDeque<(JobId, Snapshot)>,
    /// The end of the newest snapshot, recorded or not.
    newest: Index,
    /// The snapshot that the driver is taking, and the part of `bytes_since` that it covers.
    taking: Option<(Snapshot, usize)>,
    /// The number of failed attempts in a row.
    failed: u32,
    /// Whether a snapshot is due before the next snapshot point: the driver has asked for one, or
    /// the last attempt has failed.
    pub(crate) is_wanted: bool,
    /// When the next attempt is allowed.
    pub(crate) retry_at: u64,
    /// Whether the newest snapshot file is damaged and must be replaced.
    damaged: bool,
    /// The driver has asked to compact the log up to this entry.
    pub(crate) unwanted_to: Index,
    pub(crate) sizes: LogSizes,
    /// Size of the entries that were applied since the newest snapshot, in bytes.
    bytes_since: usize,
    /// Multiplies the limits of the policy. 0 counts as 1.
    interval_factor: u32,
    /// A received snapshot that replaces the state machine as soon as it is recorded.
    to_install: Option<Snapshot>,
    /// The snapshot that the driver is installing.
    installing: Option<LogId>,
}

impl Snapshots {
    pub(crate) fn new(found: Option<Snapshot>, applied: Index) -> Self {
        Self {
            sizes: LogSizes::after(applied),
            newest: found.as_ref().map_or(Index::ZERO, |found| found.last.index),
            durable: found,
            ..Self::default()
        }
    }

    /// The cluster starts from a snapshot that ends at `last`.
    pub(crate) fn bootstrap(&mut self, last: Index) {
        self.newest = last;
    }

    /// The end of the snapshot that the driver is taking.
    pub(crate) fn taking(&self) -> Option<LogId> {
        self.taking.as_ref().map(|(snapshot, _)| snapshot.last)
    }

    /// The end of the snapshot that is about to replace the state machine.
    pub(crate) fn installing(&self) -> Option<LogId> {
        let waiting = self.to_install.as_ref().map(|snapshot| snapshot.last);
        waiting.or(self.installing)
    }

    /// Counts entries up to `last` that were handed out to apply.
    pub(crate) fn note_applying(&mut self, last: Index, bytes: usize, policy: &SnapshotPolicy) {
        self.bytes_since = self.bytes_since.saturating_add(bytes);
        self.sizes
            .add(last, bytes, policy.retained_bytes / RETAINED_STEPS);
    }

    /// Allows the next attempt at once, because the cause of the failure is gone.
    pub(crate) fn retry_at_once(&mut self) {
        self.failed = 0;
        self.retry_at = 0;
    }

    /// Whether a snapshot is about to replace the state machine. Nothing is applied until then.
    pub(crate) fn replaces_state(&self) -> bool {
        self.to_install.is_some() || self.installing.is_some()
    }

    #[inline]
    pub(crate) fn may_flush(&self) -> bool {
        self.to_install.is_some()
    }

    /// The write `job`, which records `snapshot`, was handed out.
    pub(crate) fn note_recording(&mut self, job: JobId, snapshot: Snapshot) {
        self.recording.push_back((job, snapshot));
    }
}

impl Raft {
    // ---- taking ----

    /// The limits of the policy on entries and bytes, if a snapshot could begin now.
    #[inline]
    fn snapshot_interval(&self) -> Option<(u64, usize)> {
        let policy = self.config.snapshots.as_ref()?;
        let snapshots = &self.snapshots;
        let factor = snapshots.interval_factor.max(1);
        let may_begin = snapshots.taking.is_none()
            && !snapshots.replaces_state()
            && self.now >= snapshots.retry_at;

        if !may_begin {
            return None;
        }

        let entries_max = policy.entries_max.saturating_mul(factor.into());
        let bytes_max = policy.bytes_max.saturating_mul(factor as usize);
        Some((entries_max, bytes_max))
    }

    /// Finds the first *snapshot point* among the next entries to apply, which have this size.
    /// Returns the number of entries up to it, and their size.
    ///
    /// Snapshots at the same entry are equal files, which can repair each other. So all nodes
    /// prefer the same round indexes, wherever their last snapshots were.
    pub(crate) fn snapshot_point(&self, entries: &[Entry], bytes: usize) -> Option<(usize, usize)> {
        let (entries_max, bytes_max) = self.snapshot_interval()?;
        let before = self.snapshots.bytes_since;
        let last = entries.last()?.id.index.0;

        // Fast path: most batches are far from a point.
        if last % entries_max >= entries.len() as u64 && before + bytes < bytes_max / 2 {
            return None;
        }

        let mut since = before;
        let is_point = |entry: &Entry| {
            since += entry.len_bytes();
            let index = entry.id.index.0;
            let count = index.saturating_sub(self.snapshots.newest.0).max(1);
            // The size of the entries between two indexes that are as round as this one.
            let period = (since as u64 / count).saturating_mul(1 << index.trailing_zeros());
            index.is_multiple_of(entries_max)
                || (since >= bytes_max / 2 && period >= bytes_max as u64 / 3 * 2)
                || since / 2 >= bytes_max
        };

        let count = entries.iter().position(is_point)? + 1;
        Some((count, since - before))
    }

    /// Whether the driver should take a snapshot now, without waiting for a snapshot point.
    #[inline]
    pub(crate) fn is_snapshot_due(&self) -> bool {
        let Some((entries_max, bytes_max)) = self.snapshot_interval() else {
            return false;
        };

        let snapshots = &self.snapshots;
        let entries = self.apply.handed.0.saturating_sub(snapshots.newest.0);
        // Snapshot points have passed while the last snapshot was being taken.
        let due = entries / 2 >= entries_max
            || snapshots.bytes_since / 2 >= bytes_max
            || snapshots.is_wanted
            || (snapshots.newest.next()..=self.apply.handed).contains(&snapshots.unwanted_to);

        // A damaged file is replaced even if nothing was applied since.
        (due && entries > 0) || snapshots.damaged
    }

    /// Describes a snapshot of the state after the entry `index`. Returns none if that entry is not
    /// committed, or was compacted.
    #[must_use]
    pub fn snapshot_at(&self, index: Index) -> Option<Snapshot> {
        // A snapshot of uncommitted entries could not be undone.
        if index > self.commit || index == Index::ZERO {
            return None;
        }
        let term = self.log.term_at(index)?;

        // Not the newest membership: its entry may still be truncated.
        let (membership_at, membership) = self.memberships.in_force_at(index)?;
        Some(Snapshot {
            last: LogId { index, term },
            membership: membership.clone(),
            membership_at: *membership_at,
        })
    }

    pub(crate) fn on_set_snapshot_interval_factor(&mut self, factor: u32) {
        self.snapshots.interval_factor = factor;
    }

    /// Asks the driver for a snapshot. It must contain all entries that were handed out so far, and
    /// none of the later ones.
    #[inline(never)]
    pub(crate) fn take_snapshot(&mut self) {
        let Some(snapshot) = self.snapshot_at(self.apply.handed) else {
            return;
        };

        // Compaction will measure from the end of this snapshot.
        self.snapshots.sizes.store_position();
        self.snapshots.taking = Some((snapshot.clone(), self.snapshots.bytes_since));
        self.outbox.push(Effect::TakeSnapshot(snapshot));
    }

    /// Ends the snapshot in progress. Returns it, and the part of `bytes_since` that it covers.
    fn end_taking(&mut self, last: LogId) -> Result<(Snapshot, usize), CompletionError> {
        let taking = &mut self.snapshots.taking;
        let ended = taking.take_if(|(snapshot, _)| snapshot.last == last);
        ended.ok_or(CompletionError::UnknownSnapshot(last))
    }

    pub(crate) fn on_snapshot_failed(&mut self, last: LogId) -> Result<(), CompletionError> {
        self.end_taking(last)?;

        // The delay doubles, because a failed attempt can cost the disk as much as a successful
        // one.
        let delay = u64::from(self.config.election_timeout_ticks) << self.snapshots.failed;
        self.snapshots.failed = (self.snapshots.failed + 1).min(RETRY_DOUBLINGS_MAX);
        self.snapshots.retry_at = self.now + delay;
        self.snapshots.is_wanted = true;
        Ok(())
    }

    pub(crate) fn on_snapshot_taken(&mut self, last: LogId) -> Result<(), CompletionError> {
        let (snapshot, bytes) = self.end_taking(last)?;
        self.snapshots.failed = 0;
        self.snapshots.is_wanted = false;

        // A newer snapshot has arrived from the leader in the meantime. This one replaces nothing.
        if last.index < self.snapshots.newest {
            return Ok(());
        }

        // The newest file may have been damaged, and is replaced now.
        self.snapshots.damaged = false;
        // Entries that were applied while the file was written belong to the next snapshot.
        self.snapshots.bytes_since = self.snapshots.bytes_since.saturating_sub(bytes);

        // A snapshot that only replaces a damaged file needs no new record.
        if last.index > self.snapshots.newest {
            self.snapshots.newest = last.index;
            self.pending_writes.record_snapshot(SnapshotRecord {
                snapshot,
                replaces_log: false,
            });
        }
        Ok(())
    }

    pub(crate) fn on_snapshot_damaged(&mut self, last: LogId) {
        let newest = self.snapshots.durable.as_ref();
        let is_newest =
            newest.is_some_and(|newest| newest.last == last) && last.index == self.snapshots.newest;
        // An older file is about to be deleted.
        if is_newest {
            self.snapshots.damaged = true;
        }
    }

    // ---- receiving (InstallSnapshot, paper fig. 13) ----

    /// Rejects a snapshot that contradicts committed entries.
    pub(crate) fn check_snapshot(&self, snapshot: &Snapshot) -> Result<(), Rejected> {
        let last = snapshot.last;
        if self.contradicts_committed(last) {
            return Err(Rejected::CommittedConflict(last.index));
        }
        if last.index <= self.commit {
            return Ok(());
        }

        // The snapshot covers everything that is committed here. So its membership cannot be older.
        let committed_membership = self
            .memberships
            .in_force_at(self.commit)
            .map_or(LogId::ZERO, |&(at, _)| at);
        let at = snapshot.membership_at;
        let fits = at == committed_membership || at.index > self.commit;

        if !fits {
            return Err(Rejected::CommittedConflict(self.commit));
        }
        Ok(())
    }

    /// Handles a snapshot of the current leader, whose file the driver has received completely.
    pub(crate) fn on_snapshot_request(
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
            self.end_claim_if_reached();
        }

        // Everything that a snapshot covers is committed, so it matches the leader's log.
        self.verified = self.verified.max(last.index);
        self.commit_to(last.index);

        let match_index = self.commit.min(self.verified);
        let result = AppendResult::Matched(match_index);
        self.send(
            from,
            Message::AppendResponse { id, result },
            Some(match_index),
        );
    }

    /// Replaces the whole log with a snapshot (paper fig. 13, step 7). All entries after the commit
    /// index conflict with the leader's log, or follow one that does. Term and vote stay.
    pub(crate) fn replace_log(&mut self, snapshot: Snapshot) {
        assert!(
            self.leadership().is_none(),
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
        self.verified = self.verified.min(before);
        let was_member = self.was_member_at(before);
        self.memberships
            .reset(snapshot.membership_at, snapshot.membership.clone());
        self.commit = snapshot.last.index;

        // The snapshot may skip the entry that added or removed this node.
        if snapshot.membership_at.index > before {
            let at = snapshot.membership_at;
            self.outbox
                .push(Effect::Event(Event::MembershipCommitted { at }));
            self.report_if_removed(was_member);
        }

        self.snapshots.newest = snapshot.last.index;
        self.snapshots.bytes_since = 0;
        self.snapshots.damaged = false;
        self.snapshots.sizes = LogSizes::after(snapshot.last.index);
        // The state machine follows when the new log is durable.
        self.snapshots.to_install = Some(snapshot);
    }

    /// Asks the driver to install a received snapshot.
    pub(crate) fn flush_install_snapshot(&mut self) {
        // One at a time. A newer snapshot that has arrived meanwhile comes next.
        if self.snapshots.installing.is_some() || self.snapshots.to_install.is_none() {
            return;
        }

        // Only after its record is on disk: after a crash, the node must find the log and the state
        // machine that belong together.
        let durable = self.durable_index();
        let recorded = |snapshot: &mut Snapshot| snapshot.last.index <= durable;
        if let Some(snapshot) = self.snapshots.to_install.take_if(recorded) {
            self.snapshots.installing = Some(snapshot.last);
            // Applying continues after the snapshot.
            self.apply.handed = snapshot.last.index;
            self.outbox.push(Effect::InstallSnapshot(snapshot));
        }
    }

    pub(crate) fn on_snapshot_installed(&mut self, last: LogId) -> Result<(), CompletionError> {
        // The core did not ask for this snapshot.
        if self.snapshots.installing != Some(last) {
            return Err(CompletionError::UnknownSnapshot(last));
        }

        self.snapshots.installing = None;
        // A snapshot that the driver has given up for this one need not be repeated.
        self.snapshots.is_wanted = false;
        self.apply.replaced(last.index);
        Ok(())
    }

    // ---- sending ----

    /// The snapshot for a peer that needs compacted entries. None while the first one is on its way
    /// to the disk, or while the state machine is being replaced.
    fn snapshot_to_send(&self) -> Option<Snapshot> {
        if !self.config.snapshots.is_some_and(|policy| policy.on_demand) {
            return self.snapshots.durable.clone();
        }
        if self.snapshots.replaces_state() {
            return None;
        }
        self.snapshot_at(self.apply.handed)
    }

    /// Starts to send a snapshot to a peer that needs compacted entries.
    pub(crate) fn send_snapshot(&mut self, node: NodeId) {
        let Some(snapshot) = self.snapshot_to_send() else {
            return;
        };

        let Some(member) = self.with_peer(node, |peer| peer.member) else {
            return;
        };
        // Before the transfer gets its number, so that their refusals count as outdated.
        self.send_compacted_terms(member);

        // Until the transfer ends, the peer gets only heartbeats.
        let number = self.next_number();
        let last = snapshot.last.index;
        self.with_peer(node, |peer| peer.become_snapshot(number, last));

        let id = self.request_id(number);
        let envelope = self.envelope(member, Message::SnapshotRequest { id, snapshot });
        crate::invariants::check_sent(self, &envelope);
        // Not held for the disk: the snapshot is committed, and a leader's term is durable.
        self.outbox.push(Effect::SendSnapshot(envelope));
    }

    pub(crate) fn on_snapshot_transfer_ended(&mut self, id: RequestId, delivered: bool) {
        // The transfer belongs to an earlier process of this node.
        if id.boot != self.identity.boot {
            return;
        }

        let now = self.now;
        let newest = self.last_number;
        // Without leadership, the transfer does not matter any more.
        let Role::Leader(leadership) = &mut self.role else {
            return;
        };

        // The peer may have caught up by other means, and be replicating already.
        let peer = leadership
            .peers
            .values_mut()
            .find(|peer| matches!(peer.mode, Mode::Snapshot { number, .. } if number == id.number));
        if let Some(peer) = peer {
            peer.end_snapshot(delivered, newest, now);
        }
    }
}
