//! Keeps the files of compacted segments as spares, so that they can become new segments.
//!
//! Overwriting an existing file is cheaper than filling a new one with zeros, and on most file
//! systems needs no free space. A spare file is not open anywhere, and the number in its name is
//! not in use. So overwriting it is safe. It has the full size, unless it was prepared while the
//! segments grow.

use std::collections::VecDeque;

use crate::files::Files;
use crate::prepare_segment::SegmentSizes;
use crate::segment::SegmentDir;
use crate::superblock::SuperblockContent;

/// The number of spare segment files that are always kept.
const SPARES_MIN: usize = 2;
/// The maximum number of spare segment files. It limits the disk space that they withhold from
/// other files.
const SPARES_MAX: usize = 16;

/// An unused segment file that can be recycled as a new segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpareSegment {
    /// The segment number in the file's name.
    pub(crate) number: u64,
    pub(crate) size: u32,
}

/// The unused segment files that are kept for recycling.
#[derive(Debug, Default)]
pub(crate) struct SpareSegments {
    files: VecDeque<SpareSegment>,
    /// How many segments the last compaction released.
    last_released_count: usize,
}

impl SpareSegments {
    /// Keeps some of the `released` segments as spares, and returns the numbers of those to remove.
    /// Each comes with a flag that says whether it is reusable. Reusable files have `size` bytes.
    /// With `keeps_all`, only a full disk limits the number of spares.
    ///
    /// The log will probably fill as many segments before the next compaction as before the last
    /// one. Without a spare file for each, it would write them twice: zeros, then records.
    pub(crate) fn keep_released_segments(
        &mut self,
        released: Vec<(u64, bool)>,
        size: u32,
        is_disk_full: bool,
        keeps_all: bool,
    ) -> Vec<u64> {
        // The previous compaction sets the limit, so a log that has grown once returns its space.
        // The factor allows for compactions at uneven intervals.
        let limit = if is_disk_full {
            SPARES_MIN
        } else if keeps_all {
            usize::MAX
        } else {
            (2 * self.last_released_count).clamp(SPARES_MIN, SPARES_MAX)
        };
        if !released.is_empty() {
            self.last_released_count = released.len();
        }

        let mut removed = Vec::new();
        for (number, is_reusable) in released {
            if is_reusable {
                self.files.push_back(SpareSegment { number, size });
            } else {
                removed.push(number);
            }
        }

        // Remove spares from the end, because the first file may be the one for the next segment.
        let surplus = self.files.split_off(limit.min(self.files.len()));
        removed.extend(segment_numbers(surplus));
        removed
    }

    /// Adds a spare file that already has the name of the next segment.
    pub(crate) fn keep_as_next_segment(&mut self, spare: SpareSegment) {
        self.files.push_front(spare);
    }

    /// Takes the spare file that becomes segment `number`. A file that already has this name comes
    /// first, because another one could not be renamed to it.
    pub(crate) fn take(&mut self, number: u64) -> Option<SpareSegment> {
        let nth = self.files.iter().position(|spare| spare.number == number);
        // Any other file can be renamed. The oldest is as good as the newest.
        let taken = self.files.remove(nth.unwrap_or(0));
        assert!(
            self.files.iter().all(|spare| spare.number < number),
            "a spare file has the name of a compacted segment"
        );
        taken
    }

    pub(crate) fn contains(&self, number: u64) -> bool {
        self.files.iter().any(|spare| spare.number == number)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    /// Takes all spare files except [`SPARES_MIN`], if they occupy more than `free_bytes`. Each
    /// file has `size` bytes.
    pub(crate) fn take_surplus(&mut self, size: u32, free_bytes: u64) -> Vec<u64> {
        let surplus = self.files.len().saturating_sub(SPARES_MIN);
        if free_bytes >= surplus as u64 * u64::from(size) {
            return Vec::new();
        }
        segment_numbers(self.files.split_off(SPARES_MIN))
    }

    pub(crate) fn take_all(&mut self) -> Vec<u64> {
        segment_numbers(std::mem::take(&mut self.files))
    }
}

fn segment_numbers(files: VecDeque<SpareSegment>) -> Vec<u64> {
    files.iter().map(|spare| spare.number).collect()
}

/// Divides the segment files that are not in use into spare files and those to remove. `numbers`
/// are the numbers of all segment files in the directory, ascending.
pub(crate) fn choose_spares<F: Files>(
    segment_dir: &SegmentDir<F>,
    numbers: &[u64],
    superblock: &SuperblockContent,
    sizes: SegmentSizes,
) -> (SpareSegments, Vec<u64>) {
    let in_use = superblock.segment_first..=superblock.segment_last;
    let next = superblock.segment_last.saturating_add(1);
    let mut spares = SpareSegments::default();
    let mut removed = Vec::new();

    // Visit the highest number first, to keep the file that was prepared as the next segment, and
    // then the files that were compacted last.
    for &number in numbers.iter().rev() {
        // Keep the segments in use, and the files of a corrupt log, which may have the only copy of
        // a record.
        if in_use.contains(&number) || number < superblock.corrupt_below {
            continue;
        }

        // Do not reuse a file with a number above `next`, because a later segment needs that name.
        let size = if number <= next {
            reusable_size(segment_dir, number)
        } else {
            None
        };
        let compacted = spares.files.iter().filter(|spare| spare.number < next);
        let has_capacity = compacted.count() < SPARES_MAX;
        match size {
            Some(size) if number == next && (size == sizes.max || size == sizes.size_of(next)) => {
                spares.keep_as_next_segment(SpareSegment { number, size });
            }
            Some(size) if size == sizes.max && has_capacity => {
                spares.files.push_back(SpareSegment { number, size });
            }
            _ => removed.push(number),
        }
    }

    // The spares stay until the next compaction. If the caller finds corruption in its own files
    // before then, they may have the only copy of the lost data.
    spares.last_released_count = spares.files.len();
    removed.reverse();
    (spares, removed)
}

/// The size of a segment file, if it is a complete segment of this log from an earlier boot.
///
/// The header is written last, so its file is complete. It may contain another number than the
/// name, if a crash came after the file was renamed. A file that cannot be read is not reusable,
/// whatever the reason.
fn reusable_size<F: Files>(segment_dir: &SegmentDir<F>, number: u64) -> Option<u32> {
    let header = segment_dir.open_file(number).ok()?.header;
    (header.epoch < segment_dir.epoch).then_some(header.size)
}
