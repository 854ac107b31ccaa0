//! Restarts a node from its storage.
//!
//! The driver passes only what it has stored. The core derives the terms, the memberships and both
//! ends of the log from the entries, because a mistake in those could elect two leaders.

use alloc::vec::Vec;

use crate::config::{Config, StateMachineKind};
use crate::error::RecoverError;
use crate::invariants::CheckedState;
use crate::log::Log;
use crate::log::entry::{Entry, Payload};
use crate::membership::Membership;
use crate::raft::Raft;
use crate::snapshot::{Snapshot, Snapshots};
use crate::types::{Boot, ClusterId, HardState, Identity, Index, LogId, Term};

/// The durable state that a driver has read from its storage, as the input of [`Raft::recover`].
///
/// Create it with [`new`](Self::new), and then [`push`](Self::push) each stored entry. It keeps no
/// commands, so the log need not fit into memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Recovered {
    pub(crate) identity: Identity,
    pub(crate) hard_state: HardState,
    pub(crate) snapshot: Option<Snapshot>,
    /// The base and the last entry of the log. `None` until the first entry is pushed.
    pub(crate) log: Option<LogEnds>,
    pub(crate) term_runs: Vec<(Index, Term)>,
    pub(crate) memberships: Vec<(LogId, Membership)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogEnds {
    /// The entry before the first one of the log. The core never fetches it, or an earlier entry.
    pub(crate) base: LogId,
    pub(crate) last: LogId,
}

impl Recovered {
    /// Starts recovery from three stored values: the identity of the previous start, the newest
    /// hard state, and the last snapshot that a [`PersistJob`](crate::PersistJob) has recorded.
    #[must_use]
    pub fn new(identity: Identity, hard_state: HardState, snapshot: Option<Snapshot>) -> Self {
        Self {
            identity,
            hard_state,
            snapshot,
            log: None,
            term_runs: Vec::new(),
            memberships: Vec::new(),
        }
    }

    /// Adds the next entry of the log. Pass all stored entries, in the order of their indexes.
    ///
    /// # Errors
    /// If the entry follows neither the previous one nor the snapshot.
    pub fn push(&mut self, entry: &Entry) -> Result<(), RecoverError> {
        let id = entry.id;
        let snapshot_end = self.snapshot_end();
        let LogEnds { base, last } = match self.log {
            Some(log) => log,
            None if id.index == Index(1) => LogEnds::empty_after(LogId::ZERO),
            None if id.index > snapshot_end.index => LogEnds::empty_after(snapshot_end),
            // The term before this entry is not known any more, so the entry serves as the base.
            None => {
                self.log = Some(LogEnds::empty_after(id));
                return Ok(());
            }
        };

        if last.index.0.checked_add(1) != Some(id.index.0) || id.term < last.term {
            return Err(RecoverError::OutOfOrder {
                entry: id,
                after: last,
            });
        }

        self.log = Some(LogEnds { base, last: id });
        if self
            .term_runs
            .last()
            .is_none_or(|&(_, term)| term != id.term)
        {
            self.term_runs.push((id.index, id.term));
        }
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((id, membership.clone()));
        }
        Ok(())
    }

    /// The identity of the previous start.
    #[must_use]
    pub fn identity(&self) -> Identity {
        self.identity
    }

    /// The last entry that the snapshot covers, or [`LogId::ZERO`] if there is no snapshot.
    #[must_use]
    pub fn snapshot_end(&self) -> LogId {
        self.snapshot
            .as_ref()
            .map_or(LogId::ZERO, |snapshot| snapshot.last)
    }

    pub(crate) fn log_ends(&self) -> LogEnds {
        self.log
            .unwrap_or(LogEnds::empty_after(self.snapshot_end()))
    }

    /// Checks that the storage belongs to the node that starts, and that this is a later boot.
    fn check_identity(&self, given: Identity) -> Result<(), RecoverError> {
        let stored = self.identity;
        if (stored.cluster, stored.member) != (given.cluster, given.member) {
            return Err(RecoverError::OtherOwner { stored, given });
        }
        if given.boot <= stored.boot || given.boot > Boot::MAX {
            return Err(RecoverError::BadBoot {
                stored: stored.boot,
                given: given.boot,
            });
        }
        Ok(())
    }

    /// Checks the snapshot's membership against the entries that the log still has before its end.
    fn check_snapshot_membership(&self) -> Result<(), RecoverError> {
        let Some(snapshot) = &self.snapshot else {
            return Ok(());
        };

        let is_covered = |(at, _): &&(LogId, Membership)| at.index <= snapshot.last.index;
        let fits = match self.memberships.iter().rfind(is_covered) {
            Some((at, membership)) => {
                *at == snapshot.membership_at && *membership == snapshot.membership
            }
            None => snapshot.membership_at.index <= self.log_ends().base.index,
        };
        if !fits {
            return Err(RecoverError::BadSnapshot(snapshot.last));
        }
        Ok(())
    }
}

impl LogEnds {
    /// The ends of an empty log that starts after `base`.
    pub(crate) const fn empty_after(base: LogId) -> Self {
        Self { base, last: base }
    }
}

/// A summary of a node's durable state, for [`recover_from_summary`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskSummary {
    /// The identity of this node, with a new boot number.
    pub identity: Identity,
    /// The newest hard state.
    pub hard_state: HardState,
    /// The last compacted entry. [`LogId::ZERO`] if the log starts at index 1.
    pub base: LogId,
    /// The snapshot that was recorded last. A snapshot that ends at [`LogId::ZERO`] only provides
    /// the membership for an empty log.
    pub snapshot: Option<Snapshot>,
    /// The first index and the term of each run of entries with equal terms, in ascending order.
    pub runs: Vec<(Index, Term)>,
    /// The last index of the log, or `base.index` if it is empty.
    pub last: Index,
    /// All memberships in the log, in ascending order. Those that the snapshot covers may be
    /// omitted.
    pub memberships: Vec<(LogId, Membership)>,
    /// The last entry that the state machine has applied.
    pub applied: Index,
}

/// Like [`Raft::recover`], but for a log that has an index of its terms and memberships, so that
/// the driver need not read each entry.
///
/// The core trusts that the summary is complete: a missing membership can elect two leaders. The
/// driver must also check that the storage belongs to this node, and raise the boot number.
///
/// # Errors
/// If the settings are invalid, or no node could have written this state.
pub fn recover_from_summary(config: Config, disk: DiskSummary) -> Result<Raft, RecoverError> {
    config.validate().map_err(RecoverError::Config)?;
    // Without a cluster id, the node could not tell its own cluster's messages from others.
    if disk.identity.cluster == ClusterId::UNKNOWN {
        return Err(RecoverError::NoCluster);
    }

    let log = Log::from_runs(disk.base, disk.runs, disk.last)
        .map_err(|(at, before)| RecoverError::BadRuns { at, before })?;
    let last = log.last();

    // Reject a log with a later term than the stored one. The term is always stored before or
    // with the first entry of that term.
    let claimed = last.max(disk.hard_state.claim.unwrap_or_default());
    if claimed.term > disk.hard_state.term {
        return Err(RecoverError::TermBehindLog {
            stored: disk.hard_state.term,
            last: claimed,
        });
    }

    // Only entries in the log can be committed or applied.
    for index in [disk.hard_state.commit, disk.applied] {
        if index > last.index {
            return Err(RecoverError::BeyondLog { index, last });
        }
    }

    check_snapshot(&log, disk.snapshot.as_ref(), disk.applied)?;
    let memberships = collect_memberships(&log, disk.snapshot.as_ref(), disk.memberships)?;
    let covered = disk.snapshot.as_ref().map(|snapshot| snapshot.last.index);

    let mut raft = Raft::from_stored_state(
        config,
        disk.identity,
        disk.hard_state,
        log,
        memberships,
        disk.applied,
    );

    // Ignore a snapshot of the empty state. It only carries the membership, and cannot be sent
    // to peers.
    raft.snapshots = Snapshots::new(
        disk.snapshot
            .filter(|snapshot| snapshot.last != LogId::ZERO),
        disk.applied,
    );

    // The stored commit index is only a hint. Snapshots cover only committed entries.
    raft.commit_to(covered.unwrap_or_default());
    raft.begin_survey();
    raft.last_checked = CheckedState::of(&raft);
    Ok(raft)
}

impl Raft {
    /// Restarts a node from its storage. It begins with a [survey](crate#rollbacks). With a
    /// [`Storage`](crate::Storage), use [`Raft::open`] instead.
    ///
    /// `identity` is the node that you mean to start, with a higher boot number than the stored
    /// one. Store it after this call, and before you take the first effect.
    ///
    /// `applied` is the last entry in the state machine. If you have loaded the snapshot, that is
    /// [`Recovered::snapshot_end`]. A state machine on disk stores this id in the same transaction
    /// as the effect of each entry, and may be further.
    ///
    /// # Errors
    /// If the settings are invalid, the storage belongs to another node, no node could have
    /// written its content, or the state machine does not fit it.
    pub fn recover(
        config: Config,
        identity: Identity,
        recovered: Recovered,
        applied: LogId,
    ) -> Result<Self, RecoverError> {
        recovered.check_identity(identity)?;
        recovered.check_snapshot_membership()?;

        let snapshot = recovered.snapshot_end();
        let may_be_ahead = config.state_machine == StateMachineKind::OnDisk;
        if applied.index < snapshot.index || (applied != snapshot && !may_be_ahead) {
            return Err(RecoverError::SnapshotNotLoaded { applied, snapshot });
        }

        let LogEnds { base, last } = recovered.log_ends();
        let summary = DiskSummary {
            identity,
            hard_state: recovered.hard_state,
            base,
            snapshot: recovered.snapshot,
            runs: recovered.term_runs,
            last: last.index,
            memberships: recovered.memberships,
            applied: applied.index,
        };

        let raft = recover_from_summary(config, summary)?;
        if !raft.log.contains(applied) {
            return Err(RecoverError::AppliedOtherEntry(applied));
        }
        Ok(raft)
    }
}

/// The snapshot's membership, followed by those in the log after it.
fn collect_memberships(
    log: &Log,
    snapshot: Option<&Snapshot>,
    in_log: Vec<(LogId, Membership)>,
) -> Result<Vec<(LogId, Membership)>, RecoverError> {
    // The log after a snapshot may contain no membership, so the snapshot's membership comes first.
    let mut memberships = Vec::new();
    if let Some(snapshot) = snapshot {
        let at = snapshot.membership_at;
        if at.index > log.base().index && !log.contains(at) {
            return Err(RecoverError::BadMembership(at));
        }
        memberships.push((at, snapshot.membership.clone()));
    }

    // The newest membership in the log is in force, committed or not (thesis §4.1).
    for (at, membership) in in_log {
        // The snapshot contains the newest membership that it covers.
        if snapshot.is_some_and(|snapshot| at.index <= snapshot.last.index) {
            continue;
        }

        // Check that the memberships are in order and in the log, because a wrong one would mean
        // wrong quorums.
        let in_order = memberships
            .last()
            .is_none_or(|(before, _)| before.index < at.index);
        if !in_order || at.index <= log.base().index || !log.contains(at) {
            return Err(RecoverError::BadMembership(at));
        }
        memberships.push((at, membership));
    }

    // Only a node that never received anything has no membership. See `join`.
    if memberships.is_empty() && log.last() != LogId::ZERO {
        return Err(RecoverError::NoMembership);
    }
    Ok(memberships)
}

/// Checks that no entry is missing between the snapshot, the log and the state machine.
fn check_snapshot(
    log: &Log,
    snapshot: Option<&Snapshot>,
    applied: Index,
) -> Result<(), RecoverError> {
    let base = log.base();
    let end = snapshot.map_or(LogId::ZERO, |snapshot| snapshot.last);
    let valid = snapshot.is_none_or(Snapshot::is_valid);
    // The snapshot must cover all compacted entries, and end with an entry of this log.
    if end.index < base.index || !log.contains(end) || !valid {
        return Err(RecoverError::BadSnapshot(end));
    }

    // The state machine needs compacted entries, which cannot be applied any more.
    if applied < base.index {
        return Err(RecoverError::AppliedBehindLog { applied, base });
    }
    Ok(())
}
