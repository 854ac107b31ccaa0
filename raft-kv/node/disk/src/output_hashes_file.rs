//! The file `outputs`: hashes of command outputs, which the next start compares with its replay of
//! the log.
//!
//! The file is overwritten in place and never synced, so it delays no command, and needs no free
//! space. If it is missing or torn, the replay is not compared.
//!
//! # Format
//!
//! The file has the CRC-32C of its content (4 bytes), the length of the content (4), both
//! little-endian, and the content. Later bytes mean nothing. The content is the version, 1, and
//! these fields in packed form, where all numbers are `u64`:
//!
//! - the cluster id (16 bytes)
//! - the id of the build; a list of hashes for the shape of its outputs
//! - the term of the last applied entry
//! - a list of index and sum of output hashes, as in a hash report

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use raft_log::{FileHandle, Files};
use raft_node_replica::wire::{
    RecordedOutputHashes, decode_recorded_outputs, encode_recorded_outputs,
};
use tracing::warn;

/// The most bytes that are read from the file `outputs`. No valid record is larger.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// Returns the path of the file `outputs` in a data directory. The file may not exist.
pub fn path(dir: &Path) -> PathBuf {
    dir.join("outputs")
}

pub(crate) fn read<F: Files>(files: &F, dir: &Path) -> Option<RecordedOutputHashes> {
    let path = path(dir);
    match read_bytes(files, &path).and_then(decode) {
        Ok(outputs) => Some(outputs),
        Err(error) if error.kind() == ErrorKind::NotFound => None,
        Err(error) => {
            warn!(%error, "cannot read {}, so this start cannot check that old commands keep their outputs", path.display());
            None
        }
    }
}

fn read_bytes<F: Files>(files: &F, path: &Path) -> io::Result<Bytes> {
    let file = files.open_read(path)?;
    let mut bytes = vec![0; file.len()?.min(FILE_BYTES_MAX) as usize];
    let mut filled = 0;
    while let Some(rest @ [_, ..]) = bytes.get_mut(filled..) {
        match file.read_at(rest, filled as u64)? {
            0 => return Err(ErrorKind::UnexpectedEof.into()),
            count => filled += count,
        }
    }
    Ok(bytes.into())
}

fn decode(mut bytes: Bytes) -> io::Result<RecordedOutputHashes> {
    let checksum = bytes.try_get_u32_le()?;
    let length = bytes.try_get_u32_le()?;
    bytes.truncate(length as usize);

    if crc32c::crc32c(&bytes) != checksum {
        return Err(io::Error::other("its checksum is wrong"));
    }
    decode_recorded_outputs(bytes).map_err(io::Error::other)
}

pub(crate) fn write<F: Files>(
    files: &F,
    dir: &Path,
    outputs: &RecordedOutputHashes,
) -> io::Result<()> {
    let content = encode_recorded_outputs(outputs);
    let mut bytes = Vec::new();
    bytes.put_u32_le(crc32c::crc32c(&content));
    bytes.put_u32_le(content.len() as u32);
    bytes.extend(content);

    let file = match files.open(&path(dir)) {
        Err(error) if error.kind() == ErrorKind::NotFound => files.create(&path(dir))?,
        opened => opened?,
    };
    file.write_all_at(&bytes, 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::indexing_slicing)]

    use raft_log::OsFiles;
    use raft_node_machine::hash::BuildInfo;

    use super::*;

    fn outputs(sums: &[(u64, u64)]) -> RecordedOutputHashes {
        RecordedOutputHashes {
            cluster: [1; 16],
            build: BuildInfo {
                id: 2,
                output_shape: vec![3],
            },
            last_term: 4,
            sums: sums.to_vec(),
        }
    }

    #[test]
    fn outputs_file_matches_golden_bytes_and_corruption_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        write(&OsFiles, dir.path(), &outputs(&[(5, 300)])).unwrap();

        let bytes = std::fs::read(path(dir.path())).unwrap();
        let expected = [
            &[25, 0, 0, 0, 1][..],
            &[1; 16],
            &[2, 1, 3, 4, 1, 5, 0xac, 2],
        ];
        assert_eq!(bytes[4..], expected.concat());

        for at in 8..bytes.len() {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= 1;
            assert!(decode(corrupt.into()).is_err());
            assert!(decode(bytes[..at].to_vec().into()).is_err());
        }
    }

    #[test]
    fn shorter_hash_record_overwrites_a_longer_record_in_the_file() {
        let dir = tempfile::tempdir().unwrap();
        for record in [outputs(&[(5, 6), (7, 8)]), outputs(&[(9, 0)])] {
            write(&OsFiles, dir.path(), &record).unwrap();
            assert_eq!(read(&OsFiles, dir.path()), Some(record));
        }
    }
}
