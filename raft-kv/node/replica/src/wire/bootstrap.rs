//! Encodes and decodes the messages that bootstrap a cluster.

use bytes::{BufMut, Bytes};
use raft_core::{ClusterId, Incarnation, MemberId, NodeId};
use raft_node_machine::wire::{
    MEMBERS_MAX, PackedAddresses, RestoredState, put_log_id, put_membership, put_snapshot_file,
    read_log_id, read_membership, read_snapshot_file,
};
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

use super::{BootstrapMessage, Formed, Hello};

const FORMAT_NAME: &str = "bootstrap message";

const HELLO: u8 = 1;
const FORMED: u8 = 2;
/// The message kind of a hello that also carries the initial state of a restored cluster.
const RESTORED_HELLO: u8 = 3;
/// Like [`RESTORED_HELLO`], but with the sender's clock.
const RESTORED_HELLO_WITH_CLOCK: u8 = 4;

#[derive(Serialize, Deserialize)]
struct PackedHello {
    node: u64,
    incarnation: u64,
    initial_members: PackedAddresses,
    #[serde(deserialize_with = "packed::list")]
    known: Vec<(u64, u64)>,
}

/// Encodes a bootstrap message as the body of a frame.
#[must_use]
pub fn encode_bootstrap(message: &BootstrapMessage) -> Bytes {
    let mut out = Vec::with_capacity(256);
    out.put_u8(VERSION);

    match message {
        BootstrapMessage::Hello(hello) => {
            let kind = match (hello.restored, hello.clock_micros) {
                (None, _) => HELLO,
                (Some(_), None) => RESTORED_HELLO,
                (Some(_), Some(_)) => RESTORED_HELLO_WITH_CLOCK,
            };
            out.put_slice(&[kind, 0, 0]);
            if let Some(restored) = &hello.restored {
                put_snapshot_file(&mut out, &restored.source);
                put_snapshot_file(&mut out, &restored.file);
                if let Some(clock_micros) = hello.clock_micros {
                    out.put_u64_le(clock_micros);
                }
            }

            let hello = PackedHello {
                node: hello.from.node.0,
                incarnation: hello.from.incarnation.0,
                initial_members: PackedAddresses::new(&hello.initial_members),
                known: hello
                    .known_incarnations
                    .iter()
                    .map(|(node, incarnation)| (node.0, incarnation.0))
                    .collect(),
            };
            // The packed fields come last, because their decoder accepts no trailing bytes.
            out = append(out, &hello);
        }
        BootstrapMessage::Formed(formed) => {
            out.put_slice(&[FORMED, 0, 0]);
            out.put_slice(&formed.cluster.0);
            put_log_id(&mut out, formed.current_membership_at);
            put_membership(&mut out, &formed.initial_membership);
            put_membership(&mut out, &formed.current_membership);
        }
    }
    out.into()
}

/// Decodes a bootstrap message.
///
/// # Errors
/// If the bytes are not a valid bootstrap message.
pub fn decode_bootstrap(body: Bytes) -> Result<BootstrapMessage, DecodeError> {
    let mut reader = Reader::new(FORMAT_NAME, body)?;
    let kind = reader.u8()?;
    reader.reserved(2)?;

    let restored = match kind {
        HELLO => None,
        RESTORED_HELLO | RESTORED_HELLO_WITH_CLOCK => Some(RestoredState {
            source: read_snapshot_file(&mut reader)?,
            file: read_snapshot_file(&mut reader)?,
        }),
        FORMED => {
            let formed = Formed {
                cluster: ClusterId(reader.cluster_id()?),
                current_membership_at: read_log_id(&mut reader)?,
                initial_membership: read_membership(&mut reader)?,
                current_membership: read_membership(&mut reader)?,
            };
            reader.finish()?;
            return Ok(BootstrapMessage::Formed(formed));
        }
        kind => {
            return Err(DecodeError::UnknownKind {
                what: FORMAT_NAME,
                kind,
            });
        }
    };

    let clock_micros = if kind == RESTORED_HELLO_WITH_CLOCK {
        Some(reader.u64()?)
    } else {
        None
    };

    // The limit is doubled, because a hello has two lists of members.
    let hello: PackedHello = unpack(FORMAT_NAME, &reader.take_rest(), 2 * MEMBERS_MAX)?;
    let known = hello.known.into_iter();
    Ok(BootstrapMessage::Hello(Hello {
        from: MemberId {
            node: NodeId(hello.node),
            incarnation: Incarnation(hello.incarnation),
        },
        initial_members: hello.initial_members.into_validated()?,
        restored,
        clock_micros,
        known_incarnations: known
            .map(|(node, incarnation)| (NodeId(node), Incarnation(incarnation)))
            .collect(),
    }))
}
