//! Checks whether a log would open, and what opening it would find.

use std::ops::RangeInclusive;
use std::sync::Arc;

use super::{Inspection, ReadOnly};
use crate::error::{Damage, OpenError};
use crate::files::Files;
use crate::open::{Names, Recovery, Survey, describe, examine, is_clean, next_boot, survey};
use crate::open_files::OpenFiles;
use crate::position::Position;
use crate::reader::Reader;
use crate::recovery::Recovered;
use crate::segment::SegmentDir;
use crate::shared::Shared;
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
        let Survey::Log(Names { numbers, snapshots }) = survey(&self.files, &self.dir)? else {
            // The log was there when the inspection began. Another process has removed its files in
            // spite of the lock.
            let superblock = self.dir.join(SUPERBLOCK);
            return Err(OpenError::corrupt(
                &superblock,
                0,
                None,
                Damage::SuperblockMissing,
            ));
        };

        let superblock = Superblock::open(&self.files, &self.dir)?;
        let facts = &superblock.facts;
        let segment_dir = SegmentDir::for_reading(self.files.clone(), &self.dir, &facts.identity);
        let recovered = examine(&segment_dir, &superblock, &numbers, None)?;
        let plan = snapshot::examine(&self.files, &self.dir, &snapshots, recovered.as_ref())?;

        let boot = next_boot(facts, recovered.as_ref());
        let clean = is_clean(facts, recovered.as_ref());
        let recovered = recovered.unwrap_or_else(Recovered::empty);
        let mut recovery = describe(&recovered, boot, clean);

        // An adopted snapshot needs no check, because only a completely valid one is adopted.
        if let Some(id) = recovery.snapshot {
            snapshot::verify(&self.files, &self.dir, &id)?;
        }
        recovery.snapshot = plan.adopt.or(recovery.snapshot);
        let snapshot = recovery
            .snapshot
            .map(|id| snapshot::open(&self.files, &self.dir, &id))
            .transpose()?;

        let bytes = recovered.bytes();
        let end = recovered.end;
        let durable = recovered.durable;
        let shared = Shared::new(
            OpenFiles::new(segment_dir),
            self.dir.clone(),
            recovered.into_view(),
        );

        Ok(Verified {
            recovery,
            identity: facts.identity.clone(),
            superblock_copies: if superblock.one_copy { 1 } else { 2 },
            segments: facts.segment_first..=facts.segment_last,
            bytes,
            end,
            durable,
            reader: Reader::new(Arc::new(shared)),
            snapshot,
        })
    }
}
