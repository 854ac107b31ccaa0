//! The objects of the store that members [fetch](raft_node_replica::fetch) from each other.
//!
//! # Format
//!
//! The name of an object is a number and the field of a [`StoreObject`], encoded with postcard.
//! Items have 3 and the history 4. The [node's objects](raft_node_replica::fetch_objects) have the
//! lower numbers.
//!
//! Data files and history files differ between members, and so are no objects.

use bytes::Bytes;
use raft_kv_api::Revision;
use raft_kv_state::ItemId;
use raft_node_replica::wire::BlockId;
use serde::Deserialize;

const ITEMS_TAG: u32 = 3;
const HISTORY_TAG: u32 = 4;

/// Data of the store that members fetch from each other. Its blocks are identical on every member
/// that has them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreObject {
    /// The items of the store. The id of a block is the revision and the step of an item. Its
    /// content is a record of a data file that contains the value.
    Items {
        /// Whether the source also looks for items that are in no data file, which scans all its
        /// keys.
        includes_memory: bool,
    },
    /// The changes of the store. The id of a block is a revision, and the number of earlier changes
    /// in it. Its content is a record of a history file. A revision without changes has one empty
    /// block.
    History {
        /// The compacted revision, whose changes are sent without their previous key-values.
        compacted: Revision,
    },
}

impl StoreObject {
    /// Encodes the name by which a fetch request refers to this object.
    #[must_use]
    pub fn name(self) -> Bytes {
        let name = match self {
            Self::Items { includes_memory } => postcard::to_vec(&(ITEMS_TAG, includes_memory)),
            Self::History { compacted } => postcard::to_vec(&(HISTORY_TAG, compacted)),
        };
        name.expect("memory takes every name").into()
    }

    /// Decodes an object's name. None if it names another object, for example one of a newer
    /// release.
    #[must_use]
    pub fn from_name(name: &[u8]) -> Option<Self> {
        match postcard::take_from_bytes(name).ok()? {
            (ITEMS_TAG, rest) => {
                decode_all(rest).map(|includes_memory| Self::Items { includes_memory })
            }
            (HISTORY_TAG, rest) => decode_all(rest).map(|compacted| Self::History { compacted }),
            _ => None,
        }
    }
}

fn decode_all<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Option<T> {
    let (value, rest) = postcard::take_from_bytes(bytes).ok()?;
    rest.is_empty().then_some(value)
}

/// The id of the block in which an item is fetched.
#[must_use]
pub fn block_id_of_item(id: ItemId) -> BlockId {
    BlockId {
        major: id.revision,
        minor: id.step,
    }
}

/// The id of the item that a fetched block contains.
#[must_use]
pub fn item_id_of_block(block: BlockId) -> ItemId {
    ItemId {
        revision: block.major,
        step: block.minor,
    }
}

#[cfg(test)]
mod tests {
    use raft_node_replica::fetch_objects::Object;

    use super::*;

    #[test]
    fn store_object_names_match_their_golden_bytes() {
        let items = StoreObject::Items {
            includes_memory: true,
        };
        let history = StoreObject::History { compacted: 6 };

        for (object, name) in [(items, [3, 1]), (history, [4, 6])] {
            assert_eq!(object.name(), &name[..]);
            assert_eq!(StoreObject::from_name(&name), Some(object));
            assert_eq!(Object::from_name(&name), None);
        }
        assert_eq!(StoreObject::from_name(&[5]), None);
        assert_eq!(StoreObject::from_name(&[4, 6, 0]), None);
    }
}
