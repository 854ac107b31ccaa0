//! Crash recovery: reads all segments, and distinguishes a torn write from corruption. It changes
//! nothing on the disk.
//!
//! Every record contains the checksum of the record before it. Recovery follows this chain from the
//! first segment on, up to the first record that is invalid or does not continue the chain.
//!
//! The bytes after that point are either a torn write, which is trimmed, or corruption, which is an
//! error. They are corruption if anything proves that more was durable: the superblock or any valid
//! record, also a later one, contains a watermark after the end of the last complete batch. (A
//! watermark says that everything before it was durable when it was written.)
//!
//! Corruption of the very last write has no such proof, unless the caller has paid a second sync
//! for it. A guess from the bytes would miss flipped bits, and mistake torn sectors for corruption.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::error::{Corruption, Failure, OpenError};
use crate::files::Files;
use crate::format::{
    Checkpoint, RECORD_HEADER_BYTES, RecordContent, RecordHeader, RecordType, SEGMENT_HEADER_BYTES,
    SegmentHeader, are_valid_log_bounds, terminator_end,
};
use crate::index::{LogIndex, StagedChanges};
use crate::position::{Position, RecordId};
use crate::read_ahead::ReadAhead;
use crate::segment::{Segment, SegmentDir, SegmentWindow};
use crate::segment_cache::SegmentInfo;
use crate::shared_state::DurableView;
use crate::superblock::SuperblockContent;

/// A torn write at the end of the log, which was removed when the log was opened. Usually it was in
/// progress when the process or the machine stopped. But corruption of the last acknowledged writes
/// before a crash can leave the same bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrimmedTail {
    /// The file of the segment.
    pub file: std::path::PathBuf,
    /// The offset of the first removed byte.
    pub offset: u64,
    /// The number of removed bytes, as far as it is known.
    ///
    /// In a new segment the number is exact, up to the last nonzero byte. A recycled segment
    /// contains old bytes, so there it is the end of the last complete record, or the last nonzero
    /// byte in the area that every write clears after its end (512 to 4607 bytes), if that is
    /// later.
    pub bytes: u64,
    /// The number of complete records in the removed bytes.
    pub records: u64,
}

/// The state of a log, as recovery has read it from the segments.
pub(crate) struct RecoveredLog<F: Files> {
    pub(crate) index: LogIndex,
    pub(crate) metadata: Option<Vec<u8>>,
    /// The highest boot number in the log. The superblock may contain a higher one.
    pub(crate) boot: u64,
    pub(crate) segments: BTreeMap<u64, Arc<SegmentInfo>>,
    /// The last segment, which contains the end of the log.
    pub(crate) active: Option<Arc<Segment<F>>>,
    /// The end of the last complete batch.
    pub(crate) end: Position,
    /// The checksum of the last record before `end`.
    pub(crate) last_crc: u32,
    /// The highest watermark: everything before it was durable.
    pub(crate) durable: Position,
    pub(crate) trimmed: Option<TrimmedTail>,
}

impl<F: Files> RecoveredLog<F> {
    /// Whether the log ends exactly at the watermark of the superblock.
    pub(crate) fn ends_at_watermark(&self, watermark: Position) -> bool {
        self.end == watermark && self.trimmed.is_none()
    }

    /// Returns the corruption error for a lost last batch, for cases that no crash explains.
    /// Returns `None` if the log has no segment.
    pub(crate) fn last_batch_corruption(&self) -> Option<OpenError> {
        let file = &self.active.as_ref()?.path;
        let next = Some(self.index.last.saturating_add(1));
        Some(OpenError::corrupt(
            file,
            self.end.offset.into(),
            next,
            Corruption::LastBatch,
        ))
    }

    /// The total size of the segments in bytes.
    pub(crate) fn segment_bytes(&self) -> u64 {
        self.segments
            .values()
            .map(|segment| u64::from(segment.header.size))
            .sum()
    }

    /// Converts the recovered state into the view that readers use.
    pub(crate) fn into_view(self) -> DurableView {
        DurableView {
            index: self.index,
            segments: self.segments,
            end: self.end,
        }
    }

    pub(crate) fn empty() -> Self {
        RecoveredLog {
            index: LogIndex::default(),
            metadata: None,
            boot: 0,
            segments: BTreeMap::new(),
            active: None,
            end: Position::default(),
            last_crc: 0,
            durable: Position::default(),
            trimmed: None,
        }
    }
}

/// The state of recovery while it reads the segments in order.
struct RecoveryScan<F: Files> {
    state: RecoveredLog<F>,
    /// The changes of the current batch, which take effect when its last record is found.
    staged: StagedChanges,
    staged_metadata: Option<Vec<u8>>,
    staged_base: Option<RecordId>,
    staged_records: u64,
    /// The last compacted entry, according to the newest checkpoint or compaction record. The index
    /// must agree with it at the end.
    base: RecordId,
}

/// A summary of the bytes after the last record of the checksum chain.
pub(crate) struct TailSummary {
    /// The highest watermark in valid records.
    watermark: Position,
    /// The number of valid records.
    records: u64,
    /// The end of the last byte that belongs to an incomplete write.
    pub(crate) written_end: u32,
}

/// Reads all segments in use. There is at least one.
///
/// Also returns the last compacted entry as the records state it, for [`check_compaction_point`].
pub(crate) fn recover<F: Files>(
    segment_dir: &SegmentDir<F>,
    superblock: &SuperblockContent,
    read_ahead: Option<&ReadAhead>,
) -> Result<(RecoveredLog<F>, RecordId), OpenError> {
    let mut scan = RecoveryScan {
        staged: StagedChanges::new(&LogIndex::default(), true),
        staged_metadata: None,
        staged_base: None,
        staged_records: 0,
        base: RecordId::default(),
        state: RecoveredLog {
            durable: superblock.watermark,
            ..RecoveredLog::empty()
        },
    };

    for number in superblock.segment_first..=superblock.segment_last {
        if let Some(read_ahead) = read_ahead
            && number < superblock.segment_last
        {
            read_ahead.on_segment_reached(number);
        }

        let segment = Arc::new(segment_dir.open(number)?);
        let mut window = segment.window();
        scan.apply_checkpoint(&segment, &mut window, number == superblock.segment_first)?;
        let chain_end = scan.follow_checksum_chain(&segment, &mut window)?;

        // Check the tail only in the last segment. The end of each earlier one is verified by the
        // next segment's checkpoint.
        if number == superblock.segment_last {
            scan.check_log_tail(&segment, &mut window, chain_end)?;
        }

        scan.state
            .segments
            .insert(number, SegmentInfo::of(&segment));
        scan.state.active = Some(segment);
    }

    Ok((scan.state, scan.base))
}

/// Checks that the recovered index starts at the last compacted entry, as the newest checkpoint or
/// compaction record states it. A difference means that entries are missing.
///
/// That entry's term must also fit the next entry. Otherwise, the log could write an invalid
/// checkpoint.
pub(crate) fn check_compaction_point<F: Files>(
    segment_dir: &SegmentDir<F>,
    superblock: &SuperblockContent,
    index: &LogIndex,
    stated: RecordId,
) -> Result<(), OpenError> {
    let found = index.base;
    let file = segment_dir
        .dir
        .join(crate::segment::segment_name(superblock.segment_first));
    let from = stated.index + 1;
    let to = found.index;

    if found.index != stated.index {
        let corruption = Corruption::EntriesMissing { from, to };
        return Err(OpenError::corrupt(&file, 0, Some(from), corruption));
    }

    let next = index.term(from).map(|term| RecordId { index: from, term });
    if !record_ids_match(found, stated) || !are_valid_log_bounds(stated, next.unwrap_or(stated)) {
        let offset = SEGMENT_HEADER_BYTES.into();
        return Err(OpenError::corrupt(
            &file,
            offset,
            Some(from),
            Corruption::Checkpoint,
        ));
    }
    Ok(())
}

/// Whether two record ids match. In `found`, term 0 means that a truncation has made the term
/// unknown, and matches any term.
fn record_ids_match(found: RecordId, stated: RecordId) -> bool {
    found.index == stated.index && (found.term == stated.term || found.term == 0)
}

impl<F: Files> RecoveryScan<F> {
    /// Reads the checkpoint at the start of a segment. In the first segment it is the initial
    /// state. In the others it must agree with the state so far.
    fn apply_checkpoint(
        &mut self,
        segment: &Segment<F>,
        window: &mut SegmentWindow<'_, F>,
        is_first_segment: bool,
    ) -> Result<(), OpenError> {
        let read_error =
            |source| Failure::from_read_error("read the segment", &segment.path, source);
        let next = self.state.index.last + 1;
        let corrupt_checkpoint = || {
            let offset = SEGMENT_HEADER_BYTES.into();
            OpenError::corrupt(&segment.path, offset, Some(next), Corruption::Checkpoint)
        };

        let Some((header, checkpoint)) = read_checkpoint(window).map_err(read_error)? else {
            return Err(corrupt_checkpoint());
        };

        if is_first_segment {
            // The records before this checkpoint are in no segment any more. At the end,
            // `check_compaction_point` verifies that all of them were compacted.
            self.state.index.base = checkpoint.last;
            self.state.index.last = checkpoint.last.index;
            self.state.index.snapshot = checkpoint.snapshot;
            self.state.metadata = checkpoint.metadata;
            self.base = checkpoint.base;
        } else if header.watermark > self.state.end {
            // The previous segment is corrupt: the checkpoint's watermark shows that more of it was
            // durable than is valid now.
            let corruption = Corruption::Record {
                durable: header.watermark,
            };
            let file = self
                .state
                .segments
                .get(&self.state.end.segment)
                .map_or(&segment.path, |before| &before.path);
            return Err(OpenError::corrupt(
                file,
                self.state.end.offset.into(),
                Some(next),
                corruption,
            ));
        } else if header.watermark != self.state.end
            || header.previous_crc != self.state.last_crc
            || !record_ids_match(self.state.index.last_id(), checkpoint.last)
            || checkpoint.base != self.base
            || checkpoint.snapshot != self.state.index.snapshot
            || checkpoint.metadata != self.state.metadata
        {
            // The checkpoint repeats the state that results from the records before it. If the two
            // differ, records are missing or corrupt.
            return Err(corrupt_checkpoint());
        }

        // Use every checkpoint field that would take effect if this segment were the first one.
        self.state.boot = self.state.boot.max(checkpoint.boot);
        self.state.durable = self.state.durable.max(header.watermark);
        self.state.last_crc = header.crc;
        self.state.end = Position {
            segment: segment.header.number,
            offset: SEGMENT_HEADER_BYTES + header.disk_bytes() as u32,
        };
        Ok(())
    }

    /// Reads records until one is invalid or does not continue the chain. Returns its offset.
    fn follow_checksum_chain(
        &mut self,
        segment: &Segment<F>,
        window: &mut SegmentWindow<'_, F>,
    ) -> Result<u32, OpenError> {
        let read_error =
            |source| Failure::from_read_error("read the segment", &segment.path, source);
        let mut offset = self.state.end.offset;
        let mut chain = self.state.last_crc;

        // Start with an empty staged batch: the checkpoint may have changed the state, and an
        // incomplete batch at the end of the previous segment does not count.
        self.reset_staged_batch();

        while let Some(header) = window.record(offset).map_err(read_error)? {
            // The record is valid, but is left over from an earlier torn write.
            if header.previous_crc != chain {
                break;
            }

            self.stage_record(&header, offset, segment, window)?;
            chain = header.crc;
            self.staged_records += 1;
            offset += header.disk_bytes() as u32;

            // The watermark counts even in an incomplete batch, because it was true when it was
            // written.
            self.state.durable = self.state.durable.max(header.watermark);
            if header.ends_batch {
                let end = Position {
                    segment: segment.header.number,
                    offset,
                };
                self.complete_batch(end, chain);
            }
        }
        Ok(offset)
    }

    fn stage_record(
        &mut self,
        header: &RecordHeader,
        offset: u32,
        segment: &Segment<F>,
        window: &mut SegmentWindow<'_, F>,
    ) -> Result<(), OpenError> {
        let RecordHeader {
            record_type,
            kind,
            index,
            term,
            ..
        } = *header;

        let mut body = Vec::new();
        // The payloads of entries are verified, but not kept: a log can be larger than the memory.
        if matches!(record_type, RecordType::Metadata | RecordType::Snapshot) {
            let read_error =
                |source| Failure::from_read_error("read the segment", &segment.path, source);
            window
                .read_body(offset, header, &mut body)
                .map_err(read_error)?;
        }

        let content = RecordContent {
            record_type,
            kind,
            index,
            term,
            payload: &body,
        };

        let next = Some(self.staged.last() + 1);
        let out_of_order =
            || OpenError::corrupt(&segment.path, offset.into(), next, Corruption::Order);
        // The log never writes such a record, so it is corruption, even if the checksum is correct.
        self.staged
            .add_record(&self.state.index, &content, offset)
            .map_err(|_| out_of_order())?;

        match record_type {
            // A checkpoint is only valid as the first record of a segment.
            RecordType::Checkpoint => return Err(out_of_order()),
            // The boot number is equal if the boot record was the first after a rotation: the
            // checkpoint before it already contains the number.
            RecordType::Boot if index < self.state.boot => return Err(out_of_order()),
            RecordType::Boot => self.state.boot = index,
            RecordType::Metadata => self.staged_metadata = Some(body),
            RecordType::Compact => self.staged_base = Some(RecordId { index, term }),
            RecordType::Entry | RecordType::Truncate | RecordType::Snapshot => {}
        }
        Ok(())
    }

    fn complete_batch(&mut self, end: Position, chain: u32) {
        let fresh = StagedChanges::new(&LogIndex::default(), true);
        let staged = std::mem::replace(&mut self.staged, fresh);

        // Replacing the log also compacts everything before the snapshot.
        if staged.replaces_log() {
            self.base = staged.base();
        } else if let Some(base) = self.staged_base {
            self.base = base;
        }

        // Recovery counts offsets from the start of the segment, not of the batch.
        self.state.index.apply(staged, end.segment, 0);
        if let Some(metadata) = self.staged_metadata.take() {
            self.state.metadata = Some(metadata);
        }

        self.state.end = end;
        self.state.last_crc = chain;
        self.reset_staged_batch();
    }

    fn reset_staged_batch(&mut self) {
        self.staged = StagedChanges::new(&self.state.index, true);
        self.staged_metadata = None;
        self.staged_base = None;
        self.staged_records = 0;
    }

    /// Examines what follows the last complete batch of the log. The chain ended at `chain_end`.
    fn check_log_tail(
        &mut self,
        segment: &Segment<F>,
        window: &mut SegmentWindow<'_, F>,
        chain_end: u32,
    ) -> Result<(), OpenError> {
        let read_error =
            |source| Failure::from_read_error("read the segment", &segment.path, source);
        let end = self.state.end.offset;

        let tail = read_tail(window, end, chain_end, &segment.header).map_err(read_error)?;
        self.classify_tail(segment, chain_end, &tail)
    }

    /// Decides whether the log ends in corruption or in a torn write.
    fn classify_tail(
        &mut self,
        segment: &Segment<F>,
        chain_end: u32,
        tail: &TailSummary,
    ) -> Result<(), OpenError> {
        let end = self.state.end;
        let durable = self.state.durable.max(tail.watermark);
        // More was durable than is valid now, so this is corruption and not a torn write.
        if durable > end {
            let next = Some(self.state.index.last + 1);
            return Err(OpenError::corrupt(
                &segment.path,
                chain_end.into(),
                next,
                Corruption::Record { durable },
            ));
        }

        self.state.durable = durable;
        // A clean end is followed by zeros, or by old bytes that do not count.
        if tail.written_end > end.offset {
            self.state.trimmed = Some(TrimmedTail {
                file: segment.path.clone(),
                offset: end.offset.into(),
                bytes: (tail.written_end - end.offset).into(),
                // The staged records continue the chain, but the end of their batch is missing.
                records: tail.records + self.staged_records,
            });
        }
        Ok(())
    }
}

/// Reads the checkpoint at the start of a segment. `None` if it is invalid.
pub(crate) fn read_checkpoint<F: Files>(
    window: &mut SegmentWindow<'_, F>,
) -> std::io::Result<Option<(RecordHeader, Checkpoint)>> {
    let Some(header) = window.header(SEGMENT_HEADER_BYTES)? else {
        return Ok(None);
    };

    // A checkpoint is always a batch of its own.
    if header.record_type != RecordType::Checkpoint || !header.ends_batch {
        return Ok(None);
    }

    let mut body = Vec::new();
    if !window.read_body(SEGMENT_HEADER_BYTES, &header, &mut body)? {
        return Ok(None);
    }
    Ok(Checkpoint::decode(&body).map(|checkpoint| (header, checkpoint)))
}

/// Looks for valid records and other remains of an incomplete write from `chain_end` on. `end` is
/// the end of the last complete batch.
///
/// In a new segment, every nonzero byte after `end` belongs to an incomplete write. In a recycled
/// segment, this is true only for the area that the last complete write cleared. Further on are old
/// bytes. No old record is valid there, because every checksum depends on the segment's number and
/// epoch.
pub(crate) fn read_tail<F: Files>(
    window: &mut SegmentWindow<'_, F>,
    end: u32,
    chain_end: u32,
    header: &SegmentHeader,
) -> std::io::Result<TailSummary> {
    let size = header.size;
    let zeroed_end = zeroed_range_end(end, header);
    let mut tail = TailSummary {
        watermark: Position::default(),
        records: 0,
        written_end: chain_end,
    };

    let mut offset = chain_end;
    // Search up to the end of the segment, because valid records may follow corruption anywhere.
    while offset < size {
        let raw = window.non_record_bytes_at(offset)?;
        if raw.bytes == 0 {
            break;
        }
        if raw.nonzero_count == 0 {
            offset += raw.bytes;
            continue;
        }

        if offset < zeroed_end {
            tail.written_end = tail.written_end.max(offset + raw.nonzero_end);
        }

        match window.record(offset)? {
            Some(header) => {
                // The record's watermark can prove that the bytes before it were durable, and are
                // corrupt now.
                tail.watermark = tail.watermark.max(header.watermark);
                tail.records += 1;
                let end = offset + RECORD_HEADER_BYTES as u32 + header.payload_bytes;
                tail.written_end = tail.written_end.max(end);
                offset += header.disk_bytes() as u32;
            }
            None => offset += raw.bytes,
        }
    }
    Ok(tail)
}

/// The end of the range that was all zeros after the batch that ends at `end`, before the next
/// batch was written.
fn zeroed_range_end(end: u32, header: &SegmentHeader) -> u32 {
    if header.is_recycled {
        terminator_end(end, header.size)
    } else {
        header.size
    }
}
