//! The encodings of memberships and of the payloads of log entries.

use bytes::{BufMut, Bytes};
use raft_core::{
    ClusterId, Incarnation, Member, MemberId, Membership, MembershipError, MembershipParts, NodeId,
    Payload,
};
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

use super::MEMBERS_MAX;

const NAME_IN_ERRORS: &str = "membership";

/// The kind of an entry with a command.
pub const PAYLOAD_COMMAND: u8 = 0;
/// The kind of an entry without content.
pub const PAYLOAD_NOOP: u8 = 1;
/// The kind of an entry with a membership.
pub const PAYLOAD_MEMBERSHIP: u8 = 2;

#[derive(Serialize, Deserialize)]
struct PackedMembership {
    #[serde(deserialize_with = "packed::list")]
    members: Vec<PackedMember>,
    #[serde(deserialize_with = "packed::list")]
    voters: Vec<u64>,
    #[serde(deserialize_with = "packed::list")]
    outgoing: Vec<u64>,
    #[serde(deserialize_with = "packed::list")]
    demoted: Vec<u64>,
    #[serde(deserialize_with = "packed::list")]
    replaced: Vec<(u64, u64)>,
    #[serde(deserialize_with = "packed::list")]
    removed: Vec<u64>,
}

#[derive(Serialize, Deserialize)]
struct PackedMember {
    node: u64,
    incarnation: u64,
    context: Bytes,
    priority: u8,
    promote: bool,
}

/// Encodes a membership. Its lists have a fixed order, so equal memberships have equal encodings.
/// The id of a cluster depends on that.
fn encode_membership(membership: &Membership) -> Bytes {
    let parts = membership.to_parts();
    let ids = |nodes: Vec<NodeId>| nodes.iter().map(|node| node.0).collect();
    let members = parts
        .members
        .into_iter()
        .map(|(node, member)| PackedMember {
            node: node.0,
            incarnation: member.incarnation.0,
            context: member.context,
            priority: member.priority,
            promote: member.promote,
        });
    let replaced = parts.replaced.iter();

    let packed = PackedMembership {
        members: members.collect(),
        voters: ids(parts.voters),
        outgoing: ids(parts.outgoing),
        demoted: ids(parts.demoted),
        replaced: replaced.map(|id| (id.node.0, id.incarnation.0)).collect(),
        removed: ids(parts.removed),
    };
    append(vec![VERSION], &packed).into()
}

fn decode_membership(bytes: Bytes) -> Result<Membership, DecodeError> {
    let packed = Reader::new(NAME_IN_ERRORS, bytes)?.take_rest();
    // Limit the list elements to those of a full membership: six lists of `MEMBERS_MAX` each.
    let packed: PackedMembership = unpack(NAME_IN_ERRORS, &packed, 6 * MEMBERS_MAX)?;

    let ids = |nodes: Vec<u64>| nodes.into_iter().map(NodeId).collect();
    let member = |packed: PackedMember| {
        let mut member = Member::new(Incarnation(packed.incarnation), packed.context);
        member.priority = packed.priority;
        member.promote = packed.promote;
        (NodeId(packed.node), member)
    };
    let replaced = |(node, incarnation)| MemberId {
        node: NodeId(node),
        incarnation: Incarnation(incarnation),
    };

    let membership = Membership::from_parts(MembershipParts {
        members: packed.members.into_iter().map(member).collect(),
        voters: ids(packed.voters),
        outgoing: ids(packed.outgoing),
        demoted: ids(packed.demoted),
        replaced: packed.replaced.into_iter().map(replaced).collect(),
        removed: ids(packed.removed),
    });
    membership.map_err(|error| DecodeError::Malformed {
        what: NAME_IN_ERRORS,
        detail: describe_membership_error(error),
    })
}

/// Describes an invalid membership with a static message, which names no node.
fn describe_membership_error(error: MembershipError) -> &'static str {
    match error {
        MembershipError::NoVoter => "a membership needs at least one voter",
        MembershipError::BadNode(_) => "a node id is 0 or appears twice",
        MembershipError::UnknownVoter(_) => "a voter is not a member",
        MembershipError::TooMany(_) => "it has too many members",
        MembershipError::ContextTooLong(_) => "the context of a member is too long",
        _ => "the data for a node is contradictory",
    }
}

/// Appends the length of a membership, and the membership.
pub fn put_membership(out: &mut Vec<u8>, membership: &Membership) {
    let bytes = encode_membership(membership);
    out.put_u32_le(u32::try_from(bytes.len()).expect("a membership has less than 2^17 bytes"));
    out.put_slice(&bytes);
}

/// Reads what [`put_membership`] appends.
///
/// # Errors
/// Fails if the bytes end too early, or do not encode a valid membership.
pub fn read_membership(reader: &mut Reader) -> Result<Membership, DecodeError> {
    decode_membership(reader.take_length_prefixed()?)
}

/// The id of a cluster with this first membership: the first 16 bytes of the SHA-256 of a fixed
/// text and the membership in version 1. It never changes.
#[must_use]
pub fn cluster_id(initial_membership: &Membership) -> ClusterId {
    let mut hash = hmac_sha256::Hash::new();
    // The prefix separates this hash from hashes of the same bytes for other purposes.
    hash.update(b"raft-kv cluster identity 1\n");
    hash.update(encode_membership(initial_membership));

    let mut id = [0; 16];
    id.iter_mut()
        .zip(hash.finalize())
        .for_each(|(to, from)| *to = from);
    ClusterId(id)
}

/// Encodes the payload of an entry for the log. Returns the kind of the record (0 command, 1 no-op,
/// 2 membership) and its content. Commands are stored unchanged.
#[must_use]
pub fn encode_payload(payload: &Payload) -> (u8, Bytes) {
    match payload {
        Payload::Command(bytes) => (PAYLOAD_COMMAND, bytes.clone()),
        Payload::Noop => (PAYLOAD_NOOP, Bytes::new()),
        Payload::Membership(membership) => (PAYLOAD_MEMBERSHIP, encode_membership(membership)),
    }
}

/// Decodes the payload of an entry. The content of a command is not checked.
///
/// # Errors
/// If the kind is unknown, a no-op has content, or a membership cannot be decoded.
pub fn decode_payload(kind: u8, bytes: Bytes) -> Result<Payload, DecodeError> {
    match kind {
        PAYLOAD_COMMAND => Ok(Payload::Command(bytes)),
        PAYLOAD_NOOP if bytes.is_empty() => Ok(Payload::Noop),
        PAYLOAD_NOOP => Err(DecodeError::Remainder {
            what: "no-op",
            bytes: bytes.len(),
        }),
        PAYLOAD_MEMBERSHIP => Ok(Payload::Membership(decode_membership(bytes)?)),
        kind => Err(DecodeError::UnknownKind {
            what: "payload of an entry",
            kind,
        }),
    }
}
