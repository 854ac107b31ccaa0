//! Reads all valid records of a corrupt log, across the gaps between them.
//!
//! Anything may have been in a gap: entries, a truncation, metadata. So after a gap, the scan knows
//! the end of the log and its metadata only when a record states them again.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::End;
use crate::error::{Corruption, Failure, OpenError};
use crate::files::Files;
use crate::format::{
    Checkpoint, MARK_REPLACES_LOG, RecordContent, RecordHeader, RecordType, SEGMENT_HEADER_BYTES,
    SegmentHeader,
};
use crate::index::{LogIndex, StagedChanges};
use crate::position::{Position, RecordId};
use crate::recovery::{RecoveredLog, read_tail};
use crate::segment::{Segment, SegmentDir, SegmentWindow};
use crate::segment_cache::SegmentInfo;
use crate::snapshot::SnapshotId;
use crate::snapshot::format::decode_mark;
use crate::superblock::{Superblock, SuperblockContent, read_full};

/// The number of bytes before the watermark that are read to see whether corruption has zeroed
/// them. This is the alignment of records: it covers their padding, and no sector begins within it.
const WATERMARK_LOOKBACK_BYTES: u32 = 8;

/// The state of a salvage while it reads the valid records of a corrupt log in order.
pub(super) struct SalvageScan<F: Files> {
    /// The snapshot that the new log starts with.
    snapshot: Option<SnapshotId>,
    /// The content of the superblock, if a copy is left.
    superblock_content: Option<SuperblockContent>,
    /// Whether only one copy of the superblock is valid. That copy may be one write behind.
    has_one_superblock_copy: bool,
    /// The current run of entries, which were all in the log at the same time. The term before the
    /// first may be unknown.
    entries: LogIndex,
    /// The newest earlier value of `entries` that continues the snapshot.
    earlier_entries: Option<LogIndex>,
    metadata: Option<Vec<u8>>,
    /// Whether `entries` is known to end where the log did, because no gap has followed.
    is_last_entry_known: bool,
    /// Whether `metadata` is known to be the newest, because no gap has followed.
    is_metadata_current: bool,
    /// The checksum of the last record.
    last_crc: u32,
    /// The end of the last record, if it is also the end of a batch.
    batch_end: Option<Position>,
    /// The end of the last record.
    read_end: Position,
    /// The highest watermark in the records.
    durable: Position,
    boot: u64,
    segments: BTreeMap<u64, Arc<SegmentInfo>>,
    /// The last segment with records.
    last_segment: Option<Segment<F>>,
}

impl<F: Files> SalvageScan<F> {
    pub(super) fn new(snapshot: Option<SnapshotId>, superblock: Option<Superblock<F>>) -> Self {
        SalvageScan {
            snapshot,
            has_one_superblock_copy: superblock
                .as_ref()
                .is_some_and(|found| found.has_one_valid_copy),
            superblock_content: superblock.map(|found| found.content),
            entries: LogIndex::default(),
            earlier_entries: None,
            metadata: None,
            is_last_entry_known: false,
            is_metadata_current: false,
            last_crc: 0,
            batch_end: None,
            read_end: Position::default(),
            durable: Position::default(),
            boot: 0,
            segments: BTreeMap::new(),
            last_segment: None,
        }
    }

    /// Reads the segments that may be in use. `numbers` are those of all files, ascending.
    pub(super) fn scan_segments(
        &mut self,
        segment_dir: &SegmentDir<F>,
        numbers: &[u64],
    ) -> Result<(), OpenError> {
        let superblock = self.superblock_content.as_ref();
        let (first, last) = superblock.map_or((0, 0), |superblock| {
            (superblock.segment_first, superblock.segment_last)
        });
        for &number in numbers.iter().filter(|&&number| number >= first) {
            let Some(segment) = open_salvageable_segment(segment_dir, number)? else {
                continue;
            };

            let read_error =
                |source| Failure::from_read_error("read the segment", &segment.path, source);
            self.boot = self.boot.max(segment.header.epoch);
            // Skip an unlisted segment without batches. A crash may have interrupted its
            // activation, and then its checkpoint is outdated.
            if number > last && !has_batches(&segment).map_err(read_error)? {
                continue;
            }

            let mut window = segment.window();
            let mut offset = SEGMENT_HEADER_BYTES;
            while let Some((at, header)) = next_record(&mut window, offset).map_err(read_error)? {
                self.scan_record(&segment, &mut window, at, &header)?;
                offset = at + header.disk_bytes() as u32;
            }

            self.segments.insert(number, SegmentInfo::of(&segment));
            self.last_segment = Some(segment);
        }
        Ok(())
    }

    fn scan_record(
        &mut self,
        segment: &Segment<F>,
        window: &mut SegmentWindow<'_, F>,
        offset: u32,
        header: &RecordHeader,
    ) -> Result<(), OpenError> {
        // Watermarks never fall, so this record is left over from an incomplete write. Only the
        // first checkpoint after an earlier repair has none.
        if header.watermark < self.durable && header.record_type != RecordType::Checkpoint {
            return Ok(());
        }

        if header.previous_crc != self.last_crc {
            self.record_gap();
        }

        let mut body = Vec::new();
        if header.record_type != RecordType::Entry {
            let read_error =
                |source| Failure::from_read_error("read the segment", &segment.path, source);
            // The record was valid a moment ago. If it is invalid now, the disk is unreliable here,
            // and the record counts as lost.
            if !window
                .read_body(offset, header, &mut body)
                .map_err(read_error)?
            {
                self.record_gap();
                return Ok(());
            }
        }

        let number = segment.header.number;
        let at = |offset| Position {
            segment: number,
            offset,
        };
        let marked = self.apply_record(header, body, at(offset));

        // Reject the snapshot file as foreign if the log has recorded another snapshot for its
        // index. Nothing else shows that it comes from another log.
        if let (Some(marked), Some(file)) = (marked, self.snapshot)
            && marked.index == file.index
            && marked != file
        {
            let corruption = Corruption::SnapshotForeign;
            return Err(OpenError::corrupt(
                &segment.path,
                offset.into(),
                None,
                corruption,
            ));
        }

        self.last_crc = header.crc;
        self.durable = self.durable.max(header.watermark);
        self.read_end = at(offset + header.disk_bytes() as u32);
        self.batch_end = header.ends_batch.then_some(self.read_end);
        Ok(())
    }

    fn record_gap(&mut self) {
        self.is_last_entry_known = false;
        self.is_metadata_current = false;
        // Treat the gap like a truncation, so that the next entry gets a seek point and readers
        // skip the gap.
        self.entries.after_truncation = true;
    }

    /// Applies a record. Returns the snapshot that it marks.
    fn apply_record(
        &mut self,
        header: &RecordHeader,
        body: Vec<u8>,
        at: Position,
    ) -> Option<SnapshotId> {
        let RecordHeader { index, term, .. } = *header;
        let content = RecordContent {
            kind: header.kind,
            ..RecordContent::without_payload(header.record_type, index, term)
        };

        match header.record_type {
            RecordType::Entry => {
                if !self.is_last_entry_known {
                    // If the entries before the gap contain the one that this entry follows, they
                    // still lead to it, even after a truncation.
                    self.continue_entries_after(RecordId {
                        index: index.saturating_sub(1),
                        term: header.term_before.unwrap_or(term),
                    });
                }
                self.update_entries(&content, at);
            }
            RecordType::Truncate if self.is_last_entry_known => self.update_entries(&content, at),
            RecordType::Metadata => {
                self.metadata = Some(body);
                self.is_metadata_current = true;
            }
            RecordType::Boot => self.boot = self.boot.max(index),
            RecordType::Snapshot => {
                if header.kind == MARK_REPLACES_LOG {
                    self.continue_entries_after(RecordId { index, term });
                }
                return decode_mark(index, term, &body);
            }
            RecordType::Checkpoint => {
                let Some(checkpoint) = Checkpoint::decode(&body) else {
                    self.record_gap();
                    return None;
                };
                self.continue_entries_after(checkpoint.last);
                self.metadata = checkpoint.metadata;
                self.is_metadata_current = true;
                self.boot = self.boot.max(checkpoint.boot);
                return checkpoint.snapshot;
            }
            // Ignore these records, because the snapshot decides where the repaired log starts.
            RecordType::Compact | RecordType::Truncate => {}
        }
        None
    }

    /// Truncates `entries` after `last`. If they do not contain `last`, starts a new run after it.
    fn continue_entries_after(&mut self, last: RecordId) {
        self.is_last_entry_known = true;
        if self.entries.term(last.index) == Some(last.term) {
            let truncation =
                RecordContent::without_payload(RecordType::Truncate, last.index + 1, 0);
            return self.update_entries(&truncation, Position::default());
        }

        let entries = LogIndex {
            base: last,
            last: last.index,
            ..LogIndex::default()
        };
        let earlier = std::mem::replace(&mut self.entries, entries);
        if self.continues_snapshot(&earlier) {
            self.earlier_entries = Some(earlier);
        }
    }

    /// Applies an entry or a truncation to `entries`.
    fn update_entries(&mut self, content: &RecordContent<'_>, at: Position) {
        let mut staged = StagedChanges::new(&self.entries, true);
        match staged.add_record(&self.entries, content, at.offset) {
            Ok(()) => self.entries.apply(staged, at.segment, 0),
            // Treat a record that cannot follow the entries as a gap, because the log never writes
            // one.
            Err(_) => self.record_gap(),
        }
    }

    /// The last entry of the snapshot, after which the repaired log starts. Zeros without a
    /// snapshot.
    fn snapshot_last_id(&self) -> RecordId {
        self.snapshot.map_or_else(RecordId::default, |id| id.last())
    }

    fn continues_snapshot(&self, entries: &LogIndex) -> bool {
        let base = self.snapshot_last_id();
        entries.term(base.index) == Some(base.term)
    }

    /// The content of the superblock, unless the segments show that it is outdated.
    fn current_superblock(&self) -> Option<&SuperblockContent> {
        let superblock = self.superblock_content.as_ref()?;
        let allowed_lag = u64::from(self.has_one_superblock_copy);

        let last = self.segments.keys().next_back();
        let knows_segments = last.is_none_or(|&last| last <= superblock.segment_last + allowed_lag);
        let knows_boot = self.boot <= superblock.boot + allowed_lag;
        (knows_segments && knows_boot).then_some(superblock)
    }

    pub(super) fn fallback(&self) -> Option<Vec<u8>> {
        let fallback = &self.current_superblock()?.fallback;
        (!fallback.is_empty()).then(|| fallback.clone())
    }

    /// Determines how the log ended before the corruption.
    pub(super) fn log_end(
        &self,
        segment_dir: &SegmentDir<F>,
        numbers: &[u64],
    ) -> Result<End, OpenError> {
        match self.log_end_from_records(segment_dir, numbers)? {
            End::Unknown => self.log_end_from_superblock(),
            end => Ok(end),
        }
    }

    /// The end of the log according to the superblock, if nothing was written after its watermark.
    fn log_end_from_superblock(&self) -> Result<End, OpenError> {
        let Some(superblock) = self.current_superblock() else {
            return Ok(End::Unknown);
        };

        let watermark = superblock.watermark;
        if superblock.last_at_watermark.index == 0
            || watermark.segment != superblock.segment_last
            || self.read_end > watermark
        {
            return Ok(End::Unknown);
        }

        // Trust a clean close only if both superblock copies are valid: a lost copy may have been
        // written when the log was reopened.
        let is_closed = superblock.is_closed && !self.has_one_superblock_copy;
        if is_closed || self.is_unwritten_after(watermark)? {
            Ok(self.log_end_without_metadata(superblock.last_at_watermark))
        } else {
            Ok(End::Unknown)
        }
    }

    /// Whether no write began at `watermark`, as far as the last segment shows.
    fn is_unwritten_after(&self, watermark: Position) -> Result<bool, Failure> {
        let last_segment = self.last_segment.as_ref();
        let Some(segment) = last_segment.filter(|last| last.header.number == watermark.segment)
        else {
            return Ok(false);
        };

        // Zeros that begin before the watermark are corruption, and may have replaced later
        // batches.
        let from = watermark.offset.saturating_sub(WATERMARK_LOOKBACK_BYTES);
        let mut bytes_before = [0; WATERMARK_LOOKBACK_BYTES as usize];
        read_full(&segment.file, &mut bytes_before, from.into()).map_err(|source| {
            Failure::from_read_error("read the segment", &segment.path, source)
        })?;

        Ok(bytes_before.iter().any(|&byte| byte != 0)
            && has_no_write_after(segment, watermark.offset)?)
    }

    /// The end of a log whose last entry is known, but not its newest metadata.
    fn log_end_without_metadata(&self, last: RecordId) -> End {
        // The end is unknown if the log may have been repaired before and no metadata is left,
        // because only the metadata records which entries that repair has lost.
        let superblock = self.current_superblock();
        if self.metadata.is_some()
            || superblock.is_some_and(|superblock| superblock.corrupt_below == 0)
        {
            End::MetadataLost { last }
        } else {
            End::Unknown
        }
    }

    /// Decides whether the last record that was read is the last one that was written.
    fn log_end_from_records(
        &self,
        segment_dir: &SegmentDir<F>,
        numbers: &[u64],
    ) -> Result<End, OpenError> {
        let (Some(segment), Some(end)) = (&self.last_segment, self.batch_end) else {
            return Ok(End::Unknown);
        };

        let last = self.entries.last_id();
        let is_last_known = self.is_last_entry_known && (last.term > 0 || last.index == 0);
        let superblock_is_ahead = self.superblock_content.as_ref().is_some_and(|superblock| {
            superblock.watermark > end || superblock.segment_last > end.segment
        });

        // In a corrupt log, an apparent torn write at the end may just as well be more corruption.
        if !is_last_known
            || superblock_is_ahead
            || end.segment != segment.header.number
            || !has_no_write_after(segment, end.offset)?
        {
            return Ok(End::Unknown);
        }

        // Without the superblock, only the prepared next segment proves that no later one was in
        // use.
        if self.current_superblock().is_none() {
            let next = end.segment + 1;
            if numbers.last() != Some(&next) {
                return Ok(End::Unknown);
            }
            let Some(prepared) = open_salvageable_segment(segment_dir, next)? else {
                return Ok(End::Unknown);
            };
            if !has_no_write_after(&prepared, SEGMENT_HEADER_BYTES)? {
                return Ok(End::Unknown);
            }
        }

        if self.is_metadata_current {
            let metadata = self.metadata.clone();
            Ok(End::Known { last, metadata })
        } else {
            Ok(self.log_end_without_metadata(last))
        }
    }

    /// Converts the snapshot and the newest entries that continue it into the state of a recovered
    /// log.
    pub(super) fn into_recovered(mut self) -> RecoveredLog<F> {
        let base = self.snapshot_last_id();

        let order = |entries: &LogIndex| (entries.term(entries.last), entries.last);
        let newest = order(&self.entries);
        // Do not use an earlier run of entries that ends after the newest run. It was truncated
        // since, and must not make the log look complete.
        let is_lower = |earlier: &LogIndex| order(earlier) <= newest;

        let mut index = if self.continues_snapshot(&self.entries) {
            self.entries
        } else {
            self.earlier_entries
                .filter(is_lower)
                .unwrap_or_else(|| LogIndex {
                    last: base.index,
                    ..LogIndex::default()
                })
        };

        index.compact(base);
        index.snapshot = self.snapshot;

        let needed = index.seek_points.front().zip(index.seek_points.back());
        self.segments.retain(|number, _| {
            needed.is_some_and(|(first, last)| (first.segment..=last.segment).contains(number))
        });

        RecoveredLog {
            index,
            metadata: self.metadata,
            boot: self.boot.max(
                self.superblock_content
                    .map_or(0, |superblock| superblock.boot),
            ),
            segments: self.segments,
            ..RecoveredLog::empty()
        }
    }
}

/// Opens a segment. `None` if its header is corrupt and cannot be rebuilt.
pub(super) fn open_salvageable_segment<F: Files>(
    segment_dir: &SegmentDir<F>,
    number: u64,
) -> Result<Option<Segment<F>>, OpenError> {
    match segment_dir.open_file(number) {
        // Skip a file whose header has another number than its name, as happens while it is being
        // recycled.
        Ok(segment) => Ok((segment.header.number == number).then_some(segment)),
        // A foreign segment is an operator's mistake, not a disk fault. The superblock may be the
        // file that is wrong.
        Err(
            error @ OpenError::Corrupt {
                what: Corruption::SegmentForeign,
                ..
            },
        ) => Err(error),
        Err(OpenError::Corrupt { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Finds the first valid record from `offset` on, and returns it with its offset.
pub(crate) fn next_record<F: Files>(
    window: &mut SegmentWindow<'_, F>,
    mut offset: u32,
) -> io::Result<Option<(u32, RecordHeader)>> {
    loop {
        if let Some(header) = window.record(offset)? {
            return Ok(Some((offset, header)));
        }
        offset += match window.header(offset)? {
            // Skip the whole payload, because it may contain anything, even the bytes of a record.
            Some(header) => header.disk_bytes() as u32,
            None => match window.non_record_bytes_at(offset)?.bytes {
                0 => return Ok(None),
                bytes => bytes,
            },
        };
    }
}

/// Whether a segment has a valid record after its checkpoint.
fn has_batches<F: Files>(segment: &Segment<F>) -> io::Result<bool> {
    Ok(next_record(&mut segment.window(), SEGMENT_HEADER_BYTES + 8)?.is_some())
}

/// Whether the file shows that nothing was written from `offset` on.
fn has_no_write_after<F: Files>(segment: &Segment<F>, offset: u32) -> Result<bool, Failure> {
    let read_error = |source| Failure::from_read_error("read the segment", &segment.path, source);

    // If the file is too short, later batches may have been cut off.
    if !segment
        .has_complete_terminator(offset)
        .map_err(read_error)?
    {
        return Ok(false);
    }

    // A write would begin in the zeros after the last one. Other bytes after these zeros are only
    // corruption, so they count as little as the old bytes of a recycled file.
    let header = SegmentHeader {
        is_recycled: true,
        ..segment.header
    };
    let tail = read_tail(&mut segment.window(), offset, offset, &header).map_err(read_error)?;
    Ok(tail.written_end == offset)
}
