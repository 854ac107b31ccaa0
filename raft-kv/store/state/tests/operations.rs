//! Commands and queries on keys, and entries that the store cannot apply.

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_kv_api::wire;
use raft_kv_api::*;
use raft_kv_state::Settings;
use raft_node_machine::StateMachine;

use crate::harness::{
    Client, Machine, bytes, command, delete, prefix, put, put_if, query, range,
    upgrade_cluster_version,
};

impl Client {
    fn with_keys(keys: &[(&str, &str)]) -> Self {
        let mut client = Self::new(Settings::default());
        for (key, value) in keys {
            client.run(put(key, value));
        }
        client
    }

    fn query(&self, keys: KeyRange, limit: u64) -> QueryReply {
        self.machine
            .store
            .query(&query(keys, limit), usize::MAX)
            .unwrap()
    }
}

fn key_names(kvs: &[KeyValue]) -> String {
    let names: Vec<_> = kvs
        .iter()
        .map(|kv| String::from_utf8_lossy(&kv.key))
        .collect();
    names.join(" ")
}

/// The key-value after these writes. An empty store has revision 1.
fn key_value(key: &str, value: &str, create: u64, modified: u64, version: u64) -> KeyValue {
    KeyValue {
        key: bytes(key),
        value: bytes(value),
        create_revision: create + 1,
        mod_revision: modified + 1,
        version,
        lease: 0,
    }
}

#[test]
fn puts_and_deletes_update_create_revision_mod_revision_and_version() {
    let mut client = Client::new(Settings::default());
    assert_eq!(
        client.run(put("a", "1")),
        CommandReply::Put(PutReply {
            revision: 2,
            previous: None
        })
    );
    assert_eq!(
        client.run(put("b", "1")),
        CommandReply::Put(PutReply {
            revision: 3,
            previous: None
        })
    );
    let before = key_value("a", "1", 1, 1, 1);
    let reply = CommandReply::Put(PutReply {
        revision: 4,
        previous: Some(before),
    });
    assert_eq!(client.run(put("a", "2")), reply);
    let now = key_value("a", "2", 1, 3, 2);
    assert_eq!(
        client.query(KeyRange::Key(bytes("a")), 0).kvs.as_slice(),
        std::slice::from_ref(&now)
    );

    let reply = CommandReply::Deleted(DeleteReply {
        count: 1,
        revision: 5,
        previous: vec![now],
    });
    assert_eq!(client.run(delete(KeyRange::Key(bytes("a")))), reply);
    client.run(put("a", "3"));
    // The key is created again, with version 1.
    let recreated = key_value("a", "3", 5, 5, 1);
    assert_eq!(client.query(KeyRange::Key(bytes("a")), 0).kvs, [recreated]);
    assert_eq!(client.machine.store.key_count(), 2);
}

#[test]
fn only_commands_with_changes_increment_the_revision() {
    let mut client = Client::with_keys(&[("a", ""), ("b", ""), ("c", "")]);
    for (operation, revision) in [
        (delete(KeyRange::Key(bytes("x"))), 4),
        (put_if("a", "", vec![Condition::absent(bytes("a"))]), 4),
        // Writing the same value is a change.
        (put("a", ""), 5),
        // One command that deletes several keys has one revision.
        (delete(prefix(b"")), 6),
        (delete(prefix(b"")), 6),
    ] {
        client.run(operation);
        assert_eq!(client.machine.store.revision(), revision);
    }
    let applied = client.machine.store.applied();
    client.machine.skip_entry();
    assert_eq!(client.machine.store.revision(), 6);
    assert_eq!(client.machine.store.applied(), applied.next());
}

#[test]
fn put_and_delete_apply_only_if_all_conditions_hold() {
    let absent = |key| Condition::absent(bytes(key));
    let at = |key, revision| Condition::mod_revision(bytes(key), revision);
    let is = |key, value| Condition::value(bytes(key), bytes(value));
    // Initially a=1 at revision 2 and b=2 at revision 3. Each case has the key that a failed
    // condition returns.
    for (conditions, failed) in [
        (vec![], None),
        (vec![absent("x")], None),
        (vec![absent("a")], Some("a")),
        (vec![at("a", 2)], None),
        (vec![at("a", 3)], Some("a")),
        (vec![at("a", 0)], Some("a")),
        (vec![at("x", 0)], None),
        (vec![at("x", 2)], Some("x")),
        (vec![is("a", "1")], None),
        (vec![is("a", "2")], Some("a")),
        (vec![is("x", "")], Some("x")),
        (vec![is("a", "1"), at("b", 3), absent("x")], None),
        (vec![is("a", "1"), at("b", 2), absent("a")], Some("b")),
    ] {
        for operation in [
            put_if("k", "v", conditions.clone()),
            Operation::Delete(
                Delete {
                    keys: KeyRange::Key(bytes("a")),
                    want_previous: false,
                },
                conditions.clone(),
            ),
        ] {
            let mut client = Client::with_keys(&[("a", "1"), ("b", "2")]);
            let reply = client.run(operation);
            let Some(failed) = failed else {
                assert_eq!(client.machine.store.revision(), 4, "{conditions:?}");
                continue;
            };
            let current = client.query(KeyRange::Key(bytes(failed)), 0).kvs.pop();
            assert_eq!(
                reply,
                CommandReply::ConditionFailed {
                    current,
                    revision: 3
                }
            );
            assert_eq!(client.machine.store.revision(), 3, "{conditions:?}");
            assert_eq!(client.machine.store.key_count(), 2, "{conditions:?}");
        }
    }
}

#[test]
fn put_with_a_missing_lease_is_rejected() {
    let mut client = Client::new(Settings::default());
    let leased = |conditions| {
        Operation::Put(
            Put {
                key: bytes("a"),
                value: Bytes::new(),
                lease: 7,
                want_previous: false,
                ..Put::default()
            },
            conditions,
        )
    };
    let rejected = CommandReply::Rejected(Rejection::NoSuchLease);
    assert_eq!(client.run(leased(vec![])), rejected);
    assert_eq!(client.machine.store.revision(), 1);
    // If a condition is false, the lease is not checked.
    let failed = CommandReply::ConditionFailed {
        current: None,
        revision: 1,
    };
    let missing = Condition::value(bytes("a"), Bytes::new());
    assert_eq!(client.run(leased(vec![missing])), failed);
}

#[test]
fn query_and_delete_affect_exactly_the_keys_in_their_range() {
    let keys = ["a", "a\u{1}", "ab", "b", "ba", "c"];
    let all: Vec<_> = keys.iter().map(|&key| (key, "")).collect();
    for (range, expected) in [
        (KeyRange::Key(bytes("a")), "a"),
        (KeyRange::Key(bytes("x")), ""),
        (prefix(b""), "a a\u{1} ab b ba c"),
        (prefix(b"a"), "a a\u{1} ab"),
        (prefix(b"ab"), "ab"),
        (prefix(b"x"), ""),
        (prefix(b"\xff\xff"), ""),
        (range("", None), "a a\u{1} ab b ba c"),
        (range("ab", None), "ab b ba c"),
        (range("ab", Some("ba")), "ab b"),
        (range("aa", Some("b")), "ab"),
        (range("b", Some("b")), ""),
        (range("c", Some("a")), ""),
        (range("", Some("")), ""),
    ] {
        let mut client = Client::with_keys(&all);
        let found = client.query(range.clone(), 0);
        assert_eq!(key_names(&found.kvs), expected, "{range:?}");
        let count = found.kvs.len();
        assert_eq!(
            (found.count, found.more),
            (count as u64, false),
            "{range:?}"
        );
        // A deletion affects the same keys as a query.
        let reply = client.run(delete(range.clone()));
        let revision = 7 + u64::from(count > 0);
        let expected = CommandReply::Deleted(DeleteReply {
            count: count as u64,
            revision,
            previous: found.kvs,
        });
        assert_eq!(reply, expected, "{range:?}");
        assert_eq!(
            client.machine.store.key_count(),
            keys.len() - count,
            "{range:?}"
        );
    }
}

#[test]
fn prefix_query_works_if_the_prefix_ends_with_0xff() {
    let mut client = Client::new(Settings::default());
    let keys: [&[u8]; 5] = [
        b"\xfe",
        b"\xfe\xff",
        b"\xfe\xff\x01",
        b"\xff",
        b"\xff\xff\x01",
    ];
    for key in keys {
        let key = Bytes::from_static(key);
        client.run(Operation::Put(
            Put {
                key,
                value: Bytes::new(),
                lease: 0,
                want_previous: false,
                ..Put::default()
            },
            vec![],
        ));
    }
    for (start, count) in [
        (&b"\xfe\xff"[..], 2),
        (b"\xfe", 3),
        (b"\xff", 2),
        (b"\xff\xff", 1),
        (b"", 5),
    ] {
        assert_eq!(client.query(prefix(start), 0).count, count, "{start:?}");
    }
}

#[test]
fn a_query_returns_the_requested_keys_and_fields() {
    let client = Client::with_keys(&[("a", "1"), ("b", "22"), ("c", "333")]);
    let all = query(prefix(b""), 0);
    let run_query = |query: &Query, bytes_max| {
        let reply = client.machine.store.query(query, bytes_max).unwrap();
        (key_names(&reply.kvs), reply.count, reply.more)
    };
    let expected_reply = |names: &str, count, more| (names.to_owned(), count, more);
    assert_eq!(
        run_query(&all, usize::MAX),
        expected_reply("a b c", 3, false)
    );
    let with_limit = |limit| Query {
        limit,
        ..all.clone()
    };
    assert_eq!(
        run_query(&with_limit(2), usize::MAX),
        expected_reply("a b", 3, true)
    );
    assert_eq!(
        run_query(&with_limit(3), usize::MAX),
        expected_reply("a b c", 3, false)
    );
    assert_eq!(
        run_query(&with_limit(u64::MAX), 1000),
        expected_reply("a b c", 3, false)
    );
    let reverse = Query {
        reverse: true,
        revision: 0,
        ..all.clone()
    };
    assert_eq!(
        run_query(&reverse, usize::MAX),
        expected_reply("c b a", 3, false)
    );
    let last = Query {
        limit: 1,
        ..reverse
    };
    assert_eq!(run_query(&last, usize::MAX), expected_reply("c", 3, true));
    let count_only = Query {
        count_only: true,
        ..all.clone()
    };
    assert_eq!(
        run_query(&count_only, usize::MAX),
        expected_reply("", 3, false)
    );
    // Each key-value counts 48 additional bytes.
    assert_eq!(
        run_query(&all, 50 + 51 + 52),
        expected_reply("a b c", 3, false)
    );
    assert_eq!(
        run_query(&all, 50 + 51 + 51),
        expected_reply("a b", 3, true)
    );
    assert_eq!(run_query(&all, 0), expected_reply("a", 3, true));
    let keys_only = Query {
        keys_only: true,
        ..all
    };
    assert_eq!(
        run_query(&keys_only, 3 * 49),
        expected_reply("a b c", 3, false)
    );
    let reply = client.machine.store.query(&keys_only, usize::MAX).unwrap();
    assert!(
        reply
            .kvs
            .iter()
            .all(|kv| kv.value.is_empty() && kv.version == 1)
    );
}

/// These are the revisions 2 to 7. Created: c 2, a 3, b 4, d 5. Changed: d 5, c 6, a 7.
const SAMPLE_PUTS: [(&str, &str); 6] = [
    ("c", "1"),
    ("a", "2"),
    ("b", "0"),
    ("d", "9"),
    ("c", "5"),
    ("a", "0"),
];

#[test]
fn a_query_sorts_by_each_field() {
    let client = Client::with_keys(&SAMPLE_PUTS);
    let all = query(prefix(b""), 0);
    for (sort_by, ascending, descending) in [
        (SortBy::Key, "a b c d", "d c b a"),
        (SortBy::CreateRevision, "c a b d", "d b a c"),
        (SortBy::ModRevision, "b d c a", "a c d b"),
        // Keys with equal fields are in ascending order in both directions.
        (SortBy::Version, "b d a c", "a c b d"),
        (SortBy::Value, "a b c d", "d c a b"),
    ] {
        for (reverse, expected) in [(false, ascending), (true, descending)] {
            for limit in 0..=5 {
                let query = Query {
                    sort_by,
                    reverse,
                    limit,
                    ..all.clone()
                };
                let reply = client.machine.store.query(&query, usize::MAX).unwrap();
                let kept = match limit {
                    0 => 4,
                    limit => limit.min(4) as usize,
                };
                let expected: Vec<&str> = expected.split(' ').take(kept).collect();
                assert_eq!(key_names(&reply.kvs), expected.join(" "), "{query:?}");
                assert_eq!((reply.count, reply.more), (4, kept < 4), "{query:?}");
            }
        }
    }
}

#[test]
fn a_query_filters_before_it_sorts_and_limits() {
    let mut client = Client::with_keys(&SAMPLE_PUTS);
    // The query of a client that waits for a lock: the newest key that is older than its own.
    let before = |max_create_revision| Query {
        sort_by: SortBy::CreateRevision,
        reverse: true,
        max_create_revision,
        limit: 1,
        ..query(prefix(b""), 0)
    };
    let changed = |min_mod_revision, max_mod_revision| Query {
        min_mod_revision,
        max_mod_revision,
        ..query(prefix(b""), 0)
    };
    let created_from = Query {
        min_create_revision: 4,
        ..query(prefix(b""), 1)
    };
    for (query, expected, more) in [
        (before(4), "b", true),
        (before(2), "c", false),
        (changed(6, 0), "a c", false),
        (changed(5, 6), "c d", false),
        (changed(8, 0), "", false),
        (created_from, "b", true),
    ] {
        let reply = client.machine.store.query(&query, usize::MAX).unwrap();
        assert_eq!(
            (&key_names(&reply.kvs)[..], reply.count, reply.more),
            (expected, 4, more),
            "{query:?}"
        );
        // A transaction returns the same. Keys that bounds or limits omit do not count towards its
        // limits.
        let transaction = Transaction {
            then: vec![Step::Get(query)],
            ..Transaction::default()
        };
        let CommandReply::Transaction(TransactionReply { steps, .. }) =
            client.run(Operation::Transaction(transaction))
        else {
            panic!("the transaction was rejected");
        };
        assert_eq!(steps, [StepReply::Got(reply)]);
    }
}

#[test]
fn a_deletion_with_a_too_large_reply_deletes_nothing() {
    let settings = Settings {
        command_reply_bytes_max: 100,
        ..Settings::default()
    };
    let mut client = Client::new(settings);
    // The sizes are 150, 50, 50 and 51 bytes.
    for (key, bytes) in [("b", 101), ("c", 1), ("d", 1), ("e", 2)] {
        client.run(put(key, &"x".repeat(bytes)));
    }
    for from in ["b", "c"] {
        let rejected = CommandReply::Rejected(Rejection::ReplyTooLarge);
        assert_eq!(client.run(delete(range(from, None))), rejected);
    }
    assert_eq!(client.machine.store.revision(), 5);
    // One key-value always fits.
    for (keys, expected_previous) in [(range("c", Some("e")), "c d"), (prefix(b"b"), "b")] {
        let CommandReply::Deleted(DeleteReply {
            count, previous, ..
        }) = client.run(delete(keys))
        else {
            panic!("it is a deletion");
        };
        assert_eq!(key_names(&previous), expected_previous);
        assert_eq!(count, previous.len() as u64);
    }
    // Without previous key-values, the size does not matter.
    client.run(put("f", &"x".repeat(101)));
    let delete_without_previous = Operation::Delete(
        Delete {
            keys: prefix(b""),
            want_previous: false,
        },
        vec![],
    );
    let reply = client.run(delete_without_previous);
    assert!(
        matches!(reply, CommandReply::Deleted(DeleteReply { count: 2, .. })),
        "{reply:?}"
    );
}

#[test]
fn store_keeps_no_reference_to_the_received_command_bytes() {
    let payload = wire::encode_command(&command(1, 1, 1, put("key", "value")));
    let mut machine = Machine::new(Settings::default());
    machine.register_session();
    machine.store.apply(LogId::new(2, 1), &payload).unwrap();
    assert!(
        payload.is_unique(),
        "something still refers to the received bytes"
    );
}

/// An unknown format must not be read as a known one.
#[test]
fn an_unknown_command_stops_the_node_and_changes_nothing() {
    let mut machine = Machine::new(Settings::default());
    machine.skip_entry();
    let store = &mut machine.store;
    let before = store.state_hash();
    let at = LogId::new(2, 1);
    let valid = wire::encode_command(&Command::register_session());
    let changed = |offset: usize, byte: u8| {
        let mut bytes = valid.to_vec();
        bytes[offset] = byte;
        Bytes::from(bytes)
    };
    let set_version = wire::encode_command(&command(
        0,
        0,
        0,
        upgrade_cluster_version(CLUSTER_VERSION_MAX + 1),
    ));
    for (payload, expected) in [
        (changed(0, 2), "its command has format 2"),
        // If both the format and the cluster version are too new, the format is reported.
        (changed(0, 255), "its command has format 255"),
        (changed(1, 2), "needs cluster version 2, and 1 is in force"),
        (set_version, "start raft-kv 9.8.7 or later"),
        (changed(7, 1), "the bytes end too early"),
        (changed(7, 2), "a field has the wrong type"),
        (valid.slice(..3), "the bytes end too early"),
        (Bytes::new(), "the bytes end too early"),
    ] {
        let error = store.apply(at, &payload).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
        assert!(error.contains("entry 2@1"), "{error}");
        assert_eq!((store.applied(), store.state_hash()), (Index(1), before));
    }
    // The store can continue with a command that it supports.
    assert!(store.apply(at, &valid).is_ok());
}

#[test]
fn the_cluster_version_is_never_lowered() {
    let mut machine = Machine::new(Settings::default());
    let reply = machine.apply(&command(0, 0, 0, upgrade_cluster_version(0)));
    assert_eq!(reply, CommandReply::ClusterVersion(1));
    assert_eq!(machine.store.cluster_version(), 1);
}

#[test]
#[should_panic(expected = "entry 3 was to be applied after entry 1")]
fn applying_entries_with_a_gap_panics() {
    let mut machine = Machine::new(Settings::default());
    machine.skip_entry();
    machine.store.skip(LogId::new(3, 1));
}

#[test]
fn debug_output_contains_no_values() {
    let secret = "s3cret";
    let mut client = Client::with_keys(&[("k", secret)]);
    let is = Condition::value(bytes("k"), bytes(secret));
    let command = command(1, 1, 1, put_if("k", secret, vec![is]));
    let reply = client.run(put("k", "other"));
    let found = client.query(prefix(b""), 0);
    let shown = format!("{command:?} {reply:?} {found:?} {:?}", client.machine.store);
    assert!(
        shown.contains("[6 bytes]") && !shown.contains(secret),
        "{shown}"
    );
    assert!(!shown.contains("115, 51"), "not as numbers either: {shown}");
}
