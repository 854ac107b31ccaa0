//! The encoding of a database's state in a snapshot or a backup.
//!
//! # Format
//!
//! Snapshots and backups begin like those of any application: with the head, an empty session
//! table, and the kind of state, which is 2. The next byte is a *tag*: 0 in a snapshot, 1 in a
//! backup. In a backup, the session table has the toolkit version of the image. In a snapshot, it
//! has version 1.
//!
//! A snapshot ends after the tag. It only states that the database has durably applied at least
//! the snapshot's entries, so it is equal on all members. A backup continues with an image that has
//! applied at least the backup's entries:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of the list, little-endian |
//! | | the list of the files, as in a [manifest](crate::manifest) |
//! | | the content of each file, in that order |

use std::io::{self, Read, Write};
use std::path::Path;

use raft_core::{Index, LogId};
use raft_log::{FileHandle, Files};
use raft_node_machine::SessionTable;
use raft_node_protocol::StateKind;
use raft_node_protocol::release::{FormatVersions, TOOLKIT_VERSION_MAX};

use crate::Image;
use crate::manifest::{
    FILE_LIST_BYTES_MAX, FileEntry, Hash, hash, invalid_data, validate_file_list,
};
use crate::records::empty_session_table;
use crate::revocable_handle::Revocable;

const SNAPSHOT_TAG: u8 = 0;
const BACKUP_TAG: u8 = 1;

/// The number of bytes that are read from a file at once.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

pub(crate) fn write_snapshot_state(at: Index, out: &mut dyn Write) -> io::Result<()> {
    write_state_header(at, FormatVersions::FIRST.toolkit, SNAPSHOT_TAG, out)
}

pub(crate) fn read_snapshot_state(at: LogId, from: &mut dyn Read) -> io::Result<()> {
    SessionTable::read_before_state(at.index, StateKind::Database, TOOLKIT_VERSION_MAX, from)?;
    expect_tag(SNAPSHOT_TAG, from)
}

pub(crate) fn database_closed_error() -> io::Error {
    io::Error::other("the database was closed")
}

/// Writes an image as the state of a backup. Fails if a chunk no longer has the hash in
/// `verified_hashes`, which it had during the trial restore.
pub(crate) fn write_backup_state(
    at: Index,
    toolkit_version: u8,
    image: &Revocable<Image>,
    verified_hashes: &[Hash],
    out: &mut dyn Write,
) -> io::Result<()> {
    let files = image
        .with(Image::file_list)
        .ok_or_else(database_closed_error)??;
    let list = postcard::to_vec(&files).map_err(io::Error::other)?;

    write_state_header(at, toolkit_version, BACKUP_TAG, out)?;
    out.write_all(&(list.len() as u32).to_le_bytes())?;
    out.write_all(&list)?;

    // Copy in chunks, so that the image is locked only for each read, and not while the writer
    // waits for its client.
    let mut chunk = Vec::new();
    let mut verified_hashes = verified_hashes.iter();
    for (file, entry) in files.iter().enumerate() {
        for (offset, length) in entry.chunk_ranges(CHUNK_BYTES) {
            chunk.resize(length, 0);
            let read = image.with(|image| image.read(file, offset, &mut chunk));
            read.ok_or_else(database_closed_error)??;
            if verified_hashes.next() != Some(&hash(&chunk)) {
                return Err(invalid_data("the files of the image have changed"));
            }
            out.write_all(&chunk)?;
        }
    }
    Ok(())
}

/// Reads the state of a backup up to the content of the files, and returns the file list.
pub(crate) fn read_file_list(at: LogId, from: &mut dyn Read) -> io::Result<Vec<FileEntry>> {
    SessionTable::read_before_state(at.index, StateKind::Database, TOOLKIT_VERSION_MAX, from)?;
    read_tag_and_file_list(from)
}

/// Like [`read_file_list`], but starts at the byte that tells a backup from a snapshot. The caller
/// has already read everything before that byte.
pub(crate) fn read_tag_and_file_list(from: &mut dyn Read) -> io::Result<Vec<FileEntry>> {
    expect_tag(BACKUP_TAG, from)?;

    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > FILE_LIST_BYTES_MAX {
        return Err(invalid_data("the list of its files is too long"));
    }

    let mut list = vec![0; length];
    from.read_exact(&mut list)?;
    let files: Vec<FileEntry> = postcard::from_bytes(&list).map_err(invalid_data)?;
    validate_file_list(&files)?;
    Ok(files)
}

/// Reads the content of the listed files, and creates them in a directory.
pub(crate) fn extract_files(
    list: Vec<FileEntry>,
    from: &mut dyn Read,
    files: &impl Files,
    dir: &Path,
) -> io::Result<()> {
    let mut chunk = Vec::new();
    for entry in list {
        let file = files.create(&dir.join(&entry.name))?;
        for (offset, length) in entry.chunk_ranges(CHUNK_BYTES) {
            chunk.resize(length, 0);
            from.read_exact(&mut chunk)?;
            file.write_all_at(&chunk, offset)?;
        }
        file.sync_all()?;
    }
    Ok(())
}

fn write_state_header(
    at: Index,
    toolkit_version: u8,
    tag: u8,
    out: &mut dyn Write,
) -> io::Result<()> {
    let sessions = empty_session_table(at).with_toolkit_version(toolkit_version);
    sessions.write_before_state(StateKind::Database, out)?;
    out.write_all(&[tag])
}

fn expect_tag(tag: u8, from: &mut dyn Read) -> io::Result<()> {
    let mut actual_tag = [0];
    from.read_exact(&mut actual_tag)?;
    if actual_tag != [tag] {
        return Err(invalid_data(
            "a snapshot and a backup of a database cannot replace each other",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{file_entry, hex, image_of};

    const LAST_ENTRY: LogId = LogId::new(7, 2);
    /// The common prefix in hex: an empty session table after entry 7, and the kind of state.
    const PREFIX_HEX: &str = "011900000007904e802080808001808080800100f1b3d093a6d086ecf80102";

    fn sample_snapshot() -> Vec<u8> {
        let mut bytes = Vec::new();
        write_snapshot_state(LAST_ENTRY.index, &mut bytes).unwrap();
        bytes
    }

    fn sample_backup() -> Vec<u8> {
        let (_revoker, image) = image_of(&[("a", b"xyz"), ("b", b"!")]);
        let mut bytes = Vec::new();
        write_backup_state(
            LAST_ENTRY.index,
            1,
            &image,
            &[hash(b"xyz"), hash(b"!")],
            &mut bytes,
        )
        .unwrap();
        bytes
    }

    /// Returns a backup that ends after the file list, and declares `length` as the size of the
    /// list.
    fn backup_with_file_list(length: u32, list: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_state_header(LAST_ENTRY.index, 1, BACKUP_TAG, &mut bytes).unwrap();
        [&bytes[..], &length.to_le_bytes(), list].concat()
    }

    #[test]
    fn snapshot_matches_golden_bytes() {
        assert_eq!(hex(&sample_snapshot()), format!("{PREFIX_HEX}00"));
        read_snapshot_state(LAST_ENTRY, &mut &sample_snapshot()[..]).unwrap();
    }

    #[test]
    fn backup_matches_golden_bytes() {
        let golden = [PREFIX_HEX, "01", "07000000", "02016103016201", "78797a21"];
        let backup = sample_backup();
        assert_eq!(hex(&backup), golden.concat());

        let mut rest = &backup[..];
        let files = read_file_list(LAST_ENTRY, &mut rest).unwrap();
        assert_eq!(files, [file_entry("a", 3), file_entry("b", 1)]);
        assert_eq!(rest, b"xyz!");
    }

    #[test]
    fn backup_fails_if_the_image_changed_after_verification() {
        let (_revoker, image) = image_of(&[("a", b"xyz")]);
        let write = |verified| {
            write_backup_state(LAST_ENTRY.index, 1, &image, &[verified], &mut io::sink())
        };

        write(hash(b"xyz")).unwrap();
        write(hash(b"xyZ")).unwrap_err();
    }

    #[test]
    fn truncated_snapshot_or_backup_is_rejected() {
        let snapshot = sample_snapshot();
        for length in 0..snapshot.len() {
            assert!(read_snapshot_state(LAST_ENTRY, &mut &snapshot[..length]).is_err());
        }

        let backup = sample_backup();
        for length in 0..backup.len() - b"xyz!".len() {
            assert!(read_file_list(LAST_ENTRY, &mut &backup[..length]).is_err());
        }
    }

    #[test]
    fn mixed_up_snapshot_and_backup_or_wrong_index_is_rejected() {
        assert!(read_snapshot_state(LAST_ENTRY, &mut &sample_backup()[..]).is_err());
        assert!(read_file_list(LAST_ENTRY, &mut &sample_snapshot()[..]).is_err());
        assert!(read_snapshot_state(LogId::new(8, 2), &mut &sample_snapshot()[..]).is_err());
    }

    #[test]
    fn snapshot_of_an_in_memory_state_is_unsupported_not_corrupt() {
        let mut bytes = Vec::new();
        empty_session_table(LAST_ENTRY.index)
            .write_before_state(StateKind::Machine, &mut bytes)
            .unwrap();
        bytes.extend(b"the state of another program");

        let error = read_snapshot_state(LAST_ENTRY, &mut &bytes[..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    }

    #[test]
    fn oversized_file_list_or_path_traversal_is_rejected() {
        let rejection = |length: usize, list: &[u8]| {
            let backup = backup_with_file_list(length as u32, list);
            read_file_list(LAST_ENTRY, &mut &backup[..])
                .unwrap_err()
                .to_string()
        };
        assert!(rejection(u32::MAX as usize, &[]).contains("too long"));

        let outside = postcard::to_vec(&vec![file_entry("../lock", 1)]).unwrap();
        assert!(rejection(outside.len(), &outside).contains("../lock"));
    }
}
