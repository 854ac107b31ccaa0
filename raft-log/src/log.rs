//! The log: commits batches, one at a time, each with one write and one sync.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use crate::batch::{Batch, ReserveUse};
use crate::counters::Counters;
use crate::error::{Failure, InvalidBatch, WriteError};
use crate::files::{FileHandle, Files, OsFiles};
use crate::format::{
    BatchEncoder, CHECKPOINT_FIXED_BYTES, Checkpoint, PAGE_BYTES, RecordContent, RecordType,
    SEGMENT_HEADER_BYTES, record_bytes, terminator_end,
};
use crate::index::StagedChanges;
use crate::open::ObsoleteFiles;
use crate::options::{Options, SEGMENT_BYTES_MAX};
use crate::position::Position;
use crate::prepare_segment::{SegmentPreparer, Space};
use crate::reader::Reader;
use crate::salvage::remove_corrupt_files;
use crate::segment::Segment;
use crate::segment_cache::SegmentInfo;
use crate::shared_state::SharedState;
use crate::snapshot::{self, SnapshotId, SnapshotRegistry, Snapshots};
use crate::superblock::Superblock;
use crate::trimmed_copy;

/// The largest write buffer that is kept between commits. A larger one is freed.
const RETAINED_BUFFER_BYTES_MAX: usize = 8 * 1024 * 1024;

/// An open write-ahead log (WAL).
///
/// Only its owner writes to the log. Any number of [`Reader`]s can read at the same time.
#[doc(alias = "WAL")]
#[must_use = "the log unlocks its directory as soon as it is dropped"]
pub struct Log<F: Files = OsFiles> {
    // Declared before `_lock`, so that the preparer's thread has ended before the directory is
    // unlocked.
    pub(crate) preparer: SegmentPreparer<F>,
    pub(crate) files: F,
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) superblock: Superblock<F>,
    pub(crate) shared: Arc<SharedState<F>>,
    /// The active segment: the last one, to which batches are appended.
    pub(crate) active: Arc<Segment<F>>,
    /// The end of the durable log.
    pub(crate) end: Position,
    /// The checksum of the last record before `end`.
    pub(crate) last_crc: u32,
    /// Whether the watermark in the superblock equals `end`.
    pub(crate) is_watermark_current: bool,
    pub(crate) metadata: Option<Vec<u8>>,
    /// The obsolete files that are not removed yet.
    pub(crate) obsolete_files: ObsoleteFiles,
    /// The names of the [copies of trimmed writes](trimmed_copy) in the directory.
    pub(crate) trimmed_copies: Vec<String>,
    /// Whether the directory may contain corrupt files that a repair has kept.
    pub(crate) has_corrupt_files: bool,
    /// Segments with a lower number may be corrupt, so their files are not recycled.
    pub(crate) retired_below: u64,
    /// The encoded batch. Kept between commits to avoid allocations.
    pub(crate) buf: Vec<u8>,
    /// The I/O failure that has poisoned the log. All later writes are rejected.
    pub(crate) poison: Option<Arc<Failure>>,
    pub(crate) snapshots: Snapshots<F>,
    pub(crate) snapshot_registry: Arc<SnapshotRegistry>,
    pub(crate) _lock: Arc<F::Lock>,
}

impl<F: Files> std::fmt::Debug for Log<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Log")
            .field("dir", &self.dir)
            .field("end", &self.end)
            .finish_non_exhaustive()
    }
}

/// Why the watermark is written to the superblock.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WatermarkReason {
    /// The log is idle, and more batches may follow.
    Idle,
    /// The log is being closed, so no batch follows until it is reopened.
    Closed,
}

impl<F: Files> Log<F> {
    /// Writes a batch. When this returns `Ok`, the batch is durable. After a crash or an error, the
    /// log contains all of it or nothing.
    ///
    /// This costs one write and one sync, or three syncs when a new segment begins.
    /// [`Batch::update_watermark`] adds one. An empty batch does nothing.
    ///
    /// # Errors
    /// After [`WriteError::Invalid`] and [`WriteError::Full`], nothing but the
    /// [fallback](crate::advanced::set_fallback) was written, and the log stays usable.
    ///
    /// After [`WriteError::Failed`], it is unknown whether the batch is on the disk. The log
    /// accepts no more writes, and each later call returns [`WriteError::Poisoned`]. The log never
    /// repeats a failed sync: the operating system may have dropped the data, and would then report
    /// success.
    #[doc(alias = "fsync")]
    pub fn commit(&mut self, batch: &Batch<'_>) -> Result<(), WriteError> {
        self.check_poison()?;
        batch.check_sizes(self.options.record_bytes_max, SEGMENT_BYTES_MAX / 2)?;

        if let Some(keeps) = batch.keeps_obsolete_files {
            self.preparer.keeps_compacted = keeps;
        }
        if let Some(fallback) = batch.fallback {
            self.write_fallback(fallback)?;
        }
        if !batch.is_empty() {
            self.commit_with_pinned_snapshots(batch)?;
        }
        if batch.updates_watermark {
            self.update_watermark()?;
        }

        if batch.removes_corrupt_files && self.has_corrupt_files {
            self.has_corrupt_files = false;
            let corrupt_below = self.superblock.content.corrupt_below;
            // A failed removal only wastes disk space.
            if let Err(error) = remove_corrupt_files(&self.files, &self.dir, corrupt_below) {
                tracing::warn!(%error, "cannot remove the corrupt files before the next start");
            }
        }
        Ok(())
    }

    /// Stores the fallback in both copies of the superblock, unless it is unchanged.
    fn write_fallback(&mut self, fallback: &[u8]) -> Result<(), WriteError> {
        if self.superblock.content.fallback == fallback {
            return Ok(());
        }

        // Each write changes one copy of the superblock. Write both, because corruption may destroy
        // either.
        for _ in 0..2 {
            let written = self
                .superblock
                .write(|content| content.fallback = fallback.to_vec());
            self.poison_on_error(written)?;
        }
        self.shared.counters.syncs.fetch_add(2, Ordering::Relaxed);
        Ok(())
    }

    /// Commits a batch, and keeps the snapshot files that it marks pinned meanwhile.
    fn commit_with_pinned_snapshots(&mut self, batch: &Batch<'_>) -> Result<(), WriteError> {
        if batch.snapshots().is_empty() {
            return self.stage_and_commit(batch);
        }

        let committed = self
            .pin_snapshots(batch)
            .map_err(WriteError::from)
            .and_then(|()| self.stage_and_commit(batch));

        match &committed {
            Ok(()) => self.remove_old_snapshots(),
            // Nothing was written, so the log does not refer to the snapshots. Unpin their files.
            Err(WriteError::Invalid(_) | WriteError::Full { .. }) => {
                for finished in batch.snapshots() {
                    self.snapshot_registry.unpin(&finished.id());
                }
            }
            // The mark may be on the disk, so the snapshot file must stay pinned.
            Err(_) => {}
        }

        committed
    }

    /// Validates a batch against the index, writes it durably, and then updates the index.
    fn stage_and_commit(&mut self, batch: &Batch<'_>) -> Result<(), WriteError> {
        // Stage the batch first, so that an invalid batch does not start a new segment.
        let staged = self.stage_batch(batch)?;
        let replaces_log = staged.replaces_log();
        self.rotate_if_needed(batch, replaces_log)?;

        if !self.trimmed_copies.is_empty() && batch.records() > 0 {
            let names = std::mem::take(&mut self.trimmed_copies);
            let removed = trimmed_copy::remove(&self.files, &self.dir, &names);
            self.poison_on_error(removed)?;
        }

        // Read the end after `rotate_if_needed`, which may have started a new segment.
        let start = self.end.offset;
        self.encode_and_write(batch, &staged)?;

        // The batch is durable. Now update the state in memory.
        if let Some(newest) = batch
            .ops()
            .iter()
            .rfind(|op| op.record_type == RecordType::Metadata)
        {
            self.metadata = Some(newest.payload.to_vec());
        }

        let segment = self.active.header.number;
        {
            let mut view = self.shared.view_mut();
            view.index.apply(staged, segment, start);
            view.end = self.end;
        }

        // Free an oversized write buffer, so that one large batch does not take memory forever.
        if self.buf.capacity() > RETAINED_BUFFER_BYTES_MAX {
            self.buf = Vec::new();
        }

        let counters = &self.shared.counters;
        counters.commits.fetch_add(1, Ordering::Relaxed);
        counters
            .records
            .fetch_add(batch.records(), Ordering::Relaxed);
        counters.bytes.fetch_add(batch.bytes(), Ordering::Relaxed);

        if replaces_log {
            // The batch is durable even if this fails. The next `Log::open` then releases the
            // segments.
            self.release_segments()?;
        }
        Ok(())
    }

    /// Pins the snapshot files that the batch marks, so that none is replaced while its mark is
    /// written.
    fn pin_snapshots(&self, batch: &Batch<'_>) -> Result<(), InvalidBatch> {
        for finished in batch.snapshots() {
            let id = finished.id();
            if !finished.belongs_to(&self.snapshot_registry) || !self.snapshot_registry.pin(&id) {
                return Err(InvalidBatch::SnapshotForeign { index: id.index });
            }
        }
        Ok(())
    }

    /// Removes the files of older snapshots, because the mark of the newest one is durable.
    fn remove_old_snapshots(&mut self) {
        let Some(newest) = self.snapshot() else {
            return;
        };

        let mut names = self.snapshot_registry.record_durable_mark(newest);
        names.append(&mut self.obsolete_files.old_snapshots);
        // A failed removal only wastes disk space.
        if let Err(failure) = snapshot::remove(&self.files, &self.dir, &names) {
            tracing::warn!(%failure, "cannot remove an old snapshot now; the next start removes it");
        }
    }

    /// Records in the superblock that everything up to the end of the log is durable. Does nothing
    /// if it is already recorded.
    ///
    /// Each batch records the durability only of the batches before it. So corruption of the last
    /// batch alone looks like a torn write, and the next opening would remove it without an error.
    /// Call this when no more writes are expected for a while; the
    /// [`Writer`](crate::writer::Writer) does.
    ///
    /// It costs a small write in place and a sync. [`Log::close`] writes both copies of the
    /// superblock, this function only one.
    ///
    /// # Errors
    /// [`WriteError::Failed`] and [`WriteError::Poisoned`], see [`Log::commit`].
    pub fn update_watermark(&mut self) -> Result<(), WriteError> {
        self.check_poison()?;
        if self.is_watermark_current {
            return Ok(());
        }

        self.write_watermark(WatermarkReason::Idle)?;
        self.is_watermark_current = true;
        Ok(())
    }

    /// Removes all records up to index `up_to`, and the segments that contain no others. Does
    /// nothing if they are already removed.
    ///
    /// If the log has a snapshot, `up_to` must not be higher than its index. Without a snapshot,
    /// the caller must first persist the state that replaces the records.
    ///
    /// # Errors
    /// See [`Log::commit`]. [`InvalidBatch::CompactRange`] if `up_to` is after the last record,
    /// [`InvalidBatch::CompactBeyondSnapshot`] if it is after the newest snapshot.
    pub fn compact(&mut self, up_to: u64) -> Result<(), WriteError> {
        self.check_poison()?;

        let view = self.shared.view();
        let first = view.index.first_index();
        let last = view.index.last;
        let term = view.index.term(up_to);
        // Release the lock on the view, because `commit` takes it too.
        drop(view);

        if up_to < first {
            return Ok(());
        }

        // The record is removed, but its term stays known: Raft compares it with the leader's log.
        let term = term.ok_or(InvalidBatch::CompactRange {
            index: up_to,
            first,
            last,
        })?;
        self.commit(&Batch::with_record(RecordContent::without_payload(
            RecordType::Compact,
            up_to,
            term,
        )))?;
        self.release_segments()
    }

    /// Returns a handle that reads records from any thread.
    #[must_use]
    pub fn reader(&self) -> Reader<F> {
        Reader::new(Arc::clone(&self.shared))
    }

    /// Returns a handle for writing and reading snapshots, from any thread.
    ///
    /// While a snapshot is being written, the directory stays locked, even if the log is dropped.
    #[must_use]
    pub fn snapshots(&self) -> Snapshots<F> {
        self.snapshots.clone()
    }

    /// Closes the log. The next opening then detects any loss or corruption, even of the last
    /// record.
    ///
    /// Dropping the log instead is safe, and like a crash of the process.
    ///
    /// # Errors
    /// See [`Log::commit`].
    pub fn close(mut self) -> Result<(), WriteError> {
        self.check_poison()?;
        // Each call writes one copy of the superblock. Write both, so that the watermark survives
        // the loss of either.
        self.write_watermark(WatermarkReason::Closed)?;
        self.write_watermark(WatermarkReason::Closed)
    }

    /// The first index. One more than [`Log::last_index`] if the log is empty.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.shared.view().index.first_index()
    }

    /// The last index. One less than [`Log::first_index`] if the log is empty.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.shared.view().index.last
    }

    /// The term of a record. Also known for the record before the first. `None` outside the log.
    #[must_use]
    pub fn term(&self, index: u64) -> Option<u64> {
        self.shared.view().index.term(index)
    }

    /// The newest marked snapshot.
    #[must_use]
    pub fn snapshot(&self) -> Option<SnapshotId> {
        self.shared.view().index.snapshot
    }

    /// The boot number, which rises each time the log is opened, even after a crash.
    #[must_use]
    pub fn boot(&self) -> u64 {
        self.superblock.content.boot
    }

    /// The newest metadata.
    #[must_use]
    pub fn metadata(&self) -> Option<&[u8]> {
        self.metadata.as_deref()
    }

    /// Whether there is space for the next segment, as far as known without waiting.
    ///
    /// [`Space::Full`] is reported long before [`WriteError::Full`], because the current segment
    /// still takes records. The state lasts until a segment is ready. [`Space::Ready`] promises
    /// nothing for a batch that is larger than a segment.
    pub fn space(&mut self) -> Space {
        self.preparer.space()
    }

    /// Tries again to prepare the next segment, if there was no space for it. Call this after
    /// freeing space.
    pub fn retry_space(&mut self) {
        // After a failure, nothing is written any more, not even zeros.
        if self.poison.is_some() || self.preparer.space() == Space::Ready {
            return;
        }

        // The next write reports a failure.
        let removed = self.remove_obsolete_files();
        if self.poison_on_error(removed).is_ok() {
            self.preparer.start_preparing(self.active.header.number + 1);
        }
    }

    /// Returns the counts of commits, syncs and rotations since the log was opened.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.shared.counters.load()
    }

    /// Returns an error if an earlier failure has poisoned the log.
    pub(crate) fn check_poison(&mut self) -> Result<(), WriteError> {
        if let Some(failure) = &self.poison {
            return Err(WriteError::Poisoned(Arc::clone(failure)));
        }

        // A failure while the next segment was prepared also poisons the log.
        match self.preparer.take_failure() {
            Some(failure) => self.poison_on_error(Err(failure)),
            None => Ok(()),
        }
    }

    /// Poisons the log if `result` is an error, so that nothing is written after the failure.
    fn poison_on_error<T>(&mut self, result: Result<T, Failure>) -> Result<T, WriteError> {
        result.map_err(|failure| {
            tracing::error!(%failure, "the log is closed permanently");
            let failure = Arc::new(failure);
            self.poison = Some(Arc::clone(&failure));
            WriteError::Failed(failure)
        })
    }

    /// Writes the end of the log to the older copy of the superblock. The last batch must be
    /// durable.
    fn write_watermark(&mut self, reason: WatermarkReason) -> Result<(), WriteError> {
        let last = self.shared.view().index.last_id();

        let written = self.superblock.write(|content| {
            content.watermark = self.end;
            content.last_at_watermark = last;
            content.is_closed = reason == WatermarkReason::Closed;
        });
        self.poison_on_error(written)?;
        self.shared.counters.syncs.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    /// Checks that the batch continues the log, and computes its changes to the index. Offsets are
    /// relative to the start of the batch.
    fn stage_batch(&self, batch: &Batch<'_>) -> Result<StagedChanges, InvalidBatch> {
        let view = self.shared.view();
        let mut staged = StagedChanges::new(&view.index, false);
        let mut offset = 0;
        for op in batch.ops() {
            staged.add_record(&view.index, op, offset)?;
            offset += record_bytes(op.payload.len()) as u32;
        }
        Ok(staged)
    }

    /// Switches to the next segment if the batch does not fit into the current one.
    ///
    /// The end of each segment is a reserve for a full disk. Batches without records, such as
    /// votes, may use three quarters of it, so that a node can take part in elections. The last
    /// quarter is for batches that free space, and for openings. A batch that begins a new segment
    /// may fill it completely.
    fn rotate_if_needed(
        &mut self,
        batch: &Batch<'_>,
        replaces_log: bool,
    ) -> Result<(), WriteError> {
        let size = u64::from(self.active.header.size);
        let end = u64::from(self.end.offset) + batch.bytes();
        let reserve = full_disk_reserve_bytes(size);
        if end <= size - reserve {
            return Ok(());
        }

        let kept_free_bytes = match batch.allowed_reserve_use(replaces_log) {
            ReserveUse::None => reserve,
            ReserveUse::ThreeQuarters => reserve / 4,
            ReserveUse::All => 0,
        };
        let fits = end <= size - kept_free_bytes;

        // If the disk is known to be full, don't try again for each vote: every attempt would fill
        // the remaining space with zeros.
        if fits && self.preparer.space() == Space::Full {
            return Ok(());
        }

        match self.rotate_segment(batch.bytes()) {
            // There is no space for a new segment, but the batch may use the reserve of the current
            // one.
            Err(WriteError::Full { .. }) if fits => Ok(()),
            result => result,
        }
    }

    /// Switches to the next segment, which must have space for the batch.
    fn rotate_segment(&mut self, batch_bytes: u64) -> Result<(), WriteError> {
        let number = self.active.header.number + 1;
        let metadata_bytes = self.metadata.as_ref().map_or(0, Vec::len);
        let checkpoint_bytes = record_bytes(CHECKPOINT_FIXED_BYTES + metadata_bytes);
        let needed_bytes = u64::from(SEGMENT_HEADER_BYTES) + checkpoint_bytes + batch_bytes;

        // Do not recycle a compacted segment while cleanup is deferred. The boot record may cause a
        // rotation during that time.
        if self.options.advanced.defers_cleanup {
            self.preparer.prefer_new_file(number);
        }

        let mut taken = self.preparer.take_segment(number, needed_bytes);
        if taken.as_ref().is_err_and(Failure::is_full) && !self.obsolete_files.is_empty() {
            let removed = self.remove_obsolete_files();
            self.poison_on_error(removed)?;
            taken = self.preparer.take_segment(number, needed_bytes);
        }

        let segment = match taken {
            Ok(segment) => Arc::new(segment),
            // The current segment is unchanged, so the log stays usable.
            Err(failure) if failure.is_full() => {
                return Err(WriteError::Full {
                    dir: self.dir.clone(),
                    // A new segment has at least the configured size, however small the batch is.
                    bytes: needed_bytes.max(self.preparer.size_of(number).into()),
                });
            }
            Err(failure) => return self.poison_on_error(Err(failure)),
        };

        self.activate_segment(segment)
    }

    /// Makes `segment` the active one: writes its checkpoint, and then records it in the
    /// superblock. After a crash between the two steps, recovery ignores the segment.
    fn activate_segment(&mut self, segment: Arc<Segment<F>>) -> Result<(), WriteError> {
        let number = segment.header.number;

        // Encode the checkpoint under the lock, but write it afterwards, so that readers do not
        // wait for the disk.
        let body = {
            let view = self.shared.view();
            let index = &view.index;
            Checkpoint {
                base: index.base,
                last: index.last_id(),
                snapshot: index.snapshot,
                boot: self.boot(),
                metadata: self.metadata.clone(),
            }
            .encode()
        };

        // The checkpoint contains the end of the previous segment and its last checksum. Recovery
        // can therefore detect that records are missing there.
        let written = write_checkpoint(&segment, &body, self.end, self.last_crc);
        let (end, chain) = self.poison_on_error(written)?;

        // Write both copies of the superblock, so that either one tells a repair where the log
        // ends.
        for _ in 0..2 {
            let written = self
                .superblock
                .write(|content| content.segment_last = number);
            self.poison_on_error(written)?;
        }
        self.shared.counters.syncs.fetch_add(3, Ordering::Relaxed);
        self.shared
            .counters
            .rotations
            .fetch_add(1, Ordering::Relaxed);

        self.shared.segment_cache.insert(Arc::clone(&segment));
        // Register the segment before it receives an entry, because a reader looks up the segment
        // of each entry here.
        {
            let mut view = self.shared.view_mut();
            view.segments.insert(number, SegmentInfo::of(&segment));
            view.end = end;
        }

        self.active = segment;
        self.end = end;
        self.last_crc = chain;

        // Start preparing the next segment now, so that the next rotation does not wait. Skip this
        // while cleanup is deferred, because it would overwrite a compacted segment.
        if !self.options.advanced.defers_cleanup {
            self.preparer.start_preparing(number + 1);
        }
        Ok(())
    }

    /// Writes the batch, followed by zeros, and syncs it.
    ///
    /// All payloads are copied into one buffer, so that a batch is a single write at a single
    /// offset. The recovery rules for torn writes rely on this. The copy costs little compared with
    /// the checksum and the sync.
    fn encode_and_write(
        &mut self,
        batch: &Batch<'_>,
        staged: &StagedChanges,
    ) -> Result<(), WriteError> {
        self.buf.clear();
        // Also reserve space for the zeros after the batch, which take less than two pages.
        self.buf
            .reserve(batch.bytes() as usize + 2 * PAGE_BYTES as usize);

        let salt = self.active.salt;
        let start = self.end;
        // The watermark says that everything before this batch is durable.
        let mut encoder = BatchEncoder {
            buf: &mut self.buf,
            salt,
            start,
            watermark: start,
            last_crc: self.last_crc,
        };

        let ops = batch.ops();
        for (nth, op) in ops.iter().enumerate() {
            let offset = encoder.buf.len();
            // Recovery accepts a batch only if its last record has the end flag.
            let is_last = nth + 1 == ops.len();
            encoder.push(
                &staged.with_resolved_mark_kind(op, offset),
                staged.term_before(offset),
                is_last,
            );
        }
        let chain = encoder.last_crc;
        assert_eq!(
            self.buf.len() as u64,
            batch.bytes(),
            "the encoded batch has the computed size"
        );

        let end = start.offset + self.buf.len() as u32;
        // A recycled file has old bytes here. The zeros let recovery distinguish them from a torn
        // write.
        let zeros_end = terminator_end(end, self.active.header.size);
        self.buf.resize((zeros_end - start.offset) as usize, 0);

        let file = &self.active.file;
        let written = file.write_all_at(&self.buf, start.offset.into());
        let written =
            written.map_err(|source| Failure::new("write the segment", &self.active.path, source));
        self.poison_on_error(written)?;

        let sync_start = Instant::now();
        // A failed sync is never retried: see `Log::commit`.
        let synced = self.active.file.sync_data();
        let synced =
            synced.map_err(|source| Failure::new("sync the segment", &self.active.path, source));
        self.poison_on_error(synced)?;
        self.shared.counters.record_batch_sync(sync_start.elapsed());

        // Update these fields only after the sync, because they describe the durable log.
        self.end.offset = end;
        self.last_crc = chain;
        self.is_watermark_current = false;
        Ok(())
    }

    /// Releases the segments that contain no entries of the log. Their files are recycled or
    /// removed.
    ///
    /// The superblock changes first, so a crash can leave unneeded files but never lose a needed
    /// one.
    pub(crate) fn release_segments(&mut self) -> Result<(), WriteError> {
        let old_first = self.superblock.content.segment_first;
        // The view must not stay locked during the superblock write below.
        let new_first = {
            let view = self.shared.view();
            view.index
                .seek_points
                .front()
                // Without entries, only the current segment is needed.
                .map_or(self.active.header.number, |point| point.segment)
        };

        if new_first <= old_first {
            return Ok(());
        }

        // Write both copies of the superblock. If one of them is corrupted later, the other must
        // not list removed segments.
        for _ in 0..2 {
            let written = self
                .superblock
                .write(|content| content.segment_first = new_first);
            self.poison_on_error(written)?;
            self.shared.counters.syncs.fetch_add(1, Ordering::Relaxed);
        }

        // Split off the released segments in one step, so that readers never miss a segment in use.
        let released = {
            let mut view = self.shared.view_mut();
            let kept = view.segments.split_off(&new_first);
            std::mem::replace(&mut view.segments, kept)
        };
        self.shared.segment_cache.close_segments_below(new_first);

        // A file that a reader still uses must not be overwritten. It is removed, and the reader
        // keeps its open handle. No new reader can find the other files.
        let released = released.into_iter().map(|(number, info)| {
            let size = match Arc::into_inner(info) {
                Some(unshared) if number >= self.retired_below => Some(unshared.header.size),
                _ => None,
            };
            (number, size)
        });
        let keeps_all = self.preparer.keeps_compacted || self.options.advanced.defers_cleanup;
        let surplus = self.preparer.keep_as_spares(released, keeps_all);
        self.obsolete_files.segments.extend(surplus);
        if keeps_all && self.preparer.space() == Space::Ready {
            return Ok(());
        }

        let removed = self.remove_obsolete_segments();
        self.poison_on_error(removed)
    }
}

/// Whether the superblock records that everything is durable. See [`Log::update_watermark`].
/// `false` after opening, because opening writes a boot record.
#[must_use]
pub fn is_watermark_current<F: Files>(log: &Log<F>) -> bool {
    log.is_watermark_current
}

/// Prepares to remove corruption that [`advanced::scrub`](crate::advanced::scrub) has found:
/// rewrites the superblock, and continues in a new segment. Returns the last index.
/// [Compacting](Log::compact) up to there removes all earlier segments.
///
/// # Errors
/// See [`Log::commit`].
pub fn retire_segments<F: Files>(log: &mut Log<F>) -> Result<u64, WriteError> {
    log.check_poison()?;

    // Rewrite the valid copy of the superblock first. If the newer copy on the disk is corrupt,
    // the next write would otherwise risk the only valid one.
    let confirmed = log.superblock.rewrite_current_copy();
    log.poison_on_error(confirmed)?;
    log.write_watermark(WatermarkReason::Idle)?;

    log.rotate_segment(0)?;
    log.retired_below = log.active.header.number;
    log.is_watermark_current = false;

    // Release the old segments now if they contain no records, because no compaction would do
    // it.
    log.release_segments()?;
    Ok(log.last_index())
}

/// The number of bytes at the end of a segment that are reserved for a full disk.
fn full_disk_reserve_bytes(size: u64) -> u64 {
    (size / 8).min(64 * 1024)
}

/// Writes and syncs the checkpoint, the first record of a segment. Returns its end and its
/// checksum.
pub(crate) fn write_checkpoint<F: Files>(
    segment: &Segment<F>,
    body: &[u8],
    watermark: Position,
    last_crc: u32,
) -> Result<(Position, u32), Failure> {
    let mut buf = Vec::new();
    let start = Position {
        segment: segment.header.number,
        offset: SEGMENT_HEADER_BYTES,
    };
    let mut encoder = BatchEncoder {
        buf: &mut buf,
        salt: segment.salt,
        start,
        watermark,
        last_crc,
    };

    // The checkpoint is a batch of its own, so it is valid without the records after it.
    let checkpoint = RecordContent {
        payload: body,
        ..RecordContent::without_payload(RecordType::Checkpoint, 0, 0)
    };
    encoder.push(&checkpoint, None, true);
    let last_crc = encoder.last_crc;

    let end = SEGMENT_HEADER_BYTES + buf.len() as u32;
    let zeros_end = terminator_end(end, segment.header.size);
    buf.resize((zeros_end - SEGMENT_HEADER_BYTES) as usize, 0);

    // Sync the checkpoint before the superblock lists the segment. A segment in use without a valid
    // checkpoint counts as corrupt.
    segment
        .file
        .write_all_at(&buf, SEGMENT_HEADER_BYTES.into())
        .and_then(|()| segment.file.sync_data())
        .map_err(|source| {
            Failure::new("write the checkpoint of the segment", &segment.path, source)
        })?;

    let end = Position {
        offset: end,
        ..start
    };
    Ok((end, last_crc))
}
