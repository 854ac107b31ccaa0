//! The size limits of keys, values and requests. They are checked before a command is proposed or a
//! query is served. They are not checked when a command is applied, because every replica must
//! apply every entry of the log.
//!
//! Each command checks its own fields, in `DescribeCommand::validate`. For example, `Put` checks
//! the size of its value.

use bytes::Bytes;

use crate::{Command, KeyRange, Query, RequestError};

/// The maximum size of a key, in bytes.
pub const KEY_BYTES_MAX: usize = 4 << 10;
/// The maximum size of a value, in bytes: 1.5 MiB, like the request limit of etcd.
pub const VALUE_BYTES_MAX: usize = 3 << 19;

/// The maximum number of keys that one command may delete. A node sends no heartbeat while it
/// applies the command, so that must take much less than an election timeout.
///
/// A cluster that is still at cluster version 1 deletes at most 100,000 keys.
pub const DELETED_MAX: usize = 500_000;
/// The maximum number of keys of a lease. One command deletes them all when the lease ends.
pub const LEASE_KEYS_MAX: usize = 100_000;

/// The maximum number of keys that one command may delete at a cluster version. An old log entry
/// must keep its result, so each version keeps its limit.
#[must_use]
pub const fn deleted_max(cluster_version: u16) -> usize {
    match cluster_version {
        ..=1 => 100_000,
        2.. => DELETED_MAX,
    }
}

/// Checks everything about a command that does not depend on the content of the state.
///
/// # Errors
/// [`RequestError::Invalid`] or [`RequestError::TooLarge`]. The command was not applied.
pub fn validate_command(command: &Command) -> Result<(), RequestError> {
    validate_sequence_numbers(command)?;
    match &command.operation {
        Some(operation) => operation.validate(),
        None => Ok(()),
    }
}

/// Checks the session and sequence numbers of a command, which make its retries safe.
///
/// # Errors
/// [`RequestError::Invalid`].
pub fn validate_sequence_numbers(command: &Command) -> Result<(), RequestError> {
    raft_node_protocol::validate_sequence_numbers(command)
}

/// Checks the sizes of a query's keys.
///
/// # Errors
/// [`RequestError::Invalid`] or [`RequestError::TooLarge`].
pub fn validate_query(query: &Query) -> Result<(), RequestError> {
    validate_range(&query.keys)
}

/// Checks the sizes of a range's keys.
///
/// # Errors
/// [`RequestError::Invalid`] or [`RequestError::TooLarge`].
pub fn validate_range(range: &KeyRange) -> Result<(), RequestError> {
    match range {
        KeyRange::Key(key) => validate_key(key),
        // Check only the length of a prefix or a range bound: unlike a key, it may be empty.
        KeyRange::Prefix(prefix) => validate_size("the prefix", prefix.len(), KEY_BYTES_MAX),
        KeyRange::Range(from, to) => {
            // Do not count a trailing zero byte, so that a bound can lie right after the longest
            // key.
            let length = |bound: &Bytes| bound.strip_suffix(&[0]).unwrap_or(bound).len();
            validate_size("the range's start", length(from), KEY_BYTES_MAX)?;
            validate_size(
                "the range's end",
                to.as_ref().map_or(0, length),
                KEY_BYTES_MAX,
            )
        }
    }
}

/// Checks that a key is neither empty nor too long.
///
/// # Errors
/// [`RequestError::Invalid`] or [`RequestError::TooLarge`].
pub fn validate_key(key: &Bytes) -> Result<(), RequestError> {
    if key.is_empty() {
        return invalid_request("a key must not be empty");
    }
    validate_size("the key", key.len(), KEY_BYTES_MAX)
}

/// Checks that a size in bytes is at most `max`. `what` names the field in the error.
///
/// # Errors
/// [`RequestError::TooLarge`].
pub fn validate_size(what: &str, bytes: usize, max: usize) -> Result<(), RequestError> {
    raft_node_protocol::check_size_limit(what, bytes, max)
}

/// Checks that a count is at most `max`. `what` names the counted elements in the error.
pub(super) fn validate_count(what: &str, count: usize, max: usize) -> Result<(), RequestError> {
    if count <= max {
        Ok(())
    } else {
        invalid_request(&format!("{count} {what}; at most {max} are allowed"))
    }
}

pub(super) fn invalid_request(reason: &str) -> Result<(), RequestError> {
    Err(RequestError::Invalid(reason.to_owned()))
}
