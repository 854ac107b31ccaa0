//! Finds every readable entry and snapshot file in a directory, so that corrupt logs can complete
//! each other.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::repair::name_before_repair;
use super::scan_records::next_record;
use super::{ChecksumInputs, SnapshotCopy, read_superblock};
use crate::batch::OwnedRecord;
use crate::error::{Failure, OpenError};
use crate::files::{FileHandle, Files, OsFiles};
use crate::format::{Checkpoint, RecordHeader, RecordType, SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::inspect::ReadOnly;
use crate::open::LogFileNames;
use crate::position::{Position, RecordId};
use crate::segment::{Segment, SegmentDir, segment_name};
use crate::snapshot::format::{FOOTER_BYTES, Footer, decode_mark, split_block};
use crate::snapshot::{self, SnapshotId};
use crate::superblock::read_full;
use crate::trimmed_copy::trimmed_position;

/// The approximate maximum size of a chunk. A read skips at most this many bytes to find its first
/// entry.
const CHUNK_BYTES: u32 = 1 << 20;

/// Consecutive entries of one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Run {
    /// The term of all entries.
    pub term: u64,
    /// The index of the first entry.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
    /// The term of the entry before the first, if it differs from `term`.
    pub term_before: Option<u64>,
}

/// A run of entries, or a part of one, with its byte range in a segment.
struct RunChunk {
    run: Run,
    /// The position of its file in `Remains::record_files`.
    file: usize,
    byte_range: Range<u32>,
}

impl RunChunk {
    /// The term and the index of the first entry.
    fn first_term_and_index(&self) -> (u64, u64) {
        (self.run.term, self.run.first)
    }

    /// The term and the index of the last entry.
    fn last_term_and_index(&self) -> (u64, u64) {
        (self.run.term, self.run.last)
    }
}

/// A segment, or the copy of a write that was trimmed from one.
struct RecordFile {
    name: String,
    header: SegmentHeader,
    /// The offset of the first record.
    start: u32,
}

/// Everything readable in the directory of a log: also entries that were truncated, compacted or
/// [trimmed](crate::Recovery::trimmed), and the files that a
/// [repair](crate::salvage::Salvage::repair) has kept.
///
/// `Remains` takes no lock and changes nothing, so the log may be open. Files that the log removes
/// later can no longer be read.
///
/// An entry here may never have been committed. Use it only where its index and term say that it
/// belongs (Raft's Log Matching).
pub struct Remains<F: Files = OsFiles> {
    segment_dir: SegmentDir<ReadOnly<F>>,
    record_files: Vec<RecordFile>,
    has_trimmed_write: bool,
    /// All chunks, arranged in layers. The chunks in each layer are in ascending order, and share
    /// no entry. So there are as many layers as an entry has copies.
    layers: Vec<Vec<RunChunk>>,
    /// The snapshots that marks and checkpoints refer to.
    marks: Vec<SnapshotId>,
    /// The last metadata for each file and term, with the last entry after its batch.
    metadata: BTreeMap<(usize, u64), (RecordId, Vec<u8>)>,
}

impl<F: Files> std::fmt::Debug for Remains<F> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Remains").finish_non_exhaustive()
    }
}

impl<F: Files> Remains<F> {
    /// Reads all segments in the directory of a log, even if they are corrupt.
    ///
    /// # Errors
    /// [`OpenError`] if the directory cannot be listed, or the superblock has an unknown version.
    /// Segments that cannot be read are skipped.
    pub fn scan(files: F, dir: &Path) -> Result<Self, OpenError> {
        let files = ReadOnly::for_salvage(files);
        let names = files
            .list(dir)
            .map_err(|source| Failure::new("list the directory", dir, source))?;
        let LogFileNames {
            segment_numbers: numbers,
            trimmed_copies,
            ..
        } = LogFileNames::from_listing(&names);

        let origin = match read_superblock(&files, dir, &names)? {
            Some(superblock) => Some(ChecksumInputs::from_superblock(&superblock.content)),
            None => ChecksumInputs::from_segments(&files, dir, &numbers).unwrap_or(None),
        };
        // Go on even if the log's identity is unknown: no record verifies then, but snapshots are
        // still readable.
        let ChecksumInputs { identity, boot } = origin.unwrap_or_default();

        let mut remains = Remains {
            segment_dir: SegmentDir::for_salvage(files, dir, &identity, boot),
            record_files: Vec::new(),
            has_trimmed_write: !trimmed_copies.is_empty(),
            layers: Vec::new(),
            marks: Vec::new(),
            metadata: BTreeMap::new(),
        };

        let segments = numbers.into_iter().map(|segment| {
            let offset = SEGMENT_HEADER_BYTES;
            (Position { segment, offset }, segment_name(segment))
        });
        let copies = trimmed_copies
            .into_iter()
            .filter_map(|name| Some((trimmed_position(&name)?, name)));

        let mut chunks = Vec::new();
        for (start, name) in segments.chain(copies) {
            // Ignore a read error, and keep the records found before it.
            let _ = remains.scan_file(name, start, &mut chunks);
        }
        remains.layers = into_disjoint_layers(chunks);
        Ok(remains)
    }

    fn scan_file(
        &mut self,
        name: String,
        start: Position,
        chunks: &mut Vec<RunChunk>,
    ) -> io::Result<()> {
        let Some(header) = self.segment_dir.find_header(&name, start.segment)? else {
            return Ok(());
        };
        let segment = self.segment_dir.open_unchecked(&name, &header)?;
        let file = self.record_files.len();
        self.record_files.push(RecordFile {
            name,
            header,
            start: start.offset,
        });

        let mut window = segment.window();
        let mut offset = start.offset;
        let mut tracker = MetadataTracker::default();
        while let Some((at, header)) = next_record(&mut window, offset)? {
            offset = at + header.disk_bytes() as u32;
            let RecordHeader { index, term, .. } = header;

            let mut body = Vec::new();
            // The record was valid a moment ago. Skip it if the second read finds it corrupt.
            if header.record_type != RecordType::Entry
                && !window.read_body(at, &header, &mut body)?
            {
                continue;
            }

            if let Some((last, metadata)) = tracker.push_record(&header, &body) {
                self.metadata.insert((file, last.term), (last, metadata));
            }

            match header.record_type {
                RecordType::Entry => {
                    let run = Run {
                        term,
                        first: index,
                        last: index,
                        term_before: header.term_before,
                    };
                    let entry = RunChunk {
                        run,
                        file,
                        byte_range: at..offset,
                    };
                    append_to_chunks(chunks, entry);
                }
                RecordType::Snapshot => self.record_snapshot_mark(decode_mark(index, term, &body)),
                RecordType::Checkpoint => {
                    self.record_snapshot_mark(
                        Checkpoint::decode(&body).and_then(|checkpoint| checkpoint.snapshot),
                    );
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn record_snapshot_mark(&mut self, id: Option<SnapshotId>) {
        if let Some(id) = id
            && !self.marks.contains(&id)
        {
            self.marks.push(id);
        }
    }

    /// Returns the runs of readable entries, in the order of their terms and indexes.
    #[must_use]
    pub fn runs(&self) -> Vec<Run> {
        let mut runs: Vec<Run> = self
            .layers
            .iter()
            .flatten()
            .map(|chunk| chunk.run)
            .collect();
        runs.sort_by_key(|run| (run.term, run.first));
        runs.dedup_by(|next, run| {
            let is_adjacent = next.term == run.term && next.first <= run.last + 1;
            if is_adjacent {
                run.last = run.last.max(next.last);
            }
            is_adjacent
        });
        runs
    }

    /// Whether one of the [runs](Self::runs) contains this entry.
    #[must_use]
    pub fn contains(&self, id: RecordId) -> bool {
        self.chunks_containing(id).next().is_some()
    }

    fn chunks_containing(&self, id: RecordId) -> impl Iterator<Item = &RunChunk> {
        let term_and_index = (id.term, id.index);
        self.layers.iter().filter_map(move |layer| {
            let at = layer.partition_point(|chunk| chunk.last_term_and_index() < term_and_index);
            layer
                .get(at)
                .filter(|chunk| chunk.first_term_and_index() <= term_and_index)
        })
    }

    /// Reads consecutive entries of one term, from `first` on, until their payloads have
    /// `bytes_max` bytes. It may end earlier, and returns none if `first` cannot be read.
    #[must_use]
    pub fn read(&self, first: RecordId, bytes_max: usize) -> Vec<OwnedRecord> {
        let mut records = Vec::new();
        for chunk in self.chunks_containing(first) {
            if let Some(file) = self.record_files.get(chunk.file)
                && let Ok(segment) = self.segment_dir.open_unchecked(&file.name, &file.header)
            {
                // Ignore a read error, and keep the records read before it.
                let _ = read_chunk(&segment, chunk, first.index, bytes_max, &mut records);
            }

            // Several chunks can contain the entry. Try the next one only if this copy is
            // unreadable.
            if !records.is_empty() {
                break;
            }
        }
        records
    }

    /// Returns the ids of the snapshots that have a file in the directory, even a corrupt one.
    #[must_use]
    pub fn snapshots(&self) -> Vec<SnapshotId> {
        let mut ids = Vec::new();
        for (last, path) in self.snapshot_files() {
            let count_before = ids.len();
            ids.extend(self.marks.iter().filter(|id| id.last() == last));

            // Use the footer only without a mark: a mark has a checksum of its own, and a footer
            // has none.
            if ids.len() == count_before
                && let Ok(file) = self.segment_dir.files.open_read(&path)
                && let Some(id) = snapshot_id_in_footer(&file, last)
            {
                ids.push(id);
            }
        }

        ids.sort_by_key(|id| (id.index, id.term, id.bytes, id.checksum));
        ids.dedup();
        ids
    }

    /// Opens all files of the snapshot that ends at `last`, also those that repairs have kept.
    #[must_use]
    pub fn open_snapshot(&self, last: RecordId) -> SnapshotCopies {
        let paths = self.snapshot_files().filter(|(id, _)| *id == last);
        let open = |(_, path): (RecordId, PathBuf)| {
            let file = self.segment_dir.files.open_read(&path).ok()?;
            Some(Box::new(file) as Box<dyn FileHandle>)
        };
        SnapshotCopies(paths.filter_map(open).collect())
    }

    /// Opens the finished snapshot files, also those that repairs have kept.
    #[must_use]
    pub fn snapshot_copies(&self) -> Vec<SnapshotCopy<F>> {
        self.snapshot_files()
            .filter_map(|(last, path)| {
                let marks = self.marks.iter().filter(|id| id.last() == last);
                let file = self.segment_dir.files.open_read(&path).ok()?;
                SnapshotCopy::new(last, path, marks.copied().collect(), file)
            })
            .collect()
    }

    /// Returns some of the log's past metadata values, each with the last entry at that time.
    pub fn metadata(&self) -> impl Iterator<Item = (RecordId, &[u8])> {
        self.metadata
            .values()
            .map(|(last, metadata)| (*last, &metadata[..]))
    }

    /// The identity of the log. Empty if no file names it.
    #[must_use]
    pub fn identity(&self) -> &[u8] {
        &self.segment_dir.identity
    }

    /// Whether opening the log has [trimmed](crate::Recovery::trimmed) a write, and no record was
    /// appended since.
    #[must_use]
    pub fn has_trimmed_write(&self) -> bool {
        self.has_trimmed_write
    }

    /// Opens the files with records, each with the offset of its first record.
    pub(super) fn segments(&self) -> impl Iterator<Item = (Segment<ReadOnly<F>>, u32)> {
        self.record_files.iter().filter_map(|file| {
            let segment = self.segment_dir.open_unchecked(&file.name, &file.header);
            Some((segment.ok()?, file.start))
        })
    }

    /// The finished snapshot files, each with its last entry.
    fn snapshot_files(&self) -> impl Iterator<Item = (RecordId, PathBuf)> {
        let SegmentDir { files, dir, .. } = &self.segment_dir;
        let mut names = files.list(dir).unwrap_or_default();
        names.sort();

        names.into_iter().filter_map(move |name| {
            let (index, term) =
                snapshot::parse_snapshot_name(name_before_repair(&name).unwrap_or(&name))?;
            Some((RecordId { index, term }, dir.join(name)))
        })
    }
}

/// Tracks the last entry and the pending metadata, according to the records since the last gap.
#[derive(Default)]
struct MetadataTracker {
    /// The checksum of the last record.
    last_crc: u32,
    last: Option<RecordId>,
    /// The metadata of the current batch.
    metadata: Option<Vec<u8>>,
}

impl MetadataTracker {
    /// Processes the next record. At the end of a batch with metadata, returns the last entry and
    /// that metadata.
    fn push_record(&mut self, header: &RecordHeader, body: &[u8]) -> Option<(RecordId, Vec<u8>)> {
        if header.previous_crc != self.last_crc {
            *self = Self::default();
        }
        self.last_crc = header.crc;

        let RecordHeader { index, term, .. } = *header;
        match header.record_type {
            RecordType::Entry => self.last = Some(RecordId { index, term }),
            RecordType::Metadata => self.metadata = Some(body.to_vec()),
            RecordType::Checkpoint => {
                let checkpoint = Checkpoint::decode(body)?;
                self.last = Some(checkpoint.last);
                self.metadata = checkpoint.metadata;
            }
            // A truncation or a snapshot mark may remove the last entry.
            RecordType::Truncate | RecordType::Snapshot => self.last = None,
            RecordType::Boot | RecordType::Compact => {}
        }

        if !header.ends_batch {
            return None;
        }
        let metadata = self.metadata.take()?;
        Some((self.last?, metadata))
    }
}

/// Adds an entry to the last chunk if it continues that chunk, and otherwise starts a new chunk.
fn append_to_chunks(chunks: &mut Vec<RunChunk>, entry: RunChunk) {
    match chunks.last_mut() {
        Some(chunk)
            if chunk.file == entry.file
                && chunk.run.term == entry.run.term
                && chunk.run.last + 1 == entry.run.first
                && entry.byte_range.start - chunk.byte_range.start < CHUNK_BYTES =>
        {
            chunk.run.last = entry.run.last;
            chunk.byte_range.end = entry.byte_range.end;
        }
        _ => chunks.push(entry),
    }
}

fn into_disjoint_layers(mut chunks: Vec<RunChunk>) -> Vec<Vec<RunChunk>> {
    chunks.sort_by_key(RunChunk::first_term_and_index);

    let mut layers: Vec<Vec<RunChunk>> = Vec::new();
    for chunk in chunks {
        let ends_before =
            |before: &RunChunk| before.last_term_and_index() < chunk.first_term_and_index();
        match layers
            .iter_mut()
            .find(|layer| layer.last().is_some_and(ends_before))
        {
            Some(layer) => layer.push(chunk),
            None => layers.push(vec![chunk]),
        }
    }
    layers
}

fn read_chunk<F: Files>(
    segment: &Segment<F>,
    chunk: &RunChunk,
    mut next: u64,
    mut bytes_left: usize,
    records: &mut Vec<OwnedRecord>,
) -> io::Result<()> {
    let mut window = segment.window_with_read_size(chunk.byte_range.len());
    let mut offset = chunk.byte_range.start;
    while offset < chunk.byte_range.end
        && let Some((at, header)) = next_record(&mut window, offset)?
    {
        offset = at + header.disk_bytes() as u32;

        let mut payload = Vec::new();
        // A chunk also contains other records, and entries before the wanted one. If a payload is
        // corrupt, `next` does not advance, so the result has no gap.
        if header.record_type == RecordType::Entry
            && header.index == next
            && header.term == chunk.run.term
            && window.read_body(at, &header, &mut payload)?
        {
            bytes_left = bytes_left.saturating_sub(payload.len());
            records.push(OwnedRecord {
                index: next,
                term: header.term,
                kind: header.kind,
                payload: payload.into(),
            });
            next += 1;
            if bytes_left == 0 {
                break;
            }
        }
    }
    Ok(())
}

/// The files of one snapshot in a directory. They may be corrupt.
pub struct SnapshotCopies(Vec<Box<dyn FileHandle>>);

impl std::fmt::Debug for SnapshotCopies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SnapshotCopies").finish_non_exhaustive()
    }
}

impl SnapshotCopies {
    /// Reads one of the [parts](SnapshotId::parts) of the snapshot. Of several copies, it prefers a
    /// block that fits the checksum before it in one of them. The caller still has to verify it.
    #[must_use]
    pub fn read_part(&self, offset: u64, length: usize) -> Option<Vec<u8>> {
        let mut copies = self.read_from_each_copy(offset, length);
        if copies.len() < 2 {
            return copies.pop();
        }

        let checksums = self.read_from_each_copy(offset.saturating_sub(4), 4);
        let is_valid_block = |copy: &Vec<u8>| {
            let mut checksums = checksums.iter().filter_map(|bytes| split_block(bytes));
            split_block(copy).is_some_and(|(payload, crc)| {
                checksums.any(|(_, before)| crc32c::crc32c_append(before, payload) == crc)
            })
        };
        let best = copies.iter().position(is_valid_block).unwrap_or(0);
        Some(copies.swap_remove(best))
    }

    /// Reads `length` bytes at `offset` from each copy that has them.
    fn read_from_each_copy(&self, offset: u64, length: usize) -> Vec<Vec<u8>> {
        self.0
            .iter()
            .filter_map(|file| {
                let mut bytes = vec![0; length];
                (read_full(&**file, &mut bytes, offset).ok()? == length).then_some(bytes)
            })
            .collect()
    }
}

fn snapshot_id_in_footer(
    file: &impl FileHandle,
    RecordId { index, term }: RecordId,
) -> Option<SnapshotId> {
    let bytes = file.len().ok()?;
    let mut footer = [0; FOOTER_BYTES];
    read_full(file, &mut footer, bytes.checked_sub(FOOTER_BYTES as u64)?).ok()?;
    let checksum = Footer::decode(&footer)?.checksum;

    let id = SnapshotId {
        index,
        term,
        bytes,
        checksum,
    };
    id.is_valid().then_some(id)
}
