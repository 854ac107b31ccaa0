//! Segment files: creates them ahead of time, opens them with checks, and reads their records.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::error::{Corruption, Failure, OpenError};
use crate::files::{FileHandle, Files};
use crate::format::{
    BlockError, CHECKPOINT_FIXED_BYTES, FORMAT_VERSION, INDEX_AND_COUNTER_MAX, RECORD_HEADER_BYTES,
    RecordHeader, SEGMENT_HEADER_BYTES, SegmentHeader, identity_crc, record_checksum_seed,
    terminator_end,
};
use crate::options::METADATA_BYTES_MAX;
use crate::superblock::read_full;

const SEGMENT_SUFFIX: &str = ".seg";
/// The size of each write that fills a new segment with zeros. Linux caches a write as one unit,
/// and on ext4, each commit then visits all blocks of the unit that it changes.
const ZERO_FILL_WRITE_BYTES: usize = 64 * 1024;
/// The number of zero bytes between two syncs while a segment is filled. It is small enough that a
/// concurrent commit does not wait long for its own sync.
const ZERO_FILL_SYNC_INTERVAL_BYTES: u32 = 8 * 1024 * 1024;
/// The maximum size of the read buffer for a segment.
const WINDOW_BYTES: usize = 64 * 1024;
const WINDOW_BYTES_MIN: usize = 8 * 1024;
/// How far the epoch of a lost header may be from the known boot number, in either direction.
const EPOCH_GUESS_DISTANCE_MAX: u64 = 1024;
/// The maximum number of offsets at which epochs are tried to rebuild a corrupt segment header.
const HEADER_REBUILD_OFFSETS_MAX: usize = 1024;

const ZEROS: [u8; 4096] = [0; 4096];

pub(crate) fn segment_name(number: u64) -> String {
    format!("{number:020}{SEGMENT_SUFFIX}")
}

/// The number in the name of a segment file. `None` for other names.
pub(crate) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(SEGMENT_SUFFIX)?;
    // Accept only the exact form: unused segments are overwritten or removed, and other files do
    // not belong to the log.
    if digits.len() != 20 || !digits.bytes().all(|byte| byte.is_ascii_digit()) {
        return None;
    }
    digits
        .parse()
        .ok()
        .filter(|&number| number <= INDEX_AND_COUNTER_MAX)
}

/// An open segment file.
pub(crate) struct Segment<F: Files> {
    pub(crate) file: F::Handle,
    pub(crate) path: PathBuf,
    pub(crate) header: SegmentHeader,
    /// The [seed](SegmentHeader::salt) of all record checksums in this segment.
    pub(crate) salt: u32,
}

/// The directory of a log's segments, with the header fields that all new segments share.
#[derive(Clone)]
pub(crate) struct SegmentDir<F: Files> {
    pub(crate) files: F,
    pub(crate) dir: PathBuf,
    pub(crate) identity: Arc<[u8]>,
    pub(crate) epoch: u64,
    pub(crate) payload_bytes_max: u32,
    /// The boot number for a salvage. If it is set, wrong file lengths are ignored, and corrupt
    /// headers are rebuilt with an epoch near this number.
    pub(crate) salvage_boot: Option<u64>,
}

impl<F: Files> SegmentDir<F> {
    /// Creates a `SegmentDir` that only opens existing segments, whose headers contain their own
    /// settings.
    pub(crate) fn for_reading(files: F, dir: &Path, identity: &[u8]) -> Self {
        SegmentDir {
            files,
            dir: dir.to_path_buf(),
            identity: identity.into(),
            epoch: 0,
            payload_bytes_max: 0,
            salvage_boot: None,
        }
    }

    /// Like [`for_reading`](Self::for_reading), but also opens segments with a corrupt header or a
    /// wrong length. `boot` is a boot number of the log, as recent as possible.
    pub(crate) fn for_salvage(files: F, dir: &Path, identity: &[u8], boot: u64) -> Self {
        SegmentDir {
            salvage_boot: Some(boot),
            ..Self::for_reading(files, dir, identity)
        }
    }

    /// Creates a segment of `size` bytes in a new file. The file and its name are durable on
    /// return. Setting `stop` aborts the creation.
    pub(crate) fn create(
        &self,
        number: u64,
        size: u32,
        stop: &AtomicBool,
    ) -> Result<Segment<F>, Failure> {
        let header = self.new_header(number, size, false);
        self.write_durably(header, |path, header| {
            self.create_zeroed_file(path, header, stop)
        })
    }

    /// Creates a segment of `size` bytes from the spare file with this size and the number `spare`.
    ///
    /// The old bytes stay. None of them is valid in the new segment, because every checksum depends
    /// on number and epoch, and no number is used twice in one epoch. The segment is not in use
    /// before the superblock says so, so a crash here leaves a spare file.
    pub(crate) fn recycle(
        &self,
        number: u64,
        size: u32,
        spare: u64,
    ) -> Result<Segment<F>, Failure> {
        let header = self.new_header(number, size, true);
        let from = self.dir.join(segment_name(spare));

        self.write_durably(header, |path, header| {
            if spare != number {
                self.files.rename(&from, path)?;
            }
            let file = self.files.open(path)?;

            // Like every write, this one is followed by zeros, so there is no old record where the
            // checkpoint will be.
            let mut head = header.encode(&self.identity);
            head.resize(
                terminator_end(SEGMENT_HEADER_BYTES, header.size) as usize,
                0,
            );
            file.write_all_at(&head, 0)?;
            file.sync_all()?;
            Ok(file)
        })
    }

    fn new_header(&self, number: u64, size: u32, is_recycled: bool) -> SegmentHeader {
        SegmentHeader {
            number,
            epoch: self.epoch,
            size,
            payload_bytes_max: self.payload_bytes_max,
            identity_crc: identity_crc(&self.identity),
            is_recycled,
        }
    }

    /// Writes a segment file with `write`, and makes its name durable.
    fn write_durably(
        &self,
        header: SegmentHeader,
        write: impl FnOnce(&Path, &SegmentHeader) -> io::Result<F::Handle>,
    ) -> Result<Segment<F>, Failure> {
        let path = self.dir.join(segment_name(header.number));
        let written = write(&path, &header).and_then(|file| {
            self.files.sync_dir(&self.dir)?;
            Ok(file)
        });

        match written {
            Ok(file) => Ok(Segment {
                file,
                path,
                salt: header.salt(),
                header,
            }),
            Err(source) => {
                // An unfinished file only wastes space. If the removal fails, the next start
                // removes it.
                let _ = self.files.remove(&path);
                Err(Failure::new("make the segment ready", &path, source))
            }
        }
    }

    fn create_zeroed_file(
        &self,
        path: &Path,
        header: &SegmentHeader,
        stop: &AtomicBool,
    ) -> io::Result<F::Handle> {
        let file = self.files.create(path)?;

        // Writing zeros allocates the blocks. Commits then change no file metadata, so `fdatasync`
        // is fast and needs no free space, unless the file system copies blocks on write.
        let zeros = vec![0; ZERO_FILL_WRITE_BYTES.min(header.size as usize)];
        let mut offset = 0;
        while offset < header.size {
            if stop.load(Ordering::Relaxed) {
                return Err(io::Error::other("the log was closed"));
            }

            let bytes = zeros
                .get(..(header.size - offset) as usize)
                .unwrap_or(&zeros);
            file.write_all_at(bytes, u64::from(offset))?;
            offset += bytes.len() as u32;

            // Sync in small steps, because one large sync would delay the commits of the log.
            if offset < header.size && offset.is_multiple_of(ZERO_FILL_SYNC_INTERVAL_BYTES) {
                file.sync_data()?;
            }
        }

        // The header comes last, so a file with a header is always complete.
        file.sync_all()?;
        file.write_all_at(&header.encode(&self.identity), 0)?;
        file.sync_all()?;
        Ok(file)
    }

    /// Renames a segment file, durably.
    pub(crate) fn rename(&self, from: u64, to: u64) -> Result<(), Failure> {
        let [from, to] = [from, to].map(|number| self.dir.join(segment_name(number)));
        self.files
            .rename(&from, &to)
            .and_then(|()| self.files.sync_dir(&self.dir))
            .map_err(|source| Failure::new("rename the segment", &from, source))
    }

    /// Removes segment files, durably. Missing files are not an error.
    pub(crate) fn remove(&self, numbers: impl IntoIterator<Item = u64>) -> Result<(), Failure> {
        let mut has_removed = false;
        for number in numbers {
            let path = self.dir.join(segment_name(number));
            match self.files.remove(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                result => {
                    result.map_err(|source| Failure::new("remove the segment", &path, source))?;
                }
            }
            has_removed = true;
        }

        // A sync is expensive, and without a removal there is nothing to make durable.
        if has_removed {
            self.files
                .sync_dir(&self.dir)
                .map_err(|source| Failure::new("sync the directory", &self.dir, source))?;
        }
        Ok(())
    }

    /// Opens a segment. Anything but a complete segment with this number is an error.
    pub(crate) fn open(&self, number: u64) -> Result<Segment<F>, OpenError> {
        let segment = self.open_file(number)?;
        if segment.header.number != number {
            let corruption = Corruption::SegmentForeign;
            return Err(OpenError::corrupt(&segment.path, 0, None, corruption));
        }
        Ok(segment)
    }

    /// Reopens a segment, and fails if its header differs from `header`.
    pub(crate) fn reopen(&self, header: &SegmentHeader) -> Result<Segment<F>, OpenError> {
        let segment = self.open(header.number)?;
        if segment.header != *header {
            let corruption = Corruption::SegmentForeign;
            return Err(OpenError::corrupt(&segment.path, 0, None, corruption));
        }
        Ok(segment)
    }

    /// Opens the file with the name of segment `number`. It must be a complete segment of this log,
    /// but its header may contain another number. See also [`for_salvage`](Self::for_salvage).
    pub(crate) fn open_file(&self, number: u64) -> Result<Segment<F>, OpenError> {
        let path = self.dir.join(segment_name(number));
        let read_error = |source| Failure::from_read_error("read the segment", &path, source);
        let file = match self.files.open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Err(OpenError::corrupt(
                    &path,
                    0,
                    None,
                    Corruption::SegmentMissing,
                ));
            }
            result => result.map_err(read_error)?,
        };

        let stored = match read_header(&file).map_err(read_error)? {
            Ok(header) => Some(header),
            Err(BlockError::Corrupt) => None,
            Err(BlockError::UnknownVersion(found)) => {
                return Err(unknown_version_error(path, found));
            }
        };
        // Reject a segment of another log. Its name does not reveal it, because all logs name their
        // segments alike.
        if stored
            .as_ref()
            .is_some_and(|header| !self.belongs_to_log(header))
        {
            return Err(OpenError::corrupt(
                &path,
                0,
                None,
                Corruption::SegmentForeign,
            ));
        }

        let header = self
            .stored_or_rebuilt_header(&file, number, stored)
            .map_err(read_error)?;
        let header =
            header.ok_or_else(|| OpenError::corrupt(&path, 0, None, Corruption::SegmentHeader))?;

        let expected = u64::from(header.size);
        let found = file.len().map_err(read_error)?;
        // Check the length too, because an incompletely copied file has a valid header.
        if expected != found && self.salvage_boot.is_none() {
            let corruption = Corruption::SegmentLength { expected, found };
            return Err(OpenError::corrupt(
                &path,
                expected.min(found),
                None,
                corruption,
            ));
        }

        Ok(Segment {
            file,
            path,
            salt: header.salt(),
            header,
        })
    }

    /// Finds the header with which the records in a segment file verify, even if its first block is
    /// corrupt or its length is wrong. `None` if the file has no record of this log.
    pub(crate) fn find_header(&self, name: &str, number: u64) -> io::Result<Option<SegmentHeader>> {
        let file = self.files.open_read(&self.dir.join(name))?;
        let stored = match read_header(&file)? {
            Ok(header) => self.belongs_to_log(&header).then_some(header),
            Err(BlockError::Corrupt) => None,
            Err(BlockError::UnknownVersion(_)) => return Ok(None),
        };
        self.stored_or_rebuilt_header(&file, number, stored)
    }

    fn belongs_to_log(&self, header: &SegmentHeader) -> bool {
        header.identity_crc == identity_crc(&self.identity)
    }

    /// Returns the stored header of a segment file if it has the right number. Otherwise tries to
    /// rebuild the header from the records.
    fn stored_or_rebuilt_header(
        &self,
        file: &F::Handle,
        number: u64,
        stored: Option<SegmentHeader>,
    ) -> io::Result<Option<SegmentHeader>> {
        match stored {
            Some(header) if header.number == number => Ok(Some(header)),
            // A header with another number was misplaced, or the file is being recycled.
            stored => Ok(self.rebuild_header(file, number)?.or(stored)),
        }
    }

    /// Opens a segment file with the result of [`find_header`](Self::find_header). If the file has
    /// been recycled since, none of its new records verifies.
    pub(crate) fn open_unchecked(
        &self,
        name: &str,
        header: &SegmentHeader,
    ) -> io::Result<Segment<F>> {
        let path = self.dir.join(name);
        Ok(Segment {
            file: self.files.open_read(&path)?,
            path,
            salt: header.salt(),
            header: header.clone(),
        })
    }

    /// Rebuilds a lost segment header, by guessing its epoch until a record of the file verifies.
    fn rebuild_header(&self, file: &F::Handle, number: u64) -> io::Result<Option<SegmentHeader>> {
        let (Some(boot), Ok(length)) = (self.salvage_boot, u32::try_from(file.len()?)) else {
            return Ok(None);
        };

        // Round the size up to 8 bytes, because a shortened file may end before the padding of its
        // last record.
        let size = length.saturating_add(7) & !7;
        let template = self.new_header(number, size, true);
        let guess = |epoch| SegmentHeader {
            epoch,
            payload_bytes_max: size,
            ..template
        };

        // Try epochs on both sides of the boot number, which may come from an old segment or an
        // outdated superblock.
        let earlier = (boot.saturating_sub(EPOCH_GUESS_DISTANCE_MAX)..=boot).rev();
        let later = boot + 1..=INDEX_AND_COUNTER_MAX.min(boot + EPOCH_GUESS_DISTANCE_MAX);
        let guesses = earlier.chain(later).map(guess);

        let mut bytes = vec![0; WINDOW_BYTES + RECORD_HEADER_BYTES];
        let mut tried_count = 0;
        for start in (SEGMENT_HEADER_BYTES..size).step_by(WINDOW_BYTES) {
            let filled = read_full(file, &mut bytes, start.into())?;

            let candidates = bytes
                .get(..filled)
                .unwrap_or_default()
                .windows(RECORD_HEADER_BYTES);
            for (at, candidate) in (start..size).zip(candidates).step_by(8) {
                if !RecordHeader::looks_like_record(candidate, number) {
                    continue;
                }

                let found = guesses.clone().find(|header| {
                    RecordHeader::decode(candidate, record_checksum_seed(header.salt(), at), number)
                        .is_some()
                });
                tried_count += 1;
                if found.is_some() || tried_count == HEADER_REBUILD_OFFSETS_MAX {
                    return Ok(found);
                }
            }
        }
        Ok(None)
    }
}

/// Reads the first block of a segment. A file that is too short for it counts as corrupt.
fn read_header(file: &impl FileHandle) -> io::Result<Result<SegmentHeader, BlockError>> {
    let mut block = vec![0; SEGMENT_HEADER_BYTES as usize];
    let filled = read_full(file, &mut block, 0)?;
    block.truncate(filled);
    Ok(SegmentHeader::decode(&block))
}

pub(crate) fn unknown_version_error(file: PathBuf, found: u32) -> OpenError {
    OpenError::UnknownVersion {
        file,
        found,
        known: FORMAT_VERSION,
    }
}

impl<F: Files> Segment<F> {
    /// Whether the file is long enough for all the zeros that follow a write up to `end`.
    pub(crate) fn has_complete_terminator(&self, end: u32) -> io::Result<bool> {
        // Use the header's size only if the header is the stored one. A rebuilt header has only the
        // size that is left of the file.
        let is_stored = read_header(&self.file)?.is_ok_and(|stored| stored == self.header);
        let size = if is_stored {
            self.header.size
        } else {
            u32::MAX
        };

        Ok(self.file.len()? >= terminator_end(end, size).into())
    }

    pub(crate) fn window(&self) -> SegmentWindow<'_, F> {
        self.window_with_read_size(WINDOW_BYTES)
    }

    /// Creates a buffered reader that reads about `bytes` at a time, for short reads.
    pub(crate) fn window_with_read_size(&self, bytes: usize) -> SegmentWindow<'_, F> {
        SegmentWindow {
            segment: self,
            buf: Vec::new(),
            start: 0,
            read_bytes: bytes.clamp(WINDOW_BYTES_MIN, WINDOW_BYTES),
        }
    }
}

/// Bytes of a segment that are not a valid record.
#[derive(Default)]
pub(crate) struct NonRecordBytes {
    /// The number of bytes. 0 at the end of the segment.
    pub(crate) bytes: u32,
    /// The number of bytes that are not zero.
    pub(crate) nonzero_count: u32,
    /// One more than the offset of the last nonzero byte.
    pub(crate) nonzero_end: u32,
}

/// Reads a segment through a buffer of at most [`WINDOW_BYTES`].
pub(crate) struct SegmentWindow<'a, F: Files> {
    segment: &'a Segment<F>,
    buf: Vec<u8>,
    /// The offset of `buf` in the segment.
    start: u32,
    /// The minimum size of a read from the file, in bytes.
    read_bytes: usize,
}

impl<F: Files> SegmentWindow<'_, F> {
    fn segment_bytes(&self) -> u32 {
        self.segment.header.size
    }

    /// Returns at least one and at most `len` bytes at `offset`. Empty at the end of the segment.
    pub(crate) fn bytes_at(&mut self, offset: u32, len: usize) -> io::Result<&[u8]> {
        let len = len
            .min(self.segment_bytes().saturating_sub(offset) as usize)
            .min(WINDOW_BYTES);
        let offset_in_buffer = |window: &Self| {
            let at = offset.checked_sub(window.start)? as usize;
            (at < window.buf.len()).then_some(at)
        };

        let at = match offset_in_buffer(self) {
            Some(at) if at + len <= self.buf.len() => at,
            // Read more than is needed now, because records are mostly read in order.
            _ => {
                self.fill_buffer(offset, len.max(self.read_bytes))?;
                0
            }
        };

        Ok(self
            .buf
            .get(at..(at + len).min(self.buf.len()))
            .unwrap_or_default())
    }

    /// Describes the bytes at `offset` up to the next offset at which a record could begin.
    pub(crate) fn non_record_bytes_at(&mut self, offset: u32) -> io::Result<NonRecordBytes> {
        let bytes = self.bytes_at(offset, ZEROS.len())?;
        // The unused end of a segment is zero. Skip it quickly.
        if bytes == ZEROS {
            return Ok(NonRecordBytes {
                bytes: ZEROS.len() as u32,
                ..NonRecordBytes::default()
            });
        }

        let word = bytes.get(..8).unwrap_or(bytes);
        let last = word.iter().rposition(|&byte| byte != 0);
        Ok(NonRecordBytes {
            bytes: word.len() as u32,
            nonzero_count: word.iter().filter(|&&byte| byte != 0).count() as u32,
            nonzero_end: last.map_or(0, |at| at as u32 + 1),
        })
    }

    fn fill_buffer(&mut self, offset: u32, len: usize) -> io::Result<()> {
        let len = len.min(self.segment_bytes().saturating_sub(offset) as usize);
        self.buf.resize(len, 0);
        self.start = offset;
        match read_full(&self.segment.file, &mut self.buf, u64::from(offset)) {
            Ok(filled) => {
                self.buf.truncate(filled);
                Ok(())
            }
            Err(error) => {
                // After a failed read the buffer's content is unknown, so discard it.
                self.buf.clear();
                Err(error)
            }
        }
    }

    /// Reads the header of the record at `offset`, if its checksum is correct and its payload fits
    /// into the segment.
    pub(crate) fn header(&mut self, offset: u32) -> io::Result<Option<RecordHeader>> {
        let seed = record_checksum_seed(self.segment.salt, offset);
        let number = self.segment.header.number;
        let bytes = self.bytes_at(offset, RECORD_HEADER_BYTES)?;
        let Some(header) = RecordHeader::decode(bytes, seed, number) else {
            return Ok(None);
        };

        // Metadata and checkpoints may be larger than the largest entry.
        let max = (self.segment.header.payload_bytes_max as usize)
            .max(METADATA_BYTES_MAX + CHECKPOINT_FIXED_BYTES);
        let fits = header.payload_bytes as usize <= max
            && u64::from(offset) + header.disk_bytes() <= u64::from(self.segment_bytes());
        Ok(fits.then_some(header))
    }

    /// Verifies the record at `offset`, and returns its header if the checksums of header and
    /// payload are correct.
    pub(crate) fn record(&mut self, offset: u32) -> io::Result<Option<RecordHeader>> {
        let Some(header) = self.header(offset)? else {
            return Ok(None);
        };
        let mut crc = header.crc;
        self.for_each_payload_chunk(offset, &header, |bytes| {
            crc = crc32c::crc32c_append(crc, bytes);
        })?;
        Ok((crc == header.body_crc).then_some(header))
    }

    /// Appends the payload of the record at `offset` to `out`. Returns whether its checksum is
    /// correct.
    pub(crate) fn read_body(
        &mut self,
        offset: u32,
        header: &RecordHeader,
        out: &mut Vec<u8>,
    ) -> io::Result<bool> {
        let mut crc = header.crc;
        self.for_each_payload_chunk(offset, header, |bytes| {
            crc = crc32c::crc32c_append(crc, bytes);
            out.extend_from_slice(bytes);
        })?;
        Ok(crc == header.body_crc)
    }

    fn for_each_payload_chunk(
        &mut self,
        offset: u32,
        header: &RecordHeader,
        mut on_chunk: impl FnMut(&[u8]),
    ) -> io::Result<()> {
        let mut at = offset + RECORD_HEADER_BYTES as u32;
        let end = at + header.payload_bytes;
        while at < end {
            let bytes = self.bytes_at(at, (end - at) as usize)?;
            if bytes.is_empty() {
                // The file has become shorter since it was opened. The checksum will not match.
                break;
            }
            on_chunk(bytes);
            at += bytes.len() as u32;
        }
        Ok(())
    }
}
