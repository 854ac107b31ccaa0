//! Checks whether a log would open, and what opening it would find.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{Inspection, ReadOnly};
use crate::error::{Corruption, OpenError};
use crate::files::Files;
use crate::open::{
    DirectoryContent, LogFileNames, Recovery, classify_directory, describe_recovery,
    is_new_or_ends_at_watermark, next_boot_number, recover_and_check,
};
use crate::position::Position;
use crate::reader::Reader;
use crate::recovery::RecoveredLog;
use crate::segment::SegmentDir;
use crate::segment_cache::SegmentCache;
use crate::shared_state::SharedState;
use crate::snapshot::{self, SnapshotReader};
use crate::superblock::{SUPERBLOCK, Superblock};

/// A log in which verification found no corruption.
#[derive(Debug)]
#[non_exhaustive]
pub struct Verified<F: Files> {
    /// The state that the next [`Log::open`](crate::Log::open) will recover.
    pub recovery: Recovery,
    /// The identity of the log.
    pub identity: Vec<u8>,
    /// The number of valid superblock copies. 1 after corruption of the other copy, or a crash
    /// while it was written.
    pub superblock_copies: u8,
    /// The segments in use. Empty if the log is new.
    pub segments: RangeInclusive<u64>,
    /// The total size of the segments in use, in bytes.
    pub bytes: u64,
    /// The end of the log.
    pub end: Position,
    /// Everything before this position is known to have been durable.
    pub durable: Position,
    /// A reader for the verified records. After the inspection has ended, they may be
    /// [compacted](crate::ReadError::Compacted).
    pub reader: Reader<ReadOnly<F>>,
    /// The newest snapshot. It stays readable when it is replaced.
    pub snapshot: Option<SnapshotReader<ReadOnly<F>>>,
}

impl<F: Files> Inspection<F> {
    /// Reads the whole log, and applies the same checks as opening it. Also verifies the whole
    /// newest snapshot, of which opening checks only length, header and footer.
    ///
    /// # Errors
    /// The error that opening would return: [`OpenError::Corrupt`], [`OpenError::UnknownVersion`]
    /// or [`OpenError::Io`].
    pub fn verify(&self) -> Result<Verified<F>, OpenError> {
        let DirectoryContent::Log(LogFileNames {
            segment_numbers,
            snapshots,
            ..
        }) = classify_directory(&self.files, &self.dir)?
        else {
            // The log was there when the inspection began. Another process has removed its files in
            // spite of the lock.
            let superblock = self.dir.join(SUPERBLOCK);
            return Err(OpenError::corrupt(
                &superblock,
                0,
                None,
                Corruption::SuperblockMissing,
            ));
        };

        let superblock = Superblock::open(&self.files, &self.dir)?;
        let content = &superblock.content;
        let segment_dir = SegmentDir::for_reading(self.files.clone(), &self.dir, &content.identity);
        let recovered = recover_and_check(&segment_dir, &superblock, &segment_numbers, None)?;
        let plan = snapshot::plan_recovery(&self.files, &self.dir, &snapshots, recovered.as_ref())?;

        let boot = next_boot_number(content, recovered.as_ref());
        let clean = is_new_or_ends_at_watermark(content, recovered.as_ref());
        let recovered = recovered.unwrap_or_else(RecoveredLog::empty);
        let mut recovery = describe_recovery(&recovered, boot, clean);

        // An adopted snapshot needs no check, because only a completely valid one is adopted.
        if let Some(id) = recovery.snapshot {
            snapshot::verify(&self.files, &self.dir, &id)?;
        }
        recovery.snapshot = plan.to_adopt.or(recovery.snapshot);
        let snapshot = recovery
            .snapshot
            .map(|id| snapshot::open(&self.files, &self.dir, &id))
            .transpose()?;

        let bytes = recovered.segment_bytes();
        let end = recovered.end;
        let durable = recovered.durable;
        let shared = SharedState::new(
            SegmentCache::new(segment_dir),
            self.dir.clone(),
            recovered.into_view(),
        );

        Ok(Verified {
            recovery,
            identity: content.identity.clone(),
            superblock_copies: if superblock.has_one_valid_copy { 1 } else { 2 },
            segments: content.segment_first..=content.segment_last,
            bytes,
            end,
            durable,
            reader: Reader::new(Arc::new(shared)),
            snapshot,
        })
    }
}
