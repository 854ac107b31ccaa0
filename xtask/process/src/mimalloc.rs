//! Counts the blocks that a process has allocated with mimalloc 2 and not freed, on 64-bit Linux.
//!
//! Resident memory also includes the free space that the allocator retains, which can hide a leak
//! or look like one. A release build of mimalloc keeps no statistics of its allocations. So this
//! module reads its page headers through `/proc`, and needs no help from the measured program.
//!
//! The constants follow `mi_segment_t` and `mi_page_t` in mimalloc's `types.h`. They are private to
//! mimalloc: if an update changes them, `tests/mimalloc.rs` fails.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;

/// The heap consists of segments, which are aligned to their size.
const SEGMENT_BYTES: u64 = 32 << 20;
/// A segment consists of slices. A page is a run of slices, with blocks of one size.
const SLICE_BYTES: u64 = 64 << 10;
const SLICES_PER_SEGMENT: usize = 512;

/// From this offset on, a segment has a page header for each of its slices.
const PAGE_HEADERS_OFFSET: u64 = 288;
const PAGE_HEADER_BYTES: usize = 96;

// The fields of a page header.
const USED_BLOCKS: Range<usize> = 32..34;
const BLOCK_BYTES: Range<usize> = 40..48;
const PAGE_START: Range<usize> = 48..56;

/// A part of the heap whose blocks all have the same size.
#[derive(Clone, Copy, Debug)]
pub struct Page {
    /// The size of each block.
    pub block_bytes: u64,
    /// How many blocks are allocated.
    pub used_blocks: u64,
}

/// The pages of a process. There are none if it does not use mimalloc.
///
/// The result is approximate: the process keeps running, and a block that another thread has freed
/// counts until the thread that owns its page collects it.
///
/// # Errors
/// If there is no such process, or the caller has no permission to trace it.
pub fn pages(id: u32) -> io::Result<Vec<Page>> {
    let mut memory = File::open(format!("/proc/{id}/mem"))?;
    let maps = fs::read_to_string(format!("/proc/{id}/maps"))?;

    // A read fails if the process has just unmapped that memory.
    let segments = possible_segments(&maps)
        .into_iter()
        .filter_map(|start| pages_in_segment(&mut memory, start).ok());
    Ok(segments.flatten().collect())
}

/// The addresses at which a segment could start. They form a set, because Linux may list an address
/// twice if the mappings change during the read.
fn possible_segments(maps: &str) -> BTreeSet<u64> {
    let mut starts = BTreeSet::new();
    for mapping in maps.lines().filter_map(writable_range) {
        // If Linux does not overcommit memory, mimalloc makes a segment writable only as it uses
        // it. So only the first slice is sure to be in the mapping.
        let mut start = mapping.start.next_multiple_of(SEGMENT_BYTES);
        while start + SLICE_BYTES <= mapping.end {
            starts.insert(start);
            start += SEGMENT_BYTES;
        }
    }
    starts
}

/// Parses a line such as `7f00-7f80 rw-p 00000000 00:00 0`.
fn writable_range(line: &str) -> Option<Range<u64>> {
    let (range, _) = line.split_once(" rw-p ")?;
    let (start, end) = range.split_once('-')?;
    let address = |text| u64::from_str_radix(text, 16).ok();
    Some(address(start)?..address(end)?)
}

fn pages_in_segment(memory: &mut File, segment_start: u64) -> io::Result<Vec<Page>> {
    let mut headers = vec![0; SLICES_PER_SEGMENT * PAGE_HEADER_BYTES];
    memory.seek(SeekFrom::Start(segment_start + PAGE_HEADERS_OFFSET))?;
    memory.read_exact(&mut headers)?;

    let mut pages = Vec::new();
    // The first slice holds the headers, and no blocks.
    for (index, header) in (0..).zip(headers.chunks(PAGE_HEADER_BYTES)).skip(1) {
        // Only the header of a page's first slice points into its own slice. This also rejects
        // memory that is not a segment.
        let slice_start = segment_start + index * SLICE_BYTES;
        let slice = slice_start..slice_start + SLICE_BYTES;
        if slice.contains(&field(header, PAGE_START)) {
            pages.push(Page {
                block_bytes: field(header, BLOCK_BYTES),
                used_blocks: field(header, USED_BLOCKS),
            });
        }
    }
    Ok(pages)
}

/// Decodes a little-endian number.
fn field(header: &[u8], position: Range<usize>) -> u64 {
    let bytes = header.get(position).expect("the field is in the header");
    bytes
        .iter()
        .rfold(0, |number, byte| number << 8 | u64::from(*byte))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partly_mapped_segments_are_found_once_each() {
        let maps = "\
            2000000-2010000 rw-p 00000000 00:00 0\n\
            2000000-4020000 rw-p 00000000 00:00 0\n\
            4020000-8000000 ---p 00000000 00:00 0\n\
            8000000-8001000 rw-p 00000000 00:00 0\n";

        assert_eq!(possible_segments(maps), [0x200_0000, 0x400_0000].into());
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn memory_that_is_not_a_segment_has_no_pages() {
        let block = std::hint::black_box(vec![1_u8; SLICE_BYTES as usize]);
        let mut memory = File::open("/proc/self/mem").unwrap();

        let pages = pages_in_segment(&mut memory, block.as_ptr() as u64).unwrap();

        assert!(pages.is_empty(), "{pages:?}");
    }

    #[test]
    fn missing_process_is_an_error() {
        let error = pages(u32::MAX).unwrap_err();

        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }
}
