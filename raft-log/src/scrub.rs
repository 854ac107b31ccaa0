//! Scrubbing: verifies the files of a log and reports every corrupt one, whereas opening the log
//! stops at the first.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use crate::error::{Corruption, Failure, OpenError};
use crate::files::Files;
use crate::format::SEGMENT_HEADER_BYTES;
use crate::inspect::ReadOnly;
use crate::position::Position;
use crate::reader::Reader;
use crate::recovery::read_checkpoint;
use crate::salvage::next_record;
use crate::segment::Segment;
use crate::segment_cache::SegmentInfo;
use crate::superblock::{SUPERBLOCK, Superblock};

impl<F: Files> Reader<F> {
    fn segment_info(&self, number: u64) -> Option<Arc<SegmentInfo>> {
        self.shared.view().segments.get(&number).cloned()
    }
}

/// Returns the paths of the segments in use. The log keeps some open, so it may not notice that
/// another process has deleted one.
#[must_use]
pub fn segment_files<F: Files>(reader: &Reader<F>) -> Vec<PathBuf> {
    let view = reader.shared.view();
    view.segments
        .values()
        .map(|segment| segment.path.clone())
        .collect()
}

/// Scrubs the log: verifies the superblock and all durable records, as reopening it would. The
/// log can be written meanwhile. `pace` receives the size of each record, and may sleep. If it
/// returns `false`, the scrub ends early.
///
/// Returns an [`OpenError::Corrupt`] or [`OpenError::Io`] for each corrupt file. See
/// [`advanced::retire_segments`](crate::advanced::retire_segments) for the remedy.
///
/// The bytes may come from the cache of the operating system. Snapshots are not checked.
#[must_use]
pub fn scrub<F: Files>(reader: &Reader<F>, mut pace: impl FnMut(u64) -> bool) -> Vec<OpenError> {
    // Retry once, because a read that races with a write of the superblock can return a torn
    // copy.
    let superblock = || {
        check_superblock_copies(
            &reader.shared.segment_cache.read_superblock()?,
            &reader.shared.dir,
        )
    };
    let mut errors = Vec::from_iter(superblock().or_else(|_| superblock()).err());

    let end = reader.shared.view().end;
    let mut scrubber = SegmentScrubber::for_open_log(end);
    for number in (0..=end.segment).rev() {
        let Some(info) = reader.segment_info(number) else {
            break;
        };

        // Reopen the file, because a cached handle would hide a missing file or a corrupt
        // header.
        let opened = reader.shared.segment_cache.open_uncached(&info);
        match opened.and_then(|segment| scrubber.scrub_segment(&segment, &mut pace)) {
            Ok(true) => {}
            Ok(false) => break,
            // The segment was compacted meanwhile, and so were all before it.
            Err(_) if reader.segment_info(number).is_none() => break,
            Err(error) => errors.push(error),
        }
    }
    errors
}

/// Checks both copies of the superblock of a log that is not open. Opening the log repairs one
/// corrupt copy without reporting it.
///
/// # Errors
/// [`OpenError::Corrupt`], [`OpenError::UnknownVersion`] or [`OpenError::Io`].
pub fn check_superblock<F: Files>(files: &F, dir: &Path) -> Result<(), OpenError> {
    check_superblock_copies(&Superblock::open(&ReadOnly::new(files.clone()), dir)?, dir)
}

fn check_superblock_copies<F: Files>(
    superblock: &Superblock<F>,
    dir: &Path,
) -> Result<(), OpenError> {
    if superblock.has_one_valid_copy {
        let file = dir.join(SUPERBLOCK);
        return Err(OpenError::corrupt(
            &file,
            0,
            None,
            Corruption::SuperblockCopy,
        ));
    }
    Ok(())
}

/// Scrubs segments from the last to the first, because each checkpoint says where the segment
/// before it ends.
pub(crate) struct SegmentScrubber {
    /// The end of the durable records in the next segment to scrub. If this position is in another
    /// segment, corruption has hidden that end.
    end: Position,
    /// Whether `end` is only a lower limit.
    may_end_later: bool,
    /// The segments below this number cannot end with an incomplete write.
    complete_below: u64,
}

impl SegmentScrubber {
    /// Creates a scrubber for an open log, which ends at `end`.
    fn for_open_log(end: Position) -> Self {
        Self {
            end,
            may_end_later: false,
            complete_below: end.segment,
        }
    }

    /// Creates a scrubber for a log that is not open, which ends at or after `watermark`.
    pub(crate) fn for_closed_log(watermark: Position) -> Self {
        Self {
            may_end_later: true,
            ..Self::for_open_log(watermark)
        }
    }

    /// Scrubs the next segment. Returns `false` if `pace` has stopped the scrub.
    pub(crate) fn scrub_segment<F: Files>(
        &mut self,
        segment: &Segment<F>,
        pace: &mut impl FnMut(u64) -> bool,
    ) -> Result<bool, OpenError> {
        let read_error =
            |source| Failure::from_read_error("read the segment", &segment.path, source);
        let corrupt = |offset: u32, corruption| {
            OpenError::corrupt(&segment.path, offset.into(), None, corruption)
        };

        let number = segment.header.number;
        let is_end_known = self.end.segment == number && !self.may_end_later;
        let mut durable = self.end;
        if durable.segment != number {
            durable = Position {
                segment: number,
                offset: 0,
            };
        }

        let mut window = segment.window();
        let checkpoint = read_checkpoint(&mut window).map_err(read_error)?;
        let (first, _) =
            checkpoint.ok_or_else(|| corrupt(SEGMENT_HEADER_BYTES, Corruption::Checkpoint))?;
        let is_complete = number < self.complete_below;
        *self = Self::for_open_log(first.watermark);
        self.complete_below = number;

        let mut offset = SEGMENT_HEADER_BYTES + first.disk_bytes() as u32;
        let mut chain = first.crc;
        while offset < durable.offset || !is_end_known {
            let record = window.record(offset).map_err(read_error)?;
            let Some(record) = record.filter(|record| record.previous_crc == chain) else {
                break;
            };

            if !pace(record.disk_bytes()) {
                return Ok(false);
            }
            offset += record.disk_bytes() as u32;
            chain = record.crc;
        }

        // Records after the end of the chain may prove that more of the segment was durable.
        if !is_end_known && durable.offset <= offset {
            let header = window.header(offset).map_err(read_error)?;
            let mut next = offset;
            if let Some(header) =
                header.filter(|header| is_complete && header.previous_crc == chain)
            {
                durable.offset = offset + header.disk_bytes() as u32;
            }
            while let Some((at, record)) = next_record(&mut window, next).map_err(read_error)? {
                next = at + record.disk_bytes() as u32;
                durable = durable.max(record.watermark);
            }
        }

        if offset < durable.offset {
            return Err(corrupt(offset, Corruption::Record { durable }));
        }
        Ok(true)
    }
}
