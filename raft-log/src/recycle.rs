//! Keeps files of compacted segments, so that they can become new segments.
//!
//! Overwriting an existing file is cheaper than filling a new one with zeros, and needs no free
//! space. A spare file has the size of new segments, is not open anywhere, and the number in its
//! name is not in use. So overwriting it is safe.

use std::collections::VecDeque;

use crate::files::Files;
use crate::segment::SegmentDir;
use crate::superblock::SuperblockFacts;

/// How many files of compacted segments are kept. Each filled segment needs one new file, so this
/// covers the time between compactions: a log that is compacted every one or two segments never
/// writes zeros again.
const SPARES_MAX: usize = 2;

/// The numbers in the names of the spare files.
#[derive(Debug, Default)]
pub(crate) struct SpareSegments(VecDeque<u64>);

impl SpareSegments {
    /// Keeps a file, unless there are enough. Returns whether it was kept.
    pub(crate) fn keep(&mut self, number: u64) -> bool {
        let fits = self.0.len() < SPARES_MAX;
        if fits {
            self.0.push_back(number);
        }
        fits
    }

    /// Keeps a file that has the name of the next segment. It does not count towards the limit.
    pub(crate) fn keep_next(&mut self, number: u64) {
        self.0.push_front(number);
    }

    /// Takes the file that becomes segment `number`. A file that already has this name comes first,
    /// because another one could not be renamed to it.
    pub(crate) fn take(&mut self, number: u64) -> Option<u64> {
        let nth = self.0.iter().position(|&spare| spare == number);
        // Any other file can be renamed. The oldest is as good as the newest.
        let taken = self.0.remove(nth.unwrap_or(0));
        assert!(
            self.0.iter().all(|&spare| spare < number),
            "a spare file has the name of a compacted segment"
        );
        taken
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn take_all(&mut self) -> impl Iterator<Item = u64> {
        std::mem::take(&mut self.0).into_iter()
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
        } else if !usable || spares.0.iter().filter(|&&spare| spare < next).count() >= SPARES_MAX {
            removed.push(number);
        } else {
            spares.0.push_back(number);
        }
    }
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
