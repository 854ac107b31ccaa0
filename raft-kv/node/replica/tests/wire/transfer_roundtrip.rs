//! Round trips of fetch messages, snapshot messages, inventories and pings. The values go up to the
//! limits that their senders keep. `roundtrip.rs` has the other messages.

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::{Incarnation, LogId, MemberId, NodeId, Term};
use raft_node_machine::wire::{MEMBERS_MAX, SnapshotFile};
use raft_node_protocol::wire::REQUEST_LIST_MAX;
use raft_node_replica::wire::{
    self, BlockId, EntryRun, FetchMessage, FetchRequest, FetchRequestId, FetchResponse, Inventory,
    ListedSnapshot, PingMessage, SnapshotMessage, SnapshotProgress,
};

/// No index, revision or size of a file gets this high.
const NUMBER_END: u64 = 1 << 62;

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0_u64..3, 0..NUMBER_END / 4]
}

/// The length of a list: short, or the longest one.
fn length(max: usize) -> impl Strategy<Value = usize> {
    prop_oneof![9 => 0_usize..4, 1 => Just(max)]
}

fn inventory() -> impl Strategy<Value = Inventory> {
    let run_fields = (number(), number(), number(), prop::option::of(number()));
    let run = run_fields.prop_map(|(term, before, more, term_before)| EntryRun {
        term,
        first: before + 1,
        last: before + 1 + more,
        term_before,
    });
    let snapshot_fields = (number(), number(), number(), any::<u32>());
    let snapshot = snapshot_fields.prop_map(|(index, term, bytes, checksum)| ListedSnapshot {
        index,
        term,
        bytes,
        checksum,
    });

    let count = || length(REQUEST_LIST_MAX / 4);
    (run, count(), snapshot, count()).prop_map(|(run, runs, snapshot, snapshots)| Inventory {
        runs: vec![run; runs],
        snapshots: vec![snapshot; snapshots],
    })
}

#[test]
fn inventory_matches_golden_bytes() {
    let inventory = Inventory {
        runs: vec![EntryRun {
            term: 3,
            first: 4,
            last: 300,
            term_before: Some(2),
        }],
        snapshots: vec![ListedSnapshot {
            index: 5,
            term: 6,
            bytes: 7,
            checksum: 8,
        }],
    };

    let bytes = wire::encode_inventory(&inventory);

    assert_eq!(bytes[..], [1, 3, 4, 0xac, 2, 1, 2, 1, 5, 6, 7, 8]);
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn fetch_messages_round_trip(
        number: u64,
        minor: u32,
        count in length(REQUEST_LIST_MAX),
        bytes in 0_usize..3000,
    ) {
        let id = FetchRequestId { boot: number, number };
        let bytes = Bytes::from(vec![7; bytes]);
        let blocks = vec![BlockId { major: number, minor }; count];
        let request = FetchRequest { id, object: bytes.clone(), blocks, bytes_max: minor };
        let response = FetchResponse { id, applied: number, blocks: bytes };

        for message in [FetchMessage::Request(request), FetchMessage::Response(response)] {
            let body = wire::encode_fetch(&message).concat().into();
            prop_assert_eq!(wire::decode_fetch(body), Ok(message));
        }
    }

    #[test]
    fn snapshot_messages_round_trip(
        number in number(),
        checksum: u32,
        count in length(MEMBERS_MAX),
    ) {
        let file = SnapshotFile { last: LogId::new(number, 1), bytes: number, checksum };
        let source = MemberId { node: NodeId(number), incarnation: Incarnation(u64::MAX) };
        let progress = |progress| SnapshotMessage::Progress { file, progress };

        for message in [
            SnapshotMessage::Announce { file, term: Term(number), sources: vec![source; count] },
            progress(SnapshotProgress::Fetching { blocks: number }),
            progress(SnapshotProgress::Complete),
            progress(SnapshotProgress::NotFound),
            progress(SnapshotProgress::DiskFull),
            progress(SnapshotProgress::NotStored),
        ] {
            let body = wire::encode_snapshot_message(&message);
            prop_assert_eq!(wire::decode_snapshot_message(body), Ok(message));
        }
    }

    #[test]
    fn inventories_round_trip(inventory in inventory()) {
        let bytes = wire::encode_inventory(&inventory);
        prop_assert_eq!(wire::decode_inventory(&bytes), Ok(inventory));
    }

    #[test]
    fn ping_messages_round_trip(
        boot: u64,
        sent_ms: u64,
        silence: (u64, u64, u64),
        count in length(MEMBERS_MAX),
    ) {
        for message in [
            PingMessage::Ping { boot, sent_ms },
            PingMessage::Pong { boot, sent_ms, silences: vec![silence; count] },
        ] {
            prop_assert_eq!(wire::decode_ping(wire::encode_ping(&message)), Ok(message));
        }
    }
}
