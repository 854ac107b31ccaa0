//! Snapshots: a restored store equals the original, and invalid snapshots are rejected.

use std::io::{self, Read, Write};

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::Index;
use raft_kv_api::*;
use raft_kv_state::{STORE_SNAPSHOT_ITEM_BYTES_MAX, Settings, Store, StoreSnapshotError};
use raft_node_machine::{SessionSettings, Sessions};
use xtask_testing::hex;

use crate::harness::random_clients::{Clients, Step, operation, settings, step};
use crate::harness::{self, Machine, command, put};

fn write(store: &Store) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.write_to(&mut bytes).unwrap();
    bytes
}

fn read(mut bytes: &[u8]) -> Result<Store, StoreSnapshotError> {
    Store::read_from(&mut bytes)
}

/// The error for an invalid snapshot.
fn restore_error(bytes: &[u8]) -> String {
    read(bytes)
        .expect_err("the snapshot is rejected")
        .to_string()
}

fn delete(key: &str) -> Operation {
    Operation::Delete(
        Delete {
            keys: KeyRange::Key(key.to_owned().into()),
            want_previous: true,
        },
        vec![],
    )
}

/// Checks that two stores are equal in everything that they return.
fn assert_same(one: &Store, other: &Store) {
    assert_eq!(one.state_hash(), other.state_hash());
    assert_eq!(format!("{one:?}"), format!("{other:?}"));
    assert_eq!(one.cluster_version(), other.cluster_version());
    assert_eq!(write(one), write(other));
    for keys in [
        KeyRange::Prefix(Bytes::new()),
        KeyRange::Prefix("a".into()),
        KeyRange::Key("b".into()),
        KeyRange::Range("ab".into(), Some("c".into())),
    ] {
        for reverse in [false, true] {
            let query = Query {
                reverse,
                ..Query::new(keys.clone())
            };
            let run_query = |store: &Store| store.query(&query, usize::MAX);
            assert_eq!(run_query(one), run_query(other));
        }
    }
}

/// Applies a step. It has the same effect on all machines in the same state.
fn apply_step(step: &Step, command: Option<&Command>, machine: &mut Machine) -> Option<Reply> {
    match (step, command) {
        (_, Some(command)) => Some(machine.send(command)),
        (Step::Register, None) => Some(Reply::Session(SessionReply::Registered {
            session: machine.register_session(),
        })),
        _ => {
            machine.skip_entry();
            None
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    /// A restored store behaves like the original. A clone does not change.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn a_restored_store_equals_the_original(
        steps in prop::collection::vec(step(), 1..120),
        cut in any::<prop::sample::Index>(),
        operations in prop::collection::vec(operation(), 20),
        session_reply_bytes_max in prop_oneof![0..3000_u64, Just(2 << 20)],
        reply_bytes_max in prop_oneof![0..3000_u64, Just(256 << 20)],
    ) {
        let settings =
            SessionSettings { session_reply_bytes_max, reply_bytes_max, ..settings() };
        let mut machine = Machine::with_sessions(settings);
        let mut clients = Clients::default();
        let mut sent = Vec::new();
        let cut = cut.index(steps.len());
        let mut copies: Option<(Sessions<Store>, Vec<u8>, Machine)> = None;
        for (at, step) in steps.iter().enumerate() {
            if at == cut {
                let clone_at_cut = machine.store.clone();
                let bytes = harness::write(&clone_at_cut);
                let copy = Machine::from(harness::read(&bytes, clone_at_cut.applied()));
                assert_same(&clone_at_cut, &copy.store);
                copies = Some((clone_at_cut, bytes, copy));
            }
            let command = clients.command(step, &operations);
            let reply = apply_step(step, command.as_ref(), &mut machine);
            if let Some(Reply::Session(SessionReply::Registered { session })) = reply {
                clients.sessions.push((session, 1));
            }
            if let Some((_, _, copy)) = &mut copies {
                prop_assert_eq!(apply_step(step, command.as_ref(), copy), reply);
                prop_assert_eq!(copy.store.state_hash(), machine.store.state_hash());
            }
            sent.extend(command);
        }
        let (clone_at_cut, bytes, mut copy) = copies.unwrap();
        prop_assert_eq!(harness::write(&clone_at_cut), bytes);
        // Send all commands again.
        for command in sent {
            prop_assert_eq!(machine.send(&command), copy.send(&command));
        }
        assert_same(&machine.store, &copy.store);
        prop_assert_eq!(machine.store.state_hash(), copy.store.state_hash());
    }
}

/// Creates the same state in two ways: with many keys that are deleted again, or with a single one.
fn store_after_deleting(many: bool) -> Store {
    let mut machine = Machine::new(Settings::default());
    let session = machine.register_session();
    let mut sequence = 0;
    let mut run = |operation| {
        sequence += 1;
        let reply = machine.apply(&command(session, sequence, sequence, operation));
        assert!(!matches!(
            reply,
            CommandReply::Deleted(DeleteReply { count: 0, .. })
        ));
    };
    let remove = |key: String| {
        Operation::Delete(
            Delete {
                keys: KeyRange::Key(key.into()),
                want_previous: false,
            },
            vec![],
        )
    };
    // Insert keys between those that remain.
    let between = |number| format!("{:04}/between", if many { number } else { 700 });
    for number in 0..1501 {
        run(put(&between(number), "x"));
    }
    for number in 0..1500 {
        // Write the keys in a mixed order.
        run(put(&format!("{:04}", number * 367 % 1500), "y"));
    }
    // Both ways change keys equally often.
    for number in 0..1501 {
        let again = !many && number % 2 == 1;
        run(if again {
            put(&between(number), "x")
        } else {
            remove(between(number))
        });
    }
    // The history is part of the state, so both ways end with the same change and keep only that
    // one.
    run(put("0000", "z"));
    let revision = 1 + 1501 + 1500 + 1501 + 1;
    run(Operation::Compact(Compact { revision }));
    (*machine.store).clone()
}

#[test]
fn equal_states_have_equal_snapshots() {
    let many = store_after_deleting(true);
    assert_eq!(many.key_count(), 1500);
    assert_same(&many, &store_after_deleting(false));
    // A restored map has full chunks. It must still be equal.
    assert_same(&many, &read(&write(&many)).unwrap());
}

/// A store with keys, a lease and all kinds of changes.
fn sample_store() -> Store {
    let mut store = Store::new(Settings::default());
    let leased = |key: &'static str, lease| {
        let put = Put {
            lease,
            ..Put::new(key, "leased")
        };
        Operation::Put(put, vec![])
    };
    let operations = [
        Operation::Grant(Grant {
            ttl_ms: 5000,
            lease: 1,
        }),
        put("gone", "1"),
        put("k", "one"),
        put("k", "two"),
        delete("gone"),
        leased("l", 1),
        Operation::Compact(Compact { revision: 4 }),
        Operation::SetAlarm(SetAlarm {
            alarm: Alarm {
                member: 3,
                kind: AlarmKind::Corrupt,
            },
            is_raised: true,
        }),
    ];
    for (index, operation) in (1..).zip(&operations) {
        let user: &[u8] = if index % 3 == 0 { b"web" } else { b"" };
        store.execute_as_user(Index(index), user, operation);
    }
    store
}

/// An independent implementation of `raft-kv/store/state/src/snapshot_format.rs` has read this
/// snapshot and computed the same state hash. It has a header, an empty access document, an alarm,
/// a lease, two keys, the changes of three revisions, and the hash.
const GOLDEN: &str = "
    02000000010001000000100000000000a086010000000000e09304000000000050c300000000000000000001000000
    0006000000000000000400000000000000010000000000000002000000000000000400000000000000000000000000
    0000040000000000000001030000000000000001010000000000000001000000000000008813000000000000881300
    0000000000010000000000000000010000000300000003000000000000000400000000000000020000000000000000
    00000000000000006b74776f0100000006000000060000000000000006000000000000000100000000000000010000
    0000000000037765626c6c656173656401000000000000000302010000006b0100000000000000010004000000676f
    6e65020000000000000002000000000000000100000000000000000000000000000000010000003101000000000000
    000002010000006c5a6ef74f3809d29c
";

#[test]
fn the_snapshot_format_does_not_change() {
    let golden = GOLDEN.replace(char::is_whitespace, "");
    let store = sample_store();
    let bytes = write(&store);
    assert_eq!(hex(&bytes), golden);
    assert_same(&store, &read(&bytes).unwrap());
}

#[test]
fn truncated_and_extended_snapshots_are_rejected() {
    let bytes = write(&sample_store());
    for length in 0..bytes.len() {
        let error = read(&bytes[..length]).expect_err("a part");
        assert!(
            matches!(
                error,
                StoreSnapshotError::Truncated { position } if position.offset <= length as u64
            ),
            "{length}: {error}"
        );
    }
    let longer = [&bytes[..], &[0]].concat();
    let error = read(&longer).expect_err("more");
    assert!(matches!(error, StoreSnapshotError::TrailingBytes { .. }));
}

#[test]
fn snapshot_with_any_corrupt_byte_is_rejected() {
    let bytes = write(&sample_store());
    for at in 0..bytes.len() {
        for flipped_bits in (0..8).map(|bit| 1 << bit).chain([0xff, 0x0f, 3]) {
            let mut corrupt = bytes.clone();
            corrupt[at] ^= flipped_bits;
            assert!(read(&corrupt).is_err(), "byte {at} ^ {flipped_bits}");
        }
    }
}

/// Replaces a number at an offset.
fn with_u64_at(bytes: &[u8], at: usize, number: u64) -> Vec<u8> {
    let mut changed = bytes.to_vec();
    changed[at..at + 8].copy_from_slice(&number.to_le_bytes());
    changed
}

/// The offset of the lease of [`sample_store`], after the header, the access document and the
/// alarm.
const LEASE_OFFSET: usize = 88 + 16 + 10;
/// The offset of its keys.
const KEYS_OFFSET: usize = LEASE_OFFSET + 41;

#[test]
fn snapshots_of_impossible_states_are_rejected_with_a_reason() {
    let bytes = write(&sample_store());
    // The keys and values have the lengths 1 and 3, and 1 and 6.
    for (at, number, reason) in [
        (0, 0, "head, byte 1: there is no such version"),
        (0, 1, "head, byte 1: there is no such version"),
        (48, u64::MAX, "no log leads to such a revision"),
        (56, 0, "the oldest revision is above the newest"),
        (56, 9, "the oldest revision is above the newest"),
        (80, 9, "the compacted revision is above the oldest"),
        (64, 1 << 20, "more leases than the settings allow"),
        (88, u64::MAX, "no log leads to such a version"),
        (
            96,
            u64::MAX,
            "access, byte 100: 4294967295 bytes are over the limit of 16777216",
        ),
        (
            LEASE_OFFSET - 10,
            129,
            "alarm, byte 105: there are too many",
        ),
        (LEASE_OFFSET - 1, 2, "there is no such kind"),
        (LEASE_OFFSET, 0, "the leases do not ascend"),
        (LEASE_OFFSET + 32, 2, "a lease has another number of keys"),
        (LEASE_OFFSET + 24, 5001, "more time is left than it had"),
        (
            KEYS_OFFSET,
            u64::MAX,
            "key 1, byte 159: 4294967295 bytes are over the limit of 16777216",
        ),
        (KEYS_OFFSET + 32, 5, "it lives by a lease that is not there"),
        (KEYS_OFFSET + 8, 0, "it was changed before it was created"),
        (KEYS_OFFSET + 8, 5, "it was changed before it was created"),
        (
            KEYS_OFFSET + 16,
            1 << 20,
            "it was changed after the last change",
        ),
        (
            KEYS_OFFSET + 24,
            0,
            "its version is 0, or higher than its mod revision",
        ),
        (
            KEYS_OFFSET + 24,
            9,
            "its version is 0, or higher than its mod revision",
        ),
        (
            bytes.len() - 8,
            0,
            "its state hash is 0000000000000000, and what was read has",
        ),
    ] {
        let error = restore_error(&with_u64_at(&bytes, at, number));
        assert!(error.contains(reason), "{at}: {error}");
        assert!(error.starts_with("snapshot of the store"), "{error}");
    }
}

#[test]
fn snapshot_with_keys_out_of_order_is_rejected() {
    let bytes = write(&sample_store());
    let first = &bytes[KEYS_OFFSET..KEYS_OFFSET + 45];
    let second = &bytes[KEYS_OFFSET + 45..KEYS_OFFSET + 96];
    let swapped = [
        &bytes[..KEYS_OFFSET],
        second,
        first,
        &bytes[KEYS_OFFSET + 96..],
    ]
    .concat();
    assert!(restore_error(&swapped).contains("key 2, byte 251: the keys do not ascend"));
}

#[test]
fn snapshot_of_a_newer_release_fails_with_a_version_error() {
    let bytes = write(&sample_store());
    for version in [3, 255] {
        let mut newer = bytes.clone();
        newer[0] = version;
        let error = read(&newer).expect_err("newer");
        assert!(
            matches!(error, StoreSnapshotError::UnknownVersion { version: found, .. } if found == version)
        );
        assert!(error.to_string().contains("start raft-kv"));
    }
    let next = CLUSTER_VERSION_MAX + 1;
    let mut named = bytes.clone();
    named[1] = 5;
    named[4..6].copy_from_slice(&next.to_le_bytes());
    named.splice(8..8, *b"9.8.7");
    for version in [2, 3] {
        named[0] = version;
        let error = read(&named).expect_err("newer").to_string();
        assert!(error.contains("start raft-kv 9.8.7 or later"), "{error}");
    }
    let mut newer = bytes;
    newer[4..6].copy_from_slice(&next.to_le_bytes());
    let error = read(&newer).expect_err("newer");
    assert!(matches!(
        error,
        StoreSnapshotError::ClusterVersionTooNew { version, .. } if version == next
    ));
    assert!(error.to_string().contains("start raft-kv"));
}

/// Returns one byte at a time, and an error at the end.
struct SlowReader<'a>(&'a [u8], Option<io::ErrorKind>);

impl Read for SlowReader<'_> {
    fn read(&mut self, to: &mut [u8]) -> io::Result<usize> {
        match self.0.split_off_first() {
            Some(&byte) => {
                to[0] = byte;
                Ok(1)
            }
            None => self.1.map_or(Ok(0), |kind| Err(kind.into())),
        }
    }
}

/// Accepts a limited number of bytes.
struct LimitedWriter(usize);

impl Write for LimitedWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let taken = bytes.len().min(self.0);
        self.0 -= taken;
        if taken == 0 {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn snapshot_io_handles_short_reads_and_reports_io_errors() {
    let store = sample_store();
    let bytes = write(&store);
    assert_same(
        &Store::read_from(&mut SlowReader(&bytes, None)).unwrap(),
        &store,
    );
    for length in [0, 100, bytes.len()] {
        let mut failing = SlowReader(&bytes[..length], Some(io::ErrorKind::TimedOut));
        let error = Store::read_from(&mut failing).expect_err("fails");
        assert!(
            matches!(&error, StoreSnapshotError::Io { source, .. } if source.kind() == io::ErrorKind::TimedOut),
            "{error}"
        );
    }
    for length in 0..bytes.len() {
        let error = store
            .write_to(&mut LimitedWriter(length))
            .expect_err("is full");
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
    store.write_to(&mut LimitedWriter(bytes.len())).unwrap();
}

#[test]
fn snapshot_restores_values_up_to_the_size_limit_and_rejects_larger_values() {
    let mut machine = Machine::new(Settings::default());
    let session = machine.register_session();
    let lengths = [
        0,
        1,
        65_535,
        65_536,
        65_537,
        1 << 20,
        STORE_SNAPSHOT_ITEM_BYTES_MAX,
    ];
    for (sequence, length) in (1..).zip(lengths) {
        let set = put(&length.to_string(), &"v".repeat(length));
        machine.apply(&command(session, sequence, sequence, set));
    }
    let bytes = write(&machine.store);
    let restored = read(&bytes).unwrap();
    assert_eq!(write(&restored), bytes);
    let set = put("k", &"v".repeat(STORE_SNAPSHOT_ITEM_BYTES_MAX + 1));
    machine.apply(&command(session, 99, 99, set));
    let error = machine.store.write_to(&mut io::sink()).expect_err("large");
    assert_eq!(error.kind(), io::ErrorKind::InvalidInput);
}
