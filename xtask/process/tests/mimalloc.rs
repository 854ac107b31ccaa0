//! Compares the count of allocated bytes with known allocations. This binary has only one test,
//! because a second one would allocate during the measurement.

#![cfg(all(
    target_os = "linux",
    target_pointer_width = "64",
    target_endian = "little"
))]

use std::hint::black_box;
use std::{process, thread};

use xtask_process::mimalloc::pages;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const TOTAL_BYTES: usize = 32 << 20;

#[test]
fn count_includes_blocks_of_every_size_and_excludes_retained_free_space() {
    for block_bytes in [64, 4 << 10, 32 << 10, 1 << 20, TOTAL_BYTES] {
        // Use new threads, whose segments may be only partly mapped.
        thread::spawn(move || check_count(block_bytes))
            .join()
            .unwrap();
    }
}

fn check_count(block_bytes: usize) {
    let count = TOTAL_BYTES / block_bytes;
    let mut blocks = Vec::with_capacity(count);
    let before = heap_bytes();
    let assert_heap_has_grown_by = |blocks: &Vec<Vec<u8>>| {
        let expected = before + black_box(blocks).len() * block_bytes;
        let actual = heap_bytes();
        assert!(
            actual.abs_diff(expected) < 256 << 10,
            "with blocks of {block_bytes} bytes, the heap has {actual} bytes instead of {expected}"
        );
    };

    blocks.resize_with(count, || vec![1; block_bytes]);
    assert_heap_has_grown_by(&blocks);

    // Free every second block. The pages of small blocks stay resident.
    let mut keep = [false, true].into_iter().cycle();
    blocks.retain(|_| keep.next() == Some(true));
    assert_heap_has_grown_by(&blocks);
}

fn heap_bytes() -> usize {
    let pages = pages(process::id()).expect("a process may read its own memory");
    let sizes = pages.iter().map(|page| page.used_blocks * page.block_bytes);
    sizes.sum::<u64>() as usize
}
