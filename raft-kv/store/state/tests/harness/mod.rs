//! A store that counts its log index, and short functions for common commands.

#![allow(dead_code, reason = "each test binary needs a part of it")]

pub(crate) mod random_clients;

use bytes::Bytes;
use raft_core::{Index, LogId};
use raft_kv_api::*;
use raft_kv_state::{self as store, Settings, Store, StoreSessions};
use raft_node_machine::{SessionSettings, Sessions, StateMachine};

/// A store with sessions, and the index of the next entry.
pub(crate) struct Machine {
    pub(crate) store: Sessions<Store>,
    next: u64,
}

impl Machine {
    pub(crate) fn new(settings: Settings) -> Self {
        Self::from(store::with_sessions(settings))
    }

    pub(crate) fn with_sessions(settings: SessionSettings) -> Self {
        let store = Store::new(Settings::default());
        Self::from(Sessions::new(store, settings))
    }

    /// Continues with an existing store.
    pub(crate) fn from(store: Sessions<Store>) -> Self {
        let next = store.applied().0 + 1;
        Self { store, next }
    }

    /// Encodes and applies a command, like a node.
    pub(crate) fn send(&mut self, command: &Command) -> Reply {
        let at = LogId::new(self.next, 1);
        self.next += 1;
        let reply = self.store.apply_command(at, command);
        assert_eq!(self.store.applied(), at.index);
        reply.expect("this release can apply it")
    }

    /// Like `send`, for a command that reaches the store.
    pub(crate) fn apply(&mut self, command: &Command) -> CommandReply {
        match self.send(command) {
            Reply::Command(reply) => reply,
            reply => panic!("{reply:?}"),
        }
    }

    /// Applies an entry that is not a command.
    pub(crate) fn skip_entry(&mut self) {
        self.store.skip(LogId::new(self.next, 1));
        self.next += 1;
    }

    pub(crate) fn register_session(&mut self) -> SessionId {
        let reply = self.send(&Command::register_session());
        let Reply::Session(SessionReply::Registered { session }) = reply else {
            panic!("{reply:?}");
        };
        assert_eq!(session, self.store.applied().0);
        session
    }
}

/// Writes a snapshot.
pub(crate) fn write(store: &Sessions<Store>) -> Vec<u8> {
    let mut bytes = Vec::new();
    store.snapshot().write_to(&mut bytes).expect("memory");
    bytes
}

/// Restores a snapshot. `applied` is its last entry.
pub(crate) fn read(mut bytes: &[u8], applied: Index) -> Sessions<Store> {
    let mut store = store::with_sessions(Settings::default());
    let last = LogId::new(applied.0, 1);
    store.restore(last, &mut bytes).expect("it was written");
    store
}

/// A client that executes one operation after the other.
pub(crate) struct Client {
    pub(crate) machine: Machine,
    session: SessionId,
    sequence: u64,
}

impl Client {
    pub(crate) fn new(settings: Settings) -> Self {
        let mut machine = Machine::new(settings);
        let session = machine.register_session();
        Self {
            machine,
            session,
            sequence: 0,
        }
    }

    /// Copies this client for another machine in the same state.
    pub(crate) fn with_machine(&self, machine: Machine) -> Self {
        Self { machine, ..*self }
    }

    pub(crate) fn run(&mut self, operation: Operation) -> CommandReply {
        self.sequence += 1;
        let command = command(self.session, self.sequence, self.sequence, operation);
        self.machine.apply(&command)
    }

    pub(crate) fn store(&self) -> &Sessions<Store> {
        &self.machine.store
    }

    pub(crate) fn grant_lease(&mut self) -> LeaseId {
        let lease = self.machine.store.applied().0 + 1;
        match self.run(Operation::Grant(Grant {
            ttl_ms: 5000,
            lease,
        })) {
            CommandReply::Granted(GrantReply { lease }) => lease,
            reply => panic!("{reply:?}"),
        }
    }

    pub(crate) fn put_with_lease(&mut self, key: &str, lease: LeaseId) -> CommandReply {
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
    pub(crate) fn key_values_at(
        &self,
        revision: Revision,
    ) -> Result<Vec<(Bytes, Bytes)>, RevisionError> {
        let reply = self.store().query(&query_all_at(revision), usize::MAX)?;
        assert_eq!(reply.count, reply.kvs.len() as u64);
        Ok(reply.kvs.into_iter().map(|kv| (kv.key, kv.value)).collect())
    }

    pub(crate) fn changes(&self, from: Revision) -> Vec<Change> {
        let watched = KeyRange::Prefix(Bytes::new());
        let found = changes_of(self.store(), from, &watched);
        let (changes, next) = found.unwrap();
        assert_eq!(next, self.store().revision() + 1);
        changes
    }
}

pub(crate) fn command(
    session: SessionId,
    sequence: u64,
    first_outstanding: u64,
    operation: Operation,
) -> Command {
    Command {
        session,
        sequence,
        first_outstanding,
        principal: Bytes::new(),
        operation: Some(operation),
    }
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// The command with which a leader upgrades the cluster version.
pub(crate) fn upgrade_cluster_version(version: u16) -> Operation {
    Operation::SetClusterVersion(SetClusterVersion {
        version,
        release: "9.8.7".into(),
    })
}

pub(crate) fn put(key: &str, value: &str) -> Operation {
    put_if(key, value, vec![])
}

pub(crate) fn put_if(key: &str, value: &str, conditions: Vec<Condition>) -> Operation {
    Operation::Put(
        Put {
            key: bytes(key),
            value: bytes(value),
            lease: 0,
            want_previous: true,
            ..Put::default()
        },
        conditions,
    )
}

pub(crate) fn query(keys: KeyRange, limit: u64) -> Query {
    Query {
        limit,
        ..Query::new(keys)
    }
}

pub(crate) fn delete(keys: KeyRange) -> Operation {
    Operation::Delete(
        Delete {
            keys,
            want_previous: true,
        },
        vec![],
    )
}

pub(crate) fn range(from: &str, to: Option<&str>) -> KeyRange {
    KeyRange::Range(bytes(from), to.map(bytes))
}

pub(crate) fn prefix(prefix: &[u8]) -> KeyRange {
    KeyRange::Prefix(Bytes::copy_from_slice(prefix))
}

/// All changes from a revision on, and the revision after them.
pub(crate) fn changes_of(
    store: &Store,
    from: Revision,
    keys: &KeyRange,
) -> Result<(Vec<Change>, Revision), RevisionError> {
    let found = store
        .history()
        .changes(from, Some(keys), true, u64::MAX, usize::MAX)?;
    Ok((found.changes, found.next_revision))
}

pub(crate) fn query_all_at(revision: Revision) -> Query {
    Query {
        revision,
        ..Query::new(KeyRange::Prefix(Bytes::new()))
    }
}

pub(crate) fn step_put(key: &str, value: &str) -> Step {
    Step::Put(Put {
        key: bytes(key),
        value: bytes(value),
        lease: 0,
        want_previous: true,
        ..Put::default()
    })
}

pub(crate) fn step_delete(key: &str) -> Step {
    Step::Delete(Delete {
        keys: KeyRange::Prefix(bytes(key)),
        want_previous: true,
    })
}

pub(crate) fn transact(
    conditions: Vec<Condition>,
    then: Vec<Step>,
    otherwise: Vec<Step>,
) -> Operation {
    Operation::Transaction(Transaction {
        conditions,
        then,
        otherwise,
    })
}
