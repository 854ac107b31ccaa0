//! Prepares the next segment before it is needed, from a spare file if there is one. A new thread
//! does this for each segment, or the caller itself if [`advanced::AdvancedOptions::background`] is
//! off.

use std::io::ErrorKind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;

use crate::error::Failure;
use crate::files::Files;
use crate::options::Options;
use crate::segment::{Segment, SegmentDir};
use crate::spare_segments::{SpareSegment, SpareSegments};

/// Whether there is space on the disk for the next segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Space {
    /// The next segment is ready or being prepared. After [`Space::Full`], this state is reported
    /// only once the segment is ready.
    Ready,
    /// There was no space for the next segment. The current one still takes records until it is
    /// full. Stop accepting new records now, and free space.
    Full,
}

type PreparedSegment<F> = Result<Segment<F>, Failure>;

/// The sizes of new segments. Each is twice as large as the one before, up to a limit.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentSizes {
    first: u32,
    pub(crate) max: u32,
}

impl SegmentSizes {
    /// Takes the sizes from `options`, which must be valid.
    pub(crate) fn new(options: &Options) -> Self {
        let max = options.segment_bytes as u32;
        let first = options.first_segment_bytes;
        SegmentSizes {
            first: first.map_or(max, |bytes| bytes as u32),
            max,
        }
    }

    /// The size of a new file for the segment with this number.
    pub(crate) fn size_of(self, number: u64) -> u32 {
        // After 32 doublings, every size is beyond the limit.
        let doublings = number.saturating_sub(1).min(32);
        (u64::from(self.first) << doublings).min(self.max.into()) as u32
    }
}

/// Creates or recycles the file of the next segment before the log needs it.
pub(crate) struct SegmentPreparer<F: Files> {
    segment_dir: SegmentDir<F>,
    sizes: SegmentSizes,
    spares: SpareSegments,
    stop: Arc<AtomicBool>,
    uses_threads: bool,
    next: NextSegment<F>,
    /// Whether the last finished attempt found no space. It does not change while another attempt
    /// runs.
    is_disk_full: bool,
    /// Whether compacted segments are overwritten only on a full disk. See
    /// [`advanced::keep_obsolete_files`](crate::advanced::keep_obsolete_files).
    pub(crate) keeps_compacted: bool,
}

/// The state of the next segment's preparation.
enum NextSegment<F: Files> {
    None,
    /// A background thread is preparing the segment with this number.
    InProgress(JoinHandle<PreparedSegment<F>>, u64),
    Done(PreparedSegment<F>),
}

/// The parameters for preparing one segment.
#[derive(Clone, Copy)]
struct PrepareRequest {
    number: u64,
    /// The size of a new file.
    size: u32,
    /// The spare file to recycle instead of creating a new file.
    spare: Option<SpareSegment>,
}

impl<F: Files> SegmentPreparer<F> {
    pub(crate) fn new(
        segment_dir: SegmentDir<F>,
        sizes: SegmentSizes,
        spares: SpareSegments,
    ) -> Self {
        SegmentPreparer {
            segment_dir,
            sizes,
            spares,
            stop: Arc::new(AtomicBool::new(false)),
            uses_threads: false,
            next: NextSegment::None,
            is_disk_full: false,
            keeps_compacted: false,
        }
    }

    /// Lets background threads prepare all further segments.
    pub(crate) fn enable_background_threads(&mut self) {
        self.uses_threads = true;
    }

    /// The size of a new file for the segment with this number.
    pub(crate) fn size_of(&self, number: u64) -> u32 {
        self.sizes.size_of(number)
    }

    pub(crate) fn segment_dir(&self) -> &SegmentDir<F> {
        &self.segment_dir
    }

    /// Starts to prepare segment `number`, unless it is ready or in progress.
    ///
    /// Tries again if there was no space. Does not try again after any other failure, because a
    /// failed write or sync leaves the state of the disk unknown.
    pub(crate) fn start_preparing(&mut self, number: u64) {
        match &self.next {
            NextSegment::InProgress(..) | NextSegment::Done(Ok(_)) => return,
            NextSegment::Done(Err(failure)) if failure.is_permanent() => return,
            NextSegment::None | NextSegment::Done(Err(_)) => {}
        }

        // A spare file that has the name of the segment was prepared before, and holds no records.
        let may_recycle =
            !self.keeps_compacted || self.is_disk_full || self.spares.contains(number);
        let request = PrepareRequest {
            number,
            size: self.sizes.size_of(number),
            spare: if may_recycle {
                self.spares.take(number)
            } else {
                None
            },
        };
        self.next = match self.start_thread(request) {
            Some(thread) => NextSegment::InProgress(thread, number),
            None => NextSegment::Done(recycle_or_create(&self.segment_dir, request, &self.stop)),
        };
    }

    /// Creates segment `number` in a new file now, if it would otherwise overwrite a compacted
    /// segment. A compacted segment is then recycled only if the creation fails for lack of space
    /// or file descriptors.
    pub(crate) fn prefer_new_file(&mut self, number: u64) {
        let would_overwrite = !self.spares.is_empty() && !self.spares.contains(number);
        if matches!(self.next, NextSegment::None) && would_overwrite {
            let size = self.sizes.size_of(number);
            self.next = NextSegment::Done(self.segment_dir.create(number, size, &self.stop));
        }
    }

    /// Spawns a thread that prepares a segment. Returns `None` if the caller has to prepare it
    /// itself.
    fn start_thread(&self, request: PrepareRequest) -> Option<JoinHandle<PreparedSegment<F>>> {
        if !self.uses_threads {
            return None;
        }

        let segment_dir = self.segment_dir.clone();
        let stop = Arc::clone(&self.stop);
        let thread = crate::threads::spawn_log_thread("raft-log-prepare", move || {
            recycle_or_create(&segment_dir, request, &stop)
        });
        if let Err(error) = &thread {
            tracing::warn!(
                %error,
                "cannot start a thread to prepare the next segment; writes pause until it is ready"
            );
        }
        thread.ok()
    }

    /// Takes over the files of compacted segments, each with its size if no reader uses it. Keeps
    /// some as spare files, or with `keeps_all` as many as possible. Returns the others.
    pub(crate) fn keep_as_spares(
        &mut self,
        compacted: impl IntoIterator<Item = (u64, Option<u32>)>,
        keeps_all: bool,
    ) -> Vec<u64> {
        // Only files of the full size are reused, and none that a reader still needs.
        let with_reusability = |(number, size)| (number, size == Some(self.sizes.max));
        let released = compacted.into_iter().map(with_reusability).collect();
        self.spares
            .keep_released_segments(released, self.sizes.max, self.is_disk_full, keeps_all)
    }

    /// Removes the surplus spare files, if they occupy more than `free_bytes`, the free space of
    /// the disk.
    pub(crate) fn return_space(&mut self, free_bytes: u64) -> Result<(), Failure> {
        let surplus = self.spares.take_surplus(self.sizes.max, free_bytes);
        self.segment_dir.remove(surplus)
    }

    /// Whether there is disk space for the next segment, as far as known without waiting.
    pub(crate) fn space(&mut self) -> Space {
        self.poll();
        if self.is_disk_full {
            Space::Full
        } else {
            Space::Ready
        }
    }

    /// Takes the failure of the last preparation, unless it is temporary, such as a full disk.
    pub(crate) fn take_failure(&mut self) -> Option<Failure> {
        self.poll();
        match std::mem::replace(&mut self.next, NextSegment::None) {
            NextSegment::Done(Err(failure)) if failure.is_permanent() => Some(failure),
            next => {
                self.next = next;
                None
            }
        }
    }

    /// Collects the background thread's result if it has finished, and updates the disk-full flag.
    fn poll(&mut self) {
        if matches!(&self.next, NextSegment::InProgress(thread, _) if thread.is_finished())
            && let Some(prepared) = self.wait_for_prepared_segment()
        {
            self.next = NextSegment::Done(prepared);
        }

        match &self.next {
            NextSegment::Done(Ok(_)) => self.is_disk_full = false,
            NextSegment::Done(Err(failure)) if failure.is_full() => self.is_disk_full = true,
            // Keep the disk-full flag, because these states say nothing about the free space.
            NextSegment::None | NextSegment::InProgress(..) | NextSegment::Done(Err(_)) => {}
        }
    }

    /// Whether a thread is preparing a segment.
    pub(crate) fn is_preparing(&self) -> bool {
        matches!(self.next, NextSegment::InProgress(..))
    }

    /// Returns segment `number` with space for `bytes`. Waits until it is ready.
    pub(crate) fn take_segment(&mut self, number: u64, bytes: u64) -> Result<Segment<F>, Failure> {
        // Discard the failure of an earlier attempt, because there may be space now.
        if matches!(&self.next, NextSegment::Done(Err(failure)) if failure.is_temporary()) {
            self.next = NextSegment::None;
        }

        let mut prepared = self.prepare_and_wait(number);
        if failed_for_full_disk(&prepared) && !self.spares.is_empty() {
            // Try again with a spare file, which a compaction has freed since the preparation
            // began, or which was kept for as long as there was space.
            self.is_disk_full = true;
            prepared = self.prepare_and_wait(number);
        }

        let prepared = match prepared {
            // A batch that is larger than a segment gets a segment of its own size.
            Ok(segment) if u64::from(segment.header.size) < bytes => {
                return self
                    .replace_by_larger_segment(segment, bytes.next_multiple_of(4096) as u32);
            }
            prepared => prepared,
        };

        self.is_disk_full = failed_for_full_disk(&prepared);
        if self.is_disk_full
            && let Err(failure) = &prepared
        {
            // Keep a copy of the failure, so that `space` continues to report a full disk.
            let source = std::io::Error::from(failure.source.kind());
            let failure_copy = failure.with_source(source);
            self.next = NextSegment::Done(Err(failure_copy));
        }
        prepared
    }

    /// Starts preparing segment `number` if necessary, and waits for the result.
    fn prepare_and_wait(&mut self, number: u64) -> PreparedSegment<F> {
        self.start_preparing(number);
        self.wait_for_prepared_segment()
            .expect("a segment is ordered")
    }

    /// Waits for the current preparation, and takes its result. Returns `None` if none was started.
    fn wait_for_prepared_segment(&mut self) -> Option<PreparedSegment<F>> {
        match std::mem::replace(&mut self.next, NextSegment::None) {
            NextSegment::None => None,
            NextSegment::Done(prepared) => Some(prepared),
            NextSegment::InProgress(thread, number) => Some(thread.join().unwrap_or_else(|_| {
                // The thread panicked in the code of the file system. Do its work here.
                let size = self.sizes.size_of(number);
                self.segment_dir.create(number, size, &self.stop)
            })),
        }
    }

    /// Creates a segment of `size` bytes instead of the prepared one.
    ///
    /// The prepared file is renamed to the next number, as a spare file. If there is no space for
    /// the larger one, even without the spare files, it gets its name back: smaller batches still
    /// fit into it. They may do so only after the name is durable.
    fn replace_by_larger_segment(&mut self, prepared: Segment<F>, size: u32) -> PreparedSegment<F> {
        let number = prepared.header.number;
        let spare_number = number.saturating_add(1);
        // If the rename succeeds but its sync fails, the name on the disk is unknown. That is a
        // permanent failure, even if the disk is only full.
        self.segment_dir
            .rename(number, spare_number)
            .map_err(Failure::into_permanent)?;

        let mut larger = self.segment_dir.create(number, size, &self.stop);
        // On a full disk, remove the spare files and retry: the larger segment is needed now, the
        // spares only later.
        if failed_for_full_disk(&larger) && !self.spares.is_empty() {
            self.segment_dir
                .remove(self.spares.take_all())
                .map_err(Failure::into_permanent)?;
            larger = self.segment_dir.create(number, size, &self.stop);
        }

        // Without space for the larger segment, restore the prepared one, because smaller batches
        // still fit into it.
        if failed_for_full_disk(&larger) {
            self.segment_dir
                .rename(spare_number, number)
                .map_err(Failure::into_permanent)?;
            self.next = NextSegment::Done(Ok(prepared));
        } else if larger.is_ok() && prepared.header.size < self.sizes.size_of(spare_number) {
            // Remove the prepared file. As a spare, it would always be too small, and the segments
            // would never grow.
            self.segment_dir
                .remove([spare_number])
                .map_err(Failure::into_permanent)?;
        } else if larger.is_ok() {
            self.spares.keep_as_next_segment(SpareSegment {
                number: spare_number,
                size: prepared.header.size,
            });
        }

        larger
    }
}

fn recycle_or_create<F: Files>(
    segment_dir: &SegmentDir<F>,
    request: PrepareRequest,
    stop: &AtomicBool,
) -> PreparedSegment<F> {
    if let Some(spare) = request.spare {
        match segment_dir.recycle(request.number, spare.size, spare.number) {
            // Another process has deleted the spare file, which had nothing that the log needs.
            Err(failure) if failure.source.kind() == ErrorKind::NotFound => {}
            recycled => return recycled,
        }
    }
    segment_dir.create(request.number, request.size, stop)
}

fn failed_for_full_disk<F: Files>(prepared: &PreparedSegment<F>) -> bool {
    matches!(prepared, Err(failure) if failure.is_full())
}

impl<F: Files> Drop for SegmentPreparer<F> {
    /// Waits for the thread, so that it touches no file after the directory is unlocked.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let NextSegment::InProgress(thread, _) =
            std::mem::replace(&mut self.next, NextSegment::None)
        {
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::OsFiles;
    use crate::segment::segment_name;

    const SIZES: SegmentSizes = SegmentSizes {
        first: 4096,
        max: 4096,
    };

    fn segment_dir(dir: &std::path::Path) -> SegmentDir<OsFiles> {
        SegmentDir {
            files: OsFiles,
            dir: dir.to_path_buf(),
            identity: b"test".as_slice().into(),
            epoch: 1,
            payload_bytes_max: 100,
            salvage_boot: None,
        }
    }

    #[test]
    fn deleted_spare_file_is_replaced_by_a_new_segment() {
        let dir = tempfile::tempdir().unwrap();
        let mut spares = SpareSegments::default();
        spares.keep_as_next_segment(SpareSegment {
            number: 1,
            size: 4096,
        });
        let mut preparer = SegmentPreparer::new(segment_dir(dir.path()), SIZES, spares);
        assert!(preparer.take_segment(2, 0).is_ok());
    }

    #[test]
    fn segments_keep_growing_after_an_oversized_batch() {
        let dir = tempfile::tempdir().unwrap();
        let sizes = SegmentSizes {
            first: 4096,
            max: 1 << 20,
        };
        let mut preparer =
            SegmentPreparer::new(segment_dir(dir.path()), sizes, SpareSegments::default());

        preparer.take_segment(1, 64 << 10).unwrap();
        assert_eq!(
            preparer.take_segment(2, 0).unwrap().header.size,
            sizes.size_of(2)
        );
    }

    /// A failed preparation is kept until it is reported, even if another attempt would succeed.
    #[test]
    fn failed_segment_preparation_is_not_retried_until_reported() {
        let dir = tempfile::tempdir().unwrap();
        let segment_dir = segment_dir(dir.path());
        // A directory at the segment's path makes its creation fail.
        let obstacle = dir.path().join(segment_name(1));
        std::fs::create_dir(&obstacle).unwrap();
        let mut preparer = SegmentPreparer::new(segment_dir, SIZES, SpareSegments::default());
        preparer.start_preparing(1);
        std::fs::remove_dir(&obstacle).unwrap();
        preparer.start_preparing(1);
        assert!(preparer.take_segment(1, 0).is_err());
        assert!(preparer.take_segment(1, 0).is_ok());
    }
}
