//! The objects that members fetch from each other to move an image.
//!
//! ```text
//! member that needs an image                    any other member
//! Offer(needed entry) ───────────────────────►  makes an image, and hashes it: Preparing
//! (again and again)                             Ready(the hash of its manifest)
//! Manifest(hash) ────────────────────────────►  pieces of the manifest
//! Blocks(hash), only those that it lacks ────►  blocks of the image
//! ```
//!
//! The files of members differ, so all of an image comes from one member.
//!
//! # Format
//!
//! The name of an object is the byte 3, followed by a [`Name`] in postcard. The second number in the
//! id of a block is always 0.

use bytes::Bytes;
use raft_node_replica::wire::BlockId;
use serde::{Deserialize, Serialize};

use crate::manifest::{Hash, MANIFEST_BYTES_MAX, is_block_size};

/// The names of the replica's own objects begin with lower numbers.
const PREFIX: u8 = 3;

/// The size of the blocks of a manifest, except the last one.
pub(crate) const PIECE_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Name {
    /// Its only block is an [`Answer`] in postcard. A member that has not applied the entry, or
    /// cannot make an image, has no copy of it.
    Offer { needed: u64 },
    /// The [manifest](crate::manifest) with this hash. Its blocks are numbered from 0.
    Manifest(Hash),
    /// The image with this manifest.
    Blocks(Hash),
}

impl Name {
    pub(crate) fn encode(self) -> Bytes {
        let name = postcard::to_extend(&self, vec![PREFIX]);
        name.expect("memory takes every name").into()
    }

    pub(crate) fn decode(name: &[u8]) -> Option<Self> {
        let (name, rest) = postcard::take_from_bytes(name.strip_prefix(&[PREFIX])?).ok()?;
        rest.is_empty().then_some(name)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Preparing,
    Ready(Offer),
}

/// An image that a member keeps while others ask for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// The hash of the manifest.
    pub(crate) id: Hash,
    /// The last entry in the image.
    pub(crate) applied: u64,
    pub(crate) manifest_bytes: u64,
    pub(crate) block_bytes: u64,
}

impl Answer {
    pub(crate) fn encode(self) -> Vec<u8> {
        postcard::to_allocvec(&self).expect("memory takes every answer")
    }

    /// None if it is malformed, or beyond the limits.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let is_valid = |answer: &Self| match answer {
            Self::Preparing => true,
            Self::Ready(offer) => {
                offer.manifest_bytes <= MANIFEST_BYTES_MAX && is_block_size(offer.block_bytes)
            }
        };
        postcard::from_bytes(bytes).ok().filter(is_valid)
    }
}

pub(crate) fn block_id(number: u64) -> BlockId {
    BlockId {
        major: number,
        minor: 0,
    }
}
