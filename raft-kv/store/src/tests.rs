//! Compares values that are updated with every command with the same values computed from scratch.

use proptest::prelude::*;
use raft_kv_api::wire;
use raft_kv_api::{
    Command, Compact, Condition, DELETED_MAX, Delete, DeleteReply, Field, Grant, KeyValue, Put,
    PutReply, Refusal, Relation, Revoke, SetClusterVersion, SortBy, Step, StepReply, Transaction,
    TransactionReply,
};

use super::data_share::DataBytes;
use super::item::Item;
use super::snapshot::current_values;
use super::*;

fn put(key: u8, value_bytes: usize) -> Put {
    Put::new(vec![key], vec![key; value_bytes])
}

fn set(key: u8, value_bytes: usize) -> Operation {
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
fn several(first: u8, value_bytes: usize) -> Operation {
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
fn run(settings: Settings, operations: &[Operation]) -> Store {
    let mut store = Store::new(settings);
    for (index, operation) in (1..).zip(operations) {
        store.execute(Index(index), operation);
    }
    store
}

fn check(store: &Store) {
    assert_eq!(store.keys.hash(), store.keys.recomputed_hash());
    let bytes: u64 = store.keys.iter().map(Item::bytes).sum();
    assert_eq!(store.state_bytes(), bytes);
    let mut again = DataBytes::default();
    store.keys.iter().for_each(|item| again.add(item));
    assert_eq!(store.keys.bytes(), &again);
    assert_eq!(store.leases.hash(), store.leases.recomputed_hash());
    let history = &store.history;
    assert_eq!((history.hash(), history.bytes()), history.recomputed());
    assert_eq!(history.newest(), store.revision);
    // The snapshot contains each current item only once.
    let mut stands = current_values(history).into_iter();
    for past in history.iter().flat_map(|(_, events)| events) {
        let stands = stands.next();
        if let Some(after) = &past.after {
            let now = store.keys.item(after.key());
            assert_eq!(stands, Some(now.is_some_and(|now| now.is_same(after))));
        }
    }
    // A lease knows exactly the keys that are bound to it.
    for (id, _) in store.leases.iter() {
        let keys = store.keys.iter().filter(|item| item.metadata().lease == id);
        assert!(keys.map(Item::key).eq(store.leases.keys(id).from(&[])));
    }
    for lease in store.keys.iter().map(|item| item.metadata().lease) {
        assert!(lease == 0 || store.leases.get(lease).is_some());
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn incremental_values_match_a_full_computation(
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
                26..31 => several(first, value_bytes),
                _ => Operation::Put(put(first, value_bytes), vec![]),
            };
            let user = [&b""[..], b"eve", b"web"][value_bytes % 3];
            let reply = store.execute_for(Index(index), user, &operation);
            if let CommandReply::Granted(granted) = reply {
                leases.push(granted.lease);
            }
            check(&store);
        }
        let mut bytes = Vec::new();
        store.write_to(&mut bytes).unwrap();
        let restored = Store::read_from(&mut &bytes[..]).unwrap();
        check(&restored);
        prop_assert_eq!(restored.state_hash(), store.state_hash());
        let mut again = Vec::new();
        restored.write_to(&mut again).unwrap();
        prop_assert_eq!(again, bytes);
    }

    /// The store changes only at the end of a transaction, so its steps see a draft.
    #[test]
    fn the_steps_of_a_transaction_see_each_other_like_commands(
        before in prop::collection::vec(0..8_u8, 0..6),
        steps in prop::collection::vec(step(), 1..12),
    ) {
        let before: Vec<_> = before.into_iter().map(|key| Operation::Put(put(key, 9), vec![])).collect();
        let mut one_by_one = run(Settings::default(), &before);
        let mut together = one_by_one.clone();
        let reply = together.execute(Index(99), &transaction(steps.clone()));
        let CommandReply::Transaction(TransactionReply { steps: replies, .. }) = reply else {
            panic!("{reply:?}");
        };
        for (step, reply) in steps.iter().zip(&replies) {
            prop_assert_eq!(seen(reply), seen(&alone(&mut one_by_one, step)), "{:?}", step);
        }
        check(&together);
        let all = Step::Get(Query::new(KeyRange::Prefix(Bytes::new())));
        prop_assert_eq!(seen(&alone(&mut together, &all)), seen(&alone(&mut one_by_one, &all)));
        let changes = together.history.iter().last().unwrap().1;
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
        let hash = |bytes: &[u8]| ItemHash::new(hash::KEY).bytes(bytes).finish();
        let mut changed = bytes.clone();
        *at.get_mut(&mut changed) ^= other;
        prop_assert_ne!(hash(&bytes), hash(&changed));
        let longer = [&bytes[..], &[0]].concat();
        prop_assert_ne!(hash(&bytes), hash(&longer));
        let (left, right) = bytes.split_at(at.index(bytes.len()));
        let split = ItemHash::new(hash::KEY).bytes(left).bytes(right).finish();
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
fn alone(store: &mut Store, step: &Step) -> StepReply {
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
fn seen(reply: &StepReply) -> (u64, bool, Vec<(Bytes, Bytes)>) {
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
fn filled(keys: usize) -> Store {
    let put = |number| Operation::Put(Put::new(format!("p/{number:05}"), ""), vec![]);
    run(Settings::default(), &(0..keys).map(put).collect::<Vec<_>>())
}

/// Otherwise, a few requests of 50 bytes could stop all nodes for minutes, and again at each start.
#[test]
fn a_transaction_that_fails_touches_no_key() {
    let mut store = filled(10_000);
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
    for (last, refusal) in [
        (Step::Put(keep_nothing), Refusal::NoSuchKey),
        (Step::Put(no_lease), Refusal::NoSuchLease),
    ] {
        let refused = store.execute(Index(99_999), &transaction(vec![delete.clone(), last]));
        assert_eq!(refused, CommandReply::Refused(refusal));
        assert!(store.keys.is_same(&before.keys), "leaves were copied");
    }
}

#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_command_deletes_a_limited_number_of_keys() {
    let mut store = filled(DELETED_MAX + 1);
    let refused = CommandReply::Refused(Refusal::TooManyDeleted);
    let all = delete(KeyRange::Prefix("p/".into()));
    let one = delete(KeyRange::Key("p/00000".into()));
    let rest = delete(KeyRange::Range("p/00001".into(), None));
    let parts = [&one, &rest].map(|part| Step::Delete(part.clone()));
    for too_many in [Operation::Delete(all, vec![]), transaction(parts.to_vec())] {
        assert_eq!(store.execute(Index(99_999), &too_many), refused);
    }
    let revision = store.revision();
    for part in [one, rest] {
        store.execute(Index(99_999), &Operation::Delete(part, vec![]));
    }
    assert_eq!((store.key_count(), store.revision()), (0, revision + 2));
    assert_eq!(store.history().count_at(revision + 2), 100_000);
}

/// Otherwise, a command of 50 bytes could stop all nodes for seconds, and again at each start.
#[test]
fn a_transaction_sorts_a_limited_number_of_bytes() {
    const HALF: usize = 1 << 19;
    let mut store = run(Settings::default(), &[several(0, 0), set(10, HALF)]);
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
        let refused = reply == CommandReply::Refused(Refusal::ValuesTooLarge);
        assert!(refused || matches!(reply, CommandReply::Transaction(_)));
        assert!(!refused || store.state_hash() == before);
        refused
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
        let mut store = run(Settings::default(), &[set(1, 1 << 20)]);
        let place = |store: &Store| {
            store
                .items()
                .map(|item| item.read_value().unwrap().as_ptr())
                .next()
        };
        let before = place(&store);
        let reply = store.execute(Index(99_999), &operation);
        assert!(!CommandReply::is_refusal(&reply.encode()), "{reply:?}");
        assert_eq!(place(&store), before);
        check(&store);
    }
}

#[test]
fn a_put_with_many_conditions_is_long() {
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
        assert_eq!(work::user_if_long(&command).is_some(), is_long, "{count}");
        let work = Store::new(Settings::default()).work_of(&command);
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
    for number in 0..DELETED_MAX {
        assert!(matches!(put(number), CommandReply::Put(_)));
    }
    assert_eq!(put(DELETED_MAX), CommandReply::Refused(Refusal::LeaseFull));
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
    let hash = |operations: &[Operation]| run(Settings::default(), operations).state_hash();
    let mut hashes = vec![
        hash(&[]),
        hash(&[set(7, 3)]),
        hash(&[set(7, 3), set(8, 3)]),
        hash(&[set(8, 3), set(7, 3)]),
        hash(&[set(7, 3), set(9, 3)]),
        hash(&[set(7, 3), set(8, 4)]),
        // The keys and revisions are the same, but the history differs.
        hash(&[set(7, 3), set(7, 3)]),
        hash(&[set(7, 4), set(7, 3)]),
        hash(&[Operation::Grant(Grant {
            ttl_ms: 5000,
            lease: 1,
        })]),
        hash(&[Operation::Grant(Grant {
            ttl_ms: 5001,
            lease: 1,
        })]),
        hash(&[set(7, 3), Operation::Compact(Compact { revision: 2 })]),
    ];
    for user in [b"eve", b"web"] {
        let mut store = Store::new(Settings::default());
        store.execute_for(Index(1), user, &set(7, 3));
        hashes.push(store.state_hash());
    }
    let settings = Settings {
        leases_max: 3,
        ..Settings::default()
    };
    hashes.push(run(settings, &[]).state_hash());
    let mut raised = Store::new(Settings::default());
    raised.cluster_version = 2;
    hashes.push(raised.state_hash());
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
fn the_hash_is_the_same_on_every_platform() {
    let store = run(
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
    let mut store = Store::supporting(Settings::default(), next);
    let raise = Operation::SetClusterVersion(SetClusterVersion {
        version: next,
        release: "9.8.7".into(),
    });
    store.execute(Index(1), &raise);
    assert_eq!(store.cluster_version(), next);
    let mut bytes = Vec::new();
    store.write_to(&mut bytes).unwrap();
    let back = Store::read_supporting(&mut bytes.as_slice(), next, KeySource::default()).unwrap();
    assert_eq!(back.state_hash(), store.state_hash());
    assert_eq!((back.cluster_version(), back.version_max()), (next, next));
    let refused = Store::read_from(&mut bytes.as_slice()).unwrap_err();
    let said = refused.to_string();
    assert!(said.contains("start raft-kv 9.8.7 or later"), "{said}");
}

/// The key is found without decoding the whole operation, so this depends on its position in a put.
#[test]
fn prefetching_finds_the_keys_of_puts() {
    let key_of = |operation: Operation| {
        let operation = packed::pack_whole(&operation);
        wire::key_put(&operation).map(<[u8]>::to_vec)
    };
    assert_eq!(key_of(Operation::Put(put(7, 3), vec![])), Some(vec![7]));
    assert_eq!(key_of(Operation::Delete(delete(key(7)), vec![])), None);
    assert_eq!(key_of(several(7, 3)), None);
    assert_eq!(wire::key_put(b""), None);
    assert_eq!(wire::key_put(&[1; 40]), None);
    // Prefetching must not change the state, and must accept any input.
    let store = run(Settings::default(), &[]);
    let shown = packed::pack_whole(&Operation::Put(put(1, 1), vec![]));
    store.prefetch(&mut [&b""[..], &shown, &shown].into_iter());
    assert_eq!(
        store.state_hash(),
        run(Settings::default(), &[]).state_hash()
    );
}

/// Otherwise, a short command could make every node read gigabytes from its disk.
#[test]
fn a_command_compares_a_limited_size_of_values() {
    let mut store = run(Settings::default(), &[set(1, 1 << 20)]);
    let key = Bytes::copy_from_slice(store.items().next().unwrap().key());
    let mut is_refused = |relation, count| {
        let condition = Condition::new(key.clone(), relation, Field::Value(Bytes::new()));
        let put = Operation::Put(Put::new("other", ""), vec![condition; count]);
        store.execute(Index(99_999), &put) == CommandReply::Refused(Refusal::TooManyKeys)
    };
    assert!(!is_refused(Relation::Greater, 9) && is_refused(Relation::Greater, 10));
    // The lengths differ, so the value is not read.
    assert!(!is_refused(Relation::NotEqual, 200));
}

#[test]
fn a_command_with_an_impossible_user_changes_nothing() {
    let mut store = Store::new(Settings::default());
    let before = store.state_hash();

    for user in [&b"two words"[..], b"\xff", &[b'a'; 300]] {
        let reply = store.execute_for(raft_core::Index(1), user, &set(1, 1));

        assert!(matches!(reply, CommandReply::Refused(_)), "{reply:?}");
        assert_eq!(store.state_hash(), before);
    }
}
