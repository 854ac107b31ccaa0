//! SQLite, replicated with Raft. [`Sqlite`] is the entry point.
//!
// These definitions replace the links of README.md, which lead to files in the repository.
//! [GUIDE.md#build-a-service]: #other-documents
//! [GUIDE.md#deployment]: #other-documents
//! [GUIDE.md#replace-a-dead-node]: #other-documents
//! [GUIDE.md#testing]: #other-documents
//! [docs/databases.md]: #other-documents
//! [docs/sqlite.md]: #other-documents
//! [docs/sqlite.md#disk-space]: #other-documents
//! [docs/sqlite.md#full-text-search]: #other-documents
//! [docs/sqlite.md#import-restore-and-export]: #other-documents
//! [docs/sqlite.md#inconsistent-indexes]: #other-documents
//! [docs/sqlite.md#limits]: #other-documents
//! [docs/sqlite.md#migrations]: #other-documents
//! [docs/sqlite.md#sqlite-versions-and-upgrades]: #other-documents
//! [docs/sqlite.md#step-cost-of-large-values]: #other-documents
//! [docs/sqlite.md#unbounded-resource-use]: #other-documents
//! [docs/sqlite.md#unsupported-sql-in-writes]: #other-documents
//! [docs/sqlite.md#user-defined-functions-and-collations]: #other-documents
//!
#![doc = include_str!("../README.md")]
//!
//! # Other documents
//!
//! Some links on this page refer to these files in the repository:
//!
//! - `docs/databases.md`
//! - `docs/sqlite.md`
//! - `raft-kv/node/GUIDE.md`, which is also the module `guide` of raft-node
#![warn(missing_debug_implementations)]

// The public API.
mod error;
mod extensions;
mod handle;
mod import_export;
mod member_compatibility;
mod params;
mod statement;

// The format of commands in the Raft log.
mod command;

// The state machine: how each node applies commands to its SQLite file, and reads the file.
mod authorizer;
mod deterministic_functions;
mod divergence_scan;
mod engine;
mod error_classification;
mod fts5;
mod math_functions;
mod migration;
mod reader;
mod rusqlite_compat;
mod schema;
mod sql_guard;
mod tokenizer;
mod wal;
mod wal_consistency;
mod writer;

// The limits and checks that keep a write from stopping all nodes.
mod integrity;
mod json_depth;
mod large_stack;
mod metered_functions;
mod quota;
mod step_meter;
mod temp_files;

#[cfg(test)]
mod differential;

pub use error::{Constraint, Error};
pub use extensions::Extensions;
pub use handle::Sqlite;
pub use import_export::{Exported, FileError, RejectedObject, Source, restore};
pub use params::Params;
#[cfg(feature = "testing")]
pub use raft_node::testing;
pub use raft_node::{
    self, ClusterView, Divergence, DivergenceReport, Exit, Leadership, NodeConfig, NodeControl,
    NodeError, NodeId, NodeInfo, StartError, Summary, Term,
};
pub use rusqlite;
pub use statement::{Column, Executed, ReturnedRow, Statement};
