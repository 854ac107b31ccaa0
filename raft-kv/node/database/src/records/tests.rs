//! Tests of the node's metadata records, with a map in place of the database.

use std::collections::BTreeMap;

use raft_core::{Entry, Payload};
use raft_node_protocol::wire::encode_command;
use raft_node_protocol::{Custom, SessionReply};

use super::*;
use crate::Fault;
use crate::batch::{Batch, Outcome};
use crate::testing::hex;

type LogCommand = raft_node_protocol::Command<Custom>;
type Records = BTreeMap<u64, Vec<u8>>;

const CLUSTER: ClusterId = ClusterId([0xcc; 16]);

fn supporting(cluster: u16) -> FormatVersions {
    FormatVersions {
        cluster,
        ..FormatVersions::FIRST
    }
}

/// Encodes the first command of a client session.
fn command_of(session: SessionId) -> Bytes {
    let command = Bytes::from_static(b"do");
    encode_command(&LogCommand {
        sequence: 1,
        first_outstanding: 1,
        operation: Some(Custom {
            version: 1,
            command,
        }),
        ..LogCommand::end_session(session)
    })
}

/// Applies `payload` as the next entry, in term 3. The simulated database returns `output`.
fn apply(ledger: &mut Ledger, payload: &Bytes, output: &'static str) -> EntryReply {
    let at = LogId::new(ledger.applied.index.0 + 1, 3);
    let reply = ledger.apply(at, payload, &mut |_| Some(output.into()));
    reply.unwrap().unwrap()
}

/// Writes the changed records to the map, and returns their keys.
fn store(ledger: &mut Ledger, records: &mut Records) -> Vec<u64> {
    let mut keys = Vec::new();
    for Record { key, value } in ledger.changed_records(CLUSTER) {
        match value {
            Some(value) => records.insert(key, value),
            None => records.remove(&key),
        };
        keys.push(key);
    }
    keys
}

/// Returns metadata and its records with sessions 1 and 2. Session 1 has applied a command.
fn sample() -> (Ledger, Records) {
    let mut ledger = Ledger::new(supporting(2));
    ledger.set_owner(Incarnation(7));
    let register = encode_command(&LogCommand::register_session());
    apply(&mut ledger, &register, "");
    apply(&mut ledger, &register, "");
    apply(&mut ledger, &command_of(1), "done");

    let mut records = Records::new();
    store(&mut ledger, &mut records);
    (ledger, records)
}

/// Loads the records in reverse order, because a database may return them in any order.
fn load(records: &Records, version_max: u16) -> Result<Ledger, Failure> {
    Ledger::load(
        records.clone().into_iter().rev().collect(),
        supporting(version_max),
    )
}

fn fault_of(records: &Records) -> Option<Fault> {
    load(records, 2).err().map(|failure| failure.fault)
}

/// Returns a copy of the records with a modified head, which has a valid checksum.
fn with_head(records: &Records, change: impl FnOnce(&mut Vec<u8>)) -> Records {
    let mut records = records.clone();
    let head = records.get_mut(&HEAD_KEY).unwrap();
    head.truncate(head.len() - 4);
    change(head);
    head.put_u32_le(crc32c::crc32c(head));
    records
}

#[test]
fn the_bytes_of_the_records_do_not_change() {
    let (_, records) = sample();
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

    let found: Vec<String> = records.values().map(|value| hex(value)).collect();
    assert_eq!(
        found,
        [
            &head.concat(),
            "0d000000010003010001010104646f6e65",
            "06000000020002010000"
        ]
    );
    assert!(records.keys().eq(&[0, 1, 2]));
}

#[test]
fn a_loaded_ledger_answers_a_retry_without_the_database() {
    let (ledger, records) = sample();
    let mut loaded = load(&records, 2).unwrap();
    assert_eq!(loaded.position(), ledger.position());
    assert_eq!(loaded.hash(), ledger.hash());

    let reply = apply(&mut loaded, &command_of(1), "done twice");
    assert_eq!(reply, EntryReply::Machine(Bytes::from("done").into()));
}

#[test]
fn only_the_head_and_the_sessions_that_have_changed_are_stored() {
    let (_, mut records) = sample();
    let mut ledger = load(&records, 2).unwrap();
    assert_eq!(store(&mut ledger, &mut records), [0]);

    apply(&mut ledger, &command_of(2), "done");
    assert_eq!(store(&mut ledger, &mut records), [0, 2]);

    // One session ends and another one opens, so their number stays the same.
    let end = encode_command(&LogCommand::end_session(1));
    let ended = apply(&mut ledger, &end, "");
    assert_eq!(ended, EntryReply::Session(SessionReply::Ended));
    apply(
        &mut ledger,
        &encode_command(&LogCommand::register_session()),
        "",
    );
    assert_eq!(store(&mut ledger, &mut records), [0, 6, 1]);

    assert!(records.keys().eq(&[0, 2, 6]));
    assert_eq!(load(&records, 2).unwrap().hash(), ledger.hash());
}

#[test]
fn a_restored_ledger_removes_its_sessions() {
    let (mut ledger, mut records) = sample();
    ledger.restart_at(LogId::new(1000, 1));
    store(&mut ledger, &mut records);

    assert!(records.keys().eq(&[0]));
    let loaded = load(&records, 2).unwrap();
    assert_eq!(loaded.position().applied, LogId::new(1000, 1));
}

#[test]
fn a_changed_or_missing_byte_is_damage() {
    let (_, records) = sample();
    for (&key, value) in &records {
        for at in 0..value.len() {
            let mut damaged = records.clone();
            damaged.get_mut(&key).unwrap()[at] ^= 1;
            assert_eq!(fault_of(&damaged), Some(Fault::Damaged), "{key}, {at}");

            damaged.insert(key, value[..at].to_vec());
            assert_eq!(fault_of(&damaged), Some(Fault::Damaged), "{key}, {at}");
        }
    }
}

#[test]
fn a_missing_outdated_or_further_session_is_damage() {
    let (mut ledger, old) = sample();
    let mut records = old.clone();
    apply(&mut ledger, &command_of(2), "done");
    store(&mut ledger, &mut records);

    let mut missing = records.clone();
    missing.remove(&2);
    assert_eq!(fault_of(&missing), Some(Fault::Damaged));

    for key in [2, 3] {
        let mut wrong = records.clone();
        wrong.insert(key, old[&2].clone());
        assert_eq!(fault_of(&wrong), Some(Fault::Damaged), "{key}");
    }
}

#[test]
fn a_session_under_another_key_is_damage() {
    let (_, mut records) = sample();
    let session = records.remove(&2).unwrap();
    records.insert(9, session);
    assert_eq!(fault_of(&records), Some(Fault::Damaged));
}

#[test]
fn sessions_without_a_head_are_damage_and_no_records_are_a_foreign_database() {
    let (_, mut records) = sample();
    records.remove(&HEAD_KEY);
    assert_eq!(fault_of(&records), Some(Fault::Damaged));
    assert_eq!(fault_of(&Records::new()), Some(Fault::Other));
}

#[test]
fn a_short_head_with_the_right_checksum_is_refused() {
    let (_, records) = sample();
    for length in 0..records[&HEAD_KEY].len() - 4 {
        let short = with_head(&records, |head| head.truncate(length));
        assert!(fault_of(&short).is_some(), "{length}");
    }
}

#[test]
fn the_records_of_a_newer_release_are_refused_and_not_replaced() {
    let (mut ledger, mut records) = sample();
    let newer_format = with_head(&records, |head| head[0] = u8::MAX);
    assert_eq!(fault_of(&newer_format), Some(Fault::Other));
    // An export must not mistake these records for a database that no node has written.
    assert!(crate::offline::last_applied(newer_format.into_iter().collect()).is_err());

    apply(&mut ledger, &raise_command(1, 2), "");
    store(&mut ledger, &mut records);
    assert_eq!(load(&records, 2).unwrap().position().versions.cluster, 2);
    let failure = load(&records, 1).err().unwrap();
    assert_eq!(
        (failure.fault, &*failure.why),
        (Fault::Other, NEWER_RELEASE)
    );
}

#[test]
fn a_version_that_this_release_lacks_changes_nothing() {
    let (mut ledger, _) = sample();
    let before = ledger.position();

    let raised = ledger.apply(LogId::new(4, 3), &raise_command(1, 3), &mut |_| None);
    assert!(raised.is_err());
    assert_eq!(ledger.position(), before);
}

#[test]
fn a_batch_tells_a_retry_from_a_command_that_runs() {
    let (mut ledger, _) = sample();
    let entries = [(4, 1), (5, 2)].map(|(index, session)| Entry {
        id: LogId::new(index, 3),
        payload: Payload::Command(command_of(session)),
    });
    let mut outcome = Outcome::default();
    let batch = Batch {
        ledger: &mut ledger,
        cluster: CLUSTER,
        entries: &mut entries.iter(),
        may_compare: false,
        outcome: &mut outcome,
    };

    batch.run(|_| Ok::<_, ()>("done")).unwrap();

    let (retry, new) = (&outcome.replies[0], &outcome.replies[1]);
    assert_eq!(retry.reply, new.reply);
    assert!(!retry.has_run);
    assert!(new.has_run);
}
