//! The snapshots of a node: when one is taken, and when one replaces the state.

use std::collections::BTreeMap;

use raft_core::{Index, LogId, Membership, NodeId, Snapshot};
use raft_log::writer::SnapshotMark;

use super::snapshot_transfer::{Announcement, Receiving};
use super::{Action, Fatal, Phase, Replica, SnapshotAction, WorkerJob};
use crate::Storage;
use crate::api::Revision;
use crate::wire::{SnapshotFile, SnapshotHead};

/// The number of snapshots to remember: the newest one in the log, the next one, and one that is
/// taken while another is received.
const FILES_MAX: usize = 3;

/// Limit on how many times less often than configured snapshots are taken.
const INTERVAL_FACTOR_MAX: u64 = 1 << 12;

/// The interval between snapshots grows by the configured one for each this many keys.
const KEYS_PER_INTERVAL: usize = 1 << 19;

/// After a failed transfer, the file is checked. If transfers of the same file go on failing, it is
/// checked again each time this number of them has failed.
const VERIFY_EVERY: u32 = 16;

/// The snapshots of this node, and the transfers in progress.
#[derive(Debug, Default)]
pub(super) struct Snapshots {
    /// The files that the log refers to, or may soon refer to, by their last entries.
    files: BTreeMap<Index, SnapshotFile>,
    /// Snapshots that are durable, but that the log does not refer to yet, by their last entries.
    pub(super) unrecorded: BTreeMap<LogId, SnapshotMark>,
    /// The job that takes a snapshot, while the history before this revision is not yet in files.
    pub(super) waiting: Option<(Revision, WorkerJob)>,
    /// The last file that was received completely.
    pub(super) received: Option<(SnapshotFile, SnapshotHead)>,
    /// The snapshots that this leader announces to its followers.
    pub(super) announced: BTreeMap<NodeId, Announcement>,
    /// The pause before the next transfer to a follower that could not store the last one, in
    /// ticks.
    pub(super) pauses: BTreeMap<NodeId, u64>,
    pub(super) receiving: Option<Receiving>,
    /// The last file that was checked because its transfer had failed, and how often it has failed
    /// since.
    verified: Option<(SnapshotFile, u32)>,
    /// The number of transfers to this node since it started.
    pub(super) transfers_received: u64,
}

impl Snapshots {
    /// `found` is the snapshot that the log refers to.
    pub(super) fn new(found: Option<SnapshotFile>) -> Self {
        let files = found.into_iter().map(|file| (file.last.index, file));
        Self {
            files: files.collect(),
            ..Self::default()
        }
    }

    pub(super) fn file(&self, last: LogId) -> Option<SnapshotFile> {
        let file = self.files.get(&last.index).copied();
        file.filter(|file| file.last == last)
    }

    /// Adds a file that the log may refer to.
    fn remember(&mut self, file: SnapshotFile) {
        self.files.insert(file.last.index, file);
        // The last snapshot is sent until the log refers to the new one.
        while self.files.len() > FILES_MAX {
            self.files.pop_first();
        }
    }

    /// A transfer of this file has failed. Returns whether to check the file.
    pub(super) fn is_suspect(&mut self, file: SnapshotFile) -> bool {
        match &mut self.verified {
            Some((verified, since)) if *verified == file && *since + 1 < VERIFY_EVERY => {
                *since += 1;
                false
            }
            verified => {
                *verified = Some((file, 0));
                true
            }
        }
    }

    pub(super) fn is_announced(&self, file: SnapshotFile) -> bool {
        self.announced.values().any(|it| it.file == file)
    }

    /// Whether this node has exactly this file.
    pub(super) fn has(&self, file: SnapshotFile) -> bool {
        let received = self.received.as_ref().map(|(received, _)| *received);
        self.files.get(&file.last.index) == Some(&file) || received == Some(file)
    }
}

impl<S: Storage, W, R> Replica<S, W, R> {
    /// The core wants a snapshot of the present state.
    pub(super) fn on_take_snapshot(&mut self, snapshot: Snapshot) {
        assert!(
            snapshot.last.index == self.applied,
            "a snapshot of {} was asked for when {} was applied",
            snapshot.last,
            self.applied
        );
        let Phase::Formed(member) = &mut self.phase else {
            return;
        };
        // The head of a snapshot contains the first membership.
        let Some(initial_membership) = member.initial_membership.clone() else {
            let answer = member.core.snapshot_failed(snapshot.last);
            return self.check_completion(answer);
        };
        let head = SnapshotHead {
            cluster: self.identity.cluster,
            initial_membership,
            snapshot,
        };
        // Only a cheap copy. Another thread encodes it.
        let image = self.machine.snapshot();
        let job = WorkerJob::Take {
            head: Box::new(head),
            image,
            garbage: self.defragmentation.on_snapshot_begun(self.applied),
        };
        self.data.unsaved_bytes = Some(0);
        self.note_tried_data_files();
        // The snapshot lacks the older changes, and the log that has them is compacted after it.
        let ready = match self.machine.store_mut() {
            Some(store) => {
                let before = store.history().replicated();
                let earlier = self.snapshots.waiting.replace((before, job));
                earlier.map(|(_, job)| job)
            }
            None => Some(job),
        };
        if let Some(job) = ready {
            self.start_job(job);
        }
    }

    /// The snapshot at `last` is durable in this file, or could not be written.
    pub fn snapshot_taken(&mut self, last: LogId, file: Option<SnapshotFile>) {
        self.data.on_snapshot_ended();
        if let Some(file) = file {
            self.set_snapshot_interval_factor(file);
            if self.snapshots.has(file) {
                self.snapshots.verified = None;
            }
            // It replaces a damaged file, which is still open.
            if self.snapshots.is_announced(file) {
                self.start_job(WorkerJob::Hold { file });
            }
            self.snapshots.remember(file);
        } else {
            self.defragmentation.on_snapshot_failed(last.index);
        }
        if self.is_restoring() {
            return self.on_restored_state_written(last, file.is_some());
        }
        if let Some(core) = self.raft_mut() {
            let answer = match file {
                Some(_) => core.snapshot_taken(last),
                None => core.snapshot_failed(last),
            };
            self.check_completion(answer);
        }
    }

    /// Takes snapshots of a large state less often, so that at most about two bytes of snapshots
    /// are written for each byte of entries. `file` shows the size of the state.
    pub(super) fn set_snapshot_interval_factor(&mut self, file: SnapshotFile) {
        let Some(policy) = &self.config.core.snapshots else {
            return;
        };
        let factor = file.bytes / 2 / (policy.bytes_max as u64).max(1);
        // A checkpoint is small, but visits all keys.
        let keys = self
            .machine
            .store_mut()
            .map_or(0, |store| store.key_count());
        let factor = factor.max(keys.div_ceil(KEYS_PER_INTERVAL) as u64);
        let factor = u32::try_from(factor.clamp(1, INTERVAL_FACTOR_MAX)).unwrap_or(1);
        if let Some(core) = self.raft_mut() {
            core.set_snapshot_interval_factor(factor);
        }
    }

    /// The file of a snapshot was checked. If it is damaged, the core requests a new one.
    pub fn snapshot_verified(&mut self, file: SnapshotFile, sound: bool) {
        if !sound && let Some(core) = self.raft_mut() {
            core.snapshot_damaged(file.last);
        }
    }

    /// Whether the core may receive a leader's request to install this snapshot: its file has
    /// arrived, or the node has all its entries already.
    pub(super) fn accepts_snapshot(&mut self, snapshot: &Snapshot) -> bool {
        let commit = self.raft().map(raft_core::Raft::commit);
        if commit.is_some_and(|commit| snapshot.last.index <= commit) {
            return true;
        }
        let received = self.snapshots.received.as_ref();
        let Some((file, head)) = received.filter(|(_, head)| head.snapshot == *snapshot) else {
            return false;
        };
        self.adopt_snapshot(*file, head.initial_membership.clone());
        true
    }

    /// Prepares for a received snapshot that the log is about to refer to.
    pub(super) fn adopt_snapshot(&mut self, file: SnapshotFile, initial_membership: Membership) {
        // A node that was added or damaged may not have the first membership.
        if let Phase::Formed(member) = &mut self.phase {
            member.initial_membership.get_or_insert(initial_membership);
        }
        self.snapshots.remember(file);
    }

    /// Begins to replace the state by that of a snapshot. The core lets nothing be applied before
    /// that is done.
    pub(super) fn on_install_snapshot(&mut self, snapshot: &Snapshot) {
        // The snapshot covers the entries that are not applied yet.
        for last in self.unapplied.clear() {
            self.snapshot_taken(last, None);
        }
        match self.snapshots.file(snapshot.last) {
            Some(file) => self.order(SnapshotAction::Restore { file }),
            None => self.fail(Fatal::NoFile(snapshot.last)),
        }
        // The snapshot may cover the entry of the membership, which is then never applied here.
        self.announce_members(snapshot.membership_at.index, &snapshot.membership);
    }

    /// Replaces the state machine by `machine`, which holds the state of this snapshot. Returns the
    /// old one. Dropping it may take long, so the node loop should not do it.
    #[must_use = "a large state takes long to be dropped"]
    pub fn snapshot_restored(&mut self, last: LogId, machine: S) -> S {
        // The replica has stopped meanwhile.
        if self.raft_mut().is_none() {
            return machine;
        }
        if let Some(file) = self.snapshots.file(last) {
            self.set_snapshot_interval_factor(file);
        }
        let before = std::mem::replace(&mut self.machine, machine);
        self.keep_history();
        self.data.forget_values();
        self.applied = last.index;
        self.applied_term = last.term;
        // The results of these commands are not known here.
        self.give_up_writes(last.index);
        let ready = self.reads.applied(self.applied);
        self.admit_reads(ready);
        if let Some(core) = self.raft_mut() {
            let answer = core.snapshot_installed(last);
            self.check_completion(answer);
        }
        before
    }

    pub(super) fn start_job(&mut self, job: WorkerJob) {
        self.order(SnapshotAction::Do(job));
    }

    pub(super) fn order(&mut self, action: SnapshotAction) {
        self.actions.push_back(Action::Snapshot(action));
    }

    /// An answer that the core does not accept is a mistake of the node loop.
    fn check_completion(&mut self, answer: Result<(), raft_core::CompletionError>) {
        if let Err(error) = answer {
            self.fail(Fatal::Completion(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use raft_core::Term;

    use super::*;

    #[test]
    fn a_file_is_checked_after_the_first_of_many_failed_transfers_and_then_now_and_then() {
        let file = |checksum| SnapshotFile {
            last: LogId {
                index: Index(9),
                term: Term(1),
            },
            bytes: 100,
            checksum,
        };
        let mut snapshots = Snapshots::default();
        let suspected: Vec<u32> = (0..40).filter(|_| snapshots.is_suspect(file(1))).collect();
        assert_eq!(suspected, [0, 16, 32]);
        assert!(snapshots.is_suspect(file(2)), "another one");
        assert!(!snapshots.is_suspect(file(2)));
    }
}
