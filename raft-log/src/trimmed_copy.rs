//! Saves the bytes that opening trims from the end of a log, because they may be a corrupted
//! acknowledged write that [`Remains`](crate::salvage::Remains) can still read or correct.
//!
//! A copy has the header of its segment, and the trimmed bytes at their old offsets, so that their
//! checksums stay valid. The log removes its copies before it appends the next record, which may
//! reuse the index and term of a trimmed one.

use std::io;
use std::path::Path;

use crate::error::Failure;
use crate::files::{FileHandle, Files};
use crate::format::{RECORD_HEADER_BYTES, SEGMENT_HEADER_BYTES};
use crate::open::sync_dir;
use crate::position::Position;
use crate::recovery::RecoveredLog;
use crate::segment::{Segment, segment_name, segment_number};
use crate::tail_repair::copy_range;

const SUFFIX: &str = ".trimmed";
/// The name of a copy that is not complete yet.
const TEMP_NAME: &str = "trimmed.new";

/// The position at which the bytes in a copy were trimmed. `None` for the names of other files.
pub(crate) fn trimmed_position(name: &str) -> Option<Position> {
    let (segment, offset) = name.strip_suffix(SUFFIX)?.rsplit_once('.')?;
    Some(Position {
        segment: segment_number(segment)?,
        offset: offset.parse().ok()?,
    })
}

/// Copies the torn write of a recovered log, if it has one, durably, and adds the copy to
/// `names`. A full disk is no error, because the log has to open before it can free space.
pub(crate) fn save<F: Files>(
    files: &F,
    dir: &Path,
    recovered: &RecoveredLog<F>,
    names: &mut Vec<String>,
) -> Result<(), Failure> {
    let (Some(segment), Some(trimmed)) = (&recovered.active, &recovered.trimmed) else {
        return Ok(());
    };

    let segment_name = segment_name(segment.header.number);
    let name = format!("{segment_name}.{}{SUFFIX}", trimmed.offset);
    // Keep the copy of an interrupted opening, which may have erased a part of the bytes since.
    if names.contains(&name) {
        return sync_dir(files, dir);
    }

    // A corrupt record can reach beyond the last sign of a write, so add the largest one.
    let record_bytes_max = RECORD_HEADER_BYTES as u64 + u64::from(segment.header.payload_bytes_max);
    let end = (trimmed.offset + trimmed.bytes + record_bytes_max).min(segment.header.size.into());

    let temporary = dir.join(TEMP_NAME);
    let saved = write_copy(files, &temporary, segment, trimmed.offset..end)
        .and_then(|()| files.rename(&temporary, &dir.join(&name)));
    let Err(source) = saved else {
        names.push(name);
        return sync_dir(files, dir);
    };

    // An unfinished file only wastes space, and the next copy replaces it.
    let _ = files.remove(&temporary);
    let failure = Failure::new("save the incomplete write", &temporary, source);
    if !failure.is_full() {
        return Err(failure);
    }
    tracing::warn!(%failure, "the incomplete write is removed without a copy");
    Ok(())
}

fn write_copy<F: Files>(
    files: &F,
    path: &Path,
    segment: &Segment<F>,
    trimmed: std::ops::Range<u64>,
) -> io::Result<()> {
    let copy = files.create(path)?;
    copy_range(&segment.file, &copy, 0..SEGMENT_HEADER_BYTES.into())?;
    copy_range(&segment.file, &copy, trimmed)?;
    copy.sync_all()
}

/// Removes copies, durably. Missing files are not an error.
pub(crate) fn remove<F: Files>(files: &F, dir: &Path, names: &[String]) -> Result<(), Failure> {
    for name in names {
        let path = dir.join(name);
        match files.remove(&path) {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(Failure::new("remove the trimmed write", &path, source));
            }
            _ => {}
        }
    }
    sync_dir(files, dir)
}
