//! The in-memory index of the log, with a bounded size: the terms of all entries, and where to
//! start reading them.
//!
//! A batch is first staged, and applied after it is durable. So the memory is never ahead of the
//! disk. Recovery uses the same code, and applies a batch when it has found its last record.

use std::collections::VecDeque;

use crate::error::InvalidBatch;
use crate::format::{
    INDEX_AND_COUNTER_MAX, MARK_KEEPS_LOG, MARK_REPLACES_LOG, RecordContent, RecordType,
};
use crate::position::RecordId;
use crate::snapshot::SnapshotId;
use crate::snapshot::format::decode_mark;

/// The distance between seek points within a segment, in bytes. A read may have to skip this much
/// before its first entry.
pub(crate) const SEEK_POINT_INTERVAL_BYTES: u32 = 16 * 1024;

/// The number of seek points that memory is reserved for. They take 1.5 MiB, and cover 1 GiB of
/// log. When they are used up, every second one is removed where possible.
const SEEK_POINTS_MAX: usize = 64 * 1024;

/// A seek point: a position on the disk at which a read can start. The entries from `index` up to
/// the next point follow each other on the disk, possibly with other records between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SeekPoint {
    pub(crate) index: u64,
    pub(crate) segment: u64,
    pub(crate) offset: u32,
    /// Whether this point's entries directly follow those of the previous point, so that both
    /// points can be merged.
    pub(crate) is_mergeable: bool,
}

/// The in-memory index of a log: its bounds, its terms, and sparse seek points.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogIndex {
    /// The last compacted entry, which precedes the first one. During recovery, term 0 means
    /// unknown.
    pub(crate) base: RecordId,
    pub(crate) last: u64,
    /// The newest marked snapshot. Its entry is never before `base` or after `last`.
    pub(crate) snapshot: Option<SnapshotId>,
    /// Index and term of the first entry of each term.
    pub(crate) term_starts: VecDeque<(u64, u64)>,
    pub(crate) seek_points: VecDeque<SeekPoint>,
    /// Index and kind of all entries whose kind is not 0. Only recovery fills this list.
    pub(crate) kinds: Vec<(u64, u8)>,
    /// Whether the last change was a truncation. The next entry then does not follow the last one
    /// on the disk, and needs a new point.
    pub(crate) after_truncation: bool,
}

impl LogIndex {
    pub(crate) fn first_index(&self) -> u64 {
        self.base.index + 1
    }

    /// The term of an entry, or of the one before the first.
    pub(crate) fn term(&self, index: u64) -> Option<u64> {
        // The base entry is compacted, but its term stays known.
        if index == self.base.index {
            return Some(self.base.term);
        }
        if index < self.base.index || index > self.last {
            return None;
        }

        let next = self
            .term_starts
            .partition_point(|&(first, _)| first <= index);
        let &(_, term) = self.term_starts.get(next.checked_sub(1)?)?;
        Some(term)
    }

    /// The last entry. Its term is 0 if the log is empty, or if the term is unknown.
    pub(crate) fn last_id(&self) -> RecordId {
        RecordId {
            index: self.last,
            term: self.term(self.last).unwrap_or(0),
        }
    }

    /// The position in `seek_points` of the seek point that covers the entry `index`.
    pub(crate) fn seek_point_position(&self, index: u64) -> Option<usize> {
        self.seek_points
            .partition_point(|point| point.index <= index)
            .checked_sub(1)
    }

    /// Applies a durable batch that begins at `start` in `segment`.
    pub(crate) fn apply(&mut self, staged: StagedChanges, segment: u64, start: u32) {
        // First remove the entries that the batch truncated, because its new entries reuse the
        // indexes.
        if staged.last_kept_index < self.last {
            let last_kept = staged.last_kept_index;
            self.term_starts.truncate(
                self.term_starts
                    .partition_point(|&(first, _)| first <= last_kept),
            );
            self.seek_points.truncate(
                self.seek_points
                    .partition_point(|point| point.index <= last_kept),
            );
            self.kinds
                .truncate(self.kinds.partition_point(|&(index, _)| index <= last_kept));
        }

        if staged.replaces_log() || staged.base.index != self.base.index || self.base.term == 0 {
            self.base = staged.base;
        }
        self.last = staged.last;
        self.snapshot = staged.snapshot;
        self.after_truncation = staged.after_truncation;
        self.term_starts.extend(staged.term_starts);
        self.kinds.extend(staged.kinds);

        for (nth, mut point) in staged.seek_points.into_iter().enumerate() {
            point.segment = segment;
            point.offset += start;
            let previous = self
                .seek_points
                .back()
                .filter(|last| last.segment == segment);
            // Decide whether to keep the seek point that each batch stages for its first entry.
            if nth == 0
                && staged.is_contiguous
                && let Some(previous) = previous
            {
                // Drop the point if the previous one is near, so that small batches share a seek
                // point.
                if point.offset - previous.offset < SEEK_POINT_INTERVAL_BYTES {
                    continue;
                }
                point.is_mergeable = true;
            }

            self.ensure_seek_point_capacity();
            self.seek_points.push_back(point);
        }

        if let Some(base) = staged.compact {
            self.compact(base);
        }
    }

    /// Removes every second mergeable seek point if all reserved memory is used. Only a log with
    /// very many segments or truncations needs more memory.
    fn ensure_seek_point_capacity(&mut self) {
        // Reserve everything at once, so that memory does not depend on the length of the log.
        if self.seek_points.capacity() == 0 {
            self.seek_points.reserve_exact(SEEK_POINTS_MAX);
        }

        if self.seek_points.len() == self.seek_points.capacity() {
            let mut kept = false;
            // A point is removed only if the one before it stays. A read can start there instead.
            self.seek_points.retain(|point| {
                kept = !(point.is_mergeable && kept);
                kept
            });
        }
    }

    pub(crate) fn compact(&mut self, base: RecordId) {
        // Ignore a compaction before the base. Recovery also reads old compaction records, of
        // entries whose segments are released.
        if base.index < self.base.index {
            return;
        }

        self.base = base;

        let term = self
            .term_starts
            .iter()
            .take_while(|&&(first, _)| first <= base.index + 1)
            .last()
            .map(|&(_, term)| term);
        self.term_starts
            .retain(|&(first, _)| first > base.index + 1);
        // Add a term start for the new first entry, because its term may have started at a
        // compacted entry.
        if let Some(term) = term
            && base.index < self.last
        {
            self.term_starts.push_front((base.index + 1, term));
        }

        self.kinds.retain(|&(index, _)| index > base.index);
        if base.index >= self.last {
            self.seek_points.clear();
        }
        // The point that covers the first entry stays, even if it begins earlier.
        while self
            .seek_points
            .get(1)
            .is_some_and(|next| next.index <= base.index + 1)
        {
            self.seek_points.pop_front();
        }
    }
}

/// The changes of one batch to the index. They are applied once the batch is durable.
#[derive(Clone, Debug)]
pub(crate) struct StagedChanges {
    base: RecordId,
    last: u64,
    last_term: u64,
    /// The last existing entry that the batch keeps. Later entries are removed.
    last_kept_index: u64,
    /// Whether the first new entry directly follows the last entry of the index on the disk.
    is_contiguous: bool,
    term_starts: Vec<(u64, u64)>,
    seek_points: Vec<SeekPoint>,
    kinds: Vec<(u64, u8)>,
    /// Whether the last change was a truncation, so that the next entry needs a new seek point.
    after_truncation: bool,
    snapshot: Option<SnapshotId>,
    /// The offsets of the snapshot marks that replace the log.
    replacing_mark_offsets: Vec<u32>,
    /// The offsets of the entries that begin a term, each with the term of the entry before it.
    terms_before: Vec<(u32, u64)>,
    compact: Option<RecordId>,
    /// Whether recovery stages the batch. Recovery reads records that a later record compacts, so
    /// it accepts truncations before `base`.
    in_recovery: bool,
}

impl StagedChanges {
    pub(crate) fn new(index: &LogIndex, in_recovery: bool) -> StagedChanges {
        StagedChanges {
            base: index.base,
            last: index.last,
            last_term: index.last_id().term,
            last_kept_index: index.last,
            is_contiguous: !index.after_truncation,
            term_starts: Vec::new(),
            seek_points: Vec::new(),
            kinds: Vec::new(),
            after_truncation: index.after_truncation,
            snapshot: index.snapshot,
            replacing_mark_offsets: Vec::new(),
            terms_before: Vec::new(),
            compact: None,
            in_recovery,
        }
    }

    /// Checks and adds one record. `offset` is relative to the `start` of [`LogIndex::apply`].
    pub(crate) fn add_record(
        &mut self,
        index: &LogIndex,
        content: &RecordContent<'_>,
        offset: u32,
    ) -> Result<(), InvalidBatch> {
        match content.record_type {
            RecordType::Entry => self.append(content, offset),
            RecordType::Truncate => self.truncate(index, content.index),
            RecordType::Compact => self.compact(RecordId {
                index: content.index,
                term: content.term,
            }),
            RecordType::Snapshot => self.mark_snapshot(index, content, offset),
            RecordType::Metadata | RecordType::Checkpoint | RecordType::Boot => Ok(()),
        }?;

        // Recovery would reject a higher number as invalid, and lose the record.
        if content.index > INDEX_AND_COUNTER_MAX {
            return Err(InvalidBatch::IndexTooHigh {
                index: content.index,
                max: INDEX_AND_COUNTER_MAX,
            });
        }
        Ok(())
    }

    /// The last index after this batch.
    pub(crate) fn last(&self) -> u64 {
        self.last
    }

    /// The last compacted entry, which precedes the first one.
    pub(crate) fn base(&self) -> RecordId {
        self.base
    }

    /// Whether a snapshot replaces the log.
    pub(crate) fn replaces_log(&self) -> bool {
        !self.replacing_mark_offsets.is_empty()
    }

    /// Whether the snapshot mark at this offset replaces everything before it.
    fn replaces_log_at(&self, offset: u32) -> bool {
        self.replacing_mark_offsets.contains(&offset)
    }

    /// Returns the record as it is written at `offset`: the kind of a snapshot mark says whether it
    /// replaces the log.
    pub(crate) fn with_resolved_mark_kind<'a>(
        &self,
        content: &RecordContent<'a>,
        offset: usize,
    ) -> RecordContent<'a> {
        let mut content = *content;
        // Store whether the snapshot really replaces the log. The caller only allows that, and
        // `mark_snapshot` has decided whether it is necessary.
        if content.record_type == RecordType::Snapshot {
            content.kind = if self.replaces_log_at(offset as u32) {
                MARK_REPLACES_LOG
            } else {
                MARK_KEEPS_LOG
            };
        }
        content
    }

    /// The previous entry's term, if the record at `offset` is the first entry of a term.
    pub(crate) fn term_before(&self, offset: usize) -> Option<u64> {
        let found = self
            .terms_before
            .binary_search_by_key(&offset, |&(at, _)| at as usize);
        self.terms_before.get(found.ok()?).map(|&(_, term)| term)
    }

    fn append(&mut self, content: &RecordContent<'_>, offset: u32) -> Result<(), InvalidBatch> {
        let RecordContent {
            index, term, kind, ..
        } = *content;
        if Some(index) != self.last.checked_add(1) {
            return Err(InvalidBatch::Gap {
                last: self.last,
                found: index,
            });
        }
        if term == 0 {
            return Err(InvalidBatch::TermZero { index });
        }
        if term < self.last_term {
            return Err(InvalidBatch::Term {
                index,
                last: self.last_term,
                found: term,
            });
        }

        // The first entry of the log always gets a term start, because the real start of its term
        // may be compacted.
        if term != self.last_term || self.last == self.base.index {
            self.term_starts.push((index, term));
        }
        if term != self.last_term {
            self.terms_before.push((offset, self.last_term));
        }

        let is_far_from_last_point = self
            .seek_points
            .last()
            .is_none_or(|point| offset - point.offset >= SEEK_POINT_INTERVAL_BYTES);
        // After a truncation, removed entries are between the last entry and this one on the disk.
        if is_far_from_last_point || self.after_truncation {
            self.seek_points.push(SeekPoint {
                index,
                segment: 0,
                offset,
                // For the first point of a batch, `apply` decides, because it knows the previous
                // point.
                is_mergeable: !self.after_truncation && !self.seek_points.is_empty(),
            });
            self.after_truncation = false;
        }

        if kind != 0 && self.in_recovery {
            self.kinds.push((index, kind));
        }

        self.last = index;
        self.last_term = term;
        Ok(())
    }

    fn truncate(&mut self, index: &LogIndex, from: u64) -> Result<(), InvalidBatch> {
        let lowest = if self.in_recovery { 0 } else { self.base.index };
        // Forbid truncating the records that the snapshot covers, or the log would contradict it.
        let lowest = lowest.max(self.snapshot.map_or(0, |id| id.index)) + 1;
        let highest = self.last.saturating_add(1);
        if !(lowest..=highest).contains(&from) {
            return Err(InvalidBatch::TruncateRange {
                index: from,
                first: lowest,
                last: highest,
            });
        }

        if from == highest {
            return Ok(());
        }

        let last_kept = from - 1;
        // Only in recovery: the last remaining entry was in a segment that is released now, so its
        // term is unknown.
        if last_kept < self.base.index {
            self.base = RecordId {
                index: last_kept,
                term: 0,
            };
        }

        self.term_starts.retain(|&(first, _)| first <= last_kept);
        self.seek_points.retain(|point| point.index <= last_kept);
        self.kinds.retain(|&(index, _)| index <= last_kept);
        self.last_kept_index = self.last_kept_index.min(last_kept);

        // The next point will be the first of this batch. On the disk, it does not follow the
        // entries that are durable now.
        if self.seek_points.is_empty() {
            self.is_contiguous = false;
        }

        self.last = last_kept;
        self.last_term = match self.term_starts.last() {
            Some(&(_, term)) => term,
            None if last_kept == self.base.index => self.base.term,
            // The batch started no term, so its entries have the last term of the index.
            None => index.term(last_kept.min(self.last_kept_index)).unwrap_or(0),
        };
        self.after_truncation = true;
        Ok(())
    }

    fn compact(&mut self, base: RecordId) -> Result<(), InvalidBatch> {
        if base.index > self.last {
            return Err(InvalidBatch::CompactRange {
                index: base.index,
                first: self.base.index,
                last: self.last,
            });
        }

        // Reject a compaction beyond the snapshot, because the later records exist only in the log.
        if let Some(snapshot) = self.snapshot
            && base.index > snapshot.index
        {
            return Err(InvalidBatch::CompactBeyondSnapshot {
                index: base.index,
                snapshot: snapshot.index,
            });
        }

        self.compact = Some(base);
        Ok(())
    }

    /// Checks and adds the mark of a snapshot.
    ///
    /// When a mark is written, the log decides whether the snapshot replaces it: only if the log
    /// does not contain the last entry of the snapshot. Recovery takes the decision from the mark,
    /// because that entry may be gone.
    fn mark_snapshot(
        &mut self,
        index: &LogIndex,
        content: &RecordContent<'_>,
        offset: u32,
    ) -> Result<(), InvalidBatch> {
        let snapshot_index = content.index;
        let term = content.term;
        let id = decode_mark(snapshot_index, term, content.payload).ok_or(
            InvalidBatch::SnapshotForeign {
                index: snapshot_index,
            },
        )?;

        // Reject an older mark, because the files of older snapshots are removed when a newer one
        // is marked.
        let oldest_allowed = match self.snapshot {
            Some(newest) if snapshot_index == newest.index && id != newest => {
                return Err(InvalidBatch::SnapshotDiffers {
                    index: snapshot_index,
                });
            }
            Some(newest) => newest.last(),
            // Accept any snapshot mark in recovery: the base comes from the first segment in use,
            // and an old mark may be before it.
            None if self.in_recovery => RecordId::default(),
            None => self.base,
        };

        if snapshot_index < oldest_allowed.index {
            return Err(InvalidBatch::SnapshotOld {
                index: snapshot_index,
                newest: oldest_allowed.index,
            });
        }
        // Terms never decrease along a log, so this snapshot belongs to another history.
        if term < oldest_allowed.term
            || (snapshot_index == oldest_allowed.index && term != oldest_allowed.term)
        {
            return Err(InvalidBatch::SnapshotTerm {
                index: snapshot_index,
                term,
                newest: oldest_allowed,
            });
        }

        let contained = self.contains_entry(index, snapshot_index, term);
        let replaces = if self.in_recovery {
            // Where the log still knows the entry, the mark must agree with it.
            match (content.kind, contained) {
                (MARK_KEEPS_LOG, Some(true) | None) => false,
                (MARK_REPLACES_LOG, Some(false) | None) => true,
                _ => {
                    return Err(InvalidBatch::SnapshotForeign {
                        index: snapshot_index,
                    });
                }
            }
        } else if contained == Some(true) {
            // The records after the snapshot may be committed, so they stay even if the caller
            // allows a replacement (Raft paper, fig. 13).
            false
        } else if content.kind == MARK_REPLACES_LOG {
            true
        } else {
            // Reject a local snapshot whose last record the log lacks: replacing the log would lose
            // records that the caller expects to keep.
            return Err(InvalidBatch::SnapshotNotHeld {
                index: snapshot_index,
                term,
                last: RecordId {
                    index: self.last,
                    term: self.last_term,
                },
            });
        };

        if replaces {
            self.replace_log(RecordId {
                index: snapshot_index,
                term,
            });
            self.replacing_mark_offsets.push(offset);
        }
        self.snapshot = Some(id);
        Ok(())
    }

    /// Whether the log has an entry with index `at` and this term, counting the last compacted
    /// entry. `None` if recovery no longer knows the entry's term.
    fn contains_entry(&self, index: &LogIndex, at: u64, term: u64) -> Option<bool> {
        if at > self.last {
            return Some(false);
        }

        let start = self
            .term_starts
            .iter()
            .rev()
            .find(|&&(first, _)| first <= at);
        let found = match start {
            _ if at <= self.base.index => (at == self.base.index).then_some(self.base.term),
            Some(&(_, term)) => Some(term),
            // The batch starts no term up to `at`, so the index knows the entry's term.
            None => index.term(at.min(self.last_kept_index)),
        };

        // Term 0 means that a truncation in recovery has made the term unknown.
        found.filter(|&found| found != 0).map(|found| found == term)
    }

    fn replace_log(&mut self, base: RecordId) {
        self.base = base;
        self.last = base.index;
        self.last_term = base.term;
        self.last_kept_index = 0;
        self.is_contiguous = false;
        self.term_starts.clear();
        self.seek_points.clear();
        self.kinds.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seek point of an entry is in the same segment, before the entry, with no truncated entry
    /// between the two. This holds with many more entries than points, and after truncations and
    /// rotations.
    #[test]
    fn seek_points_are_bounded_and_cover_every_entry() {
        let mut index = LogIndex::default();
        // Segment and offset of each entry, and the number of truncations before it.
        let mut entries: Vec<(u64, u32, u32)> = Vec::new();
        let mut segment = 1;
        let mut offset = 512;
        let mut truncations = 0;
        for nth in 0..5 * SEEK_POINTS_MAX as u32 {
            if offset > 1 << 29 {
                segment += 1;
                offset = 512;
            }
            let mut staged = StagedChanges::new(&index, false);
            if nth % 100 == 99 {
                let from = entries.len() as u64 - 3;
                let truncation = RecordContent::without_payload(RecordType::Truncate, from, 0);
                staged.add_record(&index, &truncation, 0).unwrap();
                entries.truncate(from as usize - 1);
                truncations += 1;
            }
            for at in [0, 40_000] {
                let entry =
                    RecordContent::without_payload(RecordType::Entry, entries.len() as u64 + 1, 1);
                staged.add_record(&index, &entry, at).unwrap();
                entries.push((segment, offset + at, truncations));
            }
            index.apply(staged, segment, offset);
            offset += 80_000;
        }
        assert!(entries.len() > 8 * SEEK_POINTS_MAX);
        assert_eq!(index.seek_points.capacity(), SEEK_POINTS_MAX);
        assert!(index.seek_points.len() > SEEK_POINTS_MAX / 2);
        for (entry, nth) in entries.iter().zip(1..) {
            let point = index.seek_points[index.seek_point_position(nth).unwrap()];
            let first = entries[point.index as usize - 1];
            assert_eq!((point.segment, point.offset), (first.0, first.1));
            assert_eq!((first.0, first.2), (entry.0, entry.2), "{nth}: {point:?}");
        }
    }
}
