//! The last write of a busy log. Nothing proves that it was complete, so corruption of it looks
//! like a torn write. A sole voter has to leave such a proof.

use std::ops::Range;
use std::path::PathBuf;

use fastrand::Rng;
use raft_core::LogId;
use raft_log::inspect::{Inspection, Verified};
use raft_log_sim::SimDisk;

use crate::app::App;
use crate::coverage::Mark;
use crate::invariants::check_invariant;
use crate::node::host::dir;
use crate::world::{Checked, World};

/// The number of commits between two checks of a sole voter's disk, each of which reads its log.
const SOLE_VOTER_CHECK_INTERVAL_COMMITS: u64 = 16;

/// Returns the log that a start would find, unless it would notice corruption.
pub(super) fn verified_log(disk: &SimDisk) -> Option<Verified<SimDisk>> {
    // The copy has no lock and no planned faults.
    let copy = disk.fork();
    copy.kill();
    Inspection::open_with(copy, dir()).ok()?.verify().ok()
}

impl<A: App> World<A> {
    /// Checks that a sole voter would notice corruption of the write that has just become durable,
    /// because it may acknowledge that write now (I34). The corruption hits a copy of its disk.
    pub(crate) fn check_last_write_of_sole_voter(&mut self, host: usize) -> Checked {
        let machine = &self.hosts[host];
        let Some(process) = machine.process.as_ref().filter(|process| process.leads()) else {
            return Ok(());
        };
        let me = process.replica.identity().member;
        let raft = process.replica.raft();
        if !raft.is_some_and(|raft| raft.membership().is_only_voter(me))
            || process.commits % SOLE_VOTER_CHECK_INTERVAL_COMMITS != 1
        {
            return Ok(());
        }
        let Some(Verified { end, recovery, .. }) = verified_log(&machine.disk) else {
            return Ok(());
        };

        let copy = machine.disk.fork();
        // The padding after the last record is shorter than 8 bytes.
        let in_last_record = end.offset as usize - 8;
        copy.rot(&segment_path(end.segment), |segment| {
            segment[in_last_record] ^= 1;
        });
        self.hit_mark(Mark::SoleVoterWriteCorrupted);

        let written = recovery.last_index;
        let kept = verified_log(&copy).map(|log| log.recovery.last_index);
        check_invariant(
            kept.is_none_or(|kept| kept == written),
            "I34 a sole voter drops no write silently",
            || {
                format!(
                    "node {} has written entry {written}, and after one flipped bit it would start with the entries up to {kept:?}",
                    host + 1
                )
            },
        )
    }
}

fn segment_path(number: u64) -> PathBuf {
    dir().join(format!("{number:020}.seg"))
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

        let file = segment_path(end.segment);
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
