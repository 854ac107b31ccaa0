//! The CBOR of a `State`. All nodes can apply a command that the leader has accepted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use raft_core::LogId;
use raft_node_machine::{Machine, State, StateMachine};
use serde::{Deserialize, Serialize};

use super::FIXED_BYTES;
use crate::parser::Parser;

pub(super) const COMMANDS: Parser = Parser {
    name: "state",
    check,
    seeds: || commands().map(Vec::from).collect(),
    fixed_bytes: FIXED_BYTES,
};

/// A `State` that stores all of its commands.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Journal(Vec<Value>);

/// The types of serde's data model.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Value {
    Unit,
    Numbers(u8, i64, u128, i128, f32, f64),
    Texts(char, String, Bytes),
    Fields {
        #[serde(default, alias = "old")]
        flag: bool,
        nothing: Option<Option<()>>,
    },
    List(Vec<Value>),
    Map(BTreeMap<String, Value>),
    Set(BTreeSet<(i32, bool)>),
    /// A self-describing value, which accepts any type.
    Any(serde_json::Value),
}

impl State for Journal {
    type Command = Value;
    type Output = Value;

    fn apply(&mut self, command: Value) -> Value {
        self.0.push(command.clone());
        command
    }
}

fn check(input: &[u8]) -> Option<()> {
    Machine::<Journal>::validate(input).ok()?;

    let mut machine = Machine::<Journal>::default();
    let output = machine.apply(LogId::new(1, 1), &input.to_vec().into());
    Machine::<Journal>::decode_output(&output.unwrap().whole()).unwrap();
    check_snapshot(&machine);
    Some(())
}

/// Checks that another node gets the same state from a snapshot.
pub(crate) fn check_snapshot(machine: &Machine<Journal>) {
    let mut snapshot = Vec::new();
    machine.snapshot().write_to(&mut snapshot).unwrap();

    let mut restored = machine.empty();
    restored
        .restore(LogId::new(1, 1), &mut &snapshot[..])
        .unwrap();
    assert_eq!(restored.content_hash(), machine.content_hash());
}

pub(crate) fn commands() -> impl Iterator<Item = Bytes> {
    let values = [
        Value::Numbers(1, -300, u128::MAX, i128::MIN, 0.5, -1e100),
        Value::Texts('ä', "text".into(), "bytes".into()),
        Value::Fields {
            flag: true,
            nothing: Some(Some(())),
        },
        Value::List(vec![Value::Unit, Value::List(Vec::new())]),
        Value::Map([("a".into(), Value::Unit), ("b".into(), Value::Unit)].into()),
        Value::Set([(1, true), (2, false)].into()),
        Value::Any(serde_json::json!({"a": [null, 1, -1.5, "b"], "c": {}})),
    ];
    values
        .into_iter()
        .map(|value| Machine::<Journal>::encode_command(&value).unwrap())
}
