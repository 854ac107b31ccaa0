//! Compares values that are updated with every command with the same values computed from scratch.

use proptest::prelude::*;
use raft_kv_api::wire;
use raft_kv_api::{
    Command, Compact, Condition, DELETED_MAX, Delete, DeleteReply, Field, Grant, KeyValue,
    LEASE_KEYS_MAX, Put, PutReply, Rejection, Relation, Revoke, SetClusterVersion, SortBy, Step,
    StepReply, Transaction, TransactionReply,
};

use super::item::Item;
use super::snapshot::current_item_flags;
use super::storage_quota::DataBytes;
use super::*;

fn put(key: u8, value_bytes: usize) -> Put {
    Put::new(vec![key], vec![key; value_bytes])
}

fn put_operation(key: u8, value_bytes: usize) -> Operation {
    Operation::Put(put(key, value_bytes), vec![])
}

fn delete(keys: KeyRange) -> Delete {
    let want_previous = false;
    Delete {
        keys,
        want_previous,
    }
}

fn key(key: u8) -> KeyRange {
    KeyRange::Key(vec![key].into())
}

fn transaction(then: Vec<Step>) -> Operation {
    Operation::Transaction(Transaction {
        then,
        ..Transaction::default()
    })
}

/// Several changes at one revision, of a key and its neighbours.
fn multi_key_transaction(first: u8, value_bytes: usize) -> Operation {
    let put = |key| Step::Put(put(key, value_bytes));
    let delete = |deleted| Step::Delete(delete(key(deleted)));
    transaction(vec![
        put(first),
        delete(first),
        put(first + 1),
        Step::Transaction(Transaction {
            then: vec![put(first + 1), delete(first + 2)],
            ..Transaction::default()
        }),
    ])
}

/// Executes operations as log entries from index 1 on.
fn store_after(settings: Settings, operations: &[Operation]) -> Store {
    let mut store = Store::new(settings);
    for (index, operation) in (1..).zip(operations) {
        store.execute(Index(index), operation);
    }
    store
}

fn assert_invariants(store: &Store) {
    assert_eq!(store.keys.hash(), store.keys.recomputed_hash());
    let bytes: u64 = store.keys.iter().map(Item::counted_bytes).sum();
    assert_eq!(store.state_bytes(), bytes);
    let mut again = DataBytes::default();
    store.keys.iter().for_each(|item| again.add(item));
    assert_eq!(store.keys.bytes(), &again);
    assert_eq!(store.leases.hash(), store.leases.recomputed_hash());
    let history = &store.history;
    assert_eq!(
        (history.hash(), history.bytes()),
        history.recomputed_hash_and_bytes()
    );
    assert_eq!(history.newest_revision(), store.revision);
    // The snapshot contains each current item only once.
    let mut is_current = current_item_flags(history).into_iter();
    for past in history.iter_replicated().flat_map(|(_, events)| events) {
        let is_current = is_current.next();
        if let Some(after) = &past.after {
            let now = store.keys.item(after.key());
            assert_eq!(
                is_current,
                Some(now.is_some_and(|now| now.shares_allocation(after)))
            );
        }
    }
    // A lease knows exactly the keys that are bound to it.
    for (id, _) in store.leases.iter() {
        let keys = store.keys.iter().filter(|item| item.metadata().lease == id);
        assert!(keys.map(Item::key).eq(store.leases.keys(id).iter_from(&[])));
    }
    for lease in store.keys.iter().map(|item| item.metadata().lease) {
        assert!(lease == 0 || store.leases.get(lease).is_some());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn incremental_hashes_and_sizes_match_a_full_recomputation(
        steps in prop::collection::vec((0..35_u8, 0..4_u8, 0..900_usize), 1..80),
    ) {
        let settings = Settings {
            history_revisions_max: 12,
            history_bytes_max: 4000,
            ..Settings::default()
        };
        let mut store = Store::new(settings);
        let mut leases = vec![];
        for (index, (kind, first, value_bytes)) in (1..).zip(steps) {
            let lease = leases.get(usize::from(kind) % leases.len().max(1)).copied().unwrap_or(0);
            let operation = match kind {
                0..6 => Operation::Delete(delete(KeyRange::Prefix(vec![first].into())), vec![]),
                6..8 => Operation::Grant(Grant { ttl_ms: 5000, lease: index }),
                8..14 => Operation::Put(Put { lease, ..put(first, value_bytes) }, vec![]),
                14..17 => {
                    let keep_value = kind == 14;
                    let keep_lease = kind > 14;
                    let kept = Put { lease, keep_value, keep_lease, ..put(first, value_bytes) };
                    Operation::Put(kept, vec![])
                }
                17..24 => Operation::Revoke(Revoke { lease }),
                24..26 => {
                    let revision = store.revision.saturating_sub(2).max(1);
                    Operation::Compact(Compact { revision })
                }
                26..31 => multi_key_transaction(first, value_bytes),
                _ => Operation::Put(put(first, value_bytes), vec![]),
            };
            let user = [&b""[..], b"eve", b"web"][value_bytes % 3];
            let reply = store.execute_as_user(Index(index), user, &operation);
            if let CommandReply::Granted(granted) = reply {
                leases.push(granted.lease);
            }
            assert_invariants(&store);
        }
        let mut bytes = Vec::new();
        store.write_to(&mut bytes).unwrap();
        let restored = Store::read_from(&mut &bytes[..]).unwrap();
        assert_invariants(&restored);
        prop_assert_eq!(restored.state_hash(), store.state_hash());
        let mut again = Vec::new();
        restored.write_to(&mut again).unwrap();
        prop_assert_eq!(again, bytes);
    }

    /// The store changes only at the end of a transaction, so its steps see a draft.
    #[test]
    fn transaction_steps_give_the_same_replies_as_separate_commands(
        before in prop::collection::vec(0..8_u8, 0..6),
        steps in prop::collection::vec(step(), 1..12),
    ) {
        let before: Vec<_> = before.into_iter().map(|key| Operation::Put(put(key, 9), vec![])).collect();
        let mut one_by_one = store_after(Settings::default(), &before);
        let mut together = one_by_one.clone();
        let reply = together.execute(Index(99), &transaction(steps.clone()));
        let CommandReply::Transaction(TransactionReply { steps: replies, .. }) = reply else {
            panic!("{reply:?}");
        };
        for (step, reply) in steps.iter().zip(&replies) {
            prop_assert_eq!(
                reply_without_revisions(reply),
                reply_without_revisions(&execute_step_alone(&mut one_by_one, step)),
                "{:?}",
                step
            );
        }
        assert_invariants(&together);
        let all = Step::Get(Query::new(KeyRange::Prefix(Bytes::new())));
        prop_assert_eq!(
            reply_without_revisions(&execute_step_alone(&mut together, &all)),
            reply_without_revisions(&execute_step_alone(&mut one_by_one, &all))
        );
        let changes = together.history.iter_replicated().last().unwrap().1;
        let mut keys: Vec<_> = changes.iter().map(|change| change.key()).collect();
        keys.sort_unstable();
        keys.dedup();
        prop_assert_eq!(keys.len(), changes.len(), "a key changes once at each revision");
    }

    #[test]
    fn an_item_hash_depends_on_every_byte_and_its_position(
        bytes in prop::collection::vec(any::<u8>(), 1..70),
        at in any::<prop::sample::Index>(),
        other in 1..=255_u8,
    ) {
        let hash = |bytes: &[u8]| ItemHash::new(state_hash_tags::KEY).bytes(bytes).finish();
        let mut changed = bytes.clone();
        *at.get_mut(&mut changed) ^= other;
        prop_assert_ne!(hash(&bytes), hash(&changed));
        let longer = [&bytes[..], &[0]].concat();
        prop_assert_ne!(hash(&bytes), hash(&longer));
        let (left, right) = bytes.split_at(at.index(bytes.len()));
        let split = ItemHash::new(state_hash_tags::KEY).bytes(left).bytes(right).finish();
        prop_assert_ne!(hash(&bytes), split);
    }
}

fn range() -> impl Strategy<Value = KeyRange> {
    let bytes = |key: u8| Bytes::from(vec![key]);
    prop_oneof![
        (0..8_u8).prop_map(key),
        Just(KeyRange::Prefix(Bytes::new())),
        (0..8_u8, prop::option::of(0..9_u8))
            .prop_map(move |(from, to)| KeyRange::Range(bytes(from), to.map(bytes))),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let sort_by = prop::sample::select(vec![SortBy::Key, SortBy::Value]);
    prop_oneof![
        (0..8_u8, 0..20_usize, any::<bool>()).prop_map(|(key, bytes, want_previous)| {
            let value = vec![b'v'; bytes];
            Step::Put(Put {
                want_previous,
                ..Put::new(vec![key], value)
            })
        }),
        (range(), any::<bool>()).prop_map(|(keys, want_previous)| Step::Delete(Delete {
            keys,
            want_previous
        })),
        (range(), sort_by, any::<bool>(), 0..4_u64).prop_map(|(keys, sort_by, reverse, limit)| {
            Step::Get(Query {
                sort_by,
                reverse,
                limit,
                ..Query::new(keys)
            })
        }),
    ]
}

/// Executes a step as a command or query of its own.
fn execute_step_alone(store: &mut Store, step: &Step) -> StepReply {
    let operation = match step {
        Step::Get(query) => return StepReply::Got(store.query(query, usize::MAX).unwrap()),
        Step::Put(put) => Operation::Put(put.clone(), vec![]),
        Step::Delete(delete) => Operation::Delete(delete.clone(), vec![]),
        Step::Transaction(_) => panic!("the test makes none"),
    };
    match store.execute(Index(99), &operation) {
        CommandReply::Put(PutReply { previous, .. }) => StepReply::Put { previous },
        CommandReply::Deleted(DeleteReply {
            count, previous, ..
        }) => StepReply::Deleted { count, previous },
        reply => panic!("{reply:?}"),
    }
}

/// A reply without revisions: two numbers, and the key-values.
fn reply_without_revisions(reply: &StepReply) -> (u64, bool, Vec<(Bytes, Bytes)>) {
    let (count, more, kvs) = match reply {
        StepReply::Put { previous } => (0, false, previous.as_slice()),
        StepReply::Deleted { count, previous } => (*count, false, &previous[..]),
        StepReply::Got(found) => (found.count, found.more, &found.kvs[..]),
        StepReply::Transaction { .. } => panic!("the test makes none"),
    };
    let pair = |kv: &KeyValue| (kv.key.clone(), kv.value.clone());
    (count, more, kvs.iter().map(pair).collect())
}

/// A store with this number of keys under `p/`.
fn store_with_keys(keys: usize) -> Store {
    let put = |number| Operation::Put(Put::new(format!("p/{number:05}"), ""), vec![]);
    store_after(Settings::default(), &(0..keys).map(put).collect::<Vec<_>>())
}

/// Otherwise, a few requests of 50 bytes could stop all nodes for minutes, and again at each start.
#[test]
fn rejected_transaction_touches_no_key() {
    let mut store = store_with_keys(10_000);
    let before = store.clone();
    let delete = Step::Delete(delete(KeyRange::Prefix("p/".into())));
    let keep_nothing = Put {
        keep_value: true,
        ..Put::new("none", "")
    };
    let no_lease = Put {
        lease: 99_999,
        ..Put::new("none", "")
    };
    for (last, rejection) in [
        (Step::Put(keep_nothing), Rejection::NoSuchKey),
        (Step::Put(no_lease), Rejection::NoSuchLease),
    ] {
        let rejected = store.execute(Index(99_999), &transaction(vec![delete.clone(), last]));
        assert_eq!(rejected, CommandReply::Rejected(rejection));
        assert!(
            store.keys.shares_all_leaves(&before.keys),
            "leaves were copied"
        );
    }
}

/// Asserts that `store`, with `max` keys and one more, deletes `max` keys at once and no more.
fn assert_deletes_at_most(mut store: Store, max: usize) {
    let rejected = CommandReply::Rejected(Rejection::TooManyDeleted);
    let all = delete(KeyRange::Prefix("p/".into()));
    let one = delete(KeyRange::Key("p/00000".into()));
    let rest = delete(KeyRange::Range("p/00001".into(), None));
    let parts = [&one, &rest].map(|part| Step::Delete(part.clone()));
    for too_many in [Operation::Delete(all, vec![]), transaction(parts.to_vec())] {
        assert_eq!(store.execute(Index(99_999), &too_many), rejected);
    }
    let revision = store.revision();
    for part in [one, rest] {
        store.execute(Index(99_999), &Operation::Delete(part, vec![]));
    }
    assert_eq!((store.key_count(), store.revision()), (0, revision + 2));
    assert_eq!(store.history().change_count_at(revision + 2), max);
}

/// A deletion that was rejected must be rejected again when its log entry is replayed.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn cluster_version_1_keeps_its_limit_on_deleted_keys() {
    assert_deletes_at_most(store_with_keys(100_001), 100_000);
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_command_deletes_a_limited_number_of_keys() {
    let mut store = store_with_keys(DELETED_MAX + 1);
    let upgrade = SetClusterVersion {
        version: 2,
        release: "next".into(),
    };
    store.execute(Index(99_999), &Operation::SetClusterVersion(upgrade));

    assert_deletes_at_most(store, DELETED_MAX);
}

/// Otherwise, a command of 50 bytes could stop all nodes for seconds, and again at each start.
#[test]
fn transaction_that_sorts_too_many_value_bytes_is_rejected() {
    const HALF: usize = 1 << 19;
    let mut store = store_after(
        Settings::default(),
        &[multi_key_transaction(0, 0), put_operation(10, HALF)],
    );
    let before = store.state_hash();
    let read = |sort_by, count_only| {
        Step::Get(Query {
            sort_by,
            count_only,
            keys_only: true,
            ..Query::new(KeyRange::Range("".into(), None))
        })
    };
    let sorted = || read(SortBy::Value, false);
    let mut fails = |then| {
        let reply = store.execute(Index(99_999), &transaction(then));
        let rejected = reply == CommandReply::Rejected(Rejection::ValuesTooLarge);
        assert!(rejected || matches!(reply, CommandReply::Transaction(_)));
        assert!(!rejected || store.state_hash() == before);
        rejected
    };
    assert!(!fails(vec![sorted(); 2]));
    assert!(fails(vec![sorted(); 3]));
    // The values of the transaction itself count, too.
    assert!(fails(vec![Step::Put(put(11, HALF + 1)), sorted()]));
    assert!(!fails(vec![read(SortBy::ModRevision, false); 3]));
    assert!(!fails(vec![read(SortBy::Value, true); 3]));
}

/// Otherwise, each command of 30 bytes could cost every node a millisecond.
#[test]
fn a_put_that_keeps_a_large_value_does_not_copy_it() {
    let keep = Put {
        keep_value: true,
        want_previous: true,
        ..put(1, 0)
    };
    for operation in [
        Operation::Put(keep.clone(), vec![]),
        transaction(vec![Step::Put(keep)]),
    ] {
        let mut store = store_after(Settings::default(), &[put_operation(1, 1 << 20)]);
        let value_address = |store: &Store| {
            store
                .items()
                .map(|item| item.read_value().unwrap().as_ptr())
                .next()
        };
        let before = value_address(&store);
        let reply = store.execute(Index(99_999), &operation);
        assert!(!CommandReply::is_rejection(&reply.encode()), "{reply:?}");
        assert_eq!(value_address(&store), before);
        assert_invariants(&store);
    }
}

#[test]
fn put_with_many_conditions_counts_as_a_long_command() {
    for (count, is_long) in [(0, false), (8, false), (9, true), (150, true)] {
        let put = Put {
            lease: 300,
            keep_value: true,
            ..Put::new("a", "")
        };
        let command = Command {
            session: 1,
            sequence: 1,
            first_outstanding: 1,
            principal: "eve".into(),
            operation: Some(Operation::Put(put, vec![Condition::exists("a"); count])),
        };
        let command = wire::encode_command(&command);
        assert_eq!(
            command_cost::user_of_long_command(&command).is_some(),
            is_long,
            "{count}"
        );
        let work = Store::new(Settings::default()).cost_of_command(&command);
        assert!(work > count);
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_lease_has_a_limited_number_of_keys() {
    let mut store = Store::new(Settings::default());
    let lease = 1;
    store.execute(
        Index(lease),
        &Operation::Grant(Grant {
            ttl_ms: 5000,
            lease,
        }),
    );
    let mut put = |number: usize| {
        let put = Put {
            lease,
            ..Put::new(format!("{number}"), "")
        };
        store.execute(Index(99_999), &Operation::Put(put, vec![]))
    };
    for number in 0..LEASE_KEYS_MAX {
        assert!(matches!(put(number), CommandReply::Put(_)));
    }
    assert_eq!(
        put(LEASE_KEYS_MAX),
        CommandReply::Rejected(Rejection::LeaseFull)
    );
    assert!(
        matches!(put(0), CommandReply::Put(_)),
        "it is bound already"
    );
    let ended = store.execute(Index(99_999), &Operation::Revoke(Revoke { lease }));
    assert!(matches!(ended, CommandReply::Revoked(_)));
    assert_eq!(store.key_count(), 0);
}

#[test]
fn the_state_hash_depends_on_every_part_of_the_state() {
    let hash = |operations: &[Operation]| store_after(Settings::default(), operations).state_hash();
    let mut hashes = vec![
        hash(&[]),
        hash(&[put_operation(7, 3)]),
        hash(&[put_operation(7, 3), put_operation(8, 3)]),
        hash(&[put_operation(8, 3), put_operation(7, 3)]),
        hash(&[put_operation(7, 3), put_operation(9, 3)]),
        hash(&[put_operation(7, 3), put_operation(8, 4)]),
        // The keys and revisions are the same, but the history differs.
        hash(&[put_operation(7, 3), put_operation(7, 3)]),
        hash(&[put_operation(7, 4), put_operation(7, 3)]),
        hash(&[Operation::Grant(Grant {
            ttl_ms: 5000,
            lease: 1,
        })]),
        hash(&[Operation::Grant(Grant {
            ttl_ms: 5001,
            lease: 1,
        })]),
        hash(&[
            put_operation(7, 3),
            Operation::Compact(Compact { revision: 2 }),
        ]),
    ];
    for user in [b"eve", b"web"] {
        let mut store = Store::new(Settings::default());
        store.execute_as_user(Index(1), user, &put_operation(7, 3));
        hashes.push(store.state_hash());
    }
    let settings = Settings {
        leases_max: 3,
        ..Settings::default()
    };
    hashes.push(store_after(settings, &[]).state_hash());
    let mut upgraded = Store::new(Settings::default());
    upgraded.cluster_version = 2;
    hashes.push(upgraded.state_hash());
    let count = hashes.len();
    hashes.sort_unstable();
    hashes.dedup();
    assert_eq!(
        hashes.len(),
        count,
        "two states that differ have the same hash"
    );
}

#[test]
fn state_hash_is_the_same_on_every_platform() {
    let store = store_after(
        Settings::default(),
        &[
            Operation::Put(put(1, 40), vec![]),
            Operation::Delete(delete(key(1)), vec![]),
            Operation::Put(put(2, 20), vec![]),
        ],
    );
    assert_eq!(store.state_hash(), 3_535_656_357_276_710_926);
}

/// After a rolling upgrade, the newer release restores the snapshot, and the older one names the
/// release to start.
#[test]
fn a_snapshot_of_a_newer_cluster_version_names_the_release_to_start() {
    let next = CLUSTER_VERSION_MAX + 1;
    let mut store = Store::with_version_max(Settings::default(), next);
    let upgrade = Operation::SetClusterVersion(SetClusterVersion {
        version: next,
        release: "9.8.7".into(),
    });
    store.execute(Index(1), &upgrade);
    assert_eq!(store.cluster_version(), next);
    let mut bytes = Vec::new();
    store.write_to(&mut bytes).unwrap();
    let restored =
        Store::read_with_version_max(&mut bytes.as_slice(), next, ItemSource::default()).unwrap();
    assert_eq!(restored.state_hash(), store.state_hash());
    assert_eq!(
        (restored.cluster_version(), restored.version_max()),
        (next, next)
    );
    let rejected = Store::read_from(&mut bytes.as_slice()).unwrap_err();
    let message = rejected.to_string();
    assert!(
        message.contains("start raft-kv 9.8.7 or later"),
        "{message}"
    );
}

/// The key is found without decoding the whole operation, so this depends on its position in a put.
#[test]
fn prefetching_finds_the_keys_of_puts() {
    let key_of = |operation: Operation| {
        let operation = packed::pack_contiguous(&operation);
        wire::peek_put_key(&operation).map(<[u8]>::to_vec)
    };
    assert_eq!(key_of(Operation::Put(put(7, 3), vec![])), Some(vec![7]));
    assert_eq!(key_of(Operation::Delete(delete(key(7)), vec![])), None);
    assert_eq!(key_of(multi_key_transaction(7, 3)), None);
    assert_eq!(wire::peek_put_key(b""), None);
    assert_eq!(wire::peek_put_key(&[1; 40]), None);
    // Prefetching must not change the state, and must accept any input.
    let store = store_after(Settings::default(), &[]);
    let encoded_put = packed::pack_contiguous(&Operation::Put(put(1, 1), vec![]));
    store.prefetch(&mut [&b""[..], &encoded_put, &encoded_put].into_iter());
    assert_eq!(
        store.state_hash(),
        store_after(Settings::default(), &[]).state_hash()
    );
}

/// Otherwise, a short command could make every node read gigabytes from its disk.
#[test]
fn command_that_compares_too_many_value_bytes_is_rejected() {
    let mut store = store_after(Settings::default(), &[put_operation(1, 1 << 20)]);
    let key = Bytes::copy_from_slice(store.items().next().unwrap().key());
    let mut is_rejected = |relation, count| {
        let condition = Condition::new(key.clone(), relation, Field::Value(Bytes::new()));
        let put = Operation::Put(Put::new("other", ""), vec![condition; count]);
        store.execute(Index(99_999), &put) == CommandReply::Rejected(Rejection::TooManyKeys)
    };
    assert!(!is_rejected(Relation::Greater, 9) && is_rejected(Relation::Greater, 10));
    // The lengths differ, so the value is not read.
    assert!(!is_rejected(Relation::NotEqual, 200));
}

#[test]
fn command_with_an_invalid_user_name_is_rejected() {
    let mut store = Store::new(Settings::default());
    let before = store.state_hash();

    for user in [&b"two words"[..], b"\xff", &[b'a'; 300]] {
        let reply = store.execute_as_user(raft_core::Index(1), user, &put_operation(1, 1));

        assert!(matches!(reply, CommandReply::Rejected(_)), "{reply:?}");
        assert_eq!(store.state_hash(), before);
    }
}
