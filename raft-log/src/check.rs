//! Finds damage in an open log.

use std::path::PathBuf;
use std::sync::Arc;

use crate::error::{Damage, Failure, OpenError};
use crate::files::Files;
use crate::format::HEADER_BYTES;
use crate::open_files::SegmentInfo;
use crate::position::Position;
use crate::reader::Reader;
use crate::recovery::read_checkpoint;
use crate::superblock::SUPERBLOCK;

impl<F: Files> Reader<F> {
    /// Reads the superblock and all durable records, as the next opening would. The log can be
    /// written meanwhile. `pace` receives the size of each record, and may sleep. If it returns
    /// `false`, the check ends without an error.
    ///
    /// The bytes may come from the cache of the operating system. Snapshots are not checked.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] or [`OpenError::Io`]. See
    /// [`Log::retire_segments`](crate::Log::retire_segments) for the remedy.
    pub fn check(&self, mut pace: impl FnMut(u64) -> bool) -> Result<(), OpenError> {
        // A read that meets a write can return half of it.
        self.check_superblock()
            .or_else(|_| self.check_superblock())?;
        // Backwards, because each checkpoint says where the segment before it ends.
        let mut end = self.shared.view().end;
        while let Some(segment) = self.segment(end.segment) {
            match self.check_segment(&segment, end, &mut pace) {
                Ok(Some(before)) if before < end => end = before,
                Ok(_) => break,
                // The segment was compacted meanwhile, and so were all before it.
                Err(_) if self.segment(end.segment).is_none() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// The files of the segments in use. The log keeps some open, so it may not notice that another
    /// program has deleted one.
    #[must_use]
    pub fn segment_files(&self) -> Vec<PathBuf> {
        let view = self.shared.view();
        view.segments.values().map(|it| it.path.clone()).collect()
    }

    fn segment(&self, number: u64) -> Option<Arc<SegmentInfo>> {
        self.shared.view().segments.get(&number).cloned()
    }

    fn check_superblock(&self) -> Result<(), OpenError> {
        if self.shared.files.superblock()?.one_copy {
            let file = self.shared.dir.join(SUPERBLOCK);
            return Err(OpenError::corrupt(&file, 0, None, Damage::SuperblockCopy));
        }
        Ok(())
    }

    /// Checks a segment up to `end`. Returns the end of the segment before, unless `pace` stops it.
    fn check_segment(
        &self,
        info: &SegmentInfo,
        end: Position,
        pace: &mut impl FnMut(u64) -> bool,
    ) -> Result<Option<Position>, OpenError> {
        // An open handle would hide a missing file and a damaged header.
        let segment = self.shared.files.open_again(info)?;
        let failed = |source| Failure::new("read the segment", &info.path, source);
        let corrupt = |offset: u32, what| OpenError::corrupt(&info.path, offset.into(), None, what);
        let mut window = segment.window();
        let checkpoint = read_checkpoint(&mut window).map_err(failed)?;
        let (first, _) = checkpoint.ok_or_else(|| corrupt(HEADER_BYTES, Damage::Checkpoint))?;
        let (mut offset, mut chain) = (HEADER_BYTES + first.span() as u32, first.crc);
        while offset < end.offset {
            let record = window.record(offset).map_err(failed)?;
            let Some(record) = record.filter(|record| record.chain == chain) else {
                return Err(corrupt(offset, Damage::Record { durable: end }));
            };
            if !pace(record.span()) {
                return Ok(None);
            }
            (offset, chain) = (offset + record.span() as u32, record.crc);
        }
        Ok(Some(first.watermark))
    }
}
