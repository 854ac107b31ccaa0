//! Clients that repeat, reorder and omit commands, use sequence numbers that are too high,
//! acknowledge replies and end sessions. Small limits make all of this frequent.

#![allow(clippy::indexing_slicing, reason = "a test says so by panicking")]

use proptest::prelude::*;
use raft_kv_api::*;
use raft_node_machine::SessionSettings;

use super::{bytes, command};

pub(crate) const SESSIONS_MAX: u64 = 3;
pub(crate) const OUTSTANDING_MAX: u64 = 6;

#[derive(Clone, Debug)]
pub(crate) enum Step {
    Register,
    EndSession {
        client: usize,
    },
    /// An attempt of a command: a new one, a retry, or one that overtakes others. `ahead` is
    /// relative to the oldest outstanding command, minus two.
    Send {
        client: usize,
        ahead: u64,
        acknowledge: u64,
    },
    /// An entry that is not a command.
    NonCommandEntry,
}

pub(crate) fn step() -> impl Strategy<Value = Step> {
    let client = 0..4_usize;
    prop_oneof![
        2 => Just(Step::Register),
        1 => client.clone().prop_map(|client| Step::EndSession { client }),
        30 => (client, 0..12_u64, prop_oneof![3 => Just(0_u64), 1 => 1..6_u64])
            .prop_map(|(client, ahead, acknowledge)| Step::Send { client, ahead, acknowledge }),
        1 => Just(Step::NonCommandEntry),
    ]
}

/// An operation on one of a few keys, so that commands conflict.
pub(crate) fn operation() -> impl Strategy<Value = Operation> {
    let key = || prop::sample::select(vec!["a", "ab", "b", "c"]).prop_map(bytes);
    let value = || {
        prop_oneof![
            8 => prop::sample::select(vec!["", "1", "2"]).prop_map(bytes),
            1 => Just(bytes(&"long ".repeat(60))),
        ]
    };
    let condition = || {
        prop_oneof![
            key().prop_map(Condition::absent),
            (key(), 0..6_u64).prop_map(|(key, revision)| Condition::mod_revision(key, revision)),
            (key(), value()).prop_map(|(key, value)| Condition::value(key, value)),
        ]
    };
    let conditions =
        || prop_oneof![2 => Just(vec![]), 1 => prop::collection::vec(condition(), 1..3)];
    let range = prop_oneof![
        3 => key().prop_map(KeyRange::Key),
        1 => key().prop_map(KeyRange::Prefix),
        1 => (key(), prop::option::of(key())).prop_map(|(from, to)| KeyRange::Range(from, to)),
    ];
    let lease = prop_oneof![9 => Just(0), 1 => Just(7)];
    prop_oneof![
        3 => (key(), value(), lease, any::<bool>(), conditions()).prop_map(
            |(key, value, lease, want_previous, conditions)| Operation::Put(Put { key, value, lease, want_previous, ..Put::default() }, conditions)
        ),
        1 => (range, any::<bool>(), conditions()).prop_map(
            |(keys, want_previous, conditions)| Operation::Delete(Delete { keys, want_previous }, conditions)
        ),
    ]
}

/// Clients with their sessions and the replies that they have acknowledged.
#[derive(Default)]
pub(crate) struct Clients {
    pub(crate) sessions: Vec<(SessionId, u64)>,
}

impl Clients {
    pub(crate) fn command(&mut self, step: &Step, operations: &[Operation]) -> Option<Command> {
        let (client, ahead, acknowledge) = match *step {
            Step::EndSession { client } => (client, 3, 0),
            Step::Send {
                client,
                ahead,
                acknowledge,
            } => (client, ahead, acknowledge),
            Step::Register | Step::NonCommandEntry => return None,
        };
        // Often use an older session, which may have ended.
        let newest = self.sessions.len().checked_sub(1)?;
        let (session, oldest) = &mut self.sessions[newest - client.min(newest)];
        let sequence = (*oldest + ahead).saturating_sub(2).max(1);
        *oldest += acknowledge;
        // The operation depends only on the number of the command, so that a retry is equal.
        let operation = match step {
            Step::EndSession { .. } => return Some(Command::end_session(*session)),
            _ => operations[(*session + sequence) as usize % operations.len()].clone(),
        };
        Some(command(
            *session,
            sequence,
            (*oldest).min(sequence),
            operation,
        ))
    }
}

pub(crate) fn settings() -> SessionSettings {
    SessionSettings {
        sessions_max: SESSIONS_MAX,
        outstanding_max: OUTSTANDING_MAX,
        ..SessionSettings::default()
    }
}
