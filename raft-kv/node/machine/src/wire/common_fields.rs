//! The fields that several encodings share: log ids, identities of snapshot files, and addresses.

use std::collections::BTreeMap;

use bytes::BufMut;
use raft_core::{Index, LogId, NodeId, Term};
use raft_node_protocol::wire::packed;
use raft_node_protocol::wire::{DecodeError, Reader};
use serde::{Deserialize, Serialize};

use super::{ADDRESS_BYTES_MAX, SnapshotFile};

/// Appends an index and a term.
pub fn put_log_id(out: &mut Vec<u8>, id: LogId) {
    out.put_u64_le(id.index.0);
    out.put_u64_le(id.term.0);
}

/// Reads what [`put_log_id`] appends.
///
/// # Errors
/// If the bytes end too early.
pub fn read_log_id(reader: &mut Reader) -> Result<LogId, DecodeError> {
    Ok(LogId {
        index: Index(reader.u64()?),
        term: Term(reader.u64()?),
    })
}

/// Appends the identity of a snapshot file.
pub fn put_snapshot_file(out: &mut Vec<u8>, file: &SnapshotFile) {
    put_log_id(out, file.last);
    out.put_u64_le(file.bytes);
    out.put_u32_le(file.checksum);
}

/// Reads what [`put_snapshot_file`] appends.
///
/// # Errors
/// If the bytes end too early.
pub fn read_snapshot_file(reader: &mut Reader) -> Result<SnapshotFile, DecodeError> {
    Ok(SnapshotFile {
        last: read_log_id(reader)?,
        bytes: reader.u64()?,
        checksum: reader.u32()?,
    })
}

/// A list of node ids and their addresses, in the form that is packed.
#[derive(Debug, Serialize, Deserialize)]
pub struct PackedAddresses(#[serde(deserialize_with = "packed::list")] Vec<(u64, String)>);

impl PackedAddresses {
    /// Prepares addresses for encoding.
    pub fn new(addresses: &BTreeMap<NodeId, String>) -> Self {
        let addresses = addresses.iter();
        Self(addresses.map(|(node, at)| (node.0, at.clone())).collect())
    }

    /// Validates the decoded addresses, and returns them by node id.
    ///
    /// # Errors
    /// Fails if an address is too long.
    pub fn into_validated(self) -> Result<BTreeMap<NodeId, String>, DecodeError> {
        let check = |(node, address): (u64, String)| match address.len() {
            ..=ADDRESS_BYTES_MAX => Ok((NodeId(node), address)),
            bytes => Err(DecodeError::TooMany {
                what: "bytes of an address",
                count: bytes as u64,
                max: ADDRESS_BYTES_MAX as u64,
            }),
        };
        self.0.into_iter().map(check).collect()
    }
}
