//! Reads all valid records of a corrupt log, across the gaps between them.
//!
//! Anything may have been in a gap: entries, a truncation, metadata. So after a gap, the scan knows
//! the end of the log and its metadata only when a record states them again.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use super::End;
use crate::error::{Damage, Failure, OpenError};
use crate::files::Files;
use crate::format::{
    Checkpoint, Content, HEADER_BYTES, MARK_REPLACES, RecordHeader, RecordType, SegmentHeader,
};
use crate::index::{Index, Staged};
use crate::open_files::SegmentInfo;
use crate::position::{Position, RecordId};
use crate::recovery::{Recovered, read_tail};
use crate::segment::{Segment, SegmentDir, Window};
use crate::snapshot::SnapshotId;
use crate::snapshot::format::decode_mark;
use crate::superblock::{Superblock, SuperblockFacts, read_full};

/// The number of bytes before the watermark that are read to see whether corruption has zeroed
/// them. This is the alignment of records: it covers their padding, and no sector begins within it.
const EDGE_BYTES: u32 = 8;

/// The state of a salvage while it reads the valid records of a corrupt log in order.
pub(super) struct Scan<F: Files> {
    /// The snapshot that the new log starts with.
    snapshot: Option<SnapshotId>,
    /// The content of the superblock, if a copy is left.
    facts: Option<SuperblockFacts>,
    /// Whether only one copy of the superblock is valid. That copy may be one write behind.
    one_copy: bool,
    /// The current run of entries, which were all in the log at the same time. The term before the
    /// first may be unknown.
    entries: Index,
    /// The newest earlier value of `entries` that continues the snapshot.
    earlier_entries: Option<Index>,
    metadata: Option<Vec<u8>>,
    /// Whether `entries` is known to end where the log did, because no gap has followed.
    knows_last: bool,
    /// Whether `metadata` is known to be the newest, because no gap has followed.
    knows_metadata: bool,
    /// The checksum of the last record.
    chain: u32,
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

impl<F: Files> Scan<F> {
    pub(super) fn new(snapshot: Option<SnapshotId>, superblock: Option<Superblock<F>>) -> Self {
        Scan {
            snapshot,
            one_copy: superblock.as_ref().is_some_and(|found| found.one_copy),
            facts: superblock.map(|found| found.facts),
            entries: Index::default(),
            earlier_entries: None,
            metadata: None,
            knows_last: false,
            knows_metadata: false,
            chain: 0,
            batch_end: None,
            read_end: Position::default(),
            durable: Position::default(),
            boot: 0,
            segments: BTreeMap::new(),
            last_segment: None,
        }
    }

    /// Reads the segments that may be in use. `numbers` are those of all files, ascending.
    pub(super) fn segments(
        &mut self,
        segment_dir: &SegmentDir<F>,
        numbers: &[u64],
    ) -> Result<(), OpenError> {
        let facts = self.facts.as_ref();
        let (first, last) = facts.map_or((0, 0), |facts| (facts.segment_first, facts.segment_last));
        for &number in numbers.iter().filter(|&&number| number >= first) {
            let Some(segment) = open(segment_dir, number)? else {
                continue;
            };

            let failed = |source| Failure::of_read("read the segment", &segment.path, source);
            self.boot = self.boot.max(segment.header.epoch);
            // A crash may have interrupted the segment's activation. Then its checkpoint is
            // outdated.
            if number > last && !has_batches(&segment).map_err(failed)? {
                continue;
            }

            let mut window = segment.window();
            let mut offset = HEADER_BYTES;
            while let Some((at, header)) = next_record(&mut window, offset).map_err(failed)? {
                self.record(&segment, &mut window, at, &header)?;
                offset = at + header.span() as u32;
            }

            self.segments.insert(number, SegmentInfo::of(&segment));
            self.last_segment = Some(segment);
        }
        Ok(())
    }

    fn record(
        &mut self,
        segment: &Segment<F>,
        window: &mut Window<'_, F>,
        offset: u32,
        header: &RecordHeader,
    ) -> Result<(), OpenError> {
        // Watermarks never fall, so this record is left over from an incomplete write. Only the
        // first checkpoint after an earlier repair has none.
        if header.watermark < self.durable && header.record_type != RecordType::Checkpoint {
            return Ok(());
        }

        if header.chain != self.chain {
            self.note_gap();
        }

        let mut body = Vec::new();
        if header.record_type != RecordType::Entry {
            let failed = |source| Failure::of_read("read the segment", &segment.path, source);
            // The record was valid a moment ago. If it is invalid now, the disk is unreliable here,
            // and the record counts as lost.
            if !window
                .read_body(offset, header, &mut body)
                .map_err(failed)?
            {
                self.note_gap();
                return Ok(());
            }
        }

        let number = segment.header.number;
        let at = |offset| Position {
            segment: number,
            offset,
        };
        let marked = self.apply(header, body, at(offset));

        // Only a different mark shows that the snapshot file comes from another log.
        if let (Some(marked), Some(file)) = (marked, self.snapshot)
            && marked.index == file.index
            && marked != file
        {
            let damage = Damage::SnapshotForeign;
            return Err(OpenError::corrupt(
                &segment.path,
                offset.into(),
                None,
                damage,
            ));
        }

        self.chain = header.crc;
        self.durable = self.durable.max(header.watermark);
        self.read_end = at(offset + header.span() as u32);
        self.batch_end = header.end.then_some(self.read_end);
        Ok(())
    }

    fn note_gap(&mut self) {
        self.knows_last = false;
        self.knows_metadata = false;
        // A reader has to skip the gap, like truncated entries.
        self.entries.after_truncation = true;
    }

    /// Applies a record. Returns the snapshot that it marks.
    fn apply(&mut self, header: &RecordHeader, body: Vec<u8>, at: Position) -> Option<SnapshotId> {
        let RecordHeader { index, term, .. } = *header;
        let content = Content {
            kind: header.kind,
            ..Content::plain(header.record_type, index, term)
        };

        match header.record_type {
            RecordType::Entry => {
                if !self.knows_last {
                    // If the entries before the gap contain the one that this entry follows, they
                    // still lead to it, even after a truncation.
                    self.continue_after(RecordId {
                        index: index.saturating_sub(1),
                        term: header.term_before.unwrap_or(term),
                    });
                }
                self.change(&content, at);
            }
            RecordType::Truncate if self.knows_last => self.change(&content, at),
            RecordType::Metadata => {
                self.metadata = Some(body);
                self.knows_metadata = true;
            }
            RecordType::Boot => self.boot = self.boot.max(index),
            RecordType::Snapshot => {
                if header.kind == MARK_REPLACES {
                    self.continue_after(RecordId { index, term });
                }
                return decode_mark(index, term, &body);
            }
            RecordType::Checkpoint => {
                let Some(checkpoint) = Checkpoint::decode(&body) else {
                    self.note_gap();
                    return None;
                };
                self.continue_after(checkpoint.last);
                self.metadata = checkpoint.metadata;
                self.knows_metadata = true;
                self.boot = self.boot.max(checkpoint.boot);
                return checkpoint.snapshot;
            }
            // The snapshot decides where the new log starts.
            RecordType::Compact | RecordType::Truncate => {}
        }
        None
    }

    /// Truncates `entries` after `last`. If they do not contain `last`, starts a new run after it.
    fn continue_after(&mut self, last: RecordId) {
        self.knows_last = true;
        if self.entries.term(last.index) == Some(last.term) {
            let truncation = Content::plain(RecordType::Truncate, last.index + 1, 0);
            return self.change(&truncation, Position::default());
        }

        let entries = Index {
            base: last,
            last: last.index,
            ..Index::default()
        };
        let earlier = std::mem::replace(&mut self.entries, entries);
        if self.continues_snapshot(&earlier) {
            self.earlier_entries = Some(earlier);
        }
    }

    /// Applies an entry or a truncation to `entries`.
    fn change(&mut self, content: &Content<'_>, at: Position) {
        let mut staged = Staged::new(&self.entries, true);
        match staged.record(&self.entries, content, at.offset) {
            Ok(()) => self.entries.apply(staged, at.segment, 0),
            // The log never writes such a record.
            Err(_) => self.note_gap(),
        }
    }

    /// The last entry of the snapshot, after which the repaired log starts. Zeros without a
    /// snapshot.
    fn base(&self) -> RecordId {
        self.snapshot.map_or_else(RecordId::default, |id| id.last())
    }

    fn continues_snapshot(&self, entries: &Index) -> bool {
        let base = self.base();
        entries.term(base.index) == Some(base.term)
    }

    /// The content of the superblock, unless the segments show that it is outdated.
    fn current_facts(&self) -> Option<&SuperblockFacts> {
        let facts = self.facts.as_ref()?;
        let behind = u64::from(self.one_copy);

        let last = self.segments.keys().next_back();
        let knows_segments = last.is_none_or(|&last| last <= facts.segment_last + behind);
        let knows_boot = self.boot <= facts.boot + behind;
        (knows_segments && knows_boot).then_some(facts)
    }

    pub(super) fn fallback(&self) -> Option<Vec<u8>> {
        let fallback = &self.current_facts()?.fallback;
        (!fallback.is_empty()).then(|| fallback.clone())
    }

    /// Determines how the log ended before the corruption.
    pub(super) fn end(
        &self,
        segment_dir: &SegmentDir<F>,
        numbers: &[u64],
    ) -> Result<End, OpenError> {
        match self.end_in_records(segment_dir, numbers)? {
            End::Unknown => self.end_in_superblock(),
            end => Ok(end),
        }
    }

    /// The end of the log according to the superblock, if nothing was written after its watermark.
    fn end_in_superblock(&self) -> Result<End, OpenError> {
        let Some(facts) = self.current_facts() else {
            return Ok(End::Unknown);
        };

        let watermark = facts.watermark;
        if facts.last_at_watermark.index == 0
            || watermark.segment != facts.segment_last
            || self.read_end > watermark
        {
            return Ok(End::Unknown);
        }

        // The lost copy of the superblock may have been written when the log was reopened.
        let is_closed = facts.is_closed && !self.one_copy;
        if is_closed || self.is_blank_after(watermark)? {
            Ok(self.end_without_metadata(facts.last_at_watermark))
        } else {
            Ok(End::Unknown)
        }
    }

    /// Whether no write began at `watermark`, as far as the last segment shows.
    fn is_blank_after(&self, watermark: Position) -> Result<bool, Failure> {
        let last_segment = self.last_segment.as_ref();
        let Some(segment) = last_segment.filter(|last| last.header.number == watermark.segment)
        else {
            return Ok(false);
        };

        // Zeros that begin before the watermark are corruption, and may have replaced later
        // batches.
        let from = watermark.offset.saturating_sub(EDGE_BYTES);
        let mut edge = [0; EDGE_BYTES as usize];
        read_full(&segment.file, &mut edge, from.into())
            .map_err(|source| Failure::of_read("read the segment", &segment.path, source))?;

        Ok(edge.iter().any(|&byte| byte != 0) && ends_at(segment, watermark.offset)?)
    }

    /// The end of a log whose last entry is known, but not its newest metadata.
    fn end_without_metadata(&self, last: RecordId) -> End {
        // Only the metadata records which entries an earlier repair has lost.
        let facts = self.current_facts();
        if self.metadata.is_some() || facts.is_some_and(|facts| facts.damaged_below == 0) {
            End::MetadataLost { last }
        } else {
            End::Unknown
        }
    }

    /// Decides whether the last record that was read is the last one that was written.
    fn end_in_records(
        &self,
        segment_dir: &SegmentDir<F>,
        numbers: &[u64],
    ) -> Result<End, OpenError> {
        let (Some(segment), Some(end)) = (&self.last_segment, self.batch_end) else {
            return Ok(End::Unknown);
        };

        let last = self.entries.last_id();
        let is_stated = self.knows_last && (last.term > 0 || last.index == 0);
        let was_further = self
            .facts
            .as_ref()
            .is_some_and(|facts| facts.watermark > end || facts.segment_last > end.segment);

        // In a corrupt log, an apparent torn write at the end may just as well be more corruption.
        if !is_stated
            || was_further
            || end.segment != segment.header.number
            || !ends_at(segment, end.offset)?
        {
            return Ok(End::Unknown);
        }

        // Without the superblock, only the prepared next segment proves that no later one was in
        // use.
        if self.current_facts().is_none() {
            let next = end.segment + 1;
            if numbers.last() != Some(&next) {
                return Ok(End::Unknown);
            }
            let Some(prepared) = open(segment_dir, next)? else {
                return Ok(End::Unknown);
            };
            if !ends_at(&prepared, HEADER_BYTES)? {
                return Ok(End::Unknown);
            }
        }

        if self.knows_metadata {
            let metadata = self.metadata.clone();
            Ok(End::Known { last, metadata })
        } else {
            Ok(self.end_without_metadata(last))
        }
    }

    /// Converts the snapshot and the newest entries that continue it into the state of a recovered
    /// log.
    pub(super) fn into_recovered(mut self) -> Recovered<F> {
        let base = self.base();

        let order = |entries: &Index| (entries.term(entries.last), entries.last);
        let newest = order(&self.entries);
        // Entries that were truncated since must not make the log look complete.
        let is_lower = |earlier: &Index| order(earlier) <= newest;

        let mut index = if self.continues_snapshot(&self.entries) {
            self.entries
        } else {
            self.earlier_entries
                .filter(is_lower)
                .unwrap_or_else(|| Index {
                    last: base.index,
                    ..Index::default()
                })
        };

        index.compact(base);
        index.snapshot = self.snapshot;

        let needed = index.points.front().zip(index.points.back());
        self.segments.retain(|number, _| {
            needed.is_some_and(|(first, last)| (first.segment..=last.segment).contains(number))
        });

        Recovered {
            index,
            metadata: self.metadata,
            boot: self.boot.max(self.facts.map_or(0, |facts| facts.boot)),
            segments: self.segments,
            ..Recovered::empty()
        }
    }
}

/// Opens a segment. `None` if its header is corrupt and cannot be rebuilt.
pub(super) fn open<F: Files>(
    segment_dir: &SegmentDir<F>,
    number: u64,
) -> Result<Option<Segment<F>>, OpenError> {
    match segment_dir.open_file(number) {
        // A file that is being recycled still has its old number.
        Ok(segment) => Ok((segment.header.number == number).then_some(segment)),
        // A foreign segment is an operator's mistake, not a disk fault. The superblock may be the
        // file that is wrong.
        Err(
            error @ OpenError::Corrupt {
                what: Damage::SegmentForeign,
                ..
            },
        ) => Err(error),
        Err(OpenError::Corrupt { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Finds the first valid record from `offset` on, and returns it with its offset.
pub(crate) fn next_record<F: Files>(
    window: &mut Window<'_, F>,
    mut offset: u32,
) -> io::Result<Option<(u32, RecordHeader)>> {
    loop {
        if let Some(header) = window.record(offset)? {
            return Ok(Some((offset, header)));
        }
        offset += match window.header(offset)? {
            // Skip the whole payload, because it may contain anything, even the bytes of a record.
            Some(header) => header.span() as u32,
            None => match window.raw_at(offset)?.bytes {
                0 => return Ok(None),
                bytes => bytes,
            },
        };
    }
}

/// Whether a segment has a valid record after its checkpoint.
fn has_batches<F: Files>(segment: &Segment<F>) -> io::Result<bool> {
    Ok(next_record(&mut segment.window(), HEADER_BYTES + 8)?.is_some())
}

/// Whether the file shows that nothing was written from `offset` on.
fn ends_at<F: Files>(segment: &Segment<F>, offset: u32) -> Result<bool, Failure> {
    let failed = |source| Failure::of_read("read the segment", &segment.path, source);

    // If the file is too short, later batches may have been cut off.
    if !segment.reaches_terminator(offset).map_err(failed)? {
        return Ok(false);
    }

    // A write would begin in the zeros after the last one. Other bytes after these zeros are only
    // corruption, so they count as little as the old bytes of a recycled file.
    let header = SegmentHeader {
        recycled: true,
        ..segment.header
    };
    let tail = read_tail(&mut segment.window(), offset, offset, &header).map_err(failed)?;
    Ok(tail.written_end == offset)
}
