//! The messages that move data between nodes, and pings, can be decoded. The values go up to the
//! limits that their senders keep. `wire_roundtrip.rs` has the other messages.

use bytes::Bytes;
use proptest::collection::{btree_set, vec};
use proptest::prelude::*;
use raft_core::{LogId, Term};
use raft_kv::store::ItemId;
use raft_kv::wire::{
    self, EntryRun, HistoryMessage, Inventory, ItemIds, LIST_MAX, ListedSnapshot, MEMBERS_MAX,
    PingMessage, RepairContent, RepairMessage, RepairRequest, SnapshotFile, Span, StoredPayload,
    Transfer,
};

/// No index, revision or size of a file gets this high.
const NUMBER_END: u64 = 1 << 62;

/// A part of a file.
#[derive(Clone, Debug)]
struct Chunk {
    offset: u64,
    bytes: Bytes,
    file_bytes: u64,
}

fn number() -> impl Strategy<Value = u64> {
    prop_oneof![0_u64..3, 0..NUMBER_END / 4]
}

fn chunk() -> impl Strategy<Value = Chunk> {
    (number(), 1_usize..3000, number()).prop_map(|(offset, length, rest)| Chunk {
        offset,
        bytes: vec![7; length].into(),
        file_bytes: offset + length as u64 + rest,
    })
}

/// The length of a list: short, or the longest one.
fn length(max: usize) -> impl Strategy<Value = usize> {
    prop_oneof![9 => 0_usize..4, 1 => Just(max)]
}

fn item_ids() -> impl Strategy<Value = ItemIds> {
    let id = (1..NUMBER_END, any::<u32>()).prop_map(|(revision, step)| ItemId { revision, step });
    btree_set(id, 0..8).prop_map(ItemIds::from_iter)
}

fn repair_request() -> impl Strategy<Value = RepairRequest> {
    prop_oneof![
        Just(RepairRequest::Inventory),
        (number(), number()).prop_map(|(index, term)| RepairRequest::Entries { index, term }),
        (number(), number(), number()).prop_map(|(index, term, offset)| {
            RepairRequest::Snapshot {
                index,
                term,
                offset,
            }
        }),
        item_ids().prop_map(|ids| RepairRequest::Items(ids.encoded().clone())),
    ]
}

fn inventory() -> impl Strategy<Value = Inventory> {
    let run = (number(), number(), number(), prop::option::of(number()));
    let run = run.prop_map(|(term, before, more, term_before)| EntryRun {
        term,
        first: before + 1,
        last: before + 1 + more,
        term_before,
    });
    let snapshot = (number(), number(), number(), any::<u32>());
    let snapshot = snapshot.prop_map(|(index, term, bytes, checksum)| ListedSnapshot {
        index,
        term,
        bytes,
        checksum,
    });

    let count = || length(LIST_MAX / 4);
    (run, count(), snapshot, count()).prop_map(|(run, runs, snapshot, snapshots)| Inventory {
        runs: vec![run; runs],
        snapshots: vec![snapshot; snapshots],
    })
}

fn repair_content() -> impl Strategy<Value = RepairContent> {
    let entries = (length(LIST_MAX), any::<u8>(), vec(any::<u8>(), 0..9));
    prop_oneof![
        inventory().prop_map(RepairContent::Inventory),
        entries.prop_map(|(count, kind, payload)| {
            RepairContent::Entries(vec![StoredPayload(kind, payload.into()); count])
        }),
        chunk().prop_map(|chunk| RepairContent::Bytes(chunk.bytes)),
        Just(RepairContent::Bytes(Bytes::new())),
        number().prop_map(|applied| RepairContent::NoItems { applied }),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    fn transfers(chunk in chunk(), number in number(), ids in item_ids(), checksum: u32) {
        let Chunk { offset, bytes, file_bytes } = chunk;
        let file = SnapshotFile { last: LogId::new(number, 1), bytes: file_bytes, checksum };

        for message in [
            Transfer::Offer { file, term: Term(number), sent: offset },
            Transfer::Ready { file, from: offset, sent: file_bytes },
            Transfer::Chunk { file, offset, bytes: bytes.clone() },
            Transfer::Have { file, received: file_bytes },
            Transfer::Want { file, missing: number, ids },
            Transfer::Items { file, missing: number, bytes },
            Transfer::Refused { file },
        ] {
            let body = wire::encode_transfer(&message).concat().into();
            prop_assert_eq!(wire::decode_transfer(body), Ok(message));
        }
    }

    #[test]
    fn history(chunk in chunk(), revision in number(), more in number()) {
        let Chunk { offset, bytes, file_bytes } = chunk;
        let span = Span { first: revision, last: revision + more };

        for message in [
            HistoryMessage::Request { revision, offset },
            HistoryMessage::Chunk { span, file_bytes, offset, bytes },
            HistoryMessage::Missing { revision },
        ] {
            let body = wire::encode_history(&message).concat().into();
            prop_assert_eq!(wire::decode_history(body), Ok(message));
        }
    }

    #[test]
    fn repairs(request in repair_request(), content in repair_content()) {
        for message in [
            RepairMessage::Request(request.clone()),
            RepairMessage::Response(request, content),
        ] {
            let body = wire::encode_repair(&message).concat().into();
            prop_assert_eq!(wire::decode_repair(body), Ok(message));
        }
    }

    #[test]
    fn pings(boot: u64, sent_ms: u64, silence: (u64, u64, u64), count in length(MEMBERS_MAX)) {
        for message in [
            PingMessage::Ping { boot, sent_ms },
            PingMessage::Pong { boot, sent_ms, silences: vec![silence; count] },
        ] {
            prop_assert_eq!(wire::decode_ping(wire::encode_ping(&message)), Ok(message));
        }
    }
}
