//! Conversions between the types of raft-core, raft-log, raft-net-tcp and the wire format. The
//! first three do not depend on each other, so they cannot convert themselves.

use bytes::Bytes;
use raft_core::{
    ClusterId, Entry, Identity, Incarnation, LogId, MemberId, NodeId, Payload, PersistJob,
};
use raft_log::writer::{OwnedBatch, SnapshotMark};
use raft_log::{OwnedRecord, SnapshotId};
use raft_node_machine::wire::{SnapshotFile, decode_payload, encode_payload};
use raft_node_protocol::release::Release;
use raft_node_protocol::wire::DecodeError;

use crate::wire::{self, MemberContext, Metadata, NodeInfo};

/// Decodes a node's release and address from its handshake. If that fails, the release is unknown.
/// Such a node may answer a probe, but is refused as a peer.
pub fn node_info(hello: &raft_net_tcp::Hello) -> NodeInfo {
    let info = wire::decode_node_info(hello.application.clone());
    info.unwrap_or_else(|_| NodeInfo {
        release: Release::unknown(),
        ..NodeInfo::default()
    })
}

/// The address of a member, which this crate stores in its context in the membership.
pub fn member_address(context: &Bytes) -> Option<String> {
    Some(MemberContext::decode(context).ok()?.address)
}

/// Decodes the context of a member. Returns an empty context if the bytes are invalid.
pub fn member_context(context: &Bytes) -> MemberContext {
    MemberContext::decode(context).unwrap_or_default()
}

/// Converts a write job of the core into a batch for the log. `mark` identifies the file of the
/// job's snapshot. Payloads are shared, not copied.
///
/// # Panics
/// If the job has a snapshot but `mark` is none, or the other way round. The log would
/// lose state that the core relies on.
#[must_use]
pub fn log_batch(cluster: ClusterId, job: PersistJob, mark: Option<SnapshotMark>) -> OwnedBatch {
    assert_eq!(
        job.snapshot.is_some(),
        mark.is_some(),
        "a snapshot that is to be marked was finished before"
    );

    let metadata = job.hard_state.map(|hard_state| {
        wire::encode_metadata(&Metadata {
            cluster,
            hard_state,
        })
    });
    let records = job.entries.iter().map(log_record).collect();

    // Let no-op and membership entries use the reserved disk space, even before the core knows that
    // the disk is full. A new leader always needs its no-op, and a new membership may replace a
    // member whose disk is full.
    let is_command = |entry: &Entry| matches!(entry.payload, Payload::Command(_));
    let use_reserve = job.use_reserve || !job.entries.iter().all(is_command);

    let mut batch = OwnedBatch::default();
    batch.job = job.id.0;
    batch.metadata = metadata;
    batch.snapshot = mark;
    batch.truncate_from = job.truncate_from.map(|index| index.0);
    batch.records = records;
    batch.use_reserve = use_reserve;
    batch
}

fn log_record(entry: &Entry) -> OwnedRecord {
    let (kind, payload) = encode_payload(&entry.payload);
    OwnedRecord {
        index: entry.id.index.0,
        term: entry.id.term.0,
        kind,
        payload,
    }
}

/// Converts records of the log into entries of the core.
///
/// # Errors
/// If the checksum of a record is correct but its content does not decode. A newer release or
/// another application has written it.
pub fn entries_from_records(records: Vec<OwnedRecord>) -> Result<Vec<Entry>, DecodeError> {
    records
        .into_iter()
        .map(|record| {
            let payload = decode_payload(record.kind, record.payload)?;
            Ok(Entry {
                id: LogId::new(record.index, record.term),
                payload,
            })
        })
        .collect()
}

/// Converts a `SnapshotFile` into raft-log's `SnapshotId`.
pub fn snapshot_id(file: SnapshotFile) -> SnapshotId {
    SnapshotId {
        index: file.last.index.0,
        term: file.last.term.0,
        bytes: file.bytes,
        checksum: file.checksum,
    }
}

/// Converts raft-log's `SnapshotId` into a `SnapshotFile`.
pub fn snapshot_file(id: SnapshotId) -> SnapshotFile {
    SnapshotFile {
        last: LogId::new(id.index, id.term),
        bytes: id.bytes,
        checksum: id.checksum,
    }
}

/// The identity of this node, for the handshake of a connection.
pub fn handshake_identity(identity: Identity) -> raft_net_tcp::ProcessIdentity {
    raft_net_tcp::ProcessIdentity {
        cluster: identity.cluster.0,
        node: identity.member.node.0,
        incarnation: identity.member.incarnation.0,
        boot: identity.boot.0,
    }
}

/// The member at the other end of a connection, from its handshake.
pub fn member_from_handshake(identity: &raft_net_tcp::ProcessIdentity) -> MemberId {
    MemberId {
        node: NodeId(identity.node),
        incarnation: Incarnation(identity.incarnation),
    }
}

#[cfg(test)]
mod tests {
    use raft_core::JobId;

    use super::*;

    /// A no-op may be written to a full disk, also in a batch with commands.
    #[test]
    fn noop_entry_may_use_the_reserved_disk_space() {
        let uses_reserve = |full, payloads: &[Payload]| {
            let entries = (1..).zip(payloads).map(|(index, payload)| Entry {
                id: LogId::new(index, 1),
                payload: payload.clone(),
            });
            let job = PersistJob {
                id: JobId(1),
                hard_state: None,
                snapshot: None,
                replaces_log: false,
                truncate_from: None,
                entries: entries.collect(),
                use_reserve: full,
            };
            log_batch(ClusterId([1; 16]), job, None).use_reserve
        };
        let command = Payload::Command(Bytes::from_static(b"a"));
        assert!(uses_reserve(false, &[Payload::Noop]));
        assert!(uses_reserve(false, &[command.clone(), Payload::Noop]));
        assert!(uses_reserve(true, std::slice::from_ref(&command)));
        assert!(!uses_reserve(false, &[command]));
    }
}
