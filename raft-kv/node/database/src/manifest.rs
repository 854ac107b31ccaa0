//! The manifest of an image: its files, and the hash of each block.
//!
//! Blocks are numbered consecutively across all files. The last block of a file may be short. A
//! block is identified by its hash, wherever it is. So a node can reuse the pages of its old files
//! even if they are at other offsets, and never uses a block of another image by mistake.
//!
//! # Format
//!
//! A manifest begins with the file list, encoded with postcard: the number of files, and the name
//! and the size of each. For each block, the first 16 bytes of its SHA-256 follow. A block has 4
//! KiB. In an image of more than 16 GiB, the block size is the smallest power of two for which 2²²
//! blocks hold the image.

use std::collections::BTreeSet;
use std::{fmt, io};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::Image;
use crate::backup_format::{CHUNK_BYTES, database_closed_error};
use crate::revocable_handle::Revocable;

/// The smallest block size, which is the page size of most storage engines.
const BLOCK_BYTES_MIN: u64 = 4096;
/// The maximum number of full blocks in an image, which bounds the memory for a manifest.
pub(crate) const IMAGE_BLOCKS_MAX: u64 = 1 << 22;
const IMAGE_BYTES_MAX: u64 = IMAGE_BLOCKS_MAX * CHUNK_BYTES;
const IMAGE_FILES_MAX: usize = 1 << 16;
const FILE_NAME_BYTES_MAX: usize = 255;

pub(crate) const FILE_LIST_BYTES_MAX: usize = IMAGE_FILES_MAX * (FILE_NAME_BYTES_MAX + 16);
pub(crate) const MANIFEST_BYTES_MAX: u64 = FILE_LIST_BYTES_MAX as u64
    + (IMAGE_BLOCKS_MAX + IMAGE_FILES_MAX as u64) * size_of::<Hash>() as u64;

/// A truncated SHA-256, which identifies a block or a manifest by its content.
pub(crate) type Hash = [u8; 16];

pub(crate) fn hash(bytes: &[u8]) -> Hash {
    let whole: [u8; 32] = Sha256::digest(bytes).into();
    *whole.first_chunk().expect("16 is less than 32")
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct FileEntry {
    pub(crate) name: String,
    pub(crate) bytes: u64,
}

impl FileEntry {
    /// Splits the file into chunks of `size` bytes. Returns the offset and the length of each
    /// chunk.
    pub(crate) fn chunk_ranges(&self, size: u64) -> impl Iterator<Item = (u64, usize)> + use<> {
        let bytes = self.bytes;
        let offsets = (0..bytes).step_by(size as usize);
        offsets.map(move |offset| (offset, size.min(bytes - offset) as usize))
    }
}

/// Validates the file names and the size of an image. A name from a backup or a member must not
/// escape the directory.
pub(crate) fn validate_file_list(files: &[FileEntry]) -> io::Result<()> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
    let mut names = BTreeSet::new();
    for FileEntry { name, .. } in files {
        let is_valid = (1..=FILE_NAME_BYTES_MAX).contains(&name.len())
            && !name.starts_with('.')
            && name.bytes().all(is_plain);
        if !is_valid || !names.insert(name) {
            return Err(invalid_data(format_args!(
                "an image cannot have a file {name:?}, or has it twice"
            )));
        }
    }

    if files.is_empty() || files.len() > IMAGE_FILES_MAX || total_bytes(files) > IMAGE_BYTES_MAX {
        return Err(invalid_data(
            "an image must have 1 to 65,536 files, and at most 4 TiB",
        ));
    }
    Ok(())
}

fn total_bytes(files: &[FileEntry]) -> u64 {
    let sizes = files.iter().map(|file| file.bytes);
    sizes.fold(0, u64::saturating_add)
}

fn choose_block_bytes(files: &[FileEntry]) -> u64 {
    let least = total_bytes(files).div_ceil(IMAGE_BLOCKS_MAX);
    least.next_power_of_two().max(BLOCK_BYTES_MIN)
}

pub(crate) fn is_valid_block_size(bytes: u64) -> bool {
    bytes.is_power_of_two() && (BLOCK_BYTES_MIN..=CHUNK_BYTES).contains(&bytes)
}

pub(crate) fn invalid_data(reason: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// The location of a block in the files of an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct BlockLocation {
    /// The index of the block's file in the file list.
    pub(crate) file_index: usize,
    pub(crate) offset: u64,
    pub(crate) length: usize,
}

pub(crate) struct Manifest {
    pub(crate) files: Vec<FileEntry>,
    pub(crate) block_bytes: u64,
    /// The number of the first block of each file.
    first_blocks: Vec<u64>,
    hashes: Bytes,
    pub(crate) encoded: Bytes,
}

impl Manifest {
    /// Computes the manifest of an image, by reading and hashing all its files.
    pub(crate) fn from_image(
        image: &Revocable<Image>,
        is_cancelled: &dyn Fn() -> bool,
    ) -> io::Result<Self> {
        let files = image
            .with(Image::file_list)
            .ok_or_else(database_closed_error)??;
        let block_bytes = choose_block_bytes(&files) as usize;
        let mut encoded = postcard::to_vec(&files).map_err(io::Error::other)?;

        let mut chunk = Vec::new();
        for (file, entry) in files.iter().enumerate() {
            for (offset, length) in entry.chunk_ranges(CHUNK_BYTES) {
                chunk.resize(length, 0);
                let read = image.with(|image| image.read(file, offset, &mut chunk));
                read.filter(|_| !is_cancelled())
                    .ok_or_else(database_closed_error)??;
                encoded.extend(chunk.chunks(block_bytes).flat_map(hash));
            }
        }
        Self::decode(encoded.into())
    }

    pub(crate) fn decode(encoded: Bytes) -> io::Result<Self> {
        let (files, hashes): (Vec<FileEntry>, _) =
            postcard::take_from_bytes(&encoded).map_err(invalid_data)?;
        validate_file_list(&files)?;

        let block_bytes = choose_block_bytes(&files);
        let mut count = 0;
        let mut first_blocks = Vec::with_capacity(files.len());
        for file in &files {
            first_blocks.push(count);
            count += file.bytes.div_ceil(block_bytes);
        }
        if hashes.len() as u64 != count * size_of::<Hash>() as u64 {
            return Err(invalid_data(
                "the manifest does not have a hash for each block",
            ));
        }

        Ok(Self {
            files,
            block_bytes,
            first_blocks,
            hashes: encoded.slice_ref(hashes),
            encoded,
        })
    }

    pub(crate) fn block_count(&self) -> u64 {
        (self.hashes.len() / size_of::<Hash>()) as u64
    }

    /// Returns the location and the hash of a block, or `None` if no block has this number.
    pub(crate) fn block(&self, number: u64) -> Option<(BlockLocation, Hash)> {
        let (hashes, _) = self.hashes.as_chunks();
        let hash = *hashes.get(usize::try_from(number).ok()?)?;

        // An empty file has the same first block number as the next file, so take the last match.
        let file_index = self.first_blocks.partition_point(|first| *first <= number) - 1;
        let offset = (number - self.first_blocks.get(file_index)?) * self.block_bytes;
        let length = self
            .block_bytes
            .min(self.files.get(file_index)?.bytes - offset) as usize;
        let location = BlockLocation {
            file_index,
            offset,
            length,
        };
        Some((location, hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{file_entry, hex, image_of, manifest_of};

    fn sample_manifest() -> Manifest {
        manifest_of(&[("a", &[1; 4097]), ("empty", &[]), ("b", b"xyz")])
    }

    fn decode_list(files: &[FileEntry]) -> io::Result<Manifest> {
        Manifest::decode(postcard::to_vec(files).unwrap().into())
    }

    #[test]
    fn manifest_matches_golden_bytes() {
        let golden = [
            "03",
            "0161 8120",
            "05656d707479 00",
            "0162 03",
            "3431383721510cf1c211de027cf958c1",
            "4bf5122f344554c53bde2ebb8cd2b7e3",
            "3608bca1e44ea6c4d268eb6db0226026",
        ];
        assert_eq!(
            hex(&sample_manifest().encoded),
            golden.concat().replace(' ', "")
        );
    }

    #[test]
    fn blocks_are_numbered_consecutively_across_files() {
        let manifest = sample_manifest();
        let position = |number| {
            let (location, _) = manifest.block(number)?;
            Some((location.file_index, location.offset, location.length))
        };

        assert_eq!(position(0), Some((0, 0, 4096)));
        assert_eq!(position(1), Some((0, 4096, 1)));
        assert_eq!(position(2), Some((2, 0, 3)));
        assert_eq!(position(3), None);
        assert_eq!(position(u64::MAX), None);
    }

    #[test]
    fn block_size_grows_for_images_over_16_gib() {
        let block_bytes = |bytes| choose_block_bytes(&[file_entry("a", bytes)]);
        assert_eq!(block_bytes(0), 4096);
        assert_eq!(block_bytes(16 << 30), 4096);
        assert_eq!(block_bytes((16 << 30) + 1), 8192);
        assert_eq!(block_bytes(4 << 40), 1 << 20);
    }

    #[test]
    fn truncated_or_padded_manifest_is_rejected() {
        let encoded = sample_manifest().encoded;
        for length in 0..encoded.len() {
            assert!(
                Manifest::decode(encoded.slice(..length)).is_err(),
                "{length}"
            );
        }
        assert!(Manifest::decode([&encoded[..], &[0; 16]].concat().into()).is_err());
    }

    #[test]
    fn unsafe_or_duplicate_file_names_are_rejected() {
        assert!(decode_list(&[file_entry("A-z_0.9", 0)]).is_ok());

        let long = "a".repeat(256);
        for name in [
            "", ".", "..", "../a", "/a", "a/b", "a\\b", "a\0", "é", &long,
        ] {
            assert!(decode_list(&[file_entry(name, 0)]).is_err(), "{name:?}");
        }
        assert!(decode_list(&[file_entry("a", 0), file_entry("a", 0)]).is_err());
    }

    #[test]
    fn file_count_or_image_size_beyond_the_limits_is_rejected() {
        assert!(validate_file_list(&[]).is_err());
        assert!(validate_file_list(&[file_entry("a", 4 << 40)]).is_ok());
        assert!(validate_file_list(&[file_entry("a", 4 << 40), file_entry("b", 1)]).is_err());
        assert!(validate_file_list(&[file_entry("a", u64::MAX), file_entry("b", 1)]).is_err());

        let many: Vec<_> = (0..=IMAGE_FILES_MAX)
            .map(|n| file_entry(&n.to_string(), 0))
            .collect();
        assert!(validate_file_list(&many).is_err());

        // No memory is reserved for the files that a list only announces.
        let announced = postcard::to_vec(&(u64::MAX >> 1)).unwrap();
        assert!(Manifest::decode(announced.into()).is_err());
    }

    #[test]
    fn computing_a_manifest_fails_if_cancelled_or_the_image_is_revoked() {
        let (revoker, image) = image_of(&[("a", b"xyz")]);
        assert!(Manifest::from_image(&image, &|| true).is_err());

        drop(revoker);
        assert!(Manifest::from_image(&image, &|| false).is_err());
    }
}
