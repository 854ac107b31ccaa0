//! Converts between the files of a storage engine and the state in a backup, without a running
//! node.

use std::io::{self, Read};
use std::path::Path;

use raft_core::{Index, LogId};
use raft_log::OsFiles;
use raft_node_machine::StateSnapshot;
use raft_node_machine::hash::hash_chunks;
use raft_node_protocol::release::{FormatVersions, TOOLKIT_VERSION_MAX};

use crate::backup_format::{
    CHUNK_BYTES, extract_files, read_tag_and_file_list, write_backup_state,
};
use crate::manifest::hash;
use crate::records::NodeMetadata;
use crate::revocable_handle::Revoker;
use crate::{Fault, Image};

/// A database image, encoded as the initial state of a cluster.
pub struct PackedImage {
    /// Writes the image in the backup format.
    pub state: StateSnapshot,
    /// The total size of the image's files.
    pub bytes: u64,
    /// A hash of the content of the image's files.
    pub hash: u64,
}

/// Encodes an image as the state after the log entry `at`.
///
/// # Errors
/// The files of the image cannot be read, or have invalid names.
pub fn pack(image: Image, at: Index) -> io::Result<PackedImage> {
    let entries = image.file_list()?;
    let mut hashes = Vec::new();
    let mut chunk = Vec::new();
    for (file, entry) in entries.iter().enumerate() {
        for (offset, length) in entry.chunk_ranges(CHUNK_BYTES) {
            chunk.resize(length, 0);
            image.read(file, offset, &mut chunk)?;
            hashes.push(hash(&chunk));
        }
    }

    Ok(PackedImage {
        bytes: entries.iter().map(|entry| entry.bytes).sum(),
        hash: hash_chunks([hashes.as_flattened()]),
        state: StateSnapshot::new(move |out| {
            let mut revoker = Revoker::default();
            write_backup_state(
                at,
                FormatVersions::FIRST.toolkit,
                &revoker.make_revocable(image),
                &hashes,
                out,
            )
        }),
    })
}

/// Extracts the database files from the state of a backup into `dir`.
///
/// # Errors
/// The state is not a database image, or the files cannot be written.
pub fn unpack(state: &mut dyn Read, dir: &Path) -> io::Result<()> {
    extract_files(read_tag_and_file_list(state)?, state, &OsFiles, dir)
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
    match NodeMetadata::load(records, supported) {
        Ok(metadata) => Ok(Some(metadata.position().applied)),
        Err(failure) if failure.fault == Fault::Corrupt => Ok(None),
        Err(failure) => Err(io::Error::new(io::ErrorKind::Unsupported, failure.reason)),
    }
}
