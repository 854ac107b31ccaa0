//! Malicious snapshots: restoring never panics and uses little memory. An accepted snapshot is
//! equal to the one that the restored store writes.
//!
//! This test has a process of its own, because it measures memory.

#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a test says so by panicking"
)]

use std::io;

mod harness;

use harness::random_clients::settings;
use harness::{Machine, command, put, put_if, write};
use peak_alloc::PeakAlloc;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use raft_core::{Index, LogId};
use raft_kv_api::*;
use raft_kv_state::{self as store, Settings, Store};
use raft_node_machine::StateMachine;
use xtask_testing::wire::corruption::{apply, corruption};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// A kept reply has at least 2 bytes and uses 48 bytes in memory. A growing list may reserve twice
/// that.
const MEMORY_PER_INPUT_BYTE: usize = 96;

/// The read buffer, the allocation for an unverified length, and the memory of the test harness.
const FIXED_MEMORY_BYTES: usize = (64 + 64 + 16) << 10;

// Offsets in the head of a store that has no release name; see `snapshot_format.rs`.
const REVISION_OFFSET: usize = 48;
const LEASE_COUNT_OFFSET: usize = 64;
const KEY_COUNT_OFFSET: usize = 72;

/// The size of what follows the alarms in an empty store: one revision without changes, and the
/// hash.
const EMPTY_HISTORY_AND_HASH_BYTES: usize = 8 + 8;

fn extreme_number() -> impl Strategy<Value = (u64, usize)> {
    let extreme = prop_oneof![
        Just(u64::MAX),
        Just(0),
        Just(1 << 24),
        Just((1 << 24) + 1),
        0..20_u64,
        any::<u64>()
    ];
    (extreme, prop::sample::select(vec![4, 8]))
}

/// Keys, and sessions with replies of all sizes.
fn sample_snapshot() -> (Vec<u8>, Index) {
    let mut machine = Machine::with_sessions(settings());
    let sessions = [
        machine.register_session(),
        machine.register_session(),
        machine.register_session(),
    ];
    for (round, session) in (0..6).flat_map(|round| sessions.map(|session| (round, session))) {
        let key = format!("key/{}", session * 7 + round % 3);
        let operation = match round {
            4 => Operation::Delete(
                Delete {
                    keys: KeyRange::Key(key.into()),
                    want_previous: true,
                },
                vec![],
            ),
            5 => put_if(&key, "", vec![Condition::absent("key/7")]),
            _ => put(&key, &"v".repeat(session as usize * 40)),
        };
        machine.send(&command(session, round + 1, 1, operation));
    }
    (write(&machine.store), machine.store.applied())
}

/// Restores a snapshot, and asserts that the memory in use stays within the limit.
fn restore_within_memory_limit(bytes: &[u8], applied: Index) -> io::Result<()> {
    let mut store = store::with_sessions(Settings::default());
    MEMORY.reset_peak_usage();
    let before = MEMORY.current_usage();
    let result = store.restore(LogId::new(applied.0, 1), &mut &*bytes);
    let taken = MEMORY.peak_usage().saturating_sub(before);
    let allowed = FIXED_MEMORY_BYTES + MEMORY_PER_INPUT_BYTE * bytes.len();
    assert!(
        taken <= allowed,
        "{taken} bytes of memory for {}",
        bytes.len()
    );
    if result.is_ok() {
        assert_eq!(write(&store), bytes);
    }
    result
}

fn runner(cases: u32) -> TestRunner {
    TestRunner::new(ProptestConfig {
        cases,
        failure_persistence: None,
        ..Default::default()
    })
}

/// Restores snapshots whose valid head claims far more leases, keys or revisions than the random
/// bytes after it can hold. Each must fail in the section with the wrong count.
fn assert_wrong_counts_are_rejected() {
    let empty = write(&store::with_sessions(Settings::default()));
    let mut empty_store = Vec::new();
    Store::new(Settings::default())
        .write_to(&mut empty_store)
        .unwrap();
    let store_at = empty.strip_suffix(&empty_store[..]).unwrap().len();
    let before_leases = &empty[..empty.len() - EMPTY_HISTORY_AND_HASH_BYTES];

    let leases_max = Settings::default().leases_max as u64;
    let wrong_counts = prop::sample::select(vec![
        (LEASE_COUNT_OFFSET, leases_max, "lease"),
        (KEY_COUNT_OFFSET, u64::MAX, "key"),
        (REVISION_OFFSET, 1 << 60, "revision"),
    ]);
    let cases = (wrong_counts, prop::collection::vec(any::<u8>(), 0..400));
    runner(1000)
        .run(&cases, |((offset, count, section), rest)| {
            let mut bytes = [before_leases, &rest[..]].concat();
            bytes[store_at + offset..][..8].copy_from_slice(&count.to_le_bytes());
            let error = restore_within_memory_limit(&bytes, Index::ZERO).unwrap_err();
            let expected = format!("snapshot of the store, {section} ");
            assert!(error.to_string().starts_with(&expected), "{error}");
            Ok(())
        })
        .unwrap();
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn malicious_snapshots_cause_no_panic_or_excessive_allocation() {
    let (sample, applied) = sample_snapshot();
    let corruptions = prop::collection::vec(corruption(extreme_number()), 0..4);
    let corrupt = corruptions.prop_map(|corruptions| {
        let mut bytes = sample.clone();
        corruptions
            .iter()
            .for_each(|corruption| apply(corruption, &mut bytes));
        bytes
    });
    let arbitrary = prop::collection::vec(any::<u8>(), 0..400);
    let cases = prop_oneof![3 => corrupt, 1 => arbitrary];
    runner(4000)
        .run(&cases, |bytes| {
            let _ = restore_within_memory_limit(&bytes, applied);
            Ok(())
        })
        .unwrap();

    // This is no test of its own, because parallel tests would disturb the measurement of memory.
    assert_wrong_counts_are_rejected();
}
