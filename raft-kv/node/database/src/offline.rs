//! Turns the files of an engine into the state of a backup, and back, without a node.

use std::io::{self, Read};
use std::path::Path;

use raft_core::{Index, LogId};
use raft_log::OsFiles;
use raft_node_machine::StateSnapshot;
use raft_node_machine::hash::hash_chunks;
use raft_node_protocol::release::{FormatVersions, TOOLKIT_VERSION_MAX};

use crate::backup::{CHUNK_BYTES, read_files, read_form_and_list, write_image};
use crate::loan::Lender;
use crate::manifest::hash;
use crate::records::Ledger;
use crate::{Fault, Image};

/// An image, as the first state of a cluster.
pub struct Packed {
    /// Writes it as in a backup.
    pub state: StateSnapshot,
    /// The size of its files.
    pub bytes: u64,
    /// A hash of its files.
    pub hash: u64,
}

/// Makes an image the state after the entry `at`.
///
/// # Errors
/// Its files cannot be read, or have invalid names.
pub fn pack(image: Image, at: Index) -> io::Result<Packed> {
    let entries = image.entries()?;
    let mut hashes = Vec::new();
    let mut chunk = Vec::new();
    for (file, entry) in entries.iter().enumerate() {
        for (offset, length) in entry.pieces(CHUNK_BYTES) {
            chunk.resize(length, 0);
            image.read(file, offset, &mut chunk)?;
            hashes.push(hash(&chunk));
        }
    }

    Ok(Packed {
        bytes: entries.iter().map(|entry| entry.bytes).sum(),
        hash: hash_chunks([hashes.as_flattened()]),
        state: StateSnapshot::new(move |out| {
            let mut lender = Lender::default();
            write_image(
                at,
                FormatVersions::FIRST.toolkit,
                &lender.lend(image),
                &hashes,
                out,
            )
        }),
    })
}

/// Creates the files that the state of a backup contains, in a directory.
///
/// # Errors
/// The state is no image, or the files cannot be written.
pub fn unpack(state: &mut dyn Read, dir: &Path) -> io::Result<()> {
    read_files(read_form_and_list(state)?, state, &OsFiles, dir)
}

/// Returns the last entry that a database has applied, according to its metadata
/// [records](crate::Database::records). Returns `None` if `records` is empty or corrupt.
///
/// # Errors
/// Fails if an incompatible release wrote the records.
pub fn last_applied(records: Vec<(u64, Vec<u8>)>) -> io::Result<Option<LogId>> {
    if records.is_empty() {
        return Ok(None);
    }

    let supported = FormatVersions {
        cluster: u16::MAX,
        toolkit: TOOLKIT_VERSION_MAX,
    };
    match Ledger::load(records, supported) {
        Ok(ledger) => Ok(Some(ledger.position().applied)),
        Err(failure) if failure.fault == Fault::Damaged => Ok(None),
        Err(failure) => Err(io::Error::new(io::ErrorKind::Unsupported, failure.why)),
    }
}
