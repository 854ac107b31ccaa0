//! Keeps files of compacted segments, so that they can become new segments.
//!
//! Overwriting an existing file is cheaper than filling a new one with zeros, and needs no free
//! space. A spare file has the size of new segments, is not open anywhere, and the number in its
//! name is not in use. So overwriting it is safe.

use std::collections::VecDeque;

use crate::files::Files;
use crate::segment::SegmentDir;
use crate::superblock::SuperblockFacts;

/// This many files of compacted segments are always kept.
const SPARES_MIN: usize = 2;
/// Limits the space that other files on the disk cannot use.
const SPARES_MAX: usize = 16;

/// The spare files.
#[derive(Debug, Default)]
pub(crate) struct SpareSegments {
    /// The numbers in their names.
    numbers: VecDeque<u64>,
    /// How many segments the last compaction released.
    last_released: usize,
}

impl SpareSegments {
    /// Takes the files of compacted segments, each with whether it can be reused. Returns the files
    /// to remove.
    ///
    /// The log will probably fill as many segments before the next compaction as before the last
    /// one. Without a spare file for each, it would write them twice: zeros, then records.
    pub(crate) fn keep(&mut self, released: Vec<(u64, bool)>, is_disk_full: bool) -> Vec<u64> {
        // The previous compaction sets the limit, so a log that has grown once returns its space.
        // The factor allows for compactions at uneven intervals.
        let limit = if is_disk_full {
            SPARES_MIN
        } else {
            (2 * self.last_released).clamp(SPARES_MIN, SPARES_MAX)
        };
        if !released.is_empty() {
            self.last_released = released.len();
        }

        let mut removed = Vec::new();
        for (number, is_reusable) in released {
            if is_reusable {
                self.numbers.push_back(number);
            } else {
                removed.push(number);
            }
        }

        // From the end, because the first file may be the one for the next segment.
        let surplus = self.numbers.split_off(limit.min(self.numbers.len()));
        removed.extend(surplus);
        removed
    }

    /// Keeps a file that has the name of the next segment.
    pub(crate) fn keep_next(&mut self, number: u64) {
        self.numbers.push_front(number);
    }

    /// Takes the file that becomes segment `number`. A file that already has this name comes first,
    /// because another one could not be renamed to it.
    pub(crate) fn take(&mut self, number: u64) -> Option<u64> {
        let nth = self.numbers.iter().position(|&spare| spare == number);
        // Any other file can be renamed. The oldest is as good as the newest.
        let taken = self.numbers.remove(nth.unwrap_or(0));
        assert!(
            self.numbers.iter().all(|&spare| spare < number),
            "a spare file has the name of a compacted segment"
        );
        taken
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.numbers.is_empty()
    }

    /// Takes all files of `size` bytes but a few, if they have more space than is free on the disk.
    pub(crate) fn take_surplus(&mut self, size: u32, free_bytes: u64) -> VecDeque<u64> {
        let surplus = self.numbers.len().saturating_sub(SPARES_MIN);
        if free_bytes >= surplus as u64 * u64::from(size) {
            return VecDeque::new();
        }
        self.numbers.split_off(SPARES_MIN)
    }

    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = u64> {
        std::mem::take(&mut self.numbers).into_iter()
    }
}

/// Divides the segment files that are not in use into spare files and those to remove. `numbers`
/// are the numbers of all segment files in the directory, ascending.
pub(crate) fn choose_spares<F: Files>(
    segment_dir: &SegmentDir<F>,
    numbers: &[u64],
    facts: &SuperblockFacts,
    size: u32,
) -> (SpareSegments, Vec<u64>) {
    let in_use = facts.segment_first..=facts.segment_last;
    let next = facts.segment_last.saturating_add(1);
    let mut spares = SpareSegments::default();
    let mut removed = Vec::new();

    // Highest first, to keep the file that was prepared as the next segment, and then the files
    // that were compacted last.
    for &number in numbers.iter().rev() {
        // The files of a damaged log may have the only copy of a record.
        if in_use.contains(&number) || number < facts.damaged_below {
            continue;
        }

        // A higher number is needed for a later segment, so no spare file may have it.
        let usable = number <= next && is_reusable(segment_dir, number, size);
        if usable && number == next {
            spares.keep_next(number);
        } else if !usable
            || spares.numbers.iter().filter(|&&spare| spare < next).count() >= SPARES_MAX
        {
            removed.push(number);
        } else {
            spares.numbers.push_back(number);
        }
    }

    // They stay until the next compaction. If the caller finds damage in its own files before,
    // they may have the only copy of what it lacks.
    spares.last_released = spares.numbers.len();
    removed.reverse();
    (spares, removed)
}

/// Whether a file is a complete segment of this log from an earlier boot, with the size of new
/// segments.
///
/// The header is written last, so its file is complete. It may contain another number than the
/// name, if a crash came after the file was renamed. A file that cannot be read is not reusable,
/// whatever the reason.
fn is_reusable<F: Files>(segment_dir: &SegmentDir<F>, number: u64, size: u32) -> bool {
    segment_dir.open_file(number).is_ok_and(|segment| {
        segment.header.size == size && segment.header.epoch < segment_dir.epoch
    })
}
