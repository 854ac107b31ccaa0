//! Repairs the tail of the last segment after recovery: erases a torn write, and makes all
//! recovered records durable.

use std::io;
use std::ops::Range;

use crate::error::Failure;
use crate::files::{FileHandle, Files};
use crate::format::SEGMENT_HEADER_BYTES;
use crate::position::Position;
use crate::recovery::RecoveredLog;
use crate::segment::Segment;
use crate::superblock::read_full;

/// How many bytes are read and written at a time.
const REPAIR_CHUNK_BYTES: usize = 64 * 1024;

/// Rewrites the part of the log that may not be durable, and fills the rest of the segment with
/// zeros. `watermark` is the one in the superblock.
///
/// Rewriting is necessary because an earlier process may have failed to sync these bytes. The
/// operating system then keeps them in the page cache and considers them written, so a sync alone
/// would do nothing.
pub(crate) fn repair_tail<F: Files>(
    recovered: &RecoveredLog<F>,
    watermark: Position,
) -> Result<(), Failure> {
    let segment = recovered
        .active
        .as_ref()
        .expect("a recovered log has an active segment");

    let end = u64::from(recovered.end.offset);
    let from = if recovered.durable.segment == segment.header.number {
        u64::from(recovered.durable.offset)
    } else {
        // Rewrite this segment from its first record, because only earlier segments are known to be
        // durable.
        u64::from(SEGMENT_HEADER_BYTES)
    };

    let repair = || -> io::Result<()> {
        copy_range(&segment.file, &segment.file, from..end)?;
        // After a clean close there is nothing to clear.
        if !recovered.ends_at_watermark(watermark) {
            fill_with_zeros_from(segment, end)?;
        }
        segment.file.sync_data()
    };
    repair().map_err(|source| Failure::new("repair the end of the segment", &segment.path, source))
}

/// Writes a range of `source` to the same offsets of `target`, which may be the same file.
pub(crate) fn copy_range<H: FileHandle>(
    source: &H,
    target: &H,
    range: Range<u64>,
) -> io::Result<()> {
    let mut buf = vec![0; REPAIR_CHUNK_BYTES];
    let mut offset = range.start;
    while offset < range.end {
        let len = buf.len().min((range.end - offset) as usize);
        let chunk = buf.get_mut(..len).unwrap_or_default();

        // Recovery has read these bytes. If they are gone, another process has changed the file
        // since.
        if read_full(source, chunk, offset)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        target.write_all_at(chunk, offset)?;
        offset += len as u64;
    }
    Ok(())
}

/// Fills the segment with zeros from `from` on, so that no later recovery finds the bytes of a torn
/// write. Chunks that are already zero are not written.
fn fill_with_zeros_from<F: Files>(segment: &Segment<F>, from: u64) -> io::Result<()> {
    let mut buf = vec![0; REPAIR_CHUNK_BYTES];
    let zeros = vec![0; REPAIR_CHUNK_BYTES];
    let size = u64::from(segment.header.size);

    let mut offset = from;
    while offset < size {
        // Chunks end at multiples of the buffer size, so that whole pages are written.
        let to_boundary = buf.len() as u64 - offset % buf.len() as u64;
        let len = to_boundary.min(size - offset) as usize;
        let chunk = buf.get_mut(..len).unwrap_or_default();
        let zeros = zeros.get(..len).unwrap_or_default();

        if read_full(&segment.file, chunk, offset)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if *chunk != *zeros {
            segment.file.write_all_at(zeros, offset)?;
        }
        offset += len as u64;
    }
    Ok(())
}
