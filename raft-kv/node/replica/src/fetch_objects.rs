//! The objects that members [fetch](super::fetch) from each other.
//!
//! # Format
//!
//! The name of an object is an [`Object`], encoded with postcard. Its variants say what the blocks
//! are. Names that begin with 3 or more belong to the [backend](crate::Backend::object_to_read).
//!
//! Segments differ between members, so they are not objects. A node never fetches its term, its
//! vote or its incarnation.

use bytes::Bytes;
use raft_core::LogId;
use raft_node_machine::wire::SnapshotFile;
use serde::{Deserialize, Serialize};

use crate::type_conversions::snapshot_id;
use crate::wire::BlockId;

/// Data that members fetch from each other. Its blocks are identical on every member that has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Object {
    /// A snapshot file. The id of a block is the offset and the length of a part with a checksum:
    /// the header, a block of the file, or the footer. Only the receiver can verify these, because
    /// each checksum continues the one before.
    Snapshot {
        index: u64,
        term: u64,
        bytes: u64,
        checksum: u32,
    },
    /// The log entries of a term, also truncated ones. The id of a block is an index and 0. Its
    /// content is the kind of the entry (one byte) and its payload.
    Entries { term: u64 },
    /// The [inventory](crate::wire::Inventory) of a node, which only that node can supply. Its only
    /// block has the id (0, 0).
    Inventory { node: u64 },
}

impl Object {
    #[must_use]
    pub fn snapshot(file: SnapshotFile) -> Self {
        Self::Snapshot {
            index: file.last.index.0,
            term: file.last.term.0,
            bytes: file.bytes,
            checksum: file.checksum,
        }
    }

    /// The snapshot file that this object names, or `None` for other objects.
    #[must_use]
    pub fn snapshot_file(self) -> Option<SnapshotFile> {
        let Self::Snapshot {
            index,
            term,
            bytes,
            checksum,
        } = self
        else {
            return None;
        };
        Some(SnapshotFile {
            last: LogId::new(index, term),
            bytes,
            checksum,
        })
    }

    /// Encodes the object's name for a fetch request.
    #[must_use]
    pub fn name(self) -> Bytes {
        let name = postcard::to_vec(&self);
        name.expect("encoding into a Vec cannot fail").into()
    }

    /// Decodes an object's name. Returns `None` if the name belongs to an object of the backend, or
    /// of a newer release.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        let (object, rest) = postcard::take_from_bytes(name).ok()?;
        rest.is_empty().then_some(object)
    }
}

/// The ids of all blocks of a snapshot file, in order.
pub fn snapshot_blocks(file: SnapshotFile) -> impl Iterator<Item = BlockId> {
    snapshot_id(file).parts().map(|part| BlockId {
        major: part.start,
        minor: (part.end - part.start) as u32,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_names_match_golden_bytes() {
        let file = SnapshotFile {
            last: LogId::new(9, 4),
            bytes: 1000,
            checksum: 7,
        };
        let names: [(Object, &[u8]); 3] = [
            (Object::snapshot(file), &[0, 9, 4, 0xe8, 7, 7]),
            (Object::Entries { term: 4 }, &[1, 4]),
            (Object::Inventory { node: 3 }, &[2, 3]),
        ];

        for (object, name) in names {
            assert_eq!(object.name(), name);
            assert_eq!(Object::from_name(name), Some(object));
        }
        assert_eq!(Object::from_name(&[3, 1]), None);
        assert_eq!(Object::from_name(&[1, 4, 0]), None);
    }
}
