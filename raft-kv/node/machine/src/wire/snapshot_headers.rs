//! The headers of snapshots, and of the initial state of a restored cluster.

use std::io::{self, Read};

use bytes::{BufMut, Bytes};
use raft_core::{ClusterId, Snapshot};
use raft_node_protocol::wire::packed::{append, unpack};
use raft_node_protocol::wire::{DATA_VERSION, DecodeError, Reader};

use super::common_fields::{
    PackedAddresses, put_log_id, put_snapshot_file, read_log_id, read_snapshot_file,
};
use super::membership::{put_membership, read_membership};
use super::{MEMBERS_MAX, RestoredStateHead, SNAPSHOT_HEAD_BYTES_MAX, SnapshotHead};

const SNAPSHOT_HEAD_LABEL: &str = "head of a snapshot";
const RESTORED_STATE_HEAD_LABEL: &str = "head of a restored state";

/// Encodes the header of the snapshot with the initial state of a restored cluster.
#[must_use]
pub fn encode_restored_state_head(head: &RestoredStateHead) -> Bytes {
    let mut out = begin_head();
    out.put_slice(&head.source_cluster.0);
    put_snapshot_file(&mut out, &head.source);
    end_head(append(out, &PackedAddresses::new(&head.initial_members)))
}

/// Reads the header of the snapshot with the initial state of a restored cluster, and nothing after
/// it.
///
/// # Errors
/// Like [`read_snapshot_head`].
pub fn read_restored_state_head(from: &mut dyn Read) -> io::Result<RestoredStateHead> {
    let mut reader = read_head(RESTORED_STATE_HEAD_LABEL, from)?;
    let source_cluster = ClusterId(reader.cluster_id()?);
    let source = read_snapshot_file(&mut reader)?;
    let initial_members: PackedAddresses =
        unpack(RESTORED_STATE_HEAD_LABEL, &reader.take_rest(), MEMBERS_MAX)?;
    Ok(RestoredStateHead {
        source_cluster,
        source,
        initial_members: initial_members.into_validated()?,
    })
}

/// Encodes the header of a snapshot.
#[must_use]
pub fn encode_snapshot_head(head: &SnapshotHead) -> Bytes {
    end_head(put_snapshot_head(head))
}

/// Encodes the header of a checkpoint, and the ids of its items. A checkpoint is a snapshot that
/// leaves the items of the state in other files. Only the state machine knows the format of the
/// list of ids.
#[must_use]
pub fn encode_checkpoint_head(head: &SnapshotHead, ids: &Bytes) -> [Bytes; 2] {
    let mut out = put_snapshot_head(head);
    out.put_u64_le(ids.len() as u64);
    [end_head(out), ids.clone()]
}

fn put_snapshot_head(head: &SnapshotHead) -> Vec<u8> {
    let mut out = begin_head();
    out.put_slice(&head.cluster.0);
    put_log_id(&mut out, head.snapshot.last);
    put_log_id(&mut out, head.snapshot.membership_at);
    put_membership(&mut out, &head.initial_membership);
    put_membership(&mut out, &head.snapshot.membership);
    out
}

/// Like [`read_head_and_ids`], but returns only the header.
///
/// # Errors
/// Like [`read_head_and_ids`].
pub fn read_snapshot_head(from: &mut dyn Read) -> io::Result<SnapshotHead> {
    read_head_and_ids(from).map(|(head, _)| head)
}

/// Reads everything that precedes the state in a snapshot: the header, and for a checkpoint, the
/// encoded ids of its items.
///
/// # Errors
/// Errors of the reader, or [`io::ErrorKind::InvalidData`] with a [`DecodeError`].
pub fn read_head_and_ids(from: &mut dyn Read) -> io::Result<(SnapshotHead, Option<Bytes>)> {
    let (head, ids_bytes) = read_head_before_ids(from)?;
    let ids = ids_bytes.map(|bytes| read_bytes(from, bytes)).transpose()?;
    Ok((head, ids))
}

/// Like [`read_head_and_ids`], but stops before the ids, and returns the length of their list.
///
/// # Errors
/// Like [`read_head_and_ids`].
pub fn read_head_before_ids(from: &mut dyn Read) -> io::Result<(SnapshotHead, Option<u64>)> {
    let mut reader = read_head(SNAPSHOT_HEAD_LABEL, from)?;
    let cluster = ClusterId(reader.cluster_id()?);
    let last = read_log_id(&mut reader)?;
    let membership_at = read_log_id(&mut reader)?;
    let initial_membership = read_membership(&mut reader)?;
    let membership = read_membership(&mut reader)?;

    // Read the length of the id list, an extra field that only a checkpoint's header has.
    let ids_bytes = (reader.remaining() == 8)
        .then(|| reader.u64())
        .transpose()?;
    reader.finish()?;

    let head = SnapshotHead {
        cluster,
        initial_membership,
        snapshot: Snapshot {
            last,
            membership,
            membership_at,
        },
    };
    Ok((head, ids_bytes))
}

/// Begins a header with the version, and a placeholder for the length that [`end_head`] fills in.
fn begin_head() -> Vec<u8> {
    let mut out = Vec::with_capacity(256);
    out.put_slice(&[DATA_VERSION, 0, 0, 0, 0, 0, 0, 0]);
    out
}

fn end_head(mut out: Vec<u8>) -> Bytes {
    let rest = u32::try_from(out.len() - 8).expect("two memberships have less than 2^18 bytes");
    let length = out.iter_mut().skip(4).zip(rest.to_le_bytes());
    length.for_each(|(to, from)| *to = from);
    out.into()
}

/// Reads a header. Returns a reader for what follows the version and the length.
fn read_head(what: &'static str, from: &mut dyn Read) -> io::Result<Reader> {
    let mut first = [0; 8];
    from.read_exact(&mut first)?;
    let mut reader = Reader::with_version(what, DATA_VERSION, Bytes::copy_from_slice(&first))?;
    reader.reserved(3)?;

    let length = reader.u32()? as usize;
    if length > SNAPSHOT_HEAD_BYTES_MAX {
        let too_long = DecodeError::TooMany {
            what: "bytes of a snapshot's head",
            count: length as u64,
            max: SNAPSHOT_HEAD_BYTES_MAX as u64,
        };
        return Err(too_long.into());
    }
    Ok(Reader::unversioned(what, read_bytes(from, length as u64)?))
}

/// Reads exactly `length` bytes. The length is untrusted, so no memory is allocated in advance.
fn read_bytes(from: &mut dyn Read, length: u64) -> io::Result<Bytes> {
    let mut bytes = Vec::new();
    if from.take(length).read_to_end(&mut bytes)? as u64 == length {
        Ok(bytes.into())
    } else {
        Err(io::ErrorKind::UnexpectedEof.into())
    }
}
