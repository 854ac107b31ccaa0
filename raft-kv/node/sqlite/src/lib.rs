//! SQLite, replicated with Raft. [`Sqlite`] is the entry point.
//!
#![doc = include_str!("../README.md")]

// What programs use.
mod error;
mod extensions;
mod file;
mod handle;
mod params;
mod release;
mod statement;

// What the log contains.
mod command;

// What each node does with its file.
mod authorizer;
mod engine;
mod failure;
mod fts5;
mod functions;
mod guard;
mod math;
mod migration;
mod reader;
mod scan;
mod schema;
mod seal;
mod to_sql;
mod tokens;
mod wal;
mod writer;

// What keeps a write from stopping all nodes.
mod integrity;
mod json;
mod meter;
mod metered;
mod quota;
mod stack;
mod temp_files;

#[cfg(test)]
mod differential;

pub use error::{Constraint, Error};
pub use extensions::Extensions;
pub use file::{Exported, FileError, Refusal, Source, restore};
pub use handle::Sqlite;
pub use params::Params;
#[cfg(feature = "testing")]
pub use raft_node::testing;
pub use raft_node::{
    self, ClusterView, Comparison, Divergence, Exit, Leadership, NodeConfig, NodeControl,
    NodeError, NodeId, NodeInfo, StartError, Summary, Term,
};
pub use rusqlite;
pub use statement::{Column, Executed, ReturnedRow, Statement};
