//! Transactions: their branches, conditions and limits.

use bytes::Bytes;
use raft_core::Index;
use raft_kv_api::*;
use raft_kv_state::large_value::read_skipping_evicted;
use raft_kv_state::{Settings, Store};

use crate::harness::{
    Client, Machine, bytes, command, prefix, put, put_if, query_all_at, step_delete, step_put,
    transact, write,
};

fn compare(key: &str, relation: Relation, field: Field) -> Condition {
    Condition::new(bytes(key), relation, field)
}

fn unpack_transaction_reply(reply: CommandReply) -> (bool, Revision, Vec<StepReply>) {
    match reply {
        CommandReply::Transaction(TransactionReply {
            succeeded,
            revision,
            steps,
        }) => (succeeded, revision, steps),
        reply => panic!("{reply:?}"),
    }
}

#[test]
fn a_transaction_executes_one_branch_at_one_revision() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", "1"));
    let swap = |expected: &str| {
        transact(
            vec![compare("a", Relation::Equal, Field::Value(bytes(expected)))],
            vec![step_put("a", "2"), step_put("b", "2")],
            vec![step_put("c", "other")],
        )
    };
    let (succeeded, revision, replies) = unpack_transaction_reply(client.run(swap("1")));
    assert_eq!((succeeded, revision, replies.len()), (true, 3, 2));
    let (succeeded, revision, replies) = unpack_transaction_reply(client.run(swap("1")));
    assert_eq!((succeeded, revision, replies.len()), (false, 4, 1));
    let found = client
        .store()
        .query(&query_all_at(0), usize::MAX)
        .unwrap()
        .kvs;
    let seen: Vec<_> = found
        .iter()
        .map(|kv| (&kv.key[..], &kv.value[..], kv.mod_revision))
        .collect();
    assert_eq!(
        seen,
        [
            (&b"a"[..], &b"2"[..], 3),
            (b"b", b"2", 3),
            (b"c", b"other", 4)
        ]
    );
}

#[test]
fn steps_see_earlier_steps_and_watchers_see_only_the_result() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", "0"));
    let reply = client.run(transact(
        vec![],
        vec![
            step_put("a", "1"),
            Step::Get(query_all_at(0)),
            step_put("b", "1"),
            step_delete("b"),
            step_put("a", "2"),
            step_delete("z"),
        ],
        vec![],
    ));
    let (_, revision, replies) = unpack_transaction_reply(reply);
    assert_eq!(revision, 3);
    let StepReply::Got(got) = &replies[1] else {
        panic!("{replies:?}");
    };
    assert_eq!(got.kvs[0].value, "1");
    let StepReply::Put {
        previous: Some(previous),
    } = &replies[4]
    else {
        panic!("{replies:?}");
    };
    assert_eq!(previous.value, "1");
    // One event has the key-value before and after the command. The version increases by one only.
    let changes = client.changes(3);
    let [Change { events, .. }] = &changes[..] else {
        panic!("{changes:?}");
    };
    let [
        Event::Put {
            kv,
            previous: Some(previous),
        },
    ] = &events[..]
    else {
        panic!("{events:?}");
    };
    assert_eq!((&kv.value[..], kv.version), (&b"2"[..], 2));
    assert_eq!(previous.value, "0");
}

#[test]
fn a_transaction_without_changes_creates_no_revision() {
    let mut client = Client::new(Settings::default());
    let get = Step::Get(query_all_at(0));
    let nothing = transact(
        vec![],
        vec![step_put("a", "1"), get, step_delete("a"), step_delete("b")],
        vec![],
    );
    let (succeeded, revision, steps) = unpack_transaction_reply(client.run(nothing));
    assert_eq!((succeeded, revision), (true, 1));
    // The reply contains a revision that was not created. The client library replaces it.
    assert!(matches!(&steps[1], StepReply::Got(found) if found.kvs[0].mod_revision == 2));
    assert_eq!(client.store().revision(), 1);
    assert_eq!(client.store().key_count(), 0);
}

#[test]
fn a_transaction_with_a_too_large_reply_changes_nothing() {
    let mut client = Client::new(Settings {
        command_reply_bytes_max: 500,
        ..Settings::default()
    });
    let lease = client.grant_lease();
    let large = "x".repeat(200);
    for key in ["a", "b", "c"] {
        client.run(put(key, &large));
    }
    client.put_with_lease("d", lease);
    let get = |limit, keys_only| {
        Step::Get(Query {
            limit,
            keys_only,
            ..query_all_at(0)
        })
    };
    let move_d = Step::Put(Put {
        key: bytes("d"),
        value: bytes("w"),
        lease: 0,
        want_previous: false,
        ..Put::default()
    });
    let changes = [
        step_put("a", "1"),
        step_put("a", "2"),
        step_put("e", "new"),
        move_d,
        step_delete("d"),
        step_put("d", "again"),
    ];
    let too_large = [
        vec![step_delete("")],
        vec![get(0, false)],
        vec![get(3, false)],
        vec![get(1, false); 4],
        vec![step_delete("b"), step_put("c", "")],
    ];
    for last in too_large {
        // Compare with a store in which the command is rejected before it changes anything.
        let mut twin = client.with_machine(Machine::from(client.store().clone()));
        let all = KeyRange::Prefix(Bytes::new());
        let rejected = CommandReply::Rejected(Rejection::ReplyTooLarge);
        let delete = Operation::Delete(
            Delete {
                keys: all,
                want_previous: true,
            },
            vec![],
        );
        assert_eq!(twin.run(delete), rejected);
        let then = changes.iter().cloned().chain(last.clone()).collect();
        assert_eq!(
            client.run(transact(vec![], then, vec![])),
            rejected,
            "{last:?}"
        );
        let state = |client: &Client| {
            (
                write(client.store()),
                client.store().state_hash(),
                client.store().lease_info(lease, &Bytes::new(), 100),
            )
        };
        assert_eq!(state(&client), state(&twin), "{last:?}");
    }
    // Keys without values need less space.
    let fits = vec![get(0, true), get(1, false)];
    let (.., replies) = unpack_transaction_reply(client.run(transact(vec![], fits, vec![])));
    let [StepReply::Got(keys), StepReply::Got(first)] = &replies[..] else {
        panic!("{replies:?}");
    };
    assert_eq!((keys.kvs.len(), keys.count, keys.more), (4, 4, false));
    assert_eq!((first.kvs.len(), first.count, first.more), (1, 4, true));
}

#[test]
fn the_largest_value_fits_into_the_reply_of_a_transaction() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", &"x".repeat(VALUE_BYTES_MAX)));
    let (.., replies) =
        unpack_transaction_reply(client.run(transact(vec![], vec![step_put("a", "")], vec![])));
    assert!(matches!(
        &replies[..],
        [StepReply::Put { previous: Some(_) }]
    ));
}

#[test]
fn a_transaction_with_an_unknown_lease_changes_nothing() {
    let mut client = Client::new(Settings::default());
    let on_lease = Step::Put(Put {
        key: bytes("b"),
        value: bytes("1"),
        lease: 99,
        want_previous: false,
        ..Put::default()
    });
    let reply = client.run(transact(vec![], vec![step_put("a", "1"), on_lease], vec![]));
    assert_eq!(reply, CommandReply::Rejected(Rejection::NoSuchLease));
    assert_eq!(client.store().key_count(), 0);
    assert_eq!(client.store().revision(), 1);
}

fn nested(conditions: Vec<Condition>, then: Vec<Step>, otherwise: Vec<Step>) -> Step {
    match transact(conditions, then, otherwise) {
        Operation::Transaction(transaction) => Step::Transaction(transaction),
        operation => panic!("{operation:?}"),
    }
}

#[test]
fn conditions_at_every_depth_are_evaluated_before_the_first_write() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", "1"));
    let is = |value| vec![compare("a", Relation::Equal, Field::Value(bytes(value)))];
    let inner = nested(
        is("2"),
        vec![step_put("wrong", "")],
        vec![step_put("b", "1")],
    );
    let then = vec![
        step_put("a", "2"),
        nested(is("1"), vec![inner, step_delete("a")], vec![]),
        Step::Get(query_all_at(0)),
    ];
    let (succeeded, revision, replies) =
        unpack_transaction_reply(client.run(transact(vec![], then, vec![])));
    assert_eq!((succeeded, revision), (true, 3));
    let [
        _,
        StepReply::Transaction { succeeded, steps },
        StepReply::Got(got),
    ] = &replies[..]
    else {
        panic!("{replies:?}");
    };
    assert!(succeeded);
    assert!(matches!(
        &steps[..],
        [
            StepReply::Transaction {
                succeeded: false,
                ..
            },
            StepReply::Deleted { count: 1, .. }
        ]
    ));
    assert_eq!(got.kvs.len(), 1);
    assert_eq!(client.key_values_at(0).unwrap(), [(bytes("b"), bytes("1"))]);
    assert_eq!(client.changes(3).len(), 1);
}

#[test]
fn rejection_in_a_nested_transaction_reverts_the_whole_transaction() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", "1"));
    let twin = client.store().clone();
    let missing = Step::Put(Put {
        keep_value: true,
        ..Put::new("none", "")
    });
    let then = vec![
        step_delete("a"),
        nested(vec![], vec![step_put("b", "1"), missing], vec![]),
    ];
    let reply = client.run(transact(vec![], then, vec![]));
    assert_eq!(reply, CommandReply::Rejected(Rejection::NoSuchKey));
    assert_eq!(Store::state_hash(client.store()), Store::state_hash(&twin));
}

#[test]
fn a_transaction_cannot_copy_or_search_more_than_its_budget() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", &"x".repeat(VALUE_BYTES_MAX)));
    let keep = Step::Put(Put {
        keep_value: true,
        ..Put::new("a", "")
    });
    let mut run = |steps| client.run(transact(vec![], steps, vec![]));
    assert!(matches!(
        run(vec![keep.clone()]),
        CommandReply::Transaction(_)
    ));
    let rejected = CommandReply::Rejected(Rejection::ReplyTooLarge);
    assert_eq!(run(vec![keep; 2]), rejected);

    // 126 queries that sort 80 keys each exceed the limit of 10,000.
    for number in 0..80 {
        client.run(put(&format!("b{number}"), ""));
    }
    let newest = Step::Get(Query {
        sort_by: SortBy::ModRevision,
        limit: 1,
        ..Query::new(KeyRange::Prefix(bytes("b")))
    });
    let mut run = |count| client.run(transact(vec![], vec![newest.clone(); count], vec![]));
    assert!(matches!(run(125), CommandReply::Transaction(_)));
    assert_eq!(run(126), CommandReply::Rejected(Rejection::TooManyKeys));
}

#[test]
fn conditions_on_missing_keys_compare_with_zero() {
    use Relation::{Equal, Greater, Less, NotEqual};
    let mut client = Client::new(Settings::default());
    client.run(put("a", "5"));
    client.run(put("a", "6"));
    let lease = client.grant_lease();
    client.put_with_lease("b", lease);
    let value = |text| Field::Value(bytes(text));
    for (key, relation, field, holds) in [
        ("a", Equal, value("6"), true),
        ("a", Less, value("7"), true),
        ("a", Greater, value("7"), false),
        ("a", NotEqual, value("7"), true),
        ("none", Equal, value(""), false),
        ("none", NotEqual, value(""), true),
        ("none", Less, value("x"), false),
        ("none", Greater, value(""), false),
        ("a", Equal, Field::CreateRevision(2), true),
        ("a", Greater, Field::ModRevision(2), true),
        ("a", Equal, Field::ModRevision(3), true),
        ("a", Equal, Field::Version(2), true),
        ("none", Equal, Field::Version(0), true),
        ("none", Less, Field::CreateRevision(1), true),
        ("b", Equal, Field::Lease(lease), true),
        ("a", Equal, Field::Lease(0), true),
    ] {
        let conditions = vec![compare(key, relation, field.clone())];
        let (succeeded, ..) =
            unpack_transaction_reply(client.run(transact(conditions, vec![], vec![])));
        assert_eq!(succeeded, holds, "{key} {relation:?} {field:?}");
    }
}

#[test]
fn range_conditions_that_visit_too_many_keys_are_rejected() {
    let mut client = Client::new(Settings::default());
    for number in 0..100 {
        client.run(put(&format!("k{number}"), "v"));
    }
    let all = |field| Condition::new(KeyRange::Prefix(bytes("k")), Relation::Greater, field);
    let mut run = |conditions| client.run(transact(conditions, vec![], vec![]));
    assert!(unpack_transaction_reply(run(vec![all(Field::Version(0)); 100])).0);
    let too_many = CommandReply::Rejected(Rejection::TooManyKeys);
    assert_eq!(run(vec![all(Field::Version(0)); 101]), too_many);
    // Long values take longer to compare.
    let long = Field::Value(vec![0; 100 << 10].into());
    assert_eq!(run(vec![all(long)]), too_many);
    let put = put_if("k", "v", vec![all(Field::Version(0))]);
    assert!(put.validate().is_err());
}

/// Whether the condition holds that the keys with the prefix `a/` are unchanged since a revision.
fn is_unchanged_since(store: &Store, revision: Revision) -> bool {
    let transaction = Transaction {
        conditions: vec![Condition::unchanged_since(prefix(b"a/"), revision)],
        ..Transaction::default()
    };
    let (reply, _) = read_skipping_evicted(|fetch| store.read_transaction(&transaction, fetch));
    reply.unwrap().succeeded
}

#[test]
fn unchanged_since_condition_detects_creates_updates_and_deletes() {
    let mut client = Client::new(Settings::default());
    let deletion = transact(vec![], vec![step_delete("a/1")], vec![]);

    for change in [put("a/1", "created"), put("a/1", "changed"), deletion] {
        let before = client.store().revision();
        client.run(put("b", "outside"));
        assert!(is_unchanged_since(client.store(), before));

        client.run(change);
        assert!(!is_unchanged_since(client.store(), before));
        assert!(!is_unchanged_since(client.store(), before + 1));
        assert!(is_unchanged_since(client.store(), before + 2));
    }
}

/// Otherwise, nodes that keep different amounts of history would disagree.
#[test]
fn unchanged_since_condition_fails_before_the_replicated_history() {
    let settings = Settings {
        history_revisions_max: 3,
        ..Settings::default()
    };
    let mut forgets = Store::new(settings);
    let mut keeps = forgets.clone();
    keeps.retain_history();

    for store in [&mut forgets, &mut keeps] {
        for index in 1..=6 {
            store.execute_as_user(Index(index), &[], &put("b", "outside"));
        }
        assert_eq!(store.revision(), 7);
        assert!(is_unchanged_since(store, 4));
        assert!(!is_unchanged_since(store, 3));

        let compact = Operation::Compact(Compact { revision: 7 });
        store.execute_as_user(Index(7), &[], &compact);
        assert!(is_unchanged_since(store, 6));
        assert!(!is_unchanged_since(store, 5));
    }
}

#[test]
fn transaction_with_too_many_history_conditions_is_rejected() {
    let mut client = Client::new(Settings::default());
    let searches = |count| vec![Condition::unchanged_since("a", 1); count];

    assert!(unpack_transaction_reply(client.run(transact(searches(2), vec![], vec![]))).0);
    let reply = client.run(transact(searches(3), vec![], vec![]));
    assert_eq!(reply, CommandReply::Rejected(Rejection::TooManyKeys));
    assert!(put_if("a", "1", searches(1)).validate().is_err());
}

/// New keys hardly count in the size of the history. A search must not compare a gigabyte of them.
#[test]
#[ignore = "slow; use cargo xtask test"]
fn a_search_of_the_history_ends_after_16_mib_of_keys() {
    let mut client = Client::new(Settings::default());
    let start = client.store().revision();

    // Each revision creates 256 KiB of keys.
    for revision in 0..65 {
        let key = |number| format!("{:b>KEY_BYTES_MAX$}", format!("{revision}/{number}"));
        let puts = (0..64).map(|number| step_put(&key(number), ""));
        assert!(unpack_transaction_reply(client.run(transact(vec![], puts.collect(), vec![]))).0);
    }

    assert!(is_unchanged_since(client.store(), start + 1));
    assert!(!is_unchanged_since(client.store(), start));
}

/// A store from a corrupt snapshot has no history, so it could take the other branch.
#[test]
fn recovery_does_not_replay_a_condition_on_lost_history() {
    let mut store = Store::new(Settings::default());
    store.execute_as_user(Index(1), &[], &put("a/1", "1"));
    let mut bytes = Vec::new();
    store.write_to(&mut bytes).unwrap();
    let (salvaged, mut losses) = Store::salvage(Index(1), &bytes, &[]).unwrap();
    assert!(losses.is_empty());

    let guarded = |revision| {
        let condition = Condition::unchanged_since(prefix(b"a/"), revision);
        let operation = transact(vec![condition], vec![step_put("b", "1")], vec![]);
        wire::encode_command(&command(1, 1, 1, operation))
    };
    assert!(!losses.admit_for_replay(&salvaged, &guarded(1)));
    assert!(losses.admit_for_replay(&salvaged, &guarded(2)));
}
