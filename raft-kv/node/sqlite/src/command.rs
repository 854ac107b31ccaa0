//! The format of commands and their outputs.
//!
//! Commands and outputs are encoded with postcard. Logs and databases store them, so the order of
//! fields and variants must never change. A new variant needs a new cluster version.

use std::collections::BTreeSet;

use bytes::Bytes;
use rusqlite::types::ValueRef;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::Constraint;

/// A write in the Raft log. It carries the time, the random seed and the limits, so that all nodes
/// compute the same result.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Command {
    pub(crate) operation: Operation,
    /// The time that SQL's `'now'` stands for, in milliseconds since the Unix epoch.
    pub(crate) now_ms: u64,
    /// The seed for `random()` and `randomblob()`.
    pub(crate) seed: [u8; 16],
    /// The step limit of SQLite's virtual machine, for all statements together.
    pub(crate) steps_max: u32,
    /// The size to which the command may let the tables and indexes grow.
    pub(crate) quota_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Operation {
    Transaction(Vec<BoundStatement>),
    /// A schema migration. It has no effect if the database has already applied it. Numbers start
    /// at 1.
    Migration {
        number: u32,
        script: String,
        /// The only version of SQLite that may run the script.
        sqlite_version: String,
    },
    /// Enables these user-defined functions and collations for all later commands.
    EnableExtensions(BTreeSet<ExtensionName>),
}

impl Operation {
    /// The lowest cluster version in which all members support this operation.
    pub(crate) fn cluster_version(&self) -> u16 {
        match self {
            Self::Transaction(_) | Self::Migration { .. } | Self::EnableExtensions(_) => 1,
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ExtensionName {
    /// The name of the function or collation, in lower case.
    pub(crate) name: String,
    /// The number of arguments of a function, or `None` for a collation.
    pub(crate) argument_count: Option<u8>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct BoundStatement {
    pub(crate) sql: String,
    pub(crate) params: Vec<Value>,
    pub(crate) expected_rows: Option<u64>,
}

/// A value of SQLite. Unlike in rusqlite's `Value`, text need not be valid UTF-8.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Value {
    Null,
    Integer(i64),
    Real(f64),
    Text(Bytes),
    Blob(Bytes),
}

/// The outcome of a command. On success, it has one result for each statement of a transaction, and
/// none for a migration.
pub(crate) type CommandOutput = Result<Vec<StatementResult>, Rejection>;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct StatementResult {
    pub(crate) rows_affected: u64,
    pub(crate) last_insert_rowid: i64,
    /// The names of the columns. Empty if there are no rows.
    pub(crate) columns: Vec<String>,
    pub(crate) rows: Vec<Vec<Value>>,
}

/// The deterministic error of a command: all nodes get it, and the command changes nothing. See
/// [`Error`](crate::Error).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum Rejection {
    Constraint(Constraint, String),
    UnexpectedRows {
        index: usize,
        expected: u64,
        found: u64,
    },
    Sql(String),
    NotAllowed(String),
    Limit(String),
    EditedMigration(u32),
}

impl Rejection {
    /// Prefixes the error message with the statement or migration that has failed.
    pub(crate) fn with_context(mut self, context: &str) -> Self {
        match &mut self {
            Self::Constraint(_, message)
            | Self::Sql(message)
            | Self::NotAllowed(message)
            | Self::Limit(message) => *message = format!("{context}: {message}"),
            Self::UnexpectedRows { .. } | Self::EditedMigration(_) => {}
        }
        self
    }
}

impl Value {
    pub(crate) fn as_sql(&self) -> ValueRef<'_> {
        match self {
            Self::Null => ValueRef::Null,
            Self::Integer(integer) => ValueRef::Integer(*integer),
            Self::Real(real) => ValueRef::Real(*real),
            Self::Text(text) => ValueRef::Text(text),
            Self::Blob(blob) => ValueRef::Blob(blob),
        }
    }
}

impl From<ValueRef<'_>> for Value {
    fn from(value: ValueRef<'_>) -> Self {
        match value {
            ValueRef::Null => Self::Null,
            ValueRef::Integer(integer) => Self::Integer(integer),
            ValueRef::Real(real) => Self::Real(real),
            ValueRef::Text(text) => Self::Text(Bytes::copy_from_slice(text)),
            ValueRef::Blob(blob) => Self::Blob(Bytes::copy_from_slice(blob)),
        }
    }
}

/// An upper bound on the bytes of the encoded value, including its share of the row's overhead.
pub(crate) fn encoded_bytes_max(value: ValueRef<'_>) -> usize {
    match value {
        ValueRef::Null | ValueRef::Integer(_) | ValueRef::Real(_) => 12,
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => 12 + bytes.len(),
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<u8> {
    postcard::to_stdvec(value).expect("postcard encodes all types of this module")
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match postcard::take_from_bytes(bytes) {
        Ok((value, [])) => Ok(value),
        Ok(_) => Err("not in the format of raft-sqlite: there are bytes after the end".into()),
        Err(error) => Err(format!("not in the format of raft-sqlite: {error}")),
    }
}

/// Returns an encoded output without its error message, whose wording depends on the version of
/// SQLite.
pub(crate) fn strip_error_message(output: &[u8]) -> &[u8] {
    use Rejection::{Constraint, Limit, NotAllowed, Sql};

    // Decoding the success case as `()` avoids decoding its rows.
    match postcard::from_bytes::<Result<(), Rejection>>(output) {
        Ok(Err(Constraint(_, message) | Sql(message) | NotAllowed(message) | Limit(message))) => {
            let rest = output.strip_suffix(encode(&message).as_slice());
            rest.expect("the message is the last field")
        }
        _ => output,
    }
}

#[cfg(test)]
mod tests {
    use std::fmt::Debug;

    use super::*;

    #[track_caller]
    fn assert_format<T: Serialize + DeserializeOwned + PartialEq + Debug>(value: T, bytes: &[u8]) {
        assert_eq!(encode(&value), bytes);
        assert_eq!(decode(bytes), Ok(value));
        assert!(decode::<T>(&[bytes, b"\0"].concat()).is_err());
    }

    #[test]
    fn divergence_check_compares_error_kinds_but_not_messages() {
        use raft_node::database::Database;

        let compared =
            |output: CommandOutput| crate::engine::Engine::compared_part(&encode(&output)).to_vec();
        let violated = |kind, text: &str| compared(Err(Rejection::Constraint(kind, text.into())));

        let unique = violated(Constraint::Unique, "old");
        assert_eq!(unique, violated(Constraint::Unique, &"new".repeat(100)));
        assert_ne!(unique, violated(Constraint::Check, "old"));
        assert_ne!(
            compared(Ok(vec![StatementResult::default()])),
            compared(Ok(vec![]))
        );
    }

    #[test]
    fn command_encoding_matches_golden_bytes() {
        let statement = BoundStatement {
            sql: "S".into(),
            params: vec![
                Value::Null,
                Value::Integer(-2),
                Value::Real(2.0),
                Value::Text("t".into()),
                Value::Blob("u".into()),
            ],
            expected_rows: Some(7),
        };
        assert_format(
            Operation::Transaction(vec![statement]),
            b"\0\x01\x01S\x05\0\x01\x03\x02\0\0\0\0\0\0\0\x40\x03\x01t\x04\x01u\x01\x07",
        );

        let names = [None, Some(2)].map(|argument_count| ExtensionName {
            name: "n".into(),
            argument_count,
        });
        assert_format(
            Operation::EnableExtensions(names.into()),
            b"\x02\x02\x01n\0\x01n\x01\x02",
        );

        let command = Command {
            operation: Operation::Migration {
                number: 2,
                script: "M".into(),
                sqlite_version: "3".into(),
            },
            now_ms: 300,
            seed: *b"0123456789abcdef",
            steps_max: 9,
            quota_bytes: 5,
        };
        assert_format(
            command,
            b"\x01\x02\x01M\x013\xac\x020123456789abcdef\x09\x05",
        );
    }

    #[test]
    fn output_encoding_matches_golden_bytes() {
        let effect = StatementResult {
            rows_affected: 1,
            last_insert_rowid: 2,
            columns: vec!["c".into()],
            rows: vec![vec![Value::Null]],
        };
        assert_format::<CommandOutput>(Ok(vec![effect]), b"\0\x01\x01\x04\x01\x01c\x01\x01\0");

        let unexpected = Rejection::UnexpectedRows {
            index: 1,
            expected: 2,
            found: 3,
        };
        let constraint = Rejection::Constraint(Constraint::Check, "m".into());
        assert_format::<CommandOutput>(Err(constraint), b"\x01\0\x03\x01m");
        assert_format(unexpected, b"\x01\x01\x02\x03");
        assert_format(Rejection::Sql("m".into()), b"\x02\x01m");
        assert_format(Rejection::NotAllowed("m".into()), b"\x03\x01m");
        assert_format(Rejection::Limit("m".into()), b"\x04\x01m");
        assert_format(Rejection::EditedMigration(4), b"\x05\x04");
    }
}
