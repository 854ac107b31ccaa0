//! The errors that requests return to the application.

use std::collections::BTreeMap;
use std::fmt;

use raft_node::{NodeError, NodeId};
use serde::{Deserialize, Serialize};

use crate::FileError;
use crate::command::Rejection;

/// Why a request has failed. The request has changed nothing, unless the error is
/// [`Node`](Self::Node) and says otherwise.
#[derive(thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A statement would violate a constraint.
    #[error("{message}")]
    Constraint {
        /// The kind of the constraint.
        kind: Constraint,
        /// SQLite's message, which names the constraint.
        message: String,
    },
    /// A statement has not met [`expect_rows`](crate::Statement::expect_rows).
    #[error(
        "the statement at index {index} was expected to affect or select {expected} rows, but the \
         number was {found}; the transaction has changed nothing"
    )]
    UnexpectedRows {
        /// The position of the statement in its transaction, from 0.
        index: usize,
        /// The number of rows that was passed to `expect_rows`.
        expected: u64,
        /// The number of rows that the statement has affected or selected.
        found: u64,
    },
    /// SQLite cannot run the statement, for example because of its syntax or a missing table.
    #[error("{0}")]
    Sql(String),
    /// The statement is not deterministic, or reaches outside the database.
    #[error("{0}")]
    Rejected(String),
    /// The request takes too many [steps](crate::Sqlite::step_limit), exceeds the
    /// [quota](crate::Sqlite::quota), or a value or the result is too large. Or a read takes too
    /// long.
    #[error("{0}")]
    Limit(String),
    /// A migration differs from the one that the database has applied.
    #[error(
        "migration {number} differs from the one that was applied; put its text back, and append a \
         new migration. The table raft_sqlite_migrations has the applied text"
    )]
    EditedMigration {
        /// The position of the migration in the list, from 1.
        number: u32,
    },
    /// A new migration cannot run, because some members have another version of SQLite than this
    /// node.
    #[error(
        "migration {number} needs the same version of SQLite on all members, but this node has {}, \
         and {}; upgrade all members first, and add the migration afterwards",
        rusqlite::version(),
        crate::member_compatibility::describe_releases(members)
    )]
    MixedVersions {
        /// The position of the migration in the list, from 1.
        number: u32,
        /// The members with another version of SQLite, and the names of their releases.
        members: BTreeMap<NodeId, String>,
    },
    /// [`query_one`](crate::Sqlite::query_one) has found no row.
    #[error("the query has returned no row; if that is expected, use `query_optional`")]
    NoRows,
    /// A parameter or a column cannot be converted, or the closure that maps the rows has failed.
    #[error(transparent)]
    Conversion(rusqlite::Error),
    /// This node cannot read its database. Another node may be able to.
    #[error("this node cannot read its database: {0}")]
    Storage(String),
    /// The file of an [export](crate::Sqlite::export) cannot be created.
    #[error(transparent)]
    File(#[from] FileError),
    /// The cluster has not responded, or has rejected the request.
    #[error(transparent)]
    Node(#[from] NodeError),
}

/// The kind of a violated constraint.
// The order of the variants is part of the encoding of outputs. See `command.rs`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Constraint {
    /// A `UNIQUE` or `PRIMARY KEY` constraint.
    Unique,
    /// A foreign key constraint (`REFERENCES`).
    ForeignKey,
    /// A `NOT NULL` constraint.
    NotNull,
    /// A `CHECK` constraint.
    Check,
    /// A trigger has called `RAISE`.
    Trigger,
    /// Any other constraint, such as the type of a column in a `STRICT` table.
    Other,
}

impl Error {
    /// The kind of the violated constraint, if that is the error.
    #[must_use]
    pub fn constraint(&self) -> Option<Constraint> {
        match self {
            Self::Constraint { kind, .. } => Some(*kind),
            _ => None,
        }
    }
}

impl From<Rejection> for Error {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::Constraint(kind, message) => Self::Constraint { kind, message },
            Rejection::UnexpectedRows {
                index,
                expected,
                found,
            } => Self::UnexpectedRows {
                index,
                expected,
                found,
            },
            Rejection::Sql(message) => Self::Sql(message),
            Rejection::NotAllowed(message) => Self::Rejected(message),
            Rejection::Limit(message) => Self::Limit(message),
            Rejection::EditedMigration(number) => Self::EditedMigration { number },
        }
    }
}

/// Prints the `Display` message, because `main` and `unwrap` show errors with `Debug`.
impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
