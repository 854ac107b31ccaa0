//! Tracks the corrupt files that are not repaired yet, and counts the repairs.
//!
//! The replica does the repairs. This module only observes them, for the status, the metrics and
//! scrub reports. A file counts as repaired when the next start would no longer need the corrupt
//! copy.

use std::collections::BTreeMap;

use raft_core::{Event, Raft};
use raft_node_protocol::{DamagedFile, FileCheck, FileKind, Problem, ProblemKind, counted};
use raft_node_replica::{Backend, DiskEvent, FoundDamage, Notice, Remedy, WorkerResult, convert};
use tracing::{info, warn};

use super::{NodeLoop, Parts};
use crate::service::Service;

/// Limit on the corrupt files that the status names.
const SHOWN_MAX: usize = 3;
/// Limit on the corrupt files that a scrub report names.
const REPORTED_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct DamagedFiles {
    /// The corrupt files that are not repaired yet, by file name.
    unrepaired: BTreeMap<String, Unrepaired>,
    /// The number of corrupt files found since the node's start.
    found: u64,
    repairs: BTreeMap<FileKind, u64>,
    /// The files that were corrupt during the last scrub that an operator has requested, by name.
    listed: BTreeMap<String, DamagedFile>,
    /// Whether an operator's scrub is still running, so that new corruption is added to its report.
    pub(super) is_listing: bool,
    /// Whether the log is being repaired because it has lost acknowledged entries, although no file
    /// is corrupt.
    has_forgotten: bool,
}

#[derive(Debug)]
struct Unrepaired {
    found: FoundDamage,
    /// Whether the file was set aside and replaced at startup, so that only its entries may still
    /// be missing.
    is_set_aside: bool,
}

impl DamagedFiles {
    pub(super) fn after_start(damage: Vec<FoundDamage>) -> Self {
        let mut files = Self::default();
        for found in damage {
            files.add(found);
        }
        for file in files.unrepaired.values_mut() {
            file.is_set_aside = file.found.kind != FileKind::Members;
        }
        files
    }

    /// Records a corrupt file. Returns false if the file is already known to be corrupt.
    fn add(&mut self, found: FoundDamage) -> bool {
        if self.unrepaired.contains_key(&found.name) {
            return false;
        }

        let what = &found.what;
        warn!("a file is corrupt, so this node replaces it. Check the disk. Details: {what}");
        self.found += 1;
        if self.is_listing {
            self.listed
                .insert(found.name.clone(), to_report_entry(&found));
        }

        let name = found.name.clone();
        self.unrepaired.insert(
            name,
            Unrepaired {
                found,
                is_set_aside: false,
            },
        );
        true
    }

    fn remove_repaired(&mut self, is_repaired: impl Fn(&Unrepaired) -> bool) {
        for (name, file) in self.unrepaired.extract_if(.., |_, file| is_repaired(file)) {
            info!(file = name, "repaired a corrupt file");
            *self.repairs.entry(file.found.kind).or_default() += 1;
            if let Some(listed) = self.listed.get_mut(&name) {
                listed.is_repaired = true;
            }
        }
    }

    /// Counts a loss of acknowledged entries, and its repair, like a corrupt log segment.
    pub(super) fn notice(&mut self, notice: &Notice) {
        match notice {
            Notice::Core(Event::EntriesForgotten { .. }) => {
                self.has_forgotten = true;
                self.found += 1;
            }
            Notice::Core(Event::ClaimEnded { .. }) if self.has_forgotten => {
                self.has_forgotten = false;
                *self.repairs.entry(FileKind::Segment).or_default() += 1;
            }
            _ => {}
        }
    }

    pub(super) fn on_members_intact(&mut self) {
        self.remove_repaired(|file| file.found.kind == FileKind::Members);
    }

    pub(super) fn found(&self) -> u64 {
        self.found
    }

    pub(super) fn unrepaired_count(&self) -> usize {
        self.unrepaired.len()
    }

    /// The number of repairs of each kind of file.
    pub(super) fn repairs(&self) -> Vec<(FileKind, u64)> {
        let count = |kind| (kind, self.repairs.get(&kind).copied().unwrap_or(0));
        FileKind::ALL.map(count).to_vec()
    }

    /// Describes the unrepaired files as problems for the status.
    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        let line = |file: &Unrepaired| {
            let what = &file.found.what;
            ProblemKind::FileDamaged.with_text(format!(
                "a file is corrupt, and is not repaired yet: {what}; check the disk"
            ))
        };

        let omitted = self.unrepaired.len().saturating_sub(SHOWN_MAX);
        let more = (omitted > 0)
            .then(|| Problem::other(format!("also corrupt: {}", counted(omitted, "more file"))));
        let shown = self.unrepaired.values().take(SHOWN_MAX);
        shown.map(line).chain(more)
    }

    /// Starts a new list of corrupt files for an operator's scrub, with the files that are still
    /// unrepaired.
    pub(super) fn begin_list(&mut self) {
        self.listed = self
            .unrepaired
            .iter()
            .map(|(name, file)| (name.clone(), to_report_entry(&file.found)))
            .collect();
        self.is_listing = true;
    }

    /// Adds the corrupt and the repaired files to the report of an operator's scrub.
    pub(super) fn add_list_to(&self, mut check: FileCheck) -> FileCheck {
        let (repaired, unrepaired): (Vec<_>, Vec<_>) =
            self.listed.values().partition(|file| file.is_repaired);
        let all = unrepaired.iter().chain(&repaired);
        check.damaged = self.listed.len() as u64;
        check.repaired = repaired.len() as u64;
        check.damaged_files = all.take(REPORTED_MAX).map(|&file| file.clone()).collect();
        check
    }
}

fn to_report_entry(found: &FoundDamage) -> DamagedFile {
    DamagedFile {
        kind: found.kind,
        name: found.name.clone(),
        what: found.what.clone(),
        is_repaired: false,
    }
}

impl<S: Service> NodeLoop<S> {
    /// Records the corruption or the repair that a disk event reports. Returns whether to pass the
    /// event on to the replica.
    pub(super) fn observe_damage(&mut self, event: &DiskEvent<S::Backend>) -> bool {
        match event {
            // Each report makes the replica rewrite the file `members`, and these writes must not
            // pile up behind a hanging disk call.
            DiskEvent::Damage(found) if found.kind == FileKind::Members => {
                return self.damage.add(found.clone()) || self.watchdog.problem().is_none();
            }
            DiskEvent::Damage(found) | DiskEvent::DamagedEntry { found, .. } => {
                self.add_damage_of_log(found.clone());
            }
            DiskEvent::Worker(WorkerResult::Verified {
                file,
                sound: Err(what),
            }) => self.add_damage_of_log(FoundDamage::in_snapshot(*file, what.clone())),
            DiskEvent::SegmentsRetired(_) => self.damage.remove_repaired(|file| {
                file.found.kind == FileKind::Superblock && !file.is_set_aside
            }),
            // A new snapshot repairs a corrupt one that has the same file name.
            DiskEvent::Worker(WorkerResult::Taken {
                finished: Ok(finished),
                ..
            }) => {
                let taken = Remedy::ReplaceSnapshot(convert::snapshot_file(finished.id()));
                self.damage
                    .remove_repaired(|file| file.found.remedy == Some(taken));
            }
            // The backend's job may replace a file whose corruption was found since the last tick.
            DiskEvent::Worker(WorkerResult::Backend(_)) => self.poll_damage(),
            _ => {}
        }
        true
    }

    fn add_damage_of_log(&mut self, found: FoundDamage) {
        // A slow scrub may report a file that is already repaired.
        if !is_replaced(&self.parts, &found) {
            self.damage.add(found);
        }
    }

    /// Collects the corruption that the backend has found in its files, and the repairs that no
    /// event reports.
    pub(super) fn poll_damage(&mut self) {
        let replica = &self.parts.replica;
        for found in replica.backend().report().damaged_files {
            self.damage.add(found);
        }

        let is_whole = replica.raft().and_then(Raft::claim).is_none();
        self.damage.remove_repaired(|file| {
            if file.is_set_aside {
                is_whole
            } else {
                is_replaced(&self.parts, &file.found)
            }
        });
    }
}

/// Whether a corrupt file is no longer in use. Always false for the superblock and the file
/// `members`, whose replacements have the same names.
fn is_replaced<S: Service>(parts: &Parts<S>, found: &FoundDamage) -> bool {
    match found.kind {
        FileKind::Segment => {
            let in_use = parts.reader.segment_files();
            !in_use.iter().any(|path| path.ends_with(&found.name))
        }
        FileKind::Snapshot => {
            let in_use = parts.reader.snapshot().map(convert::snapshot_file);
            in_use.map(Remedy::ReplaceSnapshot) != found.remedy
        }
        FileKind::Superblock | FileKind::Members => false,
        // All other files belong to the backend.
        _ => {
            let damaged = parts.replica.backend().report().damaged_files;
            !damaged.iter().any(|file| file.name == found.name)
        }
    }
}
