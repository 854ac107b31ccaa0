//! Reads the frames of a WAL, as <https://sqlite.org/fileformat2.html#walformat> describes them.

use std::fs::File;
use std::ops::Range;

use bytes::Buf;
use raft_log::FileHandle;
use raft_node::database::Fault;

use crate::error_classification::Failure;
use crate::wal::{FRAME_BYTES, WAL_HEADER_BYTES};

/// The offsets of the checksum in the WAL's header and in a frame's header.
const HEADER_CHECKSUM_OFFSET: u64 = 24;
const FRAME_CHECKSUM_OFFSET: u64 = 16;

/// Verifies the checksums of these frames. SQLite does that only at startup, so a checkpoint would
/// copy a corrupt frame to the main file, where nothing can detect it.
pub(super) fn verify_checksums(wal: &File, frames: Range<u64>) -> Result<(), Failure> {
    let mut magic = [0; 4];
    read_exact_at(wal, 0, &mut magic)?;
    let is_big_endian = u32::from_be_bytes(magic) & 1 == 1;

    // Start from the checksum of the previous frame or of the header, because WAL checksums are
    // cumulative.
    let mut previous_checksum = [0; 8];
    match frames.start.checked_sub(1) {
        Some(number) => read_exact_at(
            wal,
            frame_offset(number) + FRAME_CHECKSUM_OFFSET,
            &mut previous_checksum,
        )?,
        None => read_exact_at(wal, HEADER_CHECKSUM_OFFSET, &mut previous_checksum)?,
    }
    let mut checksum = decode_checksum(&previous_checksum);

    let mut frame = [0; FRAME_BYTES as usize];
    for number in frames {
        read_exact_at(wal, frame_offset(number), &mut frame)?;
        checksum = extend_checksum(checksum, &frame[..8], is_big_endian);
        checksum = extend_checksum(checksum, &frame[24..], is_big_endian);
        if checksum != decode_checksum(&frame[16..24]) {
            let reason = format!("frame {number} of the WAL has a wrong checksum");
            return Err(Failure::new(Fault::Corrupt, reason));
        }
    }
    Ok(())
}

/// Whether one of these frames contains `bytes`. Searches from the last frame backwards.
pub(super) fn any_frame_contains(
    wal: &File,
    frames: Range<u64>,
    bytes: &[u8],
) -> Result<bool, Failure> {
    let mut frame = [0; FRAME_BYTES as usize];
    for number in frames.rev() {
        read_exact_at(wal, frame_offset(number), &mut frame)?;
        if frame.windows(bytes.len()).any(|window| window == bytes) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn frame_offset(frame: u64) -> u64 {
    WAL_HEADER_BYTES + frame * FRAME_BYTES
}

fn decode_checksum(mut bytes: &[u8]) -> [u32; 2] {
    [bytes.get_u32(), bytes.get_u32()]
}

fn extend_checksum(
    [mut first, mut second]: [u32; 2],
    bytes: &[u8],
    is_big_endian: bool,
) -> [u32; 2] {
    for &pair in bytes.as_chunks().0 {
        let words = if is_big_endian {
            u64::from_be_bytes(pair).rotate_left(32)
        } else {
            u64::from_le_bytes(pair)
        };
        first = first.wrapping_add(words as u32).wrapping_add(second);
        second = second
            .wrapping_add((words >> 32) as u32)
            .wrapping_add(first);
    }
    [first, second]
}

fn read_exact_at(wal: &File, mut offset: u64, mut buffer: &mut [u8]) -> Result<(), Failure> {
    while !buffer.is_empty() {
        let count = wal.read_at(buffer, offset)?;
        if count == 0 {
            return Err(Failure::new(Fault::Corrupt, "the WAL has lost its end"));
        }
        offset += count as u64;
        buffer = buffer.split_at_mut(count).1;
    }
    Ok(())
}
