//! The messages with which a leader makes a follower fetch its snapshot.

use bytes::{BufMut, Bytes};
use raft_core::{Incarnation, MemberId, NodeId, Term};
use raft_node_machine::wire::{MEMBERS_MAX, SnapshotFile, put_file, read_file};
use raft_node_protocol::wire::packed::{self, append, unpack};
use raft_node_protocol::wire::{DecodeError, Reader, VERSION};
use serde::{Deserialize, Serialize};

/// A message about a snapshot that a follower needs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SnapshotMessage {
    /// From the leader, again and again.
    Announce {
        /// The snapshot.
        file: SnapshotFile,
        /// The leader's term.
        term: Term,
        /// Other members that probably have the snapshot or its parts.
        sources: Vec<MemberId>,
    },
    /// To the leader, after each announcement and at the end.
    Progress {
        /// As in the announcement.
        file: SnapshotFile,
        /// How far the follower is.
        progress: SnapshotProgress,
    },
}

/// How far a follower is with an announced snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotProgress {
    /// It is fetching the snapshot.
    Fetching {
        /// The number of blocks that it has stored.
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

/// What follows the file in a message.
#[derive(Serialize, Deserialize)]
enum Rest {
    Announce {
        term: u64,
        #[serde(deserialize_with = "packed::list")]
        sources: Vec<Source>,
    },
    Progress(SnapshotProgress),
}

#[derive(Serialize, Deserialize)]
struct Source {
    node: u64,
    incarnation: u64,
}

/// Encodes a message as the body of a frame.
#[must_use]
pub fn encode_snapshot_message(message: &SnapshotMessage) -> Bytes {
    let (file, rest) = match message {
        SnapshotMessage::Announce {
            file,
            term,
            sources,
        } => {
            let sources = sources.iter().map(|member| Source {
                node: member.node.0,
                incarnation: member.incarnation.0,
            });
            let rest = Rest::Announce {
                term: term.0,
                sources: sources.collect(),
            };
            (file, rest)
        }
        SnapshotMessage::Progress { file, progress } => (file, Rest::Progress(*progress)),
    };

    let mut out = Vec::new();
    out.put_u8(VERSION);
    put_file(&mut out, file);
    append(out, &rest).into()
}

/// Decodes a message.
///
/// # Errors
/// What is wrong with the bytes.
pub fn decode_snapshot_message(body: Bytes) -> Result<SnapshotMessage, DecodeError> {
    let what = "snapshot message";
    let mut reader = Reader::new(what, body)?;
    let file = read_file(&mut reader)?;

    Ok(match unpack(what, &reader.rest_taken(), MEMBERS_MAX)? {
        Rest::Announce { term, sources } => {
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
        Rest::Progress(progress) => SnapshotMessage::Progress { file, progress },
    })
}
