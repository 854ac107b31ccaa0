//! Messages with which members fetch what damage has destroyed, from whichever has a copy.

use bytes::{BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::buffer::{self, Reader};
use super::{DecodeError, LIST_MAX, VERSION, packed};

/// A message about a repair.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepairMessage {
    /// Asks for a copy.
    Request(RepairRequest),
    /// Repeats the request, and contains what the sender can read of it. That may be nothing.
    Response(RepairRequest, RepairContent),
}

/// What a damaged node asks for.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepairRequest {
    /// An [`Inventory`].
    Inventory,
    /// An entry, and some of the next ones of its term.
    Entries {
        /// The index of the first one.
        index: u64,
        /// The term.
        term: u64,
    },
    /// A chunk of a snapshot file.
    Snapshot {
        /// The index of the snapshot's last entry.
        index: u64,
        /// The term of that entry.
        term: u64,
        /// The start of the chunk.
        offset: u64,
    },
    /// The first items of an encoded [`ItemIds`](super::ItemIds), with their values.
    Items(#[serde(with = "packed::shared")] Bytes),
}

/// The content of a response.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RepairContent {
    /// What the sender has.
    Inventory(Inventory),
    /// Consecutive entries.
    Entries(#[serde(deserialize_with = "packed::list")] Vec<StoredPayload>),
    /// A chunk of a snapshot file, which the sender has not verified, or items.
    Bytes(#[serde(with = "packed::shared")] Bytes),
    /// The sender cannot read the first of the items.
    NoItems {
        /// The last entry that it has applied. It may have overwritten the item.
        applied: u64,
    },
}

/// The payload of an entry, as [`encode_payload`](super::encode_payload) returns it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct StoredPayload(pub u8, #[serde(with = "packed::shared")] pub Bytes);

/// The entries and snapshots in a node's files, including the damaged files.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Inventory {
    /// The readable entries.
    #[serde(deserialize_with = "packed::list")]
    pub runs: Vec<EntryRun>,
    /// The snapshots. Their files may be damaged.
    #[serde(deserialize_with = "packed::list")]
    pub snapshots: Vec<ListedSnapshot>,
}

/// A [`SnapshotFile`](super::SnapshotFile) in an inventory.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ListedSnapshot {
    /// The index of its last entry.
    pub index: u64,
    /// The term of that entry.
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
    /// The term of the entry before the first, if that is another one.
    pub term_before: Option<u64>,
}

/// Encodes a repair message as the body of a frame, in chunks.
#[must_use]
pub fn encode_repair(message: &RepairMessage) -> Vec<Bytes> {
    let mut out = buffer::open();
    out.put_u8(VERSION);
    packed::pack(out, message)
}

/// Decodes a repair message.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_repair(body: Bytes) -> Result<RepairMessage, DecodeError> {
    let what = "repair message";
    let message = packed::unpack(what, &Reader::new(what, body)?.rest_taken(), LIST_MAX)?;
    let is_possible = |run: &EntryRun| (1..=run.last).contains(&run.first) && run.last < 1 << 62;
    if let RepairMessage::Response(_, RepairContent::Inventory(inventory)) = &message
        && !inventory.runs.iter().all(is_possible)
    {
        let detail = "a run of entries has impossible indexes";
        return Err(DecodeError::Malformed { what, detail });
    }
    Ok(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inventory(first: u64) -> RepairMessage {
        let run = EntryRun {
            term: 2,
            first,
            last: 9,
            term_before: Some(1),
        };
        let snapshot = ListedSnapshot {
            index: 4,
            term: 1,
            bytes: 100,
            checksum: 7,
        };
        let (runs, snapshots) = (vec![run], vec![snapshot]);
        let content = RepairContent::Inventory(Inventory { runs, snapshots });
        RepairMessage::Response(RepairRequest::Inventory, content)
    }

    #[test]
    fn messages_have_these_bytes() {
        let (index, term, offset, x) = (5, 2, 3, Bytes::from("x"));
        let entries = RepairContent::Entries(vec![StoredPayload(1, x.clone())]);
        let items = RepairRequest::Items(vec![4].into());
        let chunk = RepairRequest::Snapshot {
            index,
            term,
            offset,
        };
        let messages: [(_, &[u8]); 4] = [
            (RepairMessage::Request(chunk), &[1, 0, 2, 5, 2, 3]),
            (
                inventory(5),
                &[1, 1, 0, 0, 1, 2, 5, 9, 1, 1, 1, 4, 1, 100, 7],
            ),
            (
                RepairMessage::Response(RepairRequest::Entries { index, term }, entries),
                &[1, 1, 1, 5, 2, 1, 1, 1, 1, b'x'],
            ),
            (
                RepairMessage::Response(items, RepairContent::Bytes(x)),
                &[1, 1, 3, 1, 4, 2, 1, b'x'],
            ),
        ];
        for (message, bytes) in messages {
            assert_eq!(encode_repair(&message).concat(), bytes);
            assert_eq!(decode_repair(bytes.to_vec().into()), Ok(message));
            assert!(decode_repair(bytes[..bytes.len() - 1].to_vec().into()).is_err());
        }
        for first in [0, 10] {
            assert!(decode_repair(encode_repair(&inventory(first)).concat().into()).is_err());
        }
    }
}
