//! An LRU cache of open segment files for readers, which limits the number of file descriptors.

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use crate::error::OpenError;
use crate::files::Files;
use crate::format::SegmentHeader;
use crate::segment::{Segment, SegmentDir};
use crate::superblock::Superblock;

/// How many segments stay open. Far below the usual limit of a process (1024 files), and enough for
/// readers at many positions. Opening a file again costs little compared with reading from it.
pub(crate) const OPEN_SEGMENTS_MAX: usize = 64;

/// The path and header of a segment in use, whether its file is open or not.
///
/// A reader holds a reference while it reads, so that a compaction knows whether the file may be
/// overwritten.
pub(crate) struct SegmentInfo {
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
}

impl SegmentInfo {
    pub(crate) fn of<F: Files>(segment: &Segment<F>) -> Arc<SegmentInfo> {
        Arc::new(SegmentInfo {
            path: segment.path.clone(),
            header: segment.header.clone(),
        })
    }
}

/// An LRU cache of open segment files.
pub(crate) struct SegmentCache<F: Files> {
    segment_dir: SegmentDir<F>,
    /// The cached segments. The lock is never held during I/O.
    cached: Mutex<CachedSegments<F>>,
}

struct CachedSegments<F: Files> {
    /// The number of the first segment in use. Lower segments must not stay open, because that
    /// would keep their disk space allocated.
    first_in_use: u64,
    /// The open segments, with the most recently used one last.
    segments: VecDeque<Arc<Segment<F>>>,
}

impl<F: Files> SegmentCache<F> {
    pub(crate) fn new(segment_dir: SegmentDir<F>) -> Self {
        let cached = CachedSegments {
            first_in_use: 0,
            segments: VecDeque::new(),
        };
        SegmentCache {
            segment_dir,
            cached: Mutex::new(cached),
        }
    }

    fn cached(&self) -> MutexGuard<'_, CachedSegments<F>> {
        // Nothing panics under the lock.
        self.cached.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the open segment, and opens it if necessary.
    pub(crate) fn get(&self, info: &SegmentInfo) -> Result<Arc<Segment<F>>, OpenError> {
        {
            let mut cached = self.cached();
            let matches = |segment: &Arc<Segment<F>>| segment.header == info.header;
            if let Some(at) = cached.segments.iter().position(matches)
                && let Some(segment) = cached.segments.remove(at)
            {
                cached.segments.push_back(Arc::clone(&segment));
                return Ok(segment);
            }
        }

        // Open the file without the lock, because that is I/O.
        let opened = match self.segment_dir.reopen(&info.header) {
            // The process has too many open files. Close the cached segments, and try again.
            Err(OpenError::Io(failure)) if failure.is_temporary() => {
                drop(std::mem::take(&mut self.cached().segments));
                self.segment_dir.reopen(&info.header)
            }
            opened => opened,
        };
        let segment = Arc::new(opened?);

        // Another reader may have opened the segment too. A second handle does no harm.
        self.insert(Arc::clone(&segment));
        Ok(segment)
    }

    /// Adds an open segment to the cache. Closes the least recently used one if there are too many.
    pub(crate) fn insert(&self, segment: Arc<Segment<F>>) {
        let closed = {
            let mut cached = self.cached();
            // The segment may have been compacted while it was being opened.
            if segment.header.number >= cached.first_in_use {
                cached.segments.push_back(segment);
            }
            if cached.segments.len() > OPEN_SEGMENTS_MAX {
                cached.segments.pop_front()
            } else {
                None
            }
        };

        // Closing a file is I/O, so it happens after unlocking.
        drop(closed);
    }

    /// Closes all segments below `first`.
    pub(crate) fn close_segments_below(&self, first: u64) {
        let mut closed = VecDeque::new();
        {
            let mut cached = self.cached();
            cached.first_in_use = cached.first_in_use.max(first);
            let all = std::mem::take(&mut cached.segments);
            for segment in all {
                let list = if segment.header.number < first {
                    &mut closed
                } else {
                    &mut cached.segments
                };
                list.push_back(segment);
            }
        }

        // Closing a file is I/O, so it happens after unlocking.
        drop(closed);
    }

    /// Whether the segment is compacted, according to the superblock on the disk.
    ///
    /// The superblock changes before the files do. If the caller's log still uses the segment, a
    /// later opening of the log has compacted it.
    pub(crate) fn is_compacted(&self, info: &SegmentInfo) -> Result<bool, OpenError> {
        Ok(self.read_superblock()?.content.segment_first > info.header.number)
    }

    /// Reads the superblock on the disk.
    pub(crate) fn read_superblock(&self) -> Result<Superblock<F>, OpenError> {
        Superblock::open(&self.segment_dir.files, &self.segment_dir.dir)
    }

    /// Opens a segment by its name, even if it is open already.
    pub(crate) fn open_uncached(&self, info: &SegmentInfo) -> Result<Segment<F>, OpenError> {
        self.segment_dir.reopen(&info.header)
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::atomic::AtomicBool;

    use super::*;
    use crate::files::OsFiles;

    fn segment_dir(dir: &Path, epoch: u64) -> SegmentDir<OsFiles> {
        SegmentDir {
            files: OsFiles,
            dir: dir.to_path_buf(),
            identity: b"test".as_slice().into(),
            epoch,
            payload_bytes_max: 100,
            salvage_boot: None,
        }
    }

    fn create_segment(segment_dir: &SegmentDir<OsFiles>, number: u64) -> Arc<SegmentInfo> {
        let segment = segment_dir.create(number, 4096, &AtomicBool::new(false));
        SegmentInfo::of(&segment.unwrap())
    }

    /// A reader may open a segment while it is compacted. The file must not stay open.
    #[test]
    fn compacted_segments_are_not_kept_open() {
        let dir = tempfile::tempdir().unwrap();
        let segment_dir = segment_dir(dir.path(), 1);
        let segments: Vec<_> = (1..=3)
            .map(|number| create_segment(&segment_dir, number))
            .collect();
        let files = SegmentCache::new(segment_dir);
        files.close_segments_below(3);
        for info in &segments {
            files.get(info).unwrap();
        }
        let cached = files.cached();
        let kept: Vec<u64> = cached
            .segments
            .iter()
            .map(|cached| cached.header.number)
            .collect();
        assert_eq!(kept, [3]);
    }

    /// A later segment with the same number contains other records.
    #[test]
    fn reopening_a_segment_of_another_epoch_fails_as_corrupt() {
        let dir = tempfile::tempdir().unwrap();
        let info = create_segment(&segment_dir(dir.path(), 1), 1);
        let files = SegmentCache::new(segment_dir(dir.path(), 1));
        create_segment(&segment_dir(dir.path(), 2), 1);
        assert!(matches!(files.get(&info), Err(OpenError::Corrupt { .. })));
    }
}
