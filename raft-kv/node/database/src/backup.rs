//! The encoding of a database's state in a snapshot or a backup.
//!
//! # Format
//!
//! Snapshots and backups begin like those of any application: with the head, an empty session
//! table, and the kind of state, which is 2. The next byte is the *form*: 0 in a snapshot, 1 in a
//! backup. In a backup, the session table has the toolkit version of the image. In a snapshot, it
//! has version 1.
//!
//! A snapshot ends after the form. It only states that the database has durably applied at least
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
use crate::loan::Loan;
use crate::manifest::{FileEntry, Hash, LIST_BYTES_MAX, check_files, hash, invalid};
use crate::records::no_sessions;

const REFERENCE: u8 = 0;
const IMAGE: u8 = 1;

/// The number of bytes that are read from a file at once.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

pub(crate) fn write_reference(at: Index, out: &mut dyn Write) -> io::Result<()> {
    write_start(at, FormatVersions::FIRST.toolkit, REFERENCE, out)
}

pub(crate) fn read_reference(at: LogId, from: &mut dyn Read) -> io::Result<()> {
    SessionTable::read_before_state(at.index, StateKind::Database, TOOLKIT_VERSION_MAX, from)?;
    read_form(REFERENCE, from)
}

pub(crate) fn closed() -> io::Error {
    io::Error::other("the database was closed")
}

/// Writes an image as the state of a backup. Fails if a chunk no longer has the hash in
/// `verified_hashes`, which it had during the trial restore.
pub(crate) fn write_image(
    at: Index,
    toolkit_version: u8,
    image: &Loan<Image>,
    verified: &[Hash],
    out: &mut dyn Write,
) -> io::Result<()> {
    let files = image.with(Image::entries).ok_or_else(closed)??;
    let list = postcard::to_allocvec(&files).map_err(io::Error::other)?;

    write_start(at, toolkit_version, IMAGE, out)?;
    out.write_all(&(list.len() as u32).to_le_bytes())?;
    out.write_all(&list)?;

    // The image is locked only for each read, and not while the writer waits for its client.
    let mut chunk = Vec::new();
    let mut verified = verified.iter();
    for (file, entry) in files.iter().enumerate() {
        for (offset, length) in entry.pieces(CHUNK_BYTES) {
            chunk.resize(length, 0);
            let read = image.with(|image| image.read(file, offset, &mut chunk));
            read.ok_or_else(closed)??;
            if verified.next() != Some(&hash(&chunk)) {
                return Err(invalid("the files of the image have changed"));
            }
            out.write_all(&chunk)?;
        }
    }
    Ok(())
}

/// Reads the state of a backup up to the content of the files, and returns the file list.
pub(crate) fn read_file_list(at: LogId, from: &mut dyn Read) -> io::Result<Vec<FileEntry>> {
    SessionTable::read_before_state(at.index, StateKind::Database, TOOLKIT_VERSION_MAX, from)?;
    read_form_and_list(from)
}

/// Like [`read_file_list`], for a reader that has already consumed the kind of state.
pub(crate) fn read_form_and_list(from: &mut dyn Read) -> io::Result<Vec<FileEntry>> {
    read_form(IMAGE, from)?;

    let mut length = [0; 4];
    from.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length) as usize;
    if length > LIST_BYTES_MAX {
        return Err(invalid("the list of its files is too long"));
    }

    let mut list = vec![0; length];
    from.read_exact(&mut list)?;
    let files: Vec<FileEntry> = postcard::from_bytes(&list).map_err(invalid)?;
    check_files(&files)?;
    Ok(files)
}

/// Reads the content of the listed files, and creates them in a directory.
pub(crate) fn read_files(
    list: Vec<FileEntry>,
    from: &mut dyn Read,
    files: &impl Files,
    dir: &Path,
) -> io::Result<()> {
    let mut chunk = Vec::new();
    for entry in list {
        let file = files.create(&dir.join(&entry.name))?;
        for (offset, length) in entry.pieces(CHUNK_BYTES) {
            chunk.resize(length, 0);
            from.read_exact(&mut chunk)?;
            file.write_all_at(&chunk, offset)?;
        }
        file.sync_all()?;
    }
    Ok(())
}

fn write_start(at: Index, toolkit_version: u8, form: u8, out: &mut dyn Write) -> io::Result<()> {
    let sessions = no_sessions(at).with_toolkit_version(toolkit_version);
    sessions.write_before_state(StateKind::Database, out)?;
    out.write_all(&[form])
}

fn read_form(form: u8, from: &mut dyn Read) -> io::Result<()> {
    let mut found = [0];
    from.read_exact(&mut found)?;
    if found != [form] {
        return Err(invalid(
            "a snapshot and a backup of a database cannot replace each other",
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{entry, hex, image_of};

    const AT: LogId = LogId::new(7, 2);
    /// The common prefix in hex: an empty session table after entry 7, and the kind of state.
    const START: &str = "011900000007904e802080808001808080800100f1b3d093a6d086ecf80102";

    fn reference() -> Vec<u8> {
        let mut bytes = Vec::new();
        write_reference(AT.index, &mut bytes).unwrap();
        bytes
    }

    fn backup() -> Vec<u8> {
        let (_lender, image) = image_of(&[("a", b"xyz"), ("b", b"!")]);
        let mut bytes = Vec::new();
        write_image(AT.index, 1, &image, &[hash(b"xyz"), hash(b"!")], &mut bytes).unwrap();
        bytes
    }

    /// Returns a backup that ends after the file list, and declares `length` as the size of the
    /// list.
    fn with_list(length: u32, list: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        write_start(AT.index, 1, IMAGE, &mut bytes).unwrap();
        [&bytes[..], &length.to_le_bytes(), list].concat()
    }

    #[test]
    fn the_bytes_of_a_snapshot_do_not_change() {
        assert_eq!(hex(&reference()), format!("{START}00"));
        read_reference(AT, &mut &reference()[..]).unwrap();
    }

    #[test]
    fn the_bytes_of_a_backup_do_not_change() {
        let golden = [START, "01", "07000000", "02016103016201", "78797a21"];
        let backup = backup();
        assert_eq!(hex(&backup), golden.concat());

        let mut rest = &backup[..];
        let files = read_file_list(AT, &mut rest).unwrap();
        assert_eq!(files, [entry("a", 3), entry("b", 1)]);
        assert_eq!(rest, b"xyz!");
    }

    #[test]
    fn only_the_bytes_that_were_verified_become_a_backup() {
        let (_lender, image) = image_of(&[("a", b"xyz")]);
        let write = |verified| write_image(AT.index, 1, &image, &[verified], &mut io::sink());

        write(hash(b"xyz")).unwrap();
        write(hash(b"xyZ")).unwrap_err();
    }

    #[test]
    fn bytes_that_end_early_are_refused() {
        let reference = reference();
        for length in 0..reference.len() {
            assert!(read_reference(AT, &mut &reference[..length]).is_err());
        }

        let backup = backup();
        for length in 0..backup.len() - b"xyz!".len() {
            assert!(read_file_list(AT, &mut &backup[..length]).is_err());
        }
    }

    #[test]
    fn another_form_or_entry_is_refused() {
        assert!(read_reference(AT, &mut &backup()[..]).is_err());
        assert!(read_file_list(AT, &mut &reference()[..]).is_err());
        assert!(read_reference(LogId::new(8, 2), &mut &reference()[..]).is_err());
    }

    #[test]
    fn a_state_in_memory_does_not_count_as_damage() {
        let mut bytes = Vec::new();
        no_sessions(AT.index)
            .write_before_state(StateKind::Machine, &mut bytes)
            .unwrap();
        bytes.extend(b"the state of another program");

        let error = read_reference(AT, &mut &bytes[..]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::Unsupported);
    }

    #[test]
    fn a_hostile_list_is_refused() {
        let refusal = |length: usize, list: &[u8]| {
            let backup = with_list(length as u32, list);
            read_file_list(AT, &mut &backup[..])
                .unwrap_err()
                .to_string()
        };
        assert!(refusal(u32::MAX as usize, &[]).contains("too long"));

        let outside = postcard::to_allocvec(&vec![entry("../lock", 1)]).unwrap();
        assert!(refusal(outside.len(), &outside).contains("../lock"));
    }
}
