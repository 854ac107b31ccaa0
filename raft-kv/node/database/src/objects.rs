//! The protocol that transfers a database image: the objects that members fetch from each other.
//!
//! ```text
//! member that needs an image                    any other member
//! Offer(needed entry) ───────────────────────►  makes an image, and hashes it: Preparing
//! (again and again)                             Ready(the hash of its manifest)
//! Manifest(hash) ────────────────────────────►  chunks of the manifest
//! Blocks(hash), only those that it lacks ────►  blocks of the image
//! ```
//!
//! The database files differ between members, so all blocks of an image come from one member.
//!
//! # Format
//!
//! The name of an object is the byte 3, followed by a [`Name`] in postcard. The second number in
//! the id of a block is always 0.

use bytes::Bytes;
use raft_node_replica::wire::BlockId;
use serde::{Deserialize, Serialize};

use crate::manifest::{Hash, MANIFEST_BYTES_MAX, is_block_size};

/// The first byte of each object name. The replica's own objects use lower values.
const PREFIX: u8 = 3;

/// The size of the chunks in which a manifest is fetched. The last chunk may be shorter.
pub(crate) const PIECE_BYTES: u64 = 64 << 10;

/// The name of an object that a member fetches during an image transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Name {
    /// A request for an image that has applied at least the given index. The only block of this
    /// object is an [`Answer`] in postcard. A member that cannot create an image does not have the
    /// object.
    Offer { needed: u64 },
    /// The [manifest](crate::manifest) with this hash. Its blocks are numbered from 0.
    Manifest(Hash),
    /// The image with this manifest.
    Blocks(Hash),
}

impl Name {
    pub(crate) fn encode(self) -> Bytes {
        let name = postcard::to_extend(&self, vec![PREFIX]);
        name.expect("encoding into a vector cannot fail").into()
    }

    pub(crate) fn decode(name: &[u8]) -> Option<Self> {
        let (name, rest) = postcard::take_from_bytes(name.strip_prefix(&[PREFIX])?).ok()?;
        rest.is_empty().then_some(name)
    }
}

/// A member's response to a request for an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Answer {
    Preparing,
    Ready(Offer),
    /// The member's database is corrupt, or the member needs an image itself.
    Unfit,
    /// The member has applied entries only up to the given index, which is less than requested.
    Behind(u64),
}

/// Describes an image that a member has ready, and keeps while other members ask for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// The hash of the manifest.
    pub(crate) id: Hash,
    /// The index of the last entry that the image has applied.
    pub(crate) applied: u64,
    pub(crate) manifest_bytes: u64,
    pub(crate) block_bytes: u64,
}

impl Answer {
    pub(crate) fn encode(self) -> Vec<u8> {
        postcard::to_allocvec(&self).expect("encoding into a vector cannot fail")
    }

    /// Decodes a response. Returns `None` if it is malformed, or exceeds the limits of an image.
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
