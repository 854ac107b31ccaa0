//! A text format for histories of the store, and the real store to generate such histories.
//!
//! | operation and response | meaning |
//! | --- | --- |
//! | `put x 1 -> @3` | creates revision 3 |
//! | `put x 1 if x=0 -> @3` | with a condition; also `if x@2` (a revision) and `if !x` (absent) |
//! | `-> no @3 x=1(1,3,v2)`, `-> no @3 absent` | the condition failed at revision 3 |
//! | `get x -> x=1(1,3,v2) @3`, `-> absent @3` | create revision, mod revision and version; `@3` is optional |
//! | `get x*`, `count x -> 1 @4` | a range, and the number of keys |
//! | `delete x -> 1 @4` | deletes one key |
//!
//! Revisions are counted from the first change, which has revision 2 in the store.

use bytes::Bytes;
use raft_core::LogId;
use raft_kv_api::*;
use raft_kv_sim::linearizability::Outcome;
use raft_kv_sim::linearizability::kv::{History, Input, Output};
use raft_kv_state::{Settings, Store, StoreSessions, with_sessions};
use raft_node_machine::Sessions;

use super::{Random, parse};

pub(crate) fn store_history(text: &str) -> History {
    parse(text, parse_input, parse_output)
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn parse_input(text: &str) -> Input {
    let (text, conditions) = match text.split_once(" if ") {
        Some((text, conditions)) => (text, conditions.split(',').map(condition).collect()),
        None => (text, Vec::new()),
    };
    match text.split_whitespace().collect::<Vec<_>>()[..] {
        ["get", what] => Input::Read(Query::new(keys(what))),
        ["count", what] => Input::Read(Query {
            count_only: true,
            ..Query::new(keys(what))
        }),
        ["put", key, value] => put(key, value, conditions),
        ["delete", what] => Input::Write(Operation::Delete(
            Delete {
                keys: keys(what),
                want_previous: false,
            },
            conditions,
        )),
        _ => panic!("{text}"),
    }
}

pub(crate) fn put(key: &str, value: &str, conditions: Vec<Condition>) -> Input {
    Input::Write(Operation::Put(
        Put {
            key: bytes(key),
            value: bytes(value),
            lease: 0,
            want_previous: false,
            ..Put::default()
        },
        conditions,
    ))
}

fn condition(text: &str) -> Condition {
    let text = text.trim();
    if let Some(key) = text.strip_prefix('!') {
        Condition::absent(bytes(key))
    } else if let Some((key, revision)) = text.split_once('@') {
        let revision = match revision {
            "0" => 0,
            revision => revision_of(revision),
        };
        Condition::mod_revision(bytes(key), revision)
    } else {
        let (key, value) = text.split_once('=').unwrap();
        Condition::value(bytes(key), bytes(value))
    }
}

fn keys(text: &str) -> KeyRange {
    match text.strip_suffix('*') {
        Some(prefix) => KeyRange::Prefix(bytes(prefix)),
        None => KeyRange::Key(bytes(text)),
    }
}

fn parse_output(input: &Input, text: &str) -> Output {
    let words: Vec<&str> = text.split_whitespace().collect();
    let revision = words
        .iter()
        .find_map(|word| word.strip_prefix('@'))
        .map(revision_of);
    let kvs: Vec<KeyValue> = words
        .iter()
        .filter(|word| word.contains('='))
        .map(|word| key_value(word))
        .collect();
    let made = || revision.unwrap_or_else(|| panic!("no revision: {text}"));
    match (input, words[0]) {
        (
            Input::Read(Query {
                count_only: true, ..
            }),
            count,
        ) => Output::Read {
            reply: QueryReply {
                count: count.parse().unwrap(),
                ..QueryReply::default()
            },
            revision,
        },
        (Input::Read(_), _) => Output::Read {
            reply: QueryReply {
                count: kvs.len() as u64,
                kvs,
                more: false,
            },
            revision,
        },
        (_, "no") => Output::Write(CommandReply::ConditionFailed {
            current: kvs.into_iter().next(),
            revision: made(),
        }),
        (_, "forgotten") => Output::Session(SessionReply::Forgotten),
        (Input::Write(Operation::Put(_, _)), _) => Output::Write(CommandReply::Put(PutReply {
            revision: made(),
            previous: None,
        })),
        (_, count) => Output::Write(CommandReply::Deleted(DeleteReply {
            count: count.parse().unwrap(),
            revision: made(),
            previous: Vec::new(),
        })),
    }
}

/// Revisions are counted from the first change, which has revision 2 in the store.
fn revision_of(text: &str) -> Revision {
    text.parse::<Revision>().unwrap() + 1
}

/// Parses `x=1(1,3,v2)`.
fn key_value(text: &str) -> KeyValue {
    let (key, rest) = text.split_once('=').unwrap();
    let (value, rest) = rest.trim_end_matches(')').split_once('(').unwrap();
    let numbers: Vec<u64> = rest
        .split(',')
        .map(|text| text.trim_start_matches('v').parse().unwrap())
        .collect();
    KeyValue {
        key: bytes(key),
        value: bytes(value),
        create_revision: numbers[0] + 1,
        mod_revision: numbers[1] + 1,
        version: numbers[2],
        lease: 0,
    }
}

/// The real store, which executes one operation at a time.
#[derive(Clone)]
pub(crate) struct RealStore {
    store: Sessions<Store>,
    entry: u64,
    session: SessionId,
}

impl RealStore {
    pub(crate) fn new() -> Self {
        let mut new = Self {
            store: with_sessions(Settings::default()),
            entry: 0,
            session: 0,
        };
        new.command(None);
        new.session = 1;
        new
    }

    fn command(&mut self, operation: Option<Operation>) -> Reply {
        self.entry += 1;
        let sequence = if self.session == 0 { 0 } else { self.entry };
        let command = Command {
            session: self.session,
            sequence,
            first_outstanding: sequence,
            principal: Bytes::new(),
            operation,
        };
        self.store
            .apply_command(LogId::new(self.entry, 1), &command)
            .unwrap()
    }

    pub(crate) fn apply(&mut self, input: &Input) -> Output {
        match input {
            Input::Write(operation) => match self.command(Some(operation.clone())) {
                Reply::Command(reply) => Output::Write(reply),
                Reply::Session(reply) => Output::Session(reply),
                other => panic!("{other:?}"),
            },
            Input::Read(query) => Output::Read {
                reply: self.store.query(query, 100).unwrap(),
                revision: Some(self.store.revision()),
            },
            Input::Lease(question) => Output::Lease {
                lease_reply: match question {
                    LeaseRequest::Info { lease, after } => {
                        LeaseReply::Info(self.store.lease_info(*lease, after, 1 << 20))
                    }
                    _ => panic!("{question:?} is not of the store alone"),
                },
                revision: Some(self.store.revision()),
            },
        }
    }

    pub(crate) fn revision(&self) -> Revision {
        self.store.revision()
    }
}

/// Generates the requests of the clients. They use a given number of keys, and either unique values
/// or few different ones.
pub(crate) struct RequestGenerator {
    pub(crate) keys: u64,
    /// The percentage of operations that concern all keys.
    pub(crate) ranges_percent: u64,
    pub(crate) unique_values: bool,
    pub(crate) next: u64,
}

impl RequestGenerator {
    pub(crate) fn random_request(&mut self, random: &mut Random, revision: Revision) -> Input {
        self.next += 1;
        let key = bytes(&format!("k{}", random.below(self.keys)));
        let value = if self.unique_values {
            bytes(&format!("v{}", self.next))
        } else {
            bytes(&format!("v{}", random.below(3)))
        };
        let range = random.percent(self.ranges_percent);
        let keys = if range {
            KeyRange::Prefix(bytes("k"))
        } else {
            KeyRange::Key(key.clone())
        };
        let condition_key = if range {
            bytes(&format!("k{}", random.below(self.keys)))
        } else {
            key.clone()
        };
        let conditions = match random.below(10) {
            0 => vec![Condition::absent(condition_key)],
            1 => vec![Condition::mod_revision(
                condition_key,
                revision.saturating_sub(random.below(4)),
            )],
            2 => vec![Condition::value(
                condition_key,
                bytes(&format!("v{}", random.below(3))),
            )],
            _ => Vec::new(),
        };
        let want_previous = random.percent(30);
        match random.below(10) {
            0..=3 => Input::Read(Query {
                limit: if range { random.below(3) } else { 0 },
                keys_only: random.percent(10),
                count_only: random.percent(10),
                reverse: random.percent(30),
                ..Query::new(keys)
            }),
            4 => Input::Write(Operation::Delete(
                Delete {
                    keys,
                    want_previous,
                },
                conditions,
            )),
            _ => Input::Write(Operation::Put(
                Put {
                    key,
                    value,
                    lease: u64::from(random.percent(3)),
                    want_previous,
                    ..Put::default()
                },
                conditions,
            )),
        }
    }
}

/// Changes a number in a response by one, or removes a revision. Removing one leaves the response
/// correct.
pub(crate) fn tampered(random: &mut Random, history: &History) -> History {
    let mut operations: Vec<_> = history.operations().cloned().collect();
    let at = random.below(operations.len() as u64) as usize;
    let Outcome::Returned { output, .. } = &mut operations[at].outcome else {
        return history.clone();
    };
    let up = random.percent(50);
    let change = |number: &mut u64| *number = number.saturating_add_signed(if up { 1 } else { -1 });
    match output {
        Output::Read { revision, .. } if random.percent(30) => *revision = None,
        Output::Read { reply, revision } => match (reply.kvs.first_mut(), revision) {
            (Some(kv), _) if random.percent(80) => match random.below(3) {
                0 => change(&mut kv.version),
                1 => change(&mut kv.mod_revision),
                _ => change(&mut kv.create_revision),
            },
            (_, Some(revision)) => change(revision),
            _ => change(&mut reply.count),
        },
        Output::Write(
            CommandReply::Put(PutReply { revision, .. })
            | CommandReply::ConditionFailed { revision, .. }
            | CommandReply::Deleted(DeleteReply { revision, .. }),
        ) => change(revision),
        _ => {}
    }
    super::history(&operations)
}

/// Returns whether a response to one request can also be a response to the other.
pub(crate) fn same_kind(one: &Input, other: &Input) -> bool {
    match (one, other) {
        (Input::Write(one), Input::Write(other)) => {
            std::mem::discriminant(one) == std::mem::discriminant(other)
        }
        (Input::Read(one), Input::Read(other)) => one.keys == other.keys,
        _ => false,
    }
}
