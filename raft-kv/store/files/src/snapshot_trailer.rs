//! The trailer of a store's snapshot: checksums and parity, with which `raft-kv recover` reads a
//! corrupt file. Nodes skip the trailer.
//!
//! # Format
//!
//! The *content* is the payload before the trailer. It is divided like the file, into blocks of
//! 4092 bytes. Numbers are little-endian.
//!
//! | bytes | what |
//! |---|---|
//! | 8 | `RKV-TAIL` |
//! | 19 for each block of the content | its signpost: checksum 4, kind 1, offset in the block 2, number 8, step 4 |
//! | 4092 × *n* | parity |
//!
//! A signpost says where a reader can resume in its block. Its checksum is the CRC-32C of the
//! snapshot's index and term, the number of the block (8 bytes each), the block's content, and the
//! rest of the signpost. So it also proves that the block is intact, even after earlier corruption.
//!
//! | kind | what begins at the offset | number and step |
//! |---|---|---|
//! | 0 | nothing | 0 |
//! | 1 | an id in the list of a checkpoint | the id before it |
//! | 2 | the store; this kind takes precedence | 1 in a checkpoint, otherwise 0 |
//! | 3 | a key | the number of keys from this one on |
//!
//! The parity makes the exclusive or of every *n*-th block of the payload 0. So it restores up to
//! *n* adjacent blocks. *n* is an eighth of the content's blocks, rounded up to 2, 4, 8 or 16.

use std::collections::BTreeMap;
use std::io::{self, Write};

use bytes::{Buf, BufMut};
use crc32c::{crc32c, crc32c_append};
use raft_core::LogId;
use raft_kv_state::{ItemId, ItemIds, SNAPSHOT_TRAILER_MAGIC as MAGIC};
use raft_log::salvage::{CombinedSnapshot, SNAPSHOT_BLOCK_BYTES as BLOCK_BYTES};
use raft_node_machine::wire::{self, SnapshotHead};

use crate::StoreImage;

const SIGNPOST_BYTES: usize = 19;
/// The minimum number of parity blocks. One lost disk page spans two blocks.
const PARITY_BLOCKS_MIN: usize = 2;
const PARITY_BLOCKS_MAX: usize = 16;

/// A position in a snapshot at which a reader can resume decoding after corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Landmark {
    Id { after: ItemId },
    Store { is_checkpoint: bool },
    Key { keys_left: u64 },
}

impl Landmark {
    /// Encodes the landmark as the kind, number and step of a signpost.
    fn to_signpost_fields(self) -> (u8, u64, u32) {
        match self {
            Self::Id { after } => (1, after.revision, after.step),
            Self::Store { is_checkpoint } => (2, is_checkpoint.into(), 0),
            Self::Key { keys_left } => (3, keys_left, 0),
        }
    }

    fn from_signpost_fields(kind: u8, number: u64, step: u32) -> Option<Self> {
        let after = ItemId {
            revision: number,
            step,
        };
        match kind {
            1 => Some(Self::Id { after }),
            2 => Some(Self::Store {
                is_checkpoint: number == 1,
            }),
            3 => Some(Self::Key { keys_left: number }),
            _ => None,
        }
    }
}

/// The offsets and sizes of a payload's trailer, which follow from the length of its content.
#[derive(Clone, Copy)]
struct TrailerLayout {
    content_bytes: usize,
}

impl TrailerLayout {
    /// Derives the layout from the length of a payload. None if no payload with a trailer has this
    /// length.
    fn from_payload_length(bytes: usize) -> Option<Self> {
        let counts =
            (PARITY_BLOCKS_MIN..=PARITY_BLOCKS_MAX).filter(|count| count.is_power_of_two());
        let mut possible = counts.filter_map(|parity_blocks| {
            let rest = bytes.checked_sub(MAGIC.len() + parity_blocks * BLOCK_BYTES)?;
            let blocks = rest.div_ceil(BLOCK_BYTES + SIGNPOST_BYTES);
            let content_bytes = rest.checked_sub(blocks * SIGNPOST_BYTES)?;
            Some(Self { content_bytes })
        });
        possible
            .find(|layout| layout.parity_start() + layout.parity_blocks() * BLOCK_BYTES == bytes)
    }

    fn content_blocks(self) -> usize {
        self.content_bytes.div_ceil(BLOCK_BYTES)
    }

    fn signpost_start(self, block: usize) -> usize {
        self.content_bytes + MAGIC.len() + block * SIGNPOST_BYTES
    }

    fn parity_start(self) -> usize {
        self.signpost_start(self.content_blocks())
    }

    fn parity_blocks(self) -> usize {
        let eighth = (self.content_blocks() / 8).next_power_of_two();
        eighth.clamp(PARITY_BLOCKS_MIN, PARITY_BLOCKS_MAX)
    }
}

/// The initial value of a signpost's checksum, which covers the snapshot's id and the block number.
fn initial_checksum(last: LogId, block: usize) -> u32 {
    let numbers = [last.index.0, last.term.0, block as u64];
    crc32c(numbers.map(u64::to_le_bytes).as_flattened())
}

/// XORs `bytes` into the start of `to`, which must be at least as long.
fn xor(to: &mut [u8], bytes: &[u8]) {
    let (to, to_rest) = to.split_at_mut(bytes.len()).0.as_chunks_mut();
    let (words, rest) = bytes.as_chunks();

    for (to, word) in to.iter_mut().zip(words) {
        *to = (u128::from_ne_bytes(*to) ^ u128::from_ne_bytes(*word)).to_ne_bytes();
    }
    for (to, byte) in to_rest.iter_mut().zip(rest) {
        *to ^= byte;
    }
}

/// Writes the payload of a snapshot of the store, with its trailer. With `ids`, it is a checkpoint.
pub(crate) fn write_payload(
    out: &mut dyn Write,
    head: &SnapshotHead,
    ids: Option<&ItemIds>,
    image: StoreImage,
) -> io::Result<()> {
    let mut out = TrailerWriter {
        out,
        last: head.snapshot.last,
        position: 0,
        checksums: Vec::new(),
        parity: Vec::new(),
    };
    let mut landmarks = Landmarks::default();

    if let Some(ids) = ids {
        let [head, list] = wire::encode_checkpoint_head(head, ids.encoded());
        out.write_all(&head)?;
        for (offset, after) in ids.offsets() {
            landmarks.add(out.position + offset, Landmark::Id { after });
        }
        out.write_all(&list)?;
    } else {
        out.write_all(&wire::encode_snapshot_head(head))?;
    }

    let store = image.write_session_table(&mut out)?;
    let start = out.position;
    let is_checkpoint = ids.is_some();
    landmarks.replace(start, Landmark::Store { is_checkpoint });
    store.write_snapshot_or_checkpoint(is_checkpoint, &mut out, &mut |offset, keys_left| {
        landmarks.add(start + offset, Landmark::Key { keys_left });
    })?;

    out.finish(&landmarks)
}

/// At most one landmark for each block, with its offset in the payload.
#[derive(Default)]
struct Landmarks(Vec<Option<(usize, Landmark)>>);

impl Landmarks {
    /// Adds a landmark if it is the first in its block. The offsets must ascend.
    fn add(&mut self, offset: usize, landmark: Landmark) {
        if offset >= self.0.len() * BLOCK_BYTES {
            self.replace(offset, landmark);
        }
    }

    fn replace(&mut self, offset: usize, landmark: Landmark) {
        self.0.resize(offset / BLOCK_BYTES, None);
        self.0.push(Some((offset, landmark)));
    }

    /// The signpost of a block, without its checksum.
    fn encode(&self, block: usize) -> Vec<u8> {
        let found = self.0.get(block).copied().flatten();
        let (offset, (kind, number, step)) = found.map_or((0, (0, 0, 0)), |(offset, landmark)| {
            (offset, landmark.to_signpost_fields())
        });

        let mut bytes = vec![kind];
        bytes.put_u16_le((offset % BLOCK_BYTES) as u16);
        bytes.put_u64_le(number);
        bytes.put_u32_le(step);
        bytes
    }
}

/// A writer that computes the checksums and parity of a snapshot's content, for its trailer.
struct TrailerWriter<'a> {
    out: &'a mut dyn Write,
    last: LogId,
    position: usize,
    /// The checksum of each block of the content.
    checksums: Vec<u32>,
    /// The running parity, in as many blocks as the trailer may need.
    parity: Vec<[u8; BLOCK_BYTES]>,
}

impl Write for TrailerWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let block = self.position / BLOCK_BYTES;
        let offset = self.position % BLOCK_BYTES;
        let (chunk, _) = bytes.split_at(bytes.len().min(BLOCK_BYTES - offset));
        self.out.write_all(chunk)?;
        self.position += chunk.len();

        if block == self.checksums.len() {
            self.checksums.push(initial_checksum(self.last, block));
            let parity_blocks = self.checksums.len().min(PARITY_BLOCKS_MAX);
            self.parity.resize(parity_blocks, [0; BLOCK_BYTES]);
        }
        if let Some(checksum) = self.checksums.last_mut() {
            *checksum = crc32c_append(*checksum, chunk);
        }
        if let Some(parity) = self.parity.get_mut(block % PARITY_BLOCKS_MAX) {
            xor(parity.split_at_mut(offset).1, chunk);
        }
        Ok(chunk.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

impl TrailerWriter<'_> {
    /// Writes the trailer.
    fn finish(mut self, landmarks: &Landmarks) -> io::Result<()> {
        let layout = TrailerLayout {
            content_bytes: self.position,
        };

        let mut signposts = MAGIC.to_vec();
        for (block, &checksum) in self.checksums.iter().enumerate() {
            let rest = landmarks.encode(block);
            signposts.put_u32_le(crc32c_append(checksum, &rest));
            signposts.extend(rest);
        }
        self.write_all(&signposts)?;

        let mut parity = vec![0; layout.parity_blocks() * BLOCK_BYTES];
        for blocks in self.parity.chunks(layout.parity_blocks()) {
            xor(&mut parity, blocks.as_flattened());
        }
        // Rotate the parity, so that each byte's offset in the payload equals the offsets that it
        // covers, modulo the parity's length.
        let (end, start) = parity.split_at(self.position % parity.len());
        self.out.write_all(start)?;
        self.out.write_all(end)
    }
}

/// The payload of a snapshot, and which parts of it are certainly intact.
pub struct Payload {
    bytes: Vec<u8>,
    /// Whether each block of the payload is known to be intact.
    is_intact: Vec<bool>,
    /// The landmarks in intact blocks, by their offsets in the payload.
    landmarks: BTreeMap<usize, Landmark>,
}

impl Payload {
    /// Repairs the blocks that the parity can restore, and verifies the blocks after the first
    /// corruption.
    pub fn new(last: LogId, combined: CombinedSnapshot) -> Self {
        let verified = combined.verified.div_ceil(BLOCK_BYTES);
        let blocks = combined.payload.len().div_ceil(BLOCK_BYTES);
        let mut payload = Self {
            bytes: combined.payload,
            is_intact: (0..blocks).map(|block| block < verified).collect(),
            landmarks: BTreeMap::new(),
        };
        let Some(layout) = TrailerLayout::from_payload_length(payload.bytes.len()) else {
            return payload;
        };

        // Do not rebuild a doubtful block that its signpost verifies.
        let mut doubtful = combined.doubtful;
        doubtful.retain(|&block| {
            block >= layout.content_bytes / BLOCK_BYTES
                || payload.verified_signpost(last, layout, block).is_none()
        });
        payload.restore_from_parity(layout, &doubtful);

        // Also rebuild the unverified blocks that do not match their signposts. Misplaced blocks of
        // another file can match each other's checksums, so only the signposts reveal them.
        let mut misplaced_blocks: Vec<usize> = (verified..layout.content_blocks()).collect();
        misplaced_blocks.retain(|&block| payload.verified_signpost(last, layout, block).is_none());
        payload.restore_from_parity(layout, &misplaced_blocks);

        payload.read_signposts(last, layout, verified);
        payload
    }

    /// A block's signpost without its checksum, if both the block and the signpost are intact.
    fn verified_signpost(&self, last: LogId, layout: TrailerLayout, block: usize) -> Option<&[u8]> {
        let start = block * BLOCK_BYTES;
        let content = (self.bytes).get(start..layout.content_bytes.min(start + BLOCK_BYTES))?;
        let signpost = self.bytes.get(layout.signpost_start(block)..)?;
        let (stored, rest) = signpost.get(..SIGNPOST_BYTES)?.split_first_chunk()?;

        let checksum = crc32c_append(crc32c_append(initial_checksum(last, block), content), rest);
        (checksum == u32::from_le_bytes(*stored)).then_some(rest)
    }

    /// Rebuilds each corrupt block from the parity, unless another corrupt block shares that
    /// parity.
    fn restore_from_parity(&mut self, layout: TrailerLayout, corrupt_blocks: &[usize]) {
        let step = layout.parity_blocks();
        for first in 0..step {
            let mut sharing = corrupt_blocks.iter().filter(|block| *block % step == first);
            let (Some(&block), None) = (sharing.next(), sharing.next()) else {
                continue;
            };

            let mut difference = [0; BLOCK_BYTES];
            for other in self.bytes.chunks(BLOCK_BYTES).skip(first).step_by(step) {
                xor(&mut difference, other);
            }
            if let Some(block) = self.bytes.chunks_mut(BLOCK_BYTES).nth(block) {
                xor(block, difference.split_at(block.len()).0);
            }
        }
    }

    fn read_signposts(&mut self, last: LogId, layout: TrailerLayout, verified: usize) {
        // Check that the last verified block matches its signpost. If not, the verified blocks may
        // be from another file for the same entry, and a reader must not continue from them into
        // the next block.
        let before = verified.checked_sub(1);
        let continues_verified_blocks =
            before.is_none_or(|block| self.verified_signpost(last, layout, block).is_some());

        for block in (0..layout.content_blocks())
            .filter(|&block| continues_verified_blocks || block != verified)
        {
            let Some(mut fields) = self.verified_signpost(last, layout, block) else {
                continue;
            };
            let kind = fields.get_u8();
            let offset = fields.get_u16_le();
            let landmark =
                Landmark::from_signpost_fields(kind, fields.get_u64_le(), fields.get_u32_le());

            let offset = block * BLOCK_BYTES + usize::from(offset);
            self.landmarks
                .extend(landmark.map(|landmark| (offset, landmark)));
            if let Some(is_intact) = self.is_intact.get_mut(block) {
                *is_intact = true;
            }
        }
        // Cut off the trailer, because a signpost verifies only the content in its block.
        if !self.landmarks.is_empty() && continues_verified_blocks {
            self.bytes.truncate(layout.content_bytes);
        }
    }

    /// The intact bytes from an offset on, up to the next hole.
    pub fn intact_from(&self, offset: usize) -> &[u8] {
        let first = offset / BLOCK_BYTES;
        let intact = self
            .is_intact
            .iter()
            .skip(first)
            .take_while(|is_intact| **is_intact);
        let end = self.bytes.len().min((first + intact.count()) * BLOCK_BYTES);
        self.bytes.get(offset..end).unwrap_or_default()
    }

    /// The landmarks in intact blocks with their offsets, in ascending order.
    pub fn landmarks(&self) -> impl Iterator<Item = (usize, Landmark)> {
        self.landmarks
            .iter()
            .map(|(&offset, &landmark)| (offset, landmark))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailer_layout_is_derived_from_the_payload_length() {
        for blocks in 0..140 {
            for content_bytes in [1, 2, BLOCK_BYTES].map(|rest| blocks * BLOCK_BYTES + rest) {
                let layout = TrailerLayout { content_bytes };
                let bytes = layout.parity_start() + layout.parity_blocks() * BLOCK_BYTES;
                assert_eq!(
                    TrailerLayout::from_payload_length(bytes)
                        .unwrap()
                        .content_bytes,
                    content_bytes
                );
            }
        }
    }
}
