//! Repair: reads the intact parts of a corrupt log, and builds a new log from it.
//!
//! [`Salvage::open`] reads the newest intact snapshot, and the records after it up to the first
//! lost one. [`Salvage::repair`] builds a new log from that data. [`Remains`] reads all other
//! entries and snapshot blocks that are left, so that several corrupt logs can complete each other.
//! As a last resort, [`SnapshotCopy::combine`] continues reading after a lost block, and
//! [`Remains::flipped_bits`] finds single-bit errors in records.
//!
//! [`log_format`](crate::log_format) has the rules, under "Repair".

mod flipped_bits;
mod remains;
mod repair;
mod scan_records;
mod snapshot_copies;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Corruption, Failure, OpenError};
use crate::files::{Files, OsFiles};
use crate::format::{BlockError, SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::inspect::ReadOnly;
use crate::open::{
    LogFileNames, Recovery, absolute_path, check_counter_limits, describe_recovery, lock_log_dir,
    recover_segments,
};
use crate::position::RecordId;
use crate::reader::Reader;
use crate::recovery::RecoveredLog;
use crate::segment::{SegmentDir, segment_name, unknown_version_error};
use crate::segment_cache::SegmentCache;
use crate::shared_state::SharedState;
use crate::snapshot::{self, SnapshotId, SnapshotReader, snapshot_name};
use crate::superblock::{SUPERBLOCK, Superblock, SuperblockContent, read_full};
pub use flipped_bits::{FlippedBit, find_flipped_bit};
pub use remains::{Remains, Run, SnapshotCopies};
pub(crate) use repair::{interrupted_repair_segment, remove_corrupt_files};
use scan_records::SalvageScan;
pub(crate) use scan_records::next_record;
pub use snapshot_copies::{CombinedSnapshot, SNAPSHOT_BLOCK_BYTES, SnapshotCopy};

/// How much is known about the last record and metadata of a corrupt log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum End {
    /// The last writes are readable, except for [`Salvage::has_lost_last_write`].
    Known {
        /// The last record before the corruption. Nothing is lost if it is [`Salvage::kept`].
        last: RecordId,
        /// The newest metadata.
        metadata: Option<Vec<u8>>,
    },
    /// The last record is known, but the newest metadata may be lost. [`Salvage::recovery`] has
    /// earlier metadata. If it has none, the log was never repaired before.
    MetadataLost {
        /// The last record before the corruption.
        last: RecordId,
    },
    /// Any number of records and changes of the metadata may be lost. Only
    /// [`Salvage::fallback`] is certain.
    Unknown,
}

/// The readable part of a corrupt log: its newest intact snapshot, and the records that followed
/// that snapshot at some time, up to the first one that is lost.
///
/// A later truncation may have been lost too. So unless [`Salvage::end`] shows that nothing is
/// lost, the records are only an earlier state of the log.
///
/// This relies on Raft's Log Matching Property: index and term determine a record, and all before
/// it.
#[non_exhaustive]
#[must_use = "the directory is unlocked as soon as this is dropped"]
pub struct Salvage<F: Files = OsFiles> {
    /// The identity of the log.
    pub identity: Vec<u8>,
    /// The last record that is kept, or that the snapshot covers.
    pub kept: RecordId,
    /// How the log ended before the corruption.
    pub end: End,
    /// Whether a corrupt write follows [`Salvage::end`], and is trimmed like a torn write. It may
    /// have been acknowledged.
    pub has_lost_last_write: bool,
    /// The newest [fallback](crate::advanced::set_fallback). `None` if none was stored, or if the
    /// superblock is lost or outdated.
    pub fallback: Option<Vec<u8>>,
    /// The state of the part of the log that is kept. Its metadata is the newest readable one, and
    /// may be outdated.
    pub recovery: Recovery,
    /// A reader for the records that are kept.
    pub reader: Reader<ReadOnly<F>>,
    /// The newest intact snapshot. It is completely valid, but its mark may be lost, so check that
    /// its content belongs to this log.
    pub snapshot: Option<SnapshotReader<ReadOnly<F>>>,
    /// The size of the segments with the records that are kept. A repair needs at most this space,
    /// and one more segment.
    pub bytes: u64,
    files: F,
    dir: PathBuf,
    lock: Arc<F::Lock>,
    /// The number of the new log's first segment. It is higher than all old ones.
    segment_first: u64,
}

impl<F: Files> std::fmt::Debug for Salvage<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Salvage")
            .field("kept", &self.kept)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

impl Salvage<OsFiles> {
    /// Locks the log in a directory, and reads all of it. Changes nothing.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if no file names the identity, if a file belongs to another log, or
    /// with [`Corruption::Counter`].
    /// Also [`OpenError::Locked`], [`OpenError::UnknownVersion`] and [`OpenError::Io`].
    pub fn open(dir: impl AsRef<Path>) -> Result<Self, OpenError> {
        Salvage::open_with(OsFiles, &absolute_path(dir.as_ref())?)
    }
}

impl<F: Files> Salvage<F> {
    /// Like [`Salvage::open`], but on the file system `files`.
    ///
    /// # Errors
    /// See [`Salvage::open`].
    pub fn open_with(files: F, dir: &Path) -> Result<Self, OpenError> {
        Self::read(files, dir, true)
    }

    /// Like [`Salvage::open_with`], but treats all snapshots as corrupt. Use it if the snapshot
    /// refers to other files, and these are corrupt.
    ///
    /// # Errors
    /// See [`Salvage::open`].
    pub fn open_without_snapshot(files: F, dir: &Path) -> Result<Self, OpenError> {
        Self::read(files, dir, false)
    }

    fn read(files: F, dir: &Path, uses_snapshot: bool) -> Result<Self, OpenError> {
        let read_only = ReadOnly::for_salvage(files.clone());
        let lock = Arc::new(lock_log_dir(&read_only, dir)?);

        let names = files
            .list(dir)
            .map_err(|source| Failure::new("list the directory", dir, source))?;
        let superblock = read_superblock(&read_only, dir, &names)?;
        let LogFileNames {
            mut segment_numbers,
            snapshots,
            ..
        } = LogFileNames::from_listing(&names);

        // Choose the first segment number of the repaired log. Reuse that of an interrupted repair,
        // whose segments are only a partial copy.
        let segment_first = interrupted_repair_segment(&names).unwrap_or_else(|| {
            let in_use = superblock.as_ref().map(|found| found.content.segment_last);
            let highest = in_use
                .into_iter()
                .chain(segment_numbers.last().copied())
                .max();
            highest.map_or(1, |highest| highest + 1)
        });
        segment_numbers.retain(|&number| number < segment_first);

        let origin = match &superblock {
            Some(superblock) => Some(ChecksumInputs::from_superblock(&superblock.content)),
            None => ChecksumInputs::from_segments(&read_only, dir, &segment_numbers)?,
        };
        let Some(ChecksumInputs { identity, boot }) = origin else {
            let corruption = Corruption::SuperblockUnreadable;
            return Err(OpenError::corrupt(
                &dir.join(SUPERBLOCK),
                0,
                None,
                corruption,
            ));
        };

        let segment_dir = SegmentDir::for_salvage(read_only.clone(), dir, &identity, boot);
        let snapshots = if uses_snapshot { &snapshots[..] } else { &[] };
        let id = snapshot::newest_valid_snapshot(&read_only, dir, snapshots)?;

        let trimmed_end = superblock
            .as_ref()
            .zip(id)
            .and_then(|(superblock, newest)| {
                let segment_dir = SegmentDir::for_reading(read_only.clone(), dir, &identity);
                let (log, base) =
                    recover_segments(&segment_dir, superblock, &segment_numbers, None).ok()??;
                end_before_lost_write(log, base, newest, snapshots)
            });

        let mut scan = SalvageScan::new(id, superblock);
        scan.scan_segments(&segment_dir, &segment_numbers)?;
        let (end, has_lost_last_write) =
            match (scan.log_end(&segment_dir, &segment_numbers)?, trimmed_end) {
                (End::Unknown, Some(end)) => (end, true),
                (end, _) => (end, false),
            };
        let fallback = scan.fallback();
        let recovered = scan.into_recovered();
        // Skip one boot number, because a lost copy of the superblock may have recorded it.
        let boot = recovered.boot + 2;
        check_counter_limits(dir, &[boot, segment_first])?;

        let kept = recovered.index.last_id();
        let recovery = describe_recovery(&recovered, boot, false);
        let bytes = recovered.segment_bytes();
        let view = recovered.into_view();
        let shared = SharedState::new(SegmentCache::new(segment_dir), dir.to_path_buf(), view);
        let snapshot = id.map(|id| snapshot::open(&read_only, dir, &id));

        Ok(Salvage {
            identity,
            kept,
            end,
            has_lost_last_write,
            fallback,
            recovery,
            reader: Reader::new(Arc::new(shared)),
            snapshot: snapshot.transpose()?,
            bytes,
            files,
            dir: dir.to_path_buf(),
            lock,
            segment_first,
        })
    }
}

/// Returns the end of the log before a lost last write, if that write has let the log remove files
/// that the snapshot `newest` replaces. The segments are otherwise intact. Recovery trims any other
/// lost last write, so a repair trims this one too. `base` is the last compacted entry before that
/// write.
fn end_before_lost_write<F: Files>(
    log: RecoveredLog<F>,
    base: RecordId,
    newest: SnapshotId,
    snapshots: &[String],
) -> Option<End> {
    let has_removed_snapshot = log.index.snapshot.is_some_and(|marked| {
        marked.index < newest.index
            && !snapshots.contains(&snapshot_name(marked.index, marked.term))
    });
    let has_removed_segments = (base.index + 1..=newest.index).contains(&log.index.base.index);

    (has_removed_snapshot || has_removed_segments).then(|| End::Known {
        last: log.index.last_id(),
        metadata: log.metadata,
    })
}

/// Reads the superblock. `None` if it is missing, or both copies are corrupt.
fn read_superblock<F: Files>(
    files: &F,
    dir: &Path,
    names: &[String],
) -> Result<Option<Superblock<F>>, OpenError> {
    if !names.iter().any(|name| name == SUPERBLOCK) {
        return Ok(None);
    }
    match Superblock::open(files, dir) {
        Err(OpenError::Corrupt { .. }) => Ok(None),
        result => result.map(Some),
    }
}

/// The values that the checksums of a log's records depend on: its identity and a boot number.
#[derive(Default)]
pub(crate) struct ChecksumInputs {
    pub(crate) identity: Vec<u8>,
    /// A recent boot number. Segments may be older or newer.
    boot: u64,
}

impl ChecksumInputs {
    fn from_superblock(superblock: &SuperblockContent) -> ChecksumInputs {
        ChecksumInputs {
            identity: superblock.identity.clone(),
            boot: superblock.boot,
        }
    }

    /// Reads the identity and the boot number from the newest valid segment header. `None` if there
    /// is none.
    pub(crate) fn from_segments<F: Files>(
        files: &F,
        dir: &Path,
        numbers: &[u64],
    ) -> Result<Option<ChecksumInputs>, OpenError> {
        for &number in numbers.iter().rev() {
            let path = dir.join(segment_name(number));
            let mut block = vec![0; SEGMENT_HEADER_BYTES as usize];
            files
                .open_read(&path)
                .and_then(|file| read_full(&file, &mut block, 0))
                .map_err(|source| Failure::from_read_error("read the segment", &path, source))?;

            let boot = match SegmentHeader::decode(&block) {
                Ok(header) => header.epoch,
                Err(BlockError::Corrupt) => continue,
                Err(BlockError::UnknownVersion(found)) => {
                    return Err(unknown_version_error(path, found));
                }
            };
            if let Some(identity) = SegmentHeader::identity(&block) {
                return Ok(Some(ChecksumInputs { identity, boot }));
            }
        }
        Ok(None)
    }
}
