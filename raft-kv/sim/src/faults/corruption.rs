//! Corrupts the files of a node, and tracks their repair.

use std::path::{Path, PathBuf};
use std::time::Duration;

use fastrand::Rng;
use raft_core::{Incarnation, Index};
use raft_kv_files::data::Catalog;
use raft_log::WriteError;
use raft_log::advanced;
use raft_log::advanced::SUPERBLOCK;
use raft_log_sim::SimDisk;
use raft_node_disk::{DirectoryError, NoRepair};
use raft_node_replica::{Corruption, DiskEvent};

use super::Fault;
use super::last_write_corruption::LastWrite;
use super::targeted_corruption::critical_records;
use crate::app::App;
use crate::coverage::Mark;
use crate::node::backend::{OpenFiles, SimBackend};
use crate::node::database::is_database_file;
use crate::node::host::dir;
use crate::world::{Checked, Event, Heal, World};

/// How far a machine has recovered from corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DataState {
    /// The node has everything that it has acknowledged.
    Intact,
    /// The node's files are corrupt. Its start may be rejected if a file is missing, or if it
    /// cannot know its votes.
    Corrupt { may_reject_start: bool },
    /// The node has started with a claim, and waits for the entries that it has lost.
    Claimed,
    /// The node's start was rejected, and it is never started again.
    StartRejected,
}

impl<A: App> World<A> {
    /// Corrupts one file of a node or all of them. Usually its process ends first.
    pub(super) fn corrupt_files(&mut self, host: usize, time: Duration, rng: &mut Rng) {
        // A second corruption could destroy the watermark that reveals the first.
        if !self.may_lose_data(host)
            || matches!(self.hosts[host].data_state, DataState::Corrupt { .. })
        {
            return;
        }

        let last_write = LastWrite::find(&self.hosts[host].disk);
        if rng.u8(0..3) == 0 {
            self.corrupt_while_running(host, time, rng);
        } else {
            self.corrupt_while_down(host, time, rng);
        }

        if let Some(last_write) = last_write {
            self.track_last_write_corruption(host, &last_write);
        }
    }

    fn corrupt_while_down(&mut self, host: usize, time: Duration, rng: &mut Rng) {
        self.kill_process(host, "killed");
        let disk = self.hosts[host].disk.clone();
        let mut files = disk.files();
        let hits_all = rng.u8(0..5) == 0;
        if !hits_all {
            files = rng.choice(files).into_iter().collect();
        }

        for file in &files {
            // Lost bytes in several files at once can destroy every sign of the last writes.
            let how = if hits_all { 0 } else { rng.u8(0..7) };
            let what = corrupt_file(&disk, file, how, rng);
            self.record_fault(format!("node {}: {} {what}", host + 1, file.display()));
        }

        self.mark_corrupt(host, &files);
        self.hosts[host].was_corrupted = true;
        self.start_in(host, time / 2);
    }

    pub(crate) fn mark_corrupt(&mut self, host: usize, files: &[PathBuf]) {
        let left = self.hosts[host].disk.files();
        let may_reject_start = files.contains(&dir().join(SUPERBLOCK))
            || files.iter().any(|file| !left.contains(file))
            || !self.checks.has_term(host);
        self.hosts[host].data_state = DataState::Corrupt { may_reject_start };
    }

    /// Schedules a scrub if a node that was corrupt `before` its start may still be. A start skips
    /// most large values, and repairs no database.
    pub(crate) fn schedule_scrub_after_start(
        &mut self,
        host: usize,
        before: DataState,
        data: &OpenFiles<A::Backend>,
    ) {
        if matches!(before, DataState::Corrupt { .. })
            && (self.setup.has_database || scrub_data_files::<A::Backend>(data).is_some())
        {
            self.hosts[host].data_state = before;
            let epoch = self.hosts[host].epoch;
            self.events.schedule_in(
                Duration::from_secs(1),
                Event::Heal(Heal::Scrub { host, epoch }),
            );
        }
    }

    /// Corrupts a file of a running node, which scrubs its files after `time`.
    fn corrupt_while_running(&mut self, host: usize, time: Duration, rng: &mut Rng) {
        let disk = self.hosts[host].disk.clone();
        let epoch = self.hosts[host].epoch;

        let is_checked = |file: &PathBuf| {
            file.ends_with(SUPERBLOCK)
                || is_history_file(file)
                || is_database_file(file)
                || file.to_string_lossy().contains("/data-")
                || file
                    .extension()
                    .is_some_and(|extension| extension == "seg" || extension == "snap")
        };
        let files: Vec<_> = disk.files().into_iter().filter(is_checked).collect();
        let Some(file) = rng.choice(files) else {
            return;
        };

        let before = disk.content(&file).unwrap_or_default();
        corrupt_file(&disk, &file, rng.u8(0..4), rng);

        // The node needs its history neither to start nor to vote, so its data counts as intact.
        if is_history_file(&file) {
            self.record_fault(format!("node {}: {} is damaged", host + 1, file.display()));
            self.hosts[host].was_corrupted = true;
            return;
        }

        // Corruption that a scrub does not find would matter only much later, when it cannot be
        // foreseen.
        let hits_database = is_database_file(&file);
        if !hits_database
            && self.find_corruption(host).is_empty()
            && !self.has_corrupt_data_file(host)
        {
            return disk.rot(&file, |bytes| *bytes = before);
        }

        self.record_fault(format!(
            "node {} runs, and {} is damaged",
            host + 1,
            file.display()
        ));
        self.mark_corrupt(host, &[file]);
        // The history needs the evicted values too.
        self.hosts[host].was_corrupted |= hits_database || self.has_corrupt_data_file(host);
        self.events
            .schedule_in(time, Event::Heal(Heal::Scrub { host, epoch }));
    }

    /// Checks that a voter replaces a corrupt database while it runs (L11). During the faults, a
    /// restart or a snapshot would do that for a node that does not.
    pub(crate) fn corrupt_one_database(&mut self, hosts: &[usize]) -> Checked {
        if !self.setup.has_database || !self.setup.faults.has(Fault::Rot) {
            return Ok(());
        }
        let Some((_, voters)) = self.running_voters() else {
            return Ok(());
        };

        let rng = &mut self.rngs.disk;
        let host = voters[rng.usize(0..voters.len())];
        let disk = &self.hosts[host].disk;
        let mut files = disk.files();
        files.retain(|file| is_database_file(file));
        let Some(file) = rng.choice(files) else {
            return Ok(());
        };

        let what = corrupt_file(disk, &file, rng.u8(0..4), rng);
        let node = host + 1;
        self.record_fault(format!("node {node} runs, and {} {what}", file.display()));
        self.hosts[host].was_corrupted = true;
        self.wait_for_databases(hosts)
    }

    fn find_corruption(&self, host: usize) -> Vec<Corruption> {
        let Some(process) = &self.hosts[host].process else {
            return Vec::new();
        };
        raft_node_disk::scrub_log(&process.reader, &process.log.snapshots(), |_| true)
    }

    fn has_corrupt_data_file(&self, host: usize) -> bool {
        let process = self.hosts[host].process.as_ref();
        process.is_some_and(|process| {
            scrub_data_files::<A::Backend>(&process.snapshots.data).is_some()
        })
    }

    /// Lets a running node scrub its files, repeatedly until it has replaced the corrupt ones.
    pub(super) fn scrub(&mut self, host: usize, epoch: u64) {
        let found = self.find_corruption(host);
        let in_backend = self.has_corrupt_data_file(host) || self.lacks_database(host);
        let Some(process) = self.process(host, epoch) else {
            return;
        };

        // A retired file is needed again if the node starts from the snapshot before.
        let catalog = process.replica.backend().data_catalog();
        let is_replaced = !in_backend && catalog.and_then(Catalog::oldest_retirement).is_none();
        if found.is_empty() && is_replaced {
            self.update_claim_state(host);
            return self.hit_mark(Mark::ReplacedWhileRunning);
        }

        process
            .inbox
            .disk
            .extend(found.into_iter().map(DiskEvent::Corruption));
        self.schedule_round(host);
        self.events.schedule_in(
            Duration::from_secs(1),
            Event::Heal(Heal::Scrub { host, epoch }),
        );
    }

    pub(crate) fn retire_segments(&mut self, host: usize) -> Checked {
        let Some(process) = &mut self.hosts[host].process else {
            return Ok(());
        };

        match advanced::retire_segments(&mut process.log) {
            Ok(last) => process
                .inbox
                .disk
                .push(DiskEvent::SegmentsRetired(Index(last))),
            Err(WriteError::Full { .. }) => {}
            Err(error) => return self.write_failed(host, &error.to_string()),
        }

        self.schedule_round(host);
        Ok(())
    }

    /// Lets a node repair its directory, if that may be corrupt. Returns whether it can start.
    pub(crate) fn repair(&mut self, host: usize) -> Checked<bool> {
        let DataState::Corrupt { may_reject_start } = self.hosts[host].data_state else {
            return Ok(true);
        };

        let files = self.hosts[host].disk.clone();
        let mut backend = self.new_backend(host);
        let options = self.log_options();

        // Half of the attempts are interrupted, if there are such faults.
        if self.faults_active && self.setup.faults.has(Fault::Power) && self.rngs.disk.bool() {
            let at = files.operations() + self.rngs.disk.u64(1..60);
            files.fail(at, raft_log_sim::Fault::PowerLoss);
        }

        let id = host as u64 + 1;
        match raft_node_disk::load::<OpenFiles<A::Backend>, _>(
            &files,
            dir(),
            id,
            options,
            Incarnation(1),
            &mut backend,
        ) {
            Ok((directory, _)) if directory.was_repaired => self.hit_mark(Mark::Repaired),
            // The ordinary start handles a snapshot of a newer release.
            Ok(_)
            | Err(
                DirectoryError::Snapshot { .. }
                | DirectoryError::MissingParts { .. }
                | DirectoryError::OtherState { .. },
            ) => {}
            Err(DirectoryError::Corrupt {
                why: NoRepair::Full { .. },
                ..
            }) => {
                self.start_in(host, Duration::from_millis(500));
                return Ok(false);
            }
            Err(error @ DirectoryError::Corrupt { .. }) if may_reject_start => {
                self.record_fault(format!("node {} does not start: {error}", host + 1));
                self.hosts[host].data_state = DataState::StartRejected;
                self.hosts[host].is_abandoned = true;
                return Ok(false);
            }
            Err(error) => return self.on_open_error(host, &error).map(|()| false),
        }

        Ok(true)
    }

    /// Updates the data state of a started node, according to whether its disk has a claim.
    pub(crate) fn update_claim_state(&mut self, host: usize) {
        let data = if self.checks.has_claim(host) {
            DataState::Claimed
        } else {
            DataState::Intact
        };

        if (
            std::mem::replace(&mut self.hosts[host].data_state, data),
            data,
        ) == (DataState::Claimed, DataState::Intact)
        {
            self.hit_mark(Mark::ClaimEnded);
        }
    }
}

pub(super) fn is_history_file(file: &Path) -> bool {
    file.to_string_lossy().contains("/history-")
}

/// Scrubs a node's data files, and returns the corruption that was found.
fn scrub_data_files<S: SimBackend>(files: &OpenFiles<S>) -> Option<String> {
    let data = S::data_files(files)?;
    data.verify(|_| true);
    data.catalog.corruption()
}

/// Corrupts a file in one of several ways, and returns a description for the trace.
fn corrupt_file(disk: &SimDisk, file: &Path, how: u8, rng: &mut Rng) -> &'static str {
    if how == 5 {
        disk.lose(file);
        return "is deleted";
    }

    let position = rng.u64(..);
    let length = [1_usize, 8, 512, 4096][rng.usize(0..4)];
    // In a spare segment, a bad sector would matter only much later, when it cannot be foreseen.
    if how == 6 && file.extension().is_none_or(|extension| extension != "seg") {
        let bytes = disk.content(file).unwrap_or_default().len();
        disk.break_sector(file, position % bytes.max(1) as u64);
        return "has a bad sector";
    }

    disk.rot(file, |bytes| {
        // Files end with preallocated zeros, so corrupt the part before them.
        let last = bytes.iter().rposition(|byte| *byte != 0);
        let mut at = (position % last.map_or(1, |last| last as u64 + 1)) as usize;
        if file.extension().is_some_and(|extension| extension == "seg")
            && rng.bool()
            && let Some(record) = rng.choice(critical_records(bytes))
        {
            at = rng.usize(record.bytes);
        }

        let range = bytes.iter_mut().skip(at).take(length);
        match how {
            4 => bytes.truncate(at),
            3 => range.for_each(|byte| *byte = 0),
            _ => range.for_each(|byte| *byte ^= 0x55),
        }
    });

    "is damaged"
}
