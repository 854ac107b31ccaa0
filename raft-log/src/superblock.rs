//! The superblock: the identity of the log, the boot number, and which segments are in use.
//!
//! The superblock is one file with two copies, 4096 bytes apart. Writes replace the older copy in
//! place. So a crash corrupts at most one copy, and a write needs one sync. It needs free space
//! only on a copy-on-write file system. Each copy is one sector.

use std::io;
use std::path::{Path, PathBuf};

use crate::error::{Corruption, Failure, OpenError};
use crate::files::{FileHandle, Files};
use crate::format::{
    BlockError, FORMAT_VERSION, INDEX_AND_COUNTER_MAX, set_block_checksum, verify_block,
};
use crate::options::{FALLBACK_BYTES_MAX, IDENTITY_BYTES_MAX};
use crate::position::{Position, RecordId};
use crate::segment::unknown_version_error;

/// The file name of the superblock, which exists in a log's directory from its creation on. Only a
/// repair replaces the file.
pub const SUPERBLOCK: &str = "superblock";
/// The temporary name of a superblock that is being created. [`Log::open`](crate::Log::open)
/// ignores this file.
pub(crate) const SUPERBLOCK_TEMP_NAME: &str = "superblock.new";
pub(crate) const MAGIC: &[u8; 8] = b"RLOG-SUP";
const COPY_BYTES: usize = 512;
pub(crate) const COPY_DISTANCE_BYTES: u64 = 4096;

/// The content of a superblock copy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct SuperblockContent {
    /// The sequence number, which each write increments. The copy with the higher number is the
    /// current one.
    pub(crate) sequence: u64,
    /// The boot number, which rises each time the log is opened.
    pub(crate) boot: u64,
    /// The first segment in use. Lower ones are compacted.
    pub(crate) segment_first: u64,
    /// The last segment in use. 0 in a new log.
    pub(crate) segment_last: u64,
    /// Everything before this position is durable. After a clean close, it is the end of the log.
    pub(crate) watermark: Position,
    /// The last entry of the log when it ended at the watermark.
    pub(crate) last_at_watermark: RecordId,
    /// Whether a clean close wrote this copy. Then the log ends at the watermark.
    pub(crate) is_closed: bool,
    /// The identity of the log.
    pub(crate) identity: Vec<u8>,
    /// The first segment after the last repair. Files with lower numbers belong to the corrupt log.
    pub(crate) corrupt_below: u64,
    /// The caller's [fallback](crate::advanced::set_fallback), a small value that survives the loss
    /// of all segments. Empty if there is none.
    pub(crate) fallback: Vec<u8>,
}

impl SuperblockContent {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut block = Vec::with_capacity(COPY_BYTES);
        block.extend_from_slice(MAGIC);
        block.extend_from_slice(&FORMAT_VERSION.to_le_bytes());
        // A placeholder for the checksum, which is computed last.
        block.extend_from_slice(&[0; 4]);

        for number in [
            self.sequence,
            self.boot,
            self.segment_first,
            self.segment_last,
            self.watermark.segment,
        ] {
            block.extend_from_slice(&number.to_le_bytes());
        }
        block.extend_from_slice(&self.watermark.offset.to_le_bytes());

        block.extend_from_slice(&(self.identity.len() as u32).to_le_bytes());
        block.extend_from_slice(&self.identity);
        block.resize(64 + IDENTITY_BYTES_MAX, 0);

        block.extend_from_slice(&self.corrupt_below.to_le_bytes());
        block.extend_from_slice(&(self.fallback.len() as u32).to_le_bytes());
        block.extend_from_slice(&self.fallback);
        block.resize(332 + FALLBACK_BYTES_MAX, 0);

        block.extend_from_slice(&u32::from(self.is_closed).to_le_bytes());
        block.extend_from_slice(&self.last_at_watermark.index.to_le_bytes());
        block.extend_from_slice(&self.last_at_watermark.term.to_le_bytes());

        block.resize(COPY_BYTES, 0);
        set_block_checksum(&mut block);
        block
    }

    pub(crate) fn decode(block: &[u8]) -> Result<SuperblockContent, BlockError> {
        let fields = verify_block(block, MAGIC, FORMAT_VERSION)?;
        let number = |at| {
            fields
                .u64(at)
                .filter(|&number| number <= INDEX_AND_COUNTER_MAX)
        };
        let decode = || {
            let identity_bytes = fields.u32(60)? as usize;
            let fallback_bytes = fields.u32(328)? as usize;
            if identity_bytes > IDENTITY_BYTES_MAX || fallback_bytes > FALLBACK_BYTES_MAX {
                return None;
            }

            let first = number(32)?;
            let last = number(40)?;
            let watermark = Position {
                segment: number(48)?,
                offset: fields.u32(56)?,
            };
            // Reject an impossible segment range or watermark, even though the checksum is valid.
            if !(1..=last.max(1)).contains(&first) || watermark.segment > last {
                return None;
            }

            Some(SuperblockContent {
                sequence: number(16)?,
                boot: number(24)?,
                segment_first: first,
                segment_last: last,
                watermark,
                last_at_watermark: RecordId {
                    index: number(464)?,
                    term: fields.u64(472)?,
                },
                is_closed: fields.u32(460)? == 1,
                identity: fields.bytes(64, identity_bytes)?.to_vec(),
                // Reject a number above the first segment, or segments in use would be removed as
                // corrupt.
                corrupt_below: number(320).filter(|&below| below <= first)?,
                fallback: fields.bytes(332, fallback_bytes)?.to_vec(),
            })
        };
        decode().ok_or(BlockError::Corrupt)
    }
}

/// An open superblock.
pub(crate) struct Superblock<F: Files> {
    file: F::Handle,
    path: PathBuf,
    pub(crate) content: SuperblockContent,
    /// Whether only one copy was valid when the superblock was read. That copy may be the older
    /// one.
    pub(crate) has_one_valid_copy: bool,
}

impl<F: Files> Superblock<F> {
    /// Creates the superblock of a new log. The file and its name are durable on return.
    pub(crate) fn create(
        files: &F,
        dir: &Path,
        content: SuperblockContent,
    ) -> Result<Self, Failure> {
        let temporary = dir.join(SUPERBLOCK_TEMP_NAME);
        let path = dir.join(SUPERBLOCK);
        let superblock = Self::create_at(files, &temporary, content)?;

        // Rename the file only when its content is durable, so a file with this name is always
        // complete.
        files
            .rename(&temporary, &path)
            .and_then(|()| files.sync_dir(dir))
            .map_err(|source| Failure::new("create the superblock", &temporary, source))?;
        Ok(Superblock { path, ..superblock })
    }

    /// Creates a superblock at `path`. Its content is durable on return, but not its name.
    pub(crate) fn create_at(
        files: &F,
        path: &Path,
        content: SuperblockContent,
    ) -> Result<Self, Failure> {
        // Both copies are valid from the start, because a missing one would look like corruption.
        // The higher sequence number is odd, so its copy belongs in the first slot (see
        // `write_copy`).
        let mut bytes = SuperblockContent {
            sequence: content.sequence + 1,
            ..content.clone()
        }
        .encode();
        bytes.resize(COPY_DISTANCE_BYTES as usize, 0);
        bytes.extend_from_slice(&content.encode());
        bytes.resize(2 * COPY_DISTANCE_BYTES as usize, 0);

        let create_file = || -> io::Result<F::Handle> {
            let file = files.create(path)?;
            file.write_all_at(&bytes, 0)?;
            file.sync_all()?;
            Ok(file)
        };
        let file =
            create_file().map_err(|source| Failure::new("create the superblock", path, source))?;

        Ok(Superblock {
            file,
            path: path.to_path_buf(),
            content: SuperblockContent {
                sequence: content.sequence + 1,
                ..content
            },
            has_one_valid_copy: false,
        })
    }

    /// Opens the superblock, and reads its newer valid copy.
    pub(crate) fn open(files: &F, dir: &Path) -> Result<Self, OpenError> {
        let path = dir.join(SUPERBLOCK);
        let read_error = |source| Failure::from_read_error("read the superblock", &path, source);
        let file = files.open(&path).map_err(read_error)?;

        let mut newest: Option<SuperblockContent> = None;
        let mut corrupt_copies = 0;
        for copy in 0..2 {
            let mut block = vec![0; COPY_BYTES];
            let filled =
                read_full(&file, &mut block, copy * COPY_DISTANCE_BYTES).map_err(read_error)?;
            match SuperblockContent::decode(block.get(..filled).unwrap_or_default()) {
                // The older copy only counts if the newer one is corrupt.
                Ok(content) => {
                    if newest
                        .as_ref()
                        .is_none_or(|other| other.sequence < content.sequence)
                    {
                        newest = Some(content);
                    }
                }
                // Fail even if the other copy is valid, because the copy with the unknown version
                // may be newer.
                Err(BlockError::UnknownVersion(found)) => {
                    return Err(unknown_version_error(path, found));
                }
                // A crash may have interrupted the write of this copy. One valid copy is enough.
                Err(BlockError::Corrupt) => corrupt_copies += 1,
            }
        }

        let content = newest
            .ok_or_else(|| OpenError::corrupt(&path, 0, None, Corruption::SuperblockUnreadable))?;
        Ok(Superblock {
            file,
            path,
            content,
            has_one_valid_copy: corrupt_copies > 0,
        })
    }

    /// Applies `change` to the content, and durably overwrites the older copy with the result.
    pub(crate) fn write(
        &mut self,
        change: impl FnOnce(&mut SuperblockContent),
    ) -> Result<(), Failure> {
        // Change a clone, so that a failed write changes nothing in memory.
        let mut content = self.content.clone();
        content.is_closed = false;
        change(&mut content);
        content.sequence += 1;

        self.write_copy(&content)?;
        self.content = content;
        Ok(())
    }

    /// Rewrites and syncs the current copy. An earlier process may have failed to sync it. Then it
    /// can be read but is not durable, and a crash during the next write could lose both copies.
    pub(crate) fn rewrite_current_copy(&self) -> Result<(), Failure> {
        self.write_copy(&self.content)
    }

    fn write_copy(&self, content: &SuperblockContent) -> Result<(), Failure> {
        // The sequence number decides the slot: odd first, even second. This way, a write never
        // overwrites the newest copy.
        let offset = if content.sequence % 2 == 1 {
            0
        } else {
            COPY_DISTANCE_BYTES
        };

        // Write the whole page. To change a part of it, the kernel would first read the page, which
        // fails if it is corrupt and the disk or the file system has checksums.
        let mut page = content.encode();
        page.resize(COPY_DISTANCE_BYTES as usize, 0);

        self.file
            .write_all_at(&page, offset)
            .and_then(|()| {
                if self.has_one_valid_copy {
                    // Corruption may have shortened the file. Then its new length must be durable
                    // too.
                    self.file.sync_all()
                } else {
                    self.file.sync_data()
                }
            })
            .map_err(|source| Failure::new("write the superblock", &self.path, source))
    }
}

/// Reads until the buffer is full or the file ends. Returns the number of bytes.
pub(crate) fn read_full<H: FileHandle + ?Sized>(
    file: &H,
    buf: &mut [u8],
    offset: u64,
) -> io::Result<usize> {
    let mut filled = 0;
    while let Some(rest) = buf.get_mut(filled..)
        && !rest.is_empty()
    {
        match file.read_at(rest, offset + filled as u64)? {
            0 => break,
            read => filled += read,
        }
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use xtask_testing::hex;

    use super::*;

    /// Pins the encoding of format version 2, as `log_format.rs` specifies it.
    #[test]
    fn superblock_encoding_matches_golden_bytes() {
        let content = SuperblockContent {
            sequence: 9,
            boot: 4,
            segment_first: 2,
            segment_last: 3,
            watermark: Position {
                segment: 3,
                offset: 1024,
            },
            identity: b"me".to_vec(),
            ..SuperblockContent::default()
        };
        let block = content.encode();
        assert_eq!(hex(&block[..72]), GOLDEN);
        assert!(block.len() == 512 && block[66..].iter().all(|&byte| byte == 0));
        assert_eq!(SuperblockContent::decode(&block), Ok(content.clone()));

        let repaired = SuperblockContent {
            corrupt_below: 2,
            fallback: b"far".to_vec(),
            is_closed: true,
            last_at_watermark: RecordId { index: 7, term: 5 },
            ..content
        };
        let block = repaired.encode();
        assert_eq!(block[460..473], *b"\x01\0\0\0\x07\0\0\0\0\0\0\0\x05");
        assert_eq!(block[320..336], *b"\x02\0\0\0\0\0\0\0\x03\0\0\0far\0");
        assert_eq!(SuperblockContent::decode(&block), Ok(repaired));
    }

    const GOLDEN: &str = "524c4f472d53555002000000fe97d72c0900000000000000040000000000000002000000000000000300000000000000\
        030000000000000000040000020000006d65000000000000";

    /// A copy with impossible numbers is corrupt, even if its checksum is correct.
    #[test]
    fn superblock_copy_with_impossible_numbers_decodes_as_corrupt() {
        let valid = SuperblockContent {
            sequence: 9,
            boot: 4,
            segment_first: 2,
            segment_last: 3,
            watermark: Position {
                segment: 3,
                offset: 1024,
            },
            ..SuperblockContent::default()
        };
        assert_eq!(
            SuperblockContent::decode(&valid.encode()),
            Ok(valid.clone())
        );
        let changes: [fn(&mut SuperblockContent); 9] = [
            |content| content.corrupt_below = 3,
            |content| content.fallback = vec![1; FALLBACK_BYTES_MAX + 1],
            |content| content.sequence = u64::MAX,
            |content| content.boot = INDEX_AND_COUNTER_MAX + 1,
            |content| content.segment_last = u64::MAX,
            |content| content.segment_first = 0,
            |content| content.segment_first = 4,
            |content| content.segment_last = 0,
            |content| content.watermark.segment = 4,
        ];
        for change in changes {
            let mut content = valid.clone();
            change(&mut content);
            assert_eq!(
                SuperblockContent::decode(&content.encode()),
                Err(BlockError::Corrupt),
                "{content:?}"
            );
        }
    }
}
