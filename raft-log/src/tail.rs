//! Makes the disk agree with the result of recovery: the log ends at the recovered end, and all of
//! it is durable.

use std::io;

use crate::error::Failure;
use crate::files::{FileHandle, Files};
use crate::format::HEADER_BYTES;
use crate::position::Position;
use crate::recovery::Recovered;
use crate::segment::Segment;
use crate::superblock::read_full;

/// How many bytes are read and written at a time.
const REPAIR_BYTES: usize = 64 * 1024;

/// Writes the end of the log again as far as it may not be durable, and fills the rest of the
/// segment with zeros. `watermark` is the one in the superblock.
///
/// Writing again is necessary because an earlier process may have failed to sync these bytes. The
/// operating system then keeps them in the page cache and considers them written, so a sync alone
/// would do nothing.
pub(crate) fn repair_tail<F: Files>(
    recovered: &Recovered<F>,
    watermark: Position,
) -> Result<(), Failure> {
    let Some(segment) = &recovered.active else {
        return Ok(());
    };

    let end = u64::from(recovered.end.offset);
    let from = if recovered.durable.segment == segment.header.number {
        u64::from(recovered.durable.offset)
    } else {
        // Only earlier segments are known to be durable.
        u64::from(HEADER_BYTES)
    };

    let repair = || -> io::Result<()> {
        write_again(segment, from, end)?;
        // After a clean close there is nothing to clear.
        if !recovered.is_clean(watermark) {
            clear(segment, end)?;
        }
        segment.file.sync_data()
    };
    repair().map_err(|source| Failure::new("repair the end of the segment", &segment.path, source))
}

fn write_again<F: Files>(segment: &Segment<F>, from: u64, to: u64) -> io::Result<()> {
    let mut buf = vec![0; REPAIR_BYTES];
    let mut offset = from;
    while offset < to {
        let len = buf.len().min((to - offset) as usize);
        let part = buf.get_mut(..len).unwrap_or_default();

        // Recovery has read these bytes. If they are gone, someone has changed the file since.
        if read_full(&segment.file, part, offset)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        segment.file.write_all_at(part, offset)?;
        offset += len as u64;
    }
    Ok(())
}

/// Fills the segment with zeros from `from` on, so that no later recovery finds remains of an
/// incomplete write. Parts that are already zero are not written.
fn clear<F: Files>(segment: &Segment<F>, from: u64) -> io::Result<()> {
    let mut buf = vec![0; REPAIR_BYTES];
    let zeros = vec![0; REPAIR_BYTES];
    let size = u64::from(segment.header.size);

    let mut offset = from;
    while offset < size {
        // Parts end at multiples of their length, so that whole pages are written.
        let len = buf.len() as u64 - offset % buf.len() as u64;
        let len = len.min(size - offset) as usize;
        let part = buf.get_mut(..len).unwrap_or_default();
        let zeros = zeros.get(..len).unwrap_or_default();

        if read_full(&segment.file, part, offset)? < len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if *part != *zeros {
            segment.file.write_all_at(zeros, offset)?;
        }
        offset += len as u64;
    }
    Ok(())
}
