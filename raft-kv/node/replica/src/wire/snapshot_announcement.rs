//! The messages with which a leader makes a follower fetch its snapshot.

use bytes::{BufMut, Bytes};
use raft_core::{Incarnation, MemberId, NodeId, Term};
use raft_node_machine::wire::{MEMBERS_MAX, SnapshotFile, put_snapshot_file, read_snapshot_file};
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

/// A message about a snapshot that a follower needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotMessage {
    /// The leader tells a follower to fetch a snapshot. It repeats this message periodically.
    Announce {
        /// The snapshot to fetch.
        file: SnapshotFile,
        /// The leader's term.
        term: Term,
        /// Other members that probably have the snapshot or its parts.
        sources: Vec<MemberId>,
    },
    /// The follower reports its progress to the leader, after each announcement and at the end.
    Progress {
        /// The announced snapshot.
        file: SnapshotFile,
        /// The state of the follower's download.
        progress: SnapshotProgress,
    },
}

/// A follower's progress in fetching an announced snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotProgress {
    /// The follower is fetching the snapshot.
    Fetching {
        /// The number of blocks that the follower has stored.
        blocks: u64,
    },
    /// The snapshot and its parts are durable, or the follower has all its entries.
    Complete,
    /// The follower has given up, because no member has sent an intact copy of a block.
    NotFound,
    /// The follower has given up, because its disk is full.
    DiskFull,
    /// The follower has given up, because it cannot store the snapshot for another reason.
    NotStored,
}

/// The packed fields of a snapshot message, which follow the id of the file.
#[derive(Serialize, Deserialize)]
enum PackedBody {
    Announce {
        term: u64,
        #[serde(deserialize_with = "packed::list")]
        sources: Vec<PackedSource>,
    },
    Progress(SnapshotProgress),
}

#[derive(Serialize, Deserialize)]
struct PackedSource {
    node: u64,
    incarnation: u64,
}

/// Encodes a snapshot message as the body of a frame.
#[must_use]
pub fn encode_snapshot_message(message: &SnapshotMessage) -> Bytes {
    let (file, rest) = match message {
        SnapshotMessage::Announce {
            file,
            term,
            sources,
        } => {
            let sources = sources.iter().map(|member| PackedSource {
                node: member.node.0,
                incarnation: member.incarnation.0,
            });
            let rest = PackedBody::Announce {
                term: term.0,
                sources: sources.collect(),
            };
            (file, rest)
        }
        SnapshotMessage::Progress { file, progress } => (file, PackedBody::Progress(*progress)),
    };

    let mut out = Vec::new();
    out.put_u8(VERSION);
    put_snapshot_file(&mut out, file);
    append(out, &rest).into()
}

/// Decodes a snapshot message.
///
/// # Errors
/// If the bytes are not a valid snapshot message.
pub fn decode_snapshot_message(body: Bytes) -> Result<SnapshotMessage, DecodeError> {
    let what = "snapshot message";
    let mut reader = Reader::new(what, body)?;
    let file = read_snapshot_file(&mut reader)?;

    Ok(match unpack(what, &reader.take_rest(), MEMBERS_MAX)? {
        PackedBody::Announce { term, sources } => {
            let sources = sources.into_iter().map(|source| MemberId {
                node: NodeId(source.node),
                incarnation: Incarnation(source.incarnation),
            });
            SnapshotMessage::Announce {
                file,
                term: Term(term),
                sources: sources.collect(),
            }
        }
        PackedBody::Progress(progress) => SnapshotMessage::Progress { file, progress },
    })
}
