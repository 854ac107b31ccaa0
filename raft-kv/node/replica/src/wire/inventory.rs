//! The inventory: the entries and snapshots that a member can supply for another member's log
//! repair.

use bytes::Bytes;
use raft_node_protocol::wire::{DecodeError, packed};
use serde::{Deserialize, Serialize};

/// Limit on the total number of runs and snapshots in an inventory. Half as many fit into a frame.
pub const INVENTORY_ITEMS_MAX: usize = 1 << 18;

/// The entries and snapshots in a node's files, including the corrupt files.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inventory {
    /// The readable entries.
    #[serde(deserialize_with = "packed::list")]
    pub runs: Vec<EntryRun>,
    /// The node's snapshots, whose files may be corrupt.
    #[serde(deserialize_with = "packed::list")]
    pub snapshots: Vec<ListedSnapshot>,
}

/// A [`SnapshotFile`](raft_node_machine::wire::SnapshotFile) in an inventory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// The index of the snapshot's last entry.
    pub index: u64,
    /// The term of the snapshot's last entry.
    pub term: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The CRC-32C of the whole file.
    pub checksum: u32,
}

/// Consecutive entries of one term.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct EntryRun {
    /// The term of all entries.
    pub term: u64,
    /// The index of the first entry; at least 1.
    pub first: u64,
    /// The index of the last entry.
    pub last: u64,
    /// The term of the entry before `first`, if it differs from the run's term.
    pub term_before: Option<u64>,
}

/// Encodes an inventory.
#[must_use]
pub fn encode_inventory(inventory: &Inventory) -> Bytes {
    packed::pack_contiguous(inventory)
}

/// Decodes an inventory.
///
/// # Errors
/// If the bytes are not a valid inventory.
pub fn decode_inventory(bytes: &Bytes) -> Result<Inventory, DecodeError> {
    let what = "inventory";
    let inventory: Inventory = packed::unpack(what, bytes, INVENTORY_ITEMS_MAX)?;

    let is_possible = |run: &EntryRun| (1..=run.last).contains(&run.first) && run.last < 1 << 62;
    if !inventory.runs.iter().all(is_possible) {
        let detail = "a run of entries has impossible indexes";
        return Err(DecodeError::Malformed { what, detail });
    }
    Ok(inventory)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inventory(first: u64) -> Inventory {
        Inventory {
            runs: vec![EntryRun {
                term: 2,
                first,
                last: 9,
                term_before: Some(1),
            }],
            snapshots: vec![ListedSnapshot {
                index: 4,
                term: 1,
                bytes: 100,
                checksum: 7,
            }],
        }
    }

    #[test]
    fn inventory_matches_golden_bytes() {
        let bytes = Bytes::from_static(&[1, 2, 5, 9, 1, 1, 1, 4, 1, 100, 7]);
        assert_eq!(encode_inventory(&inventory(5)), bytes);
        assert_eq!(decode_inventory(&bytes), Ok(inventory(5)));
        assert!(decode_inventory(&bytes.slice(..bytes.len() - 1)).is_err());
    }

    #[test]
    fn decoder_rejects_a_run_with_impossible_indexes() {
        for first in [0, 10] {
            assert!(decode_inventory(&encode_inventory(&inventory(first))).is_err());
        }
    }
}
