//! Converts client events to trace records.

use raft_kv_api::{Operation, Request};
use raft_kv_client::raw::machine::{Ask, End, Read};

use super::history::describe;
use crate::trace::{Outcome, TraceEvent};

/// A client starts an operation.
pub(super) fn asked(client: usize, operation: usize, ask: &Ask) -> TraceEvent {
    let what = match ask {
        Ask::Write(write) => write_in_words(write),
        Ask::EndSession => "end of the session".to_owned(),
        Ask::Read {
            read: Read::Query(query),
            ..
        } => format!("get {}", query.keys),
        Ask::Read {
            read: Read::Lease(question),
            ..
        } => format!("{question:?}"),
        Ask::Read {
            read: Read::Transaction(transaction),
            ..
        } => format!("read {transaction:?}"),
        Ask::Status { address } => format!("status of {address}"),
        Ask::Admin { address, admin } => format!("{admin:?} at {address}"),
        Ask::Backup { address, .. } => format!("backup of {address}"),
        _ => unreachable!("no client makes another request"),
    };

    TraceEvent::Asked {
        client,
        operation,
        what,
    }
}

/// An operation has ended.
pub(super) fn ended(client: usize, operation: usize, ask: &Ask, end: &End) -> TraceEvent {
    let outcome = match end {
        End::Replied { .. } => Outcome::Answered,
        End::NotApplied(_) => Outcome::NotApplied,
        End::Unknown(_) => Outcome::Unknown,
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
