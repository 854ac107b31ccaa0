//! Commands that fill a store, and what every accepted store must be able to do.

use raft_core::{LogId, Term};
use raft_kv_api::wire::encode_command;
use raft_kv_api::{Command, Compact, Delete, Grant, KeyRange, Operation, Put, Query, Revoke};
use raft_kv_state::{Settings, Store, StoreSessions, with_sessions};
use raft_node_machine::{Sessions, StateMachine};

const LEASE: u64 = 7;

/// A store whose history soon leaves its memory.
pub(crate) fn empty() -> Sessions<Store> {
    with_sessions(Settings {
        history_revisions_max: 3,
        ..Settings::default()
    })
}

pub(crate) fn all_keys() -> KeyRange {
    KeyRange::Prefix("".into())
}

/// Commands that leave a session, a lease, a large value, and keys that were changed or deleted.
pub(crate) fn commands() -> Vec<Command> {
    let put = |put| Operation::Put(put, Vec::new());
    let operations = [
        Operation::Grant(Grant {
            ttl_ms: 600_000,
            lease: LEASE,
        }),
        put(Put::new("a", "1")),
        put(Put::new("large", vec![b'x'; 520])),
        put(Put {
            lease: LEASE,
            ..Put::new("b", "2")
        }),
        put(Put::new("a", "3")),
        delete("a".into()),
        put(Put::new("c", "4")),
        put(Put::new("d", "5")),
        put(Put::new("c", "6")),
        delete("d".into()),
        put(Put::new("e", "7")),
    ];

    let mut commands = vec![Command::register_session()];
    commands.extend(operations.map(Command::without_session));
    commands
}

fn delete(keys: KeyRange) -> Operation {
    Operation::Delete(
        Delete {
            keys,
            want_previous: true,
        },
        Vec::new(),
    )
}

pub(crate) fn next_entry(store: &Sessions<Store>) -> LogId {
    LogId::new(store.applied().0 + 1, 1)
}

pub(crate) fn apply(store: &mut Sessions<Store>, commands: impl IntoIterator<Item = Command>) {
    for command in commands {
        store.apply_command(next_entry(store), &command).unwrap();
    }
}

/// Checks that the store of a backup does no harm as it is, and is usable after a restore.
pub(crate) fn check_backup(mut store: Sessions<Store>) -> Option<()> {
    let mut restored = store.clone();
    restored
        .start_new_cluster(next_entry(&store).index, 1)
        .ok()?;
    check_usable(restored);

    // A snapshot from another member has this form too, and keeps its sessions and its history.
    read_and_write(&mut store);
    Some(())
}

/// Checks that the store can be read, written, emptied and passed on to another node.
pub(crate) fn check_usable(mut store: Sessions<Store>) {
    check_snapshot(&store);
    read_and_write(&mut store);
    check_snapshot(&store);
}

pub(crate) fn read_and_write(store: &mut Sessions<Store>) {
    store.write_to(&mut std::io::sink()).ok();
    for revision in (store.oldest_revision()..=store.revision()).take(8) {
        let query = Query {
            revision,
            ..Query::new(all_keys())
        };
        store.query(&query, 1 << 20).unwrap();
    }

    for elapsed_ms in [0, 1000, u32::MAX] {
        for command in StateMachine::tick(store, Some(Term(1)), elapsed_ms) {
            store.apply(next_entry(store), &command).unwrap();
        }
    }
    use_sessions(store);
    apply(store, commands());

    let removals = [
        Operation::Revoke(Revoke { lease: LEASE }),
        delete(all_keys()),
        Operation::Compact(Compact {
            revision: store.revision(),
        }),
    ];
    apply(store, removals.map(Command::without_session));
}

/// Sends new commands and retries in the first sessions, and ends them.
fn use_sessions(store: &mut Sessions<Store>) {
    let sessions = Vec::from_iter((1..128).filter(|&id| store.table().contains(id)));
    for session in sessions {
        let command = |(sequence, first_outstanding)| Command {
            session,
            sequence,
            first_outstanding,
            ..Command::without_session(delete("e".into()))
        };
        let commands = [(1, 1), (2, 1), (1 << 20, 1), (200, 199)].map(command);

        // A forged reply may be any bytes, so it is not decoded.
        for command in commands.iter().chain([&Command::end_session(session)]) {
            store
                .apply(next_entry(store), &encode_command(command))
                .unwrap();
        }
    }
}

fn check_snapshot(store: &Sessions<Store>) {
    let mut snapshot = Vec::new();
    store.snapshot().write_to(&mut snapshot).unwrap();

    let mut restored = empty();
    let last = LogId::new(store.applied().0, 1);
    restored.restore(last, &mut &snapshot[..]).unwrap();
    assert_eq!(restored.state_hash(), store.state_hash());
}
