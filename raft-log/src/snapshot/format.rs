//! Encodes and decodes snapshot files, and their marks in the log.
//!
//! `snapshot_format.rs` specifies the format, and golden tests check the code against it. This
//! module does no I/O. The length of a file determines where the blocks are, so a wrong length in
//! the file cannot mislead a reader.
//!
//! Here, *payload* is all that the blocks contain: the caller's metadata, and then its payload.

use super::{SnapshotId, is_valid_last_record};
use crate::format::{BlockError, FieldReader, set_block_checksum, verify_block};
use crate::options::SNAPSHOT_METADATA_BYTES_MAX;

/// The format version of snapshots.
pub(crate) const SNAPSHOT_VERSION: u32 = 1;
pub(crate) const HEADER_BYTES: usize = 512;
/// The size of a block: payload and its CRC. Only the last block may be shorter.
pub(crate) const BLOCK_BYTES: usize = 4096;
const CRC_BYTES: usize = 4;
pub(crate) const BLOCK_PAYLOAD_BYTES: usize = BLOCK_BYTES - CRC_BYTES;
pub(crate) const FOOTER_BYTES: usize = 20;
/// The payload size of a snapshot mark in the log. The index and the term are in the record's
/// header.
pub(crate) const MARK_BYTES: usize = 12;
const MAGIC: &[u8; 8] = b"RLOG-SNP";
const FOOTER_MAGIC: &[u8; 8] = b"RLOG-END";

/// The header of a snapshot file: its first 512 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Header {
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// The size of the metadata at the start of the blocks. At most
    /// [`SNAPSHOT_METADATA_BYTES_MAX`].
    pub(crate) metadata_bytes: usize,
}

impl Header {
    pub(crate) fn encode(self) -> Vec<u8> {
        let mut block = Vec::with_capacity(HEADER_BYTES);
        block.extend_from_slice(MAGIC);
        block.extend_from_slice(&SNAPSHOT_VERSION.to_le_bytes());
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&self.index.to_le_bytes());
        block.extend_from_slice(&self.term.to_le_bytes());
        block.extend_from_slice(&(self.metadata_bytes as u32).to_le_bytes());
        block.resize(HEADER_BYTES, 0);
        set_block_checksum(&mut block);
        block
    }

    pub(crate) fn decode(block: &[u8]) -> Result<Header, BlockError> {
        let fields = verify_block(block, MAGIC, SNAPSHOT_VERSION)?;
        let decode = || {
            // Unused bytes must be zero, because equal snapshots must have equal bytes.
            if fields.0.get(36..)?.iter().any(|&byte| byte != 0) {
                return None;
            }

            let header = Header {
                index: fields.u64(16)?,
                term: fields.u64(24)?,
                metadata_bytes: fields.u32(32)? as usize,
            };
            let is_valid = is_valid_last_record(header.index, header.term)
                && header.metadata_bytes <= SNAPSHOT_METADATA_BYTES_MAX;
            is_valid.then_some(header)
        };
        decode().ok_or(BlockError::Corrupt)
    }
}

/// The footer of a snapshot file: its last 20 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Footer {
    pub(crate) payload_bytes: u64,
    /// The CRC of header, payload and the footer before it, so of the whole file.
    pub(crate) checksum: u32,
}

impl Footer {
    /// Encodes the footer, and returns it with the checksum of the whole file. `crc` is the CRC of
    /// header and payload.
    pub(crate) fn encode(payload_bytes: u64, crc: u32) -> (Vec<u8>, u32) {
        let mut bytes = Vec::with_capacity(FOOTER_BYTES);
        bytes.extend_from_slice(FOOTER_MAGIC);
        bytes.extend_from_slice(&payload_bytes.to_le_bytes());
        let checksum = crc32c::crc32c_append(crc, &bytes);
        bytes.extend_from_slice(&checksum.to_le_bytes());
        (bytes, checksum)
    }

    /// Decodes the footer without verifying it, because its CRC covers the payload.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Footer> {
        let fields = FieldReader(bytes);
        if bytes.len() != FOOTER_BYTES || fields.bytes(0, 8)? != FOOTER_MAGIC {
            return None;
        }
        Some(Footer {
            payload_bytes: fields.u64(8)?,
            checksum: fields.u32(16)?,
        })
    }
}

/// The offsets of the header, blocks and footer in a snapshot file of a given length.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Layout {
    file_bytes: u64,
}

impl Layout {
    /// The layout of a file of `file_bytes`. `None` if no snapshot can have this length.
    pub(crate) fn of_file(file_bytes: u64) -> Option<Layout> {
        let blocks = file_bytes.checked_sub((HEADER_BYTES + FOOTER_BYTES) as u64)?;
        let last = blocks % BLOCK_BYTES as u64;
        // A last block of only a checksum would have no payload, and is never written.
        (last == 0 || last > CRC_BYTES as u64).then_some(Layout { file_bytes })
    }

    pub(crate) fn payload_bytes(self) -> u64 {
        let blocks = self.footer_offset() - HEADER_BYTES as u64;
        blocks - blocks.div_ceil(BLOCK_BYTES as u64) * CRC_BYTES as u64
    }

    /// The offset of the footer.
    pub(crate) fn footer_offset(self) -> u64 {
        self.file_bytes - FOOTER_BYTES as u64
    }

    /// The length of the part at `offset`: header, block or footer. 0 at the end of the file.
    pub(crate) fn part_bytes_at(self, offset: u64) -> usize {
        let footer = self.footer_offset();
        if offset == 0 {
            HEADER_BYTES
        } else if offset < footer {
            (footer - offset).min(BLOCK_BYTES as u64) as usize
        } else {
            (self.file_bytes - offset) as usize
        }
    }
}

/// Splits a block into its payload and its CRC.
pub(crate) fn split_block(block: &[u8]) -> Option<(&[u8], u32)> {
    let (payload, crc) = block.split_last_chunk::<CRC_BYTES>()?;
    Some((payload, u32::from_le_bytes(*crc)))
}

/// Encodes the payload of a snapshot mark: the file's length and checksum.
pub(crate) fn encode_mark(id: &SnapshotId) -> [u8; MARK_BYTES] {
    let mut mark = [0; MARK_BYTES];
    let (bytes, checksum) = mark.split_at_mut(8);
    bytes.copy_from_slice(&id.bytes.to_le_bytes());
    checksum.copy_from_slice(&id.checksum.to_le_bytes());
    mark
}

/// Decodes the snapshot id from a mark. `None` if the id is not valid for any snapshot.
pub(crate) fn decode_mark(index: u64, term: u64, mark: &[u8]) -> Option<SnapshotId> {
    let fields = FieldReader(mark);
    let id = SnapshotId {
        index,
        term,
        bytes: fields.u64(0)?,
        checksum: fields.u32(8)?,
    };
    (mark.len() == MARK_BYTES && id.is_valid()).then_some(id)
}

#[cfg(test)]
mod tests {
    use xtask_testing::hex;

    use super::*;

    const HEADER: Header = Header {
        index: 7,
        term: 3,
        metadata_bytes: 0,
    };

    /// Pins the encoding of format version 1, as `snapshot_format.rs` specifies it.
    /// `tests/snapshot.rs` has whole files.
    #[test]
    fn snapshot_header_footer_and_mark_match_golden_bytes() {
        let bytes = HEADER.encode();
        assert_eq!(bytes.len(), HEADER_BYTES);
        assert_eq!(hex(&bytes[..32]), GOLDEN_HEADER);
        assert!(bytes[32..].iter().all(|&byte| byte == 0));
        assert_eq!(Header::decode(&bytes), Ok(HEADER));

        let crc = crc32c::crc32c_append(crc32c::crc32c(&bytes), b"hello");
        let (footer, checksum) = Footer::encode(5, crc);
        assert_eq!(hex(&footer), GOLDEN_FOOTER);
        let decoded = Footer {
            payload_bytes: 5,
            checksum,
        };
        assert_eq!(Footer::decode(&footer), Some(decoded));

        let id = SnapshotId {
            index: 7,
            term: 3,
            bytes: 541,
            checksum,
        };
        assert_eq!(hex(&encode_mark(&id)), GOLDEN_MARK);
        assert_eq!(decode_mark(7, 3, &encode_mark(&id)), Some(id));
    }

    const GOLDEN_HEADER: &str = "524c4f472d534e5001000000b110034807000000000000000300000000000000";
    const GOLDEN_FOOTER: &str = "524c4f472d454e4405000000000000001a7e09f3";
    const GOLDEN_MARK: &str = "1d020000000000001a7e09f3";

    #[test]
    fn corrupt_snapshot_header_footer_and_mark_fail_to_decode() {
        let whole = HEADER.encode();
        for bit in 0..whole.len() * 8 {
            let mut bad = whole.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Header::decode(&bad), Err(BlockError::Corrupt), "bit {bit}");
        }
        for (at, value) in [(8, 2), (16, 0), (24, 0), (35, 1), (36, 1), (511, 1)] {
            let mut sealed = whole.clone();
            sealed[at] = value;
            set_block_checksum(&mut sealed);
            let bad = if at == 8 {
                BlockError::UnknownVersion(2)
            } else {
                BlockError::Corrupt
            };
            assert_eq!(Header::decode(&sealed), Err(bad), "byte {at}");
        }
        for len in 0..FOOTER_BYTES {
            assert_eq!(Footer::decode(&Footer::encode(5, 0).0[..len]), None);
        }
        for mark in [&[0; MARK_BYTES][..], &[2, 20, 0, 0, 0, 0, 0, 0, 0, 0, 0]] {
            assert_eq!(decode_mark(7, 3, mark), None, "{mark:?}");
        }
        let mark = encode_mark(&SnapshotId {
            index: 7,
            term: 3,
            bytes: 532,
            checksum: 1,
        });
        assert!(decode_mark(7, 3, &mark).is_some());
        assert_eq!(decode_mark(0, 3, &mark), None);
        assert_eq!(decode_mark(7, 0, &mark), None);
    }

    /// The parts of a file have no gaps, and their payloads add up, whatever the length.
    #[test]
    fn layout_parts_cover_a_snapshot_file_of_any_length() {
        for file_bytes in 0..4 * BLOCK_BYTES as u64 {
            let Some(layout) = Layout::of_file(file_bytes) else {
                let blocks = file_bytes.checked_sub(532).map(|blocks| blocks % 4096);
                assert!(matches!(blocks, None | Some(1..=4)), "{file_bytes}");
                continue;
            };
            let mut offset = 0;
            let mut payload = 0;
            while layout.part_bytes_at(offset) > 0 {
                let unit = layout.part_bytes_at(offset) as u64;
                if offset > 0 && offset < layout.footer_offset() {
                    payload += unit - 4;
                }
                offset += unit;
            }
            assert_eq!((offset, payload), (file_bytes, layout.payload_bytes()));
        }
    }
}
