//! The state of a database in a snapshot or a backup.
//!
//! # Format
//!
//! Both begin like those of any program: with the head, and with sessions, of which there are none.
//! Then follow:
//!
//! | bytes | content |
//! |---|---|
//! | 13 | `raft database`, in ASCII |
//! | 1 | the kind: 0 in a snapshot, 1 in a backup |
//!
//! A snapshot ends there. It says that the database is durable, with at least its entries. So it is
//! equal on all members. A backup continues with an image that has at least its entries:
//!
//! | bytes | content |
//! |---|---|
//! | 4 | the length of the list, little-endian |
//! | | the list of the files, as in a [manifest](crate::manifest) |
//! | | the content of each file, in that order |

use std::io::{self, ErrorKind, Read, Write};

use raft_core::{Index, LogId};
use raft_node_machine::{Hosted, Image as _};

use crate::Image;
use crate::loan::Loan;
use crate::manifest::{FileEntry, LIST_BYTES_MAX, check_files, invalid};
use crate::records::no_sessions;

const MAGIC: &[u8; 13] = b"raft database";
const REFERENCE: u8 = 0;
const IMAGE: u8 = 1;

/// How much of a file is read at once.
pub(crate) const CHUNK_BYTES: u64 = 1 << 20;

pub(crate) fn write_reference(at: Index, out: &mut dyn Write) -> io::Result<()> {
    write_start(at, REFERENCE, out)
}

pub(crate) fn read_reference(at: LogId, from: &mut dyn Read) -> io::Result<()> {
    read_start(at, REFERENCE, from)
}

pub(crate) fn write_image(at: Index, image: &Loan<Image>, out: &mut dyn Write) -> io::Result<()> {
    let closed = || io::Error::other("the database was closed");
    let files = image.with(Image::entries).ok_or_else(closed)??;
    let list = postcard::to_allocvec(&files).map_err(io::Error::other)?;

    write_start(at, IMAGE, out)?;
    out.write_all(&(list.len() as u32).to_le_bytes())?;
    out.write_all(&list)?;

    // The loan is not used while the writer waits for its client.
    let mut chunk = Vec::new();
    for (file, entry) in files.iter().enumerate() {
        for (offset, length) in entry.pieces(CHUNK_BYTES) {
            chunk.resize(length, 0);
            let read = image.with(|image| image.read(file, offset, &mut chunk));
            read.ok_or_else(closed)??;
            out.write_all(&chunk)?;
        }
    }
    Ok(())
}

/// Reads everything of a backup that comes before the content of the files.
pub(crate) fn read_file_list(at: LogId, from: &mut dyn Read) -> io::Result<Vec<FileEntry>> {
    read_start(at, IMAGE, from)?;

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

fn write_start(at: Index, kind: u8, out: &mut dyn Write) -> io::Result<()> {
    no_sessions(at).image().write_to(out)?;
    out.write_all(MAGIC)?;
    out.write_all(&[kind])
}

fn read_start(at: LogId, kind: u8, from: &mut dyn Read) -> io::Result<()> {
    no_sessions(Index::ZERO).restore_sessions(at, from)?;

    let mut start = Vec::new();
    from.take(MAGIC.len() as u64 + 1).read_to_end(&mut start)?;
    if start.split_last() == Some((&kind, MAGIC)) {
        return Ok(());
    }

    // By this kind of error, the caller knows that the file is not damaged.
    let why = "it contains a state that is in memory, and this program has a database";
    Err(io::Error::new(ErrorKind::Unsupported, why))
}
