//! Encodes and decodes the blocks in a fetch response, with checksums and compression.
//!
//! # Format
//!
//! The blocks follow each other in the order of the request, from its first one on. All numbers
//! are little-endian. Each block is:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of its content; 2³² - 1 if the sender has no copy, and then nothing follows |
//! | | its content |
//! | 4 | the CRC-32C of the object's name, the block's id (8 and 4 bytes) and the content |
//!
//! The last four bytes of the response are 0 if this sequence comes before them. Otherwise they
//! are its length, and an LZ4 block of it comes before them.

use bytes::{Buf, Bytes};
use crc32c::{crc32c, crc32c_append};

use super::BLOCK_OVERHEAD_BYTES;
use crate::wire::{BlockId, FetchRequest};

/// The length that marks a block of which the sender has no intact copy.
const MISSING_BLOCK_LENGTH: u32 = u32::MAX;
/// Limit on the size that a request can ask for. The last block comes on top of it.
const REQUESTED_BYTES_MAX: u32 = 1 << 20;
/// Limit on the size of a response after decompression.
const DECOMPRESSED_BYTES_MAX: usize = 16 << 20;
/// A response is sent compressed only if that saves more than its size divided by this number.
const COMPRESSION_SAVING_DIVISOR: usize = 8;

/// Reads the blocks for the response to a request. `read` appends the content of a block, and
/// returns whether it has an intact copy.
pub fn pack_blocks(
    request: &FetchRequest,
    mut read: impl FnMut(BlockId, &mut Vec<u8>) -> bool,
) -> Bytes {
    let name_checksum = crc32c(&request.object);
    let bytes_max = request.bytes_max.min(REQUESTED_BYTES_MAX) as usize;

    let mut out = Vec::with_capacity(2 * bytes_max);
    let mut content = Vec::new();
    for &id in &request.blocks {
        content.clear();
        if !read(id, &mut content) {
            out.extend(MISSING_BLOCK_LENGTH.to_le_bytes());
            continue;
        }

        out.extend((content.len() as u32).to_le_bytes());
        out.extend_from_slice(&content);
        out.extend(checksum(name_checksum, id, &content).to_le_bytes());
        if out.len() >= bytes_max {
            break;
        }
    }

    compress(out).into()
}

/// Decodes the blocks of a response, which are a prefix of `ids`. A block with a wrong checksum
/// counts as missing. Returns `None` if the response is malformed.
pub(super) fn unpack_blocks(
    object: &[u8],
    ids: impl Iterator<Item = BlockId>,
    packed: &Bytes,
) -> Option<Vec<Option<Bytes>>> {
    let name_checksum = crc32c(object);
    let mut rest = decompress(packed)?;

    let mut contents = Vec::new();
    for id in ids {
        if rest.is_empty() {
            break;
        }

        let length = rest.try_get_u32_le().ok()?;
        if length == MISSING_BLOCK_LENGTH {
            contents.push(None);
            continue;
        }

        if length as usize > rest.len() {
            return None;
        }
        let content = rest.split_to(length as usize);
        let is_intact = rest.try_get_u32_le().ok()? == checksum(name_checksum, id, &content);
        contents.push(is_intact.then_some(content));
    }

    (rest.is_empty() && !contents.is_empty()).then_some(contents)
}

/// The bytes that a block counts for in windows and rate limits: its content and a fixed overhead.
pub(super) fn block_cost_bytes(content: &[u8]) -> u64 {
    content.len() as u64 + BLOCK_OVERHEAD_BYTES
}

fn checksum(name_checksum: u32, id: BlockId, content: &[u8]) -> u32 {
    let checksum = crc32c_append(name_checksum, &id.major.to_le_bytes());
    let checksum = crc32c_append(checksum, &id.minor.to_le_bytes());
    crc32c_append(checksum, content)
}

fn compress(mut blocks: Vec<u8>) -> Vec<u8> {
    let mut compressed = lz4_flex::block::compress(&blocks);
    if compressed.len() < blocks.len() - blocks.len() / COMPRESSION_SAVING_DIVISOR {
        compressed.extend((blocks.len() as u32).to_le_bytes());
        return compressed;
    }

    blocks.extend(0_u32.to_le_bytes());
    blocks
}

fn decompress(packed: &Bytes) -> Option<Bytes> {
    let (content, length) = packed.split_last_chunk()?;
    match u32::from_le_bytes(*length) as usize {
        0 => Some(packed.slice_ref(content)),
        length @ 1..=DECOMPRESSED_BYTES_MAX => {
            Some(lz4_flex::block::decompress(content, length).ok()?.into())
        }
        _ => None,
    }
}
