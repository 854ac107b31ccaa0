//! Immutable files that consist of blocks with checksums: history files and data files.
//!
//! # Format
//!
//! | blocks | content |
//! |---|---|
//! | any number | what the kind of file defines |
//! | one | the table of all blocks before it, which begins with the version: 1 |
//! | one | the offset of the table, 8 bytes, little-endian |
//!
//! Types are encoded with postcard, without anything between them. Each block ends with a CRC-32C,
//! little-endian, of the file's name, the block's offset (8 bytes, little-endian) and its content.
//! So a block is valid only at its own position.
//!
//! A *length block* has 8 bytes of content: the length of the next block's content, little-endian.
//! A reader can search for length blocks, so it finds the blocks after corruption without the
//! table.
//!
//! The content of a *compressed* block is an LZ4 block, zeros up to an eighth of the original
//! length, the original length and the compressed length (4 bytes each, little-endian). If the
//! compressed length is 0, the original takes the place of the LZ4 block.

use std::fmt;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use bytes::Buf;
use crc32c::{crc32c, crc32c_append};
use raft_log::salvage::{FlippedBit, find_flipped_bit};
use raft_log::{FileHandle, Files};
use raft_node_disk::is_resource_exhaustion;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize, Serializer};

const FORMAT_VERSION: u8 = 1;
const CHECKSUM_BYTES: u64 = 4;
const LAST_BLOCK_BYTES: u64 = 8 + CHECKSUM_BYTES;
const LENGTH_BLOCK_BYTES: usize = 12;
/// The read size of a search for length blocks, because a disk loses whole pages.
const PAGE_BYTES: u64 = 4096;
/// The highest compression ratio; a block that shrinks more is padded. So a limit on the size of
/// files also limits the memory for their content.
const COMPRESSION_RATIO_MAX: usize = 8;
/// A block is stored compressed only if that saves at least its length divided by this.
const COMPRESSION_SAVING_MIN_DIVISOR: usize = 8;
/// How many blocks are written uncompressed after one that did not compress well.
const COMPRESSION_BACKOFF_BLOCKS: u32 = 15;
/// The limit on the decompressed length of a block, so that files from other nodes cannot fill the
/// memory. A block ends after about 16 KiB, so only its last element can be large.
const DECOMPRESSED_BYTES_MAX: usize = 64 << 20;
/// The limit on the number of elements in a block, which bounds the memory to decode it.
pub(super) const BLOCK_ELEMENTS_MAX: usize = 1 << 16;
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// A large file is synced each time it has grown by this much, because a sync of the log may have
/// to wait for its unsynced bytes.
const SYNC_INTERVAL_BYTES: u64 = 8 << 20;

/// The position and length of a block in its file. The length includes the checksum.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct BlockLocation {
    pub(super) offset: u64,
    bytes: u64,
}

impl BlockLocation {
    /// The block that starts at `offset` and has `length` bytes of content.
    pub(super) fn with_content(offset: u64, length: usize) -> Self {
        let bytes = (length as u64).saturating_add(CHECKSUM_BYTES);
        Self { offset, bytes }
    }

    /// The length block that precedes this block.
    pub(super) fn length_block(self) -> Self {
        let offset = self.offset.saturating_sub(LENGTH_BLOCK_BYTES as u64);
        Self::with_content(offset, size_of::<u64>())
    }

    /// The offset of the next block.
    pub(super) fn end(self) -> u64 {
        self.offset.saturating_add(self.bytes)
    }
}

/// Serializes a slice as a byte string. By default, serde would encode one byte at a time.
pub(super) fn serialize_as_bytes<S: Serializer>(bytes: &[u8], to: S) -> Result<S::Ok, S::Error> {
    to.serialize_bytes(bytes)
}

fn checksum(name_checksum: u32, offset: u64, content: &[u8]) -> [u8; 4] {
    crc32c_append(crc32c_append(name_checksum, &offset.to_le_bytes()), content).to_le_bytes()
}

/// Writes a block file sequentially, from its start to its end.
pub(super) struct BlockWriter<'a> {
    file: &'a dyn FileHandle,
    name_checksum: u32,
    /// The bytes that are not written to the file yet.
    buffer: Vec<u8>,
    written_bytes: u64,
    /// Where the unfinished block begins in the buffer.
    block_start: usize,
    /// How many more blocks are written without an attempt to compress them.
    uncompressed_blocks_left: u32,
    is_cancelled: &'a dyn Fn() -> bool,
}

impl<'a> BlockWriter<'a> {
    /// Creates a writer for an empty file. `name` is the file's final name, which the checksums
    /// cover.
    pub(super) fn new(
        file: &'a dyn FileHandle,
        name: &str,
        is_cancelled: &'a dyn Fn() -> bool,
    ) -> Self {
        Self {
            file,
            name_checksum: crc32c(name.as_bytes()),
            buffer: Vec::with_capacity(2 * WRITE_BUFFER_BYTES),
            written_bytes: 0,
            block_start: 0,
            uncompressed_blocks_left: 0,
            is_cancelled,
        }
    }

    /// Resumes a file at the length that [`flush_and_pause`](Self::flush_and_pause) has returned.
    pub(super) fn resume_at(self, written_bytes: u64) -> Self {
        Self {
            written_bytes,
            ..self
        }
    }

    /// Writes all ended blocks, and returns the length of the file so far.
    pub(super) fn flush_and_pause(mut self) -> io::Result<u64> {
        self.flush()?;
        Ok(self.written_bytes)
    }

    /// Encodes a value, and appends it to the unfinished block.
    pub(super) fn append_encoded(&mut self, value: &impl Serialize) -> io::Result<()> {
        postcard::to_extend(value, &mut self.buffer).map_err(io::Error::other)
    }

    /// The length of the unfinished block.
    pub(super) fn block_bytes(&self) -> u64 {
        (self.buffer.len() - self.block_start) as u64
    }

    /// Writes a whole block.
    pub(super) fn write_block(&mut self, content: &[u8]) -> io::Result<BlockLocation> {
        self.buffer.extend_from_slice(content);
        self.end_block()
    }

    /// Ends the unfinished block, compresses it if that saves enough, and puts a length block
    /// before it.
    pub(super) fn end_compressed_block(&mut self) -> io::Result<BlockLocation> {
        let content = self.buffer.get(self.block_start..).unwrap_or_default();
        let length = content.len();

        let mut compressed_length = 0;
        match (self.uncompressed_blocks_left == 0).then(|| lz4_flex::block::compress(content)) {
            Some(mut compressed)
                if compressed.len() <= length - length / COMPRESSION_SAVING_MIN_DIVISOR =>
            {
                compressed_length = compressed.len();
                compressed.resize(
                    compressed_length.max(length.div_ceil(COMPRESSION_RATIO_MAX)),
                    0,
                );
                self.buffer.truncate(self.block_start);
                self.buffer.extend(compressed);
            }
            // Compression saved too little, so skip it for the next blocks. Their values are
            // probably encrypted or compressed too.
            Some(_) => self.uncompressed_blocks_left = COMPRESSION_BACKOFF_BLOCKS,
            None => self.uncompressed_blocks_left -= 1,
        }

        let lengths = [length, compressed_length].map(|bytes| (bytes as u32).to_le_bytes());
        self.buffer.extend(lengths.as_flattened());
        self.insert_length_block();
        self.end_block()
    }

    /// Puts a length block before the unfinished block.
    fn insert_length_block(&mut self) {
        let length = self.block_bytes().to_le_bytes();
        let offset = self.written_bytes + self.block_start as u64;
        let checksum = checksum(self.name_checksum, offset, &length);
        let block = length.into_iter().chain(checksum);
        self.buffer
            .splice(self.block_start..self.block_start, block);
        self.block_start += LENGTH_BLOCK_BYTES;
    }

    pub(super) fn end_block(&mut self) -> io::Result<BlockLocation> {
        let offset = self.written_bytes + self.block_start as u64;
        let content = self.buffer.get(self.block_start..).unwrap_or_default();
        let checksum = checksum(self.name_checksum, offset, content);
        self.buffer.extend(checksum);
        let bytes = self.block_bytes();

        if self.buffer.len() >= WRITE_BUFFER_BYTES {
            self.flush()?;
        }
        self.block_start = self.buffer.len();
        Ok(BlockLocation { offset, bytes })
    }

    /// Ends the file with its table, and returns its length. The caller syncs the end of it.
    pub(super) fn finish(mut self, table: &impl Serialize) -> io::Result<u64> {
        self.append_encoded(&(FORMAT_VERSION, table))?;
        let table = self.end_block()?;
        self.write_block(&table.offset.to_le_bytes())?;
        self.flush_and_pause()
    }

    fn flush(&mut self) -> io::Result<()> {
        if (self.is_cancelled)() {
            return Err(io::Error::other("the node is stopping"));
        }

        append(self.file, self.written_bytes, &self.buffer)?;
        self.written_bytes += self.buffer.len() as u64;
        self.buffer.clear();
        Ok(())
    }
}

/// Writes at the end of a file, and syncs a large file from time to time.
fn append(file: &dyn FileHandle, offset: u64, bytes: &[u8]) -> io::Result<()> {
    file.write_all_at(bytes, offset)?;
    if offset / SYNC_INTERVAL_BYTES != (offset + bytes.len() as u64) / SYNC_INTERVAL_BYTES {
        file.sync_data()?;
    }
    Ok(())
}

/// Removes a file if it exists. If this fails, or a crash undoes it, the next start finds it again.
pub(super) fn remove(files: &impl Files, path: &Path) {
    if let Err(error) = files.remove(path)
        && error.kind() != ErrorKind::NotFound
    {
        tracing::warn!(file = %path.display(), %error, "cannot remove a file");
    }
}

/// A function that returns a handle for one read of a file.
pub(super) type OpenFileFn = dyn Fn(&Path) -> io::Result<Arc<dyn FileHandle>> + Send + Sync;

/// A complete, immutable file of checksummed blocks. Its methods block on disk I/O.
pub struct BlockFile {
    pub(super) bytes: u64,
    pub(super) path: PathBuf,
    name_checksum: u32,
    open: Arc<OpenFileFn>,
    /// A description of the first corruption that a reader has found. The node then replaces the
    /// file.
    pub(super) corruption: OnceLock<String>,
}

impl BlockFile {
    /// Describes an existing file without reading it. `name` is its final name, even if the file is
    /// still at another `path`.
    pub(super) fn new(path: PathBuf, name: &str, bytes: u64, open: Arc<OpenFileFn>) -> Self {
        Self {
            bytes,
            path,
            name_checksum: crc32c(name.as_bytes()),
            open,
            corruption: OnceLock::new(),
        }
    }

    /// Marks the file as corrupt, and returns the error for the reader.
    pub(super) fn mark_corrupt(&self, reason: impl fmt::Display) -> io::Error {
        let reason = self.corruption.get_or_init(|| reason.to_string());
        let description = format!("{}: {reason}", self.path.display());
        io::Error::new(ErrorKind::InvalidData, CorruptFileError(description))
    }

    /// The file's path and a description of its corruption, if a reader has found any.
    pub(super) fn known_corruption(&self) -> Option<(PathBuf, String)> {
        let reason = self.corruption.get()?;
        Some((
            self.path.clone(),
            format!("{}: {reason}", self.path.display()),
        ))
    }

    /// Marks the file as corrupt if another process has deleted or replaced it, or if it can no
    /// longer be opened.
    pub(super) fn check_file_exists(&self, files: &impl Files) {
        let length = || files.open_read(&self.path)?.len();
        match length().or_else(|_| length()) {
            Ok(bytes) if bytes == self.bytes => return,
            Ok(_) => self.mark_corrupt("its length has changed"),
            Err(error) if is_resource_exhaustion(&error) => return,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.mark_corrupt("it was deleted or moved")
            }
            Err(error) => self.mark_corrupt(error),
        };
    }

    /// Reads a range of bytes. Marks the file as corrupt if two attempts fail, or `is_intact`
    /// rejects their bytes.
    pub(super) fn read_at(
        &self,
        range: Range<u64>,
        is_intact: impl Fn(&[u8]) -> bool,
    ) -> io::Result<Vec<u8>> {
        let Range { start, end } = range;
        if start > end || end > self.bytes {
            return Err(self.mark_corrupt("it is too short"));
        }

        let file = (self.open)(&self.path).map_err(|error| match error.kind() {
            ErrorKind::NotFound => self.mark_corrupt(error),
            // Other errors, such as too many open files, do not mean that this file is corrupt.
            _ => error,
        })?;

        let read = || {
            let mut bytes = vec![0; (end - start) as usize];
            let mut filled = 0;
            while let Some(rest) = bytes.get_mut(filled..).filter(|rest| !rest.is_empty()) {
                match file.read_at(rest, start + filled as u64)? {
                    0 => return Err(ErrorKind::UnexpectedEof.into()),
                    read => filled += read,
                }
            }
            let corrupt_error =
                || io::Error::other(format!("wrong checksum of the block at byte {start}"));
            is_intact(&bytes).then_some(bytes).ok_or_else(corrupt_error)
        };

        // Retry once, because a single failed read does not prove corruption.
        let read = read().or_else(|_| read());
        read.map_err(|error| self.mark_corrupt(error))
    }

    /// Reads the content of a block.
    pub(super) fn read(
        &self,
        BlockLocation { offset, bytes }: BlockLocation,
    ) -> io::Result<Vec<u8>> {
        let mut content = self.read_at(offset..offset.saturating_add(bytes), |block| {
            let parts = block.split_last_chunk();
            parts.is_some_and(|(content, stored_checksum)| {
                *stored_checksum == checksum(self.name_checksum, offset, content)
            })
        })?;
        content.truncate((bytes - CHECKSUM_BYTES) as usize);
        Ok(content)
    }

    /// Reads the content of a block in which exactly one bit is wrong, and corrects it.
    pub(super) fn read_correcting_bit_flip(
        &self,
        block: BlockLocation,
    ) -> Option<(Vec<u8>, FlippedBit)> {
        let mut bytes = self.read_at(block.offset..block.end(), |_| true).ok()?;
        let (content, stored) = bytes.split_last_chunk()?;
        let length = content.len();

        let computed = checksum(self.name_checksum, block.offset, content);
        let [computed, stored] = [computed, *stored].map(u32::from_le_bytes);
        let (byte, mask) = find_flipped_bit(length, computed, stored)?;
        *bytes.get_mut(byte)? ^= mask;
        bytes.truncate(length);

        let flipped = FlippedBit {
            file: self.path.clone(),
            offset: block.offset + byte as u64,
            mask,
        };
        Some((bytes, flipped))
    }

    /// Searches for the first intact length block at or after `from`, and returns the block that
    /// follows it. The returned block may be corrupt.
    pub(super) fn scan_for_next_block(&self, from: u64) -> Option<BlockLocation> {
        // The bytes before `end` at which a length block may still begin.
        let mut window = Vec::new();
        let mut end = from;

        while end < self.bytes {
            let start = end;
            end = (start + 1).next_multiple_of(PAGE_BYTES).min(self.bytes);
            let Ok(page) = self.read_at(start..end, |_| true) else {
                window.clear();
                continue;
            };
            window.extend(page);

            let offsets = end - window.len() as u64..;
            let mut candidates = offsets.zip(window.windows(LENGTH_BLOCK_BYTES));
            let found =
                candidates.find_map(|(offset, bytes)| self.parse_length_block(offset, bytes));
            if found.is_some() {
                return found;
            }
            window.drain(..window.len().saturating_sub(LENGTH_BLOCK_BYTES - 1));
        }
        None
    }

    /// The next block, if the bytes at this offset are a length block.
    fn parse_length_block(&self, offset: u64, bytes: &[u8]) -> Option<BlockLocation> {
        let (content, stored_checksum) = bytes.split_first_chunk::<8>()?;
        let length = u64::from_le_bytes(*content);

        // Require that the announced block fits into the file. The table's offset at the end of the
        // file looks like a length block too, but no block follows it.
        let next = offset + LENGTH_BLOCK_BYTES as u64;
        let fits = (1..self.bytes - next).contains(&length);
        let is_intact = fits && stored_checksum == checksum(self.name_checksum, offset, content);
        is_intact.then(|| BlockLocation::with_content(next, length as usize))
    }

    /// Reads a compressed block, and returns its decompressed content.
    pub(super) fn read_compressed(&self, block: BlockLocation) -> io::Result<Vec<u8>> {
        let mut content = self.read(block)?;
        let corrupt_error = || self.mark_corrupt("a block cannot be decompressed");
        let (rest, lengths) = content.split_last_chunk::<8>().ok_or_else(corrupt_error)?;
        let mut lengths = &lengths[..];
        let length = lengths.get_u32_le() as usize;
        let compressed = lengths.get_u32_le() as usize;

        if compressed == 0 && length == rest.len() {
            content.truncate(length);
            return Ok(content);
        }

        // Limit the claimed length, because the file may come from another node.
        let is_limited = length <= DECOMPRESSED_BYTES_MAX.min(rest.len() * COMPRESSION_RATIO_MAX);
        let compressed = rest
            .get(..compressed)
            .filter(|_| is_limited)
            .ok_or_else(corrupt_error)?;
        lz4_flex::block::decompress(compressed, length).map_err(|_| corrupt_error())
    }

    /// Decodes the content of a block.
    pub(super) fn decode<'a, T: Deserialize<'a>>(&self, mut rest: &'a [u8]) -> io::Result<Vec<T>> {
        let mut all = Vec::new();
        while !rest.is_empty() {
            if all.len() == BLOCK_ELEMENTS_MAX {
                return Err(self.mark_corrupt("a block has too many elements"));
            }
            let next = postcard::take_from_bytes(rest).map_err(|error| self.mark_corrupt(error))?;
            all.push(next.0);
            rest = next.1;
        }
        Ok(all)
    }

    /// Reads the table of blocks at the end of the file.
    pub(super) fn read_table<T: DeserializeOwned>(&self) -> io::Result<T> {
        let end = self.bytes.saturating_sub(LAST_BLOCK_BYTES);
        let last = self.read(BlockLocation {
            offset: end,
            bytes: LAST_BLOCK_BYTES,
        })?;
        let offset = u64::from_le_bytes(last.try_into().unwrap_or_default());
        let bytes = end.saturating_sub(offset);

        let content = self.read(BlockLocation { offset, bytes })?;
        let Some((&FORMAT_VERSION, table)) = content.split_first() else {
            return Err(self.mark_corrupt("this release does not know its version"));
        };
        postcard::from_bytes(table).map_err(|error| self.mark_corrupt(error))
    }
}

/// The cause inside an I/O error that [`BlockFile::mark_corrupt`] returns.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct CorruptFileError(String);

/// Whether an error means that a [`BlockFile`] is corrupt.
pub(super) fn is_corruption(error: &io::Error) -> bool {
    matches!(error.get_ref(), Some(cause) if cause.is::<CorruptFileError>())
}

#[cfg(test)]
pub(crate) mod tests {
    use raft_log::{Files, OsFiles};

    use super::*;

    /// Reads a compressed block that has this content and a correct checksum.
    fn read(content: &[u8]) -> io::Result<Vec<u8>> {
        let dir = tempfile::tempdir()?;
        let path = dir.path().join("file");
        let handle = OsFiles.create(&path)?;
        let mut out = BlockWriter::new(&handle, "file", &|| false);
        let block = out.write_block(content)?;
        let bytes = out.finish(&())?;
        let open: Arc<OpenFileFn> = Arc::new(|path| Ok(Arc::new(OsFiles.open_read(path)?)));
        let file = BlockFile::new(path, "file", bytes, open);
        file.decode(&file.read_compressed(block)?)
    }

    /// A file with correct checksums, whose table has these fields.
    pub(crate) fn file_with_table(table: &impl Serialize) -> BlockFile {
        let handle = Arc::new(tempfile::tempfile().unwrap());
        let out = BlockWriter::new(&*handle, "file", &|| false);
        let bytes = out.finish(table).unwrap();
        BlockFile::new(
            "file".into(),
            "file",
            bytes,
            Arc::new(move |_| Ok(handle.clone())),
        )
    }

    /// The content of a compressed block of zeros, which claims an original length.
    fn compressed_zeros(length: usize, claimed: usize, padded: usize) -> Vec<u8> {
        let mut compressed = lz4_flex::block::compress(&vec![0; length]);
        let lengths = [claimed, compressed.len()].map(|bytes| (bytes as u32).to_le_bytes());
        compressed.resize(compressed.len().max(padded), 0);
        [compressed, lengths.concat()].concat()
    }

    #[test]
    fn forged_compressed_block_is_reported_as_corruption() {
        assert_eq!(read(&compressed_zeros(800, 800, 100)).unwrap(), [0; 800]);
        let many = BLOCK_ELEMENTS_MAX + 1;
        for (content, reason) in [
            (compressed_zeros(800, 800, 99), "cannot be decompressed"),
            (compressed_zeros(800, 799, 100), "cannot be decompressed"),
            (
                compressed_zeros(8, DECOMPRESSED_BYTES_MAX + 1, 9 << 20),
                "cannot be decompressed",
            ),
            (vec![1, 0, 0, 0, 9, 0, 0, 0], "cannot be decompressed"),
            (compressed_zeros(many, many, many), "too many elements"),
        ] {
            let error = read(&content).unwrap_err();
            assert!(
                is_corruption(&error) && error.to_string().contains(reason),
                "{error}"
            );
        }
    }
}
