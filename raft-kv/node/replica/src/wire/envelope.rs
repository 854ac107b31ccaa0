//! Encodes and decodes Raft messages. A fixed header is followed by a few numbers or by log
//! entries.
//!
//! An `AppendEntries` has a table with a row for each entry, followed by all payloads. So the
//! header and the table are in one buffer. Payloads are sent from the log, and received into it,
//! without a copy.

use bytes::{BufMut, Bytes};
use raft_core::health::{CpuWait, Delays, SlowLeader, Stalls};
use raft_core::{
    AppendResult, Boot, ClusterId, Entry, Envelope, Incarnation, Index, LogReport, MemberId,
    Message, NodeId, Payload, RequestId, Sender, Snapshot, Term,
};
use raft_node_machine::wire::{
    PAYLOAD_COMMAND, PAYLOAD_MEMBERSHIP, PAYLOAD_NOOP, decode_payload, encode_payload, put_log_id,
    put_membership, read_log_id, read_membership,
};
use raft_node_protocol::wire::buffer::ZERO_COPY_BYTES_MIN;
use raft_node_protocol::wire::{Chunks, DecodeError, Reader, VERSION};

use super::ENTRIES_MAX;

const FORMAT_NAME: &str = "envelope";
const HEADER_BYTES: usize = 84;
const APPEND_FIELDS_BYTES: usize = 28;
const ENTRY_ROW_BYTES: usize = 21;

const PRE_VOTE_REQUEST: u8 = 1;
const PRE_VOTE_RESPONSE: u8 = 2;
const VOTE_REQUEST: u8 = 3;
const VOTE_RESPONSE: u8 = 4;
const APPEND_REQUEST: u8 = 5;
const APPEND_RESPONSE: u8 = 6;
const HEARTBEAT_REQUEST: u8 = 7;
const HEARTBEAT_RESPONSE: u8 = 8;
const SNAPSHOT_REQUEST: u8 = 9;
const TIMEOUT_NOW: u8 = 10;
const READ_REQUEST: u8 = 11;
const READ_RESPONSE: u8 = 12;
const NOT_A_MEMBER: u8 = 13;
const SURVEY_REQUEST: u8 = 14;
const SURVEY_RESPONSE: u8 = 15;

const APPEND_MATCHED: u8 = 0;
const APPEND_CONFLICT: u8 = 1;
const APPEND_DISK_FULL: u8 = 2;
const APPEND_CONFLICT_WITH_CLAIM: u8 = 3;

/// Encodes a message between members as the body of a frame, in chunks. Long payloads (from 1 KiB)
/// are shared, not copied.
///
/// # Panics
/// If an `AppendEntries` has more than [`ENTRIES_MAX`] entries, because the core's
/// `batch_bytes_max` is too large.
#[must_use]
pub fn encode_envelope(envelope: &Envelope) -> Vec<Bytes> {
    let (kind, id) = kind_and_id(&envelope.message);
    let mut out = Vec::with_capacity(HEADER_BYTES + body_bytes(&envelope.message));

    out.put_u8(VERSION);
    out.put_u8(kind);
    out.put_u16_le(0);
    out.put_slice(&envelope.cluster.0);
    put_member(&mut out, envelope.from.member);
    out.put_u64_le(envelope.from.boot.0);
    put_member(&mut out, envelope.to);
    out.put_u64_le(envelope.term.0);
    out.put_u64_le(id.boot.0);
    out.put_u64_le(id.number);

    match &envelope.message {
        Message::PreVote { last, .. } => put_log_id(&mut out, *last),
        Message::NotAMember { at, .. } => put_log_id(&mut out, *at),
        Message::RequestVote { last, transfer, .. } => {
            put_log_id(&mut out, *last);
            out.put_u8(u8::from(*transfer));
        }
        Message::TimeoutNow { slow, .. } => put_slow_leader(&mut out, *slow),
        Message::PreVoteResponse { granted, .. } | Message::RequestVoteResponse { granted, .. } => {
            out.put_u8(u8::from(*granted));
        }
        Message::AppendEntries {
            prev,
            entries,
            commit,
            ..
        } => {
            put_log_id(&mut out, *prev);
            out.put_u64_le(commit.0);
            // Only entries can be large, so only they may need further chunks.
            return put_entries(out, entries);
        }
        Message::AppendEntriesResponse { result, .. } => put_append_result(&mut out, result),
        Message::ReadIndex { .. } | Message::SurveyRequest { .. } => {}
        Message::SurveyResponse { report, .. } => put_log_report(&mut out, report),
        Message::ReadIndexResponse { index, .. } => {
            put_optional_u64(&mut out, index.map(|index| index.0));
        }
        Message::InstallSnapshot { snapshot, .. } => {
            put_log_id(&mut out, snapshot.last);
            put_log_id(&mut out, snapshot.membership_at);
            put_membership(&mut out, &snapshot.membership);
        }
        Message::Heartbeat { commit, .. } => out.put_u64_le(commit.0),
        Message::HeartbeatResponse {
            match_index,
            full,
            unusable,
            stalls,
            delays,
            ..
        } => {
            out.put_u64_le(match_index.0);
            out.put_u8(u8::from(*full));
            out.put_u8(u8::from(*unusable));
            out.put_u32_le(stalls.log_ticks);
            out.put_u32_le(stalls.driver_ticks);
            put_delays(&mut out, *delays);
        }
    }
    vec![out.into()]
}

fn put_append_result(out: &mut Vec<u8>, result: &AppendResult) {
    match result {
        AppendResult::Matched(index) => {
            out.put_u8(APPEND_MATCHED);
            out.put_u64_le(index.0);
        }
        AppendResult::Full(index) => {
            out.put_u8(APPEND_DISK_FULL);
            out.put_u64_le(index.0);
        }
        AppendResult::Conflict {
            prev,
            hint,
            has_claim,
        } => {
            out.put_u8(if *has_claim {
                APPEND_CONFLICT_WITH_CLAIM
            } else {
                APPEND_CONFLICT
            });
            out.put_u64_le(prev.0);
            put_log_id(out, *hint);
        }
    }
}

fn kind_and_id(message: &Message) -> (u8, RequestId) {
    match message {
        Message::PreVote { id, .. } => (PRE_VOTE_REQUEST, *id),
        Message::PreVoteResponse { id, .. } => (PRE_VOTE_RESPONSE, *id),
        Message::RequestVote { id, .. } => (VOTE_REQUEST, *id),
        Message::RequestVoteResponse { id, .. } => (VOTE_RESPONSE, *id),
        Message::AppendEntries { id, .. } => (APPEND_REQUEST, *id),
        Message::AppendEntriesResponse { id, .. } => (APPEND_RESPONSE, *id),
        Message::ReadIndex { id } => (READ_REQUEST, *id),
        Message::ReadIndexResponse { id, .. } => (READ_RESPONSE, *id),
        Message::InstallSnapshot { id, .. } => (SNAPSHOT_REQUEST, *id),
        Message::Heartbeat { id, .. } => (HEARTBEAT_REQUEST, *id),
        Message::HeartbeatResponse { id, .. } => (HEARTBEAT_RESPONSE, *id),
        Message::TimeoutNow { id, .. } => (TIMEOUT_NOW, *id),
        Message::NotAMember { id, .. } => (NOT_A_MEMBER, *id),
        Message::SurveyRequest { id } => (SURVEY_REQUEST, *id),
        Message::SurveyResponse { id, .. } => (SURVEY_RESPONSE, *id),
    }
}

/// The approximate size of the first chunk after the header, so that it is allocated once.
fn body_bytes(message: &Message) -> usize {
    let Message::AppendEntries { entries, .. } = message else {
        return APPEND_FIELDS_BYTES;
    };
    let row = |entry: &Entry| {
        let payload_bytes = entry.payload.len_bytes();
        if payload_bytes < ZERO_COPY_BYTES_MIN {
            ENTRY_ROW_BYTES + payload_bytes
        } else {
            ENTRY_ROW_BYTES
        }
    };
    APPEND_FIELDS_BYTES + entries.iter().map(row).sum::<usize>()
}

fn put_member(out: &mut Vec<u8>, member: MemberId) {
    out.put_u64_le(member.node.0);
    out.put_u64_le(member.incarnation.0);
}

fn put_entries(mut out: Vec<u8>, entries: &[Entry]) -> Vec<Bytes> {
    assert!(
        entries.len() <= ENTRIES_MAX,
        "an append of {} entries: the core's batch_bytes_max allows more than the wire's {ENTRIES_MAX}",
        entries.len()
    );

    out.put_u32_le(length_as_u32(entries.len()));
    for entry in entries {
        put_log_id(&mut out, entry.id);
        let (kind, bytes) = match &entry.payload {
            Payload::Command(bytes) => (PAYLOAD_COMMAND, bytes.len()),
            Payload::Noop => (PAYLOAD_NOOP, 0),
            // The membership is encoded twice, here for its length. Memberships are rare.
            Payload::Membership(_) => (PAYLOAD_MEMBERSHIP, encode_payload(&entry.payload).1.len()),
        };
        out.put_u8(kind);
        out.put_u32_le(length_as_u32(bytes));
    }

    // The payloads follow the table, because large payloads become chunks of their own.
    let mut chunks = Chunks::starting_with(out);
    for entry in entries {
        match &entry.payload {
            Payload::Command(bytes) => chunks.append_shared(bytes),
            Payload::Noop => {}
            Payload::Membership(_) => chunks.append_shared(&encode_payload(&entry.payload).1),
        }
    }
    chunks.finish()
}

fn length_as_u32(length: usize) -> u32 {
    u32::try_from(length).expect("a payload of 4 GiB is rejected long before it is replicated")
}

/// Decodes a message between members. Payloads share the memory of `body`.
///
/// # Errors
/// If the bytes are not a valid envelope. The core checks whether the fields are consistent.
pub fn decode_envelope(body: Bytes) -> Result<Envelope, DecodeError> {
    let mut reader = Reader::new(FORMAT_NAME, body)?;
    let kind = reader.u8()?;
    reader.reserved(2)?;

    let cluster = ClusterId(reader.cluster_id()?);
    let member = read_member(&mut reader)?;
    let boot = Boot(reader.u64()?);
    let to = read_member(&mut reader)?;
    let term = Term(reader.u64()?);
    let id = RequestId {
        boot: Boot(reader.u64()?),
        number: reader.u64()?,
    };

    let message = read_message(&mut reader, kind, id)?;
    reader.finish()?;
    Ok(Envelope {
        cluster,
        from: Sender { member, boot },
        to,
        term,
        message,
    })
}

fn read_message(reader: &mut Reader, kind: u8, id: RequestId) -> Result<Message, DecodeError> {
    // The fields are read in the order in which they are written here, so their order is part of
    // the format, in all decoders.
    Ok(match kind {
        PRE_VOTE_REQUEST => Message::PreVote {
            id,
            last: read_log_id(reader)?,
        },
        PRE_VOTE_RESPONSE => Message::PreVoteResponse {
            id,
            granted: reader.bool()?,
        },
        VOTE_REQUEST => Message::RequestVote {
            id,
            last: read_log_id(reader)?,
            transfer: reader.bool()?,
        },
        TIMEOUT_NOW => Message::TimeoutNow {
            id,
            slow: read_slow_leader(reader)?,
        },
        NOT_A_MEMBER => Message::NotAMember {
            id,
            at: read_log_id(reader)?,
        },
        VOTE_RESPONSE => Message::RequestVoteResponse {
            id,
            granted: reader.bool()?,
        },
        APPEND_REQUEST => Message::AppendEntries {
            id,
            prev: read_log_id(reader)?,
            commit: Index(reader.u64()?),
            entries: read_entries(reader)?.into(),
        },
        APPEND_RESPONSE => Message::AppendEntriesResponse {
            id,
            result: read_append_result(reader)?,
        },
        READ_REQUEST => Message::ReadIndex { id },
        READ_RESPONSE => Message::ReadIndexResponse {
            id,
            index: read_optional_u64(reader)?.map(Index),
        },
        SNAPSHOT_REQUEST => Message::InstallSnapshot {
            id,
            snapshot: Snapshot {
                last: read_log_id(reader)?,
                membership_at: read_log_id(reader)?,
                membership: read_membership(reader)?,
            },
        },
        HEARTBEAT_REQUEST => Message::Heartbeat {
            id,
            commit: Index(reader.u64()?),
        },
        HEARTBEAT_RESPONSE => Message::HeartbeatResponse {
            id,
            match_index: Index(reader.u64()?),
            full: reader.bool()?,
            unusable: reader.bool()?,
            stalls: Stalls {
                log_ticks: reader.u32()?,
                driver_ticks: reader.u32()?,
            },
            delays: read_delays(reader)?,
        },
        SURVEY_REQUEST => Message::SurveyRequest { id },
        SURVEY_RESPONSE => Message::SurveyResponse {
            id,
            report: Box::new(read_log_report(reader)?),
        },
        // Reject an unknown message kind. A newer release sends new kinds only to nodes that know
        // them.
        kind => {
            return Err(DecodeError::UnknownKind {
                what: FORMAT_NAME,
                kind,
            });
        }
    })
}

fn read_append_result(reader: &mut Reader) -> Result<AppendResult, DecodeError> {
    Ok(match reader.u8()? {
        APPEND_MATCHED => AppendResult::Matched(Index(reader.u64()?)),
        APPEND_DISK_FULL => AppendResult::Full(Index(reader.u64()?)),
        kind @ (APPEND_CONFLICT | APPEND_CONFLICT_WITH_CLAIM) => AppendResult::Conflict {
            prev: Index(reader.u64()?),
            hint: read_log_id(reader)?,
            has_claim: kind == APPEND_CONFLICT_WITH_CLAIM,
        },
        kind => {
            let what = "result of an append";
            return Err(DecodeError::UnknownKind { what, kind });
        }
    })
}

/// Writes a flag and a number, which is 0 if there is none.
fn put_optional_u64(out: &mut Vec<u8>, number: Option<u64>) {
    out.put_u8(u8::from(number.is_some()));
    out.put_u64_le(number.unwrap_or_default());
}

fn read_optional_u64(reader: &mut Reader) -> Result<Option<u64>, DecodeError> {
    match (reader.bool()?, reader.u64()?) {
        (true, number) => Ok(Some(number)),
        (false, 0) => Ok(None),
        // An absent number must be 0, so that each message has only one valid encoding.
        (false, _) => Err(reader.malformed("it has a number that it marks as absent")),
    }
}

fn put_log_report(out: &mut Vec<u8>, report: &LogReport) {
    put_log_id(out, report.last);
    put_log_id(out, report.committed);
    out.put_u64_le(report.acknowledged.0);
    put_optional_u64(out, report.leader.map(|leader| leader.0));
}

fn read_log_report(reader: &mut Reader) -> Result<LogReport, DecodeError> {
    Ok(LogReport {
        last: read_log_id(reader)?,
        committed: read_log_id(reader)?,
        acknowledged: Index(reader.u64()?),
        leader: read_optional_u64(reader)?.map(NodeId),
    })
}

fn put_delays(out: &mut Vec<u8>, delays: Delays) {
    out.put_u8(u8::from(delays.sync_micros.is_some()));
    out.put_u32_le(delays.sync_micros.unwrap_or(0));
    out.put_u8(delays.cpu.time_percent);
    out.put_u16_le(delays.cpu.slowdown_percent);
}

fn read_delays(reader: &mut Reader) -> Result<Delays, DecodeError> {
    let is_measured = reader.bool()?;
    let sync_micros = reader.u32()?;
    // An unmeasured time must be 0, so that each message has only one valid encoding.
    if !is_measured && sync_micros != 0 {
        return Err(reader.malformed("it has the time of a sync that was not measured"));
    }

    Ok(Delays {
        sync_micros: is_measured.then_some(sync_micros),
        cpu: CpuWait {
            time_percent: reader.u8()?,
            slowdown_percent: reader.u16()?,
        },
    })
}

fn put_slow_leader(out: &mut Vec<u8>, slow: Option<SlowLeader>) {
    out.put_u8(u8::from(slow.is_some()));
    if let Some(slow) = slow {
        out.put_u32_le(slow.commit_rate);
        out.put_u8(slow.transfers);
    }
}

fn read_slow_leader(reader: &mut Reader) -> Result<Option<SlowLeader>, DecodeError> {
    if !reader.bool()? {
        return Ok(None);
    }
    Ok(Some(SlowLeader {
        commit_rate: reader.u32()?,
        transfers: reader.u8()?,
    }))
}

fn read_member(reader: &mut Reader) -> Result<MemberId, DecodeError> {
    Ok(MemberId {
        node: NodeId(reader.u64()?),
        incarnation: Incarnation(reader.u64()?),
    })
}

fn read_entries(reader: &mut Reader) -> Result<Vec<Entry>, DecodeError> {
    let count = reader.u32()? as usize;
    if count > ENTRIES_MAX {
        return Err(DecodeError::TooMany {
            what: "entries of an append",
            count: count as u64,
            max: ENTRIES_MAX as u64,
        });
    }

    let mut rows = Reader::unversioned(FORMAT_NAME, reader.take(count * ENTRY_ROW_BYTES)?);
    // The whole table has arrived, so a forged count cannot cause a large allocation.
    let mut entries = Vec::with_capacity(count);
    while rows.remaining() > 0 {
        let id = read_log_id(&mut rows)?;
        let kind = rows.u8()?;
        let bytes = reader.take(rows.u32()? as usize)?;
        let payload = decode_payload(kind, bytes)?;
        entries.push(Entry { id, payload });
    }
    Ok(entries)
}
