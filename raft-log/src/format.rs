//! Encodes and decodes the parts of a segment file: its header, record headers and the checkpoint.
//!
//! `log_format.rs` specifies the format, and golden tests check the code against it. This module
//! does no I/O. All numbers are little-endian. Decoding returns `None` or an error for everything
//! invalid.

use crate::position::{Position, RecordId};
use crate::snapshot::SnapshotId;
use crate::snapshot::format::{MARK_BYTES, decode_mark, encode_mark};

/// The format version of segments and superblock.
pub(crate) const FORMAT_VERSION: u32 = 2;
/// The size of the segment header, which fills one sector. The first record follows it.
pub(crate) const SEGMENT_HEADER_BYTES: u32 = 512;
pub(crate) const RECORD_HEADER_BYTES: usize = 48;
pub(crate) const CHECKPOINT_FIXED_BYTES: usize = 80;
const SEGMENT_MAGIC: &[u8; 8] = b"RLOG-SEG";
/// The record flag that marks the last record of a batch.
const FLAG_END_OF_BATCH: u8 = 1;
/// The record flag that marks the first entry of a term. Such an entry stores the previous entry's
/// term in the field for the watermark's segment, which is then the entry's own segment.
const FLAG_NEW_TERM: u8 = 2;
pub(crate) const PAGE_BYTES: u64 = 4096;
/// The highest valid index, boot number, segment number and sequence number. They count up from 1,
/// so no log ever gets there. A higher number counts as corruption. Because of this limit, adding 1
/// never overflows.
pub(crate) const INDEX_AND_COUNTER_MAX: u64 = u64::MAX >> 1;
/// The minimum length of the terminator: the zeros that follow each write to a segment.
const TERMINATOR_BYTES_MIN: u64 = 512;

/// `len`, rounded up to the alignment of records.
fn aligned_record_len(len: u64) -> u64 {
    len.next_multiple_of(8)
}

/// The size on the disk of a record with this payload.
pub(crate) fn record_bytes(payload: usize) -> u64 {
    aligned_record_len(RECORD_HEADER_BYTES as u64 + payload as u64)
}

/// The end offset of the terminator, the zeros that follow a write that ends at `end`. It is the
/// first page boundary at least 512 bytes later. In a recycled file, the zeros separate the log
/// from old bytes. Ending at a page boundary spares the kernel from reading the page first.
pub(crate) fn terminator_end(end: u32, size: u32) -> u32 {
    let zeros = (u64::from(end) + TERMINATOR_BYTES_MIN).next_multiple_of(PAGE_BYTES);
    // The cast is lossless, because the result is at most `size`.
    zeros.min(size.into()) as u32
}

/// Reads little-endian fields from a byte slice, by offset. A field beyond the end is `None`.
#[derive(Clone, Copy)]
pub(crate) struct FieldReader<'a>(pub(crate) &'a [u8]);

impl<'a> FieldReader<'a> {
    pub(crate) fn bytes(self, at: usize, len: usize) -> Option<&'a [u8]> {
        self.0.get(at..at.checked_add(len)?)
    }
    pub(crate) fn u8(self, at: usize) -> Option<u8> {
        self.0.get(at).copied()
    }
    pub(crate) fn u32(self, at: usize) -> Option<u32> {
        Some(u32::from_le_bytes(self.bytes(at, 4)?.try_into().ok()?))
    }
    pub(crate) fn u64(self, at: usize) -> Option<u64> {
        Some(u64::from_le_bytes(self.bytes(at, 8)?.try_into().ok()?))
    }
}

/// The CRC of a 512-byte block, without its bytes 12 to 15, which contain the CRC. Magic, version
/// and CRC have the same offsets in all versions, so an unknown version can be distinguished from
/// corruption.
fn block_crc(block: &[u8]) -> Option<u32> {
    Some(crc32c::crc32c_append(
        crc32c::crc32c(block.get(..12)?),
        block.get(16..512)?,
    ))
}

/// The header of a segment file, in its first 512 bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentHeader {
    /// The number of the segment.
    pub(crate) number: u64,
    /// The boot number at which the segment was created. It distinguishes two files with the same
    /// segment number.
    pub(crate) epoch: u64,
    /// The size of the file in bytes.
    pub(crate) size: u32,
    /// The maximum payload of a record in bytes.
    pub(crate) payload_bytes_max: u32,
    /// The checksum of the log's identity.
    pub(crate) identity_crc: u32,
    /// Whether the file was another segment before. It then contains old bytes after the end of the
    /// log, otherwise zeros.
    pub(crate) is_recycled: bool,
}

/// Why a header block is not valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BlockError {
    Corrupt,
    UnknownVersion(u32),
}

impl SegmentHeader {
    /// Encodes the header block. It includes the log's identity, in case the superblock is lost.
    pub(crate) fn encode(&self, identity: &[u8]) -> Vec<u8> {
        let mut block = Vec::with_capacity(SEGMENT_HEADER_BYTES as usize);
        block.extend_from_slice(SEGMENT_MAGIC);
        block.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        // A placeholder for the checksum, which is computed last.
        block.extend_from_slice(&[0; 4]);
        block.extend_from_slice(&self.number.to_le_bytes());
        block.extend_from_slice(&self.epoch.to_le_bytes());
        block.extend_from_slice(&self.size.to_le_bytes());
        block.extend_from_slice(&self.payload_bytes_max.to_le_bytes());
        block.extend_from_slice(&self.identity_crc.to_le_bytes());
        block.extend_from_slice(&[self.is_recycled.into(), 0, 0, 0]);
        block.extend_from_slice(&(identity.len() as u32).to_le_bytes());
        block.extend_from_slice(identity);
        block.resize(SEGMENT_HEADER_BYTES as usize, 0);

        set_block_checksum(&mut block);
        block
    }

    pub(crate) fn decode(block: &[u8]) -> Result<SegmentHeader, BlockError> {
        let fields = verify_block(block, SEGMENT_MAGIC, FORMAT_VERSION)?;
        let number = |at| {
            fields
                .u64(at)
                .filter(|&number| number <= INDEX_AND_COUNTER_MAX)
        };
        let decode = || {
            Some(SegmentHeader {
                number: number(16)?,
                epoch: number(24)?,
                size: fields.u32(32)?,
                payload_bytes_max: fields.u32(36)?,
                identity_crc: fields.u32(40)?,
                is_recycled: match fields.u8(44)? {
                    0 => false,
                    1 => true,
                    _ => return None,
                },
            })
        };
        decode().ok_or(BlockError::Corrupt)
    }

    /// The identity of the log in a header block, if the block is valid.
    pub(crate) fn identity(block: &[u8]) -> Option<Vec<u8>> {
        let header = Self::decode(block).ok()?;
        let fields = FieldReader(block);
        let identity = fields.bytes(52, fields.u32(48)? as usize)?;
        (identity_crc(identity) == header.identity_crc).then(|| identity.to_vec())
    }

    /// The seed of all checksums in this segment. It makes records of another segment, log or epoch
    /// invalid here.
    pub(crate) fn salt(&self) -> u32 {
        let crc = crc32c::crc32c_append(self.identity_crc, &self.number.to_le_bytes());
        crc32c::crc32c_append(crc, &self.epoch.to_le_bytes())
    }
}

pub(crate) fn identity_crc(identity: &[u8]) -> u32 {
    // The cast of the length is lossless, because an identity has at most 256 bytes.
    crc32c::crc32c_append(
        crc32c::crc32c(&(identity.len() as u32).to_le_bytes()),
        identity,
    )
}

/// Writes the CRC of a 512-byte block.
pub(crate) fn set_block_checksum(block: &mut [u8]) {
    if let Some(crc) = block_crc(block)
        && let Some(slot) = block.get_mut(12..16)
    {
        slot.copy_from_slice(&crc.to_le_bytes());
    }
}

/// Verifies magic, CRC and version of a 512-byte block.
pub(crate) fn verify_block<'a>(
    block: &'a [u8],
    magic: &[u8; 8],
    known_version: u32,
) -> Result<FieldReader<'a>, BlockError> {
    let fields = FieldReader(block);
    let crc = block_crc(block).ok_or(BlockError::Corrupt)?;
    if fields.bytes(0, 8) != Some(magic.as_slice()) || fields.u32(12) != Some(crc) {
        return Err(BlockError::Corrupt);
    }

    // The checksum is correct, so an unknown version is not corruption.
    match fields.u32(8) {
        Some(version) if version == known_version => Ok(fields),
        Some(other) => Err(BlockError::UnknownVersion(other)),
        None => Err(BlockError::Corrupt),
    }
}

/// The kind of a snapshot mark that keeps the log, because the log contains the last entry of the
/// snapshot.
pub(crate) const MARK_KEEPS_LOG: u8 = 0;
/// The kind of a snapshot mark that discards all earlier records. The log resumes after the
/// snapshot.
pub(crate) const MARK_REPLACES_LOG: u8 = 1;

/// The type of a record. It decides what `index` and `term` mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum RecordType {
    Entry = 1,
    Metadata = 2,
    /// `index` is the first truncated entry.
    Truncate = 3,
    Checkpoint = 4,
    /// `index` is the boot number.
    Boot = 5,
    /// `index` and `term` are those of the last compacted entry.
    Compact = 6,
    /// `index` and `term` are those of the last entry in the snapshot. `kind` is [`MARK_KEEPS_LOG`]
    /// or [`MARK_REPLACES_LOG`].
    Snapshot = 7,
}

impl RecordType {
    fn decode(byte: u8) -> Option<RecordType> {
        Some(match byte {
            1 => RecordType::Entry,
            2 => RecordType::Metadata,
            3 => RecordType::Truncate,
            4 => RecordType::Checkpoint,
            5 => RecordType::Boot,
            6 => RecordType::Compact,
            7 => RecordType::Snapshot,
            _ => return None,
        })
    }
}

/// The header of a record: the 48 bytes before its payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RecordHeader {
    pub(crate) crc: u32,
    /// The CRC of the payload, which continues `crc`, so that a payload is valid only with its own
    /// header.
    pub(crate) body_crc: u32,
    pub(crate) payload_bytes: u32,
    /// The `crc` of the previous record.
    pub(crate) previous_crc: u32,
    pub(crate) record_type: RecordType,
    pub(crate) kind: u8,
    /// Whether this is the last record of its batch. Without it, the batch is incomplete.
    pub(crate) ends_batch: bool,
    /// Everything before this position was durable when the record was written.
    pub(crate) watermark: Position,
    pub(crate) index: u64,
    pub(crate) term: u64,
    /// For the first entry of a term: the term of the entry before it. With this, any intact copy
    /// of an entry shows which entry it follows.
    pub(crate) term_before: Option<u64>,
}

/// The seed of the checksums of a record at `offset`. It differs for any two offsets in a segment,
/// so a misplaced record is not valid.
pub(crate) fn record_checksum_seed(salt: u32, offset: u32) -> u32 {
    salt ^ offset
}

/// The bytes of a record header that its CRC covers.
const CRC_COVERED_BYTES: std::ops::Range<usize> = 8..RECORD_HEADER_BYTES;

impl RecordHeader {
    /// Whether `bytes` look like the header of a record after the checkpoint of `segment`. This
    /// quick test needs no salt, and has few false positives.
    pub(crate) fn looks_like_record(bytes: &[u8], segment: u64) -> bool {
        let fields = FieldReader(bytes);
        let starts_term = matches!(
            fields.bytes(16, 4),
            Some(&[record_type, _, flags, 0])
                if record_type == RecordType::Entry as u8
                    && flags & !FLAG_END_OF_BATCH == FLAG_NEW_TERM
        );
        let Some(stored) = fields.u64(24) else {
            return false;
        };

        if starts_term {
            // The field contains the previous entry's term, not the watermark's segment.
            fields.u64(40).is_some_and(|term| stored < term)
        } else {
            stored == segment
        }
    }

    /// Decodes a header with a valid CRC, in the segment with this number. Does not check the
    /// payload.
    pub(crate) fn decode(bytes: &[u8], seed: u32, segment: u64) -> Option<RecordHeader> {
        let fields = FieldReader(bytes);
        // Cheap checks first, because recovery calls this for every eighth byte after the end of
        // the log.
        let record_type = RecordType::decode(fields.u8(16)?)?;
        let flags = fields.u8(18)?;
        let crc = fields.u32(0)?;
        if flags & !(FLAG_END_OF_BATCH | FLAG_NEW_TERM) != 0
            || fields.u8(19)? != 0
            || crc32c::crc32c_append(seed, bytes.get(CRC_COVERED_BYTES)?) != crc
            || fields.u64(32)? > INDEX_AND_COUNTER_MAX
        {
            return None;
        }

        let term = fields.u64(40)?;
        let (segment, term_before) = match (flags & FLAG_NEW_TERM, fields.u64(24)?) {
            (0, stored) => (stored, None),
            (_, before) if record_type == RecordType::Entry && before < term => {
                (segment, Some(before))
            }
            _ => return None,
        };

        Some(RecordHeader {
            crc,
            body_crc: fields.u32(4)?,
            payload_bytes: fields.u32(8)?,
            previous_crc: fields.u32(12)?,
            record_type,
            kind: fields.u8(17)?,
            ends_batch: flags & FLAG_END_OF_BATCH != 0,
            watermark: Position {
                offset: fields.u32(20)?,
                segment,
            },
            index: fields.u64(32)?,
            term,
            term_before,
        })
    }

    /// The size of the record on the disk, with its header and padding.
    pub(crate) fn disk_bytes(&self) -> u64 {
        record_bytes(self.payload_bytes as usize)
    }
}

/// The content of a record, without the checksums and the watermark that depend on its position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecordContent<'a> {
    pub(crate) record_type: RecordType,
    pub(crate) kind: u8,
    pub(crate) index: u64,
    pub(crate) term: u64,
    pub(crate) payload: &'a [u8],
}

impl RecordContent<'_> {
    pub(crate) fn without_payload(record_type: RecordType, index: u64, term: u64) -> Self {
        RecordContent {
            record_type,
            kind: 0,
            index,
            term,
            payload: &[],
        }
    }
}

/// Encodes the records of one batch into a buffer, for a single write at `start`.
pub(crate) struct BatchEncoder<'a> {
    pub(crate) buf: &'a mut Vec<u8>,
    pub(crate) salt: u32,
    /// The position of the first byte of `buf`.
    pub(crate) start: Position,
    /// The watermark that each record gets: everything before it is already durable.
    pub(crate) watermark: Position,
    pub(crate) last_crc: u32,
}

impl BatchEncoder<'_> {
    /// Encodes a record at the end of the buffer. `last` marks the end of the batch. For
    /// `term_before`, see [`RecordHeader::term_before`].
    pub(crate) fn push(
        &mut self,
        content: &RecordContent<'_>,
        term_before: Option<u64>,
        last: bool,
    ) {
        let record_start = self.buf.len();
        // The caller has checked that the batch fits into a segment, so 32 bits are enough.
        let seed = record_checksum_seed(self.salt, self.start.offset + record_start as u32);
        let mut flags = if last { FLAG_END_OF_BATCH } else { 0 };
        if term_before.is_some() {
            flags |= FLAG_NEW_TERM;
        }

        let type_and_flags =
            u32::from_le_bytes([content.record_type as u8, content.kind, flags, 0]);
        let pair = |low: u32, high: u32| u64::from(low) | u64::from(high) << 32;
        // Writing whole words is faster, because the CRC reads whole words: a CPU has to wait
        // before it reads a word that was written in parts.
        let words = [
            pair(content.payload.len() as u32, self.last_crc),
            pair(type_and_flags, self.watermark.offset),
            term_before.unwrap_or(self.watermark.segment),
            content.index,
            content.term,
        ];

        let mut header = [0u8; RECORD_HEADER_BYTES];
        let (crcs, covered) = header.split_at_mut(CRC_COVERED_BYTES.start);
        for (slot, word) in covered.as_chunks_mut().0.iter_mut().zip(words) {
            *slot = word.to_le_bytes();
        }

        // The header contains the checksum of the previous record, so this one covers it too.
        self.last_crc = crc32c::crc32c_append(seed, covered);
        let body_crc = crc32c::crc32c_append(self.last_crc, content.payload);
        crcs.copy_from_slice(&pair(self.last_crc, body_crc).to_le_bytes());

        self.buf.extend_from_slice(&header);
        self.buf.extend_from_slice(content.payload);
        // Recovery looks for records only at multiples of 8.
        let end = aligned_record_len(self.buf.len() as u64) as usize;
        if end > self.buf.len() {
            self.buf.resize(end, 0);
        }
    }
}

/// The first record of a segment, which contains the log's state at that point. Recovery therefore
/// needs no earlier segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The last compacted record. Zeros if there is none.
    pub(crate) base: RecordId,
    /// The last record in the log when the segment began.
    pub(crate) last: RecordId,
    /// The newest marked snapshot.
    pub(crate) snapshot: Option<SnapshotId>,
    /// The boot number.
    pub(crate) boot: u64,
    /// The caller's metadata.
    pub(crate) metadata: Option<Vec<u8>>,
}

impl Checkpoint {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let metadata = self.metadata.as_deref().unwrap_or_default();
        let mut bytes = Vec::with_capacity(CHECKPOINT_FIXED_BYTES + metadata.len());

        let (snapshot, mark) = match &self.snapshot {
            Some(id) => (id.last(), encode_mark(id)),
            // No snapshot has index 0, so zeros mean that there is none.
            None => (RecordId::default(), [0; MARK_BYTES]),
        };
        for RecordId { index, term } in [self.base, self.last, snapshot] {
            bytes.extend_from_slice(&index.to_le_bytes());
            bytes.extend_from_slice(&term.to_le_bytes());
        }

        bytes.extend_from_slice(&mark);
        bytes.extend_from_slice(&[0; 4]);
        bytes.extend_from_slice(&self.boot.to_le_bytes());

        // Store a presence flag, to distinguish empty metadata from no metadata.
        bytes.extend_from_slice(&u32::from(self.metadata.is_some()).to_le_bytes());
        bytes.extend_from_slice(&(metadata.len() as u32).to_le_bytes());
        bytes.extend_from_slice(metadata);
        bytes
    }

    pub(crate) fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let fields = FieldReader(bytes);
        let metadata = bytes.get(CHECKPOINT_FIXED_BYTES..)?;
        if fields.u32(76)? as usize != metadata.len() {
            return None;
        }
        let metadata = match fields.u32(72)? {
            0 if metadata.is_empty() => None,
            1 => Some(metadata.to_vec()),
            _ => return None,
        };

        let number = |at| {
            fields
                .u64(at)
                .filter(|&number| number <= INDEX_AND_COUNTER_MAX)
        };
        let record_id = |at| {
            Some(RecordId {
                index: number(at)?,
                term: fields.u64(at + 8)?,
            })
        };

        let mark = fields.bytes(48, MARK_BYTES)?;
        let snapshot = match record_id(32)? {
            RecordId { index: 0, term: 0 } if mark.iter().all(|&byte| byte == 0) => None,
            RecordId { index, term } => Some(decode_mark(index, term, mark)?),
        };

        let base = record_id(0)?;
        let last = record_id(16)?;
        if !are_valid_log_bounds(base, last) {
            return None;
        }

        Some(Checkpoint {
            base,
            last,
            snapshot,
            boot: number(64)?,
            metadata,
        })
    }
}

/// Whether a log can have `base` as its last compacted entry, and `last` as its last entry.
pub(crate) fn are_valid_log_bounds(base: RecordId, last: RecordId) -> bool {
    // Compacted entries are the start of the log: their last index and term are not higher than
    // those of the log's last entry.
    let ordered = base == last || (base.index < last.index && base.term <= last.term);
    // Index and term are both 0 if there is no such entry. If only one is 0, the data is corrupt.
    let is_half_zero = |id: RecordId| (id.index == 0) != (id.term == 0);
    ordered && !is_half_zero(base) && !is_half_zero(last)
}

#[cfg(test)]
mod tests {
    use xtask_testing::hex;

    use super::*;

    fn header() -> SegmentHeader {
        SegmentHeader {
            number: 7,
            epoch: 3,
            size: 4096,
            payload_bytes_max: 1024,
            identity_crc: identity_crc(b"me"),
            is_recycled: false,
        }
    }

    /// Pins the encoding of format version 2, as `log_format.rs` specifies it.
    #[test]
    fn segment_header_encoding_matches_golden_bytes() {
        let block = header().encode(b"me");
        assert_eq!(block.len(), 512);
        assert_eq!(hex(&block[..54]), GOLDEN_SEGMENT_HEADER);
        assert!(block[54..].iter().all(|&byte| byte == 0));
        assert_eq!(SegmentHeader::identity(&block), Some(b"me".to_vec()));
        assert_eq!(SegmentHeader::decode(&block), Ok(header()));

        let recycled = SegmentHeader {
            is_recycled: true,
            ..header()
        };
        let block = recycled.encode(b"me");
        assert_eq!(hex(&block[..54]), GOLDEN_RECYCLED_HEADER);
        assert_eq!(SegmentHeader::decode(&block), Ok(recycled));

        let mut unknown = block;
        unknown[44] = 2;
        set_block_checksum(&mut unknown);
        assert_eq!(SegmentHeader::decode(&unknown), Err(BlockError::Corrupt));
    }

    #[test]
    fn terminator_covers_a_sector_and_ends_at_a_page_boundary() {
        let ends = [
            (512, 4096),
            (3584, 4096),
            (3592, 8192),
            (4096, 8192),
            (16000, 16384),
            (16384, 16384),
        ];
        for (end, expected) in ends {
            assert_eq!(terminator_end(end, 16384), expected, "{end}");
        }
        assert_eq!(terminator_end(u32::MAX - 7, u32::MAX), u32::MAX);
    }

    const GOLDEN_SEGMENT_HEADER: &str = "524c4f472d534547020000005746904e0700000000000000030000000000000000100000000400002244319800000000\
        020000006d65";

    const GOLDEN_RECYCLED_HEADER: &str = "524c4f472d53454702000000fabcc51e0700000000000000030000000000000000100000000400002244319801000000\
        020000006d65";

    #[test]
    fn batch_encoding_matches_golden_bytes() {
        let header = header();
        let mut buf = Vec::new();
        let start = Position {
            segment: 7,
            offset: 512,
        };
        let mut encoder = BatchEncoder {
            buf: &mut buf,
            salt: header.salt(),
            start,
            watermark: start,
            last_crc: 0xaabb_ccdd,
        };
        let content = RecordContent {
            record_type: RecordType::Entry,
            kind: 9,
            index: 5,
            term: 2,
            payload: b"hello",
        };
        encoder.push(
            &RecordContent {
                record_type: RecordType::Metadata,
                kind: 0,
                index: 0,
                term: 0,
                payload: b"vote",
            },
            None,
            false,
        );
        encoder.push(&content, None, true);
        assert_eq!(hex(&buf), GOLDEN_BATCH.concat());

        let seed = record_checksum_seed(header.salt(), 512);
        let first = RecordHeader::decode(&buf, seed, 7).unwrap();
        assert!(!first.ends_batch && first.previous_crc == 0xaabb_ccdd && first.disk_bytes() == 56);
        let seed = record_checksum_seed(header.salt(), 512 + 56);
        let second = RecordHeader::decode(&buf[56..], seed, 7).unwrap();
        assert!(
            second.ends_batch
                && second.previous_crc == first.crc
                && (second.index, second.term, second.kind) == (5, 2, 9)
        );
        assert_eq!(second.body_crc, crc32c::crc32c_append(second.crc, b"hello"));
    }

    const GOLDEN_BATCH: [&str; 4] = [
        "1ee464dad4553b4804000000ddccbbaa0200000000020000070000000000000000000000000000000000000000000000",
        "766f746500000000",
        "ca4821af1a96110c050000001ee464da0109010000020000070000000000000005000000000000000200000000000000",
        "68656c6c6f000000",
    ];

    #[test]
    fn first_entry_of_a_term_matches_golden_bytes() {
        let salt = header().salt();
        let start = Position {
            segment: 7,
            offset: 512,
        };
        let mut buf = Vec::new();
        let mut encoder = BatchEncoder {
            buf: &mut buf,
            salt,
            start,
            watermark: start,
            last_crc: 0xaabb_ccdd,
        };
        encoder.push(
            &RecordContent::without_payload(RecordType::Entry, 5, 4),
            Some(2),
            true,
        );
        assert_eq!(hex(&buf), GOLDEN_FIRST_ENTRY);

        let entry = RecordHeader::decode(&buf, record_checksum_seed(salt, 512), 7).unwrap();
        assert_eq!((entry.term_before, entry.watermark), (Some(2), start));
        assert!(entry.ends_batch);
    }

    const GOLDEN_FIRST_ENTRY: &str = "cb9fcb96cb9fcb9600000000ddccbbaa0100030000020000020000000000000005000000000000000400000000000000";

    #[test]
    fn checkpoint_encoding_matches_golden_bytes() {
        let checkpoint = Checkpoint {
            base: RecordId { index: 1, term: 2 },
            last: RecordId { index: 3, term: 4 },
            snapshot: None,
            boot: 5,
            metadata: Some(b"vote".to_vec()),
        };
        let bytes = checkpoint.encode();
        assert_eq!(hex(&bytes), GOLDEN_CHECKPOINT);
        assert_eq!(Checkpoint::decode(&bytes), Some(checkpoint));
        for len in 0..bytes.len() {
            assert_eq!(Checkpoint::decode(&bytes[..len]), None);
        }
    }

    const GOLDEN_CHECKPOINT: &str = "01000000000000000200000000000000030000000000000004000000000000000000000000000000\
        0000000000000000000000000000000000000000000000000500000000000000010000000400000\
        0766f7465";

    /// A record is valid only at its own offset, in its own segment, log and epoch.
    #[test]
    fn record_verifies_only_at_its_own_offset_segment_log_and_epoch() {
        let mut buf = Vec::new();
        let start = Position {
            segment: 7,
            offset: 512,
        };
        let salt = header().salt();
        BatchEncoder {
            buf: &mut buf,
            salt,
            start,
            watermark: start,
            last_crc: 0,
        }
        .push(
            &RecordContent::without_payload(RecordType::Boot, 1, 0),
            None,
            true,
        );
        assert!(RecordHeader::decode(&buf, record_checksum_seed(salt, 512), 7).is_some());
        let other_seeds = [
            record_checksum_seed(salt, 520),
            record_checksum_seed(
                SegmentHeader {
                    identity_crc: identity_crc(b"you"),
                    ..header()
                }
                .salt(),
                512,
            ),
            record_checksum_seed(
                SegmentHeader {
                    number: 8,
                    ..header()
                }
                .salt(),
                512,
            ),
            record_checksum_seed(
                SegmentHeader {
                    epoch: 4,
                    ..header()
                }
                .salt(),
                512,
            ),
        ];
        for seed in other_seeds {
            assert_eq!(RecordHeader::decode(&buf, seed, 7), None);
        }
        for bit in 0..buf.len() * 8 {
            let mut bad = buf.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            // The payload is empty, so its CRC equals that of the header.
            let verifies = RecordHeader::decode(&bad, record_checksum_seed(salt, 512), 7)
                .is_some_and(|header| header.body_crc == header.crc);
            assert!(!verifies, "bit {bit}");
        }
    }

    #[test]
    fn unknown_segment_version_is_not_reported_as_corruption() {
        let mut block = header().encode(b"me");
        block[8] = 3;
        assert_eq!(SegmentHeader::decode(&block), Err(BlockError::Corrupt));
        set_block_checksum(&mut block);
        assert_eq!(
            SegmentHeader::decode(&block),
            Err(BlockError::UnknownVersion(3))
        );
    }
}
