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
use raft_core::{Index, LogId};
use raft_kv_api::*;
use raft_kv_store::{self as store, Settings};
use raft_node_machine::StateMachine;
use xtask_fixtures::wire::corruption::{apply, corruption};

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// A kept reply has at least 2 bytes and uses 48 bytes in memory. A growing list may reserve twice
/// that.
const MEMORY_PER_INPUT_BYTE: usize = 96;

/// The read buffer, the allocation for an unverified length, and the memory of the test harness.
const FIXED_MEMORY_BYTES: usize = (64 + 64 + 16) << 10;

/// The size of an empty store in a snapshot: its header, one revision and the hash.
const EMPTY_STORE_BYTES: usize = 72 + 8 + 8;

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

/// Restores a snapshot, and returns the most memory that this used.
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

#[test]
#[ignore = "slow; use cargo xtask test"]
fn malicious_snapshots_cause_no_panic_or_excessive_allocation() {
    let (sample, applied) = sample_snapshot();
    let mut runner = proptest::test_runner::TestRunner::new(ProptestConfig {
        cases: 5000,
        failure_persistence: None,
        ..Default::default()
    });
    let corruptions = prop::collection::vec(corruption(extreme_number()), 0..4);
    let corrupt = corruptions.prop_map(|corruptions| {
        let mut bytes = sample.clone();
        corruptions
            .iter()
            .for_each(|damage| apply(damage, &mut bytes));
        bytes
    });
    let arbitrary = prop::collection::vec(any::<u8>(), 0..400);
    // Valid sessions and settings, followed by wrong counts of leases, keys or revisions.
    let empty = write(&store::with_sessions(Settings::default()));
    let counts_at = empty.len() - EMPTY_STORE_BYTES + 40;
    let wrong_counts =
        (prop::collection::vec(any::<u8>(), 0..400), 0..3_usize).prop_map(|(rest, part)| {
            let mut head = [1 << 60, 1 << 60, 0, 0];
            match part {
                0 => head[2] = 100_000,
                1 => head[3] = u64::MAX,
                _ => head[1] = 1,
            }
            let head = head.map(u64::to_le_bytes).concat();
            [&empty[..counts_at], &head, &rest].concat()
        });
    let cases = prop_oneof![
        3 => corrupt.prop_map(|bytes| (bytes, applied)),
        1 => arbitrary.prop_map(|bytes| (bytes, applied)),
        1 => wrong_counts.prop_map(|bytes| (bytes, Index::ZERO)),
    ];
    runner
        .run(&cases, |(bytes, applied)| {
            let _ = restore_within_memory_limit(&bytes, applied);
            Ok(())
        })
        .unwrap();
}
