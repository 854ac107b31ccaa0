//! Tests of the node's metadata records, with a map in place of the database.

use std::collections::BTreeMap;

use raft_core::{Entry, Payload};
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{OpaqueCommand, SessionReply};

use super::*;
use crate::Fault;
use crate::batch::{Batch, BatchOutcome, BatchPurpose};
use crate::testing::hex;

type LogCommand = raft_node_protocol::Command<OpaqueCommand>;
type Records = BTreeMap<u64, Vec<u8>>;

const CLUSTER: ClusterId = ClusterId([0xcc; 16]);

fn supported_versions(cluster: u16) -> FormatVersions {
    FormatVersions {
        cluster,
        ..FormatVersions::FIRST
    }
}

/// Encodes the first command of a client session.
fn first_command_of(session: SessionId) -> Bytes {
    let command = Bytes::from_static(b"do");
    encode_command(&LogCommand {
        sequence: 1,
        first_outstanding: 1,
        operation: Some(OpaqueCommand {
            version: 1,
            command,
        }),
        ..LogCommand::end_session(session)
    })
}

/// Applies `payload` as the next entry, in term 3. The simulated database returns `output`.
fn apply(metadata: &mut NodeMetadata, payload: &Bytes, output: &'static str) -> EntryReply {
    let at = LogId::new(metadata.applied.index.0 + 1, 3);
    let reply = metadata.apply(at, payload, &mut |_| Some(output.into()));
    reply.unwrap().unwrap()
}

/// Writes the changed records to the map, and returns their keys.
fn store_changes(metadata: &mut NodeMetadata, records: &mut Records) -> Vec<u64> {
    let mut keys = Vec::new();
    for Record { key, value } in metadata.changed_records(CLUSTER) {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
        keys.push(key);
    }
    keys
}

/// Returns metadata and its records with sessions 1 and 2. Session 1 has applied a command.
fn sample_metadata() -> (NodeMetadata, Records) {
    let mut metadata = NodeMetadata::new(supported_versions(2));
    metadata.set_owner(Incarnation(7));
    let register = encode_command(&LogCommand::register_session());
    apply(&mut metadata, &register, "");
    apply(&mut metadata, &register, "");
    apply(&mut metadata, &first_command_of(1), "done");

    let mut records = Records::new();
    store_changes(&mut metadata, &mut records);
    (metadata, records)
}

/// Loads the records in reverse order, because a database may return them in any order.
fn load(records: &Records, version_max: u16) -> Result<NodeMetadata, Failure> {
    NodeMetadata::load(
        records.clone().into_iter().rev().collect(),
        supported_versions(version_max),
    )
}

fn load_fault(records: &Records) -> Option<Fault> {
    load(records, 2).err().map(|failure| failure.fault)
}

/// Returns a copy of the records with a modified head, which has a valid checksum.
fn with_modified_head(records: &Records, change: impl FnOnce(&mut Vec<u8>)) -> Records {
    let mut records = records.clone();
    let head = records.get_mut(&HEAD_RECORD_KEY).unwrap();
    head.truncate(head.len() - 4);
    change(head);
    head.put_u32_le(crc32c::crc32c(head));
    records
}

#[test]
fn metadata_records_match_golden_bytes() {
    let (_, records) = sample_metadata();
    let head = [
        "02",
        "cccccccccccccccccccccccccccccccc",
        "0300000000000000",
        "0300000000000000",
        "0100",
        "0700000000000000",
        "0000000000000000",
        "011800000003904e802080808001808080800102fec7f9b1ced5d1a867",
        "7fb91bb7",
    ];

    let encoded: Vec<String> = records.values().map(|value| hex(value)).collect();
    assert_eq!(
        encoded,
        [
            &head.concat(),
            "0d000000010003010001010104646f6e65",
            "06000000020002010000"
        ]
    );
    assert!(records.keys().eq(&[0, 1, 2]));
}

#[test]
fn reloaded_sessions_serve_a_retry_from_the_cached_reply() {
    let (metadata, records) = sample_metadata();
    let mut loaded = load(&records, 2).unwrap();
    assert_eq!(loaded.position(), metadata.position());
    assert_eq!(loaded.hash(), metadata.hash());

    let reply = apply(&mut loaded, &first_command_of(1), "done twice");
    assert_eq!(reply, EntryReply::Machine(Bytes::from("done").into()));
}

#[test]
fn only_the_head_record_and_changed_sessions_are_written() {
    let (_, mut records) = sample_metadata();
    let mut metadata = load(&records, 2).unwrap();
    assert_eq!(store_changes(&mut metadata, &mut records), [0]);

    apply(&mut metadata, &first_command_of(2), "done");
    assert_eq!(store_changes(&mut metadata, &mut records), [0, 2]);

    // One session ends and another one opens, so their number stays the same.
    let end = encode_command(&LogCommand::end_session(1));
    let ended = apply(&mut metadata, &end, "");
    assert_eq!(ended, EntryReply::Session(SessionReply::Ended));
    apply(
        &mut metadata,
        &encode_command(&LogCommand::register_session()),
        "",
    );
    assert_eq!(store_changes(&mut metadata, &mut records), [0, 6, 1]);

    assert!(records.keys().eq(&[0, 2, 6]));
    assert_eq!(load(&records, 2).unwrap().hash(), metadata.hash());
}

#[test]
fn restore_removes_all_session_records() {
    let (mut metadata, mut records) = sample_metadata();
    metadata.reset_for_new_cluster(LogId::new(1000, 1));
    store_changes(&mut metadata, &mut records);

    assert!(records.keys().eq(&[0]));
    let loaded = load(&records, 2).unwrap();
    assert_eq!(loaded.position().applied, LogId::new(1000, 1));
}

#[test]
fn bit_flip_or_truncation_of_a_record_is_corruption() {
    let (_, records) = sample_metadata();
    for (&key, value) in &records {
        for at in 0..value.len() {
            let mut corrupt = records.clone();
            corrupt.get_mut(&key).unwrap()[at] ^= 1;
            assert_eq!(load_fault(&corrupt), Some(Fault::Corrupt), "{key}, {at}");

            corrupt.insert(key, value[..at].to_vec());
            assert_eq!(load_fault(&corrupt), Some(Fault::Corrupt), "{key}, {at}");
        }
    }
}

#[test]
fn missing_stale_or_extra_session_record_is_corruption() {
    let (mut metadata, old) = sample_metadata();
    let mut records = old.clone();
    apply(&mut metadata, &first_command_of(2), "done");
    store_changes(&mut metadata, &mut records);

    let mut missing = records.clone();
    missing.remove(&2);
    assert_eq!(load_fault(&missing), Some(Fault::Corrupt));

    for key in [2, 3] {
        let mut wrong = records.clone();
        wrong.insert(key, old[&2].clone());
        assert_eq!(load_fault(&wrong), Some(Fault::Corrupt), "{key}");
    }
}

#[test]
fn session_record_under_the_wrong_key_is_corruption() {
    let (_, mut records) = sample_metadata();
    let session = records.remove(&2).unwrap();
    records.insert(9, session);
    assert_eq!(load_fault(&records), Some(Fault::Corrupt));
}

#[test]
fn missing_head_record_is_corruption_unless_there_are_no_records() {
    let (_, mut records) = sample_metadata();
    records.remove(&HEAD_RECORD_KEY);
    assert_eq!(load_fault(&records), Some(Fault::Corrupt));
    assert_eq!(load_fault(&Records::new()), Some(Fault::Other));
}

#[test]
fn truncated_head_record_with_a_valid_checksum_is_rejected() {
    let (_, records) = sample_metadata();
    for length in 0..records[&HEAD_RECORD_KEY].len() - 4 {
        let short = with_modified_head(&records, |head| head.truncate(length));
        assert!(load_fault(&short).is_some(), "{length}");
    }
}

#[test]
fn records_of_a_newer_release_are_rejected_but_not_reported_as_corrupt() {
    let (mut metadata, mut records) = sample_metadata();
    let newer_format = with_modified_head(&records, |head| head[0] = u8::MAX);
    assert_eq!(load_fault(&newer_format), Some(Fault::Other));
    // An export must not mistake these records for a database that no node has written.
    assert!(crate::offline_backup::last_applied(newer_format.into_iter().collect()).is_err());

    apply(&mut metadata, &upgrade_command(1, 2), "");
    store_changes(&mut metadata, &mut records);
    assert_eq!(load(&records, 2).unwrap().position().versions.cluster, 2);
    let failure = load(&records, 1).err().unwrap();
    assert_eq!(
        (failure.fault, &*failure.reason),
        (Fault::Other, NEWER_RELEASE_MESSAGE)
    );
}

#[test]
fn upgrade_to_an_unsupported_version_fails_without_effect() {
    let (mut metadata, _) = sample_metadata();
    let before = metadata.position();

    let upgraded = metadata.apply(LogId::new(4, 3), &upgrade_command(1, 3), &mut |_| None);
    assert!(upgraded.is_err());
    assert_eq!(metadata.position(), before);
}

#[test]
fn batch_distinguishes_retries_from_executed_commands() {
    let (mut metadata, _) = sample_metadata();
    let entries = [(4, 1), (5, 2)].map(|(index, session)| Entry {
        id: LogId::new(index, 3),
        payload: Payload::Command(first_command_of(session)),
    });
    let mut outcome = BatchOutcome::default();
    let batch = Batch {
        metadata: &mut metadata,
        cluster: CLUSTER,
        entries: &mut entries.iter(),
        purpose: BatchPurpose::Reply {
            may_check_divergence: false,
        },
        outcome: &mut outcome,
    };

    batch.run(|_| Ok::<_, ()>("done")).unwrap();

    let (retry, new) = (&outcome.replies[0], &outcome.replies[1]);
    assert_eq!(retry.reply, new.reply);
    assert!(!retry.has_run);
    assert!(new.has_run);
}
