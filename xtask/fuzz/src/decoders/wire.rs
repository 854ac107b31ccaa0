//! The binary encodings. The seeds are the samples of the golden tests, so the fuzzer knows a new
//! message as soon as it has golden bytes.

#![allow(dead_code, reason = "the samples have more than seeds")]

#[path = "../../../../raft-kv/node/machine/tests/wire/samples.rs"]
mod heads;
#[path = "../../../../raft-kv/node/protocol/tests/wire/samples/mod.rs"]
pub(crate) mod node;
#[path = "../../../../raft-kv/node/replica/tests/wire/samples/mod.rs"]
mod peers;
#[path = "../../../../raft-kv/store/api/tests/wire/samples/mod.rs"]
pub(crate) mod store;

use std::sync::LazyLock;

use raft_kv_state::{ItemId, ItemIds};
use raft_node_protocol::access::{Token, decode_hello, encode_hello};
use raft_node_protocol::release::Release;
use raft_node_replica::wire::{
    self, FallbackMetadata, Inventory, MemberContext, ReplacementCountdown,
};
use xtask_testing::wire::{Encoding, Sample, join};

use super::{FIXED_BYTES, round_trip};
use crate::input::{numbered, split_number};
use crate::parser::Parser;

/// An input names a sample, and is decoded as the type of that sample.
macro_rules! parser_of {
    ($module:ident) => {{
        static SAMPLES: LazyLock<Vec<Sample<$module::Value>>> = LazyLock::new($module::samples);
        Parser {
            name: stringify!($module),
            check: |input| decode_alike(&SAMPLES, input),
            seeds: || encode_all(&SAMPLES),
            fixed_bytes: FIXED_BYTES,
        }
    }};
}

pub(super) const NODE: Parser = parser_of!(node);
pub(super) const STORE: Parser = parser_of!(store);
pub(super) const PEERS: Parser = parser_of!(peers);
pub(super) const HEADS: Parser = parser_of!(heads);

/// The encodings that have no samples.
pub(super) const SMALL: Parser = Parser {
    name: "small",
    check: decode_small,
    seeds: small_seeds,
    fixed_bytes: FIXED_BYTES,
};

fn decode_alike(samples: &[Sample<impl Encoding>], input: &[u8]) -> Option<()> {
    let (number, input) = split_number(input)?;
    let (_, alike, _) = samples.get(number)?;
    round_trip(
        input,
        |encoded| alike.decode_alike(encoded).ok(),
        |value| join(&value.encode()),
    )
    .map(drop)
}

fn encode_all(samples: &[Sample<impl Encoding>]) -> Vec<Vec<u8>> {
    let encoded = samples.iter().map(|(_, value, _)| join(&value.encode()));
    encoded
        .enumerate()
        .map(|(number, encoded)| numbered(number, &encoded))
        .collect()
}

fn decode_small(input: &[u8]) -> Option<()> {
    let hello = round_trip(
        input,
        |encoded| decode_hello(&encoded).ok(),
        |(user, token)| encode_hello(user, token.as_ref()),
    );
    let info = round_trip(
        input,
        |encoded| wire::decode_node_info(encoded).ok(),
        wire::encode_node_info,
    );
    let context = round_trip(
        input,
        |encoded| MemberContext::decode(&encoded).ok(),
        MemberContext::encode,
    );
    let inventory = round_trip(
        input,
        |encoded| wire::decode_inventory(&encoded).ok(),
        wire::encode_inventory,
    );
    let fallback = round_trip(
        input,
        |encoded| wire::decode_fallback(encoded).ok(),
        wire::encode_fallback,
    );
    let ids = round_trip(
        input,
        |encoded| Some(Vec::from_iter(ItemIds::decode(encoded).ok()?.iter())),
        |ids| ItemIds::from_iter(ids.clone()).encoded().clone(),
    );

    let accepted = [
        hello.map(drop),
        info.map(drop),
        context.map(drop),
        inventory.map(drop),
        fallback.map(drop),
        ids.map(drop),
    ];
    accepted.into_iter().flatten().next()
}

fn small_seeds() -> Vec<Vec<u8>> {
    let context = MemberContext {
        address: "a:1".into(),
        is_standby: true,
        countdown: ReplacementCountdown {
            set_after_index: 1,
            pause_ms: 2,
            cooldown_ms: 3,
        },
    };
    let inventory = Inventory {
        runs: Vec::new(),
        snapshots: Vec::new(),
    };
    let ids = ItemIds::from_iter([ItemId {
        revision: 2,
        step: 1,
    }]);

    let mut seeds = vec![
        encode_hello("web", Some(&Token::from_password_hash("web", &[7; _]))),
        wire::encode_node_info(&wire::NodeInfo {
            release: Release::default(),
            address: "a:1".to_owned(),
            process_id: 1,
        }),
        context.encode(),
        wire::encode_inventory(&inventory),
        ids.encoded().clone(),
    ];
    for (_, value, _) in peers::samples() {
        if let peers::Value::Metadata(metadata) = value {
            seeds.push(wire::encode_fallback(&FallbackMetadata {
                metadata,
                is_only_voter: true,
            }));
        }
    }
    seeds.into_iter().map(Vec::from).collect()
}
