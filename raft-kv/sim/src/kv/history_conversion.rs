//! Converts requests and replies for the checkers, and counts concurrent operations.

use std::collections::BTreeMap;

use bytes::Bytes;
use raft_kv_api::{
    self as api, CommandReply, Delete, KeyRange, KvReply, Put, Query, Reply, SessionReply,
};
use raft_kv_client::raw::machine::{Read, RequestOutcome, Submission};

use super::Operation;
use crate::app::concurrent;
use crate::linearizability::kv::{Input, Output};

/// Describes an operation and its outcome in one line.
pub(super) fn describe(ask: &Submission, end: &RequestOutcome) -> String {
    let what = match ask {
        Submission::Write(operation) => format!("{operation:?}"),
        Submission::EndSession => "end of the session".to_owned(),
        Submission::Read {
            read: Read::Query(query),
            ..
        } => format!("{query:?}"),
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

    match end {
        RequestOutcome::Replied {
            reply: Reply::App(reply),
            ..
        } => format!("{what}: {reply:?}"),
        RequestOutcome::Replied { reply, .. } => format!("{what}: {reply:?}"),
        RequestOutcome::NotApplied(_) => format!("{what}: not applied"),
        RequestOutcome::Unknown(_) => format!("{what}: unknown"),
    }
}

pub(super) fn nanos(time: crate::Time) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

pub(super) fn input(ask: &Submission) -> Option<Input> {
    match ask {
        Submission::Write(operation) => Some(Input::Write(operation.clone())),
        // Reads of older revisions have a separate check.
        Submission::Read {
            read: Read::Query(query),
            ..
        } => (query.revision == 0).then(|| Input::Read(query.clone())),
        Submission::Read {
            read: Read::Lease(question),
            ..
        } => Some(Input::Lease(question.clone())),
        // For the model, it is a command that changes nothing.
        Submission::Read {
            read: Read::Transaction(transaction),
            ..
        } => Some(Input::Write(api::Operation::Transaction(
            transaction.clone(),
        ))),
        // The other requests do not concern the data.
        _ => None,
    }
}

/// Converts a reply. Returns `None` if it is unknown whether a write was applied.
pub(super) fn output(end: &RequestOutcome) -> Option<Output> {
    let RequestOutcome::Replied { header, reply } = end else {
        return None;
    };

    match reply {
        // This attempt was not applied, but an earlier one may have been.
        Reply::Session(SessionReply::Expired) => None,
        Reply::Session(reply) => Some(Output::Session(*reply)),
        Reply::Command(reply) => Some(Output::Write(reply.clone())),
        Reply::App(KvReply::Query(reply)) => Some(Output::Read {
            reply: reply.clone(),
            revision: Some(header.revision),
        }),
        Reply::App(KvReply::Transaction(result)) => Some(Output::Write(match result.clone() {
            Ok(reply) => CommandReply::Transaction(reply),
            Err(rejection) => CommandReply::Rejected(rejection),
        })),
        Reply::App(KvReply::Lease(lease_reply)) => Some(Output::Lease {
            lease_reply: lease_reply.clone(),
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
            Submission::Write(api::Operation::Put(Put { key, .. }, _))
            | Submission::Write(api::Operation::Delete(
                Delete {
                    keys: KeyRange::Key(key),
                    ..
                },
                _,
            ))
            | Submission::Read {
                read:
                    Read::Query(Query {
                        keys: KeyRange::Key(key),
                        ..
                    }),
                ..
            } => key,
            _ => continue,
        };

        // Without a reply, an operation can still take effect at any time.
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
