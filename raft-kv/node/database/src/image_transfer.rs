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
//! The name of an object is the byte 3, followed by a [`ObjectName`] in postcard. The second number
//! in the id of a block is always 0.

use bytes::Bytes;
use raft_node_replica::wire::BlockId;
use serde::{Deserialize, Serialize};

use crate::manifest::{Hash, MANIFEST_BYTES_MAX, is_valid_block_size};

/// The first byte of each object name. The replica's own objects use lower values.
const OBJECT_NAME_PREFIX: u8 = 3;

/// The size of the chunks in which a manifest is fetched. The last chunk may be shorter.
pub(crate) const MANIFEST_CHUNK_BYTES: u64 = 64 << 10;

/// The name of an object that a member fetches during an image transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum ObjectName {
    /// A request for an image that has applied at least the given index. The only block of this
    /// object is an [`OfferResponse`] in postcard. A member that cannot create an image does not
    /// have the object.
    Offer { needed_index: u64 },
    /// The [manifest](crate::manifest) with this hash. Its blocks are numbered from 0.
    Manifest(Hash),
    /// The image with this manifest.
    Blocks(Hash),
}

impl ObjectName {
    pub(crate) fn encode(self) -> Bytes {
        let name = postcard::serialize_with_flavor(&self, vec![OBJECT_NAME_PREFIX]);
        name.expect("encoding into a vector cannot fail").into()
    }

    pub(crate) fn decode(name: &[u8]) -> Option<Self> {
        let (name, rest) =
            postcard::take_from_bytes(name.strip_prefix(&[OBJECT_NAME_PREFIX])?).ok()?;
        rest.is_empty().then_some(name)
    }
}

/// A member's response to a request for an image.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum OfferResponse {
    Preparing,
    Ready(Offer),
    /// The member's database is corrupt, or the member needs an image itself.
    Unhealthy,
    /// The member has applied entries only up to the given index, which is less than requested.
    Behind(u64),
}

/// Describes an image that a member has ready, and keeps while other members ask for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Offer {
    /// The hash of the manifest.
    pub(crate) manifest_hash: Hash,
    /// The index of the last entry that the image has applied.
    pub(crate) applied_index: u64,
    pub(crate) manifest_bytes: u64,
    pub(crate) block_bytes: u64,
}

impl OfferResponse {
    pub(crate) fn encode(self) -> Vec<u8> {
        postcard::to_vec(&self).expect("encoding into a vector cannot fail")
    }

    /// Decodes a response. Returns `None` if it is malformed, or exceeds the limits of an image.
    pub(crate) fn decode(bytes: &[u8]) -> Option<Self> {
        let is_valid = |response: &Self| match response {
            Self::Preparing | Self::Unhealthy | Self::Behind(_) => true,
            Self::Ready(offer) => {
                offer.manifest_bytes <= MANIFEST_BYTES_MAX && is_valid_block_size(offer.block_bytes)
            }
        };

        let (response, rest) = postcard::take_from_bytes(bytes).ok()?;
        (rest.is_empty() && is_valid(&response)).then_some(response)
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
        manifest_hash: [0xab; 16],
        applied_index: 300,
        manifest_bytes: 5,
        block_bytes: 4096,
    };

    #[test]
    fn object_names_match_golden_bytes() {
        let id = "ab".repeat(16);
        let names = [
            (
                ObjectName::Offer { needed_index: 300 },
                "0300ac02".to_owned(),
            ),
            (
                ObjectName::Manifest(OFFER.manifest_hash),
                format!("0301{id}"),
            ),
            (ObjectName::Blocks(OFFER.manifest_hash), format!("0302{id}")),
        ];

        for (name, golden) in names {
            assert_eq!(hex(&name.encode()), golden);
            assert_eq!(ObjectName::decode(&name.encode()), Some(name));
        }
    }

    #[test]
    fn offer_responses_match_golden_bytes() {
        let id = "ab".repeat(16);
        let responses = [
            (OfferResponse::Preparing, "00".to_owned()),
            (OfferResponse::Unhealthy, "02".to_owned()),
            (OfferResponse::Behind(300), "03ac02".to_owned()),
            (OfferResponse::Ready(OFFER), format!("01{id}ac02058020")),
        ];

        for (response, golden) in responses {
            assert_eq!(hex(&response.encode()), golden);
            assert_eq!(OfferResponse::decode(&response.encode()), Some(response));
        }
    }

    #[test]
    fn malformed_object_name_is_rejected() {
        let name = ObjectName::Blocks(OFFER.manifest_hash).encode();
        for length in 0..name.len() {
            assert_eq!(ObjectName::decode(&name[..length]), None);
        }

        assert_eq!(ObjectName::decode(&[&name[..], &[0]].concat()), None);
        assert_eq!(ObjectName::decode(&[2, 0, 1]), None, "another prefix");
        assert_eq!(ObjectName::decode(&[3, 3, 1]), None, "another kind");
    }

    #[test]
    fn malformed_offer_response_is_rejected() {
        let response = OfferResponse::Ready(OFFER).encode();
        for length in 0..response.len() {
            assert_eq!(OfferResponse::decode(&response[..length]), None);
        }

        assert_eq!(OfferResponse::decode(&[&response[..], &[0]].concat()), None);
        assert_eq!(OfferResponse::decode(&[4]), None, "another kind");
    }

    #[test]
    fn offer_with_invalid_block_or_manifest_size_is_rejected() {
        let decode = |offer| OfferResponse::decode(&OfferResponse::Ready(offer).encode());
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
