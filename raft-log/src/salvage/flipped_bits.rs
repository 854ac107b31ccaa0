//! Locates a single flipped bit by the checksum that it has broken.
//!
//! Each bit changes a CRC-32C in its own way. Other corruption looks like one flipped bit by
//! chance, in about one of 30,000 cases for 16 KiB. So a correction is a last resort, and nodes
//! never use it.

use std::io;
use std::path::PathBuf;

use super::Remains;
use super::scan_records::next_record;
use crate::files::Files;
use crate::format::{RECORD_HEADER_BYTES, RecordHeader, record_checksum_seed};
use crate::segment::{Segment, SegmentWindow};

/// The polynomial of CRC-32C, with its bits reversed.
const CRC32C_POLYNOMIAL: u32 = 0x82f6_3b78;
/// The maximum length of data in which a flipped bit is searched for. With more bytes, a wrong
/// correction would be too likely.
const CORRECTABLE_LENGTH_BYTES_MAX: usize = 128 << 10;
/// The size of each of the two checksums, of header and payload, with which a record begins.
const CHECKSUM_BYTES: usize = 4;

/// A bit of a file that differs from what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FlippedBit {
    /// The path of the file.
    pub file: PathBuf,
    /// The file offset of the byte that contains the bit.
    pub offset: u64,
    /// The mask of the bit within its byte.
    pub mask: u8,
}

/// Finds the one bit that explains why the CRC-32C of `length` bytes is not the stored one. Returns
/// its byte and its mask. The bytes from `length` on are those of the checksum, little-endian.
#[must_use]
pub fn find_flipped_bit(length: usize, computed: u32, stored: u32) -> Option<(usize, u8)> {
    let at = |bit: usize| (bit / 8, 1 << (bit % 8));
    let difference = computed ^ stored;
    if difference.is_power_of_two() {
        return Some(at(8 * length + difference.trailing_zeros() as usize));
    }

    if length > CORRECTABLE_LENGTH_BYTES_MAX {
        return None;
    }

    // A bit's effect on the checksum is that of the next bit, after one more step of the CRC.
    let mut effect = 1_u32;
    for bit in (0..8 * length).rev() {
        effect = (effect >> 1) ^ ((effect & 1) * CRC32C_POLYNOMIAL);
        if effect == difference {
            return Some(at(bit));
        }
    }
    None
}

impl<F: Files> Remains<F> {
    /// Reads all segments again, and finds the records in which only one bit is wrong. See
    /// [`ReadOnly::corrected`](crate::inspect::ReadOnly::corrected).
    #[must_use]
    pub fn flipped_bits(&self) -> Vec<FlippedBit> {
        let mut flipped_bits = Vec::new();
        for (segment, start) in self.segments() {
            // Ignore a read error, and keep the flipped bits found before it.
            let _ = find_flips_in_segment(&segment, start, &mut flipped_bits);
        }
        flipped_bits
    }
}

/// Searches for a flipped bit in each corrupt record whose start is known from the record before
/// it. The first record is at `offset`.
fn find_flips_in_segment<F: Files>(
    segment: &Segment<F>,
    mut offset: u32,
    flipped_bits: &mut Vec<FlippedBit>,
) -> io::Result<()> {
    let mut window = segment.window();
    loop {
        let (header, flipped) = match window.header(offset)? {
            Some(header) => {
                let flipped = find_flip_in_payload(&mut window, offset, &header)?;
                (header, flipped)
            }
            None => match find_flip_in_header(segment, &mut window, offset)? {
                Some((header, flipped)) => (header, Some(flipped)),
                None => match next_record(&mut window, offset)? {
                    Some((next, header)) => {
                        offset = next;
                        (header, None)
                    }
                    None => return Ok(()),
                },
            },
        };

        if let Some((byte, mask)) = flipped {
            flipped_bits.push(FlippedBit {
                file: segment.path.clone(),
                offset: u64::from(offset) + byte as u64,
                mask,
            });
        }
        offset += header.disk_bytes() as u32;
    }
}

/// Finds the flipped bit of a record with an intact header. Its byte is counted from the start of
/// the record.
fn find_flip_in_payload<F: Files>(
    window: &mut SegmentWindow<'_, F>,
    offset: u32,
    header: &RecordHeader,
) -> io::Result<Option<(usize, u8)>> {
    let mut payload = Vec::new();
    if window.read_body(offset, header, &mut payload)?
        || payload.len() < header.payload_bytes as usize
    {
        return Ok(None);
    }

    let computed = crc32c::crc32c_append(header.crc, &payload);
    let Some((byte, mask)) = find_flipped_bit(payload.len(), computed, header.body_crc) else {
        return Ok(None);
    };

    let in_record = match byte.checked_sub(payload.len()) {
        Some(in_checksum) => CHECKSUM_BYTES + in_checksum,
        None => RECORD_HEADER_BYTES + byte,
    };
    Ok(Some((in_record, mask)))
}

/// Finds a flipped bit in a record header, and returns it with the corrected header. The payload
/// must confirm the header.
fn find_flip_in_header<F: Files>(
    segment: &Segment<F>,
    window: &mut SegmentWindow<'_, F>,
    offset: u32,
) -> io::Result<Option<(RecordHeader, (usize, u8))>> {
    let seed = record_checksum_seed(segment.salt, offset);
    let mut bytes = window.bytes_at(offset, RECORD_HEADER_BYTES)?.to_vec();

    let mut correct = || {
        let covered = bytes.get(2 * CHECKSUM_BYTES..RECORD_HEADER_BYTES)?;
        let stored = u32::from_le_bytes(*bytes.first_chunk()?);
        let computed = crc32c::crc32c_append(seed, covered);
        let (byte, mask) = find_flipped_bit(covered.len(), computed, stored)?;

        let byte = match byte.checked_sub(covered.len()) {
            Some(in_checksum) => in_checksum,
            None => 2 * CHECKSUM_BYTES + byte,
        };
        *bytes.get_mut(byte)? ^= mask;
        let header = RecordHeader::decode(&bytes, seed, segment.header.number)?;
        let fits = u64::from(offset) + header.disk_bytes() <= u64::from(segment.header.size);
        fits.then_some((header, (byte, mask)))
    };

    let Some((header, flipped)) = correct() else {
        return Ok(None);
    };
    let is_confirmed = window.read_body(offset, &header, &mut Vec::new())?;
    Ok(is_confirmed.then_some((header, flipped)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn crc_locates_one_flipped_bit_but_not_two() {
        let content = b"any bytes will do";
        let whole = [content, &crc32c::crc32c(content).to_le_bytes()[..]].concat();
        let locate = |bits: &[usize]| {
            let mut bytes = whole.clone();
            for bit in bits {
                bytes[bit / 8] ^= 1 << (bit % 8);
            }
            let (content, stored) = bytes.split_last_chunk().unwrap();
            let stored = u32::from_le_bytes(*stored);
            find_flipped_bit(content.len(), crc32c::crc32c(content), stored)
        };

        assert_eq!(locate(&[]), None);
        for bit in 0..8 * whole.len() {
            assert_eq!(locate(&[bit]), Some((bit / 8, 1 << (bit % 8))));
            assert!((0..bit).all(|other| locate(&[bit, other]).is_none()));
        }
    }
}
