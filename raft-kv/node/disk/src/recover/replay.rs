//! Replays the log entries after a snapshot on a state machine, and reports how far the replay got.

use raft_core::{Entry, LogId, Payload, Snapshot};
use raft_log::Files;
use raft_log::salvage::FlippedBit;
use raft_node_machine::StateMachine;
use raft_node_machine::wire::{self, SnapshotHead};
use raft_node_replica::Fatal;

use super::{Directories, MergedLog, RecoverError, Report, Unused};

/// The progress of replaying the log on a recovered state.
#[derive(Debug, Default)]
pub struct Replay {
    /// The last applied entry.
    pub last_applied: LogId,
    /// The corrected bit flips in the files from which the state has taken data.
    pub corrected_bits: Vec<FlippedBit>,
    /// The last entry of the snapshot from which the replay started.
    base_snapshot: Option<LogId>,
    /// The snapshot head, with the cluster id and the newest membership. `None` if the head is
    /// lost, or nothing is applied.
    head: Option<SnapshotHead>,
    /// Whether the replay has stopped because the next entry depends on lost data.
    pub(super) is_blocked: bool,
}

/// The result of a finished [`Replay`].
#[derive(Debug)]
pub struct ReplayResult {
    /// The snapshot head for a backup of the rebuilt state.
    pub head: SnapshotHead,
    /// Which files and log entries the state was built from.
    pub report: Report,
}

impl Replay {
    /// Creates a replay that starts after the snapshot at `last_applied`, whose head may be lost.
    /// [`Replay::default`] starts at entry 1.
    #[must_use]
    pub fn after_snapshot(last_applied: LogId, head: Option<SnapshotHead>) -> Self {
        Self {
            last_applied,
            base_snapshot: Some(last_applied),
            head,
            ..Self::default()
        }
    }

    /// Applies the next entries as far as possible. `term_ends` has the last entry to apply of each
    /// term. `apply` returns false if the effect of an entry depends on lost data.
    ///
    /// # Errors
    /// If an intact entry cannot be decoded, or if `apply` fails.
    pub fn apply_entries(
        &mut self,
        log: &MergedLog<'_, impl Files>,
        term_ends: Vec<LogId>,
        mut apply: impl FnMut(&Entry) -> Result<bool, RecoverError>,
    ) -> Result<(), RecoverError> {
        for end in term_ends {
            while self.last_applied.index < end.index {
                let next = LogId {
                    index: self.last_applied.index.next(),
                    term: end.term,
                };
                let (entries, flipped) = log.read_entries(next)?;
                // Stop the replay if the entry has become unreadable since the scan.
                if entries.is_empty() {
                    return Ok(());
                }

                for bit in flipped {
                    if !self.corrected_bits.contains(bit) {
                        self.corrected_bits.push(bit.clone());
                    }
                }
                for entry in entries
                    .iter()
                    .take_while(|entry| entry.id.index <= end.index)
                {
                    if !apply(entry)? {
                        self.is_blocked = true;
                        return Ok(());
                    }
                    self.record_applied_entry(entry);
                }
            }
        }
        Ok(())
    }

    fn record_applied_entry(&mut self, entry: &Entry) {
        self.last_applied = entry.id;
        let Payload::Membership(membership) = &entry.payload else {
            return;
        };

        let snapshot = Snapshot {
            last: entry.id,
            membership: membership.clone(),
            membership_at: entry.id,
        };
        match &mut self.head {
            Some(head) => head.snapshot = snapshot,
            None => self.head = Some(initial_head(snapshot)),
        }
    }

    /// Ends the replay, and builds its report. `unused` lists the snapshots that were needed, but
    /// could not be used.
    ///
    /// # Errors
    /// [`RecoverError::NothingLeft`].
    pub fn finish(
        self,
        log: &MergedLog<'_, impl Files>,
        unused: Vec<Unused>,
    ) -> Result<ReplayResult, RecoverError> {
        let directories = log.directories;
        let Some(head) = self.backup_head(directories) else {
            return Err(no_usable_state_error(&unused));
        };

        let commit = log.commit_index_up_to(self.last_applied);
        let report = Report {
            used_directories: directories.used_directories(),
            unused: directories.unused_paths().chain(unused).collect(),
            snapshot: self.base_snapshot,
            commit,
            uncertain: self.last_applied.index.0 - commit.0,
            membership: head.snapshot.membership.clone(),
            unapplied: log.unapplied_entries_after(&self),
            corrected: self.corrected_bits,
        };
        Ok(ReplayResult { head, report })
    }

    /// Returns the snapshot head for a backup of the replayed state. Returns `None` if nothing is
    /// applied, or no membership is known.
    fn backup_head(&self, directories: &Directories<impl Files>) -> Option<SnapshotHead> {
        // If the head is lost, use any known membership, because a restored cluster gets new
        // members.
        let substitute = || {
            let (_, membership) = directories.newest_membership()?;
            Some(initial_head(Snapshot {
                last: self.last_applied,
                membership: membership.clone(),
                membership_at: self.last_applied,
            }))
        };

        let mut head = self.head.clone().or_else(substitute)?;
        head.cluster = directories.cluster.unwrap_or(head.cluster);
        head.snapshot.last = self.last_applied;
        (self.last_applied != LogId::ZERO).then_some(head)
    }
}

/// Applies an entry to a state machine.
///
/// # Errors
/// [`RecoverError::Content`] if the state machine does not know the command, or panics. The error
/// names the entry.
pub fn apply_entry(machine: &mut impl StateMachine, entry: &Entry) -> Result<(), RecoverError> {
    // Reword a `Fatal`, whose own message is meant for the operator of a running node.
    let reason = match raft_node_replica::apply_entry(machine, entry) {
        Ok(_) => return Ok(()),
        Err(Fatal::Apply { at, error }) => format!("cannot apply entry {at}: {error}"),
        Err(Fatal::ApplyPanicked { at, message }) => {
            format!("the state machine panicked when it applied entry {at}: {message}")
        }
        Err(other) => other.to_string(),
    };
    Err(RecoverError::content("the log".into(), reason))
}

/// Returns the snapshot head of a cluster whose initial membership is the membership of `snapshot`.
fn initial_head(snapshot: Snapshot) -> SnapshotHead {
    SnapshotHead {
        cluster: wire::cluster_id(&snapshot.membership),
        initial_membership: snapshot.membership.clone(),
        snapshot,
    }
}

/// Creates the error for directories from which no state can be built.
fn no_usable_state_error(unused: &[Unused]) -> RecoverError {
    let mut reasons: Vec<String> = unused
        .iter()
        .map(|file| format!("{}: {}", file.path.display(), file.why))
        .collect();
    if reasons.is_empty() {
        reasons.push("they have no snapshot with its head".into());
    }
    reasons.push("entry 1 of the log is compacted or unreadable".into());
    RecoverError::NothingLeft(reasons.join("; "))
}
