//! The history in memory: old revisions, changes and compaction.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use raft_core::Index;
use raft_kv_api::*;
use raft_kv_state::{Settings, Store};
use raft_node_machine::Sessions;

use crate::harness::{
    Client, Machine, bytes, changes_of, delete, prefix, put, read, step_delete, step_put, transact,
    write,
};

/// Keys with their values.
type KeyValuePairs = Vec<(Bytes, Bytes)>;

#[test]
fn a_deletion_at_the_oldest_revision_can_be_watched() {
    let mut client = Client::new(Settings::default());
    client.run(put("a", "1"));
    client.run(delete(prefix(b"a")));
    client.run(Operation::Compact(Compact { revision: 3 }));
    let changes = client.changes(3);
    let [Event::Deleted { previous }] = &changes[0].events[..] else {
        panic!("{changes:?}");
    };
    assert_eq!((&previous.key[..], changes[0].revision), (&b"a"[..], 3));
    assert!(previous.is_compacted() && previous.value.is_empty());
}

#[test]
fn compaction_removes_overwritten_values_from_backups() {
    let overwrite = Put {
        want_previous: true,
        ..Put::new("s", "encrypted")
    };
    for replace in [Operation::Put(overwrite, vec![]), delete(prefix(b"s"))] {
        let mut client = Client::new(Settings::default());
        client.run(put("s", "plain"));
        client.run(replace);
        // The session of the client keeps its last reply.
        let mut store = client.store().clone();
        let has_value = |store: &Sessions<Store>| {
            let mut bytes = Vec::new();
            store.backup_snapshot().write_to(&mut bytes).unwrap();
            bytes.windows(5).any(|window| window == b"plain")
        };

        assert!(has_value(&store));
        store.execute(Index(9), &Operation::Compact(Compact { revision: 3 }));
        assert!(!has_value(&store));
    }
}

#[test]
fn compacted_and_future_revisions_have_different_errors() {
    let mut client = Client::new(Settings::default());
    for value in ["1", "2", "3", "4"] {
        client.run(put("a", value));
    }
    let compact = |revision| Operation::Compact(Compact { revision });
    let future = client.run(compact(6));
    assert_eq!(future, CommandReply::Rejected(Rejection::FutureRevision));
    // The oldest revision never decreases.
    for (revision, compacted) in [(3, true), (3, false), (1, false)] {
        let oldest = 3;
        let done = CompactReply { oldest, compacted };
        let reply = client.run(compact(revision));
        assert_eq!(reply, CommandReply::Compacted(done));
    }
    assert_eq!(
        client.key_values_at(2),
        Err(RevisionError::Compacted { oldest: 3 })
    );
    assert_eq!(client.key_values_at(3).unwrap(), [(bytes("a"), bytes("2"))]);
    assert_eq!(
        client.key_values_at(6),
        Err(RevisionError::Future { newest: 5 })
    );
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
enum Op {
    Put(u8, u8),
    Delete(u8),
    Transaction(u8, u8, u8),
    Grant,
    PutWithLease(u8, u8),
    Revoke(u8),
    Compact(u8),
}

fn random_op() -> impl Strategy<Value = Op> {
    let n = || 0..6_u8;
    prop_oneof![
        4 => (n(), any::<u8>()).prop_map(|(key, value)| Op::Put(key, value)),
        2 => n().prop_map(Op::Delete),
        2 => (n(), n(), any::<u8>()).prop_map(|(a, b, value)| Op::Transaction(a, b, value)),
        1 => Just(Op::Grant),
        2 => (n(), n()).prop_map(|(key, lease)| Op::PutWithLease(key, lease)),
        1 => n().prop_map(Op::Revoke),
        1 => (0..4_u8).prop_map(Op::Compact),
    ]
}

fn key_name(number: u8) -> String {
    // Some keys are prefixes of others.
    ["a", "ab", "abc", "b", "ba", "c"][usize::from(number)].to_owned()
}

impl Client {
    fn run_op(&mut self, op: &Op, leases: &mut Vec<LeaseId>) {
        let lease = |leases: &[LeaseId], number: u8| {
            leases
                .get(usize::from(number) % leases.len().max(1))
                .copied()
        };
        match *op {
            Op::Put(key, value) => {
                self.run(put(&key_name(key), &value.to_string()));
            }
            Op::Delete(key) => {
                self.run(delete(prefix(key_name(key).as_bytes())));
            }
            Op::Transaction(a, b, value) => {
                let steps = vec![
                    step_delete(&key_name(a)),
                    step_put(&key_name(b), &value.to_string()),
                    step_put(&key_name(a), "again"),
                    step_delete(&key_name(b)),
                ];
                self.run(transact(vec![], steps, vec![]));
            }
            Op::Grant => leases.push(self.grant_lease()),
            Op::PutWithLease(key, number) => {
                if let Some(lease) = lease(leases, number) {
                    self.put_with_lease(&key_name(key), lease);
                }
            }
            Op::Revoke(number) => {
                if let Some(lease) = lease(leases, number) {
                    self.run(Operation::Revoke(Revoke { lease }));
                }
            }
            Op::Compact(back) => {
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
    #[ignore = "slow; use cargo xtask test"]
    fn reads_at_old_revisions_match_the_state_at_that_time(
        ops in prop::collection::vec(random_op(), 1..60),
    ) {
        let mut client = Client::new(Settings { history_revisions_max: 20, ..Settings::default() });
        let mut leases = Vec::new();
        let mut states: BTreeMap<Revision, KeyValuePairs> = BTreeMap::from([(1, vec![])]);
        for op in &ops {
            client.run_op(op, &mut leases);
            let now = client.key_values_at(0).unwrap();
            let before = states.insert(client.store().revision(), now.clone());
            // Without a new revision, nothing may change.
            prop_assert!(before.is_none_or(|before| before == now));
        }
        let store = client.store();
        let oldest = store.oldest_revision();
        for (&revision, keys) in &states {
            if revision >= oldest {
                prop_assert_eq!(&client.key_values_at(revision).unwrap(), keys);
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
        let mut other = client.with_machine(Machine::from(restored));
        for number in 0..6 {
            client.run_op(&Op::Revoke(number), &mut leases);
            other.run_op(&Op::Revoke(number), &mut leases);
            prop_assert_eq!(client.store().state_hash(), other.store().state_hash());
        }
    }
}
