//! Tracks the corrupt files that are not repaired yet, and counts the repairs.
//!
//! The replica does the repairs. This module only observes them, for the status, the metrics and
//! scrub reports. A file counts as repaired when the next start would no longer need the corrupt
//! copy.

use raft_log::advanced;
use std::collections::BTreeMap;

use raft_core::{Event, repair};
use raft_node_protocol::{CorruptFile, FileKind, Problem, ProblemKind, ScrubReport, counted};
use raft_node_replica::{
    Backend, Corruption, DiskEvent, Notice, RepairAction, WorkerResult, type_conversions,
};
use tracing::{info, warn};

use super::{NodeComponents, NodeLoop};
use crate::service::Service;

/// Limit on the corrupt files that the status names.
const CORRUPT_FILES_IN_STATUS_MAX: usize = 3;
/// Limit on the corrupt files that a scrub report names.
const CORRUPT_FILES_IN_REPORT_MAX: usize = 100;

#[derive(Debug, Default)]
pub(super) struct CorruptFiles {
    /// The corrupt files that are not repaired yet, by file name.
    unrepaired: BTreeMap<String, UnrepairedFile>,
    /// The number of corrupt files found since the node's start.
    found_count: u64,
    repairs: BTreeMap<FileKind, u64>,
    /// The files that were corrupt during the last scrub that an operator has requested, by name.
    scrub_findings: BTreeMap<String, CorruptFile>,
    /// Whether an operator's scrub is still running, so that new corruption is added to its report.
    pub(super) is_operator_scrub_running: bool,
    /// Whether the log is being repaired because it has lost acknowledged entries, although no file
    /// is corrupt.
    has_forgotten_entries: bool,
}

#[derive(Debug)]
struct UnrepairedFile {
    corruption: Corruption,
    /// Whether the file was set aside and replaced at startup, so that only its entries may still
    /// be missing.
    is_set_aside: bool,
}

impl CorruptFiles {
    pub(super) fn found_at_startup(corruptions: Vec<Corruption>) -> Self {
        let mut files = Self::default();
        for corruption in corruptions {
            files.add(corruption);
        }
        for file in files.unrepaired.values_mut() {
            file.is_set_aside = file.corruption.kind != FileKind::Members;
        }
        files
    }

    /// Records a corrupt file. Returns false if the file is already known to be corrupt.
    fn add(&mut self, corruption: Corruption) -> bool {
        if self.unrepaired.contains_key(&corruption.name) {
            return false;
        }

        let details = &corruption.description;
        warn!("a file is corrupt, so this node replaces it. Check the disk. Details: {details}");
        self.found_count += 1;
        if self.is_operator_scrub_running {
            self.scrub_findings
                .insert(corruption.name.clone(), to_report_entry(&corruption));
        }

        let name = corruption.name.clone();
        self.unrepaired.insert(
            name,
            UnrepairedFile {
                corruption,
                is_set_aside: false,
            },
        );
        true
    }

    fn remove_repaired(&mut self, is_repaired: impl Fn(&UnrepairedFile) -> bool) {
        for (name, file) in self.unrepaired.extract_if(.., |_, file| is_repaired(file)) {
            info!(file = name, "repaired a corrupt file");
            *self.repairs.entry(file.corruption.kind).or_default() += 1;
            if let Some(listed) = self.scrub_findings.get_mut(&name) {
                listed.is_repaired = true;
            }
        }
    }

    /// Counts a loss of acknowledged entries, and its repair, like a corrupt log segment.
    pub(super) fn observe_notice(&mut self, notice: &Notice) {
        match notice {
            Notice::Core(Event::EntriesForgotten { .. }) => {
                self.has_forgotten_entries = true;
                self.found_count += 1;
            }
            Notice::Core(Event::ClaimEnded { .. }) if self.has_forgotten_entries => {
                self.has_forgotten_entries = false;
                *self.repairs.entry(FileKind::Segment).or_default() += 1;
            }
            _ => {}
        }
    }

    pub(super) fn on_members_file_intact(&mut self) {
        self.remove_repaired(|file| file.corruption.kind == FileKind::Members);
    }

    pub(super) fn found_count(&self) -> u64 {
        self.found_count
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
        let to_problem = |file: &UnrepairedFile| {
            let details = &file.corruption.description;
            ProblemKind::FileCorrupt.with_text(format!(
                "a file is corrupt, and is not repaired yet: {details}; check the disk"
            ))
        };

        let omitted = self
            .unrepaired
            .len()
            .saturating_sub(CORRUPT_FILES_IN_STATUS_MAX);
        let more = (omitted > 0)
            .then(|| Problem::other(format!("also corrupt: {}", counted(omitted, "more file"))));
        let shown = self.unrepaired.values().take(CORRUPT_FILES_IN_STATUS_MAX);
        shown.map(to_problem).chain(more)
    }

    /// Starts a new list of corrupt files for an operator's scrub, with the files that are still
    /// unrepaired.
    pub(super) fn begin_scrub_report(&mut self) {
        self.scrub_findings = self
            .unrepaired
            .iter()
            .map(|(name, file)| (name.clone(), to_report_entry(&file.corruption)))
            .collect();
        self.is_operator_scrub_running = true;
    }

    /// Adds the corrupt and the repaired files to the report of an operator's scrub.
    pub(super) fn complete_scrub_report(&self, mut report: ScrubReport) -> ScrubReport {
        let (repaired, unrepaired): (Vec<_>, Vec<_>) = self
            .scrub_findings
            .values()
            .partition(|file| file.is_repaired);
        let all = unrepaired.iter().chain(&repaired);
        report.corrupt_count = self.scrub_findings.len() as u64;
        report.repaired_count = repaired.len() as u64;
        report.corrupt_files = all
            .take(CORRUPT_FILES_IN_REPORT_MAX)
            .map(|&file| file.clone())
            .collect();
        report
    }
}

fn to_report_entry(corruption: &Corruption) -> CorruptFile {
    CorruptFile {
        kind: corruption.kind,
        name: corruption.name.clone(),
        description: corruption.description.clone(),
        is_repaired: false,
    }
}

impl<S: Service> NodeLoop<S> {
    /// Records the corruption or the repair that a disk event reports. Returns whether to pass the
    /// event on to the replica.
    pub(super) fn observe_corruption(&mut self, event: &DiskEvent<S::Backend>) -> bool {
        match event {
            // While a disk call hangs, do not pass on repeated reports about the file `members`.
            // Each makes the replica rewrite the file, and these writes would pile up.
            DiskEvent::Corruption(corruption) if corruption.kind == FileKind::Members => {
                return self.corrupt_files.add(corruption.clone())
                    || self.disk_watchdog.problem().is_none();
            }
            DiskEvent::Corruption(corruption) | DiskEvent::CorruptEntry { corruption, .. } => {
                self.add_log_corruption(corruption.clone());
            }
            DiskEvent::Worker(WorkerResult::SnapshotVerified {
                file,
                result: Err(details),
            }) => self.add_log_corruption(Corruption::in_snapshot(*file, details.clone())),
            DiskEvent::SegmentsRetired(_) => self.corrupt_files.remove_repaired(|file| {
                file.corruption.kind == FileKind::Superblock && !file.is_set_aside
            }),
            // A new snapshot repairs a corrupt one that has the same file name.
            DiskEvent::Worker(WorkerResult::SnapshotTaken {
                finished: Ok(finished),
                ..
            }) => {
                let taken =
                    RepairAction::ReplaceSnapshot(type_conversions::snapshot_file(finished.id()));
                self.corrupt_files
                    .remove_repaired(|file| file.corruption.repair == Some(taken));
            }
            // Poll for corruption now, because the backend's job may replace a file whose
            // corruption was found since the last tick.
            DiskEvent::Worker(WorkerResult::Backend(_)) => self.poll_corruption(),
            _ => {}
        }
        true
    }

    fn add_log_corruption(&mut self, corruption: Corruption) {
        // Skip a file that is already repaired, which a slow scrub may still report.
        if !is_corrupt_file_replaced(&self.node, &corruption) {
            self.corrupt_files.add(corruption);
        }
    }

    /// Collects the corruption that the backend has found in its files, and the repairs that no
    /// event reports.
    pub(super) fn poll_corruption(&mut self) {
        let replica = &self.node.replica;
        for corruption in replica.backend().report().corrupt_files {
            self.corrupt_files.add(corruption);
        }

        let has_all_entries = replica.raft().and_then(repair::claim).is_none();
        self.corrupt_files.remove_repaired(|file| {
            if file.is_set_aside {
                has_all_entries
            } else {
                is_corrupt_file_replaced(&self.node, &file.corruption)
            }
        });
    }
}

/// Whether a corrupt file is no longer in use. Always false for the superblock and the file
/// `members`, whose replacements have the same names.
fn is_corrupt_file_replaced<S: Service>(
    components: &NodeComponents<S>,
    corruption: &Corruption,
) -> bool {
    match corruption.kind {
        FileKind::Segment => {
            let in_use = advanced::segment_files(&components.log_reader);
            !in_use.iter().any(|path| path.ends_with(&corruption.name))
        }
        FileKind::Snapshot => {
            let in_use = components
                .log_reader
                .snapshot()
                .map(type_conversions::snapshot_file);
            in_use.map(RepairAction::ReplaceSnapshot) != corruption.repair
        }
        FileKind::Superblock | FileKind::Members => false,
        // All other files belong to the backend.
        _ => {
            let corrupt_files = components.replica.backend().report().corrupt_files;
            !corrupt_files
                .iter()
                .any(|file| file.name == corruption.name)
        }
    }
}
