//! The last write of a busy log. Nothing proves that it was complete, so corruption of it looks
//! like a torn write.

use std::ops::Range;
use std::path::PathBuf;

use fastrand::Rng;
use raft_core::LogId;
use raft_log::inspect::{Inspection, Verified};
use raft_log_sim::SimDisk;

use crate::node::host::dir;

/// Returns the log that a start would find, unless it would notice corruption.
pub(super) fn verified_log(disk: &SimDisk) -> Option<Verified<SimDisk>> {
    // The copy has no lock and no planned faults.
    let copy = disk.fork();
    copy.kill();
    Inspection::open_with(copy, dir()).ok()?.verify().ok()
}

/// The bytes of a segment that no watermark covers.
pub(super) struct LastWrite {
    file: PathBuf,
    range: Range<usize>,
    /// The intact content of the whole file.
    segment: Vec<u8>,
    /// The whole disk before the corruption.
    intact: SimDisk,
}

impl LastWrite {
    /// Finds the last write on a disk. Returns `None` if the log is idle or corrupt.
    pub(super) fn find(disk: &SimDisk) -> Option<Self> {
        let Verified { durable, end, .. } = verified_log(disk)?;
        // The superblock proves the checkpoint that begins a segment.
        if durable == end || durable.segment != end.segment {
            return None;
        }

        let file = dir().join(format!("{:020}.seg", end.segment));
        Some(Self {
            range: durable.offset as usize..end.offset as usize,
            intact: disk.fork(),
            segment: disk.content(&file)?,
            file,
        })
    }

    /// Flips a bit, or erases the end of the write or all of it.
    pub(super) fn corrupt(&self, disk: &SimDisk, rng: &mut Rng) {
        disk.rot(&self.file, |segment| {
            let write = &mut segment[self.range.clone()];
            let at = rng.usize(0..write.len());
            match rng.u8(0..4) {
                0 => write.fill(0),
                1 => write[at..].fill(0),
                _ => write[at] ^= 1 << rng.u8(0..8),
            }
        });
    }

    /// Returns whether the file exists, and has other bytes at the position of the write.
    pub(super) fn is_corrupted(&self, disk: &SimDisk) -> bool {
        let intact = self.segment.get(self.range.clone());
        let segment = disk.content(&self.file);
        segment.is_some_and(|segment| segment.get(self.range.clone()) != intact)
    }

    /// Returns the last entry before the corruption of this write, or zero if the log does not open
    /// without the corrupt writes. One corrupt range can cover earlier writes too.
    pub(super) fn entry_before_corruption(&self, disk: &SimDisk) -> LogId {
        let corrupt_segment = disk.content(&self.file).unwrap_or_default();
        let same = self
            .segment
            .iter()
            .zip(&corrupt_segment)
            .take_while(|(a, b)| a == b);
        let start = same.count().min(self.range.start);

        let cut = self.intact.fork();
        cut.rot(&self.file, |segment| {
            segment[start..self.range.end]
                .iter_mut()
                .for_each(|byte| *byte = !*byte);
        });
        let last = verified_log(&cut).and_then(|log| {
            let index = log.recovery.last_index;
            Some(LogId::new(index, log.reader.term(index)?))
        });
        last.unwrap_or_default()
    }

    /// Returns whether corruption has changed the unused bytes after this write.
    pub(super) fn is_followed_by_garbage(&self, disk: &SimDisk) -> bool {
        let segment = disk.content(&self.file).unwrap_or_default();
        let mut after = segment.iter().zip(&self.segment).skip(self.range.end);
        after.any(|(now, before)| now != before)
    }

    /// Undoes the corruption of this write. Other changed bytes stay as they are.
    pub(super) fn restore(&self, disk: &SimDisk) {
        if !self.is_corrupted(disk) {
            return;
        }

        disk.rot(&self.file, |segment| {
            segment.resize(segment.len().max(self.range.end), 0);
            segment[self.range.clone()].copy_from_slice(&self.segment[self.range.clone()]);
        });
    }
}
