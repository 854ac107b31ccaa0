//! Tracks a node's snapshot files, and which of them the log refers to.

use std::collections::BTreeMap;

use raft_core::{Index, LogId, Membership, Snapshot};
use raft_log::FinishedSnapshot;
use raft_log::writer::SnapshotMark;
use raft_node_machine::wire::{SnapshotFile, SnapshotHead};

use super::LocalNode;
use super::local_node::Phase;

/// The number of snapshots to remember: the newest one in the log, the next one, and one that is
/// taken while another is received.
const FILES_MAX: usize = 3;

/// The largest factor by which the configured snapshot interval is stretched for a large state.
const INTERVAL_FACTOR_MAX: u64 = 1 << 12;

/// The snapshot files that this node has taken or received.
#[derive(Debug, Default)]
pub(crate) struct Snapshots {
    /// The snapshot files that the log refers to, or may soon refer to, by last included index.
    files: BTreeMap<Index, SnapshotFile>,
    /// The durable snapshots that the log does not refer to yet, by last included entry.
    unrecorded: BTreeMap<LogId, SnapshotMark>,
    /// The last snapshot file that was received completely, with its head.
    received: Option<(SnapshotFile, SnapshotHead)>,
}

impl Snapshots {
    /// Starts with the snapshot file that the log refers to, if there is one.
    pub(crate) fn new(found: Option<SnapshotFile>) -> Self {
        let files = found.into_iter().map(|file| (file.last.index, file));
        Self {
            files: files.collect(),
            ..Self::default()
        }
    }

    /// The snapshot file whose last included entry is `last`.
    pub(crate) fn file(&self, last: LogId) -> Option<SnapshotFile> {
        let file = self.files.get(&last.index).copied();
        file.filter(|file| file.last == last)
    }

    /// Adds a snapshot file that the log may refer to, and forgets the oldest files.
    pub(crate) fn remember(&mut self, file: SnapshotFile) {
        self.files.insert(file.last.index, file);
        // Keep several files: followers get the previous snapshot until the log refers to this one.
        while self.files.len() > FILES_MAX {
            self.files.pop_first();
        }
    }

    /// Whether this node has a snapshot file with the same last entry, size and checksum.
    pub(crate) fn has(&self, file: SnapshotFile) -> bool {
        let received = self.received.as_ref().map(|(received, _)| *received);
        self.files.get(&file.last.index) == Some(&file) || received == Some(file)
    }

    /// Keeps the mark of a durable snapshot until the log records that snapshot.
    pub(crate) fn add_mark(&mut self, last: LogId, mark: SnapshotMark) {
        self.unrecorded.insert(last, mark);
    }

    /// Removes and returns the mark of the snapshot at `last`, which the log is about to record.
    pub(crate) fn take_mark(&mut self, last: LogId) -> Option<SnapshotMark> {
        let mark = self.unrecorded.remove(&last);
        // The marks of older snapshots are no longer needed.
        self.unrecorded.retain(|other, _| other.index > last.index);
        mark
    }

    /// Records a received snapshot that is durable and belongs to this cluster.
    pub(crate) fn on_received(
        &mut self,
        file: SnapshotFile,
        head: SnapshotHead,
        finished: FinishedSnapshot,
    ) {
        self.add_mark(file.last, SnapshotMark::Installed(finished));
        self.received = Some((file, head));
    }

    /// Whether to pass a leader's `InstallSnapshot` to the core: the snapshot's file has arrived,
    /// or this node has already committed all its entries.
    pub(crate) fn accepts(&mut self, snapshot: &Snapshot, local: &mut LocalNode) -> bool {
        let commit = local.raft().map(raft_core::Raft::commit);
        if commit.is_some_and(|commit| snapshot.last.index <= commit) {
            return true;
        }

        let received = self.received.as_ref();
        let Some((file, head)) = received.filter(|(_, head)| head.snapshot == *snapshot) else {
            return false;
        };

        // Forget the files of snapshots that the core has rejected, or they would displace the
        // files in use. The core commits every snapshot that it accepts.
        self.files
            .retain(|index, _| commit.is_some_and(|commit| *index <= commit));
        self.adopt(*file, head.initial_membership.clone(), local);
        true
    }

    /// Registers a received snapshot file that the log is about to refer to.
    fn adopt(&mut self, file: SnapshotFile, initial_membership: Membership, local: &mut LocalNode) {
        // A node that was added later, or has a corrupt log, may lack the initial membership.
        let Phase::Formed(member) = &mut local.phase else {
            panic!("only a member receives snapshots");
        };
        member.initial_membership.get_or_insert(initial_membership);
        self.remember(file);
    }

    /// Passes a snapshot that log repair has fetched to the core. Returns whether the snapshot has
    /// replaced the log.
    pub(crate) fn install_repaired(&mut self, local: &mut LocalNode) -> bool {
        let (file, head) = self.received.clone().expect("the snapshot has arrived");

        let is_installed = local.core_mut().repair_snapshot(head.snapshot);
        if is_installed {
            self.adopt(file, head.initial_membership, local);
        }
        is_installed
    }
}

/// Stretches the snapshot interval for a large state, so that at most about two bytes of snapshots
/// are written for each byte of entries. The size of `file` stands for the size of the state.
pub(crate) fn set_interval_factor(file: SnapshotFile, factor_min: u64, local: &mut LocalNode) {
    let Some(policy) = &local.config.core.snapshots else {
        return;
    };

    let size_factor = file.bytes / 2 / (policy.bytes_max as u64).max(1);
    let factor = size_factor.max(factor_min).clamp(1, INTERVAL_FACTOR_MAX);
    if let Some(core) = local.raft_mut() {
        core.set_snapshot_interval_factor(u32::try_from(factor).expect("the factor is limited"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parts::testing::{file, node, voters};

    #[test]
    fn only_the_newest_files_are_remembered() {
        let mut snapshots = Snapshots::new(Some(file(1)));
        (2..=4).for_each(|index| snapshots.remember(file(index)));

        assert!(!snapshots.has(file(1)));
        assert_eq!(snapshots.file(file(2).last), Some(file(2)));
        assert_eq!(snapshots.file(LogId::new(2, 9)), None);
    }

    #[test]
    fn the_core_gets_a_snapshot_only_if_exactly_that_one_has_arrived() {
        let mut local = node(1);
        let mut snapshots = Snapshots::default();
        let snapshot = |nodes: &[u64]| Snapshot {
            last: file(9).last,
            membership: voters(nodes),
            membership_at: LogId::new(1, 1),
        };
        assert!(!snapshots.accepts(&snapshot(&[1, 2]), &mut local));

        let head = SnapshotHead {
            cluster: local.identity.cluster,
            initial_membership: voters(&[1, 2, 3]),
            snapshot: snapshot(&[1, 2]),
        };
        snapshots.received = Some((file(9), head));
        assert!(!snapshots.accepts(&snapshot(&[1, 3]), &mut local));
        assert!(snapshots.accepts(&snapshot(&[1, 2]), &mut local));
        assert_eq!(snapshots.file(file(9).last), Some(file(9)));
    }

    #[test]
    fn snapshots_that_the_core_rejects_do_not_displace_the_next_one() {
        let mut local = node(1);
        let mut snapshots = Snapshots::default();

        for index in [101, 102, 103, 9] {
            let snapshot = Snapshot {
                last: file(index).last,
                membership: voters(&[1, 2]),
                membership_at: LogId::new(1, 1),
            };
            let head = SnapshotHead {
                cluster: local.identity.cluster,
                initial_membership: voters(&[1, 2]),
                snapshot: snapshot.clone(),
            };
            snapshots.received = Some((file(index), head));
            assert!(snapshots.accepts(&snapshot, &mut local));
        }

        assert_eq!(snapshots.file(file(9).last), Some(file(9)));
    }
}
