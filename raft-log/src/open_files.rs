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
pub(crate) const OPEN_MAX: usize = 64;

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
pub(crate) struct OpenFiles<F: Files> {
    segment_dir: SegmentDir<F>,
    /// The cached segments. The lock is never held during I/O.
    open: Mutex<Open<F>>,
}

struct Open<F: Files> {
    /// The number of the first segment in use. Lower segments must not stay open, because that
    /// would keep their disk space allocated.
    first: u64,
    /// The open segments, with the most recently used one last.
    segments: VecDeque<Arc<Segment<F>>>,
}

impl<F: Files> OpenFiles<F> {
    pub(crate) fn new(segment_dir: SegmentDir<F>) -> Self {
        let open = Open {
            first: 0,
            segments: VecDeque::new(),
        };
        OpenFiles {
            segment_dir,
            open: Mutex::new(open),
        }
    }

    fn open(&self) -> MutexGuard<'_, Open<F>> {
        // Nothing panics under the lock.
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the open segment, and opens it if necessary.
    pub(crate) fn get(&self, info: &SegmentInfo) -> Result<Arc<Segment<F>>, OpenError> {
        {
            let mut open = self.open();
            let matches = |segment: &Arc<Segment<F>>| segment.header == info.header;
            if let Some(at) = open.segments.iter().position(matches)
                && let Some(segment) = open.segments.remove(at)
            {
                open.segments.push_back(Arc::clone(&segment));
                return Ok(segment);
            }
        }

        // Open the file without the lock, because that is I/O.
        let opened = match self.segment_dir.reopen(&info.header) {
            // The process has too many open files. Close the cached segments, and try again.
            Err(OpenError::Io(failure)) if failure.is_temporary() => {
                drop(std::mem::take(&mut self.open().segments));
                self.segment_dir.reopen(&info.header)
            }
            opened => opened,
        };
        let segment = Arc::new(opened?);

        // Another reader may have opened the segment too. A second handle does no harm.
        self.keep(Arc::clone(&segment));
        Ok(segment)
    }

    /// Adds an open segment to the cache. Closes the least recently used one if there are too many.
    pub(crate) fn keep(&self, segment: Arc<Segment<F>>) {
        let closed = {
            let mut open = self.open();
            // The segment may have been compacted while it was being opened.
            if segment.header.number >= open.first {
                open.segments.push_back(segment);
            }
            if open.segments.len() > OPEN_MAX {
                open.segments.pop_front()
            } else {
                None
            }
        };

        // Closing a file is I/O, so it happens after unlocking.
        drop(closed);
    }

    /// Closes all segments below `first`.
    pub(crate) fn close_below(&self, first: u64) {
        let mut closed = VecDeque::new();
        {
            let mut open = self.open();
            open.first = open.first.max(first);
            let all = std::mem::take(&mut open.segments);
            for segment in all {
                let list = if segment.header.number < first {
                    &mut closed
                } else {
                    &mut open.segments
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
        Ok(self.superblock()?.facts.segment_first > info.header.number)
    }

    /// Reads the superblock on the disk.
    pub(crate) fn superblock(&self) -> Result<Superblock<F>, OpenError> {
        Superblock::open(&self.segment_dir.files, &self.segment_dir.dir)
    }

    /// Opens a segment by its name, even if it is open already.
    pub(crate) fn open_again(&self, info: &SegmentInfo) -> Result<Segment<F>, OpenError> {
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
            payload_max: 100,
            salvage_boot: None,
        }
    }

    fn create(segment_dir: &SegmentDir<OsFiles>, number: u64) -> Arc<SegmentInfo> {
        let segment = segment_dir.create(number, 4096, &AtomicBool::new(false));
        SegmentInfo::of(&segment.unwrap())
    }

    /// A reader may open a segment while it is compacted. The file must not stay open.
    #[test]
    fn compacted_segments_are_not_kept_open() {
        let home = tempfile::tempdir().unwrap();
        let segment_dir = segment_dir(home.path(), 1);
        let segments: Vec<_> = (1..=3).map(|number| create(&segment_dir, number)).collect();
        let files = OpenFiles::new(segment_dir);
        files.close_below(3);
        for info in &segments {
            files.get(info).unwrap();
        }
        let open = files.open();
        let kept: Vec<u64> = open
            .segments
            .iter()
            .map(|open| open.header.number)
            .collect();
        assert_eq!(kept, [3]);
    }

    /// A later segment with the same number contains other records.
    #[test]
    fn a_segment_of_another_epoch_is_refused() {
        let home = tempfile::tempdir().unwrap();
        let info = create(&segment_dir(home.path(), 1), 1);
        let files = OpenFiles::new(segment_dir(home.path(), 1));
        create(&segment_dir(home.path(), 2), 1);
        assert!(matches!(files.get(&info), Err(OpenError::Corrupt { .. })));
    }
}
