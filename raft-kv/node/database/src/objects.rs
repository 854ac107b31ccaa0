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
    /// Its only block is an [`Answer`] in postcard. A member that cannot make an image has no copy
    /// of it.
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
    /// Its database is damaged, or it needs an image itself.
    Unfit,
    /// It has applied the entries only up to this one.
    Behind(u64),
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
            Self::Preparing | Self::Unfit | Self::Behind(_) => true,
            Self::Ready(offer) => {
                offer.manifest_bytes <= MANIFEST_BYTES_MAX && is_block_size(offer.block_bytes)
            }
        };

        let (answer, rest) = postcard::take_from_bytes(bytes).ok()?;
        (rest.is_empty() && is_valid(&answer)).then_some(answer)
    }
}

pub(crate) fn block_id(number: u64) -> BlockId {
    BlockId {
        major: number,
        minor: 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::hex;

    const OFFER: Offer = Offer {
        id: [0xab; 16],
        applied: 300,
        manifest_bytes: 5,
        block_bytes: 4096,
    };

    #[test]
    fn the_bytes_of_names_do_not_change() {
        let id = "ab".repeat(16);
        let names = [
            (Name::Offer { needed: 300 }, "0300ac02".to_owned()),
            (Name::Manifest(OFFER.id), format!("0301{id}")),
            (Name::Blocks(OFFER.id), format!("0302{id}")),
        ];

        for (name, golden) in names {
            assert_eq!(hex(&name.encode()), golden);
            assert_eq!(Name::decode(&name.encode()), Some(name));
        }
    }

    #[test]
    fn the_bytes_of_answers_do_not_change() {
        let id = "ab".repeat(16);
        let answers = [
            (Answer::Preparing, "00".to_owned()),
            (Answer::Unfit, "02".to_owned()),
            (Answer::Behind(300), "03ac02".to_owned()),
            (Answer::Ready(OFFER), format!("01{id}ac02058020")),
        ];

        for (answer, golden) in answers {
            assert_eq!(hex(&answer.encode()), golden);
            assert_eq!(Answer::decode(&answer.encode()), Some(answer));
        }
    }

    #[test]
    fn a_malformed_name_is_unknown() {
        let name = Name::Blocks(OFFER.id).encode();
        for length in 0..name.len() {
            assert_eq!(Name::decode(&name[..length]), None);
        }

        assert_eq!(Name::decode(&[&name[..], &[0]].concat()), None);
        assert_eq!(Name::decode(&[2, 0, 1]), None, "another prefix");
        assert_eq!(Name::decode(&[3, 3, 1]), None, "another kind");
    }

    #[test]
    fn a_malformed_answer_is_refused() {
        let answer = Answer::Ready(OFFER).encode();
        for length in 0..answer.len() {
            assert_eq!(Answer::decode(&answer[..length]), None);
        }

        assert_eq!(Answer::decode(&[&answer[..], &[0]].concat()), None);
        assert_eq!(Answer::decode(&[4]), None, "another kind");
    }

    #[test]
    fn an_offer_beyond_the_limits_is_refused() {
        let decode = |offer| Answer::decode(&Answer::Ready(offer).encode());
        for block_bytes in [0, 2048, 4097, 2 << 20, u64::MAX] {
            assert_eq!(
                decode(Offer {
                    block_bytes,
                    ..OFFER
                }),
                None
            );
        }

        let manifest_bytes = MANIFEST_BYTES_MAX + 1;
        assert_eq!(
            decode(Offer {
                manifest_bytes,
                ..OFFER
            }),
            None
        );
    }
}
