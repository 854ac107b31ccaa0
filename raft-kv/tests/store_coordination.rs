//! Transactions, leases and the history.

use std::collections::BTreeMap;

use crate::store_machine::{Client, Machine, bytes, command, put, put_if, read, write};
use bytes::Bytes;
use proptest::prelude::*;
use raft_kv::api::*;
use raft_kv::node::Sessions;
use raft_kv::store::{Settings, Store};

/// Keys with their values.
type Pairs = Vec<(Bytes, Bytes)>;

/// All changes from a revision on, and the revision after them.
fn changes_of(
    store: &Store,
    from: Revision,
    keys: &KeyRange,
) -> Result<(Vec<Change>, Revision), RevisionError> {
    let found = store
        .history()
        .changes(from, Some(keys), true, u64::MAX, usize::MAX)?;
    Ok((found.changes, found.next))
}

impl Client {
    fn store(&self) -> &Sessions<Store> {
        &self.machine.store
    }

    fn lease(&mut self) -> LeaseId {
        match self.run(Operation::Grant(Grant::new(5000))) {
            CommandReply::Granted(GrantReply { lease }) => lease,
            reply => panic!("{reply:?}"),
        }
    }

    fn put_on(&mut self, key: &str, lease: LeaseId) -> CommandReply {
        self.run(Operation::Put(
            Put {
                key: bytes(key),
                value: bytes("v"),
                lease,
                want_previous: false,
                ..Put::default()
            },
            vec![],
        ))
    }

    /// Reads all keys and values at a revision.
    fn at(&self, revision: Revision) -> Result<Vec<(Bytes, Bytes)>, RevisionError> {
        let reply = self.store().query(&all_at(revision), usize::MAX)?;
        assert_eq!(reply.count, reply.kvs.len() as u64);
        Ok(reply.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect())
    }

    fn changes(&self, from: Revision) -> Vec<Change> {
        let watched = KeyRange::Prefix(Bytes::new());
        let found = changes_of(self.store(), from, &watched);
        let (changes, next) = found.unwrap();
        assert_eq!(next, self.store().revision() + 1);
        changes
    }
}

fn all_at(revision: Revision) -> Query {
    Query {
        revision,
        ..Query::new(KeyRange::Prefix(Bytes::new()))
    }
}

fn delete(key: &str) -> Operation {
    Operation::Delete(
        Delete {
            keys: KeyRange::Prefix(bytes(key)),
            want_previous: false,
        },
        vec![],
    )
}

fn step_put(key: &str, value: &str) -> Step {
    Step::Put(Put {
        key: bytes(key),
        value: bytes(value),
        lease: 0,
        want_previous: true,
        ..Put::default()
    })
}

fn step_delete(key: &str) -> Step {
    Step::Delete(Delete {
        keys: KeyRange::Prefix(bytes(key)),
        want_previous: true,
    })
}

fn transact(conditions: Vec<Condition>, then: Vec<Step>, otherwise: Vec<Step>) -> Operation {
    Operation::Transaction(Transaction {
        conditions,
        then,
        otherwise,
    })
}

fn compare(key: &str, relation: Relation, field: Field) -> Condition {
    Condition::new(bytes(key), relation, field)
}

fn steps(reply: CommandReply) -> (bool, Revision, Vec<StepReply>) {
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
    let (succeeded, revision, replies) = steps(client.run(swap("1")));
    assert_eq!((succeeded, revision, replies.len()), (true, 3, 2));
    let (succeeded, revision, replies) = steps(client.run(swap("1")));
    assert_eq!((succeeded, revision, replies.len()), (false, 4, 1));
    let found = client.store().query(&all_at(0), usize::MAX).unwrap().kvs;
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
            Step::Get(all_at(0)),
            step_put("b", "1"),
            step_delete("b"),
            step_put("a", "2"),
            step_delete("z"),
        ],
        vec![],
    ));
    let (_, revision, replies) = steps(reply);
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
    let get = Step::Get(all_at(0));
    let nothing = transact(
        vec![],
        vec![step_put("a", "1"), get, step_delete("a"), step_delete("b")],
        vec![],
    );
    let (succeeded, revision, steps) = steps(client.run(nothing));
    assert_eq!((succeeded, revision), (true, 1));
    // The reply contains a revision that was not created. The client library replaces it.
    assert!(matches!(&steps[1], StepReply::Got(found) if found.kvs[0].mod_revision == 2));
    assert_eq!(client.store().revision(), 1);
    assert_eq!(client.store().key_count(), 0);
}

#[test]
fn a_transaction_with_a_too_large_reply_changes_nothing() {
    let mut client = Client::new(Settings {
        deleted_bytes_max: 500,
        ..Settings::default()
    });
    let lease = client.lease();
    let large = "x".repeat(200);
    for key in ["a", "b", "c"] {
        client.run(put(key, &large));
    }
    client.put_on("d", lease);
    let get = |limit, keys_only| {
        Step::Get(Query {
            limit,
            keys_only,
            ..all_at(0)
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
        // Compare with a store in which the command is refused before it changes anything.
        let mut twin = client.of(Machine::from(client.store().clone()));
        let all = KeyRange::Prefix(Bytes::new());
        let refused = CommandReply::Refused(Refusal::ReplyTooLarge);
        let delete = Operation::Delete(
            Delete {
                keys: all,
                want_previous: true,
            },
            vec![],
        );
        assert_eq!(twin.run(delete), refused);
        let then = changes.iter().cloned().chain(last.clone()).collect();
        assert_eq!(
            client.run(transact(vec![], then, vec![])),
            refused,
            "{last:?}"
        );
        let state = |client: &Client| {
            (
                write(client.store()),
                client.store().state_hash(),
                client.store().lease(lease, &Bytes::new(), 100),
            )
        };
        assert_eq!(state(&client), state(&twin), "{last:?}");
    }
    // Keys without values need less space.
    let fits = vec![get(0, true), get(1, false)];
    let (.., replies) = steps(client.run(transact(vec![], fits, vec![])));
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
    let (.., replies) = steps(client.run(transact(vec![], vec![step_put("a", "")], vec![])));
    assert!(matches!(
        &replies[..],
        [StepReply::Put { previous: Some(_) }]
    ));
}

#[test]
fn the_description_of_a_lease_says_whether_all_keys_are_listed() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    client.put_on("a", lease);
    client.put_on("b", lease);
    // Each name counts 16 additional bytes.
    for (bytes_max, keys) in [(16, 0), (17, 1), (33, 1), (34, 2)] {
        let info = client
            .store()
            .lease(lease, &Bytes::new(), bytes_max)
            .unwrap();
        assert_eq!((info.keys.len(), info.more), (keys, keys < 2));
    }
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
    assert_eq!(reply, CommandReply::Refused(Refusal::NoSuchLease));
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
        Step::Get(all_at(0)),
    ];
    let (succeeded, revision, replies) = steps(client.run(transact(vec![], then, vec![])));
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
    assert_eq!(client.at(0).unwrap(), [(bytes("b"), bytes("1"))]);
    assert_eq!(client.changes(3).len(), 1);
}

#[test]
fn a_refusal_in_a_nested_transaction_reverts_all_of_it() {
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
    assert_eq!(reply, CommandReply::Refused(Refusal::NoSuchKey));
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
    let refused = CommandReply::Refused(Refusal::ReplyTooLarge);
    assert_eq!(run(vec![keep; 2]), refused);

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
    assert_eq!(run(126), CommandReply::Refused(Refusal::TooManyKeys));
}

#[test]
fn a_put_can_keep_the_value_or_the_lease() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    let keep = |keep_value, keep_lease, lease| {
        let put = Put {
            keep_value,
            keep_lease,
            lease,
            ..Put::new("a", "new")
        };
        Operation::Put(put, vec![])
    };
    let refused = CommandReply::Refused(Refusal::NoSuchKey);
    assert_eq!(client.run(keep(true, false, 0)), refused);
    assert_eq!(client.run(keep(false, true, 0)), refused);
    client.put_on("a", lease);
    for (operation, value, bound) in [
        (keep(false, true, 0), "new", lease),
        (keep(true, false, 0), "new", 0),
        (keep(true, false, lease), "new", lease),
        (keep(true, true, 0), "new", lease),
    ] {
        client.run(operation);
        let found = client.store().query(&all_at(0), usize::MAX).unwrap();
        assert_eq!(
            (&found.kvs[0].value[..], found.kvs[0].lease),
            (value.as_bytes(), bound)
        );
    }
    client.run(Operation::Revoke(Revoke { lease }));
    assert_eq!(client.store().key_count(), 0);
}

#[test]
fn the_keys_of_a_lease_are_listed_in_parts() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    for key in ["a", "b", "c"] {
        client.put_on(key, lease);
    }
    let (mut after, mut all) = (Bytes::new(), Vec::new());
    loop {
        // Enough for two keys.
        let part = client.store().lease(lease, &after, 40).unwrap();
        all.extend(part.keys);
        if !part.more {
            break;
        }
        after = all.last().unwrap().clone();
    }
    assert_eq!(all, ["a", "b", "c"]);
}

#[test]
fn a_deletion_at_the_oldest_revision_can_be_watched() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", "1"));
    client.run(delete("a"));
    client.run(Operation::Compact(Compact { revision: 3 }));
    let changes = client.changes(3);
    let [Event::Deleted { previous }] = &changes[0].events[..] else {
        panic!("{changes:?}");
    };
    assert_eq!((&previous.value[..], changes[0].revision), (&b"1"[..], 3));
}

#[test]
fn conditions_on_missing_keys_compare_with_zero() {
    use Relation::{Equal, Greater, Less, NotEqual};
    let mut client = Client::new(Settings::default());
    client.run(put("a", "5"));
    client.run(put("a", "6"));
    let lease = client.lease();
    client.put_on("b", lease);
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
        let (succeeded, ..) = steps(client.run(transact(conditions, vec![], vec![])));
        assert_eq!(succeeded, holds, "{key} {relation:?} {field:?}");
    }
}

#[test]
fn conditions_for_ranges_have_a_limit() {
    let mut client = Client::new(Settings::default());
    for number in 0..100 {
        client.run(put(&format!("k{number}"), "v"));
    }
    let all = |field| Condition::new(KeyRange::Prefix(bytes("k")), Relation::Greater, field);
    let mut run = |conditions| client.run(transact(conditions, vec![], vec![]));
    assert!(steps(run(vec![all(Field::Version(0)); 100])).0);
    let too_many = CommandReply::Refused(Refusal::TooManyKeys);
    assert_eq!(run(vec![all(Field::Version(0)); 101]), too_many);
    // Long values take longer to compare.
    let long = Field::Value(vec![0; 100 << 10].into());
    assert_eq!(run(vec![all(long)]), too_many);
    let put = put_if("k", "v", vec![all(Field::Version(0))]);
    assert!(put.validate().is_err());
}

#[test]
fn the_keys_of_a_lease_are_deleted_at_one_revision() {
    for expires in [false, true] {
        let mut client = Client::new(Settings::default());
        let lease = client.lease();
        client.put_on("a", lease);
        client.put_on("b", lease);
        client.run(put("c", "stays"));
        client.put_on("d", lease);
        // Writing a key without a lease unbinds it.
        client.run(put("b", "freed"));
        assert_eq!(client.store().revision(), 6);
        let end = if expires {
            let leases = vec![lease, 99];
            client.machine.apply(&command(
                0,
                0,
                0,
                Operation::Expire(Expire {
                    leases,
                    granted_until: u64::MAX,
                }),
            ))
        } else {
            client.run(Operation::Revoke(Revoke { lease }))
        };
        assert_eq!(
            end,
            CommandReply::Revoked(RevokeReply {
                count: 2,
                revision: 7
            })
        );
        let left = client.at(0).unwrap();
        assert_eq!(
            left,
            [(bytes("b"), bytes("freed")), (bytes("c"), bytes("stays"))]
        );
        assert_eq!(client.store().lease(lease, &Bytes::new(), 1 << 20), None);
        let again = client.run(Operation::Revoke(Revoke { lease }));
        assert_eq!(again, CommandReply::Refused(Refusal::NoSuchLease));
    }
}

#[test]
fn commands_that_need_an_expired_lease_are_refused() {
    let mut client = Client::new(Settings::default());
    let lease = client.lease();
    client.run(Operation::Revoke(Revoke { lease }));
    let refused = CommandReply::Refused(Refusal::NoSuchLease);
    assert_eq!(client.put_on("a", lease), refused);
    assert_eq!(client.store().revision(), 1);
}

/// The fencing token is the create revision of the key, which changes when the key is created
/// again.
#[test]
fn a_write_with_the_token_of_a_former_holder_is_refused() {
    let mut client = Client::new(Settings::default());
    let mut tokens = Vec::new();
    let fenced = |token, value| {
        let holds = Condition::create_revision("lock/1", token);
        put_if("resource", value, vec![holds])
    };
    for value in ["first", "second"] {
        let lease = client.lease();
        client.put_on("lock/1", lease);
        tokens.push(client.store().revision());
        let written = client.run(fenced(tokens[tokens.len() - 1], value));
        assert!(matches!(written, CommandReply::Put(_)));
        // Another write of the key does not change the token.
        client.put_on("lock/1", lease);
        if value == "first" {
            client.run(Operation::Revoke(Revoke { lease }));
        }
    }
    assert!(tokens[0] < tokens[1]);
    let late = client.run(fenced(tokens[0], "late"));
    assert!(matches!(
        late,
        CommandReply::ConditionFailed {
            current: Some(_),
            ..
        }
    ));
    assert!(matches!(
        client.run(fenced(tokens[1], "third")),
        CommandReply::Put(_)
    ));
}

#[test]
fn the_number_of_leases_is_limited() {
    let mut client = Client::new(Settings {
        leases_max: 3,
        ..Settings::default()
    });
    let leases: Vec<_> = (0..3).map(|_| client.lease()).collect();
    let fourth = client.run(Operation::Grant(Grant::new(5000)));
    assert_eq!(fourth, CommandReply::Refused(Refusal::TooManyLeases));
    client.run(Operation::Revoke(Revoke { lease: leases[0] }));
    client.lease();
}

#[test]
fn compacted_and_future_revisions_have_different_errors() {
    let mut client = Client::new(Settings::default());
    for value in ["1", "2", "3", "4"] {
        client.run(put("a", value));
    }
    let compact = |revision| Operation::Compact(Compact { revision });
    let future = client.run(compact(6));
    assert_eq!(future, CommandReply::Refused(Refusal::FutureRevision));
    // The oldest revision never decreases.
    for (revision, compacted) in [(3, true), (3, false), (1, false)] {
        let oldest = 3;
        let done = CompactReply { oldest, compacted };
        let reply = client.run(compact(revision));
        assert_eq!(reply, CommandReply::Compacted(done));
    }
    assert_eq!(client.at(2), Err(RevisionError::Compacted { oldest: 3 }));
    assert_eq!(client.at(3).unwrap(), [(bytes("a"), bytes("2"))]);
    assert_eq!(client.at(6), Err(RevisionError::Future { newest: 5 }));
    let watched = KeyRange::Key(bytes("a"));
    let watch = |from| changes_of(client.store(), from, &watched);
    assert_eq!(watch(2), Err(RevisionError::Compacted { oldest: 3 }));
    let (changes, next) = watch(3).unwrap();
    let revisions: Vec<_> = changes.iter().map(|change| change.revision).collect();
    assert_eq!((revisions, next), (vec![3, 4, 5], 6));
    // A future revision is not an error, because a watcher can wait for it.
    assert_eq!(watch(9).unwrap(), (vec![], 9));
}

#[test]
fn the_history_stays_within_its_limits_but_keeps_the_newest_revision() {
    let mut client = Client::new(Settings {
        history_revisions_max: 3,
        ..Settings::default()
    });
    for number in 0..10 {
        client.run(put("a", &number.to_string()));
    }
    assert_eq!(client.store().oldest_revision(), 9);
    let mut client = Client::new(Settings {
        history_bytes_max: 1000,
        ..Settings::default()
    });
    for _ in 0..10 {
        client.run(put("a", &"x".repeat(2000)));
    }
    assert_eq!(client.store().oldest_revision(), 11);
    assert_eq!(client.changes(11).len(), 1);
}

#[derive(Clone, Debug)]
enum Deed {
    Put(u8, u8),
    Delete(u8),
    Both(u8, u8, u8),
    Grant,
    PutOn(u8, u8),
    Revoke(u8),
    Compact(u8),
}

fn deed() -> impl Strategy<Value = Deed> {
    let n = || 0..6_u8;
    prop_oneof![
        4 => (n(), any::<u8>()).prop_map(|(key, value)| Deed::Put(key, value)),
        2 => n().prop_map(Deed::Delete),
        2 => (n(), n(), any::<u8>()).prop_map(|(a, b, value)| Deed::Both(a, b, value)),
        1 => Just(Deed::Grant),
        2 => (n(), n()).prop_map(|(key, lease)| Deed::PutOn(key, lease)),
        1 => n().prop_map(Deed::Revoke),
        1 => (0..4_u8).prop_map(Deed::Compact),
    ]
}

fn name(number: u8) -> String {
    // Some keys are prefixes of others.
    ["a", "ab", "abc", "b", "ba", "c"][usize::from(number)].to_owned()
}

impl Client {
    fn deed(&mut self, deed: &Deed, leases: &mut Vec<LeaseId>) {
        let lease = |leases: &[LeaseId], number: u8| {
            leases
                .get(usize::from(number) % leases.len().max(1))
                .copied()
        };
        match *deed {
            Deed::Put(key, value) => drop(self.run(put(&name(key), &value.to_string()))),
            Deed::Delete(key) => drop(self.run(delete(&name(key)))),
            Deed::Both(a, b, value) => {
                let steps = vec![
                    step_delete(&name(a)),
                    step_put(&name(b), &value.to_string()),
                    step_put(&name(a), "again"),
                    step_delete(&name(b)),
                ];
                self.run(transact(vec![], steps, vec![]));
            }
            Deed::Grant => leases.push(self.lease()),
            Deed::PutOn(key, number) => {
                if let Some(lease) = lease(leases, number) {
                    self.put_on(&name(key), lease);
                }
            }
            Deed::Revoke(number) => {
                if let Some(lease) = lease(leases, number) {
                    self.run(Operation::Revoke(Revoke { lease }));
                }
            }
            Deed::Compact(back) => {
                let revision = self.store().revision().saturating_sub(back.into());
                if revision > 0 {
                    self.run(Operation::Compact(Compact { revision }));
                }
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    /// Every available revision returns the same keys as before, and the changes lead from each to
    /// the next. A snapshot restores all of them.
    #[test]
    fn old_revisions_do_not_change(deeds in prop::collection::vec(deed(), 1..60)) {
        let mut client = Client::new(Settings { history_revisions_max: 20, ..Settings::default() });
        let mut leases = Vec::new();
        let mut states: BTreeMap<Revision, Pairs> = BTreeMap::from([(1, vec![])]);
        for deed in &deeds {
            client.deed(deed, &mut leases);
            let now = client.at(0).unwrap();
            let before = states.insert(client.store().revision(), now.clone());
            // Without a new revision, nothing may change.
            prop_assert!(before.is_none_or(|before| before == now));
        }
        let store = client.store();
        let oldest = store.oldest_revision();
        for (&revision, keys) in &states {
            if revision >= oldest {
                prop_assert_eq!(&client.at(revision).unwrap(), keys);
            }
        }
        prop_assert!(store.revision() - oldest < 20);
        let mut map: BTreeMap<Bytes, Bytes> = states[&oldest].iter().cloned().collect();
        let all = KeyRange::Prefix(Bytes::new());
        let (changes, _) = changes_of(store, oldest + 1, &all).unwrap();
        for change in &changes {
            for event in &change.events {
                match event {
                    Event::Put { kv, previous } => {
                        let before = map.insert(kv.key.clone(), kv.value.clone());
                        prop_assert_eq!(before, previous.as_ref().map(|kv| kv.value.clone()));
                        prop_assert_eq!(kv.mod_revision, change.revision);
                    }
                    Event::Deleted { previous } => {
                        let before = map.remove(&previous.key);
                        prop_assert_eq!(before.as_ref(), Some(&previous.value));
                    }
                }
            }
            if let Some(keys) = states.get(&change.revision) {
                prop_assert_eq!(&map.clone().into_iter().collect::<Vec<_>>(), keys);
            }
        }

        let bytes = write(store);
        let restored = read(&bytes, store.applied());
        prop_assert_eq!(restored.state_hash(), store.state_hash());
        prop_assert_eq!(&write(&restored), &bytes);
        // The restored store also behaves the same: when a lease ends, the same keys are deleted.
        let mut other = client.of(Machine::from(restored));
        for number in 0..6 {
            client.deed(&Deed::Revoke(number), &mut leases);
            other.deed(&Deed::Revoke(number), &mut leases);
            prop_assert_eq!(client.store().state_hash(), other.store().state_hash());
        }
    }
}
