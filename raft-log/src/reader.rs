//! Reads durable records while the log is written.

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;

use crate::batch::OwnedRecord;
use crate::counters::Counters;
use crate::error::{Corruption, Failure, OpenError, ReadError};
use crate::files::{Files, OsFiles};
use crate::format::RecordType;
use crate::index::{SEEK_POINT_INTERVAL_BYTES, SeekPoint};
use crate::segment::SegmentWindow;
use crate::segment_cache::SegmentInfo;
use crate::shared_state::SharedState;
use crate::snapshot::SnapshotId;

/// The number of extents that one read visits at most.
const EXTENTS_PER_READ_MAX: usize = 1024;

/// Reads records from any thread.
///
/// A read returns the durable log as it was at one moment between call and return. Readers and the
/// writer do not wait for each other's I/O.
///
/// A reader stays usable after the log is closed or has failed, and then returns the log as it was.
/// If the log is opened again and compacted, the compacted records are [`ReadError::Compacted`]
/// here too. Records of the later log are never returned.
pub struct Reader<F: Files = OsFiles> {
    pub(crate) shared: Arc<SharedState<F>>,
}

impl<F: Files> Clone for Reader<F> {
    fn clone(&self) -> Self {
        Reader {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<F: Files> std::fmt::Debug for Reader<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reader")
            .field("dir", &self.shared.dir)
            .finish_non_exhaustive()
    }
}

/// A run of consecutive entries in one segment, from one seek point to the next.
struct Extent {
    segment: Arc<SegmentInfo>,
    offset: u32,
    entries: Range<u64>,
}

/// The result of one attempt to read.
enum ReadAttempt {
    Done,
    /// The log was compacted meanwhile, and has the records in another segment now.
    Retry,
}

/// The records that a read has collected so far.
struct CollectedRecords {
    /// The index of the next record.
    next_index: u64,
    /// The limit on the total size of the payloads. The first record may exceed it.
    bytes_max: usize,
    records: Vec<CollectedRecord>,
    payloads: Vec<u8>,
}

struct CollectedRecord {
    index: u64,
    term: u64,
    kind: u8,
    /// The byte range of the payload in the shared buffer.
    payload: Range<usize>,
}

impl CollectedRecords {
    /// Whether the size limit allows another record with a payload of `payload_bytes`.
    fn has_capacity(&self, payload_bytes: usize) -> bool {
        self.records.is_empty() || self.payloads.len() + payload_bytes <= self.bytes_max
    }

    /// Adds the next record. Its payload is in `payloads` from `start` on.
    fn push(&mut self, term: u64, kind: u8, start: usize) {
        self.records.push(CollectedRecord {
            index: self.next_index,
            term,
            kind,
            payload: start..self.payloads.len(),
        });
        self.next_index += 1;
    }

    fn into_records(self) -> Vec<OwnedRecord> {
        let mut payloads = self.payloads;
        // Shrink the buffer, because it stays allocated until the last record is dropped, which may
        // take long.
        payloads.shrink_to_fit();
        let payloads = Bytes::from(payloads);

        let owned = |record: CollectedRecord| OwnedRecord {
            index: record.index,
            term: record.term,
            kind: record.kind,
            payload: payloads.slice(record.payload),
        };
        self.records.into_iter().map(owned).collect()
    }
}

impl<F: Files> Reader<F> {
    pub(crate) fn new(shared: Arc<SharedState<F>>) -> Self {
        Reader { shared }
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// The first index. One more than [`Reader::last_index`] if the log is empty.
    #[must_use]
    pub fn first_index(&self) -> u64 {
        self.shared.view().index.first_index()
    }

    /// The last durable index. One less than [`Reader::first_index`] if the log is empty.
    #[must_use]
    pub fn last_index(&self) -> u64 {
        self.shared.view().index.last
    }

    /// The term of a record, without reading a file. Also known for the record before the first.
    /// `None` outside the log.
    #[must_use]
    pub fn term(&self, index: u64) -> Option<u64> {
        self.shared.view().index.term(index)
    }

    /// The newest marked snapshot.
    #[must_use]
    pub fn snapshot(&self) -> Option<SnapshotId> {
        self.shared.view().index.snapshot
    }

    /// Returns the counts of commits, syncs and rotations since the log was opened.
    #[must_use]
    pub fn counters(&self) -> Counters {
        self.shared.counters.load()
    }

    /// Reads records from index `from` on: at least one, and more as long as their payloads
    /// together have at most `bytes_max` bytes. A read in a log with many truncations may return
    /// fewer.
    ///
    /// The records are verified. All payloads of a read share one buffer, which is freed with the
    /// last of them.
    ///
    /// A read may have to skip up to 16 KiB before its first record, and more in the old part of a
    /// log of more than 1 GiB. A few long reads are therefore faster than many short ones.
    ///
    /// To follow a growing log, read while `from` is not higher than [`Reader::last_index`], and
    /// then wait for the next commit. Records are readable before the
    /// [`Writer`](crate::writer::Writer) reports them as
    /// [`Completion::Durable`](crate::writer::Completion::Durable).
    ///
    /// # Errors
    /// [`ReadError::Compacted`] or [`ReadError::BeyondEnd`] if `from` is not in the log.
    /// [`ReadError::Corrupt`] if a record is corrupt. [`ReadError::Io`] if a file cannot be read.
    pub fn read(&self, from: u64, bytes_max: usize) -> Result<Vec<OwnedRecord>, ReadError> {
        let mut collected = CollectedRecords {
            next_index: from,
            bytes_max,
            records: Vec::new(),
            payloads: Vec::new(),
        };
        while let ReadAttempt::Retry = self.try_read(&mut collected)? {}
        Ok(collected.into_records())
    }

    /// Locates the records from `from` on, all at one moment, so that a concurrent truncation
    /// cannot mix old and new records.
    fn locate_extents(&self, from: u64, bytes_max: usize) -> Result<Vec<Extent>, ReadError> {
        let view = self.shared.view();
        let first = view.index.first_index();
        let last = view.index.last;
        if from < first {
            return Err(ReadError::Compacted { index: from, first });
        }
        if from > last {
            return Err(ReadError::BeyondEnd { index: from, last });
        }

        // Take two more extents than `bytes_max` fills: the first extent may begin long before
        // `from`, and the last one may be needed in part.
        let count = (bytes_max / SEEK_POINT_INTERVAL_BYTES as usize + 2).min(EXTENTS_PER_READ_MAX);
        let points = view
            .index
            .seek_points
            .iter()
            .skip(view.index.seek_point_position(from).unwrap_or(0))
            // Take one more point, because each extent ends where the next one begins.
            .take(count + 1);
        let ends = points
            .clone()
            .skip(1)
            .map(|next| next.index)
            .chain(std::iter::once(last + 1));

        let extent = |(point, end): (&SeekPoint, u64)| {
            // As long as this reference exists, a compaction does not overwrite the file.
            let segment = Arc::clone(view.segments.get(&point.segment)?);
            Some(Extent {
                segment,
                offset: point.offset,
                entries: point.index..end,
            })
        };
        Ok(points.zip(ends).take(count).filter_map(extent).collect())
    }

    fn try_read(&self, collected: &mut CollectedRecords) -> Result<ReadAttempt, ReadError> {
        let extents = self.locate_extents(collected.next_index, collected.bytes_max)?;
        // Group the extents by segment, so that those in one segment share a read buffer.
        for same_segment in extents.chunk_by(|one, other| Arc::ptr_eq(&one.segment, &other.segment))
        {
            let Extent { segment, .. } = same_segment
                .first()
                .expect("`chunk_by` yields no empty chunk");

            let opened = self.shared.segment_cache.get(segment);
            let read = opened
                .map_err(|error| to_read_error(error, collected.next_index))
                .and_then(|open| {
                    let mut window = open.window_with_read_size(collected.bytes_max);
                    same_segment.iter().try_fold(true, |more, extent| {
                        Ok(more && extent.read(&mut window, collected)?)
                    })
                });

            match read {
                Ok(true) => {}
                Ok(false) => return Ok(ReadAttempt::Done),
                // The file was recycled or removed because the segment was compacted meanwhile.
                // This is not corruption.
                Err(_) if self.is_compacted(segment) => {
                    // The records found so far are valid. The caller continues after them.
                    if !collected.records.is_empty() {
                        return Ok(ReadAttempt::Done);
                    }

                    // Clear the buffer, because it may contain a part of the record that failed.
                    collected.payloads.clear();
                    return match self.compacted_error(segment, collected.next_index) {
                        Some(error) => Err(error),
                        None => Ok(ReadAttempt::Retry),
                    };
                }
                Err(error) => return Err(error),
            }
        }
        Ok(ReadAttempt::Done)
    }

    /// Whether the segment has been compacted, by this log or a later opening of it. Returns
    /// `false` if the superblock cannot be read, so that the caller reports its original error.
    fn is_compacted(&self, segment: &SegmentInfo) -> bool {
        self.shared
            .segment_cache
            .is_compacted(segment)
            .unwrap_or(false)
    }

    /// The error for a record in a compacted segment. `None` if this log has the record in another
    /// segment now.
    fn compacted_error(&self, segment: &SegmentInfo, index: u64) -> Option<ReadError> {
        let view = self.shared.view();
        let first = view.index.first_index();
        let number = segment.header.number;
        if index < first {
            return Some(ReadError::Compacted { index, first });
        }

        // This log has released the segment. It still has the record, so it has written it again in
        // a later one.
        if !view.segments.contains_key(&number) {
            return None;
        }

        // This log still uses the segment, so a later opening has compacted it. Its first index is
        // not known here, but it is not before the next segment.
        let later = view
            .index
            .seek_points
            .iter()
            .find(|point| point.segment > number);
        let first = later.map_or(view.index.last + 1, |point| point.index);
        Some(ReadError::Compacted { index, first })
    }
}

/// Converts the error from opening a segment into a [`ReadError`].
fn to_read_error(error: OpenError, index: u64) -> ReadError {
    match error {
        OpenError::Io(failure) => failure.into(),
        // Report a missing segment as an I/O error, because there is no corrupt byte to point to.
        OpenError::Corrupt {
            file,
            what: Corruption::SegmentMissing,
            ..
        } => Failure::from_read_error("read the segment", &file, io::ErrorKind::NotFound.into())
            .into(),
        OpenError::Corrupt { file, offset, .. } => ReadError::Corrupt {
            file,
            offset,
            index,
        },
        // An unknown version is corruption here, because it was known when this build opened the
        // log.
        OpenError::UnknownVersion { file, .. } => ReadError::Corrupt {
            file,
            offset: 0,
            index,
        },
        other => unreachable!("opening a segment does not return this error: {other}"),
    }
}

impl Extent {
    /// Reads the entries of this extent from the next wanted index on. Returns `false` if the size
    /// limit is reached.
    fn read<F: Files>(
        &self,
        window: &mut SegmentWindow<'_, F>,
        collected: &mut CollectedRecords,
    ) -> Result<bool, ReadError> {
        let mut offset = self.offset;
        let mut index = self.entries.start;
        while index < self.entries.end {
            let read_error =
                |source| Failure::from_read_error("read the segment", &self.segment.path, source);
            let wanted = index.max(collected.next_index);
            let corrupt = || ReadError::Corrupt {
                file: self.segment.path.clone(),
                offset: offset.into(),
                index: wanted,
            };

            let header = window
                .header(offset)
                .map_err(read_error)?
                .ok_or_else(corrupt)?;
            // Other records, such as metadata, can be between the entries.
            if header.record_type == RecordType::Entry {
                // The record is valid, but the in-memory index expects another entry here.
                if header.index != index {
                    return Err(corrupt());
                }
                // An extent can begin before the wanted record.
                if index >= collected.next_index {
                    if !collected.has_capacity(header.payload_bytes as usize) {
                        return Ok(false);
                    }

                    let start = collected.payloads.len();
                    let is_valid = window.read_body(offset, &header, &mut collected.payloads);
                    if !is_valid.map_err(read_error)? {
                        return Err(corrupt());
                    }
                    collected.push(header.term, header.kind, start);
                }
                index += 1;
            }

            offset += header.disk_bytes() as u32;
        }
        Ok(true)
    }
}
