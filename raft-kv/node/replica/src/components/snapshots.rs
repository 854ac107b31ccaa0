//! Tracks a node's snapshot files, and which of them the log refers to.

use std::collections::BTreeMap;

use raft_core::{Index, LogId, Membership, Snapshot, repair, tuning};
use raft_log::FinishedSnapshot;
use raft_log::writer::SnapshotMark;
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};

use super::LocalNode;
use super::local_node::ClusterPhase;

/// The number of snapshots to remember: the newest one in the log, the next one, and one that is
/// taken while another is received.
const TRACKED_SNAPSHOTS_MAX: usize = 3;

/// The largest factor by which the configured snapshot interval is stretched for a large state.
const SNAPSHOT_INTERVAL_FACTOR_MAX: u64 = 1 << 12;

/// The snapshot files that this node has taken or received.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// The snapshot files that the log refers to, or may soon refer to, by last included index.
    files: BTreeMap<Index, SnapshotFile>,
    /// The durable snapshots that the log does not refer to yet, by last included entry.
    unrecorded_marks: BTreeMap<LogId, SnapshotMark>,
    /// The last snapshot file that was received completely, with its head.
    last_received: Option<(SnapshotFile, SnapshotHead)>,
}

impl Snapshots {
    /// Starts with the snapshot file that the log refers to, if there is one.
    pub(crate) fn new(recorded_file: Option<SnapshotFile>) -> Self {
        let files = recorded_file
            .into_iter()
            .map(|file| (file.last.index, file));
        Self {
            files: files.collect(),
            ..Self::default()
        }
    }

    /// The snapshot file whose last included entry is `last`.
    pub(crate) fn file_at(&self, last: LogId) -> Option<SnapshotFile> {
        let file = self.files.get(&last.index).copied();
        file.filter(|file| file.last == last)
    }

    /// Adds a snapshot file that the log may refer to, and forgets the oldest files.
    pub(crate) fn remember_file(&mut self, file: SnapshotFile) {
        self.files.insert(file.last.index, file);
        // Keep several files: followers get the previous snapshot until the log refers to this one.
        while self.files.len() > TRACKED_SNAPSHOTS_MAX {
            self.files.pop_first();
        }
    }

    /// Whether this node has a snapshot file with the same last entry, size and checksum.
    pub(crate) fn has_file(&self, file: SnapshotFile) -> bool {
        let received = self.last_received.as_ref().map(|(received, _)| *received);
        self.files.get(&file.last.index) == Some(&file) || received == Some(file)
    }

    /// Keeps the [`SnapshotMark`] with which the log will record a durable snapshot, until the log
    /// does so.
    pub(crate) fn add_unrecorded_snapshot(&mut self, last: LogId, mark: SnapshotMark) {
        self.unrecorded_marks.insert(last, mark);
    }

    /// Removes and returns the [`SnapshotMark`] of the snapshot at `last`, which the log is about
    /// to record.
    pub(crate) fn take_unrecorded_snapshot(&mut self, last: LogId) -> Option<SnapshotMark> {
        let mark = self.unrecorded_marks.remove(&last);
        // The marks of older snapshots are no longer needed.
        self.unrecorded_marks
            .retain(|other, _| other.index > last.index);
        mark
    }

    /// Records a received snapshot that is durable and belongs to this cluster.
    pub(crate) fn on_received(
        &mut self,
        file: SnapshotFile,
        head: SnapshotHead,
        finished: FinishedSnapshot,
    ) {
        self.add_unrecorded_snapshot(file.last, SnapshotMark::Installed(finished));
        self.last_received = Some((file, head));
    }

    /// Whether to pass a leader's `InstallSnapshot` to the core: the snapshot's file has arrived,
    /// or this node has already committed all its entries.
    pub(crate) fn accepts_install_snapshot(
        &mut self,
        snapshot: &Snapshot,
        local: &mut LocalNode,
    ) -> bool {
        let commit = local.raft().map(raft_core::Raft::commit);
        if commit.is_some_and(|commit| snapshot.last.index <= commit) {
            return true;
        }

        let received = self.last_received.as_ref();
        let Some((file, head)) = received.filter(|(_, head)| head.snapshot == *snapshot) else {
            return false;
        };

        // Forget the files of snapshots that the core has rejected, or they would displace the
        // files in use. The core commits every snapshot that it accepts.
        self.files
            .retain(|index, _| commit.is_some_and(|commit| *index <= commit));
        self.adopt_received_file(*file, head.initial_membership.clone(), local);
        true
    }

    /// Registers a received snapshot file that the log is about to refer to.
    fn adopt_received_file(
        &mut self,
        file: SnapshotFile,
        initial_membership: Membership,
        local: &mut LocalNode,
    ) {
        // Adopt the snapshot's initial membership, which a node may lack if it was added later or
        // has a corrupt log.
        let ClusterPhase::Formed(member) = &mut local.phase else {
            panic!("only a member receives snapshots");
        };
        member.initial_membership.get_or_insert(initial_membership);
        self.remember_file(file);
    }

    /// Passes a snapshot that log repair has fetched to the core. Returns whether the snapshot has
    /// replaced the log.
    pub(crate) fn install_for_repair(&mut self, local: &mut LocalNode) -> bool {
        let (file, head) = self
            .last_received
            .clone()
            .expect("the snapshot has arrived");

        let is_installed = repair::repair_snapshot(local.core_mut(), head.snapshot);
        if is_installed {
            self.adopt_received_file(file, head.initial_membership, local);
        }
        is_installed
    }
}

/// Stretches the snapshot interval for a large state, so that at most about two bytes of snapshots
/// are written for each byte of entries. The size of `file` stands for the size of the state.
pub(crate) fn scale_snapshot_interval(file: SnapshotFile, factor_min: u64, local: &mut LocalNode) {
    let Some(policy) = &local.config.core.snapshots else {
        return;
    };

    let size_factor = file.bytes / 2 / (policy.bytes_max as u64).max(1);
    let factor = size_factor
        .max(factor_min)
        .clamp(1, SNAPSHOT_INTERVAL_FACTOR_MAX);
    if let Some(core) = local.raft_mut() {
        tuning::set_snapshot_interval_factor(
            core,
            u32::try_from(factor).expect("the factor is limited"),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::testing::{node, snapshot_file, voters};

    #[test]
    fn only_the_newest_snapshot_files_are_remembered() {
        let mut snapshots = Snapshots::new(Some(snapshot_file(1)));
        (2..=4).for_each(|index| snapshots.remember_file(snapshot_file(index)));

        assert!(!snapshots.has_file(snapshot_file(1)));
        assert_eq!(
            snapshots.file_at(snapshot_file(2).last),
            Some(snapshot_file(2))
        );
        assert_eq!(snapshots.file_at(LogId::new(2, 9)), None);
    }

    #[test]
    fn install_snapshot_is_accepted_only_if_the_matching_file_has_arrived() {
        let mut local = node(1);
        let mut snapshots = Snapshots::default();
        let snapshot = |nodes: &[u64]| Snapshot {
            last: snapshot_file(9).last,
            membership: voters(nodes),
            membership_at: LogId::new(1, 1),
        };
        assert!(!snapshots.accepts_install_snapshot(&snapshot(&[1, 2]), &mut local));

        let head = SnapshotHead {
            cluster: local.identity.cluster,
            initial_membership: voters(&[1, 2, 3]),
            snapshot: snapshot(&[1, 2]),
        };
        snapshots.last_received = Some((snapshot_file(9), head));
        assert!(!snapshots.accepts_install_snapshot(&snapshot(&[1, 3]), &mut local));
        assert!(snapshots.accepts_install_snapshot(&snapshot(&[1, 2]), &mut local));
        assert_eq!(
            snapshots.file_at(snapshot_file(9).last),
            Some(snapshot_file(9))
        );
    }

    #[test]
    fn rejected_snapshots_do_not_displace_a_later_accepted_file() {
        let mut local = node(1);
        let mut snapshots = Snapshots::default();

        for index in [101, 102, 103, 9] {
            let snapshot = Snapshot {
                last: snapshot_file(index).last,
                membership: voters(&[1, 2]),
                membership_at: LogId::new(1, 1),
            };
            let head = SnapshotHead {
                cluster: local.identity.cluster,
                initial_membership: voters(&[1, 2]),
                snapshot: snapshot.clone(),
            };
            snapshots.last_received = Some((snapshot_file(index), head));
            assert!(snapshots.accepts_install_snapshot(&snapshot, &mut local));
        }

        assert_eq!(
            snapshots.file_at(snapshot_file(9).last),
            Some(snapshot_file(9))
        );
    }
}
