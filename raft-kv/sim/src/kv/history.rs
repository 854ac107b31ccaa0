//! Checks the history of single keys for linearizability, and converts requests and answers for the
//! checkers.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Operation;
use crate::app::{HistoryResult, concurrent};
use crate::invariants::{LINEARIZABILITY, Violation};
use crate::linearizability::Verdict;
use crate::linearizability::kv::{History, Input, Output, check};
use raft_kv::api::{self, CommandReply, Delete, KeyRange, Put, Query, Reply, SessionReply};
use raft_kv::client::machine::{Ask, End};

/// The maximum number of steps of the search.
const BUDGET: u64 = 2_000_000;

/// Describes an operation and its outcome in one line.
pub(super) fn describe(ask: &Ask, end: &End) -> String {
    let what = match ask {
        Ask::Write(operation) => format!("{operation:?}"),
        Ask::EndSession => "end of the session".to_owned(),
        Ask::Read { query, .. } => format!("{query:?}"),
        Ask::Lease(question) => format!("{question:?}"),
        Ask::Status { address } => format!("status of {address}"),
        Ask::Admin { address, admin } => format!("{admin:?} at {address}"),
        Ask::Backup { address, .. } => format!("backup of {address}"),
        _ => unreachable!("no client makes another request"),
    };
    match end {
        End::Replied { reply, .. } => format!("{what}: {reply:?}"),
        End::NotApplied(_) => format!("{what}: not applied"),
        End::Unknown(_) => format!("{what}: unknown"),
    }
}

pub(super) fn judge(operations: &[Operation]) -> HistoryResult {
    match check(&history(operations), BUDGET) {
        Verdict::Linearizable => HistoryResult::Good,
        Verdict::NotLinearizable(violation) => HistoryResult::Bad(Violation {
            invariant: LINEARIZABILITY,
            what: violation.to_string(),
        }),
        inconclusive @ Verdict::Inconclusive { .. } => {
            HistoryResult::Inconclusive(inconclusive.to_string())
        }
    }
}

/// Converts the history for the checker. Operations that were certainly not applied are left out,
/// and so are reads without an answer.
fn history(operations: &[Operation]) -> History {
    let mut events: Vec<(u64, bool, usize)> = Vec::new();
    for (number, operation) in operations.iter().enumerate() {
        let Some(input) = input(&operation.ask) else {
            continue;
        };
        let is_read = matches!(input, Input::Read(_) | Input::Ask(_));
        let ended = operation.ended.as_ref();
        let left_out = match ended.map(|(_, end)| end) {
            Some(End::NotApplied(_)) => true,
            Some(End::Unknown(_)) | None => is_read,
            Some(End::Replied { .. }) => false,
        };
        if left_out {
            continue;
        }
        events.push((nanos(operation.invoked), false, number));
        if let Some((at, End::Replied { .. })) = ended {
            events.push((nanos(*at), true, number));
        }
    }
    // A request at the same time as an answer counts as concurrent, so requests go first.
    events.sort_unstable();
    let mut history = History::new();
    let mut ids = BTreeMap::new();
    for (at, answered, number) in events {
        let operation = &operations[number];
        if !answered {
            if let Some(input) = input(&operation.ask) {
                ids.insert(number, history.invoke(operation.client as u64, input, at));
            }
        } else if let Some(output) = operation.ended.as_ref().and_then(|(_, end)| output(end))
            && let Some(&id) = ids.get(&number)
        {
            history.complete(id, output, at);
        }
    }
    history
}

pub(super) fn nanos(time: crate::Time) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn input(ask: &Ask) -> Option<Input> {
    match ask {
        Ask::Write(operation) => Some(Input::Write(operation.clone())),
        // Reads of older revisions have a separate check.
        Ask::Read { query, .. } => (query.revision == 0).then(|| Input::Read(query.clone())),
        Ask::Lease(question) => Some(Input::Ask(question.clone())),
        // The other requests do not concern the data.
        _ => None,
    }
}

/// Converts an answer. Returns `None` if it is unknown whether a write was applied.
pub(super) fn output(end: &End) -> Option<Output> {
    let End::Replied { header, reply } = end else {
        return None;
    };
    match reply {
        // This attempt was not applied, but an earlier one may have been.
        Reply::Command(CommandReply::Session(SessionReply::Expired)) => None,
        Reply::Command(reply) => Some(Output::Write(reply.clone())),
        Reply::Query(reply) => Some(Output::Read {
            reply: reply.clone(),
            revision: Some(header.revision),
        }),
        Reply::Lease(answer) => Some(Output::Answer {
            answer: answer.clone(),
            revision: Some(header.revision),
        }),
        _ => None,
    }
}

/// Counts the operations that overlapped with another one on the same key.
pub(super) fn concurrent_on_a_key(operations: &[Operation]) -> u64 {
    let mut spans: BTreeMap<&Bytes, Vec<(u64, u64)>> = BTreeMap::new();
    for operation in operations {
        let key = match &operation.ask {
            Ask::Write(api::Operation::Put(Put { key, .. }, _))
            | Ask::Write(api::Operation::Delete(
                Delete {
                    keys: KeyRange::Key(key),
                    ..
                },
                _,
            ))
            | Ask::Read {
                query:
                    Query {
                        keys: KeyRange::Key(key),
                        ..
                    },
                ..
            } => key,
            _ => continue,
        };
        // Without an answer, an operation can still take effect at any time.
        let end = operation
            .ended
            .as_ref()
            .map_or(u64::MAX, |(at, _)| nanos(*at));
        spans
            .entry(key)
            .or_default()
            .push((nanos(operation.invoked), end));
    }
    spans
        .into_values()
        .map(|spans| concurrent(spans.into_iter()))
        .sum()
}
