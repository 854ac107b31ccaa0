//! Compares the store with a simple model that remembers every command that was executed.

use std::collections::BTreeMap;

use proptest::prelude::*;
use raft_kv_api::*;
use raft_node_machine::SessionSettings;

use crate::harness::random_clients::{
    Clients, OUTSTANDING_MAX, SESSIONS_MAX, Step, operation, settings, step,
};
use crate::harness::{Machine, bytes};

#[derive(Default)]
struct ModelSession {
    last_used: u64,
    first_outstanding: u64,
    /// The reply to every executed command.
    executed: BTreeMap<u64, Reply>,
    rejected: Vec<u64>,
}

#[derive(Default)]
struct Model {
    revision: Revision,
    keys: BTreeMap<Vec<u8>, KeyValue>,
    sessions: BTreeMap<SessionId, ModelSession>,
}

impl Model {
    fn register(&mut self, index: u64) {
        let session = ModelSession {
            last_used: index,
            first_outstanding: 1,
            ..ModelSession::default()
        };
        self.sessions.insert(index, session);
        if self.sessions.len() as u64 > SESSIONS_MAX {
            let by_use = |id: &&u64| self.sessions[id].last_used;
            let oldest = *self.sessions.keys().min_by_key(by_use).unwrap();
            self.sessions.remove(&oldest);
        }
    }

    fn apply(&mut self, index: u64, command: &Command) -> Reply {
        let Some(operation) = &command.operation else {
            let ended = self.sessions.remove(&command.session);
            return Reply::Session(match ended {
                Some(_) => SessionReply::Ended,
                None => SessionReply::Expired,
            });
        };
        let Some(session) = self.sessions.get_mut(&command.session) else {
            return Reply::Session(SessionReply::Expired);
        };
        session.last_used = index;
        let acknowledged = command.first_outstanding.min(command.sequence);
        session.first_outstanding = session.first_outstanding.max(acknowledged);
        let oldest = session.first_outstanding;
        if command.sequence < oldest {
            return Reply::Session(SessionReply::Forgotten);
        }
        if let Some(reply) = session.executed.get(&command.sequence) {
            return reply.clone();
        }
        // All rejected numbers and those between them stay rejected, until the client has
        // acknowledged them.
        let rejected = &mut session.rejected;
        if rejected.iter().all(|&sequence| sequence < oldest) {
            rejected.clear();
        }
        let between = rejected.iter().any(|&low| low <= command.sequence)
            && rejected.iter().any(|&high| high >= command.sequence);
        if between || command.sequence >= oldest + OUTSTANDING_MAX {
            rejected.push(command.sequence);
            return Reply::Session(SessionReply::TooManyOutstanding);
        }
        let reply = Reply::Command(self.execute(operation));
        if let Some(session) = self.sessions.get_mut(&command.session) {
            session.executed.insert(command.sequence, reply.clone());
        }
        reply
    }

    fn execute(&mut self, operation: &Operation) -> CommandReply {
        match operation {
            Operation::Put(
                Put {
                    key,
                    value,
                    lease,
                    want_previous,
                    ..
                },
                conditions,
            ) => {
                if let Some(failed) = self.check_conditions(conditions) {
                    return failed;
                }
                if *lease != 0 {
                    return CommandReply::Rejected(Rejection::NoSuchLease);
                }
                self.revision += 1;
                let previous = self.keys.get(&key[..]).cloned();
                let after = KeyValue {
                    key: key.clone(),
                    value: value.clone(),
                    create_revision: previous
                        .as_ref()
                        .map_or(self.revision, |kv| kv.create_revision),
                    mod_revision: self.revision,
                    version: previous.as_ref().map_or(1, |kv| kv.version + 1),
                    lease: 0,
                };
                self.keys.insert(key.to_vec(), after);
                let previous = previous.filter(|_| *want_previous);
                CommandReply::Put(PutReply {
                    revision: self.revision,
                    previous,
                })
            }
            Operation::Delete(
                Delete {
                    keys,
                    want_previous,
                },
                conditions,
            ) => {
                if let Some(failed) = self.check_conditions(conditions) {
                    return failed;
                }
                let gone: Vec<KeyValue> = self
                    .keys
                    .values()
                    .filter(|kv| range_contains(keys, &kv.key))
                    .cloned()
                    .collect();
                for kv in &gone {
                    self.keys.remove(&kv.key[..]);
                }
                self.revision += u64::from(!gone.is_empty());
                CommandReply::Deleted(DeleteReply {
                    count: gone.len() as u64,
                    revision: self.revision,
                    previous: if *want_previous { gone } else { vec![] },
                })
            }
            other => panic!("{other:?} is new"),
        }
    }

    fn check_conditions(&self, conditions: &[Condition]) -> Option<CommandReply> {
        for Condition { keys, field, .. } in conditions {
            let found = self.keys.get(&keys.start()[..]);
            let holds = match field {
                Field::Version(version) => found.map_or(0, |kv| kv.version) == *version,
                Field::ModRevision(revision) => found.map_or(0, |kv| kv.mod_revision) == *revision,
                Field::Value(value) => found.is_some_and(|kv| kv.value == value),
                other => panic!("{other:?} is new"),
            };
            if !holds {
                let current = self.keys.get(&keys.start()[..]).cloned();
                return Some(CommandReply::ConditionFailed {
                    current,
                    revision: self.revision,
                });
            }
        }
        None
    }
}

fn range_contains(keys: &KeyRange, key: &[u8]) -> bool {
    match keys {
        KeyRange::Key(one) => key == one,
        KeyRange::Prefix(prefix) => key.starts_with(prefix),
        KeyRange::Range(from, to) => key >= &from[..] && to.as_ref().is_none_or(|to| key < to),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..Default::default() })]

    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn store_matches_the_reference_model(
        steps in prop::collection::vec(step(), 1..150),
        operations in prop::collection::vec(operation(), 20),
    ) {
        let mut model = Model { revision: 1, ..Model::default() };
        let mut machine = Machine::with_sessions(settings());
        let mut replica = Machine::with_sessions(settings());
        let mut clients = Clients::default();
        for step in &steps {
            if let Some(command) = clients.command(step, &operations) {
                let reply = machine.send(&command);
                let expected = model.apply(machine.store.applied().0, &command);
                prop_assert_eq!(&reply, &expected, "{:?}", command);
                prop_assert_eq!(replica.send(&command), reply);
            } else if matches!(step, Step::Register) {
                let session = machine.register_session();
                model.register(session);
                clients.sessions.push((session, 1));
                prop_assert_eq!(replica.register_session(), session);
            } else {
                machine.skip_entry();
                replica.skip_entry();
            }
            let store = &machine.store;
            prop_assert_eq!(store.revision(), model.revision);
            prop_assert_eq!(store.session_count(), model.sessions.len());
            prop_assert_eq!(store.state_hash(), replica.store.state_hash());
        }
        let all = Query::new(KeyRange::Prefix(bytes("")));
        let found = machine.store.query(&all, usize::MAX).unwrap().kvs;
        prop_assert_eq!(found, model.keys.into_values().collect::<Vec<_>>());
    }

    /// No command is executed twice, whatever the limits on replies are, and all replies to it
    /// agree.
    #[test]
    #[ignore = "slow; use cargo xtask test"]
    fn a_retried_command_is_applied_once(
        steps in prop::collection::vec(step(), 1..150),
        key in prop::sample::select(vec!["a", "b"]),
        session_reply_bytes_max in 0..3000_u64,
        reply_bytes_max in 0..3000_u64,
    ) {
        let settings = SessionSettings { session_reply_bytes_max, reply_bytes_max, ..settings() };
        let mut machine = Machine::with_sessions(settings);
        let mut clients = Clients::default();
        let mut seen_replies = BTreeMap::<(SessionId, u64), Vec<Reply>>::new();
        // Every operation changes a key, so the revision counts the executed commands.
        let operations = [crate::harness::put(key, &"v".repeat(500))];
        for step in steps {
            let command = match step {
                Step::Send { .. } => clients.command(&step, &operations),
                Step::Register => {
                    clients.sessions.push((machine.register_session(), 1));
                    None
                }
                _ => None,
            };
            let Some(command) = command else { continue };
            let before = machine.store.revision();
            let reply = machine.send(&command);
            let executed = machine.store.revision() - before;
            let seen_replies = seen_replies.entry((command.session, command.sequence)).or_default();
            if executed > 0 {
                prop_assert_eq!(
                    &seen_replies[..],
                    [],
                    "a command had a reply before it was executed"
                );
                let Reply::Command(CommandReply::Put(PutReply { revision, .. })) = reply else {
                    panic!("{reply:?}");
                };
                prop_assert_eq!(revision, before + 1);
            }
            seen_replies.push(reply);
        }
        let mut executed = 0;
        for replies in seen_replies.into_values() {
            executed += u64::from(matches!(replies[0], Reply::Command(CommandReply::Put(_))));
            for pair in replies.windows(2) {
                // A reply stays the same until it is discarded. After that, it stays discarded
                // until the session ends.
                let gone = [SessionReply::Forgotten, SessionReply::Expired].map(Reply::Session);
                let then = gone.iter().position(|reply| *reply == pair[0]);
                let now = gone.iter().position(|reply| *reply == pair[1]);
                prop_assert!(now > then || pair[0] == pair[1], "{:?}", pair);
            }
        }
        prop_assert_eq!(machine.store.revision() - 1, executed);
    }
}
