//! Converts client events to trace records.

use raft_kv_api::{Operation, Request};
use raft_kv_client::raw::machine::{Read, RequestOutcome, Submission};

use super::history_conversion::describe;
use crate::trace::{Outcome, TraceEvent};

/// A client starts an operation.
pub(super) fn asked(client: usize, operation: usize, ask: &Submission) -> TraceEvent {
    let what = match ask {
        Submission::Write(write) => write_in_words(write),
        Submission::EndSession => "end of the session".to_owned(),
        Submission::Read {
            read: Read::Query(query),
            ..
        } => format!("get {}", query.keys),
        Submission::Read {
            read: Read::Lease(question),
            ..
        } => format!("{question:?}"),
        Submission::Read {
            read: Read::Transaction(transaction),
            ..
        } => format!("read {transaction:?}"),
        Submission::Status { address } => format!("status of {address}"),
        Submission::Admin { address, admin } => format!("{admin:?} at {address}"),
        Submission::Backup { address, .. } => format!("backup of {address}"),
        _ => unreachable!("no client makes another request"),
    };

    TraceEvent::Asked {
        client,
        operation,
        what,
    }
}

/// An operation has ended.
pub(super) fn ended(
    client: usize,
    operation: usize,
    ask: &Submission,
    end: &RequestOutcome,
) -> TraceEvent {
    let outcome = match end {
        RequestOutcome::Replied { .. } => Outcome::Answered,
        RequestOutcome::NotApplied(_) => Outcome::NotApplied,
        RequestOutcome::Unknown(_) => Outcome::Unknown,
    };

    TraceEvent::Answered {
        client,
        operation,
        outcome,
        what: describe(ask, end),
    }
}

/// Returns the session of a write, and its number in the session. They identify the write up to its
/// application.
pub(super) fn write_id(request: &Request) -> Option<(u64, u64)> {
    match request {
        Request::Write(command) if command.session > 0 => Some((command.session, command.sequence)),
        _ => None,
    }
}

fn write_in_words(write: &Operation) -> String {
    let conditions = match write {
        Operation::Put(_, conditions) | Operation::Delete(_, conditions) => conditions.len(),
        other => return format!("{other:?}"),
    };

    let condition = if conditions > 0 { " if" } else { "" };
    let keys = write.keys().map(|keys| keys.to_string());
    format!("{} {}{condition}", write.name(), keys.unwrap_or_default())
}
