//! Copies the readable part of a corrupt log into new segments, and removes the corrupt files when
//! the caller no longer needs them.

use std::io;
use std::path::Path;
use std::sync::Arc;

use super::Salvage;
use crate::advanced;
use crate::batch::Batch;
use crate::error::{Failure, OpenError, WriteError};
use crate::files::Files;
use crate::log::Log;
use crate::open::{LogFileNames, assemble_log, create_first_segment, lock_log_dir, sync_dir};
use crate::options::Options;
use crate::prepare_segment::{SegmentPreparer, SegmentSizes};
use crate::segment::{SegmentDir, segment_number};
use crate::snapshot;
use crate::spare_segments::SpareSegments;
use crate::superblock::{SUPERBLOCK, Superblock, SuperblockContent};

/// The prefix of the new superblock's name until the repair is complete. The number of the first
/// new segment follows.
const DRAFT_SUPERBLOCK_PREFIX: &str = "superblock.repair-";
/// The suffix that a repair appends to the name of a snapshot file that the new log does not use.
const CORRUPT_FILE_SUFFIX: &str = ".damaged";
/// The maximum number of payload bytes that a repair copies in one commit.
const COPY_BATCH_BYTES_MAX: u64 = 4 << 20;

/// The first segment of a repair that did not finish, according to the names in the directory.
pub(crate) fn interrupted_repair_segment(names: &[String]) -> Option<u64> {
    names
        .iter()
        .find_map(|name| name.strip_prefix(DRAFT_SUPERBLOCK_PREFIX)?.parse().ok())
}

/// The name that a snapshot file had before a repair set it aside. `None` for other files.
pub(super) fn name_before_repair(name: &str) -> Option<&str> {
    let name = name.strip_suffix(CORRUPT_FILE_SUFFIX)?;
    let name = match name.rsplit_once('.') {
        Some((name, copy)) if copy.parse::<u32>().is_ok() => name,
        _ => name,
    };
    snapshot::is_snapshot_name(name).then_some(name)
}

/// Chooses the new name for a snapshot file that is set aside. It differs from all `names`, because
/// the file that an earlier repair has kept may have blocks that this one has lost.
fn name_after_repair(name: &str, names: &[String]) -> String {
    let mut new = format!("{name}{CORRUPT_FILE_SUFFIX}");
    let mut copy = 1;
    while names.contains(&new) {
        copy += 1;
        new = format!("{name}.{copy}{CORRUPT_FILE_SUFFIX}");
    }
    new
}

impl<F: Files> Salvage<F> {
    /// Replaces the log with its readable part, and gives it this metadata and
    /// [fallback](crate::advanced::set_fallback). Then it can be opened. The identity in `options`
    /// is ignored.
    ///
    /// The repaired log looks like one that never had more records. So **the metadata must record
    /// what was lost**. The corrupt files stay until [`advanced::remove_corrupt_files`].
    ///
    /// # Errors
    /// [`OpenError::Io`], also if the disk is full, [`OpenError::Locked`] or
    /// [`OpenError::Options`]. After an error or a crash, the log is either repaired or can be
    /// repaired again.
    pub fn repair(
        mut self,
        options: Options,
        metadata: &[u8],
        fallback: &[u8],
    ) -> Result<(), OpenError> {
        let options = Options {
            identity: self.identity.clone(),
            advanced: advanced::AdvancedOptions {
                background: false,
                ..options.advanced
            },
            ..options
        };
        options.validate()?;

        // Replace the reader's lock, which needs no write permission, with a writer's lock.
        drop(self.lock);
        self.lock = Arc::new(lock_log_dir(&self.files, &self.dir)?);

        let files = &self.files;
        let dir = self.dir.as_path();
        let segment_dir = SegmentDir {
            epoch: self.recovery.boot,
            payload_bytes_max: options.record_bytes_max,
            ..SegmentDir::for_reading(files.clone(), dir, &self.identity)
        };
        self.remove_new_segments(&segment_dir)?;

        let draft = dir.join(format!("{DRAFT_SUPERBLOCK_PREFIX}{}", self.segment_first));
        let copied = self
            .create_log(segment_dir.clone(), options, &draft)
            .and_then(|log| self.copy_salvaged_log_to(log, metadata, fallback));
        if let Err(failure) = copied {
            // The new segments may have filled the disk. If removing them fails too, the next
            // repair removes them.
            let _ = self.remove_new_segments(&segment_dir);
            return Err(failure);
        }

        self.set_other_snapshots_aside()?;
        // This rename atomically replaces the old log with the new one.
        files
            .rename(&draft, &dir.join(SUPERBLOCK))
            .map_err(|source| Failure::new("replace the superblock", &draft, source))?;
        Ok(sync_dir(files, dir)?)
    }

    fn list_dir(&self) -> Result<Vec<String>, Failure> {
        self.files
            .list(&self.dir)
            .map_err(|source| Failure::new("list the directory", &self.dir, source))
    }

    fn remove_new_segments(&self, segment_dir: &SegmentDir<F>) -> Result<(), Failure> {
        let numbers = LogFileNames::from_listing(&self.list_dir()?)
            .segment_numbers
            .into_iter();
        segment_dir.remove(numbers.filter(|&number| number >= self.segment_first))
    }

    /// Creates an empty log beside the corrupt one.
    fn create_log(
        &self,
        segment_dir: SegmentDir<F>,
        options: Options,
        draft: &Path,
    ) -> Result<Log<F>, OpenError> {
        let facts = SuperblockContent {
            boot: self.recovery.boot,
            segment_first: self.segment_first,
            corrupt_below: self.segment_first,
            identity: self.identity.clone(),
            ..SuperblockContent::default()
        };

        let mut superblock = Superblock::create_at(&self.files, draft, facts)?;
        // Make the draft superblock's name durable first. Without it, the new segments would look
        // like the end of the old log.
        sync_dir(&self.files, &self.dir)?;

        let sizes = SegmentSizes::new(&options);
        let mut preparer = SegmentPreparer::new(segment_dir, sizes, SpareSegments::default());
        let recovered = create_first_segment(&mut preparer, &mut superblock)?;
        let lock = Arc::clone(&self.lock);
        let files = self.files.clone();
        Ok(assemble_log(
            preparer, options, superblock, recovered, files, &self.dir, lock,
        ))
    }

    fn copy_salvaged_log_to(
        &self,
        mut log: Log<F>,
        metadata: &[u8],
        fallback: &[u8],
    ) -> Result<(), OpenError> {
        let repair_error = |error: &dyn std::fmt::Display| {
            let source = io::Error::other(error.to_string());
            OpenError::Io(Failure::new("repair the log", &self.dir, source))
        };
        let write_error = |error| match error {
            // A batch can be invalid if, for example, the size limit for records is lower than it
            // was.
            WriteError::Invalid(invalid) => repair_error(&invalid),
            error => error.into_open_error(),
        };

        let snapshot = self
            .reader
            .snapshot()
            .map(|id| log.snapshot_registry.adopt(id));
        let mut batch = Batch::new();
        advanced::set_fallback(&mut batch, fallback).metadata(metadata);
        if let Some(snapshot) = &snapshot {
            batch.install_snapshot(snapshot);
        }
        log.commit(&batch).map_err(write_error)?;

        let bytes_max = COPY_BATCH_BYTES_MAX.min(log.options.segment_bytes / 8) as usize;
        while log.last_index() < self.reader.last_index() {
            let records = self
                .reader
                .read(log.last_index() + 1, bytes_max)
                .map_err(|error| repair_error(&error))?;
            let mut batch = Batch::with_capacity(records.len());
            for record in &records {
                batch.append(record.as_record());
            }
            log.commit(&batch).map_err(write_error)?;
        }

        log.close().map_err(write_error)
    }

    /// Renames the snapshots that the new log does not use. Opening the log would otherwise remove
    /// them.
    fn set_other_snapshots_aside(&self) -> Result<(), Failure> {
        let kept = self
            .reader
            .snapshot()
            .map(|id| snapshot::snapshot_file_name(&id));
        let names = self.list_dir()?;

        for name in LogFileNames::from_listing(&names).snapshots {
            if Some(&name) != kept.as_ref() && !snapshot::is_temporary_name(&name) {
                let from = self.dir.join(&name);
                let to = self.dir.join(name_after_repair(&name, &names));
                self.files
                    .rename(&from, &to)
                    .map_err(|source| Failure::new("rename the snapshot", &from, source))?;
            }
        }
        sync_dir(&self.files, &self.dir)
    }
}

/// Removes the corrupt files that repairs have kept: the segments with a number lower than `below`,
/// and the snapshots that were set aside.
pub(crate) fn remove_corrupt_files<F: Files>(files: &F, dir: &Path, below: u64) -> io::Result<()> {
    for name in files.list(dir)? {
        let is_snapshot = name_before_repair(&name).is_some();
        if is_snapshot || segment_number(&name).is_some_and(|number| number < below) {
            files.remove(&dir.join(name))?;
        }
    }
    Ok(())
}
